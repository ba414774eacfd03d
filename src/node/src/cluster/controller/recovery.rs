//! Recovering a cluster from this node alone, when the others are lost for good.
//!
//! The new records ([`survivor`]) are written straight to this node's copy, and that one atomic write is the recovery. Everything else
//! follows from the copy and is repeated after a crash: the old nodes stop being peers, the controller's group is rebuilt from the
//! records, and each core restarts its shards from its own replicas (`raft::joining`).
//!
//! A node of a static cluster has no records. Started without its node list, it gets those of a new cluster and keeps its replicas. A
//! standalone node grows into a cluster the same way.

use bytes::Bytes;
use generation_engine::batch::Operation;
use generation_engine::cluster::records::key_of;
use generation_engine::cluster::{Cluster, survivor};
use generation_engine::machine::Machine;
use generation_engine::settings::Settings;
use generation_engine::{Command, Condition, Version};
use generation_proto::Status;
use generation_proto::cluster::{Founding, Survivor};
use openraft_rt::{Instant as _, Mutex as _};

use super::Controller;
use super::admin::Answer;
use super::refusal::refused;
use crate::env::disk::Disk;
use crate::raft::machine::MachineConfig;
use crate::raft::runtime::CoreInstant;
use crate::raft::types::ReplicaId;

/// What a cluster that was static starts with: the defaults of `generation cluster init`.
const FORMERLY_STATIC: Founding = Founding {
    replication_factor: 3,
    replace_after_ms: 120_000,
};

impl<D: Disk> Controller<D> {
    /// Makes this node the only member of its cluster. Repeating the request changes nothing.
    pub(super) async fn recover(&self, request: Survivor) -> Answer {
        let node = self.own.info.node;
        if request.node != node {
            return Err(refused(format!("this is node {node}, not node {}", request.node)));
        }
        let deciding = self.deciding.lock().await;
        self.load_applied_records();
        // Shards keep the settings that they have: this node's file may be the odd one.
        if let Some(recovered) = self.recovered_records(FORMERLY_STATIC, Settings::default())? {
            tracing::warn!(
                epoch = recovered.epoch(),
                "recovering the cluster from this node alone: all other nodes are removed, and the latest writes may be missing"
            );
            self.records.replace(recovered);
        }
        drop(deciding);
        self.persist_recovered().await
    }

    /// Bootstraps a cluster from the replicas of a node that was standalone. They are the only ones, so nothing is lost.
    pub(super) async fn bootstrap_from_replicas(&self, founding: Founding) -> Answer {
        if let Some(records) = self.recovered_records(founding, self.agreement.file())? {
            tracing::info!(
                cluster = self.own.info.cluster,
                "cluster bootstrapped with this node's data"
            );
            self.records.replace(records);
        }
        self.persist_recovered().await
    }

    async fn persist_recovered(&self) -> Answer {
        let version = self.records.version();
        self.persist_records().await;
        if self.records.persisted_version() < version {
            let message = "the node cannot persist the cluster metadata; the recovery continues once it can: check its \
                 log, and free space on its disk";
            return Err((Status::DiskFailed, message.to_owned()));
        }
        Ok(Bytes::new())
    }

    /// The records after a recovery; `founding` and `settings` apply if the node has none. `None`: this node is the only member already.
    fn recovered_records(&self, founding: Founding, settings: Settings) -> Result<Option<Cluster>, (Status, String)> {
        let node = self.own.info.node;
        let refuse = |error: &dyn std::fmt::Display| refused(error.to_string());
        let mut cluster = self.records.get().clone();
        let mut known_index = self.replica().map_or(0, |replica| replica.last_index());
        if cluster.config().is_none() {
            cluster = Cluster::new();
            let records = self.first_records(founding, settings)?;
            for (record, version) in records.iter().zip(1..) {
                let value = record.encode().map_err(|error| refuse(&error))?;
                let applied = cluster.apply(&key_of(record.key()), &value, version);
                applied.map_err(|error| refuse(&error))?;
            }
            // The map of a static cluster has the configured epoch.
            known_index = known_index.max(self.own.epoch.into());
        } else if survivor::others(&cluster, node).next().is_none() {
            return Ok(None);
        }
        let seen = self.observe(CoreInstant::now().get());
        survivor::check(&cluster, &seen, node).map_err(|error| refuse(&error))?;
        self.publish_for_recovery(&mut cluster);
        let recovered = survivor::recover(&cluster, node, known_index);
        recovered.map(Some).map_err(|error| refuse(&error))
    }

    /// The replica that the controller's group is to be restarted with, until that is done.
    pub(super) fn pending_restart(&self) -> Option<ReplicaId> {
        let id = survivor::controller_replica(&self.records.get(), self.own.info.node)?;
        self.replica()
            .is_none_or(|replica| replica.config().id != id)
            .then_some(id)
    }

    /// Rebuilds the controller's group from the records of a recovery, once they are on the disk.
    pub(super) async fn restart_group(&self) {
        let Some(id) = self.pending_restart() else { return };
        if self.records.persisted_version() < self.records.version() {
            return;
        }
        let config = MachineConfig {
            next_replica_id: id + 1,
            ..self.machine(self.own.epoch)
        };
        let state = state_of(&self.records.get(), &config);
        if let Err(error) = Box::pin(self.shards.restart_from(&config, state)).await {
            tracing::error!(%error, "cannot restart the controller's group; retrying");
        }
    }
}

/// The state in which every record has the version that it has in `cluster`.
pub(super) fn state_of(cluster: &Cluster, config: &MachineConfig) -> Box<Machine> {
    let mut state = Box::new(Machine::new(
        config.shard_config,
        config.sessions,
        config.next_replica_id,
    ));
    for (key, value, version) in cluster.delta(0) {
        // Each record is written by a log entry of its own.
        state.skip(Version::from(version).index());
        let command = Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        };
        state.apply_operation(&Operation::from(command));
    }
    state
}
