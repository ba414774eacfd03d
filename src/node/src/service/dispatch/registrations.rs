//! Translates `Register`, and each key of a `Renew`, into the engine's commands.

use generation_engine::Command;
use generation_env::types::origin::Origin;
use generation_proto::format::Feature;
use generation_proto::registration::{Register, Renewal};
use generation_proto::{RequestOptions, Status};

use super::Dispatcher;
use crate::shard::writer::Waiter;

impl<'t> Dispatcher<'_, 't> {
    /// Whether the cluster's format has registrations. If not, the request has been refused, so that it is neither logged nor forwarded.
    pub(super) fn accepts_registrations(&mut self, origin: Origin) -> bool {
        let Some(agreed) = self.shards.context().map(|context| context.agreement.get()) else {
            return true;
        };
        let is_supported = agreed.supports(Feature::Registrations);
        if !is_supported && agreed.is_confirmed {
            let message = "registrations need format 12: finish the upgrade of the cluster";
            self.reject(origin, Status::UnknownOperation, message);
        } else if !is_supported {
            let message = "this node has yet to learn the format of its cluster";
            self.replies.refuse(origin, Status::Busy, message);
        }
        is_supported
    }

    #[inline(never)]
    pub(super) fn register(
        &mut self,
        shard: u16,
        waiter: Waiter<Origin>,
        request: Register<'t>,
        options: &RequestOptions,
    ) {
        let command = match request {
            Register::Write { key, value, ttl_ms } => Command::Register {
                key,
                value,
                ttl_ms,
                // Only a log shows an outage, and a cache loses entries in one anyway.
                has_grace: self
                    .shards
                    .context()
                    .is_some_and(|context| context.views.cache().is_none()),
            },
            Register::Renew(Renewal { key, version, ttl_ms }) => Command::Renew {
                key,
                version: version.into(),
                ttl_ms,
            },
        };
        self.write(shard, waiter, command, options);
    }
}
