//! One core's part of the reply to `Stats`. [`generation_env::types::stats`] lists the names.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use generation_engine::session::SessionTable;
use generation_env::types::config::CoreConfig;
use generation_env::types::databases;
use generation_env::types::gossip::Gossip;
use generation_env::types::histogram::Histogram;
use generation_env::types::ids::CoreId;
use generation_env::types::memory::{MemoryBound, MemoryProbe};
use generation_env::types::stats::{self, NodeStats};
use generation_peers::Peers;
use generation_placement::cluster::growth::advice::Capacity;
use generation_placement::cluster::zones;
use generation_proto::format;

use crate::cluster::databases::KnownDatabases;
use crate::shard::local::{LocalShards, Member};

/// The core's counters, and the sources of the others that it reports.
pub(super) struct Counters {
    pub(super) stats: NodeStats,
    pub(super) turn_times: Histogram,
    /// The size of the wall clock step that is being held back, or 0.
    pub(super) clock_step_ms: u64,
    /// Bytes of replies and forwarded requests at the last tick.
    pub(super) reply_bytes: usize,
    /// For how long the core's pool has been empty.
    pub(super) pool_empty_time: Duration,
    memory_bound: MemoryBound,
    memory_probe: Option<MemoryProbe>,
    process_times: Option<fn() -> [Duration; 2]>,
    dropped_log_lines: Option<fn() -> u64>,
    /// 48 bits that stand for the identity of the data directory. That may seed the key hashes, so it is not shown whole.
    directory_id: u64,
    uses_io_uring: bool,
    version: [u64; 3],
    core: CoreId,
    databases: Rc<KnownDatabases>,
    peers: Peers,
    /// Only core 0 reports gossip.
    gossip: Option<Arc<dyn Gossip>>,
}

/// The numbers of `NAME MAJOR.MINOR.PATCH`. Missing ones are 0.
fn version_of(software: &str) -> [u64; 3] {
    let mut numbers = software.split([' ', '.', '-']).skip(1);
    std::array::from_fn(|_| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0))
}

impl Counters {
    pub(super) fn new(config: &CoreConfig, core: CoreId, peers: Peers, databases: Rc<KnownDatabases>) -> Self {
        Self {
            stats: NodeStats::default(),
            turn_times: Histogram::default(),
            clock_step_ms: 0,
            reply_bytes: 0,
            memory_bound: config.node_limits.memory_bound.clone(),
            pool_empty_time: Duration::ZERO,
            memory_probe: config.node_limits.memory_probe,
            process_times: config.node_limits.process_times,
            dropped_log_lines: config.node_limits.dropped_log_lines,
            directory_id: (config.peers.directory ^ config.peers.directory >> 64) as u64 & ((1 << 48) - 1),
            uses_io_uring: config.uses_io_uring,
            version: version_of(&config.software),
            core,
            databases,
            peers,
            gossip: config.gossip.clone().filter(|_| core == 0),
        }
    }

    fn encode_memory(&self, shards: &mut LocalShards, out: &mut BytesMut) {
        let context = shards.context();
        let (logs, snapshots) = context.map_or((0, 0), |context| context.shards.memory_bytes());
        let mut entries = 0;
        let mut sessions = 0;
        let mut keys = 0;
        let mut old_versions = 0;
        for member in shards.members_mut() {
            let held = member.with(|shard| shard.stats());
            entries += held.map_or(0, |held| held.resident_bytes - held.snapshot_bytes);
            old_versions += member.with(|shard| shard.retained_bytes()).unwrap_or(0);
            sessions += member.with_sessions(SessionTable::used_bytes).unwrap_or(0);
            keys += member.with_sessions(|table| table.keys().used_bytes()).unwrap_or(0);
        }
        for (part, bytes) in [
            ("entries", entries),
            ("logs", logs as u64),
            ("snapshots", snapshots as u64),
            ("old_versions", old_versions),
            ("sessions", sessions),
            ("idempotency_keys", keys),
            ("watch_history", self.stats.watch_history_bytes),
            ("buffers", self.stats.transport_bytes + self.reply_bytes as u64),
        ] {
            stats::encode_of_core(self.core, &format!("memory.{part}.used_bytes"), bytes, out);
        }
        let empty_ms = self.pool_empty_time.as_millis() as u64;
        stats::encode_of_core(self.core, "memory.pool_empty_ms", empty_ms, out);
        if self.core == 0 {
            // The budget may have been changed online.
            let bound = &self.memory_bound;
            let budget = shards.node_budget();
            for (part, bytes) in bound.caps(shards.budget_with_spare()) {
                stats::encode_of_node(&format!("memory.{part}.limit_bytes"), bytes, out);
            }
            if let Some(probe) = self.memory_probe {
                stats::encode_of_node("memory.resident_bytes", (probe.resident_bytes)(), out);
                stats::encode_of_node("memory.sockets.used_bytes", (probe.socket_bytes)(), out);
                stats::encode_of_node("memory.sockets.limit_bytes", bound.socket_cap_bytes(), out);
                stats::encode_of_node("memory.limit_bytes", bound.limit_bytes(budget), out);
                stats::encode_of_node("memory.needed_bytes", bound.footprint.needed_bytes(budget), out);
            }
        }
    }

    fn encode_process(&self, out: &mut BytesMut) {
        for (name, number) in ["version.major", "version.minor", "version.patch"]
            .into_iter()
            .zip(self.version)
        {
            stats::encode_of_node(name, number, out);
        }
        if let Some([cpu, uptime]) = self.process_times.map(|read| read()) {
            stats::encode_of_node("cpu_ms", cpu.as_millis() as u64, out);
            stats::encode_of_node("uptime_ms", uptime.as_millis() as u64, out);
        }
        if let Some(read) = self.dropped_log_lines {
            stats::encode_of_node("log_lines_dropped", read(), out);
        }
    }

    pub(super) fn encode(&mut self, shards: &mut LocalShards, out: &mut BytesMut) {
        self.encode_memory(shards, out);
        let core = self.core;
        let context = shards.context().cloned();
        let controller = context.as_ref().and_then(|context| context.controller.as_ref());
        let node_budget = shards.budget_with_spare();
        let members = shards.members_mut();
        let entries = members.iter().map(|member| match member {
            Member::Elsewhere => 0,
            Member::Standalone(standalone) => standalone.entries(),
            Member::Group(group) => group.replica().map_or(0, |replica| replica.machine().entries()),
        });
        self.stats.log_entries = entries.sum();
        stats::encode_core(core, &self.stats, out);
        self.turn_times.encode(core, "turn_time", out);
        if let Some(group) = members.iter().find_map(Member::group) {
            stats::encode_flags(core, group.flags(), out);
            stats::encode_of_core(core, "journal_bytes", group.journal_bytes(), out);
        }
        if let Some(context) = &context {
            let rebuilt =
                context.shards.rebuilt() + controller.map_or(0, |controller| controller.group.shards.rebuilt());
            stats::encode_of_core(core, "replicas_rebuilt", rebuilt, out);
        }
        if core == 0 {
            self.encode_process(out);
            stats::encode_of_node("memory_budget_bytes", node_budget, out);
            let cluster = context
                .as_ref()
                .and_then(|context| context.views.with(|view| view.cluster.clone()));
            if let Some(count @ 2..) = cluster.as_ref().map(|cluster| zones::nodes(cluster).len()) {
                stats::encode_of_node("zones", count as u64, out);
            }
            if let Some(capacity) = cluster.and_then(|cluster| Capacity::of(&cluster)) {
                let (shards, bytes) = capacity.advised.unwrap_or_default();
                for (name, value) in [
                    ("capacity.budget_bytes", capacity.budget_bytes),
                    ("capacity.usable_bytes", capacity.usable_bytes),
                    ("capacity.ideal_bytes", capacity.ideal_bytes),
                    ("capacity.advised_shards", shards.into()),
                    ("capacity.advised_bytes", bytes),
                ] {
                    stats::encode_of_node(name, value, out);
                }
            }
            stats::encode_of_node("directory_id", self.directory_id, out);
            stats::encode_of_node("io_uring", self.uses_io_uring.into(), out);
            stats::encode_of_node("clock_step_ms", self.clock_step_ms, out);
            if let Some(context) = &context {
                stats::encode_of_node("format", context.agreement.get().format.into(), out);
                stats::encode_of_node("leased_databases", context.agreement.leases.databases().into(), out);
                stats::encode_of_node("newest_format", format::NEWEST.into(), out);
                if let Some(cap) = context.agreement.max_format {
                    stats::encode_of_node("max_format", cap.into(), out);
                }
                if context.views.cache().is_some() {
                    stats::encode_of_node("cache", 1, out);
                    stats::encode_of_node("cache_fenced", context.has_lost_lease().into(), out);
                    context.losses.encode_stats(out);
                }
                stats::encode_of_node("differing_settings", context.agreement.differing(), out);
                let controller = context.controller.as_ref();
                if controller.is_some_and(|controller| controller.admin.is_declared()) {
                    stats::encode_of_node("declared", 1, out);
                }
                if let Some(differ) = controller.and_then(|controller| controller.admin.files_differ()) {
                    stats::encode_of_node("files_differ", differ.into(), out);
                }
            }
        }
        for (number, member) in (0..).zip(members) {
            let state = member.group().and_then(|group| {
                group.encode_stats(out);
                let replica = group.replica()?;
                let index = replica.machine().with(|machine| machine.log_index());
                Some((index, replica.status().state_hash))
            });
            member.with(|shard| {
                let state = state.unwrap_or_else(|| (shard.applied_index(), shard.state_hash()));
                stats::encode_shard(number, shard, core, state, out);
                let quota_permille = |database| self.databases.quota_permille(number, shard, database);
                databases::encode_of_shard(number, shard, quota_permille, out);
            });
        }
        databases::encode_of_core(core, &self.databases.get(), out);
        if core == 0 {
            databases::encode_worker_keys(&*self.databases.worker_keys.borrow(), out);
        }
        self.peers.encode_stats(core, out);
        if let Some(controller) = controller {
            controller.group.encode_stats(out);
        }
        if let Some(gossip) = &self.gossip {
            stats::encode_gossip(&**gossip, out);
        }
    }
}
