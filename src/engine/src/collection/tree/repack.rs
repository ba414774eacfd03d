//! A tree's part of a [round](crate::repack).

use std::sync::Arc;

use super::block::{Block, MOVED_BYTES};
use super::{Node, Tree};
use crate::repack::Repack;

impl Tree {
    /// Moves its nodes from a rank on, as far as they should and have no clones. Returns the rank at which the step was spent.
    pub(crate) fn repack(&mut self, from: u64, step: &mut Repack) -> Option<u64> {
        let branch = match &mut self.node {
            Node::Leaf(block) => {
                if step.wants(&block[..]) && block.len() <= MOVED_BYTES && Arc::strong_count(block) == 1 {
                    step.note_move(block.len());
                    *block = Block(block[..].into());
                }
                return None;
            }
            Node::Branch(branch) => branch,
        };
        let children = Arc::get_mut(branch)?;
        if from == 0 && (step.wants(children) || step.wants(&children[..])) {
            let mut moved = Vec::with_capacity(children.len());
            moved.append(children);
            step.note_move(size_of_val(&moved[..]));
            *branch = Arc::new(moved);
        }
        let mut start = 0;
        for child in Arc::get_mut(branch)? {
            let end = start + child.sum.count;
            if start > from && step.is_spent() {
                return Some(start);
            }
            if end > from
                && let Some(rank) = child.repack(from.saturating_sub(start), step)
            {
                return Some(start + rank);
            }
            start = end;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::Order;
    use super::*;

    fn addresses(tree: &Tree) -> Vec<usize> {
        match &tree.node {
            Node::Leaf(block) => vec![block.as_ptr().addr()],
            Node::Branch(children) => children.iter().flat_map(addresses).collect(),
        }
    }

    /// Returns the number of steps.
    fn round(tree: &mut Tree, is_sparse: fn(usize) -> bool) -> usize {
        let mut rank = Some(0);
        std::iter::from_fn(|| {
            rank = tree.repack(rank?, &mut Repack::new(is_sparse, 40));
            Some(())
        })
        .count()
    }

    #[test]
    fn a_round_moves_each_sparse_leaf_in_bounded_steps_unless_it_has_clones() {
        let mut tree = Tree::of_values(vec![7; 100_000].chunks(100)).hashed();
        let before = addresses(&tree);
        let sum = tree.sum;
        assert!((20..100).contains(&round(&mut tree, |_| false)));
        let clone = tree.clone();
        round(&mut tree, |_| true);
        assert_eq!(addresses(&tree), before);
        drop(clone);
        round(&mut tree, |_| true);
        assert!(addresses(&tree).iter().zip(before).all(|(now, before)| *now != before));
        tree.check(Order::Position);
        assert_eq!(tree.sum, sum);
    }
}
