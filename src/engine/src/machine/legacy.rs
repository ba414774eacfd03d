//! Applies the log entries of a *copying split*, which the releases before format 10 make. [`crate::split`] has its states.
//!
//! In such a split the child started as a copy of its parent, and *followed* it by replaying the parent's log entries. The parent was then
//! *sealed*, so that it took no writes until the child had caught up. A shard in either state is *frozen*: it refuses ordinary operations.
//!
//! A shard's index, from which versions are made, is its log index plus an *index offset*. While a child follows, it uses the parent's
//! shard index and the parent's offset. Only [`Machine::log_index`] refers to the child's own log.

use super::{Machine, Reply};
use crate::Outcome;
use crate::batch::{Batch, Operation};
use crate::mutants::{Mutant, active};
use crate::split::{Ownership, Pruning, Split};

impl Machine {
    /// Returns the index of the last entry of the parent's log that this child has replayed, or `None` if it is not following.
    #[must_use]
    pub fn replayed_index(&self) -> Option<u64> {
        let following = self.shard.ownership().following;
        following.map(|_| self.shard.applied_index() - self.index_offset)
    }

    /// [`Machine::apply_notifying`] in a shard that is sealed or follows.
    #[cold]
    pub(super) fn apply_frozen(&mut self, index: u64, batch: &Batch<'_>, each: &mut dyn FnMut(usize, Reply)) {
        self.skip(index);
        let follows = self.shard.ownership().following.is_some();
        for (ordinal, operation) in batch.operations().enumerate() {
            let reply = match operation {
                Operation::AllocateReplicaId => self.apply_operation(&operation),
                Operation::Split(split) if follows => self.apply_as_child(split),
                Operation::Split(split) => self.apply_split(split, |_| ()),
                _ if active(Mutant::SealIgnored) && !follows => self.apply_operation(&operation),
                Operation::Command {
                    session: Some(write), ..
                } if active(Mutant::RefusalStored) && !follows => {
                    self.sessions
                        .execute(self.shard.shard_time_ms(), &write, || Outcome::NotFound);
                    Reply::Splitting
                }
                _ => Reply::Splitting,
            };
            each(ordinal, reply);
        }
    }

    fn apply_as_child(&mut self, split: Split<'_>) -> Reply {
        let before = *self.shard.ownership();
        match (split, before.following) {
            (Split::Replay { index, entry }, Some(_)) if self.replayed_index() == index.checked_sub(1) => {
                let batch = Batch::parse(entry);
                if batch.is_err() && !entry.is_empty() {
                    return Reply::Splitting;
                }
                // The child applies this entry as if it were the parent, but keeps its own counter of replica ids.
                let next_replica_id = self.next_replica_id;
                self.shard.set_ownership(Ownership {
                    following: None,
                    ..before
                });
                match batch {
                    Ok(batch) => self.apply(index, &batch, |_, _| ()),
                    Err(_) => self.skip(index),
                }
                self.next_replica_id = next_replica_id;
                self.shard.set_ownership(Ownership {
                    following: before.following,
                    ..*self.shard.ownership()
                });
            }
            (Split::Activate(attempt), Some((followed, slots))) if attempt == followed => {
                let born = self.follower_index.max(self.shard.applied_index() + 1);
                self.shard.begin(born, 0);
                self.index_offset = born - self.follower_index;
                self.shard.forget_proposals();
                self.shard.set_ownership(Ownership {
                    slots: Some(slots),
                    decided: attempt,
                    committed: attempt,
                    born,
                    pruning: Pruning::Due,
                    ..Ownership::default()
                });
            }
            _ => return Reply::Splitting,
        }
        Reply::Configured
    }
}
