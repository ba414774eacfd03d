//! The tips by which Redis Cluster clients route a command that is not about one slot, and combine its replies.

/// The tips of one command or subcommand, as `COMMAND` prints them.
pub(super) type Tips = &'static [&'static str];

/// A subcommand that has tips: its name, its arity with the command's name, and the tips.
pub(super) type Subcommand = (&'static str, i8, Tips);

const ALL_SHARDS: &str = "request_policy:all_shards";
const ALL_NODES: &str = "request_policy:all_nodes";
const MULTI_SHARD: &str = "request_policy:multi_shard";
const ALL_SUCCEEDED: &str = "response_policy:all_succeeded";
const SUM: &str = "response_policy:agg_sum";
const SPECIAL: &str = "response_policy:special";

/// The keys are split by slot.
pub(super) const BY_SLOT: Tips = &[MULTI_SHARD];
pub(super) const BY_SLOT_SUM: Tips = &[MULTI_SHARD, SUM];
pub(super) const BY_SLOT_OK: Tips = &[MULTI_SHARD, ALL_SUCCEEDED];

/// It goes to every master.
pub(super) const MASTERS: Tips = &[ALL_SHARDS];
pub(super) const MASTERS_SUM: Tips = &[ALL_SHARDS, SUM];
pub(super) const MASTERS_OK: Tips = &[ALL_SHARDS, ALL_SUCCEEDED];
pub(super) const MASTERS_LEAST: Tips = &[ALL_SHARDS, "response_policy:agg_min"];
pub(super) const MASTERS_SPECIAL: Tips = &[ALL_SHARDS, SPECIAL];

/// The client visits the masters one after another.
pub(super) const CURSOR: Tips = &["request_policy:special", SPECIAL];

const NODES_OK: Tips = &[ALL_NODES, ALL_SUCCEEDED];

pub(super) const CLIENT: &[Subcommand] = &[("setinfo", 4, NODES_OK), ("setname", 3, NODES_OK)];

pub(super) const CLUSTER: &[Subcommand] = &[("slot-stats", -4, MASTERS)];

pub(super) const CONFIG: &[Subcommand] = &[("set", -4, NODES_OK)];

pub(super) const LATENCY: &[Subcommand] = &[
    ("histogram", -2, &[ALL_NODES, SPECIAL]),
    ("history", 3, &[ALL_NODES, SPECIAL]),
    ("latest", 2, &[ALL_NODES, SPECIAL]),
    ("reset", -2, &[ALL_NODES, SUM]),
];

pub(super) const SCRIPT: &[Subcommand] = &[
    ("exists", -3, &[ALL_SHARDS, "response_policy:agg_logical_and"]),
    ("flush", -2, NODES_OK),
    ("kill", 2, &[ALL_SHARDS, "response_policy:one_succeeded"]),
    ("load", 3, NODES_OK),
];

pub(super) const SLOWLOG: &[Subcommand] = &[
    ("get", -2, &[ALL_NODES]),
    ("len", 2, &[ALL_NODES, SUM]),
    ("reset", 2, NODES_OK),
];
