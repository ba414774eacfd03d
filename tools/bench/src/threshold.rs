//! Limits that users put on a run's figures, such as `get.p99<=5ms`. A figure that was not measured meets none, and neither does a
//! percentile of too few operations.

use std::cmp::Ordering;

use crate::measurement::{Distribution, operations_needed};
use crate::report::table::time;
use crate::result::{RunResult, ThresholdResult};
use crate::target::Failure;
use crate::workload::{Class, WorkloadSpec};

#[derive(Clone, Debug, PartialEq)]
enum Figure {
    Latency {
        operation: Option<String>,
        quantile: f64,
    },
    /// Failures of one kind, or of all.
    FailedCount(Option<Failure>),
    FailedPercent(Option<Failure>),
    HitPercent,
    Rate,
}

/// A figure and its limit.
#[derive(Clone, Debug, PartialEq)]
pub struct Threshold {
    text: String,
    figure: Figure,
    side: Ordering,
    inclusive: bool,
    limit: f64,
}

impl std::str::FromStr for Threshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "expected a threshold in quotes, such as 'p99<=5ms', 'get.max<1s', 'failed<=0.1%', 'rate>=9000' or 'hits>=90%'";
        let text: String = text.split_whitespace().collect();
        let (name, rest) = text.split_once(['<', '>']).ok_or(FORM)?;
        let limit = rest.strip_prefix('=').unwrap_or(rest);
        let number = |text: &str, max: f64| {
            text.parse()
                .ok()
                .filter(|number| (0.0..=max).contains(number))
                .ok_or_else(|| format!("`{text}` is not a valid number here: {FORM}"))
        };
        let name = name.to_lowercase();
        let kind = Failure::ALL.into_iter().find(|kind| kind.name() == name);
        let is_failure = name == "failed" || kind.is_some();
        let (figure, limit) = match (name.as_str(), limit.strip_suffix('%')) {
            (_, None) if is_failure => (Figure::FailedCount(kind), number(limit, f64::MAX)?),
            (_, Some(percent)) if is_failure => (Figure::FailedPercent(kind), number(percent, 100.0)?),
            ("hits", Some(percent)) => (Figure::HitPercent, number(percent, 100.0)?),
            ("rate", None) => (Figure::Rate, number(limit, f64::MAX)?),
            (name, _) => {
                let split = name
                    .strip_suffix("max")
                    .map(|before| (before, "100"))
                    .or_else(|| name.rsplit_once('p'));
                let unknown = || format!("there is no figure `{name}` with a limit like `{limit}`: {FORM}");
                let (before, percentile) = split.ok_or_else(unknown)?;
                let operation = match before {
                    "" => None,
                    _ => Some(before.strip_suffix('.').ok_or_else(unknown)?.to_owned()),
                };
                let quantile = number(percentile, 100.0).map_err(|_| unknown())? / 100.0;
                let limit = humantime::parse_duration(limit).map_err(|_| "expected a time with a unit, such as 5ms")?;
                (Figure::Latency { operation, quantile }, limit.as_nanos() as f64 / 1e3)
            }
        };
        let (side, sign) = match figure {
            Figure::Rate | Figure::HitPercent => (Ordering::Greater, '>'),
            _ => (Ordering::Less, '<'),
        };
        if !text.contains(sign) {
            let message =
                "a threshold says what must hold: use < or <= for latency and failed, and > or >= for rate and hits";
            return Err(message.to_owned());
        }
        Ok(Self {
            inclusive: rest.starts_with('='),
            text,
            figure,
            side,
            limit,
        })
    }
}

impl std::fmt::Display for Threshold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl Threshold {
    /// Checks that the workload has the operation that the threshold names.
    pub fn validate(&self, spec: &WorkloadSpec) -> Result<(), String> {
        let Figure::Latency {
            operation: Some(operation),
            ..
        } = &self.figure
        else {
            return Ok(());
        };
        let mut names: Vec<_> = spec.operations().into_iter().map(|(name, _)| name).collect();
        names.extend(spec.refill.then_some(Class::Refill.name()));
        if names.contains(&operation.as_str()) {
            return Ok(());
        }
        Err(format!(
            "{}: the workload has no {operation}, only {}",
            self.text,
            names.join(", ")
        ))
    }

    /// Applies the threshold to a run.
    pub fn check(&self, result: &RunResult) -> ThresholdResult {
        let percent = |part: u64, rest: u64| {
            (part + rest > 0).then(|| {
                let percent = part as f64 * 100.0 / (part + rest) as f64;
                (percent, format!("{percent:.3} %"))
            })
        };
        let failed = |kind: &Option<Failure>| match kind {
            Some(kind) => result.failures.get(kind.name()).copied().unwrap_or(0),
            None => result.failed(),
        };
        let measured = match &self.figure {
            Figure::Latency { operation, quantile } => {
                let classes = result.classes.iter();
                let classes = classes.filter(|class| operation.as_ref().is_none_or(|name| name == class.name()));
                let times: Distribution = classes.map(|class| class.latency.distribution()).sum();
                let us = times.quantile_us(*quantile);
                if times.count() > 0 && !times.shows(*quantile) {
                    return ThresholdResult {
                        threshold: self.text.clone(),
                        measured: format!(
                            "{} operations are too few: this percentile needs {}, so raise the rate or the duration",
                            times.count(),
                            operations_needed(*quantile)
                        ),
                        met: false,
                    };
                }
                (times.count() > 0).then(|| (us, time(us)))
            }
            Figure::FailedCount(kind) => result
                .failed_share()
                .map(|_| (failed(kind) as f64, failed(kind).to_string())),
            Figure::FailedPercent(kind) => percent(failed(kind), result.completed + result.failed() - failed(kind)),
            Figure::HitPercent => percent(result.hits, result.misses),
            Figure::Rate => Some((result.rate_per_s, format!("{:.1}/s", result.rate_per_s))),
        };
        let order = measured.as_ref().and_then(|(value, _)| value.partial_cmp(&self.limit));
        ThresholdResult {
            threshold: self.text.clone(),
            measured: measured.map_or_else(|| "not measured".to_owned(), |(_, text)| text),
            met: order == Some(self.side) || (self.inclusive && order == Some(Ordering::Equal)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::ClassResult;
    use crate::settings::RunSettings;

    #[test]
    fn failures_and_missing_figures_do_not_pass() {
        let met = |text: &str, result: &RunResult| text.parse::<Threshold>().unwrap().check(result).met;
        let mut result = RunResult::empty("x", &WorkloadSpec::default(), &RunSettings::default());
        assert!(!met("failed<=0", &result) && !met("p99<1s", &result));
        let mut gets = Distribution::default();
        let mut puts = Distribution::default();
        gets.record(1_000, 99);
        puts.record_failure(None);
        result.classes = vec![
            ClassResult::new(Class::Get, &gets, &gets),
            ClassResult::new(Class::Put, &puts, &puts),
        ];
        (result.completed, result.hits, result.misses, result.rate_per_s) = (99, 9, 1, 99.0);
        result.failures.insert("busy".to_owned(), 1);
        for text in [
            "p90 <= 1us",
            "GET.max<1.5ms",
            "failed<=1%",
            "failed<2",
            "busy<=1%",
            "out_of_memory<=0",
            "rate>=99",
            "hits>=90%",
        ] {
            assert!(met(text, &result), "{text}");
        }
        for text in [
            "p90<1us",
            "max<1h",
            "p99.9<1h",
            "put.p50<1h",
            "cas.p50<1h",
            "failed<1%",
            "failed<=0",
            "busy<1%",
            "rate>99",
            "hits>90%",
        ] {
            assert!(!met(text, &result), "{text}");
        }
    }

    #[test]
    fn a_percentile_needs_ten_operations_beyond_it() {
        for (text, needed) in [
            ("p50<1s", 20),
            ("get.p99<1s", 1_000),
            ("p99.9<1s", 10_000),
            ("max<1s", 1),
        ] {
            let check = |count| {
                let mut gets = Distribution::default();
                gets.record(1_000, count);
                let mut result = RunResult::empty("x", &WorkloadSpec::default(), &RunSettings::default());
                result.classes = vec![ClassResult::new(Class::Get, &gets, &gets)];
                text.parse::<Threshold>().unwrap().check(&result)
            };
            assert!(check(needed).met, "{text}");
            let short = check(needed - 1);
            assert!(!short.met, "{text}");
            assert_eq!(
                short.measured.contains(&format!("needs {needed},")),
                needed > 1,
                "{short:?}"
            );
        }
    }

    #[test]
    fn malformed_thresholds_are_refused() {
        for text in [
            "p99",
            "p99<5",
            "p999<5ms",
            "p99>5ms",
            "rate<5",
            "rate>NaN",
            "hits>0.9",
            "getp99<1s",
            "<",
        ] {
            assert!(text.parse::<Threshold>().is_err(), "{text}");
        }
        for (text, word) in [
            ("faild<1%", "`faild`"),
            ("put.p9x<1s", "`put.p9x`"),
            ("rate>many", "`many`"),
        ] {
            assert!(text.parse::<Threshold>().unwrap_err().contains(word), "{text}");
        }
    }
}
