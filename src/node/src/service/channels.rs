//! Holds the replies that the service has produced until a front end sends them.
//!
//! A *channel* is one stream of a client's requests, such as a QUIC stream, a pipe of the HTTP bridge or a Redis connection. Its replies
//! may come in any order. In each turn of the core:
//!
//! 1. The service encodes each reply into the channel's *output* buffer, and *touches* the channel, which lists it for its front end.
//! 2. The front end takes the touched channels, and *writes* each: it gives the transport as much of the output as that accepts.
//! 3. The front end calls [`Channels::written`]. What is left of the output counts as *unread*.
//!
//! A channel with too much output is *stalled*: its requests are deferred, and its front end stops reading more. So a client that does not
//! read its replies cannot fill the node's memory. An idle channel has no buffer, and takes a spare one for its next reply.
//!
//! A *direct* channel, which the Redis front end uses, has no output. Each of its replies goes to the [`Listener`] at once, without being
//! encoded.
//!
//! A channel can also get messages that answer no request: the notices of its *watcher*, and the changes of leaders to which it has
//! subscribed.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use generation_env::types::mesh::Spent;
use generation_env::types::origin::ChannelRef;
use generation_proto::frame::HEADER_LEN;
use generation_proto::reply::META_LEN;
use generation_proto::submission::Submission;
use generation_proto::{Opcode, Reply};
use slab::Slab;

use super::accounts::Account;
use super::clients::{ClientId, Frontend};
use super::delivery::Delivery;
use super::listener::Listener;
use super::tally::{Answered, Tally, Timers};

/// The most empty output buffers that are kept for reuse.
const MAX_SPARE_BUFFERS: usize = 256;

/// The largest capacity of a buffer that is kept for reuse.
const MAX_SPARE_BYTES: usize = 64 << 10;

/// The sizes of output for which the transport is given the buffer itself, instead of a copy. Shorter output is cheap to copy, and its
/// buffer can be reused. Of longer output the transport may accept only a part, and the rest would have to be copied back.
const HANDED_OVER: std::ops::RangeInclusive<usize> = 2 << 10..=64 << 10;

/// The shortest body of a reply that counts towards a direct channel's limit on output.
const COUNTED_BYTES: usize = 4 << 10;

/// The most [heavy](is_heavy) requests that one channel executes at a time.
const HEAVY: u32 = 4;

/// The limit on heavy requests for the forwarder's channel, which serves many clients.
const HEAVY_FORWARDED: u32 = 256;

/// The limit on heavy requests for a Redis or HTTP connection, one of whose commands or batches may ask every shard.
const HEAVY_GATEWAY: u32 = 64;

/// Whether an operation is *heavy*, which means that its reply may be long even if all values are short.
#[inline]
pub(crate) fn is_heavy(opcode: u8) -> bool {
    const MULTI_GET: u8 = Opcode::MultiGet.code();
    const KEYS: u8 = Opcode::Keys.code();
    const ENTRIES: u8 = Opcode::Entries.code();
    const SCAN: u8 = Opcode::Scan.code();
    const COUNT: u8 = Opcode::Count.code();
    const RANGE: u8 = Opcode::Range.code();
    const STATS: u8 = Opcode::Stats.code();
    const DIAGNOSTICS: u8 = Opcode::Diagnostics.code();
    matches!(
        opcode,
        MULTI_GET | KEYS | ENTRIES | SCAN | COUNT | RANGE | STATS | DIAGNOSTICS
    )
}

/// A request that waits to be executed, with the time of its arrival and its deadline.
type Deferred = (Submission, Instant, Option<Instant>);

/// The place to which a channel's next reply goes.
#[must_use]
pub(crate) enum Destination<'a> {
    /// The reply is encoded into this output buffer.
    Here(&'a mut BytesMut),
    /// The reply is given to the Redis listener without being encoded.
    Direct(&'a dyn Listener),
    /// The channel has too much output. The request must be executed again once that has been sent.
    Full,
    /// The channel is closed, so the reply is dropped.
    Gone,
}

impl Destination<'_> {
    /// Delivers or encodes a reply.
    #[inline]
    pub(super) fn put(self, reply: &Reply<'_>) -> Delivery {
        match self {
            Self::Here(output) => reply.encode(output),
            Self::Direct(listener) => return listener.deliver(reply),
            Self::Full => return Delivery::Deferred,
            Self::Gone => {}
        }
        Delivery::Sent
    }

    /// Delivers a reply that is encoded already.
    pub(super) fn put_encoded(self, mut encoded: &[u8]) {
        match self {
            Self::Here(output) => output.extend_from_slice(encoded),
            Self::Direct(listener) => {
                listener.deliver(&Reply::decode_first(&mut encoded).expect("invariant: a core encodes whole replies"));
            }
            Self::Full | Self::Gone => {}
        }
    }

    /// Delivers the reply that `encode` appends.
    pub(super) fn put_with(self, encode: impl FnOnce(&mut BytesMut)) {
        match self {
            Self::Here(output) => encode(output),
            Self::Direct(_) => {
                let mut encoded = BytesMut::new();
                encode(&mut encoded);
                self.put_encoded(&encoded);
            }
            Self::Full | Self::Gone => {}
        }
    }
}

/// The size of a reply, for the limits on output.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    pub(super) body_bytes: usize,
    /// The bytes of long values, which count as unread at once instead of after the channel's next write.
    pub(super) long_bytes: usize,
}

impl Size {
    /// Returns the size of a reply without long values.
    pub(super) const fn of(body: &[u8]) -> Self {
        Self {
            body_bytes: body.len(),
            long_bytes: 0,
        }
    }
}

/// A subscription to leader changes.
#[derive(Debug, Clone, Copy)]
struct Subscription {
    /// The id of the request that subscribed. Each change is sent as another reply to it.
    id: u64,
    /// The number of changes that the subscriber has been sent.
    sent: u64,
    /// Newer changes are held back until the channel's output has been sent.
    is_behind: bool,
}

/// The output and the flow control of one channel.
#[derive(Debug)]
pub(crate) struct Channel {
    /// Tells this channel from earlier ones that had the same index.
    serial: u32,
    client: ClientId,
    account: Rc<Account>,
    frontend: Frontend,
    output: BytesMut,
    is_direct: bool,
    /// Bytes of the [long replies](COUNTED_BYTES) that a direct channel has delivered since its last write.
    delivered: usize,
    /// The capacity to allocate for the next output, in bytes: the size of the last one if that was in [`HANDED_OVER`], and otherwise 0.
    expected: usize,
    /// The number of requests that have been submitted and not answered.
    in_flight: u32,
    /// The number of [heavy](is_heavy) requests that are being executed.
    heavy: u32,
    /// Requests that wait for room in the output or for a heavy request to end.
    deferred: VecDeque<Deferred>,
    /// This channel's part of [`Channels::unread`], in bytes.
    unread: usize,
    /// Bytes of output that the front end has taken and still holds in memory.
    in_transit: usize,
    /// Bytes at the start of the output that have already been charged to the client's rate limit.
    left: usize,
    /// The channel is in its front end's list of channels to write.
    is_touched: bool,
    /// The front end has been asked to stop submitting requests.
    is_paused: bool,
    subscription: Option<Subscription>,
    watcher: Option<u64>,
    timers: Timers,
}

impl Channel {
    pub(crate) fn client(&self) -> ClientId {
        self.client
    }

    #[inline]
    pub(crate) fn account(&self) -> &Rc<Account> {
        &self.account
    }

    pub(super) fn frontend(&self) -> Frontend {
        self.frontend
    }

    /// Returns the number of the watcher whose notices this channel carries.
    pub(super) fn watcher(&self) -> Option<u64> {
        self.watcher
    }

    pub(super) fn timers(&mut self) -> &mut Timers {
        &mut self.timers
    }

    /// Returns the encoded replies that the front end has not taken.
    pub(crate) fn output(&self) -> &[u8] {
        &self.output
    }

    /// Returns the bytes of replies that count towards the limit on output.
    #[inline]
    fn backlog(&self) -> usize {
        self.output.len() + self.delivered
    }

    /// Whether every submitted request is answered, and the output taken.
    pub(crate) fn is_settled(&self) -> bool {
        self.in_flight == 0 && self.output.is_empty()
    }

    /// Whether the service holds back this channel's requests, so that their delay is not the client's fault.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_paused || !self.deferred.is_empty()
    }

    /// Counts new requests as in flight until they are answered.
    #[inline]
    pub(super) fn expect_replies(&mut self, count: u32) {
        self.in_flight += count;
    }

    /// Whether another heavy request must wait.
    pub(super) fn is_full_of_heavy(&self) -> bool {
        let most = match self.frontend {
            Frontend::Forwarder => HEAVY_FORWARDED,
            Frontend::Quic | Frontend::Recovery => HEAVY,
            Frontend::Bridge | Frontend::Redis => HEAVY_GATEWAY,
        };
        self.heavy >= most
    }

    /// Counts a heavy request until its reply.
    pub(super) fn begin_heavy(&mut self) {
        self.heavy += 1;
    }

    /// Stops counting a heavy request that has been answered or deferred.
    pub(super) fn undo_heavy(&mut self) {
        self.heavy = self.heavy.saturating_sub(1);
    }

    /// Marks the channel paused. Returns whether it was running.
    pub(super) fn pause(&mut self) -> bool {
        !std::mem::replace(&mut self.is_paused, true)
    }

    pub(super) fn deferred(&mut self) -> &mut VecDeque<Deferred> {
        &mut self.deferred
    }

    /// Sets the channel's unread bytes, and updates `total` and the sum of its identity by the difference.
    #[cold]
    fn set_unread(&mut self, bytes: usize, total: &mut usize) {
        let before = std::mem::replace(&mut self.unread, bytes);
        *total = *total + bytes - before;
        self.account.unread.update(|sum| sum + bytes - before);
    }

    /// Charges the new output to the rate limit of the client's identity. A watcher's notices are free: there is no request to delay.
    #[cold]
    fn pay(&self) {
        if self.watcher.is_none() {
            self.pay_for(self.output.len().saturating_sub(self.left));
        }
    }

    #[cold]
    fn pay_for(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.account.allowance.spend(Spent { operations: 0, bytes });
    }

    /// Gives the channel an output buffer: a new one if it will probably be handed over, and otherwise a spare one.
    #[cold]
    fn take_buffer(&mut self, spare_buffers: &mut Vec<BytesMut>) {
        if self.expected > 0 {
            self.output.reserve(self.expected);
        } else if let Some(buffer) = spare_buffers.pop() {
            self.output = buffer;
        }
    }
}

/// The channels of one core.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    slab: Slab<Channel>,
    serial: u32,
    /// Bytes of output above which a channel's requests are deferred.
    output_limit: usize,
    /// Bytes of output that were left by each channel's last write, plus the long values that have been added since.
    unread: usize,
    /// The channels that each front end has to write in this turn.
    touched: [Vec<ChannelRef>; Frontend::COUNT],
    /// The indexes of the channels whose held-back changes of leaders can be sent.
    caught_up: Vec<u32>,
    /// The watchers whose channels have sent all output, so that they can send more notices.
    drained_watchers: Vec<u64>,
    /// The watchers that were replaced, or whose channels are closed.
    ended_watchers: Vec<u64>,
    /// Empty output buffers.
    spare_buffers: Vec<BytesMut>,
    listener: Option<Rc<dyn Listener>>,
    tally: Tally,
}

impl Channels {
    pub(super) fn new(output_limit: usize) -> Self {
        Self {
            output_limit,
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slab.len()
    }

    #[inline]
    pub(super) fn tally(&self) -> &Tally {
        &self.tally
    }

    pub(super) fn tally_mut(&mut self) -> &mut Tally {
        &mut self.tally
    }

    pub(super) fn open(&mut self, client: ClientId, frontend: Frontend, account: Rc<Account>) -> ChannelRef {
        self.insert(client, frontend, account, false)
    }

    /// Opens a direct channel.
    ///
    /// # Panics
    /// If there is no listener.
    pub(super) fn open_direct(&mut self, client: ClientId, account: Rc<Account>) -> ChannelRef {
        assert!(self.listener.is_some(), "a direct channel needs a listener");
        self.insert(client, Frontend::Redis, account, true)
    }

    pub(super) fn listener(&self) -> Option<&dyn Listener> {
        self.listener.as_deref()
    }

    pub(super) fn set_listener(&mut self, listener: Rc<dyn Listener>) {
        self.listener = Some(listener);
    }

    fn insert(&mut self, client: ClientId, frontend: Frontend, account: Rc<Account>, is_direct: bool) -> ChannelRef {
        self.serial = self.serial.wrapping_add(1);
        let serial = self.serial;
        let index = self.slab.insert(Channel {
            serial,
            client,
            account,
            frontend,
            output: BytesMut::new(),
            is_direct,
            delivered: 0,
            expected: 0,
            in_flight: 0,
            heavy: 0,
            deferred: VecDeque::new(),
            unread: 0,
            in_transit: 0,
            left: 0,
            is_touched: false,
            is_paused: false,
            subscription: None,
            watcher: None,
            timers: Timers::default(),
        }) as u32;
        ChannelRef { index, serial }
    }

    pub(super) fn close(&mut self, channel: ChannelRef) {
        if self.get(channel).is_some() {
            let mut channel = self.slab.remove(channel.index as usize);
            channel.set_unread(0, &mut self.unread);
            self.ended_watchers.extend(channel.watcher);
            self.recycle(channel.output);
        }
    }

    #[inline]
    pub(crate) fn get(&self, channel: ChannelRef) -> Option<&Channel> {
        self.slab
            .get(channel.index as usize)
            .filter(|found| found.serial == channel.serial)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, channel: ChannelRef) -> Option<&mut Channel> {
        find(&mut self.slab, channel)
    }

    /// Whether a channel has so much output that its requests must be deferred.
    #[inline]
    pub(super) fn is_full(&self, channel: ChannelRef) -> bool {
        self.get(channel)
            .is_some_and(|channel| channel.backlog() > self.output_limit)
    }

    /// Whether every channel [is settled](Channel::is_settled).
    pub(super) fn is_settled(&self) -> bool {
        self.slab.iter().all(|(_, channel)| channel.is_settled())
    }

    /// Returns the unread bytes of all channels. Short replies of this turn are not included.
    pub(crate) fn unread(&self) -> usize {
        self.unread
    }

    /// Returns the unread bytes of all channels that have the same identity as this one.
    pub(super) fn unread_of(&self, channel: ChannelRef) -> usize {
        self.get(channel).map_or(0, |channel| channel.account.unread.get())
    }

    /// Counts a watcher's long notice as unread, without waiting for the channel's next write.
    pub(super) fn add_unread(&mut self, channel: ChannelRef, bytes: usize) {
        if let Some(found) = find(&mut self.slab, channel) {
            found.set_unread(found.unread + bytes, &mut self.unread);
        }
    }

    /// Records how much output the front end has taken and still holds. [`Channels::written`] counts that as unread.
    pub(crate) fn set_in_transit(&mut self, channel: ChannelRef, bytes: usize) {
        if let Some(found) = find(&mut self.slab, channel) {
            found.in_transit = bytes;
        }
    }

    /// Counts a request as answered, and returns the destination of its reply. It ignores the limit on output.
    #[inline]
    pub(super) fn reply(&mut self, channel: ChannelRef, answered: Answered, size: Size) -> Destination<'_> {
        self.reply_within(channel, answered, usize::MAX, size)
    }

    /// Does the same as [`reply`](Self::reply), but counts nothing and returns [`Destination::Full`] if the output exceeds `limit` bytes.
    #[expect(
        clippy::inline_always,
        reason = "it runs once per request, and the compiler does not inline it"
    )]
    #[inline(always)]
    pub(super) fn reply_within(
        &mut self,
        channel: ChannelRef,
        answered: Answered,
        limit: usize,
        size: Size,
    ) -> Destination<'_> {
        let Some(found) = find(&mut self.slab, channel) else {
            return Destination::Gone;
        };
        if found.backlog() > limit {
            return Destination::Full;
        }
        if size.long_bytes > 0 {
            found.set_unread(found.unread + size.long_bytes, &mut self.unread);
        }
        debug_assert!(found.in_flight > 0, "a reply without a request");
        found.in_flight = found.in_flight.saturating_sub(1);
        self.tally
            .note(&mut found.timers, answered, found.frontend != Frontend::Forwarder);
        if is_heavy(answered.opcode) {
            found.undo_heavy();
        }
        // A direct channel has no output. It needs a write only to reset its counts of bytes, or to resume its requests.
        let needs_write =
            !found.is_direct || size.body_bytes >= COUNTED_BYTES || size.long_bytes > 0 || found.is_stalled();
        if needs_write && !std::mem::replace(&mut found.is_touched, true) {
            self.touched[found.frontend as usize].push(channel);
        }
        if found.is_direct
            && let Some(listener) = &self.listener
        {
            found.delivered += if needs_write { size.body_bytes } else { 0 };
            if found.account.allowance.is_limited() {
                found.pay_for(HEADER_LEN + META_LEN + size.body_bytes);
            }
            return Destination::Direct(&**listener);
        }
        if found.output.capacity() == 0 {
            found.take_buffer(&mut self.spare_buffers);
        }
        Destination::Here(&mut found.output)
    }

    /// Returns the output for a reply of `bytes` that another channel has already counted and charged to the rate limit.
    pub(super) fn reply_uncounted(&mut self, channel: ChannelRef, bytes: usize) -> Option<&mut BytesMut> {
        let found = find(&mut self.slab, channel)?;
        found.in_flight = found.in_flight.saturating_sub(1);
        found.left += bytes;
        self.push(channel)
    }

    /// Touches a channel, and returns its output for a message that answers no request. The caller checks the limit on output.
    pub(super) fn push(&mut self, channel: ChannelRef) -> Option<&mut BytesMut> {
        self.touch(channel);
        let found = find(&mut self.slab, channel)?;
        if found.output.capacity() == 0 {
            found.take_buffer(&mut self.spare_buffers);
        }
        Some(&mut found.output)
    }

    /// Whether a channel is open and all its output has been taken.
    pub(super) fn is_drained(&self, channel: ChannelRef) -> bool {
        self.get(channel).is_some_and(|channel| channel.output.is_empty())
    }

    /// Lists a channel for its front end, which writes or closes it at the end of the turn.
    pub(crate) fn touch(&mut self, channel: ChannelRef) {
        if let Some(found) = find(&mut self.slab, channel)
            && !std::mem::replace(&mut found.is_touched, true)
        {
            self.touched[found.frontend as usize].push(channel);
        }
    }

    /// Whether a front end has channels to write.
    #[inline]
    pub(crate) fn has_touched(&self, frontend: Frontend) -> bool {
        !self.touched[frontend as usize].is_empty()
    }

    /// Moves a front end's touched channels to `into`, and charges their new output to the rate limits.
    pub(crate) fn take_touched(&mut self, frontend: Frontend, into: &mut Vec<ChannelRef>) {
        into.clear();
        std::mem::swap(into, &mut self.touched[frontend as usize]);
        for &channel in &*into {
            if let Some(channel) = find(&mut self.slab, channel) {
                channel.is_touched = false;
                if channel.account.allowance.is_limited() {
                    channel.pay();
                }
            }
        }
    }

    /// Takes all of a channel's output.
    pub(crate) fn take_output(&mut self, channel: ChannelRef) -> Bytes {
        self.hand_over(channel).unwrap_or_else(|| {
            let Some(found) = find(&mut self.slab, channel) else {
                return Bytes::new();
            };
            if found.output.len() > MAX_SPARE_BYTES {
                return std::mem::take(&mut found.output).freeze();
            }
            let output = Bytes::copy_from_slice(&found.output);
            self.consume(channel, output.len());
            output
        })
    }

    /// Takes a channel's output without copying it. Returns `None` if its size is outside [`HANDED_OVER`], or if it fills less than half
    /// of its buffer: the whole buffer stays allocated until the peer has acknowledged the output.
    pub(crate) fn hand_over(&mut self, channel: ChannelRef) -> Option<Bytes> {
        let channel = find(&mut self.slab, channel)?;
        let len = channel.output.len();
        let fits = HANDED_OVER.contains(&len);
        channel.expected = if fits { len } else { 0 };
        (fits && len >= channel.output.capacity() / 2).then(|| std::mem::take(&mut channel.output).freeze())
    }

    /// Puts back the part of a [handed-over](Self::hand_over) output that the transport has not accepted.
    pub(crate) fn give_back(&mut self, channel: ChannelRef, rest: &[u8]) {
        if let Some(channel) = find(&mut self.slab, channel) {
            debug_assert!(channel.output.is_empty(), "an output is handed over whole");
            channel.output.extend_from_slice(rest);
        }
    }

    /// Drops the first `bytes` of a channel's output, which the transport has copied.
    pub(crate) fn consume(&mut self, channel: ChannelRef, bytes: usize) {
        let Some(channel) = find(&mut self.slab, channel) else {
            return;
        };
        if bytes == channel.output.len() {
            let output = std::mem::take(&mut channel.output);
            self.recycle(output);
        } else {
            channel.output.advance(bytes);
        }
    }

    /// Updates a channel's counts after a write. Returns `true` if it was stalled and has room again, so that its front end must resume it.
    pub(crate) fn written(&mut self, channel: ChannelRef) -> bool {
        let Some(found) = find(&mut self.slab, channel) else {
            return false;
        };
        let left = found.output.len();
        (found.left, found.delivered) = (left, 0);
        if found.unread != left + found.in_transit {
            found.set_unread(left + found.in_transit, &mut self.unread);
        }
        if left == 0 {
            self.drained_watchers.extend(found.watcher);
            if let Some(subscription) = &mut found.subscription
                && std::mem::take(&mut subscription.is_behind)
            {
                self.caught_up.push(channel.index);
            }
        }
        let resumes = left <= self.output_limit / 2 && found.is_stalled();
        found.is_paused &= !resumes;
        resumes
    }

    /// Subscribes a channel to the changes of leaders after the first `sent`. They are sent as further replies to the request `id`.
    pub(super) fn subscribe(&mut self, channel: ChannelRef, id: u64, sent: u64) {
        if let Some(channel) = self.get_mut(channel) {
            let is_behind = false;
            channel.subscription = Some(Subscription { id, sent, is_behind });
        }
    }

    /// Whether the changes of leaders that were held back for some subscriber can be sent.
    #[inline]
    pub(super) fn has_caught_up(&self) -> bool {
        !self.caught_up.is_empty()
    }

    /// Sends subscribers the changes of leaders that they lack, of `changes` in all. It visits every subscriber if `everyone` is set, and
    /// otherwise those whose changes were held back. A subscriber with unsent output is skipped until that has been sent.
    ///
    /// `encode` appends the message. It is given the id of the subscribing request, and the number of changes that were sent before.
    pub(super) fn publish(&mut self, changes: u64, everyone: bool, mut encode: impl FnMut(&mut BytesMut, u64, u64)) {
        let mut indexes = std::mem::take(&mut self.caught_up);
        if everyone {
            indexes.clear();
            let subscribed = self.slab.iter().filter(|(_, channel)| channel.subscription.is_some());
            indexes.extend(subscribed.map(|(index, _)| index as u32));
        }
        for index in indexes.drain(..) {
            let Some(channel) = self.slab.get_mut(index as usize) else {
                continue;
            };
            let Some(subscription) = channel.subscription.as_mut().filter(|found| found.sent < changes) else {
                continue;
            };
            subscription.is_behind = !channel.output.is_empty();
            if subscription.is_behind {
                continue;
            }
            let id = subscription.id;
            let sent = std::mem::replace(&mut subscription.sent, changes);
            let serial = channel.serial;
            if let Some(out) = self.push(ChannelRef { index, serial }) {
                encode(out, id, sent);
            }
        }
        self.caught_up = indexes;
    }

    /// Gives a channel a watcher, and ends its previous one. If the channel is closed, the new watcher is ended.
    pub(super) fn watch(&mut self, channel: ChannelRef, watcher: u64) {
        let ended = match self.get_mut(channel) {
            Some(channel) => channel.watcher.replace(watcher),
            None => Some(watcher),
        };
        self.ended_watchers.extend(ended);
    }

    /// Whether some watcher can send more notices, or has ended.
    pub(super) fn has_watcher_events(&self) -> bool {
        !self.drained_watchers.is_empty() || !self.ended_watchers.is_empty()
    }

    pub(super) fn take_drained_watchers(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.drained_watchers)
    }

    pub(super) fn take_ended_watchers(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.ended_watchers)
    }

    /// Keeps a buffer for reuse, unless it is large or there are enough.
    fn recycle(&mut self, mut buffer: BytesMut) {
        if buffer.capacity() > 0 && buffer.capacity() <= MAX_SPARE_BYTES && self.spare_buffers.len() < MAX_SPARE_BUFFERS
        {
            buffer.clear();
            self.spare_buffers.push(buffer);
        }
    }
}

#[inline]
fn find(slab: &mut Slab<Channel>, channel: ChannelRef) -> Option<&mut Channel> {
    slab.get_mut(channel.index as usize)
        .filter(|found| found.serial == channel.serial)
}
