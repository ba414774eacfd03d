//! Drives the expiry sweep of a core's shards, in steps that are spread over turns so that none runs long.
//!
//! Each tick queues the shards. A shard leaves the queue when its round has ended, or at once if none is due (see [`Shard::sweep`]). So the
//! sweep wakes no idle core, and only uses the time that requests leave. The shards take turns, so that a long round delays no short one.

use std::collections::VecDeque;
use std::time::Instant;

use generation_engine::{Progress, Shard, SweepBudget};
use generation_env::types::time::Reading;

use crate::shard::local::{LocalShards, Member};

/// Entries that a shard examines after a tick, at least, if it evicts what its move has no time for. That covers the shard, and goes on for
/// the writes meanwhile.
const LEAST_SHED: u64 = 1 << 20;

/// Entries of all shards examined in one turn.
const SWEPT_PER_TURN: usize = 4_096;

/// Removals in one turn. Each write since the last ones allows one more, so that the sweep keeps up with any load.
const REMOVED_PER_TURN: usize = 512;

/// A shard in the queue.
#[derive(Debug)]
struct Queued {
    shard: u16,
    /// The limit for a shard that sheds entries, which has no rounds.
    entries_left: usize,
    /// The shard's log index, and the removals that wait for the entry after it.
    pending: Option<(u64, usize)>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Sweeper {
    queue: VecDeque<Queued>,
    /// The core's write count at the last tick or removal.
    writes: u64,
}

impl Sweeper {
    /// Queues the `active` shards, which are ascending. Those that are queued already keep their places. `writes` counts all that the core
    /// has had.
    pub(super) fn begin(&mut self, shards: &mut LocalShards, active: &[u16], writes: u64) {
        self.writes = writes;
        let unfinished = self.queue.drain(..).map(|queued| queued.shard);
        let unfinished: Vec<u16> = unfinished.filter(|shard| active.binary_search(shard).is_ok()).collect();
        let others = active.iter().filter(|shard| !unfinished.contains(shard));
        for &shard in unfinished.iter().chain(others) {
            let limit = |shard: &mut Shard| {
                if shard.is_shedding() {
                    shard.stats().records.max(LEAST_SHED) as usize
                } else {
                    usize::MAX
                }
            };
            if let Some(entries_left) = shards.member_mut(shard).with(|shard| limit(shard)) {
                self.queue.push_back(Queued {
                    shard,
                    entries_left,
                    pending: None,
                });
            }
        }
    }

    /// Whether a shard is queued.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Does one turn's work. Returns whether more can follow at once.
    pub(super) fn advance(&mut self, shards: &mut LocalShards, now: Instant, reading: &Reading, writes: u64) -> bool {
        let removals = (REMOVED_PER_TURN + writes.saturating_sub(self.writes) as usize).min(SWEPT_PER_TURN);
        let mut budget = SweepBudget {
            entries: SWEPT_PER_TURN,
            removals,
        };
        for _ in 0..self.queue.len() {
            let Some(mut queued) = self.queue.pop_front_if(|_| !budget.is_spent()) else {
                break;
            };
            let member = shards.member_mut(queued.shard);
            queued.pending.take_if(|(index, _)| index_of(member) != Some(*index));
            if queued.is_waiting() || queued.advance(member, now, reading, &mut budget) == Progress::More {
                self.queue.push_back(queued);
            }
        }
        if budget.removals < removals {
            self.writes = writes;
        }
        self.queue.iter().any(|queued| !queued.is_waiting())
    }
}

impl Queued {
    /// Whether a turn's worth of removals waits for the next entry. Further ones would be executed in the same turn as they.
    fn is_waiting(&self) -> bool {
        self.pending.is_some_and(|(_, removals)| removals >= REMOVED_PER_TURN)
    }

    /// Takes one step within the turn's `budget`.
    fn advance(&mut self, member: &mut Member, now: Instant, reading: &Reading, budget: &mut SweepBudget) -> Progress {
        let before = *budget;
        let now_ms = member.time(reading).now_ms;
        let progress = match member {
            Member::Elsewhere => Progress::Done,
            Member::Standalone(standalone) => standalone.sweep((now, now_ms), budget),
            Member::Group(group) => {
                let wake = group.wake();
                let Some(replica) = group.replica().filter(|_| !group.proposer.is_full()) else {
                    return Progress::Done;
                };
                let progress = group.proposer.sweep(&replica, now, now_ms, budget, &wake);
                if budget.removals < before.removals && group.proposer.has_backlog() {
                    // That makes the core watch the proposer's deadline.
                    group.mark_ready();
                    let removals = self.pending.map_or(0, |(_, removals)| removals) + before.removals - budget.removals;
                    self.pending = index_of(member).map(|index| (index, removals));
                }
                progress
            }
        };
        self.entries_left = self.entries_left.saturating_sub(before.entries - budget.entries);
        if self.entries_left == 0 {
            Progress::Done
        } else {
            progress
        }
    }
}

fn index_of(member: &mut Member) -> Option<u64> {
    member.with(|shard| shard.current_index())
}
