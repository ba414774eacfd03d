//! Follows a cluster over time for the console: health with reasons and remedies, placement, rates and events.
//!
//! [`Monitor::observe`] asks the nodes within a bounded time. [`Monitor::record`] does no I/O: it compares the answers with the previous
//! ones and makes an [`Overview`]. Events are such differences, so a change that is undone between two observations is not seen.

mod events;
mod findings;
mod observation;
mod sample;
mod series;
#[cfg(test)]
mod tests;
mod topology;
mod totals;

use std::collections::VecDeque;

use generation_client::{Client, Error};
use serde::Serialize;
use serde_json::Value;

use self::events::{Event, EventLog, Kind};
use self::findings::{Finding, Refusals};
pub use self::observation::Observation;
use self::sample::Sample;
use self::series::Interval;
use self::topology::{Controller, Node, Onsets, Shard, Topology};
use self::totals::Totals;
use crate::hit_curve::HitCurve;
use crate::quotas;

/// How long samples are kept, and how many at most.
const HISTORY_MS: u64 = 3_600_000;
const MAX_SAMPLES: usize = 2_000;

/// The history of one cluster.
#[derive(Debug, Default)]
pub struct Monitor {
    previous: Option<Observation>,
    first_ms: Option<u64>,
    onsets: Onsets,
    refusals: Refusals,
    totals: Totals,
    samples: VecDeque<Sample>,
    events: EventLog,
}

/// A cluster at one moment, with its recent history.
#[derive(Debug)]
pub struct Overview {
    cluster: String,
    durability: &'static str,
    taken_ms: u64,
    observed_since_ms: u64,
    topology: Topology,
    findings: Vec<Finding>,
    backup: Value,
    databases: Vec<Value>,
    failure_misses: u64,
    hit_curve: Option<HitCurve>,
    /// Oldest first.
    samples: Vec<Sample>,
    /// Newest first.
    events: Vec<Event>,
}

/// How much a finding or an event matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Level {
    /// Something has recovered or completed.
    Ok,
    /// Normal operation.
    Notice,
    /// Every shard serves, but an operator should act, or know that a cache has lost entries.
    Warning,
    /// Keys are unavailable.
    Critical,
}

/// The JSON form of an [`Overview`]. `console/types.d.ts` of the HTTP crate mirrors it.
#[derive(Serialize)]
struct Document<'a> {
    cluster: &'a str,
    durability: &'static str,
    taken_ms: u64,
    observed_since_ms: u64,
    health: &'static str,
    findings: Vec<&'a Finding>,
    controller: Option<&'a Controller>,
    backup: Option<&'a Value>,
    nodes: &'a [Node],
    shards: &'a [Shard],
    budget_bytes: u64,
    databases: &'a [Value],
    failure_misses: u64,
    hit_curve: Option<&'a HitCurve>,
    samples: &'a [Sample],
    events: Vec<&'a Event>,
}

impl Monitor {
    /// Asks every node. It takes at most a few seconds, however many nodes are down.
    ///
    /// # Errors
    /// Only if no node answers.
    pub async fn observe(&self, client: &Client) -> Result<Observation, Error> {
        Observation::take(client, self.previous.as_ref()).await
    }

    /// Adds an observation to the history. The work grows with nodes times shards.
    pub fn record(&mut self, mut now: Observation) -> Overview {
        let previous = self.previous.take();
        if let Some(previous) = &previous {
            now.survey.expect_applied(&previous.survey, &now.map);
            // Readers page by this time, so it must advance even if the wall clock steps back.
            now.at_ms = now.at_ms.max(previous.at_ms + 1);
        }
        let interval = Interval::between(previous.as_ref(), &now);
        let topology = Topology::of(&now, &interval, &mut self.onsets);
        self.refusals.update(&now, &interval);
        self.events.update(&now, &topology, &interval);
        self.samples.push_back(Sample::of(now.at_ms, &interval, &topology));
        while self.samples.len() > MAX_SAMPLES || self.samples[0].at_ms + HISTORY_MS < now.at_ms {
            self.samples.pop_front();
        }
        let databases = quotas::report(&now.survey);
        self.totals.update(&now, &databases);
        let listed = self.totals.databases(&databases).into_iter();
        let listed = listed.map(|(number, listed)| listed.json(number, &now.map));
        let overview = Overview {
            cluster: now.map.cluster.clone(),
            durability: now.survey.durability(),
            taken_ms: now.at_ms,
            observed_since_ms: *self.first_ms.get_or_insert(now.at_ms),
            findings: findings::of(&now, &topology, &self.refusals, quotas::of(&databases)),
            topology,
            backup: now.backups.json(),
            databases: listed.collect(),
            failure_misses: self.totals.failure_misses,
            hit_curve: HitCurve::of(&now.survey),
            samples: self.samples.iter().copied().collect(),
            events: self.events.newest_first(),
        };
        self.previous = Some(now);
        overview
    }
}

impl Overview {
    /// When the nodes were asked, in milliseconds since the Unix epoch. It increases with every overview of a monitor.
    pub fn taken_ms(&self) -> u64 {
        self.taken_ms
    }

    /// The number of nodes.
    pub fn node_count(&self) -> usize {
        self.topology.nodes.len()
    }

    /// The JSON document, with the samples later than `after_ms`. Backups are left out unless `with_backups` is set.
    pub fn document(&self, after_ms: u64, with_backups: bool) -> impl Serialize {
        let findings = self
            .findings
            .iter()
            .filter(|finding| with_backups || !finding.is_of_backup);
        let findings: Vec<&Finding> = findings.collect();
        let events = self
            .events
            .iter()
            .filter(|event| with_backups || event.kind != Kind::Backup);
        Document {
            cluster: &self.cluster,
            durability: self.durability,
            taken_ms: self.taken_ms,
            observed_since_ms: self.observed_since_ms,
            health: match findings.iter().map(|finding| finding.level).max() {
                Some(Level::Critical) => "unavailable",
                Some(Level::Warning) => "degraded",
                _ => "healthy",
            },
            findings,
            controller: self.topology.controller.as_ref(),
            backup: with_backups.then_some(&self.backup),
            nodes: &self.topology.nodes,
            shards: &self.topology.shards,
            budget_bytes: self.topology.budget_bytes,
            databases: &self.databases,
            failure_misses: self.failure_misses,
            hit_curve: self.hit_curve.as_ref(),
            samples: &self.samples[self.samples.partition_point(|sample| sample.at_ms <= after_ms)..],
            events: events.collect(),
        }
    }
}
