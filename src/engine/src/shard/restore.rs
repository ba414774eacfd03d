//! Builds a shard from a snapshot: [`Shard::restore`] begins, [`Restore::push`] adds the entries, and
//! [`Restore::finish`] verifies them against the snapshot's header. A [pre-copy](super::precopy) also removes entries, and
//! gets its real header only with the [cut](Restore::cut).

use generation_mutants::mutants::{Mutant, active};

use super::collections::FREED_PER_ENTRY;
use super::{GROUP, MAX_EXPIRY_MS, Shard, valid_key};
use crate::arena::Ref;
use crate::collection::pages::{FLAT_BYTES, Pages, StringLoader, Text};
use crate::collection::{Collection, LAST_KIND, STRING};
use crate::config::{DATABASES, ShardConfig};
use crate::digest;
use crate::entry::Form;
use crate::list::List;
use crate::snapshot::fragments::Fragments;
use crate::snapshot::{Part, SnapshotEntry, SnapshotHead};
use crate::store::{DroppedEntries, LEVELS, Levels};
use crate::version::Version;

/// A shard that is being filled from a snapshot.
#[derive(Debug)]
pub struct Restore {
    shard: Shard,
    /// The entries so far, in one list for each level of recency.
    levels: Levels,
    /// The snapshot's header, with the totals to verify.
    head: SnapshotHead,
    /// A collection of which more parts follow.
    partial: Option<Collection>,
    /// A long string of which more parts follow.
    string: StringLoader,
    /// The pieces so far of a single element that spans several parts.
    fragments: Fragments,
    /// For a pre-copy, the configuration that the shard ends with.
    precopy_config: Option<ShardConfig>,
}

/// A snapshot is inconsistent. The partly restored shard is unusable, so fetch the snapshot again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// An entry is invalid. For example, a length is impossible, its version is later than the snapshot, or a part of a
    /// collection is out of order.
    #[error("the snapshot contains an invalid entry")]
    Entry,
    /// The number, the total cost or the state hash of the entries differs from the header.
    #[error("the snapshot's entries do not match its header")]
    Mismatch,
}

impl Shard {
    /// Begins to restore a shard from a snapshot. `config` is the replicated configuration at the snapshot's log index.
    pub fn restore(config: ShardConfig, head: SnapshotHead) -> Restore {
        let mut shard = Self::new(config);
        shard.take_head(&head);
        shard.rules.each = head.rules;
        shard.follow_rules();
        if !head.has_databases {
            shard.store.reserve(head.records);
        }
        Restore {
            shard,
            levels: [[List::EMPTY; LEVELS]; _],
            head,
            partial: None,
            string: StringLoader::default(),
            fragments: Fragments::default(),
            precopy_config: None,
        }
    }

    /// Begins to restore a shard from a pre-copy, with the configuration and the header that it began with.
    pub fn restore_precopy(config: ShardConfig, outline: SnapshotHead) -> Restore {
        let mut restore = Self::restore(config, outline);
        // Any version is possible until the cut.
        restore.shard.index = Version::MAX_INDEX;
        restore.precopy_config = Some(config);
        restore
    }

    /// Takes all of a snapshot's header that does not affect where entries are kept.
    fn take_head(&mut self, head: &SnapshotHead) {
        self.index = head.index;
        self.store.removals.start_at(head.index);
        // A snapshot is taken between log entries, so no command may be applied before the next `begin`.
        self.position = u32::from(u16::MAX) + 1;
        self.time_ms = head.time_ms;
        self.tolerated = head.tolerated;
        self.catalog = head.catalog.clone();
        self.moves = head.moves.clone().into();
        self.registrations = head.registrations.clone();
        self.set_ownership(head.ownership);
    }
}

impl Restore {
    /// Takes the configuration and the header of the snapshot that a pre-copy has become.
    pub fn cut(&mut self, config: ShardConfig, head: SnapshotHead) {
        self.shard.take_head(&head);
        (self.precopy_config, self.head) = (Some(config), head);
    }

    /// Gives the restore up. Returns the entries so far, to be freed in steps, and their cost.
    pub fn abandon(mut self) -> (DroppedEntries, u64) {
        let used_bytes = self.shard.used_bytes();
        (self.shard.drop_entries(), used_bytes)
    }

    /// Calls [`Shard::set_eager`] on the shard that is being restored. The setting remains after the restore.
    pub fn set_eager(&mut self, eager: bool) {
        self.shard.set_eager(eager);
    }

    /// Adds a batch of entries, whose cache misses overlap.
    ///
    /// The parts of a collection or of a long string must be consecutive and in order. Otherwise any order works, but
    /// the eviction order is best preserved if the coldest entries of each recency level come first. Duplicate keys are
    /// not detected here, but by the state hash in [`Restore::finish`].
    ///
    /// # Errors
    /// If an entry is invalid.
    pub fn push(&mut self, entries: &[SnapshotEntry<'_>]) -> Result<(), RestoreError> {
        // Each entry's index bucket is prefetched `GROUP` entries before the entry is added.
        let mut hashes = [0; GROUP];
        for at in 0..entries.len() + GROUP {
            let hash = &mut hashes[at % GROUP];
            if let Some(due) = at.checked_sub(GROUP) {
                self.push_hashed(*hash, &entries[due])?;
            }
            if let Some(entry) = entries.get(at) {
                *hash = self.shard.hash_in(entry.database, entry.key);
                self.shard.store.prefetch_home(entry.database, *hash);
            }
        }
        self.shard.store.scrap().free(FREED_PER_ENTRY);
        Ok(())
    }

    #[cold]
    fn remove(&mut self, removals: &SnapshotEntry<'_>) -> Option<()> {
        for (hash, version) in removals.removals().filter(|_| self.precopy_config.is_some())? {
            let entry = self.shard.store.find_name(hash, version)?;
            self.shard.forget(hash, entry);
            self.shard.store.remove_restored(hash, entry, &mut self.levels);
            self.shard.store.scrap().free(FREED_PER_ENTRY);
        }
        Some(())
    }

    fn push_hashed(&mut self, hash: u64, entry: &SnapshotEntry<'_>) -> Result<(), RestoreError> {
        if self.fragments.absorb(entry) {
            return Ok(());
        }
        let shard = &mut self.shard;
        let possible = valid_key(entry.key)
            && (entry.value.len() <= shard.config.max_value_bytes || entry.part.is_some())
            && Part::may_follow(entry.part, self.partial.is_some(), &self.string)
            && !entry.version.is_absent()
            && entry.version.index() <= shard.index
            && entry.expires_at_ms <= MAX_EXPIRY_MS
            && entry.database < DATABASES
            && entry.has_possible_pin();
        if !possible {
            return self.remove(entry).ok_or(RestoreError::Entry);
        }
        match entry.part {
            None if entry.value.len() <= FLAT_BYTES => _ = self.add(hash, entry, (Form::String, entry.value.into())),
            None => _ = self.add(hash, entry, (Form::String, Pages::hashed_whole(entry.value).text())),
            Some(part) if part.kind == STRING => {
                self.string.push(entry.value).ok_or(RestoreError::Entry)?;
                if part.is_last {
                    let pages = self.string.finish().ok_or(RestoreError::Entry)?;
                    self.add(hash, entry, (Form::String, pages.text()));
                }
            }
            Some(part) => self.push_part(hash, entry, part)?,
        }
        Ok(())
    }

    /// Adds one part of a collection, and stores the collection after its last part.
    fn push_part(&mut self, hash: u64, entry: &SnapshotEntry<'_>, part: Part) -> Result<(), RestoreError> {
        if !(1..=LAST_KIND).contains(&part.kind) {
            return Err(RestoreError::Entry);
        }
        let mut collection = self.partial.take().unwrap_or_else(|| Collection::new(part.kind));
        let appended = self
            .fragments
            .complete(entry.value, &mut collection, self.shard.store.scrap());
        appended.ok_or(RestoreError::Entry)?;
        if part.is_last {
            let form = Form::of_collection(collection.tree().is_some());
            let mut description = [0; _];
            let added = self.add(hash, entry, (form, Text::Flat(collection.stored(&mut description))));
            self.shard.store.attach_collection(added, collection);
        } else {
            self.partial = Some(collection);
        }
        Ok(())
    }

    /// Adds an entry to the store and to the state hash. `value` is its complete stored form.
    #[inline]
    fn add(&mut self, hash: u64, entry: &SnapshotEntry<'_>, value: (Form, Text<'_>)) -> Ref {
        let shard = &mut self.shard;
        let lifetime = digest::lifetime(entry.expires_at_ms, entry.is_pinned);
        let digest = digest::hashed(hash, value.1.digest(), entry.version.get(), lifetime);
        shard.digests.add(entry.database, digest);
        shard.store.restore(hash, entry, value, &mut self.levels)
    }

    /// Returns the shard, after the last entry has been added.
    ///
    /// # Errors
    /// If the entries do not match the snapshot's header.
    pub fn finish(mut self) -> Result<Shard, RestoreError> {
        let shard = &mut self.shard;
        let head = &self.head;
        shard.store.finish_restore(&self.levels);
        // The policy and the rules decide the entries' lists, so they can change only now.
        if let Some(config) = self.precopy_config {
            shard.change_policy(config.policy);
            (shard.config, shard.rules.each) = (config, head.rules);
            shard.follow_rules();
        }
        let complete = self.partial.is_none()
            && !self.string.has_begun()
            && shard.store.len() == head.records
            && shard.store.used_bytes() == head.used_bytes
            && (shard.state_hash() == head.state_hash || active(Mutant::RangeNotInSnapshot));
        if complete {
            Ok(self.shard)
        } else {
            Err(RestoreError::Mismatch)
        }
    }
}
