//! Looks at the entries of all databases, for diagnostics and blocked clients. Nothing here counts as a use or a hit.

use super::{EntryRef, Shard};
use crate::arena::Ref;
use crate::collection::Elements;

/// An entry that is present.
#[derive(Debug, Clone, Copy)]
pub struct Surveyed<'a> {
    /// Its database.
    pub database: u8,
    /// Its key.
    pub key: &'a [u8],
    /// The bytes of its value, or of all its elements.
    pub len_bytes: u64,
    /// The elements of a collection.
    pub elements: Option<Elements<'a>>,
}

impl Shard {
    /// The elements of a key that is a collection.
    pub fn elements_of(&self, database: u8, key: &[u8]) -> Option<Elements<'_>> {
        let entry = self.store.find_in(database, self.hash_in(database, key), key)?;
        self.describe(entry)?.elements
    }

    /// An entry whose key has this [hash](Shard::hash_in).
    pub fn surveyed(&self, hash: u64) -> Option<Surveyed<'_>> {
        self.describe(self.store.find_hash(hash)?)
    }

    /// Visits up to a thousand entries of each database from the hash `from` on, each with its hash. Returns the hash
    /// to go on from, if there is more.
    pub fn survey(&self, from: u64, mut visit: impl FnMut(u64, Surveyed<'_>)) -> Option<u64> {
        let (group, last) = self.store.group_from(u16::MAX, from);
        for (hash, entry) in group {
            if let Some(surveyed) = self.describe(entry) {
                visit(hash, surveyed);
            }
        }
        last.checked_add(1)
    }

    fn describe(&self, entry: Ref) -> Option<Surveyed<'_>> {
        let (database, key, view) = (
            self.store.database_of(entry),
            self.store.key(entry),
            self.store.view(entry),
        );
        (!self.expired(&view) && !self.is_leftover(database, key)).then(|| Surveyed {
            database,
            key,
            len_bytes: EntryRef::new(&view).len_bytes(),
            elements: self.store.elements(entry),
        })
    }
}
