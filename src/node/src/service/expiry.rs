//! The expiry sweep: every tick it examines a share of each shard's entries, spread over turns so that none runs long.
//!
//! The share grows with the time since the last tick, so a core that ticks less often sweeps as fast.

use std::time::{Duration, Instant};

use generation_engine::{Shard, SweepBudget};
use generation_env::types::time::Reading;

use crate::shard::local::{LocalShards, Member};

/// Entries of a shard that one step examines, at least.
const LEAST_SWEPT: u64 = 256;

/// The same for a shard that evicts what its move has no time for. Such a step covers the shard, and goes on for the writes meanwhile.
const LEAST_SHED: u64 = 1 << 20;

/// Entries of all shards examined in one turn.
const SWEPT_PER_TURN: usize = 4_096;

/// Removals in one turn. Each write since the last ones allows one more, so that the sweep keeps up with any load.
const REMOVED_PER_TURN: usize = 512;

/// A shard's part of a step.
#[derive(Debug)]
struct Share {
    shard: u16,
    entries_left: usize,
    /// The shard's log index while its last removals wait for their entry. Further ones would be executed in the same turn as they.
    waits_at: Option<u64>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Sweeper {
    /// Steps in which the sweep covers a shard, if they are `interval` apart.
    steps: u64,
    interval: Duration,
    remaining: Vec<Share>,
    /// The core's write count at the last tick or removal.
    writes: u64,
}

impl Sweeper {
    pub(super) fn new(steps: u64, interval: Duration) -> Self {
        Self {
            steps: steps.max(1),
            interval,
            remaining: Vec::new(),
            writes: 0,
        }
    }

    /// Begins a step `elapsed` after the last, unless that one can still go on. `writes` counts all that the core has had.
    pub(super) fn begin(&mut self, shards: &mut LocalShards, active: &[u16], elapsed: Duration, writes: u64) {
        self.writes = writes;
        if self.can_go_on() {
            return;
        }
        self.remaining.clear();
        let percent = (100 * elapsed.as_micros() / self.interval.as_micros().max(1)).max(100) as u64;
        for &shard in active {
            let share = |shard: &mut Shard| match shard.stats().records {
                records if shard.is_shedding() => records.max(LEAST_SHED) as usize,
                records => ((records / self.steps).max(LEAST_SWEPT).saturating_mul(percent) / 100) as usize,
            };
            if let Some(entries_left) = shards.member_mut(shard).with(|shard| share(shard)) {
                self.remaining.push(Share {
                    shard,
                    entries_left,
                    waits_at: None,
                });
            }
        }
    }

    /// Whether a step is unfinished.
    #[inline]
    pub(super) const fn has_work(&self) -> bool {
        !self.remaining.is_empty()
    }

    /// Does one turn's part of the step. Returns whether more can follow at once.
    pub(super) fn advance(&mut self, shards: &mut LocalShards, now: Instant, reading: &Reading, writes: u64) -> bool {
        let removals = (REMOVED_PER_TURN + writes.saturating_sub(self.writes) as usize).min(SWEPT_PER_TURN);
        let mut budget = SweepBudget {
            entries: SWEPT_PER_TURN,
            removals,
        };
        self.remaining.retain_mut(|share| {
            let member = shards.member_mut(share.shard);
            share.waits_at.take_if(|index| index_of(member) != Some(*index));
            budget.is_spent() || share.waits_at.is_some() || share.advance(member, now, reading, &mut budget)
        });
        if budget.removals < removals {
            self.writes = writes;
        }
        self.can_go_on()
    }

    fn can_go_on(&self) -> bool {
        self.remaining.iter().any(|share| share.waits_at.is_none())
    }
}

impl Share {
    /// Sweeps within the budget of the `turn`. Returns whether anything is left.
    fn advance(&mut self, member: &mut Member, now: Instant, reading: &Reading, turn: &mut SweepBudget) -> bool {
        let entries = self.entries_left.min(turn.entries);
        let mut budget = SweepBudget { entries, ..*turn };
        let now_ms = member.time(reading).now_ms;
        match member {
            Member::Elsewhere => return false,
            Member::Standalone(standalone) => standalone.sweep((now, now_ms), &mut budget),
            Member::Group(group) => {
                let wake = group.wake();
                let Some(replica) = group.replica().filter(|_| !group.proposer.is_full()) else {
                    return false;
                };
                group.proposer.sweep(&replica, now, now_ms, &mut budget, &wake);
                if budget.removals < turn.removals && group.proposer.has_backlog() {
                    // That makes the core watch the proposer's deadline.
                    group.mark_ready();
                    self.waits_at = index_of(member);
                }
            }
        }
        // A sweep that has stopped for any other reason has nothing more to examine.
        let examined = entries - if budget.removals == 0 { budget.entries } else { 0 };
        (turn.entries, turn.removals) = (turn.entries - examined, budget.removals);
        self.entries_left -= examined;
        self.entries_left > 0
    }
}

fn index_of(member: &mut Member) -> Option<u64> {
    member.with(|shard| shard.current_index())
}
