//! A cluster whose nodes may die during a run: operations go on to whoever serves their keys now.
//!
//! A plain target ends with its first lost connection, which is right where nothing is meant to die. Here a node is
//! a target of its own; what is lost with it, or unanswered for [`TIMEOUT`], fails, and the cluster is asked for its layout until
//! the keys have a server again. What each system needs for that is a [`Cluster`]: how to ask one node for the layout, and how
//! to connect to one node alone. Operations are never sent twice.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use generation_proto::slot::slot_of;
use slab::Slab;

use super::{Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token};

/// An operation unanswered for so long is given up, as an application's client would.
pub const TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node is asked for the layout once something is wrong.
const REFRESH: Duration = Duration::from_millis(20);
/// How seldom at most, if it stays so. Each time costs both sides a handshake: asked as often as at first, many slow nodes would have time for
/// nothing else, and never be well again.
const SELDOM: Duration = Duration::from_secs(1);
/// What part of the time since then lies between two times.
const PART: u32 = 8;

/// Slots of a cluster; the same number in Generation and in Redis.
pub const SLOTS: usize = generation_proto::limits::SLOTS as usize;

/// One core of one node (core 0 where a node has one address for all its cores).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The node's address.
    pub addr: SocketAddr,
    /// The core.
    pub core: u16,
}

/// Who serves which slot, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Grows with every change, where the system has such a number; a layout with a smaller one is out of date.
    pub version: u64,
    /// The places that serve.
    pub places: Vec<Place>,
    /// Index into `places` for each slot; `None` for slots that nobody serves.
    pub owner: Vec<Option<u16>>,
}

impl Layout {
    /// Slots served by the place.
    pub fn slots_of(&self, place: Place) -> usize {
        let index = self.places.iter().position(|known| *known == place);
        self.owner
            .iter()
            .filter(|owner| owner.map(usize::from) == index && index.is_some())
            .count()
    }
}

/// What a system must tell about itself so that a run survives its nodes.
pub trait Cluster: Send + Sync {
    /// Name for reports.
    fn name(&self) -> String;

    /// Addresses of all nodes.
    fn nodes(&self) -> Vec<SocketAddr>;

    /// Asks one node for the layout; may block for some seconds.
    fn layout(&self, node: SocketAddr) -> Result<Layout, TargetError>;

    /// Connects to one place alone; may block for some seconds.
    fn connect_to(&self, place: Place, connections: usize) -> Result<Box<dyn Target>, TargetError>;
}

/// Connects to a cluster in the way this module describes.
pub struct ClusterConnector {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
}

impl Connector for ClusterConnector {
    fn name(&self) -> String {
        self.cluster.name()
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let nodes = self.cluster.nodes();
        let mut last = TargetError::Settings(format!("{} has no nodes", self.name()));
        for node in &nodes {
            let layout = match self.cluster.layout(*node) {
                Ok(layout) => layout,
                Err(error) => {
                    last = error;
                    continue;
                }
            };
            let mut members = Vec::new();
            for place in &layout.places {
                members.push(Member {
                    place: *place,
                    target: Some(self.cluster.connect_to(*place, connections)?),
                    reopened: None,
                });
            }
            let mut scouts = Scouts::new(&self.cluster, connections);
            for &node in &nodes {
                scouts.send_to(node);
            }
            return Ok(Box::new(ClusterTarget::new(layout, members, connections, scouts)));
        }
        Err(last)
    }
}

struct Member {
    place: Place,
    /// Absent from its loss until a scout has reached it again.
    target: Option<Box<dyn Target>>,
    /// When it was reached again, until its first reply.
    reopened: Option<Instant>,
}

/// An operation under way, by the token that its member knows it by.
struct Under {
    /// The engine's token; `None` once it was given up. The entry stays until the member answers or goes, so that no late reply
    /// is taken for that of another operation.
    token: Option<Token>,
    connection: usize,
    member: usize,
    serial: u64,
}

/// What scouts have found.
enum Discovery {
    Layout(Layout),
    Opened(Place, Box<dyn Target>),
}

/// A thread a node that asks it for the layout while something is wrong, and connects to places that have no connection.
struct Scouts {
    cluster: Arc<dyn Cluster>,
    connections: usize,
    /// The nodes that have one.
    nodes: Vec<SocketAddr>,
    wanted: Arc<AtomicBool>,
    over: Arc<AtomicBool>,
    missing: Arc<Mutex<Vec<Place>>>,
    out: Sender<Discovery>,
    discoveries: Receiver<Discovery>,
}

impl Scouts {
    fn new(cluster: &Arc<dyn Cluster>, connections: usize) -> Self {
        let (out, discoveries) = channel();
        Self {
            cluster: Arc::clone(cluster),
            connections,
            nodes: Vec::new(),
            wanted: Arc::default(),
            over: Arc::default(),
            missing: Arc::default(),
            out,
            discoveries,
        }
    }

    /// Gives a node its scout, if it has none.
    fn send_to(&mut self, node: SocketAddr) {
        if self.nodes.contains(&node) {
            return;
        }
        self.nodes.push(node);
        let scout = Scout {
            cluster: Arc::clone(&self.cluster),
            node,
            connections: self.connections,
            wanted: Arc::clone(&self.wanted),
            over: Arc::clone(&self.over),
            missing: Arc::clone(&self.missing),
            out: self.out.clone(),
        };
        std::thread::spawn(move || scout.run());
    }
}

impl Drop for Scouts {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

struct Scout {
    cluster: Arc<dyn Cluster>,
    node: SocketAddr,
    connections: usize,
    wanted: Arc<AtomicBool>,
    over: Arc<AtomicBool>,
    missing: Arc<Mutex<Vec<Place>>>,
    out: Sender<Discovery>,
}

impl Scout {
    /// Ends when the target is gone.
    fn run(self) {
        let mut well = Instant::now();
        while !self.over.load(Ordering::Relaxed) {
            std::thread::sleep((well.elapsed() / PART).clamp(REFRESH, SELDOM));
            if !self.wanted.load(Ordering::Relaxed) {
                well = Instant::now();
                continue;
            }
            // The node may be the dead one; its own scout tells.
            if let Ok(layout) = self.cluster.layout(self.node)
                && self.out.send(Discovery::Layout(layout)).is_err()
            {
                return;
            }
            let missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner).clone();
            for place in missing.into_iter().filter(|place| place.addr == self.node) {
                let Ok(target) = self.cluster.connect_to(place, self.connections) else {
                    break;
                };
                if self.out.send(Discovery::Opened(place, target)).is_err() {
                    return;
                }
            }
        }
    }
}

pub(super) struct ClusterTarget {
    layout: Layout,
    /// The slots of the layout that have no connection.
    unserved_slots: usize,
    members: Vec<Member>,
    connections: usize,
    scouts: Scouts,
    under: Slab<Under>,
    /// Tokens in the order of their sending, for time-outs; `None` if operations have none.
    sent: Option<VecDeque<(usize, u64, Instant)>>,
    serial: u64,
    /// Failed before they were sent.
    ended: Vec<Completion>,
    arrived: Vec<Completion>,
    /// Until when the layout is asked for: some time after the last failure.
    trouble_until: Option<Instant>,
    /// The cause of the latest loss, until it is taken.
    loss: Option<TargetError>,
    /// The first error reply of the members that were lost.
    first_refusal: Option<String>,
}

impl ClusterTarget {
    fn new(layout: Layout, members: Vec<Member>, connections: usize, scouts: Scouts) -> Self {
        Self {
            unserved_slots: layout.owner.iter().filter(|owner| owner.is_none()).count(),
            layout,
            members,
            connections,
            scouts,
            under: Slab::new(),
            sent: Some(VecDeque::new()),
            serial: 0,
            ended: Vec::new(),
            arrived: Vec::new(),
            trouble_until: None,
            loss: None,
            first_refusal: None,
        }
    }

    /// A target that has yet to learn the layout, from the cluster's nodes or from `known` ones. Its operations have no time-out.
    pub(super) fn disconnected(cluster: &Arc<dyn Cluster>, known: &[SocketAddr], connections: usize) -> Self {
        let mut scouts = Scouts::new(cluster, connections);
        for node in cluster.nodes().iter().chain(known) {
            scouts.send_to(*node);
        }
        let layout = Layout {
            version: 0,
            places: Vec::new(),
            owner: vec![None; SLOTS],
        };
        let mut target = Self::new(layout, Vec::new(), connections, scouts);
        target.sent = None;
        target.trouble();
        target
    }

    /// Whether every slot has a server with a connection.
    ///
    /// A proxy accepts connections while its server is away. A new one therefore counts after its first reply, or else when it has
    /// lasted for [`TIMEOUT`], since a member may have none of the run's keys.
    pub(super) fn serves_every_key(&self) -> bool {
        let is_proven = |member: &Member| member.reopened.is_none_or(|at| at.elapsed() > TIMEOUT);
        self.unserved_slots == 0 && self.members.iter().all(is_proven)
    }

    /// The cause of the latest loss of a member, once.
    pub(super) const fn take_loss(&mut self) -> Option<TargetError> {
        self.loss.take()
    }

    /// Asks for the layout from now on until all has been well for as long as an operation may take.
    fn trouble(&mut self) {
        self.trouble_until = Some(Instant::now() + TIMEOUT);
        self.scouts.wanted.store(true, Ordering::Relaxed);
    }

    fn member_of(&self, key: &[u8]) -> Option<usize> {
        let owner = self.layout.owner.get(usize::from(slot_of(key))).copied().flatten()?;
        let place = self.layout.places.get(usize::from(owner))?;
        self.members.iter().position(|member| member.place == *place)
    }

    /// Fails everything that was under way on a member and forgets its connections.
    fn lose(&mut self, lost: usize, cause: TargetError) {
        self.first_refusal = self.first_refusal();
        self.members[lost].target = None;
        self.members[lost].reopened = None;
        self.unserved_slots = self.unserved(&self.layout);
        self.loss = Some(cause);
        let gone: Vec<usize> = self
            .under
            .iter()
            .filter(|(_, under)| under.member == lost)
            .map(|(inner, _)| inner)
            .collect();
        for inner in gone {
            let under = self.under.remove(inner);
            if let Some(token) = under.token {
                self.ended.push(Completion {
                    token,
                    connection: under.connection,
                    outcome: Outcome::Failed(Failure::ConnectionLost),
                });
            }
        }
        self.publish_missing();
        self.trouble();
    }

    fn publish_missing(&self) {
        let missing = self
            .members
            .iter()
            .filter(|member| member.target.is_none())
            .map(|member| member.place)
            .collect();
        *self.scouts.missing.lock().unwrap_or_else(PoisonError::into_inner) = missing;
    }

    /// Slots whose place has no connection.
    fn unserved(&self, layout: &Layout) -> usize {
        let live = |place: &Place| {
            self.members
                .iter()
                .any(|member| member.place == *place && member.target.is_some())
        };
        let live: Vec<bool> = layout.places.iter().map(live).collect();
        layout
            .owner
            .iter()
            .filter(|owner| !owner.is_some_and(|owner| live.get(usize::from(owner)) == Some(&true)))
            .count()
    }

    /// Takes what the scouts have found.
    fn learn(&mut self) {
        while let Ok(discovery) = self.scouts.discoveries.try_recv() {
            match discovery {
                Discovery::Opened(place, target) => {
                    if let Some(member) = self.members.iter_mut().find(|member| member.place == place)
                        && member.target.is_none()
                    {
                        member.target = Some(target);
                        member.reopened = Some(Instant::now());
                        self.publish_missing();
                    }
                }
                Discovery::Layout(layout) => {
                    for place in &layout.places {
                        // A node that has joined since.
                        self.scouts.send_to(place.addr);
                        if !self.members.iter().any(|member| member.place == *place) {
                            self.members.push(Member {
                                place: *place,
                                target: None,
                                reopened: None,
                            });
                            self.publish_missing();
                        }
                    }
                    // Nodes learn of a change one after the other. Where layouts carry no number, one that sends more keys to
                    // the dead than the present one is the older.
                    let newer = layout.version > self.layout.version
                        || layout.version == self.layout.version
                            && self.unserved(&layout) <= self.unserved(&self.layout);
                    if newer {
                        self.layout = layout;
                    }
                }
            }
            self.unserved_slots = self.unserved(&self.layout);
        }
    }

    /// Gives up what has waited too long.
    fn time_out(&mut self, now: Instant) {
        while let Some(sent) = &mut self.sent
            && let Some((inner, serial, at)) = sent.front().copied()
        {
            if now.saturating_duration_since(at) < TIMEOUT {
                break;
            }
            sent.pop_front();
            let Some(under) = self.under.get_mut(inner).filter(|under| under.serial == serial) else {
                continue;
            };
            if let Some(token) = under.token.take() {
                self.ended.push(Completion {
                    token,
                    connection: under.connection,
                    outcome: Outcome::Failed(Failure::Unanswered),
                });
                self.trouble();
            }
        }
    }
}

impl Target for ClusterTarget {
    fn first_refusal(&self) -> Option<String> {
        let mut connected = self.members.iter().filter_map(|member| member.target.as_ref());
        let first = self.first_refusal.clone();
        first.or_else(|| connected.find_map(|target| target.first_refusal()))
    }

    fn connections(&self) -> usize {
        self.connections
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let key = match *request {
            Request::Get { key, .. }
            | Request::Put { key, .. }
            | Request::PutIfVersion { key, .. }
            | Request::Transaction { keys: [key, _], .. }
            | Request::Delete { key }
            | Request::Incr { key } => key,
            Request::MultiGet { keys, key_len } => &keys[..key_len],
            Request::Command(words) => words.key(),
        };
        let Some(member) = self
            .member_of(key)
            .filter(|member| self.members[*member].target.is_some())
        else {
            self.ended.push(Completion {
                token,
                connection,
                outcome: Outcome::Failed(Failure::Unavailable),
            });
            self.trouble();
            return Ok(());
        };
        self.serial += 1;
        let inner = self.under.insert(Under {
            token: Some(token),
            connection,
            member,
            serial: self.serial,
        });
        if let Some(sent) = &mut self.sent {
            sent.push_back((inner, self.serial, Instant::now()));
        }
        let Some(target) = &mut self.members[member].target else {
            return Ok(());
        };
        match target.submit(connection, inner as Token, request) {
            Err(unsupported @ TargetError::Unsupported { .. }) => Err(unsupported),
            Err(cause) => {
                self.lose(member, cause);
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        for index in 0..self.members.len() {
            if let Some(target) = &mut self.members[index].target
                && let Err(cause) = target.flush()
            {
                self.lose(index, cause);
            }
        }
        Ok(())
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        let now = Instant::now();
        self.learn();
        self.time_out(now);
        if self.trouble_until.is_some_and(|until| now > until) && self.serves_every_key() {
            self.trouble_until = None;
            self.scouts.wanted.store(false, Ordering::Relaxed);
        }
        // Each member has a readiness loop of its own, so they share the wait.
        let wait = if self.ended.is_empty() {
            wait / self.members.len().max(1) as u32
        } else {
            Duration::ZERO
        };
        if self.members.iter().all(|member| member.target.is_none()) {
            std::thread::sleep(wait);
        }
        for index in 0..self.members.len() {
            let Some(target) = &mut self.members[index].target else {
                continue;
            };
            let polled = target.poll(wait, &mut self.arrived);
            if !self.arrived.is_empty() {
                self.members[index].reopened = None;
            }
            for completion in std::mem::take(&mut self.arrived) {
                let Some(under) = self.under.try_remove(completion.token as usize) else {
                    continue;
                };
                if matches!(completion.outcome, Outcome::Failed(_)) {
                    self.trouble();
                }
                if let Some(token) = under.token {
                    completions.push(Completion {
                        token,
                        connection: under.connection,
                        outcome: completion.outcome,
                    });
                }
            }
            if let Err(cause) = polled {
                self.lose(index, cause);
            }
        }
        completions.append(&mut self.ended);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU16;

    use super::*;

    /// Two nodes; the first can be killed, and another takes its slots over when it is told to: the second, or a third that joins.
    #[derive(Default)]
    struct Fake {
        dead: AtomicBool,
        /// Place of the successor in the layout; 0: the first node has its slots.
        successor: AtomicU16,
        mute: Arc<AtomicBool>,
    }

    fn place(port: u16) -> Place {
        Place {
            addr: ([127, 0, 0, 1], port).into(),
            core: 0,
        }
    }

    struct FakeNode {
        dead: Option<Arc<Fake>>,
        mute: Arc<AtomicBool>,
        pending: Vec<Completion>,
    }

    impl Target for FakeNode {
        fn connections(&self) -> usize {
            1
        }
        fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
            self.pending.push(Completion {
                token,
                connection,
                outcome: Outcome::Stored,
            });
            Ok(())
        }
        fn flush(&mut self) -> Result<(), TargetError> {
            Ok(())
        }
        fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
            if self.dead.as_ref().is_some_and(|fake| fake.dead.load(Ordering::Relaxed)) {
                return Err(TargetError::Settings("dead".to_owned()));
            }
            if !self.mute.load(Ordering::Relaxed) {
                completions.append(&mut self.pending);
            }
            Ok(())
        }
    }

    struct FakeCluster(Arc<Fake>);

    impl Cluster for FakeCluster {
        fn name(&self) -> String {
            "fake".to_owned()
        }
        fn nodes(&self) -> Vec<SocketAddr> {
            vec![place(1).addr, place(2).addr]
        }
        fn layout(&self, node: SocketAddr) -> Result<Layout, TargetError> {
            if node == place(1).addr && self.0.dead.load(Ordering::Relaxed) {
                return Err(TargetError::Settings("dead".to_owned()));
            }
            let first = self.0.successor.load(Ordering::Relaxed);
            let owner = (0..SLOTS).map(|slot| Some(if slot < SLOTS / 2 { first } else { 1 }));
            Ok(Layout {
                version: 0,
                places: (1..=first.max(1) + 1).map(place).collect(),
                owner: owner.collect(),
            })
        }
        fn connect_to(&self, at: Place, _: usize) -> Result<Box<dyn Target>, TargetError> {
            Ok(Box::new(FakeNode {
                dead: (at == place(1)).then(|| Arc::clone(&self.0)),
                mute: Arc::clone(&self.0.mute),
                pending: Vec::new(),
            }))
        }
    }

    fn ask(target: &mut dyn Target, token: Token, key: &[u8]) -> Outcome {
        let request = Request::Put {
            key,
            value: b"",
            ttl_ms: 0,
        };
        target.submit(0, token, &request).unwrap();
        let mut completions = Vec::new();
        while completions.is_empty() {
            target.flush().unwrap();
            target.poll(Duration::from_millis(1), &mut completions).unwrap();
        }
        assert_eq!((completions.len(), completions[0].token), (1, token));
        completions[0].outcome
    }

    /// A key in the first half of the slots.
    fn key_of_the_first() -> Vec<u8> {
        (0..1_000)
            .map(|i: u32| i.to_string().into_bytes())
            .find(|key| usize::from(slot_of(key)) < SLOTS / 2)
            .unwrap()
    }

    #[test]
    fn operations_fail_while_their_node_is_dead_and_go_on_with_its_heir() {
        [1, 2].into_iter().for_each(go_on_with);
    }

    fn go_on_with(successor: u16) {
        let fake = Arc::new(Fake::default());
        let connector = ClusterConnector {
            cluster: Arc::new(FakeCluster(Arc::clone(&fake))),
        };
        let mut target = connector.connect(1).unwrap();
        let key = key_of_the_first();
        assert_eq!(ask(&mut *target, 7, &key), Outcome::Stored);
        fake.dead.store(true, Ordering::Relaxed);
        assert_eq!(ask(&mut *target, 8, &key), Outcome::Failed(Failure::ConnectionLost));
        assert_eq!(ask(&mut *target, 9, &key), Outcome::Failed(Failure::Unavailable));
        fake.successor.store(successor, Ordering::Relaxed);
        // The scouts bring the news; until then operations fail without being sent.
        let mut token = 10;
        while ask(&mut *target, token, &key) != Outcome::Stored {
            token += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn a_late_reply_is_not_that_of_another_operation() {
        let fake = Arc::new(Fake::default());
        let connector = ClusterConnector {
            cluster: Arc::new(FakeCluster(Arc::clone(&fake))),
        };
        let mut target = connector.connect(1).unwrap();
        let key = key_of_the_first();
        fake.mute.store(true, Ordering::Relaxed);
        assert_eq!(ask(&mut *target, 1, &key), Outcome::Failed(Failure::Unanswered));
        fake.mute.store(false, Ordering::Relaxed);
        // The reply to the first comes now as well, and is nobody's.
        assert_eq!(ask(&mut *target, 1, &key), Outcome::Stored);
        let mut late = Vec::new();
        target.poll(Duration::from_millis(1), &mut late).unwrap();
        assert!(late.is_empty(), "{late:?}");
    }

    #[test]
    fn slots_are_counted_by_place() {
        let layout = FakeCluster(Arc::default()).layout(place(2).addr).unwrap();
        assert_eq!(layout.slots_of(place(1)), SLOTS / 2);
        assert_eq!(layout.slots_of(place(3)), 0);
    }
}
