//! The reserve above a quota or a budget that evicts nothing, which lets a full queue be drained. Only a leader knows of it.
//!
//! - A unit that takes a job, or that its caller knows to be a worker's, may use all of it.
//! - Some libraries then put the job into a sorted set with another unit, to mark it as taken or to retry it. Such a unit may use half of
//!   the reserve, as far as the jobs that were taken from its full database have left it credit.
//! - No other write may use it.

use super::{Admission, Unit};
use crate::config::DATABASES;
use crate::shard::Shard;

/// The reserve is this share of a limit, and at most so many bytes.
const SHARE: u64 = 32;
const MAX_BYTES: u64 = 4 << 20;

/// What a job may grow by beyond twice its size, as with the text of an error.
const CREDIT_BYTES: u64 = 4 << 10;

/// By database: the bytes that may be added to sorted sets above a limit.
pub(in crate::shard) type Credits = [u64; DATABASES as usize];

fn reserve_of(limit: u64) -> u64 {
    MAX_BYTES.min(limit / SHARE)
}

/// Each limit that a database is under, with the bytes that count against it.
fn limits(shard: &Shard, database: u8) -> impl Iterator<Item = (u64, u64)> {
    let quota = (
        shard.quota(database),
        shard.store.census().usage[usize::from(database)].bytes,
    );
    let budget = (shard.config.budget_bytes, shard.store.used_bytes());
    [quota, budget].into_iter().filter(|(limit, _)| *limit > 0)
}

impl Unit {
    /// Whether what it has added above a limit may stay.
    pub(super) fn is_in_reserve(&self, shard: &Shard, admission: Admission) -> bool {
        let takes = admission.is_worker || self.met.has_taken;
        let mut grown = self.growth.each().filter(|(_, delta)| delta.bytes > 0);
        let has_room = |(number, delta): (u8, crate::shard::rules::Delta)| {
            let has_credit = self.reschedules() && delta.bytes.unsigned_abs() <= shard.credits[usize::from(number)];
            let is_within =
                |(limit, used): (u64, u64)| used.saturating_sub(limit) <= reserve_of(limit) / if takes { 1 } else { 2 };
            !shard.is_evictable(number) && (takes || has_credit) && limits(shard, number).all(is_within)
        };
        !admission.is_checked && grown.all(has_room)
    }

    /// Counts what a unit that stays has taken from, or put back into, a database that is about full.
    #[inline]
    pub(super) fn settle_credit(&self, shard: &mut Shard, admission: Admission) {
        let takes = admission.is_worker || self.met.has_taken;
        for (number, delta) in self.growth.each().filter(|_| takes || self.reschedules()) {
            let full = limits(shard, number).find(|(limit, used)| used + reserve_of(*limit) > *limit);
            let credit = &mut shard.credits[usize::from(number)];
            *credit = match full {
                None => 0,
                Some((limit, _)) if takes => {
                    reserve_of(limit).min(*credit + CREDIT_BYTES + 2 * delta.bytes.min(0).unsigned_abs())
                }
                Some(_) => credit.saturating_sub(delta.bytes.max(0).unsigned_abs()),
            };
        }
    }

    const fn reschedules(&self) -> bool {
        self.met.has_scheduled && !self.met.has_produced
    }
}
