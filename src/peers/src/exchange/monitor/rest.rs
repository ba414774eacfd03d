//! Lets the failure detector run less often while every node answers.
//!
//! A *step* is one run of the detector, in which it sends its pings. During a *rest*, steps are up to [`REST_INTERVAL`] apart instead of
//! one ordinary interval, but each gap counts as one ordinary interval of silence. The core *offers* a rest by naming the time of the next
//! step.
//!
//! During a rest, a node is *overdue* when its next ping or pong, or its reply to a call, is more than [`GRACE`] later than expected. That
//! ends the rest at once: the node's port is probed, and its silence is counted from the unanswered message, as it would be at the ordinary
//! interval.

use std::time::{Duration, Instant};

use generation_quic::Timers;

/// The longest time between two steps of a resting detector.
pub const REST_INTERVAL: Duration = Duration::from_millis(250);

/// How much later than expected an answer may arrive.
const GRACE: Duration = Duration::from_millis(50);

/// The state of the failure detector's rest. Nodes are identified by their index.
#[derive(Debug, Default)]
pub(super) struct Rest {
    offered_until: Option<Instant>,
    /// Time of the next step during a rest, and otherwise `None`.
    until: Option<Instant>,
    /// When each live node becomes overdue.
    deadlines: Timers,
    /// When the last rest ended.
    ended_at: Option<Instant>,
}

impl Rest {
    #[inline]
    pub(super) const fn is_resting(&self) -> bool {
        self.until.is_some()
    }

    /// When the first node becomes overdue.
    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.next()
    }

    pub(super) const fn offer(&mut self, until: Option<Instant>) {
        self.offered_until = until;
    }

    /// Begins or extends a rest, and returns the time of the next step, or `None` if no rest is offered. Call it after a step at which no
    /// node was silent. `nodes` are the live nodes.
    pub(super) fn begin(&mut self, now: Instant, nodes: impl Iterator<Item = usize>) -> Option<Instant> {
        let until = self.offered_until.filter(|until| now < *until)?;
        if self.until.replace(until).is_none() {
            nodes.for_each(|node| self.note_message(node, now));
        }
        Some(until)
    }

    pub(super) fn end(&mut self, now: Instant) {
        if self.until.take().is_some() {
            self.deadlines = Timers::default();
            self.ended_at = Some(now);
        }
    }

    /// Notes a message from a node. Its next ping or pong is due within an interval.
    #[inline]
    pub(super) fn note_message(&mut self, node: usize, now: Instant) {
        if self.is_resting() {
            self.deadlines.set(node as u32, Some(now + REST_INTERVAL + GRACE));
        }
    }

    /// Records that a call was sent to a node whose round-trip time is `rtt`. The node must answer within two round trips and [`GRACE`].
    pub(super) fn called(&mut self, node: usize, now: Instant, rtt: Duration) {
        if self.is_resting() {
            self.deadlines.arm(node as u32, now + GRACE + 2 * rtt);
        }
    }

    pub(super) fn next_overdue(&mut self, now: Instant) -> Option<usize> {
        self.deadlines.pop_due(now).map(|node| node as usize)
    }

    /// Returns the earliest time from which a node's silence may be counted, or `None` if there has been no rest.
    ///
    /// After a rest, that is one ordinary `interval` before the first message that can have gone unanswered. During a rest, that message is
    /// assumed to be [`REST_INTERVAL`] after the next step. An overdue node ends the rest before then, so the caller needs no timer of its
    /// own.
    pub(super) fn silence_counts_from(&self, interval: Duration) -> Option<Instant> {
        let ahead = self.until.map(|until| until + REST_INTERVAL);
        let asked_at = ahead.or_else(|| self.ended_at?.checked_sub(GRACE))?;
        asked_at.checked_sub(interval)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_node_is_overdue_soon_after_an_unanswered_ping_or_call() {
        let start = test_origin();
        let mut rest = Rest::default();
        assert_eq!(rest.begin(start, 0..2), None, "nothing was offered");
        rest.offer(Some(start + REST_INTERVAL));
        assert_eq!(rest.begin(start, 0..2), Some(start + REST_INTERVAL));
        rest.called(0, start + ms(10), ms(1));
        assert_eq!(rest.next_deadline(), Some(start + ms(62)));
        rest.note_message(0, start + ms(11));
        assert_eq!(rest.next_overdue(start + ms(299)), None);
        assert_eq!(rest.next_overdue(start + ms(300)), Some(1));
        assert_eq!(rest.next_overdue(start + ms(300)), None);
        rest.end(start + ms(300));
        assert_eq!(rest.next_deadline(), None);
        assert_eq!(rest.silence_counts_from(ms(100)), Some(start + ms(150)));
    }
}
