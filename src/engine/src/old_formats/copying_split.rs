//! Applies the log entries of a *copying split*, which formats 6 to 9 have. One that was stored unfinished is finished or cancelled.
//!
//! ```text
//! parent   serves ── Seal ──▶ sealed ── Commit ──▶ has the lower half ── Prune … ──▶ holds only that
//!            ▲                  │
//!            └─ Unseal, Cancel ─┘
//! child    a copy of the parent ── Replay … ──▶ sealed too ── Activate ──▶ has the upper half ── Prune … ──▶ holds only that
//! ```
//! The child starts as a whole copy of its parent, and *follows* it by replaying the parent's log entries. The parent is then *sealed*, so
//! that it takes no writes until the child has caught up. A shard in either state is *frozen*: it refuses ordinary operations.
//!
//! # Invariants
//! - Nothing changes in a sealed shard, not even its time. `Commit` names the `Seal` that the child has replayed, and the child's digest
//!   at that point.
//! - A child serves no slot until `Activate`, which its leader logs only after it has learnt of the `Commit`.
//! - A shard's index, from which versions are made, is its log index plus an *index offset*. While a child follows, it uses the parent's
//!   shard index and the parent's offset. Only [`Machine::log_index`] refers to the child's own log.
//!
//! Not here: the encodings ([`crate::split`]), and `Cancel` and `Prune`, which every split has (`machine::splitting`).

#[cfg(test)]
mod tests;

use generation_mutants::mutants::{Mutant, active};

use crate::Outcome;
use crate::batch::{Batch, Operation};
use crate::machine::{Machine, Reply};
use crate::split::{Attempt, Ownership, Pruning, Seal, Split};

impl Machine {
    /// Returns the index of the last entry of the parent's log that this child has replayed, or `None` if it is not following.
    #[must_use]
    pub fn replayed_index(&self) -> Option<u64> {
        let following = self.shard().ownership().following;
        following.map(|_| self.shard().applied_index() - self.index_offset())
    }

    /// [`Machine::apply_notifying`] in a shard that is sealed or follows.
    #[cold]
    pub(crate) fn apply_frozen(&mut self, index: u64, batch: &Batch<'_>, each: &mut dyn FnMut(usize, Reply)) {
        self.skip(index);
        let follows = self.shard().ownership().following.is_some();
        for (ordinal, operation) in batch.operations().enumerate() {
            let reply = match operation {
                Operation::AllocateReplicaId => self.apply_operation(&operation),
                Operation::Split(split) if follows => self.apply_as_child(split),
                Operation::Split(split) => self.apply_split(split, |_| ()),
                _ if active(Mutant::SealIgnored) && !follows => self.apply_operation(&operation),
                Operation::Command {
                    session: Some(write), ..
                } if active(Mutant::RefusalStored) && !follows => {
                    let now_ms = self.shard().shard_time_ms();
                    self.sessions_mut().execute(now_ms, &write, || Outcome::NotFound);
                    Reply::Splitting
                }
                _ => Reply::Splitting,
            };
            each(ordinal, reply);
        }
    }

    /// Applies `Seal`, `Unseal` or `Commit` in a shard that does not follow.
    pub(crate) fn apply_as_parent(&mut self, split: Split<'_>) -> Reply {
        let mut next = *self.shard().ownership();
        match split {
            Split::Seal(attempt) if self.may_split(attempt) => {
                next.seal = Some(Seal {
                    attempt,
                    index: self.shard().applied_index(),
                    digest: self.shard().content_hash().wrapping_add(self.sessions().digest()),
                });
            }
            Split::Unseal(attempt) if next.seal.is_some_and(|seal| seal.attempt <= attempt) => {
                self.lift_seal(&mut next, attempt);
            }
            Split::Commit(seal, kept) if next.seal == Some(seal) => {
                self.lift_seal(&mut next, seal.attempt);
                next.slots = Some(kept);
                next.pruning = Pruning::Due;
                next.decided = seal.attempt;
                next.committed = seal.attempt;
            }
            _ => return Reply::Splitting,
        }
        self.shard_mut().set_ownership(next);
        Reply::Configured
    }

    /// Removes the seal from the shard's `next` ownership, if it has one of this attempt or an earlier one.
    pub(crate) fn lift_seal(&mut self, next: &mut Ownership, attempt: Attempt) {
        if next.seal.take_if(|seal| seal.attempt <= attempt).is_some() {
            // The victims that were proposed meanwhile have been refused.
            self.shard_mut().forget_proposals();
        }
    }

    /// Applies `Replay` or `Activate` in a shard that follows.
    fn apply_as_child(&mut self, split: Split<'_>) -> Reply {
        let before = *self.shard().ownership();
        match (split, before.following) {
            (Split::Replay { index, entry }, Some(_)) if self.replayed_index() == index.checked_sub(1) => {
                let batch = Batch::parse(entry);
                if batch.is_err() && !entry.is_empty() {
                    return Reply::Splitting;
                }
                // The child applies this entry as if it were the parent, but keeps its own counter of replica ids.
                let next_replica_id = self.head().next_replica_id;
                self.shard_mut().set_ownership(Ownership {
                    following: None,
                    ..before
                });
                match batch {
                    Ok(batch) => self.apply(index, &batch, |_, _| ()),
                    Err(_) => self.skip(index),
                }
                self.draw_ids_from(next_replica_id);
                let replayed = *self.shard().ownership();
                self.shard_mut().set_ownership(Ownership {
                    following: before.following,
                    ..replayed
                });
            }
            (Split::Activate(attempt), Some((followed, slots))) if attempt == followed => {
                let log_index = self.log_index();
                let born = log_index.max(self.shard().applied_index() + 1);
                self.shard_mut().begin(born, 0);
                self.set_index_offset(born - log_index);
                self.shard_mut().forget_proposals();
                self.shard_mut().set_ownership(Ownership {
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
