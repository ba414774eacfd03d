//! A copy-on-write B+tree of elements, addressed by rank.
//!
//! Every node knows the count, the bytes and the digest of what is below it, so a rank is found and any range is replaced in O(log n).
//! A clone shares all nodes, and a change copies the path to it.
//!
//! # Invariants
//! - All leaves have the same depth, and only the root may be empty.
//! - A leaf has at most [`LEAF_ELEMENTS`] elements, and at most [`LEAF_BYTES`] unless it has only one.
//! - A [`Sum`] depends on the elements and their order, never on the shape of the tree.

mod block;
mod difference;
mod long_elements;
mod paged;
mod repack;
mod scrap;
mod sum;

use std::ops::Range;
use std::sync::Arc;

use self::block::{Block, MOVED_BYTES};
pub use self::long_elements::SharedBytes;
pub(crate) use self::long_elements::{Arriving, LongElement};
pub(crate) use self::scrap::Scrap;
pub(super) use self::sum::Order;
use self::sum::{Exchange, Sum};
use super::element::{self, Bookmark};
use crate::cpu;

const LEAF_ELEMENTS: u64 = 48;
const LEAF_BYTES: u64 = 4 << 10;

/// Children of a branch. Copying one touches each of them.
const FANOUT: usize = 16;

/// The elements from which a tree's lower branches are unlikely to be in the processor's cache.
const UNCACHED_ELEMENTS: u64 = 16 << 10;

#[derive(Debug, Clone)]
enum Node {
    /// A run as long as its sum says, and room for it to grow.
    Leaf(Block),
    Branch(Arc<Vec<Tree>>),
}

/// A node with what its parent knows of it.
#[derive(Debug, Clone)]
pub(crate) struct Tree {
    /// The start of its first name, which settles most comparisons without a look at the node.
    prefix: u128,
    pub(super) sum: Sum,
    node: Node,
}

/// What a splice works with.
pub(super) struct Cut<'a> {
    pub(super) order: Order,
    pub(super) scrap: &'a mut Scrap,
    /// Gets the elements that it removes.
    pub(super) removed: Option<&'a mut Vec<u8>>,
    /// At its first rank, or the default.
    pub(super) bookmark: Bookmark,
}

impl Tree {
    pub(super) fn new(run: &[u8], order: Order) -> Self {
        Self::above(leaves(run, order))
    }

    /// The bytes of its elements.
    pub(crate) const fn len_bytes(&self) -> u64 {
        self.sum.bytes
    }

    /// Whether the name of its first element is empty.
    #[inline]
    pub(super) fn begins_unnamed(&self) -> bool {
        self.prefix == 0 && self.first_name().is_empty()
    }

    /// Replaces the elements of these ranks, which it has, by a run.
    pub(super) fn splice(&mut self, ranks: Range<u64>, added: &[u8], cut: &mut Cut<'_>) {
        if self.splice_in_place(&ranks, added, cut).is_some() {
            return;
        }
        let mut siblings = self.splice_node(ranks, added, cut);
        if !siblings.is_empty() {
            siblings.insert(0, self.clone());
            *self = Self::above(siblings);
        }
        while let Node::Branch(children) = &self.node
            && children.len() <= 1
        {
            *self = children.first().cloned().unwrap_or_else(|| Self::leaf(&[], Sum::EMPTY));
        }
    }

    /// If it is ordered by name: where `name` is or would be, and its value.
    pub(super) fn search(&self, name: &[u8]) -> (Bookmark, Option<&[u8]>) {
        let prefix = element::prefix::<16>(name);
        let mut rank = 0;
        let mut tree = self;
        loop {
            match &tree.node {
                Node::Leaf(block) => {
                    let run = run_in(block, tree.sum);
                    cpu::prefetch_bytes(&run[..run.len().min(LEAF_BYTES as usize / 4)]);
                    let (mut bookmark, value) = element::search(run, name);
                    bookmark.rank += rank;
                    return (bookmark, value);
                }
                Node::Branch(children) => {
                    // The steps of the binary search would otherwise miss the cache one after the other.
                    if self.sum.count >= UNCACHED_ELEMENTS {
                        children.iter().for_each(|child| cpu::prefetch(&child.prefix));
                    }
                    let is_reached =
                        |child: &Self| child.prefix < prefix || (child.prefix == prefix && child.first_name() <= name);
                    let place = children[1..].partition_point(is_reached);
                    rank += children[..place].iter().map(|child| child.sum.count).sum::<u64>();
                    tree = &children[place];
                }
            }
        }
    }

    /// Visits the leaves that hold these ranks, each with the ranks within it, until `visit` returns `false`. Returns whether it never did.
    pub(super) fn visit<'a>(
        &'a self,
        ranks: &Range<u64>,
        is_backwards: bool,
        visit: &mut impl FnMut(&'a [u8], Range<u64>) -> bool,
    ) -> bool {
        let children = match &self.node {
            Node::Leaf(block) => return visit(run_in(block, self.sum), ranks.clone()),
            Node::Branch(_) if ranks.is_empty() => return true,
            Node::Branch(children) => children,
        };
        let [(first, start), (last, end)] = [ranks.start, ranks.end - 1].map(|rank| locate(children, self.sum, rank));
        let each = |place: usize| {
            let child = &children[place];
            let start = if place == first { start } else { 0 };
            let end = if place == last { end + 1 } else { child.sum.count };
            child.visit(&(start..end), is_backwards, visit)
        };
        let mut places = first..last + 1;
        if is_backwards {
            places.rev().all(each)
        } else {
            places.all(each)
        }
    }

    /// Visits the values of all elements, in their order.
    pub(super) fn each_value<'a>(&'a self, visit: &mut impl FnMut(&'a [u8])) {
        let nodes = match &self.node {
            Node::Leaf(_) => std::slice::from_ref(self),
            Node::Branch(children) => &children[..],
        };
        for tree in nodes {
            match &tree.node {
                Node::Leaf(block) => element::each(run_in(block, tree.sum)).for_each(|(_, value)| visit(value)),
                Node::Branch(_) => tree.each_value(visit),
            }
        }
    }

    /// Panics on a broken invariant. Returns its height.
    pub(super) fn check(&self, order: Order) -> usize {
        assert_eq!(self.prefix, element::prefix::<16>(self.first_name()), "a stale prefix");
        match &self.node {
            Node::Leaf(block) => {
                assert_eq!(
                    self.sum,
                    Sum::of(run_in(block, self.sum), order),
                    "a leaf is miscounted"
                );
                assert!(block.len() <= room_for(self.sum.bytes as usize), "a leaf wastes memory");
                assert!(fits_leaf(self.sum) || self.sum.count == 1, "a leaf is too large");
                0
            }
            Node::Branch(children) => {
                assert_eq!(self.sum, total(children), "a branch is miscounted");
                assert!((1..=FANOUT).contains(&children.len()), "a branch has too many children");
                let height = children[0].check(order);
                let is_even = |child: &Self| child.sum.count > 0 && child.check(order) == height;
                assert!(
                    children[1..].iter().all(is_even),
                    "leaves are empty, or differ in depth"
                );
                height + 1
            }
        }
    }

    fn leaf(run: &[u8], sum: Sum) -> Self {
        Self {
            prefix: first_prefix(run),
            sum,
            node: Node::Leaf(Block(run.into())),
        }
    }

    fn branch(children: Vec<Self>) -> Self {
        Self {
            prefix: children[0].prefix,
            sum: total(&children),
            node: Node::Branch(Arc::new(children)),
        }
    }

    /// The tree of some nodes of one depth.
    fn above(mut nodes: Vec<Self>) -> Self {
        while nodes.len() > 1 {
            nodes = branches(nodes);
        }
        nodes.pop().unwrap_or_else(|| Self::leaf(&[], Sum::EMPTY))
    }

    fn first_name(&self) -> &[u8] {
        match &self.node {
            Node::Leaf(block) => element::each(run_in(block, self.sum)).next().unwrap_or_default().0,
            Node::Branch(children) => children[0].first_name(),
        }
    }

    pub(super) fn is_shared(&self) -> bool {
        match &self.node {
            Node::Leaf(run) => Arc::strong_count(run) > 1,
            Node::Branch(children) => Arc::strong_count(children) > 1,
        }
    }

    /// Makes an edit that leaves the shape of the tree alone and meets no shared branch, as most do. `None`: it has changed nothing.
    fn splice_in_place(&mut self, ranks: &Range<u64>, added: &[u8], cut: &mut Cut<'_>) -> Option<Exchange> {
        let Node::Branch(children) = &mut self.node else {
            return self.edit_leaf(ranks, added, cut);
        };
        let children = Arc::get_mut(children)?;
        let (place, start) = locate(children, self.sum, ranks.start);
        let child = &children[place];
        let removed = ranks.end - ranks.start;
        if start + removed > child.sum.count {
            return None;
        }
        if removed > 0 && matches!(child.node, Node::Leaf(_)) {
            let left = child.sum.count - removed;
            let may_merge = |place: usize| {
                let sum = children.get(place).map(|neighbour| neighbour.sum);
                sum.is_some_and(|sum| left + sum.count <= LEAF_ELEMENTS / 2 && sum.bytes <= LEAF_BYTES / 2)
            };
            if left == 0 || may_merge(place + 1) || may_merge(place.wrapping_sub(1)) {
                return None;
            }
        }
        let exchange = children[place].splice_in_place(&(start..start + removed), added, cut)?;
        self.prefix = children[0].prefix;
        self.sum = exchange.applied(self.sum, ranks).unwrap_or_else(|| total(children));
        Some(exchange)
    }

    /// Returns the nodes that follow this one, if it has grown too large. It may be left empty.
    fn splice_node(&mut self, ranks: Range<u64>, added: &[u8], cut: &mut Cut<'_>) -> Vec<Self> {
        let children = match &mut self.node {
            Node::Leaf(_) => return self.splice_leaf(&ranks, added, cut),
            Node::Branch(children) => children,
        };
        let children = unshared(children);
        let (mut place, mut start) = locate(children, self.sum, ranks.start);
        let first = place;
        let mut left = ranks.end - ranks.start;
        let mut added = added;
        while left > 0 || !added.is_empty() {
            let count = children[place].sum.count;
            let removed = left.min(count - start);
            if removed == count && added.is_empty() {
                if let Some(removed) = &mut cut.removed {
                    children[place].visit(&(0..count), false, &mut |run, _| {
                        removed.extend_from_slice(run);
                        true
                    });
                }
                cut.scrap.add(children.remove(place));
            } else {
                let siblings = children[place].splice_node(start..start + removed, added, cut);
                place += 1;
                if !siblings.is_empty() {
                    let count = siblings.len();
                    children.splice(place..place, siblings);
                    place += count;
                }
            }
            (start, left, added) = (0, left - removed, &[]);
        }
        if !ranks.is_empty() {
            merge(children, first + 1);
            if first > 0 {
                merge(children, first);
            }
        }
        if children.len() > FANOUT {
            let nodes = branches(std::mem::take(children));
            return self.become_first(nodes);
        }
        self.prefix = children.first().map_or(0, |child| child.prefix);
        self.sum = total(children);
        Vec::new()
    }

    fn splice_leaf(&mut self, ranks: &Range<u64>, added: &[u8], cut: &mut Cut<'_>) -> Vec<Self> {
        if self.edit_leaf(ranks, added, cut).is_some() {
            return Vec::new();
        }
        cut.scrap.shared_bytes += if self.is_shared() { self.sum.bytes } else { 0 };
        // A long element is not copied for the sake of its neighbours.
        if ranks.is_empty() && !fits_leaf(self.sum) {
            let mut nodes = leaves(added, cut.order);
            nodes.insert(if ranks.start == 0 { nodes.len() } else { 0 }, self.clone());
            return self.become_first(nodes);
        }
        let Node::Leaf(block) = &self.node else {
            unreachable!("invariant: it is a leaf")
        };
        let run = run_in(block, self.sum);
        let span = element::span(run, self.sum.count, ranks, cut.bookmark);
        if let Some(removed) = &mut cut.removed {
            removed.extend_from_slice(&run[span.clone()]);
        }
        let run = [&run[..span.start], added, &run[span.end..]].concat();
        if run.is_empty() {
            return self.become_first(vec![Self::leaf(&[], Sum::EMPTY)]);
        }
        self.become_first(leaves(&run, cut.order))
    }

    /// Makes an edit after which this leaf still fits. `None`: it has changed nothing.
    fn edit_leaf(&mut self, ranks: &Range<u64>, added: &[u8], cut: &mut Cut<'_>) -> Option<Exchange> {
        let Node::Leaf(block) = &mut self.node else {
            unreachable!("invariant: it is a leaf")
        };
        let run = run_in(block, self.sum);
        let span = element::span(run, self.sum.count, ranks, cut.bookmark);
        let old_len = run.len();
        let len = run.len() - span.len() + added.len();
        let end = span.start + added.len();
        // A long element that is removed need not be hashed.
        if len as u64 > LEAF_BYTES || old_len > MOVED_BYTES {
            return None;
        }
        let exchange = Exchange::new(&run[span.clone()], added, cut.order);
        let sum = exchange.applied(self.sum, ranks);
        let sum = sum.unwrap_or_else(|| exchange.applied_after(self.sum, Sum::of(&run[..span.start], cut.order)));
        if !fits_leaf(sum) {
            return None;
        }
        if let Some(removed) = &mut cut.removed {
            removed.extend_from_slice(&run[span.clone()]);
        }
        let room = room_for(len);
        if let Some(block) = Arc::get_mut(block).filter(|block| (len..=room).contains(&block.len())) {
            if len != old_len && end < len {
                block.copy_within(span.end..old_len, end);
            }
            block[span.start..end].copy_from_slice(added);
        } else {
            cut.scrap.shared_bytes += if Arc::strong_count(block) > 1 {
                self.sum.bytes
            } else {
                0
            };
            let mut new: Arc<[u8]> = std::iter::repeat_n(0, room).collect();
            let run = Arc::get_mut(&mut new).expect("invariant: it is new");
            run[..span.start].copy_from_slice(&block[..span.start]);
            run[span.start..end].copy_from_slice(added);
            run[end..len].copy_from_slice(&block[span.end..old_len]);
            *block = Block(new);
        }
        if span.start == 0 {
            self.prefix = first_prefix(&block[..len]);
        }
        self.sum = sum;
        Some(exchange)
    }

    /// Becomes the first of some nodes, and returns the others.
    fn become_first(&mut self, mut nodes: Vec<Self>) -> Vec<Self> {
        *self = nodes.remove(0);
        nodes
    }
}

/// The children of a branch, for an edit. They are copied first if a clone shares them.
#[inline]
fn unshared(children: &mut Arc<Vec<Tree>>) -> &mut Vec<Tree> {
    if Arc::strong_count(children) > 1 {
        // Their reference counts are about to be written, one after the other.
        for child in children.iter() {
            match &child.node {
                Node::Leaf(run) => cpu::prefetch(&run[0]),
                Node::Branch(children) => cpu::prefetch(&**children),
            }
        }
    }
    Arc::make_mut(children)
}

/// The run of a leaf that has this sum.
#[inline]
fn run_in(block: &[u8], sum: Sum) -> &[u8] {
    &block[..sum.bytes as usize]
}

/// The room that a run of this length gets from the allocator anyway, which has four sizes for each doubling.
#[inline]
const fn room_for(len: usize) -> usize {
    const COUNTERS: usize = 2 * size_of::<usize>();
    let last = len + COUNTERS - 1;
    (last | ((1 << (last.ilog2() - 2)) - 1)) + 1 - COUNTERS
}

/// The child that has a rank of their `sum`, or the last, and the rank within it.
#[inline]
fn locate(children: &[Tree], sum: Sum, rank: u64) -> (usize, u64) {
    if rank < sum.count / 2 {
        let mut place = 0;
        let mut rank = rank;
        while let Some(later) = rank.checked_sub(children[place].sum.count) {
            (place, rank) = (place + 1, later);
        }
        return (place, rank);
    }
    let mut place = children.len();
    let mut start = sum.count;
    loop {
        place -= 1;
        start -= children[place].sum.count;
        if start <= rank {
            return (place, rank - start);
        }
    }
}

fn first_prefix(run: &[u8]) -> u128 {
    element::prefix::<16>(element::each(run).next().unwrap_or_default().0)
}

const fn fits_leaf(sum: Sum) -> bool {
    sum.count <= LEAF_ELEMENTS && sum.bytes <= LEAF_BYTES
}

fn total(nodes: &[Tree]) -> Sum {
    nodes.iter().fold(Sum::EMPTY, |sum, node| sum.then(node.sum))
}

/// Cuts a run into leaves of about one size.
fn leaves(mut run: &[u8], order: Order) -> Vec<Tree> {
    let even = |all: u64, most: u64| all.div_ceil(all.div_ceil(most).max(1));
    let count = even(element::encoded(run).count() as u64, LEAF_ELEMENTS);
    let bytes = even(run.len() as u64, LEAF_BYTES) as usize;
    let mut leaves = Vec::new();
    while !run.is_empty() {
        let mut len = 0;
        for next in element::encoded(run).take(count as usize) {
            if len > 0 && (len >= bytes || (len + next.len()) as u64 > LEAF_BYTES) {
                break;
            }
            len += next.len();
        }
        assert!(len > 0, "invariant: a run has been checked");
        leaves.push(Tree::leaf(&run[..len], Sum::of(&run[..len], order)));
        run = &run[len..];
    }
    leaves
}

/// Puts nodes under branches of about one size.
fn branches(nodes: Vec<Tree>) -> Vec<Tree> {
    let size = nodes.len().div_ceil(nodes.len().div_ceil(FANOUT));
    let mut nodes = nodes.into_iter();
    std::iter::from_fn(|| (nodes.len() > 0).then(|| Tree::branch(nodes.by_ref().take(size).collect()))).collect()
}

/// Joins the child at `place` with the one before it, if together they would be at most half full.
fn merge(children: &mut Vec<Tree>, place: usize) {
    let Some([left, right]) = children.get(place - 1..=place) else {
        return;
    };
    let sum = left.sum.then(right.sum);
    children[place - 1] = match (&left.node, &right.node) {
        (Node::Leaf(first), Node::Leaf(second)) if sum.count <= LEAF_ELEMENTS / 2 && sum.bytes <= LEAF_BYTES / 2 => {
            Tree::leaf(&[run_in(first, left.sum), run_in(second, right.sum)].concat(), sum)
        }
        (Node::Branch(left), Node::Branch(right)) if left.len() + right.len() <= FANOUT / 2 => {
            Tree::branch([&left[..], right].concat())
        }
        _ => return,
    };
    children.remove(place);
}
