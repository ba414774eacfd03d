//! Lets the entries of a cache use the memory that their node has free.
//!
//! The budget that follows from `memory.limit` allows for the worst sizes of entries and for a busy pool, so a full node leaves much of its
//! limit unused. A cache can evict any entry, so its node *lends* that memory to the entries, and takes it back when the pool needs it.
//! The loan is added to the node's budget by the coordinator of budgets, which also orders the evictions when it falls.
//!
//! ```text
//! resident   0 ─────────────────────────── target ────────── cut ────────── empty ───── limit
//!              the loan covers what is free     it stays as it is   it falls
//!                                             └────────── headroom ──────────┘
//! ```
//!
//! # Invariants
//! - The loan is never negative, so the entries always have the configured budget.
//! - Until the resident size passes the cut line, the budget covers all entries, so a measurement alone evicts nothing.

use std::time::{Duration, Instant};

use super::pool::reserve_bytes;
use super::{Claims, MemoryBound, MemoryProbe, PoolSignals};

const MIB: u64 = 1 << 20;

/// The least headroom for each core.
const CORE_HEADROOM_BYTES: u64 = 16 * MIB;

/// The time for an eviction to show in the resident size. Sparse pages must be packed and returned first.
const SETTLING: Duration = Duration::from_secs(1);

/// For how long the headroom stays raised after a command was refused for lack of free memory.
const RAISED_FOR: Duration = Duration::from_mins(1);

/// The smallest change of the loan, as a divisor of the limit. Each change is a report to the controller.
const STEP_SHARE: u64 = 256;

fn headroom_bytes(limit_bytes: u64, cores: u64) -> u64 {
    let share_bytes = (limit_bytes / 16).min(256 * MIB + limit_bytes / 50);
    share_bytes.max(cores * CORE_HEADROOM_BYTES)
}

impl MemoryBound {
    /// The resident size up to which background work may take memory for a while, with the budget in force. It leaves buffers to
    /// clients, and stays below the line at which a cache evicts.
    pub fn spare_until_bytes(&self, budget_bytes: u64) -> u64 {
        // The budget of a cache includes its loan.
        let limit = self.limit_bytes(if self.lends { self.budget_bytes } else { budget_bytes });
        let cores = u64::from(self.footprint.cores.max(1));
        (limit - reserve_bytes(limit, cores)).saturating_sub(headroom_bytes(limit, cores) / 8 * 5)
    }
}

/// Headroom that was raised for commands which need much memory.
#[derive(Debug, Clone, Copy)]
struct Raised {
    bytes: u64,
    doubled_at: Instant,
    until: Instant,
}

/// Decides how much a node lends. See the module.
#[derive(Debug)]
pub struct Lender {
    probe: MemoryProbe,
    claims: Claims,
    signals: PoolSignals,
    /// The configured budget.
    base_bytes: u64,
    /// The resident size at which the pool is empty.
    empty_bytes: u64,
    /// The part of the pool that entries leave free.
    headroom_bytes: u64,
    step_bytes: u64,
    /// The budget with the loan.
    budget_bytes: u64,
    /// The most entries that have recently fitted. Those that expire leave holes, which are resident but can be filled again.
    peak_bytes: u64,
    /// The time of the last cut, and the resident size then.
    last_cut: Option<(Instant, u64)>,
    raised: Option<Raised>,
}

impl Lender {
    /// `None` unless the node [lends](MemoryBound::lends).
    pub fn new(probe: MemoryProbe, bound: &MemoryBound, claims: Claims, signals: PoolSignals) -> Option<Self> {
        let (limit, cores) = (bound.total_bytes(), u64::from(bound.footprint.cores.max(1)));
        bound.lends.then(|| Self {
            probe,
            claims,
            signals,
            base_bytes: bound.budget_bytes,
            empty_bytes: limit - reserve_bytes(limit, cores),
            headroom_bytes: headroom_bytes(limit, cores),
            step_bytes: limit / STEP_SHARE,
            budget_bytes: bound.budget_bytes,
            peak_bytes: 0,
            last_cut: None,
            raised: None,
        })
    }

    /// The loan by the last measurement, in the units of the budget.
    pub const fn loan_bytes(&self) -> u64 {
        self.budget_bytes.saturating_sub(self.base_bytes)
    }

    /// Measures the free memory, and sets the loan. Call it about ten times a second.
    pub fn measure(&mut self, now: Instant) {
        let target = self.empty_bytes.saturating_sub(self.headroom(now));
        let cut_line = target + self.headroom_bytes / 2;
        let mut resident = (self.probe.resident_bytes)();
        if resident > cut_line && self.may_cut(now, resident) {
            (self.probe.release)();
            resident = (self.probe.resident_bytes)();
        }
        let used = self.claims.total_bytes();
        // A system that does not say what is resident gets no loan.
        if resident == 0 {
            self.budget_bytes = self.base_bytes;
        } else if resident <= cut_line {
            self.cover(used, target.saturating_sub(resident));
        } else if self.may_cut(now, resident) {
            let fitting = used.saturating_sub(resident - target);
            self.budget_bytes = self.budget_bytes.min(fitting).max(self.base_bytes);
            (self.peak_bytes, self.last_cut) = (0, Some((now, resident)));
        }
    }

    /// The headroom in force. It doubles, at most once a second, while commands are refused for lack of free memory.
    fn headroom(&mut self, now: Instant) -> u64 {
        self.raised.take_if(|raised| raised.until <= now);
        let bytes = self.raised.map_or(self.headroom_bytes, |raised| raised.bytes);
        if !self.signals.take_shortage() {
            return bytes;
        }
        let until = now + RAISED_FOR;
        let raised = match self.raised {
            Some(raised) if now < raised.doubled_at + SETTLING => Raised { until, ..raised },
            _ => Raised {
                bytes: (2 * bytes).min(self.empty_bytes),
                doubled_at: now,
                until,
            },
        };
        self.raised.insert(raised).bytes
    }

    /// Whether the last cut has had its time, or the resident size has risen in spite of it.
    fn may_cut(&self, now: Instant, resident: u64) -> bool {
        self.last_cut
            .is_none_or(|(at, before)| at + SETTLING <= now || resident > before + self.headroom_bytes / 2)
    }

    /// Sets the budget to the entries and the free memory.
    fn cover(&mut self, used: u64, free: u64) {
        if !(self.peak_bytes - self.peak_bytes / 8..=self.peak_bytes).contains(&used) {
            self.peak_bytes = used;
        }
        // Small entries take seven eighths of what they count. If others come, the budget falls as they fill the free memory. Assuming
        // the worst instead would make an empty node evict on the other nodes of its shards.
        let budget = (used + free + free / 7).max(self.peak_bytes).max(self.base_bytes);
        // A snapshot is claimed whole before its memory is taken, so it would count as stored and as free.
        let may_change = budget < self.budget_bytes || !self.claims.is_loading();
        if may_change && budget.abs_diff(self.budget_bytes) >= self.step_bytes {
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

    thread_local! {
        static RESIDENT: Cell<u64> = const { Cell::new(0) };
    }

    /// A node of one core, whose process takes 25 MiB beside its entries.
    struct Node {
        lender: Lender,
        claim: Claim,
        now: Instant,
        /// The resident bytes of entries that count 100.
        percent: u64,
        /// The memory of buffers, and of holes between entries.
        other_bytes: u64,
    }

    impl Node {
        fn new(limit_mib: u64, percent: u64) -> Self {
            let footprint = Footprint {
                cores: 1,
                has_logs_in_memory: false,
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
                socket_bytes: || 0,
                release: || (),
            };
            let claims = Claims::default();
            Self {
                claim: claims.claim(Holding::default()),
                lender: Lender::new(probe, &bound, claims, PoolSignals::default()).unwrap(),
                now: test_origin(),
                percent,
                other_bytes: 0,
            }
        }

        fn used(&self) -> u64 {
            self.claim.holding().bytes
        }

        /// Measures once, with entries that count `bytes`.
        fn hold(&mut self, bytes: u64) {
            self.claim.advance(Holding { bytes, time_ms: 1 }, self.now);
            RESIDENT.set(25 * MIB + self.other_bytes + bytes * self.percent / 100);
            self.now += Duration::from_millis(100);
            self.lender.measure(self.now);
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
                assert!(node.write(60) < node.lender.empty_bytes, "{limit_mib}, {percent}");
                let held = node.used() * percent / 100;
                assert!(
                    held * 100 >= limit_mib * MIB * least_percent,
                    "{limit_mib}, {percent}: {held}"
                );
                let settled = node.lender.loan_bytes();
                node.write(10);
                assert_eq!(node.lender.loan_bytes(), settled);
            }
        }
    }

    #[test]
    fn the_loan_is_returned_to_buffers_and_taken_again() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        let full = node.used();
        node.other_bytes = 100 * MIB;
        node.write(1);
        assert!((full - 105 * MIB..full - 95 * MIB).contains(&node.used()));
        node.other_bytes = 600 * MIB;
        node.write(5);
        assert_eq!((node.lender.loan_bytes(), node.used()), (0, node.lender.base_bytes));
        node.other_bytes = 0;
        node.write(10);
        assert!(node.used().abs_diff(full) < 10 * MIB);
    }

    #[test]
    fn a_cut_is_not_repeated_before_its_memory_can_have_been_returned() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        node.other_bytes = 50 * MIB;
        node.hold(node.used());
        let (budget, resident) = (node.lender.budget_bytes, RESIDENT.get());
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
        let (budget, expired) = (node.lender.budget_bytes, node.used() / 10);
        node.other_bytes = expired;
        node.hold(node.used() - expired);
        assert_eq!(node.lender.budget_bytes, budget);
    }

    #[test]
    fn refused_commands_double_the_headroom_for_a_minute() {
        let mut node = Node::new(1_024, 100);
        node.write(20);
        let free_mib = |node: &Node| (node.lender.empty_bytes - RESIDENT.get()) / MIB;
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
        let loan = node.lender.loan_bytes();
        let _load = node.lender.claims.begin_load();
        node.percent = 1;
        node.hold(400 * MIB);
        assert_eq!(node.lender.loan_bytes(), loan);
    }
}
