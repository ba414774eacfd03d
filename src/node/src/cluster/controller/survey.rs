//! What this node knows of the cluster's state, from reports, gossip and the failure detector, and what it tells the others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_env::types::config::CoreConfig;
use generation_env::types::fitness::Fitness;
use generation_env::types::gossip::LeaderHint;
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::Kind;
use generation_placement::cluster::{Cluster, GroupSeen, NodeSeen, Observed, ShardReport};
use generation_raft::replica::Replica;

use super::access::PolicyState;
use super::gossiping::Gossiping;
use super::group::RecordGroup;
use super::policy_notices::PolicyNotices;
use super::pulling::Puller;
use super::report::{Led, Report};
use super::reporting::{PeerReports, Reporter, led_by};
use super::silence::Silence;
use super::spare::SpareMeter;
use super::stalls::Stalls;
use super::storage::StorageFaults;
use super::suspensions::SuspensionTimers;
use crate::cluster::budgets::CoordinatorCell;

/// How long a live node may report the same outdated records before that is shown as a problem.
const STALLED: Duration = Duration::from_secs(5);

/// See the module.
pub(crate) struct Survey {
    group: Rc<RecordGroup>,
    puller: Rc<Puller>,
    reporter: Reporter,
    pub(super) reports: PeerReports,
    pub(super) gossiping: Gossiping,
    silence: Silence,
    policy: PolicyState,
    pub(crate) policy_notices: PolicyNotices,
    pub(super) budgets: Rc<CoordinatorCell>,
    spare: SpareMeter,
    fitness: RefCell<Fitness>,
    is_stopping: Cell<bool>,
    storage: StorageFaults,
    /// Shards without a live leader, with their epochs.
    leaderless: Stalls<u16, u32>,
    /// Live nodes that report outdated records, with the version.
    outdated: Stalls<u64, u64>,
    /// The nodes of a cache that are shutting down.
    stopping: Stalls<u64, ()>,
    pub(super) suspensions: SuspensionTimers,
}

impl Survey {
    pub(super) fn new(group: Rc<RecordGroup>, puller: Rc<Puller>, config: &CoreConfig, now: Instant) -> Self {
        Self {
            budgets: Rc::clone(&group.agreement.coordinator),
            spare: SpareMeter::new(&config.node_limits),
            policy_notices: PolicyNotices::new(Rc::clone(&group), Rc::clone(&puller)),
            group,
            puller,
            reporter: Reporter::new(now),
            reports: PeerReports::default(),
            gossiping: Gossiping::new(config.gossip.clone()),
            silence: Silence::default(),
            policy: PolicyState::new(now),
            fitness: RefCell::default(),
            is_stopping: Cell::new(false),
            storage: StorageFaults::default(),
            leaderless: Stalls::default(),
            outdated: Stalls::default(),
            stopping: Stalls::default(),
            suspensions: SuspensionTimers::default(),
        }
    }

    /// Forgets the stalls. Call it while this node does not lead, because it does not observe them then.
    pub(super) fn reset(&self) {
        self.leaderless.clear();
        self.outdated.clear();
        self.stopping.clear();
        self.storage.clear();
        self.suspensions.clear();
    }

    /// Sets the shards that this node leads.
    pub(crate) fn set_led(&self, led: Vec<Led>) {
        self.reporter.led.replace(led);
    }

    /// Records that the journal of one of this node's cores has failed.
    pub(crate) fn note_failure(&self) {
        self.reporter.has_failed.set(true);
    }

    /// Records that this node is shutting down.
    pub(crate) fn note_stop(&self) {
        self.is_stopping.set(true);
    }

    /// Whether one of these nodes is a voter of a shard, by the recent reports of the shards' leaders.
    pub(crate) fn has_shard_on(&self, now: Instant, is_meant: impl Fn(u64) -> bool) -> bool {
        let has_voter = |led: &Led| led.shard != CONTROLLER && led.voters.iter().copied().any(&is_meant);
        let mut is_found = self.reporter.led().iter().any(has_voter);
        self.reports
            .for_each_recent(now, |_, report| is_found |= report.led.iter().any(has_voter));
        is_found
    }

    /// Stores another node's report.
    pub(crate) fn receive_report(&self, from: u64, payload: Bytes, at: Instant) {
        if let Some(report) = Report::decode(payload) {
            self.budgets
                .with(|coordinator| coordinator.set_spare_bytes(from, report.spare_bytes));
            self.reports.insert(from, report, at);
        }
    }

    /// The shards' leaders on other nodes, from reports and gossip. `None`: nothing has arrived since the last call.
    pub(crate) fn hints(&self) -> Option<Vec<(LeaderHint, PeerId)>> {
        let mut hints = self.reports.take_hints()?;
        self.gossiping.hints(&mut hints);
        Some(hints)
    }

    pub(super) fn own_report(&self) -> Report {
        let mut led = self.reporter.led().clone();
        if let Some(replica) = self.group.replica().filter(Replica::leads) {
            led.push(led_by(&self.group.shards, CONTROLLER, 0, &replica));
        }
        // The planner needs a leader's view of its own voters only.
        let voters = led.iter().flat_map(|led| &led.voters);
        Report {
            records: self.group.records.persisted_version(),
            silent: voters.filter(|node| self.silence.is_silent(**node)).copied().collect(),
            has_failed: self.reporter.has_failed.get(),
            limit_bytes: self.group.agreement.memory_limit(self.group.own.limit_bytes),
            file_budget_bytes: self.group.agreement.file_budget(),
            ceiling_bytes: self.group.own.ceiling_bytes,
            spare_bytes: self.spare.spare_bytes(),
            led,
        }
    }

    pub(super) fn send_report(&self, now: Instant) {
        self.spare.measure(&self.group, now);
        let report = self.own_report();
        self.budgets
            .with(|coordinator| coordinator.set_spare_bytes(self.group.own.info.node, report.spare_bytes));
        // Every node is notified of a new policy at once: gossip takes too long for a revocation.
        let is_urgent = self
            .policy
            .take_change(&self.group.records.get(), self.group.records.persisted_version())
            && self
                .group
                .views
                .with(|view| view.controller.contains(&self.group.own.info.node));
        let Some(bytes) = self.reporter.take_due(now, report, is_urgent) else {
            return;
        };
        // With gossip, nodes outside the controller learn what they need from that.
        let recipients = if self.gossiping.is_on() && !is_urgent {
            self.group.roster.others_in_controller()
        } else {
            self.group.roster.others()
        };
        for node in recipients {
            let to = PeerId { node, core: 0 };
            // A lost report is repeated.
            let _ = self
                .group
                .peers
                .send_along(to, CONTROLLER, Kind::Report.code(), bytes.clone());
        }
    }

    /// Updates which nodes are unreachable, and drops the reports of those that have left.
    pub(super) fn track_silence(&self, now: Instant) {
        if self.silence.is_outdated(
            self.group.peers.liveness_version(),
            self.group.views.with(|view| view.version),
        ) {
            let others = self.group.roster.others();
            self.reports.retain(&others);
            let is_member = |node| node == self.group.own.info.node || others.binary_search(&node).is_ok();
            self.budgets.with(|coordinator| coordinator.retain_nodes(is_member));
            self.silence
                .update(now, &others, |node| self.group.peers.is_alive(node));
            // A cache does not wait for a majority, and must not keep shards unserved for longer.
            if self.group.own.cache_lease.is_none() {
                self.silence.discount_outage(now, others.len() + 1);
            }
        }
    }

    /// Whether a node has become due for replacement after `from`, and by `now`.
    pub(super) fn has_lost_node(&self, from: Instant, now: Instant) -> bool {
        let limit_ms = self.group.records.get().config().map(|config| config.replace_after_ms);
        limit_ms.is_some_and(|limit_ms| self.silence.has_reached(Duration::from_millis(limit_ms), from, now))
    }

    /// The newest version of the records that any node has announced.
    pub(super) fn newest_announced(&self) -> u64 {
        let reported = self.gossiping.newest_records().max(self.reports.newest_records());
        reported.max(self.policy_notices.awaited())
    }

    pub(super) fn gossip(&self) {
        self.gossiping.publish(
            &self.reporter.led(),
            self.group.own.info.cores,
            self.group.records.persisted_version(),
        );
        if self
            .gossiping
            .receive(self.group.views.with(|view| view.version), &self.group.peers)
        {
            self.reports.note_new_hints();
        }
    }

    /// For how long this node has been behind, or out of contact with a majority of the controller.
    pub(crate) fn policy_age(&self, now: Instant) -> Duration {
        let own = self.group.own.info.node;
        let in_contact = self.group.views.with(|view| {
            let members = view.controller.iter();
            let alive = members.filter(|node| **node == own || self.group.peers.is_alive(**node));
            view.controller.is_empty() || alive.count() > view.controller.len() / 2
        });
        let is_behind = || {
            self.puller
                .is_behind(self.group.records.version(), self.newest_announced())
        };
        self.policy.age(now, in_contact && !is_behind())
    }

    /// Sets the latest verdict on the nodes' health.
    pub(crate) fn set_fitness(&self, fitness: Fitness) {
        self.fitness.replace(fitness);
    }

    /// The state of the cluster according to the failure detector and the nodes' reports.
    pub(super) fn observe(&self, now: Instant) -> Observed {
        let cluster = self.group.records.get();
        let own = self.group.own.info.node;
        let own_report = self.own_report();
        let wrong = self.fitness.borrow().clocks.wrong.clone();
        let is_stopping = |node| {
            let is_cache = self.group.own.cache_lease.is_some();
            is_cache && (self.fitness.borrow().stopping.contains(&node) || node == own && self.is_stopping.get())
        };
        let mut seen = Observed::default();
        for node in cluster.nodes() {
            let node_seen = NodeSeen {
                alive: node.id == own || self.group.peers.is_alive(node.id),
                dead_for_ms: self.silence.duration(node.id, now).as_millis() as u64,
                clock_ok: !wrong.contains(&node.id),
                is_stopping: is_stopping(node.id),
                ..NodeSeen::default()
            };
            seen.nodes.insert(node.id, node_seen);
        }
        let mut shards = Vec::with_capacity(cluster.shard_count().into());
        let mut controller_term = (0, 0);
        let mut add_report = |node, report: &Report| {
            let silent: BTreeSet<u64> = report.silent.iter().copied().collect();
            if let Some(seen) = seen.nodes.get_mut(&node) {
                seen.has_failed = report.has_failed;
                seen.limit_bytes = report.limit_bytes;
                seen.file_budget_bytes = report.file_budget_bytes;
                seen.ceiling_bytes = report.ceiling_bytes;
                seen.records = report.records;
            }
            for led in &report.led {
                let shard = led.shard;
                let epoch = led.epoch;
                let term = led.term;
                let group = group_seen(node, led, &silent);
                if shard != CONTROLLER {
                    shards.push(ShardReport {
                        shard,
                        epoch,
                        term,
                        group,
                    });
                } else if (epoch, term) >= controller_term {
                    // The leader of an older term may still report.
                    (controller_term, seen.controller) = ((epoch, term), group);
                }
            }
        };
        self.reports.for_each_recent(now, &mut add_report);
        add_report(own, &own_report);
        seen.set_shards(&cluster, shards);
        self.budgets.observe(&cluster, &mut seen);
        // Counted per group and not per report, because a former leader's report may list the shard too.
        seen.count_used_bytes();
        self.observe_stalls(&cluster, &mut seen, now);
        if self.group.own.cache_lease.is_some() {
            self.suspensions.observe(&cluster, &mut seen);
            let process = self.group.own.info.directory;
            let is_registered = cluster.node(own).is_some_and(|node| node.directory == process);
            seen.restarted_alone_with = self.group.views.cache_start().alone_with.filter(|_| is_registered);
        }
        self.storage.observe(own, &self.fitness.borrow(), &mut seen, now);
        seen
    }

    /// Adds to `seen` which nodes are stuck at outdated records, and for how long nodes have been stopping and shards have had no leader.
    fn observe_stalls(&self, cluster: &Cluster, seen: &mut Observed, now: Instant) {
        for (id, node) in &mut seen.nodes {
            if node.is_stopping {
                node.stopping_for_ms = self.stopping.observe(*id, (), now).as_millis() as u64;
            } else {
                self.stopping.resolve(id);
            }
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
