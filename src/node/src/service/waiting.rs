//! Copies of the writes that wait for a loan. A request's own bytes last only for its turn.

use std::collections::VecDeque;
use std::time::Instant;

use generation_engine::batch::{self, BatchWriter, Operation, PushError};
use generation_env::types::origin::Origin;
use generation_proto::Status;

use crate::service::batcher::Batch;
use crate::service::replies::Replies;
use crate::shard::writer::Waiter;

/// What writes add to a shard at most.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    pub(super) bytes: u64,
    /// The most that one operation adds.
    pub(super) largest_bytes: u64,
}

impl Demand {
    #[inline]
    fn with(self, bytes: u64) -> Self {
        Self {
            bytes: self.bytes + bytes,
            largest_bytes: self.largest_bytes.max(bytes),
        }
    }
}

/// The budget that a long unit asks for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Loan {
    /// So many more bytes, if no other shard uses them.
    Unused(u64),
    /// A budget without which it fails, and for which other shards evict. The spare bytes keep the next writes from evicting its entries.
    Required { budget_bytes: u64, spare_bytes: u64 },
}

/// What a batch's writes add at most.
#[inline]
pub(super) fn demand(batch: &Batch<'_>) -> Demand {
    let plain = batch.writes.iter().map(|(_, command)| command.max_cost());
    plain
        .chain(batch.operations.iter().map(|(_, operation)| operation.max_cost()))
        .fold(Demand::default(), Demand::with)
}

/// Writes of one turn, encoded as a log entry.
#[derive(Debug, Default)]
pub(super) struct Held {
    origins: Vec<Waiter<Origin>>,
    entry: Vec<u8>,
    pub(super) demand: Demand,
}

impl Held {
    pub(super) fn batch(&self) -> Batch<'_> {
        let entry = batch::Batch::parse(&self.entry).expect("invariant: the entry was encoded here");
        let mut batch = Batch::default();
        batch
            .operations
            .extend(self.origins.iter().copied().zip(entry.operations()));
        batch
    }
}

/// One shard's waiting writes, oldest first.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Each with the time at which it began to wait.
    held: VecDeque<(Instant, Held)>,
    len_bytes: u64,
    /// The sum over `held`, and the largest since it was last empty.
    demand: Demand,
}

impl Waiting {
    pub(super) fn front(&self) -> Option<&(Instant, Held)> {
        self.held.front()
    }

    /// The memory that the copies take.
    pub(super) const fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    pub(super) const fn demand(&self) -> Demand {
        self.demand
    }

    /// Copies and drains operations.
    pub(super) fn push(
        &mut self,
        shard: u16,
        now: Instant,
        operations: &mut Vec<(Waiter<Origin>, Operation<'_>)>,
        replies: &mut Replies,
    ) {
        let (mut writer, mut held) = (BatchWriter::new(), Held::default());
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
                }
                Err(error) => replies.fail(shard, origin.token, Status::ValueTooLarge, &error.to_string()),
            }
        }
        self.finish(now, writer, held);
    }

    /// Waits for room without holding a write.
    pub(super) fn ask(&mut self, now: Instant, demand: Demand) {
        let held = Held {
            entry: BatchWriter::new().finish(0),
            demand,
            ..Held::default()
        };
        self.enqueue(now, held);
    }

    pub(super) fn pop(&mut self) -> Option<Held> {
        let (_, held) = self.held.pop_front()?;
        self.len_bytes -= len_bytes(&held);
        self.demand.bytes -= held.demand.bytes;
        if self.held.is_empty() {
            self.demand = Demand::default();
        }
        Some(held)
    }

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

fn len_bytes(held: &Held) -> u64 {
    (size_of::<Held>() + held.entry.len() + size_of_val(&held.origins[..])) as u64
}
