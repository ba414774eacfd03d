//! Rates, ratios and latency quantiles, from the differences between the counters of two observations.

use std::collections::BTreeMap;

use generation_proto::diagnostics::{BUCKETS_US, operation_name, outcome_name};
use generation_proto::{Class, Opcode, OpcodeKind, Status};

use super::observation::Observation;

/// Rates and changes over a longer time than this would be shown as if they were current.
pub(super) const LONGEST_INTERVAL_S: f64 = 60.0;

/// What happened between two observations, on the nodes that answered both.
#[derive(Debug, Default)]
pub(super) struct Interval {
    pub(super) nodes: BTreeMap<u64, Activity>,
    pub(super) reads: Histogram,
    pub(super) writes: Histogram,
    pub(super) hits: u64,
    pub(super) misses: u64,
    /// Entries removed by the shards' leaders.
    pub(super) evictions_per_s: f64,
    pub(super) expirations_per_s: f64,
}

/// What happened on one node.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) has_restarted: bool,
    pub(super) reads_per_s: f64,
    pub(super) writes_per_s: f64,
    /// Requests about keys that could not be executed or are in doubt, and those that were refused for what they are.
    pub(super) failures_per_s: f64,
    pub(super) refusals_per_s: f64,
    /// The CPU time of the process, in cores.
    pub(super) cpu: Option<f64>,
    /// Requests refused because a shard or a disk was full.
    pub(super) out_of_memory: u64,
    pub(super) read_only: u64,
}

/// Requests by bucket of [`BUCKETS_US`]; the last holds the slower ones.
#[derive(Debug, Default)]
pub(super) struct Histogram([u64; BUCKETS_US.len() + 1]);

impl Interval {
    pub(super) fn between(before: Option<&Observation>, now: &Observation) -> Self {
        let mut interval = Self::default();
        let Some(before) = before else { return interval };
        for (&node, answered) in &now.answered {
            let Some(earlier) = before.answered.get(&node) else {
                continue;
            };
            let seconds = answered.duration_since(*earlier).as_secs_f64();
            if seconds <= 0.0 || seconds > LONGEST_INTERVAL_S {
                continue;
            }
            let mut activity = Activity {
                has_restarted: now.survey.get(node, "node.turns") < before.survey.get(node, "node.turns"),
                cpu: now.survey.get(node, "node.cpu_ms").map(|_| 0.0),
                ..Activity::default()
            };
            for (name, value) in now.survey.counters(node) {
                // Counters begin at 0 when a node restarts, and a replica's also when it is rebuilt.
                let base = before.survey.get(node, name).filter(|_| !activity.has_restarted);
                let increase = value.checked_sub(base.unwrap_or(0)).unwrap_or(value);
                if increase > 0 {
                    interval.add(&mut activity, name, increase, seconds);
                    // Every replica removes the same entries, and a new one repeats those in its log.
                    if base.is_some() {
                        let leads = |shard: &str| now.survey.get(node, &format!("shard.{shard}.leads")) != Some(0);
                        interval.add_removals(name, increase as f64 / seconds, leads);
                    }
                }
            }
            interval.nodes.insert(node, activity);
        }
        interval
    }

    fn add(&mut self, activity: &mut Activity, name: &str, increase: u64, seconds: f64) {
        let mut parts = name.splitn(4, '.');
        match std::array::from_fn(|_| parts.next().unwrap_or("")) {
            ["node", "reads", "", ""] => activity.reads_per_s = increase as f64 / seconds,
            ["node", "writes", "", ""] => activity.writes_per_s = increase as f64 / seconds,
            ["node", "cpu_ms", "", ""] => activity.cpu = Some(increase as f64 / 1e3 / seconds),
            ["node", "requests", operation, outcome] => activity.add_outcome(operation, outcome, increase, seconds),
            ["node", "latency", operation, bucket] => match kind_of(operation) {
                Some(OpcodeKind::Read | OpcodeKind::MultiRead) => self.reads.add(bucket, increase),
                Some(OpcodeKind::Write | OpcodeKind::MultiWrite) => self.writes.add(bucket, increase),
                _ => {}
            },
            ["shard", _, "hits", ""] => self.hits += increase,
            ["shard", _, "misses", ""] | ["node", "failure_misses", "", ""] => self.misses += increase,
            _ => {}
        }
    }

    fn add_removals(&mut self, name: &str, per_s: f64, leads: impl Fn(&str) -> bool) {
        match name.strip_prefix("shard.").and_then(|rest| rest.split_once('.')) {
            Some((shard, "evictions")) if leads(shard) => self.evictions_per_s += per_s,
            Some((shard, "expirations")) if leads(shard) => self.expirations_per_s += per_s,
            _ => {}
        }
    }
}

impl Activity {
    fn add_outcome(&mut self, operation: &str, outcome: &str, increase: u64, seconds: f64) {
        match outcome {
            "out_of_memory" => self.out_of_memory += increase,
            "read_only" => self.read_only += increase,
            _ => {}
        }
        if matches!(kind_of(operation), None | Some(OpcodeKind::Node | OpcodeKind::Admin)) {
            return;
        }
        let status = Status::ALL.iter().find(|status| outcome_name(status.code()) == outcome);
        match status.map(|status| (*status, status.class())) {
            Some((Status::OutOfMemory, _) | (_, Class::Rejected)) | None => {
                self.refusals_per_s += increase as f64 / seconds;
            }
            Some((Status::Moved, _) | (_, Class::Ok | Class::Answer)) => {}
            Some((_, Class::NotProposed | Class::InDoubt)) => self.failures_per_s += increase as f64 / seconds,
        }
    }
}

/// The kind of the operation that counters name so.
fn kind_of(operation: &str) -> Option<OpcodeKind> {
    let opcode = Opcode::ALL
        .iter()
        .find(|opcode| operation_name(opcode.code()) == operation);
    opcode.map(|opcode| opcode.kind())
}

impl Histogram {
    /// Adds to the bucket named `le_US` or `le_inf`. Other names are ignored.
    fn add(&mut self, name: &str, count: u64) {
        if let Some(bound) = name.strip_prefix("le_") {
            let bound = bound.parse().unwrap_or(u64::MAX);
            self.0[BUCKETS_US.partition_point(|known| *known < bound)] += count;
        }
    }

    /// Interpolates within the bucket, as Prometheus's `histogram_quantile` does.
    #[expect(clippy::cast_sign_loss, reason = "the rank is positive until its bucket is found")]
    pub(super) fn quantile(&self, fraction: f64) -> Option<u64> {
        let total: u64 = self.0.iter().sum();
        let mut rank = fraction * total as f64;
        let mut lower = 0;
        for (count, upper) in self.0.into_iter().zip(BUCKETS_US) {
            if count > 0 && rank <= count as f64 {
                return Some(lower + ((upper - lower) as f64 * rank / count as f64).round() as u64);
            }
            (rank, lower) = (rank - count as f64, upper);
        }
        (total > 0).then_some(lower)
    }
}
