//! What entries were before they were changed, so that the changes can be taken back.
//!
//! A short string is copied, and a long one keeps its old pages. An edit of a collection is kept as the splice that reverses it, and a large collection that is replaced or
//! loses many elements keeps its old root.

use super::Shard;
use crate::arena::Ref;
use crate::collection::pages::{Pages, Text};
use crate::collection::{Collection, Scrap, Tree};
use crate::digest;
use crate::entries::View;
use crate::entry::Form;
use crate::mutants::{Mutant, active};
use crate::store::{Lifetime, Store};
use crate::version::Version;

/// The memory that an empty log keeps, in bytes of each of its two parts.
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

/// What a key held.
#[derive(Debug, Clone)]
pub(super) enum Old {
    Absent,
    /// The record's bytes, in their stored form.
    Whole(Form, Option<Box<Tree>>),
    /// A long string, of which `own_bytes` are not shared with the one that has replaced it.
    Paged {
        pages: Box<Pages>,
        own_bytes: u32,
    },
    /// The value that it has.
    Retimed,
    /// The collection that it has, or an empty one, with the record's bytes in the place of `added` elements.
    Spliced {
        kind: u8,
        start: u64,
        added: u32,
    },
    /// No key's record: the database had what the store keeps of its last flush.
    Flushed,
    /// No key's record: the shard had the catalog in the record's bytes.
    Catalog,
    /// No key's record: the shard had the moves in the record's bytes.
    Moves,
}

#[derive(Debug, Clone)]
struct Record {
    old: Old,
    stamp: Stamp,
    database: u8,
    key_len: u16,
    /// Where its key begins. Its other bytes follow, up to the next record's key.
    at: usize,
}

/// A record with its bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Earlier<'a> {
    pub(super) old: &'a Old,
    pub(super) stamp: Stamp,
    pub(super) database: u8,
    pub(super) key: &'a [u8],
    pub(super) bytes: &'a [u8],
}

/// Records, the oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Undo {
    records: Vec<Record>,
    bytes: Vec<u8>,
    /// The bytes of the trees and the pages that it holds.
    tree_bytes: u64,
}

impl Undo {
    pub(super) const fn len(&self) -> usize {
        self.records.len()
    }

    /// About the memory that it keeps alive.
    pub(crate) const fn len_bytes(&self) -> u64 {
        self.copied_bytes() + self.tree_bytes
    }

    /// That without its trees, which may share their pages with the store.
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

    /// Adds a record, and returns the buffer to which its bytes are to be appended.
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

    /// Adds all of an entry.
    #[inline]
    pub(super) fn push_entry(&mut self, store: &Store, entry: Ref) {
        let (view, name) = (store.view(entry), (store.database_of(entry), store.key(entry)));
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

    /// Adds all of a long string.
    pub(super) fn push_pages(&mut self, name: (u8, &[u8]), pages: Pages, stamp: Stamp) {
        let (own_bytes, pages) = (pages.len() as u32, Box::new(pages));
        self.push(name, Old::Paged { pages, own_bytes }, stamp);
    }

    /// Counts the last record, if that is a long string, only for what it does not share with the `next`.
    pub(super) fn share_last(&mut self, next: &Pages) {
        if let Some(Old::Paged { pages, own_bytes }) = self.records.last_mut().map(|record| &mut record.old) {
            let apart = pages.apart_from(next).min((*own_bytes).into());
            self.tree_bytes -= u64::from(*own_bytes) - apart;
            *own_bytes = apart as u32;
        }
    }

    /// Adds all of a collection that is outside the store.
    pub(super) fn push_collection(&mut self, name: (u8, &[u8]), collection: &Collection, stamp: Stamp) {
        let (tree, mut description) = (collection.tree().cloned().map(Box::new), [0; _]);
        let old = Old::Whole(Form::of_collection(tree.is_some()), tree);
        self.push(name, old, stamp)
            .extend_from_slice(collection.stored(&mut description));
    }

    /// Forgets the records from `len` on.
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

    /// Forgets all records, and most of its memory.
    pub(crate) fn clear(&mut self, scrap: &mut Scrap) {
        self.truncate(0, scrap);
        self.records.shrink_to(KEPT_BYTES / size_of::<Record>());
        self.bytes.shrink_to(KEPT_BYTES);
    }
}

impl Shard {
    /// Removes an entry.
    #[inline]
    pub(super) fn remove_entry(&mut self, hash: u64, entry: Ref) {
        self.remember_removal(hash, entry);
        self.forget(hash, entry);
        self.store.removals.note(hash, self.store.version(entry));
        self.store.remove(hash, entry);
    }

    /// Notes an entry that is about to be removed.
    #[inline]
    pub(super) fn remember_removal(&mut self, hash: u64, entry: Ref) {
        if self.ahead.is_recording() {
            self.ahead.undo.push_entry(&self.store, entry);
            self.ahead.note_removal(hash);
        }
    }

    /// Notes what a key of the selected database holds before it is given another value.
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

    /// Takes back the changes of the records from `len` on, the newest first, and forgets those.
    pub(super) fn roll_back(&mut self, undo: &mut Undo, len: usize) {
        if len >= undo.len() {
            return;
        }
        let skipped = usize::from(active(Mutant::UndoSkipped));
        for place in (len + skipped..undo.len()).rev() {
            self.reinstate(undo.get(place));
        }
        undo.truncate(len, self.store.scrap());
        // The versions that were taken back will name other entries.
        self.store.forget_names();
        self.wake_all_blocked();
    }

    /// Gives a key what a record says, without a record of that.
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

    /// Gives a key of the selected database a collection. Its `old` entry, given with its cost, is not in the state hash.
    pub(super) fn put_collection(
        &mut self,
        place: (u64, &[u8], Option<(Ref, u64)>),
        collection: Collection,
        stamp: Stamp,
    ) -> Ref {
        let (cost, mut description) = (collection.elements().size().cost(place.1.len()), [0; _]);
        let form = Form::of_collection(collection.tree().is_some());
        let entry = self.put_stored(place, (form, collection.stored(&mut description).into()), cost, stamp);
        self.store.attach_collection(entry, collection);
        self.note_changed_collection(place.0);
        entry
    }

    /// [`Shard::put_collection`] for any value in its stored form.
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
