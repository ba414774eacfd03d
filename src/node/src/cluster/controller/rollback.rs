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
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use generation_engine::{Cursor, EntryRef, Version};
use generation_env::types::view::CONTROLLER;
use generation_placement::cluster::Cluster;
use generation_placement::cluster::records::{RecordKey, key_of};
use generation_raft::joining::deferral;
use generation_raft::machine::MachineConfig;
use generation_raft::replica::Replica;
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::TICK_INTERVAL;
use super::group::{RecordGroup, state_of};
use super::pulling::Puller;

/// How far the first id of a restarted group is above the log index of the newest record, to clear the ids that the lost group drew.
const ID_MARGIN: u64 = 1 << 16;

/// Value and version of each record, by key.
type Records = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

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
    async fn find_other_history(&self, replica: &Replica) -> Option<(u64, Cluster)> {
        if let Some(node) = replica.sole_voter().witness()
            && let Some(records) = self.puller.fetch_records(node).await
        {
            return Some((node, records));
        }
        // Until then the state may lack entries of its own log.
        replica.alone()?;
        let is_new = |node: u64| !self.compared.borrow().contains(&node);
        for node in self.group.roster.others() {
            if is_new(node)
                && self.group.peers.is_alive(node)
                && let Some(records) = self.puller.fetch_records(node).await
                && self.proves_rollback(replica, node, &records).await
            {
                return Some((node, records));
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
        self.proves_rollback(replica, node, &records)
            .await
            .then_some((node, records))
    }

    /// Whether `node`'s records, or its replica of the controller, prove a rollback. If not, the node counts as compared.
    async fn proves_rollback(&self, replica: &Replica, node: u64, theirs: &Cluster) -> bool {
        if !replica.sole_voter().is_unproven() {
            return false;
        }
        let info = &self.group.own.info;
        let is_same_cluster = theirs.config().is_some_and(|config| config.id == info.cluster_id)
            && theirs
                .node(info.node)
                .is_some_and(|own| own.directory == info.directory);
        if is_same_cluster && supersedes(theirs, node, &records_of(replica)) {
            return true;
        }
        // The group can gain voters without a change of the records.
        let is_member = self.group.views.with(|view| view.members.contains_key(&node));
        if !is_member || self.group.shards.is_cleared_by(CONTROLLER, replica, node).await {
            self.compared.borrow_mut().insert(node);
        }
        replica.sole_voter().witness() == Some(node)
    }

    /// Puts `records` in the place of this node's, durably. Returns `false` if the disk fails.
    async fn replace_records(&self, records: Cluster) -> bool {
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
            if records.version() > self.group.records.version() {
                self.group.records.replace(records);
            }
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

fn records_of(replica: &Replica) -> Records {
    let mut records = Records::new();
    replica.machine().with(|machine| {
        let visit = |key: &[u8], entry: EntryRef<'_>| {
            records.insert(key.to_vec(), (entry.value.to_vec(), entry.version.into()));
        };
        let rest = machine
            .shard()
            .scan(Cursor::START, b"", usize::MAX, usize::MAX, usize::MAX, visit);
        debug_assert!(rest.is_none(), "the records are read whole");
    });
    records
}

/// Whether `theirs`, the records of `node`, are of a history that a sole voter with the records `own` has lost.
fn supersedes(theirs: &Cluster, node: u64, own: &Records) -> bool {
    // A recovery rewrites all records at higher versions, and abandons the old cluster on purpose.
    let oldest = own.values().map(|(_, version)| *version).min();
    let is_abandoned = oldest.is_some_and(|oldest| theirs.version() < oldest);
    // Of two nodes that each take themselves for the whole controller, the one that was so earlier is the restored one.
    let own_controller = own
        .get(&key_of(RecordKey::Controller))
        .map_or(0, |(_, version)| *version);
    let is_restored = theirs
        .controller()
        .is_some_and(|controller| controller.targets == [node])
        && theirs.version_of(RecordKey::Controller) < own_controller;
    let is_unknown = |(key, value, version): (&[u8], &[u8], u64)| {
        own.get(key)
            .is_none_or(|(own, own_version)| *own_version < version || *own_version == version && own != value)
    };
    !is_abandoned && !is_restored && theirs.delta(0).any(is_unknown)
}
