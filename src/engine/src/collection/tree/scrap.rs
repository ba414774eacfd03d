//! Nodes that were detached from their trees, and are freed a few at a time.
//!
//! While there are any, each log entry frees at least as many bytes as the entry before it has added to the store. A few bytes of
//! log can add megabytes, so a fixed number of nodes would fall behind.

use std::sync::Arc;

use super::{LEAF_BYTES, Node, Tree};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Scrap {
    trees: Vec<Tree>,
    /// The bytes of their elements, with those that other trees share.
    len_bytes: u64,
    /// The store's size at the last log entry, less what it has discarded since. `None`: there was nothing to free then.
    level_bytes: Option<i64>,
    /// Bytes that changes have left to other clones of their trees, in all.
    pub(crate) shared_bytes: u64,
    /// The memory of the last packed collection that was edited.
    pub(crate) buffer: Vec<u8>,
}

impl Scrap {
    /// Takes a tree that the store has discarded.
    pub(crate) fn add(&mut self, tree: Tree) {
        if tree.is_shared() {
            self.shared_bytes += tree.sum.bytes;
        } else {
            self.note_discarded(tree.sum.bytes);
        }
        self.free_later(tree);
    }

    /// Notes bytes that have left the store, so that they do not hide what the same log entry adds.
    pub(crate) const fn note_discarded(&mut self, len_bytes: u64) {
        if let Some(level) = &mut self.level_bytes {
            *level -= len_bytes.cast_signed();
        }
    }

    /// [`Scrap::add`] for a clone, whose end leaves nothing to another.
    pub(crate) fn free_later(&mut self, tree: Tree) {
        if matches!(tree.node, Node::Branch(_)) {
            self.push(tree);
        }
    }

    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.trees.is_empty()
    }

    /// The bytes that it has yet to free, at most.
    #[inline]
    pub(crate) const fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    /// Frees about so many nodes. A long leaf counts by its length.
    pub(crate) fn free(&mut self, most: usize) {
        let mut work = 0;
        while work < most as u64
            && let Some(freed_bytes) = self.free_node()
        {
            work += (freed_bytes / LEAF_BYTES).max(1);
        }
    }

    /// Frees what a store of `used_bytes` has grown by since the last call, and `least` nodes more.
    #[cold]
    pub(crate) fn keep_pace(&mut self, used_bytes: u64, least: usize) {
        let used_bytes = used_bytes.cast_signed();
        let mut owed_bytes = self
            .level_bytes
            .replace(used_bytes)
            .map_or(0, |level| used_bytes - level);
        while owed_bytes > 0
            && let Some(freed_bytes) = self.free_node()
        {
            owed_bytes -= freed_bytes.cast_signed();
        }
        self.free(least);
    }

    fn push(&mut self, tree: Tree) {
        self.len_bytes += tree.sum.bytes;
        self.trees.push(tree);
    }

    /// Returns the bytes of the node if it was a leaf, and `None` if there was no node.
    fn free_node(&mut self) -> Option<u64> {
        let Tree { sum, node, .. } = self.trees.pop()?;
        self.len_bytes -= sum.bytes;
        let freed_bytes = match node {
            Node::Leaf(_) => sum.bytes,
            Node::Branch(children) => {
                for child in Arc::into_inner(children).unwrap_or_default() {
                    self.push(child);
                }
                0
            }
        };
        if self.is_empty() {
            (self.trees, self.level_bytes) = (Vec::new(), None);
        }
        Some(freed_bytes)
    }
}
