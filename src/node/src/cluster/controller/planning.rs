//! Plans changes of the records on the controller's leader: periodically, and for an administrator's request.
//!
//! A periodic round yields between its bounded steps, and does next to nothing while its inputs stay as they are.

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_commands::notifications::KeyspaceEvents;
use generation_placement::cluster::planner::{Memo, Moving, Plan, Reason, Stuck};
use generation_placement::cluster::preflight::Membership;
use generation_placement::cluster::records::{Node, RecordKey, parse_key};
use generation_placement::cluster::{Cluster, Observed, Step, preflight};
use generation_proto::Status;
use generation_proto::cluster::{
    DRY_RUN, NodeInfo, Progress, ShardSources, Verb, decode_nodes, decode_setting, decode_shards, encode_shards,
};
use generation_raft::replica::Replica;
use generation_raft::runtime::{CoreInstant, yield_now};
use openraft_rt::Instant as _;

use super::databases::Placements;
use super::group::RecordGroup;
use super::refusal::{malformed, refused};
use super::splits::Splitting;
use super::survey::Survey;
use super::{addresses, databases, memory, settings, upgrade};

/// Interval between planning rounds.
const PLAN_INTERVAL: Duration = Duration::from_millis(250);

/// With more shards than this, a round also yields after it has observed, after it has planned, and after each move that is not admitted.
const SHARDS_AT_ONCE: u16 = 1_024;

/// For how long a large cluster answers requests for its progress from a round that had steps. Monitors ask periodically.
const BUSY_PLAN_LIFETIME: Duration = Duration::from_secs(1);

/// How long no node may report that it leads a shard before that is shown as a problem. In a transfer of leadership, the old leader's
/// report drops the shard before the new one's has it.
const UNREPORTED_MS: u64 = 3_000;

/// Lag in log entries that no real log reaches: the group restarted at a high index, and the replica has received nothing yet.
const EMPTY_LAG: u64 = 1 << 32;

/// See the module.
pub(super) struct Planner {
    group: Rc<RecordGroup>,
    survey: Rc<Survey>,
    splitting: Rc<Splitting>,
    planned_at: Cell<Instant>,
    /// A periodic round takes it, and leaves an empty one meanwhile.
    memo: RefCell<Memo>,
    /// In a large cluster: the last round's plan and its time, if it had steps and nothing was stuck.
    busy_plan: RefCell<Option<(Instant, Plan)>>,
    placements: Placements,
}

impl Planner {
    pub(super) fn new(group: Rc<RecordGroup>, survey: Rc<Survey>, splitting: Rc<Splitting>, now: Instant) -> Self {
        Self {
            group,
            survey,
            splitting,
            planned_at: Cell::new(now),
            memo: RefCell::default(),
            busy_plan: RefCell::default(),
            placements: Placements::default(),
        }
    }

    /// Starts a round if one is due. Returns whether it did.
    fn begin_round(&self, now: Instant) -> bool {
        let last = self.planned_at.get();
        // The shards of a cache's lost node serve nothing until a round has recreated them.
        let elapsed = now.saturating_duration_since(last);
        let suspensions = &self.survey.suspensions;
        let is_due = elapsed >= PLAN_INTERVAL
            || self.survey.has_lost_node(last, now)
            || suspensions.has_just_elapsed(&self.group.records.get(), elapsed);
        if is_due {
            self.planned_at.set(now);
        }
        is_due
    }

    /// Runs a planning round if one is due, and writes its steps.
    pub(super) async fn plan(&self, now: Instant) {
        if self.group.records.get().config().is_some() && self.begin_round(now) {
            self.run_round(now).await;
        }
    }

    /// Runs a planning round, and writes its steps.
    pub(super) async fn run_round(&self, now: Instant) {
        if self.is_stranded() {
            // Nodes that return have to report before their shards count as leaderless.
            return self.survey.reset();
        }
        let seen = self.observe(now).await;
        let planned = self.plan_in_steps(&seen).await;
        self.yield_if_large().await;
        let is_busy = self.is_large() && !planned.steps.is_empty() && planned.stuck.is_empty();
        self.busy_plan.replace(is_busy.then(|| (now, planned.clone())));
        let is_stuck = planned
            .stuck
            .iter()
            .any(|stuck| !is_passing(&self.group.records.get(), &seen, stuck));
        self.survey
            .budgets
            .note_rebalancing(&self.group.records.get(), &seen, &planned, is_stuck, now);
        let upgrade = upgrade::when_supported(
            &self.group.records.get(),
            &self.group.views.get(),
            &self.group.agreement,
            &self.group.peers,
        );
        let settled = self.placements.settle(
            &self.group.records.get(),
            &self.survey.reports,
            || self.survey.own_report(),
            now,
        );
        let has_steps = !planned.steps.is_empty();
        for step in planned.steps.into_iter().chain(upgrade).chain(settled) {
            if !self
                .survey
                .budgets
                .admits(&self.group.records.get(), &step, CoreInstant::now().get())
            {
                self.yield_if_large().await;
                continue;
            }
            tracing::info!(step = step.text, "controller is updating a record");
            // Failed steps are planned again in the next round.
            if self.group.write_records(vec![step]).await.is_err() {
                return;
            }
        }
        if has_steps {
            // Writes wait for a suspended shard, so its timer does not wait for the next round.
            let records = self.group.records.get();
            self.survey.suspensions.observe(&records, &mut Observed::default());
        }
    }

    /// Whether this is a cache whose controller has no live majority. A recreation that stayed in its leader's log would end that node's
    /// [exemption](super::exemption) from leases.
    fn is_stranded(&self) -> bool {
        let has_quorum = |replica: Replica| replica.has_quorum(|node| self.group.peers.is_alive(node));
        self.group.own.cache_lease.is_some() && !self.group.replica().is_some_and(has_quorum)
    }

    /// What the nodes report, by the present records. With those of an earlier version, a shard could be recreated twice.
    async fn observe(&self, now: Instant) -> Observed {
        let seen = self.survey.observe(now);
        let version = self.group.records.version();
        self.yield_if_large().await;
        if self.group.records.version() == version {
            seen
        } else {
            self.survey.observe(now)
        }
    }

    fn is_large(&self) -> bool {
        self.group.records.get().shard_count() > SHARDS_AT_ONCE
    }

    async fn yield_if_large(&self) {
        if self.is_large() {
            yield_now().await;
        }
    }

    /// The plan for the present records. They may change between its steps, which at worst makes writes fail, because each expects the
    /// version that it was planned for.
    async fn plan_in_steps(&self, seen: &Observed) -> Plan {
        let mut memo = self.memo.take();
        let mut round = memo.begin(&self.group.records.get(), seen);
        let planned = loop {
            if let Some(planned) = round.step() {
                break planned;
            }
            yield_now().await;
        };
        drop(round);
        self.memo.replace(memo);
        planned
    }

    /// Checks a joining node's description of itself. A node that has lost its disk may return under its id with another directory, while
    /// its former process is down.
    fn may_join(&self, info: &NodeInfo) -> Result<(), (Status, String)> {
        if !info.is_managed {
            return Err(refused(format!(
                "node {} is not configured for dynamic membership: set `cluster.id` in its configuration, and \
                 remove `cluster.nodes`",
                info.node
            )));
        }
        if info.addr.ip().is_unspecified() || info.addr.port() == 0 {
            return Err(refused(format!(
                "{} is not a reachable address; set `advertise` in the configuration of node {}",
                info.addr, info.node
            )));
        }
        if info.records > 0 && self.group.records.get().node(info.node).is_none() {
            return Err(refused(format!(
                "node {} belongs to a separately bootstrapped cluster with the same name and id; give it an \
                 empty data directory",
                info.node
            )));
        }
        if info.shards != self.group.own.info.shards {
            return Err(refused(format!(
                "the cluster has {} shards, but node {} is configured for {}; set `shards = {}` there",
                self.group.own.info.shards, info.node, info.shards, self.group.own.info.shards
            )));
        }
        Ok(())
    }

    /// The changes that an administrator asks for, and the reply to send once they are written.
    pub(super) fn changes(&self, verb: Verb, body: &[u8]) -> Result<(Vec<Step>, Bytes), (Status, String)> {
        let cluster = self.group.records.get();
        let seen = self.survey.observe(CoreInstant::now().get());
        let one = || {
            decode_nodes::<1>(body)
                .map(|[node]| node)
                .ok_or_else(|| malformed(verb))
        };
        let steps = match verb {
            Verb::Join => {
                let info = NodeInfo::decode(body).ok_or_else(|| malformed(verb))?;
                self.may_join(&info)?;
                let seen =
                    addresses::without_former_owner(&cluster, seen, &info, &self.group.own.info, &self.group.peers);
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
            // A large cluster leaves it to the next round, which yields.
            Verb::Rebalance if self.is_large() => Ok(Vec::new()),
            // The same steps as in the next round, without waiting for it.
            Verb::Rebalance => {
                let steps = self.memo.borrow_mut().begin(&cluster, &seen).finish().steps.into_iter();
                Ok(steps
                    .filter(|step| self.survey.budgets.admits(&cluster, step, CoreInstant::now().get()))
                    .collect())
            }
            Verb::Recover => {
                let steps = match ShardSources::decode(body) {
                    Some(request) => preflight::recover_from(&cluster, &seen, &request.sources, request.skips),
                    None => preflight::recover(&cluster, &seen, &decode_shards(body).ok_or_else(|| malformed(verb))?),
                };
                let steps = steps.map_err(|refusal| refused(refusal.to_string()))?;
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
                if let Some(steps) = databases::set(&cluster, &self.group.views, name, value) {
                    return Ok((steps?, Bytes::new()));
                }
                if let Some(changes) = self.splitting.set(&seen, name, value) {
                    return changes.map_err(refused);
                }
                if let Some(added) = KeyspaceEvents::added_by((name, value)) {
                    let current = cluster
                        .config()
                        .and_then(|config| config.keyspace_events.as_deref()?.parse().ok());
                    let flags = added.union(current.unwrap_or_default()).to_string();
                    let steps = preflight::set_config(&cluster, name, &flags);
                    return Ok((steps.map_err(|refusal| refused(refusal.to_string()))?, Bytes::new()));
                }
                settings::check_capacity(&self.group.agreement, &self.group.views.get(), name, value)?;
                preflight::set_config(&cluster, name, value)
            }
            Verb::Progress | Verb::Describe | Verb::Records | Verb::Found | Verb::Adopt => return Err(malformed(verb)),
        };
        let steps = steps.map_err(|refusal| refused(refusal.to_string()))?;
        Ok((steps, Bytes::new()))
    }

    /// The reply that says what is under way, next and stuck.
    pub(super) async fn progress(&self) -> Bytes {
        let seen = self.observe(CoreInstant::now().get()).await;
        // These are of the same records as the plan. A split that ended meanwhile would leave neither its line nor the moves that follow.
        let mut others = self.splitting.progress(&self.group.records.get());
        others.extend(memory::unrecorded(&self.group.records.get(), &seen));
        // An outdated plan with steps only makes the caller ask again. Any other answer has to reflect the latest change.
        let is_recent = |(at, _): &(Instant, Plan)| CoreInstant::now().get() < *at + BUSY_PLAN_LIFETIME;
        let busy = self.busy_plan.borrow().clone().filter(is_recent);
        let planned = match busy {
            Some((_, planned)) => planned,
            None => self.plan_in_steps(&seen).await,
        };
        let cluster = self.group.records.get();
        let under_way = planned.progress.moving.iter().map(describe_move);
        let next = planned.steps.iter().map(|step| step.text.clone());
        let (passing, stuck): (Vec<_>, Vec<_>) = planned
            .stuck
            .iter()
            .partition(|stuck| is_passing(&cluster, &seen, stuck));
        let awaited = passing
            .iter()
            .map(|stuck| format!("{}: waiting for a node's report", stuck.about));
        let progress = Progress {
            leader: self.group.own.info.node,
            steps: under_way.chain(next).chain(awaited).chain(others).collect(),
            stuck: stuck
                .iter()
                .map(ToString::to_string)
                .chain(self.splitting.hindrance())
                .collect(),
        };
        let mut out = BytesMut::new();
        progress.encode(&mut out);
        out.freeze()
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
