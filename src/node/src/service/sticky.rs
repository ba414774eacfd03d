//! Counts the requests of sticky clients by shard, for the shards' [leader affinity](crate::cluster::affinity).
//!
//! A request is counted once, on the core that has its client's connection. Only that core knows the kind of client.

use std::collections::BTreeMap;

use generation_commands::procedure::batch_len;
use generation_env::types::ids::CoreId;
use generation_proto::request::Scope;
use generation_proto::{Frame, Limits, Opcode, Operation, Request};

use super::parts::Parts;
use super::router::Router;

/// The requests that a forwarded frame stands for. Its sender and its shard count each member of a batch too.
pub(super) fn requests_in(frame: &Frame) -> usize {
    let request = (frame.opcode == Opcode::Job.code()).then(|| Request::decode(frame, &Limits::default()));
    match request.and_then(Result::ok).map(|request| request.operation) {
        Some(Operation::Job(procedure)) => batch_len(procedure.program).unwrap_or(1),
        _ => 1,
    }
}

/// The sticky requests that this core has received since its last tick.
#[derive(Debug, Default)]
pub(super) struct StickyRequests {
    /// By shard.
    counts: Vec<u32>,
    /// The shards whose count is not 0.
    counted: Vec<u16>,
}

impl StickyRequests {
    /// Makes room for so many shards.
    pub(super) fn grow(&mut self, shards: usize) {
        self.counts.resize(shards, 0);
    }

    /// Counts requests to a shard. One that does not exist is ignored.
    #[inline]
    pub(super) fn count(&mut self, shard: u16, requests: u32) {
        let Some(count) = self.counts.get_mut(usize::from(shard)) else {
            return;
        };
        if *count == 0 {
            self.counted.push(shard);
        }
        *count = count.saturating_add(requests);
    }

    /// Counts a decoded request for each key that it has, or for its shard.
    pub(super) fn count_request(&mut self, router: &Router, request: &Request<'_>) {
        let database = request.options.database;
        if let Operation::Job(procedure) = request.operation {
            if let Some(slot) = procedure.slot {
                self.count(
                    router.shard_of_slot(slot),
                    batch_len(procedure.program).unwrap_or(1) as u32,
                );
            }
            return;
        }
        match request.operation.scope() {
            Scope::Key(key) => self.count(router.shard_of(database, key), 1),
            Scope::Shard(shard) => self.count(shard, 1),
            Scope::Multi(_) => {
                if let Some(parts) = Parts::of(request) {
                    parts.for_each(|_, key, _| self.count(router.shard_of(database, key), 1));
                }
            }
            Scope::Node | Scope::Backup(_) => {}
        }
    }

    /// Takes the shards and their counts, by the core that has the shard.
    pub(super) fn take(&mut self, router: &Router) -> BTreeMap<CoreId, Vec<(u16, u32)>> {
        let mut by_core = BTreeMap::<_, Vec<_>>::new();
        for shard in self.counted.drain(..) {
            let count = std::mem::take(&mut self.counts[usize::from(shard)]);
            by_core.entry(router.core_of(shard)).or_default().push((shard, count));
        }
        by_core
    }
}
