//! What a cluster is and what its controller is at, for people and machines.

use std::fmt::Write as _;

use bytes::Bytes;
use bytesize::ByteSize;
use generation_client::Client;
use generation_health::capacity;
use generation_health::formats::Formats;
use generation_health::survey::{self as health, Group, Health, Member, Survey};
use generation_health::zones::Zones;
use generation_health::{Schedules, redundancy, warnings};
use generation_placement::cluster::growth::AUTO_SETTING;
use generation_placement::cluster::growth::advice::Capacity;
use generation_placement::cluster::preflight::SETTINGS;
use generation_placement::cluster::preflight::Setting;
use generation_placement::cluster::records::{Config, NodeState};
use generation_placement::cluster::splits::Splits;
use generation_placement::cluster::{Cluster, memory, rate_of};
use generation_proto::cluster::{Progress, Verb};
use generation_proto::map::{Map, NodeState as Liveness};
use serde_json::{Value, json};

use super::{Connection, Exit, Failure, Globals, ask, block_on, held_and_led, serve};

/// A cluster as it is and as it is to be.
pub struct View {
    map: Map,
    records: Cluster,
    /// Empty, with leader 0, if the controller does not answer.
    progress: Progress,
    survey: Survey,
    /// The shards by number, then the controller.
    groups: Vec<Health>,
}

pub(super) fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Rejected, format!("cannot decode the cluster's response: {error}"))
}

/// Asks a node of an earlier map. One that has been removed since is unavailable, although the client rejects its id.
async fn ask_node(client: &Client, node: u64, verb: Verb) -> Result<Bytes, Failure> {
    client.ask_cluster(Some(node), verb, &[]).await.map_err(|error| {
        if client.known_map().node(node).is_none() {
            Failure::new(Exit::Unavailable, format!("node {node} has left the cluster"))
        } else {
            error.into()
        }
    })
}

/// The records of the first of `nodes` that is in a cluster, and that node.
pub(super) async fn records_of(client: &Client, nodes: impl Iterator<Item = u64>) -> Result<(u64, Cluster), Failure> {
    let mut last = Err(Failure::new(Exit::Unavailable, "no node responds"));
    for node in nodes {
        last = match ask_node(client, node, Verb::Records).await {
            Ok(records) => Ok((node, Cluster::decode(&records).map_err(unreadable)?)),
            Err(failure) => Err(failure),
        };
        if matches!(&last, Ok((_, records)) if records.config().is_some()) {
            break;
        }
    }
    last
}

/// The controller's group. `leader` is the node that has answered for it, or 0.
fn controller(survey: &Survey, records: &Cluster, leader: u64) -> Health {
    let planned = records.controller().into_iter().flat_map(|group| &group.targets);
    survey.health(Group::Controller, planned.copied(), leader)
}

impl View {
    /// As the cluster of `client` answers. It needs one live node, not a majority.
    pub async fn of(client: &Client) -> Result<Self, Failure> {
        let mut map = client.map().await?;
        // In this order, a move that is planned or finished meanwhile shows as unfinished: replicas, then progress, then records.
        let mut survey = Survey::take(client, &map).await?;
        survey.let_catch_up(client).await;
        // A node that is leaving loses its peers without notice, and would answer from old records.
        let mut sources: Vec<u64> = survey.nodes().collect();
        let is_leaving = |node| map.node(node).is_none_or(|node| node.state != Liveness::Up);
        sources.sort_by_key(|node| (survey.liveness(*node) != health::Liveness::Up, is_leaving(*node)));
        let (source, mut records) = records_of(client, sources.into_iter()).await?;
        let mut progress = Progress::default();
        // A node that is in no cluster is asked too: its refusal says what to do.
        if records.config().is_none() || controller(&survey, &records, 0).has_majority() {
            match ask_node(client, source, Verb::Progress).await {
                Ok(body) => {
                    progress = Progress::decode(&body).ok_or_else(|| unreadable("invalid controller progress"))?;
                    let newest = [progress.leader, source].into_iter();
                    (_, records) = records_of(client, newest.filter(|node| survey.responds(*node))).await?;
                }
                Err(failure) if failure.exit == Exit::Rejected => return Err(failure),
                Err(_) => {}
            }
        }
        let mut groups = Vec::new();
        for (number, shard) in map.shards.iter_mut().enumerate() {
            let planned = records
                .shard(number as u16)
                .into_iter()
                .flat_map(|shard| &shard.targets);
            let health = survey.health(Group::Shard(number), planned.copied(), shard.leader);
            shard.leader = health.leader.unwrap_or(0);
            groups.push(health);
        }
        groups.push(controller(&survey, &records, progress.leader));
        Ok(Self {
            map,
            records,
            progress,
            survey,
            groups,
        })
    }

    /// Whether nothing is left to move, every group has a leader, and every planned replica votes and has caught up.
    pub fn is_settled(&self) -> bool {
        self.is_placed() && self.pending().is_empty()
    }

    /// The same, except that the replicas of other nodes may be down or behind.
    pub(super) fn is_settled_on(&self, node: u64) -> bool {
        let mut replicas = self.groups.iter().filter_map(|health| health.members.get(&node));
        self.is_placed() && replicas.all(|member| *member == Member::Voter)
    }

    /// The same for every node that responds.
    pub(super) fn is_settled_where_up(&self) -> bool {
        let mut up = self.survey.nodes().filter(|node| self.responds(*node));
        up.all(|node| self.is_settled_on(node))
    }

    /// Whether the controller's plans take a node into account. It gives no replica to one that it has not heard from.
    pub(super) fn is_planned_for(&self, node: u64) -> bool {
        let leader = self.progress.leader;
        let records = &self.records;
        let is_reachable = node == leader || !self.survey.responds(leader) || self.survey.is_connected(leader, node);
        is_reachable && (records.config().is_none() || memory::budget_of(records, node).is_some())
    }

    /// Whether every shard has a leader and lists the planned replicas, and the controller plans no more.
    fn is_placed(&self) -> bool {
        self.placed_shards() == self.map.shards.len().max(self.records.shard_count().into())
            && self.progress.leader != 0
            && self.progress.steps.is_empty()
    }

    /// How far the shards are, in one line.
    pub(super) fn placed(&self) -> String {
        let placed = self.placed_shards();
        let all = self.map.shards.len();
        if placed == all {
            return "in progress: the shards have their replicas, and the cluster is settling".to_owned();
        }
        format!("in progress: {placed} of {all} shards have their replicas")
    }

    /// How many shards have a leader and list the planned replicas.
    fn placed_shards(&self) -> usize {
        let Some(config) = self.records.config() else {
            return 0;
        };
        let nodes = self.records.nodes().filter(|node| node.state.keeps_replicas()).count();
        let replicas = nodes.min(usize::from(config.replication));
        let as_wanted = |&(number, shard): &(usize, &generation_proto::map::Shard)| {
            let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
            nodes.sort_unstable();
            let wanted = self.records.shard(number as u16);
            shard.leader != 0
                && wanted.is_some_and(|wanted| wanted.targets == nodes && wanted.targets.len() >= replicas)
        };
        self.map.shards.iter().enumerate().filter(as_wanted).count()
    }

    /// What the nodes report as unfinished, one line each.
    fn pending(&self) -> Vec<String> {
        let mut pending = health::pending(&self.groups);
        let leader = self.progress.leader;
        if self.survey.responds(leader) {
            // The controller plans nothing for a node that it has not heard from.
            let disconnected = |node: &u64| *node != leader && !self.survey.is_connected(leader, *node);
            let disconnected = self
                .survey
                .nodes()
                .filter(disconnected)
                .filter(|node| !self.is_gone(*node));
            pending.extend(disconnected.map(|node| {
                format!("the controller is not connected to node {node} yet; if it lost its disk, join it again")
            }));
        }
        pending
    }

    /// What is missing and what to do about it, one line each.
    fn problems(&self) -> Vec<String> {
        self.survey.problems(&self.groups)
    }

    fn formats(&self) -> Option<Formats> {
        Formats::of(&self.survey, self.map.nodes.iter().map(|node| node.id))
    }

    fn warnings(&self, node: u64) -> Vec<String> {
        warnings::of_node(&self.survey, node, self.map.shards.len())
    }

    /// Round trips that are too long for the heartbeat interval, one line per node.
    fn distances(&self) -> Vec<String> {
        let of_node = |node| Some(format!("node {node}: {}", warnings::of_distance(&self.survey, node)?));
        self.survey.nodes().filter_map(of_node).collect()
    }

    pub(super) fn responds(&self, node: u64) -> bool {
        self.survey.responds(node)
    }

    pub(super) fn node_count(&self) -> usize {
        self.map.nodes.len()
    }

    /// Whether every shard is led from where it belongs, so that none is handed over soon.
    pub fn is_at_home(&self) -> bool {
        let alive = self.records.nodes().filter(|node| self.liveness(node.id) == "up");
        let homes = generation_placement::cluster::leaders(&self.records, &alive.map(|node| node.id).collect());
        let leaders = self.map.shards.iter().map(|shard| Some(shard.leader));
        homes.into_iter().eq(leaders)
    }

    /// How many shards a node leads.
    pub fn led_by(&self, node: u64) -> usize {
        held_and_led(&self.map, node).1
    }

    /// How many replicas a node has.
    pub fn held_by(&self, node: u64) -> usize {
        held_and_led(&self.map, node).0
    }

    /// The shards without a leader.
    pub(super) fn leaderless(&self) -> impl Iterator<Item = u16> {
        let shards = (0..).zip(&self.map.shards);
        shards.filter_map(|(number, shard)| (shard.leader == 0).then_some(number))
    }

    /// Whether a shard has a leader, and any recovery of it is complete.
    pub(super) fn is_available(&self, shard: u16) -> bool {
        let recovery = self.records.shard(shard).and_then(|shard| shard.recovery);
        let is_led = |shard: &generation_proto::map::Shard| shard.leader != 0;
        self.progress.leader != 0
            && recovery.is_none_or(|recovery| recovery.founder == 0)
            && self.map.shards.get(usize::from(shard)).is_some_and(is_led)
    }

    /// What the cluster can hold, once all nodes' budgets are recorded.
    pub(super) fn capacity(&self) -> Option<Capacity> {
        Capacity::of(&self.records).map(|recorded| capacity::as_surveyed(recorded, &self.survey))
    }

    /// The records.
    pub(super) const fn records(&self) -> &Cluster {
        &self.records
    }

    /// The nodes' counters.
    pub(super) const fn survey(&self) -> &Survey {
        &self.survey
    }

    /// The controller's line on the split that is under way.
    pub(super) fn splitting(&self) -> Option<String> {
        self.progress
            .steps
            .iter()
            .find(|step| step.contains("splitting"))
            .cloned()
    }

    /// Why the last attempt at a split failed, if it did.
    pub(super) fn split_failure(&self) -> Option<String> {
        Some(Splits::of(&self.records).last_failure).filter(|reason| !reason.is_empty())
    }

    /// Whether a node has left.
    pub fn is_gone(&self, node: u64) -> bool {
        self.records.node(node).is_none_or(|node| node.state == NodeState::Gone)
    }

    /// What the controller is at, and what it cannot do, a line each.
    fn doings(&self) -> impl Iterator<Item = String> {
        let steps = self.progress.steps.iter().map(|step| format!("in progress: {step}"));
        // Without a controller nothing is in progress, and the problems say why.
        let pending = self.pending().into_iter().filter(|_| self.progress.leader != 0);
        let pending = pending.map(|line| format!("in progress: {line}"));
        steps.chain(pending).chain(self.alarms())
    }

    /// What holds the cluster up, a line each.
    pub(super) fn alarms(&self) -> impl Iterator<Item = String> {
        let stuck = self.progress.stuck.iter().map(|stuck| format!("stuck: {stuck}"));
        let problems = self.problems().into_iter().map(|line| format!("PROBLEM: {line}"));
        stuck.chain(problems)
    }

    /// What is not done yet.
    pub fn outstanding(&self) -> String {
        let Progress { steps, stuck, .. } = &self.progress;
        let all = [
            self.distances(),
            self.problems(),
            stuck.clone(),
            steps.clone(),
            self.pending(),
        ]
        .concat();
        if all.is_empty() {
            "replicas are catching up".to_owned()
        } else {
            all[..all.len().min(3)].join("; ")
        }
    }

    /// Operations a second of the shards that a node leads, as the records have them: roughly.
    fn load_of(&self, node: u64) -> u64 {
        let shards = self.records.shards().filter(|shard| {
            let seen = self.map.shards.get(usize::from(shard.number));
            seen.is_some_and(|seen| seen.leader == node)
        });
        shards.map(|shard| rate_of(shard.load)).sum()
    }

    fn liveness(&self, node: u64) -> &'static str {
        self.map
            .node(node)
            .map_or("unknown", |_| self.survey.liveness(node).name())
    }

    fn json(&self) -> Value {
        let config = self.records.config();
        let ranges = Splits::of(&self.records).ranges(&self.records);
        let nodes = self.records.nodes().map(|node| {
            let (replicas, leads) = held_and_led(&self.map, node.id);
            json!({
                "id": node.id, "addr": node.addr.to_string(), "zone": node.zone, "cores": node.cores, "state": node.state.name(),
                "liveness": self.liveness(node.id), "replicas": replicas, "leads": leads, "operations_per_s": self.load_of(node.id),
                "warnings": self.warnings(node.id), "name": self.records.name_of(node.id),
                "memory_budget_bytes": memory::budget_of(&self.records, node.id), "forgotten": node.is_forgotten(),
            })
        });
        let shards = self.records.shards().map(|shard| {
            let seen = self.map.shards.get(usize::from(shard.number));
            let nodes: Vec<u64> = seen
                .map_or_default(|seen| seen.replicas.iter().map(|replica| replica.node).collect());
            json!({
                "id": shard.number,
                "slots": ranges.get(usize::from(shard.number)).map(|slots| [slots.first, slots.end - 1]),
                "targets": shard.targets, "nodes": nodes, "cause": shard.cause.name(),
                "majority": self.groups.get(usize::from(shard.number)).is_some_and(Health::has_majority),
                "leader": seen.map_or(0, |seen| seen.leader), "home": shard.home, "operations_per_s": rate_of(shard.load),
            })
        });
        json!({
            "cluster": config.map(|config| config.name.clone()),
            "config": config.map(|config| settings(&self.records, config)).map(|all| all.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect::<serde_json::Map<_, _>>()),
            "controller": { "leader": self.progress.leader, "nodes": self.records.controller().map(|group| group.targets.clone()) },
            "nodes": nodes.collect::<Vec<_>>(),
            "shards": shards.collect::<Vec<_>>(),
            "format": self.formats(),
            "zones": Zones::of(&self.records).json(),
            "capacity": self.capacity().as_ref().map(capacity::json),
            "last_split_failure": self.split_failure(),
            "steps": self.progress.steps,
            "stuck": self.progress.stuck,
            "pending": self.pending(),
            "problems": self.problems(),
        })
    }

    fn text(&self) -> String {
        let mut out = String::new();
        let name = self.records.config().map_or("", |config| config.name.as_str());
        let members = self.records.controller().map_or_default(|group| group.targets.clone());
        let led = match self.progress.leader {
            0 => "no leader".to_owned(),
            node => format!("leader on node {node}"),
        };
        // Writing to a string does not fail.
        let _ = writeln!(out, "cluster {name}: controller on nodes {members:?}, {led}\n");
        let _ = writeln!(
            out,
            "{:>6}  {:<22} {:<10} {:>5}  {:<9} {:<8} {:>8} {:>5} {:>9} {:>10}",
            "node", "address", "zone", "cores", "state", "liveness", "replicas", "leads", "op/s", "memory"
        );
        for node in self.records.nodes().filter(|node| !node.is_forgotten()) {
            let (replicas, leads) = held_and_led(&self.map, node.id);
            let _ = writeln!(
                out,
                "{:>6}  {:<22} {:<10} {:>5}  {:<9} {:<8} {replicas:>8} {leads:>5} {:>9} {:>10}",
                node.id,
                node.addr.to_string(),
                node.zone,
                node.cores,
                node.state.name(),
                self.liveness(node.id),
                self.load_of(node.id),
                memory::budget_of(&self.records, node.id).map_or_else(
                    || "-".to_owned(),
                    |bytes| ByteSize::b(bytes).display().iec().to_string()
                ),
            );
        }
        for node in self.survey.nodes() {
            for warning in self.warnings(node) {
                let _ = writeln!(out, "WARNING: node {node}: {warning}");
            }
        }
        let moving = self.records.shards().filter(|shard| {
            let seen = self.map.shards.get(usize::from(shard.number));
            let mut nodes: Vec<u64> =
                seen.map_or_default(|seen| seen.replicas.iter().map(|replica| replica.node).collect());
            nodes.sort_unstable();
            nodes != shard.targets
        });
        let moving = moving.count();
        let leaderless = self.leaderless().count();
        let _ = writeln!(
            out,
            "\n{} shards: {moving} rebalancing, {leaderless} without a leader",
            self.map.shards.len()
        );
        out.extend(self.formats().as_ref().map(Formats::text));
        out.extend(self.capacity().as_ref().map(capacity::text));
        out.push_str(&Zones::of(&self.records).text());
        out.extend(redundancy::warning(&self.groups).map(|warning| format!("note: {warning}\n")));
        out.extend(
            self.split_failure()
                .map(|reason| format!("the last split was not made: {reason}\n")),
        );
        for doing in self.doings() {
            let _ = writeln!(out, "  {doing}");
        }
        out
    }
}

/// Warns of the risks of a cluster that nodes have just joined. They have joined even if it cannot be examined.
pub(super) async fn warn_after_join(client: &Client) {
    let Ok(view) = View::of(client).await else { return };
    // The replicas of a third node may not be planned yet.
    let redundancy = redundancy::warning(&view.groups)
        .filter(|_| view.records.nodes().filter(|node| node.state.keeps_replicas()).count() == 2)
        .map(str::to_owned);
    for line in view.distances().into_iter().chain(redundancy) {
        eprintln!("warning: {line}");
    }
}

/// The configuration's settings by name.
fn settings(records: &Cluster, config: &Config) -> Vec<(&'static str, String)> {
    let auto = Splits::of(records)
        .auto_after_ms
        .map_or_else(|| "off".to_owned(), |ms| format!("{ms}ms"));
    let value = |setting: &Setting| match setting {
        Setting::Shards => records.shard_count().to_string(),
        _ => setting.value(config),
    };
    SETTINGS
        .iter()
        .map(|setting| (setting.name(), value(setting)))
        .chain([(AUTO_SETTING, auto)])
        .collect()
}

/// `generation cluster status`.
pub(super) fn status(connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    let (view, backups) = block_on(async {
        let client = connection.connect().await?;
        let view = View::of(&client).await?;
        let backups = Schedules::of(&client, view.survey.nodes()).await;
        client.close().await;
        Ok((view, backups))
    })?;
    serve::print(&if globals.json {
        let mut json = view.json();
        json["backup"] = backups.json();
        format!("{json}\n")
    } else {
        view.text() + &backups.text()
    })?;
    if view.progress.leader == 0 {
        let message = "the controller has no leader: a majority of its member nodes must be up";
        return Err(Failure::new(Exit::Unavailable, message).with_code("no_quorum"));
    }
    Ok(Exit::Ok)
}

/// `generation cluster config get`.
pub(super) fn setting(connection: &Connection, name: Option<&str>, globals: &Globals) -> Result<Exit, Failure> {
    let records = block_on(async {
        let client = connection.connect().await?;
        let records = ask(&client, Verb::Records, &[]).await?;
        client.close().await;
        Cluster::decode(&records).map_err(unreadable)
    })?;
    let Some(config) = records.config() else {
        return Err(Failure::new(
            Exit::NotFound,
            "the node is not in a cluster yet; bootstrap one with `generation cluster init`",
        ));
    };
    let mut all = settings(&records, config);
    if let Some(name) = name {
        let known: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
        let known = known.join(", ");
        all.retain(|(known, _)| *known == name);
        if all.is_empty() {
            return Err(Failure::new(
                Exit::NotFound,
                format!("unknown setting `{name}`; valid settings are {known}"),
            ));
        }
    }
    let text: Vec<String> = all.iter().map(|(name, value)| format!("{name} {value}\n")).collect();
    let json: serde_json::Map<String, Value> = all
        .iter()
        .map(|(name, value)| ((*name).to_owned(), json!(value)))
        .collect();
    serve::print(&if globals.json {
        format!("{}\n", Value::Object(json))
    } else {
        text.concat()
    })
}
