//! The DNS names of the nodes, and nodes that have changed their address.
//!
//! A node that advertises a name stores it in a record of its own. Every node passes the names in its copy of the records to its
//! [`AddressBook`], so it finds its peers after a restart even if all their addresses have changed and the controller has no leader.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut as _, Bytes, BytesMut};
use generation_env::types::host::AddressBook;
use generation_peers::Peers;
use generation_placement::cluster::records::NodeState;
use generation_placement::cluster::{Cluster, Observed, Step, name_key};
use generation_proto::Status;
use generation_proto::cluster::NodeInfo;

use super::refusal::refused;
use super::retry::Retry;

/// Longest name: 253 bytes, a final dot, a colon and a port.
const MAX_NAME_BYTES: usize = 260;

/// See the module.
pub(super) struct Names {
    book: Option<Arc<dyn AddressBook>>,
    /// Version of the records whose names the address book has.
    version: Cell<u64>,
    /// Attempts to store this node's name.
    storing: Retry,
}

impl Names {
    pub(super) fn new(book: Option<Arc<dyn AddressBook>>) -> Self {
        Self {
            book,
            version: Cell::new(0),
            storing: Retry::default(),
        }
    }

    /// Gives the address book the recorded names. If the record of node `own` is to be corrected now, it returns the request's body, and
    /// the caller reports the end of the request to [`Names::end_request`].
    pub(super) fn sync(&self, cluster: &Cluster, own: u64, now: Instant) -> Option<Bytes> {
        let book = self.book.as_ref()?;
        if self.version.replace(cluster.version()) != cluster.version() {
            let others = cluster
                .nodes()
                .filter(|node| node.id != own && node.state != NodeState::Gone);
            let recorded = others.filter_map(|node| Some((node.id, cluster.name_of(node.id)?.to_owned())));
            book.set_names(recorded.collect());
        }
        let is_current = cluster.name_of(own) == book.own_name();
        if cluster.config().is_none() || is_current || !self.storing.begin(now) {
            return None;
        }
        let mut body = BytesMut::new();
        body.put_u64_le(own);
        body.extend_from_slice(book.own_name().unwrap_or_default().as_bytes());
        Some(body.freeze())
    }

    /// The DNS name and port that this node advertises, if any.
    pub(super) fn own(&self) -> Option<&str> {
        self.book.as_ref()?.own_name()
    }

    pub(super) fn end_request(&self) {
        self.storing.end();
    }
}

/// The change that [`Question::Name`](super::Question::Name) asks for. The body is a u64 node and its name, which is empty if it has none.
pub(super) fn write_name(cluster: &Cluster, body: &[u8]) -> Result<(Vec<Step>, Bytes), (Status, String)> {
    let parsed = body
        .split_first_chunk()
        .and_then(|(node, name)| Some((u64::from_le_bytes(*node), std::str::from_utf8(name).ok()?)));
    let is_valid = |(node, name): &(u64, &str)| {
        let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic());
        cluster.node(*node).is_some() && name.len() <= MAX_NAME_BYTES && is_printable
    };
    let (node, name) = parsed
        .filter(is_valid)
        .ok_or_else(|| refused("invalid DNS name, or unknown node"))?;
    let step = (cluster.name_of(node).unwrap_or_default() != name).then(|| Step {
        key: name_key(node),
        expected_version: cluster.name_version(node),
        value: name.as_bytes().to_vec(),
        text: format!("node {node} advertises the name `{name}`"),
    });
    Ok((Vec::from_iter(step), Bytes::new()))
}

/// `seen` for judging the return of a member at a new address. A node that is recorded at that address but answers from another one
/// does not count as its owner: otherwise nodes that have swapped addresses would wait for each other forever.
pub(super) fn without_former_owner(
    cluster: &Cluster,
    mut seen: Observed,
    info: &NodeInfo,
    own: &NodeInfo,
    peers: &Peers,
) -> Observed {
    if cluster.node(info.node).is_none() {
        return seen;
    }
    let recorded = cluster
        .nodes()
        .filter(|node| node.id != info.node && node.addr == info.addr);
    for other in recorded {
        let actual = if other.id == own.node {
            Some(own.addr)
        } else {
            peers.answers_at(other.id)
        };
        if actual.is_some_and(|actual| actual != other.addr)
            && let Some(seen) = seen.nodes.get_mut(&other.id)
        {
            seen.alive = false;
        }
    }
    seen
}
