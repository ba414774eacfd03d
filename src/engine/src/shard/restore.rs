//! Fills a shard from a snapshot.

use super::{GROUP, MAX_EXPIRY_MS, Shard, valid_key};
use crate::arena::Ref;
use crate::collection::pages::{FLAT_BYTES, Pages, StringLoader, Text};
use crate::collection::{Collection, LAST_KIND, STRING};
use crate::config::{DATABASES, ShardConfig};
use crate::digest;
use crate::entry::Form;
use crate::list::List;
use crate::mutants::{Mutant, active};
use crate::snapshot::fragments::Fragments;
use crate::snapshot::{Part, SnapshotEntry, SnapshotHead};
use crate::store::{LEVELS, Levels};

/// A shard that is being filled from a snapshot.
#[derive(Debug)]
pub struct Restore {
    shard: Shard,
    levels: Levels,
    head: SnapshotHead,
    /// The collection whose parts are coming.
    partial: Option<Collection>,
    string: StringLoader,
    fragments: Fragments,
}

/// A snapshot that does not add up. The shard it was to become is gone: fetch the snapshot again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// Keys or values of a length no entry can have, a version later than the snapshot, or a part of a collection out of its place.
    #[error("the snapshot contains an invalid entry")]
    Entry,
    /// Entries, their sizes or their digest are not what the head says.
    #[error("the snapshot's entries do not match its header")]
    Mismatch,
}

impl Shard {
    /// Begins a shard from a snapshot. `config` is the replicated configuration at that point of the log.
    pub fn restore(config: ShardConfig, head: SnapshotHead) -> Restore {
        let mut shard = Self::new(config);
        shard.index = head.index;
        shard.store.removals.start_at(head.index);
        // The head is of the end of a log entry: the next begins with its own `begin`.
        shard.position = u32::from(u16::MAX) + 1;
        shard.time_ms = head.time_ms;
        shard.tolerated = head.tolerated;
        shard.rules.each = head.rules;
        shard.catalog = head.catalog.clone();
        shard.moves = head.moves.clone().into();
        shard.set_ownership(head.ownership);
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
        }
    }
}

impl Restore {
    /// As [`Shard::set_eager`], which also holds for the shard that this becomes.
    pub fn set_eager(&mut self, eager: bool) {
        self.shard.set_eager(eager);
    }

    /// Adds entries; their cache misses overlap. Apart from the parts of a collection, the order does not matter, but recency is best kept if coldest come first within a
    /// degree. That each key comes once is not looked at here: [`Restore::finish`] finds it by the digest.
    ///
    /// # Errors
    /// If an entry cannot be part of the snapshot.
    pub fn push(&mut self, entries: &[SnapshotEntry<'_>]) -> Result<(), RestoreError> {
        // Each bucket is asked for some entries ahead, and comes while those are added.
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
        Ok(())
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
            return Err(RestoreError::Entry);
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
            let (form, mut description) = (Form::of_collection(collection.tree().is_some()), [0; _]);
            let added = self.add(hash, entry, (form, Text::Flat(collection.stored(&mut description))));
            self.shard.store.attach_collection(added, collection);
        } else {
            self.partial = Some(collection);
        }
        Ok(())
    }

    /// Adds an entry with this value in its stored form.
    #[inline]
    fn add(&mut self, hash: u64, entry: &SnapshotEntry<'_>, value: (Form, Text<'_>)) -> Ref {
        let shard = &mut self.shard;
        let lifetime = digest::lifetime(entry.expires_at_ms, entry.is_pinned);
        let digest = digest::hashed(hash, value.1.digest(), entry.version.get(), lifetime);
        shard.digests.add(entry.database, digest);
        shard.store.restore(hash, entry, value, &mut self.levels)
    }

    /// The shard, once every entry was added.
    ///
    /// # Errors
    /// If what was added is not what the head describes.
    pub fn finish(mut self) -> Result<Shard, RestoreError> {
        let (shard, head) = (&mut self.shard, &self.head);
        shard.store.finish_restore(&self.levels);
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
