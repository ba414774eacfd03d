//! The wait of a beat for the clients that were just answered, who usually send again.
//!
//! # Invariants
//! - A wait ends when most of the expected writes have arrived, at any shard of the core, so a lone client never waits. Joining it does not
//!   extend it.
//! - Whether they come in time is watched even if no beat waits for them. If they did not last time, only a busy core waits.

use std::cell::Cell;
use std::time::Instant;

/// The time in which answered clients are expected back.
#[derive(Debug, Clone, Copy)]
struct Window {
    until: Instant,
    /// The writes that have been answered, and those that were waiting then.
    expected: usize,
    /// Those that were waiting, and those that have arrived since.
    present: usize,
    /// The next beat waits for it.
    holds: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Lingering {
    window: Cell<Option<Window>>,
    /// The clients of the last window with several did not come back.
    was_in_vain: Cell<bool>,
}

impl Lingering {
    /// Until when the next beat waits, if it does.
    #[inline]
    pub(super) fn until(&self) -> Option<Instant> {
        let window = self.window.get().filter(|window| window.holds);
        window.map(|window| window.until)
    }

    /// Adds answered writes to the open window. Returns whether there is one.
    pub(super) fn join(&self, now: Instant, answered: usize) -> bool {
        let joined = self.open_window(now).map(|window| Window {
            expected: window.expected + answered,
            ..window
        });
        self.window.set(joined);
        joined.is_some()
    }

    /// Opens a window for so many answered writes, beside those that are `waiting`.
    pub(super) fn open(&self, until: Instant, (answered, waiting): (usize, usize), is_busy: bool) {
        self.window.set(Some(Window {
            until,
            expected: answered + waiting,
            present: waiting,
            holds: is_busy || !self.was_in_vain.get(),
        }));
    }

    /// Counts writes that have arrived, and closes the window if most of those expected have.
    #[inline]
    pub(super) fn arrive(&self, now: Instant, writes: usize) {
        let window = self.open_window(now).and_then(|window| {
            let present = window.present + writes;
            let is_complete = present * 8 >= window.expected * 7;
            if is_complete && writes > 0 && window.expected > 1 {
                self.was_in_vain.set(false);
            }
            (!is_complete).then_some(Window { present, ..window })
        });
        self.window.set(window);
    }

    /// The beat has come.
    #[inline]
    pub(super) fn release(&self) {
        let released = |window| Window { holds: false, ..window };
        self.window.update(|window| window.map(released));
    }

    /// Takes the window, unless it has run out.
    #[inline]
    fn open_window(&self, now: Instant) -> Option<Window> {
        let window = self.window.take()?;
        if window.until <= now && window.expected > 1 {
            self.was_in_vain.set(true);
        }
        (now < window.until).then_some(window)
    }
}
