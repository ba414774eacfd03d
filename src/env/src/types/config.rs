//! The start-up configuration of one core.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use generation_engine::ShardConfig;
use generation_engine::session::SessionLimits;
use generation_proto::Limits;
use generation_proto::limits::SESSION_WINDOW;
use generation_quic::ServerCrypto;

use crate::types::access::AccessConfig;
use crate::types::bridge::Bridge;
use crate::types::databases::DatabasesConfig;
use crate::types::gossip::Gossip;
use crate::types::host::Restarter;
use crate::types::identity::Authorize;
use crate::types::memory::{Claims, MemoryBound, MemoryProbe, PoolSignals};
use crate::types::peers::PeersConfig;

/// Returns the state of the node's backup schedule, as the reply to [`generation_proto::backup::Backup::Schedule`]. It must not block.
pub type ScheduleReport = Arc<dyn Fn() -> Vec<u8> + Send + Sync>;

/// Queue limits and timeouts of one core.
#[derive(Debug, Clone)]
pub struct NodeLimits {
    /// Datagrams read from the socket in one turn. Small enough that the sender of a long GSO batch gets its first replies while the rest
    /// is processed. Otherwise node and client alternate, and each sleeps half of the time.
    pub datagrams_per_turn: usize,
    /// Requests executed in one turn.
    pub requests_per_turn: usize,
    /// Bytes read from one stream in one turn.
    pub stream_read_bytes: usize,
    /// Encoded reply bytes waiting on one stream, above which its requests wait.
    pub stream_reply_bytes: usize,
    /// Bytes of incomplete requests over all connections of a core. Above it, the connection with the most is closed.
    pub unfinished_bytes: usize,
    /// Bytes of unread replies over all connections of a core. After a second above it, the connections with the most are closed. Above
    /// twice this, reads are answered `Busy`.
    pub unread_bytes: usize,
    /// Bytes of incomplete requests above which long ones are discarded and answered `Busy`. It is below `unfinished_bytes`.
    pub upload_bytes: usize,
    /// Bytes of replies that the transport holds unacknowledged, over all connections of a core. Above it, send windows shrink.
    pub unacknowledged_bytes: usize,
    /// Bytes of this core's requests in flight to all other cores, above which more are answered `Busy`.
    pub forwarded_bytes: usize,
    /// Bytes of log entries that a core holds in memory, with those that are being batched. Above it, writes are answered `Busy`.
    pub log_bytes: usize,
    /// Bytes that a core holds twice because of snapshots: entries that changed while one is taken, and states that one replaces.
    pub snapshot_copy_bytes: usize,
    /// Bytes that a core holds only for readers of collections that have changed since.
    pub old_version_bytes: usize,
    /// Bytes that a core holds for the clients that block on keys of its shards.
    pub waiter_bytes: usize,
    /// Bytes of a new shard's session table.
    pub session_bytes: u64,
    /// Bytes of the idempotency keys of each shard.
    pub key_bytes: u64,
    /// The limit of the process. Within it, the limits above are caps, which a core lowers while its pool is short.
    pub memory_bound: MemoryBound,
    /// Measures the process. Without it there is no pool, and only the caps apply.
    pub memory_probe: Option<MemoryProbe>,
    /// The claims of the replicas of all cores on the node's budget. They are used only with a probe.
    pub claims: Claims,
    /// What the cores tell each other of their memory.
    pub pool_signals: PoolSignals,
    /// Reads the CPU time and the age of the process, for status.
    pub process_times: Option<fn() -> [Duration; 2]>,
    /// Reads how many lines of its log the process has dropped.
    pub dropped_log_lines: Option<fn() -> u64>,
    /// Whether shards move from busy cores to idle ones.
    pub balance_cores: bool,
    /// Whether a shard is led by the node through which nearly all of its requests arrive.
    pub leaders_follow_clients: bool,
    /// Whether a node of a cache may assume that the process which had its id before has ended.
    pub assume_predecessor_ended: bool,
    /// The newest format to which this node lets its cluster switch; `None`: the newest of its release.
    pub max_format: Option<u8>,
    /// The format that the data directory has, or is raised to, at the start. A core's own files may have an older one.
    pub least_format: u8,
    /// Requests of this core in flight to one other core.
    pub forwarded: usize,
    /// Reply bytes produced for one other core in one turn, above which its reads are answered `Busy`.
    pub forwarded_reply_bytes: usize,
    /// Bytes of keys and values in one page of keys or entries.
    pub page_bytes: usize,
    /// Entries examined for one page of keys or entries.
    pub page_work: usize,
    /// The retry delay in a `Busy` reply.
    pub retry_after: Duration,
    /// Timeout for a client to send `Hello`, to begin a request on a stream that it opened, and to continue a partial one.
    pub input_timeout: Duration,
    /// How long a shutdown waits for pending requests, and then again for their replies to be acknowledged.
    pub drain: Duration,
    /// How long a shutdown first waits for the node's shards to move away, in a cache with one copy.
    pub evacuation: Duration,
    /// Interval between a core's ticks, at which the expiry sweep begins its rounds. A core that rests has fewer.
    pub sweep_interval: Duration,
    /// The longest string or element, if that may be more than one message has; otherwise 0.
    pub max_long_len: usize,
    /// For how long one script, block or command may run.
    pub script_time: Duration,
    /// About the time that the commands of a script or block take before it pauses.
    pub script_slice: Duration,
    /// Client connections from one address to one core. An IPv6 /64 network counts as one address.
    pub connections_per_address: u32,
    /// Maximum distance from a session's oldest unanswered write to its newest, and so the number of replies retained. At most
    /// [`generation_proto::limits::SESSION_WINDOW`].
    pub session_window: u64,
    /// Bytes of change history that a core retains for watchers.
    pub watch_history_bytes: usize,
    /// How long a shard keeps recording changes after it was last watched at any replica.
    pub watch_linger: Duration,
    /// Interval of progress notices to a watcher that has no matching changes.
    pub watch_marks: Duration,
    /// Changes examined for all watchers of a core in one pass, of which a turn has a few. One watcher gets a sixteenth of them, and
    /// continues in the next pass.
    pub watch_scan: usize,
    /// Shards that may be watched on a core, counted for each watcher. A request beyond them is answered `Busy`.
    pub watched_shards: usize,
    /// Idle timeout of a session. It is part of the replicated state, so the value of the shard's leader applies.
    pub session_idle: Duration,
    /// Requests that take at least this long enter the slow-request log.
    pub slow_request: Duration,
    /// The share of the callers' sampled traces that spans are recorded for, from 0 to 1. `None`: tracing is off.
    pub trace_ratio: Option<f64>,
}

impl NodeLimits {
    /// The procedures that may wait on a core, in bytes.
    pub const QUEUED_PROCEDURE_BYTES: usize = 64 << 20;
    /// What a long unit may keep for its abort before that counts against its shard's budget, in bytes.
    pub const SAVED_BYTES: u64 = 64 << 20;
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            datagrams_per_turn: 32,
            requests_per_turn: 4096,
            stream_read_bytes: 256 << 10,
            stream_reply_bytes: 1 << 20,
            unfinished_bytes: 256 << 20,
            unread_bytes: 256 << 20,
            upload_bytes: 192 << 20,
            unacknowledged_bytes: 128 << 20,
            forwarded_bytes: 128 << 20,
            log_bytes: 512 << 20,
            snapshot_copy_bytes: 128 << 20,
            old_version_bytes: 64 << 20,
            waiter_bytes: 64 << 20,
            session_bytes: SessionLimits::default().max_bytes,
            key_bytes: 90 << 20,
            memory_bound: MemoryBound::default(),
            claims: Claims::default(),
            memory_probe: None,
            pool_signals: PoolSignals::default(),
            process_times: None,
            dropped_log_lines: None,
            balance_cores: false,
            leaders_follow_clients: false,
            assume_predecessor_ended: false,
            max_format: None,
            least_format: generation_proto::format::FIRST,
            forwarded: 16_384,
            forwarded_reply_bytes: 16 << 20,
            page_bytes: 256 << 10,
            page_work: 16 << 10,
            retry_after: Duration::from_millis(10),
            input_timeout: Duration::from_secs(10),
            drain: Duration::from_millis(750),
            evacuation: Duration::from_mins(1),
            sweep_interval: Duration::from_millis(100),
            max_long_len: 0,
            script_time: Duration::from_secs(5),
            script_slice: Duration::from_millis(4),
            connections_per_address: 4096,
            watch_history_bytes: 32 << 20,
            watch_linger: Duration::from_mins(1),
            watch_marks: Duration::from_millis(250),
            watch_scan: 64 << 10,
            watched_shards: 1 << 20,
            session_window: SESSION_WINDOW,
            slow_request: Duration::from_millis(50),
            trace_ratio: None,
            session_idle: Duration::from_millis(SessionLimits::default().idle_ms),
        }
    }
}

/// Where an acknowledged write is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// It is on the disks of a majority.
    #[default]
    Sync,
    /// It is in the memory of a majority. A node that restarts is empty and rejoins as a new replica.
    Memory,
    /// Like `Memory`, in a cluster that is declared a cache: no entry is written to a disk, and a lost shard is recreated empty.
    Cache,
}

/// Raft timeouts.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// Minimum election timeout.
    pub election_min: Duration,
    /// Maximum election timeout.
    pub election_max: Duration,
    /// Whether this node's leaders serve all reads on their leases, or none. `None`: each database's setting decides.
    pub lease_reads: Option<bool>,
}

impl Timing {
    /// This heartbeat interval, with election timeouts of three to six times as long.
    pub const fn of(heartbeat: Duration) -> Self {
        Self {
            heartbeat,
            election_min: heartbeat.saturating_mul(3),
            election_max: heartbeat.saturating_mul(6),
            lease_reads: None,
        }
    }

    /// The longest round trip between nodes at which elections and reads are reliable: four heartbeat intervals.
    pub const fn max_round_trip(&self) -> Duration {
        self.heartbeat.saturating_mul(4)
    }

    /// The heartbeat interval to recommend for a round trip: a third of it, rounded up to 10 ms.
    pub const fn heartbeat_for(round_trip: Duration) -> Duration {
        Duration::from_millis(round_trip.as_millis().div_ceil(30) as u64 * 10)
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::of(Duration::from_millis(100))
    }
}

/// How a node's shards are replicated and stored.
#[derive(Debug, Clone)]
pub struct Replication {
    /// Identity of the cluster, drawn at random at its creation and the same on all its nodes. It seeds the shards' key hashes.
    pub cluster: u128,
    /// Where an acknowledged write is stored.
    pub durability: Durability,
    /// Length of a segment of a core's journal in bytes, a multiple of 4096, at least [`Replication::MIN_SEGMENT_BYTES`] and longer by
    /// that than the longest value.
    pub segment_bytes: u64,
    /// Upper bound on the segments of a core's journal, at least 4.
    pub segments: usize,
    /// Bytes a shard's log must have grown by before a snapshot is taken, unless the journal needs room. A journal with less data than
    /// this is sized as if it had this much.
    pub snapshot_bytes: u64,
    /// Raft timeouts.
    pub timing: Timing,
    /// The source of the node list and of replica placement.
    pub membership: Membership,
}

/// The source of a cluster's node list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Membership {
    /// Every node's configuration. Each node has a replica of every shard, permanently.
    #[default]
    Fixed,
    /// The controller's records. Nodes join and leave, and replicas move. A node without records waits until an administrator bootstraps a
    /// cluster on it or adds it to one.
    Managed {
        /// The node's zone; empty: none.
        zone: String,
    },
}

impl NodeLimits {
    /// The limits of a shard's table of sessions.
    pub fn sessions(&self) -> SessionLimits {
        SessionLimits {
            idle_ms: u64::try_from(self.session_idle.as_millis()).unwrap_or(u64::MAX),
            max_bytes: self.session_bytes,
            ..SessionLimits::default()
        }
    }
}

impl Replication {
    /// A shorter segment holds too few entries beside the space reserved for votes.
    pub const MIN_SEGMENT_BYTES: u64 = 1 << 20;

    /// A core's journal may grow to this many times the data of its shards, within [`Replication::segments`].
    pub const JOURNAL_PER_DATA: u64 = 4;
}

/// The configuration of one core. It is the same for all cores of a node.
#[derive(Clone)]
pub struct CoreConfig {
    /// Name of the cluster.
    pub cluster: String,
    /// This node's id, not 0.
    pub node: u64,
    /// Where clients reach the node.
    pub addr: SocketAddr,
    /// How many shards the cluster was founded with.
    pub shards: u16,
    /// Epoch of the map and of its shards, which increases whenever the shards start empty. Without replication that is at every start.
    /// With it, the epoch is the same on all nodes for the cluster's lifetime.
    pub epoch: u32,
    /// How shards are replicated. With [a fixed node list](Membership::Fixed) every shard has a replica on this node and on each of
    /// [`PeersConfig::nodes`]. `None`: the node is standalone, and loses its shards when it stops.
    pub replication: Option<Replication>,
    /// Configuration of each shard.
    pub shard: ShardConfig,
    /// Set if the configuration names no eviction policy. The policy in [`CoreConfig::shard`] then applies only to a new cluster.
    pub stored_policies: Option<super::policy::StoredPolicies>,
    /// The databases' settings.
    pub databases: DatabasesConfig,
    /// What the cores tell each other about splits.
    pub splits: super::splits::SplitSignals,
    /// Where the cores show each other that they run.
    pub ticks: super::ticks::CoreTicks,
    /// Where the cores count the work of their start.
    pub progress: super::progress::StartProgress,
    /// Longest key and value accepted.
    pub limits: Limits,
    /// Queue limits and timeouts.
    pub node_limits: NodeLimits,
    /// Transport limits.
    pub quic_limits: generation_quic::Limits,
    /// Whether the sockets promise not to fragment, so that the path's MTU can be probed.
    pub mtu_discovery: bool,
    /// TLS of the accepting side. It must ask for client certificates.
    pub crypto: ServerCrypto,
    /// Key material of address validation and stateless resets, the same on all cores.
    pub secret: [u8; 32],
    /// Maps a certificate chain to an identity.
    pub authorize: Authorize,
    /// What access control needs beside the controller's records.
    pub access: AccessConfig,
    /// The other nodes.
    pub peers: PeersConfig,
    /// Exchanges leader hints with other nodes, if gossip is enabled.
    pub gossip: Option<Arc<dyn Gossip>>,
    /// Restarts the node with another shard count. Without it the node joins only clusters that have its count.
    pub restarter: Option<Arc<dyn Restarter>>,
    /// What the files say, if they declare the cache's settings. The node fills in the fingerprint of its access control.
    pub declared: Option<generation_placement::cluster::declared::Files>,
    /// Name and version of the software, for the reply to `Hello`.
    pub software: String,
    /// Whether the cores reach files and TCP through io_uring, for `Stats`.
    pub uses_io_uring: bool,
    /// The node's backup schedule, if it has one.
    pub backup_schedule: Option<ScheduleReport>,
    /// The bridge to front ends on other threads, if there are any.
    pub bridge: Option<Arc<dyn Bridge>>,
    /// Forwards the requests of native clients too, instead of answering `Moved`. The simulator tests forwarding this way.
    pub forward_native: bool,
}

impl CoreConfig {
    /// Whether the node is configured as part of a cache.
    pub fn is_cache(&self) -> bool {
        let replication = self.replication.as_ref();
        replication.is_some_and(|replication| replication.durability == Durability::Cache)
    }

    /// The identity of what holds the node's replicas, for its record: the data directory, or in a cache this process.
    pub fn holder(&self) -> u128 {
        if self.is_cache() {
            u128::from(self.peers.incarnation) << 64 | u128::from(self.node)
        } else {
            self.peers.directory
        }
    }
}

impl std::fmt::Debug for CoreConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CoreConfig")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}
