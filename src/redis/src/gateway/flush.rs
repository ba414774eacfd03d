//! `FLUSHDB` and `FLUSHALL`: a deletion by the empty prefix for each shard and database.
//!
//! A shard empties a database with one such request. `FLUSHALL` first counts a shard's keys, and then sends the requests for all databases
//! that have any together, so that they share a log entry.

use generation_proto::keyspace::{KeyCounts, databases_in};
use generation_proto::prefix::DeletePrefix;
use generation_proto::{Frame, Opcode, Operation, Reply};

use super::listing::UNREADABLE;
use super::shared::Shared;
use crate::value::Error;

#[derive(Debug)]
pub(super) struct Flush {
    /// `None`: all that have keys.
    database: Option<u8>,
    /// The number of shards in which it has begun.
    begun: u16,
}

impl Flush {
    pub(super) const fn new(database: Option<u8>) -> Self {
        Self { database, begun: 0 }
    }

    pub(super) const fn is_of_all(&self) -> bool {
        self.database.is_none()
    }

    /// Returns the first requests of the shards in which it has not begun. A second flush of the others would delete
    /// later writes.
    pub(super) fn begin(&mut self, shared: &mut Shared) -> Vec<(u16, Frame)> {
        let new = self.begun..shared.node.shards;
        self.begun = new.end;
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
        let shards = shared.shards_of(database).filter(|shard| new.contains(shard));
        shards.map(|shard| deletion(shard, database, shared)).collect()
    }

    /// Takes the result of a count or a deletion. Returns the deletions that follow from it.
    pub(super) fn executed(shard: u16, reply: &Reply<'_>, shared: &mut Shared) -> Result<Vec<(u16, Frame)>, Error> {
        if reply.opcode != Opcode::Count.code() {
            return Ok(Vec::new());
        }
        let counts = KeyCounts::decode(reply.body).ok_or(UNREADABLE)?;
        let filled = databases_in(u16::MAX).filter(|database| counts.0[usize::from(*database)].keys > 0);
        Ok(filled.map(|database| deletion(shard, database, shared)).collect())
    }
}

/// The request that empties a database in a shard.
fn deletion(shard: u16, database: u8, shared: &mut Shared) -> (u16, Frame) {
    let operation = Operation::DeletePrefix(DeletePrefix {
        shard,
        dry_run: false,
        // The request needs a valid limit, which a flush ignores.
        limit: 1,
        cursor: 0,
        prefix: &[],
    });
    (shard, shared.frames.in_database(database, operation))
}
