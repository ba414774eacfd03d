//! Gives messages and keyspace events to the subscribers of one core, in slices, so that no burst holds up the core's other work.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::{Buf as _, BufMut as _, Bytes};

use super::Gateway;
use super::connection::Connection;
use super::messages::backlog::Chunk;
use super::messages::registry::{Match, Offer, Reach, Source};
use crate::message::Message;
use crate::value::{Protocol, put_bulk, put_length};

/// The work after which a turn offers no further message, in steps of matching. Events have as much again.
const WORK_PER_TURN: usize = 1 << 19;

/// What a message and each of its receivers count as.
const MESSAGE_WORK: usize = 64;
const RECEIVER_WORK: usize = 16;

/// A batch of messages that is being offered.
#[derive(Debug)]
pub(super) struct Batch {
    /// Names it to the caller of [`Gateway::answer`].
    ticket: u64,
    /// The messages that are left, and the number of the first.
    rest: Bytes,
    number: u32,
    /// Their receivers are only counted.
    is_dry: bool,
    answer: Vec<u8>,
}

/// The batches that did not fit their turn. They take turns, and a sender has only one under way.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    unfinished: VecDeque<Batch>,
    answers: Vec<(u64, Vec<u8>)>,
    /// In this turn.
    work: usize,
}

impl Deliveries {
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.work > 0 || !self.unfinished.is_empty()
    }
}

impl Gateway {
    /// The answer to a request that [`Gateway::answer`] has left for later, with its ticket.
    #[inline]
    pub fn next_answer(&mut self) -> Option<(u64, Vec<u8>)> {
        self.deliveries.answers.pop()
    }

    /// Closes the subscribers that may have missed a published message, or the label of a keyspace event. Those who may
    /// have missed an invalidation from another node drop everything.
    pub fn messages_missed(&mut self) {
        self.flush_remote_targets();
        let has_labels = self.shared.messages.is_labelling();
        self.close_subscribers(|reach| reach.messages | reach.partial != 0 || (has_labels && reach.notifications != 0));
    }

    pub(super) fn close_subscribers(&mut self, has_missed: impl Fn(Reach) -> bool) {
        let subscribers = self.shared.messages.registry().subscribers().iter();
        let missing =
            subscribers.filter(|(id, subscriber)| has_missed(subscriber.reach) && self.connections[**id].is_open());
        for id in missing.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.shared.counters.missed += 1;
            self.halt(id);
        }
    }

    /// Starts to offer some messages. Returns the answer, unless some are left for later turns.
    pub(super) fn offer_all(&mut self, ticket: u64, messages: Bytes, is_dry: bool) -> Option<Vec<u8>> {
        let mut batch = Batch {
            ticket,
            rest: messages,
            number: 0,
            is_dry,
            answer: Vec::new(),
        };
        if self.shared.messages.registry().subscribers().is_empty() || self.advance_batch(&mut batch) {
            return Some(batch.answer);
        }
        self.deliveries.unfinished.push_back(batch);
        None
    }

    /// Does a turn's work on the batches that are left, and on the events that are due.
    pub(super) fn advance_deliveries(&mut self) {
        self.deliveries.work = 0;
        while self.deliveries.work < WORK_PER_TURN
            && let Some(mut batch) = self.deliveries.unfinished.pop_front()
        {
            if self.advance_batch(&mut batch) {
                self.deliveries.answers.push((batch.ticket, batch.answer));
            } else {
                self.deliveries.unfinished.push_back(batch);
            }
        }
        if self.shared.messages.shed_events() {
            self.close_subscribers(|reach| reach.notifications != 0);
        }
        self.deliveries.work = 0;
        while self.deliveries.work < WORK_PER_TURN
            && let Some(due) = self.shared.messages.next_event()
        {
            let source = Source::Change {
                is_own: self.shared.announces(due.database, due.shard),
                key: due.event().key,
            };
            self.deliveries.work += 1;
            for (channel, payload) in self.shared.messages.events().current.messages(due.event()) {
                self.offer(
                    Offer {
                        database: due.database,
                        channel: &channel,
                        source,
                    },
                    Some(payload),
                );
            }
        }
        self.deliveries.work = 0;
        self.bound_backlogs();
    }

    /// Closes the subscribers that are furthest behind, of the identity that is furthest behind, while all backlogs together hold too much.
    pub(super) fn bound_backlogs(&mut self) {
        let limit = self.shared.pressure.tolerated_bytes / 2;
        let is_over = |gateway: &Self| gateway.shared.messages.registry().held().get() > limit;
        if !is_over(self) {
            return;
        }
        // Subscribers share their messages, so it is not known what closing one frees.
        let mut victims = self.victims(usize::MAX, Connection::message_bytes).into_iter();
        while is_over(self)
            && let Some(id) = victims.next()
        {
            self.close_for_memory(id);
        }
    }

    /// Returns whether the batch has ended.
    fn advance_batch(&mut self, batch: &mut Batch) -> bool {
        let rest = batch.rest.clone();
        let mut suspended = 0;
        let mut has_ended = true;
        for message in Message::decode_all(&rest) {
            if self.deliveries.work >= WORK_PER_TURN {
                has_ended = false;
                break;
            }
            let offer = Offer {
                database: message.database,
                channel: message.channel,
                source: if message.is_sharded {
                    Source::ShardChannel
                } else {
                    Source::Channel
                },
            };
            let receivers = self.offer(offer, (!batch.is_dry).then_some(message.payload));
            if receivers > 0 {
                suspended |= self.shared.session_reads & u16::from(!batch.is_dry) << message.database;
                batch.answer.put_u32_le(batch.number);
                batch.answer.put_u32_le(receivers);
            }
            batch.number += 1;
            batch.rest.advance(message.len_bytes());
        }
        // A subscriber must be able to read what was written before its message.
        if suspended != 0 {
            self.shared
                .config
                .shared_state
                .suspend_session_reads(suspended, self.shared.now);
        }
        self.bound_backlogs();
        has_ended
    }

    /// Returns how many subscriptions have got a message, or without a payload how many would.
    fn offer(&mut self, offer: Offer<'_>, payload: Option<&[u8]>) -> u32 {
        let shared = &mut self.shared;
        let mut receivers = 0;
        let mut body = None;
        let registry = shared.messages.registry();
        let work = &mut self.deliveries.work;
        *work += MESSAGE_WORK;
        for (found, audience) in registry.matching(offer, work) {
            let mut heads: [Option<Rc<Chunk>>; 2] = Default::default();
            *work += RECEIVER_WORK * audience.members.len();
            for id in registry.reached(audience, offer) {
                let connection = &mut self.connections[id];
                let is_unknown = matches!(found, Match::Unknown);
                let Some(payload) = payload.filter(|_| connection.is_open()) else {
                    receivers += u32::from(connection.is_open() && !is_unknown);
                    continue;
                };
                if !std::mem::replace(&mut connection.is_changed, true) {
                    self.changed.push(id);
                }
                if is_unknown {
                    shared.counters.missed += 1;
                    connection.halt();
                    continue;
                }
                let protocol = connection.protocol();
                let head = heads[usize::from(protocol == Protocol::Resp3)]
                    .get_or_insert_with(|| Chunk::new(head(protocol, found, offer), registry.held()));
                let body = body.get_or_insert_with(|| {
                    let mut bytes = Vec::new();
                    put_bulk(&mut bytes, payload);
                    Chunk::new(bytes, registry.held())
                });
                if connection.deliver(&[head, body], shared.config.max_output_bytes) {
                    receivers += 1;
                    shared.counters.delivered += 1;
                } else {
                    shared.counters.overloading += 1;
                }
            }
        }
        receivers
    }
}

/// A message up to its payload.
fn head(protocol: Protocol, found: Match<'_>, offer: Offer<'_>) -> Vec<u8> {
    let words: &[&[u8]] = match found {
        Match::Pattern(pattern) => &[b"pmessage", pattern, offer.channel],
        _ if offer.source == Source::ShardChannel => &[b"smessage", offer.channel],
        _ => &[b"message", offer.channel],
    };
    let mut head = Vec::with_capacity(64);
    let marker = if protocol == Protocol::Resp3 { b'>' } else { b'*' };
    put_length(&mut head, marker, words.len() + 1);
    for word in words {
        put_bulk(&mut head, word);
    }
    head
}
