//! Format versions: which log entries, files and peer messages a release understands.
//!
//! A cluster uses a format only once every node supports it, and never returns to an older one. Code asks whether a [`Feature`] is
//! [supported](supports), and only [`Feature::format`] knows which format has added it.

/// The format of the first release.
pub const FIRST: u8 = 1;

/// Format 2, which adds cluster settings among other [features](Feature::format).
pub const SETTINGS: u8 = 2;

/// Format 3, which adds restores among other [features](Feature::format).
pub const RESTORE: u8 = 3;

/// Format 4, which adds forwarding among other [features](Feature::format).
pub const SERVICE: u8 = 4;

/// Format 5, which adds transactions among other [features](Feature::format).
pub const ATOMIC: u8 = 5;

/// Format 6, which adds procedures among other [features](Feature::format).
pub const JOBS: u8 = 6;

/// Format 7, which adds long scripts among other [features](Feature::format).
pub const QUEUES: u8 = 7;

/// Format 8, which adds long values among other [features](Feature::format).
pub const PAGES: u8 = 8;

/// Format 9, which adds leases.
pub const LEASES: u8 = 9;

/// Format 10, which adds what caches need.
pub const CACHES: u8 = 10;

/// Format 11, which adds pinned streams among other [features](Feature::format).
pub const PINS: u8 = 11;

/// The newest format that this release supports.
pub const NEWEST: u8 = PINS;

/// Something that a node may write or send only once all nodes understand it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Feature {
    /// Cluster settings, and the log operation `Reconfigure`.
    ClusterSettings,
    /// The log operation `SetClockOffset`.
    ClockOffset,
    /// The peer messages that compare replicas.
    Audits,
    /// The log operation `RaiseIndex`, and snapshots with an index offset.
    Restore,
    /// The peer message that forwards a request to a shard's leader.
    Forwarding,
    /// The peer message by which leaders confirm the reads of many shards.
    ConfirmBatches,
    /// The access policy in the cluster's records.
    AccessPolicy,
    /// Transactions, deletion by prefix and pinned entries.
    Transactions,
    /// Numbered databases, and grants on them.
    Databases,
    /// Forwarded writes that share a peer message.
    Bundles,
    /// Shard budgets that follow the nodes' budgets.
    SharedBudgets,
    /// DNS names of nodes in the cluster's records.
    NodeNames,
    /// The peer message that fetches another replica's eviction order.
    EvictionOrders,
    /// Procedures that run at a shard's leader, their effects in the log, and collections.
    Procedures,
    /// The peer message that shares Redis scripts.
    SharedScripts,
    /// The peer message that collects the addresses of Redis listeners.
    RedisEndpoints,
    /// The peer message that carries published messages.
    PubSub,
    /// The table of idempotency keys.
    IdempotencyKeys,
    /// The settings of databases.
    DatabaseSettings,
    /// Limits of roles in the access policy.
    RoleLimits,
    /// Splits of shards.
    Splits,
    /// Connections through a third node.
    Relays,
    /// The peer message that reports a node's faults.
    FitnessReports,
    /// The peer message that fetches the history of watches.
    Backfill,
    /// The peer message by which followers confirm the reads of many shards.
    ReadIndexBatches,
    /// Longer bundles of forwarded writes.
    LongBundles,
    /// The leaders of a static cluster are spread over its cores.
    SpreadLeaders,
    /// The Redis commands and options that `docs/compatibility.md` lists for format 7.
    QueueCommands,
    /// Scripts and blocks that span log entries, and the reserve above a quota.
    LongUnits,
    /// The cluster setting `notify_keyspace_events`.
    KeyspaceEvents,
    /// Redis commands that ask all nodes.
    ClusterBroadcasts,
    /// The peer message by which the Redis listener of a stopping node takes leave.
    Farewells,
    /// Splits between unsharded databases.
    DatabaseSplits,
    /// The policy `volatile` of a database.
    VolatileRetention,
    /// Denials in the access policy.
    Denials,
    /// A flush as one log operation, and deletions by prefix that examine only their database.
    Flushes,
    /// Procedures that ask for the keys which their scripts read.
    ReadReports,
    /// The broadcasts by which Redis listeners promise silence, prepare a planned move, and redirect invalidations to
    /// another node.
    ListenerNotices,
    /// A shard's catalog, and calls of Redis functions in procedures.
    Functions,
    /// The broadcast that collects commands for `MONITOR`.
    Monitors,
    /// Brief reads and plain requests in procedures.
    MixedChains,
    /// Values that are longer than a log entry, and edits of a part of a string.
    LongValues,
    /// The probes of blocking commands, and blocks that run only in the term in which their keys were watched.
    BlockGuards,
    /// Blocks that abort if a watched key was created and removed again.
    AbsenceWatches,
    /// Units and replies that travel as parcels although the length of values is limited.
    LargeUnits,
    /// `MOVE` and `COPY` between two slots of a shard as one unit.
    ShardMoves,
    /// Procedures whose units have different slots and connections.
    CommandBatches,
    /// The key patterns of a database's workers, and the connection in a procedure's caller.
    WorkerCredit,
    /// Fields of hashes that expire, and the Redis commands that `docs/compatibility.md` lists with them.
    ExpiringFields,
    /// Databases that follow another server.
    FollowedDatabases,
    /// The largest budget that a node's memory limit allows, in its reports to the controller.
    BudgetCeilings,
    /// The peer message that earns leases, the setting `lease` of a database, and the cluster's [`Provenance`].
    Leases,
    /// The peer message that ends the pacing of a replica that catches up.
    UrgentCatchUp,
    /// Packet loss in the reports of a node's faults.
    LinkReports,
    /// Redis commands that native clients send, and that run under the clients' sessions.
    NativeCommands,
    /// `MOVE` between two shards, recorded in both until it is complete.
    RecordedMoves,
    /// Clusters that are declared to be caches.
    CacheClusters,
    /// The peer messages that fetch the whole eviction order in pages.
    PagedEvictionOrders,
    /// Splits in which each replica divides its own copy of a shard.
    SplitsInPlace,
    /// Requests for a cache's lease by which a follower of the controller also confirms its leader.
    PairedLeases,
    /// A shard's time that is behind the wall clock, in the log operation `SetClockOffset` and in snapshots.
    NegativeClockOffset,
    /// Reports of a node's faults that tell a fast disk from an idle one, a hang from one that is over, and a lack of CPU time.
    FaultComparisons,
    /// The peer message by which a node that has missed a split learns the id of its voter in the child.
    LateVoters,
    /// The peer message that polls the changes of shards for a Redis listener, and the start of a history in the announcement of watchers.
    RemoteChanges,
    /// Parts of a quota that follow what the other shards of a split hold, and the peer message that reports that.
    PooledQuotas,
    /// Caches that admit new nodes without an administrator.
    AutomaticJoins,
    /// Caches whose controller follows the live nodes, whose stops move all copies, and which forget departed nodes.
    LiveMembers,
    /// The suspension of a cache's shard before it is recreated, in the shard's record.
    Suspensions,
    /// Caches whose settings and access policy come from the nodes' files, and the peer messages that compare those.
    DeclaredCaches,
    /// The transfer of a cache's shard that sends changed entries again, instead of the log behind a snapshot.
    Precopies,
    /// Pinned collections, which need no expiry.
    PinnedCollections,
}

impl Feature {
    /// The first format that has it.
    #[inline]
    pub const fn format(self) -> u8 {
        match self {
            Self::ClusterSettings | Self::ClockOffset | Self::Audits => SETTINGS,
            Self::Restore => RESTORE,
            Self::Forwarding | Self::ConfirmBatches | Self::AccessPolicy => SERVICE,
            Self::Transactions
            | Self::Databases
            | Self::Bundles
            | Self::SharedBudgets
            | Self::NodeNames
            | Self::EvictionOrders => ATOMIC,
            Self::Procedures
            | Self::SharedScripts
            | Self::RedisEndpoints
            | Self::PubSub
            | Self::IdempotencyKeys
            | Self::DatabaseSettings
            | Self::RoleLimits
            | Self::Splits
            | Self::Relays
            | Self::FitnessReports
            | Self::Backfill
            | Self::ReadIndexBatches
            | Self::LongBundles
            | Self::SpreadLeaders => JOBS,
            Self::QueueCommands
            | Self::LongUnits
            | Self::KeyspaceEvents
            | Self::ClusterBroadcasts
            | Self::Farewells
            | Self::DatabaseSplits
            | Self::VolatileRetention
            | Self::Denials => QUEUES,
            Self::Flushes
            | Self::MixedChains
            | Self::ReadReports
            | Self::ListenerNotices
            | Self::Functions
            | Self::Monitors
            | Self::LongValues
            | Self::ExpiringFields
            | Self::BlockGuards
            | Self::WorkerCredit
            | Self::FollowedDatabases => PAGES,
            Self::Leases
            | Self::AbsenceWatches
            | Self::LargeUnits
            | Self::ShardMoves
            | Self::CommandBatches
            | Self::BudgetCeilings
            | Self::UrgentCatchUp
            | Self::NativeCommands
            | Self::RecordedMoves
            | Self::LinkReports => LEASES,
            Self::CacheClusters | Self::PagedEvictionOrders | Self::SplitsInPlace => CACHES,
            Self::PairedLeases
            | Self::NegativeClockOffset
            | Self::FaultComparisons
            | Self::LateVoters
            | Self::LiveMembers
            | Self::RemoteChanges
            | Self::Precopies
            | Self::PooledQuotas
            | Self::AutomaticJoins
            | Self::Suspensions
            | Self::DeclaredCaches
            | Self::PinnedCollections => PINS,
        }
    }
}

/// Whether a cluster that uses `format` may use `feature`.
#[inline]
pub const fn supports(format: u8, feature: Feature) -> bool {
    format >= feature.format()
}

/// Whether a cluster was created with [`Feature::Leases`], which decides their default. Of two opinions the greater one holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Provenance {
    /// The node has started empty, and has yet to hear from the others.
    #[default]
    Unknown,
    /// The cluster has had the feature from its start.
    Created,
    /// The cluster has used an older format.
    Upgraded,
}

impl Provenance {
    /// Reads a discriminant. One of a later release trusts no clock.
    pub const fn from_code(code: u8) -> Self {
        match code {
            0 => Self::Unknown,
            1 => Self::Created,
            _ => Self::Upgraded,
        }
    }
}
