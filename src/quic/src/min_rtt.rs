//! Keeps a client's [held acknowledgements](crate::ack_delay) out of the estimate of its round trip.
//!
//! QUIC subtracts the delay that an acknowledgement reports only if the rest is at least `min_rtt` (RFC 9002, section 5.3). That minimum is
//! taken from samples with their delays, so the true round trip is often below it. The whole delay then counts as round trip, and
//! quinn-proto paces the next large reply as if the client were hundreds of milliseconds away.
//!
//! With a minimum of zero, the delay is always subtracted. quinn-proto has no call that sets it, so one acknowledgement of each path is
//! *backdated*: it is handed over as if it had arrived when its packet was sent. That lowers the estimate by an eighth, once, and sends
//! nothing. A client that overstates its delays gains only the pace of a short path, within its congestion window.
//!
//! The endpoint fixes a datagram's time before it names the connection. So a datagram from an address at which such an acknowledgement is
//! awaited is copied, and routed again with the earlier time if it is for that connection.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use quinn_proto::Connection;

/// The most by which a datagram is backdated, and so by which its timers are early. It exceeds a client's delay and a long round trip.
const MAX_BACKDATING: Duration = Duration::from_secs(1);

/// The state of one connection's minimum round trip.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MinRtt {
    /// The other side holds no acknowledgement for long, and the caller uses the true minimum.
    Kept,
    /// It is to become zero with the acknowledgement of the next send.
    Measured,
    /// Datagrams are backdated to a send.
    Sent { remote: SocketAddr, at: Instant },
    /// It was zero when the flight was last empty.
    Zero,
}

impl MinRtt {
    /// Notes a send after the handshake.
    #[inline]
    pub(crate) fn note_sent(&mut self, connection: &Connection, now: Instant, awaited: &mut Awaited) {
        if matches!(self, Self::Measured) {
            let remote = connection.remote_address();
            awaited.add(remote);
            *self = Self::Sent { remote, at: now };
        }
    }

    /// The earlier time for a datagram that arrives at `now`, if it is to have one.
    pub(crate) fn backdate(&self, now: Instant) -> Option<Instant> {
        match *self {
            Self::Sent { at, .. } if now <= at + MAX_BACKDATING => Some(at),
            _ => None,
        }
    }

    /// Notes that the connection has processed a datagram, and whether that has acknowledged all that was in flight.
    #[inline]
    pub(crate) fn note_received(
        &mut self,
        connection: &Connection,
        now: Instant,
        is_flight_empty: bool,
        awaited: &mut Awaited,
    ) {
        match self {
            // A client that has moved has a new estimate, whose first sample must be a true one.
            Self::Zero if is_flight_empty && !connection.min_rtt().is_zero() => *self = Self::Measured,
            Self::Sent { .. } if connection.min_rtt().is_zero() => self.set(Self::Zero, awaited),
            Self::Sent { .. } if self.backdate(now).is_none() => self.set(Self::Measured, awaited),
            _ => {}
        }
    }

    /// Notes that the connection has ended.
    pub(crate) fn end(&mut self, awaited: &mut Awaited) {
        self.set(Self::Kept, awaited);
    }

    #[cold]
    fn set(&mut self, next: Self, awaited: &mut Awaited) {
        if let Self::Sent { remote, .. } = std::mem::replace(self, next) {
            awaited.remove(remote);
        }
    }
}

/// The addresses of a driver's connections in the state [`MinRtt::Sent`], each with the number of those connections.
#[derive(Debug, Default)]
pub(crate) struct Awaited(BTreeMap<SocketAddr, u32>);

impl Awaited {
    /// Whether a datagram from `remote` may have to be backdated.
    #[inline]
    pub(crate) fn contains(&self, remote: &SocketAddr) -> bool {
        !self.0.is_empty() && self.0.contains_key(remote)
    }

    #[cold]
    fn add(&mut self, remote: SocketAddr) {
        *self.0.entry(remote).or_default() += 1;
    }

    fn remove(&mut self, remote: SocketAddr) {
        if let Entry::Occupied(mut count) = self.0.entry(remote) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
