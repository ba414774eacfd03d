//! The report of `generation status` and `/v1/status`: the cluster's map and what its nodes say of their shards.

use std::cmp::Reverse;
use std::fmt::Write as _;

use bytesize::ByteSize;
use generation_client::{Client, Error};
use generation_proto::map::{Map, Node, NodeState};
use serde_json::{Value, json};

use crate::capacity;
use crate::evicted_queues::{self, EvictedQueues};
use crate::following::Following;
use crate::formats::Formats;
use crate::hit_curve::HitCurve;
use crate::memory::Memory;
use crate::quotas::{self, FullQuota};
use crate::survey::{Group, Health, Liveness, Survey};
use crate::zones::Zones;
use crate::{Schedules, losses, redundancy, stops, warnings};

/// The nodes, shards and backups of a cluster at one moment.
#[derive(Debug)]
pub struct Status {
    map: Map,
    survey: Survey,
    /// By number.
    shards: Vec<Health>,
    backups: Schedules,
    quotas: Vec<FullQuota>,
    evicted_queues: Vec<EvictedQueues>,
    followed: Vec<Following>,
    zones: Zones,
}

impl Status {
    /// Asks every node. Only an administrator learns about backups.
    ///
    /// # Errors
    /// Only if no node answers.
    pub async fn of(client: &Client) -> Result<Self, Error> {
        let mut map = client.map().await?;
        let survey = Survey::take(client, &map).await?;
        for (number, shard) in map.shards.iter_mut().enumerate() {
            survey.update_replicas(number, shard);
        }
        let backups = Schedules::of(client, survey.nodes()).await;
        let zones = Zones::fetch(client, &survey).await;
        let databases = quotas::report(&survey);
        Ok(Self {
            shards: survey.shards(&map),
            quotas: quotas::of(&databases),
            evicted_queues: evicted_queues::of(&databases),
            followed: databases
                .in_use()
                .filter_map(|(number, listed)| Following::of(number, &listed))
                .collect(),
            map,
            survey,
            backups,
            zones,
        })
    }

    /// A counter of a shard, as the node says it.
    fn shard(&self, node: u64, shard: usize, counter: &str) -> Option<u64> {
        self.survey.of_group(node, Group::Shard(shard), counter)
    }

    /// A counter summed over the shards that `node` holds.
    fn sum(&self, node: u64, counter: &str) -> u64 {
        (0..self.map.shards.len())
            .filter_map(|shard| self.shard(node, shard, counter))
            .sum()
    }

    /// The shards that a node leads only because nearly all of their requests arrive through it.
    fn led_for_clients(&self, node: u64) -> Vec<usize> {
        let is_for_clients = |shard: &usize| {
            self.shards[*shard].leader == Some(node) && self.shard(node, *shard, "leads_for_clients") == Some(1)
        };
        (0..self.shards.len()).filter(is_for_clients).collect()
    }

    /// What a node is doing. The map may be from a node that is cut off, so it only says whether a node is draining.
    fn state(&self, node: &Node) -> &'static str {
        match self.survey.liveness(node.id) {
            Liveness::Up if node.state == NodeState::Draining => "draining",
            Liveness::Up => "up",
            _ if self.survey.responds(node.id) => "down",
            _ => "unreachable",
        }
    }

    /// What a node uses for files and TCP, if it answers.
    fn io_backend(&self, node: u64) -> Option<&'static str> {
        let uses_io_uring = self.survey.get(node, "node.io_uring")? == 1;
        Some(if uses_io_uring { "io_uring" } else { "epoll" })
    }

    /// The version and the age of a node's access policy.
    fn policy(&self, node: u64) -> Option<(u64, u64)> {
        let get = |counter| self.survey.get(node, counter);
        get("node.access_policy_version").zip(get("node.access_policy_age_ms"))
    }

    fn formats(&self) -> Option<Formats> {
        Formats::of(&self.survey, self.map.nodes.iter().map(|node| node.id))
    }

    fn warnings(&self, node: u64) -> Vec<String> {
        warnings::of_node(&self.survey, node, self.map.shards.len())
    }

    /// A node that is in no cluster has lost no majority, and must not be told to recover one.
    fn problems(&self) -> Vec<String> {
        if self.map.epoch == 0 {
            return vec![self.survey.not_initialised().to_owned()];
        }
        let reached = self.quotas.iter().filter(|quota| quota.is_reached).map(FullQuota::text);
        self.survey.problems(&self.shards).into_iter().chain(reached).collect()
    }

    /// A shard's state as its replicas' nodes tell it, or as the map does where they do not.
    fn shard_view(&self, id: usize, shard: &generation_proto::map::Shard) -> ShardView {
        let mut replicas: Vec<ReplicaView> = shard
            .replicas
            .iter()
            .map(|replica| {
                let counter = |name| self.shard(replica.node, id, name);
                let hash = counter("state_hash_high").zip(counter("state_hash_low"));
                ReplicaView {
                    id: counter("replica").unwrap_or(replica.id),
                    node: replica.node,
                    core: counter("core").map_or(replica.core, |core| core as u16),
                    term: counter("term"),
                    votes: counter("votes").map(|votes| votes == 1),
                    applied: counter("index"),
                    last: counter("log_index").max(counter("index")),
                    // A cache keeps no snapshots, although Raft counts its state as one.
                    snapshot: counter("snapshot_index").filter(|_| !self.survey.is_cache()),
                    journal_bytes: counter("journal_bytes"),
                    records: counter("records"),
                    state_hash: hash.map(|(high, low)| u128::from(high) << 64 | u128::from(low)),
                }
            })
            .collect();
        // A wiped node is in its group twice until its lost replica is removed, but it holds only the newer one.
        replicas.sort_unstable_by_key(|replica| (replica.node, Reverse(replica.id)));
        replicas.dedup_by_key(|replica| replica.node);
        let leader = self.shards[id].leader;
        let leading = replicas.iter().find(|replica| Some(replica.node) == leader);
        let term = replicas.iter().filter_map(|replica| replica.term).max();
        let newest = || replicas.iter().filter_map(|replica| replica.applied).max();
        ShardView {
            leader,
            term: term.unwrap_or(shard.term),
            last: leading.and_then(|leader| leader.last).or_else(newest),
            replicas,
        }
    }

    /// The report for programs. 64-bit numbers are texts: they can pass 2^53.
    pub fn json(&self) -> Value {
        let nodes: Vec<Value> = self
            .map
            .nodes
            .iter()
            .map(|node| {
                let sum = |counter| self.sum(node.id, counter).to_string();
                json!({
                    "id": node.id,
                    "addr": node.addr.to_string(),
                    "state": self.state(node),
                    "responds": self.survey.responds(node.id),
                    "warnings": self.warnings(node.id),
                    "access_policy": self.policy(node.id).map(|(version, age_ms)| json!({ "version": version, "age_ms": age_ms })),
                    "stop_reserved_ms": self.survey.get(node.id, "node.stop_reserved_ms"),
                    "cores": node.cores,
                    "io_backend": self.io_backend(node.id),
                    "leads_for_clients": self.led_for_clients(node.id),
                    "records": sum("records"),
                    "used_bytes": sum("used_bytes"),
                    "budget_bytes": sum("budget_bytes"),
                    "memory": Memory::of(&self.survey, node.id).map(|memory| memory.json()),
                    "hits": sum("hits"),
                    "misses": sum("misses"),
                    "evictions": sum("evictions"),
                    "expirations": sum("expirations"),
                })
            })
            .collect();
        let shards = self.map.shards.iter().enumerate();
        let shards: Vec<Value> = shards.map(|(id, shard)| self.shard_json(id, shard)).collect();
        json!({
            "cluster": self.map.cluster,
            "durability": self.survey.durability(),
            "epoch": self.map.epoch,
            "nodes": nodes,
            "shards": shards,
            "format": self.formats(),
            "zones": self.zones.json(),
            "capacity": capacity::of(&self.survey).as_ref().map(capacity::json),
            "hit_curve": HitCurve::of(&self.survey),
            "losses": losses::of(&self.survey).iter().map(losses::Loss::json).collect::<Value>(),
            "broken_links": self.broken_links(),
            "quotas": self.quotas.iter().map(FullQuota::json).collect::<Value>(),
            "evicted_queues": self.evicted_queues.iter().map(EvictedQueues::json).collect::<Value>(),
            "followed": self.followed.iter().map(Following::json).collect::<Value>(),
            "problems": self.problems(),
            "backup": self.backups.json(),
        })
    }

    /// Each broken link, as each of its nodes reports it.
    fn broken_links(&self) -> Vec<Value> {
        let of_node = |node| {
            let relays = warnings::relays(&self.survey, node).into_iter();
            relays.map(move |(peer, relay)| json!({ "node": node, "peer": peer, "relay": relay }))
        };
        self.survey.nodes().flat_map(of_node).collect()
    }

    fn shard_json(&self, id: usize, shard: &generation_proto::map::Shard) -> Value {
        let view = self.shard_view(id, shard);
        let text = |number: Option<u64>| number.map(|number| number.to_string());
        let replicas: Vec<Value> = view
            .replicas
            .iter()
            .map(|replica| {
                json!({
                    "id": replica.id,
                    "node": replica.node,
                    "core": replica.core,
                    "votes": replica.votes,
                    "applied": text(replica.applied),
                    "lag": text(view.lag(replica)),
                    "catch_up": self.survey.catch_ups().json(replica.node, id),
                    "state_hash": replica.state_hash.map(|hash| format!("{hash:032x}")),
                    "records": text(replica.records),
                    "journal_bytes": text(replica.journal_bytes),
                    "snapshot": text(replica.snapshot),
                    "ended": warnings::ended(&self.survey, replica.node, id),
                })
            })
            .collect();
        json!({
            "id": id,
            "epoch": shard.epoch,
            "leader": view.leader,
            "majority": self.shards[id].has_majority(),
            "term": view.term.to_string(),
            "replicas": replicas,
        })
    }

    /// The report for people.
    pub fn text(&self) -> String {
        self.report(false)
    }

    /// [`Status::text`] with each part of the nodes' memory.
    pub fn text_with_memory(&self) -> String {
        self.report(true)
    }

    fn report(&self, with_memory: bool) -> String {
        let map = &self.map;
        let mut text = String::new();
        let views: Vec<ShardView> = map
            .shards
            .iter()
            .enumerate()
            .map(|(id, shard)| self.shard_view(id, shard))
            .collect();
        // Writing to a String cannot fail.
        let _ = writeln!(
            text,
            "cluster {}, durability {}, {} shards, map epoch {}",
            map.cluster,
            self.survey.durability(),
            map.shards.len(),
            map.epoch
        );
        for node in &map.nodes {
            let id = node.id;
            let address = node.addr;
            let cores = node.cores;
            let state = self.state(node);
            let led = views.iter().filter(|view| view.leader == Some(id)).count();
            let io = self.io_backend(id).map_or_default(|name| format!(" on {name}"));
            let _ = writeln!(
                text,
                "node {id}  {address}  {state}  {cores} cores{io}, leads {led} shards"
            );
            let for_clients = self.led_for_clients(id).len();
            if for_clients > 0 {
                let _ = writeln!(
                    text,
                    "  leads {for_clients} of them because their clients use this node"
                );
            }
            if self.survey.responds(id) {
                let sum = |counter| self.sum(id, counter);
                let _ = writeln!(
                    text,
                    "  {} entries, {} of {} used; {} hits, {} misses, {} evicted, {} expired",
                    sum("records"),
                    iec(sum("used_bytes")),
                    iec(self
                        .survey
                        .get(id, "node.memory_budget_bytes")
                        .unwrap_or_else(|| sum("budget_bytes"))),
                    sum("hits"),
                    sum("misses"),
                    sum("evictions"),
                    sum("expirations"),
                );
            }
            text.extend(Memory::of(&self.survey, id).map(|memory| memory.text(with_memory)));
            if let Some((version @ 1.., age_ms)) = self.policy(id) {
                let _ = writeln!(text, "  access policy {version}, age {} s", age_ms / 1000);
            }
            text.extend(self.survey.catch_ups().text(id).map(|line| format!("  {line}\n")));
            text.extend(stops::reservation(&self.survey, id).map(|line| format!("  {line}\n")));
            for warning in self.warnings(id) {
                let _ = writeln!(text, "  WARNING: {warning}");
            }
        }
        if map.epoch == 0 {
            return format!("{text}PROBLEM: {}\n", self.survey.not_initialised());
        }
        // The log indexes of a cache follow the clock, so they are long.
        let indexes = views
            .iter()
            .flat_map(|view| &view.replicas)
            .filter_map(|replica| replica.applied);
        let width = indexes.max().unwrap_or(0).to_string().len().max(9);
        let _ = writeln!(
            text,
            "{:>5}  {:>6}  {:>4}  {:>width$}  {:>10}  {:>width$}  lag",
            "shard", "leader", "term", "applied", "journal", "snapshot"
        );
        for (id, view) in views.iter().enumerate() {
            let _ = writeln!(text, "{id:>5}  {}", view.line(width));
        }
        text.extend(self.formats().as_ref().map(Formats::text));
        text.extend(capacity::of(&self.survey).as_ref().map(capacity::text));
        text.extend(capacity::loans_text(&self.survey));
        text.extend(HitCurve::of(&self.survey).as_ref().map(HitCurve::text));
        text.push_str(&losses::text(&self.survey));
        text.push_str(&self.zones.text());
        text.extend(redundancy::warning(&self.shards).map(|warning| format!("note: {warning}\n")));
        for quota in self.quotas.iter().filter(|quota| !quota.is_reached) {
            let _ = writeln!(text, "WARNING: {}", quota.text());
        }
        for evicted in &self.evicted_queues {
            let _ = writeln!(text, "WARNING: {}", evicted.text());
        }
        text.extend(self.followed.iter().map(|following| following.text() + "\n"));
        for problem in self.problems() {
            let _ = writeln!(text, "PROBLEM: {problem}");
        }
        text + &self.backups.text()
    }
}

/// A shard with its replicas.
struct ShardView {
    /// The leader's node.
    leader: Option<u64>,
    term: u64,
    /// Last entry of the leader's log.
    last: Option<u64>,
    replicas: Vec<ReplicaView>,
}

/// A replica. What its node did not tell is `None`.
struct ReplicaView {
    id: u64,
    node: u64,
    core: u16,
    term: Option<u64>,
    /// Whether every majority may count on it. One that joins is a learner first.
    votes: Option<bool>,
    /// Index of the last entry applied.
    applied: Option<u64>,
    /// Index of the last entry of its log.
    last: Option<u64>,
    /// Index of the last entry in its newest snapshot.
    snapshot: Option<u64>,
    journal_bytes: Option<u64>,
    records: Option<u64>,
    state_hash: Option<u128>,
}

impl ShardView {
    /// Entries of the leader's log that a replica has not applied. Nodes are asked one after the other, so it can be ahead of what
    /// the leader said.
    fn lag(&self, replica: &ReplicaView) -> Option<u64> {
        let (last, applied) = self.last.zip(replica.applied)?;
        Some(last.saturating_sub(applied))
    }

    /// The shard on one line: the leader's figures, or the first replica's that has any, and everybody's lag.
    fn line(&self, index_width: usize) -> String {
        let or_dash = |number: Option<String>| number.unwrap_or_else(|| "-".to_owned());
        let count = |number: Option<u64>| or_dash(number.map(|number| number.to_string()));
        let leads = |replica: &&ReplicaView| Some(replica.node) == self.leader && replica.applied.is_some();
        let shown = self.replicas.iter().find(leads);
        let shown = shown.or_else(|| self.replicas.iter().find(|replica| replica.applied.is_some()));
        let lags = self.replicas.iter().map(|replica| {
            let lag = or_dash(self.lag(replica).map(|lag| lag.to_string()));
            let learner = if replica.votes == Some(false) { " (learner)" } else { "" };
            format!("node {}: {lag}{learner}", replica.node)
        });
        let lags: Vec<String> = lags.collect();
        format!(
            "{:>6}  {:>4}  {:>index_width$}  {:>10}  {:>index_width$}  {}",
            or_dash(self.leader.map(|leader| leader.to_string())),
            self.term,
            count(shown.and_then(|replica| replica.applied)),
            or_dash(shown.and_then(|replica| replica.journal_bytes).map(iec)),
            // Index 0 is before every entry.
            count(shown.and_then(|replica| replica.snapshot).filter(|index| *index > 0)),
            lags.join(", "),
        )
    }
}

fn iec(bytes: u64) -> String {
    ByteSize::b(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use generation_proto::map::{Replica, Shard};

    use super::*;

    #[test]
    fn a_wiped_node_is_listed_once_while_its_lost_replica_is_in_the_group() {
        let replicas = [(1, 1), (2, 2), (3, 3), (4, 2), (5, 3)].map(|(id, node)| Replica { id, node, core: 0 });
        let shard = Shard {
            replicas: replicas.into(),
            ..Shard::default()
        };
        let survey = Survey::of_counters(2, [("shard.0.replica", 4), ("shard.0.votes", 0)]);
        let status = Status {
            map: Map {
                cluster: String::new(),
                epoch: 1,
                nodes: Vec::new(),
                ranges: Vec::new(),
                shards: vec![shard.clone()],
            },
            shards: vec![survey.health(Group::Shard(0), 1..=3, 0)],
            survey,
            backups: Schedules::default(),
            quotas: Vec::new(),
            evicted_queues: Vec::new(),
            followed: Vec::new(),
            zones: Zones::default(),
        };
        let view = status.shard_view(0, &shard);
        assert!(view.line(9).ends_with("  node 1: -, node 2: - (learner), node 3: -"));
        assert!(view.replicas.iter().map(|replica| replica.id).eq([1, 4, 5]));
    }
}
