//! Decides when a cache unmaps the pages of its program, in place of a small cut of its [loan](super::loan).
//!
//! Code that ran once, as for a split or a status, stays resident and can fill a small headroom. Code that is in use is mapped again within
//! a moment, and only then do entries have to go.

use std::time::{Duration, Instant};

/// The time in which the code that is in use has been mapped again.
const REMAPPING: Duration = Duration::from_secs(1);

/// The most unmappings that may follow each other with pauses below [`QUIET`]. Code that runs every few seconds needs room too.
const MAX_IN_SERIES: u8 = 4;
const QUIET: Duration = Duration::from_mins(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Unmapping {
    last_at: Option<Instant>,
    in_series: u8,
    /// The node has been above its line ever since the last unmapping.
    is_spent: bool,
}

impl Unmapping {
    /// Takes a measurement, which `is_over` the line at which the node cuts. Returns whether the program is to be unmapped.
    pub(super) fn observe(&mut self, now: Instant, is_over: bool) -> bool {
        if self.is_pending(now) {
            return false;
        }
        if self.last_at.take_if(|at| *at + QUIET <= now).is_some() {
            self.in_series = 0;
        }
        let is_due = is_over && !self.is_spent && self.in_series < MAX_IN_SERIES;
        self.is_spent = is_over;
        if is_due {
            (self.last_at, self.in_series) = (Some(now), self.in_series + 1);
        }
        is_due
    }

    /// Whether the resident size does not show yet what the last unmapping has gained.
    pub(super) fn is_pending(&self, now: Instant) -> bool {
        self.last_at.is_some_and(|at| now < at + REMAPPING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::time::test_origin;

    #[test]
    fn it_is_tried_once_for_each_excess_and_not_for_ever() {
        let (mut unmapping, start) = (Unmapping::default(), test_origin());
        let mut at = |seconds, is_over| unmapping.observe(start + Duration::from_secs(seconds), is_over);
        assert_eq!([at(0, true), at(1, true), at(2, true)], [true, false, false]);
        let again = [4, 6, 8, 10].map(|second| !at(second, false) && at(second + 1, true));
        assert_eq!(again, [true, true, true, false]);
        assert!(!at(70, false) && at(71, true));
    }
}
