//! Evens out the leaders over each node's cores. A shard starts on the core of its number modulo the node's cores, so this is a matter of
//! which shards a node leads.
//!
//! # Invariants
//! - Shards rotate among nodes, so every node leads as many as before.
//! - Only shards of the same load level take each other's place, so no exchange for load is undone.
//! - Each rotation lowers the sum of the squares of the cores' counts, so rotations end.
//!
//! A rotation is a cycle in a graph of the cores, so it stays within one strongly connected component. After a search has failed, the
//! components rule out most others that would.

use std::ops::Range;

use super::assignment::Assignment;
use super::components::components;
use crate::cluster::allowance::Allowance;

/// Moves that all searches of one [`Rotations`] examine. It bounds the controller's time in a large cluster whose placement allows no more.
const MAX_MOVES: usize = 1 << 20;

/// Examined moves that count as one unit of an [`Allowance`].
const MOVES_PER_UNIT: usize = 2;

/// Finding the components counts as so many examined moves for each core.
const MOVES_PER_CORE: usize = 8;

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
    /// By core: its node.
    nodes: Vec<usize>,
    /// By core.
    led: Vec<usize>,
}

impl Counts {
    fn new(assignment: &Assignment) -> Self {
        let mut counts = Self {
            cores: Vec::new(),
            nodes: Vec::new(),
            led: Vec::new(),
        };
        for node in assignment.nodes() {
            let cores = counts.led.len()..counts.led.len() + assignment.cores(node);
            counts.led.resize(cores.end, 0);
            counts.nodes.resize(cores.end, node);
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

    /// The cores of a node that lead at least two fewer than a shard's core.
    fn much_emptier(&self, node: usize, shard: u16) -> impl Iterator<Item = usize> {
        let (_, count) = self.of(node, shard);
        self.cores[node]
            .clone()
            .filter(move |core| self.led[*core] + 2 <= count)
    }

    /// The cores at which a rotation can go on after it has brought a shard to `core`: the fuller ones of the same node, and those that
    /// its own shards can go to. Levels of load and repeated nodes are ignored.
    fn successors(&self, assignment: &Assignment, core: usize) -> impl Iterator<Item = usize> {
        let node = self.nodes[core];
        let fuller = self.cores[node]
            .clone()
            .filter(move |other| self.led[*other] > self.led[core]);
        let shards = assignment.led_by(node).iter().copied();
        let own = shards
            .filter(move |shard| self.of(node, *shard).0 == core)
            .take(self.led[core]);
        fuller.chain(own.flat_map(move |shard| assignment.options(shard).iter().map(move |to| self.of(*to, shard).0)))
    }
}

/// Passes over the shards, which rotate them until no core can be relieved.
#[derive(Debug)]
pub(super) struct Rotations {
    counts: Counts,
    /// By core: its component, from a failed search until the next rotation.
    components: Option<Vec<usize>>,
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
            components: None,
            shards: assignment.shards(),
            has_rotated: false,
            moves_left: MAX_MOVES,
        }
    }

    /// Relieves the core of the next shard, if it is overloaded and a rotation helps. Returns `false` once nothing is left to try.
    pub(super) fn advance(&mut self, assignment: &mut Assignment, allowance: &Allowance) -> bool {
        let Some(shard) = self.shards.next() else {
            self.shards = assignment.shards();
            return std::mem::take(&mut self.has_rotated);
        };
        allowance.spend(1);
        let Some(home) = assignment.leader(shard).filter(|home| self.may_rotate(shard, *home)) else {
            return true;
        };
        let before = self.moves_left;
        if let Some(rotation) = self.search(assignment, shard, home) {
            for step in &rotation {
                assignment.assign(step.shard, Some(step.to));
            }
            for step in &rotation {
                self.counts.recount(assignment, step.to);
            }
            (self.components, self.has_rotated) = (None, true);
        } else if self.components.is_none() {
            let cores = self.counts.led.len();
            self.components = Some(components(cores, |core| self.counts.successors(assignment, core)));
            self.moves_left = self.moves_left.saturating_sub(MOVES_PER_CORE * cores);
        }
        allowance.spend((before - self.moves_left) / MOVES_PER_UNIT);
        self.moves_left > 0
    }

    /// Whether a shard's core is overloaded, and the components do not rule out a rotation.
    fn may_rotate(&self, shard: u16, home: usize) -> bool {
        let (own, _) = self.counts.of(home, shard);
        let is_connected = |core: usize| self.components.as_ref().is_none_or(|of| of[core] == of[own]);
        self.counts.much_emptier(home, shard).any(is_connected)
    }

    /// The shortest rotation that takes `first` from `home` and gives that a shard on a much emptier core. No other node gets less even.
    fn search(&mut self, assignment: &Assignment, first: u16, home: usize) -> Option<Vec<Move>> {
        let counts = &self.counts;
        let (_, home_count) = counts.of(home, first);
        let mut moves = Vec::<Move>::new();
        let mut is_reached = vec![false; counts.led.len()];
        // The shards that can leave a node once the move at `before` has arrived there.
        let mut leaving = vec![first];
        let mut before = None::<usize>;
        loop {
            for shard in leaving.drain(..) {
                for &to in assignment.options(shard) {
                    self.moves_left = self.moves_left.checked_sub(1)?;
                    let step = Move { shard, to, before };
                    let (core, count) = counts.of(to, shard);
                    let path = || std::iter::successors(before.map(|at| moves[at]), |step| Some(moves[step.before?]));
                    if to == home {
                        if count + 2 <= home_count {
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

#[cfg(test)]
mod tests {
    use super::super::homes;
    use super::*;
    use crate::cluster::placement::tests::node;
    use crate::cluster::planner::tests::world::World;
    use crate::cluster::records::{Record, Shard};

    /// Fair homes after every shard was split in place twice, which puts its children on the same nodes and cores.
    fn split_twice(nodes: u64, shards: u16) -> Assignment {
        let nodes: Vec<_> = (1..=nodes)
            .map(|id| node(id, ["a", "b", "c"][id as usize % 3], 8))
            .collect();
        let mut world = World::new(&nodes, shards, 3);
        for child in shards..4 * shards {
            let targets = world.cluster.shard(child % shards).unwrap().targets.clone();
            world.put(&Record::Shard(Shard::new(child, 1, targets)));
        }
        homes::fair(&world.cluster)
    }

    /// The leaders after all rotations, and the moves that were examined.
    fn rotate(mut homes: Assignment, uses_components: bool) -> (Vec<Option<u64>>, usize) {
        let mut rotations = Rotations::new(&homes);
        while rotations.advance(&mut homes, &Allowance::default()) {
            if !uses_components {
                rotations.components = Some(vec![0; rotations.counts.led.len()]);
            }
        }
        (homes.leaders(), MAX_MOVES - rotations.moves_left)
    }

    #[test]
    fn components_spare_searches_and_change_no_result() {
        let mut examined = 0;
        let mut examined_without = 0;
        for (nodes, shards) in [(5, 8), (8, 16), (11, 24), (14, 24), (20, 40)] {
            let [with, without] = [true, false].map(|uses| rotate(split_twice(nodes, shards), uses));
            assert_eq!(with.0, without.0, "{nodes} nodes");
            (examined, examined_without) = (examined + with.1, examined_without + without.1);
        }
        assert!(2 * examined < examined_without, "{examined} against {examined_without}");
    }
}
