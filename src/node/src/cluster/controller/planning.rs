//! Plans changes of the records on the controller's leader: periodically, and for an administrator's request.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::cluster::planner::{Moving, Reason, Stuck, plan};
use generation_engine::cluster::preflight::Membership;
use generation_engine::cluster::records::{Node, RecordKey, parse_key};
use generation_engine::cluster::{Cluster, GroupSeen, NodeSeen, Observed, Step, preflight};
use generation_proto::Status;
use generation_proto::cluster::{
    DRY_RUN, NodeInfo, Progress, Verb, decode_nodes, decode_setting, decode_shards, encode_shards,
};
use openraft_rt::Instant as _;

use super::admin::{Question, malformed};
use super::databases::Placements;
use super::refusal::refused;
use super::report::{Led, Report};
use super::stalls::Stalls;
use super::{Controller, addresses, databases, memory, settings};
use crate::env::disk::Disk;
use crate::raft::runtime::CoreInstant;
use crate::types::clocks::Clocks;
use crate::types::view::CONTROLLER;

/// Interval between planning rounds.
const PLAN_INTERVAL: Duration = Duration::from_millis(250);

/// How long a live node may report the same outdated records before that is shown as a problem.
const STALLED: Duration = Duration::from_secs(5);

/// How long no node may report that it leads a shard before that is shown as a problem. In a transfer of leadership, the old leader's
/// report drops the shard before the new one's has it.
const UNREPORTED_MS: u64 = 3_000;

/// Lag in log entries that no real log reaches: the group restarted at a high index, and the replica has received nothing yet.
const EMPTY_LAG: u64 = 1 << 32;

/// What the leader remembers between planning rounds.
#[derive(Debug)]
pub(super) struct Planner {
    planned_at: Cell<Instant>,
    clocks: RefCell<Clocks>,
    /// Shards without a live leader, with their epochs.
    leaderless: Stalls<u16, u32>,
    /// Live nodes that report outdated records, with the version.
    outdated: Stalls<u64, u64>,
    placements: Placements,
}

impl Planner {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            planned_at: Cell::new(now),
            clocks: RefCell::default(),
            leaderless: Stalls::default(),
            outdated: Stalls::default(),
            placements: Placements::default(),
        }
    }

    /// Forgets the stalls. Call it while this node does not lead, because it does not observe them then.
    pub(super) fn reset(&self) {
        self.leaderless.clear();
        self.outdated.clear();
    }

    /// Starts a round if one is due. Returns whether it did.
    fn begin_round(&self, now: Instant) -> bool {
        let is_due = now.saturating_duration_since(self.planned_at.get()) >= PLAN_INTERVAL;
        if is_due {
            self.planned_at.set(now);
        }
        is_due
    }

    /// Adds to `seen` which nodes are stuck at outdated records, and for how long shards have had no leader.
    fn observe_stalls(&self, cluster: &Cluster, seen: &mut Observed, now: Instant) {
        for (id, node) in &mut seen.nodes {
            if !node.alive || node.records >= cluster.version() {
                self.outdated.resolve(id);
            } else {
                node.records_stalled = self.outdated.observe(*id, node.records, now) >= STALLED;
            }
        }
        for shard in cluster.shards() {
            let leader = seen.shards.get(&shard.number).and_then(|group| group.leader);
            if leader.is_some_and(|leader| seen.is_alive(leader)) {
                self.leaderless.resolve(&shard.number);
            } else {
                let duration = self.leaderless.observe(shard.number, shard.epoch, now);
                seen.leaderless_ms.insert(shard.number, duration.as_millis() as u64);
            }
        }
    }
}

impl<D: Disk> Controller<D> {
    /// Sets the latest comparison of the nodes' clocks.
    pub(crate) fn set_clocks(&self, clocks: Clocks) {
        self.planner.clocks.replace(clocks);
    }

    /// The state of the cluster according to the failure detector and the nodes' reports.
    pub(super) fn observe(&self, now: Instant) -> Observed {
        let cluster = self.records.get();
        let own = self.own.info.node;
        let own_report = self.own_report();
        let wrong = self.planner.clocks.borrow().wrong.clone();
        let mut seen = Observed::default();
        for node in cluster.nodes() {
            let node_seen = NodeSeen {
                alive: node.id == own || self.peers.is_alive(node.id),
                dead_for_ms: self.silence.duration(node.id, now).as_millis() as u64,
                clock_ok: !wrong.contains(&node.id),
                ..NodeSeen::default()
            };
            seen.nodes.insert(node.id, node_seen);
        }
        let mut terms = BTreeMap::new();
        let mut add_report = |node, report: &Report| {
            let silent: BTreeSet<u64> = report.silent.iter().copied().collect();
            if let Some(seen) = seen.nodes.get_mut(&node) {
                seen.has_failed = report.has_failed;
                seen.limit_bytes = report.limit_bytes;
                seen.file_budget_bytes = report.file_budget_bytes;
                seen.records = report.records;
            }
            for led in &report.led {
                let recovered = cluster.shard(led.shard).filter(|shard| shard.recovery.is_some());
                let newest = terms.entry(led.shard).or_insert((0, 0));
                // The leader of an abandoned epoch or an older term may still report.
                if recovered.is_some_and(|shard| led.epoch < shard.epoch) || (led.epoch, led.term) < *newest {
                    continue;
                }
                *newest = (led.epoch, led.term);
                let group = group_seen(node, led, &silent);
                if led.shard == CONTROLLER {
                    seen.controller = group;
                } else {
                    seen.shards.insert(led.shard, group);
                }
            }
        };
        self.reports.for_each_recent(now, &mut add_report);
        add_report(own, &own_report);
        self.budgets.observe(&cluster, &mut seen);
        // Counted per group and not per report, because a former leader's report may list the shard too.
        for group in seen.shards.values() {
            for voter in &group.voters {
                if let Some(holder) = seen.nodes.get_mut(voter) {
                    holder.used_bytes += group.bytes;
                }
            }
        }
        self.planner.observe_stalls(&cluster, &mut seen, now);
        seen
    }

    /// Runs a planning round if one is due, and writes its steps.
    pub(super) async fn plan(&self, now: Instant) {
        if self.records.get().config().is_none() || !self.planner.begin_round(now) {
            return;
        }
        let seen = self.observe(now);
        let planned = plan(&self.records.get(), &seen);
        let is_stuck = planned
            .stuck
            .iter()
            .any(|stuck| !is_passing(&self.records.get(), &seen, stuck));
        self.budgets
            .note_rebalancing(&self.records.get(), &seen, &planned, is_stuck, now);
        let upgrade = settings::upgrade(&self.records.get(), &self.views.get(), &self.agreement, &self.peers);
        let settled = self
            .planner
            .placements
            .settle(&self.records.get(), &self.reports, || self.own_report(), now);
        for step in planned.steps.into_iter().chain(upgrade).chain(settled) {
            if !self
                .budgets
                .admits(&self.records.get(), &step, CoreInstant::now().get())
            {
                continue;
            }
            tracing::info!(step = step.text, "controller is updating a record");
            // WriteError steps are planned again in the next round.
            if self.write_records(vec![step]).await.is_err() {
                return;
            }
        }
    }

    /// Asks the leader, in the background, to correct this node's record if its address, cores or zone have changed.
    pub(super) fn update_own_record(self: &Rc<Self>, now: Instant) {
        let info = self.describe();
        let is_known = {
            let cluster = self.records.get();
            let Some(known) = cluster.node(info.node) else { return };
            known.addr == info.addr && known.cores == info.cores && known.zone == info.zone
        };
        if is_known || !self.own_record.begin(now) {
            return;
        }
        let mut body = BytesMut::new();
        info.encode(&mut body);
        let this = Rc::clone(self);
        self.shards.spawn(async move {
            if let Err((_, message)) = this.ask_controller(Question::Cluster(Verb::Join), body.freeze()).await {
                tracing::warn!(
                    message,
                    "cannot update this node's address, cores or zone in the cluster metadata"
                );
            }
            this.own_record.end();
        });
    }

    /// The changes that an administrator asks for, and the reply to send once they are written.
    pub(super) fn changes(&self, verb: Verb, body: &[u8]) -> Result<(Vec<Step>, Bytes), (Status, String)> {
        let cluster = self.records.get();
        let seen = self.observe(CoreInstant::now().get());
        let one = || {
            decode_nodes::<1>(body)
                .map(|[node]| node)
                .ok_or_else(|| malformed(verb))
        };
        let steps = match verb {
            Verb::Join => {
                let info = NodeInfo::decode(body).ok_or_else(|| malformed(verb))?;
                self.may_join(&info)?;
                let seen = addresses::without_former_owner(&cluster, seen, &info, &self.own.info, &self.peers);
                let mut node = Node::new(info.node, info.addr, info.zone, info.cores, info.directory);
                let known = cluster.node(info.node);
                node.generation = known.map_or(1, |known| known.generation);
                let of = Membership {
                    name: &info.cluster,
                    id: info.cluster_id,
                };
                preflight::join(&cluster, &seen, of, &node)
            }
            Verb::Drain => preflight::drain(&cluster, &seen, one()?),
            Verb::Resume => preflight::resume(&cluster, one()?),
            Verb::Decommission => match decode_nodes::<2>(body) {
                Some([node, DRY_RUN]) => {
                    let removal = preflight::decommission(&cluster, &seen, node)
                        .and_then(|_| preflight::removal(&cluster, &seen, node));
                    let removal = removal.map_err(|refusal| refused(refusal.to_string()))?;
                    let sizes = [removal.stored_bytes, removal.evicted_bytes].map(u64::to_le_bytes);
                    return Ok((Vec::new(), sizes.concat().into()));
                }
                _ => preflight::decommission(&cluster, &seen, one()?),
            },
            Verb::Replace => {
                let [dead, with] = decode_nodes::<2>(body).ok_or_else(|| malformed(verb))?;
                let any = || seen.fit(&cluster).into_iter().find(|node| *node != dead);
                let with = if with == 0 { any().unwrap_or(0) } else { with };
                preflight::replace(&cluster, &seen, dead, with)
            }
            // The same steps as in the next round, without waiting for it.
            Verb::Rebalance => {
                let steps = plan(&cluster, &seen).steps.into_iter();
                Ok(steps
                    .filter(|step| self.budgets.admits(&cluster, step, CoreInstant::now().get()))
                    .collect())
            }
            Verb::Recover => {
                let shards = decode_shards(body).ok_or_else(|| malformed(verb))?;
                let steps =
                    preflight::recover(&cluster, &seen, &shards).map_err(|refusal| refused(refusal.to_string()))?;
                let recovered = steps.iter().filter_map(|step| match parse_key(&step.key) {
                    Ok(RecordKey::Shard(number)) => Some(number),
                    _ => None,
                });
                let mut out = BytesMut::new();
                encode_shards(recovered, &mut out);
                return Ok((steps, out.freeze()));
            }
            Verb::Configure => {
                let (name, value) = decode_setting(body).ok_or_else(|| malformed(verb))?;
                if let Some(steps) = databases::set(&cluster, &self.views, name, value) {
                    return Ok((steps?, Bytes::new()));
                }
                if let Some(changes) = self.set_splits(&seen, name, value) {
                    return changes.map_err(refused);
                }
                settings::check_capacity(&self.agreement, &self.views.get(), name, value)?;
                preflight::set_config(&cluster, name, value)
            }
            Verb::Progress => {
                // Planned afresh, so that the answer reflects the latest change.
                let planned = plan(&cluster, &seen);
                let under_way = planned.progress.moving.iter().map(describe_move);
                let next = planned.steps.iter().map(|step| step.text.clone());
                let (passing, stuck): (Vec<_>, Vec<_>) = planned
                    .stuck
                    .iter()
                    .partition(|stuck| is_passing(&cluster, &seen, stuck));
                let awaited = passing
                    .iter()
                    .map(|stuck| format!("{}: waiting for a node's report", stuck.about));
                let steps = under_way
                    .chain(next)
                    .chain(awaited)
                    .chain(self.split_progress(&cluster));
                let progress = Progress {
                    leader: self.own.info.node,
                    steps: steps.chain(memory::unrecorded(&cluster, &seen)).collect(),
                    stuck: stuck
                        .iter()
                        .map(ToString::to_string)
                        .chain(self.split_hindrance())
                        .collect(),
                };
                let mut out = BytesMut::new();
                progress.encode(&mut out);
                return Ok((Vec::new(), out.freeze()));
            }
            Verb::Describe | Verb::Records | Verb::Found | Verb::Adopt => return Err(malformed(verb)),
        };
        let steps = steps.map_err(|refusal| refused(refusal.to_string()))?;
        Ok((steps, Bytes::new()))
    }
}

/// Whether something is stuck only until a report arrives: that of a new leader, or a new node's budget.
fn is_passing(cluster: &Cluster, seen: &Observed, stuck: &Stuck) -> bool {
    match (&stuck.reason, stuck.about) {
        (Reason::NoLeader { .. }, RecordKey::Shard(shard)) => {
            seen.leaderless_ms.get(&shard).is_none_or(|ms| *ms < UNREPORTED_MS)
        }
        (Reason::NoCandidate { .. }, _) => !memory::unrecorded(cluster, seen).is_empty(),
        _ => false,
    }
}

/// Describes the progress of a move for an administrator.
fn describe_move(moving: &Moving) -> String {
    let mut text = format!("{}:", moving.about);
    for (node, lag) in &moving.joining {
        // Writing to a string does not fail.
        let _ = match lag {
            None => write!(text, " adding a replica on node {node};"),
            Some(0) => write!(text, " promoting node {node} to voter;"),
            Some(EMPTY_LAG..) => write!(text, " node {node} is receiving a snapshot;"),
            Some(lag) => write!(text, " node {node} is catching up (about {lag} entries behind);"),
        };
    }
    for node in &moving.parting {
        let _ = write!(text, " removing the replica on node {node};");
    }
    let _ = write!(text, " reason: {}", moving.cause);
    text
}

/// A group as the leader on `node` reports it, which cannot reach the `silent` nodes.
fn group_seen(node: u64, led: &Led, silent: &BTreeSet<u64>) -> GroupSeen {
    GroupSeen {
        leader: Some(node),
        record: led.record,
        learners: led.learners.clone(),
        changing: led.changing,
        silent: led.voters.intersection(silent).copied().collect(),
        bytes: led.bytes,
        pinned_bytes: 0,
        load: led.load,
        voters: led.voters.clone(),
    }
}
