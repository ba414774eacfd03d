//! Checks wall clocks against each other: any clock that is far from the median of all nodes is wrong.
//!
//! A leader stamps writes with its clock, and shard time never goes back, so a clock that is ahead expires entries early on all replicas,
//! irreversibly. A node with a wrong clock therefore does not lead (`cluster::leadership`).
//!
//! # Invariants
//! - **Two clocks that differ prove nothing**: a clock is wrong only if more than half of all known clocks disagree with it.
//! - A wrong clock counts as right again only well within the bound, so that one at the bound does not flap.
//!
//! Pure: offsets in, verdict out.

use crate::types::time::Verdict;

/// Milliseconds by which a clock may differ from the median.
pub(crate) const TOLERATED_MS: u64 = 1_000;

/// Milliseconds within which a wrong clock counts as right again.
const RIGHT_MS: u64 = 750;

/// The state of a cluster's clocks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Clocks {
    /// How far this node's clock is ahead of the median (negative: behind), in milliseconds.
    pub skew_ms: i64,
    /// The nodes whose clocks are wrong, which may include this one.
    pub wrong: Vec<u64>,
    /// Whether a majority of the nodes, this one included, agrees with this node's clock.
    pub is_agreed: bool,
}

impl Clocks {
    /// Finds the wrong clocks. `offsets` is how far each other node's clock is ahead of that of node `own`, in milliseconds.
    pub fn judge(&mut self, own: u64, offsets: &[(u64, i64)]) {
        let mut all: Vec<(u64, i64)> = offsets.to_vec();
        all.push((own, 0));
        let mut sorted: Vec<i64> = all.iter().map(|(_, offset)| *offset).collect();
        sorted.sort_unstable();
        // With an even number of clocks either middle one may be right, so each clock is compared with the nearer.
        let (low, high) = (sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
        let skew = |offset: i64| offset.saturating_sub(offset.clamp(low, high));
        self.skew_ms = skew(0);
        let before = std::mem::take(&mut self.wrong);
        let wrong = all.iter().filter(|(node, offset)| {
            let bound = if before.contains(node) { RIGHT_MS } else { TOLERATED_MS };
            skew(*offset).unsigned_abs() > bound
        });
        self.wrong = wrong.map(|(node, _)| *node).collect();
        self.wrong.sort_unstable();
    }

    /// Records whether a majority of `nodes` agrees with this node's clock, given the same offsets.
    pub fn count(&mut self, nodes: usize, offsets: &[(u64, i64)]) {
        let close = offsets
            .iter()
            .filter(|(_, offset)| offset.unsigned_abs() <= TOLERATED_MS);
        self.is_agreed = nodes > 0 && (close.count() + 1) * 2 > nodes;
    }

    /// The verdict on the clock of node `own`.
    pub fn verdict(&self, own: u64) -> Verdict {
        match (self.is_agreed, self.wrong.contains(&own)) {
            (_, true) => Verdict::Wrong,
            (true, false) => Verdict::Agreed,
            (false, false) => Verdict::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(offsets: &[(u64, i64)]) -> Clocks {
        let mut clocks = Clocks::default();
        clocks.judge(1, offsets);
        clocks
    }

    fn clocks(skew_ms: i64, wrong: &[u64]) -> Clocks {
        let wrong = wrong.to_vec();
        Clocks {
            skew_ms,
            wrong,
            is_agreed: false,
        }
    }

    #[test]
    fn the_one_that_differs_from_the_others_is_wrong_and_all_of_them_say_so() {
        for off in [5_000, -5_000] {
            // From the view of the wrong node, and of another one.
            let accused = judged(&[(2, -off), (3, -off)]);
            assert_eq!(accused, clocks(off, &[1]));
            assert_eq!(judged(&[(2, 0), (3, off)]), clocks(0, &[3]));
        }
        assert_eq!(judged(&[(2, 400), (3, -400)]), clocks(0, &[]));
        assert_eq!(judged(&[(2, 1_000), (3, 0)]), clocks(0, &[]));
        assert_eq!(judged(&[(2, 1_001), (3, 0)]), clocks(0, &[2]));
    }

    #[test]
    fn fewer_than_three_clocks_accuse_nobody() {
        assert_eq!(judged(&[]), clocks(0, &[]));
        assert_eq!(judged(&[(2, 90_000)]), clocks(0, &[]));
        // Two pairs prove nothing either.
        assert_eq!(judged(&[(2, 0), (3, 9_000), (4, 9_000)]), clocks(0, &[]));
        assert_eq!(judged(&[(2, 0), (3, 0), (4, 9_000), (5, 9_000)]), clocks(0, &[4, 5]));
    }

    #[test]
    fn one_at_the_bound_does_not_go_back_and_forth() {
        let mut clocks = judged(&[(2, -1_100), (3, -1_100)]);
        for (offset, is_wrong) in [(-900, true), (-751, true), (-750, false), (-900, false), (-1_001, true)] {
            clocks.judge(1, &[(2, offset), (3, offset)]);
            assert_eq!(clocks.wrong.contains(&1), is_wrong, "{offset}");
            assert_eq!(clocks.skew_ms, -offset);
        }
    }

    #[test]
    fn clocks_at_the_ends_of_time_are_only_wrong() {
        let clocks = judged(&[(2, i64::MIN), (3, i64::MAX), (4, 0)]);
        assert_eq!(clocks.wrong, [2, 3]);
    }
}
