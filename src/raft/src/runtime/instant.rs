//! Monotonic time of the current environment. Within a core's turn it is the [time of the turn](super::turn).

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::{Duration, Instant};

use super::{ambient, turn};

/// The time of the turn; outside a turn, the clock's.
#[inline]
pub(super) fn now() -> Instant {
    turn::time().unwrap_or_else(read_clock)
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
    pub fn precise() -> Self {
        let now = ambient::current().now();
        if turn::time().is_some() {
            turn::begin(now);
        }
        Self(now)
    }

    /// The same as a moment of [`generation_env::Environment::now`].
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

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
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
