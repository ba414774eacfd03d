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
use generation_env::types::ids::PeerId;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::peer::{Class, control};
use generation_proto::{close_code, splitmix};
use generation_quic::{ConnectionKey, Driver};

use super::connector::Connector;
use super::routes::{PROBE_AFTER, Routes};
use crate::lane::PROMPT;
use crate::link::{Pending, Service};
use crate::relayed::{self, Envelope, Verb};

/// Failed dials after which a node is probably down, and each further dial gets only one round of probes.
const HOPEFUL_DIALS: u32 = 3;

/// Neighbours that one round probes.
const PROBED_RELAYS: usize = 4;

/// Bytes queued for a connection above which relayed messages are dropped, as by a router's full queue.
const QUEUE_BYTES: usize = 1 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Relays {
    routes: Routes,
}

impl Relays {
    /// Whether the driver was given datagrams since the last call, so that it may have events.
    pub(super) const fn take_delivered(&mut self) -> bool {
        self.routes.take_delivered()
    }

    /// Probes relays while a link's direct dial gets no response.
    pub(super) fn seek_relay(&mut self, connector: &mut Connector, driver: &mut Driver, link: usize) {
        let dial = connector.links[link]
            .dialled
            .and_then(|key| connector.connections.index_of(key));
        let Some(began) = dial.map(|index| connector.connections[index].began) else {
            return;
        };
        if !needs_relay(connector, driver, link) {
            return;
        }
        let probed_at = self.routes.probed_at(link).filter(|at| *at > began);
        if probed_at.is_some() && connector.links[link].failures() >= HOPEFUL_DIALS {
            return;
        }
        let mut due = probed_at.unwrap_or(began) + PROBE_AFTER;
        if due <= connector.now {
            self.probe(connector, link);
            due = connector.now + PROBE_AFTER;
        }
        connector.timers.tick_by(due);
    }

    /// Sends a datagram of a relayed connection. It may be lost.
    pub(crate) fn send_relayed(&mut self, connector: &mut Connector, now: Instant, to: PeerId, datagram: &[u8]) {
        connector.now = now;
        let Ok(link) = connector.nodes.link_of(to) else { return };
        let via = self.routes.via(link);
        if self.routes.note_sent(link, now) && self.is_route_silent(connector, link) {
            self.probe(connector, link);
        }
        if let Some(via) = via {
            pass(
                connector,
                via,
                Verb::Datagram,
                envelope_to(connector, Verb::Datagram, to).encode(datagram),
            );
        }
    }

    /// Handles a relayed message that has arrived on the link `via`: passes it on, or takes it in.
    pub(super) fn receive_relayed(
        &mut self,
        connector: &mut Connector,
        driver: &mut Driver,
        via: usize,
        payload: &Bytes,
    ) {
        let Some((envelope, datagram)) = Envelope::decode(payload) else {
            return;
        };
        let Envelope {
            verb,
            source,
            destination,
        } = envelope;
        let is_from_source = source == connector.links[via].peer;
        if destination != connector.local.id {
            if let Ok(next) = connector.nodes.link_of(destination)
                && is_from_source
                && connector.is_alive(destination.node)
            {
                connector.nodes[connector.links[via].node].stats.relayed_bytes += payload.len() as u64;
                pass(connector, next, verb, payload.clone());
            }
            return;
        }
        let Some(link) = connector.nodes.link_of(source).ok().filter(|_| !is_from_source) else {
            return;
        };
        match verb {
            Verb::Probe => pass(
                connector,
                via,
                Verb::Reached,
                envelope_to(connector, Verb::Reached, source).encode(&[]),
            ),
            Verb::Reached if self.routes.probed_at(link).is_some() => {
                self.routes.set_via(link, via);
                dial_relayed(connector, driver, link);
            }
            Verb::Reached => {}
            Verb::Datagram => {
                if self.routes.via(link) == Some(via)
                    || connector.local.id.node > source.node
                    || self.is_route_silent(connector, link)
                {
                    self.routes.set_via(link, via);
                }
                self.routes.note_delivered();
                // Only a stateless reset can seem to be another core's, and the peer repeats that.
                let _ = driver.handle_datagram(
                    connector.now,
                    relayed::address(source),
                    None,
                    0,
                    BytesMut::from(datagram),
                );
            }
        }
    }

    /// The node that relays a link's traffic, once a direct dial has failed again.
    pub(super) fn relay_of(&self, connector: &Connector, link: usize) -> Option<u64> {
        let via = self.routes.via(link)?;
        (connector.is_relayed(link) && connector.links[link].failures() > 0).then(|| connector.links[via].peer.node)
    }

    fn is_route_silent(&self, connector: &Connector, link: usize) -> bool {
        self.routes
            .is_silent(link, connector.now, |via| connector.preferred(via).is_some())
    }

    /// Sends a round of probes through random neighbours, by preference those that are reached directly.
    fn probe(&mut self, connector: &mut Connector, link: usize) {
        if active(Mutant::NeverRelayed) {
            return;
        }
        let to = connector.links[link].peer;
        let target = connector.links[link].node;
        let mut relays: Vec<usize> = (0..connector.nodes.len())
            .filter(|&index| index != target && connector.nodes[index].is_alive() && connector.nodes[index].is_near())
            .collect();
        self.routes.note_probed(link, connector.now);
        if relays.is_empty() {
            return;
        }
        let first = splitmix::next(&mut connector.random) as usize % relays.len();
        relays.rotate_left(first);
        relays.sort_by_key(|&index| connector.nodes[index].is_relayed);
        let probe = envelope_to(connector, Verb::Probe, to).encode(&[]);
        for index in relays.into_iter().take(PROBED_RELAYS) {
            let relay = &connector.nodes[index];
            let via = relay.first_link + usize::from(connector.local.id.core % relay.cores);
            pass(connector, via, Verb::Probe, probe.clone());
        }
    }
}

/// Completes the greeting of a relayed connection.
pub(super) fn relayed_greeted(
    connector: &mut Connector,
    driver: &mut Driver,
    link: usize,
    key: ConnectionKey,
    is_dialled: bool,
) {
    connector.retire(key);
    if !is_dialled {
        // The peer has given up the direct connection, and could not say so. Its traffic would keep this side from noticing.
        connector.close_direct(driver, connector.links[link].node, |connection| {
            connection.link == Some(link)
        });
    }
}

/// Whether a link is wanted, and has nothing better than a direct dial without a response.
fn needs_relay(connector: &Connector, driver: &mut Driver, index: usize) -> bool {
    let link = &connector.links[index];
    let is_silent = |key| {
        let index = connector.connections.index_of(key);
        index.is_some_and(|index| !connector.connections[index].is_relayed) && driver.path(key).is_none()
    };
    let is_wanted = || {
        connector.is_monitoring(index)
            || connector.nodes[link.node].is_relayed
            || link.pending.iter().any(|message| message.class != Class::Control)
    };
    connector.preferred(index).is_none() && link.dialled.is_none_or(is_silent) && is_wanted()
}

/// Replaces a link's silent dial by a relayed one. What waits for a connection goes on waiting.
fn dial_relayed(connector: &mut Connector, driver: &mut Driver, link: usize) {
    if connector.stopped || !needs_relay(connector, driver, link) {
        return;
    }
    if let Some(key) = connector.links[link].dialled.take() {
        connector.close(driver, key, close_code::NONE, "no response");
    }
    connector.dial_at(driver, link, relayed::address(connector.links[link].peer));
}

/// Queues a relayed message on a link, or drops it. Only a probe waits for a connection.
fn pass(connector: &mut Connector, link: usize, verb: Verb, payload: Bytes) {
    let index = connector
        .preferred(link)
        .and_then(|key| connector.connections.index_of(key));
    let has_room = index.map_or(verb == Verb::Probe, |index| {
        connector.connections[index].waiting(PROMPT) < QUEUE_BYTES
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
        let _ = connector.submit(link, message, connector.now);
    }
}

const fn envelope_to(connector: &Connector, verb: Verb, destination: PeerId) -> Envelope {
    Envelope {
        verb,
        source: connector.local.id,
        destination,
    }
}
