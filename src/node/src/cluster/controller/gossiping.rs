//! Publishes this node's leaderships and version of the records by gossip, and collects those of the other nodes.
//!
//! Gossip also supplies the liveness of nodes that this one does not monitor directly (`peers`). All of it is a hint: it directs clients,
//! and no decision rests on it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use generation_env::CoreId;
use generation_env::types::cache::peer_identity;
use generation_env::types::gossip::{Change, Event, Fact, Gossip, LeaderHint, Update};
use generation_env::types::ids::PeerId;
use generation_env::types::peers::PeerNode;
use generation_env::types::view::CONTROLLER;
use generation_peers::Peers;

use super::report::Led;

/// The shards that each core leads.
type Leads = BTreeMap<CoreId, Vec<LeaderHint>>;

/// What another node has published.
#[derive(Debug, Default)]
struct Announced {
    generation: u64,
    alive: bool,
    leads: Leads,
    records: u64,
    addr: Option<SocketAddr>,
}

/// A node that gossip knows of, whether or not it is a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Contact {
    pub(super) node: u64,
    pub(super) addr: SocketAddr,
    pub(super) cores: CoreId,
    pub(super) is_alive: bool,
    /// The version of its records; 0 if it has none.
    pub(super) records: u64,
}

impl Contact {
    /// The node as a peer in the cache with this id.
    pub(super) const fn peer(&self, cluster: u128) -> PeerNode {
        PeerNode {
            id: self.node,
            addr: self.addr,
            cores: self.cores,
            directory: Some(peer_identity(cluster, self.node)),
        }
    }
}

/// This node's gossip state. It is inert if gossip is off.
pub(super) struct Gossiping {
    gossip: Option<Arc<dyn Gossip>>,
    /// The leaderships and the version of the records that were published last.
    published: RefCell<(Leads, u64)>,
    by_node: RefCell<BTreeMap<u64, Announced>>,
    /// The version of the view in the last poll.
    view_version: Cell<u64>,
    /// Grows whenever leader hints may have changed.
    hints_version: Cell<u64>,
    events: RefCell<Vec<Event>>,
}

impl Gossiping {
    pub(super) fn new(gossip: Option<Arc<dyn Gossip>>) -> Self {
        Self {
            gossip,
            published: RefCell::default(),
            by_node: RefCell::default(),
            view_version: Cell::new(0),
            hints_version: Cell::new(0),
            events: RefCell::default(),
        }
    }

    pub(super) const fn is_on(&self) -> bool {
        self.gossip.is_some()
    }

    /// Publishes this node's leaderships and version of the records, as far as they have changed.
    pub(super) fn publish(&self, led: &[Led], cores: CoreId, records: u64) {
        let Some(gossip) = &self.gossip else { return };
        let mut leads: Leads = (0..cores).map(|core| (core, Vec::new())).collect();
        for led in led.iter().filter(|led| led.shard != CONTROLLER) {
            leads.entry(led.core).or_default().push(led.hint());
        }
        let mut published = self.published.borrow_mut();
        for (core, leads) in &leads {
            if published.0.get(core) != Some(leads) {
                let fact = Fact::Leaders {
                    core: *core,
                    leads: leads.clone(),
                };
                gossip.publish(Update::Announce(fact));
            }
        }
        if published.1 != records {
            gossip.publish(Update::Announce(Fact::RecordsVersion(records)));
        }
        *published = (leads, records);
    }

    /// Processes the pending events, and passes the nodes' liveness to `peers`. Returns whether leader hints may have changed.
    pub(super) fn receive(&self, view_version: u64, peers: &Peers) -> bool {
        // Gossip may report a node before it is in the view, so a new view gets the liveness of all nodes.
        let is_new = self.view_version.replace(view_version) != view_version;
        let hints_version = self.hints_version.get();
        for (node, alive) in self.poll(is_new) {
            peers.report_liveness(node, alive);
        }
        self.hints_version.get() != hints_version
    }

    /// Processes the pending events. Returns the liveness of the nodes for which it has changed, or of `all`.
    fn poll(&self, all: bool) -> Vec<(u64, bool)> {
        let Some(gossip) = &self.gossip else { return Vec::new() };
        let mut changed = Vec::new();
        let mut events = self.events.borrow_mut();
        gossip.poll(&mut events);
        let mut by_node = self.by_node.borrow_mut();
        for Event {
            node,
            generation,
            change,
        } in events.drain(..)
        {
            let announced = by_node.entry(node).or_default();
            if announced.generation != generation {
                self.hints_version.set(self.hints_version.get() + 1);
                *announced = Announced {
                    generation,
                    ..Announced::default()
                };
            }
            match change {
                Change::Announced(Fact::Leaders { core, leads }) => {
                    announced.leads.insert(core, leads);
                    self.hints_version.set(self.hints_version.get() + 1);
                }
                Change::Announced(Fact::RecordsVersion(version)) => announced.records = version,
                Change::Announced(Fact::Place(place)) => announced.addr = Some(place.addr),
                Change::Liveness(alive) => {
                    announced.alive = alive;
                    changed.push((node, alive));
                }
                Change::Announced(_) => {}
            }
        }
        if all {
            return by_node
                .iter()
                .map(|(node, announced)| (*node, announced.alive))
                .collect();
        }
        changed
    }

    /// The highest version of records that a live node has published. A dead node cannot supply its records, and they may be those of an
    /// earlier cache.
    pub(super) fn newest_records(&self) -> u64 {
        self.by_node
            .borrow()
            .values()
            .filter(|announced| announced.alive)
            .map(|announced| announced.records)
            .max()
            .unwrap_or(0)
    }

    /// The generation of a node and the version of its records, if it has published anything.
    pub(super) fn progress_of(&self, node: u64) -> Option<(u64, u64)> {
        let by_node = self.by_node.borrow();
        by_node
            .get(&node)
            .map(|announced| (announced.generation, announced.records))
    }

    /// The nodes that have published their address.
    pub(super) fn contacts(&self) -> Vec<Contact> {
        let contact = |(node, announced): (&u64, &Announced)| {
            let last_core = announced.leads.keys().next_back();
            Some(Contact {
                node: *node,
                addr: announced.addr?,
                cores: last_core.map_or(0, |core| *core.min(&255)) + 1,
                is_alive: announced.alive,
                records: announced.records,
            })
        };
        self.by_node.borrow().iter().filter_map(contact).collect()
    }

    /// Appends the published leaderships.
    pub(super) fn hints(&self, hints: &mut Vec<(LeaderHint, PeerId)>) {
        for (node, announced) in self.by_node.borrow().iter() {
            for (core, leads) in &announced.leads {
                let node = *node;
                let core = *core;
                hints.extend(leads.iter().map(|hint| (*hint, PeerId { node, core })));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use generation_env::types::gossip::GossipHub;

    use super::*;

    fn led(shard: u16, term: u64) -> Led {
        Led {
            shard,
            core: shard % 2,
            epoch: 1,
            term,
            record: 0,
            votes: Vec::new(),
            bytes: 0,
            load: None,
            changing: false,
            voters: BTreeSet::new(),
            learners: BTreeMap::new(),
        }
    }

    #[test]
    fn leaderships_reach_other_nodes_and_are_withdrawn() {
        let hub = GossipHub::default();
        let member = |node| Gossiping::new(Some(Arc::new(hub.join(node, 1))));
        let first = member(1);
        let second = member(2);
        hub.set_alive(1, true);
        first.publish(&[led(0, 3), led(5, 4), led(CONTROLLER, 1)], 2, 7 << 16);
        assert_eq!(second.poll(false), [(1, true)]);
        assert_eq!(second.poll(false), []);
        assert_eq!(second.poll(true), [(1, true)]);
        let hints = |of: &Gossiping| {
            let mut hints = Vec::new();
            of.hints(&mut hints);
            let plain = |(hint, leader): &(LeaderHint, PeerId)| (hint.shard, hint.term, *leader);
            hints.iter().map(plain).collect::<Vec<_>>()
        };
        let on = |core| PeerId { node: 1, core };
        assert_eq!(hints(&second), [(0, 3, on(0)), (5, 4, on(1))]);
        assert_eq!(second.newest_records(), 7 << 16);
        first.publish(&[led(5, 4)], 2, 7 << 16);
        second.poll(false);
        assert_eq!(hints(&second), [(5, 4, on(1))]);
        // A restart discards what the node published before.
        let again = Gossiping::new(Some(Arc::new(hub.join(1, 2))));
        hub.set_alive(1, true);
        again.publish(&[led(2, 9)], 2, 8 << 16);
        second.poll(false);
        assert_eq!(hints(&second), [(2, 9, on(0))]);
    }

    #[test]
    fn the_version_of_a_dead_node_hides_no_other() {
        let hub = GossipHub::default();
        let [own, live, dead] = [1, 2, 3].map(|node| Gossiping::new(Some(Arc::new(hub.join(node, 1)))));
        live.publish(&[], 1, 5);
        dead.publish(&[], 1, 900);
        let newest = [true, false, true].map(|is_alive| {
            hub.set_alive(3, is_alive);
            own.poll(false);
            own.newest_records()
        });
        assert_eq!(newest, [900, 5, 900]);
    }

    #[test]
    fn without_gossip_nothing_is_received() {
        let silent = Gossiping::new(None);
        silent.publish(&[led(0, 1)], 1, 1);
        assert_eq!(silent.poll(true), []);
        assert!(!silent.is_on() && silent.newest_records() == 0);
    }
}
