//! The steps of `FLUSHDB` and `FLUSHALL`: in each shard, a deletion by the empty prefix in one database after another.

use std::time::Instant;

use generation_proto::keyspace::KeyCounts;
use generation_proto::prefix::{DeletePrefix, Deleted, Stride};
use generation_proto::{Frame, Opcode, Operation, Reply};

use super::listing::UNREADABLE;
use super::shared::Shared;
use crate::value::Error;

#[derive(Debug)]
pub(super) struct Flush {
    /// `None`: all that have keys.
    database: Option<u8>,
    shards: Vec<Progress>,
    stride: Stride,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// The databases that are left, a bit for each.
    left: u16,
    /// When the step in flight was sent.
    sent: Instant,
}

impl Flush {
    pub(super) fn new(database: Option<u8>) -> Self {
        Self {
            database,
            shards: Vec::new(),
            stride: Stride::default(),
        }
    }

    pub(super) const fn is_of_all(&self) -> bool {
        self.database.is_none()
    }

    /// Starts from the beginning, and returns the first requests with their shards.
    pub(super) fn begin(&mut self, shared: &mut Shared) -> Vec<(u16, Frame)> {
        let (left, sent) = (self.database.map_or(0, |database| 1 << database), shared.now);
        self.shards = vec![Progress { left, sent }; shared.node.shards.into()];
        let Some(database) = self.database else {
            let databases = u16::MAX;
            let count = |shard| {
                (
                    shard,
                    shared.frames.in_database(0, Operation::Count { shard, databases }),
                )
            };
            return (0..shared.node.shards).map(count).collect();
        };
        let shards: Vec<u16> = shared.shards_of(database).collect();
        let first = |shard| self.step(shard, 0, shared);
        shards.into_iter().filter_map(first).collect()
    }

    /// Takes the result of a count or a step. Returns the step that follows from it.
    pub(super) fn executed(
        &mut self,
        shard: u16,
        reply: &Reply<'_>,
        shared: &mut Shared,
    ) -> Result<Option<(u16, Frame)>, Error> {
        let progress = &mut self.shards[usize::from(shard)];
        if reply.opcode == Opcode::Count.code() {
            let counts = KeyCounts::decode(reply.body).ok_or(UNREADABLE)?;
            let have_keys = counts.0.iter().rev().map(|count| u16::from(count.keys > 0));
            progress.left = have_keys.fold(0, |mask, bit| (mask << 1) | bit);
            return Ok(self.step(shard, 0, shared));
        }
        self.stride.took(shared.now.saturating_duration_since(progress.sent));
        let next = Deleted::decode(reply.body).map_err(|_| UNREADABLE)?.next;
        if next.is_none() {
            progress.left &= progress.left - 1;
        }
        Ok(self.step(shard, next.unwrap_or(0), shared))
    }

    /// A step in the first database that is left in a shard.
    fn step(&mut self, shard: u16, cursor: u64, shared: &mut Shared) -> Option<(u16, Frame)> {
        let progress = &mut self.shards[usize::from(shard)];
        if progress.left == 0 {
            return None;
        }
        progress.sent = shared.now;
        let step = Operation::DeletePrefix(DeletePrefix {
            shard,
            dry_run: false,
            limit: self.stride.limit(),
            cursor,
            prefix: &[],
        });
        let database = progress.left.trailing_zeros() as u8;
        Some((shard, shared.frames.in_database(database, step)))
    }
}
