//! Format versions: which log entries, files and peer messages a release understands.
//!
//! A cluster uses a format only once every node supports it, and never returns to an older one.

/// The format of the first release.
pub const FIRST: u8 = 1;

/// Adds the log operations `Reconfigure` and `SetClockOffset`, cluster settings, and the peer messages that compare replicas.
pub const SETTINGS: u8 = 2;

/// Adds the log operation `RaiseIndex`, and snapshots with an index offset.
pub const RESTORE: u8 = 3;

/// Adds the peer message that forwards a request to a shard's leader, and the access policy in the cluster's records.
pub const SERVICE: u8 = 4;

/// Adds transactions, pinned entries, numbered databases, and shard budgets that follow the nodes' budgets.
pub const ATOMIC: u8 = 5;

/// Adds jobs that run at a shard's leader, their effects in the log, the peer message that shares Redis scripts, and the table of
/// idempotency keys.
/// Also the settings of databases, collections, and splits of shards.
pub const JOBS: u8 = 6;

/// Adds what `docs/compatibility.md` lists for format 7, most of it for job queues with a backlog.
pub const QUEUES: u8 = 7;

/// The newest format that this release supports.
pub const NEWEST: u8 = QUEUES;
