//! Sorts the runs of reports by what they measured, so that only like runs are compared.

use std::fmt;

use crate::compare::{Row, Spread};
use crate::engine::Mode;
use crate::report::Report;
use crate::report::table::short;
use crate::result::{RunResult, Verdict};

use super::noise::MIN_RUNS;

/// What a run measured.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Subject {
    /// The only run of a report.
    Only,
    /// A server of a scenario.
    Server(String),
    /// A server in a row of a comparison.
    Row(Row, String),
    /// The highest rate that passed in a sweep.
    Knee,
    /// A rate that passed in a sweep, in operations a second.
    Step(f64),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Only => f.write_str("the run"),
            Self::Server(server) => f.write_str(server),
            Self::Row(row, server) => write!(f, "{row} {server}"),
            Self::Knee => f.write_str("the highest rate within the bound"),
            Self::Step(rate_per_s) => write!(f, "the step at {}/s", short(*rate_per_s)),
        }
    }
}

/// The runs of a report that are compared. A subject has several only in the rounds of a comparison.
pub(super) fn runs_of(report: &Report) -> Vec<(Subject, &RunResult)> {
    match report {
        Report::Runs { runs, .. } if is_sweep(runs) => steps(runs),
        Report::Runs { runs, .. } => match &runs[..] {
            [only] => vec![(Subject::Only, only)],
            all => all
                .iter()
                .map(|run| (Subject::Server(run.target.clone()), run))
                .collect(),
        },
        Report::Comparison { comparison, .. } => {
            let rounds = comparison.rows.iter().flat_map(|row| {
                // The baseline runs a second time at the end of a round.
                let runs = row
                    .rounds
                    .iter()
                    .flat_map(|round| comparison.servers.iter().cycle().zip(round));
                runs.map(|(server, run)| (Subject::Row(row.row, server.clone()), run))
            });
            rounds.collect()
        }
    }
}

fn is_sweep(runs: &[RunResult]) -> bool {
    runs.iter().any(|run| run.verdict.is_some())
}

/// The command that wrote a report.
pub(super) fn command_of(report: &Report) -> &'static str {
    match report {
        Report::Runs { runs, .. } if is_sweep(runs) => "sweep",
        Report::Runs { .. } => "run",
        Report::Comparison { .. } => "compare",
    }
}

/// The knee, and then the steps up to it in the order of their rates. The others measured an overload.
fn steps(runs: &[RunResult]) -> Vec<(Subject, &RunResult)> {
    let mut passed: Vec<_> = runs
        .iter()
        .take_while(|run| run.error.is_none() && !run.interrupted)
        .filter_map(|run| match run.settings.mode {
            Mode::Open { rate_per_s, .. } if run.verdict == Some(Verdict::Good) => Some((rate_per_s, run)),
            _ => None,
        })
        .collect();
    passed.sort_by(|a, b| a.0.total_cmp(&b.0));
    // A search that ended early has not found its knee.
    let is_whole = runs.iter().all(|run| run.error.is_none() && !run.interrupted);
    let knee = passed.last().filter(|_| is_whole).map(|(_, run)| (Subject::Knee, *run));
    let steps = passed
        .into_iter()
        .map(|(rate_per_s, run)| (Subject::Step(rate_per_s), run));
    knee.into_iter().chain(steps).collect()
}

/// The runs of one subject on one side of a difference, by report.
pub(super) struct Repetitions<'a>(Vec<Vec<&'a RunResult>>);

impl<'a> Repetitions<'a> {
    /// Returns `None` unless every report has the subject.
    pub(super) fn of(subject: &Subject, reports: &[Vec<(Subject, &'a RunResult)>]) -> Option<Self> {
        let own = |report: &Vec<(Subject, &'a RunResult)>| {
            let runs = report.iter().filter(|(other, _)| other == subject);
            Some(runs.map(|(_, run)| *run).collect::<Vec<_>>()).filter(|runs| !runs.is_empty())
        };
        reports.iter().map(own).collect::<Option<_>>().map(Self)
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &'a RunResult> + '_ {
        self.0.iter().flatten().copied()
    }

    /// The measurements of a figure, or `None` if a run lacks it.
    ///
    /// The rounds of one report share a process and a moment, so they understate the noise. With enough reports, each counts once.
    pub(super) fn values(&self, figure: impl Fn(&RunResult) -> Option<f64>) -> Option<Vec<f64>> {
        let of_report = |runs: &Vec<&RunResult>| runs.iter().map(|run| figure(run)).collect::<Option<Vec<_>>>();
        let reports: Vec<_> = self.0.iter().map(of_report).collect::<Option<_>>()?;
        if reports.len() < MIN_RUNS {
            return Some(reports.concat());
        }
        let median = |values: Vec<f64>| Spread::of(values).map(|spread| spread.median);
        reports.into_iter().map(median).collect()
    }
}
