//! The undo log of a log entry that is fully executed but not committed. Reads search it for a key's committed value.
//! Its index by key is built by the first such search, so writes do not pay for it.

use std::cell::OnceCell;

use super::Shard;
use super::undo::{Earlier, Undo};

/// Maximum number of records in a log that is searched linearly, without an index.
const FEW_RECORDS: usize = 16;

/// The undo log of one closed log entry, searchable by key.
#[derive(Debug)]
pub(super) struct ClosedUndo {
    undo: Undo,
    /// Key hash and position of each record, in ascending order.
    index: OnceCell<Box<[(u64, usize)]>>,
}

impl ClosedUndo {
    pub(super) const fn new(undo: Undo) -> Self {
        Self {
            undo,
            index: OnceCell::new(),
        }
    }

    pub(super) fn into_undo(self) -> Undo {
        self.undo
    }

    /// Returns the records of a key, oldest first.
    pub(super) fn records_of<'a>(&'a self, shard: &Shard, name: Name<'_>) -> impl Iterator<Item = Earlier<'a>> {
        let (unindexed, indexed) = if self.undo.len() <= FEW_RECORDS {
            (0..self.undo.len(), &[][..])
        } else {
            let index = self.index.get_or_init(|| self.build_index(shard));
            (0..0, &index[index.partition_point(|(hash, _)| *hash < name.hash)..])
        };
        let indexed = indexed.iter().take_while(move |(hash, _)| *hash == name.hash);
        unindexed
            .chain(indexed.map(|(_, place)| *place))
            .map(|place| self.undo.get(place))
            .filter(move |record| record.database == name.database && record.key == name.key)
    }

    fn build_index(&self, shard: &Shard) -> Box<[(u64, usize)]> {
        let entry_of = |place| {
            let record = self.undo.get(place);
            (shard.hash_in(record.database, record.key), place)
        };
        let mut index: Box<[_]> = (0..self.undo.len()).map(entry_of).collect();
        index.sort_unstable();
        index
    }
}

/// A key with its database and its hash.
#[derive(Debug, Clone, Copy)]
pub(super) struct Name<'k> {
    pub(super) database: u8,
    pub(super) hash: u64,
    pub(super) key: &'k [u8],
}
