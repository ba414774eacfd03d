//! `FLUSHDB` and `FLUSHALL`: a deletion by the empty prefix for each shard and database.
//!
//! A shard empties a database with the first step. Those of all its databases are sent together, so that they share a
//! log entry. Below format 8 a step deletes only some keys, and a shard's databases are then walked one after another.

use std::time::Instant;

use generation_proto::keyspace::{KeyCounts, databases_in};
use generation_proto::prefix::{DeletePrefix, Deleted, Stride};
use generation_proto::{Frame, Opcode, Operation, Reply};

use super::listing::UNREADABLE;
use super::shared::Shared;
use crate::value::Error;

#[derive(Debug)]
pub(super) struct Flush {
    /// `None`: all that have keys.
    database: Option<u8>,
    /// Of the shards in which it has begun.
    shards: Vec<Progress>,
    stride: Stride,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// The databases that are left, a bit for each.
    left: u16,
    /// The steps in flight that were sent together, and whether one of them has left keys.
    together: u32,
    has_more: bool,
    /// When the last step was sent.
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

    /// Returns the first requests of the shards in which it has not begun. A second flush of the others would delete
    /// later writes.
    pub(super) fn begin(&mut self, shared: &mut Shared) -> Vec<(u16, Frame)> {
        let new = self.shards.len() as u16..shared.node.shards;
        let progress = Progress {
            left: self.database.map_or(0, |database| 1 << database),
            together: 0,
            has_more: false,
            sent: shared.now,
        };
        self.shards.resize(new.end.into(), progress);
        let Some(database) = self.database else {
            let databases = u16::MAX;
            let count = |shard| {
                (
                    shard,
                    shared.frames.in_database(0, Operation::Count { shard, databases }),
                )
            };
            return new.map(count).collect();
        };
        let shards: Vec<u16> = shared.shards_of(database).filter(|shard| new.contains(shard)).collect();
        let first = |shard| self.step((shard, database), 0, shared);
        shards.into_iter().map(first).collect()
    }

    /// Takes the result of a count or a step. Returns the steps that follow from it.
    pub(super) fn executed(
        &mut self,
        shard: u16,
        reply: &Reply<'_>,
        shared: &mut Shared,
    ) -> Result<Vec<(u16, Frame)>, Error> {
        let progress = &mut self.shards[usize::from(shard)];
        if reply.opcode == Opcode::Count.code() {
            let counts = KeyCounts::decode(reply.body).ok_or(UNREADABLE)?;
            let have_keys = counts.0.iter().rev().map(|count| u16::from(count.keys > 0));
            let left = have_keys.fold(0, |mask, bit| (mask << 1) | bit);
            (progress.left, progress.together) = (left, left.count_ones());
            let first = |database| self.step((shard, database), 0, shared);
            return Ok(databases_in(left).map(first).collect());
        }
        self.stride.took(shared.now.saturating_duration_since(progress.sent));
        let mut next = Deleted::decode(reply.body).map_err(|_| UNREADABLE)?.next;
        if progress.together > 0 {
            // A reply does not name its database, so its cursor is of no use.
            progress.has_more |= next.take().is_some();
            progress.together -= 1;
            if progress.together > 0 || !progress.has_more {
                return Ok(Vec::new());
            }
        } else if next.is_none() {
            progress.left &= progress.left - 1;
        }
        let database = databases_in(progress.left).next();
        let step = database.map(|database| self.step((shard, database), next.unwrap_or(0), shared));
        Ok(Vec::from_iter(step))
    }

    fn step(&mut self, (shard, database): (u16, u8), cursor: u64, shared: &mut Shared) -> (u16, Frame) {
        self.shards[usize::from(shard)].sent = shared.now;
        let step = Operation::DeletePrefix(DeletePrefix {
            shard,
            dry_run: false,
            limit: self.stride.limit(),
            cursor,
            prefix: &[],
        });
        (shard, shared.frames.in_database(database, step))
    }
}
