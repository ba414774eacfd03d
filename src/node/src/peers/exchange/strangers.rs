//! Nodes that dial this one although it does not list them.
//!
//! They are always refused. But a node that was restored from an old copy of its disk may have forgotten every peer, and their dials are the
//! only sign of that. While [asked to](Exchange::note_strangers), it reads a stranger's hello before it refuses the connection. A hello
//! that names this node's data directory proves that its sender has the cluster's records, and the sender is reported.
//!
//! A node that the records mark as removed is told so by the reason of its refusal. Its peers mostly drop it before it can fetch that record, so
//! this is how it [learns](Exchange::is_expelled).
//!
//! Nothing else is sent to a stranger, so a certificate alone does not reveal the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_proto::close_code;
use generation_proto::peer::{Class, HEADER_LEN, PeerDecoder, PeerHello, control};
use generation_quic::{CloseReason, ConnectionKey, Driver, Event};

use super::Exchange;
use crate::peers::Routed;
use crate::types::peers::PeerNode;

/// Connections of strangers whose hello is awaited, and strangers that are reported and not yet taken.
const MAX_STRANGERS: usize = 8;

/// For how long refusals are normal: the nodes of a cluster learn of a new member at slightly different times.
const JOINING: Duration = Duration::from_secs(5);

/// Strangers whose refusals are held back from the log. Those of further ones are logged at once.
const MAX_EARLY: usize = 64;

/// The first refusal of a stranger.
#[derive(Debug)]
struct Early {
    at: Instant,
    remote: Option<SocketAddr>,
    is_logged: bool,
}

#[derive(Debug)]
struct Waiting {
    key: ConnectionKey,
    node: u64,
    decoder: PeerDecoder,
    deadline: Instant,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Strangers {
    is_enabled: bool,
    waiting: Vec<Waiting>,
    reported: Vec<PeerNode>,
    early: BTreeMap<u64, Early>,
    /// When each peer first refused this node.
    refused_at: BTreeMap<u64, Instant>,
    /// The nodes that have been removed from the cluster for good.
    gone: BTreeSet<u64>,
    /// When each peer last refused this node as one of those.
    expelled_at: BTreeMap<u64, Instant>,
}

impl Strangers {
    pub(super) const fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Notes that `node` has refused this one, and returns whether it has done so for longer than a join explains.
    pub(super) fn keeps_refusing(&mut self, node: u64, now: Instant) -> bool {
        *self.refused_at.entry(node).or_insert(now) + JOINING <= now
    }
}

/// The reason with which a stranger is refused.
pub(super) fn refusal(node: u64) -> String {
    format!(
        "node {node} is not a peer of this node: it has not joined the cluster yet, or was removed and must be \
         restarted with a new id and an empty data directory"
    )
}

/// The reason with which a removed node is refused. That node compares it, so the wording is part of the protocol.
fn expulsion(node: u64) -> String {
    format!("node {node} was removed from the cluster: stop it, or give it a new id and an empty data directory")
}

impl Exchange {
    /// Sets the nodes that have been removed from the cluster for good.
    pub(in crate::peers) fn set_gone(&mut self, nodes: BTreeSet<u64>) {
        self.strangers.gone = nodes;
    }

    /// Whether this node has the record of its removal, or more peers refuse it as removed than accept it. One alone may belong to another
    /// cluster of the same name.
    pub(in crate::peers) fn is_expelled(&self) -> bool {
        if self.strangers.gone.contains(&self.local.id.node) {
            return true;
        }
        let expelled_at = &self.strangers.expelled_at;
        if expelled_at.is_empty() {
            return false;
        }
        let peers = || self.nodes.iter().filter(|node| node.is_near() && !node.is_removed());
        let refusing = peers().filter(|node| expelled_at.contains_key(&node.id));
        let accepting = peers().filter(|node| node.is_alive() && !expelled_at.contains_key(&node.id));
        refusing.count() > accepting.count()
    }

    /// Notes if `peer` has closed a connection because this node was removed.
    pub(super) fn note_expulsion(&mut self, peer: u64, closed: &CloseReason) {
        let CloseReason::Application { code, reason } = closed else {
            return;
        };
        if *code == u64::from(close_code::UNAUTHORIZED) && *reason == expulsion(self.local.id.node) {
            let was_known = self.is_expelled();
            self.strangers.expelled_at.insert(peer, self.now);
            if !was_known && self.is_expelled() {
                tracing::warn!("{}", expulsion(self.local.id.node));
            }
        }
    }

    /// Sets whether the hellos of strangers are read.
    pub(in crate::peers) fn note_strangers(&mut self, is_enabled: bool) {
        self.strangers.is_enabled = is_enabled;
    }

    /// Takes the next stranger that knows this node's data directory.
    pub(in crate::peers) fn take_stranger(&mut self) -> Option<PeerNode> {
        self.strangers.reported.pop()
    }

    /// Refuses `node`, which is not listed.
    pub(super) fn refuse_unlisted(&mut self, driver: &mut Driver, key: ConnectionKey, node: u64) -> Routed {
        let (remote, at) = (driver.remote(key), self.now);
        if self.strangers.gone.contains(&node) {
            driver.close(at, key, close_code::UNAUTHORIZED, &expulsion(node));
        } else if !self.await_hello(driver, key, node) {
            driver.close(at, key, close_code::UNAUTHORIZED, &refusal(node));
        }
        let early = &mut self.strangers.early;
        if early.len() < MAX_EARLY {
            early.entry(node).or_insert(Early {
                at,
                remote,
                is_logged: false,
            });
        }
        match early.get(&node) {
            Some(first) if !first.is_logged => Routed::Early,
            _ => Routed::Refused(remote, refusal(node)),
        }
    }

    /// Forgets the refusals of nodes that have joined, and logs those of nodes that have not.
    pub(super) fn review_strangers(&mut self, now: Instant) {
        let is_alive = |peer| self.nodes.get(peer).is_some_and(super::nodes::Node::is_alive);
        let expelled_at = &mut self.strangers.expelled_at;
        expelled_at.retain(|peer, at| now < *at + JOINING || !is_alive(*peer));
        self.strangers.early.retain(|node, first| {
            let is_stranger = self.nodes.index_of(*node).is_none();
            if is_stranger && first.at + JOINING <= now && !std::mem::replace(&mut first.is_logged, true) {
                let address = first.remote.map(tracing::field::display);
                tracing::info!(target: "audit", address, reason = refusal(*node), "peer connection refused");
            }
            is_stranger
        });
    }

    /// Keeps the connection of `node` until its hello, if it is a stranger and hellos are read. Returns whether it did.
    fn await_hello(&mut self, driver: &mut Driver, key: ConnectionKey, node: u64) -> bool {
        let is_stranger = ![0, self.local.id.node].contains(&node) && self.nodes.index_of(node).is_none();
        if !self.strangers.is_enabled || !is_stranger || self.stopped {
            return false;
        }
        if self.strangers.waiting.len() == MAX_STRANGERS {
            self.refuse_stranger(driver, 0);
        }
        self.strangers.waiting.push(Waiting {
            key,
            node,
            decoder: PeerDecoder::new(PeerHello::MAX_LEN),
            deadline: self.now + self.config.limits.dial_timeout,
        });
        true
    }

    /// Handles an event if it is of a stranger's connection, and returns whether it was.
    pub(super) fn stranger_event(&mut self, driver: &mut Driver, key: ConnectionKey, event: &Event) -> bool {
        let Some(index) = self.strangers.waiting.iter().position(|waiting| waiting.key == key) else {
            return false;
        };
        let stream = match *event {
            Event::Opened(stream) | Event::Readable(stream) if stream.index() == 0 => stream,
            Event::Closed(_) => {
                self.strangers.waiting.remove(index);
                return true;
            }
            _ => return true,
        };
        let Waiting { node, decoder, .. } = &mut self.strangers.waiting[index];
        let read = driver.read(key, stream, HEADER_LEN + PeerHello::MAX_LEN, |chunk| {
            decoder.feed(chunk);
        });
        match decoder.next_message() {
            Ok(None) if read.is_ok() => return true,
            Ok(Some(message)) if message.class == Class::Control && message.kind == control::HELLO => {
                let node = *node;
                self.report_stranger(driver, key, node, &message.payload);
            }
            _ => {}
        }
        self.refuse_stranger(driver, index);
        true
    }

    /// Refuses the strangers that have sent no hello in time.
    pub(super) fn expire_strangers(&mut self, driver: &mut Driver) {
        while let Some(deadline) = self.strangers.waiting.first().map(|oldest| oldest.deadline) {
            if deadline > self.now && !self.stopped {
                return self.timers.tick_by(deadline);
            }
            self.refuse_stranger(driver, 0);
        }
    }

    fn report_stranger(&mut self, driver: &mut Driver, key: ConnectionKey, node: u64, payload: &[u8]) {
        let (Some(hello), Some(addr)) = (PeerHello::decode(payload), driver.remote(key)) else {
            return;
        };
        let is_valid = hello.node == node && hello.cluster == self.local.cluster && (1..=256).contains(&hello.cores);
        let reported = &mut self.strangers.reported;
        let has_room = reported.len() < MAX_STRANGERS && reported.iter().all(|other| other.id != node);
        if is_valid && has_room && PeerHello::addressee(payload) == Some(self.config.directory) {
            reported.push(PeerNode {
                id: node,
                addr,
                cores: hello.cores,
                directory: Some(hello.directory),
            });
        }
    }

    fn refuse_stranger(&mut self, driver: &mut Driver, index: usize) {
        let Waiting { key, node, .. } = self.strangers.waiting.remove(index);
        driver.close(self.now, key, close_code::UNAUTHORIZED, &refusal(node));
    }
}
