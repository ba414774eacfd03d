//! The controller's part in splits: it has the wanted ones prepared, numbers one at a time, and publishes or drops each as its parent has decided.
//!
//! It remembers nothing that a successor needs. Not here: the choice of a split (`generation_placement::cluster::splits`).

mod automatic;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use generation_env::types::failpoints;
use generation_env::types::view::CONTROLLER;
use generation_placement::cluster::growth::{self, Request, Wanted, quotas};
use generation_placement::cluster::splits::{Cut, Pending, Splits};
use generation_placement::cluster::{Cluster, Observed, Step};
use generation_proto::Status;
use generation_proto::cluster::decode_setting;
use generation_raft::runtime::{CoreInstant, pass, yield_now};
use openraft_rt::{Instant as _, Mutex as _};

use super::group::RecordGroup;
use super::quotas::{Fit, QuotaCheck};
use super::refusal::refused;
use super::stalls::Stalls;
use super::survey::Survey;
use crate::cluster::splitter::Splitter;
use crate::cluster::splitter::message::{Ask, PREPARED, Reply};

/// How long a node of the parent may be down before the attempt is cancelled.
const DOWN_MS: u64 = 5_000;

/// How long an attempt may take, and how much longer for each MiB.
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(5);
const TIME_PER_MIB: Duration = Duration::from_secs(1);

/// How long the next split may be impossible before the wanted ones are given up.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// What the leader is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Wait {
    #[default]
    Attempt,
    Preparation(u16),
    Plan,
    Auto,
    /// A node that is up, until it counts for automatic splits.
    Node(u64),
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
    /// How far the pending split is, or what the next waits for.
    progress: RefCell<String>,
    /// The same of those that are being prepared, by parent.
    stages: RefCell<BTreeMap<u16, String>>,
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
            stages: RefCell::default(),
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
        let is_preparing = |parent: &u16| splits.preparing.iter().any(|cut| cut.parent == *parent);
        let mut stages = self.stages.borrow_mut();
        for (parent, _) in stages.extract_if(.., |parent, _| !is_preparing(parent)) {
            self.waits.resolve(&Wait::Preparation(parent));
        }
        if !(pending.is_some() || is_wanted || splits.auto_after_ms.is_some()) || self.is_busy.replace(true) {
            return;
        }
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            match pending {
                Some(pending) if pending.child < count => this.finish_split(&pending).await,
                Some(pending) => this.await_split(&pending).await,
                None if is_wanted => {
                    this.prepare_more(&splits).await;
                    yield_now().await;
                    this.begin_prepared(&splits).await;
                }
                None => this.consider_split(&splits).await,
            }
            this.is_busy.set(false);
        });
    }

    /// Lines on the splits that are under way or wanted, for an administrator.
    pub(super) fn progress(&self, cluster: &Cluster) -> Vec<String> {
        let splits = Splits::of(cluster);
        let progress = self.progress.borrow();
        let stages = self.stages.borrow();
        let stage = if progress.is_empty() { "starting" } else { &progress };
        let pending = splits.pending(cluster);
        let pending = pending
            .map(|Pending { parent, child, .. }| format!("shard/{parent}: splitting off shard {child}: {stage}"));
        let preparing = splits.preparing.iter().map(|Cut { parent, .. }| {
            let stage = stages.get(parent).map_or("starting", String::as_str);
            format!("shard/{parent}: splitting: {stage}")
        });
        let mut lines: Vec<String> = pending.into_iter().chain(preparing).collect();
        let goal = splits.goal;
        let count = cluster.shard_count();
        if lines.is_empty() && goal > count {
            lines.push(format!("splitting to {goal} shards: {stage}"));
        } else if goal > count + 1 {
            lines.push(format!("splitting to {goal} shards: the cluster has {count}"));
        }
        lines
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

    /// Refuses a request for a split that the entries' quotas do not allow.
    pub(super) async fn check_request(&self, body: &[u8]) -> Result<(), (Status, String)> {
        let request = decode_setting(body).filter(|(name, _)| *name == growth::REQUEST_SETTING);
        let request = request.and_then(|(_, value)| Request::parse(value));
        let Some(request) = request.filter(|request| request.wanted != Wanted::Cancel) else {
            return Ok(());
        };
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

    /// Has further shards prepared, as far as their nodes are free. It ends the splits if a quota does not allow the next.
    async fn prepare_more(&self, known: &Splits) {
        let now = CoreInstant::now().get();
        let (proposed, count) = {
            let cluster = self.group.records.get();
            (
                growth::cuts_to_prepare(&cluster, &self.survey.observe(now), known),
                cluster.shard_count(),
            )
        };
        let mut fitting = Vec::new();
        let mut refusal = proposed.clone().err();
        for cut in proposed.into_iter().flatten() {
            let shard = cut.parent;
            match self
                .quotas
                .fit(&self.group.records, Wanted::Shard { shard, count })
                .await
            {
                Fit::Fits => fitting.push(cut),
                // The splits that have begun go on.
                Fit::Short(_) if !known.preparing.is_empty() || !fitting.is_empty() => break,
                Fit::Short(shortage) => return self.give_up(known, &quotas::refusal(&shortage)).await,
                Fit::Unknown(shard) => refusal = Some(format!("shard {shard} does not answer")),
            }
        }
        let Some(reason) = refusal.filter(|_| fitting.is_empty() && known.preparing.is_empty()) else {
            self.waits.resolve(&Wait::Plan);
            if !fitting.is_empty() {
                let prepare =
                    |cluster: &Cluster, splits: Splits| (splits == *known).then(|| splits.prepare(cluster, &fitting));
                self.change_splits(prepare).await;
            }
            return;
        };
        if self.waits.observe(Wait::Plan, known.goal.into(), now) >= BLOCKED_TIMEOUT {
            self.give_up(known, &reason).await;
        } else {
            self.progress.replace(reason);
        }
    }

    async fn give_up(&self, known: &Splits, reason: &str) {
        self.waits.resolve(&Wait::Plan);
        let give_up = |cluster: &Cluster, splits: Splits| (splits == *known).then(|| splits.give_up(cluster, reason));
        self.change_splits(give_up).await;
    }

    /// Makes the oldest split whose replicas are all prepared the pending one, or withdraws one that cannot succeed.
    async fn begin_prepared(&self, known: &Splits) {
        if known.preparing.is_empty() {
            return;
        }
        let given = known.given(&self.group.records.get());
        let seen = self.survey.observe(CoreInstant::now().get());
        for &cut in &known.preparing {
            let parent = cut.parent;
            let wait = (Wait::Preparation(cut.parent), 0);
            let targets = self.group.views.with(|view| view.targets(parent).to_vec());
            let stage = self.stages.borrow().get(&parent).cloned().unwrap_or_default();
            if let Some(reason) = self.obstacle(&seen, (parent, &targets), wait, &stage) {
                let withdraw = |cluster: &Cluster, splits: Splits| {
                    splits
                        .preparing
                        .contains(&cut)
                        .then(|| splits.withdraw(cluster, parent, &reason))
                };
                self.change_splits(withdraw).await;
                return;
            }
            let Some(ask) = given.get(&parent).copied().map(Ask::Prepared) else {
                continue;
            };
            let replies = join_all(targets.iter().map(|node| self.splitter.ask(*node, parent, 0, &ask))).await;
            let percent = |reply: &Option<Reply>| {
                if let Some(Reply::Number(percent)) = reply {
                    *percent
                } else {
                    0
                }
            };
            let stage = match replies.iter().map(percent).min() {
                Some(PREPARED) => match self.begin(cut).await {
                    Ok(()) => return,
                    Err(stage) => stage,
                },
                percent => format!("preparing, about {} %", percent.unwrap_or(0)),
            };
            self.stages.borrow_mut().insert(parent, stage);
        }
    }

    /// Makes a prepared split the pending one, or withdraws it if a quota no longer allows it. The error says what it waits for.
    async fn begin(&self, cut: Cut) -> Result<(), String> {
        let shard = cut.parent;
        let count = self.group.records.get().shard_count();
        let next = Wanted::Shard { shard, count };
        let seen = self.survey.observe(CoreInstant::now().get());
        growth::begin(&self.group.records.get(), &seen, cut)?;
        if let Fit::Unknown(shard) = self.quotas.fit(&self.group.records, next).await {
            return Err(format!("shard {shard} does not answer"));
        }
        self.change_splits(|cluster, splits| {
            // The records may have changed since the entries were counted.
            match self.quotas.get(cluster, next)? {
                _ if !splits.preparing.contains(&cut) || splits.pending(cluster).is_some() => None,
                Fit::Fits => growth::begin(cluster, &seen, cut).ok(),
                Fit::Short(shortage) => Some(splits.give_up(cluster, &quotas::refusal(&shortage))),
                Fit::Unknown(_) => None,
            }
        })
        .await;
        Ok(())
    }

    /// Asks the parent what has become of an attempt, or has it cancel one that cannot succeed.
    async fn await_split(&self, pending: &Pending) {
        let ask = self.reason_to_cancel(pending).map_or(Ask::Status, Ask::Cancel);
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

    /// Why the pending attempt is to be cancelled, if it is.
    fn reason_to_cancel(&self, pending: &Pending) -> Option<String> {
        let has_moved = self
            .group
            .views
            .with(|view| view.targets(pending.parent) != pending.targets);
        if pending.is_abandoned {
            Some("it was cancelled".to_owned())
        } else if has_moved && pending.founder.is_none() {
            Some("a replica of the shard has to move".to_owned())
        } else {
            let wait = (Wait::Attempt, pending.attempt.into());
            let seen = self.survey.observe(CoreInstant::now().get());
            self.obstacle(&seen, (pending.parent, &pending.targets), wait, &self.progress.borrow())
        }
    }

    /// Why the split of a parent on these nodes cannot succeed, if that is so.
    fn obstacle(
        &self,
        seen: &Observed,
        (parent, targets): (u16, &[u64]),
        (wait, about): (Wait, u64),
        stage: &str,
    ) -> Option<String> {
        let cluster = self.group.records.get();
        let now = CoreInstant::now().get();
        let is_lost = |node: &&u64| {
            let is_down = seen
                .nodes
                .get(node)
                .is_none_or(|seen| seen.has_failed || (!seen.alive && seen.dead_for_ms >= DOWN_MS));
            is_down || cluster.node(**node).is_none_or(|node| !node.state.keeps_replicas())
        };
        let mib = seen.shards.get(&parent).map_or(0, |parent| (parent.bytes >> 20) as u32);
        let lasted = self.waits.observe(wait, about, now);
        match targets.iter().find(is_lost) {
            Some(node) => Some(format!("node {node} is down or leaving")),
            None => (lasted >= ATTEMPT_TIMEOUT + TIME_PER_MIB * mib).then(|| format!("it took too long: {stage}")),
        }
    }

    /// Ends a published split once both shards serve, and have only their own entries.
    async fn finish_split(&self, pending: &Pending) {
        for shard in [pending.parent, pending.child] {
            let reply = self.splitter.ask_leader(shard, pending.attempt, &Ask::IsSettled).await;
            if !matches!(reply, Some((_, Reply::Number(1)))) {
                self.progress
                    .replace(format!("waiting for shard {shard} to serve its slots"));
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
