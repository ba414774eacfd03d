//! Keeps keys out of a shard that they do not belong to, while nodes and shards learn of a change of placement at different times.
//!
//! A key must belong to the shard both by this node's placement and by the shard's applied rule. A read is checked against the state that
//! it is served from. A write is checked when it is proposed, and is refused at apply if the shard has closed its database since. A shard
//! cannot open it again before that: its leader logs a placement only once its own node has it, and a new leader first applies its log.

use generation_engine::Shard;
use generation_engine::atomic::{Atomic, Request};
use generation_engine::batch::Operation;
use generation_engine::slots::Slots;
use generation_engine::split::Pruning;
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};

use super::Executor;
use crate::service::batcher::{Batch, Reader};
use crate::service::replies::Replies;
use crate::shard::group::{PageKind, Refused};
use crate::shard::local::Member;

impl Executor<'_> {
    /// Refuses the writes of a batch that may not go to this shard, and the lookups that would be served at once.
    #[inline]
    pub(super) fn screen(&mut self, shard: u16, member: &mut Member, batch: &mut Batch<'_>) {
        if self.databases.placed() != 0
            || member.with(|state| state.placed_databases() != 0 || state.was_split()) == Some(true)
        {
            self.screen_each(shard, member, batch);
        }
    }

    #[inline(never)]
    fn screen_each(&mut self, shard: u16, member: &mut Member, batch: &mut Batch<'_>) {
        let (is_behind, is_direct) = member.group().map_or((false, true), |group| {
            let alone = group.replica().is_some_and(|replica| replica.alone().is_some());
            (group.has_unapplied_term(), alone)
        });
        let is_shown = member.with(|state| self.is_shown(shard, state)) != Some(false);
        let databases = self.databases;
        let replies = &mut *self.replies;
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
                let is_deletion = || {
                    matches!(
                        operation.atomic(),
                        Some(Atomic {
                            request: Request::DeletePrefix(_),
                            ..
                        })
                    )
                };
                let is_kept = first_key(operation).is_none_or(is_admitted) && (is_shown || !is_deletion());
                if !is_kept {
                    refuse(replies, (shard, state), origin.token);
                }
                is_kept
            });
            let placed = databases.placed() | state.placed_databases();
            let is_placed = |reader: &Reader| placed >> reader.database & 1 == 1;
            if !is_direct || !(state.was_split() || batch.readers.iter().any(is_placed)) {
                return;
            }
            for place in (0..batch.keys.len()).rev() {
                if !databases.admits((shard, state), batch.readers[place].database, batch.keys[place]) {
                    batch.keys.remove(place);
                    batch.hashes.remove(place);
                    refuse(replies, (shard, state), batch.readers.remove(place).origin);
                }
            }
        });
    }

    /// Whether a state may be listed or counted: its slots are those of this node's map, so that the reply's epoch shows any split that has
    /// taken some away. A count also waits for the end of pruning, because it cannot leave out the entries that another shard owns. If not,
    /// the request has been refused.
    pub(super) fn may_list(&mut self, (shard, state): (u16, &Shard), kind: PageKind, origin: Origin) -> bool {
        let is_pruning = matches!(state.ownership().pruning, Pruning::Due | Pruning::At(_));
        let is_shown = self.is_shown(shard, state) && !(is_pruning && matches!(kind, PageKind::Count(_)));
        if !is_shown {
            self.replies.not_executed(shard, origin, Refused::Splitting);
        }
        is_shown
    }

    fn is_shown(&self, shard: u16, state: &Shard) -> bool {
        let ownership = state.ownership();
        let is_in_map = |slots: Slots| self.map.published_end(shard).is_some_and(|end| end <= slots.end);
        ownership.following.is_none() && (ownership.slots.is_none_or(is_in_map) || active(Mutant::ListedOnOldMap))
    }

    /// Whether a key may be read from this state. If not, the read has been refused.
    #[inline]
    pub(super) fn may_read(&mut self, (shard, state): (u16, &Shard), reader: &Reader, key: &[u8]) -> bool {
        let is_admitted = self.databases.admits((shard, state), reader.database, key);
        if !is_admitted {
            refuse(self.replies, (shard, state), reader.origin);
        }
        is_admitted
    }
}

/// Refuses a key that does not belong to a shard. After a split the wait is short.
fn refuse(replies: &mut Replies, (shard, state): (u16, &Shard), origin: Origin) {
    if state.ownership().is_settled() {
        replies.misplaced(origin);
    } else {
        replies.not_executed(shard, origin, Refused::Splitting);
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
