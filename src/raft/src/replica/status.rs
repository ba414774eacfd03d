//! A replica's view of its group: leader, term, membership and replication progress. Nothing here sends a message or waits.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft_rt::Instant as _;

use super::Replica;
use crate::network::{MIN_FLIGHT_BYTES, flight_bytes};
use crate::runtime::{CoreInstant, WatchReceiver};
use crate::types::{LogId, Place, ReplicaId, StoredMembership, Types, Vote};

/// A shard's leader, as far as this replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub place: Place,
    /// Its term.
    pub term: u64,
}

/// A summary of a replica's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Its id.
    pub id: ReplicaId,
    /// The current term.
    pub term: u64,
    /// Whether it leads.
    pub leads: bool,
    /// The leader, if one is known.
    pub leader: Option<Leader>,
    /// The last entry applied.
    pub applied: Option<LogId>,
    /// Index of the last entry in its newest snapshot.
    pub snapshot: Option<u64>,
    /// A digest of the state at `applied`.
    pub state_hash: u128,
}

/// A group's membership, as one of its replicas knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// The voters, of both sides of a joint configuration.
    pub voters: BTreeSet<ReplicaId>,
    /// Voters and learners, with their nodes.
    pub all: BTreeMap<ReplicaId, Place>,
    /// Whether a change is under way.
    pub changing: bool,
}

/// The last result of [`Replica::members`], with the effective and the committed membership that it was derived from.
#[derive(Default)]
pub(super) struct KnownMembers(RefCell<Option<(Memberships, Rc<Members>)>>);

type Memberships = [Arc<StoredMembership>; 2];

impl KnownMembers {
    fn get(&self, effective: &Arc<StoredMembership>, committed: &Arc<StoredMembership>) -> Rc<Members> {
        let mut known = self.0.borrow_mut();
        if let Some((of, members)) = &*known
            && Arc::ptr_eq(&of[0], effective)
            && Arc::ptr_eq(&of[1], committed)
        {
            return Rc::clone(members);
        }
        let members = Rc::new(Members {
            voters: effective.voter_ids().collect(),
            all: effective
                .membership()
                .nodes()
                .map(|(id, place)| (*id, *place))
                .collect(),
            changing: effective.membership().get_joint_config().len() > 1 || effective != committed,
        });
        *known = Some(([Arc::clone(effective), Arc::clone(committed)], Rc::clone(&members)));
        members
    }
}

impl Replica {
    /// A summary of its state.
    pub fn status(&self) -> ReplicaStatus {
        let leader = self.leader();
        ReplicaStatus {
            id: self.0.config.id,
            term: self.term(),
            leads: self.leads(),
            leader,
            applied: self.0.machine.applied(),
            snapshot: self.0.machine.snapshot_index(),
            state_hash: self.0.machine.with(|machine| machine.state_hash()),
        }
    }

    /// Whether this replica leads, as far as it knows.
    pub fn leads(&self) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        metrics.state == ServerState::Leader && !self.has_ended() && !self.is_saving_vote(metrics.vote)
    }

    /// The leader, as far as this replica knows.
    pub fn leader(&self) -> Option<Leader> {
        if self.has_ended() {
            return None;
        }
        let metrics = self.0.metrics.borrow_watched();
        let (replica, term) = if self.is_saving_vote(metrics.vote) {
            let newest = self.0.contact.newest().filter(|newest| *newest > metrics.vote)?;
            (newest.leader_id.node_id, newest.leader_id.term)
        } else {
            (metrics.current_leader?, metrics.vote.leader_id.term)
        };
        let place = *metrics.membership_config.get_node(&replica)?;
        Some(Leader { replica, place, term })
    }

    /// Whether openraft has left the leader of the vote that its metrics show. It does nothing else until its new vote is durable, so on a
    /// hung or full disk the metrics stay as they are.
    fn is_saving_vote(&self, shown: Vote) -> bool {
        self.0.log.vote().is_some_and(|vote| vote.leader_id > shown.leader_id)
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.0.metrics.borrow_watched().vote.leader_id.term
    }

    /// A receiver that is notified of every change of leader, term or membership, until the replica ends.
    pub fn changes(&self) -> WatchReceiver<openraft::metrics::RaftServerMetrics<Types>> {
        self.0.metrics.clone()
    }

    /// Time since the last message from a leader.
    pub fn silence(&self) -> Duration {
        CoreInstant::now()
            .get()
            .saturating_duration_since(self.0.contact.last_received_at().get())
    }

    /// Index of the last entry of its log.
    pub fn last_index(&self) -> u64 {
        self.0.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    /// The last entry of its log, or of its snapshot if that is further.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.0.log.last_log_id().max(self.0.machine.applied())
    }

    /// The highest index that it knows to be committed, by its log's commit mark or its snapshot.
    pub fn committed_index(&self) -> u64 {
        self.0
            .log
            .committed_index()
            .max(self.0.machine.snapshot_index())
            .unwrap_or(0)
    }

    /// Whether it has applied nothing for a second although it is behind. Only the calls of that second tell, so ask
    /// regularly.
    pub fn has_stalled(&self, now: Instant) -> bool {
        let applied = self.0.machine.applied().map_or(0, |applied| applied.index);
        let is_appending = self.0.pending_appends.get() > 0;
        self.0
            .stall
            .has_lasted(now, applied, self.committed_index(), is_appending)
    }

    /// When a recent entry became durable here. `None` stands for the last entry.
    pub fn durable_at(&self, index: Option<u64>) -> Option<Instant> {
        self.0.log.durable_at(index)
    }

    /// The group's voters and learners.
    pub fn members(&self) -> Rc<Members> {
        let metrics = self.0.metrics.borrow_watched();
        self.0
            .members
            .get(&metrics.membership_config, &metrics.committed_membership_config)
    }

    /// The effective membership, from which [`Replica::members`] is derived.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.0.metrics.borrow_watched().membership_config)
    }

    /// Whether it is a replica of a cache's shard.
    #[inline]
    pub fn is_in_cache(&self) -> bool {
        self.0.machine.disk().is_volatile()
    }

    /// Whether it is the only member of a cache's group, and so commits an entry as soon as it has appended it.
    pub fn is_only_copy_in_cache(&self) -> bool {
        self.is_in_cache() && self.members().all.len() == 1
    }

    /// The log index of the effective membership.
    pub(crate) fn membership_index(&self) -> u64 {
        let metrics = self.0.metrics.borrow_watched();
        metrics.membership_config.log_id().map_or(0, |log_id| log_id.index)
    }

    /// Whether the group is in a joint configuration.
    pub fn is_between(&self) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().len() > 1
    }

    /// The number of voters; in a joint configuration, of the smaller side.
    pub fn voters(&self) -> usize {
        let metrics = self.0.metrics.borrow_watched();
        let sides = metrics.membership_config.membership().get_joint_config().iter();
        sides.map(BTreeSet::len).min().unwrap_or(0)
    }

    /// Whether a majority of the voters is on nodes for which `is_alive` holds.
    pub fn has_quorum(&self, is_alive: impl Fn(u64) -> bool) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let own = self.0.config.id;
        membership.membership().get_joint_config().iter().all(|voters| {
            let alive = voters
                .iter()
                .filter(|id| **id == own || membership.get_node(id).is_some_and(|place| is_alive(place.node)));
            alive.count() * 2 > voters.len()
        })
    }

    /// The last index that this leader knows to be replicated on each member.
    pub fn matched(&self) -> BTreeMap<ReplicaId, u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let known = metrics.replication.iter().flatten();
        known
            .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)))
            .collect()
    }

    /// How many entries a member lacks, as far as this leader knows: all, until it has replied.
    pub fn lag(&self, id: ReplicaId) -> u64 {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref());
        let matched = matched.map_or(0, |matched| matched.index);
        metrics.last_log_index.unwrap_or(0).saturating_sub(matched)
    }

    /// When a long append to a voter last made progress.
    pub fn progressed(&self) -> Option<Instant> {
        let metrics = self.0.metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids();
        voters
            .filter_map(|id| self.0.followers.progressed(id))
            .max()
            .map(CoreInstant::get)
    }

    /// Bytes of entries that keep the links to the followers busy: one append in flight, and the next. 0 on a local network.
    pub fn window_bytes(&self) -> usize {
        let shard = self.0.config.machine.shard as u16;
        let of_link = |place: Place| flight_bytes(&self.0.transport.link(place.node, shard));
        let longest = self.0.followers.max_of(of_link);
        longest
            .filter(|bytes| *bytes > MIN_FLIGHT_BYTES)
            .map_or(0, |bytes| 2 * bytes)
    }

    /// Bytes of entries in flight behind which another append would not be sent to the fastest follower.
    pub fn pipelined_bytes(&self) -> usize {
        self.0.followers.widest_window_bytes()
    }
}
