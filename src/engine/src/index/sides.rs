//! The second index of a shard that is about to be split. It has the entries on the [given side](Side), and becomes the child's index.

use super::{Entries, Index, place};
use crate::arena::{Ref, Side};
use crate::segment;

/// Two neighbours are joined as soon as they have at most so many entries together, so that one side shrinks as the other grows.
const JOINED: usize = segment::FULL * 31 / 32;

impl Index {
    /// Adds an empty given side, for a shard with this budget.
    pub(crate) fn add_side(&mut self, budget_bytes: u64) {
        self.given = Some(Box::new(Self::new(budget_bytes)));
    }

    /// Removes the given side, and returns it as an index of its own. No table may be detached.
    pub(crate) fn take_side(&mut self) -> Self {
        self.scanned.clear();
        *self.given.take().expect("invariant: the index has two sides")
    }

    /// Notes that an entry has moved from the cell `old` to the cell `new`, which is on the other side, `to`.
    pub(crate) fn cross(&mut self, database: u8, hash: u64, [old, new]: [Ref; 2], to: Side, entries: &impl Entries) {
        self.scanned.note_change(database, hash);
        let mut given = self.given.take().expect("invariant: the index has two sides");
        let [source, target] = match to {
            Side::Kept => [&mut *given, &mut *self],
            Side::Given => [&mut *self, &mut *given],
        };
        let table = place(database);
        target.tables[table].deepen_like(&source.tables[table]);
        let removed = source.tables[table].remove(&mut source.heap, hash, |found| found == old);
        assert!(removed.is_some(), "invariant: an entry that moves is in the index");
        while source.tables[table].join(&mut source.heap, hash, JOINED, entries) {
            source.pack();
        }
        target.insert(database, hash, new, entries);
        self.given = Some(given);
    }

    #[inline]
    pub(super) fn side_mut(&mut self, side: Side) -> &mut Self {
        match side {
            Side::Kept => self,
            Side::Given => self.given.as_deref_mut().expect("invariant: the index has two sides"),
        }
    }

    /// This index, and that of the given side if there is one.
    pub(super) fn sides(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.given.as_deref())
    }

    #[cold]
    #[inline(never)]
    pub(super) fn find_given(&self, database: u8, hash: u64, accept: impl FnMut(Ref) -> bool) -> Option<Ref> {
        let given = self.given.as_deref()?;
        given.tables[place(database)].find(&given.heap, hash, accept)
    }

    #[cold]
    #[inline(never)]
    pub(super) fn remove_given(
        &mut self,
        database: u8,
        hash: u64,
        accept: impl FnMut(Ref) -> bool,
        entries: &impl Entries,
    ) -> Option<Ref> {
        self.given.as_deref_mut()?.remove_here(database, hash, accept, entries)
    }
}
