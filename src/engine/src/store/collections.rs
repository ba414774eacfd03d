//! The trees of large collections, and the memory that they leave behind.

use super::Store;
use crate::arena::Ref;
use crate::collection::{Collection, Elements, Scrap, Tree};
use crate::entry::{self, Form};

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
            return Collection::packed_in(self.entries.view(entry).stored(), buffer);
        };
        Collection::of_stored(self.entries.view(entry).stored(), Some(tree))
    }

    /// Gives an entry the tree that its value describes.
    pub(crate) fn attach(&mut self, entry: Ref, tree: Option<Tree>) {
        if let Some(tree) = tree {
            self.entries.attach(entry, tree);
        }
    }

    /// Gives an entry what it lacks of the collection whose stored form it has.
    pub(crate) fn attach_collection(&mut self, entry: Ref, collection: Collection) {
        let tree = collection.into_tree(self.scrap());
        self.attach(entry, tree);
    }

    /// Frees a collection that has become empty.
    pub(crate) fn recycle(&mut self, collection: Collection) {
        collection.into_tree(self.scrap());
    }

    #[inline]
    pub(crate) const fn scrap(&mut self) -> &mut Scrap {
        &mut self.entries.scrap
    }

    pub(crate) const fn has_scrap(&self) -> bool {
        !self.entries.scrap.is_empty()
    }
}
