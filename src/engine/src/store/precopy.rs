//! Sends a store's entries while writes continue, and sends again those that change. The name *pre-copy* is from the
//! live migration of virtual machines. Unlike a snapshot, it keeps no old value of anything.
//!
//! An entry is *sent* while its parity differs from the store's. A new entry has the store's parity, so it is unsent
//! without any work. When a sent entry changes or goes, it becomes unsent, and its name is queued as a *removal*. A
//! cursor goes round the arena's pages, and skips those in which all entries are sent.
//!
//! The *cut* flips the store's parity. That makes the pre-copy an ordinary snapshot of this moment, which has already
//! saved the sent entries.
//!
//! # Invariants
//! - Once the queued removals have been applied, the receiver holds exactly the sent entries. They may be uncommitted,
//!   because a rollback is a change like any other.
//! - A removal follows the last part of its entry, and precedes every later entry.
//! - A flushed entry is removed at the receiver when it is freed here, so the cut waits for that.
//! - A pre-copy whose removals exceed [`MAX_REMOVAL_BYTES`] is abandoned.

use generation_mutants::mutants::{Mutant, active};

use super::{Levels, PINS, Store};
use crate::arena::{Cells, Ref};
use crate::entry::{self, Form, PARITY, PINNED};
use crate::index::Entries as _;
use crate::progress::Progress;
use crate::snapshot::precopy::{MAX_REMOVAL_BYTES, Precopy, PrecopyStatus, REMOVAL_BYTES};
use crate::snapshot::{SLICE_BYTES, Snapshot, SnapshotBusy, SnapshotEntry};
use crate::version::Version;

/// Skipping so many cells or pages costs about as much as sending one entry.
const SKIPS_PER_ENTRY: usize = 16;

/// The flushed entries that one slice frees.
const FREED_PER_SLICE: usize = 1_024;

impl Store {
    /// Begins a pre-copy of the entries. Fails if a snapshot or a pre-copy is in progress.
    pub(crate) fn precopy_begin(&mut self) -> Result<(), SnapshotBusy> {
        if self.snapshot.is_some() {
            return Err(SnapshotBusy);
        }
        self.flushed.exclude_from_snapshot();
        self.snapshot = Some(Snapshot::of_precopy());
        Ok(())
    }

    fn precopy(&self) -> Option<&Precopy> {
        self.snapshot.as_ref()?.precopy.as_deref()
    }

    fn precopy_mut(&mut self) -> Option<&mut Precopy> {
        self.snapshot.as_mut()?.precopy.as_deref_mut()
    }

    /// See [`crate::Shard::precopy_status`]. Flushes up to log index `final_index` are committed.
    pub(crate) fn precopy_status(&self, final_index: u64) -> Option<PrecopyStatus> {
        let (snapshot, precopy) = self.snapshot.as_ref().zip(self.precopy())?;
        Some(PrecopyStatus {
            total_sent_bytes: precopy.total_sent_bytes,
            unsent_bytes: self.bytes.iter().sum::<u64>() - precopy.sent_bytes,
            removal_bytes: snapshot.removal_bytes(),
            may_cut: snapshot.drained() && !self.has_final_deletions(final_index),
        })
    }

    /// See [`crate::Shard::precopy_slice`].
    pub(crate) fn precopy_slice(
        &mut self,
        final_index: u64,
        max_records: usize,
        mut visit: impl FnMut(SnapshotEntry<'_>),
    ) -> Progress {
        // After a large flush, it is cheaper to begin again than to name every entry.
        if self.flushed.records * REMOVAL_BYTES as u64 > self.used_bytes() + MAX_REMOVAL_BYTES {
            self.snapshot_abandon();
        }
        let is_freeing = self.has_final_deletions(final_index);
        if is_freeing {
            self.free_now(final_index, FREED_PER_SLICE);
        }
        let Some(mut snapshot) = self.snapshot.take_if(|snapshot| snapshot.precopy.is_some()) else {
            return Progress::Done;
        };
        let drained = snapshot.drain(max_records.max(1), &mut self.entries.scrap, &mut visit);
        let progress = if snapshot.release_removal() || !snapshot.drained() {
            Progress::More
        } else {
            self.send_pages(&mut snapshot, max_records.max(1), drained, &mut visit)
        };
        self.snapshot = Some(snapshot);
        if is_freeing { Progress::More } else { progress }
    }

    /// Sends unsent entries from the cursor on, until the slice is full or an entry has to be sent in parts.
    fn send_pages(
        &mut self,
        snapshot: &mut Snapshot,
        max_records: usize,
        (records, mut bytes): (usize, usize),
        visit: &mut impl FnMut(SnapshotEntry<'_>),
    ) -> Progress {
        let mut work = records * SKIPS_PER_ENTRY;
        while work < max_records * SKIPS_PER_ENTRY && bytes < SLICE_BYTES {
            let Some(Cells { page, used, .. }) = self.entries.arena.page_from(snapshot.page) else {
                snapshot.begin_round();
                return Progress::Done;
            };
            work += 1;
            let Some(precopy) = snapshot.precopy.as_deref() else {
                break;
            };
            let has_unsent = self.has_unsent(precopy, page);
            let next_cell = precopy.next_cell;
            for entry in used.take_while(|_| has_unsent).skip_while(|cell| *cell < next_cell) {
                work += 1;
                if !self.is_unsent(entry) || self.is_flushed(entry) || self.is_being_edited(entry) {
                    continue;
                }
                work += SKIPS_PER_ENTRY;
                bytes += self.save(snapshot, entry, visit);
                self.entries.header_mut(entry).set(PARITY, self.parity == 0);
                snapshot.note_sent(entry, page, self.entries.cost(entry));
                if bytes >= SLICE_BYTES || !snapshot.drained() {
                    return Progress::More;
                }
            }
            snapshot.page = page + 1;
        }
        Progress::More
    }

    fn has_unsent(&self, precopy: &Precopy, page: u32) -> bool {
        precopy.sent_in(page) < self.entries.arena.taken_in(page)
    }

    /// Returns whether a cell holds an entry that is not sent.
    fn is_unsent(&self, cell: Ref) -> bool {
        let header = self.entries.header(cell);
        header.key_len() != 0 && header.flags() & PARITY == self.parity
    }

    /// Returns whether a paused procedure has [taken](Store::take_collection) an entry's tree.
    fn is_being_edited(&self, entry: Ref) -> bool {
        entry::has_form(self.entries.arena.cell(entry), Form::Tree) && self.tree(entry).is_none()
    }

    /// Makes an entry unsent before it is changed or freed.
    #[inline(never)]
    pub(super) fn unsend(&mut self, entry: Ref) {
        if self.is_unsent(entry) {
            return;
        }
        let page = self.entries.arena.page_of(entry);
        let cost = self.entries.cost(entry);
        let name = (self.entries.hash(entry), self.version(entry));
        let Some(snapshot) = self.snapshot.as_mut().filter(|_| !active(Mutant::ChangeNotResent)) else {
            return;
        };
        snapshot.note_unsent(entry, page, cost, name);
        let has_overflowed = snapshot.removal_bytes() > MAX_REMOVAL_BYTES;
        self.entries.header_mut(entry).set(PARITY, self.parity != 0);
        if has_overflowed {
            self.snapshot_abandon();
        }
    }

    /// Returns whether a pre-copy is in progress.
    #[inline]
    pub(super) fn is_precopying(&self) -> bool {
        self.precopy().is_some()
    }

    /// Counts a sent entry in the page to which compaction has copied it. It stays sent.
    pub(super) fn follow_move(&mut self, from: Ref, to: Ref) {
        let pages = [from, to].map(|cell| self.entries.arena.page_of(cell));
        if !self.is_unsent(to)
            && let Some(precopy) = self.precopy_mut()
        {
            precopy.note_moved([from, to], pages);
        }
    }

    /// Makes the pre-copy a snapshot of the present entries. Returns `false`, and changes nothing, if it is too early.
    pub(crate) fn precopy_cut(&mut self) -> bool {
        let is_ready = self.snapshot.as_ref().is_some_and(Snapshot::drained) && !self.has_deleted_entries();
        let Some(precopy) = self.precopy().filter(|_| is_ready) else {
            return false;
        };
        let mut pages = Vec::new();
        let mut next = 0;
        while let Some(Cells { page, .. }) = self.entries.arena.page_from(next) {
            pages.extend(self.has_unsent(precopy, page).then_some(page));
            next = page + 1;
        }
        self.end_precopy(Some(pages));
        true
    }

    /// Leaves the unsent entries to the snapshot, if a pre-copy is in progress. They are in `pages`, if that is known.
    pub(super) fn end_precopy(&mut self, pages: Option<Vec<u32>>) {
        if let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.precopy.is_some()) {
            snapshot.end_precopy(pages);
            self.parity ^= PARITY;
        }
    }

    /// See [`crate::Shard::shed_unsent`].
    pub(crate) fn shed_unsent(&mut self) {
        if let Some(precopy) = self.precopy_mut() {
            precopy.shed_from.get_or_insert(0);
        }
    }

    pub(crate) fn is_shedding(&self) -> bool {
        self.precopy().is_some_and(|precopy| precopy.shed_from.is_some())
    }

    /// Passes the names of the next unsent entries that may be evicted to `found`, until that returns `false` or about
    /// `max_work` cells and pages have been examined. It ends with a page.
    pub(crate) fn find_unsent(&mut self, max_work: usize, mut found: impl FnMut(u64, Version) -> bool) {
        let Some((precopy, mut next)) = self.precopy().and_then(|it| Some(it).zip(it.shed_from)) else {
            return;
        };
        let mut work = 0;
        let mut wants_more = true;
        while work < max_work && wants_more {
            let Some(Cells { page, used, .. }) = self.entries.arena.page_from(next) else {
                next = 0;
                break;
            };
            let has_unsent = self.has_unsent(precopy, page);
            for entry in used.take_while(|_| has_unsent) {
                work += 1;
                let is_victim = self.is_unsent(entry) && !self.entries.header(entry).has(PINNED);
                if is_victim && !self.is_flushed(entry) && self.may_evict(entry) {
                    wants_more = found(self.entries.hash(entry), self.version(entry));
                }
            }
            (work, next) = (work + 1, page + 1);
        }
        if let Some(precopy) = self.precopy_mut() {
            precopy.shed_from = Some(next);
        }
    }

    /// Finds the entry that a removal names. A version alone may not, because a rollback lets it be assigned again.
    pub(crate) fn find_name(&self, hash: u64, version: Version) -> Option<Ref> {
        self.find_anywhere(hash, |entry| {
            self.version(entry) == version && self.entries.hash(entry) == hash
        })
    }

    /// Removes an entry that [`Store::restore`] has added, before [`Store::finish_restore`].
    pub(crate) fn remove_restored(&mut self, hash: u64, entry: Ref, levels: &mut Levels) {
        let list = self.list_of(entry);
        if list != PINS {
            let row = self.own_list(entry).map(|_| 1 + self.entries.database(entry));
            let row = &mut levels[usize::from(row.unwrap_or(0))];
            // Unlinking changes the list itself only for an entry at one of its ends.
            let level = row.iter().position(|it| it.oldest == entry || it.newest == entry);
            row[level.unwrap_or(0)].unlink(&mut self.entries, entry);
            self.push_newest(list, entry);
        }
        self.remove(hash, entry);
    }

    /// Panics if the pre-copy in progress has miscounted its sent entries.
    pub(crate) fn check_precopy(&self) {
        let Some(precopy) = self.precopy() else { return };
        let mut bytes = 0;
        let mut next = 0;
        while let Some(Cells { page, used, .. }) = self.entries.arena.page_from(next) {
            let sent = used.filter(|cell| self.entries.arena.is_live(*cell) && !self.is_unsent(*cell));
            let count = sent.inspect(|entry| bytes += self.entries.cost(*entry)).count();
            assert_eq!(count, precopy.sent_in(page) as usize, "a page is miscounted");
            next = page + 1;
        }
        assert_eq!(bytes, precopy.sent_bytes, "the sent entries are miscounted");
    }
}
