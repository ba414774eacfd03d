//! Nodes that dial this one although it does not list them.
//!
//! They are always refused. But a node that was restored from an old copy of its disk may have forgotten every peer, and their dials are the
//! only sign of that. While [asked to](Strangers::set_enabled), it reads a stranger's hello before it refuses the connection. A hello
//! that names this node's data directory proves that its sender has the cluster's records, and the sender is reported.
//!
//! In a cache that [admits new nodes](Strangers::set_open), the same hello makes its sender a [guest](super::guests). Any
//! other cache does that for the nodes that it has forgotten.
//!
//! Nothing else is sent to a stranger, so a certificate alone does not reveal the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_env::types::config::CoreConfig;
use generation_env::types::peers::PeerNode;
use generation_proto::close_code;
use generation_proto::peer::{Class, HEADER_LEN, PeerDecoder, PeerHello, control};
use generation_quic::{ConnectionKey, Driver, Event};

use super::expulsion::{self, JOINING};
use super::nodes::NodeTable;
use crate::Routed;

/// Connections of strangers whose hello is awaited, and strangers that are reported and not yet taken.
const MAX_STRANGERS: usize = 8;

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
#[derive(Debug)]
pub(crate) struct Strangers {
    own: u64,
    cluster: String,
    directory: u128,
    hello_timeout: Duration,
    is_enabled: bool,
    is_open: bool,
    /// The strangers that become guests even if the cache is not open.
    forgotten: BTreeSet<u64>,
    is_stopped: bool,
    /// The sender of the last hello, if it is to become a guest.
    applicant: Option<PeerNode>,
    waiting: Vec<Waiting>,
    reported: Vec<PeerNode>,
    early: BTreeMap<u64, Early>,
}

/// The reason with which a stranger is refused.
pub(super) fn refusal(node: u64) -> String {
    format!(
        "node {node} is not a peer of this node: it has not joined the cluster yet, or was removed and must be \
         restarted with a new id and an empty data directory"
    )
}

impl Strangers {
    pub(super) fn new(config: &CoreConfig) -> Self {
        Self {
            own: config.node,
            cluster: config.cluster.clone(),
            directory: config.peers.directory,
            hello_timeout: config.peers.limits.dial_timeout,
            is_enabled: false,
            is_open: false,
            forgotten: BTreeSet::new(),
            is_stopped: false,
            applicant: None,
            waiting: Vec::new(),
            reported: Vec::new(),
            early: BTreeMap::new(),
        }
    }

    pub(super) const fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Awaits no more hellos. Those that are awaited expire at once.
    pub(super) const fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Sets whether the hellos of strangers are read.
    pub(crate) const fn set_enabled(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
    }

    /// Sets whether strangers become guests.
    pub(crate) const fn set_open(&mut self, is_open: bool) {
        self.is_open = is_open;
    }

    /// Sets the nodes that the cache has forgotten.
    pub(crate) fn set_forgotten(&mut self, nodes: BTreeSet<u64>) {
        self.forgotten = nodes;
    }

    fn may_be_guest(&self, node: u64) -> bool {
        self.is_open || self.forgotten.contains(&node)
    }

    /// Takes the stranger that the last event has qualified as a guest.
    pub(super) const fn take_applicant(&mut self) -> Option<PeerNode> {
        self.applicant.take()
    }

    /// Takes the next stranger that knows this node's data directory.
    pub(crate) fn take_reported(&mut self) -> Option<PeerNode> {
        self.reported.pop()
    }

    /// Refuses `node`, which is not listed. `is_gone`: it was removed from the cluster.
    pub(super) fn refuse(
        &mut self,
        at: Instant,
        driver: &mut Driver,
        key: ConnectionKey,
        node: u64,
        is_gone: bool,
    ) -> Routed {
        let remote = driver.remote(key);
        if is_gone {
            driver.close(at, key, close_code::UNAUTHORIZED, &expulsion::reason(node));
        } else if !self.await_hello(at, driver, key, node) {
            driver.close(at, key, close_code::UNAUTHORIZED, &refusal(node));
        }
        let early = &mut self.early;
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
    pub(super) fn review(&mut self, now: Instant, nodes: &NodeTable) {
        self.early.retain(|node, first| {
            let is_stranger = nodes.index_of(*node).is_none();
            if is_stranger && first.at + JOINING <= now && !std::mem::replace(&mut first.is_logged, true) {
                let address = first.remote.map(tracing::field::display);
                tracing::info!(target: "audit", address, reason = refusal(*node), "peer connection refused");
            }
            is_stranger
        });
    }

    /// Keeps the connection of `node` until its hello, if it is a stranger and hellos are read. Returns whether it did.
    fn await_hello(&mut self, now: Instant, driver: &mut Driver, key: ConnectionKey, node: u64) -> bool {
        if !(self.is_enabled || self.may_be_guest(node)) || [0, self.own].contains(&node) || self.is_stopped {
            return false;
        }
        if self.waiting.len() == MAX_STRANGERS {
            self.refuse_waiting(now, driver, 0);
        }
        self.waiting.push(Waiting {
            key,
            node,
            decoder: PeerDecoder::new(PeerHello::MAX_LEN),
            deadline: now + self.hello_timeout,
        });
        true
    }

    /// Handles an event if it is of a stranger's connection, and returns whether it was.
    pub(super) fn event(&mut self, now: Instant, driver: &mut Driver, key: ConnectionKey, event: &Event) -> bool {
        let Some(index) = self.waiting.iter().position(|waiting| waiting.key == key) else {
            return false;
        };
        let stream = match *event {
            Event::Opened(stream) | Event::Readable(stream) if stream.index() == 0 => stream,
            Event::Closed(_) => {
                self.waiting.remove(index);
                return true;
            }
            _ => return true,
        };
        let Waiting { node, decoder, .. } = &mut self.waiting[index];
        let read = driver.read(key, stream, HEADER_LEN + PeerHello::MAX_LEN, |chunk| {
            decoder.feed(chunk);
        });
        match decoder.next_message() {
            Ok(None) if read.is_ok() => return true,
            Ok(Some(message)) if message.class == Class::Control && message.kind == control::HELLO => {
                let node = *node;
                self.report(driver, key, node, &message.payload);
            }
            _ => {}
        }
        self.refuse_waiting(now, driver, index);
        true
    }

    /// Refuses the strangers that have sent no hello in time. Returns the next deadline.
    pub(super) fn expire(&mut self, now: Instant, driver: &mut Driver) -> Option<Instant> {
        loop {
            let deadline = self.waiting.first()?.deadline;
            if deadline > now && !self.is_stopped {
                return Some(deadline);
            }
            self.refuse_waiting(now, driver, 0);
        }
    }

    fn report(&mut self, driver: &mut Driver, key: ConnectionKey, node: u64, payload: &[u8]) {
        let (Some(hello), Some(addr)) = (PeerHello::decode(payload), driver.remote(key)) else {
            return;
        };
        let is_valid = hello.node == node && hello.cluster == self.cluster && (1..=256).contains(&hello.cores);
        if !is_valid || PeerHello::addressee(payload) != Some(self.directory) {
            return;
        }
        let stranger = PeerNode {
            id: node,
            addr,
            cores: hello.cores,
            directory: Some(hello.directory),
        };
        self.applicant = self.may_be_guest(node).then(|| stranger.clone());
        let has_room = self.reported.len() < MAX_STRANGERS && self.reported.iter().all(|other| other.id != node);
        if self.is_enabled && has_room {
            self.reported.push(stranger);
        }
    }

    fn refuse_waiting(&mut self, now: Instant, driver: &mut Driver, index: usize) {
        let Waiting { key, node, .. } = self.waiting.remove(index);
        driver.close(now, key, close_code::UNAUTHORIZED, &refusal(node));
    }
}
