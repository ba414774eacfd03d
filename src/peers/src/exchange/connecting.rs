//! The life of a connection: dialling, closing, and failing the calls that waited on it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_proto::{close_code, splitmix};
use generation_quic::{ConnectTarget, ConnectionKey, Driver};

use super::connections::Connection;
use super::connector::Connector;
use super::routes::PROBE_AFTER;
use crate::lane::{BULK, PROMPT};
use crate::{PeerError, SERVER_NAME, relayed};

/// Round trips that a handshake and the hellos may take: two or three, and one retransmission.
const DIAL_ROUND_TRIPS: u32 = 6;

/// The dial timeout grows to at most this multiple of the configured one.
const MAX_DIAL_FACTOR: u32 = 5;

/// Failed dials after which a node that has stopped in order is not taken to be restarting.
const RESTART_DIALS: u32 = 4;

/// The pause between dials of such a node while gossip reports it dead. A failed dial costs a handshake's keys and about fifteen
/// wake-ups. A node that returns dials by itself, or is dialled as soon as gossip reports it.
const DEPARTED_PAUSE: Duration = Duration::from_secs(20);

impl Connector {
    pub(super) fn dial(&mut self, driver: &mut Driver, link_index: usize) {
        let link = &self.links[link_index];
        if self.stopped
            || self.nodes[link.node].is_removed()
            || link.dialled.is_some()
            || link.accepted.is_some()
            || !link.may_dial(self.now)
        {
            return;
        }
        if self.config.crypto.is_none() {
            return;
        }
        let Some(remote) = self.dial_address(link_index) else {
            return self.dial_failed(link_index);
        };
        self.dial_at(driver, link_index, remote);
        // Relays are probed if it gets no response.
        self.timers.tick_by(self.now + PROBE_AFTER);
    }

    pub(super) fn dial_at(&mut self, driver: &mut Driver, link_index: usize, remote: SocketAddr) {
        let Some(crypto) = self.config.crypto.clone() else {
            return;
        };
        let link = &self.links[link_index];
        self.nodes[link.node].stats.dials += 1;
        let target = ConnectTarget {
            remote,
            server_name: SERVER_NAME.to_owned(),
            core: Some(link.peer.core as u8),
            crypto,
        };
        match driver.connect_wide(self.now, &target) {
            Ok(key) => {
                let node = link.node;
                self.links[link_index].dialled = Some(key);
                self.insert(driver, key, node, Some(link_index));
            }
            Err(error) => {
                tracing::warn!(peer = %link.peer, %error, "cannot dial");
                self.dial_failed(link_index);
            }
        }
    }

    pub(super) fn insert(&mut self, driver: &mut Driver, key: ConnectionKey, node: usize, link: Option<usize>) {
        let is_relayed = driver.remote(key).and_then(relayed::peer_at).is_some();
        self.connections.insert(key, node, link, is_relayed, self.now);
        self.timers.tick_by(self.now + self.config.limits.dial_timeout);
    }

    /// Sends what is queued, closes every connection, and fails every call.
    pub(super) fn shut_down(&mut self, now: Instant, driver: &mut Driver) {
        (self.now, self.stopped) = (now, true);
        self.write_datagrams(driver);
        let keys: Vec<ConnectionKey> = self.connections.iter().map(|(_, connection)| connection.key).collect();
        for key in keys {
            self.write(driver, key);
            self.close(driver, key, close_code::SHUTTING_DOWN, "the node is stopping");
        }
        let links = &mut self.links;
        self.calls
            .fail(|_, _| Some(PeerError::Stopped), |link| links[link].calls -= 1);
    }

    /// Closes those connections to a node for which `which` holds.
    pub(super) fn close_all(
        &mut self,
        driver: &mut Driver,
        node: usize,
        code: u32,
        reason: &str,
        which: impl Fn(&Connection) -> bool,
    ) {
        let all = self.connections.iter().map(|(_, connection)| connection);
        let keys: Vec<ConnectionKey> = all
            .filter(|connection| connection.node == node && which(connection))
            .map(|connection| connection.key)
            .collect();
        for key in keys {
            self.close(driver, key, code, reason);
        }
    }

    /// Closes a connection whose peer has violated the protocol.
    pub(super) fn violation(&mut self, driver: &mut Driver, key: ConnectionKey, code: u32, reason: &str) {
        if let Some(connection) = self.connections.get_mut(key) {
            let node = connection.node;
            self.nodes[node].stats.violations += 1;
            let node = self.nodes[node].id;
            if self.warnings.is_due(self.now, node, reason) {
                tracing::warn!(node, addr = ?driver.remote(key), code, reason, "peer connection closed");
            }
            self.close(driver, key, code, reason);
        }
    }

    pub(super) fn close(&mut self, driver: &mut Driver, key: ConnectionKey, code: u32, reason: &str) {
        driver.close(self.now, key, code, reason);
        self.count_loss(key, code);
        self.remove_connection(key);
    }

    /// Counts a connection as lost, unless it was closed in an orderly way.
    pub(super) fn count_loss(&mut self, key: ConnectionKey, code: u32) {
        if ![close_code::NONE, close_code::SHUTTING_DOWN].contains(&code)
            && let Some(connection) = self.connections.get_mut(key)
        {
            let node = connection.node;
            self.nodes[node].stats.connections_lost += 1;
        }
    }

    /// Removes a connection, and fails the calls that were sent on it.
    pub(super) fn remove_connection(&mut self, key: ConnectionKey) {
        let Some(connection) = self.connections.remove(key) else {
            return;
        };
        let links = &mut self.links;
        let mut lost = 0;
        self.calls.fail(
            |_, placed| {
                let placed = placed.filter(|placed| placed.connection == key)?;
                let maybe_received = connection.has_sent(placed);
                Some(PeerError::Lost { maybe_received })
            },
            |link| {
                links[link].calls -= 1;
                lost += 1;
            },
        );
        self.nodes[connection.node].stats.calls_lost += lost;
        let Some(link_index) = connection.link else { return };
        let link = &mut self.links[link_index];
        if link.accepted == Some(key) {
            link.accepted = None;
        }
        if link.dialled == Some(key) {
            link.dialled = None;
            if !connection.greeted {
                self.dial_failed(link_index);
            }
        }
        self.schedule_keepalive_dial(link_index);
    }

    /// Backs off after a failed dial, and fails the calls that waited for it.
    pub(super) fn dial_failed(&mut self, link_index: usize) {
        let jitter = splitmix::next(&mut self.random);
        let link = &mut self.links[link_index];
        link.failed(self.now, &self.config.limits, jitter);
        if link.accepted.is_none() {
            self.fail_pending(link_index);
        }
        self.schedule_keepalive_dial(link_index);
    }

    /// Drops the messages that wait for a connection, and fails their calls.
    pub(super) fn fail_pending(&mut self, link_index: usize) {
        drop(self.links[link_index].take_pending());
        let links = &mut self.links;
        let mut lost = 0;
        self.calls.fail(
            |of, placed| (of == link_index && placed.is_none()).then_some(PeerError::Unreachable),
            |link| {
                links[link].calls -= 1;
                lost += 1;
            },
        );
        self.nodes[self.links[link_index].node].stats.calls_lost += lost;
    }

    /// Schedules the dial of the connection between two nodes' cores 0, which their failure detectors need. The node with the larger id
    /// waits first, so that usually only one connection is made.
    pub(super) fn schedule_keepalive_dial(&mut self, link_index: usize) {
        if !self.is_monitoring(link_index) {
            return;
        }
        let link = &mut self.links[link_index];
        let grace = self.config.limits.ping_interval * 2;
        let wait = if self.nodes[link.node].has_departed() && link.failures() >= RESTART_DIALS {
            DEPARTED_PAUSE
        } else if self.local.id.node < link.peer.node {
            Duration::ZERO
        } else {
            grace
        };
        link.kept_from = self.now + wait;
        let at = link.keep_at();
        self.timers.tick_by(at);
    }

    /// By when a connection must have been greeted.
    pub(super) fn hello_deadline(&self, index: usize) -> Instant {
        self.connections[index].began + self.dial_timeout(index)
    }

    /// The dial timeout on a connection's path.
    pub(super) fn dial_timeout(&self, index: usize) -> Duration {
        let least = self.config.limits.dial_timeout;
        (self.connections[index].path.rtt * DIAL_ROUND_TRIPS).clamp(least, least * MAX_DIAL_FACTOR)
    }

    pub(super) fn close_direct(&mut self, driver: &mut Driver, node: usize, which: impl Fn(&Connection) -> bool) {
        self.close_all(driver, node, close_code::TIMEOUT, "the link is broken", |connection| {
            connection.greeted && !connection.is_relayed && which(connection)
        });
    }

    /// Dials a monitored node that has no connection, and closes the duplicate connection of a link that has two.
    pub(super) fn tick_link(&mut self, driver: &mut Driver, link_index: usize) {
        let link = &self.links[link_index];
        if self.nodes[link.node].is_removed() {
            return;
        }
        let timeout = self.config.limits.dial_timeout;
        match (link.dialled, link.accepted) {
            (None, None) if self.is_monitoring(link_index) => {
                let at = link.keep_at();
                if at <= self.now {
                    self.dial(driver, link_index);
                } else {
                    self.timers.tick_by(at);
                }
            }
            (Some(key), Some(_)) if self.local.id.node > link.peer.node => {
                // Both sides send on the other one by now.
                let unused = self.connections.index_of(key).is_some_and(|index| {
                    let connection = &self.connections[index];
                    connection.greeted
                        && connection.last_used + timeout <= self.now
                        && connection.incoming == 0
                        && connection.waiting(PROMPT) + connection.waiting(BULK) == 0
                });
                if unused && !self.calls.any_on(key) {
                    self.close(
                        driver,
                        key,
                        close_code::NONE,
                        "duplicate connection; the other one is used",
                    );
                } else {
                    self.timers.tick_by(self.now + timeout);
                }
            }
            _ => {}
        }
    }
}
