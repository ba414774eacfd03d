//! Sends a connection the invalidations that [tracking](super::messages::tracking) owes it, or takes them to the client that it redirects them to.
//!
//! ```text
//! request  u64 id of the target, the identity that it must have as a string, then each message as a string of its
//!          keys, which are strings. One without keys stands for everything.
//! answer   one byte from the core that has the target
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Buf as _;
use generation_commands::procedure::program::{put_string, take_string};

use super::Gateway;
use super::messages::backlog::Chunk;
use super::messages::outbox::Waiting;
use super::messages::registry::Topic;
use super::messages::tracking::{CHANNEL, Mode, Options};
use crate::scheduler::ConnectionId;
use crate::value::{Protocol, Value};

impl Gateway {
    /// Passes on the invalidations of a connection that are due.
    pub(super) fn send_invalidations(&mut self, id: ConnectionId) {
        let connection = &mut self.connections[id];
        let tracking = self.shared.messages.tracking_mut();
        if let Some(tracker) = tracking.get_mut(id) {
            tracker.joins_until.take_if(|until| *until <= self.shared.now);
            self.shared.timers.extend(tracker.joins_until.map(|until| (until, id)));
        }
        let is_free = tracking.get(id).is_some_and(|tracker| !tracker.is_redirecting);
        let unanswered = connection.unanswered().filter(|_| is_free);
        let due = unanswered.map_or_else(Vec::new, |unanswered| tracking.take_due(id, unanswered));
        let Some(tracker) = tracking.get_mut(id) else { return };
        connection.client.modes.set_tracked_bytes(tracker.size());
        let messages = messages(&due, tracker.options());
        match tracker.options().redirect {
            _ if due.is_empty() => {}
            Some(target) => {
                let identity = tracker.identity().to_owned();
                tracker.is_redirecting = true;
                let (scope, mut request) = self.shared.messages.redirect_request(target, &identity);
                for keys in messages {
                    let mut message = Vec::new();
                    for key in keys {
                        put_string(&mut message, key);
                    }
                    put_string(&mut request, &message);
                }
                connection.pending += 1;
                self.shared
                    .messages
                    .outbox_mut()
                    .ask(scope, request, Waiting::Redirect(id));
            }
            None => self.invalidate(id, messages),
        }
        self.wake_trackers();
    }

    /// Has the connections settled that are owed new invalidations.
    pub(super) fn wake_trackers(&mut self) {
        while let Some(id) = self.shared.messages.tracking_mut().next_woken() {
            self.touch(id);
        }
    }

    /// Gives redirected invalidations to their target, if this core has it.
    pub(super) fn take_redirected(&mut self, is_remote: bool, mut request: &[u8], answer: &mut Vec<u8>) -> Option<()> {
        let number = request.try_get_u64_le().ok()?;
        let identity = take_string(&mut request)?;
        let id = *self.numbers.get(&number)?;
        let target = &self.connections[id];
        if !target.is_open() || target.client.identity.as_deref()?.as_bytes() != identity {
            return None;
        }
        answer.push(1);
        if is_remote {
            self.shared.messages.add_remote_target(id);
        }
        let keys_of = |mut message| std::iter::from_fn(|| take_string(&mut message)).collect();
        let messages = std::iter::from_fn(|| take_string(&mut request)).map(keys_of);
        self.invalidate(id, messages.collect());
        self.touch(id);
        Some(())
    }

    /// Has the targets of other nodes' redirects drop everything, because an invalidation may not have reached them.
    pub(super) fn flush_remote_targets(&mut self) {
        for id in self.shared.messages.remote_targets().clone() {
            self.invalidate(id, vec![Vec::new()]);
            self.touch(id);
        }
    }

    /// Goes on after the target of a connection's redirect was looked for.
    pub(super) fn redirected(&mut self, id: ConnectionId, is_found: bool) {
        self.connections[id].pending -= 1;
        self.touch(id);
        let Some(tracker) = self.shared.messages.tracking_mut().get_mut(id) else {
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

    /// Adds invalidations to a connection's output, each with its keys. RESP2 has them only as messages of a
    /// subscription.
    fn invalidate(&mut self, id: ConnectionId, messages: Vec<Vec<&[u8]>>) {
        let head = match self.connections[id].protocol() {
            Protocol::Resp3 => vec![Value::bulk("invalidate")],
            Protocol::Resp2 if self.shared.messages.registry().count(id, Topic::Channel) == 0 => return,
            Protocol::Resp2 => vec![Value::bulk("message"), Value::bulk(CHANNEL)],
        };
        let messages = messages.into_iter().map(|keys| {
            let keys = if keys.is_empty() {
                Value::Nil
            } else {
                Value::Array(keys.into_iter().map(Value::bulk).collect())
            };
            Value::Push(head.iter().cloned().chain([keys]).collect())
        });
        self.push(id, messages);
    }

    fn push(&mut self, id: ConnectionId, messages: impl IntoIterator<Item = Value<'static>>) {
        let connection = &mut self.connections[id];
        let shared = &mut self.shared;
        let mut bytes = Vec::new();
        for message in messages {
            message.encode(connection.protocol(), &mut bytes);
        }
        let chunk = Chunk::new(bytes, shared.messages.registry().held());
        if connection.is_open() && !connection.deliver(&[&chunk], shared.config.max_output_bytes) {
            shared.counters.overloading += 1;
        }
        self.bound_backlogs();
    }
}

/// The keys of the messages for some invalidations; none for everything. As in Redis, those of one prefix share a
/// message.
fn messages<'a>(due: &'a [Option<Rc<[u8]>>], options: &Options) -> Vec<Vec<&'a [u8]>> {
    if options.mode != Mode::Broadcast {
        return due.iter().map(|key| Vec::from_iter(key.as_deref())).collect();
    }
    let mut by_prefix = BTreeMap::<_, BTreeSet<&[u8]>>::new();
    for key in due.iter().flatten() {
        let prefix = options.prefixes.iter().find(|prefix| key.starts_with(prefix));
        by_prefix.entry(prefix).or_default().insert(key);
    }
    let everything = due.contains(&None).then(Vec::new);
    everything
        .into_iter()
        .chain(by_prefix.into_values().map(Vec::from_iter))
        .collect()
}
