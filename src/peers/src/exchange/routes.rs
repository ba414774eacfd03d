//! Through which relay each broken link is reached, and when to probe for another. [`super::relay`] has the protocol.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a dial or a route may go without a response before relays are probed, and the time between two rounds of probes.
pub(super) const PROBE_AFTER: Duration = Duration::from_millis(200);

/// How this core reaches a core whose link is broken.
#[derive(Debug, Default)]
struct Route {
    /// The link to the relay.
    via: Option<usize>,
    /// When the oldest datagram was sent after which nothing has arrived by this route.
    unanswered_since: Option<Instant>,
    /// When the last round of probes was sent, until one is answered.
    probed_at: Option<Instant>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Routes {
    by_link: BTreeMap<usize, Route>,
    /// The driver was given datagrams, so it may have events.
    has_delivered: bool,
}

impl Routes {
    /// The link to the relay of `link`.
    pub(super) fn via(&self, link: usize) -> Option<usize> {
        self.by_link.get(&link)?.via
    }

    /// Records that `link` has answered through `via`.
    pub(super) fn set_via(&mut self, link: usize, via: usize) {
        let route = Route {
            via: Some(via),
            ..Route::default()
        };
        self.by_link.insert(link, route);
    }

    /// When the last round of probes was sent, until one is answered.
    pub(super) fn probed_at(&self, link: usize) -> Option<Instant> {
        self.by_link.get(&link)?.probed_at
    }

    pub(super) fn note_probed(&mut self, link: usize, now: Instant) {
        self.by_link.entry(link).or_default().probed_at = Some(now);
    }

    /// Records that a datagram is sent. Returns whether a new round of probes is allowed.
    pub(super) fn note_sent(&mut self, link: usize, now: Instant) -> bool {
        let route = self.by_link.entry(link).or_default();
        route.unanswered_since.get_or_insert(now);
        route.probed_at.is_none_or(|at| at + PROBE_AFTER <= now)
    }

    /// Whether a link has no relay that `is_connected`, or has waited too long for a response through it.
    pub(super) fn is_silent(&self, link: usize, now: Instant, is_connected: impl FnOnce(usize) -> bool) -> bool {
        self.by_link.get(&link).is_none_or(|route| {
            !route.via.is_some_and(is_connected) || route.unanswered_since.is_some_and(|at| at + PROBE_AFTER <= now)
        })
    }

    pub(super) const fn note_delivered(&mut self) {
        self.has_delivered = true;
    }

    pub(super) const fn take_delivered(&mut self) -> bool {
        std::mem::replace(&mut self.has_delivered, false)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_route_is_silent_from_an_overdue_response_until_the_next() {
        let mut routes = Routes::default();
        let start = test_origin();
        let late = start + PROBE_AFTER;
        assert!(routes.is_silent(0, start, |_| true), "there is no relay");
        routes.set_via(0, 5);
        assert!(routes.note_sent(0, start));
        assert!(!routes.is_silent(0, start, |via| via == 5));
        assert!(routes.is_silent(0, start, |_| false) && routes.is_silent(0, late, |_| true));
        routes.note_probed(0, late);
        assert!(!routes.note_sent(0, late), "a round is under way");
        routes.set_via(0, 6);
        assert!(!routes.is_silent(0, late, |_| true) && routes.probed_at(0).is_none());
    }
}
