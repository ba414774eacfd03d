//! A leader's shard is *ahead* while it holds the changes of log entries that are not committed. This module says what may be read
//! meanwhile, and takes an entry back. [`super::committed`] reads the strings that they have replaced. [`crate::machine`] keeps the entries in order.

use std::collections::VecDeque;

use super::Shard;
use super::closed_undo::ClosedUndo;
use super::long_units::Long;
use super::undo::Undo;
use crate::arena::Ref;
use crate::mutants::{Mutant, active};
use crate::snapshot::Tolerated;

/// Words of the filter of removed keys.
const FILTER_WORDS: usize = 64;

/// Why something cannot be read at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// It may show a change that is not committed.
    Uncommitted,
    /// A long unit has written to its slot and has not ended, or it is on its way to another shard.
    Locked,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Ahead {
    /// The index and the shard time of the last committed entry, while later ones have been executed.
    committed: Option<(u64, u64)>,
    /// The changes of the open entry. They are recorded only while the shard is ahead.
    pub(super) undo: Undo,
    /// The changes of the closed entries, the oldest first.
    closed: VecDeque<ClosedUndo>,
    /// The last entry that has changed keys without a record of each: by a flush, or by a step of a move between shards.
    unrecorded_until: u64,
    /// A bit for the hashes of the keys that uncommitted entries may have removed: lately, and before that.
    removed: [u64; FILTER_WORDS],
    has_removed: bool,
    removed_before: [u64; FILTER_WORDS],
    /// The last entry with bits in `removed_before`, if it has any.
    removed_before_until: Option<u64>,
    /// The last entry that has ended a long unit, whose earlier parts count only with it.
    pub(super) long_ended: u64,
}

impl Default for Ahead {
    fn default() -> Self {
        Self {
            committed: None,
            undo: Undo::default(),
            closed: VecDeque::new(),
            unrecorded_until: 0,
            removed: [0; _],
            has_removed: false,
            removed_before: [0; _],
            removed_before_until: None,
            long_ended: 0,
        }
    }
}

impl Ahead {
    #[inline]
    pub(super) const fn is_recording(&self) -> bool {
        self.committed.is_some()
    }

    pub(super) fn committed_index(&self) -> Option<u64> {
        self.committed.map(|(index, _)| index)
    }

    #[inline]
    pub(super) const fn note_removal(&mut self, hash: u64) {
        let (word, bit) = filter_place(hash);
        self.removed[word] |= bit;
        self.has_removed = true;
    }

    /// The undo logs of the closed entries, if they say what each key that those have changed held in the committed state.
    pub(super) fn searchable_logs(&self) -> Option<&VecDeque<ClosedUndo>> {
        (self.unrecorded_until.max(self.long_ended) <= self.committed_index()?).then_some(&self.closed)
    }

    /// Notes that the entry at `index` locks or unlocks a key that moves between shards.
    pub(super) const fn note_move(&mut self, index: u64) {
        self.unrecorded_until = index;
    }

    /// Notes that the entry at `index` may have removed any key.
    pub(super) fn note_flush(&mut self, index: u64) {
        self.unrecorded_until = index;
        if !active(Mutant::FlushSeenEarly) {
            (self.removed, self.has_removed) = ([u64::MAX; _], true);
        }
    }

    /// Forgets the removals of committed entries, because a shard under load may never be level with its log.
    fn age_removals(&mut self, committed: u64, executed: u64) {
        if self.removed_before_until.take_if(|until| *until <= committed).is_some() {
            self.removed_before = [0; _];
        }
        if self.removed_before_until.is_none() && std::mem::take(&mut self.has_removed) {
            self.removed_before = std::mem::replace(&mut self.removed, [0; _]);
            self.removed_before_until = Some(executed);
        }
    }
}

const fn filter_place(hash: u64) -> (usize, u64) {
    ((hash >> 6) as usize % FILTER_WORDS, 1 << (hash % 64))
}

/// What a shard was before a log entry, apart from its entries.
#[derive(Debug)]
pub(crate) struct Before {
    index: u64,
    time_ms: u64,
    tolerated: Tolerated,
    long: Option<Long>,
}

impl Before {
    /// Whether no long unit was open, or else the index of its first part.
    pub(crate) fn long_since(&self) -> Option<u64> {
        self.long.as_ref().map(Long::first_index)
    }

    /// The databases of the long unit that was open, if one was.
    pub(crate) fn long_databases(&self) -> Option<u16> {
        self.long.as_ref().map(|long| long.scope.databases)
    }
}

impl Shard {
    /// Whether everything may be read: no change is uncommitted, no long unit is open, and no key departs.
    #[inline]
    pub const fn is_settled(&self) -> bool {
        self.ahead.committed.is_none() && self.long.is_none() && !self.has_departure()
    }

    /// The shard time of the last committed entry.
    pub fn committed_time_ms(&self) -> u64 {
        self.ahead.committed.map_or(self.time_ms, |(_, time_ms)| time_ms)
    }

    /// What keeps a key from being read, if anything does.
    pub fn obstacle(&self, database: u8, key: &[u8]) -> Option<Obstacle> {
        if self.is_in_long_unit(database, key) || self.is_departing(database, key) {
            return Some(Obstacle::Locked);
        }
        let index = self.ahead.committed_index()?;
        let hash = self.hash_in(database, key);
        let is_changed = self.may_have_changed(hash, self.store.find_in(database, hash, key));
        (is_changed || self.ahead.long_ended > index).then_some(Obstacle::Uncommitted)
    }

    /// Whether an uncommitted entry may have changed the key with this hash, for which the store has the entry `found`.
    #[inline]
    pub(super) fn may_have_changed(&self, hash: u64, found: Option<Ref>) -> bool {
        let Some((index, time_ms)) = self.ahead.committed else {
            return false;
        };
        if let Some(entry) = found {
            let view = self.store.view(entry);
            view.version.index() > index || (view.expires_at_ms > time_ms && view.expires_at_ms <= self.time_ms)
        } else {
            let (word, bit) = filter_place(hash);
            (self.ahead.removed[word] | self.ahead.removed_before[word]) & bit != 0 && !active(Mutant::DirtyMiss)
        }
    }

    /// The databases of the open long unit, a bit for each, if there is one.
    pub(crate) fn long_databases(&self) -> Option<u16> {
        self.long.as_ref().map(|long| long.scope.databases)
    }

    /// What keeps the keys of some databases, a bit for each, from being listed. Without any, what keeps keys from
    /// being [counted](Shard::settled_count).
    pub fn listing_obstacle(&self, databases: u16) -> Option<Obstacle> {
        if self
            .long
            .as_ref()
            .is_some_and(|long| self.covers(long.scope, databases))
            || self.has_departure_in(databases)
        {
            return Some(Obstacle::Locked);
        }
        self.ahead.committed.map(|_| Obstacle::Uncommitted)
    }

    /// Begins the next log entry before it is committed.
    pub(crate) fn begin_ahead(&mut self, time_ms: u64, undo: Undo) -> Before {
        let before = Before {
            index: self.index,
            time_ms: self.time_ms,
            tolerated: self.tolerated,
            long: self.long.clone(),
        };
        self.ahead.committed.get_or_insert((self.index, self.time_ms));
        self.ahead.undo = undo;
        self.begin(self.index + 1, time_ms);
        before
    }

    /// The changes of the entry that was begun last.
    pub(crate) fn take_undo(&mut self) -> Undo {
        std::mem::take(&mut self.ahead.undo)
    }

    /// Ends the entry that was begun last. Returns about the memory that is kept to take it back, in bytes.
    pub(crate) fn close_ahead(&mut self) -> u64 {
        let undo = self.take_undo();
        let len_bytes = undo.len_bytes();
        self.ahead.closed.push_back(ClosedUndo::new(undo));
        len_bytes
    }

    /// Forgets how to take back the oldest closed entry. `next` is what the shard was before the one after it, if there is one.
    /// Returns the entry's emptied undo log, for reuse.
    pub(crate) fn commit_ahead(&mut self, before: Before, next: Option<&Before>) -> Undo {
        let oldest = self.ahead.closed.pop_front();
        let mut undo = oldest.expect("invariant: a closed entry has an undo log").into_undo();
        undo.clear(self.store.scrap());
        before
            .long
            .into_iter()
            .for_each(|long| long.discard(self.store.scrap()));
        match next {
            Some(next) => {
                self.ahead.committed = Some((next.index, next.time_ms));
                self.ahead.age_removals(next.index, self.index);
            }
            None => self.level(),
        }
        undo
    }

    /// Takes back the newest entry, which must be closed. Returns its emptied undo log, for reuse.
    pub(crate) fn take_back(&mut self, before: Before) -> Undo {
        let newest = self.ahead.closed.pop_back();
        let mut undo = newest.expect("invariant: a closed entry has an undo log").into_undo();
        self.roll_back(&mut undo, 0);
        (self.index, self.time_ms, self.tolerated) = (before.index, before.time_ms, before.tolerated);
        self.position = u32::from(u16::MAX) + 1;
        self.set_long(before.long);
        if self.ahead.committed_index() == Some(self.index) {
            self.level();
        }
        undo
    }

    fn level(&mut self) {
        (self.ahead.committed, self.ahead.long_ended, self.ahead.unrecorded_until) = (None, 0, 0);
        if std::mem::take(&mut self.ahead.has_removed) {
            self.ahead.removed = [0; _];
        }
        if self.ahead.removed_before_until.take().is_some() {
            self.ahead.removed_before = [0; _];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Machine;
    use crate::session::SessionLimits;
    use crate::{Command, Condition, ShardConfig};

    #[test]
    fn a_removal_is_an_obstacle_until_it_is_committed_and_not_for_long_after_that() {
        let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
        let condition = Condition::None;
        for number in 0..40_u8 {
            let key = &[number][..];
            let put = Command::Put {
                key,
                value: b"v",
                expires_at_ms: 0,
                condition,
            };
            machine.open_entry(1);
            machine.apply_operations(
                &[put.into(), Command::Delete { key, condition }.into()],
                |_, _| (),
                None,
            );
            machine.close_entry();
            if number >= 3 {
                machine.commit_entry();
            }
            for earlier in 0..=number {
                let obstacle = machine.shard().obstacle(0, &[earlier]);
                match number - earlier {
                    0..3 => assert_eq!(obstacle, Some(Obstacle::Uncommitted)),
                    3..8 => {}
                    _ => assert_eq!(obstacle, None, "{earlier} at {number}"),
                }
            }
        }
    }
}
