//! A queue of the writes that wait until their shard gets a larger memory budget.
//!
//! A shard whose budget is too small for its writes asks to borrow budget from other shards. That is an *increase*, and its
//! answer comes in a later turn of the core's loop. A request's bytes are valid only during the turn in which it
//! arrived, so the waiting writes are copied here, in the encoding of a log entry. They leave the queue in the order of
//! their arrival.
//!
//! This module only stores the writes, and adds up the memory that they need. Its caller decides which writes wait,
//! requests the increase, and executes or refuses them.

use std::collections::VecDeque;
use std::time::Instant;

use generation_engine::batch::{self, BatchWriter, Operation, PushError};
use generation_env::types::origin::Origin;
use generation_proto::Status;

use crate::service::batcher::Batch;
use crate::service::replies::Replies;
use crate::shard::writer::Waiter;

/// An upper bound of the bytes that some writes add to a shard.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    /// The sum over all the writes.
    pub(super) bytes: u64,
    /// The most that a single write adds.
    pub(super) largest_bytes: u64,
}

impl Demand {
    /// Returns the demand with one more write, which adds at most `bytes`.
    #[inline]
    fn with(self, bytes: u64) -> Self {
        Self {
            bytes: self.bytes + bytes,
            largest_bytes: self.largest_bytes.max(bytes),
        }
    }
}

/// A request for more budget by a long unit, which is a script, block or command whose writes span several log entries.
#[derive(Debug, Clone, Copy)]
pub(super) enum Increase {
    /// Asks for this many more bytes, but only from budget that no other shard uses.
    Unused(u64),
    /// Asks for a total of `budget_bytes`, without which the unit fails, even if other shards must evict. `spare_bytes`
    /// is extra room, so that the next writes do not evict the unit's entries.
    Required { budget_bytes: u64, spare_bytes: u64 },
}

/// Returns an upper bound of what a batch's writes add to their shard, which charges up to `surcharge` more for each new entry.
#[inline]
pub(super) fn demand(batch: &Batch<'_>, surcharge: u64) -> Demand {
    let plain = || batch.writes.iter().map(|(_, command)| command.max_cost());
    let operations = || batch.operations.iter().map(|(_, operation)| operation);
    let costs = plain().chain(operations().map(Operation::max_cost));
    let mut demand = costs.fold(Demand::default(), Demand::with);
    if surcharge > 0 {
        let records = plain().filter(|cost| *cost > 0).count() as u64;
        demand.bytes += surcharge * (records + operations().map(Operation::max_records).sum::<u64>());
    }
    demand
}

/// One item of the queue: copies of writes that arrived in the same turn.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// Where to send the reply to each write, in the order of `entry`.
    origins: Vec<Waiter<Origin>>,
    /// The writes, encoded as a log entry. The encoding only serves as a copy, and is never proposed.
    entry: Vec<u8>,
    /// The most that the writes add to the shard.
    pub(super) demand: Demand,
}

impl Held {
    /// Decodes the writes into a batch that can be executed.
    pub(super) fn batch(&self) -> Batch<'_> {
        let entry = batch::Batch::parse(&self.entry).expect("invariant: the entry was encoded here");
        let mut batch = Batch::default();
        batch
            .operations
            .extend(self.origins.iter().copied().zip(entry.operations()));
        batch
    }
}

/// The queue of one shard's waiting writes.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// The items, oldest first, each with the time at which it began to wait.
    held: VecDeque<(Instant, Held)>,
    /// Memory that the items take.
    len_bytes: u64,
    /// The demand of all items. Its `largest_bytes` is the maximum since the queue was last empty, so it may refer to a
    /// write that has left.
    demand: Demand,
}

impl Waiting {
    /// Returns the oldest item, with the time at which it began to wait.
    pub(super) fn front(&self) -> Option<&(Instant, Held)> {
        self.held.front()
    }

    /// Returns the memory that the queued copies take.
    pub(super) const fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    /// Returns the most that all waiting writes add to the shard.
    pub(super) const fn demand(&self) -> Demand {
        self.demand
    }

    /// Moves `operations` to the end of the queue, as one item or as several if they exceed a log entry. An operation
    /// that cannot be encoded is answered with `ValueTooLarge` instead. `surcharge` is as for [`demand`].
    pub(super) fn push(
        &mut self,
        (shard, surcharge): (u16, u64),
        now: Instant,
        operations: &mut Vec<(Waiter<Origin>, Operation<'_>)>,
        replies: &mut Replies,
    ) {
        let mut writer = BatchWriter::new();
        let mut held = Held::default();
        for (origin, operation) in operations.drain(..) {
            let mut pushed = writer.push(&operation);
            if pushed == Err(PushError::Full) {
                self.finish(now, std::mem::take(&mut writer), std::mem::take(&mut held));
                pushed = writer.push(&operation);
            }
            match pushed {
                Ok(_) => {
                    held.origins.push(origin);
                    held.demand = held.demand.with(operation.max_cost());
                    held.demand.bytes += surcharge * operation.max_records();
                }
                Err(error) => replies.fail(shard, origin.token, Status::ValueTooLarge, &error.to_string()),
            }
        }
        self.finish(now, writer, held);
    }

    /// Queues an item with a demand but no writes. A long unit uses this to wait for its [`Increase`].
    pub(super) fn ask(&mut self, now: Instant, demand: Demand) {
        let held = Held {
            entry: BatchWriter::new().finish(0),
            demand,
            ..Held::default()
        };
        self.enqueue(now, held);
    }

    /// Removes and returns the oldest item.
    pub(super) fn pop(&mut self) -> Option<Held> {
        let (_, held) = self.held.pop_front()?;
        self.len_bytes -= len_bytes(&held);
        self.demand.bytes -= held.demand.bytes;
        if self.held.is_empty() {
            self.demand = Demand::default();
        }
        Some(held)
    }

    /// Completes an item with the writes in `writer`, and queues it unless it is empty.
    fn finish(&mut self, now: Instant, writer: BatchWriter, mut held: Held) {
        if held.origins.is_empty() {
            return;
        }
        held.entry = writer.finish(0);
        self.enqueue(now, held);
    }

    fn enqueue(&mut self, now: Instant, held: Held) {
        self.len_bytes += len_bytes(&held);
        self.demand.bytes += held.demand.bytes;
        self.demand.largest_bytes = self.demand.largest_bytes.max(held.demand.largest_bytes);
        self.held.push_back((now, held));
    }
}

/// Returns the approximate memory that an item takes.
fn len_bytes(held: &Held) -> u64 {
    (size_of::<Held>() + held.entry.len() + size_of_val(&held.origins[..])) as u64
}
