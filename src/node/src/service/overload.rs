//! Judges at each tick whether the core is overloaded, for its counters.

use std::time::{Duration, Instant};

use generation_env::types::stats::NodeStats;

/// A core is reported as overloaded while its overloaded time has exceeded the rest by so much.
const REPORTED: Duration = Duration::from_secs(1);

/// The most of that excess that is remembered.
const REMEMBERED: Duration = Duration::from_secs(5);

/// How long a refusal counts. Senders slow down after one, and take a few commits to reach the limit again.
const REFUSAL_TIME: Duration = Duration::from_millis(900);

/// The most that one tick counts for, because a pause of the process is no overload.
const LONGEST_TICK: Duration = Duration::from_millis(250);

/// What the core has seen since its last tick.
#[derive(Debug, Default)]
pub(super) struct Overload {
    /// A turn has taken all the input that waited.
    pub(super) has_caught_up: bool,
    ticked: Option<Instant>,
    /// The count of refusals, and when it last rose.
    shed: u64,
    shed_at: Option<Instant>,
    excess: Duration,
}

impl Overload {
    pub(super) fn tick(&mut self, now: Instant, stats: &mut NodeStats) {
        let elapsed = (now - self.ticked.replace(now).unwrap_or(now)).min(LONGEST_TICK);
        if std::mem::replace(&mut self.shed, stats.requests_shed) < stats.requests_shed {
            self.shed_at = Some(now);
        }
        if !std::mem::take(&mut self.has_caught_up) || self.shed_at.is_some_and(|at| now < at + REFUSAL_TIME) {
            stats.overloaded_ms += elapsed.as_millis() as u64;
            self.excess = (self.excess + elapsed).min(REMEMBERED);
        } else {
            self.excess = self.excess.saturating_sub(elapsed);
        }
        stats.overloaded_cores = (self.excess > REPORTED).into();
    }
}
