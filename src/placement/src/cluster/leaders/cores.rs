//! Evens out the leaders over each node's cores. A shard starts on the core of its number modulo the node's cores, so this is a matter of
//! which shards a node leads.
//!
//! # Invariants
//! - Shards rotate among nodes, so every node leads as many as before.
//! - Only shards of the same load level take each other's place, so no exchange for load is undone.
//! - Each rotation lowers the sum of the squares of the cores' counts, so rotations end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::assignment::Assignment;

/// Moves that one call examines. It bounds the controller's time in a large cluster whose placement allows no more.
const MAX_STEPS: usize = 1 << 20;

/// A shard that would go to a node, after the move at `before` has made its old leader lead one too many.
#[derive(Debug, Clone, Copy)]
struct Step {
    shard: u16,
    to: u64,
    before: Option<usize>,
}

/// By node: the shards that each of its cores leads.
struct Counts(BTreeMap<u64, Vec<usize>>);

impl Counts {
    fn new(assignment: &Assignment) -> Self {
        let count = |(node, cores): (u64, usize)| {
            let mut counts = vec![0; cores];
            for shard in assignment.led_by(node) {
                counts[usize::from(shard) % cores] += 1;
            }
            (node, counts)
        };
        Self(assignment.cores().map(count).collect())
    }

    /// A shard's core on a node, and how many that leads.
    fn of(&self, node: u64, shard: u16) -> (usize, usize) {
        let counts = &self.0[&node];
        let core = usize::from(shard) % counts.len();
        (core, counts[core])
    }

    /// Whether a shard's core on a node leads at least two more than another.
    fn is_crowded(&self, node: u64, shard: u16) -> bool {
        let (_, count) = self.of(node, shard);
        self.0[&node].iter().any(|other| other + 2 <= count)
    }
}

/// Rotates shards until no core can be relieved.
pub(super) fn even_out(assignment: &mut Assignment) {
    let (mut counts, mut steps_left) = (Counts::new(assignment), MAX_STEPS);
    let mut has_rotated = true;
    while std::mem::take(&mut has_rotated) {
        for shard in assignment.shards() {
            let Some(node) = assignment.leader(shard).filter(|node| counts.is_crowded(*node, shard)) else {
                continue;
            };
            if let Some(rotation) = rotation(assignment, &counts, (shard, node), &mut steps_left) {
                for step in rotation {
                    assignment.assign(step.shard, Some(step.to));
                }
                (counts, has_rotated) = (Counts::new(assignment), true);
            }
        }
    }
}

/// The shortest rotation that takes `first` from `home` and gives that a shard on a much emptier core. No other node gets less even.
fn rotation(
    assignment: &Assignment,
    counts: &Counts,
    (first, home): (u16, u64),
    steps_left: &mut usize,
) -> Option<Vec<Step>> {
    let (_, crowd) = counts.of(home, first);
    let (mut steps, mut reached) = (Vec::<Step>::new(), BTreeSet::new());
    let mut leaving = VecDeque::from([(first, None::<usize>)]);
    while let Some((shard, before)) = leaving.pop_front() {
        for &to in assignment.options(shard) {
            *steps_left = steps_left.checked_sub(1)?;
            let (step, (core, count)) = (Step { shard, to, before }, counts.of(to, shard));
            let mut path = std::iter::successors(before.map(|at| steps[at]), |step| Some(steps[step.before?]));
            if to == home {
                if count + 2 <= crowd {
                    return Some(path.chain([step]).collect());
                }
            } else if !path.any(|step| step.to == to) && reached.insert((to, core)) {
                let makes_room = |other: &u16| {
                    let (other_core, other_count) = counts.of(to, *other);
                    assignment.load(*other) == assignment.load(first) && (other_core == core || other_count > count)
                };
                let at = Some(steps.len());
                leaving.extend(assignment.led_by(to).filter(makes_room).map(|other| (other, at)));
                steps.push(step);
            }
        }
    }
    None
}
