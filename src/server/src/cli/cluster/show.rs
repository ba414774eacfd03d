//! What a cluster is and what its controller is at, for people and machines.

use std::fmt::Write as _;

use generation_client::Client;
use generation_node::records::preflight::SETTINGS;
use generation_node::records::records::{Config, NodeState};
use generation_node::records::{Cluster, rate_of};
use generation_proto::cluster::{Progress, Verb};
use generation_proto::map::{Map, NodeState as Liveness};
use serde_json::{Value, json};

use super::{Connection, Exit, Failure, Globals, ask, block_on, held_and_led, serve};

/// A cluster as it is and as it is to be.
pub struct View {
    map: Map,
    records: Cluster,
    progress: Progress,
}

pub(super) fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Rejected, format!("cannot decode the cluster's response: {error}"))
}

impl View {
    /// As the cluster of `client` answers.
    pub async fn of(client: &Client) -> Result<Self, Failure> {
        let map = client.map().await?;
        let records = Cluster::decode(&ask(client, Verb::Records, &[]).await?).map_err(unreadable)?;
        let progress = ask(client, Verb::Progress, &[]).await?;
        let progress = Progress::decode(&progress).ok_or_else(|| unreadable("invalid controller progress"))?;
        Ok(Self { map, records, progress })
    }

    /// Whether every shard has a leader and the replicas it is to have.
    pub fn is_settled(&self) -> bool {
        let Some(config) = self.records.config() else {
            return false;
        };
        let nodes = self.records.nodes().filter(|node| node.state.keeps_replicas()).count();
        let replicas = nodes.min(usize::from(config.replication));
        let as_wanted = |(number, shard): (usize, &generation_proto::map::Shard)| {
            let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
            nodes.sort_unstable();
            let wanted = self.records.shard(number as u16);
            shard.leader != 0
                && wanted.is_some_and(|wanted| wanted.targets == nodes && wanted.targets.len() >= replicas)
        };
        self.map.shards.iter().enumerate().all(as_wanted) && self.progress.steps.is_empty()
    }

    /// Whether every shard is led from where it belongs, so that none is handed over soon.
    pub fn is_at_home(&self) -> bool {
        let alive = self.records.nodes().filter(|node| self.liveness(node.id) == "up");
        let homes = generation_node::records::leaders(&self.records, &alive.map(|node| node.id).collect());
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

    /// Whether a shard has a leader.
    pub fn is_led(&self, shard: u16) -> bool {
        let shard = self.map.shards.get(usize::from(shard));
        shard.is_some_and(|shard| shard.leader != 0)
    }

    /// Whether a node has left.
    pub fn is_gone(&self, node: u64) -> bool {
        self.records.node(node).is_none_or(|node| node.state == NodeState::Gone)
    }

    /// What the controller is at, and what it cannot do, a line each.
    pub(super) fn doings(&self) -> impl Iterator<Item = String> {
        let steps = self.progress.steps.iter().map(|step| format!("in progress: {step}"));
        let stuck = self.progress.stuck.iter().map(|stuck| format!("stuck: {stuck}"));
        steps.chain(stuck)
    }

    /// What is not done yet.
    pub fn outstanding(&self) -> String {
        let Progress { steps, stuck, .. } = &self.progress;
        let all: Vec<&str> = stuck.iter().chain(steps).take(3).map(String::as_str).collect();
        if all.is_empty() {
            "replicas are catching up".to_owned()
        } else {
            all.join("; ")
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
        let known = self.map.node(node).map(|node| node.state);
        known.map_or("unknown", |state| if state == Liveness::Down { "down" } else { "up" })
    }

    fn json(&self) -> Value {
        let config = self.records.config();
        let nodes = self.records.nodes().map(|node| {
            let (replicas, leads) = held_and_led(&self.map, node.id);
            json!({
                "id": node.id, "addr": node.addr.to_string(), "zone": node.zone, "cores": node.cores, "state": node.state.name(),
                "liveness": self.liveness(node.id), "replicas": replicas, "leads": leads, "operations_per_s": self.load_of(node.id),
            })
        });
        let shards = self.records.shards().map(|shard| {
            let seen = self.map.shards.get(usize::from(shard.number));
            let nodes: Vec<u64> = seen
                .map(|seen| seen.replicas.iter().map(|replica| replica.node).collect())
                .unwrap_or_default();
            json!({
                "id": shard.number, "targets": shard.targets, "nodes": nodes, "cause": shard.cause.name(),
                "leader": seen.map_or(0, |seen| seen.leader), "home": shard.home, "operations_per_s": rate_of(shard.load),
            })
        });
        json!({
            "cluster": config.map(|config| config.name.clone()),
            "config": config.map(settings).map(|all| all.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect::<serde_json::Map<_, _>>()),
            "controller": { "leader": self.progress.leader, "nodes": self.records.controller().map(|group| group.targets.clone()) },
            "nodes": nodes.collect::<Vec<_>>(),
            "shards": shards.collect::<Vec<_>>(),
            "steps": self.progress.steps,
            "stuck": self.progress.stuck,
        })
    }

    fn text(&self) -> String {
        let mut out = String::new();
        let name = self.records.config().map_or("", |config| config.name.as_str());
        let members = self
            .records
            .controller()
            .map(|group| group.targets.clone())
            .unwrap_or_default();
        let led = match self.progress.leader {
            0 => "no leader".to_owned(),
            node => format!("leader on node {node}"),
        };
        // Writing to a string does not fail.
        let _ = writeln!(out, "cluster {name}: controller on nodes {members:?}, {led}\n");
        let _ = writeln!(
            out,
            "{:>6}  {:<22} {:<10} {:>5}  {:<9} {:<8} {:>8} {:>5} {:>9}",
            "node", "address", "zone", "cores", "state", "liveness", "replicas", "leads", "op/s"
        );
        for node in self.records.nodes() {
            let (replicas, leads) = held_and_led(&self.map, node.id);
            let _ = writeln!(
                out,
                "{:>6}  {:<22} {:<10} {:>5}  {:<9} {:<8} {replicas:>8} {leads:>5} {:>9}",
                node.id,
                node.addr.to_string(),
                node.zone,
                node.cores,
                node.state.name(),
                self.liveness(node.id),
                self.load_of(node.id),
            );
        }
        let moving = self.records.shards().filter(|shard| {
            let seen = self.map.shards.get(usize::from(shard.number));
            let mut nodes: Vec<u64> = seen
                .map(|seen| seen.replicas.iter().map(|replica| replica.node).collect())
                .unwrap_or_default();
            nodes.sort_unstable();
            nodes != shard.targets
        });
        let moving = moving.count();
        let leaderless = self.map.shards.iter().filter(|shard| shard.leader == 0).count();
        let _ = writeln!(
            out,
            "\n{} shards: {moving} rebalancing, {leaderless} without a leader",
            self.map.shards.len()
        );
        for doing in self.doings() {
            let _ = writeln!(out, "  {doing}");
        }
        out
    }
}

/// The configuration's settings by name.
fn settings(config: &Config) -> Vec<(&'static str, String)> {
    SETTINGS
        .iter()
        .map(|setting| (setting.name(), setting.value(config)))
        .collect()
}

/// `generation cluster status`.
pub(super) fn status(connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    let view = block_on(async {
        let client = connection.connect().await?;
        let view = View::of(&client).await?;
        client.close().await;
        Ok(view)
    })?;
    serve::print(&if globals.json {
        format!("{}\n", view.json())
    } else {
        view.text()
    })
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
    let mut all = settings(config);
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
