//! Long elements. Each is a leaf of its own, which is filled and hashed piece by piece, and which replies and the undo log share.

use std::ops::Range;
use std::sync::Arc;

use super::block::Block;
use super::sum::{ElementHash, Order, Sum};
use super::{FANOUT, Node, Tree, branches, first_prefix, fits_leaf, leaves, locate, run_in, total};
use crate::collection::element::{self, Bookmark, MAX_ELEMENT_BYTES, take_varint};
use crate::memory::Filling;

/// An element while its encoded bytes arrive.
#[derive(Debug)]
pub(crate) struct Arriving {
    bytes: Filling,
    hash: ElementHash,
}

/// An encoded element with its hash.
#[derive(Debug)]
pub(crate) struct LongElement {
    block: Block,
    hash: u64,
}

/// A part of a long element, which stays as it is whatever becomes of its collection.
#[derive(Debug, Clone)]
pub struct SharedBytes {
    block: Block,
    range: Range<usize>,
}

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.block[self.range.clone()]
    }
}

impl Arriving {
    /// For the element whose first piece, with its lengths, this is.
    pub(crate) fn of(first: &[u8]) -> Option<Self> {
        let mut rest = first;
        let len = take_varint(&mut rest)? + take_varint(&mut rest)?;
        (len <= MAX_ELEMENT_BYTES as u64).then(|| Self {
            bytes: Filling::new(first.len() - rest.len() + len as usize),
            hash: ElementHash::default(),
        })
    }

    /// Takes the next piece. `None`: that is too long.
    pub(crate) fn push(&mut self, piece: &[u8]) -> Option<()> {
        self.bytes.push(piece)?;
        self.hash.advance(self.bytes.filled(), self.bytes.full_len());
        Some(())
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.bytes.filled().len() == self.bytes.full_len()
    }

    /// The element, if it is complete.
    pub(crate) fn finish(self) -> Option<LongElement> {
        Some(LongElement {
            block: Block(self.bytes.finish()?),
            hash: self.hash.value(),
        })
    }
}

impl LongElement {
    /// With its lengths.
    pub(crate) fn len_bytes(&self) -> usize {
        self.block.len()
    }
}

impl Tree {
    /// Inserts an element at a rank, without reading it.
    pub(in crate::collection) fn insert_long(&mut self, rank: u64, element: LongElement, order: Order) {
        let leaf = Self {
            prefix: first_prefix(&element.block),
            sum: Sum::of_element(element.len_bytes(), element.hash, order),
            node: Node::Leaf(element.block),
        };
        let mut nodes = self.insert_leaf(rank, leaf, order);
        nodes.insert(0, self.clone());
        *self = Self::above(nodes);
    }

    /// Returns the nodes that follow this one, if it has grown too large.
    fn insert_leaf(&mut self, rank: u64, leaf: Self, order: Order) -> Vec<Self> {
        let nodes = match &mut self.node {
            Node::Leaf(_) if !fits_leaf(self.sum) && rank == 0 => vec![leaf, self.clone()],
            Node::Leaf(_) if !fits_leaf(self.sum) => vec![self.clone(), leaf],
            Node::Leaf(block) => {
                let run = run_in(block, self.sum);
                let at = element::span(run, self.sum.count, &(rank..rank), Bookmark::default()).start;
                [leaves(&run[..at], order), vec![leaf], leaves(&run[at..], order)].concat()
            }
            Node::Branch(children) => {
                let mut children = std::mem::take(Arc::make_mut(children));
                let (place, within) = locate(&children, total(&children), rank);
                let siblings = children[place].insert_leaf(within, leaf, order);
                children.splice(place + 1..=place, siblings);
                debug_assert!(children.len() <= FANOUT + 2, "a leaf becomes at most three");
                branches(children)
            }
        };
        self.become_first(nodes)
    }

    /// Shares some bytes that lie in one of its leaves. Only nodes with at least as many bytes are searched.
    pub(in crate::collection) fn share(&self, bytes: &[u8]) -> Option<SharedBytes> {
        match &self.node {
            _ if self.sum.bytes < bytes.len() as u64 => None,
            Node::Branch(children) => children.iter().find_map(|child| child.share(bytes)),
            Node::Leaf(block) => {
                let start = bytes.as_ptr().addr().checked_sub(block.as_ptr().addr())?;
                (start + bytes.len() <= block.len()).then(|| SharedBytes {
                    block: block.clone(),
                    range: start..start + bytes.len(),
                })
            }
        }
    }

    /// Whether an element of these ranks has more than `len` bytes, which must be more than a leaf of several holds.
    pub(crate) fn has_longer(&self, ranks: &Range<u64>, len: u64) -> bool {
        let mut is_short = |run: &[u8], _| run.len() as u64 <= len;
        self.sum.bytes > len && !ranks.is_empty() && !self.visit(ranks, false, &mut is_short)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Cut, Scrap};
    use super::*;
    use crate::collection::element::MAX_WHOLE_BYTES;

    fn encoded(len: usize) -> Vec<u8> {
        let mut run = Vec::new();
        let value = b"0123456789a".repeat(len / 11 + 1);
        element::put(&mut run, (b"", &value[..len]));
        run
    }

    fn arrived(run: &[u8], piece_bytes: usize) -> LongElement {
        let mut arriving = Arriving::of(&run[..piece_bytes]).unwrap();
        run.chunks(piece_bytes).for_each(|piece| arriving.push(piece).unwrap());
        arriving.finish().unwrap()
    }

    fn cut(tree: &mut Tree, ranks: Range<u64>, added: &[u8]) {
        let cut = &mut Cut {
            order: Order::Position,
            scrap: &mut Scrap::default(),
            removed: None,
            bookmark: Bookmark::default(),
        };
        tree.splice(ranks, added, cut);
    }

    #[test]
    fn an_element_that_has_come_in_pieces_is_like_one_that_has_come_whole() {
        for (len, piece_bytes) in [(100_000, 999), (MAX_WHOLE_BYTES + 100, 700_001)] {
            let run = encoded(len);
            let mut pieced = Tree::new(&[], Order::Position);
            let mut whole = Tree::new(&[], Order::Position);
            pieced.insert_long(0, arrived(&run, piece_bytes), Order::Position);
            cut(&mut whole, 0..0, &run);
            assert_eq!(pieced.sum, whole.sum);
            cut(&mut pieced, 0..1, &[]);
            assert_eq!(pieced.sum, Sum::EMPTY);
        }
    }

    #[test]
    fn long_elements_go_between_any_others_and_are_shared() {
        let run = encoded(70_000);
        let short = encoded(50).repeat(700);
        let mut pieced = Tree::new(&short, Order::Position);
        let mut whole = Tree::new(&short, Order::Position);
        for rank in [0, 0, 2, 703, 704, 30, 31, 30].into_iter().chain((40..700).step_by(17)) {
            let before = pieced.clone();
            let sum = pieced.sum;
            pieced.insert_long(rank, arrived(&run, 9_000), Order::Position);
            cut(&mut whole, rank..rank, &run);
            assert_eq!((pieced.sum, before.sum), (whole.sum, sum));
            pieced.check(Order::Position);
            before.check(Order::Position);
        }
        assert!(pieced.has_longer(&(5..31), 60_000) && !pieced.has_longer(&(5..30), 60_000));
        let mut shared = None;
        pieced.visit(&(30..31), false, &mut |run, _| {
            shared = pieced.share(&run[4..]);
            true
        });
        assert!(pieced.share(&run).is_none());
        drop(pieced);
        assert_eq!(shared.unwrap().as_ref(), &run[4..]);
    }
}
