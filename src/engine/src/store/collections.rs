//! The trees of large collections, and the memory that they leave behind.

use super::Store;
use crate::arena::Ref;
use crate::collection::{Collection, Elements, Scrap, Tree};

impl Store {
    /// The elements of an entry that is a collection.
    pub(crate) fn elements(&self, entry: Ref) -> Option<Elements<'_>> {
        let view = self.entries.view(entry);
        view.is_collection
            .then(|| Elements::of_stored(view.value, self.entries.tree(entry)))
    }

    /// Takes the collection out of an entry, which must be [replaced](Store::replace) next. Unless it has clones, it is edited in place.
    pub(crate) fn take_collection(&mut self, entry: Ref) -> Collection {
        self.preserve(entry);
        let tree = self.entries.take_tree(entry);
        Collection::of_stored(self.entries.view(entry).value, tree)
    }

    /// Gives an entry the tree that its value describes.
    pub(crate) fn attach(&mut self, entry: Ref, tree: Option<Tree>) {
        if let Some(tree) = tree {
            self.entries.attach(entry, tree);
        }
    }

    #[inline]
    pub(crate) const fn scrap(&mut self) -> &mut Scrap {
        &mut self.entries.scrap
    }
}
