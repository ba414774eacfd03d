//! Detects and repairs a rollback of the controller's only voter, whose records nobody else would correct.
//!
//! A sole voter has written every record that any node has. While its replica is unproven (`raft::joining::sole_voter`), this node fetches
//! each other node's records once, including those of strangers that know its data directory. A record that its own state lacks proves a
//! rollback, as does a later membership of the group. Then:
//!
//! ```text
//! replace the records by that node's, durably ─▶ quarantine the replica ─▶ rejoin, or restart the group if no other node votes
//! ```
//!
//! # Invariants
//! - No node gets records or decisions from an unproven controller before their records were compared, so diverged ones do not spread.
//! - Records are compared with the replica's state, not with this node's copy. After a crash between the first two steps the proof is
//!   found again, and a mark on disk resumes the third.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use generation_engine::Version;
use generation_env::types::view::CONTROLLER;
use generation_placement::cluster::Cluster;
use generation_placement::cluster::acceptance::{Accepted, Source, accept};
use generation_raft::joining::deferral;
use generation_raft::machine::MachineConfig;
use generation_raft::replica::Replica;
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::TICK_INTERVAL;
use super::group::{RecordGroup, state_of};
use super::pulling::Puller;
use super::records::copy_applied;

/// How far the first id of a restarted group is above the log index of the newest record, to clear the ids that the lost group drew.
const ID_MARGIN: u64 = 1 << 16;

/// The state of the check.
pub(crate) struct Rollback {
    group: Rc<RecordGroup>,
    puller: Rc<Puller>,
    /// The nodes whose records are known to be part of this node's history.
    compared: RefCell<BTreeSet<u64>>,
    /// The records were replaced, and the cores have not been sent them.
    is_replaced: Cell<bool>,
}

impl Rollback {
    pub(super) fn new(group: Rc<RecordGroup>, puller: Rc<Puller>) -> Self {
        Self {
            group,
            puller,
            compared: RefCell::default(),
            is_replaced: Cell::new(false),
        }
    }

    /// Starts the check, if the replica needs one or a repair is unfinished.
    pub(super) fn watch(self: &Rc<Self>) {
        if self.group.unproven().is_none() && !self.group.shards.has_discarded(CONTROLLER) {
            return;
        }
        self.group
            .is_comparing
            .set(self.group.unproven().is_some() && !self.group.roster.others().is_empty());
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            this.group.peers.note_strangers(true);
            this.check_history().await;
            this.group.peers.note_strangers(false);
            this.group.is_comparing.set(false);
            while !this.group.shards.journal().is_stopped() && this.is_rebuilding() {
                this.restart_if_sole().await;
                Runtime::sleep(TICK_INTERVAL).await;
            }
        });
    }

    /// Whether `node` may be given records and decisions.
    pub(crate) fn may_inform(&self, node: u64) -> bool {
        self.group.unproven().is_none() || self.compared.borrow().contains(&node) && !self.group.is_superseded()
    }

    /// Whether the records were replaced since the last call. Their version may be lower than before.
    pub(crate) fn take_replaced(&self) -> bool {
        self.is_replaced.take()
    }

    fn is_rebuilding(&self) -> bool {
        let is_member = self
            .group
            .records
            .get()
            .controller()
            .is_some_and(|record| record.targets.contains(&self.group.own.info.node));
        self.group.is_superseded() || is_member && self.group.shards.has_discarded(CONTROLLER)
    }

    /// Runs until the replica is proven, condemned or stopped.
    async fn check_history(&self) {
        let started = CoreInstant::now();
        while let Some(replica) = self.group.unproven().filter(|replica| !replica.has_ended()) {
            if let Some((node, records)) = self.find_other_history(&replica).await {
                replica.note_witness(node);
                if self.replace_records(records).await {
                    return replica.condemn_superseded(node);
                }
            }
            let compared = |node: &u64| self.compared.borrow().contains(node);
            let is_late = CoreInstant::now() >= started + deferral::timeout(&replica.config().timing);
            if is_late || self.group.roster.others().iter().all(compared) {
                self.group.is_comparing.set(false);
            }
            Runtime::sleep(TICK_INTERVAL).await;
        }
    }

    /// A node that proves the replica superseded, and its records.
    async fn find_other_history(&self, replica: &Replica) -> Option<(u64, Accepted)> {
        if let Some(node) = replica.sole_voter().witness()
            && let Some(records) = self.puller.fetch_records(node).await
            && let Some(accepted) = self.accept_from_witness(&records)
        {
            return Some((node, accepted));
        }
        // Until then the state may lack entries of its own log.
        replica.alone()?;
        let is_new = |node: u64| !self.compared.borrow().contains(&node);
        for node in self.group.roster.others() {
            if is_new(node)
                && self.group.peers.is_alive(node)
                && let Some(records) = self.puller.fetch_records(node).await
                && let Some(accepted) = self.compare(replica, node, &records).await
            {
                return Some((node, accepted));
            }
        }
        let stranger = self.group.peers.take_stranger()?;
        let node = stranger.id;
        // A node that was removed has a record.
        let is_recorded = self
            .group
            .records
            .get()
            .node(node)
            .is_some_and(|node| !node.is_forgotten());
        if !is_new(node) || is_recorded {
            return None;
        }
        let records = self.puller.fetch_from_stranger(stranger).await?;
        Some((node, self.compare(replica, node, &records).await?))
    }

    fn accept_from_witness(&self, theirs: &Cluster) -> Option<Accepted> {
        self.group
            .records
            .judge(theirs, Source::Witness(&self.group.own.info))
            .ok()
    }

    /// The records of `node`, if they or its replica of the controller prove a rollback. If not, the node counts as compared.
    async fn compare(&self, replica: &Replica, node: u64, theirs: &Cluster) -> Option<Accepted> {
        if !replica.sole_voter().is_unproven() {
            return None;
        }
        let mut own = Cluster::new();
        copy_applied(replica.machine(), &mut own);
        let source = Source::Comparison {
            node: &self.group.own.info,
            from: node,
        };
        if let Ok(accepted) = accept(&own, theirs, source) {
            return Some(accepted);
        }
        // The group can gain voters without a change of the records.
        let is_member = self.group.views.with(|view| view.members.contains_key(&node));
        if !is_member || self.group.shards.is_cleared_by(CONTROLLER, replica, node).await {
            self.compared.borrow_mut().insert(node);
        }
        replica.sole_voter().witness().filter(|witness| *witness == node)?;
        self.accept_from_witness(theirs)
    }

    /// Puts `records` in the place of this node's, durably. Returns `false` if the disk fails.
    async fn replace_records(&self, records: Accepted) -> bool {
        if !self.group.records.overwrite(records).await {
            return false;
        }
        tracing::error!(
            "this node's disk was rolled back to a copy from when it was the controller's only member: its cluster \
             metadata is replaced by that of its peers, and administrative changes made through it since are lost"
        );
        self.puller.reset();
        self.is_replaced.set(true);
        self.group.wake();
        true
    }

    /// Restarts the group from the newest records of any node, once all nodes have said that they have no vote in it.
    async fn restart_if_sole(&self) {
        if !self.group.shards.has_discarded(CONTROLLER) || self.group.pending_restart().is_some() {
            return;
        }
        let others = self.group.roster.others();
        let answers = self
            .group
            .shards
            .standings(CONTROLLER, self.group.own.info.node, others.iter().copied())
            .await;
        let has_no_vote = answers.iter().filter(|(_, standing)| !standing.votes);
        if has_no_vote.count() < others.len() {
            return;
        }
        for node in &others {
            let Some(records) = self.puller.fetch_records(*node).await else {
                return;
            };
            // A node whose records are refused has none that the restarted group needs.
            let _ = self.group.records.offer(&records, Source::Member);
        }
        self.group.persist_records().await;
        let version = self.group.records.version();
        if self.group.records.persisted_version() < version
            || self.group.roster.others() != others
            || !self.group.shards.has_discarded(CONTROLLER)
        {
            return;
        }
        let config = MachineConfig {
            next_replica_id: Version::from(version).index() + ID_MARGIN,
            ..self.group.machine(self.group.own.epoch)
        };
        let state = state_of(&self.group.records.get(), &config);
        tracing::warn!("no other node votes in the controller: restarting it from the cluster metadata of the peers");
        if let Err(error) = Box::pin(self.group.shards.restart_from(&config, state)).await {
            tracing::error!(%error, "cannot restart the controller's group; retrying");
        }
    }
}
