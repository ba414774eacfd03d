//! A cluster that exists only as records. Its groups follow every change of them at once, and its shards are a full cache.

use std::collections::BTreeSet;

use generation_placement::budget::{Order, Report, Usage};
use generation_placement::cluster::placement::found;
use generation_placement::cluster::records::{Config, Node, NodeState, Record, RecordKey};
use generation_placement::cluster::{Cluster, GroupSeen, NodeSeen, Observed, ShardReport, Step};
use generation_proto::format;

const CORES: u16 = 16;
const NODE_BUDGET_BYTES: u64 = 64 << 30;
const REPLICA_BYTES: u64 = 256 << 20;

/// The zones of twenty consecutive nodes, which are divided 7 : 7 : 6.
const ZONES: &[u8; 20] = b"abcabcabcabcabcabcab";

pub(crate) struct Model {
    pub(crate) cluster: Cluster,
    /// The node that does not answer, and for how many milliseconds.
    pub(crate) dead: Option<(u64, u64)>,
    /// Whether shards serve requests, at rates that differ by a factor of up to 17.
    pub(crate) is_loaded: bool,
    /// By shard: its budget, and the number of the order that set it.
    budgets: Vec<(u64, u64)>,
}

fn node(id: u16) -> Node {
    let zone = char::from(ZONES[usize::from(id) % ZONES.len()]).to_string();
    Node::new(id.into(), ([192, 0, 2, 1], id).into(), zone, CORES, id.into())
}

/// A number below `end` that depends only on the shard.
fn scatter(shard: u16, end: u64) -> u64 {
    (u64::from(shard).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % end
}

impl Model {
    pub(crate) fn new(nodes: u16, shards: u16) -> Self {
        let mut model = Self {
            cluster: Cluster::new(),
            dead: None,
            is_loaded: false,
            budgets: Vec::new(),
        };
        let mut config = Config::new("model", 1, shards, 3);
        config.format = format::NEWEST;
        let nodes: Vec<Node> = (1..=nodes).map(node).collect();
        for record in found(&config, &nodes, 1).expect("the records are valid") {
            model.put(&record);
        }
        model
    }

    fn put(&mut self, record: &Record) {
        self.apply(&Step::new(&self.cluster, record, "").expect("the record is valid"));
    }

    pub(crate) fn apply(&mut self, step: &Step) {
        let applied = self.cluster.apply(&step.key, &step.value, self.cluster.version() + 1);
        applied.expect("the step is valid");
    }

    pub(crate) fn add_node(&mut self, id: u16) {
        self.put(&Record::Node(node(id)));
    }

    pub(crate) fn decommission(&mut self, id: u16) {
        let state = NodeState::Leaving;
        self.put(&Record::Node(Node { state, ..node(id) }));
    }

    fn is_alive(&self, node: u64) -> bool {
        self.dead.is_none_or(|(dead, _)| dead != node)
    }

    fn group(&self, key: RecordKey, targets: &[u64], home: Option<u64>) -> GroupSeen {
        let (voters, silent): (BTreeSet<u64>, _) = targets.iter().partition(|node| self.is_alive(**node));
        GroupSeen {
            leader: home.filter(|home| voters.contains(home)).or(voters.first().copied()),
            record: self.cluster.version_of(key),
            voters: &voters | &silent,
            silent,
            bytes: REPLICA_BYTES,
            ..GroupSeen::default()
        }
    }

    /// The leaders' reports in a round, by node. Sizes and rates vary a little from round to round.
    pub(crate) fn shard_reports(&self, round: u64) -> Vec<ShardReport> {
        let reports = self.cluster.shards().map(|shard| {
            let mut group = self.group(RecordKey::Shard(shard.number), &shard.targets, shard.home);
            let rate = 10_000 + 160_000 / (1 + scatter(shard.number, 200)) + round % 7 * 10;
            group.load = Some(if self.is_loaded { rate } else { 0 });
            group.bytes += round;
            ShardReport {
                shard: shard.number,
                epoch: shard.epoch,
                term: 1,
                group,
            }
        });
        let mut reports: Vec<ShardReport> = reports.collect();
        reports.sort_by_key(|report| report.group.leader);
        reports
    }

    /// The controller's observations in a round. Like the controller, it copies the reports.
    pub(crate) fn observe(&self, reports: &[ShardReport], round: u64) -> Observed {
        let mut seen = Observed::default();
        for node in self.cluster.nodes() {
            let dead = self.dead.filter(|(dead, _)| *dead == node.id);
            let node_seen = NodeSeen {
                alive: dead.is_none(),
                dead_for_ms: dead.map_or(0, |(_, for_ms)| for_ms + round),
                clock_ok: true,
                limit_bytes: NODE_BUDGET_BYTES,
                file_budget_bytes: NODE_BUDGET_BYTES,
                records: self.cluster.version(),
                ..NodeSeen::default()
            };
            seen.nodes.insert(node.id, node_seen);
        }
        seen.set_shards(&self.cluster, reports.to_vec());
        seen.count_used_bytes();
        let controller = self.cluster.controller().expect("the cluster is bootstrapped");
        seen.controller = self.group(RecordKey::Controller, &controller.targets, None);
        seen
    }

    /// The shards' reports to the coordinator of budgets. Each shard is full, and evicts entries of its own age.
    pub(crate) fn budget_reports(&mut self) -> Vec<Report> {
        let count = usize::from(self.cluster.shard_count());
        self.budgets.resize(count, (REPLICA_BYTES, 0));
        let shards = self.cluster.shards().zip(&self.budgets);
        let reports = shards.map(|(shard, &(bytes, acknowledged))| {
            let age_ms = 600_000 + scatter(shard.number, 600_000);
            let usage = Usage {
                budget_bytes: bytes,
                ceiling_bytes: bytes,
                used_bytes: bytes,
                inflow_bytes: 1 << 20,
                least_age_ms: age_ms,
                most_age_ms: age_ms + 10_000,
                can_evict: true,
                is_evicting: true,
                ..Usage::default()
            };
            Report {
                shard: shard.number,
                acknowledged,
                members: shard.targets.clone(),
                usage,
                ..Report::default()
            }
        });
        reports.collect()
    }

    pub(crate) fn carry_out(&mut self, order: &Order) {
        self.budgets[usize::from(order.shard)] = (order.budget_bytes, order.number);
    }
}
