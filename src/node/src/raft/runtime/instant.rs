//! Monotonic time of the current environment.
//!
//! Within a core's turn it is the *time of the turn*: the clock is read once, after the turn's datagrams were taken from the socket. So it is
//! never before the sending of a message that the turn handles, and never after that of one which it sends. A lease that a follower grants
//! and that its leader counts on errs on the safe side at both ends. Code that measures its own work, or relies on a lease, calls
//! [`CoreInstant::precise`].

use std::cell::Cell;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::{Duration, Instant};

use super::ambient;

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
pub(super) fn begin_turn(now: Instant) {
    TIMES.set(Times {
        turn: Some(now),
        ..TIMES.get()
    });
}

/// The time of the turn; outside a turn, the clock's.
#[inline]
pub(super) fn now() -> Instant {
    TIMES.get().turn.unwrap_or_else(read_clock)
}

#[inline]
pub(super) fn turn_time() -> Option<Instant> {
    TIMES.get().turn
}

/// As [`Ambient::origin`](super::Ambient::origin).
#[inline]
pub(super) fn origin() -> Instant {
    let origin = TIMES.get().origin;
    origin.expect("invariant: what reaches openraft runs within an environment")
}

#[cold]
fn read_clock() -> Instant {
    ambient::current().now()
}

/// A moment on the current core's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoreInstant(Instant);

impl CoreInstant {
    /// Reads the clock. The time of the turn advances to it.
    pub(crate) fn precise() -> Self {
        let now = ambient::current().now();
        if turn_time().is_some() {
            begin_turn(now);
        }
        Self(now)
    }

    /// The same as a moment of [`crate::env::Env::now`].
    pub fn get(self) -> Instant {
        self.0
    }
}

impl From<Instant> for CoreInstant {
    fn from(instant: Instant) -> Self {
        Self(instant)
    }
}

impl openraft_rt::Instant for CoreInstant {
    #[inline]
    fn now() -> Self {
        Self(now())
    }
}

impl Add<Duration> for CoreInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for CoreInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for CoreInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        let earlier = self.0.checked_sub(duration);
        Self(earlier.expect("invariant: nobody asks for a time before the machine was started"))
    }
}

impl Sub for CoreInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

impl SubAssign<Duration> for CoreInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}
