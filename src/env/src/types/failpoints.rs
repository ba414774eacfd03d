//! Failpoints: named places where the simulator injects faults, around steps that must be persisted, sent, applied or removed in order.
//!
//! Until a simulation has called [`arm`], passing a failpoint costs the test of one flag. After that it reaches
//! [`Environment::point`](crate::Environment::point).
//!
//! Not here: what happens at a failpoint, which the simulator decides.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_ARMED: AtomicBool = AtomicBool::new(false);

/// Has every failpoint of this process reach its environment from here on.
pub fn arm() {
    IS_ARMED.store(true, Ordering::Relaxed);
}

/// Whether [`arm`] was called.
#[inline]
pub fn are_armed() -> bool {
    IS_ARMED.load(Ordering::Relaxed)
}

macro_rules! points {
    ($($(#[doc = $about:literal])+ $name:ident = $text:literal,)+) => {
        $($(#[doc = $about])+ pub const $name: &str = $text;)+

        /// All failpoints.
        pub const ALL: &[&str] = &[$($name,)+];
    };
}

points! {
    /// A vote is durable, and has not been sent.
    VOTE_WRITTEN = "vote.written",
    /// Another replica has answered a vote, or a request for one.
    VOTE_ANSWERED = "vote.answered",
    /// A request of another node was answered.
    ANSWERED = "peer.answered",
    /// A frame of the journal is written, and not synced.
    FRAME_WRITTEN = "journal.frame.written",
    /// A frame is durable, and its waiters have not been notified.
    FRAME_SYNCED = "journal.frame.synced",
    /// A frame's waiters have been notified.
    FRAME_ACKNOWLEDGED = "journal.frame.acknowledged",
    /// A dead segment's file is about to be overwritten.
    SEGMENT_RECYCLED = "journal.segment.recycled",
    /// A segment's first block is written, and not synced.
    SEGMENT_OPENED = "journal.segment.opened",
    /// A segment's file is allocated, and its name not durable.
    SEGMENT_ALLOCATED = "journal.segment.allocated",
    /// A replica's log was truncated; the record of that is queued.
    LOG_TRUNCATED = "log.truncated",
    /// A replica's log was purged; the record of that is queued.
    LOG_PURGED = "log.purged",
    /// An entry is committed, and not applied.
    ENTRY_COMMITTED = "entry.committed",
    /// An entry is applied, and not answered.
    ENTRY_APPLIED = "entry.applied",
    /// An entry is answered.
    ENTRY_ANSWERED = "entry.answered",
    /// A leader has accepted a proposal.
    ENTRY_PROPOSED = "entry.proposed",
    /// A part of a snapshot is written.
    SNAPSHOT_SLICE = "snapshot.slice",
    /// A snapshot is written, and not synced.
    SNAPSHOT_WRITTEN = "snapshot.written",
    /// A snapshot is durable under its temporary name.
    SNAPSHOT_SYNCED = "snapshot.synced",
    /// A snapshot is renamed, and the rename is not durable.
    SNAPSHOT_RENAMED = "snapshot.renamed",
    /// A snapshot and its name are durable, and the previous one still exists.
    SNAPSHOT_DURABLE = "snapshot.durable",
    /// A part of the leader's snapshot is written.
    RECEIVED_SLICE = "received.slice",
    /// The leader's snapshot is durable under its temporary name.
    RECEIVED_SYNCED = "received.synced",
    /// The leader's snapshot is renamed, and the rename is not durable.
    RECEIVED_RENAMED = "received.renamed",
    /// A snapshot was read, and has not replaced the state yet.
    SNAPSHOT_LOADED = "snapshot.loaded",
    /// A snapshot has replaced an older one, and has not replaced the state yet.
    SNAPSHOT_KEPT = "snapshot.kept",
    /// A shard's group was bootstrapped, which may not be durable yet.
    GROUP_FORMED = "join.formed",
    /// A group was bootstrapped, or an admitted replica starts.
    REPLICA_BEGUN = "join.begun",
    /// A replica id was allocated, and no replica uses it yet.
    ID_DRAWN = "join.drawn",
    /// A learner was added, and its node has not been notified.
    LEARNER_ADDED = "join.added",
    /// A learner has caught up, and is about to be promoted.
    LEARNER_CAUGHT_UP = "join.caught-up",
    /// A learner was promoted to voter.
    LEARNER_VOTES = "join.votes",
    /// A replica was removed from the journal, and its snapshots still exist.
    REPLICA_RETIRED = "leave.retired",
    /// A core is about to copy a replica to another, and still runs it.
    COPY_BEGUN = "move.begun",
    /// A replica that moves to another core has stopped.
    REPLICA_STOPPED = "move.stopped",
    /// The copy of a replica is durable, and marked as partial.
    COPY_DURABLE = "move.copied",
    /// The copy of a replica is complete, and the original still exists.
    COPY_WHOLE = "move.whole",
    /// The original is removed, and the copy is still marked as a copy.
    REPLICA_GIVEN = "move.given",
    /// The copy has become the replica, which has not started yet.
    COPY_KEPT = "move.kept",
    /// A replica has prepared its child, or as much of it as fits.
    SPLIT_PREPARED = "split.prepared",
    /// A replica has divided its shard, and the child has not started.
    SPLIT_COMMITTED = "split.committed",
    /// A child's replica has started, and has no snapshot.
    SPLIT_STARTED = "split.started",
    /// A child's replica has its first snapshot, and its parent has taken none since.
    SPLIT_SAVED = "split.saved",
    /// The controller has published a split.
    SPLIT_PUBLISHED = "split.published",
    /// A step of pruning was applied.
    SPLIT_PRUNED = "split.pruned",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn names_are_told_apart() {
        let names: BTreeSet<_> = super::ALL.iter().collect();
        assert_eq!(names.len(), super::ALL.len());
    }
}
