//! Applies one step of a deletion by prefix.
//!
//! The deletion goes in hash order, and a step ends after a number of entries or bytes. Neither depends on the layout
//! of a replica's index, so all replicas delete the same keys. A step compacts no more memory than a single write does,
//! and leaves the rest to [`Shard::repack`].
//!
//! The index of an ordered database finds the keys faster, but a replica may not have completed it. So the leader
//! [finds them](Shard::find_deleted), and logs their hashes with the step.

use generation_mutants::mutants::{Mutant, active};

use super::{Change, ChangeKind, Cursor, EntryRef, Prior, Shard};
use crate::atomic::{Answer, DeletePrefix, Found};
use crate::version::Version;

/// Total cost of matching entries after which a step ends. Removing an entry hashes its value, so the work grows with
/// its size.
const STEP_BYTES: u64 = 1 << 20;

/// Number of entries that the leader examines to find the keys of one step.
const SEARCH_WORK: usize = 16 << 10;

impl Shard {
    /// Returns `step` with the next keys of the selected database that have its prefix, up to its limit. It must be the
    /// next operation that is applied, and must not be a flush. `hashes` is an empty buffer.
    pub fn find_deleted<'a>(&self, step: &DeletePrefix<'a>, hashes: &'a mut Vec<[u8; 8]>) -> DeletePrefix<'a> {
        let note = |key: &[u8], _: EntryRef<'_>| hashes.push(self.hash(key).to_le_bytes());
        let limit = step.limit.into();
        let next = self.scan(step.cursor.into(), step.prefix, limit, usize::MAX, SEARCH_WORK, note);
        hashes.dedup();
        let next = next.map_or(0, Cursor::get);
        DeletePrefix {
            found: Some(Found { hashes, next }),
            ..*step
        }
    }

    /// Applies one step, and calls `notify` with each removal. Returns `None` if the step is a flush that must wait for a
    /// long unit.
    pub(crate) fn delete_prefix(
        &mut self,
        step: &DeletePrefix<'_>,
        mut notify: impl FnMut(Change<'_>),
    ) -> Option<Answer> {
        if step.is_flush() && !active(Mutant::FlushInSteps) {
            return self.flush(notify);
        }
        let (mut matches, next) = self.find_prefixed(step);
        let count = matches.len() as u32;
        if step.dry_run {
            return Some(Answer::deleted(Version::ABSENT, count, next));
        }
        matches.sort_unstable();
        self.store.maintain();
        // A step exceeds its limit only if hashes collide. The extra removals then share its last position.
        let last = self.position + u32::from(step.limit) - 1;
        let mut version = Version::ABSENT;
        for (hash, written) in matches {
            let position = self.position.min(last);
            self.position = position + 1;
            version = Version::new(self.index, position as u16);
            let entry = self.store.find_version(hash, written);
            let entry = entry.expect("invariant: it was found just now");
            notify(Change {
                kind: ChangeKind::Delete,
                database: self.store.database,
                key: self.store.key(entry),
                value: crate::Text::EMPTY,
                version,
                expires_at_ms: 0,
                continues: false,
                prior: Prior::Present,
            });
            self.remove_entry(hash, entry);
        }
        Some(Answer::deleted(version, count, next))
    }

    /// Returns the hash and version of each live entry that a step deletes, and the cursor of the next step.
    fn find_prefixed(&self, step: &DeletePrefix<'_>) -> (Vec<(u64, Version)>, Option<u64>) {
        let mut matches = Vec::new();
        let mut at = step.cursor;
        let mut examined = 0;
        let mut bytes = 0;
        let mut last = None;
        let is_confined = step.is_confined && !active(Mutant::WalkUnconfined);
        let databases = if is_confined {
            1 << self.store.database
        } else {
            u16::MAX
        };
        loop {
            let (group, end) = match step.found {
                Some(found) => {
                    let group = found.hashes().flat_map(|hash| self.store.with_hash(hash));
                    (group.collect(), found.next.wrapping_sub(1))
                }
                None => self.store.group_from(databases, at),
            };
            for (hash, entry) in group {
                // A cursor cannot point between entries of equal hash.
                if (examined >= usize::from(step.limit) || bytes >= STEP_BYTES) && last != Some(hash) {
                    return (matches, Some(hash));
                }
                (examined, last) = (examined + 1, Some(hash));
                let is_here = self.store.database_of(entry) == self.store.database;
                let key = self.store.key(entry);
                if is_here
                    && key.starts_with(step.prefix)
                    && !self.is_leftover(self.store.database, key)
                    && !self.has_expired(entry)
                {
                    bytes += self.store.cost(entry);
                    matches.push((hash, self.store.view(entry).version));
                }
            }
            match end.checked_add(1) {
                Some(next) if step.found.is_none() => at = next,
                next => return (matches, next),
            }
        }
    }
}
