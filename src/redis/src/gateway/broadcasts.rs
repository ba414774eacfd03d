//! Both ends of a [`Broadcast`]: a core's answer to one, and what its sender makes of all answers.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{Buf as _, BufMut as _, Bytes};
use generation_commands::procedure::program::{put_string, take_string};
use generation_proto::glob::Glob;

use super::Gateway;
use super::host::Host;
use super::introspection::clients::{Action, Filter};
use super::messages::outbox::{
    ASK_SILENCE, Broadcast, CLIENTS, COUNT, DELIVER, FLAGS, HOLD, LABELS, LIBRARIES, LISTENERS, LOOK_UP, MATCH_WITHIN,
    MONITOR, Question, REDIRECT, REDIRECT_REMOTE, WITHDRAW, Waiting,
};
use super::messages::registry::{Audience, Topic};
use crate::message::Message;
use crate::scan::GLOB_STEPS;
use crate::scheduler::ConnectionId;
use crate::value::{Error, Protocol, Value};

/// The names that all cores of a node list in one answer, in bytes.
const MAX_LISTED_BYTES: usize = 8 << 20;

const TOO_MANY: Error = Error::new("ERR too many channels match: give PUBSUB CHANNELS a narrower pattern");

pub(super) const NOT_BUSY: Error = Error::new("NOTBUSY No scripts in execution right now.");

const NO_TARGET: Error =
    Error::new("ERR The client ID you want redirect to does not exist: it must be of the same identity");

impl Gateway {
    /// The next request for other cores. Their answers must be given to [`Gateway::broadcast_ended`], in bounded time.
    #[inline]
    pub fn next_broadcast(&mut self) -> Option<Broadcast> {
        self.shared
            .messages
            .outbox()
            .has_work()
            .then(|| self.shared.messages.outbox_mut().next())?
    }

    /// Asks for a batch of messages, even an empty one.
    pub fn flush_messages(&mut self) {
        self.shared.messages.outbox_mut().flush(false);
    }

    /// Whether every message of this core has been delivered, or its loss reported.
    pub const fn has_delivered_all(&self) -> bool {
        self.shared.messages.outbox().is_delivered()
    }

    /// Executes a broadcast's request on this core, and returns the answer. One that cannot be read has an empty one. `None`: it takes more
    /// than this turn, and [`Gateway::next_answer`] will have it under `ticket`.
    pub fn answer(&mut self, ticket: u64, request: &Bytes) -> Option<Vec<u8>> {
        let mut answer = Vec::new();
        match &request[..] {
            [verb @ (DELIVER | COUNT), ..] => return self.offer_all(ticket, request.slice(1..), *verb == COUNT),
            [verb @ (MATCH_WITHIN | LOOK_UP), topic, rest @ ..] => {
                if let Some(topic) = Topic::ALL.get(usize::from(*topic)) {
                    self.list(*verb, *topic, rest, &mut answer);
                }
            }
            [CLIENTS, filter @ ..] => {
                if let Ok(filter) = Filter::decode(filter) {
                    self.visit_clients(&filter, &mut answer);
                }
            }
            [LIBRARIES] => self.shared.functions.drop_lease(),
            [MONITOR, request @ ..] if self.shared.introspection.answer(request, self.shared.now, &mut answer) => {
                self.follow_recorder();
            }
            [LABELS, labels @ ..] => {
                let incomplete = self.shared.messages.take_labels(labels, self.shared.now);
                if incomplete != 0 {
                    self.close_subscribers(|reach| reach.notifications & incomplete != 0);
                }
            }
            [verb @ (REDIRECT | REDIRECT_REMOTE), rest @ ..] => {
                self.take_redirected(*verb == REDIRECT_REMOTE, rest, &mut answer);
            }
            [verb @ (LISTENERS | HOLD | ASK_SILENCE | WITHDRAW), rest @ ..] => {
                self.answer_notice(*verb, rest, &mut answer);
            }
            [FLAGS, flags @ ..] if flags != self.shared.messages.events().followed.0.to_le_bytes() => answer.push(1),
            _ => {}
        }
        Some(answer)
    }

    /// Takes the concatenated answers to a broadcast.
    pub fn broadcast_ended(&mut self, id: u64, answers: &[u8], host: &mut dyn Host) {
        match self.shared.messages.outbox_mut().ended(id) {
            Some(Waiting::Publishers(count)) => self.published(&receivers(answers, count)),
            Some(Waiting::Entry(connection, seq, question)) => {
                if let Some(reply) = self.conclude((connection, seq), question, answers, host) {
                    self.end_entry(connection, seq, &reply);
                }
            }
            Some(Waiting::Counts(connection, seq, channels)) => {
                let mut counts = Vec::new();
                let all = receivers(answers, Message::decode_all(&channels).count());
                for (channel, count) in Message::decode_all(&channels).zip(all) {
                    Message {
                        count_at: Some(count as u32),
                        ..channel
                    }
                    .encode(&mut counts);
                }
                self.connections[connection].resume_with_counts(seq, counts, &mut self.shared);
                self.touch(connection);
            }
            Some(Waiting::Redirect(connection)) => self.redirected(connection, !answers.is_empty()),
            Some(Waiting::Notice(notice)) => {
                if self.shared.messages.notice_ended(notice, answers, host) {
                    self.open_gate(false);
                }
            }
            Some(Waiting::Monitor(connection, number)) => self.feed_monitor((connection, number), answers, host),
            Some(Waiting::Nobody) | None => {}
        }
    }

    /// The reply to a question, unless it is asked again.
    fn conclude(
        &mut self,
        (id, seq): (ConnectionId, u64),
        question: Question,
        answers: &[u8],
        host: &dyn Host,
    ) -> Option<Value<'static>> {
        Some(match question {
            Question::ListClients => Value::Verbatim(String::from_utf8_lossy(answers).into_owned()),
            Question::ActOnClients { is_single: false } => Value::count(answers.len()),
            Question::ActOnClients { .. } if answers.is_empty() => Error::new("ERR No such client").into(),
            Question::Libraries(reply) => reply,
            Question::Monitor(scope) => self.begin_monitor(id, scope, answers),
            Question::KillScript if answers.is_empty() => NOT_BUSY.into(),
            Question::Redirect(_) if answers.is_empty() => NO_TARGET.into(),
            Question::Redirect(options) => {
                let client = &mut self.connections[id].client;
                self.shared
                    .messages
                    .tracking_mut()
                    .start(id, client.identity.clone().unwrap_or_default(), options);
                client.modes.set_tracking(true);
                Value::OK
            }
            Question::Flags(flags, until) if !answers.is_empty() && self.shared.now < until => {
                self.shared.messages.outbox_mut().confirm_flags((id, seq), flags, until);
                return None;
            }
            Question::ActOnClients { .. } | Question::Flags(..) | Question::KillScript => Value::OK,
            Question::Channels | Question::CountPatterns | Question::CountSubscribers(_) => {
                subscriptions(question, answers, |name| host.may_watch(id, name))
            }
        })
    }

    /// Lists the subscriptions that a request names. Those that its client cannot see cost it neither steps nor bytes.
    fn list(&self, verb: u8, topic: Topic, mut rest: &[u8], answer: &mut Vec<u8>) -> Option<()> {
        let audiences = self.shared.messages.registry().audiences(topic);
        if verb == LOOK_UP {
            let names = std::iter::from_fn(|| take_string(&mut rest));
            for (name, audience) in names.filter_map(|name| audiences.get_key_value(name)) {
                self.put_records(name, audience, answer);
            }
            return Some(());
        }
        let pattern = take_string(&mut rest)?;
        let prefixes = std::iter::from_fn(|| rest.try_get_u16_le().ok().zip(take_string(&mut rest)));
        let glob = Glob::new(pattern).ok()?;
        let mut steps = GLOB_STEPS;
        for (databases, prefix) in prefixes {
            let later = audiences.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
            let is_visible = |audience: &Audience| {
                audience
                    .members
                    .values()
                    .any(|reach| reach.databases() & databases != 0)
            };
            for (name, audience) in later
                .take_while(|(name, _)| name.starts_with(prefix))
                .filter(|(_, audience)| is_visible(audience))
            {
                let has_room = answer.len() <= MAX_LISTED_BYTES / usize::from(self.shared.node.cores);
                match glob.matches(name, &mut steps) {
                    Ok(false) => {}
                    Ok(true) if has_room => self.put_records(name, audience, answer),
                    _ => {
                        answer.extend([0; 10]);
                        return None;
                    }
                }
            }
        }
        Some(())
    }

    fn put_records(&self, name: &[u8], audience: &Audience, answer: &mut Vec<u8>) {
        let mut counts = BTreeMap::<u16, u32>::new();
        for (_, reach) in audience
            .members
            .iter()
            .filter(|(id, _)| self.connections[**id].is_open())
        {
            *counts.entry(reach.databases()).or_default() += 1;
        }
        for (databases, count) in counts {
            answer.put_u16_le(databases);
            answer.put_u32_le(count);
            put_string(answer, name);
        }
    }

    fn visit_clients(&mut self, filter: &Filter<'_>, answer: &mut Vec<u8>) {
        let matching = self.connections.iter();
        let matching = matching.filter(|(_, one)| !one.is_ended() && filter.matches(&one.facts(self.shared.now)));
        for id in matching.map(|(id, _)| id).collect::<Vec<_>>() {
            let connection = &mut self.connections[id];
            match filter.action {
                Action::List => {
                    answer.extend_from_slice(connection.describe(&self.shared).as_bytes());
                    continue;
                }
                Action::Kill if connection.client.number == filter.asker => connection.halt(),
                Action::Kill => connection.abort(),
                Action::Unblock(how) if connection.client.barrier.is_blocked() => {
                    connection.client.interruption = Some(how);
                }
                Action::Unblock(_) => continue,
            }
            answer.push(1);
            self.touch(id);
        }
    }

    fn published(&mut self, counts: &[u64]) {
        self.shared.counters.published += counts.len() as u64;
        for (publication, counts) in self.shared.messages.outbox_mut().delivered(counts) {
            let reply = match publication.reply {
                Some(reply) => Value::Encoded(with_counts(&reply, &publication.messages, &counts).into()),
                None => Value::count(counts[0]),
            };
            self.end_entry(publication.connection, publication.seq, &reply);
        }
    }

    fn end_entry(&mut self, id: ConnectionId, seq: u64, reply: &Value<'_>) {
        self.connections[id].pending -= 1;
        self.connections[id].finish(seq, reply, &mut self.shared);
        self.touch(id);
    }
}

/// The receivers of each of so many messages.
fn receivers(mut answers: &[u8], messages: usize) -> Vec<u64> {
    let mut counts = vec![0_u64; messages];
    while let (Ok(number), Ok(receivers)) = (answers.try_get_u32_le(), answers.try_get_u32_le()) {
        if let Some(count) = counts.get_mut(number as usize) {
            *count += u64::from(receivers);
        }
    }
    counts
}

/// The reply of a block, with the receivers of its messages in their places.
fn with_counts(reply: &[u8], messages: &[u8], counts: &[u64]) -> Vec<u8> {
    const PLACEHOLDER: &[u8] = b":0\r\n";
    let start = reply.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let mut out = Vec::with_capacity(reply.len());
    let mut copied = 0;
    for (message, count) in Message::decode_all(messages).zip(counts) {
        let at = message.count_at.map(|at| start + at as usize);
        let is_place = |at: &usize| *at >= copied && reply.get(*at..).is_some_and(|rest| rest.starts_with(PLACEHOLDER));
        if let Some(at) = at.filter(is_place) {
            out.extend_from_slice(&reply[copied..at]);
            Value::count(*count).encode(Protocol::Resp2, &mut out);
            copied = at + PLACEHOLDER.len();
        }
    }
    out.extend_from_slice(&reply[copied..]);
    out
}

/// The reply to `PUBSUB`. A subscription counts if it reaches a database in which the client too may watch its name.
fn subscriptions(question: Question, mut answers: &[u8], may_watch: impl Fn(&[u8]) -> u16) -> Value<'static> {
    let mut counts = BTreeMap::<&[u8], u64>::new();
    while let (Ok(databases), Ok(count)) = (answers.try_get_u16_le(), answers.try_get_u32_le())
        && let Some(name) = take_string(&mut answers)
    {
        if name.is_empty() {
            return TOO_MANY.into();
        }
        if databases & may_watch(name) != 0 {
            *counts.entry(name).or_default() += u64::from(count);
        }
    }
    match question {
        Question::CountSubscribers(names) => {
            let count = |name: &[u8]| Value::count(counts.get(name).copied().unwrap_or(0));
            let pairs = names.iter().flat_map(|name| [Value::bulk(&name[..]), count(name)]);
            Value::Array(pairs.collect())
        }
        Question::CountPatterns => Value::count(counts.len()),
        _ => Value::Array(counts.into_keys().map(Value::bulk).collect()),
    }
}
