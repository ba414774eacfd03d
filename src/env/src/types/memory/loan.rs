//! Lets the entries of a cache use the memory that their node has free.
//!
//! The budget that follows from `memory.limit` allows for the worst sizes of entries and for a busy pool, so a full node leaves much of its
//! limit unused. A cache can evict any entry, so its node *lends* that memory to the entries, and takes it back when the pool needs it.
//! The loan is added to the node's budget by the coordinator of budgets, which also orders the evictions when it falls.
//!
//! The loan covers what is free below the target, except what evicting will itself take. It falls when the memory *without the buffers*
//! passes the cut line. See [`lines`](super::lines).
//!
//! # Invariants
//! - The loan is never negative, so the entries always have the configured budget.
//! - Below the critical line, requests and replies evict nothing. Only work that waits for a stated amount of memory does, once and by that
//!   amount.
//! - Until the cut line is passed, the budget covers all entries, so a measurement alone evicts nothing.

use std::time::{Duration, Instant};

use super::lines::Lines;
use super::signals::{LoanState, Sum};
use super::{Claims, MemoryBound, MemoryProbe, PoolSignals, Reserve};

/// The time for an eviction to show in the resident size. Sparse pages must be packed and returned first.
const SETTLING: Duration = Duration::from_secs(1);

/// For how long after they have grown the entries are cut back to the target. By then the buffers of their writes hide nothing.
const TRIMMED_FOR: Duration = Duration::from_secs(2);

/// For how long the headroom stays raised after work has lacked free memory.
const RAISED_FOR: Duration = Duration::from_mins(1);

/// The least by which work of unknown size raises the headroom.
const LEAST_RAISE_BYTES: u64 = 32 << 20;

/// The smallest change of the loan, as a divisor of the limit. Each change is a report to the controller.
const STEP_SHARE: u64 = 512;

/// Additional headroom for work that needs much memory.
#[derive(Debug, Clone, Copy)]
struct Raised {
    bytes: u64,
    grown_at: Instant,
    until: Instant,
}

/// A cut of the loan, with the size of the entries before it.
#[derive(Debug, Clone, Copy)]
struct Cut {
    at: Instant,
    used_bytes: u64,
}

/// Decides how much a node lends. See the module.
#[derive(Debug)]
pub struct Lender {
    probe: MemoryProbe,
    claims: Claims,
    signals: PoolSignals,
    limit_bytes: u64,
    cores: u16,
    /// The configured budget.
    base_bytes: u64,
    /// The budget with the loan.
    budget_bytes: u64,
    /// The most entries that have recently fitted. Those that expire leave holes, which are resident but can be filled again.
    peak_bytes: u64,
    /// The size of the entries at the last measurement.
    used_bytes: u64,
    /// The cut whose memory may not have been returned yet.
    settling: Option<Cut>,
    raised: Option<Raised>,
    /// The pages of the program have been unmapped, which happens once.
    has_unmapped: bool,
    /// When the entries last grew by a step or more.
    grown_at: Option<Instant>,
    /// The resident part of the program when the entries last grew or were cut.
    program_bytes: u64,
}

impl Lender {
    /// `None` unless the node [lends](MemoryBound::lends).
    pub fn new(probe: MemoryProbe, bound: &MemoryBound, claims: Claims, signals: PoolSignals) -> Option<Self> {
        bound.lends.then(|| Self {
            probe,
            claims,
            signals,
            limit_bytes: bound.total_bytes(),
            cores: bound.footprint.cores,
            base_bytes: bound.budget_bytes,
            budget_bytes: bound.budget_bytes,
            peak_bytes: 0,
            used_bytes: 0,
            settling: None,
            raised: None,
            has_unmapped: false,
            grown_at: None,
            program_bytes: 0,
        })
    }

    /// Measures the free memory beside the `reserve` that the node needs, and returns the loan in the units of the budget. That is 0 if
    /// the node's budget `is_exact`. Call it about ten times a second.
    pub fn measure(&mut self, now: Instant, reserve: Reserve, is_exact: bool) -> u64 {
        let lines = Lines::new(self.limit_bytes, self.cores, reserve);
        self.settling.take_if(|cut| cut.at + SETTLING <= now);
        let is_demanded = self.raise(&lines, now);
        let target = lines
            .target
            .saturating_sub(self.raised.map_or(0, |raised| raised.bytes));
        let buffer_bytes = self.signals.sum(Sum::Buffers);
        let mut resident = self.probe.charged_bytes();
        let is_rearranging = self.claims.is_rearranging();
        let used_bytes = self.claims.total_bytes();
        let grown_bytes = used_bytes.saturating_sub(std::mem::replace(&mut self.used_bytes, used_bytes));
        let step_bytes = self.limit_bytes / STEP_SHARE;
        self.grown_at = (grown_bytes >= step_bytes).then_some(now).or(self.grown_at);
        self.grown_at.take_if(|at| *at + TRIMMED_FOR <= now);
        // The size above which the loan is cut, and the one that the cut aims at.
        let (cut_line, aim) = if is_demanded {
            // The work that the headroom was raised for may use it without another cut.
            (lines.cut - (lines.target - target), target)
        } else if is_rearranging {
            (lines.rearranging, lines.empty - (lines.target - target))
        } else if reserve == Reserve::Small && self.grown_at.is_some() {
            // Fast writes overshoot, and would leave the node with a part of its small headroom for good.
            (lines.cut.min(lines.target + step_bytes), target)
        } else if resident > lines.cut {
            // The cut aims about as far below the line as the memory is above it, so a small excess evicts little.
            let cut_line = lines.cut + self.late_code_bytes(&lines);
            let passed_bytes = lines.without_buffers(resident, buffer_bytes).saturating_sub(cut_line);
            let margin_bytes = passed_bytes + lines.headroom_bytes() / 8;
            (cut_line, cut_line.saturating_sub(margin_bytes).max(target))
        } else {
            (lines.cut, target)
        };
        let excess = |resident| {
            let unbuffered = lines.without_buffers(resident, buffer_bytes);
            // The allowance for what buffers waste may hide entries, so work that waits gets its memory from the counted size.
            let held = if is_demanded {
                resident.saturating_sub(buffer_bytes)
            } else {
                unbuffered
            };
            (held > cut_line)
                .then(|| held - aim)
                .max(lines.critical_excess(resident, buffer_bytes))
        };
        if !is_exact && excess(resident).is_some() {
            (self.probe.release)();
            resident = self.probe.charged_bytes();
        }
        // By then the node has started and joined, with code that it will not need again.
        if !is_exact && used_bytes > lines.target / 8 && !std::mem::replace(&mut self.has_unmapped, true) {
            (self.probe.unmap_program)();
        }
        // A system that does not say what is resident gets no loan.
        if resident == 0 || is_exact {
            self.budget_bytes = self.base_bytes;
        } else if let Some(excess_bytes) = excess(resident) {
            // Until a cut has settled, the resident size includes the entries that it has evicted.
            let cut = self.settling.get_or_insert(Cut { at: now, used_bytes });
            cut.used_bytes = cut.used_bytes.max(used_bytes);
            let fitting = cut.used_bytes.saturating_sub(excess_bytes);
            (self.budget_bytes, self.peak_bytes) = (self.budget_bytes.min(fitting).max(self.base_bytes), 0);
        } else if self.settling.is_none() {
            // Claims lag by up to a tick. Only the small reserve comes with a gate that stops writes if this assumes too much.
            let unclaimed_bytes = if reserve == Reserve::Small { grown_bytes } else { 0 };
            let free_bytes = target.saturating_sub(resident + self.signals.sum(Sum::Deferred));
            self.cover(used_bytes, unclaimed_bytes, free_bytes, self.limit_bytes - lines.target);
        }
        if !is_rearranging && (self.grown_at.is_some() || self.settling.is_some()) {
            self.program_bytes = (self.probe.program_bytes)();
        }
        // A pool whose reserve grew before the entries have made room would be overdrawn, and close connections.
        let has_loan = self.budget_bytes > self.base_bytes;
        let is_making_room = reserve == Reserve::Full && resident > lines.empty && used_bytes > self.base_bytes;
        self.signals.set_loan_state(LoanState {
            reserve: if is_making_room {
                self.signals.reserve()
            } else {
                reserve
            },
            has_loan,
            is_rearranging,
            is_reclaiming: (is_rearranging && resident > target)
                || self.settling.is_some_and(|cut| used_bytes < cut.used_bytes),
        });
        self.budget_bytes - self.base_bytes
    }

    /// The code that has been mapped since the entries took the free memory, as by a first status or split. It evicts nothing, as long as it
    /// leaves buffers some headroom: the kernel can drop its pages, and does so before it ends a process.
    fn late_code_bytes(&self, lines: &Lines) -> u64 {
        let mapped_bytes = (self.probe.program_bytes)().saturating_sub(self.program_bytes);
        mapped_bytes.min((lines.empty - lines.cut) / 2)
    }

    /// Raises the headroom if work has lacked memory since the last call, and returns whether it has. For work of unknown size the
    /// headroom doubles, at most once a second.
    fn raise(&mut self, lines: &Lines, now: Instant) -> bool {
        self.raised.take_if(|raised| raised.until <= now);
        let is_short = self.signals.take_shortage();
        let demand_bytes = self.signals.take_demand();
        if !is_short && demand_bytes == 0 {
            return false;
        }
        let (before, grown_at) = self.raised.map(|raised| (raised.bytes, raised.grown_at)).unzip();
        let before = before.unwrap_or(0);
        let doubles = is_short && grown_at.is_none_or(|at| at + SETTLING <= now);
        let next_bytes = 2 * before + lines.headroom_bytes().max(LEAST_RAISE_BYTES);
        let bytes = demand_bytes.max(if doubles { next_bytes } else { before });
        self.raised = Some(Raised {
            bytes: bytes.min(lines.target),
            grown_at: grown_at.filter(|_| bytes == before).unwrap_or(now),
            until: now + RAISED_FOR,
        });
        true
    }

    /// Sets the budget to the entries and the free memory. `margin` is the distance from the target to the limit. Entries of up to
    /// `unclaimed` bytes may be resident and not part of `used`.
    fn cover(&mut self, used: u64, unclaimed: u64, free: u64, margin: u64) {
        if !(self.peak_bytes - self.peak_bytes / 8..=self.peak_bytes).contains(&used) {
            self.peak_bytes = used;
        }
        // Small entries take seven eighths of what they count. If others come, the budget falls as they fill the free memory. Assuming
        // the worst instead would make an empty node evict on the other nodes of its shards.
        let fitting = used + free + free.saturating_sub(margin) / 7;
        let fitting = self.budget_bytes.clamp(fitting, fitting + unclaimed.min(margin));
        let budget = fitting.max(self.peak_bytes).max(self.base_bytes);
        // A snapshot is claimed whole before its memory is taken, so it would count as stored and as free.
        let may_change = budget < self.budget_bytes || !self.claims.is_loading();
        if may_change && budget.abs_diff(self.budget_bytes) >= self.limit_bytes / STEP_SHARE {
            self.budget_bytes = budget;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::types::memory::{Claim, Footprint, Holding};
    use crate::types::time::test_origin;

    const MIB: u64 = 1 << 20;

    thread_local! {
        static RESIDENT: Cell<u64> = const { Cell::new(0) };
        static PROGRAM: Cell<u64> = const { Cell::new(0) };
    }

    /// A node of one core, whose process takes 25 MiB beside its entries.
    struct Node {
        lender: Lender,
        claim: Claim,
        now: Instant,
        /// The resident bytes of entries that count 100.
        percent: u64,
        /// The memory of connections, and of holes between entries.
        other_bytes: u64,
        reserve: Reserve,
    }

    impl Node {
        fn new(limit_mib: u64, percent: u64) -> Self {
            let footprint = Footprint {
                cores: 1,
                has_logs_in_memory: false,
                is_cache: true,
            };
            let bound = MemoryBound {
                footprint,
                budget_bytes: footprint.budget_bytes(limit_mib * MIB),
                configured_bytes: Some(limit_mib * MIB),
                lends: true,
                ..MemoryBound::default()
            };
            let probe = MemoryProbe {
                resident_bytes: || RESIDENT.get(),
                program_bytes: || PROGRAM.get(),
                socket_bytes: || 0,
                release: || (),
                retain: || (),
                unmap_program: || (),
            };
            let claims = Claims::default();
            Self {
                claim: claims.claim(Holding::default()),
                lender: Lender::new(probe, &bound, claims, PoolSignals::default()).unwrap(),
                now: test_origin(),
                percent,
                other_bytes: 0,
                reserve: Reserve::Full,
            }
        }

        fn lines(&self) -> Lines {
            Lines::new(self.lender.limit_bytes, 1, self.reserve)
        }

        fn used(&self) -> u64 {
            self.claim.holding().bytes
        }

        /// Measures once, with entries that count `bytes`.
        fn hold(&mut self, bytes: u64) {
            self.claim.advance(Holding { bytes, time_ms: 1 }, self.now);
            RESIDENT.set(25 * MIB + self.other_bytes + bytes * self.percent / 100);
            self.now += Duration::from_millis(100);
            self.lender.measure(self.now, self.reserve, false);
        }

        /// Writes 100 MiB a second, and evicts at the budget. Returns the highest resident size.
        fn write(&mut self, seconds: u64) -> u64 {
            let step = |_| {
                self.hold((self.used() + 10 * MIB).min(self.lender.budget_bytes));
                RESIDENT.get()
            };
            (0..10 * seconds).map(step).max().unwrap()
        }
    }

    #[test]
    fn entries_of_any_size_fill_the_free_memory_and_leave_the_headroom() {
        for (limit_mib, least_percent) in [(256, 58), (1_024, 82), (4_096, 89)] {
            for percent in [90, 100, 125] {
                let mut node = Node::new(limit_mib, percent);
                assert!(node.write(60) < node.lines().empty, "{limit_mib}, {percent}");
                let held = node.used() * percent / 100;
                assert!(
                    held * 100 >= limit_mib * MIB * least_percent,
                    "{limit_mib}, {percent}: {held}"
                );
                let settled = node.lender.budget_bytes;
                node.write(10);
                assert_eq!(node.lender.budget_bytes, settled);
            }
        }
    }

    #[test]
    fn the_loan_is_returned_to_connections_and_taken_again() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        let full = node.used();
        node.other_bytes = 100 * MIB;
        node.write(1);
        assert!((full - 105 * MIB..full - 95 * MIB).contains(&node.used()));
        node.other_bytes = 600 * MIB;
        node.write(5);
        assert_eq!(node.used(), node.lender.base_bytes);
        node.other_bytes = 0;
        node.write(10);
        assert!(node.used().abs_diff(full) < 10 * MIB);
    }

    #[test]
    fn the_loan_leaves_room_for_what_evicting_will_take() {
        let mut node = Node::new(2_048, 100);
        node.reserve = Reserve::Small;
        let mut deferred_bytes = 0;
        node.lender
            .signals
            .replace(Sum::Deferred, &mut deferred_bytes, 90 * MIB);
        node.write(30);
        let full = node.used();
        node.lender.signals.replace(Sum::Deferred, &mut deferred_bytes, 0);
        node.other_bytes = 90 * MIB;
        assert!(node.write(5) <= node.lines().empty);
        assert!(node.used() > full - 16 * MIB);
    }

    #[test]
    fn entries_that_have_overshot_go_back_to_the_target() {
        let mut node = Node::new(512, 100);
        node.reserve = Reserve::Small;
        node.hold(0);
        node.hold(node.lines().target - 22 * MIB);
        assert!(RESIDENT.get() < node.lines().cut);
        node.write(5);
        assert!(RESIDENT.get() <= node.lines().target);
    }

    #[test]
    fn the_code_of_a_first_status_evicts_nothing_unlike_as_much_other_memory() {
        for (code_bytes, evicts) in [(7 * MIB, false), (0, true)] {
            let mut node = Node::new(256, 100);
            node.reserve = Reserve::Small;
            PROGRAM.set(10 * MIB);
            node.write(20);
            let full = node.used();
            node.other_bytes = 7 * MIB;
            PROGRAM.set(10 * MIB + code_bytes);
            node.write(5);
            assert_eq!(node.used() < full, evicts);
        }
    }

    #[test]
    fn memory_that_just_passes_the_cut_line_evicts_little() {
        let mut node = Node::new(512, 100);
        node.reserve = Reserve::Small;
        node.write(20);
        let full = node.used();
        node.other_bytes = node.lines().cut + MIB - RESIDENT.get();
        node.write(5);
        assert!((full - 6 * MIB..full).contains(&node.used()));
    }

    #[test]
    fn a_split_may_use_a_part_of_the_reserve_and_evicts_only_for_the_rest() {
        let mut node = Node::new(512, 100);
        node.reserve = Reserve::Small;
        node.write(20);
        let full = node.used();
        let _split = node.lender.claims.begin_rearrangement();
        node.other_bytes = 32 * MIB;
        node.write(5);
        assert_eq!(node.used(), full);
        assert!(node.lender.signals.loan_state().is_reclaiming);
        node.other_bytes = 37 * MIB;
        node.write(5);
        assert!((full - 13 * MIB..full - 8 * MIB).contains(&node.used()));
    }

    #[test]
    fn buffers_evict_nothing() {
        for reserve in [Reserve::Full, Reserve::Small] {
            let mut node = Node::new(256, 100);
            node.reserve = reserve;
            node.write(20);
            let full = node.used();
            let lines = node.lines();
            node.other_bytes = lines.overdrawn - lines.target;
            node.lender
                .signals
                .replace(Sum::Buffers, &mut 0, node.other_bytes / 3 * 2);
            node.write(10);
            assert_eq!(node.used(), full);
        }
    }

    #[test]
    fn buffers_that_endanger_the_limit_evict_but_cannot_empty_the_cache() {
        let mut node = Node::new(512, 100);
        node.reserve = Reserve::Small;
        node.write(20);
        let full = node.used();
        let lines = node.lines();
        let mut published = 0;
        let mut take_all = |node: &mut Node| {
            node.other_bytes += lines.critical + MIB - RESIDENT.get();
            let signals = &node.lender.signals;
            signals.replace(Sum::Buffers, &mut published, node.other_bytes);
            node.write(2);
        };
        take_all(&mut node);
        assert!(RESIDENT.get() <= lines.empty && node.used() >= full - 21 * MIB);
        (0..20).for_each(|_| take_all(&mut node));
        assert!(node.used() >= full - 48 * MIB);
    }

    #[test]
    fn a_demand_evicts_once_and_by_its_size() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        let full = node.used();
        for _ in 0..3 {
            node.lender.signals.note_demand(100 * MIB);
            node.write(1);
        }
        node.other_bytes = 100 * MIB;
        node.write(5);
        assert!(node.used().abs_diff(full - 100 * MIB) < 10 * MIB);
    }

    #[test]
    fn a_small_reserve_grows_only_once_the_entries_have_made_room() {
        let mut node = Node::new(256, 100);
        node.reserve = Reserve::Small;
        assert!(node.write(20) < node.lines().overdrawn);
        assert!(node.used() > 200 * MIB);
        node.reserve = Reserve::Full;
        node.hold(node.used());
        assert_eq!(node.lender.signals.reserve(), Reserve::Small);
        node.write(1);
        assert_eq!(node.lender.signals.reserve(), Reserve::Full);
        assert!(RESIDENT.get() <= node.lines().target);
    }

    #[test]
    fn entries_that_are_not_claimed_yet_do_not_lower_the_budget_below_what_fits() {
        let mut node = Node::new(512, 100);
        node.reserve = Reserve::Small;
        node.hold(0);
        node.other_bytes = 20 * MIB;
        for claimed_mib in (20..=400).step_by(20) {
            node.hold(claimed_mib * MIB);
            assert!(node.lender.budget_bytes >= node.lines().target - 25 * MIB);
        }
    }

    #[test]
    fn a_cut_is_not_repeated_before_its_memory_can_have_been_returned() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        node.other_bytes = 50 * MIB;
        node.hold(node.used());
        let budget = node.lender.budget_bytes;
        let resident = RESIDENT.get();
        node.other_bytes += node.used() - budget;
        (0..9).for_each(|_| node.hold(budget));
        assert_eq!((node.lender.budget_bytes, RESIDENT.get()), (budget, resident));
        node.hold(budget);
        assert!(node.lender.budget_bytes < budget);
    }

    #[test]
    fn the_holes_of_expired_entries_can_be_filled_again() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        let budget = node.lender.budget_bytes;
        let expired = node.used() / 10;
        node.other_bytes = expired;
        node.hold(node.used() - expired);
        assert_eq!(node.lender.budget_bytes, budget);
    }

    #[test]
    fn refused_commands_double_the_headroom_for_a_minute() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        let free_mib = |node: &Node| (node.lines().empty - RESIDENT.get()) / MIB;
        for least_mib in [120, 250] {
            node.lender.signals.note_shortage();
            node.write(2);
            assert!(
                (least_mib..least_mib + 15).contains(&free_mib(&node)),
                "{}",
                free_mib(&node)
            );
        }
        node.write(65);
        assert!(free_mib(&node) < 70);
    }

    #[test]
    fn a_snapshot_that_is_being_loaded_does_not_raise_the_loan() {
        let mut node = Node::new(1_024, 100);
        node.hold(0);
        let loan = node.lender.budget_bytes;
        let _load = node.lender.claims.begin_load();
        node.percent = 1;
        node.hold(400 * MIB);
        assert_eq!(node.lender.budget_bytes, loan);
    }
}
