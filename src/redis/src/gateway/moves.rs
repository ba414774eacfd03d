//! The gateway's part in moving a Redis connection to another core.
//!
//! All keys of an unsharded database are in one shard. A connection that uses such a database is cheapest to serve on that shard's core,
//! where its requests need not cross to another core. This module lists the connections that are candidates for a move, exports a
//! connection's settings and protocol version from one gateway, and imports them into another.
//!
//! # Invariant
//! A connection moves only while nothing on its core refers to it. All its commands have been answered and the replies sent, no further
//! command has begun to arrive, and it has no open `MULTI` block, watched key, subscription or client tracking.
//!
//! The node's Redis front end chooses the target core, and moves the socket, the identity and the connection permit.

use super::Gateway;
use super::connection::Connection;
use super::dispatch::Settings;
use super::mobility::Mobility;
use crate::scheduler::ConnectionId;
use crate::value::Protocol;

/// A connection between two gateways.
#[derive(Debug)]
pub struct MovedClient {
    settings: Settings,
    protocol: Protocol,
    mobility: Mobility,
}

impl Gateway {
    /// Whether [`Gateway::next_candidate`] has something.
    #[inline]
    pub fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// The next connection that is due for a review of its core. It may have ended or gone on since.
    pub fn next_candidate(&mut self) -> Option<ConnectionId> {
        self.candidates.pop()
    }

    /// Has a connection reviewed, whose socket has become ready for a move.
    pub fn propose_move(&mut self, id: ConnectionId) {
        self.candidates.push(id);
    }

    /// Whether a connection can be [exported](Self::export) now.
    pub fn is_movable(&self, id: ConnectionId) -> bool {
        self.connections.get(id).is_some_and(Connection::is_movable)
            && !self.shared.messages.remote_targets().contains(&id)
    }

    /// The shard of a connection's database, if that is unsharded.
    pub fn home_shard(&self, id: ConnectionId) -> Option<u16> {
        self.shared.home_shard(self.connections[id].client.database)
    }

    /// Whether connections wait for memory, or hold half of what they may.
    pub fn is_short_of_memory(&self) -> bool {
        self.shared.pressure.is_short() || self.buffered > self.shared.pressure.tolerated_bytes / 2
    }

    /// Leaves a connection on this core until its next review.
    pub fn keep(&mut self, id: ConnectionId) {
        let connection = &mut self.connections[id];
        connection.mobility.postpone(connection.next_seq());
    }

    /// Releases a connection that [is movable](Self::is_movable), and returns what its next gateway needs.
    pub fn export(&mut self, id: ConnectionId) -> MovedClient {
        let connection = &self.connections[id];
        let moved = MovedClient {
            settings: connection.client.settings(),
            protocol: connection.protocol(),
            mobility: connection.mobility.after_move(),
        };
        self.release(id);
        moved
    }

    /// Adds a connection of another core. It does not count against this core's share of connections.
    pub fn import(&mut self, moved: MovedClient) -> ConnectionId {
        let id = self.connections.vacant_key();
        let number = moved.settings.number;
        let remote = moved.settings.remote;
        let mut connection = Connection::new(id, number, remote, self.shared.now);
        connection.client.restore(moved.settings);
        connection.set_protocol(moved.protocol);
        connection.mobility = moved.mobility;
        connection
            .client
            .modes
            .set_recorded(self.shared.introspection.is_recording());
        self.connections.insert(connection);
        self.numbers.insert(number, id);
        self.imported += 1;
        self.touch(id);
        id
    }

    /// Considers a connection at rest whose review is due.
    pub(super) fn review_core(&mut self, id: ConnectionId) {
        let connection = &mut self.connections[id];
        let placement = &self.shared.context.routing.placement;
        if placement.home(connection.client.database).is_none() && !connection.mobility.has_moved() {
            connection.mobility.postpone_briefly(connection.next_seq());
        } else if connection.is_movable() {
            self.candidates.push(id);
        }
    }
}
