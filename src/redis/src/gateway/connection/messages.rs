//! A connection as a publisher and as a subscriber.
//!
//! A publication leaves when every earlier command is answered or has left as one. So messages keep their order, and follow the writes
//! that came before them. Its entry is answered when the messages have been delivered.

use std::rc::Rc;

use generation_proto::Reply;

use super::{Connection, Phase};
use crate::gateway::backlog::{Backlog, Chunk, Held};
use crate::gateway::calls::Ending;
use crate::gateway::chain::{self, Fate};
use crate::gateway::outbox::Publication;
use crate::gateway::pipeline::{Entry, State};
use crate::gateway::registry::Match;
use crate::gateway::shared::Shared;
use crate::job::program::UnitResult;
use crate::message::Message;
use crate::value::{Protocol, Value};

/// The output up to which a message is copied into it. Beyond that, subscribers share the message.
const COPIED_BYTES: usize = 4 << 10;

impl Connection {
    /// Whether it takes commands and messages.
    pub(in crate::gateway) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    pub(in crate::gateway) const fn protocol(&self) -> Protocol {
        self.pipeline.protocol
    }

    pub(in crate::gateway) fn backlog_len(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.len())
    }

    /// Adds a message to the output. If more than `limit` bytes are unsent, it ends the connection instead and returns `false`.
    #[inline]
    pub(in crate::gateway) fn deliver(&mut self, message: [&Rc<Chunk>; 2], limit: usize, held: &Held) -> bool {
        let [head, body] = message.map(|chunk| &chunk.bytes[..]);
        if self.pipeline.len() > 0 && self.is_amid_reply() {
            return self.park([head, body].concat(), limit);
        }
        if self.backlog.is_none() && self.pipeline.output.len() + head.len() + body.len() <= COPIED_BYTES {
            self.pipeline.output.extend_from_slice(head);
            self.pipeline.output.extend_from_slice(body);
            return true;
        }
        if self.unsent() > limit {
            self.abort();
            return false;
        }
        let backlog: &mut Backlog = self.backlog.get_or_insert_default();
        if !self.pipeline.output.is_empty() {
            backlog.push(Chunk::new(std::mem::take(&mut self.pipeline.output), held));
        }
        for chunk in message {
            backlog.push(Rc::clone(chunk));
        }
        true
    }

    /// Whether the output ends within a reply, or earlier messages wait because it did.
    fn is_amid_reply(&self) -> bool {
        let first = self.pipeline.seqs().start;
        let state = self.pipeline.get(first).map(|entry| &entry.state);
        self.client.subscriptions.has_parked(&self.pipeline)
            || matches!(state, Some(State::Parts(parts)) if parts.has_begun)
    }

    /// Queues a message behind the replies that are due.
    #[cold]
    fn park(&mut self, message: Vec<u8>, limit: usize) -> bool {
        let waiting = self.pipeline.reply_bytes() - self.pipeline.output.len();
        // A block that selects a database must stay the last entry.
        if waiting + self.pipeline.len() * size_of::<Entry>() > limit || self.client.transaction.is_selecting() {
            self.abort();
            return false;
        }
        self.pipeline.push_reply(&Value::Encoded(message));
        self.client.subscriptions.note_parked(&self.pipeline);
        true
    }

    /// Gives a subscriber that has read everything the Sentinel's events that it lacks. Returns whether there were any.
    pub(super) fn send_events(&mut self, shared: &Shared) -> bool {
        let is_ready = self.is_open() && self.is_idle() && !self.client.is_busy() && self.unsent() == 0;
        let masters = self.client.subscriptions.masters().filter(|_| is_ready);
        for (channel, text) in masters.map_or_else(Vec::new, |masters| masters.catch_up(shared)) {
            let matching = shared.registry.matching(channel.as_bytes(), false);
            for (found, _) in matching.filter(|(_, audience)| audience.members.contains_key(&self.client.id)) {
                let mut parts = match found {
                    Match::Channel => vec![Value::bulk("message")],
                    Match::Pattern(pattern) => vec![Value::bulk("pmessage"), Value::bulk(pattern)],
                    Match::Unknown => continue,
                };
                parts.extend([channel, &text].map(Value::bulk));
                self.pipeline.push_reply(&Value::Push(parts));
            }
        }
        is_ready && self.unsent() > 0
    }

    /// Takes the result of a committed block or script that has published.
    pub(super) fn hold_messages(&mut self, seq: u64, reply: &[u8], messages: &[u8]) {
        self.pipeline.charge(seq, (reply.len() + messages.len()) as u32);
        let publication = Publication {
            connection: self.client.id,
            seq,
            messages: messages.to_vec(),
            count: Message::decode_all(messages).count(),
            reply: Some(reply.to_vec()),
        };
        self.client.publications.add(publication);
    }

    /// Keeps the messages of a chain that nobody is answered for any more. Returns `false` if some are not known.
    #[cold]
    pub(super) fn salvage_messages(&mut self, first: u64, count: usize, reply: &Reply<'_>, ending: &Ending) -> bool {
        let mut is_whole = true;
        for fate in chain::fates(reply).take(count).filter(|_| *ending == Ending::Executed) {
            match fate {
                Fate::Result(UnitResult::Published { messages, .. }) => self.hold_messages(first, &[], messages),
                Fate::Forgotten => is_whole = false,
                _ => {}
            }
        }
        is_whole
    }

    /// Hands the publications that are due to the outbox.
    #[inline]
    pub(super) fn release_messages(&mut self, shared: &mut Shared) {
        while let Some(publication) = self.client.publications.next_due(&self.pipeline) {
            // A command whose connection has ended is not executed. What is committed must be published.
            if publication.reply.is_some() || self.phase != Phase::Ended {
                self.pending += 1;
                shared.outbox.publish(publication);
            }
        }
    }
}
