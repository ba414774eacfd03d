//! The assignment of shards to this node's cores.
//!
//! A shard starts on its [home] core (its number modulo the cores), and the balancer or an administrator may move it. The assignment is derived from the
//! journals at every start: a shard belongs to the core that has its replica ([`generation_raft::handover`]), or else to its home. The cores
//! exchange what they hold before any of them starts a replica.
//!
//! Other nodes assume that a shard is at its home, or where this node last announced it. They are notified when it moves, when they become
//! alive, and when they address the wrong core, which costs them one attempt.
//!
//! Not here: how a shard moves (`relocator`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use generation_env::types::ids::home;
use generation_env::types::mesh::{Held, MeshMessage};
use generation_env::{CoreId, Env};
use generation_raft::runtime::Runtime;
use generation_raft::shards::Ambiguous;
use openraft_rt::AsyncRuntime as _;

/// Polling interval while waiting for the other cores' holdings.
const LOOK: Duration = Duration::from_micros(500);

/// Messages taken from the mesh at once.
const MESSAGES: usize = 256;

/// One core's copy of the assignment. Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct Assignment(Rc<Inner>);

#[derive(Debug)]
struct Inner {
    /// By shard. Splits add to it.
    cores: RefCell<Vec<CoreId>>,
    core_count: CoreId,
    /// The shards that have been away from home since the start, and that other nodes may therefore look for on the wrong core.
    moved: RefCell<BTreeSet<u16>>,
    changes: Cell<u64>,
}

impl Assignment {
    /// Every shard at home.
    pub(crate) fn at_home(shards: u16, cores: CoreId) -> Self {
        Self::new((0..shards).map(|shard| home(shard, cores)).collect(), cores)
    }

    fn new(owners: Vec<CoreId>, cores: CoreId) -> Self {
        let moved = (0..).zip(&owners).filter(|(shard, core)| home(*shard, cores) != **core);
        Self(Rc::new(Inner {
            moved: RefCell::new(moved.map(|(shard, _)| shard).collect()),
            cores: RefCell::new(owners),
            core_count: cores,
            changes: Cell::new(0),
        }))
    }

    /// Derives the assignment from each core's holdings, which may include shards beyond this count.
    pub(crate) fn of(shards: u16, held: &[Held]) -> Result<Self, Ambiguous> {
        let core = |shard| {
            let has = |of: fn(&Held) -> &BTreeSet<u16>| {
                let mut cores = (0..).zip(held).filter(move |(_, held)| of(held).contains(&shard));
                match (cores.next(), cores.next()) {
                    (Some((first, _)), Some((second, _))) => Err(Ambiguous {
                        shard,
                        cores: [first, second],
                    }),
                    (found, _) => Ok(found.map(|(core, _)| core)),
                }
            };
            let found = match has(|held| &held.replicas)? {
                None => has(|held| &held.copies)?,
                original => original,
            };
            Ok(found.unwrap_or(home(shard, held.len() as CoreId)))
        };
        let held_shards = held.iter().flat_map(|held| held.replicas.iter().chain(&held.copies));
        let shards = held_shards.fold(shards, |count, shard| count.max(shard.saturating_add(1)));
        let owners: Result<Vec<CoreId>, Ambiguous> = (0..shards).map(core).collect();
        Ok(Self::new(owners?, held.len() as CoreId))
    }

    /// The core that has a shard.
    pub(crate) fn core(&self, shard: u16) -> CoreId {
        let known = self.0.cores.borrow().get(usize::from(shard)).copied();
        known.unwrap_or_else(|| home(shard, self.0.core_count))
    }

    /// How many shards it has.
    pub(crate) fn count(&self) -> u16 {
        self.0.cores.borrow().len() as u16
    }

    /// Adds shards, each at home, until there are so many.
    pub(crate) fn grow(&self, count: u16) {
        for shard in self.count()..count {
            self.0.cores.borrow_mut().push(home(shard, self.0.core_count));
            self.0.changes.set(self.0.changes.get() + 1);
        }
    }

    /// Records that a shard has moved.
    pub(crate) fn set(&self, shard: u16, core: CoreId) {
        self.grow(shard + 1);
        if std::mem::replace(&mut self.0.cores.borrow_mut()[usize::from(shard)], core) != core {
            self.0.changes.set(self.0.changes.get() + 1);
            self.0.moved.borrow_mut().insert(shard);
        }
    }

    /// The shards of a core whose location other nodes may not know.
    pub(crate) fn shards_to_announce(&self, core: CoreId) -> Vec<u16> {
        let moved = self.0.moved.borrow();
        moved
            .iter()
            .copied()
            .filter(|shard| self.core(*shard) == core)
            .collect()
    }

    /// The number of moves so far.
    pub(crate) fn changes(&self) -> u64 {
        self.0.changes.get()
    }

    /// The core of each shard.
    pub(crate) fn cores(&self) -> Vec<CoreId> {
        self.0.cores.borrow().clone()
    }
}

/// Sends this core's holdings to the others and waits for theirs. `None`: the node is stopping, because a core cannot start. Other
/// messages, from cores that have already finished the exchange, are put into `early`.
pub(crate) async fn exchange(env: &Env, own: Held, early: &mut Vec<(CoreId, MeshMessage)>) -> Option<Vec<Held>> {
    let core = env.core();
    let cores = env.cores();
    for other in (0..cores).filter(|&other| other != core) {
        let mut message = MeshMessage::Held(own.clone());
        while let Err(back) = env.mesh_send(other, message) {
            message = back;
            if env.stopping() {
                return None;
            }
            Runtime::sleep(LOOK).await;
        }
    }
    let mut reported: Vec<Option<Held>> = vec![None; usize::from(cores)];
    reported[usize::from(core)] = Some(own);
    loop {
        env.mesh_receive(MESSAGES, early);
        let mut rest = Vec::new();
        for (from, message) in early.drain(..) {
            match message {
                // A second one from the same core belongs to the next exchange.
                MeshMessage::Held(held) if reported[usize::from(from)].is_none() => {
                    reported[usize::from(from)] = Some(held);
                }
                message => rest.push((from, message)),
            }
        }
        *early = rest;
        if reported.iter().all(Option::is_some) {
            return reported.into_iter().collect();
        }
        if env.stopping() {
            return None;
        }
        Runtime::sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(replicas: &[u16], copies: &[u16]) -> Held {
        Held {
            replicas: replicas.iter().copied().collect(),
            copies: copies.iter().copied().collect(),
        }
    }

    fn cores(held: &[Held]) -> Vec<CoreId> {
        Assignment::of(4, held).unwrap().cores()
    }

    #[test]
    fn a_shard_is_where_its_replica_is_and_at_home_without_one() {
        assert_eq!(cores(&[held(&[], &[]), held(&[], &[])]), [0, 1, 0, 1]);
        assert_eq!(cores(&[held(&[1, 2], &[]), held(&[0], &[])]), [1, 0, 0, 1]);
        assert_eq!(Assignment::at_home(4, 3).cores(), [0, 1, 2, 0]);
    }

    #[test]
    fn an_original_counts_before_a_copy_and_a_copy_alone_counts() {
        let original = held(&[2], &[]);
        let copy = held(&[], &[2]);
        assert_eq!(cores(&[original.clone(), copy.clone()])[2], 0);
        assert_eq!(cores(&[copy.clone(), original.clone()])[2], 1);
        assert_eq!(cores(&[held(&[], &[]), copy.clone()])[2], 1);
        let twice = Assignment::of(4, &[original.clone(), original]);
        assert_eq!(
            twice.unwrap_err(),
            Ambiguous {
                shard: 2,
                cores: [0, 1]
            }
        );
        assert!(Assignment::of(4, &[copy.clone(), copy]).is_err());
    }

    #[test]
    fn only_a_move_counts_as_a_change() {
        let assignment = Assignment::at_home(4, 2);
        let same = assignment.clone();
        assignment.set(1, 1);
        assert_eq!(same.changes(), 0);
        assignment.set(1, 0);
        assert_eq!((same.core(1), same.changes()), (0, 1));
        assert_eq!(
            (same.shards_to_announce(0), same.shards_to_announce(1)),
            (vec![1], vec![])
        );
        let read_back = Assignment::of(4, &[held(&[], &[]), held(&[2], &[])]).unwrap();
        assert_eq!(read_back.shards_to_announce(1), [2]);
    }
}
