//! What is seen of whole nodes' replicas from outside: how each sees its group, and the state it is in.
//!
//! Clients cannot know that two replicas differ, or that two of them lead, until they meet the consequences; the history has both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use generation_engine::slots::Slots;
use generation_env::types::config::Durability;
use generation_placement::cluster::records::{RecordKey, Shard, key_of};
use generation_raft::replica::Replica;

use crate::administrator::Order;
use crate::history::{Event, Owned};
use crate::replica_state::ReplicaState;
use crate::scenario::Plan;
use crate::sim::{Replicas, Sim};
use crate::workload::Clients;

/// How often every replica is looked at.
const LOOK: Duration = Duration::from_millis(25);

impl ReplicaState {
    /// What has not changed is not worth telling again.
    fn is_like(&self, other: &Self) -> bool {
        let at = self.at;
        *self == Self { at, ..other.clone() }
    }

    /// Whether it is a later state of its shard than `known`.
    fn supersedes(&self, known: &Self) -> bool {
        let rank = |state: &Self| (state.epoch, state.applied, state.leads);
        // A shard's only copy goes on from an earlier entry if its disk was rolled back.
        let has_restarted = (self.node, self.epoch) == (known.node, known.epoch) && self.start > known.start;
        let has_replayed = self.leads && self.applied >= self.committed;
        rank(known) <= rank(self) || (has_restarted && has_replayed && known.members.len() == 1)
    }

    fn note(&self, clients: &mut dyn Clients) {
        let at = self.at.as_nanos() as u64;
        let node = self.node as u32;
        let shard = self.shard;
        let epoch = self.epoch;
        clients.note(Event::Replica {
            at,
            node,
            start: self.start,
            shard,
            epoch,
            replica: self.replica,
            core: self.core,
            term: self.term,
            leads: self.leads,
            committed: self.committed,
            applied: self.applied,
            time_ms: (!self.is_ahead).then_some(self.time_ms),
            snapshot: self.snapshot,
        });
        clients.note(Event::State {
            at,
            node,
            shard,
            epoch,
            index: self.applied,
            hash: format!("{:032x}", self.hash),
        });
        clients.note(Event::Memory {
            at,
            node,
            shard,
            used: self.used,
            budget: self.budget,
        });
    }
}

/// Looks at every replica now and then, and at those that die.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    next: Duration,
    seen: BTreeMap<(usize, u16), ReplicaState>,
    /// By shard: its latest state.
    newest: BTreeMap<u16, ReplicaState>,
    /// By node: the sum of its shards' budgets that was noted last.
    allotted: BTreeMap<usize, u64>,
    /// The slots of the shards, as they were noted last.
    owners: Vec<(u16, Slots)>,
    /// How many shards the cluster is founded with.
    founding: u16,
}

impl Observer {
    /// Notes what has changed, if it is time.
    pub(crate) fn turn(&mut self, sim: &mut Sim, plan: &Plan, clients: &mut dyn Clients) {
        let nodes = plan.nodes;
        self.founding = plan.setup.shards;
        for seen in sim.take_last_words() {
            self.note(seen, clients);
        }
        let elapsed = sim.elapsed();
        if elapsed < self.next {
            return;
        }
        let mut running = BTreeSet::new();
        for node in 0..nodes {
            for seen in sim.see(node) {
                running.insert((node, seen.shard, seen.epoch));
                self.note(seen, clients);
            }
        }
        let any = !running.is_empty();
        let replication = plan.setup.replication.as_ref();
        let is_cache = replication.is_some_and(|replication| replication.durability == Durability::Cache);
        let lost = if is_cache {
            self.lost_shards(sim, nodes)
        } else {
            BTreeSet::new()
        };
        for node in 0..nodes {
            // The replicas of a cache end with their process, although the last members of a lost shard still name the node.
            let is_running = |seen: &ReplicaState| running.contains(&(node, seen.shard, seen.epoch));
            let exists = |seen: &ReplicaState| !is_cache || is_running(seen) && !lost.contains(&seen.shard);
            self.note_budgets(sim, node, exists, clients);
        }
        if plan.orders.iter().any(|(_, order)| matches!(order, Order::Split(_))) {
            self.note_owners(elapsed, clients);
        }
        // Nodes that are alone have no replicas, and others have started within this.
        self.next = elapsed + if any { LOOK } else { 10 * LOOK };
        if any {
            sim.wake_at(sim.now() + LOOK);
        }
    }

    /// The shards whose newest group has been given up by a record. That ends their budgets, also on a node that is cut off and has
    /// yet to discard its replica: such a node gets no writes for the shards that borrow the budget either.
    fn lost_shards(&self, sim: &Sim, nodes: usize) -> BTreeSet<u16> {
        // The coordinator acts on a record as soon as the controller has applied it, which is before the cores have it.
        let controllers: Vec<Replica> = (0..nodes).filter_map(|node| sim.controller(node)).collect();
        let is_lost = |seen: &&ReplicaState| {
            let mut epochs = controllers.iter().map(|replica| recorded_epoch(replica, seen.shard));
            epochs.any(|epoch| epoch > Some(seen.epoch))
        };
        self.newest.values().filter(is_lost).map(|seen| seen.shard).collect()
    }

    fn note_owners(&mut self, at: Duration, clients: &mut dyn Clients) {
        let founders = (0..self.founding).map(|shard| (shard, Slots::even(shard, self.founding)));
        let split = self
            .newest
            .values()
            .filter_map(|seen| Some((seen.shard, seen.ownership.slots?)));
        let owners = Vec::from_iter(founders.chain(split).collect::<BTreeMap<_, _>>());
        if owners == self.owners {
            return;
        }
        let shards = owners.iter().map(|&(shard, Slots { first, end })| {
            let (born, index) = self
                .newest
                .get(&shard)
                .map_or((0, 0), |seen| (seen.ownership.born, seen.applied));
            Owned {
                shard,
                first,
                end,
                born,
                index,
            }
        });
        clients.note(Event::Owners {
            at: at.as_nanos() as u64,
            shards: shards.collect(),
        });
        self.owners = owners;
    }

    /// A shard that was never written holds nothing, and has no budget in its log.
    fn note_budgets(
        &mut self,
        sim: &Sim,
        node: usize,
        exists: impl Fn(&ReplicaState) -> bool,
        clients: &mut dyn Clients,
    ) {
        let is_held =
            |seen: &&ReplicaState| seen.time_ms > 0 && seen.members.contains(&(node as u64 + 1)) && exists(seen);
        let allotted = self.newest.values().filter(is_held).map(|seen| seen.budget).sum();
        if self.allotted.insert(node, allotted).unwrap_or(0) != allotted {
            clients.note(Event::Budgets {
                at: sim.elapsed().as_nanos() as u64,
                node: node as u32,
                allotted,
                budget: sim.memory_budget(node),
            });
        }
    }

    fn note(&mut self, seen: ReplicaState, clients: &mut dyn Clients) {
        // Each attempt at a split has a log of its own, and only the last is the shard's. Its replicas start from a snapshot.
        if seen.ownership.following.is_some() || (seen.shard >= self.founding && seen.applied == 0) {
            return;
        }
        if self.newest.get(&seen.shard).is_none_or(|known| seen.supersedes(known)) {
            self.newest.insert(seen.shard, seen.clone());
        }
        // Or it died before it had said anything of what it knows.
        if seen.is_forming || (seen.term == 0 && seen.applied > 0) {
            return;
        }
        let place = (seen.node, seen.shard);
        if self.seen.get(&place).is_none_or(|before| !before.is_like(&seen)) {
            seen.note(clients);
            self.seen.insert(place, seen);
        }
    }
}

/// A shard's epoch in the records that a replica of the controller has applied.
fn recorded_epoch(controller: &Replica, shard: u16) -> Option<u32> {
    controller.machine().with(|machine| {
        let entry = machine.shard().peek(&key_of(RecordKey::Shard(shard)))?;
        Some(Shard::decode(shard, &entry.value.to_vec()).ok()?.epoch)
    })
}

/// What every journal and every replica that runs says of itself: for whoever wants to know why a run has failed.
pub(crate) fn describe(sim: &Sim, nodes: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for node in 0..nodes {
        if let Some(replica) = sim.controller(node) {
            let status = replica.status();
            let members = replica.members();
            lines.push(format!("node {node}, controller: {status:?}, {members:?}"));
        }
        for replicas in sim.replicas(node) {
            lines.push(format!("node {node}: {:?}", replicas.journal()));
            for (shard, replica) in replicas.replicas() {
                let status = replica.status();
                let last = replica.last_index();
                let members = replica.members();
                lines.push(format!(
                    "node {node}, shard {shard}: {status:?}, last entry {last}, {members:?}"
                ));
            }
        }
    }
    lines
}

/// Whether every node is up and every shard led by a replica whose group is exactly the replicas that run: then any of the nodes can
/// lose what it has.
pub(crate) fn is_whole(sim: &Sim, plan: &Plan) -> bool {
    let mut running: BTreeMap<u16, BTreeSet<u64>> = BTreeMap::new();
    let mut leaders = Vec::new();
    for node in 0..plan.nodes {
        if !sim.is_up(node) {
            return false;
        }
        for (shard, replica) in sim.replicas(node).iter().flat_map(Replicas::replicas) {
            running.entry(shard).or_default().insert(replica.config().id);
            if replica.leads() {
                leaders.push((shard, replica.members()));
            }
        }
    }
    (0..plan.setup.shards).all(|shard| {
        let Some(ids) = running.get(&shard).filter(|ids| ids.len() == plan.nodes) else {
            return false;
        };
        let mut of_shard = leaders.iter().filter(|(of, _)| *of == shard);
        of_shard
            .next()
            .is_some_and(|(_, members)| members.voters == *ids && !members.changing)
    })
}

/// Whether the controller can lose any one node's directory: it has at least two voters, all of which run.
pub(crate) fn is_controller_whole(sim: &Sim, plan: &Plan) -> bool {
    let replicas: Vec<_> = (0..plan.nodes).filter_map(|node| sim.controller(node)).collect();
    let voting = replicas.iter().filter(|replica| replica.votes_for_good());
    let running: BTreeSet<u64> = voting.map(|replica| replica.config().id).collect();
    let mut leaders = replicas
        .iter()
        .filter(|replica| replica.leads())
        .map(generation_raft::replica::Replica::members);
    running.len() >= 2 && leaders.any(|members| members.voters == running && !members.changing)
}

/// Whether a node has replicas of shards of which no other node has any, or was given an id for one: it is forming their groups, and nothing
/// was acknowledged there. None of the others is down, so nobody has what does not show. Who has an id knows that there was a group,
/// and not whether anything was acknowledged in it: that waits for an operator.
pub(crate) fn is_alone(sim: &Sim, plan: &Plan, node: usize) -> bool {
    let shards = |node: usize| -> BTreeSet<u16> {
        let replicas = sim.replicas(node);
        let replicas = replicas.iter().flat_map(Replicas::replicas);
        replicas.map(|(shard, _)| shard).collect()
    };
    let own = shards(node);
    let replicas = sim.replicas(node);
    let mut replicas = replicas.iter().flat_map(Replicas::replicas);
    if replicas.any(|(_, replica)| replica.members().all.len() > 1) {
        return false;
    }
    let is_apart = |other: usize| sim.is_up(other) && shards(other).is_disjoint(&own);
    !own.is_empty() && (0..plan.nodes).all(|other| other == node || is_apart(other))
}

#[cfg(test)]
mod tests {
    use generation_engine::split::Ownership;

    use super::*;

    fn leader(start: u32, applied: u64, members: &[u64]) -> ReplicaState {
        ReplicaState {
            at: Duration::ZERO,
            node: 0,
            start,
            shard: 0,
            epoch: 1,
            replica: 1,
            term: 1,
            core: 0,
            leads: true,
            committed: applied,
            applied,
            time_ms: 1,
            is_ahead: false,
            snapshot: None,
            hash: 0,
            used: 0,
            budget: 0,
            members: members.to_vec(),
            is_forming: false,
            ownership: Ownership::default(),
        }
    }

    #[test]
    fn only_a_restarted_sole_copy_takes_its_shard_back_to_an_earlier_entry() {
        assert!(leader(2, 5, &[1]).supersedes(&leader(1, 9, &[1])));
        assert!(!leader(1, 5, &[1]).supersedes(&leader(1, 9, &[1])));
        assert!(!leader(2, 5, &[1]).supersedes(&leader(1, 9, &[1, 2, 3])));
        let replaying = ReplicaState {
            committed: 9,
            ..leader(2, 5, &[1])
        };
        assert!(!replaying.supersedes(&leader(1, 9, &[1])));
    }
}
