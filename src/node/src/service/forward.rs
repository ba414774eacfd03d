//! Forwards requests to the node that can execute them, for clients that do not follow `Moved`.
//!
//! A request becomes a *ticket* and is attempted on one node after another: on this one through the forwarder's own channel, on another by a
//! peer call. The calls of a turn leave in one write per peer link. The receiving node executes a call on its forwarder's channel and never
//! passes it on.
//!
//! # Invariants
//! - Every ticket is answered once. A write is attempted again only after an answer that it was not executed; if its call may have arrived
//!   and has no answer, it is in doubt.
//! - The deadline travels with the request, and no attempt starts after it.
//! - Forwarded traffic takes a bounded share of a peer link, so that replication keeps its room.
//!
//! # Peer message
//! Kind [`KIND`], from [`format::SERVICE`] on. Numbers are little-endian.
//! ```text
//! request:  u32 milliseconds left (0: no deadline), u8 opcode, u16 length of the options, the frame's payload
//! reply:    u16 length of the options, the reply frame's payload
//! ```
//! Several of them can travel as a [`bundle`].

mod bundle;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_engine::format;
use generation_engine::mutants::{Mutant, active};
use generation_proto::{Decoder, Frame, Opcode, OpcodeKind, Reply, Side, Status, reply};
use slab::Slab;

use self::bundle::Bundle;
use super::accounts::{Claim, Load};
use super::clients::Frontend;
use super::inbox::{Inbox, Intake};
use super::map::ShardMap;
use super::observe::Observer;
use super::replies::Replies;
use crate::env::disk::Disk;
use crate::peers::{Answer, PeerError, PeerId, Peers, Request};
use crate::shard::group::{GroupContext, Refused};
use crate::types::origin::{ChannelRef, Origin};
use crate::types::stats::NodeStats;

/// The peer message kind of a forwarded request.
pub(crate) const KIND: u8 = 90;

/// Tickets of a core, and the bytes of their requests. More are answered `Busy`.
const MAX_TICKETS: usize = 1 << 17;
const MAX_TICKET_BYTES: usize = 256 << 20;

/// Calls to one node that are in flight, and the bytes at which no more are added. Other tickets wait.
const CALLS_PER_NODE: usize = 1_024;
const CALL_BYTES_PER_NODE: usize = 4 << 20;

/// Bytes queued on a peer link at which the replies to its reads become `Busy`.
const REPLY_BYTES_PER_LINK: u64 = 16 << 20;

/// Nodes that a request is attempted on.
const MAX_ATTEMPTS: usize = 4;

/// How long a ticket may wait for its call to start.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a call may take, if it is short: more than a leader takes to declare a write in doubt.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The time added for each byte of a request, which allows for 2 Mbit/s.
const CALL_TIME_PER_BYTE: Duration = Duration::from_micros(4);

/// Whether an operation is executed by a shard's replicas, so that it can be forwarded.
pub(super) const fn is_forwardable(opcode: Opcode) -> bool {
    match opcode.kind() {
        OpcodeKind::Read | OpcodeKind::Write | OpcodeKind::Session => true,
        OpcodeKind::Node | OpcodeKind::MultiRead | OpcodeKind::MultiWrite | OpcodeKind::Admin => false,
    }
}

/// Whether an operation is forwarded only once the cluster uses [`format::ATOMIC`], because an older leader could not execute it.
pub(super) const fn needs_atomic_format(opcode: Opcode) -> bool {
    match opcode {
        Opcode::Txn | Opcode::TxnRead | Opcode::DeletePrefix | Opcode::Job => true,
        Opcode::Hello
        | Opcode::Ping
        | Opcode::Map
        | Opcode::Stats
        | Opcode::Leaders
        | Opcode::Get
        | Opcode::Put
        | Opcode::Delete
        | Opcode::Incr
        | Opcode::Touch
        | Opcode::MultiGet
        | Opcode::MultiPut
        | Opcode::MultiDelete
        | Opcode::Keys
        | Opcode::Entries
        | Opcode::Watch
        | Opcode::Scan
        | Opcode::Count
        | Opcode::OpenSession
        | Opcode::CloseSession
        | Opcode::TakeSnapshot
        | Opcode::Cluster
        | Opcode::MoveShard
        | Opcode::Backup
        | Opcode::Access
        | Opcode::Diagnostics => false,
    }
}

/// A request to forward.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) origin: Origin,
    pub(super) shard: u16,
    pub(super) frame: Frame,
    pub(super) deadline: Option<Instant>,
}

/// Who gets a ticket's reply.
#[derive(Debug)]
enum Recipient {
    Client(Origin),
    Peer(PeerId, Answer),
    /// A bundle, and the position in it.
    Bundle(usize, usize),
}

#[derive(Debug)]
struct Ticket {
    recipient: Recipient,
    shard: u16,
    frame: Frame,
    deadline: Option<Instant>,
    /// When it was submitted.
    since: Instant,
    /// When its current attempt was queued.
    queued: Instant,
    /// Identifies the current attempt.
    serial: u32,
    /// The nodes attempted so far, the current one last.
    nodes: Vec<u64>,
    /// A peer call is in flight.
    is_calling: bool,
    /// The ticket that starts when this one ends.
    successor: Option<usize>,
    /// Its part of its identity's share.
    claim: Option<Claim>,
}

impl Ticket {
    fn is_write(&self) -> bool {
        Opcode::from_code(self.frame.opcode).is_some_and(Opcode::is_write)
    }
}

/// The calls to one node.
#[derive(Debug, Default)]
struct Link {
    calls: usize,
    bytes: usize,
    waiting: VecDeque<usize>,
}

/// The ticket, serial and result of a call that has ended.
type CallResult = (usize, u32, Result<Bytes, PeerError>);

/// What arrives between turns.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    requests: RefCell<Vec<Request>>,
    results: RefCell<Vec<CallResult>>,
}

impl Mailbox {
    /// Queues another node's request for this turn. The peer layer bounds their number.
    pub(crate) fn deliver(&self, request: Request) {
        self.requests.borrow_mut().push(request);
    }
}

/// What the forwarder works with.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) map: &'a ShardMap,
    pub(super) inbox: &'a mut Inbox,
    pub(super) replies: &'a mut Replies,
    pub(super) stats: &'a mut NodeStats,
    pub(super) observer: &'a mut Observer,
}

/// See the module.
pub(super) struct Forwarder<D: Disk> {
    context: Rc<GroupContext<D>>,
    peers: Peers,
    channel: ChannelRef,
    mailbox: Rc<Mailbox>,
    tickets: Slab<Ticket>,
    bundles: Slab<Bundle>,
    ticket_bytes: usize,
    serial: u32,
    /// Tickets whose first attempt is due.
    fresh: VecDeque<usize>,
    links: BTreeMap<u64, Link>,
    /// The channel has deferred requests to retry.
    is_retrying: bool,
    touched: Vec<ChannelRef>,
}

impl<D: Disk> Forwarder<D> {
    pub(super) fn new(context: Rc<GroupContext<D>>, peers: Peers, channel: ChannelRef, mailbox: Rc<Mailbox>) -> Self {
        Self {
            context,
            peers,
            channel,
            mailbox,
            tickets: Slab::new(),
            bundles: Slab::new(),
            ticket_bytes: 0,
            serial: 0,
            fresh: VecDeque::new(),
            links: BTreeMap::new(),
            is_retrying: false,
            touched: Vec::new(),
        }
    }

    /// Takes a request and returns its ticket, or refuses it. It starts only when the ticket `after`, of this turn, has ended.
    pub(super) fn submit(
        &mut self,
        replies: &mut Replies,
        now: Instant,
        request: Forward,
        after: Option<usize>,
    ) -> Option<usize> {
        let load = |requests, bytes| Load { requests, bytes };
        let (limit, used) = (
            load(MAX_TICKETS, MAX_TICKET_BYTES),
            load(self.tickets.len(), self.ticket_bytes),
        );
        let is_light = used.is_light(limit);
        let account = (!is_light).then(|| replies.account_of(request.origin)).flatten();
        let claim = account.and_then(|account| account.forwarded.claim(limit, used, request.frame.payload.len()));
        if !is_light && claim.is_none() {
            let message = "too many requests are waiting to be forwarded to their shards' leaders";
            replies.refuse(request.origin, Status::Busy, message);
            return None;
        }
        let recipient = Recipient::Client(request.origin);
        let key = self.insert(recipient, request.shard, request.frame, request.deadline, now);
        self.tickets[key].claim = claim;
        match after {
            Some(before) => self.tickets[before].successor = Some(key),
            None => self.fresh.push_back(key),
        }
        Some(key)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.tickets.is_empty()
    }

    /// Whether [`Forwarder::advance`] has something to do.
    pub(super) fn has_work(&self, replies: &Replies) -> bool {
        self.is_retrying
            || !self.fresh.is_empty()
            || replies.channels().has_touched(Frontend::Forwarder)
            || !self.mailbox.requests.borrow().is_empty()
            || !self.mailbox.results.borrow().is_empty()
    }

    /// Handles the attempts that have ended, and starts those that can start.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        self.collect_local(cx);
        for (key, serial, result) in self.mailbox.results.take() {
            if self.tickets.get(key).is_some_and(|ticket| ticket.serial == serial) {
                self.call_ended(cx, key, result);
            }
        }
        for request in self.mailbox.requests.take() {
            self.accept(cx, request);
        }
        while let Some(key) = self.fresh.pop_front() {
            self.attempt(cx, key, 0);
        }
        self.start_calls(cx);
    }

    /// Gives up the calls to nodes that are down, and the tickets that have waited too long.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        if self.links.is_empty() {
            return;
        }
        let is_lost =
            |ticket: &Ticket| ticket.is_calling && ticket.nodes.last().is_some_and(|&node| !self.peers.is_alive(node));
        let lost = self.tickets.iter().filter(|(_, ticket)| is_lost(ticket));
        for key in lost.map(|(key, _)| key).collect::<Vec<_>>() {
            self.call_ended(cx, key, Err(PeerError::Lost { maybe_received: true }));
        }
        self.start_calls(cx);
    }

    fn insert(
        &mut self,
        recipient: Recipient,
        shard: u16,
        frame: Frame,
        deadline: Option<Instant>,
        now: Instant,
    ) -> usize {
        self.ticket_bytes += frame.payload.len();
        self.tickets.insert(Ticket {
            recipient,
            shard,
            frame,
            deadline,
            since: now,
            queued: now,
            serial: 0,
            nodes: Vec::new(),
            is_calling: false,
            successor: None,
            claim: None,
        })
    }

    /// Executes another node's request here. Dropping a malformed one refuses it.
    fn accept(&mut self, cx: &mut Context<'_>, request: Request) {
        let (from, shard) = (request.from, request.shard);
        let (payload, answer) = request.into_answer();
        if let Some(request) = decode_request(payload.clone()) {
            return self.execute_for_peer(cx, Recipient::Peer(from, answer), shard, request);
        }
        let decode = |part| decode_request(part).filter(|(_, frame)| bundle::accepts(frame));
        let writes =
            bundle::split(&payload).and_then(|parts| parts.into_iter().map(decode).collect::<Option<Vec<_>>>());
        if let Some(writes) = writes.filter(|writes| !writes.is_empty()) {
            let bundle = self.bundles.insert(Bundle::new(answer, writes.len()));
            for (position, write) in writes.into_iter().enumerate() {
                self.execute_for_peer(cx, Recipient::Bundle(bundle, position), shard, write);
            }
        }
    }

    fn execute_for_peer(
        &mut self,
        cx: &mut Context<'_>,
        recipient: Recipient,
        shard: u16,
        (left_ms, frame): (u32, Frame),
    ) {
        cx.stats.requests_of_other_nodes += 1;
        let deadline = (left_ms > 0).then(|| cx.now + Duration::from_millis(left_ms.into()));
        let key = self.insert(recipient, shard, frame, deadline, cx.now);
        self.execute_here(cx, key);
    }

    /// Starts a ticket's next attempt. `hint` is the leader that the last one named, or 0.
    fn attempt(&mut self, cx: &mut Context<'_>, key: usize, hint: u64) {
        let (own, ticket) = (self.context.node, &mut self.tickets[key]);
        let shard = cx.map.shard(ticket.shard);
        let replicas = || shard.replicas.iter().map(|replica| replica.node);
        let is_live = |node: u64| node == own || self.peers.is_alive(node);
        let here = if replicas().any(|node| node == own) { own } else { 0 };
        // A local replica serves reads itself, with one ReadIndex round for all of them.
        let first = if ticket.is_write() { shard.leader } else { here };
        let mut candidates = [hint, first, shard.leader, here]
            .into_iter()
            .chain(replicas())
            .chain([own]);
        let node = candidates.find(|&node| node != 0 && !ticket.nodes.contains(&node) && is_live(node));
        let Some(node) = node.filter(|_| ticket.nodes.len() < MAX_ATTEMPTS) else {
            let is_cut_off = !shard.replicas.is_empty() && !replicas().any(is_live);
            let refused = if is_cut_off {
                Refused::NoQuorum
            } else {
                Refused::Leaderless
            };
            return self.end(cx, key, |replies, shard, origin| {
                replies.not_executed(shard, origin, refused);
            });
        };
        ticket.nodes.push(node);
        ticket.queued = cx.now;
        if node == own {
            self.execute_here(cx, key);
        } else if self.context.agreement.get().format < format::SERVICE {
            let message =
                "another node leads the shard, and requests are forwarded only once every node runs this release";
            self.end(cx, key, |replies, shard, origin| {
                replies.fail(shard, origin, Status::Busy, message);
            });
        } else {
            self.links.entry(node).or_default().waiting.push_back(key);
        }
    }

    fn execute_here(&mut self, cx: &mut Context<'_>, key: usize) {
        let ticket = &self.tickets[key];
        let frame = Frame {
            request_id: key as u64,
            ..ticket.frame.clone()
        };
        if let Some(channel) = cx.replies.channels_mut().get_mut(self.channel) {
            channel.expect_replies(1);
        }
        cx.inbox.add(self.channel, frame, cx.now, ticket.deadline);
    }

    /// Handles the replies on the forwarder's channel.
    fn collect_local(&mut self, cx: &mut Context<'_>) {
        let channels = cx.replies.channels_mut();
        channels.take_touched(Frontend::Forwarder, &mut self.touched);
        let mut decoder = Decoder::new(Side::Client, usize::MAX);
        decoder.feed(channels.take_output(self.channel));
        self.is_retrying =
            channels.written(self.channel) && matches!(cx.inbox.intake(channels, self.channel), Intake::Retrying);
        while let Ok(Some(frame)) = decoder.next_frame() {
            self.replied(cx, frame.request_id as usize, &frame);
        }
    }

    fn start_calls(&mut self, cx: &mut Context<'_>) {
        let mut due = Vec::new();
        self.links.retain(|&node, link| {
            while let Some(&key) = link.waiting.front() {
                let ticket = &self.tickets[key];
                let is_expired =
                    ticket.queued + QUEUE_TIMEOUT <= cx.now || ticket.deadline.is_some_and(|at| at <= cx.now);
                if !is_expired && (link.calls >= CALLS_PER_NODE || link.bytes >= CALL_BYTES_PER_NODE) {
                    break;
                }
                if !is_expired {
                    link.calls += 1;
                    link.bytes += ticket.frame.payload.len();
                }
                link.waiting.pop_front();
                due.push((key, node, is_expired));
            }
            link.calls > 0
        });
        let may_bundle = due.len() > 1 && self.context.agreement.get().format >= format::ATOMIC;
        let mut bundled: BTreeMap<(u64, u16), Vec<usize>> = BTreeMap::new();
        for (key, node, is_expired) in due {
            let ticket = &self.tickets[key];
            if !is_expired && may_bundle && bundle::accepts(&ticket.frame) {
                bundled.entry((node, ticket.shard)).or_default().push(key);
            } else if !is_expired {
                self.call(cx, &[key], node);
            } else if self.tickets[key].deadline.is_some_and(|at| at <= cx.now) {
                self.end(cx, key, |replies, _, origin| replies.late(origin));
            } else {
                self.end(cx, key, congested);
            }
        }
        for ((node, _), keys) in bundled {
            let mut rest = &keys[..];
            while !rest.is_empty() {
                let (some, others) = rest.split_at(bundle::fitting(rest.iter().map(|&key| &self.tickets[key].frame)));
                self.call(cx, some, node);
                rest = others;
            }
        }
    }

    /// Sends one ticket, or several of one shard as a bundle.
    fn call(&mut self, cx: &mut Context<'_>, keys: &[usize], node: u64) {
        self.serial = self.serial.wrapping_add(1).max(1);
        let (serial, shard) = (self.serial, self.tickets[keys[0]].shard);
        let (mut requests, mut deadline) = (Vec::with_capacity(keys.len()), None);
        for &key in keys {
            let ticket = &mut self.tickets[key];
            (ticket.serial, ticket.is_calling) = (serial, true);
            requests.push(encode_request(&ticket.frame, ticket.deadline.map(|at| at - cx.now)));
            deadline = deadline.max(ticket.deadline);
        }
        cx.stats.requests_to_other_nodes += keys.len() as u64;
        let payload = if keys.len() == 1 {
            requests.remove(0)
        } else {
            bundle::join(&requests)
        };
        let timeout = cx.now + CALL_TIMEOUT + CALL_TIME_PER_BYTE * payload.len() as u32;
        let timeout = deadline.map_or(timeout, |deadline| deadline.max(timeout));
        let core = self.context.views.core(node, shard).unwrap_or(0);
        let call = self.peers.call(PeerId { node, core }, shard, KIND, payload, timeout);
        let (mailbox, ready, keys) = (Rc::clone(&self.mailbox), Rc::clone(&self.context.ready), keys.to_vec());
        self.context.shards.spawn(async move {
            let replies = call.await.map(|reply| {
                if keys.len() == 1 {
                    vec![reply]
                } else {
                    bundle::split(&reply).unwrap_or_default()
                }
            });
            // A missing reply is as unreadable as an empty one.
            let reply = |position: usize| {
                replies
                    .as_ref()
                    .map(|replies| replies.get(position).cloned().unwrap_or_default())
            };
            let results = keys
                .iter()
                .enumerate()
                .map(|(position, &key)| (key, serial, reply(position).map_err(|error| *error)));
            mailbox.results.borrow_mut().extend(results);
            ready.wake();
        });
    }

    fn call_ended(&mut self, cx: &mut Context<'_>, key: usize, result: Result<Bytes, PeerError>) {
        let ticket = &mut self.tickets[key];
        (ticket.serial, ticket.is_calling) = (0, false);
        if let Some(link) = ticket.nodes.last().and_then(|node| self.links.get_mut(node)) {
            link.calls -= 1;
            link.bytes -= ticket.frame.payload.len();
        }
        match result.map(|payload| decode_reply(ticket.frame.opcode, payload)) {
            Ok(Some(frame)) => self.replied(cx, key, &frame),
            Ok(None) => self.unanswered(cx, key),
            Err(PeerError::Busy) => self.end(cx, key, congested),
            Err(error @ PeerError::TooLarge(_)) => self.end(cx, key, |replies, shard, origin| {
                replies.fail(shard, origin, Status::ValueTooLarge, &error.to_string());
            }),
            Err(error) if error.may_have_been_received() => self.unanswered(cx, key),
            Err(_) => self.attempt(cx, key, 0),
        }
    }

    /// Handles an attempt that may have been executed.
    fn unanswered(&mut self, cx: &mut Context<'_>, key: usize) {
        if self.tickets[key].is_write() && !active(Mutant::ForwardedTwice) {
            self.end(cx, key, Replies::in_doubt);
        } else {
            self.attempt(cx, key, 0);
        }
    }

    fn replied(&mut self, cx: &mut Context<'_>, key: usize, frame: &Frame) {
        let ticket = &self.tickets[key];
        let Ok(reply) = Reply::decode(frame) else {
            return self.unanswered(cx, key);
        };
        let is_write = ticket.is_write();
        if let Recipient::Bundle(bundle, position) = ticket.recipient {
            self.remove(key);
            return self.answer_part(bundle, position, encode_reply(frame));
        }
        if let Recipient::Peer(from, _) = ticket.recipient {
            let link = self.peers.link_state(from, ticket.shard).unwrap_or_default();
            let is_congested = !is_write && link.queued_bytes >= REPLY_BYTES_PER_LINK;
            if let Recipient::Peer(_, answer) = self.remove(key).recipient {
                answer.reply(if is_congested {
                    encode_busy(frame)
                } else {
                    encode_reply(frame)
                });
            }
            return;
        }
        if ticket.nodes.last() != Some(&self.context.node) {
            self.context
                .agreement
                .databases
                .answered
                .note(ticket.shard, reply.meta.index);
        }
        match reply.meta.status() {
            Some(Status::Moved) => self.attempt(cx, key, reply.options.moved.map_or(0, |moved| moved.leader)),
            Some(Status::ShuttingDown) if ticket.nodes.last() != Some(&self.context.node) => self.attempt(cx, key, 0),
            _ => self.end(cx, key, |replies, _, origin| replies.relay(origin, &reply, is_write)),
        }
    }

    /// Removes a client's ticket, and has `reply` answer it.
    fn end(&mut self, cx: &mut Context<'_>, key: usize, reply: impl FnOnce(&mut Replies, u16, Origin)) {
        let ticket = self.remove(key);
        if let Recipient::Bundle(bundle, position) = ticket.recipient {
            self.answer_part(bundle, position, Bytes::new());
        }
        if let Recipient::Client(origin) = ticket.recipient {
            reply(cx.replies, ticket.shard, origin);
            if ticket.nodes.iter().any(|node| *node != self.context.node) {
                cx.observer
                    .forwarded(origin, ticket.shard, &ticket.frame, ticket.since, cx.now);
            }
        }
    }

    fn answer_part(&mut self, bundle: usize, position: usize, reply: Bytes) {
        if self.bundles[bundle].add(position, reply) {
            self.bundles.remove(bundle).reply();
        }
    }

    fn remove(&mut self, key: usize) -> Ticket {
        let ticket = self.tickets.remove(key);
        self.ticket_bytes -= ticket.frame.payload.len();
        self.fresh.extend(ticket.successor);
        ticket
    }
}

const CONGESTED: &str = "the link to the shard's leader is congested";

fn congested(replies: &mut Replies, shard: u16, origin: Origin) {
    replies.fail(shard, origin, Status::Busy, CONGESTED);
}

fn encode_request(frame: &Frame, left: Option<Duration>) -> Bytes {
    let mut out = BytesMut::with_capacity(7 + frame.payload.len());
    out.put_u32_le(left.map_or(0, |left| u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)));
    out.put_u8(frame.opcode);
    out.put_u16_le(frame.options_len);
    out.put_slice(&frame.payload);
    out.freeze()
}

fn decode_request(mut payload: Bytes) -> Option<(u32, Frame)> {
    let (left_ms, opcode) = (payload.try_get_u32_le().ok()?, payload.try_get_u8().ok()?);
    Opcode::from_code(opcode).filter(|opcode| is_forwardable(*opcode))?;
    Some((left_ms, decode_reply(opcode, payload)?))
}

fn encode_reply(frame: &Frame) -> Bytes {
    [&frame.options_len.to_le_bytes()[..], &frame.payload].concat().into()
}

fn encode_busy(frame: &Frame) -> Bytes {
    let mut out = BytesMut::new();
    reply::refusal(frame.opcode, 0, Status::Busy, CONGESTED).encode(&mut out);
    encode_reply(&reframe(Side::Client, out))
}

fn decode_reply(opcode: u8, mut payload: Bytes) -> Option<Frame> {
    Some(Frame {
        opcode,
        options_len: payload.try_get_u16_le().ok()?,
        request_id: 0,
        payload,
    })
}

/// The frame that `encoded` holds, as `side` reads it.
pub(super) fn reframe(side: Side, encoded: BytesMut) -> Frame {
    let mut decoder = Decoder::new(side, usize::MAX);
    decoder.feed(encoded.freeze());
    let frame = decoder.next_frame().ok().flatten();
    frame.expect("invariant: an encoded frame decodes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(opcode: Opcode) -> Frame {
        Frame {
            opcode: opcode.code(),
            options_len: 2,
            request_id: 0,
            payload: Bytes::from_static(b"ookey"),
        }
    }

    #[test]
    fn a_deadline_under_a_millisecond_stays_a_deadline() {
        for (left, left_ms) in [
            (None, 0),
            (Some(Duration::from_micros(10)), 1),
            (Some(Duration::from_secs(2)), 2_000),
        ] {
            let decoded = decode_request(encode_request(&frame(Opcode::Get), left));
            assert_eq!(decoded, Some((left_ms, frame(Opcode::Get))));
        }
    }

    #[test]
    fn a_peer_cannot_send_administrative_or_truncated_requests() {
        for opcode in [Opcode::Cluster, Opcode::Backup, Opcode::Watch, Opcode::Leaders] {
            assert_eq!(decode_request(encode_request(&frame(opcode), None)), None);
        }
        let whole = encode_request(&frame(Opcode::Put), None);
        assert!((0..7).all(|len| decode_request(whole.slice(..len)).is_none()));
    }
}
