//! Inspects the entries of all databases, for diagnostics and for the conditions of blocked clients. Nothing here
//! counts as a use or a hit.

use super::{EntryRef, Shard};
use crate::arena::Ref;
use crate::collection::Elements;

/// A description of a live entry.
#[derive(Debug, Clone, Copy)]
pub struct Surveyed<'a> {
    /// The entry's database.
    pub database: u8,
    /// The entry's key.
    pub key: &'a [u8],
    /// Length of the string, or total length of the collection's elements.
    pub len_bytes: u64,
    /// The elements, if the entry is a collection.
    pub elements: Option<Elements<'a>>,
}

impl Shard {
    /// Returns a key's elements, if it holds a collection that has not expired.
    pub fn elements_of(&self, database: u8, key: &[u8]) -> Option<Elements<'_>> {
        let entry = self.store.find_in(database, self.hash_in(database, key), key)?;
        self.describe(entry)?.elements
    }

    /// Describes a live entry whose key has this [hash](Shard::hash_in), if there is one.
    pub fn surveyed(&self, hash: u64) -> Option<Surveyed<'_>> {
        self.describe(self.store.find_hash(hash)?)
    }

    /// Visits the entries of a range of hashes that begins at `from`, in no order, and up to a thousand of each
    /// database. Returns the hash to continue from, or `None` at the end.
    pub fn survey(&self, from: u64, mut visit: impl FnMut(u64, Surveyed<'_>)) -> Option<u64> {
        let (group, last) = self.store.unsorted_from(u16::MAX, from);
        for (hash, entry) in group {
            if let Some(surveyed) = self.describe(entry) {
                visit(hash, surveyed);
            }
        }
        last.checked_add(1)
    }

    /// Describes an entry, unless it has expired or a split has given it away.
    fn describe(&self, entry: Ref) -> Option<Surveyed<'_>> {
        let database = self.store.database_of(entry);
        let key = self.store.key(entry);
        let view = self.store.view(entry);
        (!self.expired(&view) && !self.is_leftover(database, key)).then(|| Surveyed {
            database,
            key,
            len_bytes: EntryRef::new(&view).len_bytes(),
            elements: view.is_collection.then(|| self.store.elements(entry)).flatten(),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::cache::{Cache, EVICTING};

    #[test]
    fn the_steps_of_a_survey_visit_every_entry_once() {
        let mut cache = Cache::new(EVICTING[0], 10_000);
        cache.fill(0, 0..5_000);
        let shard = &cache.shard;
        let mut keys = Vec::new();
        let mut steps = 0;
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            cursor = shard.survey(from, |hash, entry| {
                assert_eq!(hash, shard.hash_in(entry.database, entry.key));
                keys.push(u64::from_le_bytes(entry.key.try_into().unwrap()));
            });
            steps += 1;
        }
        keys.sort_unstable();
        assert!(steps > 1);
        assert_eq!(keys, (0..5_000).collect::<Vec<_>>());
    }
}
