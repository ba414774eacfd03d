//! The *undo log*: records of what keys held before they were changed, so that the changes can be rolled back.
//!
//! A leader keeps one for each uncommitted log entry, and every replica keeps one for each part of a long unit.
//!
//! A record copies a short string, and shares the pages of a long one. An edit of a collection is recorded as the
//! *splice* that reverses it, which replaces a range of elements by others. A large collection that is replaced, or
//! loses many elements, is recorded by sharing its old tree.

use generation_mutants::mutants::{Mutant, active};

use super::Shard;
use crate::arena::Ref;
use crate::collection::pages::{Pages, Text};
use crate::collection::{Collection, Scrap, Tree};
use crate::digest;
use crate::entries::View;
use crate::entry::Form;
use crate::store::{Lifetime, Store};
use crate::version::Version;

/// Capacity that each of a log's two vectors keeps when the log is cleared, in bytes.
const KEPT_BYTES: usize = 16 << 10;

/// An entry's version and lifetime.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stamp {
    pub(super) version: Version,
    pub(super) lifetime: Lifetime,
}

impl Stamp {
    #[inline]
    pub(super) const fn of(view: &View<'_>) -> Self {
        Self {
            version: view.version,
            lifetime: Lifetime {
                expires_at_ms: view.expires_at_ms,
                is_pinned: view.is_pinned(),
            },
        }
    }
}

/// The previous value of a key, as an undo record holds it.
#[derive(Debug, Clone)]
pub(super) enum Old {
    Absent,
    /// The record's bytes are the whole value in its stored form. A large collection also has its tree here.
    Whole(Form, Option<Box<Tree>>),
    /// A long string, of which `own_bytes` are not shared with the string that replaced it.
    Paged {
        pages: Box<Pages>,
        own_bytes: u32,
    },
    /// The value is unchanged. Only the version and the lifetime differed.
    Retimed,
    /// An edit inserted `added` elements at rank `start`, in place of the elements in the record's bytes. Undoing it
    /// swaps them back. If the key is absent by then, that starts from an empty collection of this `kind`.
    Spliced {
        kind: u8,
        start: u64,
        added: u32,
    },
    /// The record has no key, and undoes the last flush of its database. Its bytes are the sum of the flushed entries'
    /// digests.
    Flushed,
    /// The record has no key. Its bytes are the shard's previous catalog.
    Catalog,
    /// The record has no key. Its bytes are the shard's previous record of moves.
    Moves,
}

/// The fixed-size part of an undo record.
#[derive(Debug, Clone)]
struct Record {
    old: Old,
    stamp: Stamp,
    database: u8,
    key_len: u16,
    /// Offset of the record's key in `Undo::bytes`. Its other bytes follow, up to the next record's key.
    at: usize,
}

/// A view of one undo record, with its key and bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Earlier<'a> {
    pub(super) old: &'a Old,
    pub(super) stamp: Stamp,
    pub(super) database: u8,
    pub(super) key: &'a [u8],
    pub(super) bytes: &'a [u8],
}

/// An undo log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Undo {
    /// The records, oldest first.
    records: Vec<Record>,
    /// The keys and bytes of all records, concatenated.
    bytes: Vec<u8>,
    /// Size of the trees and string pages that the records refer to.
    tree_bytes: u64,
}

impl Undo {
    pub(super) const fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the approximate memory that the log keeps alive.
    pub(crate) const fn len_bytes(&self) -> u64 {
        self.copied_bytes() + self.tree_bytes
    }

    /// Returns the memory of the log itself, without trees and pages, which it may share with the store.
    pub(super) const fn copied_bytes(&self) -> u64 {
        (self.records.len() * size_of::<Record>() + self.bytes.len()) as u64
    }

    pub(super) fn get(&self, place: usize) -> Earlier<'_> {
        let record = &self.records[place];
        let end = self.records.get(place + 1).map_or(self.bytes.len(), |next| next.at);
        let (key, bytes) = self.bytes[record.at..end].split_at(record.key_len.into());
        Earlier {
            old: &record.old,
            stamp: record.stamp,
            database: record.database,
            key,
            bytes,
        }
    }

    /// Adds a record, and returns the buffer to which the caller appends the record's bytes.
    #[inline]
    pub(super) fn push(&mut self, (database, key): (u8, &[u8]), old: Old, stamp: Stamp) -> &mut Vec<u8> {
        match &old {
            Old::Whole(_, Some(tree)) => self.tree_bytes += tree.len_bytes(),
            Old::Paged { own_bytes, .. } => self.tree_bytes += u64::from(*own_bytes),
            _ => {}
        }
        self.records.push(Record {
            old,
            stamp,
            database,
            key_len: key.len() as u16,
            at: self.bytes.len(),
        });
        self.bytes.extend_from_slice(key);
        &mut self.bytes
    }

    /// Adds a record of an entry's whole contents.
    #[inline]
    pub(super) fn push_entry(&mut self, store: &Store, entry: Ref) {
        let view = store.view(entry);
        let name = (store.database_of(entry), store.key(entry));
        let value = match view.value {
            Text::Flat(value) => value,
            Text::Paged(pages) => return self.push_pages(name, pages.clone(), Stamp::of(&view)),
        };
        let tree = view.is_collection.then(|| store.tree(entry)).flatten();
        let form = if view.is_collection {
            Form::of_collection(tree.is_some())
        } else {
            Form::String
        };
        let old = Old::Whole(form, tree.cloned().map(Box::new));
        self.push(name, old, Stamp::of(&view)).extend_from_slice(value);
    }

    /// Adds a record of a long string.
    pub(super) fn push_pages(&mut self, name: (u8, &[u8]), pages: Pages, stamp: Stamp) {
        let own_bytes = pages.len() as u32;
        let pages = Box::new(pages);
        self.push(name, Old::Paged { pages, own_bytes }, stamp);
    }

    /// If the last record is a long string, reduces its counted size to the pages that it does not share with its
    /// replacement `next`.
    pub(super) fn share_last(&mut self, next: &Pages) {
        if let Some(Old::Paged { pages, own_bytes }) = self.records.last_mut().map(|record| &mut record.old) {
            let apart = pages.apart_from(next).min((*own_bytes).into());
            self.tree_bytes -= u64::from(*own_bytes) - apart;
            *own_bytes = apart as u32;
        }
    }

    /// Adds a record of a whole collection that has been taken out of the store.
    pub(super) fn push_collection(&mut self, name: (u8, &[u8]), collection: &Collection, stamp: Stamp) {
        let tree = collection.tree().cloned().map(Box::new);
        let mut description = [0; _];
        let old = Old::Whole(Form::of_collection(tree.is_some()), tree);
        self.push(name, old, stamp)
            .extend_from_slice(collection.stored(&mut description));
    }

    /// Drops the records from position `len` on, without undoing them. Large values go to `scrap`, which frees them
    /// later.
    pub(crate) fn truncate(&mut self, len: usize, scrap: &mut Scrap) {
        let Some(first) = self.records.get(len) else { return };
        self.bytes.truncate(first.at);
        if self.tree_bytes == 0 {
            return self.records.truncate(len);
        }
        for record in self.records.drain(len..) {
            match record.old {
                Old::Whole(_, Some(tree)) => {
                    self.tree_bytes -= tree.len_bytes();
                    scrap.free_later(*tree);
                }
                Old::Paged { pages, own_bytes } => {
                    self.tree_bytes -= u64::from(own_bytes);
                    pages.free(own_bytes.into(), scrap);
                }
                _ => {}
            }
        }
    }

    /// Drops all records, and releases most of the log's memory.
    pub(crate) fn clear(&mut self, scrap: &mut Scrap) {
        self.truncate(0, scrap);
        self.records.shrink_to(KEPT_BYTES / size_of::<Record>());
        self.bytes.shrink_to(KEPT_BYTES);
    }
}

impl Shard {
    /// Removes an entry, and updates the undo log, the state hash and the record of removals.
    #[inline]
    pub(super) fn remove_entry(&mut self, hash: u64, entry: Ref) {
        self.remember_removal(hash, entry);
        self.forget(hash, entry);
        self.store.removals.note(hash, self.store.version(entry));
        self.store.remove(hash, entry);
    }

    /// Saves an entry that is about to be removed in the undo log, if the shard is ahead.
    #[inline]
    pub(super) fn remember_removal(&mut self, hash: u64, entry: Ref) {
        if self.ahead.is_recording() {
            self.ahead.undo.push_entry(&self.store, entry);
            self.ahead.note_removal(hash);
        }
    }

    /// Saves the entry `found` of a key in the selected database, or the key's absence, in the undo log, if the shard
    /// is ahead. Call it before the key is written.
    #[inline]
    pub(super) fn remember(&mut self, key: &[u8], found: Option<Ref>) {
        if self.ahead.is_recording() {
            let undo = &mut self.ahead.undo;
            match found {
                Some(entry) => undo.push_entry(&self.store, entry),
                None => _ = undo.push((self.store.database, key), Old::Absent, Stamp::default()),
            }
        }
    }

    /// Undoes the records from position `len` on, newest first, and drops them.
    pub(super) fn roll_back(&mut self, undo: &mut Undo, len: usize) {
        if len >= undo.len() {
            return;
        }
        let skipped = usize::from(active(Mutant::UndoSkipped));
        for place in (len + skipped..undo.len()).rev() {
            self.reinstate(undo.get(place));
        }
        undo.truncate(len, self.store.scrap());
        // The undone versions will be assigned to other entries, so hashes cached by version are invalid.
        self.store.forget_names();
        self.wake_all_blocked();
    }

    /// Restores the state that one record describes. This change is not itself recorded.
    pub(super) fn reinstate(&mut self, earlier: Earlier<'_>) {
        let Earlier { key, stamp, bytes, .. } = earlier;
        self.in_database(earlier.database, |shard| {
            let hash = shard.hash(key);
            let found = shard.store.find(hash, key);
            let old = found.map(|entry| {
                shard.forget(hash, entry);
                (entry, shard.store.cost(entry))
            });
            match earlier.old {
                Old::Absent => found.into_iter().for_each(|entry| shard.store.remove(hash, entry)),
                Old::Whole(Form::String, _) => {
                    _ = shard.put_stored(
                        (hash, key, old),
                        (Form::String, Text::Flat(bytes)),
                        shard.cost(key.len(), bytes.len()),
                        stamp,
                    );
                }
                Old::Paged { pages, .. } => {
                    let cost = shard.cost(key.len(), pages.len());
                    shard.put_stored((hash, key, old), (Form::String, pages.text()), cost, stamp);
                }
                Old::Whole(_, tree) => {
                    let collection = Collection::of_stored(bytes, tree.as_deref().cloned());
                    shard.put_collection((hash, key, old), collection, stamp);
                }
                Old::Flushed => shard.unflush(earlier.database, bytes),
                Old::Catalog => shard.reinstate_catalog(bytes),
                Old::Moves => shard.set_moves(bytes),
                Old::Retimed => {
                    let Some(entry) = found else { return };
                    let entry = shard.store.set_lifetime(hash, entry, stamp.version, stamp.lifetime);
                    shard.recall(hash, entry);
                }
                &Old::Spliced { kind, start, added } => {
                    let own = found.map(|entry| shard.store.take_collection(entry));
                    let mut collection = own.unwrap_or_else(|| Collection::new(kind));
                    collection.splice(start..start + u64::from(added), bytes, shard.store.scrap(), None);
                    if collection.elements().size().count > 0 {
                        shard.put_collection((hash, key, old), collection, stamp);
                    } else if let Some(entry) = found {
                        shard.store.remove(hash, entry);
                    }
                }
            }
        });
    }

    /// Stores a collection under a key of the selected database, and adds it to the state hash.
    ///
    /// `place` is the key's hash, the key, and its current entry with that entry's cost. The caller must have
    /// subtracted that entry from the state hash.
    pub(super) fn put_collection(
        &mut self,
        place: (u64, &[u8], Option<(Ref, u64)>),
        collection: Collection,
        stamp: Stamp,
    ) -> Ref {
        let cost = collection.elements().size().cost(place.1.len());
        let mut description = [0; _];
        let form = Form::of_collection(collection.tree().is_some());
        let entry = self.put_stored(place, (form, collection.stored(&mut description).into()), cost, stamp);
        self.store.attach_collection(entry, collection);
        self.note_changed_collection(place.0);
        entry
    }

    /// Stores any value like [`Shard::put_collection`], given its stored form and its cost.
    #[inline]
    pub(super) fn put_stored(
        &mut self,
        (hash, key, old): (u64, &[u8], Option<(Ref, u64)>),
        value: (Form, Text<'_>),
        cost: u64,
        Stamp { version, lifetime }: Stamp,
    ) -> Ref {
        let lasts = digest::lifetime(lifetime.expires_at_ms, lifetime.is_pinned);
        let digest = digest::hashed(hash, value.1.digest(), version.get(), lasts);
        self.digests.add(self.store.database, digest);
        match old {
            Some((old, old_cost)) => self
                .store
                .replace(hash, old, value, version, lifetime, (old_cost, cost)),
            None => self.store.insert(hash, key, value, version, lifetime),
        }
    }
}
