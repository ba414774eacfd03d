//! The *time of the turn*: within a core's turn the clock is read once, after the turn's datagrams were taken from the socket.
//!
//! So it is never before the sending of a message that the turn handles, and never after that of one which it sends. A lease that a follower
//! grants and that its leader counts on errs on the safe side at both ends. Code that measures its own work, or relies on a lease, calls
//! `CoreInstant::precise`.

use std::cell::Cell;
use std::time::Instant;

/// What is known of the current environment's clock without reading it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    origin: Option<Instant>,
    turn: Option<Instant>,
}

thread_local! {
    static TIMES: Cell<Times> = const { Cell::new(Times { origin: None, turn: None }) };
}

impl Times {
    /// Those of an environment outside a turn.
    pub(super) const fn of(origin: Instant) -> Self {
        Self {
            origin: Some(origin),
            turn: None,
        }
    }

    /// Makes these the current ones, and returns the previous.
    pub(super) fn install(self) -> Self {
        TIMES.replace(self)
    }
}

/// Sets the time of the turn, until the environment is left.
#[inline]
pub(super) fn begin(now: Instant) {
    TIMES.set(Times {
        turn: Some(now),
        ..TIMES.get()
    });
}

/// `None` outside a turn.
#[inline]
pub(super) fn time() -> Option<Instant> {
    TIMES.get().turn
}

/// The origin of the current environment's clock.
#[inline]
pub(super) fn origin() -> Instant {
    let origin = TIMES.get().origin;
    origin.expect("invariant: what reaches openraft runs within an environment")
}
