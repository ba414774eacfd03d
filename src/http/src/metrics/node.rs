//! Translates the names of `Stats` into metrics.

use std::collections::BTreeMap;

use generation_proto::reply::Stat;
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};

use super::families::{Families, Family};

/// The counters `node.*` that are metrics as they are: name in `Stats`, divisor, type, name of the metric, help.
#[rustfmt::skip]
const PLAIN: &[(&str, u64, MetricType, &str, &str)] = &[
    ("cores", 1, Gauge, "cores", "Cores that serve requests."),
    ("shards", 1, Gauge, "replicas", "Shard replicas on this node."),
    ("shards_led", 1, Gauge, "shards_led", "Shards that this node leads."),
    ("shards_leaderless", 1, Gauge, "shards_leaderless", "Replicas on this node that know no live leader with a majority."),
    ("shards_under_replicated", 1, Gauge, "shards_under_replicated", "Shards led by this node with fewer live voters than planned."),
    ("elections", 1, Counter, "elections", "Shard elections won by this node, including leadership transfers."),
    ("transfers_to_clients", 1, Counter, "transfers_to_clients", "Leadership transfers that this node started, to the node through which a shard's requests arrive."),
    ("slow_requests", 1, Counter, "slow_requests", "Entries added to the slow-request log."),
    ("requests_to_other_nodes", 1, Counter, "forwarded_requests", "Attempts to execute a request on another node."),
    ("failure_misses", 1, Counter, "failure_misses", "Plain reads of a cache that were misses because the only copy of their shard had failed."),
    ("shards_lost", 1, Counter, "shards_lost", "Shards of a cache that were lost and started empty. Every node counts those of the whole cluster."),
    ("entries_lost", 1, Counter, "entries_lost", "An estimate of the entries in the shards that a cache has lost. Every node counts those of the whole cluster."),
    ("requests_shed", 1, Counter, "overload_refusals", "Requests that were refused because their shard, or the link to it, was overloaded."),
    ("overloaded_ms", 1_000, Counter, "overloaded_seconds", "Time for which cores refused requests for overload or did not keep up with their input, summed."),
    ("overloaded_cores", 1, Gauge, "overloaded_cores", "Cores that are offered more than their CPU, disk or links can carry."),
    ("requests_delayed", 1, Counter, "rate_limit_delays", "Requests that waited for the limits of their client's roles."),
    ("requests_rate_limited", 1, Counter, "rate_limit_refusals", "Requests refused for the limits of their client's roles."),
    ("connections", 1, Gauge, "connections", "Open QUIC connections, of clients and peers."),
    ("sends_refused", 1, Counter, "refused_sends", "Sends of QUIC packets that the kernel refused."),
    ("redis_connections", 1, Gauge, "redis_connections", "Open Redis connections."),
    ("redis_blocked_clients", 1, Gauge, "redis_blocked_clients", "Redis clients that wait in a blocking command."),
    ("redis_commands", 1, Counter, "redis_commands", "Redis commands read."),
    ("redis_unsupported", 1, Counter, "redis_unsupported_commands", "Redis commands that are not supported."),
    ("redis_redirects", 1, Counter, "redis_redirects", "Commands of Redis Cluster clients that were answered MOVED."),
    ("redis_subscribers", 1, Gauge, "redis_subscribers", "Redis connections with subscriptions."),
    ("redis_published", 1, Counter, "redis_published_messages", "Messages that Redis clients have published."),
    ("redis_delivered", 1, Counter, "redis_delivered_messages", "Messages given to Redis subscribers."),
    ("redis_retries", 1, Counter, "redis_retries", "Requests for Redis commands that the node sent again."),
    ("redis_scripts", 1, Counter, "redis_script_runs", "Runs of Lua scripts, repeated ones included."),
    ("watchers", 1, Gauge, "watchers", "Active watches, counted on each core that serves one."),
    ("log_lines_dropped", 1, Counter, "log_lines_dropped", "Lines of the log that were dropped because its reader did not keep up."),
    ("snapshots", 1, Counter, "snapshots", "Snapshots written."),
    ("snapshot_failures", 1, Counter, "snapshot_failures", "Failed attempts to write a snapshot."),
    ("journal_failed", 1, Gauge, "journal_failed", "Whether a journal has failed. The node then needs a restart."),
    ("disk_full", 1, Gauge, "disk_full", "Whether the disk has no room for a snapshot or a journal segment. The node then hands its leaderships over."),
    ("disk_hung", 1, Gauge, "disk_hung", "Whether a journal write does not complete. The node then hands its leaderships over."),
    ("disk_slow", 1, Gauge, "disk_slow", "Whether journal writes take much longer than on the other nodes. The node then hands its leaderships over."),
    ("link_lossy", 1, Gauge, "link_lossy", "Whether the node's links lose many more packets than those between other nodes. It then hands its leaderships over."),
    ("clock_wrong", 1, Gauge, "clock_wrong", "Whether the node's clock is far from the time that the other nodes confirm. It then hands its leaderships over."),
    ("core_stuck", 1, Gauge, "core_stuck", "Whether a core was stuck within the last 5 s. The node then hands its leaderships over."),
    ("cpu_starved", 1, Gauge, "cpu_starved", "Whether the node waits for a processor much longer than most others. It then hands its leaderships over."),
    ("flapping_peers", 1, Gauge, "flapping_peers", "Nodes that this one gives no leaderships because they keep failing."),
    ("journal_throttled_ms", 1_000, Counter, "journal_throttled_seconds", "Time that writes were held back for snapshots or catch-ups, on the worst core."),
    ("disk_available_bytes", 1, Gauge, "disk_available_bytes", "Free space on the file system of the data directory."),
    ("clock_skew_ms", 1_000, Gauge, "clock_skew_seconds", "Distance of this node's clock from those of the other nodes."),
    ("format", 1, Gauge, "cluster_format", "The format version that the cluster uses."),
    ("access_policy_version", 1, Gauge, "access_policy_version", "The version of the enforced access policy; 0 is the default policy."),
    ("access_policy_age_ms", 1_000, Gauge, "access_policy_age_seconds", "Time since the access policy was last known to be current."),
    ("access_policy_error", 1, Gauge, "access_policy_error", "Whether the newest access policy could not be loaded."),
];

/// The counters `node.*` of refused or closed connections, with their label.
const REFUSALS: &[(&str, &str)] = &[
    ("connections_refused", "limit"),
    ("connections_crowded", "address_limit"),
    ("connections_unauthorized", "unauthorized"),
    ("connections_revoked", "revoked"),
    ("handshake_timeouts", "handshake_timeout"),
    ("connections_timed_out", "timeout"),
    ("connections_overloading", "overloading"),
    ("connections_malformed", "malformed"),
    ("redis_connections_refused", "redis_limit"),
    ("redis_connections_timed_out", "redis_timeout"),
    ("redis_connections_overloading", "redis_overloading"),
    ("redis_connections_malformed", "redis_malformed"),
    ("redis_connections_in_doubt", "redis_in_doubt"),
    ("redis_connections_missed", "redis_missed_message"),
    ("redis_tls_failures", "redis_tls"),
];

/// The counters `shard.N.*` that are summed, with their help.
const SHARD_COUNTERS: [(&str, &str); 4] = [
    ("hits", "Reads that found their key."),
    ("misses", "Reads that did not find their key."),
    ("evictions", "Entries evicted from this node's replicas."),
    ("expirations", "Entries expired in this node's replicas."),
];

/// Series that exist from the start, because `rate` misses the first events of a new series.
const OPERATIONS: [&str; 14] = [
    "get",
    "put",
    "delete",
    "incr",
    "touch",
    "txn",
    "txn_read",
    "job",
    "query",
    "multi_get",
    "multi_put",
    "multi_delete",
    "multi_txn",
    "delete_prefix",
];
const OUTCOMES: [&str; 9] = [
    "ok",
    "not_found",
    "busy",
    "no_quorum",
    "in_doubt",
    "deadline_exceeded",
    "read_only",
    "out_of_memory",
    "permission_denied",
];

type Counters<'a> = BTreeMap<&'a str, u64>;

/// Sums of the shards' counters that never fall, although replicas leave and restart.
#[derive(Debug, Default)]
pub(super) struct ShardTotals {
    last: BTreeMap<String, [u64; SHARD_COUNTERS.len()]>,
    totals: [u64; SHARD_COUNTERS.len()],
}

impl ShardTotals {
    fn update(&mut self, shards: &BTreeMap<&str, Counters<'_>>) {
        for (shard, counters) in shards {
            let last = self.last.entry((*shard).to_owned()).or_default();
            for (((name, _), last), total) in SHARD_COUNTERS.iter().zip(last).zip(&mut self.totals) {
                let value = counters.get(name).copied().unwrap_or(0);
                *total += value.checked_sub(*last).unwrap_or(value);
                *last = value;
            }
        }
    }
}

pub(super) fn connection_refusals(out: &mut Families) -> &mut Family {
    out.counter(
        "connection_refusals",
        "Connections that the node refused or closed, by reason.",
    )
}

pub(super) fn dropped_spans(out: &mut Families) -> &mut Family {
    out.counter(
        "spans_dropped",
        "Trace spans lost to a core's limits, or to a failed export.",
    )
}

fn requests(out: &mut Families) -> &mut Family {
    out.counter("requests", "Requests of this node's clients, by operation and outcome.")
}

fn durations(out: &mut Families) -> &mut Family {
    let help = "Time from a request's arrival to its reply, estimated from weighted samples.";
    out.histogram("request_duration_seconds", help)
}

pub(super) fn translate(stats: &[Stat<'_>], totals: &mut ShardTotals, out: &mut Families) {
    for operation in OPERATIONS {
        for outcome in OUTCOMES {
            requests(out).set(&[("operation", operation), ("outcome", outcome)], 0);
        }
        durations(out).set(&[("operation", operation)], 0);
    }
    let mut shards: BTreeMap<&str, Counters<'_>> = BTreeMap::new();
    let mut budget_bytes = 0;
    for &Stat { name, value } in stats {
        match name.split('.').collect::<Vec<_>>()[..] {
            ["node", "requests", operation, outcome] => {
                requests(out).set(&[("operation", operation), ("outcome", outcome)], value);
            }
            ["node", "latency", operation, part] => durations(out).set_part(&[("operation", operation)], part, value),
            ["node", "journal_sync", part] => {
                let help = "Time that a write to a journal took to become durable.";
                out.histogram("journal_sync_duration_seconds", help)
                    .set_part(&[], part, value);
            }
            ["node", name @ ("reads_by_lease" | "reads_by_round")] => {
                let help =
                    "Reads of replicated shards, by whether a lease or a round trip to other replicas confirmed them.";
                out.counter("confirmed_reads", help)
                    .set(&[("by", name.trim_start_matches("reads_by_"))], value);
            }
            ["node", "turn_time", part] => {
                let help = "Time that a turn of a core took, during which its other requests waited.";
                out.histogram("turn_duration_seconds", help).set_part(&[], part, value);
            }
            ["node", "memory_budget_bytes"] => budget_bytes = value,
            ["node", "memory", "idempotency_keys", "used_bytes"] => {
                let help = "Bytes of idempotency keys in this node's replicas.";
                out.gauge("idempotency_keys_bytes", help).set(&[], value);
            }
            ["node", "memory", "sockets", "used_bytes"] => of_process("socket_bytes", value, out),
            ["node", "memory", name] => of_process(name, value, out),
            ["node", name] => of_node(name, value, out),
            ["core", _, "journal_bytes"] => {
                out.gauge("journal_used_bytes", "Bytes of journal files in use.")
                    .add(&[], value);
            }
            ["core", _, "journal_limit_bytes"] => {
                out.gauge("journal_limit_bytes", "The size that the journals may grow to.")
                    .add(&[], value);
            }
            ["core", core, "peer", peer, name] => of_peer(core == "0", peer, name, value, out),
            ["shard", _, "follower", peer, "lag"] => {
                let help = "Log entries that a peer lacks, in the worst shard that this node leads.";
                out.gauge("follower_lag_entries", help)
                    .raise(&[("peer", peer)], value, 1);
            }
            ["shard", shard, name] => _ = shards.entry(shard).or_default().insert(name, value),
            ["controller", "leads"] => {
                out.gauge("controller_leader", "Whether this node leads the controller.")
                    .set(&[], value);
            }
            _ => {}
        }
    }
    // The sums exist without a replica too.
    of_shard(&Counters::new(), out);
    for shard in shards.values() {
        of_shard(shard, out);
    }
    let unevictable = shards.values().filter_map(|shard| shard.get("unevictable_bytes"));
    let help = "The share of the node's budget that holds entries which cannot be evicted.";
    out.gauge("memory_unevictable_ratio", help)
        .set_scaled(&[], unevictable.sum(), budget_bytes.max(1));
    totals.update(&shards);
    for ((name, help), total) in SHARD_COUNTERS.into_iter().zip(totals.totals) {
        out.counter(name, help).set(&[], total);
    }
}

fn of_process(name: &str, value: u64, out: &mut Families) {
    match name {
        "resident_bytes" => {
            let help = "The resident size of the node's process.";
            out.gauge("process_resident_memory_bytes", help).set(&[], value);
        }
        "socket_bytes" => {
            let help = "The memory that the kernel holds for the node's sockets. It counts against the limit.";
            out.gauge("process_socket_memory_bytes", help).set(&[], value);
        }
        "limit_bytes" => {
            let help = "The memory limit of the node's process.";
            out.gauge("process_memory_limit_bytes", help).set(&[], value);
        }
        "pool_empty_ms" => {
            let help = "Time for which the memory pools of the cores have been empty, summed.";
            out.family(Counter, "memory_pool_empty_seconds", help)
                .set_scaled(&[], value, 1_000);
        }
        _ => {}
    }
}

fn of_node(name: &str, value: u64, out: &mut Families) {
    if let Some(&(_, divisor, kind, metric, help)) = PLAIN.iter().find(|plain| plain.0 == name) {
        out.family(kind, metric, help).set_scaled(&[], value, divisor);
    } else if let Some((_, reason)) = REFUSALS.iter().find(|refusal| refusal.0 == name) {
        connection_refusals(out).set(&[("reason", reason)], value);
    } else if name == "spans_dropped" {
        dropped_spans(out).set(&[("reason", "limit")], value);
    }
}

fn of_peer(is_first_core: bool, peer: &str, name: &str, value: u64, out: &mut Families) {
    let labels = &[("peer", peer)];
    match name {
        // The failure detector runs on core 0.
        "connections" if is_first_core => {
            out.gauge("peer_connected", "Whether this node is connected to a peer.")
                .set(labels, value.min(1));
        }
        "relay_node" => {
            let help = "Whether the link to a peer is broken, so that a third node relays its traffic.";
            out.gauge("peer_relayed", help).raise(labels, value.min(1), 1);
        }
        "round_trip_us" if is_first_core => {
            let help = "The last round trip measured to a peer.";
            out.gauge("peer_round_trip_seconds", help)
                .set_scaled(labels, value, 1_000_000);
        }
        "sent_bytes" => out
            .counter("peer_sent_bytes", "Bytes of messages sent to a peer.")
            .add(labels, value),
        "calls_timed_out" | "calls_lost" => {
            out.counter("peer_call_failures", "Calls to a peer that timed out or were lost.")
                .add(labels, value);
        }
        _ => {}
    }
}

fn of_shard(counters: &Counters<'_>, out: &mut Families) {
    let get = |name| counters.get(name).copied().unwrap_or(0);
    for (name, help, value) in [
        (
            "memory_used_bytes",
            "Bytes of entries that count against the budget.",
            get("used_bytes"),
        ),
        (
            "memory_budget_bytes",
            "The sum of the budgets of this node's replicas.",
            get("budget_bytes"),
        ),
        (
            "memory_resident_bytes",
            "Bytes of memory that this node's replicas occupy.",
            get("resident_bytes"),
        ),
        ("snapshots_running", "Snapshots being written.", get("snapshotting")),
        (
            "replicas_failed",
            "Replicas that have stopped or diverged.",
            (get("ended") + get("diverged")).min(1),
        ),
    ] {
        out.gauge(name, help).add(&[], value);
    }
    let help = "The used share of the budget, in the fullest replica.";
    out.gauge("memory_fullest_shard_ratio", help)
        .raise(&[], get("used_bytes"), get("budget_bytes").max(1));
    // A standalone shard does not say that it leads.
    let role = if counters.get("leads") == Some(&0) {
        "follower"
    } else {
        "leader"
    };
    // The parent of a split counts the entries of its copy.
    let entries = if get("split_copy") == 1 { 0 } else { get("records") };
    out.gauge("entries", "Entries in this node's replicas, by the replica's role.")
        .add(&[("role", role)], entries);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(totals: &mut ShardTotals, stats: &[(&str, u64)]) -> String {
        let stats: Vec<Stat<'_>> = stats.iter().map(|&(name, value)| Stat { name, value }).collect();
        let mut out = Families::default();
        translate(&stats, totals, &mut out);
        out.encode()
    }

    fn value(text: &str, series: &str) -> f64 {
        let found = text
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        found
            .unwrap_or_else(|| panic!("no {series} in {text}"))
            .parse()
            .unwrap()
    }

    #[test]
    fn buckets_become_cumulative_and_microseconds_seconds() {
        let stats = [
            ("node.journal_sync.le_250", 2),
            ("node.journal_sync.le_inf", 1),
            ("node.journal_sync.sum_us", 12_500_000),
        ];
        let text = scrape(&mut ShardTotals::default(), &stats);
        let parts = [
            "bucket{le=\"0.0001\"}",
            "bucket{le=\"0.00025\"}",
            "bucket{le=\"+Inf\"}",
            "count",
            "sum",
        ];
        let values = parts.map(|part| value(&text, &format!("generation_journal_sync_duration_seconds_{part}")));
        assert_eq!(values.to_vec(), [0.0, 2.0, 3.0, 3.0, 12.5]);
    }

    #[test]
    fn a_counter_does_not_fall_when_a_replica_leaves_or_restarts() {
        let totals = &mut ShardTotals::default();
        let scrapes: [&[_]; 3] = [
            &[("shard.0.hits", 10), ("shard.1.hits", 5)],
            &[("shard.0.hits", 11)],
            &[("shard.0.hits", 11), ("shard.1.hits", 2)],
        ];
        let hits = scrapes.map(|stats| value(&scrape(totals, stats), "generation_hits_total"));
        assert_eq!(hits.to_vec(), [15.0, 16.0, 18.0]);
    }
}
