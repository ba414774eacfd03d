//! How one of the two members of a cache's controller gets its vote back after it has lost its directory.
//!
//! The group has no majority without that vote, so it cannot admit a new replica. But if the other member is indispensable, its log has
//! every committed entry and it remembers every election. So this node adopts its records, and catches up under the lost replica's id.
//!
//! # Invariants
//! - A member that has handed over its vote is not indispensable, so its records are never taken for the newest.
//! - The node has the address or the DNS name of its predecessor. That process served without a lease, and must have ended.

use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::Kind;
use generation_placement::cluster::acceptance::Source;
use generation_placement::cluster::{Cluster, departures};
use generation_raft::joining::Standing;
use generation_raft::runtime::CoreInstant;
use openraft_rt::Instant as _;

use super::{Controller, PEER_TIMEOUT};

/// The most nodes that are asked. The targets come first, and the others matter only during a change of the members.
const MOST_ASKED: usize = 5;

impl Controller {
    /// Takes over the vote of this node's lost replica, if the controller needs it. `records` may be those of any node.
    pub(super) async fn reclaim_vote(&self, records: &Cluster) {
        let group = &self.group;
        if !departures::are_followed(records) || group.replica().is_some() || !self.has_recorded_address(records) {
            return;
        }
        let targets = records.controller().map_or(&[][..], |controller| &controller.targets);
        let nodes = records.nodes().map(|node| node.id);
        let mut nodes: Vec<u64> = nodes.filter(|node| group.peers.is_alive(*node)).collect();
        nodes.sort_by_key(|node| !targets.contains(node));
        for node in nodes.into_iter().take(MOST_ASKED) {
            if self.is_needed_by(node).await && self.take_records_of(node).await {
                return group.shards.resume_lost_voter(CONTROLLER, node);
            }
        }
    }

    fn has_recorded_address(&self, records: &Cluster) -> bool {
        let own = &self.group.own.info;
        let has_name = |name| self.names.own() == Some(name);
        records.node(own.node).is_some_and(|node| node.addr == own.addr)
            || records.name_of(own.node).is_some_and(has_name)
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

    /// Adopts the records of `node`, unless this node has some. Returns whether it has persisted records afterwards.
    async fn take_records_of(&self, node: u64) -> bool {
        let store = &self.group.records;
        if store.version() == 0
            && let Some(records) = self.puller.fetch_records(node).await
            && store.offer(&records, Source::OtherVoter(&self.group.own.info)).is_ok()
        {
            self.group.persist_records().await;
        }
        store.persisted_version() > 0
    }
}
