//! The nodes and shards of one observation, and the state of each.
//!
//! A leader transfer leaves a shard without a leader for a moment, and a new voter is behind for a moment. Such conditions count only
//! after [`GRACE`]. A lost majority and a dead replica count at once.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use generation_placement::cluster::records::NodeState as Membership;
use generation_proto::map;
use serde::{Serialize, Serializer};

use super::observation::Observation;
use super::series::Interval;
use crate::survey::{Group, Health, Liveness, Member, Survey};
use crate::warnings;

/// How long a shard may be without a leader, or short of caught-up voters, in normal operation.
const GRACE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Topology {
    pub(super) nodes: Vec<Node>,
    /// By number.
    pub(super) shards: Vec<Shard>,
    pub(super) controller: Option<Controller>,
    /// What one replica of each shard may hold in all, on the nodes that answer.
    pub(super) budget_bytes: u64,
}

/// A node's id. It is text in JSON, because it can pass 2^53.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeId(pub(super) u64);

/// A node. Its figures are `None` if it does not answer.
#[derive(Debug, Serialize)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) addr: String,
    zone: String,
    cores: u16,
    pub(super) state: NodeState,
    replicas: usize,
    leads: usize,
    /// The highest of its replicas'.
    lag: Option<u64>,
    used_bytes: Option<u64>,
    budget_bytes: Option<u64>,
    pub(super) clients: Option<Clients>,
    /// The CPU time of its process, in cores.
    cpu: Option<f64>,
    /// Free space on the file system of its data directory.
    disk_available_bytes: Option<u64>,
    version: Option<String>,
    uptime_ms: Option<u64>,
    operations_per_s: Option<f64>,
    pub(super) warnings: Vec<String>,
}

/// A node's authenticated connections, by protocol.
#[derive(Debug, Serialize)]
pub(super) struct Clients {
    pub(super) native: u64,
    pub(super) redis: u64,
    pub(super) http: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeState {
    Up,
    Draining,
    Leaving,
    /// It does not answer, but other nodes are connected to it, or only a minority of the nodes misses it.
    Unreachable,
    Down,
}

/// A shard. Its figures are those of its most advanced replica.
#[derive(Debug, Serialize)]
pub(super) struct Shard {
    pub(super) id: usize,
    pub(super) state: ShardState,
    leader: Option<NodeId>,
    pub(super) term: u64,
    /// It rises when the shard restarts after the loss of its replicas.
    #[serde(skip)]
    pub(super) epoch: u32,
    records: Option<u64>,
    pub(super) used_bytes: Option<u64>,
    pub(super) budget_bytes: Option<u64>,
    /// Why its replicas are moving, if they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) move_cause: Option<&'static str>,
    pub(super) replicas: Vec<Replica>,
    #[serde(skip)]
    pub(super) health: Health,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ShardState {
    Healthy,
    Moving,
    /// Without a leader for less than [`GRACE`].
    Electing,
    UnderReplicated,
    Unavailable,
}

#[derive(Debug, Serialize)]
pub(super) struct Replica {
    pub(super) node: NodeId,
    role: &'static str,
    /// Entries of the leader's log that it has not applied.
    lag: Option<u64>,
    #[serde(rename = "move", skip_serializing_if = "Option::is_none")]
    pub(super) direction: Option<Direction>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Direction {
    In,
    Out,
}

#[derive(Debug, Serialize)]
pub(super) struct Controller {
    leader: Option<NodeId>,
    nodes: Vec<NodeId>,
    #[serde(skip)]
    pub(super) health: Health,
}

/// Since when each shard has been without a leader, or short of caught-up voters.
#[derive(Debug, Default)]
pub(super) struct Onsets {
    leaderless: BTreeMap<usize, Instant>,
    short: BTreeMap<usize, Instant>,
}

impl Topology {
    pub(super) fn of(now: &Observation, interval: &Interval, onsets: &mut Onsets) -> Self {
        let shards = now.map.shards.iter().enumerate();
        let shards: Vec<Shard> = shards.map(|(id, listed)| Shard::of(now, id, listed, onsets)).collect();
        let membership = |node: &map::Node| Some(now.records.as_ref()?.node(node.id)?.state);
        let nodes = now
            .map
            .nodes
            .iter()
            .filter(|node| membership(node) != Some(Membership::Gone));
        let nodes = nodes.map(|node| Node::of(now, node, membership(node), &shards, interval));
        let controller = now.records.as_ref().and_then(|records| records.controller());
        let controller = controller.map(|group| {
            let health = now.survey.health(Group::Controller, group.targets.iter().copied(), 0);
            Controller {
                leader: health.leader.map(NodeId),
                nodes: group.targets.iter().copied().map(NodeId).collect(),
                health,
            }
        });
        Self {
            nodes: nodes.collect(),
            budget_bytes: total_budget(&now.survey, &shards),
            shards,
            controller,
        }
    }
}

/// Divides each node's budget among its voting replicas in proportion to theirs, and sums the smallest part of each shard.
///
/// The shards' own budgets do not add up to that: one that was never written has only a nominal budget, and some memory is not given out.
fn total_budget(survey: &Survey, shards: &[Shard]) -> u64 {
    let budgets = |shard: &Shard| -> Vec<(u64, u64)> {
        let counter = |node, name| survey.of_group(node, Group::Shard(shard.id), name);
        let nodes = shard.replicas.iter().map(|replica| replica.node.0);
        let voters = nodes.filter(|node| counter(*node, "votes") != Some(0));
        voters
            .filter_map(|node| Some((node, counter(node, "budget_bytes")?)))
            .collect()
    };
    let budgets: Vec<Vec<(u64, u64)>> = shards.iter().map(budgets).collect();
    let mut sums: BTreeMap<u64, u64> = BTreeMap::new();
    for (node, bytes) in budgets.iter().flatten() {
        *sums.entry(*node).or_default() += bytes;
    }
    let part = |&(node, bytes): &(u64, u64)| {
        let whole = survey.get(node, "node.memory_budget_bytes").unwrap_or(sums[&node]);
        (u128::from(bytes) * u128::from(whole) / u128::from(sums[&node].max(1))) as u64
    };
    budgets
        .iter()
        .filter_map(|replicas| replicas.iter().map(part).min())
        .sum()
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl Node {
    fn of(
        now: &Observation,
        node: &map::Node,
        membership: Option<Membership>,
        shards: &[Shard],
        interval: &Interval,
    ) -> Self {
        let survey = &now.survey;
        let id = NodeId(node.id);
        let held = shards
            .iter()
            .filter_map(|shard| Some((shard, shard.replicas.iter().find(|replica| replica.node == id)?)));
        let held: Vec<(&Shard, &Replica)> = held.collect();
        let sum = |counter| {
            let values = held
                .iter()
                .filter_map(|(shard, _)| survey.of_group(node.id, Group::Shard(shard.id), counter));
            survey.responds(node.id).then(|| values.sum())
        };
        let activity = interval.nodes.get(&node.id);
        let own = |counter: &str| survey.get(node.id, &format!("node.{counter}"));
        let clients = || {
            Some(Clients {
                native: own("clients.native")?,
                redis: own("clients.redis")?,
                http: own("clients.http")?,
            })
        };
        let version = || {
            Some(format!(
                "{}.{}.{}",
                own("version.major")?,
                own("version.minor")?,
                own("version.patch")?
            ))
        };
        Self {
            id,
            addr: node.addr.to_string(),
            zone: node.zone.clone(),
            cores: node.cores,
            state: match (survey.responds(node.id), membership) {
                _ if survey.liveness(node.id) == Liveness::Down => NodeState::Down,
                (false, _) => NodeState::Unreachable,
                (true, Some(Membership::Leaving)) => NodeState::Leaving,
                (true, Some(Membership::Draining)) => NodeState::Draining,
                (true, _) => NodeState::Up,
            },
            replicas: held.len(),
            leads: held.iter().filter(|(shard, _)| shard.leader == Some(id)).count(),
            lag: held.iter().filter_map(|(_, replica)| replica.lag).max(),
            used_bytes: sum("used_bytes"),
            budget_bytes: own("memory_budget_bytes").or_else(|| sum("budget_bytes")),
            clients: clients(),
            cpu: activity.and_then(|activity| activity.cpu),
            disk_available_bytes: own("disk_available_bytes"),
            version: version(),
            uptime_ms: own("uptime_ms"),
            operations_per_s: activity.map(|activity| (activity.reads_per_s + activity.writes_per_s).round()),
            warnings: warnings::of_node(survey, node.id, shards.len()),
        }
    }
}

impl NodeState {
    pub(super) fn is_silent(self) -> bool {
        matches!(self, Self::Unreachable | Self::Down)
    }
}

impl Shard {
    fn of(now: &Observation, id: usize, shard: &map::Shard, onsets: &mut Onsets) -> Self {
        let survey = &now.survey;
        let group = Group::Shard(id);
        let mapped: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
        let record = now.records.as_ref().and_then(|records| records.shard(id as u16));
        let targets = record.map_or_else(|| mapped.clone(), |record| record.targets.iter().copied().collect());
        let recorded_epoch = record.map_or(shard.epoch, |record| record.epoch);
        // The replicas of an earlier epoch are lost, and nothing moves from them.
        let (listed, planned) = match recorded_epoch.cmp(&shard.epoch) {
            Ordering::Greater => (targets.clone(), targets),
            Ordering::Equal => (mapped, targets),
            Ordering::Less => (mapped.clone(), mapped),
        };
        let health = survey.health(group, &listed | &planned, shard.leader);
        let is_moving = listed != planned;
        let counter = |node: u64, name| survey.of_group(node, group, name);
        let newest = health
            .members
            .keys()
            .copied()
            .max_by_key(|node| counter(*node, "index"));
        let figure = |name| {
            counter(
                health.leader.filter(|leader| survey.responds(*leader)).or(newest)?,
                name,
            )
        };
        // A node may still hold the remains of a replica that has moved away.
        let is_current = |node: u64| listed.contains(&node) || planned.contains(&node) || health.leader == Some(node);
        let members = health.members.iter().filter(|(node, _)| is_current(**node));
        let replicas = members.map(|(&node, &member)| {
            let is_new = !listed.contains(&node) || matches!(member, Member::Learner | Member::Absent);
            Replica {
                node: NodeId(node),
                role: role(member, survey.liveness(node), health.leader == Some(node)),
                lag: lag(survey, group, node, figure("log_index").max(figure("index"))),
                direction: match (is_moving, planned.contains(&node)) {
                    (true, false) => Some(Direction::Out),
                    (true, true) if is_new => Some(Direction::In),
                    _ => None,
                },
            }
        });
        Self {
            id,
            state: state(id, &health, planned.len(), is_moving, now.at, onsets),
            leader: health.leader.map(NodeId),
            term: figure("term").unwrap_or(shard.term),
            epoch: recorded_epoch.max(shard.epoch),
            records: figure("records"),
            used_bytes: figure("used_bytes"),
            budget_bytes: figure("budget_bytes"),
            move_cause: record.filter(|_| is_moving).map(|record| record.cause.name()),
            replicas: replicas.collect(),
            health,
        }
    }
}

fn role(member: Member, liveness: Liveness, leads: bool) -> &'static str {
    match member {
        Member::Hidden | Member::CutOff | Member::Down if liveness == Liveness::Down => "down",
        Member::Hidden | Member::CutOff | Member::Down => "unreachable",
        Member::Failed => "failed",
        _ if leads => "leader",
        Member::Voter => "follower",
        Member::Behind => "behind",
        Member::Learner => "learner",
        Member::Absent => "planned",
    }
}

/// Nodes answer at different moments, so a replica can be ahead of `last`.
fn lag(survey: &Survey, group: Group, node: u64, last: Option<u64>) -> Option<u64> {
    Some(last?.saturating_sub(survey.of_group(node, group, "index")?))
}

fn state(id: usize, health: &Health, wanted: usize, is_moving: bool, at: Instant, onsets: &mut Onsets) -> ShardState {
    let lasts = |since: &mut BTreeMap<usize, Instant>, holds: bool| {
        if !holds {
            since.remove(&id);
        }
        holds && at.duration_since(*since.entry(id).or_insert(at)) >= GRACE
    };
    let is_short = health.left_without(&[]) < wanted;
    let stays_short = lasts(&mut onsets.short, is_short);
    let stays_leaderless = lasts(&mut onsets.leaderless, health.leader.is_none());
    let is_lost = |member: &Member| matches!(member, Member::Failed | Member::Hidden | Member::CutOff | Member::Down);
    if stays_leaderless || !health.has_majority() {
        ShardState::Unavailable
    } else if stays_short || (is_short && health.members.values().any(is_lost)) {
        ShardState::UnderReplicated
    } else if health.leader.is_none() {
        ShardState::Electing
    } else if is_moving {
        ShardState::Moving
    } else {
        ShardState::Healthy
    }
}
