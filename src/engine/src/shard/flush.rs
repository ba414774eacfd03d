//! Empties a database in one step, whatever its size. The store [frees the memory later](crate::store::Store::flush).
//!
//! A flush of at most [`MAX_NOTIFIED_KEYS`] keys is reported as one change for each key, and a larger one as a single change.
//! The positions that it takes in the log entry and the count in its answer do not depend on whether anyone listens.

#[cfg(test)]
mod tests;

use generation_mutants::mutants::{Mutant, active};

use super::undo::{Old, Stamp};
use super::{Change, ChangeKind, Prior, Shard};
use crate::arena::Ref;
use crate::atomic::{Answer, MAX_NOTIFIED_BY_FLUSH as MAX_NOTIFIED_KEYS};
use crate::version::Version;

impl Shard {
    /// Flushes the selected database, and calls `notify` with the changes. Returns `None`, and does nothing, if an open
    /// long unit covers the database, because its abort would bring keys back.
    pub(super) fn flush(&mut self, mut notify: impl FnMut(Change<'_>)) -> Option<Answer> {
        let database = self.store.database;
        let keys = self.key_counts()[usize::from(database)].keys;
        if self
            .long
            .as_ref()
            .is_some_and(|long| self.covers(long.scope, 1 << database))
        {
            return None;
        }
        if keys == 0 {
            return Some(Answer::deleted(Version::ABSENT, 0, None));
        }
        let first = Version::new(self.index, self.position as u16);
        let mut change = Change {
            kind: ChangeKind::Flush,
            database,
            key: &[],
            value: crate::Text::EMPTY,
            version: first,
            expires_at_ms: 0,
            continues: false,
            prior: Prior::Present,
        };
        let mut count = 0;
        if keys <= MAX_NOTIFIED_KEYS.into() {
            let removed = self.owned_entries();
            for (place, &(_, version, entry)) in removed.iter().enumerate() {
                debug_assert!(version < first, "an entry is newer than its flush");
                let is_expired = self.has_expired(entry);
                count += u32::from(!is_expired);
                change.kind = if is_expired {
                    ChangeKind::Expire
                } else {
                    ChangeKind::Delete
                };
                change.version = Version::from(first.get() + place as u64);
                (change.key, change.continues) = (self.store.key(entry), place + 1 < removed.len());
                notify(change);
            }
        } else {
            count = u32::try_from(keys).unwrap_or(u32::MAX);
            if !active(Mutant::FlushUntold) {
                notify(change);
            }
        }
        let last = change.version;
        self.position += 1 + (last.get() - first.get()) as u32;
        let digest = self.digests.take(database);
        if self.ahead.is_recording() {
            let record = self.ahead.undo.push((database, &[]), Old::Flushed, Stamp::default());
            record.extend(digest.to_le_bytes());
            self.ahead.note_flush(self.index);
        }
        self.store.flush(first);
        self.wake_all_blocked();
        Some(Answer::deleted(last, count, None))
    }

    /// Undoes the last flush. `record` comes from its undo record, and is the sum of the flushed entries' digests.
    pub(super) fn unflush(&mut self, database: u8, record: &[u8]) {
        let digest = record.try_into().expect("invariant: the record holds a digest");
        self.digests.add(database, u128::from_le_bytes(digest));
        self.store.unflush();
    }

    /// Does about `most` units of freeing flushed entries and their pages. Returns the number of units done.
    pub(super) fn free_flushed(&mut self, most: usize) -> usize {
        let mut freed = 0;
        while freed < most
            && self.store.has_flushed()
            && let step @ 1.. = self.store.free_flushed(self.applied_index(), most - freed)
        {
            freed += step;
        }
        freed
    }

    /// Returns the selected database's entries with their hashes and versions, sorted so that all replicas have the
    /// same order. Entries that a split has given away are omitted.
    fn owned_entries(&self) -> Vec<(u64, Version, Ref)> {
        let database = self.store.database;
        let mut found = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let (group, last) = self.store.group_from(1 << database, from);
            let owned = group
                .into_iter()
                .filter(|(_, entry)| !self.is_leftover(database, self.store.key(*entry)));
            found.extend(owned.map(|(hash, entry)| (hash, self.store.version(entry), entry)));
            next = last.checked_add(1);
        }
        found.sort_unstable();
        found
    }
}
