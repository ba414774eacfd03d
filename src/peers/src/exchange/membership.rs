//! Applies changes of the node list, and of the set of monitored nodes, to the tables and the failure detector.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use generation_env::types::ids::PeerId;
use generation_env::types::peers::PeerNode;

use super::{Delivery, Exchange};
use crate::Liveness;
use crate::link::Link;

impl Exchange {
    /// Sets the list of the other nodes. Connections to nodes that are no longer listed are closed in the next flush.
    pub(crate) fn set_nodes(&mut self, nodes: &[PeerNode], now: Instant) {
        self.connector.now = now;
        let mut listed = BTreeMap::new();
        for node in nodes {
            assert!(
                node.id != 0 && node.id != self.connector.local.id.node,
                "node {} among the others",
                node.id
            );
            assert!(
                (1..=256).contains(&node.cores),
                "node {} of {} cores",
                node.id,
                node.cores
            );
            assert!(listed.insert(node.id, node).is_none(), "node {} twice", node.id);
        }
        for index in 0..self.connector.nodes.len() {
            let node = &self.connector.nodes[index];
            match listed.get(&node.id).filter(|other| other.cores == node.cores) {
                _ if node.is_removed() => {}
                // The other cores learn that a new member is alive only from a change, so it starts as down.
                _ if listed.contains_key(&node.id) && self.guests.remove(node.id) => self.remove_node(index),
                _ if self.guests.contains(node.id) => {}
                Some(other) => self.connector.nodes.update(index, other),
                None => self.remove_node(index),
            }
        }
        for node in nodes {
            if self.connector.nodes.get(node.id).is_none() {
                self.add_node(node);
            }
        }
        if self.monitor.has_detector() && self.connector.nodes.len() > 0 {
            self.connector.timers.tick_by(now);
        }
    }

    /// Sets the nodes that this one monitors directly; `None`: all. The liveness of the others comes from gossip.
    pub(crate) fn set_near(&mut self, near: Option<BTreeSet<u64>>, now: Instant) {
        let Some(changed) = self.connector.nodes.set_near(near) else {
            return;
        };
        self.connector.now = now;
        for index in changed {
            let node = &self.connector.nodes[index];
            if let Some(detector) = self.monitor.detector() {
                detector.set_near(index, node.is_near(), node.is_alive());
            }
            self.monitor.publish(node.liveness());
            self.connector.schedule_keepalive_dial(node.first_link);
        }
    }

    pub(super) fn add_node(&mut self, node: &PeerNode) {
        let index = self.connector.nodes.add(node);
        let link = |core| Link::new(PeerId { node: node.id, core }, index, self.connector.now);
        self.connector.links.extend((0..node.cores).map(link));
        if let Some(detector) = self.monitor.detector() {
            detector.watch(self.connector.local.id.node < node.id);
            if !self.connector.nodes[index].is_near() {
                detector.set_near(index, false, false);
            }
        }
        for link in self.connector.nodes.links_of(index) {
            self.connector.schedule_keepalive_dial(link);
        }
    }

    pub(super) fn remove_node(&mut self, index: usize) {
        if self.connector.nodes.remove(index) {
            self.connector
                .deliveries
                .push(Delivery::Liveness(self.connector.nodes[index].id, Liveness::Down));
        }
        if let Some(detector) = self.monitor.detector() {
            detector.dismiss(index);
        }
        for link in self.connector.nodes.links_of(index) {
            self.connector.fail_pending(link);
        }
    }
}
