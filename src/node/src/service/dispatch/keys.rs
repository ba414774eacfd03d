//! Requests with the option `idempotency`: the claim of a key, and the writes under it.

use generation_engine::batch;
use generation_engine::session::KeyShare;
use generation_engine::session::keys::Claim;
use generation_env::types::origin::Origin;
use generation_proto::format::Feature;
use generation_proto::{Idempotency, Operation, Request, ShardSession, Status};

use super::Dispatcher;
use crate::shard::writer::Waiter;

const _: () = assert!(
    ShardSession::KEY_PREFIX == generation_engine::session::KEY_SESSIONS,
    "the engine recognises the sessions that stand for idempotency keys"
);

impl Dispatcher<'_, '_> {
    /// Whether a request with the option may be executed or forwarded. If not, it has been refused.
    pub(super) fn accepts_key(&mut self, origin: Origin, request: &Request<'_>) -> bool {
        let is_claim = matches!(request.operation, Operation::OpenSession(_));
        let context = self.shards.context();
        if request
            .options
            .idempotency
            .is_some_and(|option| option.claimed_at_s != 0)
            && !self.dates_claims()
        {
            let message = "this node has yet to learn of the format in which the idempotency key was claimed";
            self.replies.refuse(origin, Status::Busy, message);
            return false;
        }
        if context.is_some_and(|context| context.views.cache().is_some()) {
            let message = "a cache may lose its record of an idempotency key, and would then repeat the write: send the request without \
                one, or to a cluster that is not a cache";
            self.reject(origin, Status::InvalidArgument, message);
            return false;
        }
        if !is_claim && request.options.session.is_none() {
            let message = "a write with the option `idempotency` needs the option `session`";
            self.reject(origin, Status::InvalidArgument, message);
            return false;
        }
        true
    }

    pub(super) fn claim_key(&mut self, origin: Origin, key: ShardSession, option: Idempotency) {
        let claimed_at_s = if self.dates_claims() {
            Idempotency::CLAIMED_NOW
        } else {
            0
        };
        let claim = Claim {
            key: key.id,
            request: option.request,
            share: self.key_share(Idempotency { claimed_at_s, ..option }),
        };
        self.batcher
            .add_operation(key.shard, Waiter::new(origin), batch::Operation::ClaimKey(claim));
    }

    pub(super) fn key_share(&self, option: Idempotency) -> KeyShare {
        KeyShare {
            owner: option.owner,
            limit_kib: u32::try_from(self.key_bytes >> 10).unwrap_or(u32::MAX),
            claimed_at_s: option.claimed_at_s,
        }
    }

    fn dates_claims(&self) -> bool {
        let context = self.shards.context();
        context.is_none_or(|context| context.agreement.get().supports(Feature::DatedClaims))
    }
}
