//! Bounds a task, and cuts it into slices. A *step* is a few nanoseconds of work; an instruction takes two to ten.
//!
//! Steps make both bounds deterministic under a clock that stands still. Time covers steps that are slow, such as cache misses.

use std::rc::Rc;
use std::time::{Duration, Instant};

/// The steps of one task, or of one slice of a task that is not bounded.
pub const MAX_STEPS: usize = 50_000_000;
/// The time of a bounded task, without its pauses.
pub const MAX_TIME: Duration = Duration::from_millis(250);

/// The steps after which a task is paused.
pub const SLICE_STEPS: usize = 1_000_000;
const SLICE_TIME: Duration = Duration::from_millis(2);

/// The steps between two readings of the clock.
pub(crate) const QUANTUM: usize = 1_024;

/// The most that the time between two readings counts as, so that a preempted thread does not fail a short script.
const MAX_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes that are copied or compared in one step, as in `metered.h`.
pub(crate) const BYTES_PER_STEP: usize = 64;
/// Bytes that are copied or scanned between two charges.
pub(crate) const PIECE_BYTES: usize = 16 << 10;

/// Reads the monotonic clock.
pub type Clock = Rc<dyn Fn() -> Instant>;

pub(crate) enum Verdict {
    Continue,
    Pause,
    Stop(String),
}

#[derive(Clone, Copy, Default)]
struct Usage {
    steps: usize,
    time: Duration,
}

pub(crate) struct Meter {
    clock: Clock,
    read_at: Instant,
    task: Usage,
    slice: Usage,
    /// If not, the caller stops a task between its slices.
    pub(crate) is_bounded: bool,
}

impl Meter {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            read_at: clock(),
            clock,
            task: Usage::default(),
            slice: Usage::default(),
            is_bounded: true,
        }
    }

    pub(crate) fn start_task(&mut self) {
        self.task = Usage::default();
    }

    pub(crate) fn start_slice(&mut self) {
        (self.slice, self.read_at) = (Usage::default(), (self.clock)());
        if !self.is_bounded {
            self.task = Usage::default();
        }
    }

    pub(crate) fn count(&mut self, steps: usize) {
        self.task.steps += steps;
        self.slice.steps += steps;
    }

    /// The steps and the time of the current slice, as of the last reading.
    pub(crate) fn slice(&self) -> (usize, Duration) {
        (self.slice.steps, self.slice.time)
    }

    /// Reads the clock.
    pub(crate) fn judge(&mut self) -> Verdict {
        let now = (self.clock)();
        let interval = now.saturating_duration_since(self.read_at).min(MAX_INTERVAL);
        self.read_at = now;
        self.task.time += interval;
        self.slice.time += interval;
        if self.task.steps > MAX_STEPS {
            Verdict::Stop(format!("it exceeded {MAX_STEPS} steps"))
        } else if self.task.time > MAX_TIME {
            Verdict::Stop(format!("it exceeded {MAX_TIME:?}"))
        } else if self.slice.steps >= SLICE_STEPS || self.slice.time >= SLICE_TIME {
            Verdict::Pause
        } else {
            Verdict::Continue
        }
    }
}
