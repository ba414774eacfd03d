//! Sends a connection the invalidations that [tracking](super::tracking) owes it, or takes them to the client that it redirects them to.
//!
//! ```text
//! request  u64 id of the target, the identity that it must have as a string, then u8 1 if keys may share a message, and each key.
//!          The empty key stands for everything.
//! answer   one byte from the core that has the target
//! ```

use bytes::{Buf as _, BufMut as _};

use super::Gateway;
use super::backlog::Chunk;
use super::calls::ConnectionId;
use super::outbox::{Scope, Waiting, redirect_request};
use super::registry::Topic;
use super::tracking::{CHANNEL, Mode};
use crate::procedure::program::{put_string, take_string};
use crate::value::{Protocol, Value};

impl Gateway {
    /// Passes on the invalidations of a connection that are due.
    pub(super) fn send_invalidations(&mut self, id: ConnectionId) {
        let (connection, tracking) = (&mut self.connections[id], &mut self.shared.tracking);
        let is_free = tracking.get(id).is_some_and(|tracker| !tracker.is_redirecting);
        let unanswered = connection.unanswered().filter(|_| is_free);
        let due = unanswered.map_or_else(Vec::new, |unanswered| tracking.take_due(id, unanswered));
        let Some(tracker) = tracking.get_mut(id) else { return };
        connection.client.modes.set_tracked_bytes(tracker.size());
        let keys = due.iter().map(|key| key.as_deref().unwrap_or_default());
        match tracker.options().redirect {
            _ if due.is_empty() => {}
            Some(target) => {
                let mut request = redirect_request(target, tracker.identity());
                request.put_u8(u8::from(tracker.options().mode == Mode::Broadcast));
                keys.for_each(|key| put_string(&mut request, key));
                tracker.is_redirecting = true;
                connection.pending += 1;
                self.shared.outbox.ask(Scope::Node, request, Waiting::Redirect(id));
            }
            None => {
                let is_joined = tracker.options().mode == Mode::Broadcast;
                self.invalidate(id, &keys.collect::<Vec<_>>(), is_joined);
            }
        }
        self.wake_trackers();
    }

    /// Has the connections settled that are owed new invalidations.
    pub(super) fn wake_trackers(&mut self) {
        while let Some(id) = self.shared.tracking.next_woken() {
            self.touch(id);
        }
    }

    /// Gives redirected invalidations to their target, if this core has it.
    pub(super) fn take_redirected(&mut self, mut request: &[u8], answer: &mut Vec<u8>) -> Option<()> {
        let (number, identity) = (request.try_get_u64_le().ok()?, take_string(&mut request)?);
        let id = *self.numbers.get(&number)?;
        let target = &self.connections[id];
        if !target.is_open() || target.client.identity.as_deref()?.as_bytes() != identity {
            return None;
        }
        answer.push(1);
        let is_joined = request.try_get_u8().ok()? == 1;
        let keys: Vec<_> = std::iter::from_fn(|| take_string(&mut request)).collect();
        self.invalidate(id, &keys, is_joined);
        self.touch(id);
        Some(())
    }

    /// Goes on after the target of a connection's redirect was looked for.
    pub(super) fn redirected(&mut self, id: ConnectionId, is_found: bool) {
        self.connections[id].pending -= 1;
        self.touch(id);
        let Some(tracker) = self.shared.tracking.get_mut(id) else {
            return;
        };
        (tracker.is_redirecting, tracker.is_broken) = (false, !is_found);
        if let Some(target) = tracker.options().redirect.filter(|_| !is_found)
            && self.connections[id].protocol() == Protocol::Resp3
        {
            self.push(
                id,
                [Value::Push(vec![
                    Value::bulk("tracking-redir-broken"),
                    Value::count(target),
                ])],
            );
        }
    }

    /// Adds invalidations to a connection's output, in one message if `is_joined`. RESP2 has them only as messages of a subscription.
    fn invalidate(&mut self, id: ConnectionId, keys: &[&[u8]], is_joined: bool) {
        let head = match self.connections[id].protocol() {
            Protocol::Resp3 => vec![Value::bulk("invalidate")],
            Protocol::Resp2 if self.shared.registry.count(id, Topic::Channel) == 0 => return,
            Protocol::Resp2 => vec![Value::bulk("message"), Value::bulk(CHANNEL)],
        };
        let groups = keys.chunk_by(|key, next| is_joined && !key.is_empty() && !next.is_empty());
        let messages = groups.map(|keys| {
            let keys = match keys {
                [[]] => Value::Nil,
                _ => Value::Array(keys.iter().copied().map(Value::bulk).collect()),
            };
            Value::Push(head.iter().cloned().chain([keys]).collect())
        });
        self.push(id, messages);
    }

    fn push(&mut self, id: ConnectionId, messages: impl IntoIterator<Item = Value<'static>>) {
        let (connection, shared, mut bytes) = (&mut self.connections[id], &mut self.shared, Vec::new());
        for message in messages {
            message.encode(connection.protocol(), &mut bytes);
        }
        let held = shared.registry.held();
        let chunk = Chunk::new(bytes, held);
        if connection.is_open() && !connection.deliver(&[&chunk], shared.config.max_output_bytes, held) {
            shared.counters.overloading += 1;
        }
        self.bound_backlogs();
    }
}
