//! Renews the [lease](generation_env::types::cache) under which a node of a cache serves, and grants leases on the controller's leader.
//!
//! The leader remembers nothing of a lease, so its successor has nothing to wait for.
//!
//! Renewals share the core's tick. In a cache with one copy they are rarer while nothing changes, and leave the controller's group
//! quiesced. A round that nobody answers wakes the group, and restores the usual rate. A member of two then also
//! [grants itself](exemption) a lease.
//!
//! # Message
//! A request of [`Kind::Admin`] that consists of the byte [`LEASE`]. Only a leader that a majority has just confirmed replies, with the
//! [count of recreations](cache::recoveries) in its records as u64.
//!
//! A follower that forms a majority with its leader may append a [`Pair`], which is that confirmation. If the leader
//! accepts it, the reply begins with [`LEASE`] too. After any other reply, the follower asks again without it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::Kind;
use generation_placement::cluster::cache;
use generation_raft::runtime::{CoreInstant, current};
use generation_raft::types::{LeaderId, LogId, ReplicaId, Vote};
use openraft_rt::Instant as _;

use super::exemption;
use super::group::RecordGroup;

/// The request's code, which no [`Question`](super::Question) has.
const LEASE: u8 = 131;

/// Renewals in the time of one lease. After a failure of the leader, the rest of the lease has to last until there is another.
const RENEWALS: u32 = 10;

/// The same in a cache with one copy, while nothing changes and the leader answers.
const CALM_RENEWALS: u32 = 4;

/// How early a round may begin, so that it does not just miss a tick.
const EARLY: Duration = Duration::from_millis(50);

/// The most grants that wait for newer records.
const MAX_PENDING: usize = 16;

/// A lease that holds once the node knows so many recreations.
#[derive(Debug, Clone, Copy)]
struct Grant {
    recoveries: u64,
    /// In time since boot.
    until: Duration,
}

/// A follower, and the leader that it followed when it asked. On the wire: term u64, leader u64, follower u64.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pair {
    leader: LeaderId,
    follower: ReplicaId,
}

impl Pair {
    fn encode_request(self) -> Bytes {
        let mut request = vec![LEASE];
        for number in [self.leader.term, self.leader.node_id, self.follower] {
            request.put_u64_le(number);
        }
        request.into()
    }

    fn decode_request(request: &[u8]) -> Option<Self> {
        let mut rest = request.strip_prefix(&[LEASE]).filter(|rest| rest.len() == 24)?;
        let leader = LeaderId {
            term: rest.get_u64_le(),
            node_id: rest.get_u64_le(),
        };
        let follower = rest.get_u64_le();
        Some(Self { leader, follower })
    }
}

/// See the module.
pub(crate) struct Leasing {
    group: Rc<RecordGroup>,
    /// The node that has answered since the last round began.
    grantor: Cell<Option<u64>>,
    /// When a leader last accepted this node's [`Pair`].
    paired_at: Cell<Option<CoreInstant>>,
    pending: RefCell<VecDeque<Grant>>,
}

impl Leasing {
    /// Starts to renew leases, as soon as the node has records.
    pub(super) fn start(group: Rc<RecordGroup>) -> Rc<Self> {
        let leasing = Rc::new(Self {
            group,
            grantor: Cell::new(None),
            paired_at: Cell::new(None),
            pending: RefCell::default(),
        });
        let running = Rc::clone(&leasing);
        leasing.group.shards.spawn(async move { running.run().await });
        leasing
    }

    /// Whether a payload of [`Kind::Admin`] asks for a lease.
    pub(crate) fn is_request(payload: &[u8]) -> bool {
        payload == [LEASE] || Pair::decode_request(payload).is_some()
    }

    /// The reply to a request, if this node is confirmed as the leader.
    pub(crate) async fn answer(&self, request: &[u8]) -> Option<Bytes> {
        let Some(pair) = Pair::decode_request(request) else {
            return Some(Bytes::copy_from_slice(&self.grant().await?.to_le_bytes()));
        };
        if !self.is_confirmed_by(pair).await {
            return Some(Bytes::new());
        }
        let recoveries = cache::recoveries(&self.group.records.get());
        Some([LEASE].into_iter().chain(recoveries.to_le_bytes()).collect())
    }

    /// The count of recreations, if this node is confirmed as the leader.
    async fn grant(&self) -> Option<u64> {
        if !self.group.leads() || self.group.records.get().config().is_none() {
            return None;
        }
        let has_one_copy = cache::has_one_copy(&self.group.records.get());
        let is_confirmed = if has_one_copy {
            self.group.confirm_without_waking().await
        } else {
            self.group.confirm_leadership().await
        };
        if !is_confirmed {
            return None;
        }
        Some(cache::recoveries(&self.group.records.get()))
    }

    /// Whether the follower that asks confirms this leader. If so, the records hold all that was committed when it asked.
    async fn is_confirmed_by(&self, Pair { leader, follower }: Pair) -> bool {
        let Some(replica) = self.group.replica() else {
            return false;
        };
        let Some(index) = replica.read_index_for(follower, Vote::new_committed(leader.term, leader.node_id)) else {
            return false;
        };
        let is_applied = replica.catch_up(LogId::new(leader, index)).await.is_ok();
        self.group.load_applied_records();
        is_applied && self.group.leads()
    }

    /// Whether a leader has counted this node as its voter within `limit`.
    pub(super) fn was_paired_within(&self, limit: Duration) -> bool {
        self.paired_at.get().is_some_and(|at| CoreInstant::now() < at + limit)
    }

    /// The end of the longest new lease that holds with this core's view.
    pub(crate) fn take(&self) -> Option<Duration> {
        let mut pending = self.pending.borrow_mut();
        if pending.is_empty() {
            return None;
        }
        let known = self
            .group
            .views
            .with(|view| view.cluster.as_deref().map(cache::recoveries))?;
        let holding = pending.iter().filter(|grant| grant.recoveries <= known);
        let until = holding.map(|grant| grant.until).max();
        pending.retain(|grant| grant.recoveries > known);
        until
    }

    /// Begins a round out of turn.
    pub(super) fn renew_now(self: &Rc<Self>) {
        let lease = cache::lease(&self.group.records.get());
        if let Some(lease) = lease {
            self.begin_round(lease);
        }
    }

    /// Rounds do not wait for each other, because a leader that is paused answers nothing.
    async fn run(self: Rc<Self>) {
        let mut last_round: Option<Duration> = None;
        while !self.group.shards.journal().is_stopped() {
            let lease = cache::lease(&self.group.records.get());
            let now = current().since_boot();
            if let Some(lease) = lease
                && last_round.is_none_or(|last| now + EARLY >= last + lease / self.renewals())
            {
                last_round = Some(now);
                self.begin_round(lease);
            }
            self.group.shards.dormancy().next_tick().await;
        }
    }

    /// The rounds in the time of one lease, at present.
    fn renewals(&self) -> u32 {
        let is_calm = self.grantor.get().is_some()
            && !self.group.shards.dormancy().is_settling()
            && cache::has_one_copy(&self.group.records.get());
        if is_calm { CALM_RENEWALS } else { RENEWALS }
    }

    fn begin_round(self: &Rc<Self>, lease: Duration) {
        let nodes = if let Some(grantor) = self.grantor.take() {
            vec![grantor]
        } else {
            // The leader may have failed, and a quiesced follower holds no election.
            self.group.quiescer.active(CONTROLLER, CoreInstant::now().get());
            let this = Rc::clone(self);
            self.group.shards.spawn(async move { this.renew_alone(lease).await });
            self.group.views.with(|view| view.controller.clone())
        };
        for node in nodes {
            let this = Rc::clone(self);
            self.group.shards.spawn(async move {
                // A node that does not lead, or does not answer, is asked again in the next round.
                let _ = this.renew(node, lease).await;
            });
        }
    }

    async fn renew(&self, node: u64, lease: Duration) -> Option<()> {
        let until = current().since_boot() + lease;
        let recoveries = if node == self.group.own.info.node {
            self.grant().await?
        } else {
            self.ask(node, lease).await?
        };
        self.grantor.set(Some(node));
        self.push(Grant { recoveries, until });
        Some(())
    }

    async fn renew_alone(&self, lease: Duration) {
        let until = current().since_boot() + lease;
        if let Some(recoveries) = exemption::grant(&self.group).await {
            self.push(Grant { recoveries, until });
        }
    }

    fn push(&self, grant: Grant) {
        let mut pending = self.pending.borrow_mut();
        if pending.len() == MAX_PENDING {
            pending.pop_front();
        }
        pending.push_back(grant);
        self.group.wake();
    }

    /// Asks another node for a lease, and returns its count of recreations.
    async fn ask(&self, node: u64, lease: Duration) -> Option<u64> {
        let to = PeerId { node, core: 0 };
        let deadline = (CoreInstant::now() + lease).get();
        let peers = &self.group.peers;
        let call = |request| {
            let call = || peers.call(to, CONTROLLER, Kind::Admin.code(), request, deadline);
            peers.is_alive(node).then(call)
        };
        let decode = |count: &[u8]| count.try_into().ok().map(u64::from_le_bytes);
        if let Some(pair) = self.pair_with(node) {
            let reply = call(pair.encode_request())?.await.ok()?;
            if let Some(recoveries) = reply.strip_prefix(&[LEASE]).and_then(decode) {
                self.paired_at.set(Some(CoreInstant::now()));
                return Some(recoveries);
            }
        }
        decode(&call(Bytes::from_static(&[LEASE]))?.await.ok()?)
    }

    /// This node's pair with a leader on `node`, while the group is quiesced. An active group needs no such saving.
    fn pair_with(&self, node: u64) -> Option<Pair> {
        let replica = self.group.replica().filter(|replica| replica.rest().is_quiesced())?;
        let (leader, _) = replica.leader_to_pair_with().filter(|(_, at)| *at == node)?;
        let follower = replica.config().id;
        Some(Pair { leader, follower })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_a_whole_pair_or_none() {
        let leader = LeaderId { term: 7, node_id: 2 };
        let pair = Pair { leader, follower: 3 };
        let request = pair.encode_request();
        assert_eq!(Pair::decode_request(&request), Some(pair));
        let is_request = |len: &usize| Leasing::is_request(&request[..*len]);
        assert_eq!((0..=25).filter(is_request).collect::<Vec<_>>(), [1, 25]);
    }
}
