//! Takes a procedure to its shard's leader. It is the one request that admission changes: its caller's identity and grants are appended.

use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_commands::libraries;
use generation_commands::procedure::{
    batch_len, follower, is_followers, is_retry, program_of_load, program_of_load_piece, units_in,
};
use generation_engine::Claimant;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::Status;
use generation_proto::collection::{Load, LoadPiece};
use generation_proto::overload::latest_start;
use generation_proto::procedure::Procedure;

use super::{Admitted, Dispatcher};
use crate::service::access::Caller;
use crate::service::atomic::Lengths;
use crate::service::clients::Frontend;
use crate::service::inbox::{Incoming, Source};
use crate::service::procedures::Queued;

impl Dispatcher<'_, '_> {
    /// Queues a procedure here, or sends it on. Unless it `may_forward`, it stays on this node.
    pub(super) fn procedure(&mut self, admitted: &Admitted<'_>, procedure: Procedure<'_>, mut may_forward: bool) {
        let origin = admitted.origin;
        let payload = admitted.incoming.request.payload();
        let own = self.caller(admitted.incoming.source, procedure.databases);
        let shard = procedure.slot.map(|slot| self.router.shard_of_slot(slot));
        if is_followers(procedure.program) && own.is_some() {
            let Some(shard) = shard.filter(|_| follower::is_well_formed(procedure.program, self.max_long_len)) else {
                let message = "a follower's block is too long, or has what only a Redis client may send";
                return self.reject(origin, Status::InvalidArgument, message);
            };
            // Its client may have sent it to the parent of a shard that was split off.
            may_forward |= self.router.is_split_off(shard) || self.asks_to_forward(admitted.incoming);
        }
        if libraries::is_request(procedure.program) {
            if procedure.slot != Some(libraries::SLOT) {
                let message = "the libraries of functions are in another slot";
                return self.reject(origin, Status::InvalidArgument, message);
            }
            may_forward |= own.is_some()
                && (shard.is_some_and(|shard| self.router.is_split_off(shard))
                    || self.asks_to_forward(admitted.incoming));
        }
        if let Some(shard) = shard {
            let is_here = self.router.is_local(shard) && (!may_forward || self.map.leads(shard));
            if self.router.routing().changing & procedure.databases != 0 && procedure.databases != u16::MAX {
                return self.replies.misplaced(origin);
            }
            if let Some(own) = own.as_ref().filter(|_| !is_here) {
                let mut frame = admitted.incoming.request.to_frame(self.chunks);
                frame.payload = [&frame.payload[..frame.payload.len() - procedure.caller.len()], own]
                    .concat()
                    .into();
                let incoming = &Incoming {
                    request: frame.into(),
                    positions: Box::default(),
                    ..*admitted.incoming
                };
                if !self.claim_procedure(&Admitted { incoming, ..*admitted }, shard, may_forward) {
                    return;
                }
            } else if !self.claim_procedure(admitted, shard, may_forward) {
                return;
            }
        }
        let runs_twice =
            active(Mutant::ChainRepeated) && is_retry(procedure.program) && units_in(procedure.program) > 1;
        let session = admitted.request.options.session.filter(|_| !runs_twice);
        let session = session.map(|session| self.numbered(origin, session, admitted.request.options.idempotency));
        let mut caller = own.unwrap_or_else(|| payload.slice_ref(procedure.caller));
        let connection = Caller::take_connection(&mut caller);
        let read = Caller::identity(&caller).and_then(|(name, is_restricted)| {
            let grants = if is_restricted {
                Some(Caller::decode(caller.clone())?)
            } else {
                None
            };
            Some((self.clients.accounts.of(name), grants))
        });
        let Some((account, caller)) = read else {
            return self.reject(origin, Status::Malformed, "the grants of a procedure cannot be read");
        };
        if session != Some(None) {
            let queued = Queued {
                origin,
                slot: procedure.slot,
                databases: procedure.databases,
                program: payload.slice_ref(procedure.program),
                claimant: Caller::claimant(&account.name, connection),
                account,
                caller,
                session: session.flatten(),
                arrival: self.moment.now,
                start_by: self.start_by(admitted),
                need: None,
                is_long: false,
                is_load: false,
                batched: batch_len(procedure.program).map_or(0, |len| len.saturating_sub(1) as u16),
            };
            self.procedures.submit(shard, queued, self.replies);
        }
    }

    /// Queues the procedure that writes a part of a collection. Admission has checked its key.
    pub(super) fn load(&mut self, admitted: &Admitted<'_>, shard: u16, load: &Load<'_>) {
        let origin = admitted.origin;
        let options = &admitted.request.options;
        let program = match load.is_piece.then(|| LoadPiece::decode(load.items)) {
            None => program_of_load(options.database, load),
            Some(None) => return self.reject(origin, Status::Malformed, "the piece of a load cannot be read"),
            // A stream's entry has a length before each of its fields and values.
            Some(Some(piece)) if piece.total_bytes as usize > self.max_long_len + self.max_long_len / 512 => {
                let limit = self.max_long_len.max(self.limits.max_value_len);
                let message = format!(
                    "the value has {} bytes, more than the limit of {limit}",
                    piece.total_bytes
                );
                return self.reject(origin, Status::ValueTooLarge, &message);
            }
            Some(Some(piece)) => program_of_load_piece(options.database, load, piece),
        };
        let session = options
            .session
            .map(|session| self.numbered(origin, session, options.idempotency));
        if session != Some(None) {
            let account = self.replies.account_of(origin).cloned();
            let queued = Queued {
                origin,
                slot: Some(self.router.routing().placement.slot_of(options.database, load.key)),
                databases: 1 << options.database,
                program,
                account: account.unwrap_or_else(|| self.clients.accounts.of("")),
                claimant: Claimant::default(),
                caller: None,
                session: session.flatten(),
                arrival: self.moment.now,
                start_by: self.start_by(admitted),
                need: None,
                is_long: false,
                is_load: true,
                batched: 0,
            };
            self.procedures.submit(Some(shard), queued, self.replies);
        }
    }

    fn start_by(&self, admitted: &Admitted<'_>) -> Option<Instant> {
        Some(latest_start(self.moment.now, admitted.deadline?, Duration::ZERO))
    }

    pub(super) const fn lengths(&self) -> Lengths {
        Lengths {
            limits: self.limits,
            max_long_len: self.max_long_len,
        }
    }

    /// What is appended to the procedure of a client of this core.
    fn caller(&self, source: Source, databases: u16) -> Option<Bytes> {
        let Source::Channel(channel) = source else {
            return None;
        };
        let client = self.clients.get(self.replies.channels().get(channel)?.client())?;
        let grants = (client.frontend != Frontend::Forwarder)
            .then(|| Caller::encode(&client.principal, client.remote, databases));
        grants.map(Bytes::from)
    }

    /// Whether this core runs the procedure. If not, it has been sent on or refused.
    fn claim_procedure(&mut self, admitted: &Admitted<'_>, shard: u16, may_forward: bool) -> bool {
        if may_forward && !self.map.leads(shard) {
            self.forward_to_leader(admitted, shard);
            return false;
        }
        self.claim(admitted, shard)
    }
}
