//! How a node gets its first records: it bootstraps a cluster, adopts those of the one that it joins, or recovers a cluster from itself
//! alone, when the others are lost for good.
//!
//! A recovery writes the new records ([`survivor`]) straight to this node's copy, in one atomic write. Everything else follows from the
//! copy and is repeated after a crash: the old nodes stop being peers, the controller's group is rebuilt from the records, and each core
//! restarts its shards from its own replicas (`raft::joining`).
//!
//! A node of a static cluster has no records. Started without its node list, it gets those of a new cluster and keeps its replicas. A
//! standalone node grows into a cluster the same way.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_access::Policy;
use generation_engine::settings::{Key, SHARD_BYTES, Settings};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::acceptance::Source;
use generation_placement::cluster::declared::Files;
use generation_placement::cluster::growth;
use generation_placement::cluster::records::{
    Cause, Config, Node, REPLICATION_FACTORS, Record, RecordKey, Recovery, Shard, key_of,
};
use generation_placement::cluster::{Cluster, Draft, Step, admission, cache, placement, survivor};
use generation_proto::Status;
use generation_proto::cluster::{Founding, Survivor, Verb};
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _, Mutex as _};

use super::POLL_INTERVAL;
use super::declaration::Declaration;
use super::group::RecordGroup;
use super::refusal::{Answer, malformed, refused, write_failure};
use super::splits::Splitting;
use super::survey::Survey;
use crate::cluster::agreement::UPGRADE_STEPS;

/// Timeout for the controller's first election.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// What a cluster that was static starts with: the defaults of `generation cluster init`.
const FORMERLY_STATIC: Founding = Founding {
    replication_factor: 3,
    replace_after_ms: 120_000,
};

/// See the module.
pub(super) struct Bootstrapper {
    pub(super) group: Rc<RecordGroup>,
    pub(super) survey: Rc<Survey>,
    pub(super) splitting: Rc<Splitting>,
    /// The node's configuration leaves the shard count open, so a cluster that it bootstraps splits by itself.
    pub(super) derives_shards: bool,
}

impl Bootstrapper {
    /// Bootstraps a cluster on this node.
    pub(super) async fn bootstrap(&self, body: &[u8]) -> Answer {
        let founding = Founding::decode(body).ok_or_else(|| malformed(Verb::Found))?;
        let replication_factor = founding.replication_factor;
        if !REPLICATION_FACTORS.contains(&replication_factor) {
            return Err(refused(format!(
                "invalid replication factor {replication_factor}: must be 1, 3 or 5"
            )));
        }
        if let Some(config) = self.group.records.get().config() {
            return Err(refused(format!(
                "this node already belongs to cluster `{}`; add other nodes with `generation cluster join`",
                config.name
            )));
        }
        // Only a node that was standalone has its directory's identity as its cluster id.
        if self.group.own.info.cluster_id == self.group.own.info.directory {
            return self.bootstrap_from_replicas(founding).await;
        }
        self.form_group().await?;
        self.write_first(self.first_changes(founding)?).await?;
        Ok(Bytes::new())
    }

    /// Bootstraps a declared cache on this node, with these files in force from its first moment.
    pub(super) async fn bootstrap_declared(
        &self,
        declaration: &Declaration,
        files: &Files,
        policy: &Policy,
    ) -> Result<(), (Status, String)> {
        let founding = Founding {
            replication_factor: 1,
            replace_after_ms: cache::REPLACE_AFTER_MS,
        };
        let mut draft = Draft::new(&self.group.records.get());
        draft.extend(self.first_changes(founding)?).map_err(refused)?;
        // Shards that count as recreated take their versions from the clock, so those of the earlier cache do not repeat.
        let recreated = |shard: &Shard| {
            let record = Record::Shard(Shard {
                epoch: shard.epoch + 1,
                cause: Cause::Recovered,
                recovery: Some(Recovery {
                    times: 1,
                    founder: self.group.own.info.directory,
                }),
                ..shard.clone()
            });
            Step::new(draft.cluster(), &record, "it starts empty").map_err(|error| refused(error.to_string()))
        };
        let steps: Vec<Step> = draft.cluster().shards().map(recreated).collect::<Result<_, _>>()?;
        draft.extend(steps).map_err(refused)?;
        declaration.apply(&mut draft, files, policy.clone())?;
        self.form_group().await?;
        self.write_first(draft.finish()).await
    }

    /// Forms the controller's group of this node alone.
    async fn form_group(&self) -> Result<(), (Status, String)> {
        self.group.become_sole_member();
        self.group.shards.review();
        let until = CoreInstant::now() + BOOTSTRAP_TIMEOUT;
        while !self.group.leads() {
            if CoreInstant::now() >= until {
                return Err((
                    Status::Busy,
                    "the controller's Raft group is not formed yet; try again".to_owned(),
                ));
            }
            Runtime::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn write_first(&self, mut changes: Vec<Step>) -> Result<(), (Status, String)> {
        // The configuration is written last, so that a bootstrap that crashed can be repeated.
        changes.sort_by_key(|step| step.key == key_of(RecordKey::Config));
        // Before the configuration lets this node grant leases, which a node of an earlier cache may be asking for.
        let mut draft = Draft::new(&self.group.records.get());
        draft.extend(changes.iter().cloned()).map_err(refused)?;
        self.group.peers.set_history(admission::history(draft.cluster()));
        self.group.write_records(changes).await.map_err(write_failure)?;
        self.group.load_applied_records();
        self.group.persist_records().await;
        tracing::info!(cluster = self.group.own.info.cluster, "cluster bootstrapped");
        Ok(())
    }

    /// The changes that make a new cluster of this node alone.
    fn first_changes(&self, founding: Founding) -> Result<Vec<Step>, (Status, String)> {
        let records = self.first_records(founding, self.group.agreement.settings_of_new_cluster())?;
        let mut changes = Vec::from_iter(
            self.derives_shards
                .then(|| growth::auto_at_bootstrap(&self.group.records.get(), self.group.own.cache_lease.is_some())),
        );
        if self.group.own.cache_lease.is_some() {
            changes.extend(RecordGroup::open_admission(&self.group.records.get()));
        }
        for record in records {
            let step = Step::new(&self.group.records.get(), &record, "cluster bootstrapped");
            changes.push(step.map_err(|error| refused(error.to_string()))?);
        }
        Ok(changes)
    }

    /// The records of a new cluster of this node alone, the configuration last.
    fn first_records(&self, founding: Founding, settings: Settings) -> Result<Vec<Record>, (Status, String)> {
        let info = self.group.describe();
        if settings.get(Key::Budget).is_some_and(|each| each > *SHARD_BYTES.end()) {
            let most = Key::Budget.display(*SHARD_BYTES.end(), info.shards);
            let shards = info.shards;
            return Err(refused(format!(
                "`memory.budget` of node {} must be at most {most} for {shards} shards; use more shards",
                info.node
            )));
        }
        let config = Config {
            replace_after_ms: founding.replace_after_ms,
            format: self.group.agreement.announced_format(),
            settings,
            cache_lease_ms: self.group.own.cache_lease.map(|lease| lease.as_millis() as u32),
            ..Config::new(info.cluster, info.cluster_id, info.shards, founding.replication_factor)
        };
        let node = Node::new(info.node, info.addr, info.zone, info.cores, info.directory);
        placement::found(&config, &[node], self.group.own.epoch).map_err(|error| refused(error.to_string()))
    }

    /// Adopts the records of the cluster that this node is joining.
    pub(super) async fn adopt(&self, body: &[u8]) -> Answer {
        let records = Cluster::decode(body).map_err(|error| refused(error.to_string()))?;
        let source = Source::Join {
            node: &self.group.own.info,
            is_cache: self.group.own.cache_lease.is_some(),
        };
        let verdict = self.group.records.judge(&records, source);
        let accepted = verdict.map_err(|refusal| refused(refusal.to_string()))?;
        // This stops the node, which the records of another cluster must not do.
        if self.group.agreement.refuses_records(&records) {
            let format = records.config().map_or(0, |config| config.format);
            return Err(refused(format!("the cluster uses format {format}: {UPGRADE_STEPS}")));
        }
        self.group.records.replace(accepted);
        self.group.persist_records().await;
        if self.group.records.persisted_version() < records.version() && !active(Mutant::JoinUnpersisted) {
            // After a restart it would have forgotten the cluster, which would still count on it.
            let message = "the node cannot persist the cluster metadata; check its log, then join it again";
            return Err((Status::DiskFailed, message.to_owned()));
        }
        Ok(Bytes::new())
    }

    /// Makes this node the only member of its cluster. Repeating the request changes nothing.
    pub(super) async fn recover(&self, request: Survivor, are_others_stopped: bool) -> Answer {
        let node = self.group.own.info.node;
        if request.node != node {
            return Err(refused(format!("this is node {node}, not node {}", request.node)));
        }
        let has_others = survivor::others(&self.group.records.get(), node).next().is_some();
        if self.group.own.cache_lease.is_some() && has_others && !are_others_stopped {
            return Err(refused(survivor::SurvivorError::OthersMayServe.to_string()));
        }
        let deciding = self.group.deciding.lock().await;
        self.group.load_applied_records();
        // Shards keep the settings that they have: this node's file may be the odd one.
        if let Some(recovered) = self.recovered_records(FORMERLY_STATIC, Settings::default())? {
            self.take_recovered(&recovered)?;
            tracing::warn!(
                epoch = recovered.epoch(),
                "recovering the cluster from this node alone: all other nodes are removed, and the latest writes may be missing"
            );
        }
        drop(deciding);
        self.persist_recovered().await
    }

    /// Bootstraps a cluster from the replicas of a node that was standalone. They are the only ones, so nothing is lost.
    async fn bootstrap_from_replicas(&self, founding: Founding) -> Answer {
        if let Some(records) = self.recovered_records(founding, self.group.agreement.settings_of_replicas())? {
            self.take_recovered(&records)?;
            tracing::info!(
                cluster = self.group.own.info.cluster,
                "cluster bootstrapped with this node's data"
            );
        }
        self.persist_recovered().await
    }

    fn take_recovered(&self, records: &Cluster) -> Result<(), (Status, String)> {
        let taken = self
            .group
            .records
            .offer(records, Source::Recovery(&self.group.own.info));
        taken.map_err(|refusal| refused(refusal.to_string()))
    }

    async fn persist_recovered(&self) -> Answer {
        let version = self.group.records.version();
        self.group.persist_records().await;
        if self.group.records.persisted_version() < version {
            let message = "the node cannot persist the cluster metadata; the recovery continues once it can: check its \
                 log, and free space on its disk";
            return Err((Status::DiskFailed, message.to_owned()));
        }
        Ok(Bytes::new())
    }

    /// The records after a recovery; `founding` and `settings` apply if the node has none. `None`: this node is the only member already.
    fn recovered_records(&self, founding: Founding, settings: Settings) -> Result<Option<Cluster>, (Status, String)> {
        let node = self.group.own.info.node;
        let refuse = |error: &dyn std::fmt::Display| refused(error.to_string());
        let mut cluster = self.group.records.get().clone();
        let mut known_index = self.group.replica().map_or(0, |replica| replica.last_index());
        if cluster.config().is_none() {
            cluster = Cluster::new();
            let records = self.first_records(founding, settings)?;
            for (record, version) in records.iter().zip(1..) {
                let value = record.encode().map_err(|error| refuse(&error))?;
                let applied = cluster.apply(&key_of(record.key()), &value, version);
                applied.map_err(|error| refuse(&error))?;
            }
            // The map of a static cluster has the configured epoch.
            known_index = known_index.max(self.group.own.epoch.into());
        } else if survivor::others(&cluster, node).next().is_none() {
            return Ok(None);
        }
        let seen = self.survey.observe(CoreInstant::now().get());
        survivor::check(&cluster, &seen, node).map_err(|error| refuse(&error))?;
        self.splitting.publish_for_recovery(&mut cluster);
        let recovered = survivor::recover(&cluster, node, known_index);
        recovered.map(Some).map_err(|error| refuse(&error))
    }
}
