//! Sorts keys by shard and rank in bounded memory.
//!
//! Keys wait in one buffer for each shard and rank. When the buffers together reach their limit, each is appended as a *run* to a file
//! without a name. A run ends with the place of the previous run of its shard and rank, so memory holds only the place of the last.
//! ```text
//! run    encoded keys | u64 offset of the previous run | u64 its length, or 0 if there is none
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use generation_proto::backup::order::RankedKey;

use crate::Error;

/// The bytes at the end of a run that locate the previous one.
const LINK_LEN: usize = 2 * size_of::<u64>();

/// The place of a run in the file.
#[derive(Debug, Clone, Copy, Default)]
struct Extent {
    offset: u64,
    /// 0: there is no such run.
    len_bytes: u64,
}

/// The keys of one shard and rank.
#[derive(Debug, Default)]
struct Bucket {
    buffer: Vec<u8>,
    last_run: Extent,
}

/// See the module. Its calls block on the file system.
#[derive(Debug)]
pub(super) struct KeySpool {
    directory: PathBuf,
    /// It is created for the first run.
    file: Option<File>,
    file_bytes: u64,
    buckets: BTreeMap<(u16, u8), Bucket>,
    buffered_bytes: usize,
    limit_bytes: usize,
}

impl KeySpool {
    /// An empty spool that buffers `limit_bytes`, and keeps the rest in `directory`.
    pub(super) const fn new(directory: PathBuf, limit_bytes: usize) -> Self {
        Self {
            directory,
            file: None,
            file_bytes: 0,
            buckets: BTreeMap::new(),
            buffered_bytes: 0,
            limit_bytes,
        }
    }

    /// Adds a key. After an error the spool must be dropped.
    pub(super) fn push(&mut self, shard: u16, rank: u8, key: RankedKey<'_>) -> Result<(), Error> {
        let buffer = &mut self.buckets.entry((shard, rank)).or_default().buffer;
        let before = buffer.len();
        key.encode(buffer);
        self.buffered_bytes += buffer.len() - before;
        if self.buffered_bytes >= self.limit_bytes {
            self.write_runs().map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    /// The shards that have keys.
    pub(super) fn shards(&self) -> BTreeSet<u16> {
        self.buckets.keys().map(|(shard, _)| *shard).collect()
    }

    /// The encoded keys of a shard, highest rank first, in pieces of at most the limit and one key.
    pub(super) fn read(&self, shard: u16) -> impl Iterator<Item = Result<Vec<u8>, Error>> {
        let buckets = self.buckets.range((shard, 0)..=(shard, u8::MAX)).rev();
        buckets.flat_map(move |(_, bucket)| {
            let mut next = bucket.last_run;
            let runs = std::iter::from_fn(move || {
                let extent = Some(std::mem::take(&mut next)).filter(|extent| extent.len_bytes > 0)?;
                let run = self.read_run(extent).map_err(|error| self.failed(&error));
                Some(run.map(|(keys, previous)| {
                    next = previous;
                    keys
                }))
            });
            std::iter::once(Ok(bucket.buffer.clone())).chain(runs)
        })
    }

    fn write_runs(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.directory)?),
        };
        for bucket in self.buckets.values_mut().filter(|bucket| !bucket.buffer.is_empty()) {
            let mut run = std::mem::take(&mut bucket.buffer);
            run.extend_from_slice(&bucket.last_run.offset.to_le_bytes());
            run.extend_from_slice(&bucket.last_run.len_bytes.to_le_bytes());
            file.write_all_at(&run, self.file_bytes)?;
            bucket.last_run = Extent {
                offset: self.file_bytes,
                len_bytes: run.len() as u64,
            };
            self.file_bytes += run.len() as u64;
        }
        self.buffered_bytes = 0;
        Ok(())
    }

    /// The keys of a run, and the place of the previous one.
    fn read_run(&self, extent: Extent) -> io::Result<(Vec<u8>, Extent)> {
        let file = self.file.as_ref().expect("invariant: a run was written");
        let mut run = vec![0; extent.len_bytes as usize];
        file.read_exact_at(&mut run, extent.offset)?;
        let link = run.split_off(run.len() - LINK_LEN);
        let (words, _) = link.as_chunks();
        let [offset, len_bytes] = [words[0], words[1]].map(u64::from_le_bytes);
        Ok((run, Extent { offset, len_bytes }))
    }

    fn failed(&self, error: &io::Error) -> Error {
        Error::Refused(format!(
            "cannot keep the keys in {}: {error}; choose another place with --checkpoint",
            self.directory.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(spool: &mut KeySpool, number: u16) -> Result<(), Error> {
        let ranked = RankedKey {
            database: 0,
            level: (number % 8) as u8,
            key: &number.to_le_bytes(),
        };
        spool.push(number % 3, ranked.level, ranked)
    }

    #[test]
    fn every_key_comes_back_once_in_its_shard_and_the_highest_rank_first() {
        let directory = tempfile::tempdir().unwrap();
        let mut spool = KeySpool::new(directory.path().to_owned(), 500);
        for number in 0..3_000 {
            push(&mut spool, number).unwrap();
            assert!(spool.buckets.values().map(|bucket| bucket.buffer.len()).sum::<usize>() < 500);
        }
        assert_eq!(spool.shards(), [0, 1, 2].into());
        for shard in 0..3 {
            let bytes = spool.read(shard).collect::<Result<Vec<_>, _>>().unwrap().concat();
            let keys: Vec<_> = RankedKey::each(&bytes).collect();
            assert!(keys.is_sorted_by(|first, second| first.level >= second.level));
            let number = |ranked: &RankedKey<'_>| u16::from_le_bytes(ranked.key.try_into().unwrap());
            let mut numbers: Vec<u16> = keys.iter().map(number).collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq((shard..3_000).step_by(3)));
        }
    }

    #[test]
    fn the_directory_is_needed_only_beyond_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let mut spool = KeySpool::new(directory.path().join("absent"), 10);
        push(&mut spool, 0).unwrap();
        assert!(matches!(push(&mut spool, 1), Err(Error::Refused(_))));
    }
}
