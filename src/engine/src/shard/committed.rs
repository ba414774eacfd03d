//! Finds the committed value of a string that uncommitted log entries have changed, so that a read need not wait for
//! their commit.
//!
//! A leader executes a log entry before it is committed, and saves what it replaces in an [undo log](super::undo). The
//! oldest record of a key in those logs therefore has the key's committed value, version and lifetime.
//!
//! # Invariants
//! - The answer is what the key would hold if all uncommitted log entries were rolled back.
//! - If the logs cannot give that cheaply, there is no answer, and the read waits. That applies to collections, to
//!   changes of a log entry that is still being executed, and to all keys while a flush, a move between shards or the
//!   end of a long unit is uncommitted.
//! - Writes pay nothing for this. A log is indexed when a read first searches it.

#[cfg(test)]
mod tests;

use generation_mutants::mutants::{Mutant, active};

use super::closed_undo::Name;
use super::undo::{Old, Stamp};
use super::uses::{Executors, Purpose};
use super::{EntryRef, Obstacle, Shard};
use crate::arena::Ref;
use crate::collection::pages::Text;
use crate::entry::Form;

/// The committed state of a key.
#[derive(Debug, Clone, Copy)]
pub(super) enum Committed<'a> {
    Absent,
    String(Text<'a>, Stamp),
}

impl Shard {
    /// Returns the reason why [`Shard::get_batch`] and [`Shard::read_txn`] cannot read a key yet, if there is one.
    /// Unlike other reads, they can return the committed value of a string that has an uncommitted change.
    pub fn lookup_obstacle(&self, database: u8, key: &[u8]) -> Option<Obstacle> {
        self.obstacle(database, key).filter(|obstacle| {
            let hash = self.hash_in(database, key);
            *obstacle == Obstacle::Locked || self.committed(Name { database, hash, key }).is_none()
        })
    }

    /// Returns the committed state of a key, if it may differ from the store's entry `found` and the undo logs have it.
    #[inline]
    pub(super) fn committed_if_changed(&self, name: Name<'_>, found: Option<Ref>) -> Option<Committed<'_>> {
        let is_changed = self.ahead.is_recording() && self.may_have_changed(name.hash, found);
        (is_changed && !active(Mutant::EarlyReply)).then(|| self.committed(name))?
    }

    /// Passes the committed state of a key to `each`, and counts the lookup. Returns `false`, and does neither, unless
    /// [that state was found](Self::committed_if_changed).
    #[inline(never)]
    pub(super) fn get_committed(
        &mut self,
        name: Name<'_>,
        found: Option<Ref>,
        each: impl FnOnce(Option<EntryRef<'_>>) -> Purpose,
    ) -> bool {
        let entry = match self.committed_if_changed(name, found) {
            None => return false,
            Some(Committed::Absent) => None,
            Some(Committed::String(value, stamp)) => Some(EntryRef {
                value,
                is_collection: false,
                version: stamp.version,
                expires_at_ms: stamp.lifetime.expires_at_ms,
            }),
        };
        let is_hit = entry.is_some();
        let purpose = each(entry);
        if purpose != Purpose::Discarded {
            self.count_lookup(name.database, is_hit);
        }
        if purpose == Purpose::Use {
            self.count_committed_read(name.hash, is_hit, found, Executors::One);
        }
        true
    }

    /// Counts a read that may have been answered from the undo logs. A hit counts as a use of the store's entry
    /// `found`, even if that has replaced the entry that was read.
    pub(super) fn count_committed_read(&mut self, hash: u64, is_hit: bool, found: Option<Ref>, executors: Executors) {
        if !is_hit || found.is_some() {
            self.count_read(hash, found.filter(|_| is_hit), executors);
        }
    }

    /// Returns the committed state of a key, if it is absent or a string and the undo logs suffice to determine it.
    #[inline(never)]
    fn committed(&self, name: Name<'_>) -> Option<Committed<'_>> {
        let logs = self.ahead.searchable_logs()?;
        let skipped = if active(Mutant::NewestUndoRead) {
            logs.len().saturating_sub(1)
        } else {
            0
        };
        // A record of a changed lifetime has no value, so the value comes from a later record or from the store.
        let mut oldest = None;
        for record in logs.iter().skip(skipped).flat_map(|log| log.records_of(self, name)) {
            let stamp = *oldest.get_or_insert(record.stamp);
            match record.old {
                Old::Retimed => {}
                Old::Absent => return Some(Committed::Absent),
                Old::Whole(Form::String, _) => return self.unless_expired(Text::Flat(record.bytes), stamp),
                Old::Paged { pages, .. } => return self.unless_expired(pages.text(), stamp),
                Old::Whole(..) | Old::Spliced { .. } | Old::Flushed | Old::Catalog | Old::Moves => return None,
            }
        }
        if self.ahead.undo.len() > 0 {
            return None;
        }
        let Some(entry) = self.store.find_in(name.database, name.hash, name.key) else {
            return Some(Committed::Absent);
        };
        let view = self.store.view(entry);
        let stamp = oldest.unwrap_or_else(|| Stamp::of(&view));
        (!view.is_collection && stamp.version.index() <= self.applied_index())
            .then(|| self.unless_expired(view.value, stamp))?
    }

    /// Returns a committed string, or its absence if it has expired by committed shard time. Returns `None` if only the
    /// time of an uncommitted log entry makes it expire.
    fn unless_expired<'a>(&self, value: Text<'a>, stamp: Stamp) -> Option<Committed<'a>> {
        let has_expired = |time_ms| (1..=time_ms).contains(&stamp.lifetime.expires_at_ms);
        if has_expired(self.committed_time_ms()) {
            return Some(Committed::Absent);
        }
        (!has_expired(self.time_ms)).then_some(Committed::String(value, stamp))
    }
}
