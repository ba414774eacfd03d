//! A cluster that does what its records want, a member at a time, and checks every change of them.

use std::collections::{BTreeMap, BTreeSet};

use generation_proto::format;

use crate::cluster::placement::tests::node;
use crate::cluster::placement::{Layout, controller_size, found, without};
use crate::cluster::planner::{Plan, plan};
use crate::cluster::records::{
    Cause, Config, Controller, Node, NodeState, RECORD_VERSION, Record, RecordKey, Shard, key_of, parse_key,
};
use crate::cluster::{Cluster, GroupSeen, NodeSeen, Observed, Step, leaders, memory};

/// Bytes of a replica.
pub(in crate::cluster) const REPLICA_BYTES: u64 = 100;

/// The budget of a node for each of its cores, in a world without configuration files.
const CORE_BUDGET_BYTES: u64 = 1 << 20;

/// A node that answers, or how long it has not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cluster) enum Life {
    Alive,
    Dead { for_ms: u64 },
}

#[derive(Debug, Clone)]
pub(in crate::cluster) struct World {
    pub(in crate::cluster) cluster: Cluster,
    pub(in crate::cluster) lives: BTreeMap<u64, Life>,
    /// The voters of each shard, and of group 0.
    pub(in crate::cluster) voters: BTreeMap<RecordKey, BTreeSet<u64>>,
    /// Whether members are exchanged in one change; otherwise one is added, then one removed.
    pub(in crate::cluster) swaps: bool,
    /// The limit of every node, in a world without configuration files. 0: none.
    pub(in crate::cluster) limit_bytes: u64,
    /// The budgets in the nodes' configuration files. Without any, the recorded budgets follow the cores and limit nothing.
    pub(in crate::cluster) files: BTreeMap<u64, u64>,
    pub(in crate::cluster) loads: BTreeMap<u16, u64>,
    /// Nodes whose clocks are wrong.
    pub(in crate::cluster) astray: BTreeSet<u64>,
    /// Who leads each shard, as long as that node lives.
    pub(in crate::cluster) leaders: BTreeMap<u16, u64>,
    /// For how long the shards without a leader have had none.
    pub(in crate::cluster) leaderless_ms: u64,
    /// Bytes of each replica, as its leader says.
    pub(in crate::cluster) replica_bytes: u64,
}

impl World {
    pub(in crate::cluster) fn new(nodes: &[Node], shards: u16, replication: u8) -> Self {
        let mut cluster = Cluster::new();
        let config = Config {
            format: format::NEWEST,
            ..Config::new("test", 1, shards, replication)
        };
        let mut voters = BTreeMap::new();
        for (record, version) in found(&config, nodes, 1).unwrap().into_iter().zip(1..) {
            match &record {
                Record::Shard(Shard { targets, .. }) | Record::Controller(Controller { targets, .. }) => {
                    voters.insert(record.key(), targets.iter().copied().collect());
                }
                _ => {}
            }
            let key = key_of(record.key());
            cluster.apply(&key, &record.encode().unwrap(), version).unwrap();
        }
        let mut world = Self {
            cluster,
            lives: nodes.iter().map(|node| (node.id, Life::Alive)).collect(),
            voters,
            swaps: true,
            limit_bytes: 0,
            files: BTreeMap::new(),
            loads: BTreeMap::new(),
            astray: BTreeSet::new(),
            leaders: BTreeMap::new(),
            leaderless_ms: 0,
            replica_bytes: REPLICA_BYTES,
        };
        for node in nodes {
            world.record_budget(node.id, node.cores);
        }
        world
    }

    /// Records the budget of a node, in a world without configuration files.
    fn record_budget(&mut self, id: u64, cores: u16) {
        let bytes = u64::from(cores) * CORE_BUDGET_BYTES;
        let step = memory::set(&self.cluster, [id].into_iter(), bytes, String::new());
        if let Some(step) = step.filter(|_| self.files.is_empty()) {
            let version = self.cluster.version() + 1;
            self.cluster.apply(&step.key, &step.value, version).unwrap();
        }
    }

    /// Gives the nodes configuration files, from which the planner has yet to record their budgets.
    pub(in crate::cluster) fn set_files(&mut self, files: impl Iterator<Item = (u64, u64)>) {
        self.files = files.collect();
        let version = self.cluster.version() + 1;
        self.cluster.apply(memory::KEY, &[RECORD_VERSION], version).unwrap();
    }

    /// Nodes 1 to `count` with these zones, in turn.
    pub(in crate::cluster) fn of(count: u64, zones: &[&str], shards: u16, replication: u8) -> Self {
        let zone = |id: u64| zones[(id - 1) as usize % zones.len()];
        let nodes: Vec<Node> = (1..=count).map(|id| node(id, zone(id), 1)).collect();
        Self::new(&nodes, shards, replication)
    }

    pub(in crate::cluster) fn config(&self) -> &Config {
        self.cluster.config().unwrap()
    }

    pub(in crate::cluster) fn put(&mut self, record: &Record) {
        let version = self.cluster.version() + 1;
        let key = key_of(record.key());
        self.cluster.apply(&key, &record.encode().unwrap(), version).unwrap();
    }

    pub(in crate::cluster) fn join(&mut self, zone: &str, cores: u16) -> u64 {
        let id = self.cluster.nodes().map(|node| node.id).max().unwrap_or(0) + 1;
        self.put(&Record::Node(node(id, zone, cores)));
        self.record_budget(id, cores);
        self.lives.insert(id, Life::Alive);
        id
    }

    pub(in crate::cluster) fn set_state(&mut self, id: u64, state: NodeState) {
        let mut node = self.cluster.node(id).unwrap().clone();
        node.state = state;
        self.put(&Record::Node(node));
    }

    pub(in crate::cluster) fn set_config(&mut self, change: impl FnOnce(&mut Config)) {
        let mut config = self.config().clone();
        change(&mut config);
        self.put(&Record::Config(config));
    }

    pub(in crate::cluster) fn kill(&mut self, id: u64) {
        self.lives.insert(id, Life::Dead { for_ms: 0 });
    }

    pub(in crate::cluster) fn revive(&mut self, id: u64) {
        self.lives.insert(id, Life::Alive);
    }

    pub(in crate::cluster) fn pass(&mut self, ms: u64) {
        for life in self.lives.values_mut() {
            if let Life::Dead { for_ms } = life {
                *for_ms += ms;
            }
        }
    }

    pub(in crate::cluster) fn is_alive(&self, id: u64) -> bool {
        self.lives.get(&id) == Some(&Life::Alive)
    }

    fn has_majority<'a>(&self, nodes: impl IntoIterator<Item = &'a u64>) -> bool {
        let (alive, dead): (Vec<u64>, Vec<u64>) = nodes.into_iter().copied().partition(|id| self.is_alive(*id));
        alive.len() > dead.len()
    }

    pub(in crate::cluster) fn targets(&self, key: RecordKey) -> &[u64] {
        match key {
            RecordKey::Controller => &self.cluster.controller().unwrap().targets,
            RecordKey::Shard(number) => &self.cluster.shard(number).unwrap().targets,
            other => panic!("{other} is no group"),
        }
    }

    pub(in crate::cluster) fn used(&self, id: u64) -> u64 {
        let held = self
            .voters
            .iter()
            .filter(|(key, voters)| **key != RecordKey::Controller && voters.contains(&id));
        held.count() as u64 * REPLICA_BYTES
    }

    fn group(&self, key: RecordKey) -> GroupSeen {
        let voters = self.voters[&key].clone();
        let alive = |id: &u64| self.is_alive(*id);
        let (led, load) = match key {
            RecordKey::Shard(number) => {
                let load = self.loads.get(&number).copied().unwrap_or(0);
                (self.leaders.get(&number).copied(), Some(load))
            }
            _ => (None, None),
        };
        let led = led.filter(|leader| voters.contains(leader) && alive(leader));
        let leader = led
            .or_else(|| voters.iter().copied().find(alive))
            .filter(|_| self.has_majority(&voters));
        let targets = self.targets(key).iter().copied();
        GroupSeen {
            leader,
            record: self.cluster.version_of(key),
            learners: targets
                .filter(|id| !voters.contains(id) && alive(id))
                .map(|id| (id, 7))
                .collect(),
            changing: false,
            silent: voters.iter().copied().filter(|id| !alive(id)).collect(),
            bytes: self.replica_bytes,
            pinned_bytes: 0,
            load,
            voters,
        }
    }

    pub(in crate::cluster) fn observe(&self) -> Observed {
        let nodes = self.lives.iter().map(|(id, life)| {
            let dead_for_ms = match life {
                Life::Alive => 0,
                Life::Dead { for_ms } => *for_ms,
            };
            let budget = memory::budget_of(&self.cluster, *id).filter(|_| !self.files.is_empty());
            let seen = NodeSeen {
                alive: *life == Life::Alive,
                dead_for_ms,
                clock_ok: !self.astray.contains(id),
                is_stopping: false,
                stopping_for_ms: 0,
                has_failed: false,
                storage: crate::cluster::Storage::Working,
                used_bytes: self.used(*id),
                limit_bytes: budget.unwrap_or(self.limit_bytes),
                file_budget_bytes: self.files.get(id).copied().unwrap_or(0),
                ceiling_bytes: None,
                records: self.cluster.version(),
                records_stalled: false,
            };
            (*id, seen)
        });
        let shards = (0..self.cluster.shard_count()).map(|number| (number, self.group(RecordKey::Shard(number))));
        let shards: BTreeMap<u16, GroupSeen> = shards.collect();
        let leaderless = shards.iter().filter(|(_, group)| group.leader.is_none());
        Observed {
            nodes: nodes.collect(),
            leaderless_ms: leaderless.map(|(number, _)| (*number, self.leaderless_ms)).collect(),
            suspended_ms: BTreeMap::new(),
            restarted_alone_with: None,
            shards,
            controller: self.group(RecordKey::Controller),
        }
    }

    /// Plans, checks and applies; the plan.
    pub(in crate::cluster) fn reconcile(&mut self) -> Plan {
        let plan = plan(&self.cluster, &self.observe());
        let keys: BTreeSet<&[u8]> = plan.steps.iter().map(|step| step.key.as_slice()).collect();
        assert_eq!(keys.len(), plan.steps.len(), "one step a record");
        let is_member = |id: &&u64| self.cluster.node(**id).unwrap().state != NodeState::Gone;
        let has_majority = self.has_majority(self.lives.keys().filter(is_member));
        assert!(has_majority || plan.steps.is_empty(), "{:?}", plan.steps);
        for step in &plan.steps {
            self.check(step);
            let version = self.cluster.version() + 1;
            self.cluster.apply(&step.key, &step.value, version).unwrap();
        }
        self.check_pace();
        plan
    }

    fn check(&self, step: &Step) {
        if step.key == memory::KEY {
            return;
        }
        let key = parse_key(&step.key).unwrap();
        assert_eq!(step.expected_version, self.cluster.version_of(key), "{}", step.text);
        match Record::decode(key, &step.value).unwrap() {
            Record::Shard(next) => {
                let now = self.cluster.shard(next.number).unwrap();
                assert_eq!(now.epoch, next.epoch);
                self.check_targets(key, &next.targets, next.cause, &step.text);
            }
            Record::Controller(next) => self.check_targets(key, &next.targets, next.cause, &step.text),
            Record::Node(next) => {
                let now = self.cluster.node(next.id).unwrap();
                assert_eq!((now.state, next.state), (NodeState::Leaving, NodeState::Gone));
                for (key, voters) in &self.voters {
                    assert!(!voters.contains(&next.id) && !self.targets(*key).contains(&next.id));
                }
            }
            Record::Config(_) => panic!("the planner changes no configuration"),
        }
    }

    fn check_targets(&self, key: RecordKey, next: &[u64], cause: Cause, text: &str) {
        let now = self.targets(key);
        if now == next {
            return;
        }
        let voters: Vec<u64> = self.voters[&key].iter().copied().collect();
        let differ = |a: &[u64], b: &[u64]| a.iter().filter(|id| !b.contains(id)).count();
        for from in [now, voters.as_slice()] {
            assert!(
                differ(from, next) <= 1 && differ(next, from) <= 1,
                "{text}: {from:?} to {next:?}"
            );
        }
        assert!(self.has_majority(&voters) && self.has_majority(next), "{text}");
        if voters != now {
            let lost = now.iter().find(|id| !next.contains(id)).unwrap();
            assert!(!voters.contains(lost), "{text}: only one that never came is given up");
        }
        for joining in next.iter().filter(|id| !now.contains(id) && !voters.contains(id)) {
            assert!(self.is_alive(*joining), "{text}");
            assert_eq!(self.cluster.node(*joining).unwrap().state, NodeState::Up, "{text}");
        }
        for parting in now.iter().filter(|id| !next.contains(id)) {
            if cause == Cause::Dead {
                let Life::Dead { for_ms } = self.lives[parting] else {
                    panic!("{text}: it lives");
                };
                assert!(for_ms >= self.config().replace_after_ms, "{text}");
            }
        }
        if cause == Cause::Balance {
            let layout = self.layout();
            assert!(layout.excess(next) <= layout.excess(now), "{text}");
        }
    }

    fn check_pace(&self) {
        let mut joining: BTreeMap<u64, u16> = BTreeMap::new();
        for number in 0..self.config().shards {
            let key = RecordKey::Shard(number);
            for id in self.targets(key).iter().filter(|id| !self.voters[&key].contains(id)) {
                *joining.entry(*id).or_default() += 1;
            }
        }
        assert!(joining.values().sum::<u16>() <= self.config().moves_total);
        // A lost node's place may go to one that has its number already.
        let most = joining
            .iter()
            .filter(|(id, _)| self.is_alive(**id))
            .map(|(_, count)| *count)
            .max();
        assert!(
            self.replica_bytes == 0 || most.unwrap_or(0) <= self.config().moves_per_node,
            "{joining:?}"
        );
    }

    /// One member of a group on its way to the targets, if the group has a leader.
    pub(in crate::cluster) fn converge(&mut self, key: RecordKey) {
        let targets = self.targets(key).to_vec();
        let voters = self.voters[&key].clone();
        if !self.has_majority(&voters) {
            return;
        }
        let joining = targets.iter().copied().find(|id| !voters.contains(id));
        let parting = voters.iter().copied().find(|id| !targets.contains(id));
        let mut next = voters;
        match (joining, parting) {
            (Some(joining), parting) if self.is_alive(joining) => {
                next.insert(joining);
                if let Some(parting) = parting.filter(|_| self.swaps) {
                    next.remove(&parting);
                }
            }
            (None, Some(parting)) => {
                next.remove(&parting);
            }
            _ => {}
        }
        // A change is committed by a majority of what comes out, too.
        if self.has_majority(&next) {
            self.voters.insert(key, next);
        }
    }

    /// Has every shard led by the node that should lead it, where that has a vote. How many were handed over.
    pub(in crate::cluster) fn hand_over(&mut self) -> usize {
        let seen = self.observe();
        let mut moved = 0;
        for (number, leader) in (0..).zip(leaders(&self.cluster, &seen.fit(&self.cluster))) {
            let group = &seen.shards[&number];
            let transfer_target = leader.filter(|leader| group.voters.contains(leader));
            if let (Some(transfer_target), Some(leader)) = (transfer_target, group.leader) {
                moved += usize::from(transfer_target != leader);
                self.leaders.insert(number, transfer_target);
            }
        }
        moved
    }

    pub(in crate::cluster) fn groups(&self) -> Vec<RecordKey> {
        self.voters.keys().copied().collect()
    }

    /// Until nothing happens any more; how many plans that took.
    pub(in crate::cluster) fn settle(&mut self) -> usize {
        for round in 0..2000 {
            let before = self.voters.clone();
            let plan = self.reconcile();
            for key in self.groups() {
                self.converge(key);
            }
            if self.hand_over() == 0 && plan.steps.is_empty() && before == self.voters {
                return round;
            }
        }
        panic!("it does not settle: {:#?}", self.reconcile());
    }

    pub(in crate::cluster) fn layout(&self) -> Layout {
        let members = self.cluster.nodes().filter(|node| node.state.keeps_replicas());
        let mut layout = Layout::new(members, usize::from(self.config().replication)).weighted_by_memory(&self.cluster);
        for shard in self.cluster.shards() {
            layout.set(shard.number, &shard.targets);
        }
        layout
    }

    /// With every node alive and up or gone, everything is as it should be.
    pub(in crate::cluster) fn check_settled(&self) {
        let plan = plan(&self.cluster, &self.observe());
        assert_eq!((&plan.steps, &plan.stuck), (&Vec::new(), &Vec::new()));
        assert_eq!(plan.progress.settled, usize::from(self.cluster.shard_count()));
        let staying: Vec<u64> = self
            .cluster
            .nodes()
            .filter(|node| node.state.keeps_replicas())
            .map(|node| node.id)
            .collect();
        let layout = self.layout();
        for shard in self.cluster.shards() {
            assert!(self.voters[&RecordKey::Shard(shard.number)].iter().eq(&shard.targets));
            assert_eq!(
                shard.targets.len(),
                usize::from(self.config().replication).min(staying.len())
            );
            assert!(shard.targets.iter().all(|target| staying.contains(target)));
            assert_eq!(layout.excess(&shard.targets), 0, "{shard:?}");
        }
        assert_eq!(layout.fairer(|_| true, |_| true), None, "{:?}", layout.shares());
        let zones: BTreeSet<&str> = self.cluster.nodes().map(|node| node.zone.as_str()).collect();
        if zones.len() == 1 {
            for (id, share) in layout.shares() {
                for (other, others) in layout.shares() {
                    assert!(
                        !share.should_give_to(others) || self.cannot_give(id, other),
                        "{:?}",
                        layout.shares()
                    );
                }
            }
        }
        let controller = &self.cluster.controller().unwrap().targets;
        assert_eq!(controller.len(), controller_size(staying.len()));
        assert!(controller.iter().all(|target| staying.contains(target)));
        let members = self.cluster.nodes().filter(|node| node.state.keeps_replicas());
        assert_eq!(Layout::new(members, controller.len()).excess(controller), 0);
        assert!(self.cluster.nodes().all(|node| node.state != NodeState::Leaving));
    }

    /// Whether every shard of a node is on the other one too.
    fn cannot_give(&self, id: u64, other: u64) -> bool {
        self.cluster
            .shards()
            .all(|shard| !shard.targets.contains(&id) || without(&shard.targets, id).contains(&other))
    }
}
