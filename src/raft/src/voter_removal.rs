//! The membership changes that a leader makes by itself: it removes voters that are placed elsewhere, and completes a change that another
//! leader began.
//!
//! # Invariants
//! - **One change per group at a time** starts on this node, and only if none is in progress.
//! - **A change applies only to the membership that it was planned for.** While it waits, another leader may come and go, and leave a joint
//!   configuration behind. A change on top of that would have three sets of voters.
//! - A voter is removed only when every target node has a voter. Even in exchange for another voter, it is removed only if a controller
//!   member knows no newer placement record: this node's persisted one may date from when the shard had one replica.
//! - **The new voters must be able to commit.** Just before a voter is added or removed, a majority of the new voters must append an entry
//!   of this leader. The failure detector has not yet noticed a node that just died, and a group that depends on it would stall until it
//!   returns.
//! - A leader that is placed elsewhere leaves its own removal to its successor (`cluster::leadership` transfers leadership).
//!
//! Not here: how replicas are added (`joining`).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use generation_engine::batch::BatchWriter;
use generation_env::types::view::{CONTROLLER, View, record_key};
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use generation_placement::cluster::Cluster;
use openraft::{ChangeMembers, Precondition};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::placement::{Placed, Placement};
use super::replica::{Members, Replica};
use super::runtime::{CoreInstant, Runtime};
use super::shards::Shards;
use super::types::{Place, ReplicaId, StoredMembership};

/// How long a group may be in joint consensus before its leader assumes that the change was abandoned.
const BETWEEN: Duration = Duration::from_secs(1);

/// Timeout for a majority of the new voters to append the probe entry.
const CARRIED: Duration = Duration::from_secs(1);

/// Polling interval for that.
const LOOK: Duration = Duration::from_millis(2);

/// A membership change in progress, from reading the members to its end.
pub(crate) struct Change {
    shards: Shards,
    shard: u16,
    /// The membership when it began.
    base: Arc<StoredMembership>,
}

impl Change {
    /// Changes the members of the group that `replica` leads, unless they have changed since this change began.
    pub(crate) async fn apply(&self, replica: &Replica, change: ChangeMembers<ReplicaId, Place>) -> Result<(), String> {
        let mut last_membership_log_id = *self.base.log_id();
        if let ChangeMembers::ReplaceAllVoters(voters) = &change
            && self.shards.is_cache_controller(self.shard)
        {
            last_membership_log_id = Some(Box::pin(replica.enter_joint_consensus(&self.base, voters)).await?);
        }
        let is_unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
        let changed = replica.raft().change_membership_if(change, false, [is_unchanged]).await;
        changed.map(drop).map_err(|error| error.to_string())
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        self.shards.0.changes.borrow_mut().remove(&self.shard);
    }
}

impl Shards {
    /// Begins a membership change, unless one is in progress, which would invalidate the members that the new one is based on.
    pub(crate) fn begin_change(&self, shard: u16, replica: &Replica) -> Option<Change> {
        let free = !replica.members().changing;
        if free { self.change(shard, replica) } else { None }
    }

    /// Whether this node is changing a shard's members, or checking whether it may.
    pub fn is_changing(&self, shard: u16) -> bool {
        self.0.changes.borrow().contains(&shard)
    }

    fn change(&self, shard: u16, replica: &Replica) -> Option<Change> {
        let free = self.0.changes.borrow_mut().insert(shard);
        free.then(|| Change {
            shards: self.clone(),
            shard,
            base: replica.membership(),
        })
    }

    /// The placement of a shard of this core.
    pub fn placement(&self, shard: u16) -> Option<Rc<Placement>> {
        let placed = self.0.placed.borrow();
        Some(Rc::clone(&placed.get(&shard)?.placement))
    }

    fn with_view<R>(&self, shard: u16, look: impl FnOnce(&View) -> R) -> Option<R> {
        let placed = self.0.placed.borrow();
        let placed = placed.get(&shard)?;
        Some(placed.placement.views.with(look))
    }

    /// Whether a majority of `voters` appends a new entry of this leader, and so can keep the group available.
    pub(crate) async fn is_carried(&self, replica: &Replica, voters: &BTreeSet<ReplicaId>) -> bool {
        let own = replica.config().id;
        let all = &replica.members().all;
        let are_many = |there: &dyn Fn(&ReplicaId) -> bool| {
            let there = voters.iter().filter(|id| **id == own || there(id));
            there.count() * 2 > voters.len()
        };
        let lives = |id: &ReplicaId| all.get(id).is_some_and(|place| self.0.transport.is_alive(place.node));
        if !are_many(&lives) {
            return false;
        }
        let end = CoreInstant::now() + CARRIED;
        let Some((proof, _)) = replica.commit(BatchWriter::new(), CARRIED).await else {
            return false;
        };
        loop {
            let matched = replica.matched();
            if are_many(&|id| matched.get(id).is_some_and(|index| *index >= proof.index)) {
                return true;
            }
            if CoreInstant::now() >= end || !replica.leads() {
                return false;
            }
            Runtime::sleep(LOOK).await;
        }
    }

    /// Whether a controller member confirms that this core has the newest placement record of the group.
    pub(crate) async fn is_up_to_date(&self, shard: u16) -> bool {
        let Some(placement) = self.placement(shard) else {
            return false;
        };
        let view = placement.views.get();
        let Some(known) = view.cluster.clone() else { return true };
        let controller_members = view.controller.iter().copied();
        let controller_members =
            controller_members.filter(|node| *node != placement.node && self.0.transport.is_alive(*node));
        let deadline = (CoreInstant::now() + CARRIED).get();
        let asked = controller_members.map(async |node| {
            let version = Bytes::copy_from_slice(&known.version().to_le_bytes());
            let call = self
                .0
                .transport
                .call(node, CONTROLLER, Kind::Records.code(), version, deadline);
            let changed = Cluster::clone(&known).apply_delta(&call.await.ok()?).ok()?;
            Some(changed.contains(&record_key(shard)))
        });
        let newer: Vec<_> = join_all(asked).await;
        let nobody_else = view.controller == [placement.node];
        nobody_else
            || active(Mutant::StaleMapAccepted)
            || (newer.iter().any(Option::is_some) && !newer.contains(&Some(true)))
    }

    /// Version of the placement record that this core uses for a shard; 0 if there is none.
    pub fn record_version(&self, shard: u16) -> u64 {
        self.with_view(shard, |view| view.version_of(shard)).unwrap_or(0)
    }

    /// Whether a node should have a replica of a shard.
    pub(crate) fn is_target(&self, shard: u16, node: u64) -> bool {
        let is = self.with_view(shard, |view| view.targets(shard).contains(&node));
        is == Some(true)
    }

    /// The `voters` that remain, if some should and may be removed.
    pub(crate) fn trimmed(
        &self,
        shard: u16,
        members: &Members,
        voters: &BTreeSet<ReplicaId>,
    ) -> Option<BTreeSet<ReplicaId>> {
        let at = |id: &ReplicaId| members.all.get(id).map(|place| place.node);
        self.with_view(shard, |view| {
            let targets = view.targets(shard);
            let stay = voters
                .iter()
                .filter(|id| at(id).is_some_and(|node| targets.contains(&node)));
            let stay: BTreeSet<ReplicaId> = stay.copied().collect();
            let served = |node: &u64| stay.iter().any(|id| at(id) == Some(*node));
            let may = !targets.is_empty() && targets.iter().all(served);
            (may && stay.len() < voters.len()).then_some(stay)
        })?
    }

    /// Brings a leader's membership in line with the placement, in the background.
    pub(crate) fn trim(&self, shard: u16, placed: &Rc<Placed>, replica: &Replica) {
        let leads = replica.leads();
        let between = leads && replica.is_between();
        if !between {
            placed.between.set(None);
        }
        if !leads {
            return;
        }
        if between {
            let now = CoreInstant::now();
            let since = placed.between.get().unwrap_or(now);
            placed.between.set(Some(since));
            if now >= since + BETWEEN
                && !active(Mutant::JointLeft)
                && let Some(change) = self.change(shard, replica)
            {
                placed.between.set(None);
                let nobody = ChangeMembers::AddVoterIds(BTreeSet::new());
                self.have_changed(
                    shard,
                    replica,
                    change,
                    nobody,
                    "completing a membership change begun by a previous leader",
                );
            }
            return;
        }
        let members = replica.members();
        if members.changing {
            return;
        }
        let own = replica.config().id;
        let change = match self.trimmed(shard, &members, &members.voters) {
            Some(stay) if !stay.contains(&own) => return,
            // The replica that is about to leave may be the only one with the eviction order.
            Some(_) if placed.placement.is_cache() && self.lacks_eviction_order(shard) => return,
            Some(stay) => ChangeMembers::ReplaceAllVoters(stay),
            None => {
                let strays = members
                    .all
                    .iter()
                    .filter(|(id, place)| !members.voters.contains(id) && !self.is_target(shard, place.node));
                let strays: BTreeSet<ReplicaId> = strays.map(|(id, _)| *id).collect();
                if strays.is_empty() {
                    return;
                }
                ChangeMembers::RemoveNodes(strays)
            }
        };
        if let Some(begun) = self.begin_change(shard, replica) {
            self.have_changed(
                shard,
                replica,
                begun,
                change,
                "removing replicas that are now placed elsewhere",
            );
        }
    }

    /// Whether a group is the controller of a cache, whose members may be [indispensable](crate::replica::indispensable).
    pub(crate) fn is_cache_controller(&self, shard: u16) -> bool {
        shard == CONTROLLER
            && self
                .placement(shard)
                .is_some_and(|placement| placement.views.cache().is_some())
    }

    fn have_changed(
        &self,
        shard: u16,
        replica: &Replica,
        begun: Change,
        change: ChangeMembers<ReplicaId, Place>,
        what: &'static str,
    ) {
        let shards = self.clone();
        let replica = replica.clone();
        let record = self.record_version(shard);
        self.spawn(async move {
            if let ChangeMembers::ReplaceAllVoters(voters) = &change {
                let may = shards.is_up_to_date(shard).await && shards.is_carried(&replica, voters).await;
                if !may || shards.record_version(shard) != record {
                    return;
                }
            }
            match begun.apply(&replica, change).await {
                Ok(()) => tracing::info!(shard, "{what}"),
                // The next review retries it.
                Err(error) => tracing::debug!(shard, %error, "membership change failed"),
            }
        });
    }
}
