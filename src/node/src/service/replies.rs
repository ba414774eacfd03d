//! Delivers each reply to wherever its request came from, and tracks the requests that this core has sent to other cores.
//!
//! The core that executes a request is often not the one that has the client's connection, and the keys of one request may belong to
//! several cores. Every request therefore carries an `Origin`, and the code that executes it only passes that back with the result.
//! Depending on the origin, the reply goes to one of three places:
//!
//! - the output of a channel on this core;
//! - a *gather*, which collects the results of a multi-key request;
//! - the mesh (the queues between cores), back to the core that sent the request. That core finds the client by the request's *ticket*.
//!
//! This module also bounds the memory of replies that clients have not read. A read whose reply would exceed a limit is postponed or
//! answered `Busy`. A write has already taken effect, so it always keeps its outcome.
//!
//! # Invariants
//! - A ticket exists from when a request is sent to another core until its last reply arrives. The other core always sends that reply.
//! - A multi-key request is answered when its last result has arrived, with the results in the order of its keys.

mod paged;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use bytes::BytesMut;
use generation_env::types::config::{CoreConfig, NodeLimits};
use generation_env::types::memory;
use generation_env::types::mesh::{ForwardedReplies, ForwardedReply, ForwardedRequest, MeshMessage};
use generation_env::types::origin::{ChannelRef, Origin, is_procedure};
use generation_env::types::stats::{self, NodeStats};
use generation_env::{CoreId, Env};
use generation_proto::arbiter::{Arbiter, Class, Holder};
use generation_proto::frame::HEADER_LEN;
use generation_proto::limits::FRAME_OVERHEAD;
use generation_proto::reply::{META_LEN, MultiResult, ReplyTemplate, ReplyWriter, status_of};
use generation_proto::submission::Submission;
use generation_proto::txn::TxnList;
use generation_proto::{Frame, Opcode, Reply, ReplyMeta, ReplyOptions, Status, shares};
use slab::Slab;

use super::accounts::{Account, Claim, Load};
use super::channels::{Channels, Destination, Size};
use super::delivery::Delivery;
use super::outcome;
use super::tally::Answered;

/// The results of a multi-key request, until all have arrived.
#[derive(Debug)]
struct Gather {
    channel: ChannelRef,
    id: u64,
    opcode: u8,
    left: u32,
    /// Bytes of values that still fit the reply.
    room: usize,
    /// Encoded results in arrival order, and the range of each key's.
    bytes: BytesMut,
    places: Vec<(u32, u32)>,
}

/// The core to which a request is sent, and whether that core may forward it to another node that leads the shard.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hop {
    pub(super) core: CoreId,
    pub(super) may_leave: bool,
}

impl Hop {
    /// A hop to a core that must execute or refuse the request, and may not forward it.
    pub(super) const fn to(core: CoreId) -> Self {
        Self { core, may_leave: false }
    }
}

/// The record of a request that was sent to another core, which says where its replies go.
#[derive(Debug)]
enum Ticket {
    Whole {
        channel: ChannelRef,
        id: u64,
        opcode: u8,
    },
    Parts {
        gather: u32,
        positions: Vec<u32>,
        left: u32,
    },
}

/// The length from which a value counts as unread immediately. A shorter one counts only after its channel has been written.
pub(super) const LONG: usize = 64 << 10;

/// The number by which the arbiter knows the channels, whichever front end they belong to.
const CHANNELS: u8 = u8::MAX;

const UNREAD: &str = "too many bytes of unread replies on this core";

/// The output for one other core.
#[derive(Debug, Default)]
struct Link {
    requests: Vec<ForwardedRequest>,
    /// Requests forwarded and not answered.
    outstanding: usize,
    replies: BytesMut,
    answers: Vec<ForwardedReply>,
    /// Messages that must not be lost, while the other core's queue is full. Bounded by what that core may have forwarded here.
    outbox: VecDeque<MeshMessage>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Replies {
    channels: Channels,
    gathers: Slab<Gather>,
    /// Bytes of the results in `gathers`.
    gathered: usize,
    tickets: Slab<Ticket>,
    links: Vec<Link>,
    /// Whether any link may have output to send.
    has_output: bool,
    /// Maximum bytes of values and results in one multi-key reply.
    reply_bytes: usize,
    stream_reply_bytes: usize,
    forwarded_reply_bytes: usize,
    /// The limit on unread replies, which all identities share. Below `uncontended_bytes`, no read is refused.
    waiting_bytes: usize,
    uncontended_bytes: usize,
    /// The core's arbiter, which the front ends share.
    arbiter: Rc<RefCell<Arbiter>>,
    /// The time of the last reading of the pool, if that allows an overdraft.
    may_overdraw_at: Option<Instant>,
    retry_after_ms: u32,
    /// Requests that one other core may be executing for this one.
    forward_limit: usize,
    /// For each ticket, the size of its request and the claim on its identity's share. The next two fields are their sum and its limit.
    ticket_bytes: Vec<(usize, Option<Claim>)>,
    forwarded_bytes: usize,
    forward_limit_bytes: usize,
    /// The node's time and the epoch of its map, which every reply carries.
    server_time_ms: u64,
    map_epoch: u32,
    /// The peers say that this node was removed from the cluster.
    is_removed: bool,
    /// Counters: requests refused as `Busy`, and as `DeadlineExceeded`.
    busy: u64,
    shed: u64,
    late: u64,
}

impl Replies {
    pub(super) const fn is_removed(&self) -> bool {
        self.is_removed
    }

    pub(super) const fn set_removed(&mut self, is_removed: bool) {
        self.is_removed = is_removed;
    }

    /// Applies new limits for keys and values.
    pub(super) fn set_limits(&mut self, limits: generation_proto::Limits) {
        self.reply_bytes = limits.max_frame_len() - FRAME_OVERHEAD;
        self.waiting_bytes = self.waiting_bytes.max(limits.max_frame_len());
        self.uncontended_bytes = shares::uncontended(self.waiting_bytes);
    }

    /// Adjusts the limits to a new measurement of free memory. An identity without unread replies can get one even if no memory is free.
    pub(super) fn follow_pool(&mut self, room: &memory::Room, caps: &NodeLimits, now: Instant) {
        const LEAST_BYTES: usize = 1 << 20;
        let held = self.channels.unread() + self.gathered;
        let cap = (2 * caps.unread_bytes).max(self.reply_bytes + FRAME_OVERHEAD);
        self.waiting_bytes = room.admits(held, held + LEAST_BYTES, cap);
        self.uncontended_bytes = shares::uncontended(self.waiting_bytes);
        // Above two frames, the front end closes the connections that do not read.
        let is_open = held <= 2 * (self.reply_bytes + FRAME_OVERHEAD) && self.waiting_bytes < cap;
        self.may_overdraw_at = is_open.then_some(now);
        self.review_overdraft(now);
        self.forward_limit_bytes = room.admits(self.forwarded_bytes, LEAST_BYTES, caps.forwarded_bytes);
    }

    /// Ends the overdraft of a channel whose reply has been taken.
    fn review_overdraft(&self, now: Instant) {
        let mut arbiter = self.arbiter.borrow_mut();
        arbiter.expire(now);
        if let Some(holder) = arbiter.overdrawn().filter(|holder| holder.frontend == CHANNELS) {
            let channel = ChannelRef {
                index: (holder.number >> 32) as u32,
                serial: holder.number as u32,
            };
            if self.channels.get(channel).is_none() || self.channels.is_drained(channel) {
                arbiter.release(holder, Class::Output);
            }
        }
    }

    /// Lets a long reply exceed its identity's share, if the overdraft is free and its channel has no unread replies. Otherwise a client
    /// that does not read could keep the others of its identity from all long values.
    fn overdraw(&self, channel: ChannelRef) -> bool {
        let holder = Holder {
            frontend: CHANNELS,
            number: u64::from(channel.index) << 32 | u64::from(channel.serial),
        };
        self.channels.is_drained(channel)
            && self
                .may_overdraw_at
                .is_some_and(|now| self.arbiter.borrow_mut().overdraw(holder, Class::Output, now))
    }

    pub(super) const fn arbiter(&self) -> &Rc<RefCell<Arbiter>> {
        &self.arbiter
    }

    pub(super) fn new(cores: CoreId, config: &CoreConfig) -> Self {
        let limits = &config.node_limits;
        Self {
            channels: Channels::new(limits.stream_reply_bytes),
            gathers: Slab::new(),
            gathered: 0,
            tickets: Slab::new(),
            links: (0..cores).map(|_| Link::default()).collect(),
            has_output: false,
            reply_bytes: config.limits.max_frame_len() - FRAME_OVERHEAD,
            stream_reply_bytes: limits.stream_reply_bytes,
            forwarded_reply_bytes: limits.forwarded_reply_bytes,
            waiting_bytes: limits.unread_bytes * 2,
            uncontended_bytes: shares::uncontended(limits.unread_bytes * 2),
            arbiter: Rc::default(),
            may_overdraw_at: None,
            retry_after_ms: u32::try_from(limits.retry_after.as_millis()).unwrap_or(u32::MAX),
            ticket_bytes: Vec::new(),
            forwarded_bytes: 0,
            forward_limit_bytes: limits.forwarded_bytes,
            server_time_ms: 0,
            map_epoch: config.epoch,
            is_removed: false,
            forward_limit: limits.forwarded,
            busy: 0,
            shed: 0,
            late: 0,
        }
    }

    #[inline]
    pub(super) fn channels(&self) -> &Channels {
        &self.channels
    }

    #[inline]
    pub(super) fn channels_mut(&mut self) -> &mut Channels {
        &mut self.channels
    }

    pub(super) fn set_time(&mut self, unix_ms: u64) {
        self.server_time_ms = unix_ms;
    }

    pub(super) fn set_map_epoch(&mut self, epoch: u32) {
        self.map_epoch = epoch;
    }

    pub(super) fn copy_counters(&self, stats: &mut NodeStats) {
        (stats.requests_busy, stats.requests_late) = (self.busy, self.late);
        stats.requests_shed = self.shed;
    }

    /// Counts a refusal for overload.
    pub(super) const fn count_shed(&mut self) {
        self.shed += 1;
    }

    /// Answers `Ok`.
    pub(super) fn ok(&mut self, origin: Origin, body: &[u8]) {
        self.reply(origin, &self.meta(Status::Ok), &ReplyOptions::default(), body);
    }

    /// Passes on the reply to a forwarded request. The reply to a read is replaced by `Busy` if too much output is unread.
    pub(super) fn relay(&mut self, origin: Origin, reply: &Reply<'_>, is_write: bool) {
        let long = self.weigh(|| self.channel_of(origin), reply.body.len());
        match origin {
            _ if long.is_none() && !is_write => self.refuse(origin, Status::Busy, UNREAD),
            Origin::Channel { channel, id, opcode } => {
                let status = outcome::of_reply(opcode, reply.meta.status, reply.body);
                let size = Size {
                    body_bytes: reply.body.len(),
                    long_bytes: long.unwrap_or(0),
                };
                let destination = self.channels.reply(channel, Answered { id, opcode, status }, size);
                destination.put(&Reply { id, opcode, ..*reply });
            }
            Origin::Mesh { .. } | Origin::MeshGather { .. } if !is_write => {
                self.reply_read(origin, &reply.meta, &reply.options, reply.body);
            }
            _ => self.reply(origin, &reply.meta, &reply.options, reply.body),
        }
    }

    /// The metadata of a reply that concerns no shard.
    pub(super) fn meta(&self, status: Status) -> ReplyMeta {
        ReplyMeta {
            server_time_ms: self.server_time_ms,
            map_epoch: self.map_epoch,
            status: status.code(),
            ..ReplyMeta::default()
        }
    }

    /// The fixed part of a reply to `Hello` or `Leaders`, which tells the client the version of the access policy.
    pub(super) fn meta_with_policy(&self, version: u64) -> ReplyMeta {
        ReplyMeta {
            version,
            ..self.meta(Status::Ok)
        }
    }

    /// Answers `origin`.
    pub(super) fn reply(&mut self, origin: Origin, meta: &ReplyMeta, options: &ReplyOptions<'_>, body: &[u8]) {
        match origin {
            Origin::Channel { channel, id, opcode } => {
                let status = outcome::of_reply(opcode, meta.status, body);
                let destination = self
                    .channels
                    .reply(channel, Answered { id, opcode, status }, Size::of(body));
                destination.put(&Reply {
                    id,
                    opcode,
                    meta: *meta,
                    options: *options,
                    body,
                });
            }
            Origin::Mesh {
                core,
                ticket,
                id,
                opcode,
            } => {
                let link = self.link(core);
                let start = link.replies.len();
                Reply {
                    id,
                    opcode,
                    meta: *meta,
                    options: *options,
                    body,
                }
                .encode(&mut link.replies);
                let len = (link.replies.len() - start) as u32;
                link.answers.push(ForwardedReply {
                    ticket,
                    position: None,
                    len,
                });
            }
            Origin::Gather { gather, position } => {
                self.gather_result(gather, position, &result(meta, options, body));
            }
            Origin::MeshGather { core, ticket, position } => {
                let link = self.link(core);
                let start = link.replies.len();
                result(meta, options, body).encode(&mut link.replies);
                let len = (link.replies.len() - start) as u32;
                link.answers.push(ForwardedReply {
                    ticket,
                    position: Some(position),
                    len,
                });
            }
        }
    }

    /// Adds a result to a gather of this core, without its value if that does not fit.
    fn gather_result(&mut self, gather: u32, position: u32, result: &MultiResult<'_>) -> Delivery {
        let mut delivery = Delivery::Sent;
        self.result(gather, position, result.value.len(), |out, fits| {
            if fits {
                result.encode(out);
            } else {
                refused(result, out);
                delivery = Delivery::Refused;
            }
        });
        delivery
    }

    /// Returns how many of a value's `len` bytes count as unread immediately, or `None` if too much is unread to serve the value.
    #[inline]
    fn weigh(&self, channel: impl FnOnce() -> Option<ChannelRef>, len: usize) -> Option<usize> {
        let long = if len < LONG { 0 } else { len };
        (self.channels.unread() + long <= self.uncontended_bytes || self.has_share(channel(), 0, long)).then_some(long)
    }

    /// Whether a channel's identity may have `long` more bytes unread, in addition to the `gathered` bytes of its multi-key reply.
    ///
    /// For short values (`long` is 0) the limit is an eighth higher, and an identity that has read all its replies always gets them.
    #[cold]
    fn has_share(&self, channel: Option<ChannelRef>, gathered: usize, long: usize) -> bool {
        let held = channel.map_or(0, |channel| self.channels.unread_of(channel)) + gathered;
        let limit = self.waiting_bytes;
        let used = self.channels.unread() + self.gathered;
        match long {
            0 => held == 0 || shares::admits(limit + limit / 8, used, held, 0),
            _ => {
                shares::admits(limit, used, held, long)
                    || (gathered == 0 && channel.is_some_and(|channel| self.overdraw(channel)))
            }
        }
    }

    /// The channel of this core that gets the reply.
    fn channel_of(&self, origin: Origin) -> Option<ChannelRef> {
        match origin {
            Origin::Channel { channel, .. } => Some(channel),
            Origin::Gather { gather, .. } => self.gathers.get(gather as usize).map(|gather| gather.channel),
            Origin::Mesh { .. } | Origin::MeshGather { .. } => None,
        }
    }

    /// The account of the client of this core that gets the reply.
    pub(super) fn account_of(&self, origin: Origin) -> Option<&Rc<Account>> {
        Some(self.channels.get(self.channel_of(origin)?)?.account())
    }

    /// Answers a write whose reply holds values. Does nothing and returns `false` if they are long and too much output is unread.
    pub(super) fn reply_if_room(&mut self, origin: Origin, meta: &ReplyMeta, body: &[u8]) -> bool {
        let reply = Reply {
            id: 0,
            opcode: 0,
            meta: *meta,
            options: ReplyOptions::default(),
            body,
        };
        let has_room = body.len() < LONG || self.weigh(|| self.channel_of(origin), body.len()).is_some();
        if has_room {
            self.relay(origin, &reply, true);
        }
        has_room
    }

    /// Answers a read, unless its channel is full.
    ///
    /// If the core as a whole has too many unread replies, the read is answered `Busy` instead.
    #[inline]
    pub(super) fn reply_read(
        &mut self,
        origin: Origin,
        meta: &ReplyMeta,
        options: &ReplyOptions<'_>,
        value: &[u8],
    ) -> Delivery {
        match origin {
            Origin::Channel { channel, id, opcode } => {
                let Some(long) = self.weigh(|| Some(channel), value.len()) else {
                    self.refuse(origin, Status::Busy, UNREAD);
                    return Delivery::Refused;
                };
                let status = outcome::of_reply(opcode, meta.status, value);
                let size = Size {
                    body_bytes: value.len(),
                    long_bytes: long,
                };
                let answered = Answered { id, opcode, status };
                let destination = self
                    .channels
                    .reply_within(channel, answered, self.stream_reply_bytes, size);
                destination.put(&Reply {
                    id,
                    opcode,
                    meta: *meta,
                    options: *options,
                    body: value,
                })
            }
            Origin::Mesh { core, .. } | Origin::MeshGather { core, .. }
                if self.links[usize::from(core)].replies.len() > self.forwarded_reply_bytes =>
            {
                self.refuse(
                    origin,
                    Status::Busy,
                    "too many bytes of reads in flight for another core",
                );
                Delivery::Refused
            }
            Origin::Gather { gather, position } => self.gather_result(gather, position, &result(meta, options, value)),
            Origin::Mesh { .. } | Origin::MeshGather { .. } => {
                self.reply(origin, meta, options, value);
                Delivery::Sent
            }
        }
    }

    /// Like [`reply_read`](Self::reply_read), for a reply without options to a channel of this core.
    #[inline]
    pub(super) fn reply_plainly(
        &mut self,
        (channel, id, opcode): (ChannelRef, u64, u8),
        (meta, template): (&ReplyMeta, &mut ReplyTemplate),
        (status, version): (Status, u64),
        value: &[u8],
    ) -> Delivery {
        let Some(long) = self.weigh(|| Some(channel), value.len()) else {
            self.refuse(Origin::Channel { channel, id, opcode }, Status::Busy, UNREAD);
            return Delivery::Refused;
        };
        let status = status.code();
        let size = Size {
            body_bytes: value.len(),
            long_bytes: long,
        };
        match self
            .channels
            .reply_within(channel, Answered { id, opcode, status }, self.stream_reply_bytes, size)
        {
            Destination::Here(out) => template.append(out, id, opcode, status, version, value),
            Destination::Direct(listener) => {
                return listener.deliver(&Reply {
                    id,
                    opcode,
                    meta: ReplyMeta {
                        version,
                        status,
                        ..*meta
                    },
                    options: ReplyOptions::default(),
                    body: value,
                });
            }
            Destination::Full => return Delivery::Deferred,
            Destination::Gone => {}
        }
        Delivery::Sent
    }

    /// Adds this core's part to the reply to a request that every core answers in part.
    pub(super) fn reply_part(&mut self, origin: Origin, part: &[u8]) {
        match origin {
            Origin::Gather { gather, position } => {
                self.result(gather, position, 0, |out, _| out.extend_from_slice(part));
            }
            Origin::MeshGather { core, ticket, position } => {
                let link = self.link(core);
                link.replies.extend_from_slice(part);
                link.answers.push(ForwardedReply {
                    ticket,
                    position: Some(position),
                    len: part.len() as u32,
                });
            }
            Origin::Channel { .. } | Origin::Mesh { .. } => {}
        }
    }

    /// Answers with a refusal and its reason.
    pub(super) fn refuse(&mut self, origin: Origin, status: Status, message: &str) {
        self.refuse_with(origin, 0, status, ReplyOptions::message(message));
    }

    /// Answers with a refusal about a shard. `Busy` always carries a delay.
    pub(super) fn refuse_with(&mut self, origin: Origin, shard: u16, status: Status, mut options: ReplyOptions<'_>) {
        if status == Status::Busy {
            self.busy += 1;
            options.retry_after_ms = options.retry_after_ms.max(Some(self.retry_after_ms));
        }
        self.late += u64::from(status == Status::DeadlineExceeded);
        let mut meta = self.meta(status);
        meta.shard = shard;
        self.reply(origin, &meta, &options, &[]);
    }

    /// Begins to gather the results of `keys` keys.
    pub(super) fn gather(&mut self, channel: ChannelRef, id: u64, opcode: u8, keys: usize) -> u32 {
        let gather = Gather {
            channel,
            id,
            opcode,
            left: keys as u32,
            room: self.reply_bytes.saturating_sub(keys * MultiResult::OVERHEAD),
            bytes: BytesMut::new(),
            places: vec![(0, 0); keys],
        };
        self.gathers.insert(gather) as u32
    }

    /// Bytes of replies that wait for their clients, and of requests at other cores.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.channels.unread() + self.gathered + self.forwarded_bytes
    }

    /// Whether `core` may be sent a request of this length for `origin`.
    #[inline]
    pub(super) fn may_forward(&self, core: CoreId, origin: Origin, len: usize) -> bool {
        let (limit, used) = self.load(core);
        used.is_light(limit) || self.claim(core, origin, len).is_some()
    }

    /// The limit of the requests at `core`, and their present load.
    #[inline]
    fn load(&self, core: CoreId) -> (Load, Load) {
        let load = |requests, bytes| Load { requests, bytes };
        (
            load(self.forward_limit, self.forward_limit_bytes),
            load(self.links[usize::from(core)].outstanding, self.forwarded_bytes),
        )
    }

    #[cold]
    fn claim(&self, core: CoreId, origin: Origin, len: usize) -> Option<Claim> {
        let (limit, used) = self.load(core);
        self.account_of(origin)?.at_cores.claim(limit, used, len)
    }

    /// Forwards a request with one key, or one about a shard.
    pub(super) fn forward(&mut self, hop: Hop, channel: ChannelRef, request: &Submission, deadline: Option<Instant>) {
        let ticket = Ticket::Whole {
            channel,
            id: request.id(),
            opcode: request.opcode(),
        };
        self.send(hop, ticket, Box::default(), request.clone(), deadline);
    }

    /// Forwards the keys at `positions` of a request whose results are gathered here.
    pub(super) fn forward_parts(
        &mut self,
        hop: Hop,
        gather: u32,
        positions: Vec<u32>,
        frame: &Frame,
        deadline: Option<Instant>,
    ) {
        let ticket = Ticket::Parts {
            gather,
            positions: positions.clone(),
            left: positions.len() as u32,
        };
        self.send(hop, ticket, positions.into(), frame.clone().into(), deadline);
    }

    fn send(
        &mut self,
        hop: Hop,
        ticket: Ticket,
        positions: Box<[u32]>,
        request: Submission,
        deadline: Option<Instant>,
    ) {
        let Hop { core, may_leave } = hop;
        // The parts of a multi-key request share its frame.
        let sharers = if positions.is_empty() { 1 } else { self.links.len() - 1 };
        let bytes = request.payload().len() / sharers.max(1);
        let (limit, used) = self.load(core);
        let claim = match ticket {
            _ if used.is_light(limit) => None,
            Ticket::Whole { channel, id, opcode } => self.claim(core, Origin::Channel { channel, id, opcode }, bytes),
            Ticket::Parts { gather, .. } => self.claim(core, Origin::Gather { gather, position: 0 }, bytes),
        };
        let ticket = self.tickets.insert(ticket);
        if self.ticket_bytes.len() <= ticket {
            self.ticket_bytes.resize_with(ticket + 1, Default::default);
        }
        self.ticket_bytes[ticket] = (bytes, claim);
        self.forwarded_bytes += bytes;
        let ticket = ticket as u32;
        let link = self.link(core);
        link.outstanding += 1;
        link.requests.push(ForwardedRequest {
            ticket,
            deadline,
            may_leave,
            positions,
            request,
        });
    }

    /// Delivers the replies that `core` has sent.
    pub(super) fn answered(&mut self, core: CoreId, replies: ForwardedReplies) {
        let ForwardedReplies { mut bytes, answers } = replies;
        for answer in answers {
            let encoded = bytes.split_to((answer.len as usize).min(bytes.len()));
            let key = answer.ticket as usize;
            match (self.tickets.get_mut(key), answer.position) {
                (Some(&mut Ticket::Whole { channel, id, opcode }), None) => {
                    self.close_ticket(core, key);
                    let status = if outcome::has_parts(opcode) {
                        let reply = Reply::decode_first(&mut &encoded[..]).ok();
                        reply.map(|reply| outcome::of_reply(opcode, reply.meta.status, reply.body))
                    } else {
                        status_of(&encoded)
                    };
                    let status = status.unwrap_or(Status::Internal.code());
                    let size = Size::of(encoded.get(HEADER_LEN + META_LEN..).unwrap_or_default());
                    let destination = self.channels.reply(channel, Answered { id, opcode, status }, size);
                    destination.put_encoded(&encoded);
                }
                (Some(Ticket::Parts { gather, left, .. }), Some(position)) => {
                    let gather = *gather;
                    *left -= 1;
                    if *left == 0 {
                        self.close_ticket(core, key);
                    }
                    let value_len = encoded.len().saturating_sub(MultiResult::OVERHEAD);
                    self.result(gather, position, value_len, |out, fits| {
                        if fits {
                            out.extend_from_slice(&encoded);
                        } else if let Some(Ok(result)) = MultiResult::decode_all(&encoded).next() {
                            refused(&result, out);
                        }
                    });
                }
                _ => tracing::error!(core, ticket = answer.ticket, "unexpected reply from another core"),
            }
        }
    }

    /// Sends this turn's output to the other cores.
    #[inline]
    pub(super) fn flush(&mut self, env: &Env, stats: &mut NodeStats) {
        if self.has_output {
            self.send_output(env, stats);
        }
    }

    /// The link to a core, for adding output.
    fn link(&mut self, core: CoreId) -> &mut Link {
        self.has_output = true;
        &mut self.links[usize::from(core)]
    }

    fn send_output(&mut self, env: &Env, stats: &mut NodeStats) {
        self.has_output = false;
        for core in 0..self.links.len() as CoreId {
            let link = &mut self.links[usize::from(core)];
            if !link.answers.is_empty() {
                let bytes = std::mem::take(&mut link.replies).freeze();
                let answers = std::mem::take(&mut link.answers);
                link.outbox
                    .push_back(MeshMessage::Replies(ForwardedReplies { bytes, answers }));
            }
            while let Some(message) = link.outbox.pop_front() {
                if let Err(message) = env.mesh_send(core, message) {
                    link.outbox.push_front(message);
                    self.has_output = true;
                    break;
                }
            }
            if link.requests.is_empty() {
                continue;
            }
            let requests = std::mem::take(&mut link.requests);
            stats.requests_forwarded += requests.len() as u64;
            if let Err(MeshMessage::Requests(requests)) = env.mesh_send(core, MeshMessage::Requests(requests)) {
                stats.requests_forwarded -= requests.len() as u64;
                self.not_forwarded(core, requests);
            }
        }
    }

    /// Whether nothing is in flight to other cores, or waits to be sent to them.
    pub(super) fn is_idle(&self) -> bool {
        self.tickets.is_empty()
            && self
                .links
                .iter()
                .all(|link| link.outbox.is_empty() && link.answers.is_empty())
    }

    /// Whether another core has yet to answer a request that is no procedure.
    pub(super) fn awaits_plain_replies(&self) -> bool {
        let is_plain = |(_, ticket): (usize, &Ticket)| match ticket {
            Ticket::Whole { opcode, .. } => !is_procedure(*opcode),
            Ticket::Parts { .. } => true,
        };
        !self.tickets.is_empty() && self.tickets.iter().any(is_plain)
    }

    /// Queues a message that must reach `core`.
    pub(super) fn post(&mut self, core: CoreId, message: MeshMessage) {
        self.link(core).outbox.push_back(message);
    }

    /// Refuses requests that found the other core's queue full.
    fn not_forwarded(&mut self, core: CoreId, requests: Vec<ForwardedRequest>) {
        const FULL: &str = "the queue to the core that owns the shard is full";
        for request in requests {
            match self.close_ticket(core, request.ticket as usize) {
                Some(Ticket::Whole { channel, id, opcode }) => {
                    self.refuse(Origin::Channel { channel, id, opcode }, Status::Busy, FULL);
                }
                Some(Ticket::Parts { gather, positions, .. }) => {
                    for position in positions {
                        self.refuse(Origin::Gather { gather, position }, Status::Busy, FULL);
                    }
                }
                None => {}
            }
        }
    }

    fn close_ticket(&mut self, core: CoreId, key: usize) -> Option<Ticket> {
        let ticket = self.tickets.try_remove(key)?;
        self.links[usize::from(core)].outstanding -= 1;
        self.forwarded_bytes -= std::mem::take(&mut self.ticket_bytes[key]).0;
        Some(ticket)
    }

    /// Adds one result to a gather, and answers the request if it was the last. `encode` is told whether the result's value fits.
    fn result(&mut self, key: u32, position: u32, value_len: usize, encode: impl FnOnce(&mut BytesMut, bool)) {
        let has_room = value_len == 0
            || self.channels.unread() + self.gathered + value_len <= self.uncontended_bytes
            || self.gathers.get(key as usize).is_some_and(|gather| {
                let long = if gather.bytes.len() + value_len < LONG {
                    0
                } else {
                    value_len
                };
                self.has_share(Some(gather.channel), gather.bytes.len(), long)
            });
        let Some(gather) = self.gathers.get_mut(key as usize) else {
            return;
        };
        let start = gather.bytes.len();
        // Statistics and diagnostics are short and are never retried, so their parts are always accepted.
        let is_report = [Opcode::Stats.code(), Opcode::Diagnostics.code()].contains(&gather.opcode);
        // The value of a transaction's result is the body of its reply, which is not sent.
        let is_txn = gather.opcode == Opcode::MultiTxn.code();
        let fits = (has_room && value_len <= gather.room) || is_report || is_txn;
        if fits {
            gather.room = gather.room.saturating_sub(value_len);
        }
        encode(&mut gather.bytes, fits);
        if is_txn {
            replace_txn_reply(&mut gather.bytes, start);
        }
        if let Some(place) = gather.places.get_mut(position as usize) {
            *place = (start as u32, (gather.bytes.len() - start) as u32);
        }
        self.gathered += gather.bytes.len() - start;
        gather.left -= 1;
        if gather.left > 0 {
            return;
        }
        let gather = self.gathers.remove(key as usize);
        self.gathered -= gather.bytes.len();
        let meta = self.meta(Status::Ok);
        let answered = Answered {
            id: gather.id,
            opcode: gather.opcode,
            status: outcome::of_reply(gather.opcode, meta.status, &gather.bytes),
        };
        let size = Size {
            body_bytes: gather.bytes.len(),
            long_bytes: gather.bytes.len(),
        };
        self.channels.reply(gather.channel, answered, size).put_with(|out| {
            out.reserve(gather.bytes.len());
            let writer = ReplyWriter::begin(out, gather.opcode, gather.id, &meta, &ReplyOptions::default());
            if gather.opcode == Opcode::Stats.code() {
                stats::encode_totals(&gather.bytes, out);
            }
            for (start, len) in gather.places {
                out.extend_from_slice(&gather.bytes[start as usize..(start + len) as usize]);
            }
            writer.end(out);
        });
    }
}

fn result<'a>(meta: &ReplyMeta, options: &ReplyOptions<'_>, value: &'a [u8]) -> MultiResult<'a> {
    MultiResult {
        status: meta.status,
        consistency: meta.consistency,
        shard: meta.shard,
        version: meta.version,
        index: meta.index,
        expires_at_ms: options.expires_at_ms.unwrap_or(0),
        value,
    }
}

/// Replaces the reply to a transaction, which is encoded as a result from `start` on, with the result of its step.
#[inline(never)]
fn replace_txn_reply(results: &mut BytesMut, start: usize) {
    let reply = MultiResult::decode_all(&results[start..]).next().and_then(Result::ok);
    let reply = reply.expect("invariant: a core of this node has encoded the result");
    let mut counter = [0; _];
    let result = TxnList::result_of(&reply, &mut counter);
    results.truncate(start);
    result.encode(results);
}

/// Encodes a result that no longer fits the reply. A read becomes `Busy`; a write keeps its outcome.
fn refused(result: &MultiResult<'_>, out: &mut BytesMut) {
    if result.value.is_empty() {
        result.encode(out);
    } else {
        MultiResult {
            status: Status::Busy.code(),
            value: &[],
            version: 0,
            expires_at_ms: 0,
            ..*result
        }
        .encode(out);
    }
}
