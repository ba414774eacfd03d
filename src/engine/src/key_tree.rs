//! A B+ tree of references to entries, in the order of their keys.
//!
//! The tree holds no key. Its caller passes a function that compares an entry with the one that is sought, and keeps the references
//! valid. Each child of a branch knows its number of entries, so a range of keys is a range of *ranks*, whose length is known without
//! visiting it.
//!
//! Beside each reference is a *tag*: the highest 16 bits of its key's hash. The tags let a scan in hash order choose entries from a range
//! without reading their cells.
//!
//! # Invariants
//! [`KeyTree::check`] verifies these.
//! - All leaves have the same depth.
//! - A node has at most `WIDTH` slots or children. Unless it is the root, it has at least 3/8 of that.
//! - A node has allocated at most twice [`GROWTH`] more than it uses, so memory follows the number of entries closely.

use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

use crate::arena::{NIL, Ref};

/// Number of slots or children by which a node's allocation grows.
const GROWTH: usize = 12;

/// Number of low bits of a hash that its tag omits.
pub(crate) const TAG_SHIFT: u32 = u64::BITS - u16::BITS;

/// One entry in a leaf.
#[derive(Debug, Clone, Copy)]
#[repr(C, packed(2))]
pub(crate) struct Slot {
    pub(crate) entry: Ref,
    pub(crate) tag: u16,
}

impl Slot {
    pub(crate) const fn new(hash: u64, entry: Ref) -> Self {
        let tag = (hash >> TAG_SHIFT) as u16;
        Self { entry, tag }
    }
}

#[derive(Debug)]
enum Node<const WIDTH: usize> {
    Leaf(Vec<Slot>),
    Branch(Vec<KeyTree<WIDTH>>),
}

/// A tree, or a subtree within one. See the module.
#[derive(Debug)]
pub(crate) struct KeyTree<const WIDTH: usize = 256> {
    /// The entry with the lowest key, or [`NIL`] if there is none.
    first: Ref,
    /// Number of entries.
    len: u32,
    node: Node<WIDTH>,
}

impl<const WIDTH: usize> Default for KeyTree<WIDTH> {
    fn default() -> Self {
        Self::of(Node::Leaf(Vec::new()))
    }
}

impl<const WIDTH: usize> KeyTree<WIDTH> {
    const MIN_WIDTH: usize = WIDTH * 3 / 8;

    pub(crate) const fn len(&self) -> usize {
        self.len as usize
    }

    /// Adds an entry, unless the tree has an equal one. `compare` orders an entry of the tree relative to it.
    pub(crate) fn insert(&mut self, slot: Slot, compare: impl Fn(Ref) -> Ordering) {
        self.edit_root(&compare, |slots, found| {
            if let Err(place) = found {
                insert_at(slots, place, slot);
            }
        });
    }

    /// Gives an entry its `new` reference, or removes it if that is `None`. Does nothing if the tree lacks the entry.
    pub(crate) fn replace(&mut self, old: Ref, new: Option<Ref>, compare: impl Fn(Ref) -> Ordering) {
        self.edit_root(&compare, |slots, found| {
            match (found.ok().filter(|place| { slots[*place].entry } == old), new) {
                (Some(place), Some(new)) => slots[place].entry = new,
                (Some(place), None) => _ = remove_at(slots, place),
                (None, _) => {}
            }
        });
    }

    /// Returns the number of entries for which `is_before` holds. They must precede all others.
    pub(crate) fn rank(&self, is_before: impl Fn(Ref) -> bool) -> usize {
        let mut rank = 0;
        let mut tree = self;
        loop {
            match &tree.node {
                Node::Leaf(slots) => return rank + slots.partition_point(|slot| is_before(slot.entry)),
                Node::Branch(children) => {
                    let place = children[1..].partition_point(|child| is_before(child.first));
                    rank += children[..place].iter().map(Self::len).sum::<usize>();
                    tree = &children[place];
                }
            }
        }
    }

    /// Passes the slots with these `ranks` to `visit`, a leaf at a time. With `is_descending` the last leaf comes first, but the slots of
    /// each leaf are always in ascending order.
    pub(crate) fn visit<B>(
        &self,
        ranks: Range<usize>,
        is_descending: bool,
        visit: &mut impl FnMut(&[Slot]) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let children = match &self.node {
            _ if ranks.is_empty() => return ControlFlow::Continue(()),
            Node::Leaf(slots) => return visit(&slots[ranks]),
            Node::Branch(children) => children,
        };
        let mut passed = 0;
        for step in 0..children.len() {
            let child = &children[if is_descending { children.len() - 1 - step } else { step }];
            let start = if is_descending {
                self.len() - passed - child.len()
            } else {
                passed
            };
            passed += child.len();
            let within = |rank: usize| rank.saturating_sub(start).min(child.len());
            child.visit(within(ranks.start)..within(ranks.end), is_descending, visit)?;
        }
        ControlFlow::Continue(())
    }

    /// Frees the root, and returns its subtrees.
    pub(crate) fn into_children(self) -> Vec<Self> {
        match self.node {
            Node::Leaf(_) => Vec::new(),
            Node::Branch(children) => children,
        }
    }

    /// Panics if an invariant is broken. Returns the tree's height and the bytes that it has allocated.
    pub(crate) fn check(&self) -> (usize, usize) {
        assert!(self.width() <= WIDTH, "a node is too wide");
        assert_eq!(self.first, self.node.first(), "a subtree names another first entry");
        assert_eq!(self.len, self.node.len(), "a subtree is miscounted");
        match &self.node {
            Node::Leaf(slots) => (1, checked_bytes(slots, slots.capacity())),
            Node::Branch(children) => {
                let is_wide = |child: &Self| child.width() >= Self::MIN_WIDTH;
                assert!(
                    children.len() > 1 && children.iter().all(is_wide),
                    "a node is too narrow"
                );
                let checked: Vec<_> = children.iter().map(Self::check).collect();
                let height = checked[0].0;
                assert!(checked.iter().all(|child| child.0 == height), "the tree is unbalanced");
                let bytes: usize = checked.iter().map(|child| child.1).sum();
                (height + 1, bytes + checked_bytes(children, children.capacity()))
            }
        }
    }

    fn of(node: Node<WIDTH>) -> Self {
        Self {
            first: node.first(),
            len: node.len(),
            node,
        }
    }

    const fn width(&self) -> usize {
        match &self.node {
            Node::Leaf(slots) => slots.len(),
            Node::Branch(children) => children.len(),
        }
    }

    /// Edits like [`KeyTree::edit`], and then adds or removes a level if the root needs that.
    fn edit_root(
        &mut self,
        compare: &impl Fn(Ref) -> Ordering,
        change: impl FnOnce(&mut Vec<Slot>, Result<usize, usize>),
    ) {
        self.edit(compare, change);
        if self.width() > WIDTH {
            let mut children = vec![std::mem::take(self)];
            Self::rebalance(&mut children, 0);
            *self = Self::of(Node::Branch(children));
        } else if let Node::Branch(children) = &mut self.node
            && children.len() == 1
        {
            *self = children.remove(0);
        }
    }

    /// Calls `change` with the leaf to which `compare` leads, and with the result of a binary search in it. It may add or remove one slot.
    fn edit(&mut self, compare: &impl Fn(Ref) -> Ordering, change: impl FnOnce(&mut Vec<Slot>, Result<usize, usize>)) {
        match &mut self.node {
            Node::Leaf(slots) => {
                let found = slots.binary_search_by(|slot| compare(slot.entry));
                change(slots, found);
                self.len = slots.len() as u32;
            }
            Node::Branch(children) => {
                let place = children[1..].partition_point(|child| compare(child.first).is_le());
                self.len -= children[place].len;
                children[place].edit(compare, change);
                self.len += children[place].len;
                Self::rebalance(children, place);
            }
        }
        self.first = self.node.first();
    }

    /// Joins the child at `place` with a neighbour if it is too narrow, and halves the result if that is too wide.
    fn rebalance(children: &mut Vec<Self>, mut place: usize) {
        if children[place].width() < Self::MIN_WIDTH {
            place = place.min(children.len() - 2);
            let upper = remove_at(children, place + 1);
            children[place].len += upper.len;
            match (&mut children[place].node, upper.node) {
                (Node::Leaf(lower), Node::Leaf(upper)) => join(lower, upper),
                (Node::Branch(lower), Node::Branch(upper)) => join(lower, upper),
                _ => unreachable!("invariant: all leaves have the same depth"),
            }
        }
        if children[place].width() > WIDTH {
            let upper = Self::of(match &mut children[place].node {
                Node::Leaf(slots) => Node::Leaf(halve(slots)),
                Node::Branch(subtrees) => Node::Branch(halve(subtrees)),
            });
            children[place].len -= upper.len;
            insert_at(children, place + 1, upper);
        }
    }
}

impl<const WIDTH: usize> Node<WIDTH> {
    fn first(&self) -> Ref {
        match self {
            Self::Leaf(slots) => slots.first().map_or(NIL, |slot| slot.entry),
            Self::Branch(children) => children[0].first,
        }
    }

    fn len(&self) -> u32 {
        match self {
            Self::Leaf(slots) => slots.len() as u32,
            Self::Branch(children) => children.iter().map(|child| child.len).sum(),
        }
    }
}

fn insert_at<T>(items: &mut Vec<T>, place: usize, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact(GROWTH);
    }
    items.insert(place, item);
}

fn remove_at<T>(items: &mut Vec<T>, place: usize) -> T {
    let item = items.remove(place);
    if items.capacity() - items.len() > 2 * GROWTH {
        shrink(items);
    }
    item
}

fn join<T>(lower: &mut Vec<T>, upper: Vec<T>) {
    lower.reserve_exact(upper.len());
    lower.extend(upper);
}

/// Removes and returns the upper half.
fn halve<T>(items: &mut Vec<T>) -> Vec<T> {
    let upper = items.split_off(items.len() / 2);
    shrink(items);
    upper
}

/// Moves the items to a block of their size. `Vec::shrink_to_fit` would let the allocator keep a block that is up to twice as large.
fn shrink<T>(items: &mut Vec<T>) {
    let mut fitting = Vec::with_capacity(items.len());
    fitting.append(items);
    *items = fitting;
}

/// Returns the bytes that a node has allocated, and panics if too many of them are unused.
fn checked_bytes<T>(items: &[T], capacity: usize) -> usize {
    assert!(capacity - items.len() <= 2 * GROWTH, "a node wastes memory");
    capacity * size_of::<T>()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use generation_proto::splitmix;

    use super::*;
    use crate::config::ORDER_BYTES;

    /// Returns the comparison with `key`. A reference here is twice its key, plus one after a move.
    fn to(key: u32) -> impl Fn(Ref) -> Ordering {
        move |entry| (entry / 2).cmp(&key)
    }

    #[test]
    fn a_tree_behaves_like_a_sorted_map_while_it_grows_and_shrinks() {
        let mut random = 1;
        let mut below = |bound: u32| (splitmix::next(&mut random) % u64::from(bound)) as u32;
        let mut tree = KeyTree::<8>::default();
        let mut model = BTreeMap::new();
        let mut heights = Vec::new();
        for inserted_percent in [90, 50, 0, 0, 70] {
            for step in 0..3_000 {
                let key = below(600);
                match model.get(&key).copied() {
                    old if below(100) < inserted_percent => {
                        tree.insert(Slot::new(0, 2 * key), to(key));
                        model.insert(key, old.unwrap_or(2 * key));
                    }
                    Some(old) if below(4) == 0 => {
                        tree.replace(old, Some(old ^ 1), to(key));
                        model.insert(key, old ^ 1);
                    }
                    old => {
                        tree.replace(old.unwrap_or(2 * key), None, to(key));
                        model.remove(&key);
                    }
                }
                if step % 10 > 0 {
                    continue;
                }
                heights.push(tree.check().0);
                let keys = key..key + below(200);
                let ranks = tree.rank(|entry| entry / 2 < keys.start)..tree.rank(|entry| entry / 2 < keys.end);
                let is_descending = below(2) == 0;
                let mut leaves: Vec<Vec<Ref>> = Vec::new();
                let _: ControlFlow<()> = tree.visit(ranks, is_descending, &mut |slots| {
                    let place = if is_descending { 0 } else { leaves.len() };
                    leaves.insert(place, slots.iter().map(|slot| slot.entry).collect());
                    ControlFlow::Continue(())
                });
                assert_eq!(
                    leaves.concat(),
                    Vec::from_iter(model.range(keys).map(|(_, entry)| *entry))
                );
                assert_eq!(tree.len(), model.len());
            }
        }
        let highest = heights.iter().position(|height| *height == 4).unwrap();
        assert!(heights[highest..].contains(&1));
    }

    #[test]
    fn a_tree_takes_less_than_it_is_charged_in_any_order_of_writes() {
        const KEYS: u32 = 20_000;
        for stride in [1, KEYS - 1, 7_919] {
            let mut tree: KeyTree = KeyTree::default();
            let keys = (0..KEYS).map(|step| step * stride % KEYS);
            keys.clone().for_each(|key| tree.insert(Slot::new(0, 2 * key), to(key)));
            assert!(tree.check().1 < tree.len() * ORDER_BYTES as usize);
            for key in keys.filter(|key| key % 5 > 0) {
                tree.replace(2 * key, None, to(key));
            }
            assert!(tree.check().1 < tree.len() * ORDER_BYTES as usize);
        }
    }
}
