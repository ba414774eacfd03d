//! The hashes of entries that were hashed a moment ago, by their versions.
//!
//! A victim's hash is needed when it is chosen, and before that to fetch its part of the index ahead.
//! No two entries of a shard ever have the same version, so a version names a hash as well as the key does, and comparing it is
//! cheaper than hashing a key again. Nothing has to be taken out: a version that is not there any more is not asked for.

use crate::version::Version;

const BUCKETS: usize = 256;

#[derive(Debug)]
pub(crate) struct HashMemo {
    buckets: [(u64, u64); BUCKETS],
}

impl HashMemo {
    pub(crate) fn new() -> Self {
        // No entry has the version that is absent.
        Self {
            buckets: [(0, 0); BUCKETS],
        }
    }

    #[inline]
    pub(crate) fn note(&mut self, version: Version, hash: u64) {
        self.buckets[bucket_of(version)] = (version.get(), hash);
    }

    #[inline]
    pub(crate) fn hash(&self, version: Version) -> Option<u64> {
        let (held, hash) = self.buckets[bucket_of(version)];
        (held == version.get() && !version.is_absent()).then_some(hash)
    }
}

/// What was written in a row has buckets of its own, whether it came in log entries of one command or of dozens.
#[inline]
fn bucket_of(version: Version) -> usize {
    const APART: u64 = 65;
    ((version.get() >> 16) * APART + (version.get() & 0xffff)) as usize % BUCKETS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_by_the_whole_version() {
        let mut memo = HashMemo::new();
        assert_eq!(memo.hash(Version::ABSENT), None);
        for position in 0..60 {
            memo.note(Version::new(7, position), u64::from(position));
        }
        for position in 0..60 {
            assert_eq!(memo.hash(Version::new(7, position)), Some(u64::from(position)));
        }
        assert_eq!(memo.hash(Version::new(7 + BUCKETS as u64, 0)), None);
        assert_eq!(memo.hash(Version::new(8, 0)), None);
    }

    #[test]
    fn remembers_what_was_written_last_in_entries_of_any_size() {
        for commands in [1, 2, 16, 32, 60] {
            let versions = (1..).flat_map(|index| (0..commands).map(move |position| Version::new(index, position)));
            let versions: Vec<Version> = versions.take(64).collect();
            let mut memo = HashMemo::new();
            for version in &versions {
                memo.note(*version, version.get());
            }
            let kept = versions.iter().filter(|version| memo.hash(**version).is_some()).count();
            assert_eq!(kept, versions.len(), "{commands} commands an entry");
        }
    }
}
