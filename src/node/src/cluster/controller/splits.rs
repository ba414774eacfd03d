//! The controller's part in splits: it begins the wanted ones one at a time, and publishes or drops each as its parent has decided.
//!
//! It remembers nothing that a successor needs. Not here: the choice of a split (`generation_placement::cluster::splits`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use generation_engine::format::Feature;
use generation_env::types::failpoints;
use generation_env::types::view::CONTROLLER;
use generation_placement::cluster::growth::advice::{self, Capacity};
use generation_placement::cluster::growth::{self, Request, Wanted, quotas};
use generation_placement::cluster::planner::plan;
use generation_placement::cluster::records::NodeState;
use generation_placement::cluster::splits::{MAX_FAILURES, Pending, Splits};
use generation_placement::cluster::{Cluster, Observed, Step, databases};
use generation_proto::Status;
use generation_proto::cluster::decode_setting;
use generation_raft::runtime::CoreInstant;
use generation_raft::runtime::pass;
use openraft_rt::{Instant as _, Mutex as _};

use super::group::RecordGroup;
use super::quotas::{Fit, QuotaCheck};
use super::refusal::refused;
use super::stalls::Stalls;
use super::survey::Survey;
use crate::cluster::splitter::Splitter;
use crate::cluster::splitter::message::{Ask, Reply};

/// How long a node of the child may be down before the attempt is cancelled.
const DOWN_MS: u64 = 5_000;

/// How long an attempt may take, and how much longer for each MiB.
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(5);
const TIME_PER_MIB: Duration = Duration::from_secs(1);

/// How long the next split may be impossible before the wanted ones are given up.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval at which an automatic split is considered.
const AUTO_INTERVAL: Duration = Duration::from_secs(1);

/// What the leader is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Wait {
    #[default]
    Attempt,
    Plan,
    Auto,
}

/// What the leader remembers of splits.
pub(super) struct Splitting {
    group: Rc<RecordGroup>,
    survey: Rc<Survey>,
    splitter: Rc<Splitter>,
    is_busy: Cell<bool>,
    /// Each with the version or the attempt that it is about.
    waits: Stalls<Wait, u64>,
    considered_at: Cell<Instant>,
    progress: RefCell<String>,
    quotas: QuotaCheck,
    /// Why an automatic split that is due does not begin.
    hindrance: RefCell<Option<String>>,
}

impl Splitting {
    pub(super) fn new(group: Rc<RecordGroup>, survey: Rc<Survey>, splitter: Rc<Splitter>, now: Instant) -> Self {
        Self {
            group,
            survey,
            quotas: QuotaCheck::new(Rc::clone(&splitter)),
            splitter,
            is_busy: Cell::new(false),
            waits: Stalls::default(),
            considered_at: Cell::new(now),
            progress: RefCell::default(),
            hindrance: RefCell::default(),
        }
    }

    /// Forgets the waits. Call it while this node does not lead.
    pub(super) fn reset(&self) {
        self.waits.clear();
        self.hindrance.take();
    }

    /// Takes the next step in the background, if there is one.
    pub(super) fn advance(self: &Rc<Self>) {
        let (splits, pending, count) = {
            let cluster = self.group.records.get();
            let splits = Splits::of(&cluster);
            let pending = splits.pending(&cluster).cloned();
            (splits, pending, cluster.shard_count())
        };
        let is_wanted = splits.goal > count;
        if pending.is_some() || is_wanted || splits.auto_after_ms.is_none() {
            self.hindrance.take();
        }
        if !(pending.is_some() || is_wanted || splits.auto_after_ms.is_some()) || self.is_busy.replace(true) {
            return;
        }
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            match pending {
                Some(pending) if pending.child < count => this.finish_split(&pending).await,
                Some(pending) => this.await_split(&pending).await,
                None if is_wanted => this.begin_split(Wanted::recorded(&splits, count).first(count)).await,
                None => this.consider_split(&splits).await,
            }
            this.is_busy.set(false);
        });
    }

    /// A line on the split that is under way or wanted, for an administrator.
    pub(super) fn progress(&self, cluster: &Cluster) -> Option<String> {
        let (splits, progress) = (Splits::of(cluster), self.progress.borrow());
        let stage = if progress.is_empty() { "starting" } else { &progress };
        match splits.pending(cluster) {
            Some(Pending { parent, child, .. }) => {
                Some(format!("shard/{parent}: splitting off shard {child}: {stage}"))
            }
            None => {
                (splits.goal > cluster.shard_count()).then(|| format!("splitting to {} shards: {stage}", splits.goal))
            }
        }
    }

    /// A line on why the cluster does not split by itself although that is due.
    pub(super) fn hindrance(&self) -> Option<String> {
        let reason = self.hindrance.borrow().clone()?;
        Some(format!("{} waits: {reason}", growth::AUTO_SETTING))
    }

    /// The steps and the reply for a change of a setting, if it is about splits.
    pub(super) fn set(&self, seen: &Observed, name: &str, value: &str) -> Option<Result<(Vec<Step>, Bytes), String>> {
        let cluster = self.group.records.get();
        if name.replace('-', "_") == growth::AUTO_SETTING {
            return Some(growth::set_auto(&cluster, value).map(|step| (vec![step], Bytes::new())));
        }
        (name == growth::REQUEST_SETTING).then(|| {
            let request = Request::parse(value).ok_or("shards are split with `generation cluster split`")?;
            let (step, text) = growth::request(&cluster, seen, request)?;
            Ok((Vec::from_iter(step), text.into()))
        })
    }

    /// Refuses a request for a split that the entries' quotas do not allow, or while clients of earlier releases are connected, unless it
    /// is forced.
    pub(super) async fn check_request(&self, body: &[u8]) -> Result<(), (Status, String)> {
        let request = decode_setting(body).filter(|(name, _)| *name == growth::REQUEST_SETTING);
        let request = request.and_then(|(_, value)| Request::parse(value));
        let Some(request) = request.filter(|request| request.wanted != Wanted::Cancel) else {
            return Ok(());
        };
        if !self.group.agreement.get().supports(Feature::Splits) {
            return Ok(());
        }
        if !request.is_forced
            && let Some(clients) = self.old_clients().await
        {
            return Err(refused(format!(
                "{clients}: upgrade them, or pass --force and restart them afterwards"
            )));
        }
        // What is refused for another reason is not worth counting. Each split is checked again before it begins.
        if growth::request(
            &self.group.records.get(),
            &self.survey.observe(CoreInstant::now().get()),
            request,
        )
        .is_err()
        {
            return Ok(());
        }
        self.quotas.forget();
        let shortage = self.quotas.quick_shortage(&self.group.records, request.wanted).await;
        shortage.map_or(Ok(()), |shortage| Err(refused(quotas::refusal(&shortage))))
    }

    /// Says which nodes have clients that do not follow splits, if any have.
    async fn old_clients(&self) -> Option<String> {
        let ask = async |node: u64| {
            let reply = self.splitter.ask(node, 0, 0, &Ask::OldClients).await;
            matches!(reply, Some(Reply::Number(1..))).then_some(node)
        };
        let nodes: Vec<u64> = self.group.views.with(|view| view.members.keys().copied().collect());
        let replies = join_all(nodes.into_iter().map(ask)).await;
        let nodes: Vec<u64> = replies.into_iter().flatten().collect();
        (!nodes.is_empty()).then(|| {
            format!(
                "clients of an earlier release are connected to nodes {nodes:?}, and their watches, scans and prefix deletions would \
                 miss the new shard"
            )
        })
    }

    /// Writes the step that `decide` makes of the current records, if any. Returns whether one was written.
    async fn change_splits(&self, decide: impl FnOnce(&Cluster, Splits) -> Option<Step>) -> bool {
        // A recovery of the parent must not come between the decision and the write.
        let _deciding = self.group.deciding.lock().await;
        let Some(replica) = self.group.replica() else {
            return false;
        };
        self.group.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        if replica.linearize().await.is_err() {
            return false;
        }
        self.group.load_applied_records();
        let step = decide(&self.group.records.get(), Splits::of(&self.group.records.get()));
        let Some(step) = step else { return false };
        tracing::info!(step = step.text, "controller is updating a record");
        let is_written = self.group.write_records(vec![step]).await == Ok(1);
        self.group.persist_records().await;
        self.progress.take();
        is_written
    }

    /// Records the `next` split, once its nodes have room for the copy. It ends the splits if a quota does not allow it.
    async fn begin_split(&self, next: Wanted) {
        let fit = self.quotas.fit(&self.group.records, next).await;
        self.change_splits(|cluster, splits| {
            let now = CoreInstant::now().get();
            if splits.goal <= cluster.shard_count() || splits.pending(cluster).is_some() {
                return None;
            }
            // The records may have changed since the entries were counted.
            let count = cluster.shard_count();
            let next = Wanted::recorded(&splits, count).first(count);
            let uncounted = match (self.quotas.get(cluster, next), fit) {
                (Some(Fit::Fits), _) => None,
                (Some(Fit::Short(shortage)), _) => return Some(splits.give_up(cluster, &quotas::refusal(&shortage))),
                (_, Fit::Unknown(shard)) => Some(format!("shard {shard} does not answer")),
                _ => return None,
            };
            let proposal = growth::propose(cluster, &self.survey.observe(now), splits.named).and_then(|proposal| {
                uncounted.map_or(Ok(()), Err)?;
                if databases::of(cluster).iter().any(|database| database.is_changing) {
                    return Err("the placement of a database is changing".to_owned());
                }
                let Pending { parent, targets, .. } = &proposal.pending;
                let is_admitted = self.survey.budgets.admits_copy(cluster, *parent, targets, now);
                let lacking = format!("waiting for nodes {targets:?} to set memory aside for a copy of shard {parent}");
                is_admitted.then_some(proposal).ok_or(lacking)
            });
            let reason = match proposal {
                Ok(proposal) => return Some(proposal.step(cluster)),
                Err(reason) => reason,
            };
            let version = splits.step(cluster, String::new()).expected_version;
            let is_hopeless = self.waits.observe(Wait::Plan, version, now) >= BLOCKED_TIMEOUT;
            let step = is_hopeless.then(|| splits.give_up(cluster, &reason));
            self.progress.replace(reason);
            step
        })
        .await;
    }

    /// Asks the parent what has become of an attempt, or has it cancel one that cannot succeed.
    async fn await_split(&self, pending: &Pending) {
        let ask = self.obstacle(pending).map_or(Ask::Status, Ask::Cancel);
        let is_current = |cluster: &Cluster, splits: &Splits| {
            splits
                .unpublished(cluster)
                .is_some_and(|current| current.attempt == pending.attempt)
        };
        let reply = self.splitter.ask_leader(pending.parent, pending.attempt, &ask).await;
        match reply.map(|(_, reply)| reply) {
            Some(Reply::Committed) => {
                let publish =
                    |cluster: &Cluster, splits| pending.publish(cluster).filter(|_| is_current(cluster, &splits));
                if self.change_splits(publish).await {
                    pass(failpoints::SPLIT_PUBLISHED);
                }
            }
            Some(Reply::Cancelled(reason)) => {
                let drop = |cluster: &Cluster, splits| {
                    is_current(cluster, &splits).then(|| splits.end(cluster, Some(&reason)))?
                };
                self.change_splits(drop).await;
            }
            Some(Reply::Open(progress)) => drop(self.progress.replace(progress)),
            _ => drop(self.progress.replace("the shard has no leader".to_owned())),
        }
    }

    /// Why an attempt is to be cancelled, if it is.
    fn obstacle(&self, pending: &Pending) -> Option<String> {
        let now = CoreInstant::now().get();
        let (cluster, seen) = (self.group.records.get(), self.survey.observe(now));
        let is_lost = |node: &&u64| {
            let is_down = seen
                .nodes
                .get(node)
                .is_none_or(|seen| seen.has_failed || (!seen.alive && seen.dead_for_ms >= DOWN_MS));
            is_down || cluster.node(**node).is_none_or(|node| !node.state.keeps_replicas())
        };
        let mib = seen
            .shards
            .get(&pending.parent)
            .map_or(0, |parent| (parent.bytes >> 20) as u32);
        let lasted = self.waits.observe(Wait::Attempt, pending.attempt.into(), now);
        if pending.is_abandoned {
            Some("it was cancelled".to_owned())
        } else if let Some(node) = pending.targets.iter().find(is_lost) {
            Some(format!("node {node} is down or leaving"))
        } else {
            (lasted >= ATTEMPT_TIMEOUT + TIME_PER_MIB * mib)
                .then(|| format!("it took too long: {}", self.progress.borrow()))
        }
    }

    /// Ends a published split once both shards serve and are pruned.
    async fn finish_split(&self, pending: &Pending) {
        for shard in [pending.parent, pending.child] {
            let reply = self.splitter.ask_leader(shard, pending.attempt, &Ask::IsSettled).await;
            if !matches!(reply, Some((_, Reply::Number(1)))) {
                self.progress
                    .replace(format!("shard {shard} is removing the other half's entries"));
                return;
            }
        }
        self.change_splits(|cluster, splits| {
            let is_current = splits
                .pending(cluster)
                .is_some_and(|current| current.attempt == pending.attempt);
            is_current.then(|| splits.end(cluster, None))?
        })
        .await;
    }

    /// Asks for the splits that have been worth it for long enough, in a cluster that is whole and has nothing else to do.
    async fn consider_split(&self, splits: &Splits) {
        let now = CoreInstant::now().get();
        if now < self.considered_at.get() + AUTO_INTERVAL || splits.failures >= MAX_FAILURES {
            return;
        }
        self.considered_at.set(now);
        let seen = self.survey.observe(now);
        let wanted = {
            let cluster = self.group.records.get();
            let count = cluster.shard_count();
            let advised = Capacity::of(&cluster).and_then(|capacity| capacity.advised);
            let large = || advice::oversized(&cluster, &seen, advice::LARGE_SHARD_BYTES);
            let wanted = advised.map(|(goal, _)| Wanted::Count(goal));
            let is_well =
                |state: NodeState, id| state == NodeState::Gone || (state == NodeState::Up && seen.is_whole(id));
            let is_whole = cluster.nodes().all(|node| is_well(node.state, node.id));
            wanted
                .or_else(|| large().map(|shard| Wanted::Shard { shard, count }))
                .filter(|_| is_whole)
        };
        let Some(wanted) = wanted else {
            self.hindrance.take();
            return self.waits.resolve(&Wait::Auto);
        };
        // A node that joins starts the wait again.
        let about = self.group.views.with(|view| view.members.len() as u64) << 16 | u64::from(splits.attempts);
        let is_due =
            Some(self.waits.observe(Wait::Auto, about, now)) >= splits.auto_after_ms.map(Duration::from_millis);
        if !is_due || !plan(&self.group.records.get(), &seen).progress.moving.is_empty() {
            self.hindrance.take();
            return;
        }
        let asked = self.request_split(&seen, wanted).await;
        if asked.is_ok() {
            self.waits.resolve(&Wait::Auto);
        }
        self.hindrance.replace(asked.err());
    }

    /// Asks for splits as an operator would. The error says what prevents them.
    async fn request_split(&self, seen: &Observed, wanted: Wanted) -> Result<(), String> {
        let request = Request {
            wanted,
            is_dry_run: false,
            is_forced: false,
        };
        growth::request(&self.group.records.get(), seen, request)?;
        if let Some(clients) = self.old_clients().await {
            return Err(format!("{clients}: upgrade them"));
        }
        match self.quotas.fit(&self.group.records, wanted).await {
            Fit::Fits => {}
            Fit::Short(shortage) => return Err(quotas::refusal(&shortage)),
            Fit::Unknown(shard) => return Err(format!("shard {shard} does not answer")),
        }
        self.change_splits(|cluster, splits| {
            // An operator may have asked for others meanwhile.
            let is_free = splits.auto_after_ms.is_some() && splits.goal <= cluster.shard_count();
            growth::request(cluster, seen, request).ok()?.0.filter(|_| is_free)
        })
        .await;
        Ok(())
    }

    /// The records that a recovery of the cluster starts from: with the split under way, if this node knows of its commit and has the child.
    pub(super) fn publish_for_recovery(&self, cluster: &mut Cluster) {
        let splits = Splits::of(cluster);
        let has_child = |pending: &&Pending| {
            pending.targets.contains(&self.group.own.info.node) && self.splitter.is_committed(pending)
        };
        if let Some(step) = splits
            .unpublished(cluster)
            .filter(has_child)
            .and_then(|pending| pending.publish(cluster))
        {
            // It was encoded just now, so it can be read.
            let _ = cluster.apply(&step.key, &step.value, cluster.version() + 1);
        }
    }
}
