//! What a run does: the cluster, the load, and the events, from a TOML file that `default.toml` documents.
//!
//! Whatever cannot work is refused before anything is started, with the key or the event that says it.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The documented defaults.
pub(crate) const DEFAULT: &str = include_str!("default.toml");

/// Most nodes: each is a process with a journal of its own.
const MAX_NODES: u64 = 64;

/// Most clients of a `reconnect`.
const MAX_CLIENTS: u32 = 10_000;

/// Why a script cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScriptError {
    /// It cannot be read.
    #[error("{path}: {error}")]
    Unreadable {
        /// The file.
        path: String,
        /// What the system said.
        error: std::io::Error,
    },
    /// It is not of the form.
    #[error("{path}: {message}; `generation-cluster-load --print-script` prints an example")]
    Form {
        /// The file.
        path: String,
        /// What is wrong, with its line.
        message: String,
    },
    /// A value cannot work.
    #[error("{key}: {message}")]
    Value {
        /// The key or the event.
        key: String,
        /// What is wrong and what would be right.
        message: String,
    },
}

/// A run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Script {
    /// How long the load goes on, and longer if events take longer.
    #[serde(with = "time")]
    pub(crate) duration: Duration,
    /// How long the cluster is left alone before that.
    #[serde(with = "time")]
    pub(crate) idle: Duration,
    /// The nodes.
    pub(crate) cluster: Cluster,
    /// The load.
    pub(crate) load: Load,
    /// The probes.
    pub(crate) probe: Probe,
    /// What happens.
    #[serde(rename = "event")]
    pub(crate) events: Vec<Event>,
}

/// The nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Cluster {
    /// How many at the beginning.
    pub(crate) nodes: u64,
    /// Shards.
    pub(crate) shards: u16,
    /// Replicas of a shard, where there are nodes enough: 1, 3 or 5.
    pub(crate) replicas: u64,
    /// Zones that the nodes are dealt out to in turn; 0 = nothing is said of zones.
    pub(crate) zones: u64,
    /// How long a node is dead before its replicas are made elsewhere.
    #[serde(with = "time")]
    pub(crate) replace_after: Duration,
    /// Processor time that each node may use, of a hundred of one core; 0 = as much as there is.
    pub(crate) cpu_percent: u32,
    /// Bytes of entries of a node, as its configuration has it.
    pub(crate) memory: String,
    /// As a node's configuration has it.
    pub(crate) durability: String,
    /// As a node's configuration has it.
    pub(crate) policy: String,
}

/// The load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Load {
    /// Operations a second.
    pub(crate) rate: f64,
    /// Connections to each core.
    pub(crate) connections: usize,
    /// Reads among a hundred operations.
    pub(crate) reads: u32,
    /// Keys.
    pub(crate) keys: u64,
    /// Bytes of a value.
    pub(crate) value: u32,
    /// Whether every key is written before the load begins.
    pub(crate) fill: bool,
}

/// The probes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Probe {
    /// Time between two writes to a shard.
    #[serde(with = "time")]
    pub(crate) interval: Duration,
    /// How long one may take.
    #[serde(with = "time")]
    pub(crate) timeout: Duration,
}

/// Something that happens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Event {
    /// When, from the beginning of the load.
    #[serde(with = "time")]
    pub(crate) at: Duration,
    /// What.
    pub(crate) action: Action,
}

/// What happens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    /// These nodes are killed at once.
    Kill(Vec<u64>),
    /// So much of a hundred of the running nodes is killed at once.
    KillPercent(u32),
    /// Every node of a zone is killed at once.
    KillZone(u64),
    /// Every node that does not run is started.
    StartStopped,
    /// So many new nodes join at once.
    Add(u64),
    /// These nodes hand their leaderships over and get no others.
    Drain(Vec<u64>),
    /// These nodes lead again.
    Resume(Vec<u64>),
    /// These nodes' replicas move to the others, one node after the other, and the nodes leave.
    Decommission(Vec<u64>),
    /// Shards are split until there are so many.
    Split(u16),
    /// The script goes on when every shard has a leader and all its replicas.
    WaitWhole,
    /// Every node in turn is stopped and started, with so long a pause in between.
    RollingRestart(#[serde(with = "time")] Duration),
    /// These nodes do not run for so long.
    Freeze(Vec<u64>, #[serde(with = "time")] Duration),
    /// The nodes of a zone do not run for so long.
    FreezeZone(u64, #[serde(with = "time")] Duration),
    /// So many clients connect at once.
    Reconnect(u32),
    /// One shard is read as fast as can be, so long through its leader, then from all its replicas.
    ReadHot(#[serde(with = "time")] Duration),
}

impl std::fmt::Display for Action {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Kill(nodes) => write!(f, "kill {nodes:?}"),
            Self::KillPercent(percent) => write!(f, "kill {percent} %"),
            Self::KillZone(zone) => write!(f, "kill zone {zone}"),
            Self::StartStopped => write!(f, "start stopped nodes"),
            Self::Add(1) => write!(f, "add a node"),
            Self::Add(nodes) => write!(f, "add {nodes} nodes"),
            Self::Drain(nodes) => write!(f, "drain {nodes:?}"),
            Self::Resume(nodes) => write!(f, "resume {nodes:?}"),
            Self::Decommission(nodes) => write!(f, "decommission {nodes:?}"),
            Self::Split(shards) => write!(f, "split to {shards} shards"),
            Self::WaitWhole => write!(f, "wait until healthy"),
            Self::RollingRestart(_) => write!(f, "rolling restart"),
            Self::Freeze(nodes, time) => write!(f, "freeze {nodes:?} for {time:?}"),
            Self::FreezeZone(zone, time) => write!(f, "freeze zone {zone} for {time:?}"),
            Self::ReadHot(_) => write!(f, "read one shard"),
            Self::Reconnect(clients) => write!(f, "{clients} clients connect"),
        }
    }
}

/// An event as the file has it: one table with one of several keys.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    #[serde(with = "time")]
    at: Duration,
    kill: Option<Vec<u64>>,
    kill_percent: Option<u32>,
    kill_zone: Option<u64>,
    start: Option<String>,
    add: Option<u64>,
    drain: Option<Vec<u64>>,
    resume: Option<Vec<u64>>,
    decommission: Option<Vec<u64>>,
    split: Option<u16>,
    wait: Option<String>,
    #[serde(default, with = "optional_time")]
    rolling_restart: Option<Duration>,
    freeze: Option<Vec<u64>>,
    freeze_zone: Option<u64>,
    #[serde(default, with = "optional_time", rename = "for")]
    lasting: Option<Duration>,
    reconnect: Option<u32>,
    #[serde(default, with = "optional_time")]
    read_hot: Option<Duration>,
}

impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let wrong = |message: String| serde::de::Error::custom(message);
        let table = Table::deserialize(deserializer)?;
        let freezes = table.freeze.is_some() || table.freeze_zone.is_some();
        if freezes != table.lasting.is_some() {
            let message = if freezes {
                "`freeze` needs `for`, such as for = \"2s\""
            } else {
                "`for` is only valid with `freeze` or `freeze_zone`"
            };
            return Err(wrong(message.into()));
        }
        let lasting = table.lasting.unwrap_or_default();
        let word = |key: &str, given: Option<String>, only: &str, action: Action| match given {
            None => Ok(None),
            Some(given) if given == only => Ok(Some(action)),
            Some(other) => Err(wrong(format!("expected {key} = \"{only}\", not \"{other}\""))),
        };
        let actions = [
            table.kill.map(Action::Kill),
            table.kill_percent.map(Action::KillPercent),
            table.kill_zone.map(Action::KillZone),
            word("start", table.start, "stopped", Action::StartStopped)?,
            table.add.map(Action::Add),
            table.drain.map(Action::Drain),
            table.resume.map(Action::Resume),
            table.decommission.map(Action::Decommission),
            table.split.map(Action::Split),
            word("wait", table.wait, "whole", Action::WaitWhole)?,
            table.rolling_restart.map(Action::RollingRestart),
            table.freeze.map(|nodes| Action::Freeze(nodes, lasting)),
            table.freeze_zone.map(|zone| Action::FreezeZone(zone, lasting)),
            table.reconnect.map(Action::Reconnect),
            table.read_hot.map(Action::ReadHot),
        ];
        let mut actions = actions.into_iter().flatten();
        match (actions.next(), actions.next()) {
            (Some(action), None) => Ok(Self { at: table.at, action }),
            _ => Err(wrong(
                "an event needs `at` and exactly one of `kill`, `kill_percent`, `kill_zone`, `start`, `add`, `drain`, `resume`, `decommission`, `wait`, \
                 `split`, `rolling_restart`, `freeze`, `freeze_zone`, `reconnect`, `read_hot`"
                    .into(),
            )),
        }
    }
}

impl Default for Script {
    fn default() -> Self {
        Self {
            duration: Duration::from_secs(30),
            idle: Duration::from_secs(2),
            cluster: Cluster::default(),
            load: Load::default(),
            probe: Probe::default(),
            events: Vec::new(),
        }
    }
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            nodes: 5,
            shards: 16,
            replicas: 3,
            zones: 0,
            replace_after: Duration::from_mins(2),
            cpu_percent: 0,
            memory: "64MiB".into(),
            durability: "sync".into(),
            policy: "no-evict".into(),
        }
    }
}

impl Default for Load {
    fn default() -> Self {
        Self {
            rate: 500.0,
            connections: 4,
            reads: 50,
            keys: 10_000,
            value: 100,
            fill: false,
        }
    }
}

impl Default for Probe {
    fn default() -> Self {
        Self {
            interval: Duration::from_millis(20),
            timeout: Duration::from_secs(1),
        }
    }
}

impl Cluster {
    /// The zone of a node, from 1; 0 = nothing is said of zones.
    pub(crate) fn zone_of(&self, node: u64) -> u64 {
        match self.zones {
            0 => 0,
            zones => (node - 1) % zones + 1,
        }
    }
}

impl Script {
    /// How many nodes there are at most: those of the beginning and all that join.
    pub(crate) fn all_nodes(&self) -> u64 {
        let added = self.events.iter().map(|event| match event.action {
            Action::Add(nodes) => nodes,
            _ => 0,
        });
        added.fold(self.cluster.nodes, u64::saturating_add)
    }

    /// Reads and checks a file.
    pub(crate) fn load(path: &Path) -> Result<Self, ScriptError> {
        let shown = path.display().to_string();
        let text = std::fs::read_to_string(path).map_err(|error| ScriptError::Unreadable {
            path: shown.clone(),
            error,
        })?;
        Self::parse(&shown, &text)
    }

    /// Parses and checks the text of a file, which is only named in errors. Events come out in the order of their times.
    pub(crate) fn parse(path: &str, text: &str) -> Result<Self, ScriptError> {
        let mut script: Self = toml::from_str(text).map_err(|error| ScriptError::Form {
            path: path.to_owned(),
            message: {
                let line = error
                    .span()
                    .map_or(1, |span| 1 + text[..span.start].matches('\n').count());
                let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
                format!("line {line}: {message}")
            },
        })?;
        script.validate()?;
        script.events.sort_by_key(|event| event.at);
        Ok(script)
    }

    fn validate_cluster(&self) -> Result<(), ScriptError> {
        let Cluster {
            nodes,
            replicas,
            zones,
            policy,
            durability,
            ..
        } = &self.cluster;
        if !(1..=MAX_NODES).contains(nodes) {
            return wrong("cluster.nodes", format!("must be 1 to {MAX_NODES}, not {nodes}"));
        }
        let all = self.all_nodes();
        if all > MAX_NODES {
            return wrong(
                "cluster.nodes",
                format!("including added nodes, {all} exceeds the limit of {MAX_NODES}"),
            );
        }
        if ![1, 3, 5].contains(replicas) {
            return wrong("cluster.replicas", format!("must be 1, 3 or 5, not {replicas}"));
        }
        if self.cluster.cpu_percent > 100 {
            return wrong(
                "cluster.cpu_percent",
                "must be at most 100, because each node has one core".into(),
            );
        }
        if zones > nodes {
            return wrong("cluster.zones", format!("must be at most the number of nodes, {nodes}"));
        }
        // These become text of a configuration file; what else they are the nodes themselves refuse.
        for (key, text) in [
            ("cluster.memory", &self.cluster.memory),
            ("cluster.policy", policy),
            ("cluster.durability", durability),
        ] {
            if text.is_empty()
                || !text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'.')
            {
                return wrong(key, format!("`{text}` is not a valid node configuration value"));
            }
        }
        Ok(())
    }

    fn validate(&self) -> Result<(), ScriptError> {
        self.validate_cluster()?;
        if !(1.0..=1e6).contains(&self.load.rate) && self.load.rate != 0.0 {
            return wrong("load.rate", "must be 0, or 1 to 1000000".into());
        }
        if self.load.reads > 100 {
            return wrong("load.reads", "is a percentage and must be at most 100".into());
        }
        if self.load.keys == 0 || self.load.connections == 0 {
            return wrong("load", "keys and connections must be at least 1".into());
        }
        if !(Duration::from_millis(5)..=Duration::from_secs(1)).contains(&self.probe.interval) {
            return wrong("probe.interval", "must be \"5ms\" to \"1s\"".into());
        }
        if !(self.probe.interval..=Duration::from_secs(10)).contains(&self.probe.timeout) {
            return wrong(
                "probe.timeout",
                "must be at least the interval and at most \"10s\"".into(),
            );
        }
        for (key, time) in [("duration", self.duration), ("idle", self.idle)] {
            if !(Duration::from_secs(1)..=Duration::from_hours(24)).contains(&time) {
                return wrong(key, "must be \"1s\" to \"24h\"".into());
            }
        }
        let (all, zones) = (self.all_nodes(), self.cluster.zones);
        for (number, Event { at, action }) in (1..).zip(&self.events) {
            let event = |message: String| wrong(&format!("event {number} ({action})"), message);
            if *at >= self.duration {
                return event(format!("{at:?} is not before the end of the load, {:?}", self.duration));
            }
            let named: &[u64] = match action {
                Action::Kill(nodes)
                | Action::Freeze(nodes, _)
                | Action::Drain(nodes)
                | Action::Resume(nodes)
                | Action::Decommission(nodes) => {
                    if nodes.is_empty() {
                        return event("the list of nodes is empty".into());
                    }
                    nodes
                }
                Action::KillPercent(percent) if !(1..=100).contains(percent) => {
                    return event("the percentage must be 1 to 100".into());
                }
                Action::KillZone(zone) | Action::FreezeZone(zone, _) if !(1..=zones).contains(zone) => {
                    return event(format!("there is no zone {zone}; cluster.zones is {zones}"));
                }
                Action::Split(shards) if *shards <= self.cluster.shards => {
                    return event(format!("must be more than cluster.shards, {}", self.cluster.shards));
                }
                Action::Add(0) => return event("must add at least one node".into()),
                Action::Reconnect(clients) if !(1..=MAX_CLIENTS).contains(clients) => {
                    return event(format!("the number of clients must be 1 to {MAX_CLIENTS}"));
                }
                _ => &[],
            };
            if let Some(node) = named.iter().find(|node| !(1..=all).contains(*node)) {
                return event(format!("there is no node {node}; nodes are 1 to {all}"));
            }
        }
        Ok(())
    }
}

fn wrong(key: &str, message: String) -> Result<(), ScriptError> {
    Err(ScriptError::Value {
        key: key.to_owned(),
        message,
    })
}

/// Durations as texts.
mod time {
    use std::time::Duration;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(*time))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        humantime::parse_duration(&text).map_err(|error| {
            serde::de::Error::custom(format!(
                "`{text}` is not a duration such as \"2s\" or \"500ms\": {error}"
            ))
        })
    }
}

/// Durations that need not be there.
mod optional_time {
    use std::time::Duration;

    use serde::Deserializer;

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
        super::time::deserialize(deserializer).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Script, ScriptError> {
        Script::parse("script.toml", text)
    }

    #[test]
    fn the_script_of_the_failover_benchmark_is_right() {
        parse(include_str!("../failover.toml")).unwrap();
    }

    #[test]
    fn the_printed_script_is_the_default_and_its_examples_are_right() {
        assert_eq!(parse(DEFAULT).unwrap(), Script::default());
        assert_eq!(parse("").unwrap(), Script::default());
        let (settings, examples) = DEFAULT.split_once("in any order:\n").unwrap();
        let examples: Vec<&str> = examples.lines().map(|line| line.trim_start_matches("# ")).collect();
        let zoned = settings.replace("zones = 0", "zones = 3");
        let script = parse(&format!("{zoned}\n{}", examples.join("\n").replace('#', "\n#"))).unwrap();
        let actions: Vec<String> = script.events.iter().map(|event| event.action.to_string()).collect();
        assert_eq!(
            actions,
            [
                "kill [2, 3]",
                "kill 25 %",
                "kill zone 2",
                "start stopped nodes",
                "wait until healthy",
                "add 3 nodes",
                "drain [1]",
                "resume [1]",
                "decommission [1]",
                "split to 24 shards",
                "rolling restart",
                "freeze [4] for 2s",
                "freeze zone 2 for 2s",
                "1000 clients connect",
                "read one shard"
            ]
        );
    }

    #[test]
    fn events_come_in_the_order_of_their_times() {
        let script =
            parse("[[event]]\nat = \"9s\"\nkill = [1]\n[[event]]\nat = \"3s\"\nstart = \"stopped\"\n").unwrap();
        let times: Vec<u64> = script.events.iter().map(|event| event.at.as_secs()).collect();
        assert_eq!(times, [3, 9]);
    }

    #[test]
    fn what_cannot_work_is_named() {
        let event = |text: &str| format!("[[event]]\nat = \"5s\"\n{text}\n");
        for (text, wanted) in [
            ("durations = \"5s\"".to_owned(), "line 1: unknown field `durations`"),
            ("\nduration = \"soon\"".to_owned(), "line 2: `soon` is not a duration"),
            ("duration = \"1ms\"".to_owned(), "duration: must be"),
            ("idle = \"0s\"".to_owned(), "idle: must be"),
            ("[cluster]\nnodes = 0".to_owned(), "cluster.nodes: must be 1 to 64"),
            ("[cluster]\npolicy = \"a\\\"b\"".to_owned(), "cluster.policy"),
            (
                "[cluster]\nreplicas = 2".to_owned(),
                "cluster.replicas: must be 1, 3 or 5",
            ),
            ("[cluster]\nzones = 6".to_owned(), "cluster.zones"),
            ("[cluster]\ncpu_percent = 101".to_owned(), "cluster.cpu_percent"),
            (event("add = 60"), "65 exceeds the limit of 64"),
            (event("add = 0"), "must add at least one node"),
            (event("kill_zone = 1"), "there is no zone 1"),
            (event("wait = \"long\""), "wait = \"whole\""),
            ("[load]\nreads = 101".to_owned(), "load.reads"),
            ("[load]\nrate = -1.0".to_owned(), "load.rate"),
            ("[probe]\ninterval = \"1ms\"".to_owned(), "probe.interval"),
            ("[probe]\ntimeout = \"1ms\"".to_owned(), "probe.timeout"),
            (event(""), "one of `kill`"),
            (event("kill = [1]\nreconnect = 5"), "one of `kill`"),
            (event("kill = []"), "event 1 (kill []): the list of nodes is empty"),
            (event("kill = [6]"), "there is no node 6; nodes are 1 to 5"),
            (event("kill_percent = 0"), "1 to 100"),
            (event("freeze = [1]"), "`freeze` needs `for`"),
            (
                event("kill = [1]\nfor = \"1s\""),
                "`for` is only valid with `freeze` or `freeze_zone`",
            ),
            (event("start = \"all\""), "start = \"stopped\""),
            (event("reconnect = 0"), "number of clients must be"),
            ("[[event]]\nat = \"30s\"\nkill = [1]".to_owned(), "not before the end"),
        ] {
            let message = parse(&text).unwrap_err().to_string();
            assert!(message.contains(wanted), "{text}: {message}");
        }
    }
}
