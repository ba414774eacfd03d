//! One figure on both sides of a difference, and the verdict on it.

use std::fmt;

use crate::compare::Metric;
use crate::report::table::{short, time};
use crate::result::{ClassResult, RunResult};

use super::noise::{mean, noise};
use super::subject::{Repetitions, Subject};
use super::work::distinct;

/// The names of the figures that are no latencies, as limits have them.
pub(super) const CPU: &str = "cpu";
pub(super) const RATE: &str = "rate";
/// The names and quantiles of the latencies that get a verdict.
pub(super) const PERCENTILES: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)];
const MAX: (&str, f64) = ("max", 1.0);

/// What a figure has done. Changes are shares of the figure before, and positive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Judgement {
    Better,
    Worse(f64),
    WithinNoise,
    DifferentWork,
    TooFewRuns,
    TooFewOperations,
    /// The percentile falls on a failure, but not on one side only and in all of its runs.
    Failures,
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Better => "better",
            Self::Worse(_) => "worse",
            Self::WithinNoise => "within the noise",
            Self::DifferentWork => "no verdict: different work",
            Self::TooFewRuns => "no verdict: too few runs",
            Self::TooFewOperations => "no verdict: too few operations",
            Self::Failures => "no verdict: failures",
        })
    }
}

/// A figure of a subject.
#[derive(Clone, Debug)]
pub(super) struct Figure {
    /// Its name in the text.
    pub(super) label: String,
    /// [`CPU`], [`RATE`], or the name of a percentile.
    pub(super) measure: &'static str,
    /// The operation or the command whose latency it is.
    pub(super) operation: Option<String>,
    pub(super) judgement: Judgement,
    means: [f64; 2],
    /// The share by which the means can differ by chance.
    pub(super) noise: Option<f64>,
}

impl Figure {
    /// The figures that all runs of both sides have.
    pub(super) fn all(subject: &Subject, sides: &[Repetitions<'_>; 2], is_same_work: bool) -> Vec<Self> {
        let obstacle = (!is_same_work).then_some(Judgement::DifferentWork);
        let of_metric = |(measure, metric): (_, Metric)| {
            Self::new(metric.name().to_owned(), measure, sides, obstacle, |run| metric.of(run))
        };
        if *subject == Subject::Knee {
            return of_metric((RATE, Metric::Rate)).into_iter().collect();
        }
        let metrics = [(CPU, Metric::ServerCpu), (RATE, Metric::Rate)];
        let mut figures: Vec<_> = metrics.into_iter().filter_map(of_metric).collect();
        let classes = sides[0].runs().flat_map(|run| &run.classes);
        for (label, operation) in distinct(classes.map(|class| (class.label(), class.name()))) {
            let times = |run: &RunResult| {
                let class = run.classes.iter().find(|class| class.label() == label);
                class.map(|class: &ClassResult| class.latency.distribution())
            };
            for (measure, quantile) in PERCENTILES.into_iter().chain([MAX]) {
                // The maximum is one operation, however long the run.
                let shows = |run| quantile < 1.0 && times(run).is_some_and(|times| times.shows(quantile));
                let is_shown = sides.iter().flat_map(Repetitions::runs).all(shows);
                let obstacle = obstacle.or((!is_shown).then_some(Judgement::TooFewOperations));
                let latency = |run: &RunResult| Some(times(run)?.quantile_us(quantile)).filter(|us| *us > 0.0);
                let figure = Self::new(format!("{label} {measure}"), measure, sides, obstacle, latency);
                figures.extend(figure.map(|figure| Self {
                    operation: Some(operation.to_owned()),
                    ..figure
                }));
            }
        }
        figures
    }

    fn new(
        label: String,
        measure: &'static str,
        sides: &[Repetitions<'_>; 2],
        obstacle: Option<Judgement>,
        value: impl Fn(&RunResult) -> Option<f64>,
    ) -> Option<Self> {
        let before = sides[0].values(&value)?;
        let after = sides[1].values(&value)?;
        let means = [mean(&before), mean(&after)];
        let noise = noise(&before, &after).filter(|_| obstacle.is_none());
        let all_failed = |values: &[f64]| values.iter().all(|value| value.is_infinite());
        let ratio = means[1] / means[0];
        let judgement = match (noise, means.map(f64::is_finite)) {
            (None, _) => obstacle.unwrap_or(Judgement::TooFewRuns),
            (Some(noise), [true, true]) if ratio.max(1.0 / ratio) - 1.0 <= noise => Judgement::WithinNoise,
            (_, [true, true]) if (ratio > 1.0) == (measure == RATE) => Judgement::Better,
            (_, [true, true]) => Judgement::Worse((ratio - 1.0).abs()),
            (_, [true, false]) if all_failed(&after) => Judgement::Worse(f64::INFINITY),
            (_, [false, true]) if all_failed(&before) => Judgement::Better,
            _ => Judgement::Failures,
        };
        Some(Self {
            label,
            measure,
            operation: None,
            judgement,
            means,
            noise,
        })
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [before, after] = self.means.map(if self.measure == RATE { short } else { time });
        let mut change = String::new();
        let mut noise = String::new();
        if self.means.iter().all(|mean| mean.is_finite()) {
            change = format!("{:+.1} %", (self.means[1] / self.means[0] - 1.0) * 100.0);
            noise.extend(self.noise.map(|noise| format!("noise {:.1} %", noise * 100.0)));
        }
        write!(
            f,
            "{:<16} {before:>10} -> {after:>10}  {change:>9}  {noise:>13}  {}",
            self.label, self.judgement
        )
    }
}
