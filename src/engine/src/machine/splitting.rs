//! Applies the operations of a split ([`crate::split`]), and refuses those that a split rules out.

use generation_mutants::mutants::{Mutant, active};

use super::{Machine, Reply};
use crate::atomic::Request;
use crate::batch::{self, Batch, Operation};
use crate::session::SessionTable;
use crate::slots::Slots;
use crate::split::{Attempt, Division, Ownership, Pruning, Split};
use crate::{Change, ChangeKind, Progress, Version};

#[cfg(test)]
mod tests;

/// The log index of a child's first state. Its versions follow the parent's by an offset.
pub const CHILD_INDEX: u64 = 1 << 10;

/// The division that a log entry consists of, if it does.
#[inline]
#[must_use]
pub fn division_in(entry: &[u8]) -> Option<Division<'_>> {
    if !batch::begins_with_division(entry) {
        return None;
    }
    match Batch::parse(entry).ok()?.as_slice() {
        [Operation::Split(Split::Divide(division))] => Some(*division),
        _ => None,
    }
}

impl Machine {
    /// Whether a division would take effect as the next log entry. The machine must not be ahead of its log.
    #[must_use]
    pub fn accepts(&self, division: &Division<'_>) -> bool {
        self.may_split(division.attempt)
    }

    /// Does a bounded part of the work of a division that it [accepts](Self::accepts). That must be the next log entry. It abandons the
    /// snapshot in progress, as the division does.
    pub fn advance_division(&mut self, division: &Division<'_>) -> Progress {
        self.shard.complete_child(division.given)
    }

    /// Takes the first state of the child that the last division has made. It is at [`CHILD_INDEX`].
    pub const fn take_child(&mut self) -> Option<Box<Self>> {
        self.child.take()
    }

    /// Gives a state that a group restarts from the slots that the cluster's records name, whatever split it was in.
    pub fn adopt_slots(&mut self, slots: Slots) {
        self.shard.set_ownership(Ownership {
            slots: Some(slots),
            pruning: Pruning::At(0),
            ..Ownership::default()
        });
    }

    /// Makes it draw replica ids from this one on, as the first state of another group.
    pub const fn renumber(&mut self, next_replica_id: u64) {
        self.next_replica_id = next_replica_id;
        // The new group's log starts above the shard's index, unless the shard follows another's.
        if self.shard.ownership().following.is_none() {
            self.index_offset = 0;
        }
    }

    /// Whether an operation is about slots that the shard does not have, or may miss them unnoticed.
    #[inline]
    pub(super) fn is_foreign(&self, operation: &Operation<'_>) -> bool {
        if !self.shard.was_split() || active(Mutant::RangeUnchecked) {
            return false;
        }
        let owns = |database, key: Option<&[u8]>| key.is_none_or(|key| self.shard.owns(database, key));
        match operation {
            Operation::Command { command, database, .. } => !owns(*database, command.key()),
            Operation::Atomic(atomic) if matches!(atomic.request, Request::DeletePrefix(_)) => {
                matches!(self.shard.ownership().pruning, Pruning::Due | Pruning::Unpublished)
            }
            // The effects of a procedure hold only on the state that it has read, whose slots it was checked against.
            Operation::Atomic(atomic) => !owns(atomic.database, atomic.first_key()),
            _ => false,
        }
    }

    /// Applies an operation in a shard that does not follow. Its effect shows in the ownership.
    #[cold]
    pub(crate) fn apply_split(&mut self, split: Split<'_>, mut notify: impl FnMut(Change<'_>)) -> Reply {
        let mut next = *self.shard.ownership();
        match split {
            Split::Divide(division) if self.accepts(&division) => {
                self.child = Some(Box::new(self.divide(&division)));
                (next.slots, next.pruning) = (Some(division.kept), Pruning::Unpublished);
                (next.decided, next.committed) = (division.attempt, division.attempt);
            }
            Split::Cancel(attempt) => {
                next.decided = next.decided.max(attempt);
                self.lift_seal(&mut next, attempt);
            }
            Split::Prune => {
                let version = Version::new(self.shard.applied_index(), 0);
                self.shard.prune(|database, key| {
                    if active(Mutant::PruningTold) {
                        notify(Change {
                            kind: ChangeKind::Delete,
                            database,
                            key,
                            value: crate::Text::EMPTY,
                            version,
                            expires_at_ms: 0,
                            continues: false,
                            prior: crate::Prior::Present,
                        });
                    }
                });
                return Reply::Configured;
            }
            Split::Seal(_) | Split::Unseal(_) | Split::Commit(..) => return self.apply_as_parent(split),
            Split::Divide(_) | Split::Replay { .. } | Split::Activate(_) => return Reply::Splitting,
        }
        self.shard.set_ownership(next);
        Reply::Configured
    }

    /// Whether an attempt may begin with the next log entry.
    pub(crate) fn may_split(&self, attempt: Attempt) -> bool {
        let shard = &self.shard;
        let ownership = self.shard.ownership();
        ownership.is_settled() && attempt > ownership.decided && shard.long_since().is_none() && !shard.has_departure()
    }

    /// Returns the child, whose entries the shard no longer has.
    fn divide(&mut self, division: &Division<'_>) -> Self {
        let born = if active(Mutant::ChildIndexRestarts) {
            CHILD_INDEX
        } else {
            CHILD_INDEX.max(self.shard.applied_index() + 1)
        };
        let mut shard = self.shard.divide((division.kept, division.given), born);
        shard.set_ownership(Ownership {
            slots: Some(division.given),
            decided: division.attempt,
            committed: division.attempt,
            born,
            ..Ownership::default()
        });
        let sessions = if active(Mutant::ChildSessionsDropped) {
            SessionTable::new(self.sessions.limits())
        } else {
            self.sessions.duplicate()
        };
        Self::from_parts(shard, sessions, self.next_replica_id)
            .with_clock_offset(self.clock_offset_ms)
            .with_index_offset(born - CHILD_INDEX)
    }

    /// Makes a child draw replica ids from this one on.
    pub const fn draw_ids_from(&mut self, next_replica_id: u64) {
        self.next_replica_id = next_replica_id;
    }
}
