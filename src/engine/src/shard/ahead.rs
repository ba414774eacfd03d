//! Tracks the changes that a leader has executed but that are not committed yet. While there are any, the shard is
//! *ahead* of its log.
//!
//! A log entry is *open* while the leader executes it, and *closed* from then until it is committed or rolled back.
//! Each has an undo log. This module keeps those logs, rolls log entries back, and decides which keys may be read
//! meanwhile.
//!
//! A present key has an uncommitted change if its version is above the committed index. An absent key has no version,
//! so a small Bloom filter records the hashes of removed keys. A false positive can only delay a read.
//!
//! [`super::committed`] reads replaced strings from the undo logs. [`crate::machine`] keeps the log entries in order.

use std::collections::VecDeque;

use generation_mutants::mutants::{Mutant, active};

use super::Shard;
use super::closed_undo::ClosedUndo;
use super::long_units::Long;
use super::undo::Undo;
use crate::arena::Ref;
use crate::snapshot::Tolerated;

/// Size of a filter of removed keys, in words of 64 bits.
const FILTER_WORDS: usize = 64;

/// The reason why a read has to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The read might see a change that is not committed.
    Uncommitted,
    /// An unfinished long unit has locked the key's slot, or the key is being moved to another shard.
    Locked,
}

/// The undo logs of a shard's uncommitted log entries, and a summary of what they have changed.
#[derive(Debug)]
pub(super) struct Ahead {
    /// Index and shard time of the last committed log entry. `None` while the shard is not ahead.
    committed: Option<(u64, u64)>,
    /// Undo log of the open log entry. Changes are recorded only while the shard is ahead.
    pub(super) undo: Undo,
    /// Undo logs of the closed log entries, oldest first.
    closed: VecDeque<ClosedUndo>,
    /// Index of the last log entry that changed keys without an undo record for each, by a flush or a step of a move
    /// between shards.
    unrecorded_until: u64,
    /// Filter of the keys that the most recent log entries have removed. Each key hash sets one bit.
    removed: [u64; FILTER_WORDS],
    /// Whether any bit of `removed` is set.
    has_removed: bool,
    /// The previous contents of `removed`. Bits cannot be cleared one by one, so this filter is cleared as a whole once
    /// all its removals are committed.
    removed_before: [u64; FILTER_WORDS],
    /// Index of the last log entry that `removed_before` covers, or `None` if that filter is empty.
    removed_before_until: Option<u64>,
    /// Index of the last log entry that ended a long unit. The unit's earlier parts may be read only once that entry is
    /// committed.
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
    /// Returns whether the shard is ahead, so that changes must be recorded in the undo log.
    #[inline]
    pub(super) const fn is_recording(&self) -> bool {
        self.committed.is_some()
    }

    pub(super) fn committed_index(&self) -> Option<u64> {
        self.committed.map(|(index, _)| index)
    }

    /// Adds a key hash to the filter of removed keys.
    #[inline]
    pub(super) const fn note_removal(&mut self, hash: u64) {
        let (word, bit) = filter_place(hash);
        self.removed[word] |= bit;
        self.has_removed = true;
    }

    /// Returns the undo logs of the closed log entries, if they have the committed state of every key that those
    /// entries changed. Returns `None` if they do not, or if the shard is not ahead.
    pub(super) fn searchable_logs(&self) -> Option<&VecDeque<ClosedUndo>> {
        (self.unrecorded_until.max(self.long_ended) <= self.committed_index()?).then_some(&self.closed)
    }

    /// Records that log entry `index` locks or unlocks a key that moves between shards.
    pub(super) const fn note_move(&mut self, index: u64) {
        self.unrecorded_until = index;
    }

    /// Records that log entry `index` may have removed any key.
    pub(super) fn note_flush(&mut self, index: u64) {
        self.unrecorded_until = index;
        if !active(Mutant::FlushSeenEarly) {
            (self.removed, self.has_removed) = ([u64::MAX; _], true);
        }
    }

    /// Clears the older filter once its removals are committed, and then rotates the newer one into its place. A busy
    /// shard may always be ahead, so a single filter would fill up.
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

/// Returns the word and the bit that represent a key hash in a filter.
const fn filter_place(hash: u64) -> (usize, u64) {
    ((hash >> 6) as usize % FILTER_WORDS, 1 << (hash % 64))
}

/// The shard's state before a log entry, apart from its entries. A rollback restores it.
#[derive(Debug)]
pub(crate) struct Before {
    index: u64,
    time_ms: u64,
    tolerated: Tolerated,
    long: Option<Long>,
}

impl Before {
    /// Returns the log index of the first part of the long unit that was open, if one was.
    pub(crate) fn long_since(&self) -> Option<u64> {
        self.long.as_ref().map(Long::first_index)
    }

    /// Returns the mask of the databases of the long unit that was open, if one was.
    pub(crate) fn long_databases(&self) -> Option<u16> {
        self.long.as_ref().map(|long| long.scope.databases)
    }
}

impl Shard {
    /// Returns whether every key may be read: no change is uncommitted, no long unit is open, and no key is being moved
    /// to another shard.
    #[inline]
    pub const fn is_settled(&self) -> bool {
        self.ahead.committed.is_none() && self.long.is_none() && !self.has_departure()
    }

    /// Returns the shard time of the last committed log entry.
    pub fn committed_time_ms(&self) -> u64 {
        self.ahead.committed.map_or(self.time_ms, |(_, time_ms)| time_ms)
    }

    /// Returns the reason why a read of a key has to wait, if there is one.
    pub fn obstacle(&self, database: u8, key: &[u8]) -> Option<Obstacle> {
        if self.is_in_long_unit(database, key) || self.is_departing(database, key) {
            return Some(Obstacle::Locked);
        }
        let index = self.ahead.committed_index()?;
        let hash = self.hash_in(database, key);
        let is_changed = self.may_have_changed(hash, self.store.find_in(database, hash, key));
        (is_changed || self.ahead.long_ended > index).then_some(Obstacle::Uncommitted)
    }

    /// Returns whether an uncommitted log entry may have changed a key, or have advanced shard time past its expiry.
    /// `found` is the key's entry in the store.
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

    /// Returns the mask of the databases of the open long unit, if there is one.
    pub(crate) fn long_databases(&self) -> Option<u16> {
        self.long.as_ref().map(|long| long.scope.databases)
    }

    /// Returns the reason why a listing of the keys in a mask of `databases` has to wait, if there is one. With an
    /// empty mask, it returns the reason why [counting](Shard::settled_count) keys has to wait.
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

    /// Opens the next log entry before it is committed. `undo` is an empty log to record its changes in. Returns the
    /// state that a rollback needs.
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

    /// Takes the undo log of the open log entry, and leaves an empty one.
    pub(crate) fn take_undo(&mut self) -> Undo {
        std::mem::take(&mut self.ahead.undo)
    }

    /// Closes the open log entry. Returns the approximate size of its undo log, in bytes.
    pub(crate) fn close_ahead(&mut self) -> u64 {
        let undo = self.take_undo();
        let len_bytes = undo.len_bytes();
        self.ahead.closed.push_back(ClosedUndo::new(undo));
        len_bytes
    }

    /// Marks the oldest closed log entry as committed. `before` is the state saved for that entry, and `next` the state
    /// saved for the following one, if there is one. Returns the entry's emptied undo log, for reuse.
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

    /// Rolls back the newest log entry, which must be closed. Returns its emptied undo log, for reuse.
    pub(crate) fn take_back(&mut self, before: Before) -> Undo {
        let newest = self.ahead.closed.pop_back();
        let mut undo = newest.expect("invariant: a closed entry has an undo log").into_undo();
        self.roll_back(&mut undo, 0);
        (self.index, self.time_ms, self.tolerated) = (before.index, before.time_ms, before.tolerated);
        self.take_back_registrations();
        self.position = u32::from(u16::MAX) + 1;
        self.set_long(before.long);
        if self.ahead.committed_index() == Some(self.index) {
            self.level();
        }
        undo
    }

    /// Resets all tracking once no uncommitted log entry is left.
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
