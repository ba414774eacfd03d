//! What a run comes to: as text, as JSON, and as one page that loads nothing from anywhere.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use generation_bench::report::html::{Section, render_with};
use generation_bench::report::{FORMAT, Report as BenchReport, table};
use generation_bench::result::{RunResult, ThresholdResult};
use generation_bench::system::Environment;
use serde::Serialize;

use crate::aside::Traffic;
use crate::cluster::Startup;
use crate::events::Happened;
use crate::hosts::HostReport;
use crate::probe::{Outage, ShardProbes, recovery, shortest_outage_ms};
use crate::script::Script;
use crate::verdict::{Outcome, Verdict};

/// Version of the JSON's layout.
pub(crate) const LAYOUT: u32 = 3;

/// Widest column of the text, in characters; what is longer pushes the rest of its line.
const WIDEST: usize = 60;

/// Upper bounds of the histogram of times without service, in milliseconds.
const BOUNDS_MS: [f64; 9] = [
    200.0,
    500.0,
    1_000.0,
    1_500.0,
    2_000.0,
    3_000.0,
    5_000.0,
    10_000.0,
    f64::INFINITY,
];

/// How a cluster was left.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Settling {
    /// Until it was whole after the load, in milliseconds. It includes the start of [`Report::left_stopped`].
    pub(crate) whole_ms: f64,
    /// Until leaders were even, from when it was whole; `None`: that was not waited for to the end.
    pub(crate) even_ms: Option<f64>,
}

/// What a run comes to.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// Version of this layout.
    pub(crate) layout: u32,
    /// Where it ran.
    pub(crate) environment: Environment,
    /// What was asked.
    pub(crate) script: Script,
    /// The remote hosts.
    pub(crate) hosts: Vec<HostReport>,
    /// The reason why keys remain in an attached cluster.
    pub(crate) leftover: Option<String>,
    /// How the cluster came up, unless it existed.
    pub(crate) startup: Option<Startup>,
    /// Each node's CPU while nobody asked for anything, in parts of a core.
    pub(crate) idle_cpu: BTreeMap<u64, f64>,
    /// What happened.
    pub(crate) events: Vec<Happened>,
    /// What became of the probes.
    pub(crate) probes: Vec<ShardProbes>,
    /// The shards that answered no write after the load, before any stopped node was started.
    pub(crate) unserved: Vec<u16>,
    /// The nodes that did not run when the load ended. The tool has started them since.
    pub(crate) left_stopped: Vec<u64>,
    /// How many times without service were how long: upper bound in milliseconds (absent: none), and count.
    pub(crate) histogram: Vec<(Option<f64>, u64)>,
    /// How long the shards that a kill interrupted were without writes; `None`: there were none.
    pub(crate) interrupted: Option<Interrupted>,
    /// How long acknowledged writes took.
    pub(crate) writes: Writes,
    /// How long all writes took. A figure that falls on a failure is infinite, and null in JSON.
    pub(crate) writes_with_failures: Writes,
    /// Acknowledged writes that were not there afterwards; `None`: it was not looked for, for entries may go.
    pub(crate) lost: Option<u64>,
    /// How many shards each node led before the load and at the end.
    pub(crate) leaders: [BTreeMap<u64, u64>; 2],
    /// How many terms shards began meanwhile: elections, and leaderships that were handed over.
    pub(crate) terms: u64,
    /// How the cluster was left, unless it existed or lost a host.
    pub(crate) settling: Option<Settling>,
    /// Bytes of gossip each node has sent since its start, of those that say so.
    pub(crate) gossip_bytes: BTreeMap<u64, u64>,
    /// The load.
    pub(crate) load: Option<RunResult>,
    /// The cache-aside traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cache_aside: Option<Traffic>,
    /// The script's thresholds, and whether they were met.
    pub(crate) thresholds: Vec<ThresholdResult>,
}

/// The parts of a report that are measured; the rest follows from them.
pub(crate) struct Measured {
    pub(crate) environment: Environment,
    pub(crate) script: Script,
    pub(crate) hosts: Vec<HostReport>,
    pub(crate) startup: Option<Startup>,
    pub(crate) idle_cpu: BTreeMap<u64, f64>,
    pub(crate) events: Vec<Happened>,
    pub(crate) probes: Vec<ShardProbes>,
    pub(crate) unserved: Vec<u16>,
    pub(crate) left_stopped: Vec<u64>,
    pub(crate) lost: Option<u64>,
    pub(crate) leaders: [BTreeMap<u64, u64>; 2],
    pub(crate) terms: u64,
    pub(crate) settling: Option<Settling>,
    pub(crate) gossip_bytes: BTreeMap<u64, u64>,
    pub(crate) load: Option<RunResult>,
    pub(crate) cache_aside: Option<Traffic>,
}

impl From<Measured> for Report {
    fn from(measured: Measured) -> Self {
        let lasted = measured.probes.iter().flat_map(|probes| &probes.outages);
        let histogram = histogram(lasted.map(|outage| outage.lasted_ms));
        let interrupted = Interrupted::by(&measured.events, &measured.probes);
        let writes = Writes::by(&measured.events, &measured.probes, false);
        let requirements = measured.script.requirements();
        let thresholds = requirements
            .iter()
            .map(|requirement| requirement.check(measured.load.as_ref(), ShardProbes::totals(&measured.probes)));
        Self {
            thresholds: thresholds.collect(),
            writes_with_failures: Writes::by(&measured.events, &measured.probes, true),
            interrupted,
            writes,
            layout: LAYOUT,
            environment: measured.environment,
            script: measured.script,
            hosts: measured.hosts,
            leftover: None,
            startup: measured.startup,
            idle_cpu: measured.idle_cpu,
            events: measured.events,
            probes: measured.probes,
            unserved: measured.unserved,
            left_stopped: measured.left_stopped,
            histogram,
            lost: measured.lost,
            leaders: measured.leaders,
            terms: measured.terms,
            settling: measured.settling,
            gossip_bytes: measured.gossip_bytes,
            load: measured.load,
            cache_aside: measured.cache_aside,
        }
    }
}

/// Times without writes of shards that a kill interrupted, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Interrupted {
    /// How many there were: one for each shard of each kill.
    pub(crate) times: usize,
    /// Half were no longer.
    pub(crate) p50_ms: f64,
    /// Of a hundred all but one were no longer.
    pub(crate) p99_ms: f64,
    /// The longest.
    pub(crate) longest_ms: f64,
}

impl Interrupted {
    /// The outages that had begun when nodes had been killed, or began at once.
    fn by(events: &[Happened], probes: &[ShardProbes]) -> Option<Self> {
        // The last acknowledgements of a node that was killed are still on their way.
        const ON_THEIR_WAY_S: f64 = 0.1;
        let of_kill = |event: &Happened, outage: &&Outage| {
            let killed_s = event.at_s + event.took_ms / 1e3;
            outage.from_s <= killed_s + ON_THEIR_WAY_S && outage.from_s + outage.lasted_ms / 1e3 >= killed_s
        };
        let mut all_ms = Vec::new();
        for event in events.iter().filter(|event| event.kills) {
            for probes in probes {
                let outage = probes.outages.iter().find(|outage| of_kill(event, outage));
                all_ms.extend(outage.map(|outage| outage.lasted_ms));
            }
        }
        all_ms.sort_by(f64::total_cmp);
        let at = |percentile| at_percentile(&all_ms, percentile);
        Some(Self {
            times: all_ms.len(),
            p50_ms: at(50)?,
            p99_ms: at(99)?,
            longest_ms: at(100)?,
        })
    }
}

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "p50 {}, p99 {}, max {}, over {} interrupted shards",
            ms(self.p50_ms),
            ms(self.p99_ms),
            ms(self.longest_ms),
            self.times
        )
    }
}

/// How long the probes' writes took, at their 99th percentiles, in milliseconds; `None` where there were none.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Writes {
    /// Of those sent before the first event.
    pub(crate) before_p99_ms: Option<f64>,
    /// By event: of those sent while it was being carried out.
    pub(crate) meanwhile_p99_ms: Vec<Option<f64>>,
    /// The same for each shard, of the writes that were meant for it.
    pub(crate) by_shard: Vec<ShardWrites>,
}

/// How long one shard's writes took, in milliseconds.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[expect(clippy::struct_field_names, reason = "the names in the JSON have their unit")]
pub(crate) struct ShardWrites {
    /// The 99th percentile of those sent before the first event.
    before_p99_ms: Option<f64>,
    /// By event: that of those sent while it was being carried out.
    meanwhile_p99_ms: Vec<Option<f64>>,
    /// By event: the longest of them.
    meanwhile_longest_ms: Vec<Option<f64>>,
}

impl Writes {
    fn by(events: &[Happened], probes: &[ShardProbes], with_failures: bool) -> Self {
        let at = |probes: &[ShardProbes], percentile, from_s: f64, until_s: f64| {
            let took = probes.iter().flat_map(|probes| &probes.took);
            let took = took.filter(|took| with_failures || took.lasted_ms.is_finite());
            let meanwhile = took.filter(|took| (from_s..until_s).contains(&took.from_s));
            let mut all_ms: Vec<f64> = meanwhile.map(|took| took.lasted_ms).collect();
            all_ms.sort_by(f64::total_cmp);
            at_percentile(&all_ms, percentile)
        };
        let before = |probes| {
            at(
                probes,
                99,
                0.0,
                events.first().map_or(f64::INFINITY, |event| event.at_s),
            )
        };
        let meanwhile = |probes, percentile| {
            let during = |event: &Happened| at(probes, percentile, event.at_s, event.at_s + event.took_ms / 1e3);
            events.iter().map(during).collect()
        };
        let by_shard = probes.chunks(1).map(|probe| ShardWrites {
            before_p99_ms: before(probe),
            meanwhile_p99_ms: meanwhile(probe, 99),
            meanwhile_longest_ms: meanwhile(probe, 100),
        });
        Self {
            before_p99_ms: before(probes),
            meanwhile_p99_ms: meanwhile(probes, 99),
            by_shard: by_shard.collect(),
        }
    }
}

/// Of a hundred of these, which ascend, so many are no larger.
fn at_percentile(ascending: &[f64], percentile: usize) -> Option<f64> {
    let place = (ascending.len() * percentile).div_ceil(100).saturating_sub(1);
    ascending.get(place).copied()
}

/// Counts times by the first bound they do not pass.
fn histogram(times_ms: impl Iterator<Item = f64>) -> Vec<(Option<f64>, u64)> {
    let mut counts = [0; BOUNDS_MS.len()];
    for time in times_ms {
        let place = BOUNDS_MS
            .iter()
            .position(|bound| time <= *bound)
            .unwrap_or(BOUNDS_MS.len() - 1);
        counts[place] += 1;
    }
    let bound = |bound: f64| bound.is_finite().then_some(bound);
    BOUNDS_MS.into_iter().map(bound).zip(counts).collect()
}

fn ms(time: f64) -> String {
    format!("{time:.0} ms")
}

fn short_ms(time: f64) -> String {
    if time.is_finite() {
        format!("{time:.1} ms")
    } else {
        "failed".to_owned()
    }
}

fn counts(failures: &BTreeMap<String, u64>) -> String {
    let words: Vec<String> = failures.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    if words.is_empty() {
        "none".to_owned()
    } else {
        words.join(", ")
    }
}

fn by_node<T: std::fmt::Display>(values: impl Iterator<Item = (u64, T)>) -> String {
    let words: Vec<String> = values.map(|(node, value)| format!("{node}: {value}")).collect();
    words.join(", ")
}

fn row(name: &str, value: String) -> Vec<String> {
    vec![name.to_owned(), value]
}

impl Report {
    /// What there is to say of the cluster as a whole.
    fn cluster(&self) -> Vec<Vec<String>> {
        let acknowledged: u64 = self.probes.iter().map(|probes| probes.acknowledged).sum();
        let sent: u64 = self.probes.iter().map(|probes| probes.sent).sum();
        let mut failures: BTreeMap<String, u64> = BTreeMap::new();
        for (kind, count) in self.probes.iter().flat_map(|probes| &probes.failures) {
            *failures.entry(kind.clone()).or_default() += count;
        }
        let led = |led: &BTreeMap<u64, u64>| by_node(led.iter().map(|(node, count)| (*node, *count)));
        let mut cluster = Vec::new();
        if let Some(startup) = &self.startup {
            let idle_cpu = self
                .idle_cpu
                .iter()
                .map(|(node, share)| (*node, format!("{:.2}", share * 100.0)));
            cluster.extend([
                row("initial nodes", startup.nodes.to_string()),
                row("all nodes serving after", ms(startup.serving_ms)),
                row("all nodes joined after", ms(startup.joined_ms)),
                row("every node has a full map after", ms(startup.known_ms)),
                row("every shard has all its replicas after", ms(startup.whole_ms)),
                row("idle CPU per node, % of a core", by_node(idle_cpu)),
            ]);
        }
        cluster.extend([
            row("shards led, at the start", led(&self.leaders[0])),
            row("shards led, at the end", led(&self.leaders[1])),
            row("new terms (elections and transfers)", self.terms.to_string()),
        ]);
        if let Some(settling) = &self.settling {
            let healthy = match &self.left_stopped[..] {
                [] => ms(settling.whole_ms),
                nodes => format!(
                    "not by itself; {} after this tool started the nodes {nodes:?}",
                    ms(settling.whole_ms)
                ),
            };
            cluster.extend([
                row("time to healthy after the load", healthy),
                row(
                    "time to balanced leaders",
                    settling.even_ms.map_or("timed out".to_owned(), ms),
                ),
            ]);
        }
        cluster.extend([
            row("probes acknowledged", format!("{acknowledged} of {sent}")),
            row("probes failed", counts(&failures)),
            row(
                "acknowledged writes lost",
                self.lost
                    .map_or("not checked: entries may be evicted".to_owned(), |lost| {
                        lost.to_string()
                    }),
            ),
        ]);
        if let Some(before_ms) = self.writes_with_failures.before_p99_ms {
            cluster.push(row("p99 of writes before the first event", short_ms(before_ms)));
        }
        if self.events.iter().any(|event| event.kills) {
            let outages = match &self.interrupted {
                Some(interrupted) => interrupted.to_string(),
                None => format!("none of {} or more", ms(shortest_outage_ms(&self.script.probe))),
            };
            let unended = if self.unserved.is_empty() {
                ""
            } else {
                "; some outages had not ended"
            };
            cluster.push(row("write outage after a kill", outages + unended));
        }
        if !self.gossip_bytes.is_empty() {
            cluster.push(row(
                "gossip bytes sent",
                by_node(self.gossip_bytes.iter().map(|(node, bytes)| (*node, *bytes))),
            ));
        }
        cluster
    }

    /// The account of the load, and what limits the meaning of its figures.
    fn load_rows(&self) -> Vec<Vec<String>> {
        let Some(load) = &self.load else { return Vec::new() };
        let [p50, p99] = [0.5, 0.99].map(|quantile| table::time(load.latency_us(quantile)));
        let failures = match load.failed() {
            0 => "none".to_owned(),
            _ => table::failure_kinds(load),
        };
        let mut rows = vec![
            row("workload", table::headline(load)),
            row("operations", (load.sent + load.unsent).to_string()),
            row(
                "successes",
                format!("{}, {} a second", load.completed, table::short(load.rate_per_s)),
            ),
            row("failures", failures),
            row("latency", format!("p50 {p50}, p99 {p99}")),
        ];
        rows.extend(load.invalid.iter().map(|reason| row("note", reason.clone())));
        rows
    }

    /// The sections of text and page.
    fn sections(&self) -> Vec<Section> {
        let section = |title: &str, header: &[&str], rows: Vec<Vec<String>>| Section {
            title: title.to_owned(),
            header: header.iter().map(|&name| name.to_owned()).collect(),
            rows,
        };
        let events = self
            .events
            .iter()
            .zip(&self.writes_with_failures.meanwhile_p99_ms)
            .map(|(event, p99_ms)| {
                let what = match &event.error {
                    Some(error) => format!("{}: failed: {error}", event.text),
                    None => event.text.clone(),
                };
                let p99 = p99_ms.map_or(String::new(), short_ms);
                vec![format!("{:.1} s", event.at_s), what, ms(event.took_ms), p99]
            });
        let histogram = self.histogram.iter().map(|(bound, count)| {
            let name = bound.map_or_else(
                || format!("more than {}", ms(BOUNDS_MS[BOUNDS_MS.len() - 2])),
                |bound| format!("at most {}", ms(bound)),
            );
            row(&name, count.to_string())
        });
        let shards = self.probes.iter().map(|probes| {
            let all_ms = probes.outages.iter().fold(0.0, |all, outage| all + outage.lasted_ms);
            vec![
                probes.shard.to_string(),
                probes.outages.len().to_string(),
                ms(probes.longest_ms()),
                ms(all_ms),
                format!("{} of {}", probes.acknowledged, probes.sent),
                counts(&probes.failures),
            ]
        });
        let thresholds = self.thresholds.iter().map(|checked| {
            let word = if checked.met { "met" } else { "not met" };
            vec![checked.threshold.clone(), checked.measured.clone(), word.to_owned()]
        });
        let sections = [
            section("Thresholds", &["threshold", "measured", "result"], thresholds.collect()),
            section("Load", &["", ""], self.load_rows()),
            section("Cluster", &["", ""], self.cluster()),
            section(
                "Events",
                &["at", "event", "duration", "p99 of writes during it"],
                events.collect(),
            ),
            section("Outages, all shards", &["duration", "count"], histogram.collect()),
            section(
                "Availability by shard",
                &["shard", "outages", "longest", "total", "acknowledged", "failures"],
                shards.collect(),
            ),
        ];
        let labels: Vec<_> = self.events.iter().map(|event| (event.at_s, &*event.text)).collect();
        HostReport::section(&self.hosts)
            .into_iter()
            .chain(sections)
            .chain(self.cache_aside.iter().map(|traffic| traffic.section(&labels)))
            .filter(|section| !section.rows.is_empty())
            .collect()
    }
}

/// Lays out tables for a terminal.
pub(crate) fn tables(sections: Vec<Section>) -> String {
    let mut text = String::new();
    for Section { title, header, rows } in sections {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "\n{title}");
        let lines = || std::iter::once(&header).chain(&rows);
        let width = |column: usize| {
            lines()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
        };
        let widths: Vec<usize> = (0..header.len())
            .map(|column| width(column).unwrap_or(0).min(WIDEST))
            .collect();
        for row in lines().filter(|row| row.iter().any(|cell| !cell.is_empty())) {
            let cells: Vec<String> = row
                .iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell:<width$}"))
                .collect();
            let _ = writeln!(text, "  {}", cells.join("  ").trim_end());
        }
    }
    text
}

impl Outcome for Report {
    fn failures(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        reasons.extend(
            self.lost
                .filter(|lost| *lost > 0)
                .map(|lost| format!("{lost} acknowledged writes were lost")),
        );
        if let stale @ 1.. = self.cache_aside.as_ref().map_or(0, |traffic| traffic.stale_reads) {
            reasons.push(format!("{stale} reads returned a value that had been invalidated"));
        }
        for host in &self.hosts {
            reasons.extend(
                host.failure
                    .iter()
                    .map(|cause| format!("host {} was lost: {cause}", host.name)),
            );
        }
        for event in &self.events {
            reasons.extend(event.error.iter().map(|error| format!("{}: {error}", event.text)));
        }
        if let skipped @ 1.. = self.script.events.len().saturating_sub(self.events.len()) {
            reasons.push(format!("{skipped} events were not carried out"));
        }
        if let silent @ 1.. = self.probes.iter().filter(|probes| probes.acknowledged == 0).count() {
            reasons.push(format!("{silent} shards accepted no write"));
        }
        if !self.unserved.is_empty() {
            reasons.push(format!(
                "the shards {:?} did not recover: they accepted no write within {:?} after the load",
                self.unserved,
                recovery::patience(self.script.probe.timeout)
            ));
        }
        let error = self.load.as_ref().and_then(|load| load.error.as_ref());
        reasons.extend(error.map(|error| format!("the load ended early: {error}")));
        let missed = self.thresholds.iter().filter(|checked| !checked.met);
        reasons.extend(missed.map(|checked| format!("{} is not met ({})", checked.threshold, checked.measured)));
        reasons.extend(self.leftover.clone());
        reasons
    }

    fn warnings(&self) -> Vec<String> {
        // Without a settling, the start has failed, and the reasons say why.
        let has_started = self.settling.is_some() && !self.left_stopped.is_empty();
        let started = has_started.then(|| {
            format!(
                "the nodes {:?} did not run when the load ended, and this tool started them before it looked for lost writes",
                self.left_stopped
            )
        });
        started.into_iter().collect()
    }

    fn text(&self) -> String {
        tables(self.sections())
    }

    fn html(&self, verdict: &Verdict) -> Result<String, String> {
        // The verdict and the tables have these remarks, which the harness would show as a verdict of its own.
        let without_remarks = |load: &RunResult| RunResult {
            invalid: Vec::new(),
            error: None,
            ..load.clone()
        };
        let report = BenchReport::Runs {
            format: FORMAT,
            environment: Box::new(self.environment.clone()),
            runs: self.load.iter().map(without_remarks).collect(),
        };
        render_with(
            &report,
            "Cluster under load",
            &verdict.reasons,
            &verdict.before(self.sections()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::Took;

    #[test]
    fn a_kill_interrupts_the_shards_whose_service_ends_with_it() {
        let event = |at_s, kills| Happened {
            at_s,
            took_ms: 10.0,
            text: String::new(),
            error: None,
            kills,
        };
        let probes = |outages: &[(f64, f64)]| ShardProbes {
            shard: 0,
            sent: 0,
            acknowledged: 0,
            outages: outages
                .iter()
                .map(|&(from_s, lasted_ms)| Outage { from_s, lasted_ms })
                .collect(),
            failures: BTreeMap::new(),
            took: Vec::new(),
        };
        let events = [event(1.0, true), event(5.0, false), event(8.0, true)];
        let all = [
            probes(&[(0.2, 150.0), (0.99, 700.0), (5.0, 9_000.0)]),
            probes(&[(1.05, 500.0), (7.9, 900.0)]),
            probes(&[(2.0, 400.0)]),
        ];
        let found = Interrupted::by(&events, &all).unwrap();
        // The outage of 9 s went on when nodes were killed, and so it is one of theirs.
        assert_eq!((found.times, found.p50_ms, found.longest_ms), (4, 700.0, 9_000.0));
        assert_eq!(Interrupted::by(&events[1..2], &all), None);
    }

    #[test]
    fn writes_are_of_the_event_during_which_they_were_sent() {
        let event = |at_s, took_ms| Happened {
            at_s,
            took_ms,
            text: String::new(),
            error: None,
            kills: false,
        };
        let took = (0..400).map(|n| Took {
            from_s: f64::from(n) / 100.0,
            // The first second is quick, and so is the last.
            lasted_ms: if (100..300).contains(&n) { f64::from(n) } else { 1.0 },
        });
        let probes = ShardProbes {
            shard: 0,
            sent: 400,
            acknowledged: 400,
            outages: Vec::new(),
            failures: BTreeMap::new(),
            took: took.collect(),
        };
        let mut probes = [probes];
        probes[0].took.push(Took {
            from_s: 3.2,
            lasted_ms: f64::INFINITY,
        });
        let events = [event(1.0, 2_000.0), event(3.0, 500.0), event(9.0, 1.0)];
        let with_failures = Writes::by(&events, &probes, true);
        assert_eq!(with_failures.meanwhile_p99_ms[1].map(short_ms).unwrap(), "failed");
        let found = Writes::by(&events, &probes, false);
        assert_eq!(found.before_p99_ms, Some(1.0));
        assert_eq!(found.meanwhile_p99_ms, [Some(297.0), Some(1.0), None]);
    }

    #[test]
    fn every_time_is_in_one_row_of_the_histogram() {
        let counted = histogram([100.0, 200.0, 201.0, 1e9, f64::INFINITY].into_iter());
        let of = |bound| counted.iter().find(|(row, _)| *row == bound).unwrap().1;
        assert_eq!((of(Some(200.0)), of(Some(500.0)), of(None)), (2, 1, 2));
        assert_eq!(counted.iter().map(|(_, count)| count).sum::<u64>(), 5);
    }
}
