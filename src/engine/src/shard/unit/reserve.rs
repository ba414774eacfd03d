//! The reserve above a quota or a budget that evicts nothing, which lets a full queue be drained. Only a leader knows of it.
//!
//! It is granted by what a unit does and what its client has done, and never by the contents of a value:
//!
//! | a unit that | may fill it up to |
//! |---|---|
//! | takes a job | all of it, so nothing else can lock the workers out |
//! | writes a worker's key, or puts back a job with the [credit](super::credits) of its own connection | 15/16 |
//! | puts back a job with the credit of its identity | 3/4 |
//! | schedules a job or stores a result with the credit of its database | 1/2 |
//!
//! In a database that evicts, only what is added to pinned collections may use it. No other write may, but for the loads of a restore
//! that puts back what a full cluster held.

use super::credits::{Addition, Claimant, Payer};
use super::{Admission, Claim, Unit};
use crate::mutants::{Mutant, active};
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

/// The parts of the reserve, and how many of them each kind of unit may fill.
const PARTS: u64 = 16;
const WORKER_PARTS: u64 = 15;
const IDENTITY_PARTS: u64 = 12;
const DATABASE_PARTS: u64 = 8;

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

impl Shard {
    /// The reserve above a quota, in bytes.
    pub const fn quota_reserve(quota_bytes: u64) -> u64 {
        quota_bytes.saturating_mul(QUOTAS)
    }

    /// The reserve above this shard's part of a database's quota. The other shards of a split may have taken all of that part, so it
    /// is at least the reserve that goes with the shard's slots.
    pub fn reserve_of(&self, database: u8) -> u64 {
        let rule = &self.rules()[usize::from(database)];
        let slots = self.ownership().slots.filter(|_| rule.has_fraction());
        let by_slots = slots.map_or(0, |slots| rule.database.shard_quota_bytes(slots.parts()));
        Self::quota_reserve(by_slots.max(self.quota(database)))
    }

    /// The most bytes by which a full shard exceeds its budget.
    pub fn most_excess(budget_bytes: u64) -> u64 {
        margin_of(budget_bytes).max(budget_bytes / crate::config::SLACK)
    }

    /// Whether a database has been about full, so that it matters to whom a unit's jobs are credited.
    #[inline]
    pub const fn has_credits(&self) -> bool {
        !self.credits.is_empty()
    }
}

impl Unit {
    /// Says who has sent the units from here on.
    pub const fn set_claimant(&mut self, claimant: Claimant) {
        self.claimant = claimant;
    }

    /// Whether what it has added above a limit may stay.
    pub(super) fn is_in_reserve(&self, shard: &Shard, admission: Admission) -> bool {
        let mut grown = self.growth.each().filter(|(_, delta)| delta.bytes > 0);
        grown.all(|growth| self.fits_reserves(shard, admission, growth) == [true; 2])
    }

    /// Whether what it has added to a database may use, and fits, the reserve above its quota and that above the budget.
    pub(super) fn fits_reserves(&self, shard: &Shard, admission: Admission, (number, delta): (u8, Delta)) -> [bool; 2] {
        let parts = self.parts(shard, admission, (number, delta));
        let is_kept = !shard.is_evictable(number) || delta.is_of_lasting_pins();
        let may_use = !admission.is_checked && is_kept && parts > 0;
        let fits = |(limit, used): (u64, u64), reserve: u64| {
            may_use && (limit == 0 || used.saturating_sub(limit) <= reserve / PARTS * parts)
        };
        let [quota, budget] = limits(shard, number);
        let budget_reserve = match admission.claim {
            Claim::Restoring { excess_kib } => u64::from(excess_kib) << 10,
            _ => margin_of(budget.0),
        };
        [fits(quota, shard.reserve_of(number)), fits(budget, budget_reserve)]
    }

    /// Counts what a unit that stays has taken from, or put back into, a database that is about full.
    #[inline]
    pub(super) fn settle_credit(&self, shard: &mut Shard, admission: Admission) {
        if self.takes(admission) || shard.has_credits() {
            self.settle_each(shard, admission);
        }
    }

    /// Notes that a job has found no room in its database.
    #[cold]
    pub(super) fn note_refusal(&self, shard: &mut Shard, admission: Admission) {
        let is_job = matches!(self.addition(admission), Some(Addition::Push | Addition::Schedule));
        for (number, delta) in self.growth.each().filter(|(_, delta)| is_job && delta.bytes > 0) {
            let is_refused = self.parts(shard, admission, (number, delta)) == 0 && !shard.is_evictable(number);
            if is_refused && limits(shard, number).iter().any(is_exceeded) {
                shard.credits.note_refusal(number, self.claimant);
            }
        }
    }

    fn settle_each(&self, shard: &mut Shard, admission: Admission) {
        for (number, delta) in self.growth.each() {
            let (limits, freed) = (limits(shard, number), delta.bytes.min(0).unsigned_abs());
            if limits
                .iter()
                .all(|(limit, used)| *limit == 0 || used + freed < limit / 2)
            {
                shard.credits.close(number);
            } else if let Some(addition) = self.addition(admission) {
                let (bytes, has_fitted) = (delta.bytes.max(0).unsigned_abs(), !limits.iter().any(is_exceeded));
                shard.credits.spend(number, self.claimant, addition, bytes, has_fitted);
            } else if self.takes(admission) && admission.claim != Claim::Worker && !shard.is_evictable(number) {
                let was_full = |(limit, used): &(u64, u64)| *limit > 0 && used + freed + margin_of(*limit) > *limit;
                if let Some((limit, _)) = limits.into_iter().find(was_full) {
                    let bytes = CREDIT_BYTES + 2 * freed;
                    shard.credits.earn(number, self.claimant, bytes, margin_of(limit));
                }
            }
        }
    }

    /// How many parts of a database's reserve it may fill.
    fn parts(&self, shard: &Shard, admission: Admission, (number, delta): (u8, Delta)) -> u64 {
        let payer = |addition| {
            shard
                .credits
                .payer(number, self.claimant, addition, delta.bytes.unsigned_abs())
        };
        match self.addition(admission).and_then(payer) {
            _ if self.takes(admission) || matches!(admission.claim, Claim::Restoring { .. }) => PARTS,
            _ if admission.claim == Claim::Worker && active(Mutant::TakersLockedOut) => PARTS,
            _ if admission.claim == Claim::Worker => WORKER_PARTS,
            Some(Payer::Connection) => WORKER_PARTS,
            Some(Payer::Identity) => IDENTITY_PARTS,
            Some(Payer::Database) => DATABASE_PARTS,
            None => 0,
        }
    }

    pub(super) fn takes(&self, admission: Admission) -> bool {
        admission.claim == Claim::Taking || self.met.has_taken
    }

    /// What it adds, if it is of a kind that credit pays for.
    fn addition(&self, admission: Admission) -> Option<Addition> {
        match admission.claim {
            Claim::Taking | Claim::Worker | Claim::Restoring { .. } => None,
            _ if self.met.has_taken => None,
            Claim::Result => Some(Addition::Result),
            Claim::None if self.met.has_pushed => Some(Addition::Push),
            Claim::None => (self.met.has_scheduled && !self.met.has_produced).then_some(Addition::Schedule),
        }
    }
}

const fn is_exceeded(&(limit, used): &(u64, u64)) -> bool {
    limit > 0 && used > limit
}
