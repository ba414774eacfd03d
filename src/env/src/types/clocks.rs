//! Compares the nodes' wall clocks, to find the time that a majority confirms and the clocks that are wrong.
//!
//! A leader stamps writes with its time, and shard time never goes back, so a time that is ahead expires entries early on all replicas,
//! irreversibly.
//!
//! | known clocks | time | wrong clocks |
//! |---|---|---|
//! | a majority of the nodes agrees | theirs, confirmed | those far from the median |
//! | no majority, and this node has a confirmed time | that one | those far from it, unless all are |
//! | otherwise, if most of the known ones agree | theirs, unconfirmed | those far from the median |
//! | otherwise | the earliest, which all of them have passed | none |
//!
//! A wrong clock counts as right again only well within the bound, so that one at the bound does not flap.
//!
//! Pure: offsets in, verdict out. Not here: how a core follows the verdict (`types::time`).

use generation_mutants::mutants::{Mutant, active};

use crate::types::time::{Reading, Verdict};

/// Milliseconds by which a clock may differ from the median.
const TOLERATED_MS: u64 = 1_000;

/// Milliseconds within which a wrong clock counts as right again.
const RIGHT_MS: u64 = 750;

/// A verdict's time is kept while new estimates are this close to it, so that their noise is not sent to every core.
const NOISE_MS: u64 = 50;

/// The state of a cluster's clocks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Clocks {
    /// How far this node's clock is ahead of the others (negative: behind), in milliseconds. If nothing shows which clock is right, this
    /// is the distance to the farthest.
    pub skew_ms: i64,
    /// The nodes whose clocks are wrong, which may include this one.
    pub wrong: Vec<u64>,
    /// Without a majority, the nodes that would pass a leadership on. If nothing shows which clock is right, those whose clocks are behind
    /// the latest leave the leading to that node, which may have a confirmed time, and otherwise uses the earliest as they would.
    pub declining: Vec<u64>,
    /// The time that this node's cores follow.
    pub verdict: Verdict,
}

impl Clocks {
    /// Compares the clocks of a cluster of `nodes`. `offsets` is how far each other known clock is ahead of that of node `own`, in
    /// milliseconds.
    pub fn judge(&mut self, own: u64, nodes: usize, offsets: &[(u64, i64)], reading: &Reading) {
        let mut all: Vec<(u64, i64)> = offsets.to_vec();
        all.push((own, 0));
        all.sort_unstable_by_key(|(_, offset)| *offset);
        let near = |time: i64| {
            all.iter()
                .filter(|(_, offset)| offset.abs_diff(time) <= TOLERATED_MS)
                .count()
        };
        // With an even number of clocks either middle one may be right, so each clock is compared with the nearer.
        let middle = (all[(all.len() - 1) / 2].1, all[all.len() / 2].1);
        let median = 0.clamp(middle.0, middle.1);
        let agreeing = near(median).max(near(0));
        let last_base_ms = self.verdict.base_ms();
        let base = |offset: i64| {
            let base_ms = reading.base_of(offset);
            last_base_ms
                .filter(|last| last.abs_diff(base_ms) <= NOISE_MS)
                .unwrap_or(base_ms)
        };
        self.declining.clear();
        // The nodes that do not lead in the view of one without a majority or a confirmed time.
        let is_most = agreeing * 2 > all.len();
        let latest = all[all.len() - 1].1;
        let declines = |offset: i64| {
            let right = if is_most {
                offset.clamp(middle.0, middle.1)
            } else {
                latest
            };
            offset.abs_diff(right) > TOLERATED_MS
        };
        let declining = all.iter().filter(|(_, offset)| declines(*offset));
        let declining: Vec<u64> = declining.map(|(node, _)| *node).collect();

        if nodes > 0 && agreeing * 2 > nodes {
            self.accuse(&all, middle);
            self.verdict = if self.wrong.contains(&own) {
                Verdict::Wrong(base(median))
            } else {
                Verdict::Agreed(base(0))
            };
        } else if let Some(confirmed) = reading.confirmed_offset_ms() {
            if near(confirmed) == 0 {
                // Every known clock has jumped, or this one is the only one. That is no news against any of them.
                all.retain(|(node, _)| self.wrong.contains(node));
            }
            self.accuse(&all, (confirmed, confirmed));
            self.verdict = if self.wrong.contains(&own) {
                // The others may have restarted, and would hand the leaderships back. This node leads with the confirmed time.
                let is_other = |node: &u64| *node != own && !active(Mutant::ClocksTradeLeaders);
                self.declining.extend(declining.into_iter().filter(is_other));
                Verdict::Wrong(base(confirmed))
            } else {
                self.skew_ms = 0;
                Verdict::Undecided(base(confirmed))
            };
        } else if offsets.is_empty() {
            self.wrong.clear();
            self.skew_ms = 0;
        } else if is_most {
            self.accuse(&all, middle);
            self.verdict = Verdict::Undecided(base(median));
        } else {
            let earliest = all[0].1;
            self.declining = declining;
            self.wrong.clear();
            let farthest = std::cmp::max_by_key(earliest, latest, |offset| offset.unsigned_abs());
            self.skew_ms = farthest.saturating_neg();
            self.verdict = Verdict::Undecided(base(earliest));
        }
    }

    /// Finds the clocks that are far from a range of offsets.
    fn accuse(&mut self, all: &[(u64, i64)], (low, high): (i64, i64)) {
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

    /// Whether a node's clock lets it lead.
    pub fn may_lead(&self, node: u64) -> bool {
        !self.wrong.contains(&node) && !self.declining.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::time::NodeClock;

    const WALL_MS: i64 = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;

    /// Node 1 at the moment of its boot, so that a verdict's base is a time.
    #[derive(Default)]
    struct Node {
        clocks: Clocks,
        clock: NodeClock,
        stepped_ms: i64,
    }

    impl Node {
        fn judge(&mut self, nodes: usize, offsets: &[(u64, i64)]) -> Clocks {
            let reading = self.clock.read((WALL_MS + self.stepped_ms).cast_unsigned(), 0);
            self.clocks.judge(1, nodes, offsets, &reading);
            self.clock.judge(self.clocks.verdict, &reading);
            self.clocks.clone()
        }
    }

    fn judged(nodes: usize, offsets: &[(u64, i64)]) -> Clocks {
        Node::default().judge(nodes, offsets)
    }

    fn clocks(skew_ms: i64, wrong: &[u64], verdict: Verdict) -> Clocks {
        Clocks {
            skew_ms,
            wrong: wrong.to_vec(),
            declining: Vec::new(),
            verdict,
        }
    }

    #[test]
    fn the_one_that_differs_from_the_others_is_wrong_and_all_of_them_say_so() {
        let agreed = Verdict::Agreed(WALL_MS);
        for off in [5_000, -5_000] {
            // From the view of the wrong node, and of another one.
            let accused = judged(3, &[(2, -off), (3, -off)]);
            assert_eq!(accused, clocks(off, &[1], Verdict::Wrong(WALL_MS - off)));
            assert_eq!(judged(3, &[(2, 0), (3, off)]), clocks(0, &[3], agreed));
        }
        assert_eq!(judged(3, &[(2, 400), (3, -400)]), clocks(0, &[], agreed));
        assert_eq!(judged(3, &[(2, 1_000), (3, 0)]), clocks(0, &[], agreed));
        assert_eq!(judged(3, &[(2, 1_001), (3, 0)]), clocks(0, &[2], agreed));
        let offsets = [(2, 0), (3, 0), (4, 9_000), (5, 9_000)];
        assert_eq!(judged(5, &offsets), clocks(0, &[4, 5], agreed));
    }

    #[test]
    fn one_clock_confirms_only_a_cluster_of_one() {
        assert_eq!(judged(1, &[]).verdict, Verdict::Agreed(WALL_MS));
        assert_eq!(judged(3, &[]), Clocks::default());
        assert_eq!(judged(0, &[]), Clocks::default());
    }

    #[test]
    fn clocks_without_a_majority_give_the_earliest_time_and_accuse_nobody() {
        for (offsets, earliest, behind) in [
            (&[(2, HOUR)][..], 0, &[1][..]),
            (&[(2, -HOUR)], -HOUR, &[2]),
            (&[(2, -HOUR), (3, HOUR)], -HOUR, &[2, 1]),
        ] {
            let clocks = judged(3, offsets);
            assert_eq!(clocks.verdict, Verdict::Undecided(WALL_MS + earliest));
            assert_eq!((&clocks.wrong[..], &clocks.declining[..]), (&[][..], behind));
            assert_eq!(clocks.skew_ms.abs(), HOUR);
        }
    }

    #[test]
    fn most_of_the_known_clocks_give_an_unconfirmed_time() {
        let undecided = Verdict::Undecided(WALL_MS);
        assert_eq!(judged(5, &[(2, 0), (3, -HOUR)]), clocks(0, &[3], undecided));
    }

    #[test]
    fn a_verdict_outlasts_its_majority_until_the_clock_is_corrected() {
        let mut node = Node::default();
        let accused = node.judge(3, &[(2, -HOUR), (3, -HOUR)]);
        let with_one = node.judge(3, &[(2, -HOUR)]);
        assert_eq!((&with_one.wrong, with_one.verdict), (&accused.wrong, accused.verdict));
        assert_eq!(node.judge(3, &[]), accused);
        node.stepped_ms = -HOUR;
        assert!(node.judge(3, &[]).may_lead(1));
    }

    #[test]
    fn a_confirmed_time_decides_between_two_clocks_unless_both_have_jumped() {
        let mut node = Node::default();
        node.judge(3, &[(2, 0)]);
        assert_eq!(node.judge(3, &[(3, HOUR)]).wrong, [3]);
        node.judge(3, &[(2, 0)]);
        node.stepped_ms = HOUR;
        assert_eq!(node.judge(5, &[(2, 0)]).wrong, [0; 0]);
        assert_eq!(node.judge(5, &[(2, -HOUR)]).wrong, [1]);
    }

    #[test]
    fn a_wrong_clock_with_a_confirmed_time_hands_over_only_to_nodes_that_would_not_hand_back() {
        for (nodes, offsets, successors) in [
            (3, &[(2, -HOUR)][..], &[][..]),
            (5, &[(2, -HOUR), (3, 0)], &[]),
            (5, &[(2, -HOUR), (3, -HOUR)], &[2, 3]),
        ] {
            let mut node = Node::default();
            node.judge(3, &[(2, -HOUR), (3, -HOUR)]);
            let clocks = node.judge(nodes, offsets);
            let others = offsets.iter().map(|(node, _)| *node);
            assert!(
                others
                    .filter(|node| clocks.may_lead(*node))
                    .eq(successors.iter().copied())
            );
        }
    }

    #[test]
    fn one_at_the_bound_does_not_go_back_and_forth() {
        let mut node = Node::default();
        node.judge(3, &[(2, -1_100), (3, -1_100)]);
        for (offset, is_wrong) in [(-900, true), (-751, true), (-750, false), (-900, false), (-1_001, true)] {
            let clocks = node.judge(3, &[(2, offset), (3, offset)]);
            assert_eq!(clocks.wrong.contains(&1), is_wrong, "{offset}");
            assert_eq!(clocks.skew_ms, -offset);
        }
    }

    #[test]
    fn clocks_at_the_ends_of_time_are_only_wrong() {
        assert_eq!(judged(5, &[(2, i64::MIN), (3, i64::MAX), (4, 0), (5, 0)]).wrong, [2, 3]);
        assert_eq!(judged(3, &[(2, i64::MIN)]).verdict, Verdict::Undecided(0));
    }
}
