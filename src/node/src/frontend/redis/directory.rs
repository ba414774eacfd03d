//! Collects the addresses of the other nodes' Redis listeners.
//!
//! The question is an empty request of [`Kind::Endpoints`] to core 0, under the controller's shard number.
//! `generation_redis` defines the answer.
//! A node without a listener answers with none. A core asks only after one of its clients has.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, Peers};
use generation_proto::Map;
use generation_redis::{Endpoint, Endpoints, Topology};

use crate::shard::group::GroupContext;

/// How long an answer is awaited, and after how long a question without one is repeated.
const TIMEOUT: Duration = Duration::from_secs(1);

/// After how long an answer is checked. A node may restart with other addresses too quickly to be seen down.
const LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct Listing {
    endpoints: Option<Endpoints>,
    /// When the node is asked again; `None`: at once.
    due: Option<Instant>,
    /// A first question has been answered, or has failed.
    is_settled: bool,
}

/// See the module.
pub(super) struct Directory {
    peers: Peers,
    listings: Rc<RefCell<BTreeMap<u64, Listing>>>,
    /// It has returned a topology. Later ones do not wait for a new node.
    is_started: bool,
}

impl Directory {
    pub(super) fn new(peers: Peers) -> Self {
        Self {
            peers,
            listings: Rc::default(),
            is_started: false,
        }
    }

    /// Asks the nodes that are due, and returns what is known. `None` while the first answers are awaited.
    pub(super) fn topology(&mut self, map: &Map, groups: Option<&GroupContext>, now: Instant) -> Option<Topology> {
        let mut topology = Topology {
            others: BTreeMap::new(),
            leaders: map.shards.iter().map(|shard| shard.leader).collect(),
            is_cut_off: false,
        };
        let Some(context) = groups else {
            return Some(topology);
        };
        let is_up = |node: u64| node != context.node && self.peers.is_alive(node);
        let mut listings = self.listings.borrow_mut();
        listings.retain(|node, _| is_up(*node));
        for node in map.nodes.iter().filter(|node| is_up(node.id)) {
            let listing = listings.entry(node.id).or_default();
            if listing.due.is_none_or(|due| due <= now) {
                listing.due = Some(now + TIMEOUT);
                self.ask(context, node.id, now);
            }
            let endpoints = listing.endpoints.as_ref();
            let reachable = endpoints.and_then(|endpoints| reachable(endpoints, node.addr.ip()));
            topology.others.extend(reachable.map(|endpoints| (node.id, endpoints)));
        }
        self.is_started |= listings.values().all(|listing| listing.is_settled);
        self.is_started.then_some(topology)
    }

    fn ask(&self, context: &GroupContext, node: u64, now: Instant) {
        let peer = PeerId { node, core: 0 };
        let call = self
            .peers
            .call(peer, CONTROLLER, Kind::Endpoints.code(), Bytes::new(), now + TIMEOUT);
        let listings = Rc::clone(&self.listings);
        context.shards.spawn(async move {
            let answer = call.await;
            if let Some(listing) = listings.borrow_mut().get_mut(&node) {
                listing.is_settled = true;
                if let Ok(answer) = answer {
                    listing.endpoints = Endpoints::decode(&answer);
                    // A node that is starting has no listener yet.
                    listing.due = Some(now + if answer.is_empty() { TIMEOUT } else { LIFETIME });
                }
            }
        });
    }
}

/// Leaves out the loopback addresses of a node on another machine. They would lead this node's clients back to it.
fn reachable(endpoints: &Endpoints, node: IpAddr) -> Option<Endpoints> {
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    let is_usable = |endpoint: &Endpoint| is_loopback(node) || !endpoint.host.parse().is_ok_and(is_loopback);
    Some(Endpoints {
        standalone: Some(endpoints.standalone.clone()).filter(is_usable)?,
        cluster: endpoints.cluster.clone().filter(is_usable),
        sentinel: endpoints.sentinel.clone().filter(is_usable),
        role: endpoints.role.clone().filter(is_usable),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_listeners_of_other_machines_are_not_listed() {
        let seen = |answer: &str, node: &str| {
            let endpoints = reachable(&Endpoints::decode(answer.as_bytes())?, node.parse().unwrap())?;
            Some(endpoints.cluster.is_some())
        };
        assert_eq!(seen("standalone 127.0.0.1 1\ncluster ::1 2", "127.0.0.1"), Some(true));
        assert_eq!(seen("standalone 127.0.0.1 1\ncluster ::1 2", "10.0.0.2"), None);
        assert_eq!(seen("standalone db2 1\ncluster ::1 2", "10.0.0.2"), Some(false));
    }
}
