//! The backups that a cluster takes by itself.
//!
//! Every node with a schedule runs it, as a client of its own cluster. The node with the lowest id among those that answer is
//! responsible, so the role stays in one place until that node fails. It starts a backup when the destination's newest backup of this
//! cluster is older than the interval, a majority of the nodes answers, and none of them is taking one. The destination is the only
//! state, so a restart or a takeover neither skips nor repeats a backup.
//!
//! Nothing here runs on a core, and no request waits for it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::{Client, ClientBuilder};
use generation_proto::backup::Backup;
use serde::{Deserialize, Serialize};

use crate::catalog::{self, Listed, Retention};
use crate::cluster::{Shard, now_ms};
use crate::destination::Destination;
use crate::{BackupId, CreateOptions, Error, create};

/// How often a node checks whether it has to take over, unless the interval is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a failure, unless the interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// How often the responsible node reads the destination while no backup is due.
const LIST_INTERVAL: Duration = Duration::from_mins(10);

/// How long a node may take to report its state before it counts as down.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest error message in a [`Report`], in bytes.
const MAX_MESSAGE_BYTES: usize = 1_024;

/// A node's schedule.
pub struct Schedule {
    /// The node's id.
    pub node: u64,
    /// Connects to the node's cluster.
    pub client: ClientBuilder,
    /// Where backups go.
    pub destination: Arc<dyn Destination>,
    /// The time from the start of one backup to the start of the next.
    pub interval: Duration,
    /// Which backups are kept.
    pub retention: Retention,
    /// How they are taken.
    pub options: CreateOptions,
    /// Where the node reads what it reports.
    pub state: State,
}

/// A schedule's [`Report`], shared with the node. Clones are the same.
#[derive(Debug, Clone, Default)]
pub struct State(Arc<Mutex<Report>>);

/// What a node knows of the cluster's scheduled backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The destination, without secrets.
    pub destination: String,
    /// The interval.
    pub interval_ms: u64,
    /// Whether this node is taking a backup.
    pub is_running: bool,
    /// The newest complete backup that this node has seen.
    pub last_good: Option<BackupId>,
    /// When this node last failed, in milliseconds since the Unix epoch, and why.
    pub last_error: Option<(u64, String)>,
}

impl State {
    /// The body of the reply to [`Backup::Schedule`].
    pub fn encode(&self) -> Vec<u8> {
        let report = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        serde_json::to_vec(&*report).unwrap_or_default()
    }

    fn update(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl Report {
    /// Asks a node. `None`: it has no schedule, or its release has none.
    pub async fn of(client: &Client, node: u64) -> Result<Option<Self>, generation_client::Error> {
        match client.ask_backup(Some(node), Backup::Schedule, ASK_TIMEOUT).await {
            Ok((_, body)) => Ok(serde_json::from_slice(&body).ok()),
            Err(generation_client::Error::Rejected(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Schedule {
    /// Takes backups for as long as it is polled.
    pub async fn run(self) {
        self.state.update(|report| {
            report.destination = self.destination.to_string();
            report.interval_ms = self.interval.as_millis() as u64;
        });
        loop {
            let result = self.step().await;
            self.state.update(|report| report.is_running = false);
            let pause = result.unwrap_or_else(|error| {
                tracing::error!(destination = %self.destination, %error, "scheduled backup failed");
                let mut message = error.to_string();
                message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
                self.state
                    .update(|report| report.last_error = Some((now_ms(), message)));
                RETRY_INTERVAL
            });
            tokio::time::sleep(pause.min(self.interval)).await;
        }
    }

    /// Does what is due, and returns how long to wait. It connects anew each time, so that it uses renewed certificates.
    async fn step(&self) -> Result<Duration, Error> {
        let client = self.client.clone().connect().await;
        let client = client.map_err(|error| Error::Unavailable(format!("cannot connect to this node: {error}")))?;
        let result = if self.is_responsible(&client).await {
            self.back_up_if_due(&client).await
        } else {
            Ok(CHECK_INTERVAL)
        };
        client.close().await;
        result
    }

    /// Whether this node is in a cluster, and no node with a lower id and a schedule answers.
    async fn is_responsible(&self, client: &Client) -> bool {
        let map = client.known_map();
        for node in map.nodes.iter().filter(|node| node.id < self.node) {
            if matches!(Report::of(client, node.id).await, Ok(Some(_))) {
                return false;
            }
        }
        map.epoch > 0 && map.node(self.node).is_some()
    }

    async fn back_up_if_due(&self, client: &Client) -> Result<Duration, Error> {
        let map = client.known_map();
        let others = map.nodes.iter().filter(|node| node.id != self.node);
        let reports = join_all(others.map(|node| Report::of(client, node.id))).await;
        let reports: Vec<Option<Report>> = reports.into_iter().flatten().collect();
        if reports.len() < map.nodes.len() / 2 || reports.iter().flatten().any(|report| report.is_running) {
            return Ok(CHECK_INTERVAL);
        }
        let shards = Shard::describe_all(client, self.options.patience).await?;
        let cluster = (map.cluster, shards[0].cluster_id());
        let mut backups = catalog::list(&*self.destination).await?;
        backups.retain(|listed| {
            let manifest = listed.manifest();
            manifest.is_none_or(|manifest| (&manifest.cluster, &manifest.cluster_id) == (&cluster.0, &cluster.1))
        });
        // One that a wrong clock has dated ahead must not postpone the next.
        let latest_ms = now_ms() + self.interval.as_millis() as u64;
        let is_good = |listed: &&Listed| listed.manifest().is_some() && listed.id.started_ms() <= latest_ms;
        if let Some(newest) = backups.iter().rfind(is_good) {
            self.state.update(|report| report.last_good = Some(newest.id.clone()));
            let wait = self.until_due(&newest.id);
            if !wait.is_zero() {
                return Ok(wait);
            }
        }
        // The backup of a replacement cluster that waits for its restore would become the one that `restore` chooses.
        if !shards.iter().any(|shard| shard.is_written) {
            return Ok(CHECK_INTERVAL);
        }
        self.state.update(|report| report.is_running = true);
        let manifest = create(client, &*self.destination, self.options, &|_| ()).await?;
        let id = manifest.id.clone();
        tracing::info!(%id, entries = manifest.entries(), destination = %self.destination, "backup finished");
        self.state.update(|report| report.last_good = Some(id.clone()));
        backups.push(Listed {
            id: id.clone(),
            state: catalog::State::Complete(manifest),
        });
        for listed in self.retention.surplus(&backups, now_ms()) {
            self.destination.remove(&listed.id).await?;
        }
        Ok(self.until_due(&id))
    }

    fn until_due(&self, newest: &BackupId) -> Duration {
        let due = Duration::from_millis(newest.started_ms()) + self.interval;
        due.saturating_sub(Duration::from_millis(now_ms())).min(LIST_INTERVAL)
    }
}
