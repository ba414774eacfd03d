//! Bounds one run of a script. Instructions are the limit that scripts meet; time is a backstop for instructions on huge strings.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

const MAX_INSTRUCTIONS: usize = 5_000_000;
const MAX_TIME: Duration = Duration::from_millis(250);

/// The most that the time between two charges counts as, so that a preempted thread does not fail a short script.
const MAX_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the monotonic clock.
pub type Clock = Rc<dyn Fn() -> Instant>;

pub(super) struct Meter {
    clock: Clock,
    instructions: Cell<usize>,
    total: Cell<usize>,
    time: Cell<Duration>,
    last: Cell<Instant>,
}

impl Meter {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            last: Cell::new(clock()),
            clock,
            instructions: Cell::new(0),
            total: Cell::new(0),
            time: Cell::default(),
        }
    }

    pub(super) fn restart(&self) {
        self.instructions.set(0);
        self.time.take();
        self.last.set((self.clock)());
    }

    /// Counts instructions, and fails from when a limit is exceeded.
    pub(super) fn charge(&self, instructions: usize) -> mlua::Result<()> {
        let now = (self.clock)();
        let interval = now.saturating_duration_since(self.last.replace(now));
        self.time.set(self.time.get() + interval.min(MAX_INTERVAL));
        // A slow instruction also takes its time from the core's turn.
        let slow = interval.as_micros() as usize * 50;
        self.total.set(
            self.total
                .get()
                .wrapping_add(instructions.max(slow).min(MAX_INSTRUCTIONS)),
        );
        self.count(instructions)
    }

    /// As [`Meter::charge`], without a look at the clock.
    pub(super) fn count(&self, instructions: usize) -> mlua::Result<()> {
        self.instructions
            .set(self.instructions.get().saturating_add(instructions));
        self.exceeded().map_or(Ok(()), |limit| Err(mlua::Error::runtime(limit)))
    }

    pub(super) fn left(&self) -> usize {
        MAX_INSTRUCTIONS.saturating_sub(self.instructions.get())
    }

    /// The work of all runs, in instructions. It wraps.
    pub(super) fn total(&self) -> usize {
        self.total.get()
    }

    /// The limit that this run has exceeded.
    pub(super) fn exceeded(&self) -> Option<String> {
        if self.instructions.get() > MAX_INSTRUCTIONS {
            return Some(format!("{MAX_INSTRUCTIONS} instructions"));
        }
        (self.time.get() > MAX_TIME).then(|| format!("{MAX_TIME:?}"))
    }
}
