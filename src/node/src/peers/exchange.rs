//! One core's side of all its connections to other nodes: who is on them, what is read off them and what is written to them.
//!
//! Nothing here calls the replica layer: what has arrived is left in [`Exchange::deliveries`], and calls that have ended leave
//! their wakers in [`Calls::wakers`].

mod certificates;
mod connecting;
mod locating;
mod measuring;
mod reading;
mod renewal;
mod strangers;
mod writing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_proto::close_code;
use generation_proto::peer::{ALPN_PEER, Class, Message, Ping, Refusal, control};
use generation_proto::reply::Stat;
use generation_quic::{ConnectionKey, Driver, Event, Path, StreamId};
use slab::Slab;

use self::measuring::Distance;
use self::strangers::Strangers;
use super::bulk::{Backlog, Reassembly};
use super::calls::{Calls, Placed};
use super::detector::{Detector, Finding};
use super::lane::{BULK, LANES, Lane, PROMPT};
use super::link::{Link, Pending};
use super::{Liveness, PeerError, PeerId, PeerStats, Routed};
use crate::env::CoreId;
use crate::types::config::{CoreConfig, Timing};
use crate::types::identity::Authorize;
use crate::types::mesh::PeerLiveness;
use crate::types::peers::{PeerNode, PeersConfig};

/// Connections of one node that have not said which core they are of, beyond one for each of its cores.
const STRANGERS: usize = 16;

/// How often every node that lives is asked for the time.
const CLOCK_INTERVAL: Duration = Duration::from_secs(2);

/// How long an answer to that is worth something.
const CLOCK_STALE: Duration = Duration::from_secs(15);

/// What a request must be answered to.
#[derive(Debug)]
pub(super) struct Asked {
    key: ConnectionKey,
    pub(super) shard: u16,
    pub(super) kind: u8,
    id: u64,
    /// Bytes of its payload, which count until it is answered.
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct RequestHead {
    pub(super) from: PeerId,
    pub(super) asked: Asked,
}

/// What the replica layer is to be told.
#[derive(Debug)]
pub(super) enum Delivery {
    Request(RequestHead, Bytes),
    Message(PeerId, u16, u8, Bytes),
    Liveness(u64, Liveness),
}

#[allow(clippy::struct_excessive_bools, reason = "independent facts about one node")]
#[derive(Debug)]
struct Node {
    id: u64,
    addr: SocketAddr,
    /// Where a dial last succeeded, since `addr` last changed.
    reached: Option<SocketAddr>,
    cores: CoreId,
    /// The link to its core 0; the others follow.
    first_link: usize,
    /// Whether this node finds out by itself if it lives, and keeps a connection for that.
    near: bool,
    alive: bool,
    /// It is not alive because its port was found closed.
    has_exited: bool,
    /// It belongs to the cluster no more, or has other cores by now and stands in the list again.
    gone: bool,
    /// 0: not known.
    incarnation: u64,
    /// Where the process of that incarnation was last greeted, as core 0 says; on other cores only while core 0 would miss it.
    answers_at: Option<SocketAddr>,
    directory: Option<u128>,
    /// The directory it must have.
    expected: Option<u128>,
    /// How far its clock was ahead, in milliseconds, and when.
    clock_offset: Option<(i64, Instant)>,
    distance: Distance,
    stats: PeerStats,
}

#[allow(
    clippy::struct_excessive_bools,
    reason = "two steps of coming up, who dialled, and two lists, all independent"
)]
#[derive(Debug)]
struct Connection {
    key: ConnectionKey,
    /// The node on the other side: the one dialled, or the one the certificate names.
    node: usize,
    /// Known from the beginning if this side dialled, else from the hello.
    link: Option<usize>,
    dialled: bool,
    /// TLS is done and the other side is who it must be: it can be written to if this side dialled.
    open: bool,
    /// Every lane was greeted.
    greeted: bool,
    incarnation: u64,
    began: Instant,
    /// As it was last measured.
    path: Path,
    /// Frames of stream data that were counted as signs of life.
    stream_frames: u64,
    lanes: [Option<Lane>; LANES],
    backlog: Backlog,
    reassembly: Reassembly,
    /// In the list of connections to be written.
    dirty: bool,
    /// Too much is left unread by the other side.
    flooded: bool,
    /// Requests of the other side without an answer, and their bytes.
    incoming: usize,
    incoming_bytes: usize,
    last_used: Instant,
}

impl Connection {
    /// Bytes for a lane that the transport has not taken.
    fn waiting(&self, lane: usize) -> usize {
        let output = self.lanes[lane].as_ref().map_or(0, |lane| lane.output.waiting());
        output + if lane == BULK { self.backlog.bytes() } else { 0 }
    }
}

/// See the module's documentation.
pub(super) struct Exchange {
    own: PeerId,
    config: PeersConfig,
    authorize: Authorize,
    certificates: certificates::Certificates,
    renewal: renewal::Renewal,
    cluster: String,
    /// Of the node's replicas, if it has any.
    timing: Option<Timing>,
    /// This node's cores.
    cores: CoreId,
    strangers: Strangers,
    nodes: Vec<Node>,
    /// Places in `nodes` by id, of those that belong to the cluster.
    places: BTreeMap<u64, usize>,
    /// The nodes that are near; `None`: all are.
    near: Option<BTreeSet<u64>>,
    /// Counts the times that a node came, went, or was found alive or dead.
    pub(super) news: u64,
    /// What others say of nodes that are not near.
    rumours: Vec<(usize, bool)>,
    /// Silent nodes whose ports are to be probed, and those whose ports were found closed.
    pub(super) probes: Vec<(u64, SocketAddr)>,
    pub(super) closed_ports: Vec<u64>,
    links: Vec<Link>,
    connections: Slab<Connection>,
    /// Places in `connections` by the driver's slots.
    slots: Vec<u32>,
    pub(super) calls: Calls,
    pub(super) deliveries: Vec<Delivery>,
    readable: VecDeque<(ConnectionKey, usize)>,
    dirty: Vec<ConnectionKey>,
    wanted: Vec<usize>,
    /// Nodes whose connections are to be closed.
    leaving: Vec<usize>,
    /// Connections with something that waits for company, and until when.
    along: Vec<ConnectionKey>,
    along_until: Option<Instant>,
    /// On core 0.
    detector: Option<Detector>,
    /// What the other cores are to be told.
    told: Vec<PeerLiveness>,
    start: Instant,
    now: Instant,
    /// When the other nodes are asked for the time again.
    next_clock: Instant,
    /// When the connections' paths are read again, at the latest.
    next_measurement: Instant,
    random: u64,
    /// When connections, links and the detector are to be looked at.
    timer: Option<Instant>,
    /// The reactor will take a turn before it rests.
    awake: bool,
    stopped: bool,
    messages: Vec<Message>,
}

impl Exchange {
    pub(super) fn new(config: &CoreConfig, core: CoreId, cores: CoreId, random: u64, now: Instant) -> Self {
        let own = PeerId {
            node: config.node,
            core,
        };
        let peers = config.peers.clone();
        let limits = &peers.limits;
        let detector = (core == 0).then(|| Detector::new(now, limits.ping_interval, limits.suspect_after));
        let mut exchange = Self {
            own,
            authorize: config.authorize.clone(),
            certificates: certificates::Certificates::new(config.access.certificates.clone()),
            renewal: renewal::Renewal::default(),
            cluster: config.cluster.clone(),
            timing: config.replication.as_ref().map(|replication| replication.timing),
            cores,
            strangers: Strangers::default(),
            nodes: Vec::new(),
            places: BTreeMap::new(),
            near: None,
            news: 0,
            rumours: Vec::new(),
            probes: Vec::new(),
            closed_ports: Vec::new(),
            links: Vec::new(),
            connections: Slab::new(),
            slots: Vec::new(),
            calls: Calls::default(),
            deliveries: Vec::new(),
            readable: VecDeque::new(),
            dirty: Vec::new(),
            wanted: Vec::new(),
            leaving: Vec::new(),
            along: Vec::new(),
            along_until: None,
            detector,
            told: Vec::new(),
            start: now,
            now,
            next_clock: now,
            next_measurement: now,
            random,
            timer: None,
            awake: true,
            stopped: false,
            messages: Vec::new(),
            config: peers,
        };
        let nodes = std::mem::take(&mut exchange.config.nodes);
        exchange.set_nodes(&nodes, now);
        exchange
    }

    /// Has these be the other nodes from now on. Connections to those that were and are not listed are closed with the next flush.
    pub(super) fn set_nodes(&mut self, nodes: &[PeerNode], now: Instant) {
        self.now = now;
        let mut listed = BTreeMap::new();
        for node in nodes {
            assert!(
                node.id != 0 && node.id != self.own.node,
                "node {} among the others",
                node.id
            );
            assert!(
                (1..=256).contains(&node.cores),
                "node {} of {} cores",
                node.id,
                node.cores
            );
            assert!(listed.insert(node.id, node).is_none(), "node {} twice", node.id);
        }
        for place in 0..self.nodes.len() {
            let node = &self.nodes[place];
            match listed.get(&node.id).filter(|other| other.cores == node.cores) {
                _ if node.gone => {}
                Some(other) => {
                    let node = &mut self.nodes[place];
                    if node.addr != other.addr {
                        node.reached = None;
                    }
                    (node.addr, node.expected) = (other.addr, other.directory);
                    let is_another = node.directory.zip(node.expected).is_some_and(|(is, must)| is != must);
                    if is_another {
                        self.leaving.push(place);
                    }
                }
                None => self.dismiss(place),
            }
        }
        for node in nodes {
            if self.node(node.id).is_none() {
                self.add(node);
            }
        }
        if self.detector.is_some() && !self.nodes.is_empty() {
            self.wake_by(now);
        }
    }

    /// Has these be the nodes that this one keeps an eye on itself; `None`: all. What is known of the others is what is said of them.
    pub(super) fn set_near(&mut self, near: Option<BTreeSet<u64>>, now: Instant) {
        if self.near == near {
            return;
        }
        self.now = now;
        self.near = near;
        for place in 0..self.nodes.len() {
            let near = self.is_near(self.nodes[place].id);
            let node = &mut self.nodes[place];
            if node.gone || std::mem::replace(&mut node.near, near) == near {
                continue;
            }
            let (alive, link) = (node.alive, node.first_link);
            if let Some(detector) = &mut self.detector {
                detector.set_near(place, near, alive);
            }
            self.keep(link);
            if self.detector.is_some() {
                self.tell(place);
            }
        }
    }

    fn is_near(&self, node: u64) -> bool {
        self.near.as_ref().is_none_or(|near| near.contains(&node))
    }

    /// Others say whether a node lives. Of one that is near nobody has to be told.
    pub(super) fn hear_say(&mut self, node: u64, alive: bool) {
        if let Some(place) = self.place_of(node).filter(|place| !self.nodes[*place].near) {
            self.rumours.push((place, alive));
        }
    }

    fn add(&mut self, node: &PeerNode) {
        let (place, first_link) = (self.nodes.len(), self.links.len());
        let near = self.is_near(node.id);
        self.places.insert(node.id, place);
        self.news += 1;
        let link = |core| Link::new(PeerId { node: node.id, core }, place, self.now);
        self.links.extend((0..node.cores).map(link));
        if let Some(detector) = &mut self.detector {
            detector.watch(self.own.node < node.id);
            if !near {
                detector.set_near(place, near, false);
            }
        }
        self.nodes.push(Node {
            id: node.id,
            addr: node.addr,
            reached: None,
            cores: node.cores,
            first_link,
            near,
            alive: false,
            has_exited: false,
            gone: false,
            incarnation: 0,
            answers_at: None,
            directory: None,
            expected: node.directory,
            clock_offset: None,
            distance: Distance::default(),
            stats: PeerStats::default(),
        });
        for link in first_link..self.links.len() {
            self.keep(link);
        }
    }

    fn dismiss(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        node.gone = true;
        self.news += 1;
        self.places.remove(&node.id);
        if std::mem::take(&mut node.alive) {
            self.deliveries.push(Delivery::Liveness(node.id, Liveness::Down));
        }
        if let Some(detector) = &mut self.detector {
            detector.dismiss(place);
        }
        for link in self.links_of(place) {
            self.let_go(link);
        }
        self.leaving.push(place);
    }

    /// The links to a node's cores.
    fn links_of(&self, place: usize) -> Range<usize> {
        let node = &self.nodes[place];
        node.first_link..node.first_link + usize::from(node.cores)
    }

    pub(super) fn call(
        &mut self,
        to: PeerId,
        shard: u16,
        kind: u8,
        payload: Bytes,
        deadline: Instant,
        now: Instant,
    ) -> Result<u64, PeerError> {
        let link = self.link_of(to)?;
        let stats = &mut self.nodes[self.links[link].node].stats;
        stats.calls += 1;
        if self.links[link].calls >= self.config.limits.calls {
            stats.busy += 1;
            return Err(PeerError::Busy);
        }
        let id = self.calls.insert(link, deadline);
        self.links[link].calls += 1;
        let message = Pending {
            class: Class::Request,
            kind,
            shard,
            id,
            payload,
            along: false,
        };
        if let Err(error) = self.submit(link, message, now) {
            self.forget(id);
            return Err(error);
        }
        Ok(id)
    }

    pub(super) fn send(
        &mut self,
        to: PeerId,
        shard: u16,
        kind: u8,
        payload: Bytes,
        along: bool,
        now: Instant,
    ) -> Result<(), PeerError> {
        let link = self.link_of(to)?;
        let message = Pending {
            class: Class::OneWay,
            kind,
            shard,
            id: 0,
            payload,
            along,
        };
        self.submit(link, message, now)
    }

    /// A call is waited for no more.
    pub(super) fn forget(&mut self, id: u64) {
        if let Some(link) = self.calls.forget(id) {
            self.links[link].calls -= 1;
        }
    }

    pub(super) fn answer(&mut self, asked: &Asked, outcome: Result<Bytes, Refusal>) {
        let limit = self.config.limits.message_bytes;
        let Some(connection) = self.connection(asked.key) else {
            return;
        };
        connection.incoming -= 1;
        connection.incoming_bytes -= asked.bytes;
        let outcome = match outcome {
            Ok(payload) if payload.len() > limit => {
                tracing::error!(len = payload.len(), limit, "a reply to a peer is too long to be sent");
                Err(Refusal::Unanswered)
            }
            outcome => outcome,
        };
        let (class, payload) = match outcome {
            Ok(payload) => (Class::Reply, payload),
            Err(refusal) => (Class::Refusal, Bytes::copy_from_slice(&[refusal.code()])),
        };
        self.enqueue(asked.key, class, asked.kind, asked.shard, asked.id, payload);
    }

    pub(super) fn is_alive(&self, node: u64) -> bool {
        self.node(node).is_some_and(|node| node.alive)
    }

    pub(super) fn has_exited(&self, node: u64) -> bool {
        self.node(node).is_some_and(|node| node.has_exited)
    }

    pub(super) fn clock_offset_ms(&self, node: u64) -> Option<i64> {
        self.node(node)?.clock_offset.map(|(offset_ms, _)| offset_ms)
    }

    /// The nodes that live and were asked for the time lately, with how far their clocks are ahead of this one's.
    pub(super) fn clock_offsets(&self, now: Instant) -> Vec<(u64, i64)> {
        let fresh = self.nodes.iter().filter(|node| node.alive).filter_map(|node| {
            let (offset_ms, at) = node.clock_offset?;
            (now.saturating_duration_since(at) < CLOCK_STALE).then_some((node.id, offset_ms))
        });
        fresh.collect()
    }

    pub(super) fn directory(&self, node: u64) -> Option<u128> {
        self.node(node)?.directory
    }

    pub(super) fn stats(&self, node: u64) -> Option<PeerStats> {
        let place = self.place_of(node)?;
        let mut stats = self.nodes[place].stats;
        for link in &self.links[self.links_of(place)] {
            stats.calls_in_flight += link.calls as u64;
            stats.queued_bytes += link.pending_bytes.iter().sum::<usize>() as u64;
        }
        for (_, connection) in self.connections.iter().filter(|(_, other)| other.node == place) {
            stats.connections += u64::from(connection.greeted);
            stats.connecting += u64::from(!connection.greeted);
            stats.queued_bytes += (connection.waiting(PROMPT) + connection.waiting(BULK)) as u64;
        }
        stats.rtt_us = self.rtt(place).as_micros() as u64;
        stats.rtt_limit_us = self
            .timing
            .map_or(0, |timing| timing.max_round_trip().as_micros() as u64);
        Some(stats)
    }

    pub(super) fn encode_stats(&self, core: CoreId, out: &mut BytesMut) {
        for node in self.nodes.iter().filter(|node| !node.gone) {
            let stats = self.stats(node.id).expect("invariant: the node is listed");
            for (name, value) in PeerStats::NAMES.iter().zip(stats.values()) {
                Stat {
                    name: &format!("core.{core}.peer.{}.{name}", node.id),
                    value,
                }
                .encode(out);
            }
        }
    }

    /// Whether the reactor must be woken for what was queued.
    pub(super) fn needs_wake(&mut self) -> bool {
        let work =
            !self.dirty.is_empty() || !self.wanted.is_empty() || !self.leaving.is_empty() || !self.rumours.is_empty();
        work && !std::mem::replace(&mut self.awake, true)
    }

    pub(super) fn event(&mut self, now: Instant, driver: &mut Driver, key: ConnectionKey, event: &Event) -> Routed {
        self.now = now;
        let Some(place) = self.place(key) else {
            return match event {
                Event::Connected if driver.alpn(key).as_deref() == Some(ALPN_PEER) => self.accept(driver, key),
                _ if self.stranger_event(driver, key, event) => Routed::Peer,
                _ => Routed::Other,
            };
        };
        match *event {
            Event::Connected => self.opened(driver, place),
            Event::Opened(id) => self.lane_opened(driver, place, id),
            Event::Readable(id) => {
                if let Some(lane) = self.lane(place, id) {
                    self.queue_read(place, lane);
                }
            }
            Event::Writable(_) => self.mark_dirty(place),
            Event::Stopped(..) | Event::Finished(_) => {
                self.violation(driver, key, close_code::PROTOCOL, "a lane was closed");
            }
            Event::Closed(ref reason) => self.closed(driver, key, reason),
            Event::Available => {}
        }
        Routed::Peer
    }

    /// Core 0 of this node has found something out.
    pub(super) fn told(&mut self, now: Instant, driver: &mut Driver, liveness: PeerLiveness) {
        self.now = now;
        let Some(place) = self.place_of(liveness.node) else {
            return;
        };
        self.nodes[place].answers_at = liveness.answers_at;
        self.nodes[place].has_exited = liveness.has_exited;
        self.incarnation(driver, place, liveness.incarnation);
        self.set_alive(driver, place, liveness.alive);
    }

    /// Reads the lanes that have something. `true`: there is more.
    pub(super) fn receive(&mut self, now: Instant, now_ms: u64, driver: &mut Driver) -> bool {
        self.now = now;
        self.awake = true;
        for _ in 0..self.readable.len() {
            let Some((key, lane)) = self.readable.pop_front() else {
                break;
            };
            if let Some(place) = self.place(key) {
                self.read(now_ms, driver, place, lane);
            }
        }
        !self.readable.is_empty()
    }

    /// Does what is due, and hands everything queued to the transport. `true`: there is more to do at once.
    pub(super) fn flush(
        &mut self,
        now: Instant,
        now_ms: u64,
        driver: &mut Driver,
        tell: impl FnMut(PeerLiveness),
    ) -> bool {
        self.now = now;
        self.expire();
        for place in std::mem::take(&mut self.leaving) {
            self.close_all(driver, place, close_code::NONE, "the node is no longer a peer", |_| {
                true
            });
        }
        for (place, alive) in std::mem::take(&mut self.rumours) {
            if !self.nodes[place].near && !self.nodes[place].gone {
                self.set_alive(driver, place, alive);
            }
        }
        while let Some(node) = self.closed_ports.pop() {
            if let Some((place, detector)) = self.place_of(node).zip(self.detector.as_mut())
                && detector.port_closed(place)
            {
                self.nodes[place].has_exited = true;
                self.set_alive(driver, place, false);
            }
        }
        if self.timer.is_some_and(|timer| timer <= now) {
            self.tend(now_ms, driver);
        } else if self.next_measurement <= now {
            self.measure(driver);
        }
        self.expire_strangers(driver);
        for link in std::mem::take(&mut self.wanted) {
            self.links[link].wanted = false;
            self.dial(driver, link);
        }
        self.send_along();
        let mut dirty = std::mem::take(&mut self.dirty);
        for key in dirty.drain(..) {
            self.write(driver, key);
        }
        if self.dirty.is_empty() {
            // The memory is used again.
            self.dirty = dirty;
        }
        let more = !self.told.is_empty() || !self.deliveries.is_empty() || !self.dirty.is_empty();
        self.told.drain(..).for_each(tell);
        self.awake = more;
        more
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let timers = [self.timer, self.along_until, self.calls.next_deadline()];
        timers.into_iter().flatten().min()
    }

    pub(super) fn recycle(&mut self, deliveries: Vec<Delivery>) {
        if self.deliveries.is_empty() {
            self.deliveries = deliveries;
        }
    }

    pub(super) fn shut_down(&mut self, now: Instant, driver: &mut Driver) {
        self.now = now;
        self.stopped = true;
        let keys: Vec<ConnectionKey> = self.connections.iter().map(|(_, connection)| connection.key).collect();
        for key in keys {
            self.write(driver, key);
            self.close(driver, key, close_code::SHUTTING_DOWN, "the node is stopping");
        }
        let links = &mut self.links;
        self.calls
            .fail(|_, _| Some(PeerError::Stopped), |link| links[link].calls -= 1);
    }

    /// Looks at the connections, links and the detector, and says when to do so next.
    fn tend(&mut self, now_ms: u64, driver: &mut Driver) {
        let now = self.now;
        self.timer = None;
        self.measure(driver);
        let late: Vec<ConnectionKey> = self
            .connections
            .iter()
            .filter(|(place, connection)| !connection.greeted && self.hello_deadline(*place) <= now)
            .map(|(_, connection)| connection.key)
            .collect();
        for key in late {
            self.close(driver, key, close_code::TIMEOUT, "timed out waiting for hello");
        }
        self.detect(now_ms, driver);
        for index in 0..self.links.len() {
            self.tend_link(driver, index);
        }
        let waiting = self.connections.iter().filter(|(_, connection)| !connection.greeted);
        let next = waiting.map(|(place, _)| self.hello_deadline(place)).min();
        let detector = self.detector.as_ref().map(Detector::next);
        self.timer = [self.timer, next, detector].into_iter().flatten().min();
    }

    fn tend_link(&mut self, driver: &mut Driver, index: usize) {
        let link = &self.links[index];
        if self.nodes[link.node].gone {
            return;
        }
        let patience = self.config.limits.dial_timeout;
        match (link.dialled, link.accepted) {
            (None, None) if self.own.core == 0 && link.peer.core == 0 && self.nodes[link.node].near => {
                let at = link.keep_at();
                if at <= self.now {
                    self.dial(driver, index);
                } else {
                    self.wake_by(at);
                }
            }
            (Some(key), Some(_)) if self.own.node > link.peer.node => {
                // Both sides send on the other one by now.
                let unused = self.place(key).is_some_and(|place| {
                    let connection = &self.connections[place];
                    connection.greeted
                        && connection.last_used + patience <= self.now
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
                    self.wake_by(self.now + patience);
                }
            }
            _ => {}
        }
    }

    /// A step of the failure detector.
    fn detect(&mut self, now_ms: u64, driver: &mut Driver) {
        let Some(detector) = &mut self.detector else { return };
        let mut findings = Vec::new();
        detector.step(self.now, |finding| findings.push(finding));
        if self.next_clock <= self.now {
            // Pings for signs of life come from one side of a pair, and only where it is silent.
            self.next_clock = self.now + CLOCK_INTERVAL;
            let pinged = findings.iter().filter_map(|finding| match finding {
                Finding::Ping(node) => Some(*node),
                Finding::Suspected(_) | Finding::Probe(_) => None,
            });
            let pinged: BTreeSet<usize> = pinged.collect();
            let others = self
                .nodes
                .iter()
                .enumerate()
                .filter(|(place, node)| node.alive && node.near && !pinged.contains(place));
            findings.extend(others.map(|(place, _)| Finding::Ping(place)));
        }
        for finding in findings {
            match finding {
                Finding::Suspected(node) => self.set_alive(driver, node, false),
                Finding::Probe(place) => {
                    let node = &self.nodes[place];
                    self.probes.push((node.id, node.answers_at.unwrap_or(node.addr)));
                }
                Finding::Ping(node) => {
                    let echo = (self.now - self.start).as_nanos() as u64;
                    if let Some(key) = self.preferred(self.nodes[node].first_link) {
                        self.say(key, control::PING, Ping { echo, unix_ms: now_ms });
                    }
                }
            }
        }
    }

    fn expire(&mut self) {
        let (connections, slots, links, nodes) = (&self.connections, &self.slots, &mut self.links, &mut self.nodes);
        let taken = |placed: &Placed| {
            let place = slots.get(placed.connection.slot()).map(|&place| place as usize);
            let connection = place.and_then(|place| connections.get(place));
            connection.is_none_or(|connection| was_taken(connection, placed))
        };
        self.calls.expire(self.now, taken, |link| {
            links[link].calls -= 1;
            nodes[links[link].node].stats.calls_timed_out += 1;
        });
    }

    fn mark_dirty(&mut self, place: usize) {
        let connection = &mut self.connections[place];
        if !std::mem::replace(&mut connection.dirty, true) {
            self.dirty.push(connection.key);
        }
    }

    fn queue_read(&mut self, place: usize, lane: usize) {
        let connection = &mut self.connections[place];
        if let Some(read) = &mut connection.lanes[lane]
            && !std::mem::replace(&mut read.queued, true)
        {
            self.readable.push_back((connection.key, lane));
        }
    }

    fn link_of(&self, to: PeerId) -> Result<usize, PeerError> {
        let node = self.node(to.node).filter(|node| to.core < node.cores);
        let node = node.ok_or(PeerError::Unknown)?;
        Ok(node.first_link + usize::from(to.core))
    }

    fn node(&self, id: u64) -> Option<&Node> {
        self.place_of(id).map(|place| &self.nodes[place])
    }

    fn place_of(&self, id: u64) -> Option<usize> {
        self.places.get(&id).copied()
    }

    fn lane(&self, place: usize, stream: StreamId) -> Option<usize> {
        let mut lanes = self.connections[place].lanes.iter();
        lanes.position(|lane| lane.as_ref().is_some_and(|lane| lane.stream == stream))
    }

    fn place(&self, key: ConnectionKey) -> Option<usize> {
        let place = *self.slots.get(key.slot())? as usize;
        let connection = self.connections.get(place)?;
        (connection.key == key).then_some(place)
    }

    fn connection(&mut self, key: ConnectionKey) -> Option<&mut Connection> {
        let place = self.place(key)?;
        self.connections.get_mut(place)
    }

    fn wake_by(&mut self, at: Instant) {
        self.timer = Some(self.timer.map_or(at, |timer| timer.min(at)));
    }

    /// The next random number (splitmix64; Steele, Lea, Flood, OOPSLA '14).
    fn chance(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// Whether the transport took a message whole: if not, the other side cannot have it.
fn was_taken(connection: &Connection, placed: &Placed) -> bool {
    let lane = connection.lanes[placed.lane].as_ref();
    lane.is_some_and(|lane| lane.output.taken() >= placed.end)
}
