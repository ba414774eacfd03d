//! The trees of large collections, and the memory that they leave behind.

use std::cell::Cell;

use super::Store;
use crate::arena::Ref;
use crate::collection::{Collection, Elements, Scrap, Tree};
use crate::entry::{self, Form};
use crate::index::Entries as _;

/// The most fields that one expiry removes. Replicas must agree on it.
pub(crate) const FIELDS_PER_STEP: u64 = 2_048;

impl Store {
    #[inline]
    pub(crate) fn is_collection(&self, entry: Ref) -> bool {
        !entry::has_form(self.entries.arena.cell(entry), Form::String)
    }

    /// The elements of an entry that is a collection.
    #[inline]
    pub(crate) fn elements(&self, entry: Ref) -> Option<Elements<'_>> {
        let view = self.entries.view(entry);
        view.is_collection
            .then(|| Elements::of_stored(view.stored(), self.entries.tree(entry)))
    }

    /// The tree of an entry that has one.
    pub(crate) fn tree(&self, entry: Ref) -> Option<&Tree> {
        self.entries.tree(entry)
    }

    /// A collection without elements.
    pub(crate) fn new_collection(&mut self, kind: u8) -> Collection {
        Collection::packed_in(&[kind, 0], std::mem::take(&mut self.entries.scrap.buffer))
    }

    /// Takes the collection out of an entry, which must be [replaced](Store::replace) or removed next. Unless it has clones, it is edited
    /// in place.
    pub(crate) fn take_collection(&mut self, entry: Ref) -> Collection {
        self.preserve(entry);
        let Some(tree) = self.entries.take_tree(entry) else {
            let buffer = std::mem::take(&mut self.entries.scrap.buffer);
            return Collection::packed_in(self.entries.stored(entry), buffer);
        };
        Collection::of_stored(self.entries.stored(entry), Some(tree))
    }

    #[inline]
    pub(crate) const fn has_expiring_fields(&self) -> bool {
        self.entries.has_expiring_fields
    }

    /// When the first field of an entry expires, if it is a hash and one does.
    pub(crate) fn first_field_expiry_ms(&self, entry: Ref) -> Option<u64> {
        self.entries.first_field_expiry_ms(entry)
    }

    /// The entry with a field that expires whose key has this hash. Of several, it is the same one on all replicas.
    pub(crate) fn find_marked(&self, hash: u64) -> Option<Ref> {
        let oldest = Cell::new(None);
        self.find_anywhere(hash, |entry| {
            let is_marked = || self.first_field_expiry_ms(entry).is_some() && !self.is_departed(entry);
            if self.entries.hash(entry) == hash && is_marked() {
                let version = self.version(entry);
                oldest.set(Some(oldest.get().map_or(version, |known| version.min(known))));
            }
            false
        });
        self.find_version(hash, oldest.get()?)
    }

    /// Gives an entry what it lacks of the collection whose stored form it has.
    pub(crate) fn attach_collection(&mut self, entry: Ref, collection: Collection) {
        let is_marked = collection.elements().is_marked();
        if let Some(tree) = collection.into_tree(self.scrap()) {
            self.entries.attach(entry, tree);
        }
        if is_marked {
            self.entries.note_fields(entry);
        }
    }

    /// Frees a collection that has become empty.
    pub(crate) fn recycle(&mut self, collection: Collection) {
        collection.into_tree(self.scrap());
    }

    #[inline]
    pub(crate) const fn scrap(&mut self) -> &mut Scrap {
        &mut self.entries.scrap
    }

    #[inline]
    pub(crate) const fn deleted_bytes(&self) -> u64 {
        self.entries.scrap.len_bytes() + self.flushed.bytes
    }

    pub(crate) const fn has_scrap(&self) -> bool {
        !self.entries.scrap.is_empty()
    }
}
