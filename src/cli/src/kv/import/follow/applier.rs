//! Applies one primary's writes in rounds: what has arrived is sorted into lanes, and each lane's share is one script.
//!
//! A lane has at most one script in flight, so a script that is refused cannot be overtaken. A round ends before the next begins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::lag::Gauge;
use super::listener::{Call, Listener, Outcome};
use super::renewals::Renewals;
use super::state::{Checkpoint, Lane, Store};
use super::writes::{Batch, Flush, Write};
use crate::kv::output::warn;
use crate::{Exit, Failure};

/// Writes after which a round takes no further batch.
const ROUND_WRITES: usize = 4_096;

/// The writes and the bytes after which a script takes no further block.
const SCRIPT_WRITES: usize = 1_024;
const SCRIPT_BYTES: usize = 512 << 10;

/// The words and the bytes beyond which a listener refuses a script. Each write adds three words.
const MAX_SCRIPT_WORDS: usize = 250_000;
const MAX_SCRIPT_BYTES: usize = 16 << 20;

/// How often the script of one block is stopped before the block is cut. Its limit of time may have been reached by chance.
const ATTEMPTS: u32 = 3;

/// The least time between two checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);

/// The longest wait for a batch.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// See the module.
pub(super) struct Applier {
    store: Store,
    checkpoint: Checkpoint,
    listener: Listener,
    renewals: Renewals,
    gauge: Arc<Gauge>,
    runtime: Handle,
    json: bool,
}

impl Applier {
    pub(super) fn new(
        (store, checkpoint): (Store, Checkpoint),
        listener: Listener,
        renewals: Renewals,
        gauge: Arc<Gauge>,
        json: bool,
    ) -> Self {
        Self {
            store,
            checkpoint,
            listener,
            renewals,
            gauge,
            runtime: Handle::current(),
            json,
        }
    }

    /// Applies batches until its gauge asks it to end. It blocks.
    pub(super) fn run(mut self, batches: &Receiver<Result<Batch, Failure>>) -> Result<(Store, Checkpoint), Failure> {
        let (mut saved_at, mut saved_offset) = (Instant::now(), self.checkpoint.position.offset);
        while !self.gauge.is_ending.load(Ordering::SeqCst) {
            let (mut round, failure) = self.gather(batches);
            self.renewals.insert_due(&mut round.writes, round.end.offset);
            self.apply(round.writes)?;
            let flushed = self
                .checkpoint
                .databases
                .iter()
                .copied()
                .filter(|database| match round.flush {
                    Some(Flush::One(one)) => one == *database,
                    flush => flush == Some(Flush::All),
                });
            for database in flushed {
                self.runtime.block_on(self.store.flush(database))?;
            }
            self.gauge
                .changes
                .fetch_add(round.flush.is_some().into(), Ordering::SeqCst);
            let offset = round.end.offset;
            self.checkpoint.position = round.end;
            // No marker covers a flush, so no later write may be applied before a checkpoint does.
            let is_due = round.flush.is_some() || failure.is_some() || saved_at.elapsed() >= CHECKPOINT_INTERVAL;
            if is_due && offset != saved_offset {
                self.runtime.block_on(self.store.save(&self.checkpoint))?;
                (saved_at, saved_offset) = (Instant::now(), offset);
            }
            failure.map_or(Ok(()), Err)?;
            self.renewals.fetch();
            self.gauge.applied.store(offset, Ordering::SeqCst);
        }
        Ok((self.store, self.checkpoint))
    }

    /// Joins the batches that have arrived, up to a flush or to the link's failure.
    fn gather(&self, batches: &Receiver<Result<Batch, Failure>>) -> (Batch, Option<Failure>) {
        let mut round = Batch {
            writes: Vec::new(),
            flush: None,
            end: self.checkpoint.position.clone(),
        };
        let mut pause = IDLE_PAUSE;
        while round.flush.is_none() && round.writes.len() < ROUND_WRITES {
            match batches.recv_timeout(std::mem::take(&mut pause)) {
                Ok(Ok(batch)) => {
                    round.writes.extend(batch.writes);
                    (round.flush, round.end) = (batch.flush, batch.end);
                }
                Ok(Err(failure)) => return (round, Some(failure)),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => {
                    return (
                        round,
                        Some(Failure::new(Exit::Rejected, "internal error: replication ended early")),
                    );
                }
            }
        }
        (round, None)
    }

    fn apply(&mut self, writes: Vec<Write>) -> Result<(), Failure> {
        let mut lanes: BTreeMap<Lane, Backlog> = BTreeMap::new();
        for write in writes {
            self.checkpoint.databases.insert(write.lane.database);
            lanes.entry(write.lane).or_insert_with(Backlog::new).writes.push(write);
        }
        while !lanes.is_empty() {
            let calls = lanes.iter().map(|(lane, backlog)| Call {
                marker: self.checkpoint.marker(*lane),
                writes: backlog.next(),
            });
            let is_behind = self.gauge.is_behind.load(Ordering::SeqCst);
            let outcomes = self.listener.run(&calls.collect::<Vec<_>>(), is_behind)?;
            for (backlog, outcome) in lanes.values_mut().zip(outcomes) {
                self.settle(backlog, outcome)?;
            }
            lanes.retain(|_, backlog| !backlog.writes.is_empty());
        }
        Ok(())
    }

    fn settle(&mut self, backlog: &mut Backlog, outcome: Outcome) -> Result<(), Failure> {
        let sent = backlog.next();
        match outcome {
            Outcome::Ran {
                changes,
                failure,
                suspects,
            } => {
                self.gauge.changes.fetch_add(changes, Ordering::SeqCst);
                for write in suspects.into_iter().filter_map(|index| sent.get(index)) {
                    self.renewals.suspect(write);
                }
                if let Some((index, reason)) = failure {
                    return Err(sent[index.min(sent.len() - 1)].refusal(&reason));
                }
                let (count, block) = (sent.len(), sent[sent.len() - 1].block);
                backlog.writes.drain(..count);
                backlog.stops = 0;
                if backlog.writes.first().is_some_and(|next| next.block == block)
                    && backlog.cut.replace(block) != Some(block)
                {
                    let message = "a block of the source exceeds the limits of a script, and is applied in pieces";
                    warn("not_atomic", message, self.json);
                }
            }
            Outcome::Stopped(reason) => {
                let (count, block) = (sent.len(), sent[0].block);
                let is_one_block = sent[count - 1].block == block;
                if is_one_block && backlog.stops + 1 == ATTEMPTS && count == 1 {
                    return Err(sent[0].refusal(&reason));
                }
                backlog.stops = (backlog.stops + u32::from(is_one_block)) % ATTEMPTS;
                if backlog.stops == 0 {
                    backlog.most_writes = count.min(backlog.most_writes).div_ceil(2);
                    backlog.cuttable = is_one_block.then_some(block);
                }
            }
        }
        Ok(())
    }
}

/// The writes of one lane that a round has yet to apply.
struct Backlog {
    writes: Vec<Write>,
    /// Writes after which a script takes no further block.
    most_writes: usize,
    /// How often the script of the first block has been stopped.
    stops: u32,
    /// A block that no script can apply whole.
    cuttable: Option<u64>,
    /// The last block that has been applied in pieces.
    cut: Option<u64>,
}

impl Backlog {
    const fn new() -> Self {
        Self {
            writes: Vec::new(),
            most_writes: SCRIPT_WRITES,
            stops: 0,
            cuttable: None,
            cut: None,
        }
    }

    /// The writes of the next script: at least one, and whole blocks where that is possible.
    fn next(&self) -> &[Write] {
        let (mut words, mut bytes, mut last_start) = (0, 0, 0);
        for (index, write) in self.writes.iter().enumerate() {
            let is_start =
                index > 0 && (self.writes[index - 1].block != write.block || self.cuttable == Some(write.block));
            if is_start && (index >= self.most_writes || bytes >= SCRIPT_BYTES) {
                return &self.writes[..index];
            }
            last_start = if is_start { index } else { last_start };
            (words, bytes) = (words + 3 + write.words.len(), bytes + write.len_bytes());
            if index > 0 && (words > MAX_SCRIPT_WORDS || bytes > MAX_SCRIPT_BYTES) {
                return &self.writes[..if last_start > 0 { last_start } else { index }];
            }
        }
        &self.writes
    }
}

#[cfg(test)]
mod tests {
    use super::super::writes::Effect;
    use super::*;

    #[test]
    fn a_script_ends_between_blocks_unless_one_is_too_long_for_it() {
        let lens = |blocks: &[(u64, usize)], most_writes, cuttable| {
            let mut backlog = Backlog {
                most_writes,
                cuttable,
                ..Backlog::new()
            };
            let lane = Lane {
                database: 0,
                slot: None,
            };
            let write = |&(block, len): &(u64, usize)| Write::new(lane, block, Effect::Write, vec![vec![0; len]]);
            backlog.writes.extend(blocks.iter().map(write));
            let next = || (!backlog.writes.is_empty()).then(|| backlog.writes.drain(..backlog.next().len()).len());
            std::iter::from_fn(next).collect::<Vec<_>>()
        };
        let (short, long) = ([(1, 1), (2, 1), (2, 1), (2, 1), (3, 1)], MAX_SCRIPT_BYTES / 2);
        assert_eq!(lens(&short, 2, None), [4, 1]);
        assert_eq!(lens(&short, 2, Some(2)), [2, 2, 1]);
        assert_eq!(lens(&[(1, 1), (2, long), (2, long), (2, long)], 9, None), [1, 2, 1]);
    }
}
