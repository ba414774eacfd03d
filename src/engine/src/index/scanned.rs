//! The sorted group that a scan has read last. Making a group hashes and sorts hundreds of keys, and a page often
//! takes ten of them.
//!
//! Invariant: the group has exactly the entries of its database within its hashes. Any change there drops it.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use crate::arena::Ref;

/// Entries with their hashes, in ascending order.
pub(crate) type Group = Arc<[(u64, Ref)]>;

/// A cache of one group.
#[derive(Debug, Default)]
pub(super) struct Scanned {
    /// The first hash that the group covers.
    first: Cell<u64>,
    /// The last hash that the group covers.
    last: Cell<u64>,
    database: Cell<u8>,
    group: RefCell<Option<Group>>,
}

impl Scanned {
    /// A group that covers `hash`, and its last hash. `make` gives those from `hash` on.
    pub(super) fn get_or(
        &self,
        database: u8,
        hash: u64,
        make: impl FnOnce() -> (Vec<(u64, Ref)>, u64),
    ) -> (Group, u64) {
        let mut cached = self.group.borrow_mut();
        cached.take_if(|_| !self.covers(database, hash));
        let group = cached.get_or_insert_with(|| {
            let (group, last) = make();
            self.first.set(hash);
            self.last.set(last);
            self.database.set(database);
            group.into()
        });
        (Arc::clone(group), self.last.get())
    }

    /// Notes that an entry has been added, removed or moved.
    #[inline]
    pub(super) fn note_change(&mut self, database: u8, hash: u64) {
        if self.covers(database, hash) {
            self.clear();
        }
    }

    #[cold]
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    #[inline]
    pub(super) const fn covers(&self, database: u8, hash: u64) -> bool {
        hash <= self.last.get() && hash >= self.first.get() && database == self.database.get()
    }
}
