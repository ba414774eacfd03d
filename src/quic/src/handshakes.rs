//! Accepted connections whose handshake has not ended, counted in total and by host.
//!
//! Half of [`Limits::handshakes`] goes to whoever comes first. In the other half a host gets a place only while it holds fewer than a
//! sixteenth of all, so one host that never finishes its handshakes keeps nobody else out. A handshake counts for a host only when its
//! address was validated: otherwise forged packets could use up the share of another. A host's wide connections have a share of their own,
//! so the clients that a node relays do not keep that node out.
//!
//! Beginning a handshake costs a key exchange and a signature, so a turn begins [`PER_TURN`], and the others wait in a [`Backlog`].

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use quinn_proto::Incoming;

use crate::config::Limits;

/// Into how many shares the limit is divided.
const SHARES: usize = 16;

/// Handshakes that one turn begins. A turn is known by its time.
const PER_TURN: usize = 2;

/// The host that an address counts for in per-host limits. In IPv6 that is its /64 network, all of which one machine usually has.
pub fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Whom a handshake counts for: a host, and whether the connection is wide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin(IpAddr, bool);

impl Origin {
    pub(crate) fn new(address: IpAddr, is_wide: bool) -> Self {
        Self(host_of(address), is_wide)
    }
}

/// The place of one handshake, to be given back with [`Handshakes::end`].
#[derive(Debug)]
pub(crate) struct Handshake(Option<Origin>);

#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    total: usize,
    by_host: BTreeMap<Origin, usize>,
}

impl Handshakes {
    /// Whether a client must validate its address first.
    pub(crate) fn needs_retry(&self, limits: &Limits) -> bool {
        self.total >= limits.retry_above.min(limits.handshakes.div_ceil(2))
    }

    /// Whether another handshake from `origin` may begin.
    pub(crate) fn has_room(&self, origin: Origin, limits: &Limits) -> bool {
        let held = self.by_host.get(&origin).copied().unwrap_or(0);
        let has_share = self.total < limits.handshakes / 2 || held < limits.handshakes.div_ceil(SHARES);
        self.total < limits.handshakes && has_share
    }

    /// Counts a handshake, for its `host` if the address was validated.
    pub(crate) fn begin(&mut self, host: Option<Origin>) -> Handshake {
        self.total += 1;
        if let Some(host) = host {
            *self.by_host.entry(host).or_default() += 1;
        }
        Handshake(host)
    }

    /// Frees the place of a handshake, if the connection still holds one.
    pub(crate) fn end(&mut self, place: &mut Option<Handshake>) {
        let Some(Handshake(host)) = place.take() else { return };
        self.total -= 1;
        if let Some(Entry::Occupied(mut held)) = host.map(|host| self.by_host.entry(host)) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

/// A connection attempt that has its place, and waits for a turn.
pub(crate) struct Attempt {
    pub(crate) incoming: Incoming,
    pub(crate) place: Handshake,
    pub(crate) since: Instant,
}

/// The attempts that wait. Their places bound them.
#[derive(Default)]
pub(crate) struct Backlog {
    pub(crate) waiting: VecDeque<Attempt>,
    /// The last turn that has taken any, and how many.
    turn: Option<Instant>,
    taken: usize,
}

impl Backlog {
    /// The next attempt, if this turn may take another.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<Attempt> {
        if self.turn.replace(now) != Some(now) {
            self.taken = 0;
        }
        let attempt = (self.taken < PER_TURN).then(|| self.waiting.pop_front())??;
        self.taken += 1;
        Some(attempt)
    }

    /// When the next turn is due, if any wait.
    #[inline]
    pub(crate) fn next_turn(&self) -> Option<Instant> {
        let turn = self.turn.filter(|_| !self.waiting.is_empty())?;
        Some(turn + Duration::from_micros(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clients_that_a_node_relays_leave_room_for_its_own_connections() {
        let limits = Limits::default();
        let mut handshakes = Handshakes::default();
        let [client, node] = [false, true].map(|is_wide| Origin::new([192, 0, 2, 1].into(), is_wide));
        while handshakes.has_room(client, &limits) {
            handshakes.begin(Some(client));
        }
        assert!(handshakes.has_room(node, &limits));
    }

    #[test]
    fn a_network_of_64_bits_counts_as_one_address() {
        let of = |text: &str| host_of(text.parse().unwrap()).to_string();
        assert_eq!(of("192.0.2.7"), "192.0.2.7");
        assert_eq!(of("::ffff:192.0.2.7"), "192.0.2.7");
        assert_eq!(of("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
    }
}
