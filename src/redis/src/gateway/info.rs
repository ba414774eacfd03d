//! The reply to `INFO`. A figure that Generation does not have is left out.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use generation_proto::keyspace::KeyCounts;
use generation_proto::reply::Stat;

use super::discovery::run_id;
use super::shared::Shared;
pub(super) use crate::about::{REDIS_VERSION, sections};
use crate::topology::Endpoint;
use crate::value::Value;

/// A node's counters: its own by name, and the sums over its replicas by `shard.NAME`.
#[derive(Debug)]
pub(super) struct Figures {
    counters: BTreeMap<String, u64>,
    /// That of the selected database.
    eviction_policy: String,
    /// They are for a client of the Redis Cluster port.
    pub(super) is_cluster: bool,
    /// The master whose replica the node says that it is.
    pub(super) master: Option<Endpoint>,
}

impl Figures {
    pub(super) const fn new(eviction_policy: String, is_cluster: bool) -> Self {
        Self {
            counters: BTreeMap::new(),
            eviction_policy,
            is_cluster,
            master: None,
        }
    }

    /// Reads the reply to `Stats`.
    pub(super) fn read(&mut self, body: &[u8]) {
        let figures = &mut self.counters;
        figures.clear();
        for Stat { name, value } in Stat::decode_all(body).flatten() {
            if let Some(name) = name.strip_prefix("node.") {
                figures.insert(name.to_owned(), value);
            } else if let Some((_, name)) = name.strip_prefix("shard.").and_then(|rest| rest.split_once('.')) {
                let sum: &mut u64 = figures.entry(format!("shard.{name}")).or_default();
                *sum = sum.wrapping_add(value);
            }
        }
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
        if *section == "Commandstats" {
            for (name, value) in shared.config.board.usage().fields() {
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
    let uptime_s = shared.now.saturating_duration_since(shared.started).as_secs();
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
            ("process_id", shared.config.process_id.to_string()),
            ("tcp_port", shared.config.port.to_string()),
            ("server_time_usec", (shared.context.unix_ms * 1_000).to_string()),
            ("uptime_in_seconds", uptime_s.to_string()),
            ("uptime_in_days", (uptime_s / 86_400).to_string()),
        ],
        "Clients" => vec![
            ("connected_clients", figure("redis_connections")),
            ("maxclients", shared.config.max_connections.to_string()),
            ("pubsub_clients", figure("redis_subscribers")),
            ("blocked_clients", figure("redis_blocked_clients")),
        ],
        "Memory" => vec![
            ("used_memory", figure("shard.used_bytes")),
            ("used_memory_human", human(figures.get("shard.used_bytes"))),
            ("used_memory_rss", figure("memory.resident_bytes")),
            ("used_memory_rss_human", human(figures.get("memory.resident_bytes"))),
            ("maxmemory", figure("memory_budget_bytes")),
            ("maxmemory_human", human(figures.get("memory_budget_bytes"))),
            ("maxmemory_policy", eviction_policy(figures)),
        ],
        "Persistence" => vec![
            ("loading", "0".to_owned()),
            ("aof_enabled", u8::from(shared.node.is_durable).to_string()),
        ],
        "Stats" => vec![
            ("total_connections_received", figure("redis_connections_accepted")),
            ("total_commands_processed", figure("redis_commands")),
            ("total_net_input_bytes", figure("redis_received_bytes")),
            ("total_net_output_bytes", figure("redis_sent_bytes")),
            ("rejected_connections", figure("redis_connections_refused")),
            ("expired_keys", figure("shard.expirations")),
            ("evicted_keys", figure("shard.evictions")),
            ("keyspace_hits", figure("shard.hits")),
            ("keyspace_misses", figure("shard.misses")),
            ("pubsub_channels", figure("redis_channels")),
            ("pubsub_patterns", figure("redis_patterns")),
        ],
        // The process's time is not known by mode.
        "CPU" => vec![(
            "used_cpu_user",
            format!("{}.{:03}", figures.get("cpu_ms") / 1_000, figures.get("cpu_ms") % 1_000),
        )],
        "Replication" => replication(figures.master.as_ref()),
        "Cluster" => vec![("cluster_enabled", u8::from(figures.is_cluster).to_string())],
        _ => Vec::new(),
    }
}

fn replication(master: Option<&Endpoint>) -> Vec<(&'static str, String)> {
    let mut fields = match master {
        None => vec![("role", "master".to_owned())],
        Some(Endpoint { host, port }) => vec![
            ("role", "slave".to_owned()),
            ("master_host", host.clone()),
            ("master_port", port.to_string()),
            ("master_link_status", "up".to_owned()),
            ("slave_read_only", "0".to_owned()),
        ],
    };
    fields.push(("connected_slaves", "0".to_owned()));
    fields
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
