//! The leader lease: for an election timeout after acknowledging a leader, a follower votes for nobody else.
//!
//! # Invariants
//! - Only two thirds of that time are relied on, which allows for clock drift.
//! - The monotonic clock stops while the machine is suspended, so acknowledgements from before a suspension do not count.
//! - A leadership transfer ends the lease for the rest of the term, because followers vote for its target at once.

use std::cell::Cell;
use std::time::Duration;

use generation_engine::mutants::{Mutant, active};

use crate::runtime::CoreInstant;

/// A shorter gap between the monotonic clock and the time since boot is no suspension: the two are read one after the other.
const MIN_SUSPENSION: Duration = Duration::from_millis(5);

/// The events that invalidate a leader's lease.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// For how long the machine has been suspended in all, and when that was last seen to grow.
    last_resume: Cell<Option<(Duration, CoreInstant)>>,
    transferred_term: Cell<Option<u64>>,
}

impl Lease {
    /// For how long after a majority's acknowledgement the lease is relied on.
    pub(super) fn duration(election_max: Duration) -> Duration {
        election_max * 2 / 3
    }

    /// Records a leadership transfer. Returns whether it is the first in `term`.
    pub(super) fn note_transfer(&self, term: u64) -> bool {
        self.transferred_term.replace(Some(term)) != Some(term)
    }

    pub(super) fn is_transferred(&self, term: u64) -> bool {
        self.transferred_term.get() == Some(term)
    }

    /// Whether a majority's acknowledgement at `acked` still holds. `suspended` is the machine's total time in suspension.
    pub(super) fn is_valid(
        &self,
        now: CoreInstant,
        suspended: Duration,
        acked: Option<CoreInstant>,
        election_max: Duration,
    ) -> bool {
        let resume = match self.last_resume.get() {
            Some((known, at)) if suspended < known + MIN_SUSPENSION => (known, at),
            _ => (suspended, now),
        };
        self.last_resume.set(Some(resume));
        if active(Mutant::LeaseWithoutMargin) {
            return acked.is_some_and(|acked| now < acked + election_max);
        }
        acked.is_some_and(|acked| acked > resume.1 && now < acked + Self::duration(election_max))
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// Asks one lease about times in milliseconds: now, total suspension, acknowledgement. The election timeout is 300 ms.
    fn lease() -> impl Fn(u64, u64, u64) -> bool {
        let (lease, origin, ms) = (
            Lease::default(),
            CoreInstant::from(test_origin()),
            Duration::from_millis,
        );
        assert!(!lease.is_valid(origin, ms(0), None, ms(300)));
        move |now, suspended, acked| lease.is_valid(origin + ms(now), ms(suspended), Some(origin + ms(acked)), ms(300))
    }

    #[test]
    fn a_lease_lasts_two_thirds_of_the_election_timeout() {
        let is_valid = lease();
        assert!(is_valid(209, 0, 10));
        assert!(!is_valid(210, 0, 10));
    }

    #[test]
    fn a_suspension_voids_earlier_acknowledgements() {
        let is_valid = lease();
        assert!(is_valid(20, 4, 10), "jitter between the clocks");
        assert!(!is_valid(30, 60_000, 10));
        assert!(!is_valid(40, 60_000, 30));
        assert!(is_valid(40, 60_000, 31));
    }

    #[test]
    fn a_transfer_counts_for_its_term_only() {
        let lease = Lease::default();
        assert_eq!([3, 3].map(|term| lease.note_transfer(term)), [true, false]);
        assert!(lease.is_transferred(3) && !lease.is_transferred(4));
        assert!(lease.note_transfer(4));
    }
}
