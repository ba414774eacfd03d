//! The requests that wait, in their lanes, and the grants that count. A holder has at most one *claim* of each class.

use std::collections::BTreeMap;
use std::time::Instant;

use super::{Class, Granted, Holder, Identity, Request};

/// The waiters that keep their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) frontend: u8,
    identity: Identity,
    class: Class,
    pub(super) is_short: bool,
}

/// A request that waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waiter {
    pub(super) request: Request,
    pub(super) lane: Lane,
    /// The order of its holder's first request among all.
    pub(super) ticket: u64,
    pub(super) since: Instant,
}

#[derive(Debug)]
struct Claim {
    ticket: u64,
    granted: Granted,
    granted_at: Instant,
    /// Where it waits for more.
    lane: Option<Lane>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Claims {
    by_holder: BTreeMap<(Holder, Class), Claim>,
    /// No lane is empty.
    lanes: BTreeMap<Lane, BTreeMap<u64, Waiter>>,
    granted: BTreeMap<u8, Granted>,
    tickets: u64,
}

impl Claims {
    pub(super) fn contains(&self, holder: Holder, class: Class) -> bool {
        self.by_holder.contains_key(&(holder, class))
    }

    pub(super) fn is_waiting(&self, holder: Holder, class: Class) -> bool {
        let claim = self.by_holder.get(&(holder, class));
        claim.is_some_and(|claim| claim.lane.is_some())
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.lanes.is_empty()
    }

    pub(super) fn has_any(&self, frontend: u8) -> bool {
        self.of_frontend(frontend).next().is_some()
    }

    pub(super) fn granted(&self, frontend: u8) -> Granted {
        self.granted.get(&frontend).copied().unwrap_or_default()
    }

    /// The oldest waiter of each lane.
    pub(super) fn heads(&self) -> impl Iterator<Item = Waiter> {
        self.lanes.values().filter_map(|lane| lane.values().next().copied())
    }

    /// The grants of a front end whose holders do not wait for more, each with its time.
    pub(super) fn grants(&self, frontend: u8) -> impl Iterator<Item = (Holder, Class, Instant)> {
        let grants = self.of_frontend(frontend).filter(|(_, claim)| claim.lane.is_none());
        grants.map(|(&(holder, class), claim)| (holder, class, claim.granted_at))
    }

    pub(super) fn lane_of(&self, request: &Request) -> Lane {
        let claim = self.by_holder.get(&(request.holder, request.class));
        let bytes = request.bytes + claim.map_or(0, |claim| claim.granted.bytes);
        Lane {
            frontend: request.holder.frontend,
            identity: request.identity,
            class: request.class,
            is_short: bytes <= request.class.short_bytes(),
        }
    }

    /// Whether a request would be the oldest of a lane.
    pub(super) fn would_lead(&self, lane: Lane, request: &Request) -> bool {
        let claim = self.by_holder.get(&(request.holder, request.class));
        let oldest = self.lanes.get(&lane).and_then(|lane| lane.keys().next());
        oldest.is_none_or(|oldest| claim.is_some_and(|claim| claim.ticket < *oldest))
    }

    pub(super) fn enqueue(&mut self, lane: Lane, request: &Request, now: Instant) {
        let claim = self.claim(request, now);
        claim.lane = Some(lane);
        let waiter = Waiter {
            request: *request,
            lane,
            ticket: claim.ticket,
            since: now,
        };
        self.lanes.entry(lane).or_default().insert(waiter.ticket, waiter);
    }

    /// Adds the bytes of a request to its holder's grant, and ends its wait.
    ///
    /// Input that outgrows the short size keeps its short part. Otherwise short requests could begin without end, and all turn out to be
    /// long.
    pub(super) fn grant(&mut self, request: &Request, now: Instant) {
        let is_short_input = request.class == Class::Input && self.lane_of(request).is_short;
        let add = |granted: &mut Granted| {
            granted.bytes += request.bytes;
            granted.short_input_bytes += if is_short_input { request.bytes } else { 0 };
        };
        add(self.granted.entry(request.holder.frontend).or_default());
        let claim = self.claim(request, now);
        add(&mut claim.granted);
        claim.granted_at = now;
        let ticket = claim.ticket;
        let lane = claim.lane.take();
        self.leave(lane, ticket);
    }

    /// Ends a claim, if there is one. Returns the bytes that it had been granted.
    pub(super) fn remove(&mut self, holder: Holder, class: Class) -> usize {
        let Some(claim) = self.by_holder.remove(&(holder, class)) else {
            return 0;
        };
        self.leave(claim.lane, claim.ticket);
        let granted = self.granted.entry(holder.frontend).or_default();
        granted.bytes -= claim.granted.bytes;
        granted.short_input_bytes -= claim.granted.short_input_bytes;
        claim.granted.bytes
    }

    fn claim(&mut self, request: &Request, now: Instant) -> &mut Claim {
        self.tickets += 1;
        self.by_holder.entry((request.holder, request.class)).or_insert(Claim {
            ticket: self.tickets,
            granted: Granted::default(),
            granted_at: now,
            lane: None,
        })
    }

    fn leave(&mut self, lane: Option<Lane>, ticket: u64) {
        if let Some(lane) = lane
            && let Some(waiters) = self.lanes.get_mut(&lane)
        {
            waiters.remove(&ticket);
            if waiters.is_empty() {
                self.lanes.remove(&lane);
            }
        }
    }

    fn of_frontend(&self, frontend: u8) -> impl Iterator<Item = (&(Holder, Class), &Claim)> {
        let holder = |number| Holder { frontend, number };
        self.by_holder
            .range((holder(0), Class::Input)..=(holder(u64::MAX), Class::Output))
    }
}
