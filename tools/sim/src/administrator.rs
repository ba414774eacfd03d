//! An administrator of a cluster whose nodes come and go: founds it, has nodes join, drain and leave, by asking nodes over the protocol as the
//! command line does, and asks again where one does not answer.
//!
//! In the end it looks whether everything is where the cluster's records want it, and whether these still say what was ordered last.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::databases::Setting;
use generation_placement::cluster::Cluster;
use generation_placement::cluster::databases::setting_name;
use generation_placement::cluster::growth::REQUEST_SETTING;
use generation_placement::cluster::records::NodeState;
use generation_placement::cluster::splits::Splits;
use generation_proto::cluster::{Founding, Verb, encode_setting};
use generation_proto::{Operation, RequestOptions, Status};
use generation_quic::ConnectionKey;

use crate::pki::ClientIdentity;
use crate::sim::{Replicas, Sim};
use crate::workload::{Endpoint, Way};

/// How long a node may take to answer: it may ask another in the administrator's place.
const WAIT_TIMEOUT: Duration = Duration::from_secs(9);

/// How long to wait before asking again.
const PAUSE: Duration = Duration::from_millis(100);

/// Something an administrator has done. Nodes are named by their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The first node founds the cluster.
    Found {
        /// Replicas of each shard.
        replication: u8,
        /// How long a node is dead before its replicas are made elsewhere.
        replace_after_ms: u64,
    },
    /// A node joins.
    Join(usize),
    /// A node is to lead nothing.
    Drain(usize),
    /// It may lead again.
    Resume(usize),
    /// A node is to leave.
    Decommission(usize),
    /// Another takes the place of a dead node.
    Replace(usize),
    /// Each shard is to have so many replicas.
    Replicate(u8),
    /// A setting of the cluster is to have this value.
    Configure(&'static str, u16),
    /// A database is to have this setting.
    SetDatabase(u8, Setting),
    /// Shards are to be split until there are so many.
    Split(u16),
}

impl Order {
    /// The node it is about, and what that is to be.
    fn state(self) -> Option<(usize, NodeState)> {
        match self {
            Self::Drain(node) => Some((node, NodeState::Draining)),
            Self::Resume(node) => Some((node, NodeState::Up)),
            Self::Decommission(node) | Self::Replace(node) => Some((node, NodeState::Leaving)),
            Self::Found { .. }
            | Self::Join(_)
            | Self::Replicate(_)
            | Self::Configure(..)
            | Self::SetDatabase(..)
            | Self::Split(_) => None,
        }
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// What is asked next for an order.
#[derive(Debug, Clone)]
enum Step {
    /// The one thing that is asked for most orders.
    Only,
    /// Who is the newcomer?
    Describe,
    /// This is who joins.
    Introduce(Bytes),
    /// What does the cluster know?
    Fetch,
    /// The newcomer is to know it too.
    Adopt(Bytes),
}

/// A request under way.
#[derive(Debug, Clone, Copy)]
struct Asked {
    node: usize,
    key: ConnectionKey,
    request: u64,
    until: Instant,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Administrator {
    endpoint: Endpoint,
    orders: VecDeque<(Duration, Order)>,
    current: Option<(Order, Step)>,
    asked: Option<Asked>,
    rests_until: Instant,
    /// The nodes that it has taken in, and which of them is asked next.
    members: Vec<usize>,
    next: usize,
    /// What each node knows of the cluster, while it is looked whether everything is in its place.
    known: BTreeMap<usize, Cluster>,
    surveys: bool,
    settled: bool,
    /// What was not in its place when that was last looked at.
    amiss: String,
    /// What each node was last ordered to be, by its number. `None`: a request was lost, and may have been carried out whenever.
    ordered: BTreeMap<usize, Option<NodeState>>,
    /// What became of each order, for people.
    said: Vec<String>,
}

impl Administrator {
    pub(crate) fn new(sim: &mut Sim, orders: &[(Duration, Order)], nodes: usize) -> Self {
        let named = ClientIdentity::Named("generation://sim/admin/ops");
        let limits = generation_quic::Limits {
            idle_timeout: Duration::from_secs(3),
            keep_alive: Some(Duration::from_secs(1)),
            ..generation_quic::Limits::default()
        };
        let client = sim.client_with(limits, named);
        let start = sim.now();
        for (at, _) in orders {
            sim.wake_at(start + *at);
        }
        Self {
            endpoint: Endpoint::new(client, nodes),
            orders: orders.iter().copied().collect(),
            current: None,
            asked: None,
            rests_until: start,
            members: vec![0],
            next: 0,
            known: BTreeMap::new(),
            surveys: false,
            settled: false,
            amiss: "nobody has looked".to_owned(),
            ordered: BTreeMap::new(),
            said: Vec::new(),
        }
    }

    /// From now on it looks whether everything is in its place, once every order was seen to.
    pub(crate) fn survey(&mut self) {
        self.surveys = true;
    }

    /// Whether every order was seen to.
    pub(crate) fn is_done(&self) -> bool {
        self.current.is_none() && self.orders.is_empty()
    }

    /// Closes its connections.
    pub(crate) fn leave(self, sim: &mut Sim) {
        self.endpoint.leave(sim);
    }

    /// Whether everything is in its place.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled
    }

    /// What is not.
    pub(crate) fn amiss(&self) -> String {
        let waits = self
            .current
            .as_ref()
            .map(|(order, step)| format!("{order} waits at {step:?}; "));
        format!("{}{}", waits.unwrap_or_default(), self.amiss)
    }

    /// Does what can be done at the present moment.
    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        let now = sim.now();
        if self.settled || now < self.rests_until {
            return;
        }
        if let Some(asked) = self.asked {
            let Asked {
                node,
                key,
                request,
                until,
            } = asked;
            let response = sim.clients[self.endpoint.client].response(key, request);
            let lost = now >= until || !self.endpoint.is_alive(sim, key);
            if response.is_none() && !lost {
                return;
            }
            self.asked = None;
            if let Some(response) = response {
                let status = response.meta.status().unwrap_or(Status::Busy);
                self.answered(sim, node, status, response.body, response.message);
            } else {
                self.endpoint.give_up(sim, node, 0);
                self.again(sim);
            }
            return;
        }
        if self.current.is_none() {
            if let Some((at, order)) = self.orders.front().copied() {
                if at > sim.elapsed() {
                    return;
                }
                self.orders.pop_front();
                let first = if matches!(order, Order::Join(_)) {
                    Step::Describe
                } else {
                    Step::Only
                };
                self.current = Some((order, first));
            } else if !self.surveys {
                return;
            }
        }
        self.ask(sim);
    }

    /// Nothing came of it: another node is asked, after a while.
    fn again(&mut self, sim: &mut Sim) {
        if let Some((node, _)) = self.current.as_ref().and_then(|(order, _)| order.state()) {
            self.ordered.insert(node, None);
        }
        self.next += 1;
        self.rests_until = sim.now() + PAUSE;
        sim.wake_at(self.rests_until);
    }

    fn ask(&mut self, sim: &mut Sim) {
        let member = self.members[self.next % self.members.len()];
        let id = |node: usize| Bytes::copy_from_slice(&(1 + node as u64).to_le_bytes());
        let (node, verb, body) = match &self.current {
            None => (self.unasked().unwrap_or(member), Verb::Records, Bytes::new()),
            Some((Order::Join(newcomer), Step::Describe)) => (*newcomer, Verb::Describe, Bytes::new()),
            Some((Order::Join(newcomer), Step::Adopt(records))) => (*newcomer, Verb::Adopt, records.clone()),
            Some((_, Step::Introduce(info))) => (member, Verb::Join, info.clone()),
            Some((_, Step::Fetch)) => (member, Verb::Records, Bytes::new()),
            Some((order, _)) => match *order {
                Order::Found {
                    replication,
                    replace_after_ms,
                } => {
                    let mut body = BytesMut::new();
                    Founding {
                        replication_factor: replication,
                        replace_after_ms,
                    }
                    .encode(&mut body);
                    (0, Verb::Found, body.freeze())
                }
                Order::Drain(node) => (member, Verb::Drain, id(node)),
                Order::Resume(node) => (member, Verb::Resume, id(node)),
                Order::Decommission(node) => (member, Verb::Decommission, id(node)),
                Order::Replace(node) => (
                    member,
                    Verb::Replace,
                    [id(node), Bytes::from(vec![0; 8])].concat().into(),
                ),
                Order::Configure(setting, value) => {
                    let mut body = BytesMut::new();
                    encode_setting(setting, &value.to_string(), &mut body);
                    (member, Verb::Configure, body.freeze())
                }
                Order::Split(count) => {
                    let mut body = BytesMut::new();
                    encode_setting(REQUEST_SETTING, &format!("to {count}"), &mut body);
                    (member, Verb::Configure, body.freeze())
                }
                Order::SetDatabase(number, setting) => {
                    let (name, value) = setting.text();
                    let mut body = BytesMut::new();
                    encode_setting(&setting_name(number, name), &value, &mut body);
                    (member, Verb::Configure, body.freeze())
                }
                Order::Replicate(replication) => {
                    let mut body = BytesMut::new();
                    encode_setting("replication", &replication.to_string(), &mut body);
                    (member, Verb::Configure, body.freeze())
                }
                Order::Join(node) => (node, Verb::Describe, Bytes::new()),
            },
        };
        match self.endpoint.patient_way(sim, node, 0) {
            Way::Pending => {}
            Way::Failed => self.again(sim),
            Way::Open(key, stream) => {
                let operation = Operation::Cluster { verb, body: &body };
                let options = RequestOptions::default();
                let request = sim.clients[self.endpoint.client].send(key, stream, operation, options);
                let until = sim.now() + WAIT_TIMEOUT;
                sim.wake_at(until);
                self.asked = Some(Asked {
                    node,
                    key,
                    request,
                    until,
                });
            }
        }
    }

    fn answered(&mut self, sim: &mut Sim, node: usize, status: Status, body: Bytes, message: Option<String>) {
        let Some((order, step)) = self.current.clone() else {
            return self.learn(sim, node, &body);
        };
        let next = match (status, step) {
            (Status::Ok, Step::Describe) => Step::Introduce(body),
            (Status::Ok, Step::Introduce(_)) => Step::Fetch,
            (Status::Ok, Step::Fetch) => Step::Adopt(body),
            (Status::Ok, Step::Adopt(_)) => {
                if let Order::Join(node) = order
                    && !self.members.contains(&node)
                {
                    self.members.push(node);
                }
                return self.end(sim, order, "done");
            }
            (Status::Ok, Step::Only) => {
                if let Some((node, state)) = order.state() {
                    let known = self.ordered.entry(node).or_insert(Some(state));
                    *known = known.map(|_| state);
                }
                return self.end(sim, order, "done");
            }
            (Status::InvalidArgument, Step::Only | Step::Introduce(_)) => {
                return self.end(sim, order, &message.unwrap_or_default());
            }
            // Whoever was asked has not heard of the newcomer yet.
            (_, Step::Adopt(_)) => {
                self.again(sim);
                Step::Fetch
            }
            (_, step) => {
                self.again(sim);
                step
            }
        };
        self.current = Some((order, next));
        sim.wake_at(sim.now());
    }

    fn end(&mut self, sim: &mut Sim, order: Order, said: &str) {
        self.current = None;
        self.said
            .push(format!("at {} ms: {order}: {said}", sim.elapsed().as_millis()));
        sim.wake_at(sim.now());
    }

    /// What became of each order.
    pub(crate) fn said(self) -> Vec<String> {
        self.said
    }

    /// A member that has not said what it knows.
    fn unasked(&self) -> Option<usize> {
        self.members.iter().copied().find(|node| !self.known.contains_key(node))
    }

    /// Takes in what a node knows of the cluster, and compares once all have said it.
    fn learn(&mut self, sim: &mut Sim, node: usize, records: &[u8]) {
        let Ok(records) = Cluster::decode(records) else {
            return self.again(sim);
        };
        self.known.insert(node, records);
        if self.unasked().is_some() {
            return sim.wake_at(sim.now());
        }
        let known = std::mem::take(&mut self.known);
        // What is to leave may need a node that is drained: maintenance is over.
        let newest = known.values().max_by_key(|records| records.version());
        let drained = newest.and_then(|records| records.nodes().find(|node| node.state == NodeState::Draining));
        if let Some(node) = drained {
            self.orders
                .push_back((sim.elapsed(), Order::Resume(node.id as usize - 1)));
            return sim.wake_at(sim.now());
        }
        match undone(&known, &self.ordered).or_else(|| misplaced(sim, &known)) {
            None => self.settled = true,
            Some(amiss) => {
                self.amiss = amiss;
                self.again(sim);
            }
        }
    }
}

/// An order that was carried out, and that the records know nothing of any more.
fn undone(known: &BTreeMap<usize, Cluster>, ordered: &BTreeMap<usize, Option<NodeState>>) -> Option<String> {
    let newest = known.values().max_by_key(|records| records.version())?;
    ordered.iter().find_map(|(number, ordered)| {
        let ordered = (*ordered)?;
        let is = newest.node(1 + *number as u64)?.state;
        let has_left = (ordered, is) == (NodeState::Leaving, NodeState::Gone);
        (is != ordered && !has_left).then(|| format!("node {number} was ordered to be {ordered}, and is {is}"))
    })
}

/// What is not where the records want it, or not known to everybody.
fn misplaced(sim: &Sim, known: &BTreeMap<usize, Cluster>) -> Option<String> {
    let newest = known.values().max_by_key(|records| records.version())?;
    for (node, records) in known {
        // One that is gone is told nothing any more.
        let is_gone = newest
            .node(1 + *node as u64)
            .is_none_or(|node| node.state == NodeState::Gone);
        if !is_gone && records.version() != newest.version() {
            let has = records.version();
            let newest = newest.version();
            return Some(format!("node {node} knows records of version {has}, not {newest}"));
        }
    }
    let splits = Splits::of(newest);
    if splits.pending(newest).is_some() || splits.goal > newest.shard_count() {
        return Some(format!("shards are still being split: {splits:?}"));
    }
    if let Some(shard) = known
        .keys()
        .filter(|node| {
            newest
                .node(1 + **node as u64)
                .is_some_and(|node| node.state != NodeState::Gone)
        })
        .flat_map(|node| sim.replicas(*node))
        .flat_map(|core| core.replicas())
        .map(|(shard, _)| shard)
        .find(|shard| *shard >= newest.shard_count())
    {
        return Some(format!("shard {shard} was given up, and has a replica"));
    }
    let mut held: BTreeMap<u16, BTreeSet<u64>> = BTreeMap::new();
    let mut leaders: BTreeMap<u16, (u64, BTreeSet<u64>)> = BTreeMap::new();
    for node in known.keys() {
        // One that is gone hears nobody, and what it has left is nobody's.
        if newest
            .node(1 + *node as u64)
            .is_none_or(|node| node.state == NodeState::Gone)
        {
            continue;
        }
        for (shard, replica) in sim.replicas(*node).iter().flat_map(Replicas::replicas) {
            held.entry(shard).or_default().insert(1 + *node as u64);
            let members = replica.members();
            if replica.leads() && !members.changing {
                let voters = members.voters.iter().filter_map(|id| members.all.get(id));
                let led = (replica.term(), voters.map(|place| place.node).collect());
                let newest = leaders.entry(shard).or_default();
                if led.0 > newest.0 {
                    *newest = led;
                }
            }
        }
    }
    for shard in newest.shards() {
        let targets: BTreeSet<u64> = shard.targets.iter().copied().collect();
        let voters = leaders.get(&shard.number).map(|(_, voters)| voters);
        let holders = held.get(&shard.number);
        if voters != Some(&targets) || holders != Some(&targets) {
            return Some(format!(
                "shard {} is to be on nodes {targets:?} (by id), {voters:?} vote and {holders:?} have a replica",
                shard.number
            ));
        }
    }
    // What it still has is said above.
    if let Some(node) = newest.nodes().find(|node| node.state == NodeState::Leaving) {
        return Some(format!("node {} has not left", node.id - 1));
    }
    let replication = newest.config().map_or(0, |config| usize::from(config.replication));
    let nodes = newest.nodes().filter(|node| node.state.keeps_replicas()).count();
    let few = newest
        .shards()
        .find(|shard| shard.targets.len() != replication.min(nodes).max(1));
    few.map(|shard| format!("shard {} is to be on {:?} alone", shard.number, shard.targets))
}
