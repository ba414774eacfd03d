//! The part of a tree that it does not share with another version of itself.

use std::sync::Arc;

use super::{Node, Sum, Tree};
use crate::collection::Size;

impl Tree {
    /// The extent of the leaves that `other` lacks. Both trees are unfolded level by level, without the nodes that they share, so the work
    /// grows with their difference. It is added to `work`. A level of more than `most_nodes` ends the search, and counts as not shared.
    pub(in crate::collection) fn apart_from(&self, other: &Self, most_nodes: usize, work: &mut usize) -> Size {
        let (top, other_top) = self.narrowed(other, work);
        if matches!((&top.node, &other_top.node), (Node::Leaf(_), Node::Leaf(_))) && !top.is(other_top) {
            let Sum { count, bytes, .. } = top.sum;
            return Size { count, bytes };
        }
        let mut own = vec![top];
        let mut others = vec![other_top];
        let mut height = top.height();
        let mut other_height = other_top.height();
        loop {
            *work += own.len() + others.len();
            if height == other_height {
                // Only `own` and the shared nodes are sorted, because after a long append `others` has far more.
                let own_addresses = sorted_addresses(own.iter().copied());
                let is_shared = |node: &mut &Self| own_addresses.binary_search(&node.address()).is_ok();
                let shared = sorted_addresses(others.extract_if(.., is_shared));
                own.retain(|node| shared.binary_search(&node.address()).is_err());
            }
            let level = height.max(other_height);
            if level == 0 || own.is_empty() || own.len() + others.len() > most_nodes {
                let (count, bytes) = own
                    .iter()
                    .fold((0, 0), |sum, node| (sum.0 + node.sum.count, sum.1 + node.sum.bytes));
                return Size { count, bytes };
            }
            for (nodes, height) in [(&mut own, &mut height), (&mut others, &mut other_height)] {
                if *height == level {
                    (*nodes, *height) = (nodes.iter().flat_map(|node| node.children()).collect(), level - 1);
                }
            }
        }
    }

    /// Descends in both trees for as long as they differ in exactly one child, and returns the two nodes that hold the whole difference.
    /// After an edit within one leaf, those are its two versions.
    fn narrowed<'a>(&'a self, other: &'a Self, work: &mut usize) -> (&'a Self, &'a Self) {
        let mut pair = (self, other);
        while pair.0.children().len() == pair.1.children().len() {
            *work += 2 * pair.0.children().len();
            let children = pair.0.children().iter().zip(pair.1.children());
            let mut differing = children.filter(|(own, other)| !own.is(other));
            match (differing.next(), differing.next()) {
                (Some(only), None) => pair = only,
                _ => break,
            }
        }
        pair
    }

    /// Whether both are the same node in memory.
    fn is(&self, other: &Self) -> bool {
        self.address() == other.address()
    }

    fn children(&self) -> &[Self] {
        match &self.node {
            Node::Leaf(_) => &[],
            Node::Branch(children) => children,
        }
    }

    fn height(&self) -> usize {
        std::iter::successors(self.children().first(), |node| node.children().first()).count()
    }

    fn address(&self) -> usize {
        match &self.node {
            Node::Leaf(run) => run.as_ptr().addr(),
            Node::Branch(children) => Arc::as_ptr(children).addr(),
        }
    }
}

fn sorted_addresses<'a>(nodes: impl Iterator<Item = &'a Tree>) -> Vec<usize> {
    let mut addresses: Vec<usize> = nodes.map(Tree::address).collect();
    addresses.sort_unstable();
    addresses
}

#[cfg(test)]
mod tests {
    use super::super::{Order, Scrap};
    use super::*;
    use crate::collection::element;
    use crate::collection::tree::Cut;

    #[test]
    fn a_version_holds_what_has_left_the_tree_and_little_more() {
        let run = |count: u32| {
            let mut run = Vec::new();
            (0..count).for_each(|number| element::put(&mut run, (&[], &number.to_le_bytes())));
            run
        };
        let old = Tree::new(&run(100_000), Order::Position);
        let mut new = old.clone();
        let scrap = &mut Scrap::default();
        let cut = &mut Cut {
            bookmark: crate::collection::element::Bookmark::default(),
            order: Order::Position,
            scrap,
            removed: None,
        };
        let apart = |new: &Tree, most_nodes| old.apart_from(new, most_nodes, &mut 0).count;
        assert_eq!(apart(&new, 1_000), 0);
        new.splice(100_000..100_000, &run(200_000), cut);
        assert!(apart(&new, 100_000) <= 100);
        new.splice(0..60_000, &[], cut);
        assert!((60_000..60_200).contains(&apart(&new, 100_000)));
        assert!(apart(&new, 4) > 60_200, "a search that is cut short counts more");
        assert_eq!(apart(&Tree::new(&run(100_000), Order::Position), 100_000), 100_000);
    }
}
