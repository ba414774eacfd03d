//! The reserve above a quota or a budget that evicts nothing, which lets a full queue be drained. Only a leader knows of it.
//!
//! - A unit that takes a job, or that its caller knows to be a worker's, may use all of it.
//! - Some libraries then put the job into a sorted set with another unit, to mark it as taken or to retry it, or store its result. Such a
//!   unit may use half of the reserve, as far as the jobs that were taken from its full database have left it credit.
//! - No other write may use it.

use super::{Admission, Claim, Unit};
use crate::config::DATABASES;
use crate::shard::Shard;
use crate::shard::rules::Delta;

/// The reserve above a quota is so many times that quota. A short job that has failed takes almost four times its former room, as a
/// member of a sorted set with the text of its error, and its worker drops it if that is refused.
const QUOTAS: u64 = 3;

/// The margin of a limit is this share of it, and at most so many bytes. That of a budget is its reserve.
const SHARE: u64 = 32;
const MAX_BYTES: u64 = 4 << 20;

/// What a job may grow by beyond twice its size, as with the text of an error.
const CREDIT_BYTES: u64 = 4 << 10;

/// By database: the bytes that may be added to sorted sets above a limit.
pub(in crate::shard) type Credits = [u64; DATABASES as usize];

fn margin_of(limit: u64) -> u64 {
    MAX_BYTES.min(limit / SHARE)
}

/// A database's quota and its shard's budget, each with the bytes that count against it. A limit of 0 is none.
fn limits(shard: &Shard, database: u8) -> [(u64, u64); 2] {
    let quota = (
        shard.quota(database),
        shard.store.census().usage[usize::from(database)].bytes,
    );
    let budget = (shard.config.budget_bytes, shard.store.used_bytes());
    [quota, budget]
}

impl Unit {
    /// Whether what it has added above a limit may stay.
    pub(super) fn is_in_reserve(&self, shard: &Shard, admission: Admission) -> bool {
        let mut grown = self.growth.each().filter(|(_, delta)| delta.bytes > 0);
        grown.all(|growth| self.fits_reserves(shard, admission, growth) == [true; 2])
    }

    /// Whether what it has added to a database may use, and fits, the reserve above its quota and that above the budget.
    pub(super) fn fits_reserves(&self, shard: &Shard, admission: Admission, (number, delta): (u8, Delta)) -> [bool; 2] {
        let takes = self.takes(admission);
        let has_credit = self.spends(admission) && delta.bytes.unsigned_abs() <= shard.credits[usize::from(number)];
        let may_use = !admission.is_checked && !shard.is_evictable(number) && (takes || has_credit);
        let fits = |(limit, used): (u64, u64), reserve: u64| {
            may_use && (limit == 0 || used.saturating_sub(limit) <= reserve / if takes { 1 } else { 2 })
        };
        let [quota, budget] = limits(shard, number);
        [
            fits(quota, quota.0.saturating_mul(QUOTAS)),
            fits(budget, margin_of(budget.0)),
        ]
    }

    /// Counts what a unit that stays has taken from, or put back into, a database that is about full.
    #[inline]
    pub(super) fn settle_credit(&self, shard: &mut Shard, admission: Admission) {
        let takes = self.takes(admission);
        for (number, delta) in self.growth.each().filter(|_| takes || self.spends(admission)) {
            let is_full = |(limit, used): &(u64, u64)| *limit > 0 && used + margin_of(*limit) > *limit;
            let full = limits(shard, number).into_iter().find(is_full);
            let credit = &mut shard.credits[usize::from(number)];
            *credit = match full {
                None => 0,
                Some((limit, _)) if takes => {
                    margin_of(limit).min(*credit + CREDIT_BYTES + 2 * delta.bytes.min(0).unsigned_abs())
                }
                Some(_) => credit.saturating_sub(delta.bytes.max(0).unsigned_abs()),
            };
        }
    }

    fn takes(&self, admission: Admission) -> bool {
        admission.claim == Claim::Worker || self.met.has_taken
    }

    /// Whether it is of the kind that credit pays for.
    fn spends(&self, admission: Admission) -> bool {
        admission.claim == Claim::Result || (self.met.has_scheduled && !self.met.has_produced)
    }
}
