//! Bounds the evictions of one log entry, so that a large write into a cache of small values takes several short turns.
//!
//! A plain write waits until the entries before it have made its room. A procedure's growth is known only after it has run. If that fits
//! the slack above the limits, the procedure stays, and the following entries evict the excess.

use generation_engine::{Shard, Victim};

/// The victims of one entry, beside one for each of its writes.
pub(super) const VICTIMS_PER_ENTRY: usize = 512;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Evictions {
    /// Empty between uses.
    pub(super) victims: Vec<Victim>,
    /// The victims of the current entry.
    pub(super) count: usize,
    /// The current entry has left evictions to the next.
    pub(super) is_unfinished: bool,
    /// The hashes of the keys to spare while the excess of a procedure is evicted.
    pub(super) excess: Option<Vec<u64>>,
}

impl Evictions {
    /// Begins the count of another entry.
    #[inline]
    pub(super) const fn begin(&mut self) {
        (self.count, self.is_unfinished) = (0, false);
    }

    /// The victims that the entry may still take, with `writes` about to follow.
    #[inline]
    pub(super) fn left(&self, shard: &Shard, writes: usize) -> usize {
        let written = shard.positions().saturating_sub(self.count);
        (VICTIMS_PER_ENTRY + written + writes).saturating_sub(self.count)
    }

    /// [`Evictions::left`] where writes can wait for the rest, and otherwise no limit beside the engine's.
    #[inline]
    pub(super) fn limit(&self, shard: &Shard, writes: usize) -> usize {
        if may_defer(shard) && !(shard.has_quotas() && shard.exceeded_quota().is_some()) {
            self.left(shard, writes)
        } else {
            usize::MAX
        }
    }
}

/// Whether a few more entries would bring a shard within its budget. The excess of a lowered limit or of a long unit may have any size,
/// and a frozen shard evicts nothing.
#[inline]
pub(super) fn may_defer(shard: &Shard) -> bool {
    !shard.exceeds_lowered_limit() && !shard.has_lock() && !shard.ownership().is_frozen()
}
