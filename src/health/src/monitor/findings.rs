//! What is wrong with a cluster and what to do about it, worst first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_engine::databases::SHARD_REMEDY;
use generation_placement::cluster::cache;
use serde::Serialize;

use super::Level;
use super::observation::Observation;
use super::series::Interval;
use super::topology::{NodeState, Shard, ShardState, Topology};
use crate::quotas::FullQuota;
use crate::survey::{self, Health, Liveness, Member, Survey};
use crate::zones::Zones;
use crate::{capacity, losses, redundancy};

/// How long refused writes are reported after the last one.
const REFUSAL_MEMORY: Duration = Duration::from_secs(30);

/// How long a cache's loss of shards is reported, in milliseconds.
const LOSS_MEMORY_MS: u64 = 300_000;

/// The most lines of detail in one finding.
const MAX_DETAILS: usize = 5;

/// The longest list of shards that is spelled out, in bytes. A longer one is given as a count.
const MAX_LIST_LEN: usize = 48;

/// One reason for the cluster's health.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    summary: String,
    details: Vec<String>,
    remedy: Option<String>,
    #[serde(skip)]
    pub(super) is_of_backup: bool,
}

/// When writes were last refused for lack of space.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    memory: Option<Instant>,
    disk: Option<Instant>,
}

impl Refusals {
    pub(super) fn update(&mut self, now: &Observation, interval: &Interval) {
        let nodes = || interval.nodes.values();
        for (last, is_refusing) in [
            (&mut self.memory, nodes().any(|node| node.out_of_memory > 0)),
            (&mut self.disk, nodes().any(|node| node.read_only > 0)),
        ] {
            let recent = last.filter(|at| now.at.duration_since(*at) < REFUSAL_MEMORY);
            *last = is_refusing.then_some(now.at).or(recent);
        }
    }
}

impl Finding {
    fn new(level: Level, summary: impl Into<String>, remedy: &str) -> Self {
        Self {
            level,
            summary: summary.into(),
            details: Vec::new(),
            remedy: (!remedy.is_empty()).then(|| remedy.to_owned()),
            is_of_backup: false,
        }
    }

    fn with_details(mut self, mut details: Vec<String>) -> Self {
        if details.len() > MAX_DETAILS {
            let rest = details.split_off(MAX_DETAILS - 1).len();
            details.push(format!("and {rest} more"));
        }
        self.details = details;
        self
    }
}

pub(super) fn of(now: &Observation, topology: &Topology, refusals: &Refusals, quotas: Vec<FullQuota>) -> Vec<Finding> {
    let mut findings = of_losses(now);
    findings.extend(of_nodes(topology, &now.survey));
    findings.extend(of_shards(topology, &now.survey));
    if let Some(controller) = topology
        .controller
        .as_ref()
        .filter(|controller| !controller.health.has_majority())
    {
        let summary = "the controller has no majority, so replicas cannot move";
        let members = controller.health.members.iter();
        let missing = members
            .filter(|(_, member)| **member != Member::Voter)
            .map(|(node, _)| *node);
        let remedy = format!("start its missing members: {}", survey::nodes(missing));
        findings.push(Finding::new(Level::Warning, summary, &remedy));
    }
    if !now.stuck.is_empty() {
        let remedy = "`generation cluster status` shows its whole plan";
        findings.push(Finding::new(Level::Notice, "the controller is waiting", remedy).with_details(now.stuck.clone()));
    }
    if let Some(advice) = capacity::of(&now.survey).as_ref().and_then(capacity::advice) {
        let (summary, remedy) = advice.split_once(": ").unwrap_or((&advice, ""));
        findings.push(Finding::new(Level::Notice, summary, remedy));
    }
    let zones = now.records.as_ref().map_or_default(Zones::of);
    findings.extend(
        zones
            .notes()
            .map(|(summary, remedy)| Finding::new(Level::Notice, summary, &remedy)),
    );
    if let Some(warning) = redundancy::warning(topology.shards.iter().map(|shard| &shard.health)) {
        let (summary, remedy) = warning.split_once("; ").unwrap_or((warning, ""));
        findings.push(Finding::new(Level::Notice, summary, remedy));
    }
    if refusals.memory.is_some() && !quotas.iter().any(|quota| quota.is_reached) {
        let summary = "writes are refused because a shard is full";
        findings.push(Finding::new(Level::Warning, summary, SHARD_REMEDY));
    }
    findings.extend(
        quotas
            .into_iter()
            .map(|quota| Finding::new(Level::Warning, quota.summary, &quota.remedy)),
    );
    if refusals.disk.is_some() {
        let remedy = "free space in the data directory of the node whose log reports it";
        findings.push(Finding::new(
            Level::Warning,
            "writes are refused because a disk is nearly full",
            remedy,
        ));
    }
    if let Some((_, node, message)) = now.backups.unresolved_error() {
        let summary = format!("the last backup failed on node {node}");
        let finding = Finding::new(
            Level::Warning,
            summary,
            "check the destination and its credentials; the node retries by itself",
        );
        findings.push(Finding {
            is_of_backup: true,
            ..finding.with_details(vec![message.to_owned()])
        });
    }
    findings.sort_by_key(|finding| Reverse(finding.level));
    findings
}

fn of_losses(now: &Observation) -> Vec<Finding> {
    let mut remedy = "lost shards start empty, so their keys miss until they are written again".to_owned();
    if now.records.as_ref().is_some_and(cache::has_one_copy) {
        remedy.push_str("; with the cluster setting `replication` at 3, the failure of one node loses nothing");
    }
    let recent = losses::of(&now.survey)
        .into_iter()
        .filter(|loss| loss.age_ms < LOSS_MEMORY_MS);
    let findings = recent.map(|loss| {
        let summary = format!(
            "{} lost {} ago, {}",
            shards_were(&loss.shards),
            loss.age(),
            loss.extent()
        );
        Finding::new(Level::Warning, summary, &remedy)
    });
    findings.collect()
}

fn of_nodes(topology: &Topology, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    let restart = if survey.is_cache() {
        "a cache heals by itself, and forgets a node that stays down for five minutes; to use its memory again, check the machine and \
         the node's log, then start it"
    } else if topology.controller.is_some() {
        "check the machine and the node's log, then start it with its data directory; if the data is lost, see \
         `generation cluster replace --help`"
    } else {
        "check the machine and the node's log, then start it with its data directory"
    };
    let is_minority = topology
        .nodes
        .iter()
        .any(|node| survey.liveness(node.id.0) == Liveness::Unknown);
    let reach = if is_minority {
        survey::ASK_THE_OTHERS
    } else {
        "other nodes are still connected to it; if this lasts, check its load, and the network between it and this node"
    };
    let resume = "it leads no shards until `generation cluster resume`";
    for (state, level, what, remedy) in [
        (NodeState::Down, Level::Warning, "down", restart),
        (NodeState::Unreachable, Level::Warning, "not responding", reach),
        (NodeState::Draining, Level::Notice, "draining", resume),
        (
            NodeState::Leaving,
            Level::Notice,
            "leaving",
            "keep it running until its replicas have moved",
        ),
    ] {
        let nodes = topology.nodes.iter().filter(|node| node.state == state);
        // A node that is cut off has a warning of its own, and needs no restart.
        let nodes = nodes.filter(|node| state != NodeState::Down || survey.cut_off_from(node.id.0).is_none());
        let ids: Vec<u64> = nodes.map(|node| node.id.0).collect();
        if !ids.is_empty() {
            findings.push(Finding::new(level, format!("{} {what}", nodes_are(&ids)), remedy));
        }
    }
    let mut warned: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for node in &topology.nodes {
        for warning in &node.warnings {
            warned.entry(warning).or_default().push(node.id.0);
        }
    }
    findings.extend(warned.into_iter().map(|(warning, nodes)| {
        // Lease reads are an operator's choice, not a fault.
        let level = if warning == crate::warnings::LEASE_READS {
            Level::Notice
        } else {
            Level::Warning
        };
        let (what, remedy) = warning.split_once("; ").unwrap_or((warning, ""));
        Finding::new(level, format!("{}: {what}", survey::nodes(nodes)), remedy)
    }));
    findings
}

fn of_shards(topology: &Topology, survey: &Survey) -> Vec<Finding> {
    type Explain = fn(&[Health]) -> Vec<String>;
    let finding = |level, what: &str, remedy, explain: Explain, applies: fn(&Shard) -> bool| {
        let shards: Vec<&Shard> = topology.shards.iter().filter(|shard| applies(shard)).collect();
        let ids: Vec<u64> = shards.iter().map(|shard| shard.id as u64).collect();
        let groups: Vec<Health> = shards.iter().map(|shard| shard.health.clone()).collect();
        let all = format!("{}: ", survey::shards(ids.iter().copied()));
        let detail = |line: &String| line.strip_prefix(&all).map_or_else(|| shorten(line), str::to_owned);
        let details = explain(&groups).iter().map(detail).collect();
        (!ids.is_empty())
            .then(|| Finding::new(level, format!("{} {what}", shards_are(&ids)), remedy).with_details(details))
    };
    let elect = "check the network between the nodes and their logs; stale reads still work";
    let replicate =
        "they are served, but tolerate fewer failures; run `generation cluster can-stop` before you stop a node";
    let findings = [
        finding(
            Level::Critical,
            "unavailable",
            survey.majority_remedy(topology.shards.iter().map(|shard| &shard.health)),
            survey::without_majority,
            |shard| !shard.health.has_majority(),
        ),
        finding(Level::Critical, "without a leader", elect, survey::pending, |shard| {
            shard.state == ShardState::Unavailable && shard.health.has_majority()
        }),
        finding(
            Level::Warning,
            "under-replicated",
            replicate,
            survey::pending,
            |shard| shard.state == ShardState::UnderReplicated,
        ),
        finding(
            Level::Notice,
            "moving",
            "",
            |_| Vec::new(),
            |shard| shard.move_cause.is_some(),
        ),
    ];
    findings.into_iter().flatten().collect()
}

/// Cuts the list of shards that begins a line of detail.
fn shorten(line: &str) -> String {
    let cut = line.split_once(": ").and_then(|(list, text)| {
        let (start, _) = list.get(..MAX_LIST_LEN)?.rsplit_once(", ")?;
        Some(format!("{start} and others: {text}"))
    });
    cut.unwrap_or_else(|| line.to_owned())
}

/// `node 2 is`, or `nodes 1-3 are`.
pub(super) fn nodes_are(ids: &[u64]) -> String {
    format!(
        "{} {}",
        survey::nodes(ids.iter().copied()),
        if ids.len() == 1 { "is" } else { "are" }
    )
}

/// `shard 2 is`, `shards 0-3, 5 are`, or `31 shards are`.
pub(super) fn shards_are(ids: &[u64]) -> String {
    format!("{} {}", shards(ids), if ids.len() == 1 { "is" } else { "are" })
}

/// `shard 2 was`, or `shards 0-3, 5 were`.
pub(super) fn shards_were(ids: &[u64]) -> String {
    format!("{} {}", shards(ids), if ids.len() == 1 { "was" } else { "were" })
}

/// `shard 2`, `shards 0-3, 5`, or `31 shards`.
pub(super) fn shards(ids: &[u64]) -> String {
    let list = survey::shards(ids.iter().copied());
    if list.len() > MAX_LIST_LEN {
        format!("{} shards", ids.len())
    } else {
        list
    }
}
