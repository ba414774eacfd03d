//! Connects two cores through a third node while the link between their nodes is broken.
//!
//! ```text
//! a dial gets no response ─▶ probes through some neighbours ─▶ the first that is answered is the route
//!   ─▶ a dial of the core's relayed address ─▶ its datagrams travel inside the connections to the relay
//! ```
//!
//! # Invariants
//! - A relayed connection is authenticated and encrypted end to end, and loses, orders and fails calls as any other does. Nothing above
//!   this module knows of it, and a relay keeps no state.
//! - A relayed connection is [retired](super::renewal) from its start: direct dials go on, and the first to succeed replaces it without
//!   losing a call.
//! - The route may change under a connection. Of two cores, the one with the larger node id follows the other's choice.
//! - A message passes one relay. Longer paths exist because the connections to the relay may be relayed themselves.
//! - A probe never causes other probes, unless its destination is known to be reached through a relay.

use std::time::Instant;

use bytes::{Bytes, BytesMut};
use generation_engine::mutants::{Mutant, active};
use generation_proto::peer::{Class, control};
use generation_proto::{close_code, splitmix};
use generation_quic::{ConnectionKey, Driver};

use super::Exchange;
use super::connections::Connection;
use super::routes::PROBE_AFTER;
use crate::peers::PeerId;
use crate::peers::lane::PROMPT;
use crate::peers::link::{Pending, Service};
use crate::peers::tunnel::{self, Envelope, Verb};

/// Failed dials after which a node is probably down, and each further dial gets only one round of probes.
const HOPEFUL_DIALS: u32 = 3;

/// Neighbours that one round probes.
const PROBED_RELAYS: usize = 4;

/// Bytes queued for a connection above which relayed messages are dropped, as by a router's full queue.
const QUEUE_BYTES: usize = 1 << 20;

impl Exchange {
    /// Schedules the first probes for a direct dial that has just begun.
    pub(super) fn expect_response(&mut self) {
        if self.routes.is_enabled() {
            self.timers.tick_by(self.now + PROBE_AFTER);
        }
    }

    /// Probes relays while a link's direct dial gets no response.
    pub(super) fn seek_relay(&mut self, driver: &mut Driver, link: usize) {
        let dial = self.links[link].dialled.and_then(|key| self.connections.index_of(key));
        let Some(began) = dial.map(|index| self.connections[index].began) else {
            return;
        };
        if !self.needs_relay(driver, link) {
            return;
        }
        let probed_at = self.routes.probed_at(link).filter(|at| *at > began);
        if probed_at.is_some() && self.links[link].failures() >= HOPEFUL_DIALS {
            return;
        }
        let mut due = probed_at.unwrap_or(began) + PROBE_AFTER;
        if due <= self.now {
            self.probe(link);
            due = self.now + PROBE_AFTER;
        }
        self.timers.tick_by(due);
    }

    /// Sends a datagram of a relayed connection. It may be lost.
    pub(in crate::peers) fn send_relayed(&mut self, now: Instant, to: PeerId, datagram: &[u8]) {
        self.now = now;
        let Ok(link) = self.nodes.link_of(to) else { return };
        let via = self.routes.via(link);
        if self.routes.note_sent(link, now) && self.is_route_silent(link) {
            self.probe(link);
        }
        if let Some(via) = via {
            self.pass(via, Verb::Datagram, self.envelope(Verb::Datagram, to).encode(datagram));
        }
    }

    /// Handles a relayed message that has arrived on the link `via`: passes it on, or takes it in.
    pub(super) fn receive_relayed(&mut self, driver: &mut Driver, via: usize, payload: &Bytes) {
        let Some((envelope, datagram)) = Envelope::decode(payload) else {
            return;
        };
        let Envelope {
            verb,
            source,
            destination,
        } = envelope;
        let is_from_source = source == self.links[via].peer;
        if destination != self.local.id {
            if let Ok(next) = self.nodes.link_of(destination)
                && is_from_source
                && self.is_alive(destination.node)
            {
                self.nodes[self.links[via].node].stats.relayed_bytes += payload.len() as u64;
                self.pass(next, verb, payload.clone());
            }
            return;
        }
        let Some(link) = self.nodes.link_of(source).ok().filter(|_| !is_from_source) else {
            return;
        };
        match verb {
            Verb::Probe => self.pass(via, Verb::Reached, self.envelope(Verb::Reached, source).encode(&[])),
            Verb::Reached if self.routes.probed_at(link).is_some() => {
                self.routes.set_via(link, via);
                self.dial_relayed(driver, link);
            }
            Verb::Reached => {}
            Verb::Datagram => {
                if self.routes.via(link) == Some(via) || self.local.id.node > source.node || self.is_route_silent(link)
                {
                    self.routes.set_via(link, via);
                }
                self.routes.note_delivered();
                // Only a stateless reset can seem to be another core's, and the peer repeats that.
                let _ = driver.handle_datagram(self.now, tunnel::address(source), None, 0, BytesMut::from(datagram));
            }
        }
    }

    /// Completes the greeting of a relayed connection.
    pub(super) fn relayed_greeted(&mut self, driver: &mut Driver, link: usize, key: ConnectionKey, is_dialled: bool) {
        self.retire(key);
        if !is_dialled {
            // The peer has given up the direct connection, and could not say so. Its traffic would keep this side from noticing.
            self.close_direct(driver, self.links[link].node, |connection| {
                connection.link == Some(link)
            });
        }
    }

    /// Notes whether the connection of the failure detectors is relayed, if this is its link.
    pub(super) fn note_relayed(&mut self, driver: &mut Driver, link: usize) {
        if self.is_monitoring(link) {
            self.set_relayed(driver, self.links[link].node, self.is_relayed(link));
        }
    }

    /// Records whether core 0 reaches a node through a relay. No direct connection to such a node works.
    pub(super) fn set_relayed(&mut self, driver: &mut Driver, index: usize, is_relayed: bool) {
        let node = &mut self.nodes[index];
        if std::mem::replace(&mut node.is_relayed, is_relayed) == is_relayed {
            return;
        }
        self.monitor.publish(node.liveness());
        if self.monitor.has_detector() {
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
            self.close_direct(driver, index, |_| true);
        }
    }

    /// Whether a link leaves the direct dials to core 0, which notifies it when one has succeeded.
    pub(super) fn awaits_repair(&self, link: usize) -> bool {
        let node = &self.nodes[self.links[link].node];
        node.is_relayed && node.is_near() && !self.is_monitoring(link)
    }

    /// The node that relays a link's traffic, once a direct dial has failed again.
    pub(super) fn relay_of(&self, link: usize) -> Option<u64> {
        let via = self.routes.via(link)?;
        (self.is_relayed(link) && self.links[link].failures() > 0).then(|| self.links[via].peer.node)
    }

    fn is_relayed(&self, link: usize) -> bool {
        let index = self.preferred(link).and_then(|key| self.connections.index_of(key));
        index.is_some_and(|index| self.connections[index].is_relayed && self.connections[index].greeted)
    }

    /// Whether a link is wanted, and has nothing better than a direct dial without a response.
    fn needs_relay(&self, driver: &mut Driver, index: usize) -> bool {
        let link = &self.links[index];
        let is_silent = |key| {
            let index = self.connections.index_of(key);
            index.is_some_and(|index| !self.connections[index].is_relayed) && driver.path(key).is_none()
        };
        let is_wanted = || {
            self.is_monitoring(index)
                || self.nodes[link.node].is_relayed
                || link.pending.iter().any(|message| message.class != Class::Control)
        };
        self.routes.is_enabled() && self.preferred(index).is_none() && link.dialled.is_none_or(is_silent) && is_wanted()
    }

    fn is_route_silent(&self, link: usize) -> bool {
        self.routes
            .is_silent(link, self.now, |via| self.preferred(via).is_some())
    }

    /// Sends a round of probes through random neighbours, by preference those that are reached directly.
    fn probe(&mut self, link: usize) {
        if active(Mutant::NeverRelayed) {
            return;
        }
        let (to, target) = (self.links[link].peer, self.links[link].node);
        let mut relays: Vec<usize> = (0..self.nodes.len())
            .filter(|&index| index != target && self.nodes[index].is_alive() && self.nodes[index].is_near())
            .collect();
        self.routes.note_probed(link, self.now);
        if relays.is_empty() {
            return;
        }
        let first = splitmix::next(&mut self.random) as usize % relays.len();
        relays.rotate_left(first);
        relays.sort_by_key(|&index| self.nodes[index].is_relayed);
        let probe = self.envelope(Verb::Probe, to).encode(&[]);
        for index in relays.into_iter().take(PROBED_RELAYS) {
            let relay = &self.nodes[index];
            let via = relay.first_link + usize::from(self.local.id.core % relay.cores);
            self.pass(via, Verb::Probe, probe.clone());
        }
    }

    /// Replaces a link's silent dial by a relayed one. What waits for a connection goes on waiting.
    fn dial_relayed(&mut self, driver: &mut Driver, link: usize) {
        if self.stopped || !self.needs_relay(driver, link) {
            return;
        }
        if let Some(key) = self.links[link].dialled.take() {
            self.close(driver, key, close_code::NONE, "no response");
        }
        self.dial_at(driver, link, tunnel::address(self.links[link].peer));
    }

    /// Queues a relayed message on a link, or drops it. Only a probe waits for a connection.
    fn pass(&mut self, link: usize, verb: Verb, payload: Bytes) {
        let index = self.preferred(link).and_then(|key| self.connections.index_of(key));
        let has_room = index.map_or(verb == Verb::Probe, |index| {
            self.connections[index].waiting(PROMPT) < QUEUE_BYTES
        });
        if has_room {
            let message = Pending {
                class: Class::Control,
                kind: control::RELAY,
                shard: 0,
                id: 0,
                payload: payload.into(),
                service: Service::Prompt,
            };
            // QUIC repairs the loss of a datagram, and a probe is repeated.
            let _ = self.submit(link, message, self.now);
        }
    }

    const fn envelope(&self, verb: Verb, destination: PeerId) -> Envelope {
        Envelope {
            verb,
            source: self.local.id,
            destination,
        }
    }

    fn close_direct(&mut self, driver: &mut Driver, node: usize, which: impl Fn(&Connection) -> bool) {
        self.close_all(driver, node, close_code::TIMEOUT, "the link is broken", |connection| {
            connection.greeted && !connection.is_relayed && which(connection)
        });
    }
}
