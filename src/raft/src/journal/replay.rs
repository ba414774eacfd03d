//! Reading the logs of many shards in one pass, at a start.
//!
//! # Invariants
//! - Each frame is read once, however many shards have entries in it.
//! - Entries come in the order in which they were written, across shards.
//! - [`JournalConfig::replay_bytes`](super::JournalConfig::replay_bytes) are read ahead, or one longer frame.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::ops::RangeInclusive;

use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use generation_engine::journal::{Index, Run};

use super::span::{Span, damaged};
use super::{Journal, READS_AHEAD};
use crate::types::{Entry, LogId, to_journal};

impl Journal {
    /// The indexes of the committed entries that follow a shard's snapshot, or begin its log if it has none. `None`:
    /// there are none, or the log does not go on from that snapshot.
    pub(crate) fn committed_after(&self, shard: u32, snapshot: Option<LogId>) -> Option<RangeInclusive<u64>> {
        let state = self.0.state.borrow();
        let log = state.logs.get(shard)?;
        let snapshot = snapshot.as_ref().map(to_journal);
        let goes_on = snapshot.map_or(log.first == 0, |last| log.purged == snapshot || log.contains(last));
        let committed = log.committed.filter(|committed| goes_on && log.contains(*committed))?;
        let indexes = snapshot.map_or(0, |last| last.index + 1)..=committed.index;
        (!indexes.is_empty()).then_some(indexes)
    }

    /// Calls `each` with the entries at these indexes of these shards, a few at a time. No replica of them runs.
    pub(crate) async fn replay(
        &self,
        indexes: &BTreeMap<u32, RangeInclusive<u64>>,
        mut each: impl AsyncFnMut(Vec<(u32, Entry)>),
    ) -> io::Result<()> {
        let (segments, mut merge) = {
            let state = self.0.state.borrow();
            (state.segments.clone(), Merge::new(state.writer.index(), indexes))
        };
        let config = &self.0.config;
        let mut reads = FuturesOrdered::new();
        let mut ahead_bytes = 0;
        loop {
            while reads.is_empty() || (ahead_bytes < config.replay_bytes && reads.len() < READS_AHEAD) {
                let span = merge.next(self.0.state.borrow().writer.index(), config.read_bytes());
                let Some(span) = span else { break };
                let segment = segments.get(&span.generation);
                let segment = segment.ok_or_else(|| damaged(span.runs()[0].0, "is in a missing segment"))?;
                ahead_bytes += span.len;
                let read = segment.file.read_at(span.offset, span.len);
                reads.push_back(read.map(move |bytes| (span, bytes)));
            }
            let Some((span, bytes)) = reads.next().await else {
                return Ok(());
            };
            ahead_bytes -= span.len;
            let entries = span.entries(&bytes?)?;
            each(entries).await;
        }
    }
}

/// The runs of several logs, merged by frame.
struct Merge {
    /// The next run of each log: its frame's sequence, its shard, and the first and last index that are still wanted of
    /// the log.
    heads: BinaryHeap<Reverse<(u64, u32, u64, u64)>>,
}

impl Merge {
    fn new(index: &Index, indexes: &BTreeMap<u32, RangeInclusive<u64>>) -> Self {
        let heads = BinaryHeap::new();
        let mut merge = Self { heads };
        for (shard, indexes) in indexes {
            merge.push(index, *shard, *indexes.start(), *indexes.end());
        }
        merge
    }

    fn push(&mut self, index: &Index, shard: u32, first: u64, last: u64) {
        if let Some(run) = index.runs(shard, first).next().filter(|_| first <= last) {
            self.heads.push(Reverse((run.frame.sequence, shard, first, last)));
        }
    }

    /// The next frames, within `limit` bytes unless there is only one.
    fn next(&mut self, index: &Index, limit: usize) -> Option<Span> {
        let mut span: Option<Span> = None;
        while let Some(&Reverse((_, shard, first, last))) = self.heads.peek() {
            let run = index.runs(shard, first).next()?;
            let run = Run {
                first,
                last: run.last.min(last),
                frame: run.frame,
            };
            match span.as_mut().map(|span| span.extend(shard, run, limit)) {
                None => span = Some(Span::of(shard, run)),
                Some(true) => {}
                Some(false) => break,
            }
            self.heads.pop();
            self.push(index, shard, run.last + 1, last);
        }
        span
    }
}
