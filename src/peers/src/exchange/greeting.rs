//! Admits a connection: checks who is at its other end, opens its lanes, and exchanges hellos.
//!
//! A hello has [`PEER_VERSION`] while the cluster uses format 11, and [`RAISED_VERSION`] from format 12 on. This release accepts both, and
//! every earlier one only the first. So no release without format 12 ever receives what a node of that format sends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use generation_access::Policy;
use generation_env::types::config::CoreConfig;
use generation_proto::peer::{PEER_VERSION, PeerHello};
use generation_proto::{close_code, format};
use generation_quic::{ConnectionKey, Driver, StreamId};

use super::certificates::Certificates;
use super::connector::Connector;
use super::expulsion::Expulsion;
use super::strangers::{self, Strangers};
use crate::Routed;
use crate::lane::{LANES, Lane, PROMPT};

/// The version in the hellos of a node that uses format 12.
const RAISED_VERSION: u16 = 2;

/// Limit on the accepted connections of one node that have sent no hello, beyond one for each of its cores.
const MAX_UNGREETED: usize = 16;

/// See the module.
pub(crate) struct Greeter {
    certificates: Certificates,
    pub(crate) strangers: Strangers,
    pub(crate) expulsion: Expulsion,
}

impl Greeter {
    pub(super) fn new(config: &CoreConfig) -> Self {
        Self {
            certificates: Certificates::new(config.authorize.clone(), config.access.certificates.clone()),
            strangers: Strangers::new(config),
            expulsion: Expulsion::new(config.node),
        }
    }

    /// How often this node's certificate has changed.
    pub(super) fn renewals(&self) -> u64 {
        self.certificates.renewals()
    }

    /// Closes the connections whose certificates are no longer valid under `policy`.
    pub(super) fn review_certificates(
        &mut self,
        connector: &mut Connector,
        (now, now_ms): (Instant, u64),
        driver: &mut Driver,
        policy: &Arc<Policy>,
    ) {
        if !self.certificates.update(now_ms, policy) {
            return;
        }
        connector.now = now;
        let open = connector.connections.iter().filter(|(_, connection)| connection.open);
        let keys: Vec<ConnectionKey> = open.map(|(_, connection)| connection.key).collect();
        for key in keys {
            if let Err(reason) = self.certificates.node_id(driver, key) {
                connector.violation(driver, key, close_code::UNAUTHORIZED, &reason);
            }
        }
    }

    /// Accepts or refuses an incoming connection that has negotiated the peer protocol.
    pub(super) fn accept(&mut self, connector: &mut Connector, driver: &mut Driver, key: ConnectionKey) -> Routed {
        let named = self.certificates.node_id(driver, key);
        if let Ok(id) = named
            && connector.nodes.index_of(id).is_none()
        {
            return self
                .strangers
                .refuse(connector.now, driver, key, id, self.expulsion.is_gone(id));
        }
        let known = named.and_then(|id| connector.nodes.index_of(id).ok_or_else(|| strangers::refusal(id)));
        let verdict = known.and_then(|node| {
            let ungreeted = connector
                .connections
                .iter()
                .filter(|(_, other)| other.node == node && !other.dialled && !other.greeted)
                .count();
            if ungreeted < MAX_UNGREETED + usize::from(connector.nodes[node].cores) {
                Ok(node)
            } else {
                Err("too many connections without a hello".to_owned())
            }
        });
        match verdict {
            Ok(node) if !connector.stopped => {
                connector.insert(driver, key, node, None);
                Routed::Peer
            }
            Ok(_) => {
                driver.close(connector.now, key, close_code::SHUTTING_DOWN, "the node is stopping");
                Routed::Peer
            }
            Err(reason) => {
                let remote = driver.remote(key);
                driver.close(connector.now, key, close_code::UNAUTHORIZED, &reason);
                Routed::Refused(remote, reason)
            }
        }
    }

    /// The handshake of a connection this side dialled is complete.
    pub(super) fn opened(&mut self, connector: &mut Connector, driver: &mut Driver, index: usize) {
        let key = connector.connections[index].key;
        let node = connector.connections[index].node;
        let wanted = connector.nodes[node].id;
        let found = match self.certificates.node_id(driver, key) {
            Ok(id) if id == wanted => Ok(()),
            Ok(id) => Err(format!("dialled node {wanted}, but node {id} answered")),
            Err(reason) => Err(reason),
        };
        if let Err(reason) = found {
            return connector.violation(driver, key, close_code::WRONG_NODE, &reason);
        }
        for lane in 0..LANES {
            let Some(stream) = driver.open(key) else {
                return connector.violation(driver, key, close_code::PROTOCOL, "the node allows no lanes");
            };
            // Short messages leave before long ones.
            driver.set_priority(key, stream, i32::from(lane == PROMPT));
            open_lane(connector, index, lane, stream);
        }
        connector.connections[index].open = true;
        if let Some(link) = connector.connections[index].link {
            connector.send_pending(link);
        }
    }
}

/// The other side has opened a stream.
pub(super) fn lane_opened(connector: &mut Connector, driver: &mut Driver, index: usize, stream: StreamId) {
    let connection = &connector.connections[index];
    let key = connection.key;
    let lane = stream.index() as usize;
    if connection.dialled || lane >= LANES {
        return connector.violation(
            driver,
            key,
            close_code::PROTOCOL,
            "unexpected stream that is not a lane",
        );
    }
    if lane == PROMPT {
        driver.set_priority(key, stream, 1);
    }
    open_lane(connector, index, lane, stream);
    connector.connections.mark_readable(index, lane);
}

fn open_lane(connector: &mut Connector, index: usize, lane: usize, stream: StreamId) {
    let mut opened = Lane::new(stream, connector.config.limits.message_bytes);
    let connection = &connector.connections[index];
    let addressee = connector.nodes[connection.node].expected.filter(|_| connection.dialled);
    let mut hello = BytesMut::new();
    PeerHello {
        version: if connector.format >= format::SAFE_DEFAULTS {
            RAISED_VERSION
        } else {
            PEER_VERSION
        },
        core: connector.local.id.core,
        cores: connector.local.cores,
        node: connector.local.id.node,
        directory: connector.config.directory,
        incarnation: connector.config.incarnation,
        cluster: &connector.local.cluster,
    }
    .encode_with_history(addressee, connector.history.own(), &mut hello);
    opened.output.append(&hello.freeze());
    connector.connections[index].lanes[lane] = Some(opened);
    if lane == PROMPT {
        // The peer widens its windows on this report, and release 0.8.0 sends no fragments before it.
        connector.send_receipt(index, 0);
    }
    connector.connections.mark_dirty(index);
}

/// The address of a live node's process, if a second process claims its id from another address. A restart at the same address is
/// accepted at once, and one elsewhere when the first process is declared down. Only monitored nodes are checked.
fn answers_elsewhere(
    connector: &Connector,
    index: usize,
    incarnation: u64,
    remote: Option<SocketAddr>,
) -> Option<SocketAddr> {
    let node = &connector.nodes[index];
    let is_another = ![0, incarnation].contains(&node.incarnation);
    let known = node
        .answers_at
        .filter(|_| is_another && node.is_alive() && node.is_near());
    // A dual-stack socket reports IPv4 addresses as IPv6.
    let plain = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
    known.filter(|known| remote.is_some_and(|remote| plain(remote) != plain(*known)))
}

/// Checks the hello that a lane begins with. Returns the link if it was the last. The error is a close code and its reason.
pub(super) fn read_hello(
    connector: &mut Connector,
    driver: &mut Driver,
    index: usize,
    lane: usize,
    payload: &[u8],
) -> Result<Option<usize>, (u32, String)> {
    let wrong = |reason: String| (close_code::WRONG_NODE, reason);
    let Some(hello) = PeerHello::decode(payload) else {
        return Err((close_code::PROTOCOL, "malformed hello".to_owned()));
    };
    connector
        .history
        .check(connector.now, PeerHello::history(payload))
        .map_err(wrong)?;
    let connection = &connector.connections[index];
    let node = &connector.nodes[connection.node];
    if ![PEER_VERSION, RAISED_VERSION].contains(&hello.version) {
        let reason = format!(
            "this node supports peer protocol versions {PEER_VERSION} and {RAISED_VERSION}, not {}",
            hello.version
        );
        return Err((close_code::VERSION, reason));
    }
    if hello.cluster != connector.local.cluster {
        return Err(wrong(format!(
            "cluster `{}`, not `{}`",
            hello.cluster, connector.local.cluster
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
    let key = connection.key;
    let node = connection.node;
    let incarnation = hello.incarnation;
    let remote = driver.remote(key);
    // Only the first hello is checked, because it already marks the node alive.
    let is_first = connection.incarnation == 0;
    if let Some(other) = answers_elsewhere(connector, node, incarnation, remote).filter(|_| is_first) {
        return Err(wrong(format!(
            "node {} is already running at {other}, and two processes cannot share a node id: stop one of \
                 them, and give any copy its own id and an empty data directory; the other is accepted within \
                 two seconds of the stop",
            connector.nodes[node].id
        )));
    }
    connector.nodes[node].directory = Some(hello.directory);
    let connection = &mut connector.connections[index];
    connection.link = Some(link);
    connection.incarnation = incarnation;
    let greeted = |lane: &Option<Lane>| lane.as_ref().is_some_and(|lane| lane.greeted);
    if let Some(lane) = &mut connection.lanes[lane] {
        lane.greeted = true;
    }
    Ok(connection.lanes.iter().all(greeted).then_some(link))
}
