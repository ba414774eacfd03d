//! A client process as the cluster sees it: one transport, a connection to each core it needs, and the client library's own
//! routes. What to send where and when to try again is the library's decision; this only carries it out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use generation_client::core::retry::{Budget, RetryPolicy};
use generation_client::core::routing::{Routes, Target};
use generation_mutants::mutants::{Mutant, active};
use generation_proto::{Map, Operation, RequestOptions, Status};
use generation_quic::{ConnectionKey, StreamId};

use crate::client::Response;
use crate::sim::Sim;

/// How long a connection may take to be made, and how long a node may owe an answer before its connection is given up.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node that was given up is spared what others can do.
const REST: Duration = Duration::from_secs(5);

/// A connection to a core.
#[derive(Debug)]
struct Lane {
    key: ConnectionKey,
    since: Instant,
    stream: Option<StreamId>,
}

/// What became of an attempt to get a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It is there.
    Open(ConnectionKey, StreamId),
    /// It is being made.
    Pending,
    /// It could not be made.
    Failed,
}

/// One client process.
#[derive(Debug)]
pub struct Endpoint {
    /// Its number among the simulation's clients.
    pub(crate) client: usize,
    pub(crate) routes: Option<Routes>,
    pub(crate) policy: RetryPolicy,
    pub(crate) budget: Budget,
    lanes: BTreeMap<(usize, u16), Lane>,
    /// Connections that are sent nothing more, on which others may still wait for answers.
    retired: Vec<ConnectionKey>,
    /// The connections that have failed once in [`Endpoint::patient_way`].
    redialled: BTreeSet<(usize, u16)>,
    /// When each node was last given up.
    given_up: BTreeMap<usize, Instant>,
    /// The request for a map that is under way.
    asking: Option<(ConnectionKey, u64, Instant)>,
    /// The node asked for a map next.
    next_seed: usize,
    nodes: usize,
    /// When there was nobody to ask.
    pub(crate) retry_map_at: Option<Instant>,
    /// The map names nobody who can help: another node is asked for its own.
    outdated: bool,
    /// It takes only maps in which database 0 is unsharded.
    awaits_unsharded: bool,
}

impl Endpoint {
    /// The process of one of the simulation's clients, in a cluster of so many nodes.
    pub fn new(client: usize, nodes: usize) -> Self {
        let policy = RetryPolicy::default();
        Self {
            client,
            routes: None,
            policy,
            budget: Budget::new(&policy),
            lanes: BTreeMap::new(),
            retired: Vec::new(),
            redialled: BTreeSet::new(),
            given_up: BTreeMap::new(),
            asking: None,
            next_seed: client % nodes,
            nodes,
            retry_map_at: None,
            outdated: false,
            awaits_unsharded: false,
        }
    }

    /// A new process, which gives up a silent connection after three seconds.
    pub(crate) fn of_workload(sim: &mut Sim, nodes: usize) -> Self {
        let limits = generation_quic::Limits {
            idle_timeout: Duration::from_secs(3),
            keep_alive: Some(Duration::from_secs(1)),
            ..generation_quic::Limits::default()
        };
        Self::new(sim.client(limits), nodes)
    }

    /// The connection to a core of a node, by the node's number; begins one if there is none.
    pub(crate) fn way(&mut self, sim: &mut Sim, node: usize, core: u16) -> Way {
        let now = sim.now();
        let client = &mut sim.clients[self.client];
        if let Some(lane) = self.lanes.get_mut(&(node, core)) {
            if client.is_shut_down(lane.key) {
                // Others may have yet to take their answers.
                self.retired
                    .extend(self.lanes.remove(&(node, core)).map(|lane| lane.key));
                self.suspect(node);
                return Way::Failed;
            }
            if client.closed(lane.key).is_some() {
                let lane = self.lanes.remove(&(node, core)).expect("invariant: it was just found");
                client.close(now, lane.key);
                self.suspect(node);
                return Way::Failed;
            }
            if let Some(stream) = lane.stream {
                return Way::Open(lane.key, stream);
            }
            if client.is_connected(lane.key)
                && let Some(stream) = client.open(lane.key)
            {
                client.hello(lane.key, stream);
                client.send(lane.key, stream, Operation::Leaders, RequestOptions::default());
                lane.stream = Some(stream);
                return Way::Open(lane.key, stream);
            }
            if now >= lane.since + WAIT_TIMEOUT && !active(Mutant::UnreachableAwaited) {
                self.give_up(sim, node, core);
                self.suspect(node);
                return Way::Failed;
            }
            return Way::Pending;
        }
        let addr = sim.addr(node);
        let key = sim.clients[self.client].connect(now, addr, core as u8);
        sim.wake_at(now + WAIT_TIMEOUT);
        let lane = Lane {
            key,
            since: now,
            stream: None,
        };
        self.lanes.insert((node, core), lane);
        Way::Pending
    }

    /// A connection that is dialled again when it first fails, because it may have been one from before the node's restart.
    pub fn patient_way(&mut self, sim: &mut Sim, node: usize, core: u16) -> Way {
        let way = self.way(sim, node, core);
        if way == Way::Failed && self.redialled.insert((node, core)) && !active(Mutant::RestartedNodeSkipped) {
            return self.way(sim, node, core);
        }
        if way != Way::Pending {
            self.redialled.remove(&(node, core));
        }
        way
    }

    /// The connection to a core that is known to lead. As in the library's pool, one that has ended is dialled again at once, and is no
    /// reason to doubt the leader: it may date from before the node's restart.
    pub fn leader_way(&mut self, sim: &mut Sim, node: usize, core: u16) -> Way {
        let client = &sim.clients[self.client];
        let has_ended = |lane: &Lane| lane.stream.is_some() && client.closed(lane.key).is_some();
        if self.lanes.get(&(node, core)).is_some_and(has_ended) && !active(Mutant::RestartedNodeSkipped) {
            // Others may have yet to take their answers.
            self.retired
                .extend(self.lanes.remove(&(node, core)).map(|lane| lane.key));
        }
        self.way(sim, node, core)
    }

    /// A node could not be reached. Whoever hears it first, everybody is to look elsewhere.
    fn suspect(&mut self, node: usize) {
        if let Some(routes) = &mut self.routes {
            routes.suspect_node(1 + node as u64);
        }
    }

    /// Whether a connection is still there.
    pub fn is_alive(&self, sim: &Sim, key: ConnectionKey) -> bool {
        let mut keys = self
            .lanes
            .values()
            .map(|lane| lane.key)
            .chain(self.retired.iter().copied());
        keys.any(|known| known == key) && sim.clients[self.client].closed(key).is_none()
    }

    /// Whether a node is worth a request that another can serve as well.
    pub(super) fn is_sound(&self, now: Instant, node: u64) -> bool {
        let given_up = self.given_up.get(&((node - 1) as usize));
        given_up.is_none_or(|at| now >= *at + REST)
    }

    /// Has a connection to a core made anew. What was asked on the one there is may still be answered.
    pub fn give_up(&mut self, sim: &mut Sim, node: usize, core: u16) {
        self.given_up.insert(node, sim.now());
        let Some(lane) = self.lanes.remove(&(node, core)) else {
            return;
        };
        if lane.stream.is_some() && !active(Mutant::SharedConnectionClosed) {
            self.retired.push(lane.key);
        } else {
            let now = sim.now();
            sim.clients[self.client].close(now, lane.key);
        }
    }

    /// Closes every connection.
    pub(crate) fn leave(self, sim: &mut Sim) {
        let now = sim.now();
        let keys = self.lanes.into_values().map(|lane| lane.key);
        for key in keys.chain(self.retired) {
            sim.clients[self.client].close(now, key);
        }
    }

    /// Takes in what nodes tell of leaders.
    pub(crate) fn listen(&mut self, sim: &mut Sim) {
        let Some(routes) = &mut self.routes else { return };
        for leader in &sim.clients[self.client].leaders() {
            routes.hear(leader);
        }
    }

    /// Whether another node than this is known to lead a shard.
    pub(super) fn is_replaced(&self, shard: u16, node: usize) -> bool {
        let leader = self.routes.as_ref().and_then(|routes| routes.leader(shard));
        leader.is_some_and(|leader| leader.node != 1 + node as u64)
    }

    /// Where the leader of a shard is thought to be, or somebody who may know it: rather none that was given up.
    pub(crate) fn target(&self, now: Instant, shard: u16, attempt: u32) -> Option<Target> {
        let routes = self.routes.as_ref()?;
        let others = 0..routes.replicas(shard).count() as u32;
        let mut any = others.filter_map(|next| routes.target(shard, attempt + next));
        any.find(|target| routes.leader(shard).is_some() || self.is_sound(now, target.node))
            .or_else(|| routes.target(shard, attempt))
    }

    /// A node that can forward the requests for `target`, if that was given up and has not been reached again. It is dialled meanwhile.
    pub(super) fn detour(&mut self, sim: &mut Sim, target: Target, shard: u16, attempt: u32) -> Option<Target> {
        let node = (target.node - 1) as usize;
        let given_up = *self.given_up.get(&node)?;
        let is_open = matches!(self.way(sim, node, target.core), Way::Open(..));
        if is_open && self.lanes[&(node, target.core)].since >= given_up {
            return None;
        }
        let is_usable = |other| other != target.node && self.is_sound(sim.now(), other);
        self.routes.as_ref()?.detour(shard, attempt, is_usable)
    }

    /// Takes note of a reply's epoch: an older map is to be renewed.
    pub(crate) fn note_epoch(&mut self, sim: &mut Sim, key: ConnectionKey, epoch: u32) {
        let known = self.routes.as_ref().map_or(0, Routes::epoch);
        if epoch > known
            && self.asking.is_none()
            && let Some(lane) = self.lanes.values().find(|lane| lane.key == key)
            && let Some(stream) = lane.stream
        {
            self.ask(sim, key, stream);
        }
    }

    fn ask(&mut self, sim: &mut Sim, key: ConnectionKey, stream: StreamId) {
        let id = sim.clients[self.client].send(key, stream, Operation::Map, RequestOptions::default());
        let until = sim.now() + WAIT_TIMEOUT;
        sim.wake_at(until);
        self.asking = Some((key, id, until));
    }

    /// With `is_unsharded` it has no routes until a node says that database 0 is unsharded.
    pub(super) fn awaiting(self, is_unsharded: bool) -> Self {
        Self {
            awaits_unsharded: is_unsharded,
            ..self
        }
    }

    /// Has another node asked for its map.
    pub(crate) fn renew_map(&mut self) {
        self.outdated = true;
    }

    /// Asks one node after another for a map while there is none, and takes what comes.
    pub(crate) fn tick_map(&mut self, sim: &mut Sim) {
        let now = sim.now();
        if let Some((key, id, until)) = self.asking {
            let response = sim.clients[self.client].response(key, id);
            if let Some(response) = &response {
                self.install(response);
                if self.awaits_unsharded && self.routes.is_none() {
                    sim.wake_at(*self.retry_map_at.insert(now + WAIT_TIMEOUT / 20));
                }
            }
            if response.is_some() || now >= until || !self.is_alive(sim, key) {
                self.asking = None;
                self.next_seed += usize::from(self.routes.is_none() || self.outdated);
                self.outdated &= response.is_none();
            }
        }
        let is_served = self.routes.is_some() && !self.outdated;
        if is_served || self.asking.is_some() || self.retry_map_at.is_some_and(|at| now < at) {
            return;
        }
        self.retry_map_at = None;
        match self.way(sim, self.next_seed % self.nodes, 0) {
            Way::Open(key, stream) => self.ask(sim, key, stream),
            Way::Pending => {}
            Way::Failed => {
                self.next_seed += 1;
                let at = now + self.policy.initial_backoff;
                self.retry_map_at = Some(at);
                sim.wake_at(at);
            }
        }
    }

    fn install(&mut self, response: &Response) {
        if response.meta.status() != Some(Status::Ok) {
            return;
        }
        let (map, placement) = Map::decode_placed(&response.body).expect("a node's map can be read");
        if self.awaits_unsharded && placement.home(0).is_none() {
            return;
        }
        match &mut self.routes {
            Some(routes) => drop(routes.install(map).expect("a node's map is whole")),
            None => self.routes = Some(Routes::new(map).expect("a node's map is whole")),
        }
        if let Some(routes) = &mut self.routes {
            routes.place(placement);
        }
    }
}
