//! A copy-on-write B+tree of elements, addressed by rank.
//!
//! Every node knows the count, the bytes and the digest of what is below it, so a rank is found and any range is replaced in O(log n).
//! A clone shares all nodes, and a change copies the path to it.
//!
//! # Invariants
//! - All leaves have the same depth, and only the root may be empty.
//! - A leaf has at most [`LEAF_ELEMENTS`] elements, and at most [`LEAF_BYTES`] unless it has only one.
//! - A [`Sum`] depends on the elements and their order, never on the shape of the tree.

mod difference;

use std::ops::Range;
use std::sync::Arc;

use rapidhash::v3::{DEFAULT_RAPID_SECRETS, rapidhash_v3_seeded};

use super::element;
use crate::cpu;

const LEAF_ELEMENTS: u64 = 48;
const LEAF_BYTES: u64 = 4 << 10;

/// Children of a branch. Copying one touches each of them.
const FANOUT: usize = 16;

/// The base of the polynomial that is a list's digest, and its inverse modulo 2^64.
const BASE: u64 = 0x9e37_79b9_7f4a_7c15;
const INVERSE: u64 = 0xf1de_83e1_9937_733d;

const _: () = assert!(BASE.wrapping_mul(INVERSE) == 1, "elements can move towards the front");

/// What decides the order of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Their names, so the digest is a sum.
    Name,
    /// Their positions, which the digest must cover.
    Position,
}

/// What is known of some elements that follow one another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) count: u64,
    pub(super) bytes: u64,
    pub(super) digest: u64,
    /// The weight of the element after them.
    power: u64,
}

impl Sum {
    const EMPTY: Self = Self {
        count: 0,
        bytes: 0,
        digest: 0,
        power: 1,
    };

    fn of(run: &[u8], order: Order) -> Self {
        element::encoded(run).fold(Self::EMPTY, |sum, bytes| {
            sum.then(Self {
                count: 1,
                bytes: bytes.len() as u64,
                digest: rapidhash_v3_seeded(bytes, &DEFAULT_RAPID_SECRETS),
                power: if order == Order::Name { 1 } else { BASE },
            })
        })
    }

    #[inline]
    const fn then(self, next: Self) -> Self {
        Self {
            count: self.count + next.count,
            bytes: self.bytes + next.bytes,
            digest: self.digest.wrapping_add(self.power.wrapping_mul(next.digest)),
            power: self.power.wrapping_mul(next.power),
        }
    }

    /// The sum after some of its elements have given way to others. Its digest holds only in the order of names.
    #[inline]
    const fn exchanged(self, removed: Self, added: Self) -> Self {
        Self {
            count: self.count - removed.count + added.count,
            bytes: self.bytes - removed.bytes + added.bytes,
            digest: self.digest.wrapping_sub(removed.digest).wrapping_add(added.digest),
            power: 1,
        }
    }

    /// The sum of a leaf whose `span`, which begins at `rank`, is replaced by `added`. It hashes no more of the leaf than it must.
    fn replaced(self, leaf: &[u8], (rank, span): (u64, Range<usize>), added: &[u8], order: Order) -> Self {
        let (removed, added) = (Self::of(&leaf[span.clone()], order), Self::of(added, order));
        let exchanged = self.exchanged(removed, added);
        if order == Order::Name {
            return exchanged;
        }
        let weight = BASE.wrapping_pow(rank as u32);
        let others = self.digest.wrapping_sub(weight.wrapping_mul(removed.digest));
        let before = if span.end == leaf.len() {
            others
        } else {
            Self::of(&leaf[..span.start], order).digest
        };
        let shift = added.power.wrapping_mul(INVERSE.wrapping_pow(removed.count as u32));
        let after = others.wrapping_sub(before).wrapping_mul(shift);
        Self {
            digest: before
                .wrapping_add(weight.wrapping_mul(added.digest))
                .wrapping_add(after),
            power: self.power.wrapping_mul(shift),
            ..exchanged
        }
    }
}

#[derive(Debug, Clone)]
enum Node {
    Leaf(Arc<[u8]>),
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

/// Nodes that were detached, and are freed a few at a time.
#[derive(Debug, Default)]
pub(crate) struct Scrap {
    nodes: Vec<Node>,
    /// Bytes that changes have left to other clones of their trees, in all.
    pub(crate) shared_bytes: u64,
    /// The memory of the last packed collection that was edited.
    pub(crate) buffer: Vec<u8>,
}

/// What a splice works with.
pub(super) struct Cut<'a> {
    pub(super) order: Order,
    pub(super) scrap: &'a mut Scrap,
    /// Gets the elements that it removes.
    pub(super) removed: Option<&'a mut Vec<u8>>,
}

impl Scrap {
    pub(crate) fn add(&mut self, tree: Tree) {
        if tree.is_shared() {
            self.shared_bytes += tree.sum.bytes;
        }
        self.free_later(tree);
    }

    /// [`Scrap::add`] for a clone, whose end leaves nothing to another.
    pub(crate) fn free_later(&mut self, tree: Tree) {
        if let branch @ Node::Branch(_) = tree.node {
            self.nodes.push(branch);
        }
    }

    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Frees about so many nodes.
    pub(crate) fn free(&mut self, most: usize) {
        for _ in 0..most {
            match self.nodes.pop() {
                Some(Node::Branch(children)) => {
                    let children = Arc::into_inner(children).into_iter().flatten();
                    self.nodes.extend(children.map(|child| child.node));
                }
                Some(Node::Leaf(_)) => {}
                None => return self.nodes.shrink_to_fit(),
            }
        }
    }
}

impl Tree {
    pub(super) fn new(run: &[u8], order: Order) -> Self {
        Self::above(leaves(run, order))
    }

    /// The bytes of its elements.
    pub(crate) const fn len_bytes(&self) -> u64 {
        self.sum.bytes
    }

    /// Replaces the elements of these ranks, which it has, by a run.
    pub(super) fn splice(&mut self, ranks: Range<u64>, added: &[u8], cut: &mut Cut<'_>) {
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

    /// If it is ordered by name: how many elements are before `name`, and its value.
    pub(super) fn search(&self, name: &[u8]) -> (u64, Option<&[u8]>) {
        let (prefix, mut rank, mut tree) = (element::prefix::<16>(name), 0, self);
        loop {
            match &tree.node {
                Node::Leaf(run) => {
                    cpu::prefetch_bytes(&run[..run.len().min(LEAF_BYTES as usize / 4)]);
                    let (within, value) = element::search(run, name);
                    return (rank + within, value);
                }
                Node::Branch(children) => {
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
            Node::Leaf(run) => return visit(run, ranks.clone()),
            Node::Branch(children) => children,
        };
        let mut edge = if is_backwards { self.sum.count } else { 0 };
        let each = |child: &'a Self| {
            let start = if is_backwards { edge - child.sum.count } else { edge };
            edge = if is_backwards { start } else { start + child.sum.count };
            let within = ranks.start.saturating_sub(start)..ranks.end.saturating_sub(start).min(child.sum.count);
            within.is_empty() || child.visit(&within, is_backwards, visit)
        };
        if is_backwards {
            children.iter().rev().all(each)
        } else {
            children.iter().all(each)
        }
    }

    /// Panics on a broken invariant. Returns its height.
    pub(super) fn check(&self, order: Order) -> usize {
        assert_eq!(self.prefix, element::prefix::<16>(self.first_name()), "a stale prefix");
        match &self.node {
            Node::Leaf(run) => {
                assert_eq!(self.sum, Sum::of(run, order), "a leaf is miscounted");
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
            node: Node::Leaf(run.into()),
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
            Node::Leaf(run) => element::each(run).next().unwrap_or_default().0,
            Node::Branch(children) => children[0].first_name(),
        }
    }

    fn is_shared(&self) -> bool {
        match &self.node {
            Node::Leaf(run) => Arc::strong_count(run) > 1,
            Node::Branch(children) => Arc::strong_count(children) > 1,
        }
    }

    /// Returns the nodes that follow this one, if it has grown too large. It may be left empty.
    fn splice_node(&mut self, ranks: Range<u64>, added: &[u8], cut: &mut Cut<'_>) -> Vec<Self> {
        let is_shared = self.is_shared();
        let children = match &mut self.node {
            Node::Leaf(_) => {
                cut.scrap.shared_bytes += if is_shared { self.sum.bytes } else { 0 };
                return self.splice_leaf(&ranks, added, cut);
            }
            Node::Branch(children) => children,
        };
        if is_shared {
            // Their reference counts are about to be written, one after the other.
            for child in children.iter() {
                match &child.node {
                    Node::Leaf(run) => cpu::prefetch(&run[0]),
                    Node::Branch(children) => cpu::prefetch(&**children),
                }
            }
        }
        let children = Arc::make_mut(children);
        let (mut place, mut start) = (0, ranks.start);
        while start >= children[place].sum.count && place + 1 < children.len() {
            start -= children[place].sum.count;
            place += 1;
        }
        let (first, mut left, mut added) = (place, ranks.end - ranks.start, added);
        let (len, before) = (children.len(), children[first].sum);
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
        // Most edits stay within one child.
        let changed = children
            .get(first)
            .filter(|_| place == first + 1 && children.len() == len);
        let after = changed.map(|child| child.sum);
        if !ranks.is_empty() && after.is_none_or(|after| after.count < before.count || after.bytes < before.bytes) {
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
        self.sum = match after {
            Some(after) if cut.order == Order::Name => self.sum.exchanged(before, after),
            _ => total(children),
        };
        Vec::new()
    }

    fn splice_leaf(&mut self, ranks: &Range<u64>, added: &[u8], cut: &mut Cut<'_>) -> Vec<Self> {
        let order = cut.order;
        // A long element is not copied for the sake of its neighbours.
        if ranks.is_empty() && !fits_leaf(self.sum) {
            let mut nodes = leaves(added, order);
            nodes.insert(if ranks.start == 0 { nodes.len() } else { 0 }, self.clone());
            return self.become_first(nodes);
        }
        let Node::Leaf(leaf) = &mut self.node else {
            unreachable!("invariant: it is a leaf")
        };
        let span = element::span(leaf, self.sum.count, ranks);
        if let Some(removed) = &mut cut.removed {
            removed.extend_from_slice(&leaf[span.clone()]);
        }
        let (len, end) = (leaf.len() - span.len() + added.len(), span.start + added.len());
        let sum =
            (len as u64 <= LEAF_BYTES).then(|| self.sum.replaced(leaf, (ranks.start, span.clone()), added, order));
        let Some(sum) = sum.filter(|sum| fits_leaf(*sum)) else {
            let run = [&leaf[..span.start], added, &leaf[span.end..]].concat();
            return self.become_first(leaves(&run, order));
        };
        if let Some(run) = Arc::get_mut(leaf).filter(|run| run.len() == len) {
            run[span].copy_from_slice(added);
        } else {
            let mut new: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
            let run = Arc::get_mut(&mut new).expect("invariant: it is new");
            run[..span.start].copy_from_slice(&leaf[..span.start]);
            run[span.start..end].copy_from_slice(added);
            run[end..].copy_from_slice(&leaf[span.end..]);
            *leaf = new;
        }
        (self.prefix, self.sum) = (first_prefix(leaf), sum);
        Vec::new()
    }

    /// Becomes the first of some nodes, and returns the others.
    fn become_first(&mut self, mut nodes: Vec<Self>) -> Vec<Self> {
        *self = nodes.remove(0);
        nodes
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
        (Node::Leaf(left), Node::Leaf(right)) if sum.count <= LEAF_ELEMENTS / 2 && sum.bytes <= LEAF_BYTES / 2 => {
            Tree::leaf(&[&left[..], right].concat(), sum)
        }
        (Node::Branch(left), Node::Branch(right)) if left.len() + right.len() <= FANOUT / 2 => {
            Tree::branch([&left[..], right].concat())
        }
        _ => return,
    };
    children.remove(place);
}
