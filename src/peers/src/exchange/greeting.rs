//! Admits a connection to the pool: checks who is at its other end, opens its lanes, and exchanges hellos.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use generation_access::Policy;
use generation_env::types::config::CoreConfig;
use generation_proto::close_code;
use generation_proto::peer::{PEER_VERSION, PeerHello};
use generation_quic::{ConnectionKey, Driver, StreamId};

use super::certificates::Certificates;
use super::expulsion::Expulsion;
use super::pool::Pool;
use super::strangers::{self, Strangers};
use crate::Routed;
use crate::lane::{LANES, Lane, PROMPT};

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
        pool: &mut Pool,
        (now, now_ms): (Instant, u64),
        driver: &mut Driver,
        policy: &Arc<Policy>,
    ) {
        if !self.certificates.update(now_ms, policy) {
            return;
        }
        pool.now = now;
        let open = pool.connections.iter().filter(|(_, connection)| connection.open);
        let keys: Vec<ConnectionKey> = open.map(|(_, connection)| connection.key).collect();
        for key in keys {
            if let Err(reason) = self.certificates.node_id(driver, key) {
                pool.violation(driver, key, close_code::UNAUTHORIZED, &reason);
            }
        }
    }

    /// Accepts or refuses an incoming connection that has negotiated the peer protocol.
    pub(super) fn accept(&mut self, pool: &mut Pool, driver: &mut Driver, key: ConnectionKey) -> Routed {
        let named = self.certificates.node_id(driver, key);
        if let Ok(id) = named
            && pool.nodes.index_of(id).is_none()
        {
            return self
                .strangers
                .refuse(pool.now, driver, key, id, self.expulsion.is_gone(id));
        }
        let known = named.and_then(|id| pool.nodes.index_of(id).ok_or_else(|| strangers::refusal(id)));
        let verdict = known.and_then(|node| {
            let ungreeted = pool
                .connections
                .iter()
                .filter(|(_, other)| other.node == node && !other.dialled && !other.greeted)
                .count();
            if ungreeted < MAX_UNGREETED + usize::from(pool.nodes[node].cores) {
                Ok(node)
            } else {
                Err("too many connections without a hello".to_owned())
            }
        });
        match verdict {
            Ok(node) if !pool.stopped => {
                pool.insert(driver, key, node, None);
                Routed::Peer
            }
            Ok(_) => {
                driver.close(pool.now, key, close_code::SHUTTING_DOWN, "the node is stopping");
                Routed::Peer
            }
            Err(reason) => {
                let remote = driver.remote(key);
                driver.close(pool.now, key, close_code::UNAUTHORIZED, &reason);
                Routed::Refused(remote, reason)
            }
        }
    }

    /// The handshake of a connection this side dialled is complete.
    pub(super) fn opened(&mut self, pool: &mut Pool, driver: &mut Driver, index: usize) {
        let (key, node) = (pool.connections[index].key, pool.connections[index].node);
        let wanted = pool.nodes[node].id;
        let found = match self.certificates.node_id(driver, key) {
            Ok(id) if id == wanted => Ok(()),
            Ok(id) => Err(format!("dialled node {wanted}, but node {id} answered")),
            Err(reason) => Err(reason),
        };
        if let Err(reason) = found {
            tracing::warn!(node = wanted, addr = ?driver.remote(key), reason, "dialled node has an unexpected id");
            return pool.violation(driver, key, close_code::WRONG_NODE, &reason);
        }
        for lane in 0..LANES {
            let Some(stream) = driver.open(key) else {
                return pool.violation(driver, key, close_code::PROTOCOL, "the node allows no lanes");
            };
            // Short messages leave before long ones.
            driver.set_priority(key, stream, i32::from(lane == PROMPT));
            open_lane(pool, index, lane, stream);
        }
        pool.connections[index].open = true;
        if let Some(link) = pool.connections[index].link {
            pool.send_pending(link);
        }
    }
}

/// The other side has opened a stream.
pub(super) fn lane_opened(pool: &mut Pool, driver: &mut Driver, index: usize, stream: StreamId) {
    let connection = &pool.connections[index];
    let key = connection.key;
    let lane = stream.index() as usize;
    if connection.dialled || lane >= LANES {
        return pool.violation(
            driver,
            key,
            close_code::PROTOCOL,
            "unexpected stream that is not a lane",
        );
    }
    if lane == PROMPT {
        driver.set_priority(key, stream, 1);
    }
    open_lane(pool, index, lane, stream);
    pool.connections.mark_readable(index, lane);
}

fn open_lane(pool: &mut Pool, index: usize, lane: usize, stream: StreamId) {
    let mut opened = Lane::new(stream, pool.config.limits.message_bytes);
    let connection = &pool.connections[index];
    let addressee = pool.nodes[connection.node].expected.filter(|_| connection.dialled);
    let mut hello = BytesMut::new();
    PeerHello {
        version: PEER_VERSION,
        core: pool.local.id.core,
        cores: pool.local.cores,
        node: pool.local.id.node,
        directory: pool.config.directory,
        incarnation: pool.config.incarnation,
        cluster: &pool.local.cluster,
    }
    .encode_with_history(addressee, pool.history.own(), &mut hello);
    opened.output.append(&hello.freeze());
    pool.connections[index].lanes[lane] = Some(opened);
    if lane == PROMPT {
        // Shows that this side reassembles fragments.
        pool.send_receipt(index, 0);
    }
    pool.connections.mark_dirty(index);
}

/// The address of a live node's process, if a second process claims its id from another address. A restart at the same address is
/// accepted at once, and one elsewhere when the first process is declared down. Only monitored nodes are checked.
fn answers_elsewhere(pool: &Pool, index: usize, incarnation: u64, remote: Option<SocketAddr>) -> Option<SocketAddr> {
    let node = &pool.nodes[index];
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
    pool: &mut Pool,
    driver: &mut Driver,
    index: usize,
    lane: usize,
    payload: &[u8],
) -> Result<Option<usize>, (u32, String)> {
    let wrong = |reason: String| (close_code::WRONG_NODE, reason);
    let Some(hello) = PeerHello::decode(payload) else {
        return Err((close_code::PROTOCOL, "malformed hello".to_owned()));
    };
    pool.history
        .check(pool.now, PeerHello::history(payload))
        .map_err(wrong)?;
    let connection = &pool.connections[index];
    let node = &pool.nodes[connection.node];
    if hello.version != PEER_VERSION {
        let reason = format!(
            "this node supports peer protocol version {PEER_VERSION}, not {}",
            hello.version
        );
        return Err((close_code::VERSION, reason));
    }
    if hello.cluster != pool.local.cluster {
        return Err(wrong(format!(
            "cluster `{}`, not `{}`",
            hello.cluster, pool.local.cluster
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
    if let Some(other) = answers_elsewhere(pool, node, incarnation, remote).filter(|_| is_first) {
        return Err(wrong(format!(
            "node {} is already running at {other}, and two processes cannot share a node id: stop one of \
                 them, and give any copy its own id and an empty data directory; the other is accepted within \
                 two seconds of the stop",
            pool.nodes[node].id
        )));
    }
    pool.nodes[node].directory = Some(hello.directory);
    let connection = &mut pool.connections[index];
    connection.link = Some(link);
    connection.incarnation = incarnation;
    let greeted = |lane: &Option<Lane>| lane.as_ref().is_some_and(|lane| lane.greeted);
    if let Some(lane) = &mut connection.lanes[lane] {
        lane.greeted = true;
    }
    Ok(connection.lanes.iter().all(greeted).then_some(link))
}
