//! The gateway's part in [`MONITOR`](super::introspection::monitor): it switches the recording of its connections, and writes to its
//! monitors.

use super::Gateway;
use super::host::Host;
use super::introspection::monitor::{Collected, MAX_MONITORS, Monitors};
use super::messages::outbox::{Scope, Waiting};
use crate::scheduler::ConnectionId;
use crate::value::{Error, Value};

impl Gateway {
    /// The reply to `MONITOR`, once the cores of `scope` have answered its first request.
    pub(super) fn begin_monitor(&mut self, id: ConnectionId, scope: Scope, answers: &[u8]) -> Value<'static> {
        let client = &mut self.connections[id].client;
        if Collected::decode(answers).is_refused {
            let request = Monitors::request(client.number, false);
            self.shared.messages.outbox_mut().ask(scope, request, Waiting::Nobody);
            return Error::from(format!("ERR a cluster may have {MAX_MONITORS} monitors: close one")).into();
        }
        client.modes.set_monitor(true);
        self.shared.introspection.monitors().add(id, client.number, scope);
        Value::OK
    }

    /// Gives a monitor what has been collected for it. It is closed if it is no longer an administrator's.
    pub(super) fn feed_monitor(&mut self, (id, number): (ConnectionId, u64), answers: &[u8], host: &dyn Host) {
        if !self.shared.introspection.monitors().has(id, number) {
            return;
        }
        let connection = &mut self.connections[id];
        let shared = &mut self.shared;
        if connection.is_open() && host.is_administrator(id) {
            let all = Collected::decode(answers);
            let has_room = connection.takes_lines();
            connection.add_lines(
                shared
                    .introspection
                    .monitors()
                    .collected(id, &all, has_room, shared.context.unix_ms),
            );
        } else {
            shared.introspection.monitors().remove(id, shared.messages.outbox_mut());
            connection.halt();
        }
        self.touch(id);
    }

    /// Tells the connections that recording has started or stopped.
    pub(super) fn follow_recorder(&mut self) {
        let is_on = self.shared.introspection.is_recording();
        for (_, connection) in &mut self.connections {
            connection.client.modes.set_recorded(is_on);
        }
    }
}
