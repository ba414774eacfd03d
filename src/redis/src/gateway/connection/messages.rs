//! A connection as a publisher and as a subscriber.
//!
//! A publication leaves when every earlier command is answered or has left as one. So messages keep their order, and follow the writes
//! that came before them. Its entry is answered when the messages have been delivered.

use std::ops::Range;
use std::rc::Rc;

use generation_commands::procedure::program::UnitResult;
use generation_proto::Reply;

use super::{Connection, Phase};
use crate::gateway::messages::backlog::{Backlog, Chunk};
use crate::gateway::messages::outbox::{COUNT, Publication, Scope, Waiting};
use crate::gateway::messages::registry::{Match, Offer, Source};
use crate::gateway::pipeline::State;
use crate::gateway::shared::Shared;
use crate::message::Message;
use crate::scheduler::{Ending, UnitOutcome, outcomes};
use crate::value::{Protocol, Value};

/// The output up to which a message is copied into it. Beyond that, subscribers share the message.
const COPIED_BYTES: usize = 4 << 10;

/// The unsent output of a monitor above which commands are left out.
const UNSENT_LINE_BYTES: usize = 4 << 20;

impl Connection {
    /// Whether it takes commands and messages.
    pub(in crate::gateway) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    pub(in crate::gateway) const fn protocol(&self) -> Protocol {
        self.pipeline.protocol
    }

    /// The bytes of the messages in its backlog.
    pub(in crate::gateway) fn message_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.message_bytes())
    }

    /// The entries that an invalidation has to follow. `None` while the output ends within a reply, or not all requests are entries.
    pub(in crate::gateway) fn unanswered(&self) -> Option<Range<u64>> {
        (!self.is_amid_reply() && !self.client.gathers.has_unsent_parts()).then(|| self.pipeline.seqs())
    }

    /// Adds a message to the output. If more than `limit` bytes of messages wait, it ends the connection instead and returns `false`.
    #[inline]
    pub(in crate::gateway) fn deliver(&mut self, message: &[&Rc<Chunk>], limit: usize) -> bool {
        if self.pipeline.len() > 0 && self.has_reply_first() {
            return self.park(message.iter().flat_map(|chunk| &chunk.bytes).copied().collect(), limit);
        }
        self.pipeline.drop_muted();
        let len: usize = message.iter().map(|chunk| chunk.bytes.len()).sum();
        if self.backlog.is_none() && self.pipeline.output.len() + len <= COPIED_BYTES {
            for chunk in message {
                self.pipeline.output.extend_from_slice(&chunk.bytes);
            }
        } else if self.message_bytes() > limit {
            self.abort();
            return false;
        } else {
            let backlog: &mut Backlog = self.backlog.get_or_insert_default();
            if !self.pipeline.output.is_empty() {
                backlog.push_replies(std::mem::take(&mut self.pipeline.output));
            }
            for chunk in message {
                backlog.push_message(Rc::clone(chunk));
            }
        }
        self.pipeline.keep_output();
        true
    }

    /// Whether it has room for more lines as a monitor.
    pub(in crate::gateway) fn takes_lines(&self) -> bool {
        self.is_idle() && !self.client.is_busy() && self.unsent() <= UNSENT_LINE_BYTES
    }

    pub(in crate::gateway) fn add_lines(&mut self, lines: Vec<u8>) {
        if !lines.is_empty() {
            self.pipeline.push_message(&Value::Encoded(lines.into()));
        }
    }

    fn is_amid_reply(&self) -> bool {
        let state = self.pipeline.get(self.pipeline.seqs().start).map(|entry| &entry.state);
        matches!(state, Some(State::Parts(parts)) if parts.has_begun)
    }

    /// Whether a message has to wait: for the end of a reply, for the reply to the command that may have published it, or for earlier
    /// messages that do.
    fn has_reply_first(&self) -> bool {
        let client = &self.client;
        let pipeline = &self.pipeline;
        !pipeline.is_muted()
            && (self.is_amid_reply()
                || client.publications.are_under_way(pipeline)
                || client.subscriptions.has_parked(pipeline))
    }

    /// Queues a message behind the replies that are due.
    #[cold]
    fn park(&mut self, message: Vec<u8>, limit: usize) -> bool {
        let earlier = self.message_bytes();
        let parked = self.client.subscriptions.parked(&self.pipeline);
        if earlier + parked.size() > limit {
            self.abort();
            return false;
        }
        parked.add(self.pipeline.seqs().end, message.len());
        self.pipeline.push_reply(&Value::Encoded(message.into()));
        true
    }

    /// Gives a subscriber that has read everything the Sentinel's events that it lacks. Returns whether there were any.
    pub(super) fn send_events(&mut self, shared: &Shared) -> bool {
        let is_ready = self.is_open() && self.is_idle() && !self.client.is_busy() && self.unsent() == 0;
        let masters = self.client.subscriptions.masters().filter(|_| is_ready);
        for (channel, text) in masters.map_or_else(Vec::new, |masters| masters.catch_up(shared.views(), shared.now)) {
            let offer = Offer {
                database: 0,
                channel: channel.as_bytes(),
                source: Source::Sentinel,
            };
            let matching = shared.messages.registry().matching(offer, &mut 0).into_iter();
            for (found, _) in matching.filter(|(_, audience)| audience.members.contains_key(&self.client.id)) {
                let mut parts = match found {
                    Match::Channel => vec![Value::bulk("message")],
                    Match::Pattern(pattern) => vec![Value::bulk("pmessage"), Value::bulk(pattern)],
                    Match::Unknown => continue,
                };
                parts.extend([channel, &text].map(Value::bulk));
                self.pipeline.push_message(&Value::Push(parts));
            }
        }
        is_ready && self.unsent() > 0
    }

    /// Takes the result of a committed block or script. Returns whether it has messages among its records, and so waits for their delivery.
    pub(super) fn hold_messages(&mut self, seq: u64, reply: &[u8], records: &[u8]) -> bool {
        let mut messages = Vec::new();
        let count = Message::decode_all(records)
            .inspect(|message| message.encode(&mut messages))
            .count();
        if count > 0 {
            self.pipeline.charge(seq, (reply.len() + messages.len()) as u32);
            let connection = self.client.id;
            let reply = Some(reply.to_vec());
            self.client.publications.add(Publication {
                connection,
                seq,
                messages,
                count,
                reply,
            });
        }
        count > 0
    }

    /// Has the subscribers of some channels counted, for an entry whose script needs that.
    pub(super) fn ask_for_counts(&mut self, seq: u64, channels: &[u8], shared: &mut Shared) {
        self.pending += 1;
        let waiting = Waiting::Counts(self.client.id, seq, channels.to_vec());
        shared
            .messages
            .outbox_mut()
            .ask(Scope::Subscribers, [&[COUNT], channels].concat(), waiting);
    }

    /// Sends that entry again.
    pub(in crate::gateway) fn resume_with_counts(&mut self, seq: u64, counts: Vec<u8>, shared: &mut Shared) {
        self.pending -= 1;
        if let Some(mut held) = self.pipeline.begin(seq).and_then(State::unchained)
            && let Some(entry) = self.pipeline.get_mut(seq)
        {
            if let State::HeldProcedure(unit) = &mut held {
                // A script that chooses its channels by their counts needs the earlier ones too.
                unit.counts.splice(..0, counts);
            }
            entry.state = held;
            self.start(seq, shared);
        }
    }

    /// Keeps the messages of a chain that nobody is answered for any more. Returns `false` if some are not known.
    #[cold]
    pub(super) fn salvage_messages(&mut self, first: u64, count: usize, reply: &Reply<'_>, ending: &Ending) -> bool {
        let mut is_whole = true;
        for outcome in outcomes(reply).take(count).filter(|_| *ending == Ending::Executed) {
            match outcome {
                UnitOutcome::Result(UnitResult::Published { messages, .. }) => {
                    _ = self.hold_messages(first, &[], messages);
                }
                UnitOutcome::Forgotten => is_whole = false,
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
                shared.messages.outbox_mut().publish(publication);
            }
        }
    }
}
