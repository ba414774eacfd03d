//! The forwarded requests to one node: how many may be in flight, and which wait.
//!
//! A request for a locked slot stays in flight until a long script has ended. So each database has a queue of its own,
//! and a share of the limits that the others cannot take. Each also has a [`Window`], so that under overload requests wait here, where they
//! can be refused, instead of taking the link from replication.

use std::collections::VecDeque;
use std::time::Instant;

use generation_proto::overload::{REQUEST_BYTES, Window};

/// What may be in flight to one node: calls, the requests in them, and the bytes at which no more are added.
pub(super) const LIMIT: InFlight = InFlight {
    calls: 1_024,
    requests: 16_384,
    bytes: 4 << 20,
};

/// A database may have one in so many parts of that, whatever the others have.
const SHARE: usize = 8;

/// A database is busy when it has at least so many requests and so many bytes in flight.
const BUSY_REQUESTS: usize = 16;
const BUSY_BYTES: usize = 128 << 10;

/// An amount of forwarded requests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct InFlight {
    pub(super) calls: usize,
    pub(super) requests: usize,
    pub(super) bytes: usize,
}

impl InFlight {
    const fn has_room(&self, needs_call: bool, parts: usize) -> bool {
        self.requests < LIMIT.requests / parts
            && self.bytes < LIMIT.bytes / parts
            && (!needs_call || self.calls < LIMIT.calls / parts)
    }
}

#[derive(Debug, Default)]
struct Lane {
    in_flight: InFlight,
    waiting: VecDeque<usize>,
    window: Window<Instant>,
}

/// See the module. Requests are known by their tickets.
#[derive(Debug, Default)]
pub(super) struct Link {
    in_flight: InFlight,
    /// By database.
    lanes: Vec<Lane>,
}

impl Link {
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.requests == 0 && self.lanes.iter().all(|lane| lane.waiting.is_empty())
    }

    /// The databases that may have requests.
    pub(super) const fn databases(&self) -> std::ops::Range<usize> {
        0..self.lanes.len()
    }

    /// The tickets of a database that wait, the first one first.
    pub(super) fn waiting(&mut self, database: usize) -> &mut VecDeque<usize> {
        if self.lanes.len() <= database {
            self.lanes.resize_with(database + 1, Lane::default);
        }
        &mut self.lanes[database].waiting
    }

    /// The window of a database that has had requests.
    pub(super) fn window(&mut self, database: usize) -> &mut Window<Instant> {
        &mut self.lanes[database].window
    }

    /// Whether a database may send another request. Its window learns only from answers, which a full link delays. So a busy database
    /// also waits while the connection `has_backlog`, where its requests would wait as long and could not be refused.
    #[inline]
    pub(super) fn admits(&mut self, database: usize, now: Instant, has_backlog: impl FnOnce() -> bool) -> bool {
        let Lane { in_flight, window, .. } = &mut self.lanes[database];
        window.admits(now, in_flight.bytes + in_flight.requests * REQUEST_BYTES)
            && (in_flight.bytes < BUSY_BYTES || in_flight.requests < BUSY_REQUESTS || !has_backlog())
    }

    /// Counts a request of `bytes` as in flight, and a call if it needs one. Returns `false` if there is no room.
    pub(super) fn start(&mut self, database: usize, needs_call: bool, bytes: usize) -> bool {
        let own = &mut self.lanes[database].in_flight;
        if !self.in_flight.has_room(needs_call, 1) && !own.has_room(needs_call, SHARE) {
            return false;
        }
        for count in [own, &mut self.in_flight] {
            count.calls += usize::from(needs_call);
            count.requests += 1;
            count.bytes += bytes;
        }
        true
    }

    /// Takes back what [`Link::start`] has counted.
    pub(super) fn end(&mut self, database: usize, had_call: bool, bytes: usize) {
        for count in [&mut self.lanes[database].in_flight, &mut self.in_flight] {
            count.calls -= usize::from(had_call);
            count.requests -= 1;
            count.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_whose_requests_wait_leaves_each_other_its_share() {
        let mut link = Link::default();
        link.waiting(1);
        let mut started = |database, bytes| (0..9_999).take_while(|_| link.start(database, true, bytes)).count();
        assert_eq!([started(1, 10), started(0, 10)], [1_024, 128]);
        (0..128).for_each(|_| link.end(0, true, 10));
        assert!(link.start(0, true, 1 << 20) && !link.start(0, true, 10));
    }
}
