//! The life of a connection: dialling, accepting, checking the peer's hello, closing, and failing the calls that waited on it.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use generation_proto::peer::{PEER_VERSION, PeerHello};
use generation_proto::{close_code, splitmix};
use generation_quic::{CloseReason, ConnectTarget, ConnectionKey, Driver, StreamId};

use super::connections::Connection;
use super::{Exchange, strangers};
use crate::peers::lane::{LANES, Lane, PROMPT};
use crate::peers::{PeerError, Routed, SERVER_NAME, tunnel};

/// Limit on the accepted connections of one node that have sent no hello, beyond one for each of its cores.
const MAX_UNGREETED: usize = 16;

impl Exchange {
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
        self.expect_response();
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

    /// Accepts or refuses an incoming connection that has negotiated the peer protocol.
    pub(super) fn accept(&mut self, driver: &mut Driver, key: ConnectionKey) -> Routed {
        let named = self.certificates.node_id(driver, key);
        if let Ok(id) = named
            && self.nodes.index_of(id).is_none()
        {
            return self
                .strangers
                .refuse(self.now, driver, key, id, self.expulsion.is_gone(id));
        }
        let known = named.and_then(|id| self.nodes.index_of(id).ok_or_else(|| strangers::refusal(id)));
        let verdict = known.and_then(|node| {
            let ungreeted = self
                .connections
                .iter()
                .filter(|(_, other)| other.node == node && !other.dialled && !other.greeted)
                .count();
            if ungreeted < MAX_UNGREETED + usize::from(self.nodes[node].cores) {
                Ok(node)
            } else {
                Err("too many connections without a hello".to_owned())
            }
        });
        match verdict {
            Ok(node) if !self.stopped => {
                self.insert(driver, key, node, None);
                Routed::Peer
            }
            Ok(_) => {
                driver.close(self.now, key, close_code::SHUTTING_DOWN, "the node is stopping");
                Routed::Peer
            }
            Err(reason) => {
                let remote = driver.remote(key);
                driver.close(self.now, key, close_code::UNAUTHORIZED, &reason);
                Routed::Refused(remote, reason)
            }
        }
    }

    fn insert(&mut self, driver: &mut Driver, key: ConnectionKey, node: usize, link: Option<usize>) {
        let is_relayed = driver.remote(key).and_then(tunnel::peer_at).is_some();
        self.connections.insert(key, node, link, is_relayed, self.now);
        self.timers.tick_by(self.now + self.config.limits.dial_timeout);
    }

    /// The handshake of a connection this side dialled is complete.
    pub(super) fn opened(&mut self, driver: &mut Driver, index: usize) {
        let (key, node) = (self.connections[index].key, self.connections[index].node);
        let wanted = self.nodes[node].id;
        let found = match self.certificates.node_id(driver, key) {
            Ok(id) if id == wanted => Ok(()),
            Ok(id) => Err(format!("dialled node {wanted}, but node {id} answered")),
            Err(reason) => Err(reason),
        };
        if let Err(reason) = found {
            tracing::warn!(node = wanted, addr = ?driver.remote(key), reason, "dialled node has an unexpected id");
            return self.violation(driver, key, close_code::WRONG_NODE, &reason);
        }
        for lane in 0..LANES {
            let Some(stream) = driver.open(key) else {
                return self.violation(driver, key, close_code::PROTOCOL, "the node allows no lanes");
            };
            // Short messages leave before long ones.
            driver.set_priority(key, stream, i32::from(lane == PROMPT));
            self.open_lane(index, lane, stream);
        }
        self.connections[index].open = true;
        if let Some(link) = self.connections[index].link {
            self.send_pending(link);
        }
    }

    /// The other side has opened a stream.
    pub(super) fn lane_opened(&mut self, driver: &mut Driver, index: usize, stream: StreamId) {
        let connection = &self.connections[index];
        let key = connection.key;
        let lane = stream.index() as usize;
        if connection.dialled || lane >= LANES {
            return self.violation(
                driver,
                key,
                close_code::PROTOCOL,
                "unexpected stream that is not a lane",
            );
        }
        if lane == PROMPT {
            driver.set_priority(key, stream, 1);
        }
        self.open_lane(index, lane, stream);
        self.connections.mark_readable(index, lane);
    }

    pub(super) fn open_lane(&mut self, index: usize, lane: usize, stream: StreamId) {
        let mut opened = Lane::new(stream, self.config.limits.message_bytes);
        let connection = &self.connections[index];
        let addressee = self.nodes[connection.node].expected.filter(|_| connection.dialled);
        let mut hello = BytesMut::new();
        PeerHello {
            version: PEER_VERSION,
            core: self.local.id.core,
            cores: self.local.cores,
            node: self.local.id.node,
            directory: self.config.directory,
            incarnation: self.config.incarnation,
            cluster: &self.local.cluster,
        }
        .encode_to(addressee, &mut hello);
        opened.output.append(&hello.freeze());
        self.connections[index].lanes[lane] = Some(opened);
        if lane == PROMPT {
            // Shows that this side reassembles fragments.
            self.send_receipt(index, 0);
        }
        self.connections.mark_dirty(index);
    }

    /// Checks the hello that a lane begins with. The error is a close code and its reason.
    pub(super) fn read_hello(
        &mut self,
        driver: &mut Driver,
        index: usize,
        lane: usize,
        payload: &[u8],
    ) -> Result<(), (u32, String)> {
        let wrong = |reason: String| (close_code::WRONG_NODE, reason);
        let Some(hello) = PeerHello::decode(payload) else {
            return Err((close_code::PROTOCOL, "malformed hello".to_owned()));
        };
        let connection = &self.connections[index];
        let node = &self.nodes[connection.node];
        if hello.version != PEER_VERSION {
            let reason = format!(
                "this node supports peer protocol version {PEER_VERSION}, not {}",
                hello.version
            );
            return Err((close_code::VERSION, reason));
        }
        if hello.cluster != self.local.cluster {
            return Err(wrong(format!(
                "cluster `{}`, not `{}`",
                hello.cluster, self.local.cluster
            )));
        }
        if hello.node != node.id {
            return Err(wrong(format!(
                "the certificate is for node {}, but the peer claims to be node {}",
                node.id, hello.node
            )));
        }
        if hello.core >= node.cores {
            return Err(wrong(format!(
                "no core {} on node {}, which has {} in this node's configuration (after a change of `cores`, this lasts until \
                 every node knows of it)",
                hello.core, node.id, node.cores
            )));
        }
        let link = node.first_link + usize::from(hello.core);
        if connection.link.is_some_and(|known| known != link) {
            return Err(wrong(format!(
                "core {} answered, but a different core was dialled",
                hello.core
            )));
        }
        if connection.incarnation != 0 && connection.incarnation != hello.incarnation {
            return Err((close_code::PROTOCOL, "conflicting hellos".to_owned()));
        }
        if node.expected.is_some_and(|expected| expected != hello.directory) {
            return Err(wrong(format!(
                "node {} has a different data directory than the one registered in the cluster: two nodes have \
                 its id, or it has lost its disk and must be added again with `generation cluster join`",
                node.id
            )));
        }
        let (key, node, incarnation) = (connection.key, connection.node, hello.incarnation);
        let remote = driver.remote(key);
        // Only the first hello is checked, because it already marks the node alive.
        let is_first = connection.incarnation == 0;
        if let Some(other) = self.answers_elsewhere(node, incarnation, remote).filter(|_| is_first) {
            return Err(wrong(format!(
                "node {} is already running at {other}, and two processes cannot share a node id: stop one of \
                 them, and give any copy its own id and an empty data directory; the other is accepted within \
                 two seconds of the stop",
                self.nodes[node].id
            )));
        }
        self.nodes[node].directory = Some(hello.directory);
        let connection = &mut self.connections[index];
        connection.link = Some(link);
        connection.incarnation = incarnation;
        let greeted = |lane: &Option<Lane>| lane.as_ref().is_some_and(|lane| lane.greeted);
        if let Some(lane) = &mut connection.lanes[lane] {
            lane.greeted = true;
        }
        if connection.lanes.iter().all(greeted) {
            self.greeted(driver, index, link);
        }
        Ok(())
    }

    /// The peer's hello has arrived on every lane of a connection.
    fn greeted(&mut self, driver: &mut Driver, index: usize, link: usize) {
        let connection = &mut self.connections[index];
        let (key, node, incarnation) = (connection.key, connection.node, connection.incarnation);
        let remote = driver.remote(key);
        connection.greeted = true;
        let (dialled, is_relayed) = (connection.dialled, connection.is_relayed);
        self.connections.mark_dirty(index);
        self.nodes[node].stats.connects += 1;
        if self.monitor.has_detector() && !is_relayed {
            self.nodes[node].answers_at = remote;
        }
        if dialled && !is_relayed {
            self.nodes[node].reached = remote;
        }
        self.links[link].succeeded();
        self.set_incarnation(driver, node, incarnation);
        if !dialled {
            self.retire_outdated(driver, link, key);
            // A peer that dials again has abandoned its previous connection.
            if let Some(old) = self.links[link].accepted.replace(key) {
                self.close(driver, old, close_code::NONE, "replaced by another connection");
                self.links[link].accepted = Some(key);
            }
            self.send_pending(link);
        }
        if is_relayed {
            self.relayed_greeted(driver, link, key, dialled);
        }
        self.note_relayed(driver, link);
        if self.links[link].dialled.is_some() && self.links[link].accepted.is_some() {
            self.timers.tick_by(self.now + self.config.limits.dial_timeout);
        }
    }

    /// The address of a live node's process, if a second process claims its id from another address. A restart at the same address is
    /// accepted at once, and one elsewhere when the first process is declared down. Only monitored nodes are checked.
    fn answers_elsewhere(&self, index: usize, incarnation: u64, remote: Option<SocketAddr>) -> Option<SocketAddr> {
        let node = &self.nodes[index];
        let is_another = ![0, incarnation].contains(&node.incarnation);
        let known = node
            .answers_at
            .filter(|_| is_another && node.is_alive() && node.is_near());
        // A dual-stack socket reports IPv4 addresses as IPv6.
        let plain = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
        known.filter(|known| remote.is_some_and(|remote| plain(remote) != plain(*known)))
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
            tracing::warn!(node = self.nodes[node].id, code, reason, "peer connection closed");
            self.close(driver, key, code, reason);
        }
    }

    pub(super) fn close(&mut self, driver: &mut Driver, key: ConnectionKey, code: u32, reason: &str) {
        driver.close(self.now, key, code, reason);
        self.count_loss(key, code);
        self.remove_connection(key);
    }

    /// Handles the driver's report that a connection has closed.
    pub(super) fn closed(&mut self, driver: &mut Driver, key: ConnectionKey, reason: &CloseReason) {
        let Some(connection) = self.connections.get_mut(key) else {
            return;
        };
        let (node, incarnation) = (connection.node, connection.incarnation);
        let code = match *reason {
            CloseReason::Application { code, .. } => u32::try_from(code).ok(),
            _ => None,
        };
        let id = self.nodes[node].id;
        self.expulsion.note_closed(self.now, &self.nodes, id, reason);
        match code {
            Some(close_code::WRONG_NODE) => {
                tracing::warn!(node = id, %reason, "a peer reports an identity mismatch with this node");
            }
            Some(close_code::UNAUTHORIZED) if self.expulsion.keeps_refusing(id, self.now) => {
                tracing::info!(node = id, %reason, "a peer refused this node");
            }
            _ => tracing::debug!(node = id, %reason, "peer connection ended"),
        }
        self.count_loss(key, code.unwrap_or(close_code::PROTOCOL));
        self.remove_connection(key);
        let Some(code) = code else { return };
        let leaves = [close_code::SHUTTING_DOWN, close_code::STOPPED].contains(&code);
        if leaves && incarnation != 0 && incarnation == self.nodes[node].incarnation {
            self.set_exited(driver, node);
        }
    }

    /// Counts a connection as lost, unless it was closed in an orderly way.
    fn count_loss(&mut self, key: ConnectionKey, code: u32) {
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
        let wait = if self.local.id.node < link.peer.node {
            Duration::ZERO
        } else {
            grace
        };
        link.kept_from = self.now + wait;
        let at = link.keep_at();
        self.timers.tick_by(at);
    }
}
