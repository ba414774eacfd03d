//! The recency levels of a shard's keys, from which a restore rebuilds the eviction order.
//!
//! They are optional: a destination stores them beside the entries, and the manifest's section `recency` announces them.
//! ```text
//! levels    4 bits for each key, in the order of the shard's entries, the low half of a byte first
//! section   {"SHARD": {"policy": "lru" or "s3-fifo", "keys": the number of levels, "crc32c": of their bytes}, …}
//! ```

use std::collections::BTreeMap;

use generation_engine::{Policy, SnapshotEntry};
use generation_proto::backup::order::HOTTEST;
use serde::{Deserialize, Serialize};

use crate::destination::MAX_RECENCY_LEN;
use crate::manifest::Section;
use crate::{Error, Manifest, Reader};

const SECTION: &str = "recency";

/// The most keys of a shard that have a level.
const MAX_KEYS: usize = 2 * MAX_RECENCY_LEN;

/// S3-FIFO's level of an entry in the main queue that has no uses.
const MAIN_QUEUE: u8 = 4;

const _: () = assert!(HOTTEST == SnapshotEntry::HOTTEST);

/// The meaning of levels. In both, a higher level is evicted later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scale {
    /// The generation of the last use.
    #[serde(rename = "lru")]
    Lru,
    /// The number of uses, plus [`MAIN_QUEUE`] in the main queue.
    #[serde(rename = "s3-fifo")]
    S3Fifo,
}

impl Scale {
    /// The scale of a cluster's policy. Under `no-evict`, the databases that evict use LRU.
    pub(crate) const fn of(policy: Policy) -> Self {
        match policy {
            Policy::S3Fifo => Self::S3Fifo,
            Policy::Lru | Policy::NoEvict => Self::Lru,
        }
    }

    /// A level of this scale in another. LRU knows no number of uses, so its upper half fills the main queue without any.
    ///
    /// S3-FIFO promotes an entry of the small queue that has two uses or more, so that outlasts an unused entry of the main queue.
    pub(crate) const fn convert(self, level: u8, into: Self) -> u8 {
        match (self, into) {
            (Self::Lru, Self::S3Fifo) => level & MAIN_QUEUE,
            (Self::S3Fifo, Self::Lru) => match level {
                2 | 3 => level + 1,
                MAIN_QUEUE => 2,
                _ => level,
            },
            _ => level,
        }
    }
}

/// The levels of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Recency {
    scale: Scale,
    keys: usize,
    packed: Vec<u8>,
}

/// The manifest's description of a shard's levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    policy: Scale,
    keys: usize,
    crc32c: u32,
}

impl Recency {
    pub(crate) const fn new(scale: Scale) -> Self {
        Self {
            scale,
            keys: 0,
            packed: Vec::new(),
        }
    }

    /// Reads and checks the levels of a shard of a backup. `None`: the backup has none that this release knows.
    pub(crate) async fn load(reader: &Reader, manifest: &Manifest, shard: u16) -> Result<Option<Self>, Error> {
        let section = manifest.sections.get(SECTION);
        let summary = section.and_then(|section| Summary::deserialize(section.data.get(shard.to_string())?).ok());
        let Some(summary) = summary else {
            return Ok(None);
        };
        let recency = Self {
            scale: summary.policy,
            keys: summary.keys,
            packed: reader.recency(shard).await?,
        };
        if recency.summary() == summary && recency.packed.len() == summary.keys.div_ceil(2) {
            return Ok(Some(recency));
        }
        Err(Error::Corrupt {
            part: reader.recency_part(shard),
            problem: "it does not match the manifest's checksum".to_owned(),
        })
    }

    pub(crate) const fn scale(&self) -> Scale {
        self.scale
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.keys == 0
    }

    /// Adds the level of the next key, unless there are [`MAX_KEYS`].
    pub(crate) fn push(&mut self, level: u8) {
        if self.keys == MAX_KEYS {
            return;
        }
        match self.packed.get_mut(self.keys / 2) {
            Some(byte) => *byte |= level << 4,
            None => self.packed.push(level),
        }
        self.keys += 1;
    }

    /// The levels, in the order of the keys.
    pub(crate) fn into_levels(self) -> impl Iterator<Item = u8> {
        let pairs = self
            .packed
            .into_iter()
            .map(|byte| [byte & HOTTEST, byte >> 4 & HOTTEST]);
        pairs.flatten().take(self.keys)
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary {
            policy: self.scale,
            keys: self.keys,
            crc32c: crc32c::crc32c(&self.packed),
        }
    }

    /// The bytes that a destination stores.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.packed
    }
}

/// The section that announces the levels of these shards, with its name, if there are any.
pub(crate) fn section(shards: &BTreeMap<u16, Summary>) -> Option<(String, Section)> {
    let required = false;
    let data = serde_json::json!(shards);
    (!shards.is_empty()).then(|| (SECTION.to_owned(), Section { required, data }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::destination::open_with;
    use crate::incarnation::tests::backup;

    #[tokio::test]
    async fn levels_come_back_as_stored_and_damage_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let levels = [7, 0, 3, 4, 1];
        let place = open_with(directory.path().to_str().unwrap(), &|_| None).unwrap();
        let mut recency = Recency::new(Scale::S3Fifo);
        for level in levels {
            recency.push(level);
        }
        let crate::catalog::State::Complete(mut manifest) = backup(1, "a", 1, &[1], 1).state else {
            unreachable!("the backup is complete");
        };
        manifest.sections.extend(section(&[(1, recency.summary())].into()));
        let mut upload = place.begin(&manifest.id).await.unwrap();
        upload.write_recency(1, recency.into_bytes()).await.unwrap();
        upload.commit(manifest.encode()).await.unwrap();

        let manifest = Manifest::load(&*place, &manifest.id).await.unwrap();
        let (reader, manifest) = Reader::open(place.clone(), manifest, None).unwrap();
        let load = |shard| Recency::load(&reader, &manifest, shard);
        assert_eq!(load(0).await.unwrap(), None);
        let loaded = load(1).await.unwrap().unwrap();
        assert_eq!(loaded.scale(), Scale::S3Fifo);
        assert_eq!(loaded.into_levels().collect::<Vec<_>>(), levels);

        let path = place.recency_part(&manifest.id, 1);
        assert_eq!(std::fs::read(&path).unwrap(), [0x07, 0x43, 0x01]);
        for damaged in [&[0x07, 0x43, 0x02][..], &[0x07, 0x43], &[]] {
            std::fs::write(&path, damaged).unwrap();
            assert!(matches!(load(1).await, Err(Error::Corrupt { .. })));
        }
    }

    #[test]
    fn levels_of_lru_give_no_uses_under_s3_fifo() {
        let converted = |from: Scale, into| [0, 3, 4, 7].map(|level| from.convert(level, into));
        assert_eq!(converted(Scale::Lru, Scale::S3Fifo), [0, 0, 4, 4]);
    }

    #[test]
    fn under_lru_an_entry_that_s3_fifo_would_promote_outlasts_an_unused_one_of_the_main_queue() {
        let levels = [0, 1, 2, 3, 4, 5, 6, 7].map(|level| Scale::S3Fifo.convert(level, Scale::Lru));
        assert_eq!(levels, [0, 1, 3, 4, 2, 5, 6, 7]);
    }
}
