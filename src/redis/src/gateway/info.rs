//! The reply to `INFO`. A figure that Generation does not have is left out.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use generation_proto::keyspace::KeyCounts;
use generation_proto::reply::Stat;

use super::discovery::run_id;
use super::discovery::view::Role;
use super::introspection::fill::{Fill, Holdings};
use super::shared::Shared;
pub(super) use crate::about::{REDIS_VERSION, sections};
use crate::value::Value;

/// The memory for entries below which none counts as fragmented. Every shard holds a few pages, however little is in
/// them.
const LEAST_HELD_BYTES: u64 = 64 << 20;

/// The field of `INFO` and `HELLO` that names the node's zone, as in Valkey.
pub(super) const ZONE_FIELD: &str = "availability_zone";

/// A node's counters: its own by name, and the sums over its replicas by `shard.NAME`.
#[derive(Debug)]
pub(super) struct Figures {
    counters: BTreeMap<String, u64>,
    /// Those of the selected database.
    holdings: Holdings,
    /// That of the selected database.
    eviction_policy: String,
    /// They are for a client of the Redis Cluster port.
    pub(super) is_cluster: bool,
    /// The role that the node reports.
    pub(super) role: Role,
}

impl Figures {
    pub(super) fn new(database: u8, eviction_policy: String, is_cluster: bool) -> Self {
        Self {
            counters: BTreeMap::new(),
            holdings: Holdings::of(database),
            eviction_policy,
            is_cluster,
            role: Role::Master(Vec::new()),
        }
    }

    /// Reads the reply to `Stats`.
    pub(super) fn read(&mut self, body: &[u8]) {
        let figures = &mut self.counters;
        figures.clear();
        self.holdings = Holdings::of(self.holdings.database);
        for Stat { name, value } in Stat::decode_all(body).flatten() {
            if let Some(name) = name.strip_prefix("node.") {
                figures.insert(name.to_owned(), value);
            } else if let Some((shard, name)) = name.strip_prefix("shard.").and_then(|rest| rest.split_once('.')) {
                self.holdings.add(shard, name, value);
                let sum: &mut u64 = figures.entry(format!("shard.{name}")).or_default();
                *sum = sum.wrapping_add(value);
            } else if name.starts_with("core.") && name.ends_with(".journal_bytes") {
                *figures.entry("journal_bytes".to_owned()).or_default() += value;
            }
        }
    }

    pub(super) fn fill(&self, shared: &Shared) -> Fill {
        self.holdings.fill(|name| self.get(name), shared.node.shards)
    }

    pub(super) fn get(&self, name: &str) -> u64 {
        self.counters.get(name).copied().unwrap_or(0)
    }
}

/// What `INFO` and `HELLO` call the kind of server.
pub(super) const fn mode(is_cluster: bool) -> &'static str {
    if is_cluster { "cluster" } else { "standalone" }
}

/// `counts` is `None` if a shard did not tell its own.
pub(super) fn info(
    sections: &[&str],
    figures: &Figures,
    counts: Option<&KeyCounts>,
    shared: &Shared,
) -> Value<'static> {
    let mut text = String::new();
    for section in sections {
        let _ = write!(text, "{}# {section}\r\n", if text.is_empty() { "" } else { "\r\n" });
        for (name, value) in fields(section, figures, shared) {
            let _ = write!(text, "{name}:{value}\r\n");
        }
        if *section == "Replication" {
            text.push_str(&figures.role.lines());
        }
        if *section == "Commandstats" {
            for (name, value) in shared.config.shared_state.usage().fields() {
                let _ = write!(text, "{name}:{value}\r\n");
            }
        }
        let counts = counts
            .filter(|_| *section == "Keyspace")
            .into_iter()
            .flat_map(|counts| counts.0);
        for (database, count) in counts.enumerate().filter(|(_, count)| count.keys > 0) {
            let _ = write!(
                text,
                "db{database}:keys={},expires={},avg_ttl=0\r\n",
                count.keys, count.expiring
            );
        }
    }
    Value::Verbatim(text)
}

fn fields(section: &str, figures: &Figures, shared: &Shared) -> Vec<(&'static str, String)> {
    let figure = |name| figures.get(name).to_string();
    let uptime_s = shared.introspection.uptime_s(shared.now);
    let sample = shared.config.shared_state.gauges().sum();
    let [commands, received, sent] = sample.rates;
    match section {
        "Server" => vec![
            ("redis_version", REDIS_VERSION.to_owned()),
            ("redis_mode", mode(figures.is_cluster).to_owned()),
            ("server_name", "generation".to_owned()),
            ("generation_version", shared.node.software.clone()),
            ("generation_node", shared.node.id.to_string()),
            ("os", "Linux".to_owned()),
            ("run_id", run_id(shared.node.id)),
            ("arch_bits", usize::BITS.to_string()),
            (
                "multiplexing_api",
                if figures.get("io_uring") == 1 {
                    "io_uring"
                } else {
                    "epoll"
                }
                .to_owned(),
            ),
            ("process_id", shared.config.process_id.to_string()),
            ("tcp_port", shared.config.port.to_string()),
            ("server_time_usec", (shared.context.unix_ms * 1_000).to_string()),
            ("uptime_in_seconds", uptime_s.to_string()),
            ("uptime_in_days", (uptime_s / 86_400).to_string()),
            // A line break would begin another field.
            (ZONE_FIELD, shared.node.zone.replace(['\r', '\n'], " ")),
        ],
        "Clients" => vec![
            ("connected_clients", figure("redis_connections")),
            ("maxclients", shared.config.max_connections.to_string()),
            ("tracking_clients", sample.tracking_clients.to_string()),
            ("pubsub_clients", figure("redis_subscribers")),
            ("blocked_clients", figure("redis_blocked_clients")),
            ("watching_clients", sample.watching_clients.to_string()),
            ("total_watched_keys", sample.watched_keys.to_string()),
        ],
        "Memory" => memory(figures, shared),
        "Persistence" => persistence(figures, shared),
        "Stats" => vec![
            ("total_connections_received", figure("redis_connections_accepted")),
            ("total_commands_processed", figure("redis_commands")),
            ("instantaneous_ops_per_sec", commands.to_string()),
            ("total_net_input_bytes", figure("redis_received_bytes")),
            ("total_net_output_bytes", figure("redis_sent_bytes")),
            ("instantaneous_input_kbps", ratio(received, 1_024)),
            ("instantaneous_output_kbps", ratio(sent, 1_024)),
            ("rejected_connections", figure("redis_connections_refused")),
            ("expired_keys", figure("shard.expirations")),
            ("evicted_keys", figure("shard.evictions")),
            ("evicted_clients", figure("redis_connections_overloading")),
            ("keyspace_hits", figure("shard.hits")),
            ("keyspace_misses", figure("shard.misses")),
            ("pubsub_channels", figure("redis_channels")),
            ("pubsub_patterns", figure("redis_patterns")),
            ("pubsubshard_channels", sample.shard_channels.to_string()),
            ("eventloop_cycles", figure("turns")),
            ("acl_access_denied_key", figure("requests_denied")),
        ],
        // The process's time is not known by mode.
        "CPU" => vec![(
            "used_cpu_user",
            format!("{}.{:03}", figures.get("cpu_ms") / 1_000, figures.get("cpu_ms") % 1_000),
        )],
        "Cluster" => vec![("cluster_enabled", u8::from(figures.is_cluster).to_string())],
        _ => Vec::new(),
    }
}

fn memory(figures: &Figures, shared: &Shared) -> Vec<(&'static str, String)> {
    let Fill {
        used_bytes,
        max_bytes,
        database,
    } = figures.fill(shared);
    let peak = shared.config.shared_state.gauges().peak(database, used_bytes);
    let resident = figures.get("memory.resident_bytes");
    let limit = figures.get("memory.limit_bytes");
    let entries = figures.get("shard.used_bytes");
    let held = figures.get("memory.entries.used_bytes");
    let (scripts, script_bytes) = shared.config.scripts.size();
    let sizes = [
        ("used_memory", "used_memory_human", used_bytes),
        ("used_memory_rss", "used_memory_rss_human", resident),
        ("used_memory_peak", "used_memory_peak_human", peak),
        ("total_system_memory", "total_system_memory_human", limit),
        ("used_memory_scripts", "used_memory_scripts_human", script_bytes as u64),
        ("maxmemory", "maxmemory_human", max_bytes),
    ];
    let sizes = sizes
        .into_iter()
        .flat_map(|(name, for_people, bytes)| [(name, bytes.to_string()), (for_people, human(bytes))]);
    let others = [
        ("maxmemory_policy", eviction_policy(figures)),
        ("used_memory_peak_perc", format!("{}%", ratio(100 * used_bytes, peak))),
        ("used_memory_dataset", used_bytes.to_string()),
        ("used_memory_overhead", resident.saturating_sub(entries).to_string()),
        ("number_of_cached_scripts", scripts.to_string()),
        (
            "mem_fragmentation_ratio",
            ratio(held.max(LEAST_HELD_BYTES), entries.max(LEAST_HELD_BYTES)),
        ),
        (
            "mem_fragmentation_bytes",
            (held.cast_signed() - entries.cast_signed()).to_string(),
        ),
        (
            "mem_replication_backlog",
            figures.get("memory.logs.used_bytes").to_string(),
        ),
        (
            "mem_clients_normal",
            figures.get("memory.buffers.used_bytes").to_string(),
        ),
        ("generation_node_used_memory", entries.to_string()),
        (
            "generation_node_maxmemory",
            figures.get("memory_budget_bytes").to_string(),
        ),
    ];
    let libraries = shared.config.shared_state.gauges().sum().libraries;
    let counts = libraries.into_iter().flatten().map(|count| count.to_string());
    let counts = ["number_of_libraries", "number_of_functions"].into_iter().zip(counts);
    sizes.chain(others).chain(counts).collect()
}

/// The journal stands for Redis's append-only file, and the snapshots of shards for its dump and for rewrites.
fn persistence(figures: &Figures, shared: &Shared) -> Vec<(&'static str, String)> {
    let is_durable = shared.node.is_durable;
    let unsaved = if is_durable { 0 } else { figures.get("writes") };
    let is_saving = u8::from(figures.get("shard.snapshotting") > 0);
    let has_failed = ["journal_failed", "disk_full", "disk_hung"]
        .iter()
        .any(|name| figures.get(name) > 0);
    let status = if has_failed { "err" } else { "ok" };
    let mut fields = vec![
        ("loading", "0".to_owned()),
        ("async_loading", "0".to_owned()),
        ("rdb_changes_since_last_save", unsaved.to_string()),
        ("rdb_bgsave_in_progress", is_saving.to_string()),
        ("rdb_last_save_time", shared.last_save_s().to_string()),
        ("rdb_last_bgsave_status", status.to_owned()),
        ("rdb_saves", figures.get("snapshots").to_string()),
        ("aof_enabled", u8::from(is_durable).to_string()),
        (
            "aof_rewrite_in_progress",
            (is_saving & u8::from(is_durable)).to_string(),
        ),
        ("aof_last_bgrewrite_status", status.to_owned()),
        ("aof_last_write_status", status.to_owned()),
    ];
    fields.extend(is_durable.then(|| ("aof_current_size", figures.get("journal_bytes").to_string())));
    fields
}

/// A quotient with two decimals; 0 without a divisor.
fn ratio(dividend: u64, divisor: u64) -> String {
    let hundredths = (100 * u128::from(dividend)).checked_div(divisor.into()).unwrap_or(0);
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

pub(super) fn eviction_policy(figures: &Figures) -> String {
    match figures.eviction_policy.as_str() {
        "no-evict" => "noeviction".to_owned(),
        "volatile" => "volatile-lru".to_owned(),
        policy => format!("allkeys-{policy}"),
    }
}

fn human(bytes: u64) -> String {
    match bytes.max(1).ilog2() / 10 {
        0 => format!("{bytes}B"),
        power => format!(
            "{:.2}{}",
            bytes as f64 / (1_u64 << (10 * power)) as f64,
            char::from(b" KMGTPE"[power as usize])
        ),
    }
}
