//! The gateway's part in [`MONITOR`](super::introspection::monitor): it switches the recording of its connections, and writes to its
//! monitors.

use super::Gateway;
use super::introspection::monitor::{Collected, MAX_MONITORS, Monitors};
use super::messages::outbox::{Scope, Waiting};
use super::requests::calls::ConnectionId;
use super::shared::Host;
use crate::value::{Error, Value};

impl Gateway {
    /// Executes a monitor's request.
    pub(super) fn answer_monitor(&mut self, request: &[u8], answer: &mut Vec<u8>) {
        let was_on = self.shared.recorder.is_on();
        self.shared.recorder.answer(request, self.shared.now, answer);
        self.follow_recorder(was_on);
    }

    pub(super) fn tick_monitors(&mut self) {
        let was_on = self.shared.recorder.is_on();
        self.shared.recorder.expire(self.shared.now);
        self.follow_recorder(was_on);
        self.shared.monitors.collect(&mut self.shared.outbox);
    }

    /// The reply to `MONITOR`, once the cores of `scope` have answered its first request.
    pub(super) fn begin_monitor(&mut self, id: ConnectionId, scope: Scope, answers: &[u8]) -> Value<'static> {
        let client = &mut self.connections[id].client;
        if Collected::decode(answers).is_refused {
            let request = Monitors::request(client.number, false);
            self.shared.outbox.ask(scope, request, Waiting::Nobody);
            return Error::from(format!("ERR a cluster may have {MAX_MONITORS} monitors: close one")).into();
        }
        client.modes.set_monitor(true);
        self.shared.monitors.add(id, client.number, scope);
        Value::OK
    }

    /// Gives a monitor what has been collected for it. It is closed if it is no longer an administrator's.
    pub(super) fn feed_monitor(&mut self, (id, number): (ConnectionId, u64), answers: &[u8], host: &dyn Host) {
        if !self.shared.monitors.has(id, number) {
            return;
        }
        let (connection, shared) = (&mut self.connections[id], &mut self.shared);
        if connection.is_open() && host.is_administrator(id) {
            let (all, has_room) = (Collected::decode(answers), connection.takes_lines());
            connection.add_lines(shared.monitors.collected(id, &all, has_room, shared.context.unix_ms));
        } else {
            shared.monitors.remove(id, &mut shared.outbox);
            connection.halt();
        }
        self.touch(id);
    }

    fn follow_recorder(&mut self, was_on: bool) {
        if self.shared.recorder.is_on() != was_on {
            for (_, connection) in &mut self.connections {
                connection.client.modes.set_recorded(!was_on);
            }
        }
    }
}
