//! Lets a node that returns from a partition, a pause or a restart learn that its access policy is outdated.
//!
//! When a node hears from a neighbour again, it sends it a request of [`Kind::PolicyNotice`], whose payload is the little-endian u64 version of
//! its policy's record. The reply is empty. A receiver whose records are older is *behind*: it fetches newer ones, and serves only
//! administrators meanwhile.
//!
//! # Invariants
//! - A node that stays connected gets no notice, so an ordinary change of the policy refuses no client.
//! - A node is behind until it has the announced version, or until all nodes have answered that they lack it.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::Kind;
use generation_proto::format::Feature;
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::group::RecordGroup;
use super::pulling::Puller;
use super::{PEER_TIMEOUT, POLL_INTERVAL};

/// Attempts to send one notice. The connection may still be opening.
const ATTEMPTS: usize = 25;

/// See the module.
pub(crate) struct PolicyNotices {
    group: Rc<RecordGroup>,
    puller: Rc<Puller>,
    /// The highest announced version while this node is behind, and otherwise 0.
    awaited: Cell<u64>,
    /// The state that the cores were sent last.
    was_behind: Cell<bool>,
    /// A notice has arrived since the last poll.
    is_due: Cell<bool>,
}

impl PolicyNotices {
    pub(super) const fn new(group: Rc<RecordGroup>, puller: Rc<Puller>) -> Self {
        Self {
            group,
            puller,
            awaited: Cell::new(0),
            was_behind: Cell::new(false),
            is_due: Cell::new(false),
        }
    }

    /// Sends a notice to a node that has come up, in the background, if the cluster has stored a policy.
    pub(crate) fn send(&self, node: u64) {
        let group = Rc::clone(&self.group);
        let Some(version) = group.records.get().access_policy().map(|(_, version)| version) else {
            return;
        };
        if !group.agreement.get().supports(Feature::PolicyNotices) || !group.peers.is_near(node) {
            return;
        }
        self.group.shards.spawn(async move {
            let to = PeerId { node, core: 0 };
            for _ in 0..ATTEMPTS {
                let payload = Bytes::copy_from_slice(&version.to_le_bytes());
                let deadline = (CoreInstant::now() + PEER_TIMEOUT).get();
                let call = group
                    .peers
                    .call(to, CONTROLLER, Kind::PolicyNotice.code(), payload, deadline);
                if call.await.is_ok() || !group.peers.is_alive(node) {
                    return;
                }
                Runtime::sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Takes in another node's notice.
    pub(crate) fn receive(&self, payload: &[u8]) {
        if let Some(version) = payload.first_chunk() {
            self.awaited.update(|awaited| awaited.max(u64::from_le_bytes(*version)));
            self.is_due.set(true);
        }
    }

    /// The version of the records that this node has to reach; 0 if there is none.
    pub(super) const fn awaited(&self) -> u64 {
        self.awaited.get()
    }

    /// Whether [`PolicyNotices::poll`] must not wait for a tick.
    #[inline]
    pub(crate) const fn is_due(&self) -> bool {
        self.is_due.get()
    }

    /// Returns whether this node is behind, if that has changed. The cores must have been sent the policy of its records.
    pub(crate) fn poll(&self) -> Option<bool> {
        self.is_due.set(false);
        let is_behind = self.puller.is_behind(self.group.records.version(), self.awaited.get());
        if !is_behind {
            self.awaited.set(0);
        }
        (self.was_behind.replace(is_behind) != is_behind).then_some(is_behind)
    }
}
