//! Remembers which keys have existed lately, so that `WATCH` sees a key that was created and removed again.
//!
//! A removed entry leaves its version in the bucket of its hash. A bucket tells its newest key apart from all earlier
//! ones. So a key is wrongly reported only if two others of its bucket were both written and removed in the time that
//! is asked about. Evictions and flushes leave one version for their whole database, which costs no cache miss.
//!
//! # Invariants
//! - [`Removals::newest`] is at least the version of every removed entry of that key.
//! - It has no version of a unit that may yet be discarded, or a block that runs again would abort itself.
//! - It is not replicated. A replica that starts from a snapshot takes any key to have existed at that index.

use crate::config::DATABASES;
use crate::mutants::{Mutant, active};
use crate::version::Version;

const BUCKETS: usize = 4_096;

#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    /// The hash of the key whose removed entry is the newest.
    hash: u64,
    /// The version of that entry.
    newest: Version,
    /// The newest version among the removed entries of other keys.
    others: Version,
}

/// Upper bounds on the versions of removed entries.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// Empty until the first removal.
    buckets: Vec<Bucket>,
    /// For each database, the bound that holds for all its keys.
    floors: [Version; DATABASES as usize],
    /// A unit is writing, which notes its removals when they stay.
    is_paused: bool,
}

impl Removals {
    /// Notes that an entry of this version has been removed.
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

    /// Notes that any entries of a database up to this version may have been removed.
    #[inline]
    pub(crate) fn note_any(&mut self, database: u8, version: Version) {
        let floor = &mut self.floors[usize::from(database % DATABASES)];
        *floor = version.max(*floor);
    }

    /// Notes that nothing is known of the log entries up to this index.
    pub(crate) fn start_at(&mut self, index: u64) {
        self.floors.fill(Version::new(index.min(Version::MAX_INDEX), 0));
    }

    #[inline]
    pub(crate) const fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// The newest version that a removed entry of this key can have had.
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

    crate::planted! {
        keys_that_share_a_bucket_hide_no_removal: RemovalForgotten,
    }

    #[test]
    fn keys_that_share_a_bucket_hide_no_removal() {
        let (mut removals, hashes) = (Removals::default(), [1, 2, 3].map(|key| key * BUCKETS as u64));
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
