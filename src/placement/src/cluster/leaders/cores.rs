//! Evens out the leaders over each node's cores. A shard starts on the core of its number modulo the node's cores, so this is a matter of
//! which shards a node leads.
//!
//! # Invariants
//! - Shards rotate among nodes, so every node leads as many as before.
//! - Only shards of the same load level take each other's place, so no exchange for load is undone.
//! - Each rotation lowers the sum of the squares of the cores' counts, so rotations end.

use std::ops::Range;

use super::assignment::Assignment;
use crate::cluster::allowance::Allowance;

/// Moves that all searches of one [`Rotations`] examine. It bounds the controller's time in a large cluster whose placement allows no more.
const MAX_MOVES: usize = 1 << 20;

/// Examined moves that count as one unit of an [`Allowance`].
const MOVES_PER_UNIT: usize = 2;

/// A shard that would go to a node, after the move at `before` has made its old leader lead one too many.
#[derive(Debug, Clone, Copy)]
struct Move {
    shard: u16,
    to: usize,
    before: Option<usize>,
}

/// The shards that each core leads. The cores of all nodes are numbered in one sequence.
#[derive(Debug)]
struct Counts {
    /// By node: the numbers of its cores.
    cores: Vec<Range<usize>>,
    /// By core.
    led: Vec<usize>,
}

impl Counts {
    fn new(assignment: &Assignment) -> Self {
        let mut counts = Self {
            cores: Vec::new(),
            led: Vec::new(),
        };
        for node in assignment.nodes() {
            let cores = counts.led.len()..counts.led.len() + assignment.cores(node);
            counts.led.resize(cores.end, 0);
            counts.cores.push(cores);
            counts.recount(assignment, node);
        }
        counts
    }

    fn recount(&mut self, assignment: &Assignment, node: usize) {
        self.led[self.cores[node].clone()].fill(0);
        for shard in assignment.led_by(node) {
            let (core, _) = self.of(node, *shard);
            self.led[core] += 1;
        }
    }

    /// A shard's core on a node, and how many that leads.
    fn of(&self, node: usize, shard: u16) -> (usize, usize) {
        let cores = &self.cores[node];
        let core = cores.start + usize::from(shard) % cores.len();
        (core, self.led[core])
    }

    /// Whether a shard's core on a node leads at least two more than another.
    fn is_crowded(&self, node: usize, shard: u16) -> bool {
        let (_, count) = self.of(node, shard);
        self.led[self.cores[node].clone()]
            .iter()
            .any(|other| other + 2 <= count)
    }
}

/// Passes over the shards, which rotate them until no core can be relieved.
#[derive(Debug)]
pub(super) struct Rotations {
    counts: Counts,
    /// The rest of this pass.
    shards: Range<u16>,
    /// Whether this pass has changed anything.
    has_rotated: bool,
    moves_left: usize,
}

impl Rotations {
    pub(super) fn new(assignment: &Assignment) -> Self {
        Self {
            counts: Counts::new(assignment),
            shards: assignment.shards(),
            has_rotated: false,
            moves_left: MAX_MOVES,
        }
    }

    /// Relieves the core of the next shard, if it is crowded and a rotation helps. Returns `false` once nothing is left to try.
    pub(super) fn advance(&mut self, assignment: &mut Assignment, allowance: &Allowance) -> bool {
        let Some(shard) = self.shards.next() else {
            self.shards = assignment.shards();
            return std::mem::take(&mut self.has_rotated);
        };
        allowance.spend(1);
        if let Some(home) = assignment
            .leader(shard)
            .filter(|node| self.counts.is_crowded(*node, shard))
        {
            let before = self.moves_left;
            let rotation = self.search(assignment, shard, home).unwrap_or_default();
            allowance.spend((before - self.moves_left) / MOVES_PER_UNIT);
            for step in &rotation {
                assignment.assign(step.shard, Some(step.to));
            }
            for step in &rotation {
                self.counts.recount(assignment, step.to);
            }
            self.has_rotated |= !rotation.is_empty();
        }
        self.moves_left > 0
    }

    /// The shortest rotation that takes `first` from `home` and gives that a shard on a much emptier core. No other node gets less even.
    fn search(&mut self, assignment: &Assignment, first: u16, home: usize) -> Option<Vec<Move>> {
        let counts = &self.counts;
        let (_, crowd) = counts.of(home, first);
        let (mut moves, mut is_reached) = (Vec::<Move>::new(), vec![false; counts.led.len()]);
        // The shards that can leave a node once the move at `before` has arrived there.
        let (mut leaving, mut before) = (vec![first], None::<usize>);
        loop {
            for shard in leaving.drain(..) {
                for &to in assignment.options(shard) {
                    self.moves_left = self.moves_left.checked_sub(1)?;
                    let (step, (core, count)) = (Move { shard, to, before }, counts.of(to, shard));
                    let path = || std::iter::successors(before.map(|at| moves[at]), |step| Some(moves[step.before?]));
                    if to == home {
                        if count + 2 <= crowd {
                            return Some(path().chain([step]).collect());
                        }
                    } else if !is_reached[core] && !path().any(|step| step.to == to) {
                        is_reached[core] = true;
                        moves.push(step);
                    }
                }
            }
            let at = before.map_or(0, |at| at + 1);
            let Move { shard, to, .. } = *moves.get(at)?;
            let (core, count) = counts.of(to, shard);
            let makes_room = |other: &u16| {
                let (other_core, other_count) = counts.of(to, *other);
                assignment.load(*other) == assignment.load(first) && (other_core == core || other_count > count)
            };
            leaving.extend(assignment.led_by(to).iter().copied().filter(makes_room));
            before = Some(at);
        }
    }
}
