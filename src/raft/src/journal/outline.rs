//! A log without its commands: the id and the kind of every entry, also of those that are only on the disk.
//!
//! openraft reads entries by number, whatever their size: 64 at a time at a start, and all that are committed at once.
//! So it is given [elided](crate::types::Commands::ELIDED) entries, and the state machine reads the commands when it
//! applies them.
//!
//! An outline grows with changes of leader and of membership, not with writes.

use std::collections::VecDeque;

use crate::types::{Commands, Entry, LogId, Payload};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Outline {
    /// The entries without commands, and the first of each leader, in order. Those between them are commands of the
    /// leader before.
    landmarks: VecDeque<Entry>,
}

impl Outline {
    /// Adds an entry at the end.
    #[inline]
    pub(super) fn push(&mut self, entry: &Entry) {
        let is_of_leader = |last: &Entry| last.log_id.leader_id == entry.log_id.leader_id;
        match entry.payload {
            Payload::Normal(_) if self.landmarks.back().is_some_and(is_of_leader) => {}
            Payload::Normal(_) => self.landmarks.push_back(elided(entry.log_id)),
            Payload::Blank | Payload::Membership(_) => self.landmarks.push_back(entry.clone()),
        }
    }

    /// Removes the entries from `end` on.
    pub(super) fn truncate(&mut self, end: u64) {
        let count = self.landmarks.partition_point(|entry| entry.log_id.index < end);
        self.landmarks.truncate(count);
    }

    /// Forgets what only the entries before `first` need.
    pub(super) fn purge(&mut self, first: u64) {
        let count = self.landmarks.partition_point(|entry| entry.log_id.index <= first);
        self.landmarks.drain(..count.saturating_sub(1));
    }

    /// The entry at an index that the log has.
    pub(super) fn entry(&self, index: u64) -> Option<Entry> {
        let count = self.landmarks.partition_point(|entry| entry.log_id.index <= index);
        let landmark = self.landmarks.get(count.checked_sub(1)?)?;
        Some(if landmark.log_id.index == index {
            landmark.clone()
        } else {
            elided(LogId::new(landmark.log_id.leader_id, index))
        })
    }
}

fn elided(log_id: LogId) -> Entry {
    let payload = Payload::Normal(Commands::ELIDED);
    Entry { log_id, payload }
}
