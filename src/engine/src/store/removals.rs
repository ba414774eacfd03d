//! Remembers the versions of recently removed entries, so that `WATCH` notices a key that was created and then removed
//! again.
//!
//! Each removal records the entry's version in a fixed table, in the bucket for the key's hash. A bucket keeps its
//! newest removal exactly, and one upper bound for all its other keys. So the table falsely reports a key as changed
//! only if two other keys of its bucket were both written and removed during the watch. Evictions and flushes record
//! one bound for their whole database instead, which avoids a cache miss. Every absent key of that database counts as
//! changed if the bound is later than the start of the watch.
//!
//! # Invariants
//! - [`Removals::newest`] is at least the version of every removed entry of that key.
//! - The deletions of a unit (a command, `MULTI` block or script) are not recorded while it may still be discarded.
//!   Otherwise a block that runs again would see its own first attempt as a change, and abort.
//! - This state is not replicated. A replica that starts from a snapshot assumes that any key may have existed at the
//!   snapshot's index.

use generation_mutants::mutants::{Mutant, active};

use crate::config::DATABASES;
use crate::version::Version;

const BUCKETS: usize = 4_096;

/// The removals of all keys whose hashes map to one position of the table.
#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    /// Key hash of the removed entry with the highest version.
    hash: u64,
    /// Version of that entry.
    newest: Version,
    /// Highest version among the removed entries of the bucket's other keys.
    others: Version,
}

/// Upper bounds on the versions of removed entries.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// The table, which is allocated at the first removal.
    buckets: Vec<Bucket>,
    /// For each database, a bound that applies to all its keys.
    floors: [Version; DATABASES as usize],
    /// Whether recording is suspended, because a unit is writing. The unit records its removals once it is known to
    /// take effect.
    is_paused: bool,
}

impl Removals {
    /// Records the removal of an entry with this key hash and version.
    #[inline]
    pub(crate) fn note(&mut self, hash: u64, version: Version) {
        if self.is_paused || active(Mutant::RemovalForgotten) {
            return;
        }
        if self.buckets.is_empty() {
            self.buckets = vec![Bucket::default(); BUCKETS];
        }
        let bucket = &mut self.buckets[hash as usize % BUCKETS];
        if bucket.hash != hash {
            bucket.others = bucket.others.max(version.min(bucket.newest));
        }
        if version > bucket.newest {
            (bucket.hash, bucket.newest) = (hash, version);
        }
    }

    /// Records that any entry of a database with a version up to `version` may have been removed.
    #[inline]
    pub(crate) fn note_any(&mut self, database: u8, version: Version) {
        let floor = &mut self.floors[usize::from(database % DATABASES)];
        *floor = version.max(*floor);
    }

    /// Records that the removals before log index `index` are unknown.
    pub(crate) fn start_at(&mut self, index: u64) {
        self.floors.fill(Version::new(index.min(Version::MAX_INDEX), 0));
    }

    #[inline]
    pub(crate) const fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Returns an upper bound of the versions of a key's removed entries.
    pub(crate) fn newest(&self, database: u8, hash: u64) -> Version {
        let bucket = self.buckets.get(hash as usize % BUCKETS).copied().unwrap_or_default();
        let own = if bucket.hash == hash {
            bucket.newest
        } else {
            bucket.others
        };
        own.max(self.floors[usize::from(database)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    generation_mutants::planted! {
        keys_that_share_a_bucket_hide_no_removal: RemovalForgotten,
    }

    #[test]
    fn keys_that_share_a_bucket_hide_no_removal() {
        let mut removals = Removals::default();
        let hashes = [1, 2, 3].map(|key| key * BUCKETS as u64);
        for (key, version, expected) in [
            (0, 5, [5, 0, 0]),
            (0, 6, [6, 0, 0]),
            (1, 2, [6, 2, 2]),
            (2, 9, [6, 6, 9]),
        ] {
            removals.note(hashes[key], version.into());
            assert_eq!(hashes.map(|hash| removals.newest(0, hash).get()), expected);
        }
    }
}
