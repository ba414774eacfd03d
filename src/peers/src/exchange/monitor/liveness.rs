//! Decides which nodes are alive or have restarted, and acts on it: closes their connections and notifies the replica layer.

use std::collections::BTreeSet;
use std::time::Instant;

use generation_env::types::mesh::PeerLiveness;
use generation_proto::close_code;
use generation_proto::peer::{Ping, control};
use generation_quic::{ConnectionKey, Driver};

use super::Monitor;
use crate::detector::Finding;
use crate::exchange::Delivery;
use crate::exchange::connector::Connector;
use crate::exchange::nodes::Node;
use crate::{Contact, Liveness};

impl Monitor {
    /// Queues what gossip reports of a node. For a node that is monitored directly, it only decides how often that is dialled.
    pub(crate) fn report_liveness(&mut self, connector: &mut Connector, node: u64, alive: bool) {
        let Some(index) = connector.nodes.index_of(node) else {
            return;
        };
        let node = &mut connector.nodes[index];
        let has_returned = alive && node.has_departed();
        node.is_reported_dead = !alive;
        if !node.is_near() {
            self.push_gossip(index, alive);
        } else if has_returned {
            let link = node.first_link;
            connector.schedule_keepalive_dial(link);
        }
    }

    /// Adopts a node's state from core 0.
    pub(crate) fn adopt_liveness(
        &mut self,
        connector: &mut Connector,
        now: Instant,
        driver: &mut Driver,
        liveness: PeerLiveness,
    ) {
        connector.now = now;
        let Some(index) = connector.nodes.index_of(liveness.node) else {
            return;
        };
        connector.nodes[index].answers_at = liveness.answers_at;
        connector.nodes[index].has_exited = liveness.has_exited;
        self.set_incarnation(connector, driver, index, liveness.incarnation);
        self.set_alive(connector, driver, index, liveness.alive);
        self.set_relayed(connector, driver, index, liveness.is_relayed);
    }

    /// Applies the queued reports of gossip and of port probes.
    pub(in crate::exchange) fn apply_liveness_reports(&mut self, connector: &mut Connector, driver: &mut Driver) {
        for (index, alive) in self.take_gossip() {
            if !connector.nodes[index].is_near() && !connector.nodes[index].is_removed() {
                self.set_alive(connector, driver, index, alive);
            }
        }
        while let Some(node) = self.next_confirmed_down() {
            if let Some(index) = connector.nodes.index_of(node) {
                self.set_exited(connector, driver, index);
            }
        }
        while let Some(node) = self.next_closed_port() {
            if let Some((index, detector)) = connector.nodes.index_of(node).zip(self.detector())
                && detector.port_closed(index)
            {
                connector.nodes[index].has_exited = true;
                self.set_alive(connector, driver, index, false);
            }
        }
    }

    /// Declares a node down without waiting for the detector's timeout.
    pub(in crate::exchange) fn set_exited(&mut self, connector: &mut Connector, driver: &mut Driver, index: usize) {
        if self.detector().is_some_and(|detector| detector.gone(index)) {
            connector.nodes[index].has_exited = true;
            self.set_alive(connector, driver, index, false);
        }
    }

    /// See [`crate::Peers::rest_until`].
    pub(crate) fn rest_until(&mut self, connector: &mut Connector, until: Option<Instant>) {
        self.rest.offer(until);
        if let Some(detector) = self
            .detector
            .as_mut()
            .filter(|_| until.is_none() && self.rest.is_resting())
        {
            self.rest.end(connector.now);
            detector.resume();
            connector.timers.tick_by(detector.next());
        }
    }

    /// Notes a call to a node, whose answer a resting detector expects.
    #[inline]
    pub(crate) fn called(&mut self, connector: &Connector, node: u64, now: Instant) {
        if self.rest.is_resting()
            && let Some(index) = connector.nodes.index_of(node)
            && connector.nodes[index].is_near()
            && connector.nodes[index].is_alive()
        {
            self.rest.called(index, now, connector.rtt(index));
        }
    }

    /// Has the detector step at once if a node is overdue.
    pub(in crate::exchange) fn find_overdue(&mut self, connector: &mut Connector) {
        while let Some((node, detector)) = self.rest.next_overdue(connector.now).zip(self.detector.as_mut()) {
            detector.overdue(node, connector.now);
            connector.timers.tick_by(connector.now);
        }
    }

    /// See [`crate::Peers::contacts`].
    pub(crate) fn contacts(&self, connector: &Connector) -> Vec<Contact> {
        let mut contacts = connector.contacts();
        if let Some(from) = self.rest.silence_counts_from(connector.config.limits.ping_interval) {
            for contact in &mut contacts {
                contact.last_received_at = contact.last_received_at.max(from);
            }
        }
        contacts
    }

    /// Has the detector rest after a step, if that is offered and every live node has answered.
    fn review_rest(&mut self, connector: &Connector, findings: &[Finding]) {
        let has_answers = findings.iter().all(|finding| matches!(finding, Finding::Ping(_)));
        let nodes = connector.nodes.iter().enumerate();
        let live = nodes.filter(|(_, node)| node.is_alive() && node.is_near() && !node.is_removed());
        let until = has_answers.then(|| self.rest.begin(connector.now, live.map(|(index, _)| index)));
        match until.flatten().zip(self.detector.as_mut()) {
            Some((until, detector)) => detector.postpone(until),
            None => self.rest.end(connector.now),
        }
    }

    /// Steps the failure detector, and sends the pings that are due.
    pub(in crate::exchange) fn detect(&mut self, connector: &mut Connector, now_ms: u64, driver: &mut Driver) {
        let Some(detector) = self.detector() else {
            return;
        };
        for index in 0..connector.nodes.len() {
            if std::mem::take(&mut connector.nodes[index].was_sent_traffic) {
                detector.spoken(index);
            }
        }
        let mut findings = Vec::new();
        if detector.next() <= connector.now {
            detector.step(connector.now, |finding| findings.push(finding));
            self.review_rest(connector, &findings);
        }
        // The detector pings only silent nodes, and only from one side of a pair. Clock offsets need a ping to every node.
        let is_round = self.clock_sync.take_round(connector.now);
        let lacks_offset = |node: &Node| {
            node.clock_offset
                .is_none_or(|sample| !sample.is_valid(connector.now, now_ms))
        };
        let others = connector.nodes.iter().enumerate();
        let others = others.filter(|(_, node)| node.is_alive() && node.is_near() && (is_round || lacks_offset(node)));
        let mut unasked: BTreeSet<usize> = others.map(|(index, _)| index).collect();
        for finding in &findings {
            if let Finding::Ping(node) = finding {
                unasked.remove(node);
            }
        }
        findings.extend(unasked.into_iter().map(Finding::Ping));
        for finding in findings {
            match finding {
                Finding::Suspected(node) => self.set_alive(connector, driver, node, false),
                // What its host answers on a broken link says nothing about its process.
                Finding::Probe(index) if connector.nodes[index].is_relayed => {}
                Finding::Probe(index) => {
                    let node = &connector.nodes[index];
                    self.request_probe(node.id, node.answers_at.unwrap_or(node.addr));
                }
                Finding::Ping(node) => {
                    if let Some(key) = connector.preferred(connector.nodes[node].first_link) {
                        connector.send_ping(key, control::PING, self.clock_sync.ping(connector.now, now_ms));
                    }
                }
            }
        }
    }

    /// Asks for a node's time on a new connection of the failure detectors, unless it is known. A starting node serves only after the answer.
    pub(in crate::exchange) fn ask_time(
        &self,
        connector: &mut Connector,
        now_ms: u64,
        key: ConnectionKey,
        link: usize,
    ) {
        if self.has_detector()
            && connector.is_monitoring(link)
            && connector.nodes[connector.links[link].node].clock_offset.is_none()
        {
            connector.send_ping(key, control::PING, self.clock_sync.ping(connector.now, now_ms));
        }
    }

    /// Records a message from a node. `is_traffic`: it is not a control message.
    ///
    /// The cores of a node stop one after the other. If the last of them made it count as up again, it would be given leaderships and
    /// replicas that it takes with it.
    pub(in crate::exchange) fn note_message(
        &mut self,
        connector: &mut Connector,
        driver: &mut Driver,
        (node, is_relayed): (usize, bool),
        is_traffic: bool,
    ) {
        if connector.nodes[node].is_removed() || connector.nodes[node].is_ending() {
            return;
        }
        connector.nodes[node].last_received_at = Some(connector.now);
        if is_relayed && connector.is_monitored_directly(node) {
            return;
        }
        if connector.nodes[node].is_near() {
            self.rest.note_message(node, connector.now);
        }
        if self
            .detector()
            .is_some_and(|detector| detector.note_message(node, is_traffic))
        {
            self.set_alive(connector, driver, node, true);
        }
    }

    /// Records a node's incarnation. If the node has restarted, the connections with its previous process are closed.
    pub(in crate::exchange) fn set_incarnation(
        &mut self,
        connector: &mut Connector,
        driver: &mut Driver,
        index: usize,
        incarnation: u64,
    ) {
        let node = &mut connector.nodes[index];
        if incarnation == 0 || node.incarnation == incarnation {
            return;
        }
        let restarted = std::mem::replace(&mut node.incarnation, incarnation) != 0;
        let id = node.id;
        if restarted {
            // Its machine may have booted with another time.
            node.clock_offset = None;
            tracing::info!(node = id, "a peer has restarted");
            connector.close_all(
                driver,
                index,
                close_code::NONE,
                "the node has restarted",
                |connection| connection.incarnation != 0 && connection.incarnation != incarnation,
            );
            connector.deliveries.push(Delivery::Liveness(id, Liveness::Restarted));
        }
        self.publish(connector.nodes[index].liveness());
    }

    pub(in crate::exchange) fn set_alive(
        &mut self,
        connector: &mut Connector,
        driver: &mut Driver,
        index: usize,
        alive: bool,
    ) {
        if !connector.nodes.set_alive(index, alive) {
            return;
        }
        let id = connector.nodes[index].id;
        let confirmed = connector.nodes[index].has_exited;
        if alive {
            tracing::info!(node = id, "a peer is up");
        } else {
            if connector.nodes[index].is_ending() {
                tracing::info!(node = id, confirmed, "a peer is down");
            } else {
                tracing::warn!(node = id, confirmed, "a peer is down");
            }
            connector.nodes[index].stats.suspicions += 1;
            connector.close_all(driver, index, close_code::TIMEOUT, "peer heartbeat timed out", |_| true);
        }
        let change = if alive { Liveness::Up } else { Liveness::Down };
        connector.deliveries.push(Delivery::Liveness(id, change));
        self.publish(connector.nodes[index].liveness());
    }

    pub(in crate::exchange) fn control(
        &mut self,
        connector: &mut Connector,
        now_ms: u64,
        key: ConnectionKey,
        node: usize,
        kind: u8,
        payload: &[u8],
    ) {
        let Some(ping) = Ping::decode(payload) else { return };
        match kind {
            control::PING => {
                let answer = Ping {
                    echo: ping.echo,
                    unix_ms: now_ms,
                };
                connector.send_ping(key, control::PONG, answer);
            }
            control::PONG => {
                let Some(sample) = self.clock_sync.sample(connector.now, now_ms, ping) else {
                    return;
                };
                let node = &mut connector.nodes[node];
                node.stats.round_trip_us = sample.round_trip_us;
                if node.clock_offset.is_none_or(|older| sample.replaces(&older)) {
                    node.clock_offset = Some(sample);
                }
            }
            _ => {}
        }
    }

    /// Notes whether the connection of the failure detectors is relayed, if this is its link.
    pub(in crate::exchange) fn note_relayed(&mut self, connector: &mut Connector, driver: &mut Driver, link: usize) {
        if connector.is_monitoring(link) {
            self.set_relayed(
                connector,
                driver,
                connector.links[link].node,
                connector.is_relayed(link),
            );
        }
    }

    /// Records whether core 0 reaches a node through a relay. No direct connection to such a node works.
    pub(in crate::exchange) fn set_relayed(
        &mut self,
        connector: &mut Connector,
        driver: &mut Driver,
        index: usize,
        is_relayed: bool,
    ) {
        let node = &mut connector.nodes[index];
        if std::mem::replace(&mut node.is_relayed, is_relayed) == is_relayed {
            return;
        }
        self.publish(node.liveness());
        if self.has_detector() {
            if is_relayed {
                tracing::warn!(
                    node = node.id,
                    "the link to a peer is broken; another node relays its traffic"
                );
            } else {
                tracing::info!(node = node.id, "a peer's traffic is no longer relayed");
            }
        }
        if is_relayed {
            connector.close_direct(driver, index, |_| true);
        }
    }
}
