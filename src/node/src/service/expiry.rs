//! The expiry sweep: every tick it examines a share of each shard's entries, spread over turns so that none runs long.

use std::collections::BTreeMap;
use std::time::Instant;

use generation_engine::{Progress, Shard};
use generation_env::types::time::Reading;

use crate::shard::local::{LocalShards, Member};

/// Entries of a shard that one step examines, at least.
const LEAST_SWEPT: u64 = 256;

/// Entries of all shards examined in one turn. If all are due, that takes about half a millisecond.
const SWEPT_PER_TURN: u64 = 4_096;

/// See the module.
#[derive(Debug)]
pub(super) struct Sweeper {
    /// Steps in which the sweep covers a shard.
    steps: u64,
    /// By shard: entries left to examine in this step.
    remaining: BTreeMap<u16, u64>,
    /// The core's request count at the last step.
    requests: u64,
}

impl Sweeper {
    pub(super) fn new(steps: u64) -> Self {
        Self {
            steps: steps.max(1),
            remaining: BTreeMap::new(),
            requests: 0,
        }
    }

    /// Begins a step, unless the last one is unfinished. If `requests` has not grown since, one shard also does its idle work.
    pub(super) fn begin(&mut self, shards: &mut LocalShards, active: &[u16], requests: u64) {
        if self.remaining.is_empty() {
            for &shard in active {
                if let Some(records) = shards.member_mut(shard).with(|shard| shard.stats().records) {
                    self.remaining.insert(shard, (records / self.steps).max(LEAST_SWEPT));
                }
            }
        }
        if std::mem::replace(&mut self.requests, requests) == requests {
            for &shard in active {
                if shards.member_mut(shard).with(Shard::tidy) == Some(Progress::More) {
                    break;
                }
            }
        }
    }

    /// Whether a step is unfinished.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.remaining.is_empty()
    }

    /// Does one turn's part of the step. Returns whether more is left.
    pub(super) fn advance(&mut self, shards: &mut LocalShards, now: Instant, reading: &Reading) -> bool {
        let mut budget = SWEPT_PER_TURN;
        while budget > 0
            && let Some((shard, left)) = self.remaining.pop_first()
        {
            let step = left.min(budget);
            let member = shards.member_mut(shard);
            let now_ms = member.time(reading).now_ms;
            match member {
                Member::Elsewhere => continue,
                Member::Standalone(standalone) => standalone.sweep((now, now_ms), step as usize),
                Member::Group(group) => {
                    let wake = group.wake();
                    let Some(replica) = group.replica().filter(|_| !group.proposer.is_full()) else {
                        continue;
                    };
                    group.proposer.sweep(&replica, now, now_ms, step as usize, &wake);
                }
            }
            budget -= step;
            if left > step {
                self.remaining.insert(shard, left - step);
            }
        }
        !self.remaining.is_empty()
    }
}
