//! Decides which nodes are alive or have restarted, and acts on it: closes their connections and notifies the replica layer.

use std::collections::BTreeSet;
use std::time::Instant;

use generation_proto::close_code;
use generation_proto::peer::control;
use generation_quic::Driver;

use super::nodes::Node;
use super::{Delivery, Exchange};
use crate::peers::detector::Finding;
use crate::peers::{Contact, Liveness};
use crate::types::mesh::PeerLiveness;

impl Exchange {
    pub(in crate::peers) fn is_alive(&self, node: u64) -> bool {
        self.nodes.get(node).is_some_and(Node::is_alive)
    }

    pub(in crate::peers) fn has_exited(&self, node: u64) -> bool {
        self.nodes.get(node).is_some_and(|node| node.has_exited)
    }

    pub(in crate::peers) fn contacts(&self) -> Vec<Contact> {
        let monitored = self.nodes.iter().enumerate();
        let monitored = monitored.filter(|(_, node)| node.is_near() && node.is_alive() && !node.is_removed());
        let contacts = monitored.filter_map(|(index, node)| {
            Some(Contact {
                node: node.id,
                heard_at: node.heard_at?,
                rtt: self.rtt(index),
            })
        });
        contacts.collect()
    }

    /// Grows whenever the result of [`Exchange::is_alive`] may change for some node.
    pub(in crate::peers) fn liveness_version(&self) -> u64 {
        self.nodes.version()
    }

    /// Queues what gossip reports of a node. It is ignored for a node that is monitored directly.
    pub(in crate::peers) fn hear_say(&mut self, node: u64, alive: bool) {
        if let Some(index) = self.nodes.index_of(node).filter(|index| !self.nodes[*index].is_near()) {
            self.monitor.push_gossip(index, alive);
        }
    }

    /// Adopts a node's state from core 0.
    pub(in crate::peers) fn adopt_liveness(&mut self, now: Instant, driver: &mut Driver, liveness: PeerLiveness) {
        self.now = now;
        let Some(index) = self.nodes.index_of(liveness.node) else {
            return;
        };
        self.nodes[index].answers_at = liveness.answers_at;
        self.nodes[index].has_exited = liveness.has_exited;
        self.set_incarnation(driver, index, liveness.incarnation);
        self.set_alive(driver, index, liveness.alive);
        self.set_relayed(driver, index, liveness.is_relayed);
    }

    /// Applies the queued reports of gossip and of port probes.
    pub(super) fn apply_liveness_reports(&mut self, driver: &mut Driver) {
        for (index, alive) in self.monitor.take_gossip() {
            if !self.nodes[index].is_near() && !self.nodes[index].is_removed() {
                self.set_alive(driver, index, alive);
            }
        }
        while let Some(node) = self.monitor.next_confirmed_down() {
            if let Some(index) = self.nodes.index_of(node) {
                self.set_exited(driver, index);
            }
        }
        while let Some(node) = self.monitor.next_closed_port() {
            if let Some((index, detector)) = self.nodes.index_of(node).zip(self.monitor.detector())
                && detector.port_closed(index)
            {
                self.nodes[index].has_exited = true;
                self.set_alive(driver, index, false);
            }
        }
    }

    /// Declares a node down without waiting for the detector's timeout.
    pub(super) fn set_exited(&mut self, driver: &mut Driver, index: usize) {
        if self.monitor.detector().is_some_and(|detector| detector.gone(index)) {
            self.nodes[index].has_exited = true;
            self.set_alive(driver, index, false);
        }
    }

    /// Steps the failure detector, and sends the pings that are due.
    pub(super) fn detect(&mut self, now_ms: u64, driver: &mut Driver) {
        let Some(detector) = self.monitor.detector() else {
            return;
        };
        let mut findings = Vec::new();
        detector.step(self.now, |finding| findings.push(finding));
        if self.clock_sync.take_round(self.now) {
            // The detector pings only silent nodes, and only from one side of a pair. Clock offsets need a ping to every node.
            let pinged = findings.iter().filter_map(|finding| match finding {
                Finding::Ping(node) => Some(*node),
                Finding::Suspected(_) | Finding::Probe(_) => None,
            });
            let pinged: BTreeSet<usize> = pinged.collect();
            let others = self
                .nodes
                .iter()
                .enumerate()
                .filter(|(index, node)| node.is_alive() && node.is_near() && !pinged.contains(index));
            findings.extend(others.map(|(index, _)| Finding::Ping(index)));
        }
        for finding in findings {
            match finding {
                Finding::Suspected(node) => self.set_alive(driver, node, false),
                // What its host answers on a broken link says nothing about its process.
                Finding::Probe(index) if self.nodes[index].is_relayed => {}
                Finding::Probe(index) => {
                    let node = &self.nodes[index];
                    self.monitor
                        .request_probe(node.id, node.answers_at.unwrap_or(node.addr));
                }
                Finding::Ping(node) => {
                    if let Some(key) = self.preferred(self.nodes[node].first_link) {
                        self.send_ping(key, control::PING, self.clock_sync.ping(self.now, now_ms));
                    }
                }
            }
        }
    }

    /// Records a message from a node. `is_traffic`: it is not a control message.
    pub(super) fn heard(&mut self, driver: &mut Driver, node: usize, is_traffic: bool) {
        if self.nodes[node].is_removed() {
            return;
        }
        self.nodes[node].heard_at = Some(self.now);
        if self
            .monitor
            .detector()
            .is_some_and(|detector| detector.heard(node, is_traffic))
        {
            self.set_alive(driver, node, true);
        }
    }

    /// Records a node's incarnation. If the node has restarted, the connections with its previous process are closed.
    pub(super) fn set_incarnation(&mut self, driver: &mut Driver, index: usize, incarnation: u64) {
        let node = &mut self.nodes[index];
        if incarnation == 0 || node.incarnation == incarnation {
            return;
        }
        let restarted = std::mem::replace(&mut node.incarnation, incarnation) != 0;
        let id = node.id;
        if restarted {
            tracing::info!(node = id, "a peer has restarted");
            self.close_all(
                driver,
                index,
                close_code::NONE,
                "the node has restarted",
                |connection| connection.incarnation != 0 && connection.incarnation != incarnation,
            );
            self.deliveries.push(Delivery::Liveness(id, Liveness::Restarted));
        }
        self.monitor.publish(self.nodes[index].liveness());
    }

    pub(super) fn set_alive(&mut self, driver: &mut Driver, index: usize, alive: bool) {
        if !self.nodes.set_alive(index, alive) {
            return;
        }
        let (id, confirmed) = (self.nodes[index].id, self.nodes[index].has_exited);
        if alive {
            tracing::info!(node = id, "a peer is up");
        } else {
            tracing::warn!(node = id, confirmed, "a peer is down");
            self.nodes[index].stats.suspicions += 1;
            self.close_all(driver, index, close_code::TIMEOUT, "peer heartbeat timed out", |_| true);
        }
        let change = if alive { Liveness::Up } else { Liveness::Down };
        self.deliveries.push(Delivery::Liveness(id, change));
        self.monitor.publish(self.nodes[index].liveness());
    }
}
