//! The tree of a [long string](crate::collection::pages): a list in which each leaf is a *page*, which holds one value.
//!
//! A page is never edited. A write builds its successor from the old bytes and the new ones, so each byte is copied once and hashed once.

use std::ops::Range;

use super::block::Block;
use super::sum::{Order, Sum};
use super::{Node, Tree, branches, locate, run_in, total, unshared};
use crate::collection::element;
use crate::memory::Filling;

impl Tree {
    /// Builds a page from the consecutive parts of its value. It has no digest, and must be [hashed](Tree::hashed) before it is edited.
    pub(in crate::collection) fn page(parts: &[&[u8]]) -> Self {
        let mut buffer = [0; _];
        let lengths = element::unnamed_head(parts.iter().map(|part| part.len()).sum(), &mut buffer);
        let block = Block(Filling::of(std::iter::once(lengths).chain(parts.iter().copied())));
        Self {
            prefix: 0,
            sum: Sum::of_element(block.len(), 0, Order::Position),
            node: Node::Leaf(block),
        }
    }

    /// Builds a list with a [page](Tree::page) for each of these values.
    pub(in crate::collection) fn of_values<'a>(values: impl Iterator<Item = &'a [u8]>) -> Self {
        Self::above(values.map(|value| Self::page(&[value])).collect())
    }

    /// Returns the same list with its digests. Its clones keep sharing the pages.
    pub(in crate::collection) fn hashed(mut self) -> Self {
        self.hash();
        self
    }

    /// Computes the digests of all nodes.
    pub(in crate::collection) fn hash(&mut self) {
        self.sum = match &mut self.node {
            Node::Leaf(block) => Sum::of(run_in(block, self.sum), Order::Position),
            Node::Branch(children) => {
                unshared(children).iter_mut().for_each(Self::hash);
                total(children)
            }
        };
    }

    /// Replaces each page of these ranks, in their order, by the one that `next_page` builds from its value.
    pub(in crate::collection) fn rewrite_pages(
        &mut self,
        ranks: Range<u64>,
        next_page: &mut impl FnMut(&[u8]) -> Self,
    ) {
        match &mut self.node {
            _ if ranks.is_empty() => {}
            Node::Leaf(block) => {
                let (_, value) = element::each(run_in(block, self.sum)).next().unwrap_or_default();
                *self = next_page(value);
            }
            Node::Branch(children) => {
                let children = unshared(children);
                let (mut place, mut start) = locate(children, self.sum, ranks.start);
                let mut left = ranks.end - ranks.start;
                while left > 0 {
                    let count = left.min(children[place].sum.count - start);
                    children[place].rewrite_pages(start..start + count, next_page);
                    (place, start, left) = (place + 1, 0, left - count);
                }
                self.sum = total(children);
            }
        }
    }

    /// Adds pages at the end.
    pub(in crate::collection) fn append_pages(&mut self, pages: Vec<Self>) {
        if pages.is_empty() {
            return;
        }
        let mut nodes = self.grow(pages);
        if self.sum.count > 0 {
            nodes.insert(0, self.clone());
        }
        *self = Self::above(nodes);
    }

    /// Adds pages after its last leaf. Returns the nodes of its own height that follow it.
    fn grow(&mut self, pages: Vec<Self>) -> Vec<Self> {
        let Node::Branch(children) = &mut self.node else {
            return pages;
        };
        let mut children = std::mem::take(unshared(children));
        let siblings = children.last_mut().map_or_default(|last| last.grow(pages));
        children.extend(siblings);
        self.become_first(branches(children))
    }
}
