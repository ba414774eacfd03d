//! The encoding of a node's report about itself and the shards that it leads.
//!
//! A report is a hint, and may be out of date. Numbers are little-endian.
//! ```text
//!  0  u64  version of the records the node knows
//!  8  ids  the voters of its shards that it cannot reach
//!     u16  shards it leads; for each
//!          u16 shard, u16 its core, u32 its epoch, u64 term, u64 bytes, u64 operations a second (all ones: not known), u8 1 while the members are changing,
//!          ids of the nodes that vote, ids of those that do not yet
//!          (ids: u8 count, then u64 each)
//!     u8   1 if the journal of one of its cores has failed: it needs to be restarted
//!     u64  bytes that the entries of its replicas may take, if it had one of every shard; 0: not known
//!     u64  for each node above that does not vote yet, in that order: log entries that it lacks, roughly
//!     u64  for each shard above: version of its record that its core goes by
//!     u64  the memory budget in its configuration file; 0: not known
//!          votes on changes of placement, each: u8 0xdb, u16 shard, u8 database, u64 revision, u8 1 if closed
//!          if it has a memory limit: u8 0xce, u64 the largest budget that this allows
//!          if it has spare memory for its entries: u8 0x10, u64 its bytes
//! ```
//! The fields after the shards are optional, and further ones are ignored, so that releases can be mixed.

use std::collections::BTreeSet;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_engine::databases::Vote;

pub(crate) use generation_env::types::mesh::Led;

/// What a vote begins with.
const VOTE: u8 = 0xdb;

/// The byte before the budget's ceiling.
const CEILING: u8 = 0xce;

/// The byte before the spare memory.
const SPARE: u8 = 0x10;

/// A load that is not known.
const UNKNOWN: u64 = u64::MAX;

/// A node's report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) records: u64,
    pub(crate) silent: BTreeSet<u64>,
    pub(crate) has_failed: bool,
    /// Bytes that the entries of its replicas may take; 0: not known.
    pub(crate) limit_bytes: u64,
    /// The memory budget in its configuration file; 0: not known.
    pub(crate) file_budget_bytes: u64,
    /// The largest budget that its memory limit allows.
    pub(crate) ceiling_bytes: Option<u64>,
    /// The free memory that its entries may use beyond its budget.
    pub(crate) spare_bytes: u64,
    pub(crate) led: Vec<Led>,
}

/// Most nodes in one list.
const MAX_IDS: usize = u8::MAX as usize;

fn put_ids<'a>(out: &mut BytesMut, ids: impl ExactSizeIterator<Item = &'a u64>) {
    let count = ids.len().min(MAX_IDS);
    out.put_u8(count as u8);
    ids.take(count).for_each(|id| out.put_u64_le(*id));
}

fn ids<T: FromIterator<u64>>(from: &mut Bytes) -> Option<T> {
    let count = from.try_get_u8().ok()?;
    (0..count).map(|_| from.try_get_u64_le().ok()).collect()
}

impl Report {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.records);
        put_ids(&mut out, self.silent.iter());
        let count = self.led.len().min(usize::from(u16::MAX));
        out.put_u16_le(count as u16);
        for led in self.led.iter().take(count) {
            out.put_u16_le(led.shard);
            out.put_u16_le(led.core);
            out.put_u32_le(led.epoch);
            out.put_u64_le(led.term);
            out.put_u64_le(led.bytes);
            out.put_u64_le(led.load.unwrap_or(UNKNOWN));
            out.put_u8(u8::from(led.changing));
            put_ids(&mut out, led.voters.iter());
            put_ids(&mut out, led.learners.keys());
        }
        out.put_u8(u8::from(self.has_failed));
        out.put_u64_le(self.limit_bytes);
        for led in self.led.iter().take(count) {
            let lags = led.learners.values().take(MAX_IDS);
            lags.for_each(|lag| out.put_u64_le(*lag));
        }
        for led in self.led.iter().take(count) {
            out.put_u64_le(led.record);
        }
        out.put_u64_le(self.file_budget_bytes);
        for led in self.led.iter().take(count) {
            for vote in &led.votes {
                out.put_u8(VOTE);
                out.put_u16_le(led.shard);
                out.put_u8(vote.number);
                out.put_u64_le(vote.revision);
                out.put_u8(vote.is_closed.into());
            }
        }
        if let Some(bytes) = self.ceiling_bytes {
            out.put_u8(CEILING);
            out.put_u64_le(bytes);
        }
        if self.spare_bytes > 0 {
            out.put_u8(SPARE);
            out.put_u64_le(self.spare_bytes);
        }
        out.freeze()
    }

    /// `None`: malformed.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let records = bytes.try_get_u64_le().ok()?;
        let silent = ids(&mut bytes)?;
        let count = bytes.try_get_u16_le().ok()?;
        let led = |bytes: &mut Bytes| {
            Some(Led {
                shard: bytes.try_get_u16_le().ok()?,
                core: bytes.try_get_u16_le().ok()?,
                epoch: bytes.try_get_u32_le().ok()?,
                term: bytes.try_get_u64_le().ok()?,
                record: records,
                bytes: bytes.try_get_u64_le().ok()?,
                load: Some(bytes.try_get_u64_le().ok()?).filter(|load| *load != UNKNOWN),
                changing: bytes.try_get_u8().ok()? != 0,
                voters: ids(bytes)?,
                learners: ids::<Vec<u64>>(bytes)?
                    .into_iter()
                    .map(|learner| (learner, 0))
                    .collect(),
                votes: Vec::new(),
            })
        };
        let mut led = (0..count).map(|_| led(&mut bytes)).collect::<Option<Vec<_>>>()?;
        let has_failed = bytes.try_get_u8().is_ok_and(|failed| failed != 0);
        let limit_bytes = bytes.try_get_u64_le().unwrap_or(0);
        for lag in led.iter_mut().flat_map(|led| led.learners.values_mut()) {
            *lag = bytes.try_get_u64_le().unwrap_or(0);
        }
        for led in &mut led {
            led.record = bytes.try_get_u64_le().unwrap_or(records);
        }
        let file_budget_bytes = bytes.try_get_u64_le().unwrap_or(0);
        while bytes.first() == Some(&VOTE) {
            bytes.advance(1);
            let shard = bytes.try_get_u16_le().ok()?;
            led.iter_mut().find(|led| led.shard == shard)?.votes.push(Vote {
                number: bytes.try_get_u8().ok()?,
                revision: bytes.try_get_u64_le().ok()?,
                is_closed: bytes.try_get_u8().ok()? == 1,
            });
        }
        let mut tagged = |tag: u8| {
            bytes.first().filter(|first| **first == tag)?;
            bytes.advance(1);
            bytes.try_get_u64_le().ok()
        };
        Some(Self {
            records,
            silent,
            has_failed,
            limit_bytes,
            file_budget_bytes,
            ceiling_bytes: tagged(CEILING),
            spare_bytes: tagged(SPARE).unwrap_or(0),
            led,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn what_is_said_is_understood_and_nothing_shorter_is() {
        let report = Report {
            records: 7 << 16,
            silent: [5, 6].into(),
            has_failed: true,
            limit_bytes: 3 << 30,
            file_budget_bytes: 2 << 30,
            ceiling_bytes: Some(5 << 29),
            spare_bytes: 3 << 28,
            led: vec![
                Led {
                    shard: 3,
                    core: 1,
                    epoch: 2,
                    term: 9,
                    record: 5 << 16,
                    bytes: 1 << 40,
                    load: Some(7_000),
                    changing: true,
                    voters: [1, 2, u64::MAX].into(),
                    learners: [(4, 300), (6, 0), (7, 90_000)].into(),
                    votes: Vec::new(),
                },
                Led {
                    shard: generation_env::types::view::CONTROLLER,
                    core: 0,
                    epoch: 1,
                    term: 1,
                    record: 6 << 16,
                    bytes: 0,
                    load: None,
                    changing: false,
                    voters: BTreeSet::new(),
                    learners: BTreeMap::new(),
                    votes: Vec::new(),
                },
            ],
        };
        let bytes = report.encode();
        assert_eq!(Report::decode(bytes.clone()), Some(report.clone()));
        let mut longer = bytes.to_vec();
        longer.extend([1; 9]);
        assert_eq!(
            Report::decode(longer.into()),
            Some(report.clone()),
            "of a newer release"
        );
        // Older releases end with the shards, with the failure, with the limit, or with the lags.
        let mut of_older = report;
        (of_older.file_budget_bytes, of_older.ceiling_bytes, of_older.spare_bytes) = (0, None, 0);
        for led in &mut of_older.led {
            led.record = of_older.records;
        }
        let len = bytes.len() - 2 * 9 - 3 * 8;
        assert_eq!(Report::decode(bytes.slice(..len)), Some(of_older.clone()));
        for lag in of_older.led.iter_mut().flat_map(|led| led.learners.values_mut()) {
            *lag = 0;
        }
        let len = len - 3 * 8;
        assert_eq!(Report::decode(bytes.slice(..len)), Some(of_older.clone()));
        of_older.limit_bytes = 0;
        assert_eq!(Report::decode(bytes.slice(..len - 8)), Some(of_older.clone()));
        of_older.has_failed = false;
        assert_eq!(Report::decode(bytes.slice(..len - 9)), Some(of_older));
        for len in 0..len - 9 {
            assert_eq!(Report::decode(bytes.slice(..len)), None, "cut at {len}");
        }
    }
}
