//! The interface through which a node runs the [exchanges](super::native) of its native clients on proxies.

use std::net::SocketAddr;
use std::time::Instant;

use generation_proto::{ReplyMeta, RequestOptions};

use super::barrier::Barrier;
use super::native::{Native, Standing, Terms};
use super::{Gateway, Host};
use crate::scheduler::ConnectionId;

impl Gateway {
    /// Adds a connection for a native client. It does not count as one of the listener's.
    pub fn open_native(&mut self, remote: SocketAddr, identity: &str) -> ConnectionId {
        let id = self.insert(remote);
        self.natives += 1;
        self.connections[id].client.modes.set_native();
        self.admit(id, identity);
        id
    }

    /// Begins an exchange on a connection that is new or [reusable](Self::is_reusable).
    pub fn begin_exchange(&mut self, id: ConnectionId, terms: Terms) {
        self.connections[id].begin_exchange(Native::new(terms));
    }

    /// Adds a piece of an exchange's commands.
    pub fn feed(&mut self, id: ConnectionId, bytes: &[u8], is_last: bool, host: &mut dyn Host) {
        if let Some(native) = &mut self.connections[id].client.native {
            native.is_whole = is_last;
        }
        self.execute(id, bytes, host);
    }

    /// Takes the deadline of an exchange's next request.
    pub fn set_deadline(&mut self, id: ConnectionId, deadline: Instant) {
        if let Some(native) = &mut self.connections[id].client.native {
            native.terms.deadline = deadline;
        }
        self.touch(id);
    }

    /// Lets a blocking command make one attempt, under the number in `options`.
    pub fn allow_attempt(&mut self, id: ConnectionId, options: &RequestOptions) {
        let client = &mut self.connections[id].client;
        if let (Some(native), Barrier::Blocked(blocked)) = (&mut client.native, &mut client.barrier) {
            (native.terms.session, native.terms.idempotency) = (options.session, options.idempotency);
            blocked.allow_attempt();
        }
    }

    /// For how many milliseconds a blocking command goes on waiting, up to the most that the type holds.
    pub fn wait_left_ms(&self, id: ConnectionId) -> u32 {
        let Barrier::Blocked(blocked) = &self.connections[id].client.barrier else {
            return 0;
        };
        let left = blocked
            .deadline()
            .map(|deadline| deadline.saturating_duration_since(self.shared.now));
        left.and_then(|left| left.as_millis().try_into().ok())
            .unwrap_or(u32::MAX)
    }

    /// How far a connection's exchange is, and what the last reply of a shard has said.
    pub fn standing(&mut self, id: ConnectionId) -> (Standing, ReplyMeta) {
        let connection = &mut self.connections[id];
        let meta = connection.client.native.as_ref().map(|native| native.meta);
        (connection.standing(), meta.unwrap_or_default())
    }

    /// Whether a connection whose exchange has ended can serve another.
    pub fn is_reusable(&self, id: ConnectionId) -> bool {
        self.connections[id].is_reusable()
    }
}
