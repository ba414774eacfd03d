//! The memory limits of a node's cores, and the bound of the process that follows from them.
//!
//! `docs/memory.md` has the same formula for users.

use bytesize::ByteSize;
use generation_env::types::config::NodeLimits;
use generation_env::types::memory::MemoryBound;
use generation_redis::Config as RedisConfig;

use super::{Config, ConfigError, Durability, wrong};
use crate::process;

const MIB: u64 = 1 << 20;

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
    /// The most memory that the process takes with so many cores, if it has a replica of every shard.
    pub fn memory_bound(&self, cores: u16) -> MemoryBound {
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
        MemoryBound {
            parts: vec![
                ("base", base),
                ("entries", MemoryBound::entries_bytes(self.memory.budget.as_u64())),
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
            ],
        }
    }

    /// A warning, if the bound is above the memory that the machine or the control group has.
    pub fn memory_warning(&self, cores: u16, limit_bytes: u64) -> Option<String> {
        let total = self.memory_bound(cores).total_bytes();
        let excess = total.checked_sub(limit_bytes).filter(|excess| *excess > 0)?;
        let too_many = excess.div_ceil(CONNECTION_BYTES * u64::from(cores));
        let remedy = match (self.limits.connections_per_core as u64).checked_sub(too_many) {
            Some(fitting @ 64..) => format!("lower `limits.connections_per_core` to {fitting}, or `memory.budget`"),
            _ => "lower `memory.budget`, `limits.connections_per_core`, `limits.max_value` or `sessions.memory`"
                .to_owned(),
        };
        Some(format!(
            "the node may take up to {} of memory under the worst load, and this machine or container has {}: {remedy}",
            iec(total),
            iec(limit_bytes)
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
            resident_bytes: Some(resident_bytes),
            process_times: Some(process::clock()),
            ..NodeLimits::default()
        }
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
        self.memory.budget.as_u64() / u64::from(cores.max(1))
    }

    fn log_bytes(&self, cores: u16) -> u64 {
        // Without a disk, only a snapshot of the data shortens the log: a longer log needs fewer.
        let by_data = match self.durability {
            Durability::Sync => 0,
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

/// The resident size of this process; 0 if the system does not say.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(text: &str) -> Config {
        Config::parse(Path::new("node.toml"), &format!("shards = 16\n{text}")).unwrap()
    }

    #[test]
    fn the_bound_is_the_documented_one_and_the_warning_names_a_setting_that_fits() {
        let mut config = parse("");
        assert_eq!(config.memory_bound(1).total_bytes(), 5_356 * MIB);
        assert_eq!(config.memory_warning(1, 5_356 * MIB), None);
        let warning = config.memory_warning(1, 4_956 * MIB).unwrap();
        assert!(warning.contains("`limits.connections_per_core` to 9984"), "{warning}");
        config.limits.connections_per_core = 9_984;
        assert_eq!(config.memory_warning(1, 4_956 * MIB), None);
    }

    #[test]
    fn the_manual_gives_the_bound_of_its_example() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/memory.md")).unwrap();
        let (_, rest) = page.split_once("These settings give ").unwrap();
        let (mib, rest) = rest.split_once(" MiB").unwrap();
        let example = rest.split_once("```toml").unwrap().1.split_once("```").unwrap().0;
        let bound = parse(example).memory_bound(1).total_bytes();
        assert_eq!(bound.div_ceil(MIB).to_string(), mib.replace(',', ""));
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
