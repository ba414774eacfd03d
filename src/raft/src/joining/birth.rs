//! How the group of a split's child begins: each voter of the parent starts one of the child, from the state that it has made itself.
//!
//! ```text
//! parent's core   divides ─▶ its commit mark is durable ─▶ seed
//! child's core    waits ───────────────────────────────────┴─▶ starts a voter
//! ```
//!
//! A node that gets no seed, because its parent has skipped the division by a snapshot, starts the same voter without a state. Such a
//! *late voter* is like any other that is behind: it votes at once, and its leader sends it a snapshot.
//!
//! # Invariants
//! - Only the replica that the division names starts the child's voter on its node, so an id is never used by two journals. A node
//!   whose replica of the parent may be younger than the division joins the child like any other node.
//! - A child starts only when a restart would divide the parent again. So a replica that has a log and no snapshot gets its seed again.
//! - Such a replica never starts without its seed. If none comes, it is discarded like one whose disk was lost, unless its log is empty.

use std::collections::{BTreeMap, BTreeSet};

use generation_engine::machine::{CHILD_INDEX, Machine};
use generation_engine::split::Attempt;
use generation_env::types::config::Durability;
use generation_env::types::failpoints;
use generation_env::types::memory::Claim;
use generation_mutants::mutants::{Mutant, active};
use openraft::storage::RaftLogStorage as _;

use crate::machine::{Carried, Hold, Lineage, MachineConfig, memory};
use crate::replica::{Beginning, Replica, ReplicaError};
use crate::runtime::pass;
use crate::shards::Shards;
use crate::snapshot;
use crate::types::{LeaderId, LogId, Membership, Place, ReplicaId, StoredMembership, none_since, recoveries_of};

/// The ids of a child's first voters within the range of its attempt. No group draws so many that it would reach them.
const FIRST_VOTERS: std::ops::Range<u64> = 1 << 31..(1 << 31) + 256;

/// What one voter of a child starts from.
#[derive(Debug)]
pub struct Seed {
    /// The child.
    pub shard: u16,
    /// The attempt at the split.
    pub attempt: Attempt,
    /// The parent's replica on this node led its group, so this one should campaign at once.
    pub is_first_candidate: bool,
    id: ReplicaId,
    members: BTreeMap<ReplicaId, Place>,
    state: Box<Machine>,
    hold: Hold,
    claim: Option<Claim>,
}

impl Shards {
    /// The seeds of the children that a replica has made since the last call, once they may be started.
    pub async fn take_seeds(&self, parent: &Replica) -> Vec<Seed> {
        let mut seeds = Vec::new();
        let leads = parent.leads();
        for offspring in parent.machine().take_offspring() {
            let ids = FIRST_VOTERS.map(|id| none_since(offspring.attempt) + id);
            let voters: Vec<_> = ids.zip(offspring.voters).collect();
            let own = voters.iter().find(|(_, voter)| voter.id == parent.config().id);
            let seed = Seed {
                shard: offspring.shard,
                attempt: offspring.attempt,
                is_first_candidate: leads,
                id: own.map_or(0, |(id, _)| *id),
                members: voters
                    .iter()
                    .map(|(id, voter)| (*id, Place { node: voter.node }))
                    .collect(),
                state: offspring.state,
                hold: offspring.hold,
                claim: offspring.claim,
            };
            if own.is_none() {
                self.discard_seed(seed);
            } else if parent.log().sync_committed().await.is_ok() {
                seeds.push(seed);
            } else if !self.journal().is_stopped() && self.failure().is_none() {
                // The replica has left this core.
                self.discard_seed(seed);
            }
        }
        seeds
    }

    /// Frees a seed that starts no replica, and lets its parent go on.
    pub fn discard_seed(&self, mut seed: Seed) {
        seed.hold.release();
        self.spawn(memory::free(seed.state.shard_mut().drop_entries(), || ()));
    }

    /// The shards of this core that wait for a seed.
    pub fn awaited_seeds(&self) -> BTreeSet<u16> {
        let mut shards: BTreeSet<u16> = self.0.births.borrow().unsaved.keys().copied().collect();
        self.with_wanted(|wanted| {
            shards.extend(
                wanted
                    .iter()
                    .filter(|shard| self.0.replicas.borrow().get(**shard).is_none()),
            );
        });
        shards.retain(|shard| self.awaited_seed(*shard).is_some());
        shards
    }

    /// The attempt whose seed a shard waits for, if it does, and whether it has run here.
    pub fn awaited_seed(&self, shard: u16) -> Option<(Attempt, bool)> {
        let births = self.0.births.borrow();
        if let Some(id) = births.unsaved.get(&shard) {
            return Some((recoveries_of(*id), true));
        }
        let placement = self.placement(shard).filter(|_| self.replica(shard).is_none())?;
        let attempt = placement.views.with(|view| view.split_attempt(shard))?;
        let is_new = births.forgone.get(&shard) != Some(&attempt) && !self.is_marked(shard, attempt);
        (is_new && placement.is_wanted(shard)).then_some((attempt, false))
    }

    /// Whether a majority of a child's nodes, without this one, say that they have a voter with a state.
    pub async fn has_majority_elsewhere(&self, shard: u16, attempt: Attempt) -> bool {
        let Some(placement) = self.placement(shard) else {
            return false;
        };
        let targets = placement.views.with(|view| view.targets(shard).to_vec());
        let others = targets.iter().copied().filter(|node| *node != placement.node);
        let answers = self.standings(shard, placement.node, others).await;
        let standings = answers.into_iter().map(|(_, standing)| standing);
        let voters = standings.filter(|standing| standing.votes && standing.recoveries() == attempt);
        voters.count() * 2 > targets.len()
    }

    /// Ends the wait for a seed that will not come. `voter` is the child's [first voter](Replica::first_voter_on) on this node, if only this
    /// disk can have run it. Without one, the node joins the child's group as a new replica.
    pub async fn forgo_seed(&self, shard: u16, attempt: Attempt, voter: Option<ReplicaId>) {
        if self.awaited_seed(shard).is_none_or(|(awaited, _)| awaited != attempt) {
            return;
        }
        let unsaved = self.0.births.borrow().unsaved.get(&shard).copied();
        let late = match unsaved {
            Some(id) => self.has_empty_log(shard, id).await.then_some(id),
            None => voter.filter(|_| !active(Mutant::LateVoterUnused) && !active(Mutant::ChildStartsEmpty)),
        };
        if let Some(id) = late {
            if let Err(error) = self.start_late_voter(shard, id).await {
                return tracing::error!(shard, %error, "cannot start the new shard's replica; retrying");
            }
        } else if let Some(id) = unsaved {
            tracing::warn!(
                shard,
                replica = id,
                "the new shard's replica was not saved, and cannot be made again: fetching it"
            );
            if let Err(error) = self.let_go(shard, id).await {
                return tracing::error!(shard, %error, "cannot discard a replica; retrying");
            }
        } else if active(Mutant::ChildStartsEmpty) {
            self.start_empty(shard, attempt).await;
        }
        let births = &mut *self.0.births.borrow_mut();
        births.unsaved.remove(&shard);
        births.forgone.insert(shard, attempt);
    }

    /// Whether a replica has stored no more than its votes.
    async fn has_empty_log(&self, shard: u16, id: ReplicaId) -> bool {
        let state = self.journal().shard(shard.into(), id).get_log_state().await;
        state.is_ok_and(|state| state.last_log_id.is_none())
    }

    async fn start_late_voter(&self, shard: u16, id: ReplicaId) -> Result<(), ReplicaError> {
        let Some(placed) = self.0.placed.borrow().get(&shard).cloned() else {
            return Ok(());
        };
        // The shard keeps waiting while its replica starts, even if it is marked meanwhile.
        self.0.births.borrow_mut().unsaved.insert(shard, id);
        if placed.placement.durability != Durability::Sync {
            self.mark(shard, id).await.map_err(|error| ReplicaError::Snapshots {
                shard: shard.into(),
                error,
            })?;
        }
        tracing::info!(
            shard,
            replica = id,
            "this node has missed the split: its voter fetches the new shard"
        );
        let machine = placed.machine.recovered(recoveries_of(id));
        Box::pin(self.begin(&placed.placement, &machine, id, Beginning::Join)).await
    }

    /// Starts a child's voter from its seed, if the shard waits for that. Returns the replica, and whether it has run here before.
    pub async fn start_child(&self, seed: Seed) -> Option<(Replica, bool)> {
        let shard = seed.shard;
        let awaited = self.awaited_seed(shard).filter(|(attempt, _)| *attempt == seed.attempt);
        let placed = self.0.placed.borrow().get(&shard).cloned();
        let (Some((attempt, has_run)), Some(placed)) = (awaited, placed) else {
            self.discard_seed(seed);
            return None;
        };
        let placement = &placed.placement;
        let machine = placed.machine.recovered(attempt);
        let id = seed.id;
        // The shard keeps waiting while its replica starts, even if it is marked meanwhile.
        self.0.births.borrow_mut().unsaved.insert(shard, id);
        if placement.durability != Durability::Sync
            && let Err(error) = self.mark(shard, id).await
        {
            tracing::error!(shard, %error, "cannot record on disk that the new shard has a replica here");
            self.discard_seed(seed);
            return None;
        }
        let hold = seed.hold.clone();
        self.0.carried.borrow_mut().insert(shard, seed.into_state());
        let beginning = if has_run { Beginning::Defer } else { Beginning::Join };
        if let Err(error) = Box::pin(self.begin(placement, &machine, id, beginning)).await {
            tracing::error!(shard, %error, "cannot start the new shard's replica");
            if !self.journal().is_stopped() && self.failure().is_none() {
                hold.release();
            }
            return None;
        }
        self.0.births.borrow_mut().unsaved.remove(&shard);
        pass(failpoints::SPLIT_STARTED);
        if has_run {
            self.doubt_sole_voter(shard, placement).await;
        }
        Some((self.replica(shard)?, has_run))
    }

    /// Whether the journal's replica of a shard is a child's first voter that has no snapshot. If so, it waits for its seed.
    pub(super) async fn await_seed_if_unsaved(&self, machine: &MachineConfig, id: ReplicaId) -> bool {
        let shard = machine.shard as u16;
        if !FIRST_VOTERS.contains(&(id - none_since(recoveries_of(id)))) || self.0.carried.borrow().contains_key(&shard)
        {
            return false;
        }
        let log = self.journal().shard(machine.shard, id).get_log_state().await;
        let is_whole = log.is_ok_and(|log| log.last_purged_log_id.is_none_or(|purged| purged.index <= CHILD_INDEX));
        let is_unsaved = is_whole
            && matches!(
                snapshot::find(&self.0.disk, machine.cluster, machine.shard).await,
                Ok(None)
            );
        if is_unsaved {
            self.0.births.borrow_mut().unsaved.insert(shard, id);
        }
        is_unsaved
    }

    /// The planted bug of a node that takes the missing seed for an empty shard.
    async fn start_empty(&self, shard: u16, attempt: Attempt) {
        let Some(placed) = self.0.placed.borrow().get(&shard).cloned() else {
            return;
        };
        let config = &placed.machine;
        let targets = placed.placement.views.with(|view| view.targets(shard).to_vec());
        let ids = FIRST_VOTERS.map(|id| none_since(attempt) + id);
        let members: BTreeMap<_, _> = ids.zip(targets).map(|(id, node)| (id, Place { node })).collect();
        let own = members.iter().find(|(_, place)| place.node == placed.placement.node);
        let mut state = Box::new(Machine::new(config.shard_config, config.sessions, 0));
        state.skip(CHILD_INDEX);
        let seed = Seed {
            shard,
            attempt,
            is_first_candidate: true,
            id: own.map_or(0, |(id, _)| *id),
            members,
            state,
            hold: Hold::default(),
            claim: None,
        };
        self.start_child(seed).await;
    }
}

impl Replica {
    /// The voter that this child was born with on `node`, or 0 if it has none there any more. `None`: this replica cannot tell.
    pub fn first_voter_on(&self, node: u64, attempt: Attempt) -> Option<ReplicaId> {
        let members = self.members();
        let is_first = |id: &ReplicaId| {
            FIRST_VOTERS.contains(&id.wrapping_sub(none_since(attempt)))
                && members.all.get(id).is_some_and(|place| place.node == node)
        };
        let is_informed = recoveries_of(self.config().id) == attempt && !members.voters.is_empty();
        is_informed.then(|| members.voters.iter().copied().find(is_first).unwrap_or(0))
    }
}

impl Seed {
    /// The state after an entry of term 0 that names the voters, which is the same on all of them.
    fn into_state(mut self) -> Carried {
        let first = none_since(self.attempt) + FIRST_VOTERS.start;
        let log_id = LogId::new(
            LeaderId {
                term: 0,
                node_id: first,
            },
            CHILD_INDEX,
        );
        let members = Membership::new(vec![self.members.keys().copied().collect()], self.members);
        let members = StoredMembership::new(Some(log_id), members.expect("invariant: every voter has a place"));
        self.state.draw_ids_from(none_since(self.attempt) + FIRST_VOTERS.end);
        Carried::new(
            self.state,
            members,
            Lineage::of_child(self.hold, CHILD_INDEX, self.claim),
        )
    }
}
