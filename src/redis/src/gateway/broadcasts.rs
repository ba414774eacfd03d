//! Both ends of a [`Broadcast`]: a core's answer to one, and what its sender makes of all answers.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::{Buf as _, BufMut as _};
use generation_proto::glob::Glob;
use generation_proto::watch::NoticeKind;

use super::Gateway;
use super::backlog::Chunk;
use super::calls::ConnectionId;
use super::clients::Filter;
use super::outbox::{Broadcast, CLIENTS, DELIVER, LOOK_UP, MATCH, Publication, Question, Waiting};
use super::registry::{Audience, Match, Reach, Topic};
use super::shared::Host;
use crate::job::program::{put_string, take_string};
use crate::message::Message;
use crate::scan::GLOB_STEPS;
use crate::value::{Error, Protocol, Value, put_bulk, put_length};

/// The names that all cores of a node list in one answer, in bytes.
const MAX_LISTED_BYTES: usize = 8 << 20;

const TOO_MANY: Error = Error::new("ERR too many channels match: give PUBSUB CHANNELS a narrower pattern");

impl Gateway {
    /// The next request for other cores. Their answers must be given to [`Gateway::broadcast_ended`], in bounded time.
    #[inline]
    pub fn next_broadcast(&mut self) -> Option<Broadcast> {
        self.shared.outbox.has_work().then(|| self.shared.outbox.next())?
    }

    /// Asks for a batch of messages, even an empty one.
    pub fn flush_messages(&mut self) {
        self.shared.outbox.flush(false);
    }

    /// Executes a broadcast's request on this core, and appends the answer. One that cannot be read has none.
    pub fn answer(&mut self, request: &[u8], answer: &mut Vec<u8>) {
        match request {
            [DELIVER, messages @ ..] if !self.shared.registry.subscribers().is_empty() => {
                self.deliver_all(messages, answer);
            }
            [verb @ (MATCH | LOOK_UP), topic, rest @ ..] => {
                if let Some(topic) = Topic::ALL.get(usize::from(*topic)) {
                    self.list(*verb, *topic, rest, answer);
                }
            }
            [CLIENTS, filter @ ..] => {
                if let Ok(filter) = Filter::decode(filter) {
                    self.visit_clients(&filter, answer);
                }
            }
            _ => {}
        }
    }

    /// Takes the concatenated answers to a broadcast.
    pub fn broadcast_ended(&mut self, id: u64, answers: &[u8], host: &mut dyn Host) {
        match self.shared.outbox.ended(id) {
            Some(Waiting::Publishers(batch)) => self.published(batch, answers),
            Some(Waiting::Entry(connection, seq, question)) => {
                let reply = conclude(question, answers, |name| host.may_watch(connection, name));
                self.end_entry(connection, seq, &reply);
            }
            None => {}
        }
    }

    /// Announces a change of a key to its subscribers.
    pub fn notify(&mut self, database: u8, kind: NoticeKind, key: &[u8]) {
        for (channel, payload) in self.shared.config.keyspace_events.messages(database, kind, key) {
            let reaches = |reach: Reach| reach.notifications >> database & 1 == 1;
            self.deliver(&channel, false, payload, reaches);
        }
        self.bound_backlogs();
    }

    /// The databases whose keyspace notifications have subscribers, a bit for each.
    pub fn notified_databases(&self) -> u16 {
        let subscribers = self.shared.registry.subscribers().values();
        subscribers.fold(0, |all, subscriber| all | subscriber.reach.notifications)
    }

    /// Closes the subscribers that may have missed a published message.
    pub fn messages_missed(&mut self) {
        self.close_subscribers(|reach| reach.messages != 0);
    }

    /// Closes the subscribers that may have missed a keyspace notification of a database.
    pub fn notifications_missed(&mut self, database: u8) {
        self.close_subscribers(|reach| reach.notifications >> database & 1 == 1);
    }

    fn close_subscribers(&mut self, has_missed: impl Fn(Reach) -> bool) {
        let subscribers = self.shared.registry.subscribers().iter();
        let missing =
            subscribers.filter(|(id, subscriber)| has_missed(subscriber.reach) && self.connections[**id].is_open());
        for id in missing.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.shared.counters.missed += 1;
            self.halt(id);
        }
    }

    fn deliver_all(&mut self, messages: &[u8], answer: &mut Vec<u8>) {
        let (mut suspended, session_reads) = (0, self.shared.session_reads);
        for (number, message) in (0..).zip(Message::decode_all(messages)) {
            let bit = 1 << message.database;
            let reaches = |reach: Reach| reach.messages & bit != 0;
            let receivers = self.deliver(message.channel, message.is_sharded, message.payload, reaches);
            if receivers > 0 {
                suspended |= session_reads & bit;
                answer.put_u32_le(number);
                answer.put_u32_le(receivers);
            }
        }
        // A subscriber must be able to read what was written before its message.
        if suspended != 0 {
            self.shared
                .config
                .board
                .suspend_session_reads(suspended, self.shared.now);
        }
        self.bound_backlogs();
    }

    /// Returns how many subscriptions have got the message.
    fn deliver(&mut self, channel: &[u8], is_sharded: bool, payload: &[u8], reaches: impl Fn(Reach) -> bool) -> u32 {
        let (shared, mut receivers, mut body) = (&mut self.shared, 0, None);
        for (found, audience) in shared.registry.matching(channel, is_sharded) {
            let mut heads: [Option<Rc<Chunk>>; 2] = Default::default();
            for (&id, _) in audience.members.iter().filter(|(_, reach)| reaches(**reach)) {
                let connection = &mut self.connections[id];
                if !connection.is_open() {
                    continue;
                }
                if !std::mem::replace(&mut connection.is_changed, true) {
                    self.changed.push(id);
                }
                if matches!(found, Match::Unknown) {
                    shared.counters.missed += 1;
                    connection.halt();
                    continue;
                }
                let protocol = connection.protocol();
                let head = heads[usize::from(protocol == Protocol::Resp3)].get_or_insert_with(|| {
                    Chunk::new(head(protocol, found, channel, is_sharded), shared.registry.held())
                });
                let body = body.get_or_insert_with(|| {
                    let mut bytes = Vec::new();
                    put_bulk(&mut bytes, payload);
                    Chunk::new(bytes, shared.registry.held())
                });
                if connection.deliver([head, body], shared.config.max_output_bytes, shared.registry.held()) {
                    receivers += 1;
                } else {
                    shared.counters.overloading += 1;
                }
            }
        }
        shared.counters.delivered += u64::from(receivers);
        receivers
    }

    /// Closes the subscribers that are furthest behind, while all backlogs together hold too much.
    fn bound_backlogs(&mut self) {
        let limit = self.shared.node.buffer_bytes / 2;
        if self.shared.registry.held().get() <= limit {
            return;
        }
        let behind = self
            .connections
            .iter()
            .map(|(id, connection)| (connection.backlog_len(), id));
        let mut behind: Vec<_> = behind.filter(|(len, _)| *len > 0).collect();
        behind.sort_unstable();
        while let Some((_, id)) = behind.pop().filter(|_| self.shared.registry.held().get() > limit) {
            self.connections[id].abort();
            self.shared.counters.overloading += 1;
            self.touch(id);
        }
    }

    fn list(&self, verb: u8, topic: Topic, mut rest: &[u8], answer: &mut Vec<u8>) {
        let (audiences, start) = (self.shared.registry.audiences(topic), answer.len());
        if verb == LOOK_UP {
            let names = std::iter::from_fn(|| take_string(&mut rest));
            for (name, audience) in names.filter_map(|name| audiences.get_key_value(name)) {
                self.put_records(name, audience, answer);
            }
            return;
        }
        let (Ok(glob), mut steps) = (Glob::new(rest), GLOB_STEPS) else {
            return;
        };
        for (name, audience) in audiences {
            let has_room = answer.len() - start <= MAX_LISTED_BYTES / usize::from(self.shared.node.cores);
            match glob.matches(name, &mut steps) {
                Ok(false) => {}
                Ok(true) if has_room => self.put_records(name, audience, answer),
                _ => return answer.extend([0; 10]),
            }
        }
    }

    fn put_records(&self, name: &[u8], audience: &Audience, answer: &mut Vec<u8>) {
        let mut counts = BTreeMap::<u16, u32>::new();
        for (_, reach) in audience
            .members
            .iter()
            .filter(|(id, _)| self.connections[**id].is_open())
        {
            *counts.entry(reach.messages | reach.notifications).or_default() += 1;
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
            if !filter.kills {
                answer.extend_from_slice(connection.describe(&self.shared).as_bytes());
                continue;
            }
            if connection.client.number == filter.asker {
                connection.halt();
            } else {
                connection.abort();
            }
            answer.push(1);
            self.touch(id);
        }
    }

    fn published(&mut self, batch: Vec<Publication>, mut answers: &[u8]) {
        let mut counts = vec![0_u64; batch.iter().map(|publication| publication.count).sum()];
        while let (Ok(number), Ok(receivers)) = (answers.try_get_u32_le(), answers.try_get_u32_le()) {
            if let Some(count) = counts.get_mut(number as usize) {
                *count += u64::from(receivers);
            }
        }
        self.shared.counters.published += counts.len() as u64;
        let mut counts = &counts[..];
        for publication in batch {
            let own = counts.split_off(..publication.count).unwrap_or_default();
            let reply = match publication.reply {
                Some(reply) => Value::Encoded(with_counts(&reply, &publication.messages, own)),
                None => Value::count(own[0]),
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

/// A message up to its payload.
fn head(protocol: Protocol, found: Match<'_>, channel: &[u8], is_sharded: bool) -> Vec<u8> {
    let words: &[&[u8]] = match found {
        Match::Pattern(pattern) => &[b"pmessage", pattern, channel],
        _ if is_sharded => &[b"smessage", channel],
        _ => &[b"message", channel],
    };
    let mut head = Vec::with_capacity(64);
    let marker = if protocol == Protocol::Resp3 { b'>' } else { b'*' };
    put_length(&mut head, marker, words.len() + 1);
    for word in words {
        put_bulk(&mut head, word);
    }
    head
}

/// The reply of a block, with the receivers of its messages in their places.
fn with_counts(reply: &[u8], messages: &[u8], counts: &[u64]) -> Vec<u8> {
    const PLACEHOLDER: &[u8] = b":0\r\n";
    let start = reply.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let (mut out, mut copied) = (Vec::with_capacity(reply.len()), 0);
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

/// The reply to a question. A subscription counts if it reaches a database in which the client too may watch its name.
fn conclude(question: Question, mut answers: &[u8], may_watch: impl Fn(&[u8]) -> u16) -> Value<'static> {
    match question {
        Question::ListClients => return Value::Verbatim(String::from_utf8_lossy(answers).into_owned()),
        Question::KillClients { is_single: false } => return Value::count(answers.len()),
        Question::KillClients { .. } if answers.is_empty() => return Error::new("ERR No such client").into(),
        Question::KillClients { .. } => return Value::OK,
        Question::Channels | Question::CountPatterns | Question::CountSubscribers(_) => {}
    }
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
