//! One step of a deletion by prefix.
//!
//! A step ends after a number of entries or of bytes, in hash order. Neither depends on how a replica has laid out its index, so all
//! delete the same keys. A step moves no more entries out of sparse pages than one write does, and leaves the rest to
//! [`Shard::repack`].

use super::{Change, ChangeKind, Prior, Shard};
use crate::atomic::{Answer, DeletePrefix};
use crate::mutants::{Mutant, active};
use crate::version::Version;

/// Bytes of matching entries after which a step ends: removing an entry hashes its value.
const STEP_BYTES: u64 = 1 << 20;

impl Shard {
    /// Applies a step, and calls `tell` with each removal. `None`: it is a flush that has to wait.
    pub(crate) fn delete_prefix(
        &mut self,
        step: &DeletePrefix<'_>,
        mut tell: impl FnMut(Change<'_>),
    ) -> Option<Answer> {
        if step.is_flush() && !active(Mutant::FlushInSteps) {
            return self.flush(tell);
        }
        let (mut matches, next) = self.find_prefixed(step);
        let count = matches.len() as u32;
        if step.dry_run {
            return Some(Answer::deleted(Version::ABSENT, count, next));
        }
        matches.sort_unstable();
        self.store.maintain();
        // Only colliding hashes take a step past its limit. Their removals share its last position.
        let (last, mut version) = (self.position + u32::from(step.limit) - 1, Version::ABSENT);
        for (hash, written) in matches {
            let position = self.position.min(last);
            self.position = position + 1;
            version = Version::new(self.index, position as u16);
            let entry = self.store.find_version(hash, written);
            let entry = entry.expect("invariant: it was found just now");
            tell(Change {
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

    /// The hashes and versions of a step's live entries, and the cursor of the next step.
    fn find_prefixed(&self, step: &DeletePrefix<'_>) -> (Vec<(u64, Version)>, Option<u64>) {
        let mut matches = Vec::new();
        let (mut at, mut examined, mut bytes, mut last) = (step.cursor, 0, 0, None);
        let is_confined = step.is_confined && !active(Mutant::WalkUnconfined);
        let databases = if is_confined {
            1 << self.store.database
        } else {
            u16::MAX
        };
        loop {
            let (group, end) = self.store.group_from(databases, at);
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
            let Some(next) = end.checked_add(1) else {
                return (matches, None);
            };
            at = next;
        }
    }
}
