//! What the controller's leader does by itself, and what it makes of an administrator's request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::cluster::planner::{Moving, plan};
use generation_engine::cluster::preflight::Membership;
use generation_engine::cluster::records::{Node, RecordKey, parse_key};
use generation_engine::cluster::{GroupSeen, NodeSeen, Observed, Step, preflight};
use generation_proto::Status;
use generation_proto::cluster::{
    DRY_RUN, NodeInfo, Progress, Verb, decode_nodes, decode_setting, decode_shards, encode_shards,
};
use openraft_rt::Instant as _;

use super::asking::{Question, malformed, refused};
use super::report::Led;
use super::{Controller, Heard};
use crate::env::disk::Disk;
use crate::raft::runtime::CoreInstant;
use crate::types::view::CONTROLLER;

/// How often it is planned.
const PLAN: Duration = Duration::from_millis(250);

/// How old a report may be.
const STALE: Duration = Duration::from_secs(5);

/// How long a live node may report the same outdated records before that is shown as a problem.
const STALLED: Duration = Duration::from_secs(5);

/// Lag in log entries that no real log reaches: the group restarted at a high index, and the replica has received nothing yet.
const EMPTY_LAG: u64 = 1 << 32;

/// How often a node that the records have wrong says so.
const INTRODUCE: Duration = Duration::from_secs(1);

impl<D: Disk> Controller<D> {
    /// What is seen of the cluster now.
    pub(super) fn observe(&self, now: Instant) -> Observed {
        let cluster = self.cluster.borrow();
        let own = self.own.info.node;
        let heard = self.heard.borrow();
        let own_report = self.own_report();
        let fresh = heard
            .iter()
            .filter(|(_, heard)| now.saturating_duration_since(heard.at) < STALE);
        let reports = fresh.map(|(node, Heard { report, .. })| (*node, report));
        let wrong = self.clocks.borrow().wrong.clone();
        let silent = self.silent.borrow();
        let mut seen = Observed::default();
        for node in cluster.nodes() {
            let dead_for = silent.get(&node.id).map(|since| now.saturating_duration_since(*since));
            let node_seen = NodeSeen {
                alive: node.id == own || self.peers.is_alive(node.id),
                dead_for_ms: dead_for.map_or(0, |dead_for| dead_for.as_millis() as u64),
                clock_ok: !wrong.contains(&node.id),
                ..NodeSeen::default()
            };
            seen.nodes.insert(node.id, node_seen);
        }
        let mut terms = BTreeMap::new();
        for (node, report) in reports.chain([(own, &own_report)]) {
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
                // Who leads what was given up has not heard of it yet.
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
        }
        self.observe_memory(&cluster, &mut seen);
        // Once of each group: who led it before may have said so a moment ago.
        for group in seen.shards.values() {
            for voter in &group.voters {
                if let Some(holder) = seen.nodes.get_mut(voter) {
                    holder.used_bytes += group.bytes;
                }
            }
        }
        let mut outdated = self.outdated.borrow_mut();
        for (id, node) in &mut seen.nodes {
            if !node.alive || node.records >= cluster.version() {
                outdated.remove(id);
                continue;
            }
            let (records, since) = outdated.entry(*id).or_insert((node.records, now));
            if std::mem::replace(records, node.records) != node.records {
                *since = now;
            }
            node.records_stalled = now.saturating_duration_since(*since) >= STALLED;
        }
        let mut leaderless = self.leaderless.borrow_mut();
        for shard in cluster.shards() {
            let leader = seen.shards.get(&shard.number).and_then(|group| group.leader);
            if leader.is_some_and(|leader| seen.is_alive(leader)) {
                leaderless.remove(&shard.number);
            } else {
                let (epoch, since) = leaderless.entry(shard.number).or_insert((shard.epoch, now));
                if std::mem::replace(epoch, shard.epoch) != shard.epoch {
                    // It has just begun anew.
                    *since = now;
                }
                let for_ms = now.saturating_duration_since(*since).as_millis() as u64;
                seen.leaderless_ms.insert(shard.number, for_ms);
            }
        }
        seen
    }

    /// Changes what the records want changed next.
    pub(super) async fn plan(&self, now: Instant) {
        if now.saturating_duration_since(self.planned.get()) < PLAN || self.cluster.borrow().config().is_none() {
            return;
        }
        self.planned.set(now);
        let planned = plan(&self.cluster.borrow(), &self.observe(now));
        for step in planned.steps.into_iter().chain(self.upgrade()) {
            if !self.has_budget_for(&step, CoreInstant::now().get()) {
                continue;
            }
            tracing::info!(step = step.text, "controller is updating a record");
            // What was not changed is planned again.
            if self.change(vec![step]).await.is_err() {
                return;
            }
        }
    }

    /// Says what this node is, where the records say otherwise: it has another address, or other cores, than before its restart.
    /// The answer may take long, and nothing waits for it.
    pub(super) fn introduce(self: &Rc<Self>, now: Instant) {
        let info = self.describe();
        let is_known = {
            let cluster = self.cluster.borrow();
            let Some(known) = cluster.node(info.node) else { return };
            known.addr == info.addr && known.cores == info.cores && known.zone == info.zone
        };
        let rests = now.saturating_duration_since(self.introduced.get()) < INTRODUCE;
        if is_known || rests || self.introducing.replace(true) {
            return;
        }
        self.introduced.set(now);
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
            this.introducing.set(false);
        });
    }

    /// The changes that an administrator asks for, and what is answered when they are made.
    pub(super) fn changes(&self, verb: Verb, body: &[u8]) -> Result<(Vec<Step>, Bytes), (Status, String)> {
        let cluster = self.cluster.borrow();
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
                let seen = self.without_former_owner(seen, &info);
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
            // It is what the planner is at in any case; whoever asks does not wait for its next look.
            Verb::Rebalance => {
                let steps = plan(&cluster, &seen).steps.into_iter();
                Ok(steps
                    .filter(|step| self.has_budget_for(step, CoreInstant::now().get()))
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
                self.check_capacity(name, value)?;
                preflight::set_config(&cluster, name, value)
            }
            Verb::Progress => {
                // As it is now: who asks whether all is done must not be told what was outstanding before the last change.
                let planned = plan(&cluster, &seen);
                let under_way = planned.progress.moving.iter().map(on_its_way);
                let next = planned.steps.iter().map(|step| step.text.clone());
                let progress = Progress {
                    leader: self.own.info.node,
                    steps: under_way.chain(next).chain(Self::unrecorded(&cluster, &seen)).collect(),
                    stuck: planned.stuck.iter().map(ToString::to_string).collect(),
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

/// What a group is at, for people.
fn on_its_way(moving: &Moving) -> String {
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

/// A group as the leader on `node` reports it, which hears nothing of `silent` nodes.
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
