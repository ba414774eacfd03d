//! The thresholds of a script: those of the harness on the load, and two on the probes.

use std::time::Duration;

use generation_bench::result::{RunResult, ThresholdResult};
use generation_bench::threshold::Threshold;
use serde::{Deserialize, Serialize};

/// The start of the thresholds on the probes.
const PROBES: &str = "probes.";

/// A condition that must hold for a run to pass.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) enum Requirement {
    Load(Threshold),
    Probes(ProbeThreshold),
}

/// An upper limit on a figure of the probes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ProbeThreshold {
    text: String,
    limit: Limit,
    inclusive: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Limit {
    /// The longest time without service of any shard.
    Outage(Duration),
    FailedCount(u64),
    FailedPercent(f64),
}

/// The figures of the probes of all shards.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProbeTotals {
    pub(crate) sent: u64,
    pub(crate) failed: u64,
    /// The longest time without service of any shard.
    pub(crate) longest_ms: f64,
}

impl ProbeThreshold {
    fn parse(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        let (name, rest) = text.strip_prefix(PROBES)?.split_once('<')?;
        let limit = rest.strip_prefix('=').unwrap_or(rest);
        let limit = match (name, limit.strip_suffix('%')) {
            ("outage", None) => Limit::Outage(humantime::parse_duration(limit).ok()?),
            ("failed", None) => Limit::FailedCount(limit.parse().ok()?),
            ("failed", Some(percent)) => {
                Limit::FailedPercent(percent.parse().ok().filter(|percent| (0.0..=100.0).contains(percent))?)
            }
            _ => return None,
        };
        Some(Self {
            inclusive: rest.starts_with('='),
            limit,
            text,
        })
    }

    fn check(&self, probes: ProbeTotals) -> ThresholdResult {
        let ProbeTotals {
            sent,
            failed,
            longest_ms,
        } = probes;
        let (figure, limit, measured) = match self.limit {
            Limit::Outage(limit) => (longest_ms, limit.as_secs_f64() * 1e3, format!("{longest_ms:.0} ms")),
            Limit::FailedCount(limit) => (failed as f64, limit as f64, failed.to_string()),
            Limit::FailedPercent(limit) => {
                let percent = failed as f64 * 100.0 / sent.max(1) as f64;
                (percent, limit, format!("{percent:.3} %"))
            }
        };
        ThresholdResult {
            threshold: self.text.clone(),
            measured,
            met: if self.inclusive {
                figure <= limit
            } else {
                figure < limit
            },
        }
    }
}

impl Requirement {
    /// The thresholds of a script that states none. Events are expected to cost requests, but none of them fills a cluster.
    pub(crate) fn defaults(has_load: bool, has_events: bool) -> Vec<Self> {
        let texts: &[&str] = if has_events {
            &["failed<=50%", "out_of_memory<=1%", "probes.failed<=50%"]
        } else {
            &["failed<=1%", "probes.failed<=1%"]
        };
        let all = texts
            .iter()
            .map(|text| Self::try_from((*text).to_owned()).expect("invariant: the defaults are valid"));
        all.filter(|requirement| has_load || matches!(requirement, Self::Probes(_)))
            .collect()
    }

    pub(crate) fn check(&self, load: Option<&RunResult>, probes: ProbeTotals) -> ThresholdResult {
        match (self, load) {
            (Self::Probes(threshold), _) => threshold.check(probes),
            (Self::Load(threshold), Some(load)) => threshold.check(load),
            (Self::Load(threshold), None) => ThresholdResult {
                threshold: threshold.to_string(),
                measured: "not measured".to_owned(),
                met: false,
            },
        }
    }
}

impl TryFrom<String> for Requirement {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parsed = if text.trim_start().starts_with("probe") {
            ProbeThreshold::parse(&text)
                .map(Self::Probes)
                .ok_or_else(|| "expected a threshold such as 'probes.outage<=2s' or 'probes.failed<=1%'".to_owned())
        } else {
            text.parse().map(Self::Load)
        };
        parsed.map_err(|message| format!("`{text}`: {message}"))
    }
}

impl From<Requirement> for String {
    fn from(requirement: Requirement) -> Self {
        match requirement {
            Requirement::Load(threshold) => threshold.to_string(),
            Requirement::Probes(threshold) => threshold.text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::{Outage, ShardProbes};

    #[test]
    fn probes_are_judged_over_all_shards_and_a_missing_load_meets_nothing() {
        let shard = |failed: u64, lasted_ms| ShardProbes {
            shard: 0,
            sent: 100,
            acknowledged: 100 - failed,
            outages: vec![Outage { from_s: 0.0, lasted_ms }],
            failures: [("busy".to_owned(), failed)].into(),
            took: Vec::new(),
        };
        let probes = [shard(0, 200.0), shard(4, 1_000.0)];
        for (text, met) in [
            ("probes.outage <= 1s", true),
            ("probes.outage<1s", false),
            ("probes.failed<=2%", true),
            ("probes.failed<2%", false),
            ("probes.failed<5", true),
            ("probes.failed<=3", false),
            ("failed<=100%", false),
        ] {
            let requirement = Requirement::try_from(text.to_owned()).unwrap();
            assert_eq!(requirement.check(None, ShardProbes::totals(&probes)).met, met, "{text}");
        }
    }
}
