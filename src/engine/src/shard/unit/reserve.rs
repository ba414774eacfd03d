//! The *reserve*: room above a full quota or budget that lets the workers of a job queue drain it.
//!
//! A database that evicts nothing refuses growth once it is full. But workers must write in order to make progress:
//! they move a job to a list of running jobs, put it back after a failure, or store its result. If those writes were
//! refused too, a full queue would stay full. So they may exceed the limit by the reserve, while producers may not.
//!
//! The reserve above a quota is three times the quota. The reserve above a shard's budget is its *margin*: 1/32 of the
//! budget, and at most 4 MiB. A write must fit both. Only the leader checks this, because other replicas apply a unit's
//! effects without checking limits.
//!
//! A unit's share of the reserve depends on what it does and on what its client has done, never on the contents of a
//! value. To *take a job* is to remove an element from a list or a sorted set, or to run a command that the caller marks as taking. Doing
//! so in a nearly full database that evicts nothing earns [credit](super::credits) for putting one job back.
//!
//! | a unit that | may fill the reserve up to |
//! |---|---|
//! | takes a job | all of it, so that no other write can lock the workers out |
//! | writes a key for the workers' bookkeeping, or puts back a job with the credit of its own connection | 15/16 |
//! | puts back a job with the credit of its identity | 3/4 |
//! | schedules a job or stores a result with the credit of its database | 1/2 |
//!
//! No other write may use the reserve, except those that restore the backup of a full cluster. In a database that evicts, a unit may use
//! its share only if all of its growth is in collections that are pinned without an expiry.

use generation_mutants::mutants::{Mutant, active};

use super::credits::{Addition, Claimant, Payer};
use super::{Admission, Claim, Unit};
use crate::shard::Shard;
use crate::shard::rules::Delta;

/// Size of the reserve above a quota, as a multiple of that quota.
///
/// A short job that has failed takes almost four times its former room, as a member of a sorted set with the text of
/// its error. Its worker drops the job if that write is refused.
const QUOTAS: u64 = 3;

/// The margin of a limit is the limit divided by this, and at most [`MAX_BYTES`].
const SHARE: u64 = 32;
/// Maximum size of a margin.
const MAX_BYTES: u64 = 4 << 20;

/// Taking a job earns credit of twice the freed bytes plus this, which allows for additions such as the text of an
/// error.
const CREDIT_BYTES: u64 = 4 << 10;

/// Number of equal parts into which a reserve is divided.
const PARTS: u64 = 16;
/// Parts that may be filled by a write to a workers' bookkeeping key, or with a connection's credit.
const WORKER_PARTS: u64 = 15;
/// Parts that may be filled with an identity's credit.
const IDENTITY_PARTS: u64 = 12;
/// Parts that may be filled with a database's credit.
const DATABASE_PARTS: u64 = 8;

/// Returns the margin of a limit. It is the size of the reserve above a budget, the distance from a limit within which
/// a database counts as nearly full, and the normal cap on an account's credit.
fn margin_of(limit: u64) -> u64 {
    MAX_BYTES.min(limit / SHARE)
}

/// Returns the two limits on a database, each as `(limit, used)` in bytes: its quota, and the shard's budget. A limit
/// of 0 means that there is none.
fn limits(shard: &Shard, database: u8) -> [(u64, u64); 2] {
    let quota = (shard.quota(database), shard.store.usage(database).bytes);
    let budget = (shard.config.budget_bytes, shard.store.used_bytes());
    [quota, budget]
}

impl Shard {
    /// Returns the size in bytes of the reserve above a quota.
    pub const fn quota_reserve(quota_bytes: u64) -> u64 {
        quota_bytes.saturating_mul(QUOTAS)
    }

    /// Returns the size in bytes of the reserve above this shard's part of a database's quota.
    ///
    /// After a split, that part shrinks as the other shards of the split fill up, and can be almost 0. So the reserve is based on the
    /// larger of that part and the part that is proportional to the shard's slots.
    pub fn reserve_of(&self, database: u8) -> u64 {
        let rule = &self.rules()[usize::from(database)];
        let slots = self.ownership().slots.filter(|_| rule.has_fraction());
        let by_slots = slots.map_or(0, |slots| rule.database.shard_quota_bytes(slots.parts()));
        Self::quota_reserve(by_slots.max(self.quota(database)))
    }

    /// Returns the most bytes by which a full shard may exceed its budget: the reserve, or the 2 % of slack of a shard that evicts,
    /// whichever is larger.
    pub fn most_excess(budget_bytes: u64) -> u64 {
        margin_of(budget_bytes).max(budget_bytes / crate::config::SLACK)
    }

    /// Returns whether any database has credit accounts. A database gets them when a job is taken from it while it is
    /// nearly full, or when it refuses a job. It loses them when a unit that writes to it finds it less than half full.
    #[inline]
    pub const fn has_credits(&self) -> bool {
        !self.credits.is_empty()
    }
}

impl Unit {
    /// Sets the client whose credit the following units earn and spend.
    pub const fn set_claimant(&mut self, claimant: Claimant) {
        self.claimant = claimant;
    }

    /// Returns whether every database that the unit has grown may use both reserves, and fits the unit's share of them.
    pub(super) fn is_in_reserve(&self, shard: &Shard, admission: Admission) -> bool {
        let mut grown = self.growth.each().filter(|(_, delta)| delta.bytes > 0);
        grown.all(|growth| self.fits_reserves(shard, admission, growth) == [true; 2])
    }

    /// Returns whether the unit's growth `delta` in database `number` is allowed by the reserve above the quota, and by
    /// the reserve above the budget.
    ///
    /// Both are false if the unit has no share. They are also false if the database evicts, unless all of the growth is in collections that
    /// are pinned without an expiry.
    pub(super) fn fits_reserves(&self, shard: &Shard, admission: Admission, (number, delta): (u8, Delta)) -> [bool; 2] {
        let parts = self.parts(shard, admission, (number, delta));
        let is_kept = !shard.is_evictable(number) || delta.is_of_lasting_pins();
        let may_use = is_kept && parts > 0;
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

    /// Updates the credit accounts for a unit that takes effect. Taking a job from a nearly full database earns credit,
    /// and putting one back spends it.
    #[inline]
    pub(super) fn settle_credit(&self, shard: &mut Shard, admission: Admission) {
        if self.takes(admission) || shard.has_credits() {
            self.settle_each(shard, admission);
        }
    }

    /// Records a refusal against the unit's connection, if the unit tried to add a job to a full database without
    /// credit.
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

    /// Updates the accounts of each database that the unit has written. Those of a database that is below half of its
    /// limits are dropped.
    fn settle_each(&self, shard: &mut Shard, admission: Admission) {
        for (number, delta) in self.growth.each() {
            let limits = limits(shard, number);
            let freed = delta.bytes.min(0).unsigned_abs();
            if limits
                .iter()
                .all(|(limit, used)| *limit == 0 || used + freed < limit / 2)
            {
                shard.credits.close(number);
            } else if let Some(addition) = self.addition(admission) {
                let bytes = delta.bytes.max(0).unsigned_abs();
                let has_fitted = !limits.iter().any(is_exceeded);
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

    /// Returns how many of the [`PARTS`] of a reserve the unit may fill in database `number`, or 0 if it may not use
    /// the reserve.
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

    /// Returns whether the unit takes a job.
    pub(super) fn takes(&self, admission: Admission) -> bool {
        admission.claim == Claim::Taking || self.met.has_taken
    }

    /// Returns the kind of addition that the unit makes, if credit can pay for it. Returns `None` if the unit needs no
    /// credit, or adds something else.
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

/// Returns whether a pair from [`limits`] is above its limit.
const fn is_exceeded(&(limit, used): &(u64, u64)) -> bool {
    limit > 0 && used > limit
}
