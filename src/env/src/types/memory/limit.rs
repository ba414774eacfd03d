//! The memory limit of a node's process, and how it relates to the budget for entries. `docs/memory.md` has the formula for users.

const MIB: u64 = 1 << 20;

/// The program, its threads' stacks, the controller, and the node's part of the reserve.
const PROCESS_BYTES: u64 = 112 * MIB;

/// The least pool of a core, with its part of the reserve.
const CORE_BYTES: u64 = 80 * MIB;

/// The pool grows by a quarter of the budget up to this size.
const WORKING_BYTES: u64 = 256 * MIB;

/// The least limit that follows from a budget. Scripts and replies do not become smaller with the data.
const LEAST_DERIVED_BYTES: u64 = 1024 * MIB;

/// The least budget, and what a cache needs with it beside its cores. Its entries get the rest of the memory as a loan.
const LEAST_BUDGET_BYTES: u64 = 16 * MIB;
const LEAST_CACHE_BYTES: u64 = 48 * MIB;

/// What a node needs beside its budget depends on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    /// How many cores it has.
    pub cores: u16,
    /// Its logs stay in memory until a snapshot covers them.
    pub has_logs_in_memory: bool,
    /// It is a node of a cache.
    pub is_cache: bool,
}

impl Footprint {
    /// The least limit at which a node with this budget has a pool that serves ordinary loads.
    pub fn needed_bytes(self, budget_bytes: u64) -> u64 {
        if self.is_cache && budget_bytes <= LEAST_BUDGET_BYTES {
            return LEAST_CACHE_BYTES + CORE_BYTES * u64::from(self.cores);
        }
        let logs = if self.has_logs_in_memory { budget_bytes / 4 } else { 0 };
        let pool = (budget_bytes / 4).min(WORKING_BYTES) + budget_bytes / 50 + logs;
        MemoryBound::entries_bytes(budget_bytes)
            .saturating_add(pool)
            .saturating_add(PROCESS_BYTES + CORE_BYTES * u64::from(self.cores))
    }

    /// The least limit from which a budget can be derived.
    pub fn least_limit_bytes(self) -> u64 {
        self.needed_bytes(LEAST_BUDGET_BYTES)
    }

    /// The largest budget of whole MiB that fits a limit, or 0.
    pub fn budget_bytes(self, limit_bytes: u64) -> u64 {
        let mut fits = 0;
        let mut exceeds = limit_bytes / MIB + 1;
        while fits + 1 < exceeds {
            let middle = u64::midpoint(fits, exceeds);
            if self.needed_bytes(middle * MIB) <= limit_bytes {
                fits = middle;
            } else {
                exceeds = middle;
            }
        }
        fits * MIB
    }
}

/// The most memory that a node's process takes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryBound {
    /// The name and the cap of each part, in bytes for the whole node. They add up to more than the limit.
    pub parts: Vec<(&'static str, u64)>,
    /// What the limit follows from, with the budget.
    pub footprint: Footprint,
    /// The budget in the node's configuration.
    pub budget_bytes: u64,
    /// `memory.limit`.
    pub configured_bytes: Option<u64>,
    /// By how much the configured caps exceed the defaults.
    pub raised_bytes: u64,
    /// The memory of the machine or the control group, if that is known.
    pub machine_bytes: Option<u64>,
    /// Whether the entries may [borrow](super::Lender) free memory beyond the budget.
    pub lends: bool,
}

impl MemoryBound {
    /// The limit with the configured budget.
    pub fn total_bytes(&self) -> u64 {
        self.limit_bytes(self.budget_bytes)
    }

    /// The limit with the budget in force, which may have been changed online.
    pub fn limit_bytes(&self, budget_bytes: u64) -> u64 {
        let derived = || {
            let needed = self.footprint.needed_bytes(budget_bytes);
            needed.max(LEAST_DERIVED_BYTES).saturating_add(self.raised_bytes)
        };
        let limit = self.configured_bytes.unwrap_or_else(derived);
        limit.min(self.machine_bytes.unwrap_or(u64::MAX))
    }

    /// The largest budget that `memory.limit` has room for, or the configured budget if that is larger. `None`: no limit is set.
    pub fn budget_ceiling_bytes(&self) -> Option<u64> {
        let fitting = self.footprint.budget_bytes(self.configured_bytes?);
        Some(fitting.max(self.budget_bytes))
    }

    /// What the kernel may hold for the node's sockets before stalled connections are reset.
    pub fn socket_cap_bytes(&self) -> u64 {
        // The entries of a cache leave less free.
        (self.total_bytes() / if self.lends { 64 } else { 16 }).max(16 * MIB)
    }

    /// The cap of each part within a limit. That of the entries follows the budget in force.
    pub fn caps(&self, budget_bytes: u64) -> impl Iterator<Item = (&'static str, u64)> {
        let limit = self.limit_bytes(budget_bytes);
        let entries = Self::entries_bytes(budget_bytes);
        self.parts.iter().map(move |&(part, cap)| match part {
            "entries" => (part, entries),
            _ => (part, cap.min(limit)),
        })
    }

    /// The memory that entries of this budget take at most: size classes and the index add up to a quarter.
    pub const fn entries_bytes(budget_bytes: u64) -> u64 {
        budget_bytes.saturating_add(budget_bytes / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn of(cores: u16) -> Footprint {
        Footprint {
            cores,
            has_logs_in_memory: false,
            is_cache: false,
        }
    }

    #[test]
    fn most_of_a_machine_holds_data() {
        for (mib, cores, percent) in [(512, 1, 40), (2_048, 2, 55), (16_384, 4, 70), (16_384, 16, 70)] {
            let footprint = of(cores);
            let limit = mib * MIB;
            let budget = footprint.budget_bytes(limit);
            assert!(budget * 100 >= limit * percent, "{mib} MiB, {cores} cores: {budget}");
            assert!(footprint.needed_bytes(budget) <= limit && footprint.needed_bytes(budget + MIB) > limit);
        }
        assert_eq!(of(16).budget_bytes(512 * MIB), 0);
    }

    #[test]
    fn a_limit_that_is_not_set_follows_the_budget_in_force_within_the_machine() {
        let mut bound = MemoryBound {
            footprint: of(2),
            budget_bytes: 1024 * MIB,
            machine_bytes: Some(4096 * MIB),
            ..MemoryBound::default()
        };
        assert_eq!(bound.total_bytes() / MIB, 1828);
        assert_eq!(bound.limit_bytes(2048 * MIB) / MIB, 3128);
        assert_eq!(bound.limit_bytes(4000 * MIB), 4096 * MIB);
        assert_eq!(bound.limit_bytes(MIB), 1024 * MIB);
        bound.configured_bytes = Some(2000 * MIB);
        assert_eq!(bound.limit_bytes(2048 * MIB), 2000 * MIB);
    }
}
