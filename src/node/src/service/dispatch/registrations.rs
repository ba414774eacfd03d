//! Translates `Register`, and each key of a `Renew`, into the engine's commands.

use generation_engine::Command;
use generation_env::types::origin::Origin;
use generation_proto::RequestOptions;
use generation_proto::registration::{Register, Renewal};

use super::Dispatcher;
use crate::shard::writer::Waiter;

impl<'t> Dispatcher<'_, 't> {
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
