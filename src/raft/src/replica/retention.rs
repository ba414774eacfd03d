//! Purges the log behind each snapshot, except for what a reader that [catches up](crate::catch_up) still needs.
//!
//! openraft would purge at once, even the entries behind a snapshot that it is sending. So it is configured to keep everything, and every
//! purge behind a replica's own snapshot is requested here.
//!
//! # Invariants
//! - Only a leader holds its log, and only for a reader that can still be served from it.
//! - A follower is *behind* once it lacks an entry that was applied a second ago, whatever the rate of writes.
//!
//! Not here: when the journal has no room to hold a log (`shards::recovery`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, active};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Replica;
use crate::catch_up::{CatchUp, Progress, Sample};
use crate::runtime::{CoreInstant, Runtime};
use crate::types::ReplicaId;

/// Time between two calls of [`Replica::sample_readers`].
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The age of an entry, in samples, from which a follower that lacks it is behind.
const BEHIND_SAMPLES: usize = 4;

/// A follower has caught up when it lacks only the writes of this time and of so many round trips.
const NEAR: Duration = Duration::from_millis(20);
const NEAR_ROUND_TRIPS: u32 = 3;

/// For how long a leader's request to catch up without pauses counts.
const UNPACED_FOR: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The last index of the newest snapshot that openraft knows of.
    snapshot: Cell<Option<u64>>,
    /// The index of the last purge that was requested.
    requested: Cell<Option<u64>>,
    history: RefCell<History>,
    /// Until when this follower catches up without pauses.
    unpaced_until: Cell<Option<CoreInstant>>,
}

/// A leader's samples in one term.
#[derive(Debug, Default)]
struct History {
    term: u64,
    /// The applied indexes, oldest first.
    applied: [u64; BEHIND_SAMPLES],
    /// The followers that have kept up since they were last unreachable.
    steady: BTreeSet<ReplicaId>,
    /// Those that have not caught up since their nodes were down, or since they joined by a snapshot.
    absent: BTreeSet<ReplicaId>,
}

impl Retention {
    pub(super) fn requested(&self) -> Option<u64> {
        self.requested.get()
    }

    pub(super) fn is_unpaced(&self) -> bool {
        self.unpaced_until.get().is_some_and(|until| CoreInstant::now() < until)
    }
}

impl Replica {
    /// Starts the task that purges behind each new snapshot. It ends with openraft.
    pub(super) fn purge_after_snapshots(&self) {
        let mut snapshots = self.0.raft.watch_snapshot_progress();
        let replica = Rc::downgrade(&self.0);
        drop(Runtime::spawn(async move {
            while let Ok(snapshot) = snapshots.next().await
                && let Some(replica) = replica.upgrade().map(Self)
            {
                replica.0.retention.snapshot.set(snapshot.map(|last| last.index));
                replica.purge(replica.held_index(CoreInstant::now().get())).await;
            }
        }));
    }

    /// Whether a reader is behind, or a purge has been held back.
    pub(crate) fn has_retention_work(&self) -> bool {
        let retention = &self.0.retention;
        retention.requested.get() < retention.snapshot.get() || !self.0.followers.catch_ups().is_empty()
    }

    /// Purges what the snapshot covers, but nothing behind `held`.
    pub(crate) async fn purge(&self, held: Option<u64>) {
        let retention = &self.0.retention;
        let held = held.into_iter().chain(self.slowest_follower_of_cache()).min();
        let up_to = retention.snapshot.get().map(|index| index.min(held.unwrap_or(index)));
        if let Some(index) = up_to.filter(|_| up_to > retention.requested.get()) {
            retention.requested.set(up_to);
            // It fails only if the replica has stopped, which `has_ended` reports.
            let _ = self.0.raft.trigger().purge_log(index).await;
        }
    }

    /// The index up to which all live followers have the log, if this replica leads a shard of a cache and has room to keep the rest. A
    /// live snapshot is at the newest entry, so it would cut off followers that are only a moment behind.
    fn slowest_follower_of_cache(&self) -> Option<u64> {
        if !self.machine().disk().is_volatile() || !self.leads() || self.machine().hurries() {
            return None;
        }
        let members = self.members();
        let matched = self.matched();
        let followers = members.all.iter();
        let live = followers.filter(|(id, place)| **id != self.0.config.id && self.0.transport.is_alive(place.node));
        let catch_ups = self.0.followers.catch_ups();
        let needs_log_after = |id| {
            let precopied = catch_ups.get(id).filter(|catch_up| catch_up.is_precopy());
            precopied.map_or_else(|| matched.get(id).copied().unwrap_or(0), CatchUp::index)
        };
        live.map(|(id, _)| needs_log_after(id)).min()
    }

    /// The lowest index behind which the log is kept for a reader.
    pub(crate) fn held_index(&self, now: Instant) -> Option<u64> {
        // Only the periodic work ends a hold, so there is none until that has seen this term.
        if self.0.retention.history.borrow().term != self.term() {
            return None;
        }
        let mut lowest = None;
        self.for_each_holder(now, |_, catch_up| {
            lowest = Some(catch_up.index().min(lowest.unwrap_or(u64::MAX)));
        });
        lowest
    }

    /// Visits the followers for which the log is kept, each with its node.
    pub(crate) fn for_each_holder(&self, now: Instant, mut visit: impl FnMut(u64, &mut CatchUp)) {
        if !self.leads() || active(Mutant::LogNotHeld) {
            return;
        }
        let members = self.members();
        for (id, catch_up) in self.0.followers.catch_ups().iter_mut() {
            if let Some(place) = members.all.get(id)
                && catch_up.holds_log(now)
                && self.0.log.retains_after(catch_up.index())
            {
                visit(place.node, catch_up);
            }
        }
    }

    /// Finds the followers that are behind, and measures their progress.
    pub(crate) fn sample_readers(&self, now: Instant) {
        let followers = &self.0.followers;
        let log = &self.0.log;
        let mut catch_ups = followers.catch_ups();
        let mut history = self.0.retention.history.borrow_mut();
        if !self.leads() {
            return catch_ups.clear();
        }
        let term = self.term();
        let applied = self.machine().applied().map_or(0, |last| last.index);
        if history.term != term {
            // That of an earlier term would never end. One that is under way is recorded again with its next chunks.
            catch_ups.retain(|_, catch_up| !catch_up.is_precopy());
            *history = History {
                term,
                ..History::default()
            };
        }
        let overdue = std::mem::replace(&mut history.applied[0], applied);
        history.applied.rotate_left(1);
        let observe = |catch_up: &mut CatchUp| {
            catch_up.observe(Sample {
                at: now,
                written_bytes: log.bytes_up_to(applied),
                read_bytes: log.bytes_up_to(catch_up.index()),
                is_retained: log.retains_after(catch_up.index()),
            });
        };
        let members = self.members();
        let last_index = self.last_index();
        history.steady.retain(|id| members.all.contains_key(id));
        history.absent.retain(|id| members.all.contains_key(id));
        catch_ups.retain(|id, _| members.all.contains_key(id));
        for (&id, place) in members.all.iter().filter(|(id, _)| **id != self.0.config.id) {
            let matched = last_index - self.lag(id);
            let is_alive = self.0.transport.is_alive(place.node);
            if !is_alive || followers.is_failing(id) {
                history.steady.remove(&id);
            }
            history.absent.extend((!is_alive).then_some(id));
            // A learner gets its vote only close to the end of the log.
            let is_behind = matched < if members.voters.contains(&id) { overdue } else { applied };
            if is_alive && is_behind {
                catch_ups.entry(id).or_insert_with(|| CatchUp::new(now, matched));
            }
            let Some(catch_up) = catch_ups.get_mut(&id) else {
                if is_alive && overdue > 0 && matched >= history.applied[BEHIND_SAMPLES - 2] {
                    history.steady.insert(id);
                    history.absent.remove(&id);
                }
                continue;
            };
            if !history.steady.contains(&id) {
                catch_up.mark_recovery();
            }
            if !members.voters.contains(&id) && catch_up.progress().snapshots > 0 {
                history.absent.insert(id);
            }
            catch_up.is_only_slow = members.voters.contains(&id) && !history.absent.contains(&id);
            catch_up.note_index(now, matched);
            if let Some(at) = followers.progressed(id) {
                catch_up.note_activity(at.get());
            }
            observe(catch_up);
            if !self.has_quorum(|node| node != place.node && self.0.transport.is_alive(node)) {
                // Every commit waits for it, so there are no writes to leave time for.
                catch_up.end_pacing();
            }
            let rtt = self
                .0
                .transport
                .link(place.node, self.0.config.machine.shard as u16)
                .min_rtt;
            if !is_behind && catch_up.is_within(NEAR + rtt * NEAR_ROUND_TRIPS) {
                catch_ups.remove(&id);
                history.steady.insert(id);
                history.absent.remove(&id);
            } else if !is_alive && !catch_up.holds_log(now) {
                catch_ups.remove(&id);
            }
        }
    }

    /// The progress of a follower of this leader, while it is behind.
    pub fn catch_up_of(&self, id: ReplicaId) -> Option<Progress> {
        self.0.followers.catch_ups().get(&id).map(CatchUp::progress)
    }

    /// Whether a follower is recovering by its first snapshot, and would have to begin again under another leader.
    pub fn is_resyncing_follower(&self, now: Instant) -> bool {
        let mut found = false;
        self.for_each_holder(now, |_, catch_up| {
            found |= catch_up.is_recovering(now) && catch_up.progress().snapshots == 1;
        });
        found
    }

    /// Has this follower load snapshots and append entries without pauses, for a short while.
    pub fn suspend_pacing(&self) {
        self.0
            .retention
            .unpaced_until
            .set(Some(CoreInstant::now() + UNPACED_FOR));
    }
}
