//! Applies one primary's writes in rounds: what has arrived is sorted into lanes, and each lane's share is one *call*.
//!
//! A lane has at most one call in flight, so one that is refused cannot be overtaken. A round ends before the next begins. The
//! further the import is behind, the longer its rounds are, and the more writes share a call and a marker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::destination::Destination;
use super::lag::Gauge;
use super::leaders::{Call, Leaders, Outcome};
use super::state::{Checkpoint, Lane, Store};
use super::writes::{Barrier, Batch, Crossing, Write};
use crate::Failure;
use crate::kv::import::libraries::LibraryImporter;
use crate::kv::output::warn;

/// The writes, and the bytes of the stream, after which a round takes no further batch.
const ROUND_WRITES: usize = 32_768;
const ROUND_BYTES: u64 = 16 << 20;

/// The writes and the bytes after which a call takes no further block of the source.
const CALL_WRITES: usize = 1_024;
const CALL_BYTES: usize = 512 << 10;

/// The bytes beyond which a call has only one write. A leader takes twice as many, which leaves room for what a call adds.
const MAX_CALL_BYTES: usize = 32 << 20;

/// How often the call of one block is stopped before the block is cut. Its limit of time may have been reached by chance.
const ATTEMPTS: u32 = 3;

/// The least time between two checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);

/// The longest wait for a batch.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// See the module.
pub(super) struct Applier {
    pub(super) store: Store,
    pub(super) destination: Arc<Destination>,
    pub(super) checkpoint: Checkpoint,
    /// The offset beyond which no earlier process has applied a write.
    pub(super) resumed_offset: u64,
    pub(super) leaders: Leaders,
    pub(super) library_importer: LibraryImporter,
    pub(super) gauge: Arc<Gauge>,
    pub(super) runtime: Handle,
    pub(super) json: bool,
}

impl Applier {
    /// Applies batches until its gauge asks it to end. It blocks.
    pub(super) fn run(mut self, batches: &Receiver<Result<Batch, Failure>>) -> Result<Checkpoint, Failure> {
        let mut saved_at = Instant::now();
        let mut saved_offset = self.checkpoint.position.offset;
        while !self.gauge.is_ending.load(Ordering::SeqCst) {
            let (round, failure) = self.gather(batches);
            self.prepare(&round)?;
            self.apply(round.writes)?;
            match &round.barrier {
                Some(Barrier::Flush(database)) => {
                    self.destination.flush(*database, &self.checkpoint.slots)?;
                    self.gauge.changes.fetch_add(1, Ordering::SeqCst);
                }
                Some(Barrier::Crossing(crossing)) => self.cross(crossing)?,
                Some(Barrier::Functions(edit)) => {
                    for change in edit.changes(&mut self.checkpoint.libraries) {
                        self.runtime
                            .block_on(self.library_importer.change(self.leaders.client(), change))?;
                    }
                    self.gauge.changes.fetch_add(1, Ordering::SeqCst);
                }
                None => {}
            }
            let offset = round.end.offset;
            self.checkpoint.position = round.end;
            // No marker covers a flush or a change of the libraries, so no later write may be applied before a
            // checkpoint does.
            let is_unmarked = matches!(round.barrier, Some(Barrier::Flush(_) | Barrier::Functions(_)));
            let is_due = is_unmarked || failure.is_some() || saved_at.elapsed() >= CHECKPOINT_INTERVAL;
            if is_due && offset != saved_offset {
                self.save()?;
                (saved_at, saved_offset) = (Instant::now(), offset);
            }
            failure.map_or(Ok(()), Err)?;
            self.gauge.applied.store(offset, Ordering::SeqCst);
        }
        Ok(self.checkpoint)
    }

    fn save(&self) -> Result<(), Failure> {
        self.runtime.block_on(self.store.save(&self.checkpoint))
    }

    /// Joins the batches that have arrived, up to a barrier or to the link's failure.
    fn gather(&self, batches: &Receiver<Result<Batch, Failure>>) -> (Batch, Option<Failure>) {
        let mut round = Batch {
            writes: Vec::new(),
            barrier: None,
            end: self.checkpoint.position,
        };
        let mut pause = IDLE_PAUSE;
        while round.barrier.is_none()
            && round.writes.len() < ROUND_WRITES
            && round.end.offset - self.checkpoint.position.offset < ROUND_BYTES
        {
            match batches.recv_timeout(std::mem::take(&mut pause)) {
                Ok(Ok(batch)) => {
                    round.writes.extend(batch.writes);
                    (round.barrier, round.end) = (batch.barrier, batch.end);
                }
                Ok(Err(failure)) => return (round, Some(failure)),
                // Without a sender, the stream has ended in order.
                Err(RecvTimeoutError::Disconnected) if round.writes.is_empty() => {
                    std::thread::sleep(IDLE_PAUSE);
                    break;
                }
                Err(_) => break,
            }
        }
        (round, None)
    }

    /// Saves what a later process must know before any of a round is applied: its databases, its history, and its flush.
    fn prepare(&mut self, round: &Batch) -> Result<(), Failure> {
        let mut has_changed = false;
        for database in round.databases() {
            if self.checkpoint.databases.insert(database) {
                self.destination.add(database)?;
                has_changed = true;
            }
        }
        let history = self.gauge.history();
        has_changed |= std::mem::replace(&mut self.checkpoint.history, history) != self.checkpoint.history;
        if matches!(round.barrier, Some(Barrier::Flush(_))) {
            (self.checkpoint.flush_offset, has_changed) = (round.end.offset, true);
        }
        if has_changed { self.save() } else { Ok(()) }
    }

    fn cross(&self, crossing: &Crossing) -> Result<(), Failure> {
        let offset = crossing.first_offset();
        let mut is_stored = false;
        for (lane, _) in crossing.places.iter().filter(|_| offset <= self.resumed_offset) {
            is_stored |= self
                .runtime
                .block_on(self.store.highest_marker(&self.checkpoint, &[*lane]))?
                >= offset;
        }
        if !is_stored {
            let writes = crossing.destination_writes(&self.leaders)?;
            self.apply(writes)?;
        }
        self.apply(Vec::from_iter(crossing.source_write()))
    }

    fn apply(&self, writes: Vec<Write>) -> Result<(), Failure> {
        let mut lanes: BTreeMap<Lane, Backlog> = BTreeMap::new();
        for write in writes {
            lanes.entry(write.lane).or_insert_with(Backlog::new).writes.push(write);
        }
        while !lanes.is_empty() {
            let calls = lanes.iter().map(|(lane, backlog)| Call {
                marker: self.checkpoint.marker(*lane),
                writes: backlog.next(),
            });
            let outcomes = self.leaders.apply(&calls.collect::<Vec<_>>())?;
            for (backlog, outcome) in lanes.values_mut().zip(outcomes) {
                self.settle(backlog, outcome)?;
            }
            lanes.retain(|_, backlog| !backlog.writes.is_empty());
        }
        Ok(())
    }

    fn settle(&self, backlog: &mut Backlog, outcome: Outcome) -> Result<(), Failure> {
        let sent = backlog.next();
        match outcome {
            Outcome::Failed { index, reason } => return Err(sent[index].refusal(&reason)),
            Outcome::Covered { offset } => {
                let count = backlog.writes.partition_point(|write| write.offset <= offset);
                // This process has applied the later ones, and lost the reply.
                let own = backlog
                    .writes
                    .drain(..count)
                    .filter(|write| write.offset > self.resumed_offset);
                self.gauge.changes.fetch_add(own.count() as u64, Ordering::SeqCst);
            }
            Outcome::Applied { changes } => {
                self.gauge.changes.fetch_add(changes, Ordering::SeqCst);
                let count = sent.len();
                let block = sent[sent.len() - 1].block;
                backlog.writes.drain(..count);
                backlog.stops = 0;
                if backlog.writes.first().is_some_and(|next| next.block == block)
                    && backlog.cut.replace(block) != Some(block)
                {
                    let message = "a block of the source exceeds the limits of a block here, and is applied in pieces";
                    warn("not_atomic", message, self.json);
                }
            }
            Outcome::Stopped(reason) => {
                let count = sent.len();
                let block = sent[0].block;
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
    /// Writes after which a call takes no further block.
    most_writes: usize,
    /// How often the call of the first block has been stopped.
    stops: u32,
    /// A block that no call can apply whole.
    cuttable: Option<u64>,
    /// The last block that has been applied in pieces.
    cut: Option<u64>,
}

impl Backlog {
    const fn new() -> Self {
        Self {
            writes: Vec::new(),
            most_writes: CALL_WRITES,
            stops: 0,
            cuttable: None,
            cut: None,
        }
    }

    /// The writes of the next call: at least one, and whole blocks where that is possible.
    fn next(&self) -> &[Write] {
        let mut bytes = 0;
        let mut last_start = 0;
        for (index, write) in self.writes.iter().enumerate() {
            let is_start =
                index > 0 && (self.writes[index - 1].block != write.block || self.cuttable == Some(write.block));
            if is_start && (index >= self.most_writes || bytes >= CALL_BYTES) {
                return &self.writes[..index];
            }
            last_start = if is_start { index } else { last_start };
            bytes += write.len_bytes();
            if index > 0 && bytes > MAX_CALL_BYTES {
                return &self.writes[..if last_start > 0 { last_start } else { index }];
            }
        }
        &self.writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_ends_between_blocks_unless_one_is_too_long_for_it() {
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
            let write = |&(block, len): &(u64, usize)| Write::new(lane, block, &[&vec![0; len]]);
            backlog.writes.extend(blocks.iter().map(write));
            let next = || (!backlog.writes.is_empty()).then(|| backlog.writes.drain(..backlog.next().len()).len());
            std::iter::from_fn(next).collect::<Vec<_>>()
        };
        let short = [(1, 1), (2, 1), (2, 1), (2, 1), (3, 1)];
        let long = MAX_CALL_BYTES / 2 - 4;
        assert_eq!(lens(&short, 2, None), [4, 1]);
        assert_eq!(lens(&short, 2, Some(2)), [2, 2, 1]);
        assert_eq!(lens(&[(1, 1), (2, long), (2, long), (2, long)], 9, None), [1, 2, 1]);
    }
}
