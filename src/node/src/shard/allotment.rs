//! A leader's way from the shard's budget to the one that the coordinator has ordered.
//!
//! # Invariants
//! - A cut is made in steps, each behind the evictions that it needs, so no entry or turn grows with the size of the cut.
//! - One step is under way at a time, and is repeated unchanged until it is applied. So no budget above [`Allotment::ceiling`] can commit.

use generation_engine::Shard;
use generation_placement::budget::Usage;

/// The most that one step evicts from the only copy of a cache's shard. Victims stay in the undo log until their entry commits, and all
/// shards of a node are cut at once, at the moment when its small reserve is in use.
pub(crate) const SMALL_STEP_BYTES: u64 = 256 << 10;

/// See the module. It lasts for one term.
#[derive(Debug, Default)]
pub(crate) struct Allotment {
    /// The ordered budget, until it is reached.
    target: Option<u64>,
    /// The budget that may be in the log, until it is applied.
    step: Option<u64>,
}

/// A shard's budget and the part of it in use, as its leader sees them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Utilization {
    /// The budget that a write can count on.
    pub(crate) budget_bytes: u64,
    /// The entries, with the writes in flight.
    pub(crate) used_bytes: u64,
    /// Whether a higher budget has been ordered.
    pub(crate) is_rising: bool,
}

impl Allotment {
    /// Whether the budget is changing.
    pub(crate) const fn is_active(&self) -> bool {
        self.target.is_some() || self.step.is_some()
    }

    pub(crate) const fn step(&self) -> Option<u64> {
        self.step
    }

    /// Accepts an order. `usage` is the shard's at this moment.
    pub(crate) fn order(&mut self, budget_bytes: u64, may_evict: bool, usage: &Usage) {
        let kept = if may_evict {
            usage.fixed_bytes()
        } else {
            usage.used_bytes
        };
        let target = budget_bytes.max(kept.min(usage.ceiling_bytes));
        if self.is_active() || target != usage.budget_bytes {
            self.target = Some(target);
        }
    }

    /// The budget of a shard's first log entry.
    pub(crate) fn first(&mut self, initial_bytes: u64) -> u64 {
        *self.step.get_or_insert(self.target.unwrap_or(initial_bytes))
    }

    /// The budget that a written shard is to have next. A step of a cut evicts about `step_bytes` at most.
    pub(crate) fn next(&mut self, shard: &Shard, step_bytes: u64) -> u64 {
        let applied = shard.config().budget_bytes;
        if self.step.is_none_or(|step| step == applied) {
            self.target = self.target.filter(|target| *target != applied);
            self.step = self.target.map(|target| target.max(lowest_step(shard, step_bytes)));
        }
        self.step.unwrap_or(applied)
    }

    /// The highest budget that the shard can have without another order.
    pub(crate) fn ceiling(&self, applied: u64) -> u64 {
        [self.target, self.step].into_iter().flatten().fold(applied, u64::max)
    }

    #[inline]
    pub(crate) fn utilization(&self, applied: u64, used_bytes: u64) -> Utilization {
        Utilization {
            budget_bytes: [self.target, self.step].into_iter().flatten().fold(applied, u64::min),
            used_bytes,
            is_rising: self.target.is_some_and(|target| target > applied),
        }
    }

    /// Adds the change under way and the writes in flight to the usage of the applied state.
    pub(crate) fn refine(&self, mut usage: Usage, applied: u64, pending_bytes: u64) -> Usage {
        let overfull = if usage.ceiling_bytes > usage.budget_bytes {
            usage.ceiling_bytes
        } else {
            0
        };
        usage.budget_bytes = self.target.or(self.step).unwrap_or(applied);
        usage.ceiling_bytes = self.ceiling(applied).max(overfull);
        usage.used_bytes = usage.used_bytes.saturating_add(pending_bytes).min(usage.ceiling_bytes);
        usage.note_written(pending_bytes, 0);
        usage
    }
}

/// The budget that one call's worth of victims makes room for.
fn lowest_step(shard: &Shard, step_bytes: u64) -> u64 {
    let stats = shard.stats();
    if !shard.evicts() || stats.records == 0 {
        return 0;
    }
    let mean_bytes = stats.used_bytes.div_ceil(stats.records);
    let freed = (mean_bytes * Shard::MAX_VICTIMS_PER_CALL as u64).min(step_bytes.max(mean_bytes));
    stats.used_bytes.min(stats.budget_bytes).saturating_sub(freed)
}
