//! Events: the differences between one observation and the last known state. Shards that change alike share one event.
//!
//! Backups and a cache's losses carry their own times. Any other change has the time of the observation that finds it. If that is the first
//! one, or follows a long pause, the change may be much older, and its event says so.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use serde::Serialize;

use super::Level;
use super::findings::{nodes_are, shards, shards_are, shards_were};
use super::observation::Observation;
use super::series::{Interval, LONGEST_INTERVAL_S};
use super::topology::{Direction, NodeState, ShardState, Topology};
use crate::losses;
use crate::survey::{self, Group};

/// The number of events that are kept.
pub(super) const MAX_EVENTS: usize = 200;

#[derive(Debug, Clone, Serialize)]
pub(super) struct Event {
    at_ms: u64,
    /// It happened at an unknown time before `at_ms`.
    is_undated: bool,
    pub(super) kind: Kind,
    level: Level,
    text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Node,
    Election,
    Shard,
    Move,
    Backup,
}

/// The newest events, and the state that they have led to.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    /// Oldest first.
    events: VecDeque<Event>,
    now_ms: u64,
    observed_at: Option<Instant>,
    /// No observation was made shortly before the present one.
    follows_pause: bool,
    nodes: BTreeMap<u64, NodeState>,
    /// The last leader of each group, and its term.
    leaders: BTreeMap<Group, (u64, u64)>,
    /// The shards that are under-replicated or unavailable.
    troubled: BTreeMap<usize, ShardState>,
    moving: BTreeSet<usize>,
    /// The epoch and the nodes of each shard when it was last at rest.
    placements: BTreeMap<usize, (u32, BTreeSet<u64>)>,
    /// The epoch that followed the last reported loss of each shard.
    losses: BTreeMap<u64, u64>,
    /// The times of the last good backup and of the last failure.
    backups: (u64, u64),
}

impl EventLog {
    pub(super) fn update(&mut self, now: &Observation, topology: &Topology, interval: &Interval) {
        self.now_ms = now.at_ms;
        let previous = self.observed_at.replace(now.at);
        self.follows_pause = previous.is_none_or(|at| now.at.duration_since(at).as_secs_f64() > LONGEST_INTERVAL_S);
        self.compare_backups(now);
        self.compare_nodes(topology, interval);
        self.compare_leaders(now, topology);
        self.compare_moves(topology);
        self.compare_shards(topology);
        self.compare_losses(now);
    }

    pub(super) fn newest_first(&self) -> Vec<Event> {
        self.events.iter().rev().cloned().collect()
    }

    fn push(&mut self, kind: Kind, level: Level, text: String) {
        self.insert(None, kind, level, text);
    }

    /// Adds an event about a new state, of which `subject` is a phrase such as `node 2 is`.
    fn push_state(&mut self, kind: Kind, level: Level, subject: &str, state: &str) {
        let already = if self.follows_pause { " already" } else { "" };
        self.push(kind, level, format!("{subject}{already} {state}"));
    }

    fn insert(&mut self, own_ms: Option<u64>, kind: Kind, level: Level, text: String) {
        let at_ms = own_ms.unwrap_or(self.now_ms);
        let place = self.events.partition_point(|event| event.at_ms <= at_ms);
        self.events.insert(
            place,
            Event {
                at_ms,
                is_undated: own_ms.is_none() && self.follows_pause,
                kind,
                level,
                text,
            },
        );
        if self.events.len() > MAX_EVENTS {
            self.events.pop_front();
        }
    }

    fn compare_nodes(&mut self, topology: &Topology, interval: &Interval) {
        let mut known = std::mem::take(&mut self.nodes);
        let is_first = known.is_empty();
        let mut changes: BTreeMap<(Level, &str), Vec<u64>> = BTreeMap::new();
        for node in &topology.nodes {
            let id = node.id.0;
            self.nodes.insert(id, node.state);
            let before = known.remove(&id);
            if before.is_none() && !is_first {
                self.push(Kind::Node, Level::Ok, format!("node {id} joined at {}", node.addr));
            }
            if interval.nodes.get(&id).is_some_and(|activity| activity.has_restarted) {
                self.push(Kind::Node, Level::Notice, format!("node {id} restarted"));
            }
            let change = match (before.unwrap_or(NodeState::Up), node.state) {
                (before, state) if before == state => continue,
                // It is starting, and its peers have reached it first.
                (NodeState::Down, NodeState::Unreachable) => continue,
                (_, NodeState::Down) => (Level::Warning, "down"),
                (_, NodeState::Unreachable) => (Level::Warning, "not responding"),
                (before, _) if before.is_silent() => (Level::Ok, "up again"),
                (_, NodeState::Draining) => (Level::Notice, "draining"),
                (_, NodeState::Leaving) => (Level::Notice, "leaving"),
                (_, NodeState::Up) => (Level::Ok, "back in service"),
            };
            changes.entry(change).or_default().push(id);
        }
        for ((level, what), ids) in changes {
            self.push_state(Kind::Node, level, &nodes_are(&ids), what);
        }
        if !known.is_empty() {
            self.push(
                Kind::Node,
                Level::Notice,
                format!("{} left the cluster", survey::nodes(known.into_keys())),
            );
        }
    }

    fn compare_leaders(&mut self, now: &Observation, topology: &Topology) {
        let controller = topology.controller.iter().map(|controller| &controller.health);
        let mut won: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for health in topology.shards.iter().map(|shard| &shard.health).chain(controller) {
            let Some(leader) = health.leader else { continue };
            let Some(term) = now.survey.of_group(leader, health.group, "term") else {
                continue;
            };
            if self
                .leaders
                .insert(health.group, (leader, term))
                .is_none_or(|before| before == (leader, term))
            {
                continue;
            }
            match health.group {
                Group::Shard(shard) => won.entry(leader).or_default().push(shard as u64),
                Group::Controller => self.push(
                    Kind::Election,
                    Level::Notice,
                    format!("node {leader} became leader of the controller"),
                ),
            }
        }
        for (leader, ids) in won {
            self.push(
                Kind::Election,
                Level::Notice,
                format!("node {leader} became leader of {}", shards(&ids)),
            );
        }
    }

    /// A small shard moves between two observations, so a completed move is told by the placement alone. A shard in a new epoch
    /// has not moved, but was restarted.
    fn compare_moves(&mut self, topology: &Topology) {
        let to = |nodes: BTreeSet<u64>| {
            if nodes.is_empty() {
                String::new()
            } else {
                format!(" to {}", survey::nodes(nodes))
            }
        };
        let mut changes: BTreeMap<(Level, String), Vec<u64>> = BTreeMap::new();
        for shard in &topology.shards {
            let change = if let Some(cause) = shard.move_cause {
                let arriving = shard
                    .replicas
                    .iter()
                    .filter(|replica| replica.direction == Some(Direction::In));
                let text = format!(
                    "began to move{} ({cause})",
                    to(arriving.map(|replica| replica.node.0).collect())
                );
                self.moving.insert(shard.id).then_some((Level::Notice, text))
            } else {
                self.moving.remove(&shard.id);
                let nodes: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.node.0).collect();
                let before = self.placements.insert(shard.id, (shard.epoch, nodes.clone()));
                before
                    .filter(|(epoch, before)| *epoch == shard.epoch && !before.is_empty() && *before != nodes)
                    .map(|(_, before)| {
                        let text = if nodes.is_subset(&before) {
                            format!("left {}", survey::nodes(&before - &nodes))
                        } else {
                            format!("moved{}", to(&nodes - &before))
                        };
                        (Level::Ok, text)
                    })
            };
            if let Some(change) = change {
                changes.entry(change).or_default().push(shard.id as u64);
            }
        }
        for ((level, what), ids) in changes {
            self.push(Kind::Move, level, format!("{} {what}", shards(&ids)));
        }
    }

    fn compare_shards(&mut self, topology: &Topology) {
        let mut changes: BTreeMap<(Level, &str), Vec<u64>> = BTreeMap::new();
        for shard in &topology.shards {
            let before = match shard.state {
                ShardState::Electing => continue,
                ShardState::Healthy | ShardState::Moving => self.troubled.remove(&shard.id),
                state => self.troubled.insert(shard.id, state),
            };
            let change = match (before, shard.state) {
                (Some(before), state) if before == state => continue,
                (_, ShardState::Unavailable) => (Level::Critical, "unavailable"),
                (Some(_), ShardState::UnderReplicated) => (Level::Warning, "available again, but under-replicated"),
                (None, ShardState::UnderReplicated) => (Level::Warning, "under-replicated"),
                (Some(_), _)
                    if shard
                        .replicas
                        .iter()
                        .filter(|replica| replica.direction != Some(Direction::In))
                        .count()
                        == 1 =>
                {
                    (Level::Ok, "available again")
                }
                (Some(_), _) => (Level::Ok, "fully replicated again"),
                (None, _) => continue,
            };
            changes.entry(change).or_default().push(shard.id as u64);
        }
        for ((level, what), ids) in changes {
            self.push_state(Kind::Shard, level, &shards_are(&ids), what);
        }
    }

    fn compare_losses(&mut self, now: &Observation) {
        let mut lost = losses::lost_shards(&now.survey);
        lost.retain(|lost| self.losses.get(&lost.shard) < Some(&lost.epoch));
        self.losses.extend(lost.iter().map(|lost| (lost.shard, lost.epoch)));
        for loss in losses::grouped(lost) {
            let text = format!("{} lost, {}", shards_were(&loss.shards), loss.extent());
            let at_ms = now.at_ms.saturating_sub(loss.age_ms);
            self.insert(Some(at_ms), Kind::Shard, Level::Critical, text);
        }
    }

    fn compare_backups(&mut self, now: &Observation) {
        if let Some(id) = now.backups.last_good().filter(|id| id.started_ms() > self.backups.0) {
            self.backups.0 = id.started_ms();
            self.insert(
                Some(id.started_ms()),
                Kind::Backup,
                Level::Ok,
                format!("backup {id} was taken"),
            );
        }
        if let Some((at_ms, node, message)) = now.backups.last_error().filter(|(at_ms, ..)| *at_ms > self.backups.1) {
            self.backups.1 = at_ms;
            self.insert(
                Some(at_ms),
                Kind::Backup,
                Level::Warning,
                format!("a backup failed on node {node}: {message}"),
            );
        }
    }
}
