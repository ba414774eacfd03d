//! The state of every Raft group, as the nodes themselves report it.
//!
//! The map and the controller's progress describe what one node believes, and are outdated exactly when it matters: a follower keeps
//! naming a dead leader, and a lost replica keeps its vote. So `status`, `cluster status`, `cluster can-stop` and `--wait` ask each
//! node for its counters and count only replicas that answer. This needs no majority.
//!
//! Liveness is judged from the connections that all of them report, because a node that is cut off lists every other node as down.

mod partitions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::{Client, Error, NotSent};
use generation_proto::map::{Map, NodeState, Replica, Shard};

use self::partitions::Partitions;
use crate::catch_up::CatchUps;

/// How long a node that the map shows as down is given to answer.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a follower may take to apply what its leader had applied, and still count as caught up.
const CATCH_UP: Duration = Duration::from_secs(1);

/// How often followers are asked meanwhile.
const CATCH_UP_POLL: Duration = Duration::from_millis(50);

/// What to do about groups without a majority.
const RESTORE_MAJORITY: &str = "to restore the majority, start the missing nodes with their data directories; if \
    their data is permanently lost, see `generation cluster recover-shard --help` to restart shards from their surviving replicas, or \
    `generation cluster recover --help` if the controller has lost its majority too";

/// What to do about groups whose majority runs, but is not connected.
const RECONNECT: &str = "enough replicas run for a majority; repair the network between their nodes, or renew their certificates if those are revoked";

/// What to do first about nodes whose [`Liveness`] is unknown.
pub(crate) const ASK_THE_OTHERS: &str = "the nodes that answer are a minority, and may be cut off from a majority that still serves; \
    run `generation status` on the other nodes' machines before you recover anything";

/// What to say of a node that belongs to no cluster.
pub const NOT_INITIALISED: &str = "the cluster is not initialised, or this node has not joined it; start a new cluster with \
    `generation cluster init`, or add the node to an existing one with `generation cluster join`";

/// The same for a node whose files declare a cache.
pub const NOT_STARTED: &str = "this cache has not started: it bootstraps itself once every node of `cluster.bootstrap_nodes` runs, is \
    empty and has the same files; the log of the first of them says what it waits for";

/// A Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// The controller, which holds the membership and the placement.
    Controller,
    /// A shard, by number.
    Shard(usize),
}

/// Whether a node takes part in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// It is connected to the majority of the nodes. Without a majority, it runs.
    Up,
    /// It has stopped, or is cut off from the majority.
    Down,
    /// Nobody who answers reaches it, but there are enough such nodes to form a majority of their own.
    Unknown,
}

impl Liveness {
    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Unknown => "unknown",
        }
    }
}

/// What a node contributes to a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Member {
    /// Its replica votes and has caught up.
    Voter,
    /// Its replica votes, but has not applied what the leader has.
    Behind,
    /// Its replica does not vote yet.
    Learner,
    /// It has no replica.
    Absent,
    /// Its replica or its journal has failed.
    Failed,
    /// It does not answer this command, but other nodes are connected to it.
    Hidden,
    /// It runs, but is not connected to most of the group's running voters.
    CutOff,
    /// Nobody reaches it.
    Down,
}

impl Member {
    const fn can_vote(self) -> bool {
        matches!(self, Self::Voter | Self::Behind | Self::Hidden)
    }
}

/// One group's leader and members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// The group.
    pub group: Group,
    /// The leader's node, unless it is down or has no majority.
    pub leader: Option<u64>,
    /// How many replicas vote, lost ones included.
    pub voters: usize,
    /// The nodes that have a replica, or should have one.
    pub members: BTreeMap<u64, Member>,
}

impl Health {
    /// Voters that are running and connected.
    fn available(&self) -> usize {
        self.members.values().filter(|member| member.can_vote()).count()
    }

    /// Whether more than half of the voters are running and connected.
    pub fn has_majority(&self) -> bool {
        2 * self.available() > self.voters
    }

    /// Voters outside `stopped` that are known to be caught up.
    pub fn left_without(&self, stopped: &[u64]) -> usize {
        let left = self.members.iter().filter(|(node, _)| !stopped.contains(node));
        left.filter(|(_, member)| **member == Member::Voter).count()
    }
}

/// The counters of all nodes that answer.
#[derive(Debug, Default)]
pub struct Survey {
    counters: BTreeMap<u64, BTreeMap<String, u64>>,
    /// The nodes of the map that do not answer.
    silent: BTreeSet<u64>,
    /// By group: the index that its leader had applied when it was first asked.
    applied: BTreeMap<Group, u64>,
    /// Derived from `counters` and `silent` at its first use after they change.
    partitions: OnceLock<Partitions>,
    catch_ups: OnceLock<CatchUps>,
}

impl Survey {
    /// Asks every node of the map.
    ///
    /// # Errors
    /// Only if no node answers.
    pub async fn take(client: &Client, map: &Map) -> Result<Self, Error> {
        let asked = map.nodes.iter().map(async |node| {
            let stats = client.stats_of(node.id);
            let answer = if node.state == NodeState::Down {
                let late = |_| Error::from(NotSent::Timeout { after: DOWN_TIMEOUT });
                tokio::time::timeout(DOWN_TIMEOUT, stats).await.map_err(late)?
            } else {
                stats.await
            };
            Ok((node.id, answer?.stats.into_iter().collect()))
        });
        let mut survey = Self::default();
        let mut failure = None;
        for answer in join_all(asked).await {
            match answer {
                Ok(counters) => survey.counters.extend([counters]),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(failure) = failure {
            if survey.counters.is_empty() {
                return Err(failure);
            }
            // The others have had time to notice a node that died a moment ago.
            survey.refresh(client, survey.nodes().collect()).await;
        }
        survey.complete(map);
        Ok(survey)
    }

    /// A survey of answers that the caller has collected. Nobody counts as behind until [`Survey::expect_applied`].
    pub(crate) fn of_answers(map: &Map, counters: BTreeMap<u64, BTreeMap<String, u64>>) -> Self {
        let nodes = map.nodes.iter().map(|node| node.id);
        Self {
            silent: nodes.filter(|node| !counters.contains_key(node)).collect(),
            counters,
            ..Self::default()
        }
    }

    /// Counts followers as behind only if they lack what their leaders had applied at an `earlier` survey.
    pub(crate) fn expect_applied(&mut self, earlier: &Self, map: &Map) {
        self.applied = earlier.applied_by_leaders(map);
    }

    /// Notes who is silent, and how far each leader is.
    fn complete(&mut self, map: &Map) {
        let nodes = map.nodes.iter().map(|node| node.id);
        self.silent = nodes.filter(|node| !self.responds(*node)).collect();
        self.applied = self.applied_by_leaders(map);
    }

    fn applied_by_leaders(&self, map: &Map) -> BTreeMap<Group, u64> {
        let groups = (0..map.shards.len()).map(Group::Shard).chain([Group::Controller]);
        let applied = groups.filter_map(|group| Some((group, self.of_group(self.claimant(group)?, group, "index")?)));
        applied.collect()
    }

    /// Whether a replica lacks what its leader had. A learner without which its leader has no majority has yet to hear of its promotion.
    fn is_lagging(&self, node: u64, group: Group) -> bool {
        match self.member(node, group) {
            Member::Behind => true,
            Member::Learner => !self.health(group, [], 0).has_majority(),
            _ => false,
        }
    }

    /// Gives followers a moment to apply what their leaders had, so that those of a busy shard do not count as behind.
    pub async fn let_catch_up(&mut self, client: &Client) {
        let until = tokio::time::Instant::now() + CATCH_UP;
        loop {
            let is_behind = |node: &u64| {
                let mut groups = self.applied.keys();
                groups.any(|group| self.is_lagging(*node, *group))
            };
            let behind: Vec<u64> = self.nodes().filter(is_behind).collect();
            if behind.is_empty() || tokio::time::Instant::now() >= until {
                return;
            }
            tokio::time::sleep(CATCH_UP_POLL).await;
            self.refresh(client, behind).await;
        }
    }

    async fn refresh(&mut self, client: &Client, nodes: Vec<u64>) {
        let answers = join_all(nodes.iter().map(|node| client.stats_of(*node))).await;
        self.partitions.take();
        self.catch_ups.take();
        for (node, answer) in nodes.into_iter().zip(answers) {
            if let Ok(answer) = answer {
                self.counters.insert(node, answer.stats.into_iter().collect());
            } else {
                self.counters.remove(&node);
                self.silent.insert(node);
            }
        }
    }

    /// The nodes that answer.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.counters.keys().copied()
    }

    /// Whether a node has answered.
    pub fn responds(&self, node: u64) -> bool {
        self.counters.contains_key(&node)
    }

    /// Whether every node of the map has answered.
    pub(crate) fn is_complete(&self) -> bool {
        self.silent.is_empty()
    }

    /// The same survey of a map with one more node, which has not answered.
    #[cfg(test)]
    pub(crate) fn with_silent(mut self, node: u64) -> Self {
        self.silent.insert(node);
        self
    }

    /// A counter of a node.
    pub fn get(&self, node: u64, counter: &str) -> Option<u64> {
        self.counters.get(&node)?.get(counter).copied()
    }

    /// All counters of a node.
    pub fn counters(&self, node: u64) -> impl Iterator<Item = (&str, u64)> {
        let counters = self.counters.get(&node).into_iter().flatten();
        counters.map(|(name, value)| (name.as_str(), *value))
    }

    /// A survey in which one node answers.
    #[cfg(test)]
    pub(crate) fn of_counters<'a>(node: u64, counters: impl IntoIterator<Item = (&'a str, u64)>) -> Self {
        let counters = counters.into_iter().map(|(name, value)| (name.to_owned(), value));
        Self::of_nodes([(node, counters.collect())].into())
    }

    /// A survey in which all nodes answer.
    #[cfg(test)]
    pub(crate) fn of_nodes(counters: BTreeMap<u64, BTreeMap<String, u64>>) -> Self {
        Self {
            counters,
            ..Self::default()
        }
    }

    /// A counter of a node's replica.
    pub fn of_group(&self, node: u64, group: Group, counter: &str) -> Option<u64> {
        match group {
            Group::Controller => self.get(node, &format!("controller.{counter}")),
            Group::Shard(shard) => self.get(node, &format!("shard.{shard}.{counter}")),
        }
    }

    /// Whether node `from` is connected to node `to`.
    pub fn is_connected(&self, from: u64, to: u64) -> bool {
        self.get(from, &format!("core.0.peer.{to}.connections")) > Some(0)
    }

    /// Whether a node answers, or is connected to one that does.
    pub fn is_up(&self, node: u64) -> bool {
        self.responds(node) || self.nodes().any(|other| self.is_connected(other, node))
    }

    pub(crate) fn catch_ups(&self) -> &CatchUps {
        self.catch_ups
            .get_or_init(|| CatchUps::of(self.nodes().flat_map(|node| self.counters(node))))
    }

    fn partitions(&self) -> &Partitions {
        self.partitions
            .get_or_init(|| Partitions::of(&self.counters, &self.silent))
    }

    /// A node's liveness as the majority of the nodes sees it, whether or not the caller reaches the node.
    pub fn liveness(&self, node: u64) -> Liveness {
        let node_count = self.counters.len() + self.silent.len();
        let unseen = || {
            self.silent
                .iter()
                .filter(|node| !self.partitions().contains(**node))
                .count()
        };
        match self.partitions().majority(node_count) {
            Some(majority) if majority.contains(&node) => Liveness::Up,
            None if self.is_up(node) => Liveness::Up,
            None if 2 * unseen() > node_count => Liveness::Unknown,
            _ => Liveness::Down,
        }
    }

    /// The running nodes from which a running node is cut off, unless it is connected to more nodes than they are.
    pub fn cut_off_from(&self, node: u64) -> Option<&BTreeSet<u64>> {
        self.partitions().beyond(node)
    }

    /// The nodes that answer, with those of the majority first, because the others may have old records.
    pub fn sources(&self) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.nodes().collect();
        nodes.sort_by_key(|node| self.liveness(*node) != Liveness::Up);
        nodes
    }

    /// What a node contributes to a group, if it is connected to the other members.
    pub fn member(&self, node: u64, group: Group) -> Member {
        if !self.responds(node) {
            return if self.is_up(node) { Member::Hidden } else { Member::Down };
        }
        let counter = |name| self.of_group(node, group, name);
        match (counter("replica"), counter("index")) {
            // A standalone node has no group.
            (None, Some(_)) => Member::Voter,
            (None | Some(0), _) => Member::Absent,
            _ if counter("ended") > Some(0) => Member::Failed,
            _ if group != Group::Controller && self.get(node, "node.journal_failed") == Some(1) => Member::Failed,
            _ if counter("votes") != Some(1) => Member::Learner,
            _ if counter("diverged") == Some(1) => Member::Behind,
            (_, index) if index < self.applied.get(&group).copied() => Member::Behind,
            _ => Member::Voter,
        }
    }

    /// The node that claims to lead a group in the highest term. A deposed leader may not know it yet.
    fn claimant(&self, group: Group) -> Option<u64> {
        let claims = self
            .nodes()
            .filter(|node| self.of_group(*node, group, "leads") == Some(1));
        claims.max_by_key(|node| self.of_group(*node, group, "term"))
    }

    /// A group whose replicas should be on `planned`. `hinted` is its leader according to some node, or 0.
    pub fn health(&self, group: Group, planned: impl IntoIterator<Item = u64>, hinted: u64) -> Health {
        let holders = self
            .nodes()
            .filter(|node| self.of_group(*node, group, "replica") > Some(0) && !self.has_broken_disk(*node, group));
        let members = planned.into_iter().chain(holders);
        let mut members: BTreeMap<u64, Member> = members.map(|node| (node, self.member(node, group))).collect();
        let running = members.keys().copied().filter(|node| members[node].can_vote());
        let cut_off = self.partitions().separated(&running.collect());
        members.extend(cut_off.iter().map(|node| (*node, Member::CutOff)));
        let voters_on = |node: u64| self.of_group(node, group, "voters").filter(|voters| *voters > 0);
        let claimant = self.claimant(group).filter(|node| !cut_off.contains(node));
        let voters = claimant
            .and_then(voters_on)
            .or_else(|| members.keys().copied().filter_map(voters_on).max());
        // The hint counts only where the node itself cannot be asked.
        let is_plausible = |node: &u64| match members.get(node) {
            Some(Member::Hidden) => true,
            Some(Member::Voter) => self.of_group(*node, group, "leads").is_none(),
            _ => false,
        };
        let mut health = Health {
            group,
            leader: claimant.or(Some(hinted).filter(is_plausible)),
            voters: voters.map_or(members.len(), |voters| voters as usize),
            members,
        };
        health.leader = health.leader.filter(|_| health.has_majority());
        health
    }

    /// Whether a node cannot write a group's log. It then keeps its replica, and its old map, even after the group has rebuilt that elsewhere.
    fn has_broken_disk(&self, node: u64, group: Group) -> bool {
        self.member(node, group) == Member::Failed || self.get(node, "node.disk_hung") == Some(1)
    }

    /// Takes a shard's replicas from its leader if the map lists one on a broken disk, because the map may come from that node.
    pub(crate) fn update_replicas(&self, number: usize, shard: &mut Shard) {
        let group = Group::Shard(number);
        let is_doubtful = shard
            .replicas
            .iter()
            .any(|replica| self.has_broken_disk(replica.node, group));
        let is_current = |leader: &u64| self.of_group(*leader, group, "term") >= Some(shard.term);
        let Some(leader) = self.claimant(group).filter(|leader| is_doubtful && is_current(leader)) else {
            return;
        };
        let follows = |node: &u64| self.of_group(leader, group, &format!("follower.{node}.lag")).is_some();
        let followers = self.nodes().chain(self.silent.iter().copied()).filter(follows);
        let replica_on = |node| {
            let listed = shard.replicas.iter().find(|replica| replica.node == node);
            listed.copied().unwrap_or(Replica { id: 0, node, core: 0 })
        };
        shard.replicas = followers.chain([leader]).map(replica_on).collect();
    }

    /// Every shard, with the replicas that the map lists.
    pub fn shards(&self, map: &Map) -> Vec<Health> {
        let shards = map.shards.iter().enumerate();
        let health = shards.map(|(number, shard)| {
            let listed = shard.replicas.iter().map(|replica| replica.node);
            self.health(Group::Shard(number), listed, shard.leader)
        });
        health.collect()
    }

    /// What is missing and what to do about it, one line each.
    pub fn problems(&self, groups: &[Health]) -> Vec<String> {
        let mut problems = Vec::new();
        let (hidden, missing): (Vec<u64>, Vec<u64>) = self.silent.iter().partition(|node| self.is_up(**node));
        if !missing.is_empty() {
            let outlook = if self.is_cache() {
                "; after a planned stop this needs no action, because a cache forgets a node that stays down for five minutes"
            } else {
                ""
            };
            problems.push(format!("no response from {}{outlook}", nodes(missing.iter().copied())));
        }
        let is_unfit = |node: &u64| {
            self.nodes()
                .any(|other| self.get(other, &format!("node.unfit_peer.{node}")) == Some(1))
        };
        let (unfit, hidden): (Vec<u64>, Vec<u64>) = hidden.into_iter().partition(is_unfit);
        if !unfit.is_empty() {
            problems.push(format!(
                "no response from {}, which other nodes know to be unfit; if its log says that a core is stuck, restart it",
                nodes(unfit)
            ));
        }
        if !hidden.is_empty() {
            problems.push(format!(
                "no response from {}, to which other nodes are connected; for a full report, use a machine that reaches every \
                 node's address",
                nodes(hidden)
            ));
        }
        let lost = without_majority(groups);
        if !lost.is_empty() {
            problems.extend(lost);
            if missing.iter().any(|node| self.liveness(*node) == Liveness::Unknown) {
                problems.push(ASK_THE_OTHERS.to_owned());
            }
            problems.push(self.majority_remedy(groups).to_owned());
        }
        problems
    }

    /// What to say if the nodes that answered belong to no cluster.
    pub(crate) fn not_initialised(&self) -> &'static str {
        if self.nodes().any(|node| self.get(node, "node.declared").is_some()) {
            NOT_STARTED
        } else {
            NOT_INITIALISED
        }
    }

    /// Whether the nodes that answered are part of a cache.
    #[must_use]
    pub fn is_cache(&self) -> bool {
        self.nodes().any(|node| self.get(node, "node.cache") == Some(1))
    }

    /// What to do about the groups without a majority.
    pub(crate) fn majority_remedy<'a>(&self, groups: impl IntoIterator<Item = &'a Health>) -> &'static str {
        if self.is_cache() {
            "a cache recreates its lost shards by itself while its controller has a majority: if this lasts, start the nodes that are down"
        } else {
            majority_remedy(groups)
        }
    }

    /// What an acknowledged write has survived, as the nodes that answered say. One that is not replicated does not say it.
    pub(crate) fn durability(&self) -> &'static str {
        if self.is_cache() {
            return "cache";
        }
        let reported = self
            .nodes()
            .map(|node| self.get(node, "node.durability_sync") == Some(1));
        let (sync, memory): (Vec<bool>, Vec<bool>) = reported.partition(|sync| *sync);
        match (sync.is_empty(), memory.is_empty()) {
            (false, false) => "mixed",
            (false, true) => "sync",
            (true, _) => "memory",
        }
    }
}

/// What to do about the groups without a majority. Recovery loses data, so it is named only if too few replicas run.
fn majority_remedy<'a>(groups: impl IntoIterator<Item = &'a Health>) -> &'static str {
    let enough_run = |health: &Health| {
        let cut_off = health.members.values().filter(|member| **member == Member::CutOff);
        2 * (health.available() + cut_off.count()) > health.voters
    };
    if groups.into_iter().all(enough_run) {
        RECONNECT
    } else {
        RESTORE_MAJORITY
    }
}

/// The groups that have no majority, one line for each count of replicas.
pub(crate) fn without_majority(groups: &[Health]) -> Vec<String> {
    summarise(groups.iter().filter(|health| !health.has_majority()).map(|health| {
        let available = health.available();
        let voters = health.voters;
        let text = format!("no majority, with {available} of {voters} voting replicas available");
        (health.group, text)
    }))
}

/// What keeps groups from being fully replicated, one line each.
pub fn pending(groups: &[Health]) -> Vec<String> {
    summarise(groups.iter().flat_map(|health| {
        let members = health.members.iter().filter_map(|(node, member)| {
            let what = match member {
                Member::Voter => return None,
                Member::Behind => "is catching up",
                Member::Learner => "does not vote yet",
                Member::Absent => "has no replica yet",
                Member::Failed => "has a failed replica and needs a restart",
                Member::CutOff => "is cut off from the other replicas",
                Member::Hidden | Member::Down => "does not respond",
            };
            Some(format!("node {node} {what}"))
        });
        let electing = (health.leader.is_none() && health.has_majority()).then(|| "electing a leader".to_owned());
        electing.into_iter().chain(members).map(|text| (health.group, text))
    }))
}

/// One line for each distinct text, which names the groups that it applies to.
pub fn summarise(texts: impl Iterator<Item = (Group, String)>) -> Vec<String> {
    let mut by_text: BTreeMap<String, BTreeSet<Group>> = BTreeMap::new();
    for (group, text) in texts {
        by_text.entry(text).or_default().insert(group);
    }
    let lines = by_text.into_iter();
    lines
        .map(|(text, named)| format!("{}: {text}", groups(&named)))
        .collect()
}

/// `shard 2`, or `the controller and shards 0-3, 5`.
fn groups(groups: &BTreeSet<Group>) -> String {
    let numbers = groups.iter().filter_map(|group| match group {
        Group::Controller => None,
        Group::Shard(shard) => Some(*shard as u64),
    });
    let numbers: Vec<u64> = numbers.collect();
    let controller = groups.contains(&Group::Controller).then(|| "the controller".to_owned());
    let shards = (!numbers.is_empty()).then(|| shards(numbers));
    let names: Vec<String> = controller.into_iter().chain(shards).collect();
    names.join(" and ")
}

/// `node 2`, or `nodes 1-3, 5`, of ascending ids.
pub fn nodes(ids: impl IntoIterator<Item = u64>) -> String {
    list("node", ids)
}

/// `shard 2`, or `shards 0-3, 5`, of ascending numbers.
pub fn shards(numbers: impl IntoIterator<Item = u64>) -> String {
    list("shard", numbers)
}

fn list(noun: &str, numbers: impl IntoIterator<Item = u64>) -> String {
    let numbers: Vec<u64> = numbers.into_iter().collect();
    let runs = numbers.chunk_by(|a, b| a.checked_add(1) == Some(*b));
    let runs = runs.flat_map(|run| match run {
        [first, _, .., last] => vec![format!("{first}-{last}")],
        short => short.iter().map(u64::to_string).collect(),
    });
    let plural = if numbers.len() == 1 { "" } else { "s" };
    format!("{noun}{plural} {}", runs.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: Group = Group::Shard(0);

    /// Three nodes with a replica of one shard. Node 1 leads.
    fn healthy() -> Survey {
        let mut survey = Survey {
            applied: [(SHARD, 50)].into(),
            ..Survey::default()
        };
        for node in 1..=3 {
            let counters = [
                ("replica", node),
                ("term", 2),
                ("leads", u64::from(node == 1)),
                ("votes", 1),
                ("voters", 3),
                ("index", 50),
                ("ended", 0),
            ];
            let counters = counters.map(|(name, value)| (format!("shard.0.{name}"), value));
            survey.counters.insert(node, counters.into());
        }
        survey
    }

    fn set(survey: &mut Survey, node: u64, counter: &str, value: u64) {
        let counters = survey.counters.get_mut(&node).unwrap();
        counters.insert(counter.to_owned(), value);
        survey.partitions.take();
    }

    fn silence(survey: &mut Survey, node: u64) {
        survey.counters.remove(&node);
        survey.silent.insert(node);
        survey.partitions.take();
    }

    /// The three nodes with only these links between them, of which the `silent` ones do not answer.
    fn linked(links: &[[u64; 2]], silent: &[u64]) -> Survey {
        let mut survey = healthy();
        for link @ [a, b] in [[1, 2], [1, 3], [2, 3]] {
            for (node, peer) in [(a, b), (b, a)] {
                set(
                    &mut survey,
                    node,
                    &format!("core.0.peer.{peer}.connections"),
                    links.contains(&link).into(),
                );
            }
        }
        for node in silent {
            silence(&mut survey, *node);
        }
        survey
    }

    #[test]
    fn liveness_is_that_which_the_majority_sees() {
        let liveness = |links, silent| [1, 2, 3].map(|node| linked(links, silent).liveness(node).name());
        assert_eq!(liveness(&[[2, 3]], &[]), ["down", "up", "up"]);
        assert_eq!(liveness(&[[2, 3]], &[1, 3]), ["down", "up", "up"]);
        assert_eq!(liveness(&[[2, 3]], &[2, 3]), ["up", "unknown", "unknown"]);
        assert_eq!(liveness(&[[1, 2], [1, 3], [2, 3]], &[2, 3]), ["up"; 3]);
        assert_eq!(liveness(&[[1, 3], [2, 3]], &[]), ["up"; 3]);
        assert_eq!(liveness(&[], &[3]), ["up", "up", "down"]);
    }

    #[test]
    fn a_node_that_is_cut_off_neither_leads_nor_counts_for_a_majority() {
        let survey = linked(&[[2, 3]], &[]);
        let health = survey.health(SHARD, 1..=3, 1);
        assert_eq!(
            (health.leader, health.has_majority(), health.left_without(&[2])),
            (None, true, 1)
        );
        assert_eq!(survey.sources(), [2, 3, 1]);
        assert_eq!(
            [1, 2].map(|node| survey.cut_off_from(node).cloned()),
            [Some([2, 3].into()), None]
        );
    }

    #[test]
    fn recovery_is_not_advised_while_a_majority_runs() {
        let problems = |survey: Survey| survey.problems(&[survey.health(SHARD, 1..=3, 1)]);
        assert_eq!(problems(linked(&[], &[]))[1..], [RECONNECT]);
        let hidden = problems(linked(&[[1, 2], [1, 3]], &[2, 3]));
        assert!(
            matches!(&hidden[..], [line] if line.contains("other nodes are connected")),
            "{hidden:?}"
        );
    }

    #[test]
    fn only_replicas_that_vote_and_have_caught_up_can_be_relied_on() {
        let left = |survey: &Survey| survey.health(SHARD, 1..=3, 1).left_without(&[3]);
        assert_eq!(left(&healthy()), 2);
        for (counter, value, member) in [
            ("shard.0.index", 49, Member::Behind),
            ("shard.0.votes", 0, Member::Learner),
            ("shard.0.ended", 1, Member::Failed),
            ("node.journal_failed", 1, Member::Failed),
        ] {
            let mut survey = healthy();
            set(&mut survey, 2, counter, value);
            assert_eq!((survey.member(2, SHARD), left(&survey)), (member, 1), "{counter}");
        }
        let mut wiped = healthy();
        wiped.counters.insert(2, BTreeMap::new());
        assert_eq!(left(&wiped), 1);
        assert_eq!(
            pending(&[wiped.health(SHARD, 1..=3, 1)]),
            ["shard 0: node 2 has no replica yet"]
        );
    }

    #[test]
    fn a_failed_replica_is_listed_only_until_its_group_has_rebuilt_it() {
        let mut survey = healthy();
        survey.counters.insert(4, BTreeMap::new());
        set(&mut survey, 4, "shard.0.replica", 9);
        set(&mut survey, 4, "node.journal_failed", 1);
        let replicas = [1, 2, 4].map(|node| Replica {
            id: node,
            node,
            core: 0,
        });
        for (followers, expected) in [([2, 4], [1, 2, 4]), ([2, 3], [1, 2, 3])] {
            survey
                .counters
                .get_mut(&1)
                .unwrap()
                .retain(|name, _| !name.contains("follower"));
            for node in followers {
                set(&mut survey, 1, &format!("shard.0.follower.{node}.lag"), 0);
            }
            let mut shard = Shard {
                epoch: 1,
                term: 0,
                leader: 4,
                replicas: replicas.to_vec(),
            };
            survey.update_replicas(0, &mut shard);
            let listed: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
            assert_eq!(listed, expected.into());
            let members = survey.health(SHARD, listed, 0).members;
            assert_eq!(members.get(&4), expected.contains(&4).then_some(&Member::Failed));
        }
    }

    #[test]
    fn a_learner_is_asked_again_if_its_leader_counts_on_it() {
        let mut survey = healthy();
        set(&mut survey, 2, "shard.0.votes", 0);
        assert!(!survey.is_lagging(2, SHARD));
        survey.counters.remove(&3);
        set(&mut survey, 1, "shard.0.voters", 2);
        assert!(survey.is_lagging(2, SHARD));
    }

    #[test]
    fn a_leader_that_is_dead_or_has_no_majority_is_not_shown() {
        let leader = |survey: &Survey| survey.health(SHARD, 1..=3, 1).leader;
        let mut survey = healthy();
        assert_eq!((leader(&survey), survey.problems(&[])), (Some(1), Vec::new()));
        silence(&mut survey, 1);
        assert_eq!(leader(&survey), None);
        set(&mut survey, 2, "core.0.peer.1.connections", 1);
        assert_eq!(leader(&survey), Some(1), "only this command cannot reach it");

        let mut survey = healthy();
        silence(&mut survey, 2);
        silence(&mut survey, 3);
        assert_eq!(leader(&survey), None);
        let problems = survey.problems(&[survey.health(SHARD, 1..=3, 1)]);
        assert_eq!(
            problems[..2],
            [
                "no response from nodes 2, 3",
                "shard 0: no majority, with 1 of 3 voting replicas available"
            ]
        );
        assert_eq!(problems[2..], [ASK_THE_OTHERS, RESTORE_MAJORITY]);
    }

    #[test]
    fn groups_with_the_same_problem_share_a_line() {
        let groups = [0, 1, 2, 3, 7, 8]
            .map(Group::Shard)
            .into_iter()
            .chain([Group::Controller]);
        assert_eq!(
            summarise(groups.map(|group| (group, "lost".to_owned()))),
            ["the controller and shards 0-3, 7, 8: lost"]
        );
    }
}
