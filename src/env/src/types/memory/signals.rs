//! The state that the pools of a node's cores share with each other, and with the [lender](super::Lender) of a cache.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::Reserve;

/// See the module. Clones are the same state.
#[derive(Debug, Clone, Default)]
pub struct PoolSignals(Arc<Signals>);

#[derive(Debug, Default)]
struct Signals {
    /// The sums of all cores' [`Holdings`](super::Holdings), and of the most that their buffers have recently held.
    sums: [AtomicU64; 4],
    is_short: AtomicBool,
    demand_bytes: AtomicU64,
    has_small_reserve: AtomicBool,
    has_loan: AtomicBool,
    is_rearranging: AtomicBool,
    is_reclaiming: AtomicBool,
}

/// A sum to which each core contributes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sum {
    Entries,
    Passing,
    Deferred,
    Buffers,
}

/// The lender's state, as far as the pools act on it.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoanState {
    pub(super) reserve: Reserve,
    /// The entries have a loan, so a cut can free memory.
    pub(super) has_loan: bool,
    /// A split or a move holds memory, for which the loan is not cut.
    pub(super) is_rearranging: bool,
    /// A cut of the loan, a split or a move has left holes between the entries, and their memory is needed.
    pub(super) is_reclaiming: bool,
}

impl PoolSignals {
    /// The reserve in force.
    pub fn reserve(&self) -> Reserve {
        if self.0.has_small_reserve.load(Relaxed) {
            Reserve::Small
        } else {
            Reserve::Full
        }
    }

    pub(super) fn loan_state(&self) -> LoanState {
        LoanState {
            reserve: self.reserve(),
            has_loan: self.0.has_loan.load(Relaxed),
            is_rearranging: self.0.is_rearranging.load(Relaxed),
            is_reclaiming: self.0.is_reclaiming.load(Relaxed),
        }
    }

    pub(super) fn set_loan_state(&self, state: LoanState) {
        self.0.has_small_reserve.store(state.reserve == Reserve::Small, Relaxed);
        self.0.has_loan.store(state.has_loan, Relaxed);
        self.0.is_rearranging.store(state.is_rearranging, Relaxed);
        self.0.is_reclaiming.store(state.is_reclaiming, Relaxed);
    }

    /// Notes that work of unknown size was refused or stopped for lack of free memory.
    pub(super) fn note_shortage(&self) {
        self.0.is_short.store(true, Relaxed);
    }

    /// Whether that has happened since the last call.
    pub(super) fn take_shortage(&self) -> bool {
        self.0.is_short.swap(false, Relaxed)
    }

    /// Notes that work waits for so many bytes of free memory.
    pub(super) fn note_demand(&self, bytes: u64) {
        self.0.demand_bytes.fetch_max(bytes, Relaxed);
    }

    /// The largest demand since the last call, or 0.
    pub(super) fn take_demand(&self) -> u64 {
        self.0.demand_bytes.swap(0, Relaxed)
    }

    pub(super) fn sum(&self, sum: Sum) -> u64 {
        self.0.sums[sum as usize].load(Relaxed)
    }

    /// Replaces a core's part of a sum, and returns the sum.
    pub(super) fn replace(&self, sum: Sum, part: &mut u64, bytes: u64) -> u64 {
        match bytes.wrapping_sub(std::mem::replace(part, bytes)) {
            0 => self.sum(sum),
            change => self.0.sums[sum as usize]
                .fetch_add(change, Relaxed)
                .wrapping_add(change),
        }
    }
}
