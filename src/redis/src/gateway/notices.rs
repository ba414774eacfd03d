//! The gateway's part in the [notices](super::messages::notices): what its connections owe, and waking them.

use bytes::Buf as _;
use generation_proto::keyspace::DATABASES;

use super::Gateway;
use super::connection::Connection;
use super::host::Host;
use super::messages::notices::Preparation;
use super::messages::outbox::{ASK_SILENCE, HOLD, LISTENERS};

impl Gateway {
    /// Prepares the clients for the move of a shard that this node leads. [`Gateway::next_preparation`] will have the
    /// outcome.
    pub fn prepare_move(&mut self, shard: u16) {
        let shared = &mut self.shared;
        // The master of a sharded database is the leader of shard 0.
        let is_master = (0..DATABASES).any(|database| shared.home_shard(database).unwrap_or(0) == shard);
        shared.messages.prepare_move(shard, is_master);
    }

    /// Has all cores of this node hold their writes for the move of a shard.
    pub fn hold_for_move(&mut self, shard: u16) {
        self.shared.messages.hold_for_move(shard);
    }

    /// Whether writes are held for a move.
    pub const fn holds_writes(&self) -> bool {
        self.shared.messages.gate().hold.is_on()
    }

    /// The next shard whose preparation has advanced.
    pub fn next_preparation(&mut self) -> Option<(u16, Preparation)> {
        self.shared.messages.next_preparation()
    }

    /// Ends a hold that is over, and keeps the promises current. `has_moved` says whether another node is known to lead
    /// a shard. To be called before each [tick](Self::tick).
    pub fn follow_notices(&mut self, has_moved: impl Fn(u16) -> bool, host: &mut dyn Host) {
        if self.shared.messages.tick_hold(self.shared.now, has_moved) {
            self.open_gate(true);
        }
        let shared = &mut self.shared;
        shared
            .messages
            .renew_promises(shared.counters.scripts, shared.now, host);
    }

    /// Executes one of these requests on this core.
    pub(super) fn answer_notice(&mut self, verb: u8, mut request: &[u8], answer: &mut Vec<u8>) -> Option<()> {
        let shared = &mut self.shared;
        let connections = &self.connections;
        // The others are at rest.
        let mut active = self.ticked.iter().chain(&self.changed).copied();
        let has = |id, test: fn(&Connection) -> bool| connections.get(id).is_some_and(test);
        match verb {
            LISTENERS => {
                let mut subscribers = shared.messages.registry().subscribers().keys();
                let has_subscribers = subscribers.any(|id| connections[*id].client.subscriptions.follows_masters());
                answer.extend(has_subscribers.then_some(1));
            }
            HOLD => {
                let shard = request.try_get_u16_le().ok()?;
                let owes_write = |id| has(id, Connection::owes_write);
                answer.extend((!shared.messages.hold(shard, shared.now, active, owes_write)).then_some(1));
            }
            ASK_SILENCE => {
                // It may have published since its last tick.
                shared.messages.note_activity(shared.counters.scripts, shared.now);
                // A pop that is woken has its keyspace event.
                let may_pop = shared.messages.is_labelling() && shared.counters.blocked > 0;
                let is_idle = || !may_pop && !active.any(|id| has(id, Connection::is_writing));
                shared.messages.promise(request, shared.now, is_idle, answer)?;
            }
            _ => shared.messages.take_withdrawal(request.try_get_u64_le().ok()?, answer),
        }
        Some(())
    }

    /// Offers the commands that wait at the gate again.
    pub(super) fn open_gate(&mut self, ends_hold: bool) {
        for id in self.shared.messages.take_waiters() {
            if let Some(connection) = self.connections.get_mut(id) {
                connection.pass_gate(ends_hold);
                self.touch(id);
            }
        }
    }
}
