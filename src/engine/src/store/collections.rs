//! Access to the entries that are collections: hashes, sets, sorted sets, lists and streams.
//!
//! A small collection is *packed* into its entry's value. A large one is a copy-on-write *tree* on the heap, and the
//! entry's value only describes it. Either kind of value is the collection's *stored form*. Trees that are no longer
//! needed go to the *scrap*, a queue of memory that is freed in bounded steps.

use std::cell::Cell;

use super::Store;
use crate::arena::Ref;
use crate::collection::{Collection, Elements, Scrap, Tree};
use crate::entry::{self, Form};
use crate::index::Entries as _;

/// Maximum number of a hash's fields that one `Expire` command removes. All replicas must use the same value.
pub(crate) const FIELDS_PER_STEP: u64 = 2_048;

impl Store {
    #[inline]
    pub(crate) fn is_collection(&self, entry: Ref) -> bool {
        !entry::has_form(self.entries.arena.cell(entry), Form::String)
    }

    /// Returns an entry's elements, or `None` if it is a string.
    #[inline]
    pub(crate) fn elements(&self, entry: Ref) -> Option<Elements<'_>> {
        let view = self.entries.view(entry);
        view.is_collection
            .then(|| Elements::of_stored(view.stored(), self.entries.tree(entry)))
    }

    /// Returns an entry's tree, or `None` if it is a string or a packed collection.
    pub(crate) fn tree(&self, entry: Ref) -> Option<&Tree> {
        self.entries.tree(entry)
    }

    /// Returns an empty collection of this kind, which reuses the store's spare buffer.
    pub(crate) fn new_collection(&mut self, kind: u8) -> Collection {
        Collection::packed_in(&[kind, 0], std::mem::take(&mut self.entries.scrap.buffer))
    }

    /// Takes the collection out of an entry for editing. The caller must [replace](Store::replace) or remove the entry
    /// next. Tree nodes that no clone shares are then edited in place.
    pub(crate) fn take_collection(&mut self, entry: Ref) -> Collection {
        self.preserve(entry);
        let Some(tree) = self.entries.take_tree(entry) else {
            let buffer = std::mem::take(&mut self.entries.scrap.buffer);
            return Collection::packed_in(self.entries.stored(entry), buffer);
        };
        Collection::of_stored(self.entries.stored(entry), Some(tree))
    }

    /// Returns whether any hash may have a field with an expiry.
    #[inline]
    pub(crate) const fn has_expiring_fields(&self) -> bool {
        self.entries.has_expiring_fields
    }

    /// Returns the earliest expiry among the fields of a hash, or `None` if the entry has no field that expires.
    pub(crate) fn first_field_expiry_ms(&self, entry: Ref) -> Option<u64> {
        self.entries.first_field_expiry_ms(entry)
    }

    /// Finds an entry whose key has this hash and that has a field with an expiry. If several match, it returns the one
    /// with the lowest version, so that all replicas agree.
    pub(crate) fn find_marked(&self, hash: u64) -> Option<Ref> {
        let oldest = Cell::new(None);
        self.find_anywhere(hash, |entry| {
            if self.entries.hash(entry) == hash && self.first_field_expiry_ms(entry).is_some() {
                let version = self.version(entry);
                oldest.set(Some(oldest.get().map_or(version, |known| version.min(known))));
            }
            false
        });
        self.find_version(hash, oldest.get()?)
    }

    /// Completes an entry whose value is the stored form of `collection`: attaches the tree, if there is one, and
    /// records whether fields expire.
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

    /// Returns the queue of memory that waits to be freed.
    #[inline]
    pub(crate) const fn scrap(&mut self) -> &mut Scrap {
        &mut self.entries.scrap
    }

    /// Returns the bytes of deleted values and flushed entries that are not freed yet.
    #[inline]
    pub(crate) const fn deleted_bytes(&self) -> u64 {
        self.entries.scrap.len_bytes() + self.flushed.bytes
    }

    pub(crate) const fn has_scrap(&self) -> bool {
        !self.entries.scrap.is_empty()
    }
}
