//! Decides which shard should move to another core of the node, by the load that its leader measures.
//!
//! The child of a split often starts on its parent's core. So in a cluster that has grown by itself, a core that leads nothing also gets a
//! shard from one that leads several, whatever their load.
//!
//! Every core sees the same loads and runs the same rule. Only the busiest one acts, so no message is needed.
//!
//! # Invariants
//! - A move is proposed only if it lowers the busiest core's load by a fifth or gives a core its first shard, and has seemed so for
//!   [`STEADY`].
//! - After any move on the node, by this or by an administrator, nothing moves for [`COOLDOWN`].
//!
//! Not here: how a shard moves (`relocator`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_env::types::ids::CoreId;

/// Operations per second below which a core is not worth relieving: a move costs a snapshot and a leadership transfer.
const MIN_LOAD: u64 = 2_000;

/// How long an imbalance must last.
const STEADY: Duration = Duration::from_secs(3);

/// Time between two moves. It lets leadership return, and the load be measured anew.
const COOLDOWN: Duration = Duration::from_secs(30);

/// How long a shard's last steady load stands in for one that is changing.
const REMEMBERED: Duration = Duration::from_secs(10);

/// A shard that this node leads, its core, and its load if that is steady.
pub(crate) type Load = (u16, CoreId, Option<u64>);

/// The balancer of one core.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    /// The last steady load of each shard, and its time.
    known: BTreeMap<u16, (u64, Instant)>,
    uneven_since: Option<Instant>,
    /// The number of moves that the node had made at the last look, and when the cooldown ends.
    moves: u64,
    rests_until: Option<Instant>,
}

impl Balancer {
    /// The shard that `core` should give away now, and to which core. `moves` counts the node's moves, and `has_grown` says whether
    /// a core without a shard is to get one. Call it periodically.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        (core, cores): (CoreId, CoreId),
        moves: u64,
        (loads, has_grown): (&[Load], impl FnOnce() -> bool),
    ) -> Option<(u16, CoreId)> {
        if std::mem::replace(&mut self.moves, moves) != moves {
            self.rests_until = Some(now + COOLDOWN);
        }
        self.known.retain(|_, (_, at)| now < *at + REMEMBERED);
        for &(shard, _, load) in loads {
            self.known.extend(load.map(|load| (shard, (load, now))));
        }
        let rests = self.rests_until.is_some_and(|until| now < until);
        let first = || first_shard(core, cores, loads).filter(|_| has_grown());
        let Some(best) = self.best(core, cores, loads).or_else(first).filter(|_| !rests) else {
            self.uneven_since = None;
            return None;
        };
        if now < *self.uneven_since.get_or_insert(now) + STEADY {
            return None;
        }
        // Also if the move fails.
        self.rests_until = Some(now + COOLDOWN);
        Some(best)
    }

    fn best(&self, core: CoreId, cores: CoreId, loads: &[Load]) -> Option<(u16, CoreId)> {
        let mut sums = vec![0; usize::from(cores)];
        for (shard, core, _) in loads {
            *sums.get_mut(usize::from(*core))? += self.known.get(shard)?.0;
        }
        let (busiest, &most) = (0..cores).zip(&sums).max_by_key(|(_, sum)| **sum)?;
        let (idlest, &least) = (0..cores).zip(&sums).min_by_key(|(_, sum)| **sum)?;
        if busiest != core || most < MIN_LOAD {
            return None;
        }
        let own = loads.iter().filter(|(_, of, _)| *of == core);
        let peaks = own.map(|(shard, ..)| {
            let load = self.known[shard].0;
            ((most - load).max(least + load), *shard)
        });
        let (peak, shard) = peaks.min()?;
        (peak <= most - most / 5).then_some((shard, idlest))
    }
}

/// The last shard of `core`, if that leads the most and several, with a core that leads none.
fn first_shard(core: CoreId, cores: CoreId, loads: &[Load]) -> Option<(u16, CoreId)> {
    let of = |core: CoreId| loads.iter().filter(move |(_, of, _)| *of == core);
    let empty = (0..cores).find(|core| of(*core).next().is_none())?;
    let fullest = (0..cores).max_by_key(|core| of(*core).count())?;
    let (shard, ..) = of(core).max().filter(|_| fullest == core && of(core).count() > 1)?;
    Some((*shard, empty))
}

#[cfg(test)]
mod tests {
    use generation_raft::testing::Bench;

    use super::*;

    /// The seconds at which core 0 of three proposes a move within a minute, with the moves.
    fn moves(loads: &[Load]) -> Vec<(u64, u16, CoreId)> {
        moves_in(loads, false)
    }

    fn moves_in(loads: &[Load], has_grown: bool) -> Vec<(u64, u16, CoreId)> {
        let start = Bench::new().ambient().now();
        let mut balancer = Balancer::default();
        let next = |second| {
            let (shard, to) = balancer.next(start + Duration::from_secs(second), (0, 3), 0, (loads, || has_grown))?;
            Some((second, shard, to))
        };
        (0..60).filter_map(next).collect()
    }

    #[test]
    fn the_shard_that_evens_the_load_best_moves_to_the_idlest_core_and_then_nothing_for_a_while() {
        let loads = [
            (0, 0, Some(9_000)),
            (3, 0, Some(6_000)),
            (6, 0, Some(500)),
            (1, 1, Some(4_000)),
        ];
        assert_eq!(moves(&loads), [(3, 0, 2), (36, 0, 2)]);
    }

    #[test]
    fn in_a_grown_cluster_a_core_that_leads_nothing_gets_an_idle_shard() {
        let uneven = [(0, 0, None), (3, 0, None), (1, 1, None)];
        assert_eq!(moves_in(&uneven, true)[0], (3, 3, 2));
        assert_eq!(moves_in(&uneven, false), []);
        assert_eq!(moves_in(&uneven[1..], true), []);
        assert_eq!(moves_in(&[&uneven[..], &[(2, 2, None)]].concat(), true), []);
    }

    #[test]
    fn nothing_moves_without_a_clear_gain() {
        for loads in [
            &[(0, 0, Some(50_000)), (3, 0, Some(1_000))][..],
            &[(0, 0, Some(900)), (3, 0, Some(900))],
            &[(0, 0, Some(9_000)), (3, 0, Some(9_000)), (1, 1, None)],
            &[(1, 1, Some(9_000)), (4, 1, Some(9_000))],
        ] {
            assert_eq!(moves(loads), [], "{loads:?}");
        }
    }
}
