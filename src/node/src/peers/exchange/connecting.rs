//! Coming and going of connections: dialling and accepting, who is on the other side, which node has restarted or fallen silent,
//! and what becomes of what waited on a connection that is lost.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use generation_proto::close_code;
use generation_proto::peer::{PEER_VERSION, PeerHello};
use generation_quic::{CloseReason, ConnectTarget, ConnectionKey, Driver, Path, StreamId};

use super::{Connection, Delivery, Exchange, STRANGERS, strangers, was_taken};
use crate::peers::bulk::{Backlog, Reassembly};
use crate::peers::lane::{LANES, Lane, PROMPT};
use crate::peers::{Liveness, PeerError, Routed, SERVER_NAME};
use crate::types::identity::Role;
use crate::types::mesh::PeerLiveness;

impl Exchange {
    pub(super) fn dial(&mut self, driver: &mut Driver, index: usize) {
        let link = &self.links[index];
        if self.stopped
            || self.nodes[link.node].gone
            || link.dialled.is_some()
            || link.accepted.is_some()
            || !link.may_dial(self.now)
        {
            return;
        }
        let Some(crypto) = self.config.crypto.clone() else {
            return;
        };
        let Some(remote) = self.dial_address(index) else {
            return self.dial_failed(index);
        };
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
                self.links[index].dialled = Some(key);
                self.insert(key, node, Some(index));
            }
            Err(error) => {
                tracing::warn!(peer = %link.peer, %error, "cannot dial");
                self.dial_failed(index);
            }
        }
    }

    /// A connection asks for the peer protocol.
    pub(super) fn accept(&mut self, driver: &mut Driver, key: ConnectionKey) -> Routed {
        let named = self.named(driver, key);
        if let Ok(id) = named
            && self.place_of(id).is_none()
        {
            return self.turn_away(driver, key, id);
        }
        let known = named.and_then(|id| self.place_of(id).ok_or_else(|| strangers::refusal(id)));
        let verdict = known.and_then(|node| {
            let strangers = self
                .connections
                .iter()
                .filter(|(_, other)| other.node == node && !other.dialled && !other.greeted)
                .count();
            if strangers < STRANGERS + usize::from(self.nodes[node].cores) {
                Ok(node)
            } else {
                Err("too many connections without a hello".to_owned())
            }
        });
        match verdict {
            Ok(node) if !self.stopped => {
                self.insert(key, node, None);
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

    /// The id of the node a connection's certificate names.
    pub(super) fn named(&self, driver: &mut Driver, key: ConnectionKey) -> Result<u64, String> {
        let chain = driver.peer_certificates(key);
        let identity = (self.authorize)(&chain)?;
        match identity.role {
            Role::Node => {
                self.certificates.admit(&identity.name, &chain)?;
                identity
                    .name
                    .parse()
                    .map_err(|_| format!("`{}` is not a node id", identity.name))
            }
            Role::Client | Role::Admin => Err(format!(
                "the peer protocol is for nodes only, and {} is not a node: use {}",
                identity.name,
                String::from_utf8_lossy(generation_proto::ALPN_CLIENT)
            )),
        }
    }

    pub(super) fn insert(&mut self, key: ConnectionKey, node: usize, link: Option<usize>) {
        let until = self.now + self.config.limits.dial_timeout;
        let place = self.connections.insert(Connection {
            key,
            node,
            link,
            dialled: link.is_some(),
            open: link.is_none(),
            greeted: false,
            incarnation: 0,
            began: self.now,
            path: Path::default(),
            stream_frames: 0,
            lanes: [None, None],
            backlog: Backlog::default(),
            reassembly: Reassembly::default(),
            dirty: false,
            flooded: false,
            incoming: 0,
            incoming_bytes: 0,
            last_used: self.now,
        });
        if self.slots.len() <= key.slot() {
            self.slots.resize(key.slot() + 1, u32::MAX);
        }
        self.slots[key.slot()] = place as u32;
        self.wake_by(until);
    }

    /// The handshake of a connection this side dialled is complete.
    pub(super) fn opened(&mut self, driver: &mut Driver, place: usize) {
        let (key, node) = (self.connections[place].key, self.connections[place].node);
        let wanted = self.nodes[node].id;
        let found = match self.named(driver, key) {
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
            // Whatever waits on the lane of long messages, short ones leave first.
            driver.set_priority(key, stream, i32::from(lane == PROMPT));
            self.open_lane(place, lane, stream);
        }
        self.connections[place].open = true;
        if let Some(link) = self.connections[place].link {
            self.send_pending(link);
        }
    }

    /// The other side has opened a stream.
    pub(super) fn lane_opened(&mut self, driver: &mut Driver, place: usize, stream: StreamId) {
        let connection = &self.connections[place];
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
        self.open_lane(place, lane, stream);
        self.queue_read(place, lane);
    }

    pub(super) fn open_lane(&mut self, place: usize, lane: usize, stream: StreamId) {
        let mut opened = Lane::new(stream, self.config.limits.message_bytes);
        let connection = &self.connections[place];
        let addressee = self.nodes[connection.node].expected.filter(|_| connection.dialled);
        let mut hello = BytesMut::new();
        PeerHello {
            version: PEER_VERSION,
            core: self.own.core,
            cores: self.cores,
            node: self.own.node,
            directory: self.config.directory,
            incarnation: self.config.incarnation,
            cluster: &self.cluster,
        }
        .encode_to(addressee, &mut hello);
        opened.output.append(&hello.freeze());
        self.connections[place].lanes[lane] = Some(opened);
        if lane == PROMPT {
            // Shows that this side reassembles fragments.
            self.send_receipt(place, 0);
        }
        self.mark_dirty(place);
    }

    /// Reads the hello a lane begins with.
    pub(super) fn greet(
        &mut self,
        driver: &mut Driver,
        place: usize,
        lane: usize,
        payload: &[u8],
    ) -> Result<(), (u32, String)> {
        let wrong = |reason: String| (close_code::WRONG_NODE, reason);
        let Some(hello) = PeerHello::decode(payload) else {
            return Err((close_code::PROTOCOL, "malformed hello".to_owned()));
        };
        let connection = &self.connections[place];
        let node = &self.nodes[connection.node];
        if hello.version != PEER_VERSION {
            let reason = format!(
                "this node supports peer protocol version {PEER_VERSION}, not {}",
                hello.version
            );
            return Err((close_code::VERSION, reason));
        }
        if hello.cluster != self.cluster {
            return Err(wrong(format!("cluster `{}`, not `{}`", hello.cluster, self.cluster)));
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
        // The first hello of a connection decides: by it the node is alive.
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
        let connection = &mut self.connections[place];
        connection.link = Some(link);
        connection.incarnation = incarnation;
        let greeted = |lane: &Option<Lane>| lane.as_ref().is_some_and(|lane| lane.greeted);
        if let Some(lane) = &mut connection.lanes[lane] {
            lane.greeted = true;
        }
        if !connection.lanes.iter().all(greeted) {
            return Ok(());
        }
        connection.greeted = true;
        let dialled = connection.dialled;
        self.mark_dirty(place);
        self.nodes[node].stats.connects += 1;
        if self.detector.is_some() {
            self.nodes[node].answers_at = remote;
        }
        if dialled {
            self.nodes[node].reached = remote;
        }
        self.links[link].succeeded();
        self.incarnation(driver, node, incarnation);
        if !dialled {
            self.retire_outdated(driver, link, key);
            // Whoever dials again has given the connection before up.
            if let Some(old) = self.links[link].accepted.replace(key) {
                self.close(driver, old, close_code::NONE, "replaced by another connection");
                self.links[link].accepted = Some(key);
            }
            self.send_pending(link);
        }
        if self.links[link].dialled.is_some() && self.links[link].accepted.is_some() {
            self.wake_by(self.now + self.config.limits.dial_timeout);
        }
        Ok(())
    }

    /// Where the process that is known as a node answers, if another one claims to be that node now. From the same address nobody else can
    /// speak while the first one lives, so that a node that was restarted there is let in at once; one that comes back from another address is
    /// when the first one is missed. Of a node that this one does not keep an eye on nobody could say that.
    fn answers_elsewhere(&self, place: usize, incarnation: u64, remote: Option<SocketAddr>) -> Option<SocketAddr> {
        let node = &self.nodes[place];
        let is_another = ![0, incarnation].contains(&node.incarnation);
        let known = node.answers_at.filter(|_| is_another && node.alive && node.near);
        // A socket may be told of an IPv4 address as one of IPv6.
        let plain = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
        known.filter(|known| remote.is_some_and(|remote| plain(remote) != plain(*known)))
    }

    /// A node's incarnation, as a hello or core 0 told it. Connections of another are over.
    pub(super) fn incarnation(&mut self, driver: &mut Driver, place: usize, incarnation: u64) {
        let node = &mut self.nodes[place];
        if incarnation == 0 || node.incarnation == incarnation {
            return;
        }
        let restarted = std::mem::replace(&mut node.incarnation, incarnation) != 0;
        let id = node.id;
        if restarted {
            tracing::info!(node = id, "a peer has restarted");
            self.close_all(
                driver,
                place,
                close_code::NONE,
                "the node has restarted",
                |connection| connection.incarnation != 0 && connection.incarnation != incarnation,
            );
            self.deliveries.push(Delivery::Liveness(id, Liveness::Restarted));
        }
        if self.detector.is_some() {
            self.tell(place);
        }
    }

    pub(super) fn set_alive(&mut self, driver: &mut Driver, place: usize, alive: bool) {
        let node = &mut self.nodes[place];
        if std::mem::replace(&mut node.alive, alive) == alive {
            return;
        }
        node.has_exited &= !alive;
        let (id, exited) = (node.id, node.has_exited);
        self.news += 1;
        if alive {
            tracing::info!(node = id, "a peer is up");
        } else {
            tracing::warn!(node = id, exited, "a peer is down");
            self.nodes[place].stats.suspicions += 1;
            self.close_all(driver, place, close_code::TIMEOUT, "peer heartbeat timed out", |_| true);
        }
        let change = if alive { Liveness::Up } else { Liveness::Down };
        self.deliveries.push(Delivery::Liveness(id, change));
        if self.detector.is_some() {
            self.tell(place);
        }
    }

    /// Has the other cores told of a node.
    pub(super) fn tell(&mut self, place: usize) {
        let node = &self.nodes[place];
        self.told.push(PeerLiveness {
            node: node.id,
            alive: node.alive,
            has_exited: node.has_exited,
            incarnation: node.incarnation,
            answers_at: node.answers_at.filter(|_| node.near),
        });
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

    /// Closes a connection whose other side does not keep to the protocol.
    pub(super) fn violation(&mut self, driver: &mut Driver, key: ConnectionKey, code: u32, reason: &str) {
        if let Some(connection) = self.connection(key) {
            let node = connection.node;
            self.nodes[node].stats.violations += 1;
            tracing::warn!(node = self.nodes[node].id, code, reason, "peer connection closed");
            self.close(driver, key, code, reason);
        }
    }

    pub(super) fn close(&mut self, driver: &mut Driver, key: ConnectionKey, code: u32, reason: &str) {
        driver.close(self.now, key, code, reason);
        self.count_loss(key, code);
        self.gone(key);
    }

    /// The driver says that a connection is over.
    pub(super) fn closed(&mut self, driver: &mut Driver, key: ConnectionKey, reason: &CloseReason) {
        let Some(connection) = self.connection(key) else { return };
        let (node, incarnation) = (connection.node, connection.incarnation);
        let code = match *reason {
            CloseReason::Application { code, .. } => u32::try_from(code).ok(),
            _ => None,
        };
        let id = self.nodes[node].id;
        match code {
            Some(close_code::WRONG_NODE) => {
                tracing::warn!(node = id, %reason, "a peer reports an identity mismatch with this node");
            }
            Some(close_code::UNAUTHORIZED) if self.strangers.keeps_refusing(id, self.now) => {
                tracing::info!(node = id, %reason, "a peer refused this node");
            }
            _ => tracing::debug!(node = id, %reason, "peer connection ended"),
        }
        self.count_loss(key, code.unwrap_or(close_code::PROTOCOL));
        self.gone(key);
        let Some(code) = code else { return };
        let leaves = [close_code::SHUTTING_DOWN, close_code::STOPPED].contains(&code);
        if leaves
            && incarnation != 0
            && incarnation == self.nodes[node].incarnation
            && self.detector.as_mut().is_some_and(|detector| detector.gone(node))
        {
            self.set_alive(driver, node, false);
        }
    }

    /// Counts the end of a connection, unless it was one in good order.
    fn count_loss(&mut self, key: ConnectionKey, code: u32) {
        if ![close_code::NONE, close_code::SHUTTING_DOWN].contains(&code)
            && let Some(connection) = self.connection(key)
        {
            let node = connection.node;
            self.nodes[node].stats.connections_lost += 1;
        }
    }

    /// Forgets a connection: what waited on it fails.
    pub(super) fn gone(&mut self, key: ConnectionKey) {
        let Some(place) = self.place(key) else { return };
        let connection = self.connections.remove(place);
        self.slots[key.slot()] = u32::MAX;
        let links = &mut self.links;
        let mut lost = 0;
        self.calls.fail(
            |_, placed| {
                let placed = placed.filter(|placed| placed.connection == key)?;
                let maybe_received = was_taken(&connection, placed);
                Some(PeerError::Lost { maybe_received })
            },
            |link| {
                links[link].calls -= 1;
                lost += 1;
            },
        );
        self.nodes[connection.node].stats.calls_lost += lost;
        let Some(index) = connection.link else { return };
        let link = &mut self.links[index];
        if link.accepted == Some(key) {
            link.accepted = None;
        }
        if link.dialled == Some(key) {
            link.dialled = None;
            if !connection.greeted {
                self.dial_failed(index);
            }
        }
        self.keep(index);
    }

    /// A dial has failed: rest, and let those go who waited for it.
    pub(super) fn dial_failed(&mut self, index: usize) {
        let chance = self.chance();
        let link = &mut self.links[index];
        link.failed(self.now, &self.config.limits, chance);
        if link.accepted.is_none() {
            self.let_go(index);
        }
        self.keep(index);
    }

    /// Drops what waits for a connection, and has the calls among it fail.
    pub(super) fn let_go(&mut self, index: usize) {
        drop(self.links[index].take_pending());
        let links = &mut self.links;
        let mut lost = 0;
        self.calls.fail(
            |of, placed| (of == index && placed.is_none()).then_some(PeerError::Unreachable),
            |link| {
                links[link].calls -= 1;
                lost += 1;
            },
        );
        self.nodes[self.links[index].node].stats.calls_lost += lost;
    }

    /// Plans for the connection between two cores 0, which is kept up for the detectors: the node with the larger id leaves the
    /// dialling to the other for a while, so that usually only one is made.
    pub(super) fn keep(&mut self, index: usize) {
        let link = &mut self.links[index];
        let node = &self.nodes[link.node];
        if self.own.core != 0 || link.peer.core != 0 || node.gone || !node.near {
            return;
        }
        let patience = self.config.limits.ping_interval * 2;
        let wait = if self.own.node < link.peer.node {
            Duration::ZERO
        } else {
            patience
        };
        link.kept_from = self.now + wait;
        let at = link.keep_at();
        self.wake_by(at);
    }
}
