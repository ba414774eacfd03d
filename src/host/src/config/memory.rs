//! The memory limit of a node's process, its budget, and the caps of its parts.

use bytesize::{ByteSize, MB};
use generation_env::types::config::NodeLimits;
use generation_env::types::memory::{Footprint, MemoryBound};
use generation_redis::Config as RedisConfig;

use super::{Config, ConfigError, Durability, Http, Limits, Network, Redis, Sessions, wrong};
use crate::process;

const MIB: u64 = 1 << 20;

/// The budget if neither it nor the limit is set.
pub(super) const DEFAULT_BUDGET: &str = "1GiB";
const DEFAULT_BUDGET_BYTES: u64 = 1024 * MIB;

/// The least that `memory.limit` must exceed a configured budget by, and how much of it a core needs if `cores` is not set.
const LEAST_LIMIT_BYTES: u64 = 128 * MIB;
const LIMIT_PER_CORE_BYTES: u64 = 512 * MIB;

/// The program, its threads' stacks, the controller, and what the allocator keeps.
const PROCESS_BYTES: u64 = 64 * MIB;

/// The rings and the buffers of one core's turn, and the writes that wait for budget.
const CORE_BYTES: u64 = 48 * MIB;

/// The state of one connection, with the least send window.
const CONNECTION_BYTES: u64 = 64 << 10;

/// The short events that wait for all HTTP watches. Long values count against `http.buffer`.
const HTTP_WATCH_BYTES: u64 = 128 * MIB;

/// The least that any of a core's limits may be set to.
const MIN_LIMIT_BYTES: u64 = 16 * MIB;

fn iec(bytes: u64) -> String {
    ByteSize::b(bytes).display().iec().to_string()
}

impl Config {
    /// The budget for entries on a node with so many cores: the configured one, or else the one that `memory.limit` leaves.
    pub fn budget_bytes(&self, cores: u16) -> u64 {
        match (self.memory.budget, self.memory.limit) {
            (Some(budget), _) => budget.as_u64(),
            (None, Some(limit)) => self.footprint(cores).budget_bytes(limit.as_u64()),
            (None, None) => DEFAULT_BUDGET_BYTES,
        }
    }

    /// The cores to serve with if `cores` is not set: all `processors`, as far as `memory.limit` has room for them.
    pub fn default_cores(&self, processors: u16) -> u16 {
        let fitting = self.memory.limit.map(|limit| limit.as_u64() / LIMIT_PER_CORE_BYTES);
        fitting.map_or(processors, |fitting| fitting.clamp(1, processors.into()) as u16)
    }

    /// The size to ask for each buffer of a core's UDP socket. The default is lowered to fit a small `memory.limit`.
    pub fn socket_buffer_bytes(&self, cores: u16) -> usize {
        let configured = self.network.socket_buffer;
        let limit = self.memory.limit;
        let limit = limit.filter(|_| configured == Network::default().socket_buffer);
        // The kernel doubles both buffers, so all take at most a 32nd of the limit.
        let fitting = limit.map_or(u64::MAX, |limit| limit.as_u64() / 128 / u64::from(cores.max(1)));
        configured.as_u64().min(fitting.max(MIB)) as usize
    }

    /// The most memory that the process takes with so many cores, on a machine that has enough.
    pub fn memory_bound(&self, cores: u16) -> MemoryBound {
        let usual = Self {
            limits: Limits::default(),
            sessions: Sessions::default(),
            network: Network::default(),
            http: Http {
                listen: self.http.listen,
                ..Http::default()
            },
            redis: Redis {
                listen: self.redis.listen,
                ..Redis::default()
            },
            ..self.clone()
        };
        let parts = self.caps(cores);
        let raises = parts.iter().zip(usual.caps(cores));
        let raises = raises.map(|((_, cap), (_, usual))| cap.saturating_sub(usual));
        MemoryBound {
            raised_bytes: raises.fold(0, u64::saturating_add),
            parts,
            footprint: self.footprint(cores),
            budget_bytes: self.budget_bytes(cores),
            configured_bytes: self.memory.limit.map(|limit| limit.as_u64()),
            machine_bytes: None,
            lends: self.is_cache() && self.memory.limit.is_some() && self.memory.budget.is_none(),
        }
    }

    fn footprint(&self, cores: u16) -> Footprint {
        Footprint {
            cores,
            has_logs_in_memory: self.durability == Durability::Memory && self.is_replicated(),
            is_cache: self.is_cache(),
        }
    }

    /// The most that each part takes, on a node that has a replica of every shard.
    fn caps(&self, cores: u16) -> Vec<(&'static str, u64)> {
        let per_core = |bytes: u64| bytes.saturating_mul(cores.into());
        let per_shard = |bytes: u64| bytes.saturating_mul(self.shards.into());
        let if_replicated = |bytes: u64| if self.is_replicated() { bytes } else { 0 };
        let http = self.http.listen.map_or(0, |_| {
            let connections = CONNECTION_BYTES.saturating_mul(self.http.max_connections as u64);
            let bodies = self.http.buffer.as_u64().saturating_mul(2) + self.http.max_body.as_u64();
            (bodies + HTTP_WATCH_BYTES).saturating_add(connections)
        });
        let connections = CONNECTION_BYTES.saturating_mul(self.limits.connections_per_core as u64);
        // The kernel doubles both of a socket's buffers.
        let base = PROCESS_BYTES + per_core(CORE_BYTES + 4 * self.network.socket_buffer.as_u64()) + per_shard(MIB / 2);
        let in_flight = per_shard(2 * (self.limits.max_value.as_u64() + MIB));
        let procedures =
            (RedisConfig::RUNNER_BYTES + NodeLimits::QUEUED_PROCEDURE_BYTES) as u64 + NodeLimits::SAVED_BYTES;
        vec![
            ("base", base),
            ("entries", MemoryBound::entries_bytes(self.budget_bytes(cores))),
            ("logs", if_replicated(per_core(self.log_bytes(cores)))),
            ("snapshots", if_replicated(per_core(self.snapshot_copy_bytes(cores)))),
            ("replication", if_replicated(in_flight)),
            ("old_versions", per_core(self.snapshot_copy_bytes(cores))),
            ("waiters", per_core(self.waiter_bytes(cores))),
            ("sessions", per_shard(self.sessions.memory.as_u64())),
            ("idempotency_keys", self.idempotency_bytes()),
            ("watch_history", per_core(self.limits.watch_history.as_u64())),
            ("buffers", per_core(self.buffer_bytes(cores))),
            ("connections", per_core(connections)),
            ("http", http),
            ("scripts", per_core(procedures)),
            ("redis", self.redis.memory_bound(cores, self.unfinished_bytes(cores))),
        ]
    }

    /// A warning, if the budget leaves too little of the limit, or the limit exceeds the memory of the machine or the control group.
    pub fn memory_warning(&self, cores: u16, machine_bytes: u64) -> Option<String> {
        let footprint = self.footprint(cores);
        let budget = self.budget_bytes(cores);
        let limit = self.memory.limit.map(|limit| limit.as_u64());
        let needed = footprint.needed_bytes(budget);
        let (available, source, more) = match limit {
            Some(limit) if limit <= machine_bytes => (limit, "`memory.limit` is", "raise `memory.limit`"),
            _ => (machine_bytes, "this machine or container has", "give it more memory"),
        };
        if needed <= available {
            let limit = iec(limit.filter(|limit| *limit > machine_bytes)?);
            let machine = iec(machine_bytes);
            return Some(format!(
                "`memory.limit` is {limit}, and {source} {machine}, which applies instead"
            ));
        }
        let less = match (footprint.budget_bytes(available) / MIB, self.memory.budget) {
            (0, _) => "use fewer `cores`".to_owned(),
            (_, None) => format!("set `memory.limit` to \"{}MiB\"", available / MIB),
            (fitting, Some(_)) => format!("lower `memory.budget` to \"{fitting}MiB\""),
        };
        Some(format!(
            "a node with a budget of {} needs {} of memory once it is full, and {source} {}: {less}, or {more}",
            iec(budget),
            iec(needed),
            iec(available)
        ))
    }

    /// The default limits of a core, with those on memory set for a node of so many.
    pub fn memory_limits(&self, cores: u16) -> NodeLimits {
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let sixteenth = size(self.buffer_bytes(cores) / 16);
        NodeLimits {
            upload_bytes: 4 * sixteenth,
            unfinished_bytes: self.unfinished_bytes(cores),
            // Reads are served up to twice this, and a stream that is paused for it holds its receive window.
            unread_bytes: 2 * sixteenth,
            unacknowledged_bytes: 2 * sixteenth,
            forwarded_bytes: 2 * sixteenth,
            log_bytes: size(self.log_bytes(cores)),
            snapshot_copy_bytes: size(self.snapshot_copy_bytes(cores)),
            old_version_bytes: size(self.snapshot_copy_bytes(cores)),
            waiter_bytes: size(self.waiter_bytes(cores)),
            session_bytes: self.sessions.memory.as_u64(),
            key_bytes: self.idempotency_bytes() / u64::from(self.shards.max(1)),
            memory_bound: self.memory_bound(cores),
            process_times: Some(process::clock()),
            dropped_log_lines: Some(|| crate::log_queue::QUEUE.dropped_lines()),
            ..NodeLimits::default()
        }
    }

    /// Checks that `memory.limit` has room for the cores and for the budget.
    pub(super) fn validate_limit(&self, cores: u16) -> Result<(), ConfigError> {
        let Some(limit) = self.memory.limit.map(|limit| limit.as_u64()) else {
            return Ok(());
        };
        let (least, what) = if let Some(budget) = self.memory.budget {
            (
                budget.as_u64().saturating_add(LEAST_LIMIT_BYTES),
                "`memory.budget`".to_owned(),
            )
        } else {
            let unit = if cores == 1 { "core" } else { "cores" };
            (self.footprint(cores).least_limit_bytes(), format!("{cores} {unit}"))
        };
        if limit < least {
            let found = match limit {
                ..MIB => format!("{limit} bytes; give a unit, as in \"512MiB\""),
                _ if limit % MB == 0 && limit / MB * MIB >= least => {
                    format!(
                        "{} MiB, because an MB is 1,000,000 bytes; write \"{}MiB\"",
                        limit / MIB,
                        limit / MB
                    )
                }
                _ => format!("{} MiB", limit / MIB),
            };
            let least = least.div_ceil(MIB);
            return wrong(
                "memory.limit",
                format!("must be at least {least} MiB for {what}, and is {found}"),
            );
        }
        Ok(())
    }

    pub(super) fn validate_memory_limits(&self) -> Result<(), ConfigError> {
        let max_value = self.limits.max_value.as_u64();
        for (key, limit, values) in [
            ("limits.log", self.limits.log, 4),
            ("limits.buffers", self.limits.buffers, 8),
        ] {
            let least = max_value.saturating_mul(values).max(MIN_LIMIT_BYTES);
            if limit.is_some_and(|limit| limit.as_u64() < least) {
                let message = format!(
                    "must be at least {}: 16 MiB, and {values} times `limits.max_value`",
                    iec(least)
                );
                return wrong(key, message);
            }
        }
        if !(MIB..=1024 * MIB).contains(&self.sessions.memory.as_u64()) {
            return wrong("sessions.memory", "must be \"1MiB\" to \"1GiB\"");
        }
        if !(MIB..=1 << 40).contains(&self.idempotency_bytes()) {
            return wrong("sessions.idempotency_memory", "must be \"1MiB\" to \"1TiB\"");
        }
        Ok(())
    }

    /// The default holds 2,000 keys a second for ten minutes. With up to 16 shards it does so even if all their writes go to one.
    fn idempotency_bytes(&self) -> u64 {
        let parts = u64::from(self.shards.min(16)) + 2;
        let default = self.sessions.memory.as_u64().saturating_mul(5 * parts);
        self.sessions.idempotency_memory.map_or(default, |limit| limit.as_u64())
    }

    fn budget_per_core(&self, cores: u16) -> u64 {
        self.budget_bytes(cores) / u64::from(cores.max(1))
    }

    fn log_bytes(&self, cores: u16) -> u64 {
        // Without a disk, only a snapshot of the data shortens the log: a longer log needs fewer.
        let by_data = match self.durability {
            Durability::Sync | Durability::Cache => 0,
            Durability::Memory => self.budget_per_core(cores) / 2,
        };
        let default = by_data.max(32 * MIB + 4 * self.limits.max_value.as_u64());
        self.limits.log.map_or(default, |limit| limit.as_u64())
    }

    fn snapshot_copy_bytes(&self, cores: u16) -> u64 {
        (self.budget_per_core(cores) / 16).max(MIN_LIMIT_BYTES + 4 * self.limits.max_value.as_u64())
    }

    fn waiter_bytes(&self, cores: u16) -> u64 {
        self.buffer_bytes(cores) / 4
    }

    fn unfinished_bytes(&self, cores: u16) -> usize {
        usize::try_from(self.buffer_bytes(cores) / 16 * 5).unwrap_or(usize::MAX)
    }

    fn buffer_bytes(&self, cores: u16) -> u64 {
        let by_data = (self.budget_per_core(cores) / 8).clamp(64 * MIB, 1024 * MIB);
        let default = by_data.max(32 * self.limits.max_value.as_u64());
        self.limits.buffers.map_or(default, |limit| limit.as_u64())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(text: &str) -> Config {
        Config::parse(Path::new("node.toml"), &format!("shards = 16\n{text}")).unwrap()
    }

    #[test]
    fn the_budget_and_the_limit_follow_from_each_other() {
        let mib = |text: &str, cores| {
            let config = parse(text);
            config.validate().unwrap();
            let limit = config.memory_bound(cores).total_bytes();
            (config.budget_bytes(cores) / MIB, limit / MIB)
        };
        assert_eq!(mib("", 2), (1_024, 1_828));
        assert_eq!(mib("memory.limit = '2GiB'", 2), (1_196, 2_048));
        assert_eq!(mib("memory = { limit = '2GiB', budget = '100MiB' }", 2), (100, 2_048));
        // A cap adds what it exceeds its default by, and a lower one changes nothing.
        assert_eq!(mib("limits.log = '164MiB'", 2), (1_024, 2_028));
        assert_eq!(mib("limits.log = '32MiB'", 2), (1_024, 1_828));
        assert_eq!(mib("memory.limit = '2GiB'\nlimits.log = '1GiB'", 2), (1_196, 2_048));
    }

    #[test]
    fn a_limit_that_is_too_low_by_its_unit_says_so() {
        let error = |text: &str| {
            parse(&format!("cores = 16\n{text}"))
                .validate()
                .unwrap_err()
                .to_string()
        };
        assert!(error("memory.limit = 2000").ends_with("and is 2000 bytes; give a unit, as in \"512MiB\""));
        assert!(error("memory.limit = '1417MB'").ends_with("write \"1417MiB\""));
        assert!(error("memory.limit = '1000MB'").ends_with("and is 953 MiB"));
    }

    #[test]
    fn a_limit_is_not_spread_over_more_cores_than_it_can_serve() {
        assert_eq!(parse("memory.limit = '512MiB'").default_cores(16), 1);
        assert_eq!(parse("memory.limit = '16GiB'").default_cores(16), 16);
        assert_eq!(parse("").default_cores(16), 16);
        let error = parse("cores = 16\nmemory.limit = '512MiB'").validate().unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("memory.limit: must be at least 1417 MiB for 16 cores"),
            "{error}"
        );
    }

    #[test]
    fn the_default_socket_buffers_fit_a_small_limit() {
        let mib = |text: &str| parse(text).socket_buffer_bytes(1) as u64 / MIB;
        assert_eq!(
            [mib(""), mib("memory.limit = '2GiB'"), mib("memory.limit = '256MiB'")],
            [4, 4, 2]
        );
        assert_eq!(mib("memory.limit = '256MiB'\nnetwork.socket_buffer = '8MiB'"), 8);
    }

    #[test]
    fn a_cache_takes_a_lower_limit_than_a_store() {
        let node = |durability, mib| {
            let mut config = parse(&format!("cores = 1\nmemory.limit = '{mib}MiB'"));
            config.durability = durability;
            config.validate_limit(1).ok()?;
            assert_eq!(config.memory_warning(1, u64::MAX), None);
            Some(config.budget_bytes(1) / MIB)
        };
        let limits = [127, 128, 216, 217, 512];
        let of_cache = limits.map(|mib| node(Durability::Cache, mib));
        assert_eq!(of_cache, [None, Some(16), Some(16), Some(16), Some(210)]);
        let of_store = limits.map(|mib| node(Durability::Sync, mib));
        assert_eq!(of_store, [None, None, None, Some(16), Some(210)]);
    }

    #[test]
    fn the_warning_names_a_setting_that_fits() {
        assert_eq!(parse("").memory_warning(2, 1_829 * MIB), None);
        for (text, machine, remedy) in [
            ("", 1_500, "memory.limit` to \"1500MiB\""),
            ("memory.budget = '1GiB'", 1_500, "memory.budget` to \"807MiB\""),
            (
                "memory = { budget = '1GiB', limit = '1500MiB' }",
                4_096,
                "memory.budget` to \"807MiB\"",
            ),
        ] {
            let warning = parse(text).memory_warning(2, machine * MIB).unwrap();
            assert!(warning.contains(remedy), "{warning}");
        }
        for text in ["memory.limit = '1500MiB'", "memory.budget = '807MiB'"] {
            assert_eq!(parse(text).memory_warning(2, 1_500 * MIB), None);
        }
        let warning = parse("memory = { budget = '8MiB', limit = '2GiB' }").memory_warning(2, 1_024 * MIB);
        assert!(warning.unwrap().ends_with("1.0 GiB, which applies instead"));
    }

    #[test]
    fn the_manual_gives_the_budgets_of_usual_machines() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/memory.md")).unwrap();
        for (limit, cores) in [("512MiB", 1), ("2GiB", 2), ("16GiB", 4), ("16GiB", 16)] {
            let config = parse(&format!("memory.limit = '{limit}'"));
            let budget = config.budget_bytes(cores);
            let total = config.memory_bound(cores).total_bytes();
            let row = format!(
                "| `\"{limit}\"` | {cores} | {} | {} % |",
                iec(budget),
                budget * 100 / total
            );
            assert!(page.contains(&row), "{row}");
        }
    }

    #[test]
    fn the_default_holds_2000_idempotency_keys_a_second_on_one_counter() {
        let mut config = parse("");
        let keys = 2_000 * (config.sessions.idle_timeout.as_secs() + 2);
        for shards in 1..=16 {
            config.shards = shards;
            // Every receipt, and one shard's part of the claims.
            let needed = (keys + keys / u64::from(shards)) * generation_engine::session::keys::RECORD_BYTES;
            assert!(needed <= config.memory_limits(1).key_bytes / 8 * 7, "{shards} shards");
        }
    }

    #[test]
    fn limits_that_leave_no_room_for_a_value_are_refused() {
        for (text, key) in [
            ("[limits]\nlog = \"31MiB\"", "limits.log"),
            ("[limits]\nbuffers = \"63MiB\"", "limits.buffers"),
            ("[sessions]\nmemory = 0", "sessions.memory"),
            ("[sessions]\nidempotency_memory = 0", "sessions.idempotency_memory"),
        ] {
            let error = parse(text).validate().unwrap_err().to_string();
            assert!(error.starts_with(key), "{error}");
        }
    }
}
