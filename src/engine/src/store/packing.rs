//! Moves entries out of the arena's sparse pages, and their other memory out of the heap's.

use super::Store;
use crate::progress::Progress;
use crate::repack::Repack;

/// Entries moved per write while memory is being packed.
const MOVES_PER_WRITE: usize = 4;

/// What the move of an entry counts as in a round, in bytes of a block.
const MOVE_BYTES: usize = 2 << 10;

impl Store {
    /// Moves a few entries, if memory is spread too thinly over pages. References are stale afterwards.
    #[inline]
    pub(crate) fn maintain(&mut self) {
        if !self.entries.arena.is_packed() {
            self.pack();
        }
    }

    /// Whether a [round](crate::repack) may find more to do than at the last call. What a snapshot or the scrap holds is freed later.
    pub(crate) fn has_freed(&mut self) -> bool {
        let used_bytes = self.used_bytes();
        let has_shrunk = used_bytes < std::mem::replace(&mut self.seen_bytes, used_bytes);
        let is_freeing = self.has_scrap() || self.has_flushed() || self.snapshot.is_some();
        std::mem::replace(&mut self.entries.has_freed, is_freeing) || has_shrunk
    }

    /// Goes on with a round, after the moves that wait for writes. References are stale afterwards.
    pub(crate) fn repack(&mut self, step: &mut Repack) -> Progress {
        while self.move_entry() {
            step.note_move(MOVE_BYTES);
            if step.is_spent() {
                return Progress::More;
            }
        }
        self.entries.repack(step)
    }

    #[cold]
    fn pack(&mut self) {
        for _ in 0..MOVES_PER_WRITE {
            if !self.move_entry() {
                return;
            }
        }
    }

    /// Moves the entry that the arena names, if it names one.
    fn move_entry(&mut self) -> bool {
        let Some(from) = self.entries.arena.next_to_move() else {
            return false;
        };
        if self.free_if_flushed(from) {
            return true;
        }
        self.preserve(from);
        let to = self.entries.duplicate(from);
        self.reindex(from, to);
        self.moved(from, to);
        self.entries.release_moved(from);
        true
    }
}
