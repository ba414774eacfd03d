//! The backups that a cluster takes by itself.
//!
//! Every node with a schedule runs it, as a client of its own cluster. The node with the lowest id among those that answer and do not
//! keep failing is [`responsible`], so the role stays in one place until that node fails. It starts a backup when the destination's
//! newest backup of this incarnation is older than the interval, a majority of the nodes answers, and none of them is taking one. The
//! destination alone says what is due, so a restart or a takeover neither skips nor repeats a backup.
//!
//! A node neither writes nor removes anything if the destination has lost its file system, or if its backup would be the unencrypted one
//! among encrypted ones.
//!
//! A schedule removes only backups that a schedule took in the running [`Incarnation`]. It takes the time from [`dating`].
//!
//! Nothing here runs on a core, and no request waits for it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use generation_access::NOT_A_MEMBER;
use generation_client::{Client, ClientBuilder};
use generation_health::BackupId;
use generation_health::schedule_report::{Report, responsible};
use tokio::time::Instant;

use crate::catalog::{self, Listed, Retention};
use crate::cluster::{Clock, Shard, now_ms};
use crate::create::{self, Subject};
use crate::dating::{self, Dates, ScheduleClock};
use crate::destination::Destination;
use crate::origin::Origin;
use crate::survey::Survey;
use crate::{CreateOptions, Error, Incarnation, Manifest, verify_without_key, volume};

/// How often a node checks whether it has to take over, unless the interval is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a failure, unless the interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// The pause while the cluster is not ready.
const UNREADY_INTERVAL: Duration = Duration::from_secs(1);

/// How often the responsible node reads the destination while no backup is due.
const LIST_INTERVAL: Duration = Duration::from_mins(10);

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
    /// The node's data directory. Long values wait in it for the destination, and it records the destination's file system.
    pub data_dir: PathBuf,
    /// Where the node reads what it reports.
    pub state: State,
}

/// A schedule's [`Report`], shared with the node. Clones are the same.
#[derive(Debug, Clone, Default)]
pub struct State(Arc<Mutex<Report>>);

impl State {
    /// The body of the reply to [`Schedule`](generation_proto::backup::Backup::Schedule).
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&self.report()).unwrap_or_default()
    }

    fn report(&self) -> Report {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the last error.
    fn note(&self, mut message: String) {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        self.update(|report| report.last_error = Some((now_ms(), message)));
    }

    fn update(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// The other nodes whose last report said that they encrypt their backups. Their destinations may not be this node's.
#[derive(Default)]
struct EncryptingNodes(BTreeSet<u64>);

impl EncryptingNodes {
    /// Takes note of a node's answer. A node that does not answer stays as it was.
    fn note(&mut self, node: u64, answer: &Result<Option<Report>, generation_client::Error>) {
        match answer {
            Ok(Some(report)) if report.is_encrypted => self.0.insert(node),
            Ok(_) => self.0.remove(&node),
            Err(_) => false,
        };
    }

    /// One of them that is still in the cluster.
    fn member(&self, client: &Client) -> Option<u64> {
        let map = client.known_map();
        self.0.iter().copied().find(|node| map.node(*node).is_some())
    }
}

/// The running incarnation of the cluster.
struct Running {
    name: String,
    shards: Vec<Shard>,
    survey: Survey,
    /// Another node that encrypts its backups.
    encrypting_node: Option<u64>,
}

impl Running {
    /// Its complete backups among `all`, oldest first.
    fn backups<'a>(&self, all: &'a [Listed]) -> Vec<&'a Manifest> {
        let cluster_id = self.shards[0].cluster_id();
        let origin = Origin::new(&self.shards, &self.survey, true);
        let is_own = |known: &Incarnation<'_>| known.is_of(&self.name, &cluster_id) && known.has(&origin);
        let own = Incarnation::all(all).into_iter().rfind(is_own);
        own.map_or_default(|own| own.backups().to_vec())
    }
}

impl Schedule {
    /// Takes backups for as long as it is polled.
    pub async fn run(self) {
        self.state.update(|report| {
            report.destination = self.destination.to_string();
            report.interval_ms = self.interval.as_millis() as u64;
            report.is_encrypted = self.options.recipients_file.is_some();
        });
        let mut encrypting = EncryptingNodes::default();
        let mut unready_since = None;
        let mut clock = ScheduleClock::default();
        loop {
            let start = Instant::now();
            let pause = match self.step(&mut clock, &mut encrypting).await {
                Ok(pause) => {
                    unready_since = None;
                    pause
                }
                // A cluster that is starting or forming is no failure of its backups.
                Err(error) if unready_since.get_or_insert(start).elapsed() < self.options.timeout => {
                    tracing::debug!(%error, "the cluster is not ready for a backup");
                    UNREADY_INTERVAL
                }
                Err(error) => self.failed(&error),
            };
            tokio::time::sleep(pause.min(self.interval)).await;
        }
    }

    /// Does what is due, and returns how long to wait. An error means that the cluster cannot be described.
    ///
    /// It connects anew each time, so that it uses renewed certificates.
    async fn step(&self, clock: &mut ScheduleClock, encrypting: &mut EncryptingNodes) -> Result<Duration, Error> {
        let client = match self.client.clone().connect().await {
            Ok(client) => client,
            // A node refuses its own certificate until it is in a cluster, however long that takes.
            Err(error) if error.to_string().contains(NOT_A_MEMBER) => return Ok(CHECK_INTERVAL),
            Err(error) => return Err(Error::Unavailable(format!("cannot connect to this node: {error}"))),
        };
        let result = self.step_with(&client, clock, encrypting).await;
        client.close().await;
        result
    }

    async fn step_with(
        &self,
        client: &Client,
        clock: &mut ScheduleClock,
        encrypting: &mut EncryptingNodes,
    ) -> Result<Duration, Error> {
        // Every node must know the file system before it takes over.
        let mounted = self.check_volume().await;
        if !self.may_start(client, encrypting).await {
            return Ok(CHECK_INTERVAL);
        }
        let cluster = Running {
            name: client.known_map().cluster,
            shards: Shard::describe_all(client, self.options.timeout).await?,
            survey: Survey::take(client).await,
            encrypting_node: encrypting.member(client),
        };
        let result = match mounted {
            Ok(()) => self.back_up_if_due(client, &cluster, clock).await,
            Err(error) => Err(error),
        };
        let pause = result.unwrap_or_else(|error| self.failed(&error));
        self.state.update(|report| report.is_running = false);
        Ok(pause)
    }

    /// Whether this node is responsible, a majority of its cluster answers, and no other node is taking a backup.
    async fn may_start(&self, client: &Client, encrypting: &mut EncryptingNodes) -> bool {
        let map = client.known_map();
        if map.epoch == 0 || map.node(self.node).is_none() {
            return false;
        }
        // Usually the first node settles it, and the others need not be asked.
        if let Some(first) = map
            .nodes
            .iter()
            .map(|node| node.id)
            .min()
            .filter(|first| *first < self.node)
        {
            let answer = Report::of(client, first).await;
            encrypting.note(first, &answer);
            if matches!(answer, Ok(Some(report)) if report.failing_at_ms().is_none()) {
                return false;
            }
        }
        let others = map.nodes.iter().filter(|node| node.id != self.node);
        let answers = join_all(others.map(async |node| (node.id, Report::of(client, node.id).await))).await;
        for (node, answer) in &answers {
            encrypting.note(*node, answer);
        }
        let answered = answers.iter().filter(|(_, answer)| answer.is_ok()).count();
        let reports = answers
            .into_iter()
            .filter_map(|(node, answer)| Some((node, answer.ok()??)));
        let reports: Vec<_> = reports.chain([(self.node, self.state.report())]).collect();
        answered >= map.nodes.len() / 2
            && reports.iter().all(|(_, report)| !report.is_running)
            && responsible(&reports).is_some_and(|(node, _)| *node == self.node)
    }

    async fn back_up_if_due(
        &self,
        client: &Client,
        cluster: &Running,
        clock: &mut ScheduleClock,
    ) -> Result<Duration, Error> {
        let mut all = catalog::list(&*self.destination).await?;
        let newest_ms = cluster.backups(&all).last().map(|newest| newest.id.started_ms());
        let Dates { clock, pruning } = clock.read(dating::confirmed(client).await, newest_ms, self.interval);
        // A node that may write backups but not read them must not take one after the other.
        let remembered = self.state.report().last_good;
        let is_unreadable = |listed: &&Listed| matches!(listed.state, catalog::State::Unreadable(_));
        let unreadable = all.iter().filter(is_unreadable).map(|listed| &listed.id);
        let own = cluster.backups(&all).into_iter().map(|manifest| &manifest.id);
        let good = own.chain(unreadable.filter(|id| Some(*id) == remembered.as_ref()));
        // One that a wrong clock has dated ahead must not postpone the next.
        let latest_ms = clock.now_ms() + self.interval.as_millis() as u64;
        if let Some(newest) = good.filter(|id| id.started_ms() <= latest_ms).max() {
            self.state.update(|report| report.last_good = Some(newest.clone()));
            let wait = self.until_due(newest, clock);
            if !wait.is_zero() {
                return Ok(wait);
            }
        }
        // The backup of a replacement cluster that waits for its restore would make `restore` ask which one is meant.
        if !cluster.shards.iter().any(|shard| shard.is_written) {
            return Ok(CHECK_INTERVAL);
        }
        self.check_encryption(cluster, &all)?;
        self.state.update(|report| report.is_running = true);
        if let Err(error) = self.make_room(cluster, &mut all, pruning).await {
            tracing::warn!(destination = %self.destination, %error, "cannot remove old backups");
        }
        let owner = cluster.survey.directory(self.node).unwrap_or(self.node);
        let subject = Subject {
            id: BackupId::owned_by(owner, clock.now_ms()),
            clock,
            shards: &cluster.shards,
            survey: &cluster.survey,
            is_scheduled: true,
            spool_directory: Some(&self.data_dir),
        };
        let manifest = create::take(client, &*self.destination, &subject, &self.options, &|_| ()).await?;
        let id = subject.id;
        // The file system may have gone between the first check and the first write.
        if let Err(error) = self.check_volume().await {
            self.destination.remove(&id).await?;
            return Err(error);
        }
        let entries = manifest.entries();
        let encrypted = manifest.is_encrypted();
        tracing::info!(%id, entries, encrypted, destination = %self.destination, "backup finished");
        self.state
            .update(|report| (report.last_good, report.failures) = (Some(id.clone()), 0));
        all.push(Listed {
            id: id.clone(),
            state: catalog::State::Complete(manifest),
        });
        let pruned = async { self.remove(&self.expired(cluster, &all, pruning).await?).await };
        if let Err(error) = pruned.await {
            tracing::error!(destination = %self.destination, %error, "cannot remove old backups");
            self.state.note(format!("cannot remove old backups: {error}"));
        }
        Ok(self.until_due(&id, clock))
    }

    async fn check_volume(&self) -> Result<(), Error> {
        match self.destination.directory() {
            Some(directory) => volume::check(directory, &self.data_dir).await,
            None => Ok(()),
        }
    }

    /// Fails if this node's backup would be unencrypted although others are encrypted, as when a change has not reached every node.
    fn check_encryption(&self, cluster: &Running, all: &[Listed]) -> Result<(), Error> {
        let evidence = match cluster.encrypting_node {
            _ if !self.options.is_unencrypted_by_default() => return Ok(()),
            _ if all.iter().any(Listed::is_encrypted) => format!("{} has encrypted backups", self.destination),
            Some(node) => format!("node {node} encrypts its backups"),
            None => return Ok(()),
        };
        Err(Error::Refused(format!(
            "{evidence}, and this node's would not be encrypted; set `backup.recipients_file` on every node, or \
             `backup.allow_unencrypted`"
        )))
    }

    /// Removes what is surplus already, since a full destination has no successful backup to prune after.
    async fn make_room(&self, cluster: &Running, all: &mut Vec<Listed>, pruning: Option<Clock>) -> Result<(), Error> {
        let own = cluster.survey.directory(self.node);
        let directories = cluster.survey.directories();
        // This node is taking no backup. Another may be, unseen.
        let is_leftover = |listed: &&Listed| {
            let is_of = |directory: &u64| listed.id.is_owned_by(*directory);
            matches!(listed.state, catalog::State::Incomplete) && own.iter().any(is_of)
                || pruning.is_some_and(|clock| listed.is_abandoned(clock.now_ms())) && directories.iter().any(is_of)
        };
        let leftovers: Vec<_> = all.iter().filter(is_leftover).map(|listed| listed.id.clone()).collect();
        self.remove(&leftovers).await?;
        let expired = self.expired(cluster, all, pruning).await?;
        // A damaged backup must not take the place of the last good one.
        if let Some(newest) = cluster.backups(all).pop().filter(|_| !expired.is_empty()) {
            verify_without_key(&self.destination, newest, &|_| ()).await?;
        }
        self.remove(&expired).await?;
        all.retain(|listed| !expired.contains(&listed.id));
        Ok(())
    }

    /// The scheduled backups of this incarnation that are neither kept nor protected.
    async fn expired(&self, cluster: &Running, all: &[Listed], pruning: Option<Clock>) -> Result<Vec<BackupId>, Error> {
        let Some(clock) = pruning else { return Ok(Vec::new()) };
        let protected = self.destination.protected().await?;
        let mut series = cluster.backups(all);
        series.retain(|manifest| manifest.is_scheduled());
        let expired = self.retention.expired(&series, clock.now_ms()).into_iter();
        Ok(expired.filter(|id| !protected.contains(id)).cloned().collect())
    }

    /// One that the destination refuses to remove does not keep the others.
    async fn remove(&self, ids: &[BackupId]) -> Result<(), Error> {
        let mut result = Ok(());
        for id in ids {
            match catalog::remove(&*self.destination, id).await {
                Ok(true) => tracing::info!(%id, destination = %self.destination, "backup removed"),
                Ok(false) => {}
                Err(error @ Error::Unavailable(_)) => return Err(error),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Reports a failed attempt, and returns the pause before the next.
    fn failed(&self, error: &Error) -> Duration {
        tracing::error!(destination = %self.destination, %error, "scheduled backup failed");
        self.state.note(error.to_string());
        self.state
            .update(|report| report.failures = report.failures.saturating_add(1));
        RETRY_INTERVAL
    }

    fn until_due(&self, newest: &BackupId, clock: Clock) -> Duration {
        let due = Duration::from_millis(newest.started_ms()) + self.interval;
        due.saturating_sub(Duration::from_millis(clock.now_ms()))
            .min(LIST_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The responsible one of nodes 1, 2 and so on, each with its failures and the time of the last.
    fn chosen(nodes: &[(u32, u64)]) -> u64 {
        let report = |&(failures, at_ms): &(u32, u64)| Report {
            failures,
            last_error: Some((at_ms, String::new())),
            ..Report::default()
        };
        let reports: Vec<_> = (1..).zip(nodes.iter().map(report)).collect();
        responsible(&reports).unwrap().0
    }

    #[test]
    fn nodes_that_keep_failing_take_turns_after_the_others() {
        assert_eq!(chosen(&[(1, 9), (0, 0)]), 1);
        assert_eq!(chosen(&[(2, 9), (0, 0), (0, 0)]), 2);
        assert_eq!(chosen(&[(2, 9), (50, 7), (3, 8)]), 2);
    }
}
