//! How one application was served.

use std::fmt;
use std::time::{Duration, Instant};

use super::StepError;

/// An application that gets no answer for this long has stalled. A client may wait for a timeout at each node that is lost.
const STALL: Duration = Duration::from_secs(45);

/// Wrong answers that are shown.
const SHOWN: usize = 5;

/// A step that got an error, or no answer. Its times count from the start of the run.
#[derive(Debug)]
pub(crate) struct FailedStep {
    pub(crate) application: &'static str,
    /// The earliest time at which its cause may have arisen.
    pub(crate) earliest: Duration,
    /// When the application noticed it.
    pub(crate) at: Duration,
    pub(crate) error: StepError,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Tally {
    name: &'static str,
    /// The start of the run.
    began: Instant,
    answered: u64,
    failed: Vec<FailedStep>,
    last_answer: Instant,
    longest_gap: Duration,
    wrong: Vec<String>,
    /// Bytes of the values whose writes were acknowledged.
    pub(crate) written_bytes: u64,
}

impl Tally {
    pub(crate) const HEADING: &str = "application           answered   failed  longest gap, s";

    pub(super) fn new(name: &'static str, began: Instant) -> Self {
        Self {
            name,
            began,
            answered: 0,
            failed: Vec::new(),
            last_answer: Instant::now(),
            longest_gap: Duration::ZERO,
            wrong: Vec::new(),
            written_bytes: 0,
        }
    }

    /// An empty tally for another thread of the same application.
    pub(super) fn fork(&self) -> Self {
        Self::new(self.name, self.began)
    }

    /// Takes over the failed steps of a [fork](Self::fork). Its answers do not count, so they hide no stall.
    pub(super) fn join(&mut self, fork: Self) {
        self.failed.extend(fork.failed);
    }

    pub(super) fn count<T>(&mut self, outcome: Result<T, impl Into<StepError>>) -> Option<T> {
        self.count_since(Instant::now(), outcome)
    }

    /// Counts a step that finds a failure only when it looks, and has last looked at `earliest`.
    pub(super) fn count_since<T>(&mut self, earliest: Instant, outcome: Result<T, impl Into<StepError>>) -> Option<T> {
        match outcome {
            Ok(answer) => {
                self.answered += 1;
                self.end_gap();
                Some(answer)
            }
            Err(error) => {
                self.failed.push(FailedStep {
                    application: self.name,
                    earliest: earliest.duration_since(self.began),
                    at: self.began.elapsed(),
                    error: error.into(),
                });
                None
            }
        }
    }

    pub(crate) fn failed_steps(&self) -> &[FailedStep] {
        &self.failed
    }

    /// Fails the run unless an answer `is_right`.
    pub(super) fn check(&mut self, is_right: bool, text: impl FnOnce() -> String) {
        if !is_right && self.wrong.len() < SHOWN {
            self.wrong.push(text());
        }
    }

    pub(super) fn finish(mut self) -> Self {
        self.end_gap();
        self
    }

    fn end_gap(&mut self) {
        self.longest_gap = self.longest_gap.max(self.last_answer.elapsed());
        self.last_answer = Instant::now();
    }

    pub(crate) fn failures(&self) -> impl Iterator<Item = String> {
        let stall = (self.longest_gap > STALL).then(|| format!("no answer for {:.0?}", self.longest_gap));
        let all = self.wrong.iter().cloned().chain(stall);
        all.map(|text| format!("{}: {text}", self.name))
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name;
        let answered = self.answered;
        let failed = self.failed.len();
        let gap = self.longest_gap.as_secs_f64();
        write!(f, "{name:20}{answered:10}{failed:9}{gap:16.1}")
    }
}
