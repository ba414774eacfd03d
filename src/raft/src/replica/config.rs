//! What a replica is started with, and openraft's configuration that follows from it.

use std::collections::BTreeMap;

use generation_env::types::config::Timing;
use openraft::{Config, SnapshotPolicy};

use crate::machine::MachineConfig;
use crate::types::{Place, ReplicaId};

/// How a replica starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beginning {
    /// Bootstraps the group, unless the replica already has a log or a vote. No other node may know of a group, and a replica that has
    /// lost its journal must not start this way.
    Form,
    /// A leader has allocated the replica's id, and sends it the log.
    Join,
    /// Restarts from the journal. If the journal has no record of it, its votes are lost and it refuses to start: it could vote twice.
    Resume,
    /// Like `Resume`, but a sole voter does not elect itself until its deferral is ended, because its disk may have been rolled back.
    Defer,
}

/// What a replica is started with.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// Its id.
    pub id: ReplicaId,
    /// Its state machine's configuration.
    pub machine: MachineConfig,
    /// The initial members of the group. All of them must be given the same list.
    pub members: BTreeMap<ReplicaId, Place>,
    /// How it starts.
    pub beginning: Beginning,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
}

pub(super) fn raft_config(config: &ReplicaConfig) -> Config {
    let Timing {
        heartbeat,
        election_min,
        election_max,
        lease_reads: _,
    } = config.timing;
    Config {
        cluster_name: format!("shard-{}", config.machine.shard),
        heartbeat_interval: heartbeat.as_millis() as u64,
        // An acknowledged append does what a heartbeat does.
        heartbeat_min_interval: Some(heartbeat.as_millis() as u64 / 2),
        election_timeout_min: election_min.as_millis() as u64,
        election_timeout_max: election_max.as_millis() as u64,
        // An entry holds a whole turn: a few dozen fill a message.
        max_payload_entries: 64,
        // This node schedules snapshots itself: see `shards::compaction`.
        snapshot_policy: SnapshotPolicy::Never,
        // And purges: see `replica::retention`.
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_elect: config.beginning != Beginning::Defer,
        enable_pre_vote: Some(true),
        // A former leader would campaign at once, even if it is deferred.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}
