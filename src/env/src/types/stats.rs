//! Counters of a node, and their names.
//!
//! `Stats` answers with every counter of every core and shard. Names are stable: lower case, dotted, with their unit last.
//! - `node.*`: [`NodeStats::NAMES`] summed over the cores, and `node.cores` and `node.shards`.
//! - `node.memory_budget_bytes`: the budget that the node's replicas share.
//! - `node.directory_id`: a number that is drawn with the data directory.
//! - `node.max_format`, if `cluster.max_format` is set: its value.
//! - `node.leased_databases`, if it is replicated: the databases that are read on leases, a bit for each.
//! - `node.zones`, if the cluster has several zones: their number.
//! - `node.stop_reserved_ms`, while the node's stop is reserved: the time that is left.
//! - `node.declared`, if the node's files declare a cache: 1.
//! - `node.io_uring`: 1 if the cores use io_uring, and 0 if they use epoll.
//! - `core.N.*`: the same for core `N`.
//! - `node.access_policy_version` (0: the default), `node.access_policy_age_ms` (for how long a newer policy may have been missed) and
//!   `node.access_policy_error` (0 or 1: the policy's file or record is unusable).
//! - `node.node_certificate_expires_s`, and the same for `ca`, `http` and `redis`: when that certificate ends, in Unix time.
//! - `node.certificate_serial_hash`: the fingerprint of the serial number of the node's certificate.
//! - `node.gossip_*`, if the node gossips: the counters of its [`Gossip`].
//! - `core.N.peer.M.*`: `generation_peers::PeerStats` of core `N` and the cores of node `M`.
//! - `shard.N.*`: `records`, `max_records` (0: as many as the bytes allow), `used_bytes`, `budget_bytes`, `resident_bytes`,
//!   `index_bytes`, `hits`, `misses`, `evictions`, `expirations`, `refused`, `index` (the log index applied), `time_ms` (shard
//!   time), `unevictable_bytes`, `core`, and `state_hash_high` and `state_hash_low`, the two halves of the state hash. Of a replica in a group, also
//!   `replica` (its id), `term`, `leads` (0 or 1), `votes` (0 or 1), `log_index` (the last entry of its log), `snapshot_index` (the last
//!   entry in its newest snapshot), `journal_bytes` (of the files with live entries of its log), `quiesced` (0 or 1),
//!   `snapshotting` (0 or 1), `recency_pending` (1 until it has fetched its eviction order),
//!   `samples_received` (reads that other replicas have reported to it),
//!   `leads_for_clients` (1 if it leads only because nearly all requests arrive through its node),
//!   `log_term` and `log_leader` (the term and the replica that wrote the last entry of its log),
//!   `damaged_snapshots` (found since the start), `ended` (0: it works; otherwise the code of
//!   `generation_raft::replica::Ended`).
//! - `shard.N.curve.*`, if the replica evicts and was read lately: `reads`, `sampled_reads`, `sampled_keys` and `misses_at_PERCENT` of its
//!   [miss-ratio curve](generation_engine::MissCurve). They are gauges.
//! - Only during a split, and then 1: `shard.N.split_copy` (a child that does not serve yet, whose entries are its
//!   parent's) and `shard.N.pruning` (it still holds entries of the other half).
//! - `core.N.durability_sync` and `core.N.journal_failed` (0 or 1), `core.N.clock_skew_ms` (how far the node's clock is off the median of
//!   all nodes'), `core.N.lease_reads` (1 if `cluster.lease_reads` is true), and the same of the node, if it is replicated.
//! - `core.N.journal_bytes`: of the files of the core's journal that a restart would read.
//! - `core.N.journal_limit_bytes` (what the journal may grow to at present), `core.N.journal_throttled_ms` (for how long writers have
//!   been held back for snapshots or catch-ups) and `core.N.journal_slowest_write_ms`. The node's are the highest of its cores'.
//! - `node.disk_full`, `node.disk_hung` and `node.disk_slow` (0 or 1: why the node hands its leaderships over), `node.flapping_peers` (nodes
//!   that it gives no leaderships because they keep failing), and the same on each core. `node.link_lossy`, `node.clock_wrong`,
//!   `node.core_stuck` and `node.cpu_starved` (0 or 1) are further such reasons. `node.unfit_peer.NODE` is 1 for each other node that reports a fault.
//! - Of each core, and summed for the node: `requests.OPERATION.OUTCOME`, the histograms `latency.OPERATION`, `turn_time` and `journal_sync`,
//!   `slow_requests`, `spans_dropped`, `elections`, `transfers_to_clients`, `snapshots`, `snapshot_failures`, `shards_led`,
//!   `shards_leaderless` and `shards_under_replicated`. A histogram is `sum_us` and one `le_MICROSECONDS` for each bucket, not
//!   cumulative. Outcomes and buckets that count 0 are left out. A request that was not executed has no latency.
//! - `node.memory.limit_bytes` and `node.memory.resident_bytes`: of the process. `node.memory.needed_bytes`: the least limit for the budget
//!   in force. `node.memory.PART.limit_bytes`: the caps of its parts. `core.N.memory.PART.used_bytes`, summed for the node: what the
//!   measured ones hold. `core.N.memory.pool_empty_ms`, summed too: for how long the core's pool has been empty.
//!   `node.memory.sockets.used_bytes`: the kernel's buffers of the node's sockets.
//! - `core.N.clients.native`, `.http` and `.redis`, summed for the node: authenticated connections, apart from those of nodes.
//! - `node.log_lines_dropped`: lines that were not written because the reader of the log did not keep up.
//! - `node.cpu_ms` and `node.uptime_ms`, of the process, and `node.version.major`, `.minor` and `.patch`.
//! - `node.disk_available_bytes`, and on a leader `shard.N.follower.NODE.lag`, in log entries. While that follower is behind, also
//!   `lag_bytes`, `snapshots` (sent since it fell behind), `snapshot_bytes` and `snapshot_sent_bytes` (0 without a transfer), and
//!   `stalled_ms` (since it last gained on the leader).

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_engine::Shard;
use generation_engine::split::Pruning;
use generation_proto::reply::Stat;
use generation_quic::DriverStats;

use crate::types::gossip::Gossip;

/// Defines a struct of counters, with their names.
#[macro_export]
macro_rules! counters {
    ($(#[doc = $about:literal])+ $type:ident { $($(#[doc = $doc:literal])+ $name:ident,)+ }) => {
        $(#[doc = $about])+
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct $type {
            $($(#[doc = $doc])+ pub $name: u64,)+
        }

        impl $type {
            /// The names, in the order of the values.
            pub const NAMES: &'static [&'static str] = &[$(stringify!($name),)+];

            /// The values, in the order of the names.
            pub fn values(&self) -> impl Iterator<Item = u64> {
                [$(self.$name,)+].into_iter()
            }
        }
    };
}
pub use crate::counters;

counters! {
/// Counters of one core since its start, and a few gauges.
NodeStats {
    /// Turns that did work.
    turns,
    /// Datagrams received from the socket.
    datagrams_received,
    /// Datagrams forwarded to the core that owns their connection.
    datagrams_forwarded,
    /// Datagrams dropped because that core's queue was full.
    datagrams_dropped,
    /// GSO batches sent.
    trains_sent,
    /// Sends that the kernel refused, whose datagrams are lost. Probes for a larger MTU are among them.
    sends_refused,
    /// Bytes of UDP payload sent.
    sent_bytes,
    /// Heap allocations.
    allocations,
    /// Gauge: connections, closing ones included.
    connections,
    /// Connections accepted.
    connections_accepted,
    /// Connections whose handshake completed.
    connections_established,
    /// Attempts that were asked to validate their address first (Retry).
    connections_retried,
    /// Attempts refused.
    connections_refused,
    /// Attempts not answered.
    connections_ignored,
    /// Handshakes that took too long.
    handshake_timeouts,
    /// Connections closed because the certificate names no identity that this node serves, or for a foreign application protocol.
    connections_unauthorized,
    /// Connections closed because their credentials were revoked or expired, or they lost the permission for a watch.
    connections_revoked,
    /// Connections closed because their address or identity had reached its limit.
    connections_crowded,
    /// Connections closed for not sending `Hello`, or the rest of a request, in time.
    connections_timed_out,
    /// Connections closed for leaving too many bytes of requests unfinished, or of replies unread.
    connections_overloading,
    /// Connections closed for malformed frames.
    connections_malformed,
    /// Gauge: bytes of incomplete requests, and of replies that the transport holds unacknowledged (an upper estimate).
    transport_bytes,
    /// Gauge: streams being served.
    streams,
    /// Requests read.
    requests,
    /// Requests answered by reading an entry or noting its absence.
    reads,
    /// Reads that the lease of a leader has confirmed.
    reads_by_lease,
    /// Reads that a round trip to other replicas has confirmed.
    reads_by_round,
    /// Plain reads of a cache that were misses because the only copy of their shard had failed. No shard counts them.
    failure_misses,
    /// Commands applied for requests.
    writes,
    /// Log entries applied on this core's shards.
    log_entries,
    /// Requests refused as malformed, out of range, too large or unknown.
    requests_rejected,
    /// Requests answered `PermissionDenied`. They also count as rejected.
    requests_denied,
    /// Audit events that the rate limit kept out of the log.
    audit_suppressed,
    /// Requests answered `Busy`.
    requests_busy,
    /// Those of them that were refused for overload.
    requests_shed,
    /// For how long the core has refused requests for overload, or has not kept up with its input.
    overloaded_ms,
    /// 1 while that has lately been so for most of the time.
    overloaded_cores,
    /// Requests that waited for the limits of their client's roles.
    requests_delayed,
    /// Requests refused for those limits. They also count as `Busy`.
    requests_rate_limited,
    /// Requests answered `DeadlineExceeded`.
    requests_late,
    /// Requests answered `ShuttingDown`.
    requests_shutting_down,
    /// Requests sent to another core.
    requests_forwarded,
    /// Requests received from other cores.
    requests_of_other_cores,
    /// Requests forwarded to another node, counted for each attempt.
    requests_to_other_nodes,
    /// Requests that other nodes forwarded here.
    requests_of_other_nodes,
    /// Times a stream was paused because its replies were not read.
    streams_paused,
    /// Gauge: Redis connections.
    redis_connections,
    /// Gauge: Redis clients that wait in a blocking command.
    redis_blocked_clients,
    /// Redis connections accepted.
    redis_connections_accepted,
    /// Redis connections refused because of their number.
    redis_connections_refused,
    /// Redis connections closed for a protocol error.
    redis_connections_malformed,
    /// Redis connections closed for stalling, or for not authenticating.
    redis_connections_timed_out,
    /// Redis connections closed for the size of their buffers.
    redis_connections_overloading,
    /// Redis connections closed because a write's outcome is unknown.
    redis_connections_in_doubt,
    /// Redis subscribers closed because they may have missed a message.
    redis_connections_missed,
    /// Gauge: Redis connections with subscriptions.
    redis_subscribers,
    /// Gauge: channels that they subscribe to.
    redis_channels,
    /// Gauge: patterns that they subscribe to.
    redis_patterns,
    /// Messages that Redis clients have published.
    redis_published,
    /// Messages given to Redis subscribers.
    redis_delivered,
    /// Redis connections closed for a TLS error.
    redis_tls_failures,
    /// Redis commands read.
    redis_commands,
    /// Redis commands that are not supported.
    redis_unsupported,
    /// Requests for Redis commands that were sent again.
    redis_retries,
    /// Commands of Redis Cluster clients that were answered `MOVED`.
    redis_redirects,
    /// Runs of Lua scripts, repeated ones included.
    redis_scripts,
    /// Bytes of Redis commands.
    redis_received_bytes,
    /// Bytes of replies to Redis commands.
    redis_sent_bytes,
    /// Leader announcements pushed to clients.
    leaders_told,
    /// Gauge: watchers, including those on behalf of another core.
    watchers,
    /// Gauge: bytes of change history retained for them.
    watch_history_bytes,
    /// Notices sent to watchers: changes and progress marks.
    watch_notices,
    /// Notices that changes are missing.
    watch_compactions,
}
}

impl NodeStats {
    /// Reads plus writes.
    pub fn operations(&self) -> u64 {
        self.reads + self.writes
    }

    /// Takes over the counters of the QUIC driver, and its number of connections.
    pub fn add_driver(&mut self, driver: &DriverStats, connections: usize) {
        self.connections = connections as u64;
        self.connections_accepted = driver.accepted;
        self.connections_established = driver.connected;
        self.connections_retried = driver.retried;
        self.connections_refused = driver.refused;
        self.connections_ignored = driver.ignored;
        self.handshake_timeouts = driver.handshake_timeouts;
    }
}

/// The counters of a shard, each with the last part of its name.
fn of_shard(shard: &Shard, core: u16, (index, hash): (u64, u128)) -> [(&'static str, u64); 17] {
    let stats = shard.stats();
    [
        ("records", stats.records),
        ("max_records", stats.max_records.unwrap_or(0)),
        ("used_bytes", stats.used_bytes),
        ("unevictable_bytes", shard.all_unevictable_bytes()),
        ("budget_bytes", stats.budget_bytes),
        ("resident_bytes", stats.resident_bytes),
        ("index_bytes", stats.index_bytes),
        ("hits", stats.hits),
        ("misses", stats.misses),
        ("evictions", stats.evictions),
        ("expirations", stats.expirations),
        ("refused", stats.refused),
        ("index", index),
        ("time_ms", shard.shard_time_ms()),
        ("core", u64::from(core)),
        ("state_hash_high", (hash >> 64) as u64),
        ("state_hash_low", hash as u64),
    ]
}

/// Appends the counters of one core.
pub fn encode_core(core: u16, stats: &NodeStats, out: &mut BytesMut) {
    for (name, value) in NodeStats::NAMES.iter().zip(stats.values()) {
        Stat {
            name: &format!("core.{core}.{name}"),
            value,
        }
        .encode(out);
    }
}

/// Appends the counters of a shard; `state` is the log index that it has applied, and its digest.
pub fn encode_shard(number: u16, shard: &Shard, core: u16, state: (u64, u128), out: &mut BytesMut) {
    for (name, value) in of_shard(shard, core, state) {
        let name = &format!("shard.{number}.{name}");
        Stat { name, value }.encode(out);
    }
    if let Some(curve) = shard.miss_curve().filter(|curve| curve.reads > 0) {
        let counters = [
            ("curve.reads", curve.reads),
            ("curve.sampled_reads", curve.sampled_reads),
            ("curve.sampled_keys", curve.sampled_keys),
        ];
        encode_of_shard(number, &counters, out);
        for (percent, misses) in generation_engine::CURVE_SIZES.into_iter().zip(curve.misses) {
            encode_of_shard(number, &[(&format!("curve.misses_at_{percent}"), misses)], out);
        }
    }
    if shard.ownership().following.is_some() {
        encode_of_shard(number, &[("split_copy", 1)], out);
    } else if shard.ownership().pruning != Pruning::Done {
        encode_of_shard(number, &[("pruning", 1)], out);
    }
}

/// Appends more counters of a shard.
pub fn encode_of_shard(number: u16, counters: &[(&str, u64)], out: &mut BytesMut) {
    for &(name, value) in counters {
        let name = &format!("shard.{number}.{name}");
        Stat { name, value }.encode(out);
    }
}

/// Counters over all replicas of a core. The node's value is the maximum over its cores.
const FLAGS: [&str; 11] = [
    "durability_sync",
    "journal_failed",
    "clock_skew_ms",
    "lease_reads",
    "journal_limit_bytes",
    "journal_throttled_ms",
    "journal_slowest_write_ms",
    "disk_full",
    "disk_hung",
    "disk_slow",
    "flapping_peers",
];

/// The other counters of cores that the node sums, by the first part of their names.
const SUMMED: &[&str] = &[
    "memory",
    "clients",
    "requests",
    "latency",
    "journal_sync",
    "turn_time",
    "slow_requests",
    "spans_dropped",
    "elections",
    "transfers_to_clients",
    "snapshots",
    "snapshot_failures",
    "shards_led",
    "shards_leaderless",
    "shards_under_replicated",
];

/// Values in the order of [`FLAGS`].
pub type Flags = [u64; FLAGS.len()];

/// Appends a core's [`FLAGS`].
pub fn encode_flags(core: u16, flags: Flags, out: &mut BytesMut) {
    for (name, value) in FLAGS.iter().zip(flags) {
        encode_of_core(core, name, value, out);
    }
}

/// Appends one more counter of a core.
pub fn encode_of_core(core: u16, name: &str, value: u64, out: &mut BytesMut) {
    let name = &format!("core.{core}.{name}");
    Stat { name, value }.encode(out);
}

/// Appends a counter of the whole node.
pub fn encode_of_node(name: &str, value: u64, out: &mut BytesMut) {
    let name = &format!("node.{name}");
    Stat { name, value }.encode(out);
}

/// Appends the gossip counters.
pub fn encode_gossip(gossip: &dyn Gossip, out: &mut BytesMut) {
    gossip.count(&mut |name, value| {
        let name = &format!("node.gossip_{name}");
        Stat { name, value }.encode(out);
    });
}

/// Appends the node's totals over the cores' counters in `parts`.
pub fn encode_totals(parts: &[u8], out: &mut BytesMut) {
    let mut flags = [None; FLAGS.len()];
    let mut totals = vec![0_u64; NodeStats::NAMES.len()];
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    let mut cores = 0;
    let mut shards = 0;
    for stat in Stat::decode_all(parts).flatten() {
        let mut name = stat.name.splitn(3, '.');
        match (name.next(), name.nth(1)) {
            (Some("core"), Some(last)) => {
                if let Some(place) = FLAGS.iter().position(|name| *name == last) {
                    flags[place] = flags[place].max(Some(stat.value));
                }
                if let Some(place) = NodeStats::NAMES.iter().position(|name| *name == last) {
                    totals[place] += stat.value;
                    cores += u64::from(place == 0);
                } else if last.split('.').next().is_some_and(|first| SUMMED.contains(&first)) {
                    let sum = sums.entry(last).or_default();
                    *sum = sum.wrapping_add(stat.value);
                }
            }
            (Some("shard"), Some("index")) => shards += 1,
            _ => {}
        }
    }
    for (name, value) in NodeStats::NAMES.iter().zip(totals) {
        Stat {
            name: &format!("node.{name}"),
            value,
        }
        .encode(out);
    }
    for (name, sum) in sums {
        encode_of_node(name, sum, out);
    }
    for (name, flag) in FLAGS.iter().zip(flags) {
        if let Some(value) = flag {
            let name = &format!("node.{name}");
            Stat { name, value }.encode(out);
        }
    }
    Stat {
        name: "node.cores",
        value: cores,
    }
    .encode(out);
    Stat {
        name: "node.shards",
        value: shards,
    }
    .encode(out);
}
