//! How one of the two members of a cache's controller gets its vote back after it has lost its directory.
//!
//! The group has no majority without that vote, so it cannot admit a new replica. But if the other member is indispensable, its log has
//! every committed entry and it remembers every election. So this node adopts its records, and catches up under the lost replica's id.
//!
//! # Invariants
//! - A member that has handed over its vote is not indispensable, so its records are never taken for the newest.
//! - The node's [predecessor](super::predecessor) has ended. It is looked for where the indispensable member's records have it.
//! - A node that waits for that end has no peers. So it counts as down, reads of its shards are prompt misses, and a predecessor that was
//!   only cut off can connect again.

use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::Kind;
use generation_placement::cluster::acceptance::Source;
use generation_placement::cluster::{Cluster, departures};
use generation_raft::joining::Standing;
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::predecessor::Process;
use super::{Controller, PEER_TIMEOUT};

/// The most nodes that are asked. The targets come first, and the others matter only during a change of the members.
const MOST_ASKED: usize = 5;

/// Interval between two probes of a predecessor's port.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The controller needs this node's vote, but the process that had it may still run.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error(
    "the process that had this node's id at {} may still serve, because it is one of the controller's two members; this \
     node joins once that port is closed. If that machine is gone, start this node with `cluster.assume_predecessor_ended = true`",
    .process.addr
)]
pub(super) struct VoteInUse {
    process: Process,
    /// The other member.
    witness: u64,
}

impl Controller {
    /// Takes over the vote of this node's lost replica, if the controller needs it. `records` may be those of any node.
    pub(super) async fn reclaim_vote(&self, records: &Cluster) -> Result<(), VoteInUse> {
        let group = &self.group;
        let own = &group.own.info;
        if !departures::are_followed(records) || group.replica().is_some() || records.node(own.node).is_none() {
            return Ok(());
        }
        let targets = records.controller().map_or(&[][..], |controller| &controller.targets);
        let nodes = records.nodes().map(|node| node.id);
        let mut nodes: Vec<u64> = nodes.filter(|node| group.peers.is_alive(*node)).collect();
        nodes.sort_by_key(|node| !targets.contains(node));
        for witness in nodes.into_iter().take(MOST_ASKED) {
            if self.is_needed_by(witness).await
                && let Some(newest) = self.puller.fetch_records(witness).await
                && newest.node(own.node).is_some()
            {
                if let Some(process) = self.predecessor.unless_ended(group, self.names.own(), &newest).await {
                    return Err(VoteInUse { process, witness });
                }
                if self.take_records(&newest).await {
                    group.shards.resume_lost_voter(CONTROLLER, witness);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Runs [`Controller::reclaim_vote`] in the background, if that is due. Call it while the records lack this process.
    pub(super) fn retry_lost_vote(self: &Rc<Self>, now: Instant) {
        if self.leasing.is_none() || self.group.replica().is_some() || !self.lost_vote.begin(now) {
            return;
        }
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            let records = this.group.records.get().clone();
            if let Err(error) = this.reclaim_vote(&records).await {
                tracing::warn!(%error, "cannot vote in the controller yet; retrying");
            }
            this.lost_vote.end();
        });
    }

    /// Drops all peers until the predecessor's port is closed, or until gossip says that the other member has restarted or has other
    /// records. Only a node without records may call it.
    pub(super) async fn await_predecessor(&self, VoteInUse { process, witness }: VoteInUse) {
        let gossiping = &self.survey.gossiping;
        let before = gossiping.progress_of(witness);
        self.group.peers.set_nodes(&[]);
        while self.awaits_records()
            && gossiping.progress_of(witness) == before
            && !self.predecessor.has_exited(process).await
        {
            Runtime::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Whether `node` is an indispensable member, and has no majority without a voter on this node.
    async fn is_needed_by(&self, node: u64) -> bool {
        let to = PeerId { node, core: 0 };
        let deadline = (CoreInstant::now() + PEER_TIMEOUT).get();
        let peers = &self.group.peers;
        let request = Standing::request(self.group.own.info.node);
        let reply = peers.call(to, CONTROLLER, Kind::Standing.code(), request, deadline);
        reply.await.is_ok_and(Standing::needs_asker)
    }

    /// Adopts the other member's records, unless this node has some. Returns whether it has persisted records afterwards.
    async fn take_records(&self, records: &Cluster) -> bool {
        let store = &self.group.records;
        if store.offer(records, Source::OtherVoter(&self.group.own.info)).is_ok() {
            self.group.persist_records().await;
        }
        store.persisted_version() > 0
    }
}
