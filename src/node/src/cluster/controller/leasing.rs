//! Renews the [lease](generation_env::types::cache) under which a node of a cache serves, and grants leases on the controller's leader.
//!
//! The leader remembers nothing of a lease, so its successor has nothing to wait for.
//!
//! # Message
//! A request of [`Kind::Admin`] that consists of the byte [`LEASE`]. Only a leader that a majority has just confirmed replies, with the
//! [count of recreations](cache::recoveries) in its records as u64.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, PeerId};
use generation_placement::cluster::cache;
use generation_raft::runtime::{CoreInstant, Runtime, current};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::TICK_INTERVAL;
use super::group::RecordGroup;

/// The request's code, which no [`Question`](super::Question) has.
const LEASE: u8 = 131;

/// Renewals in the time of one lease. After a failure of the leader, the rest of the lease has to last until there is another.
const RENEWALS: u32 = 10;

/// The most grants that wait for newer records.
const MAX_PENDING: usize = 16;

/// A lease that holds once the node knows so many recreations.
#[derive(Debug, Clone, Copy)]
struct Grant {
    recoveries: u64,
    /// In time since boot.
    until: Duration,
}

/// See the module.
pub(crate) struct Leasing {
    group: Rc<RecordGroup>,
    /// The node that has answered since the last round began.
    grantor: Cell<Option<u64>>,
    pending: RefCell<VecDeque<Grant>>,
}

impl Leasing {
    /// Starts to renew leases, as soon as the node has records.
    pub(super) fn start(group: Rc<RecordGroup>) -> Rc<Self> {
        let leasing = Rc::new(Self {
            group,
            grantor: Cell::new(None),
            pending: RefCell::default(),
        });
        let running = Rc::clone(&leasing);
        leasing.group.shards.spawn(async move { running.run().await });
        leasing
    }

    /// Whether a payload of [`Kind::Admin`] asks for a lease.
    pub(crate) fn is_request(payload: &[u8]) -> bool {
        payload == [LEASE]
    }

    /// The reply to a request, if this node is confirmed as the leader.
    pub(crate) async fn grant(&self) -> Option<Bytes> {
        if !self.group.leads() || !self.group.confirm_leadership().await {
            return None;
        }
        let recoveries = cache::recoveries(&self.group.records.get());
        Some(Bytes::copy_from_slice(&recoveries.to_le_bytes()))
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

    /// Rounds do not wait for each other, because a leader that is paused answers nothing.
    async fn run(self: Rc<Self>) {
        while !self.group.shards.journal().is_stopped() {
            let lease = cache::lease(&self.group.records.get());
            let Some(lease) = lease else {
                Runtime::sleep(TICK_INTERVAL).await;
                continue;
            };
            let nodes = match self.grantor.take() {
                Some(grantor) => vec![grantor],
                None => self.group.views.with(|view| view.controller.clone()),
            };
            for node in nodes {
                let this = Rc::clone(&self);
                self.group.shards.spawn(async move {
                    // A node that does not lead, or does not answer, is asked again in the next round.
                    let _ = this.renew(node, lease).await;
                });
            }
            Runtime::sleep(lease / RENEWALS).await;
        }
    }

    async fn renew(&self, node: u64, lease: Duration) -> Option<()> {
        let until = current().since_boot() + lease;
        let reply = if node == self.group.own.info.node {
            self.grant().await?
        } else {
            let (to, deadline) = (PeerId { node, core: 0 }, (CoreInstant::now() + lease).get());
            let (peers, request) = (&self.group.peers, Bytes::from_static(&[LEASE]));
            let call = peers
                .is_alive(node)
                .then(|| peers.call(to, CONTROLLER, Kind::Admin.code(), request, deadline));
            call?.await.ok()?
        };
        let recoveries = u64::from_le_bytes(reply[..].try_into().ok()?);
        self.grantor.set(Some(node));
        let mut pending = self.pending.borrow_mut();
        if pending.len() == MAX_PENDING {
            pending.pop_front();
        }
        pending.push_back(Grant { recoveries, until });
        self.group.wake();
        Some(())
    }
}
