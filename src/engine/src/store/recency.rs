//! Exports a store's eviction order as a sequence of uses, which a replica of a release up to 0.6.0 can replay. Later
//! releases use `order` instead.

use super::{FIRST, SECOND, Store};
use crate::arena::NIL;
use crate::config::Policy;
use crate::index::Entries as _;
use crate::s3_fifo::PROMOTE_AT;

impl Store {
    /// See [`crate::Shard::recent_uses`].
    pub(crate) fn recent_uses(&self, most: usize) -> Vec<u64> {
        let mut hashes = Vec::new();
        let mut visited = 0;
        let shared = [SECOND, FIRST].into_iter().filter(|_| self.policy != Policy::NoEvict);
        for list in shared.chain(self.evicting_lists()) {
            let mut entry = self.lists[list].newest;
            while entry != NIL && hashes.len().max(visited) < most {
                let header = self.entries.header(entry);
                let uses = match self.policy {
                    Policy::S3Fifo if list == SECOND => PROMOTE_AT,
                    Policy::S3Fifo if list == FIRST => header.uses(),
                    _ => 1,
                };
                hashes.extend(std::iter::repeat_n(self.entries.hash(entry), uses.into()));
                entry = header.older.get();
                visited += 1;
            }
        }
        hashes.truncate(most);
        hashes.reverse();
        hashes
    }
}
