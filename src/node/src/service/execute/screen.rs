//! Keeps keys out of a shard that they do not belong to, while nodes and shards learn of a change of placement at different times.
//!
//! A key must belong to the shard both by this node's placement and by the shard's applied rule. A read is checked against the state that
//! it is served from. A write is checked when it is proposed, and is refused at apply if the shard has closed its database since. A shard
//! cannot open it again before that: its leader logs a placement only once its own node has it, and a new leader first applies its log.

use generation_engine::Shard;
use generation_engine::batch::Operation;

use super::Executor;
use crate::env::disk::Disk;
use crate::service::batcher::{Batch, Reader};
use crate::shard::local::Member;

impl Executor<'_> {
    /// Refuses the writes of a batch that may not go to this shard, and the lookups that would be served at once.
    #[inline]
    pub(super) fn screen<D: Disk>(&mut self, shard: u16, member: &mut Member<D>, batch: &mut Batch<'_>) {
        if self.databases.placed() != 0 || member.with(|state| state.placed_databases() != 0) == Some(true) {
            self.screen_each(shard, member, batch);
        }
    }

    #[inline(never)]
    fn screen_each<D: Disk>(&mut self, shard: u16, member: &mut Member<D>, batch: &mut Batch<'_>) {
        let (is_behind, is_direct) = member.group().map_or((false, true), |group| {
            let alone = group.replica().is_some_and(|replica| replica.alone().is_some());
            (group.has_unapplied_term(), alone)
        });
        let (databases, replies) = (self.databases, &mut *self.replies);
        member.with(|state| {
            let is_admitted = |(database, key): (u8, &[u8])| {
                let is_unsharded = state.rules()[usize::from(database)].database.is_unsharded;
                databases.admits((shard, state), database, key) && !(is_behind && is_unsharded)
            };
            let mut plain = batch.writes.iter().filter_map(|(_, command)| command.key());
            if !plain.all(|key| is_admitted((0, key))) {
                batch.merge_writes();
            }
            batch.operations.retain(|(origin, operation)| {
                let is_kept = first_key(operation).is_none_or(is_admitted);
                if !is_kept {
                    replies.misplaced(*origin);
                }
                is_kept
            });
            for place in (0..batch.keys.len()).rev().filter(|_| is_direct) {
                if !databases.admits((shard, state), batch.readers[place].database, batch.keys[place]) {
                    batch.keys.remove(place);
                    batch.hashes.remove(place);
                    replies.misplaced(batch.readers.remove(place).origin);
                }
            }
        });
    }

    /// Whether a key may be read from this state. If not, the read has been refused.
    #[inline]
    pub(super) fn may_read(&mut self, (shard, state): (u16, &Shard), reader: &Reader, key: &[u8]) -> bool {
        let is_admitted = self.databases.admits((shard, state), reader.database, key);
        if !is_admitted {
            self.replies.misplaced(reader.origin);
        }
        is_admitted
    }
}

/// The database and the key that an operation was routed by.
fn first_key<'a>(operation: &Operation<'a>) -> Option<(u8, &'a [u8])> {
    match operation {
        Operation::Command { command, database, .. } => Some((*database, command.key()?)),
        Operation::Atomic(atomic) => Some((atomic.database, atomic.first_key()?)),
        _ => None,
    }
}
