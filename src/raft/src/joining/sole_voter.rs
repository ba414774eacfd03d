//! Finds out whether a sole voter of a managed cluster was restored from a copy that is older than its group's other voters.
//!
//! A replica that is the only voter at its start is *unproven* until it promotes another voter itself. While it is, every committed
//! membership is in its own log, unless its disk was rolled back. So it asks other nodes for their committed membership: a later one with a
//! voter on another node proves that it was *superseded*, and it is quarantined and rebuilt.
//!
//! # Invariants
//! - An unproven replica takes no Raft messages, and admits and dismisses nobody until all other targets have answered. It can therefore
//!   neither grow a second group nor make a replica of the real one discard itself.
//! - After a restart it elects itself once the other targets have answered, by current records, or after a timeout. Silence does not keep a
//!   real sole voter from serving, so a restored one that reaches nobody serves until it does.
//! - A superseded replica rejoins under a new id, unless the group has no majority without its node's voter.
//!
//! # Message
//! ```text
//! 13 Standing  u64 node that asks
//!    reply     u64 replica (0: none), u64 index of its committed membership, u8 1 if that has a voter on another node than the asker,
//!              u8 1 if the replica votes, u64 voter on the asker's node without which it has no majority (0: none)
//! ```
//!
//! Not here: the cluster's records, which a restored controller replaces first (`cluster::controller::rollback`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use generation_env::types::view::CONTROLLER;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::{PAUSE, deferral};
use crate::integrity::Health;
use crate::machine::MachineConfig;
use crate::placement::{Placed, Placement};
use crate::replica::{Beginning, Replica, ReplicaError, indispensable};
use crate::runtime::{CoreInstant, Runtime};
use crate::shards::Shards;
use crate::types::{ReplicaId, recoveries_of};
use crate::wire::{self, Wire};

/// Timeout of that request.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between two rounds of requests.
const INTERVAL: Duration = Duration::from_secs(1);

/// Nodes other than the targets that are asked in one round. Each is asked until it has answered once.
const OTHERS_PER_ROUND: usize = 4;

/// What a node knows of a group's membership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standing {
    replica: ReplicaId,
    membership_index: u64,
    has_other_voters: bool,
    /// Whether the node has a voting replica.
    pub votes: bool,
    needed_voter: ReplicaId,
}

impl Standing {
    /// The request of node `own`.
    pub fn request(own: u64) -> Bytes {
        wire::request(own, &())
    }

    /// Whether a reply says that the group has no majority without a voter on the node that has asked.
    pub fn needs_asker(reply: Bytes) -> bool {
        matches!(wire::read_reply(reply), Ok(Some(Self { needed_voter: 1.., .. })))
    }

    /// How often the shard had been recovered when the node's replica joined it; 0 without a replica.
    pub(super) const fn recoveries(&self) -> u16 {
        recoveries_of(self.replica)
    }
}

impl Replica {
    /// Records that `witness` has proved this replica superseded.
    pub fn note_witness(&self, witness: u64) {
        self.sole_voter().set_witness(witness);
    }

    /// Has a superseded replica quarantined and rebuilt.
    pub fn condemn_superseded(&self, witness: u64) {
        self.note_witness(witness);
        if self.integrity().set_health(Health::Diverged) {
            tracing::error!(
                shard = self.config().machine.shard,
                replica = self.config().id,
                witness,
                "this replica is the only voter by its own log, but its group has moved on: its disk was rolled back to an \
                 older copy. It stops serving and is rebuilt from its peers. Its state, with any writes that it has \
                 accepted since, is kept in the core's `quarantine` directory"
            );
        }
    }

    /// `is_strict`: it names a needed voter only if it is [indispensable] itself, and so knows all that this voter may have done.
    fn standing_for(&self, asker: u64, is_strict: bool) -> Standing {
        let metrics = self.changes();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let effective = &metrics.membership_config;
        let is_elsewhere = |id| committed.get_node(&id).is_some_and(|place| place.node != asker);
        let is_needed = |id: &ReplicaId| {
            let mut sides = effective.membership().get_joint_config().iter();
            effective.get_node(id).is_some_and(|place| place.node == asker)
                && sides.any(|side| side.contains(id) && (side.len() - 1) * 2 <= side.len())
        };
        let votes = effective.voter_ids().any(|id| id == self.config().id);
        let is_indispensable = [committed, effective]
            .iter()
            .all(|membership| indispensable::needs(membership, self.config().id));
        let may_name = votes && (is_indispensable || !is_strict || active(Mutant::VoteHandedOverTwice));
        Standing {
            replica: self.config().id,
            membership_index: committed.log_id().map_or(0, |log_id| log_id.index),
            has_other_voters: committed.voter_ids().any(is_elsewhere),
            votes,
            needed_voter: effective.voter_ids().filter(|_| may_name).find(is_needed).unwrap_or(0),
        }
    }
}

impl Placement {
    /// The other nodes whose answer a sole voter waits for after a restart. If this node is the whole controller, nobody can confirm its
    /// records, and any node may have the shard.
    fn witnesses(&self, shard: u16) -> Vec<u64> {
        self.views.with(|view| {
            let mut nodes = view.targets(shard).to_vec();
            if view.controller == [self.node] {
                nodes = view.members.keys().copied().collect();
            }
            nodes.retain(|node| *node != self.node);
            nodes
        })
    }
}

impl Shards {
    /// Begins the check of a managed shard's replica that has just started, if it is the only voter.
    pub(super) async fn doubt_sole_voter(&self, shard: u16, placement: &Placement) {
        let Some(replica) = self.replica(shard) else { return };
        let id = replica.config().id;
        let state = replica.raft().with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            let index = membership.log_id().map_or(0, |log_id| log_id.index);
            membership.voter_ids().eq([id]).then_some(index)
        });
        let membership_index = state.await.ok().flatten();
        let until = CoreInstant::now() + deferral::timeout(&placement.timing);
        replica.sole_voter().begin(membership_index, until);
    }

    /// Starts a round of an unproven replica's check, if one is due.
    pub(super) fn check_sole_voter(&self, shard: u16, placed: &Placed, replica: &Replica) {
        let check = replica.sole_voter();
        if !check.is_unproven() || replica.has_ended() || replica.integrity().health().is_condemned() {
            return;
        }
        let now = CoreInstant::now();
        let version = placed.placement.views.with(|view| view.version);
        if replica.is_deferred() && check.has_timed_out(now) {
            tracing::warn!(
                shard,
                "this replica is its group's only voter, and other nodes do not answer: it serves without their confirmation"
            );
            self.elect(replica);
        }
        if !check.begin_round(now, version) {
            return;
        }
        let shards = self.clone();
        let placement = placed.placement.clone();
        let replica = replica.clone();
        self.spawn(async move {
            let is_pending = shards.run_check(shard, &placement, &replica).await;
            let check = replica.sole_voter();
            let wait = if is_pending { PAUSE } else { INTERVAL };
            check.end_round(CoreInstant::now() + wait, version);
        });
    }

    /// Runs one round. Returns whether an answer is outstanding that may come soon.
    async fn run_check(&self, shard: u16, placement: &Placement, replica: &Replica) -> bool {
        let check = replica.sole_voter();
        // Before the targets are read, so that they are those of the confirmed record.
        let is_current = replica.is_deferred() && self.is_up_to_date(shard).await;
        let witnesses = placement.witnesses(shard);
        // Targets are asked in every round, because a replica that is changing cores is reported as absent.
        let targets = placement.views.with(|view| view.targets(shard).to_vec());
        let others: BTreeSet<u64> = placement
            .others(shard)
            .into_iter()
            .chain(witnesses.iter().copied())
            .collect();
        let is_new = |node: &u64| !check.has_answered(*node) && self.0.transport.is_alive(*node);
        let new = others
            .into_iter()
            .filter(|node| !targets.contains(node) && is_new(node));
        let nodes: BTreeSet<u64> = new.take(OTHERS_PER_ROUND).chain(targets.iter().copied()).collect();
        self.ask_witnesses(shard, placement, replica, nodes).await;
        let is_missing = |node: &u64| !check.has_answered(*node);
        if is_current && replica.sole_voter().witness().is_none() && !witnesses.iter().any(is_missing) {
            self.elect(replica);
        }
        replica.is_deferred() || witnesses.iter().any(is_missing) && witnesses.iter().any(is_new)
    }

    fn elect(&self, replica: &Replica) {
        if replica.is_deferred() {
            replica.end_deferral();
            let replica = replica.clone();
            self.spawn(async move {
                // It fails only if the replica has stopped.
                let _ = replica.raft().trigger().elect(false).await;
            });
        }
    }

    /// Whether a leader may answer `node`'s request to join. An unproven one asks that node and all targets first.
    pub(super) async fn may_admit(&self, shard: u16, replica: &Replica, node: u64) -> bool {
        if !replica.sole_voter().is_unproven() {
            return true;
        }
        let Some(placement) = self.placement(shard) else {
            return false;
        };
        let mut nodes: BTreeSet<u64> = placement
            .views
            .with(|view| view.targets(shard).iter().copied().collect());
        nodes.insert(node);
        self.ask_witnesses(shard, &placement, replica, nodes).await && replica.sole_voter().witness().is_none()
    }

    /// Whether `node` answers, and nothing has proved the replica superseded.
    pub async fn is_cleared_by(&self, shard: u16, replica: &Replica, node: u64) -> bool {
        let Some(placement) = self.placement(shard) else {
            return false;
        };
        self.ask_witnesses(shard, &placement, replica, [node].into()).await && replica.sole_voter().witness().is_none()
    }

    /// Asks `nodes`, and acts on an answer that proves the replica superseded. Returns whether all have answered.
    async fn ask_witnesses(
        &self,
        shard: u16,
        placement: &Placement,
        replica: &Replica,
        mut nodes: BTreeSet<u64>,
    ) -> bool {
        nodes.remove(&placement.node);
        let answers = self.standings(shard, placement.node, nodes.iter().copied()).await;
        let check = replica.sole_voter();
        check.note_answers(answers.iter().map(|(node, _)| *node));
        let supersedes = |standing: &Standing| {
            recoveries_of(standing.replica) == recoveries_of(replica.config().id)
                && standing.has_other_voters
                && check.is_older_than(standing.membership_index)
        };
        match answers.iter().find(|(_, standing)| supersedes(standing)) {
            // The controller condemns its replica once it has replaced its records.
            Some((node, _)) if shard == CONTROLLER => replica.note_witness(*node),
            Some((node, _)) => replica.condemn_superseded(*node),
            None => {}
        }
        answers.len() == nodes.len()
    }

    /// The answers of those of `nodes` that give one.
    pub async fn standings(&self, shard: u16, own: u64, nodes: impl Iterator<Item = u64>) -> Vec<(u64, Standing)> {
        let transport = &self.0.transport;
        let deadline = (CoreInstant::now() + TIMEOUT).get();
        let calls = nodes.filter(|node| transport.is_alive(*node)).map(async |node| {
            let request = Standing::request(own);
            let reply = transport
                .call(node, shard, Kind::Standing.code(), request, deadline)
                .await
                .ok()?;
            Some((node, wire::read_reply(reply).ok()??))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Answers [`Kind::Standing`], at once.
    pub fn standing(&self, shard: u16, mut payload: Bytes) -> Bytes {
        let standing = payload.try_get_u64_le().ok().map(|asker| {
            let replica = self.replica(shard);
            let is_strict = self.is_cache_controller(shard);
            replica.map_or_else(Standing::default, |replica| replica.standing_for(asker, is_strict))
        });
        wire::reply(standing.as_ref())
    }

    /// Whether this node has no replica of a group because it has discarded a superseded one.
    pub fn has_discarded(&self, shard: u16) -> bool {
        let placed = self.0.placed.borrow();
        self.replica(shard).is_none() && placed.get(&shard).is_some_and(|placed| placed.is_superseded.get())
    }

    /// Has this node take the place of a voter that it has lost with its directory, if `witness` still says that the group needs it.
    pub fn resume_lost_voter(&self, shard: u16, witness: u64) {
        if let Some(placed) = self.0.placed.borrow().get(&shard) {
            placed.witness.set(Some(witness));
            placed.has_lost_voter.set(true);
        }
        self.review_shard(shard);
    }

    /// Starts an empty replica under the id that the group has for this node, if it has no majority without that voter and so cannot draw a
    /// new id. Returns whether it did.
    ///
    /// Every majority of such a group includes another voter, which has the committed entries and remembers its votes. The log may begin
    /// with this id as the only voter, so the replica does not campaign until it has passed that membership.
    pub(super) async fn resume_needed_voter(
        &self,
        placed: &Placed,
        machine: &MachineConfig,
    ) -> Result<bool, ReplicaError> {
        let placement = &placed.placement;
        let shard = machine.shard as u16;
        if !placed.is_superseded.get() && !placed.has_lost_voter.get() {
            return Ok(false);
        }
        let nodes: BTreeSet<u64> = placement
            .others(shard)
            .into_iter()
            .chain(placed.witness.get())
            .collect();
        let answers = self.standings(shard, placement.node, nodes.into_iter()).await;
        let voters = answers
            .into_iter()
            .filter_map(|(_, standing)| standing.votes.then_some(standing));
        let newest = voters
            .filter(|standing| recoveries_of(standing.replica) == recoveries_of(machine.next_replica_id))
            .max_by_key(|standing| (standing.membership_index, standing.needed_voter == 0));
        let Some(standing) = newest.filter(|standing| standing.needed_voter != 0 && self.replica(shard).is_none())
        else {
            return Ok(false);
        };
        tracing::warn!(
            shard,
            replica = standing.needed_voter,
            "the group has no majority without the lost or rolled-back replica: it catches up under its old id"
        );
        self.begin(placement, machine, standing.needed_voter, Beginning::Join)
            .await?;
        if let Some(replica) = self.replica(shard) {
            replica.defer();
            self.spawn(async move {
                while replica.membership_index() < standing.membership_index && !replica.has_ended() {
                    Runtime::sleep(PAUSE).await;
                }
                replica.end_deferral();
            });
        }
        Ok(true)
    }
}

impl Wire for Standing {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.replica);
        out.put_u64_le(self.membership_index);
        out.put_u8(self.has_other_voters.into());
        out.put_u8(self.votes.into());
        out.put_u64_le(self.needed_voter);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            replica: input.try_get_u64_le().ok()?,
            membership_index: input.try_get_u64_le().ok()?,
            has_other_voters: input.try_get_u8().ok()? != 0,
            votes: input.try_get_u8().ok()? != 0,
            needed_voter: input.try_get_u64_le().ok()?,
        })
    }
}
