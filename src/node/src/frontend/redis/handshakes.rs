//! The TLS handshakes that wait for their turn.
//!
//! A flight of a handshake costs as much as hundreds of requests, and a failover brings thousands at once. So a turn works on
//! [`PER_TURN`] of them, and keeps the bytes of the others.

use std::collections::{BTreeMap, VecDeque};

use generation_redis::ConnectionId;

/// Flights that one turn works on.
const PER_TURN: usize = 4;

/// A connection that has so many bytes waiting is not read.
const MAX_BYTES: usize = 4 << 10;

/// What a connection has sent while it waited.
#[derive(Debug, Default)]
pub(super) struct Flight {
    pub(super) bytes: Vec<u8>,
    /// Its client sends no more.
    pub(super) has_ended: bool,
}

/// The waiting connections of one core. Its limit on connections bounds them.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    flights: BTreeMap<ConnectionId, Flight>,
    /// Those whose handshake is under way go before those that begin one. Either list may name connections that have gone.
    under_way: VecDeque<ConnectionId>,
    new: VecDeque<ConnectionId>,
}

impl Handshakes {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.flights.is_empty()
    }

    /// Keeps bytes of a connection whose handshake has not ended.
    pub(super) fn push(&mut self, connection: ConnectionId, bytes: &[u8], is_new: bool) {
        let flight = self.flights.entry(connection).or_insert_with(|| {
            if is_new { &mut self.new } else { &mut self.under_way }.push_back(connection);
            Flight::default()
        });
        flight.bytes.extend_from_slice(bytes);
    }

    /// Whether a connection is not to be read.
    #[inline]
    pub(super) fn is_full(&self, connection: ConnectionId) -> bool {
        self.flights
            .get(&connection)
            .is_some_and(|flight| flight.has_ended || flight.bytes.len() >= MAX_BYTES)
    }

    /// Notes that a client sends no more. Returns whether that has to wait behind its bytes, which may hold commands.
    pub(super) fn defers_end(&mut self, connection: ConnectionId) -> bool {
        self.flights
            .get_mut(&connection)
            .map(|flight| flight.has_ended = true)
            .is_some()
    }

    /// Forgets a connection that is closed.
    pub(super) fn remove(&mut self, connection: ConnectionId) {
        self.flights.remove(&connection);
    }

    /// Takes the flights of one turn.
    pub(super) fn take(&mut self) -> Vec<(ConnectionId, Flight)> {
        let next = std::iter::from_fn(|| self.under_way.pop_front().or_else(|| self.new.pop_front()));
        next.filter_map(|connection| self.flights.remove_entry(&connection))
            .take(PER_TURN)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_takes_a_few_flights_of_clients_that_are_still_there_and_ends_handshakes_first() {
        let mut handshakes = Handshakes::default();
        (0..3_000).for_each(|connection| handshakes.push(connection, b"hel", connection != 2_999));
        (0..1_000).for_each(|connection| handshakes.remove(connection));
        handshakes.push(1_000, b"lo", true);
        let (connections, flights): (Vec<_>, Vec<_>) = handshakes.take().into_iter().unzip();
        assert_eq!(connections, [2_999, 1_000, 1_001, 1_002]);
        assert_eq!(flights[1].bytes, b"hello");
    }
}
