//! What a run does: the cluster, the load, and the events, from a TOML file that `default.toml` documents.
//!
//! Whatever cannot work is refused before anything is started, with the key or the event that says it.

mod cluster;

use std::path::Path;
use std::time::Duration;

use generation_bench::workload::{KeyDistribution, SizeDistribution, WorkloadSpec};
use serde::{Deserialize, Serialize};

use self::cluster::Cluster;
use crate::requirement::Requirement;

/// The documented defaults.
pub(crate) const DEFAULT: &str = include_str!("default.toml");

/// Most nodes on one host: each is a process with a journal of its own.
const MAX_NODES_PER_HOST: u64 = 64;
/// Most nodes on all hosts.
const MAX_NODES: u64 = 1_024;
/// Most cores of a node.
const MAX_CORES: u16 = 256;
/// Most shards of a cluster.
const MAX_SHARDS: u64 = 4_096;
/// Highest rate, in operations a second.
const MAX_RATE: u32 = 100_000_000;
/// Most threads of a generator.
const MAX_THREADS: usize = 256;
/// Most connections of a generator to each core.
const MAX_CONNECTIONS: usize = 100_000;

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
    /// The thresholds that the run must meet; see [`Self::requirements`].
    #[serde(skip_serializing_if = "Option::is_none")]
    require: Option<Vec<Requirement>>,
    /// The nodes.
    pub(crate) cluster: Cluster,
    /// The load.
    pub(crate) load: Load,
    /// The probes.
    pub(crate) probe: Probe,
    /// An application that uses the cluster as its cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cache_aside: Option<CacheAside>,
    /// What happens.
    #[serde(rename = "event")]
    pub(crate) events: Vec<Event>,
    /// The steps of a scaling test, which has no events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scale: Option<Scale>,
}

/// A scaling test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Scale {
    /// Counts of nodes, ascending.
    nodes: Vec<u64>,
    /// Counts of a node's cores, ascending.
    cores: Vec<u16>,
    /// Bound on the 99th percentile of latency.
    #[serde(with = "time")]
    pub(crate) p99: Duration,
    /// Gap between a passing and a failing rate at which the search ends.
    pub(crate) precision_percent: u32,
    /// Highest rate that is tried.
    pub(crate) max_rate: u32,
    /// Shards for each core of the cluster.
    pub(crate) shards_per_core: u16,
}

impl Default for Scale {
    fn default() -> Self {
        Self {
            nodes: vec![3, 4, 6],
            cores: vec![1, 2],
            p99: Duration::from_millis(10),
            precision_percent: 5,
            max_rate: MAX_RATE,
            shards_per_core: 1,
        }
    }
}

impl Scale {
    /// The nodes and cores of each step.
    pub(crate) fn steps(&self) -> impl Iterator<Item = (u64, u16)> {
        self.cores
            .iter()
            .flat_map(|&cores| self.nodes.iter().map(move |&nodes| (nodes, cores)))
    }

    fn validate(&self, script: &Script, max_nodes: u64) -> Result<(), ScriptError> {
        if !script.events.is_empty() {
            return wrong(
                "scale",
                "a scaling test has no events; put them in another script".into(),
            );
        }
        let cores = self.cores.iter().copied().map(u64::from).collect();
        // A step with fewer replicas than the others would do less work for a write.
        for (key, counts, least, most) in [
            ("scale.nodes", &self.nodes, script.cluster.replicas, max_nodes),
            ("scale.cores", &cores, 1, MAX_CORES.into()),
        ] {
            if counts.is_empty()
                || !counts.is_sorted_by(|a, b| a < b)
                || counts.iter().any(|count| !(least..=most).contains(count))
            {
                return wrong(
                    key,
                    format!("must be an ascending list of counts from {least} to {most}"),
                );
            }
        }
        let shards = |(nodes, cores)| nodes * u64::from(cores) * u64::from(self.shards_per_core);
        if self
            .steps()
            .map(shards)
            .any(|shards: u64| !(1..=MAX_SHARDS).contains(&shards))
        {
            return wrong(
                "scale.shards_per_core",
                format!("must give each step 1 to {MAX_SHARDS} shards"),
            );
        }
        if self.p99.is_zero() || self.p99 > Duration::from_secs(5) {
            return wrong("scale.p99", "must be above zero and at most \"5s\"".into());
        }
        within("scale.precision_percent", self.precision_percent.into(), 100)?;
        within("scale.max_rate", self.max_rate.into(), MAX_RATE.into())
    }
}

/// The load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Load {
    /// Operations a second.
    pub(crate) rate: f64,
    /// Threads of each generator.
    pub(crate) threads: usize,
    /// Connections of each thread to each core.
    pub(crate) connections: usize,
    /// Reads among a hundred operations.
    pub(crate) reads: u32,
    /// Keys.
    pub(crate) keys: u64,
    /// How often each key is asked for.
    #[serde(with = "distribution")]
    pub(crate) distribution: KeyDistribution,
    /// Bytes of a value.
    pub(crate) value: u32,
    /// Whether every key is written before the load begins.
    pub(crate) fill: bool,
}

impl Load {
    /// Its operations, on keys without a prefix or an expiry.
    pub(crate) fn workload(&self) -> WorkloadSpec {
        let mix = format!("get={},put={}", self.reads, 100 - self.reads);
        WorkloadSpec {
            mix: mix.parse().expect("invariant: the weights add up to 100"),
            keys: self.keys,
            distribution: self.distribution.clone(),
            value_size: SizeDistribution::Fixed { bytes: self.value },
            ..WorkloadSpec::default()
        }
    }
}

/// Cache-aside traffic.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CacheAside {
    /// Operations a second.
    pub(crate) rate: u32,
    /// Changes of the source among a hundred operations. The others are reads.
    changes: u32,
    /// Keys.
    keys: u64,
    /// How often each key is asked for.
    #[serde(with = "distribution")]
    distribution: KeyDistribution,
    /// Bytes of a value.
    pub(crate) value: u16,
}

impl Default for CacheAside {
    fn default() -> Self {
        Self {
            rate: 2_000,
            changes: 2,
            keys: 5_000,
            distribution: KeyDistribution::Uniform,
            value: 100,
        }
    }
}

impl CacheAside {
    /// Its operations. A write stands for a change.
    pub(crate) fn workload(&self) -> WorkloadSpec {
        let load = Load {
            reads: 100 - self.changes,
            keys: self.keys,
            distribution: self.distribution.clone(),
            ..Load::default()
        };
        load.workload()
    }

    fn validate(&self, script: &Script) -> Result<(), ScriptError> {
        if script.scale.is_some() {
            return wrong(
                "cache_aside",
                "a scaling test has only the load; remove this table".into(),
            );
        }
        if self.changes > 100 {
            return wrong("cache_aside.changes", "is a percentage and must be at most 100".into());
        }
        within("cache_aside.rate", self.rate.into(), 100_000)?;
        within("cache_aside.keys", self.keys, 10_000_000)
    }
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
    /// So many new nodes join a cluster that is full, which must then hold more.
    Grow(u64),
    /// New nodes of a cache are started, or its oldest ones stopped, so that so many run.
    Autoscale(u64),
    /// Every node of a cache is replaced by a new one, so many at a time.
    Replace(u64),
    /// So many new nodes of a cache are started, and stopped while their first shards are on the way.
    TakeBack(u64),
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
    /// So many more operations a second are offered for so long.
    Overload(u32, #[serde(with = "time")] Duration),
    /// All packets between two nodes are dropped for so long.
    CutLink([u64; 2], #[serde(with = "time")] Duration),
    /// A percentage of the packets between two nodes is dropped for so long.
    LossyLink([u64; 2], u32, #[serde(with = "time")] Duration),
}

impl Action {
    /// The nodes between which it drops packets.
    pub(crate) const fn link(&self) -> Option<[u64; 2]> {
        match self {
            Self::CutLink(nodes, _) | Self::LossyLink(nodes, ..) => Some(*nodes),
            _ => None,
        }
    }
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
            Self::Grow(nodes) => write!(f, "grow a full cluster by {nodes}"),
            Self::Autoscale(nodes) => write!(f, "scale to {nodes} nodes"),
            Self::Replace(nodes) => write!(f, "replace all nodes, {nodes} at a time"),
            Self::TakeBack(nodes) => write!(f, "start {nodes} nodes, and take them back"),
            Self::Drain(nodes) => write!(f, "drain {nodes:?}"),
            Self::Resume(nodes) => write!(f, "resume {nodes:?}"),
            Self::Decommission(nodes) => write!(f, "decommission {nodes:?}"),
            Self::Split(shards) => write!(f, "split to {shards} shards"),
            Self::WaitWhole => write!(f, "wait until healthy"),
            Self::RollingRestart(_) => write!(f, "rolling restart"),
            Self::Freeze(nodes, time) => write!(f, "freeze {nodes:?} for {time:?}"),
            Self::FreezeZone(zone, time) => write!(f, "freeze zone {zone} for {time:?}"),
            Self::Overload(rate, time) => write!(f, "overload by {rate}/s for {time:?}"),
            Self::CutLink(nodes, time) => write!(f, "cut link {nodes:?} for {time:?}"),
            Self::LossyLink(nodes, percent, time) => write!(f, "{percent} % loss on link {nodes:?} for {time:?}"),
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
    grow: Option<u64>,
    autoscale: Option<u64>,
    replace: Option<u64>,
    take_back: Option<u64>,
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
    overload: Option<u32>,
    cut_link: Option<Vec<u64>>,
    lossy_link: Option<Vec<u64>>,
    loss_percent: Option<u32>,
}

impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let wrong = |message: String| serde::de::Error::custom(message);
        let table = Table::deserialize(deserializer)?;
        let timed = [
            ("`freeze`", table.freeze.is_some()),
            ("`freeze_zone`", table.freeze_zone.is_some()),
            ("`overload`", table.overload.is_some()),
            ("`cut_link`", table.cut_link.is_some()),
            ("`lossy_link`", table.lossy_link.is_some()),
        ];
        match (timed.iter().find(|(_, is_given)| *is_given), table.lasting) {
            (Some((key, _)), None) => return Err(wrong(format!("{key} needs `for`, such as for = \"2s\""))),
            (None, Some(_)) => {
                let keys = timed.map(|(key, _)| key).join(", ");
                return Err(wrong(format!("`for` is only valid with {keys}")));
            }
            _ => {}
        }
        if table.lossy_link.is_some() != table.loss_percent.is_some() {
            return Err(wrong("`lossy_link` and `loss_percent` need each other".into()));
        }
        let link = |nodes: Option<Vec<u64>>| match nodes.as_deref() {
            None => Ok(None),
            Some(&[one, other]) if one != other => Ok(Some([one, other])),
            Some(_) => Err(wrong("a link is a list of two different nodes, such as [1, 2]".into())),
        };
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
            table.grow.map(Action::Grow),
            table.autoscale.map(Action::Autoscale),
            table.replace.map(Action::Replace),
            table.take_back.map(Action::TakeBack),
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
            table.overload.map(|rate| Action::Overload(rate, lasting)),
            link(table.cut_link)?.map(|nodes| Action::CutLink(nodes, lasting)),
            link(table.lossy_link)?
                .zip(table.loss_percent)
                .map(|(nodes, percent)| Action::LossyLink(nodes, percent, lasting)),
        ];
        let mut actions = actions.into_iter().flatten();
        match (actions.next(), actions.next()) {
            (Some(action), None) => Ok(Self { at: table.at, action }),
            _ => Err(wrong(
                "an event needs `at` and exactly one of `kill`, `kill_percent`, `kill_zone`, `start`, `add`, `drain`, `resume`, `decommission`, `wait`, \
                 `grow`, `autoscale`, `replace`, `take_back`, `split`, `rolling_restart`, `freeze`, `freeze_zone`, `reconnect`, `read_hot`, `overload`, `cut_link`, `lossy_link`"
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
            require: None,
            cluster: Cluster::default(),
            load: Load::default(),
            probe: Probe::default(),
            cache_aside: None,
            events: Vec::new(),
            scale: None,
        }
    }
}

impl Default for Load {
    fn default() -> Self {
        Self {
            rate: 500.0,
            threads: 1,
            connections: 4,
            reads: 50,
            keys: 10_000,
            distribution: KeyDistribution::Uniform,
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

impl Script {
    /// The thresholds that it states, or else the defaults for a script of its kind.
    pub(crate) fn requirements(&self) -> Vec<Requirement> {
        let defaults = || Requirement::defaults(self.load.rate > 0.0, !self.events.is_empty());
        self.require.clone().unwrap_or_else(defaults)
    }

    /// How many nodes there are at most: those of the beginning and all that join.
    pub(crate) fn all_nodes(&self) -> u64 {
        let mut events: Vec<&Event> = self.events.iter().collect();
        events.sort_by_key(|event| event.at);
        let mut all = self.cluster.nodes;
        let mut members = self.cluster.nodes;
        for event in events {
            let (added, removed) = match &event.action {
                Action::Add(nodes) | Action::Grow(nodes) => (*nodes, 0),
                Action::Autoscale(nodes) => (nodes.saturating_sub(members), members.saturating_sub(*nodes)),
                Action::Replace(_) => (members, members),
                Action::TakeBack(nodes) => (*nodes, *nodes),
                Action::Decommission(nodes) => (0, nodes.len() as u64),
                _ => (0, 0),
            };
            all = all.saturating_add(added);
            members = members.saturating_add(added).saturating_sub(removed);
        }
        all
    }

    /// Reads and checks a file for so many hosts of nodes.
    pub(crate) fn load(path: &Path, hosts: usize) -> Result<Self, ScriptError> {
        let shown = path.display().to_string();
        let text = std::fs::read_to_string(path).map_err(|error| ScriptError::Unreadable {
            path: shown.clone(),
            error,
        })?;
        Self::parse(&shown, &text, hosts)
    }

    /// Parses and checks the text of a file, which is only named in errors. Events come out in the order of their times.
    pub(crate) fn parse(path: &str, text: &str, hosts: usize) -> Result<Self, ScriptError> {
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
        script.validate((MAX_NODES_PER_HOST * hosts.max(1) as u64).min(MAX_NODES))?;
        script.validate_requirements()?;
        script.events.sort_by_key(|event| event.at);
        Ok(script)
    }

    fn validate_requirements(&self) -> Result<(), ScriptError> {
        if self.require.is_some() && self.scale.is_some() {
            return wrong(
                "require",
                "a scaling test is judged by scale.p99; remove the thresholds".into(),
            );
        }
        let workload = self.load.workload();
        for requirement in self.require.iter().flatten() {
            let Requirement::Load(threshold) = requirement else {
                continue;
            };
            if self.load.rate == 0.0 {
                return wrong(
                    "require",
                    format!("{threshold}: there is no load, because load.rate is 0"),
                );
            }
            threshold
                .validate(&workload)
                .or_else(|message| wrong("require", message))?;
        }
        Ok(())
    }

    fn validate(&self, max_nodes: u64) -> Result<(), ScriptError> {
        self.cluster.validate(self.all_nodes(), max_nodes)?;
        if let Some(scale) = &self.scale {
            scale.validate(self, max_nodes)?;
        }
        if let Some(cache_aside) = &self.cache_aside {
            cache_aside.validate(self)?;
        }
        if !(1.0..=f64::from(MAX_RATE)).contains(&self.load.rate) && self.load.rate != 0.0 {
            return wrong("load.rate", format!("must be 0, or 1 to {MAX_RATE}"));
        }
        if self.load.reads > 100 {
            return wrong("load.reads", "is a percentage and must be at most 100".into());
        }
        if self.load.keys == 0 || self.load.connections == 0 {
            return wrong("load", "keys and connections must be at least 1".into());
        }
        within("load.threads", self.load.threads as u64, MAX_THREADS as u64)?;
        within(
            "load.connections",
            self.load.connections as u64,
            (MAX_CONNECTIONS / self.load.threads) as u64,
        )?;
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
        let all = self.all_nodes();
        let zones = self.cluster.zones;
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
                Action::KillPercent(percent) | Action::LossyLink(_, percent, _) if !(1..=100).contains(percent) => {
                    return event("the percentage must be 1 to 100".into());
                }
                Action::KillZone(zone) | Action::FreezeZone(zone, _) if !(1..=zones).contains(zone) => {
                    return event(format!("there is no zone {zone}; cluster.zones is {zones}"));
                }
                Action::Split(shards) if *shards <= self.cluster.shards || u64::from(*shards) > MAX_SHARDS => {
                    return event(format!(
                        "must be more than cluster.shards, {}, and at most {MAX_SHARDS}",
                        self.cluster.shards
                    ));
                }
                Action::Add(0) | Action::Grow(0) | Action::TakeBack(0) => {
                    return event("must add at least one node".into());
                }
                Action::Autoscale(0) | Action::Replace(0) => return event("needs at least one node".into()),
                Action::Autoscale(_) | Action::Replace(_) | Action::TakeBack(_)
                    if self.cluster.durability != "cache" =>
                {
                    return event("needs cluster.durability = \"cache\"".into());
                }
                Action::Grow(_) if self.cluster.auto_split == "off" => {
                    return event("needs cluster.auto_split, such as \"1s\"".into());
                }
                Action::Reconnect(clients) if !(1..=MAX_CLIENTS).contains(clients) => {
                    return event(format!("the number of clients must be 1 to {MAX_CLIENTS}"));
                }
                Action::Overload(rate, time)
                    if !(1..=MAX_RATE).contains(rate) || time.is_zero() || *time > self.duration =>
                {
                    return event(format!(
                        "the rate must be 1 to {MAX_RATE}, and `for` above zero and at most `duration`"
                    ));
                }
                Action::CutLink(nodes, _) | Action::LossyLink(nodes, ..) => nodes,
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

fn within(key: &str, value: u64, most: u64) -> Result<(), ScriptError> {
    if (1..=most).contains(&value) {
        Ok(())
    } else {
        wrong(key, format!("must be 1 to {most}, not {value}"))
    }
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

/// Distributions of keys, as the harness's `--distribution` takes them.
mod distribution {
    use generation_bench::workload::KeyDistribution;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(distribution: &KeyDistribution, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(distribution)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeyDistribution, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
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
        Script::parse("script.toml", text, 1)
    }

    #[test]
    fn the_scripts_of_the_benchmarks_are_right() {
        assert_eq!(
            parse(include_str!("../scale.toml")).unwrap().scale,
            Some(Scale::default())
        );
        parse(include_str!("../failover.toml")).unwrap();
        parse(include_str!("../cache.toml")).unwrap();
        parse(include_str!("../take-back.toml")).unwrap();
        parse(include_str!("../grow.toml")).unwrap();
    }

    #[test]
    fn the_printed_script_is_the_default_and_its_examples_are_right() {
        assert_eq!(parse(DEFAULT).unwrap(), Script::default());
        assert_eq!(parse("").unwrap(), Script::default());
        let (settings, examples) = DEFAULT.split_once("in any order:\n").unwrap();
        let examples: Vec<&str> = examples.lines().map(|line| line.trim_start_matches("# ")).collect();
        let zoned = settings
            .replace("zones = 0", "zones = 3")
            .replace("durability = \"sync\"", "durability = \"cache\"")
            .replace("policy = \"no-evict\"", "policy = \"lru\"")
            .replace("= \"off\"", "= \"on\"");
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
                "grow a full cluster by 6",
                "scale to 2 nodes",
                "replace all nodes, 2 at a time",
                "start 2 nodes, and take them back",
                "drain [1]",
                "resume [1]",
                "decommission [1]",
                "split to 24 shards",
                "rolling restart",
                "freeze [4] for 2s",
                "freeze zone 2 for 2s",
                "1000 clients connect",
                "read one shard",
                "overload by 50000/s for 2s",
                "cut link [2, 3] for 2s",
                "20 % loss on link [2, 3] for 2s"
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
            ("cluster.policy = 'lur'".to_owned(), "cluster.policy: must be one of"),
            (
                "cluster.durability = 'disk'".to_owned(),
                "cluster.durability: must be one of",
            ),
            (
                "cluster.durability = 'cache'".to_owned(),
                "cluster.policy: a cache needs",
            ),
            ("cluster.memory = 'lots'".to_owned(), "cluster.memory: must be a size"),
            ("cluster.memory = '0'".to_owned(), "cluster.memory: must be a size"),
            ("cluster.shards = 0".to_owned(), "cluster.shards: must be 1 to 4096"),
            (event("split = 5000"), "at most 4096"),
            (
                "require = ['probe.outage<=2s']".to_owned(),
                "such as 'probes.outage<=2s'",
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
                "`for` is only valid with `freeze`, `freeze_zone`",
            ),
            (event("overload = 5"), "`overload` needs `for`"),
            (event("overload = 0\nfor = '1s'"), "the rate must be"),
            (event("cut_link = [1, 2, 3]\nfor = '1s'"), "two different nodes"),
            (event("cut_link = [0, 1]\nfor = '1s'"), "there is no node 0"),
            (event("lossy_link = [1, 2]\nfor = '1s'"), "need each other"),
            (event("lossy_link = [1, 2]\nloss_percent = 0\nfor = '1s'"), "1 to 100"),
            (event("kill = [1]\n[scale]"), "has no events"),
            ("scale.nodes = [1, 3]".to_owned(), "counts from 3 to 64"),
            ("scale.cores = [2, 1]".to_owned(), "scale.cores: must be an ascending"),
            ("scale.shards_per_core = 400".to_owned(), "1 to 4096 shards"),
            ("load.distribution = 'pareto'".to_owned(), "unknown distribution"),
            ("require = ['p99<5']".to_owned(), "line 1: `p99<5`: expected a time"),
            (
                "require = ['probes.outage>1s']".to_owned(),
                "such as 'probes.outage<=2s'",
            ),
            ("require = ['cas.p99<1s']".to_owned(), "the workload has no cas"),
            ("require = ['rate>1']\nload.rate = 0".to_owned(), "there is no load"),
            ("require = []\n[scale]".to_owned(), "judged by scale.p99"),
            ("load.threads = 0".to_owned(), "load.threads"),
            (event("start = \"all\""), "start = \"stopped\""),
            (event("reconnect = 0"), "number of clients must be"),
            ("[[event]]\nat = \"30s\"\nkill = [1]".to_owned(), "not before the end"),
        ] {
            let message = parse(&text).unwrap_err().to_string();
            assert!(message.contains(wanted), "{text}: {message}");
        }
    }
}
