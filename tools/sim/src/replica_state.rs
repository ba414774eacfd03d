//! A copy of a replica's state at one moment, for the history.

use std::time::Duration;

use generation_engine::split::Ownership;
use generation_raft::replica::Replica;
/// A replica as it is at some moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplicaState {
    pub(crate) at: Duration,
    pub(crate) node: usize,
    pub(crate) start: u32,
    pub(crate) shard: u16,
    pub(crate) epoch: u32,
    pub(crate) replica: u64,
    pub(crate) term: u64,
    pub(crate) core: u16,
    pub(crate) leads: bool,
    pub(crate) committed: u64,
    pub(crate) applied: u64,
    pub(crate) time_ms: u64,
    /// That time is of an entry which may be taken back.
    pub(crate) is_ahead: bool,
    pub(crate) snapshot: Option<u64>,
    pub(crate) hash: u128,
    pub(crate) used: u64,
    pub(crate) budget: u64,
    /// The nodes of its group's voters and learners.
    pub(crate) members: Vec<u64>,
    /// Its group has too few voters to have acknowledged anything. When its founder is lost, another begins in its place.
    pub(crate) is_forming: bool,
    pub(crate) ownership: Ownership,
}

impl ReplicaState {
    pub(crate) fn new(
        at: Duration,
        node: usize,
        start: u32,
        (core, shard): (u16, u16),
        replica: &Replica,
        least_voters: usize,
    ) -> Self {
        let status = replica.status();
        let (memory, time_ms) = replica
            .machine()
            .with(|machine| (machine.shard().stats(), machine.shard().shard_time_ms()));
        // The versions of a shard that was split off, or that has written without a log, are ahead of its log.
        let (ownership, offset) = replica
            .machine()
            .with(|machine| (*machine.shard().ownership(), machine.index_offset()));
        let offset = if ownership.born > 0 || replica.is_in_cache() {
            offset
        } else {
            0
        };
        Self {
            at,
            node,
            start,
            shard,
            epoch: replica.config().machine.epoch,
            replica: status.id,
            term: status.term,
            core,
            leads: status.leads,
            committed: replica.committed_index() + offset,
            applied: status.applied.map_or(0, |log_id| log_id.index) + offset,
            time_ms,
            is_ahead: replica.machine().with(|machine| machine.is_ahead()),
            snapshot: replica.machine().sound_snapshot_index(),
            hash: status.state_hash,
            used: memory.used_bytes,
            budget: memory.budget_bytes,
            members: replica.members().all.values().map(|place| place.node).collect(),
            is_forming: replica.voters() < least_voters,
            ownership,
        }
    }
}
