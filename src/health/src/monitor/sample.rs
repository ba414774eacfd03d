//! One point of the charts.

use serde::Serialize;

use super::series::{Activity, Interval};
use super::topology::{Clients, Topology};

/// One point of the charts. A figure is `None` if nothing was measured.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Sample {
    pub(super) at_ms: u64,
    reads_per_s: Option<f64>,
    writes_per_s: Option<f64>,
    read_p50_us: Option<u64>,
    read_p99_us: Option<u64>,
    write_p50_us: Option<u64>,
    write_p99_us: Option<u64>,
    hit_ratio: Option<f64>,
    failures_per_s: Option<f64>,
    refusals_per_s: Option<f64>,
    evictions_per_s: Option<f64>,
    expirations_per_s: Option<f64>,
    /// Connected clients, by protocol.
    native_clients: Option<u64>,
    redis_clients: Option<u64>,
    http_clients: Option<u64>,
    /// Of one replica of each shard; `None` if a shard has none that answers.
    used_bytes: Option<u64>,
    budget_bytes: Option<u64>,
}

impl Sample {
    pub(super) fn of(at_ms: u64, interval: &Interval, topology: &Topology) -> Self {
        let total = |rate: fn(&Activity) -> f64| {
            let total = interval.nodes.values().map(rate).reduce(|a, b| a + b)?;
            Some((total * 10.0).round() / 10.0)
        };
        let removals = |rate: f64| (!interval.nodes.is_empty()).then(|| (rate * 10.0).round() / 10.0);
        let clients = |count: fn(&Clients) -> u64| {
            let counts = topology.nodes.iter().filter_map(|node| node.clients.as_ref());
            counts.map(count).reduce(|a, b| a + b)
        };
        let is_complete = topology.shards.iter().all(|shard| shard.budget_bytes.is_some());
        let lookups = interval.hits + interval.misses;
        Self {
            at_ms,
            reads_per_s: total(|node| node.reads_per_s),
            writes_per_s: total(|node| node.writes_per_s),
            read_p50_us: interval.reads.quantile(0.5),
            read_p99_us: interval.reads.quantile(0.99),
            write_p50_us: interval.writes.quantile(0.5),
            write_p99_us: interval.writes.quantile(0.99),
            hit_ratio: (lookups > 0).then(|| interval.hits as f64 / lookups as f64),
            failures_per_s: total(|node| node.failures_per_s),
            refusals_per_s: total(|node| node.refusals_per_s),
            evictions_per_s: removals(interval.evictions_per_s),
            expirations_per_s: removals(interval.expirations_per_s),
            native_clients: clients(|clients| clients.native),
            redis_clients: clients(|clients| clients.redis),
            http_clients: clients(|clients| clients.http),
            used_bytes: topology.shards.iter().map(|shard| shard.used_bytes).sum(),
            budget_bytes: is_complete.then_some(topology.budget_bytes),
        }
    }
}
