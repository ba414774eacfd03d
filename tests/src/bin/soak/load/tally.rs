//! How one application was served.

use std::fmt;
use std::time::{Duration, Instant};

/// An application that gets no answer for this long has stalled. A client may wait for a timeout at each node that is lost.
const STALL: Duration = Duration::from_secs(45);

/// Wrong answers that are shown.
const SHOWN: usize = 5;

/// See the module.
#[derive(Debug)]
pub(crate) struct Tally {
    name: &'static str,
    answered: u64,
    failed: u64,
    last_error: String,
    last_answer: Instant,
    longest_gap: Duration,
    wrong: Vec<String>,
    /// Bytes of the values whose writes were acknowledged.
    pub(crate) written_bytes: u64,
}

impl Tally {
    pub(crate) const HEADING: &str = "application           answered   failed  longest gap, s  last error";

    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            answered: 0,
            failed: 0,
            last_error: String::new(),
            last_answer: Instant::now(),
            longest_gap: Duration::ZERO,
            wrong: Vec::new(),
            written_bytes: 0,
        }
    }

    pub(super) fn count<T>(&mut self, outcome: Result<T, impl fmt::Display>) -> Option<T> {
        match &outcome {
            Ok(_) => {
                self.answered += 1;
                self.end_gap();
            }
            Err(error) => (self.failed, self.last_error) = (self.failed + 1, error.to_string()),
        }
        outcome.ok()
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
        let Self {
            name,
            answered,
            failed,
            last_error,
            ..
        } = self;
        let gap = self.longest_gap.as_secs_f64();
        write!(f, "{name:20}{answered:10}{failed:9}{gap:16.1}  {last_error:.100}")
    }
}
