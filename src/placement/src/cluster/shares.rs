//! Dealing things out in proportion to weights, by moving as few as that takes.
//!
//! Nodes hold numbers of things (replicas, leaderships), and a thing can be at some nodes only. What is fair is the least sum of
//! `count² / weight`: with equal weights that is the most even distribution there is, in the least maximum, the greatest minimum and
//! everything between. It is reached when no *path* leads from a node to another that it would be better to hold one more:
//! the first node gives a thing to a second, that one another thing to a third, and so on (Harvey, Ladner, Lovász and Tamir,
//! *Semi-Matchings for Bipartite Graphs and Load Balancing*, 2006). Weights are cores or KiB and counts are small, so everything is exact
//! in integers.

use std::cmp::Ordering;

use super::allowance::Allowance;

/// What a node holds, and what it should in proportion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) count: u64,
    /// At least 1.
    pub(super) weight: u64,
}

impl Share {
    /// Compares what one more would cost at either node.
    pub(super) fn cmp_taking(self, other: Self) -> Ordering {
        let own = 2 * self.count + 1;
        let others = 2 * other.count + 1;
        (own * other.weight).cmp(&(others * self.weight))
    }

    /// Compares what one less would save at either node; nothing held saves nothing.
    pub(super) fn cmp_giving(self, other: Self) -> Ordering {
        let own = (2 * self.count).saturating_sub(1);
        let others = (2 * other.count).saturating_sub(1);
        (own * other.weight).cmp(&(others * self.weight))
    }

    /// Whether it is better that `other` holds one of these.
    pub(super) fn should_give_to(self, other: Self) -> bool {
        self.cmp_moving_to(other).is_gt()
    }

    /// Whether it is as fair if `other` holds one of these.
    pub(super) fn is_as_fair_with(self, other: Self) -> bool {
        self.cmp_moving_to(other).is_eq()
    }

    /// Compares what one less would save here with what one more would cost there; where there is nothing nothing can move.
    fn cmp_moving_to(self, other: Self) -> Ordering {
        match self.count.checked_sub(1) {
            Some(rest) => ((rest + self.count) * other.weight).cmp(&((2 * other.count + 1) * self.weight)),
            None => Ordering::Less,
        }
    }
}

/// One thing going from a node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) shard: u16,
    pub(super) from: u64,
    pub(super) to: u64,
}

/// Two nodes of a path, by their indexes in the shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hop {
    pub(super) from: usize,
    pub(super) to: usize,
}

/// By index: the node from which a search has reached a node. A giver is reached from itself.
#[derive(Debug)]
pub(super) struct Reached(Vec<Option<usize>>);

impl Reached {
    pub(super) fn contains(&self, node: usize) -> bool {
        self.0[node].is_some()
    }

    fn hop_to(&self, to: usize) -> Option<Hop> {
        self.0[to].filter(|from| *from != to).map(|from| Hop { from, to })
    }
}

/// The shortest path that makes `shares` fairer, from the node that has most too much; its last hop first, so that no node holds
/// more than before at any time but the one at the end. Of equal nodes, the one with the lowest index is chosen.
///
/// Only nodes that `may_take` are given anything. `neighbours` appends the nodes that a node can give something to, in any order. It may
/// repeat them, and leave out those that the search has reached.
pub(super) fn fairer(
    shares: &[Share],
    may_take: impl Fn(usize) -> bool,
    allowance: &Allowance,
    mut neighbours: impl FnMut(usize, &Reached, &mut Vec<usize>),
) -> Option<Vec<Hop>> {
    allowance.spend(shares.len());
    let takers = (0..shares.len()).filter(|node| may_take(*node));
    let neediest = takers.map(|node| shares[node]).min_by(|a, b| a.cmp_taking(*b))?;
    let mut givers: Vec<usize> = (0..shares.len()).collect();
    givers.retain(|node| shares[*node].should_give_to(neediest));
    givers.sort_by(|a, b| shares[*b].cmp_giving(shares[*a]));
    // A later giver has less to spare, so no node that an earlier one has reached in vain is of use to it. Each node is searched once.
    let mut reached = Reached(vec![None; shares.len()]);
    givers
        .into_iter()
        .find_map(|giver| path(shares, giver, &mut reached, &mut neighbours))
}

/// Breadth first from `giver` to the nearest node that it should give to, and of the nearest to the neediest.
fn path(
    shares: &[Share],
    giver: usize,
    reached: &mut Reached,
    neighbours: &mut impl FnMut(usize, &Reached, &mut Vec<usize>),
) -> Option<Vec<Hop>> {
    if reached.contains(giver) {
        return None;
    }
    reached.0[giver] = Some(giver);
    let mut level = vec![giver];
    let mut found = Vec::new();
    while !level.is_empty() {
        let mut next = Vec::new();
        for node in level {
            neighbours(node, reached, &mut found);
            found.sort_unstable();
            for to in found.drain(..) {
                if !reached.contains(to) {
                    reached.0[to] = Some(node);
                    next.push(to);
                }
            }
        }
        let takers = next.iter().filter(|node| shares[giver].should_give_to(shares[**node]));
        if let Some(taker) = takers.min_by(|a, b| shares[**a].cmp_taking(shares[**b]).then(a.cmp(b))) {
            return Some(std::iter::successors(reached.hop_to(*taker), |last| reached.hop_to(last.from)).collect());
        }
        level = next;
    }
    None
}
