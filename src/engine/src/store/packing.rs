//! Compacts memory, so that mostly empty pages can be returned to the system.
//!
//! *Packing* moves entries out of the arena's sparse pages, a few with each write. *Repacking* is background work that
//! also moves trees and long values out of the heap's sparse pages.

use super::Store;
use crate::arena::{Packing, Ref, Side};
use crate::index::Entries as _;
use crate::progress::Progress;
use crate::repack::Repack;

/// Number of entries that each write moves while the arena needs packing.
const MOVES_PER_WRITE: usize = 4;

/// The work of moving one entry during repacking, expressed as bytes of heap copied.
const MOVE_BYTES: usize = 2 << 10;

impl Store {
    /// Moves a few entries if the arena needs packing. All references are stale afterwards.
    #[inline]
    pub(crate) fn maintain(&mut self) {
        if !self.entries.arena.is_packed() {
            self.pack();
        }
    }

    /// Returns whether memory may have been freed since the last call, so that a [round of repacking](crate::repack)
    /// may find work. It stays true while a snapshot, the scrap or a flush holds memory that will be freed later.
    pub(crate) fn has_freed(&mut self) -> bool {
        let used_bytes = self.used_bytes();
        let has_shrunk = used_bytes < std::mem::replace(&mut self.seen_bytes, used_bytes);
        let is_freeing = self.has_scrap() || self.has_flushed() || self.snapshot.is_some();
        std::mem::replace(&mut self.entries.has_freed, is_freeing) || has_shrunk
    }

    /// Continues a round of repacking until `step` is spent. It first finishes the packing that writes would otherwise
    /// do. All references are stale afterwards.
    pub(crate) fn repack(&mut self, step: &mut Repack) -> Progress {
        let packing = if step.is_tight() {
            Packing::Tight
        } else {
            Packing::Usual
        };
        while self.move_entry(packing) {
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
            if !self.move_entry(Packing::Usual) {
                return;
            }
        }
    }

    /// Moves one entry out of a sparse page, or frees it if it is flushed. Returns `false` if the arena suggests none.
    fn move_entry(&mut self, packing: Packing) -> bool {
        let Some(from) = self.entries.arena.next_to_move(packing) else {
            return false;
        };
        if !self.free_if_flushed(from) {
            self.relocate(from, Side::Kept);
        }
        true
    }

    /// Moves an entry to a new cell on a side, and returns that cell.
    pub(super) fn relocate(&mut self, from: Ref, side: Side) -> Ref {
        let is_precopying = self.is_precopying();
        if !is_precopying {
            self.preserve(from);
        }
        let to = self.entries.duplicate(from, side);
        if is_precopying {
            self.follow_move(from, to);
        }
        if side == self.entries.arena.side_of(from) {
            self.reindex(from, to);
        } else {
            let hash = self.entries.hash(from);
            self.index
                .cross(self.entries.database(from), hash, [from, to], side, &self.entries);
            self.replace_in_order(from, Some(to));
        }
        self.moved(from, to);
        self.entries.release_moved(from);
        to
    }
}
