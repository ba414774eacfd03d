//! Channels: requests go in, and encoded replies come out in any order. A QUIC stream is one, and so is a pipe of the bridge.
//!
//! The replies of a turn collect in the channel's output, which its front end takes in one write. Output buffers come from a pool, so idle
//! channels hold none. A *direct* channel has no output: each of its replies goes to the [`Listener`] at once, and is never encoded.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use generation_env::types::mesh::Spent;
use generation_env::types::origin::ChannelRef;
use generation_proto::frame::HEADER_LEN;
use generation_proto::reply::META_LEN;
use generation_proto::{Opcode, Reply};
use generation_redis::Submission;
use slab::Slab;

use super::accounts::Account;
use super::clients::{ClientId, Frontend};
use super::delivery::Delivery;
use super::listener::Listener;
use super::tally::{Answered, Tally, Timers};

/// How many buffers the pool keeps, and the largest.
const POOL: usize = 256;
const POOL_BUFFER: usize = 64 << 10;

/// Output of these sizes is handed to the transport with its memory. Less is copied, so that its buffer stays in the pool; more may be
/// taken in many pieces, and the rest would have to be copied back.
const HANDED_OVER: std::ops::RangeInclusive<usize> = 2 << 10..=64 << 10;

/// A reply of a direct channel counts towards the channel's output of the turn if its body has at least so many bytes.
const COUNTED_BYTES: usize = 4 << 10;

/// Heavy requests that one channel executes at a time. The forwarder's channel serves many clients.
const HEAVY: u32 = 4;
const HEAVY_FORWARDED: u32 = 256;
const HEAVY_REDIS: u32 = 64;

/// Whether an operation's reply may be long even if values are short.
#[inline]
pub(crate) fn is_heavy(opcode: u8) -> bool {
    const MULTI_GET: u8 = Opcode::MultiGet.code();
    const KEYS: u8 = Opcode::Keys.code();
    const ENTRIES: u8 = Opcode::Entries.code();
    const SCAN: u8 = Opcode::Scan.code();
    const COUNT: u8 = Opcode::Count.code();
    const STATS: u8 = Opcode::Stats.code();
    const DIAGNOSTICS: u8 = Opcode::Diagnostics.code();
    matches!(opcode, MULTI_GET | KEYS | ENTRIES | SCAN | COUNT | STATS | DIAGNOSTICS)
}

/// A deferred request, with its arrival and its deadline.
type Deferred = (Submission, Instant, Option<Instant>);

/// Where a reply goes.
#[must_use]
pub(crate) enum Room<'a> {
    Here(&'a mut BytesMut),
    Direct(&'a dyn Listener),
    /// Nowhere until earlier output is taken.
    Full,
    /// The channel is closed.
    Gone,
}

impl Room<'_> {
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

/// The size of a reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    pub(super) body_bytes: usize,
    /// The bytes that count as unread at once.
    pub(super) long_bytes: usize,
}

impl Size {
    /// That of a reply which counts as unread only once its channel has been written.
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
    /// The request that made it.
    id: u64,
    /// Changes sent so far.
    sent: u64,
    /// More changes came while earlier output was waiting.
    is_behind: bool,
}

/// One channel.
#[derive(Debug)]
pub(crate) struct Channel {
    serial: u32,
    client: ClientId,
    account: Rc<Account>,
    frontend: Frontend,
    output: BytesMut,
    is_direct: bool,
    /// Bytes of the [long replies](COUNTED_BYTES) that a direct channel has delivered since its last write.
    delivered: usize,
    /// The size of the next output, if it is likely to be handed over; otherwise 0.
    expected: usize,
    /// Requests submitted and not answered, and how many of those being executed are [heavy](is_heavy).
    in_flight: u32,
    heavy: u32,
    /// Requests that wait for room in the output or for a heavy request to end.
    deferred: VecDeque<Deferred>,
    /// Its share of [`Channels::unread`].
    unread: usize,
    /// Output that its front end has taken and that is still in memory.
    in_transit: usize,
    /// Output that was left by the last write, and so has counted against its identity's limits.
    left: usize,
    /// It is in its front end's list of channels to write.
    is_touched: bool,
    /// Its front end was told to stop submitting.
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

    /// The number of its watcher.
    pub(super) fn watcher(&self) -> Option<u64> {
        self.watcher
    }

    pub(super) fn timers(&mut self) -> &mut Timers {
        &mut self.timers
    }

    /// Encoded replies that the front end has not taken.
    pub(crate) fn output(&self) -> &[u8] {
        &self.output
    }

    /// The bytes of replies since the front end last took all.
    #[inline]
    fn backlog(&self) -> usize {
        self.output.len() + self.delivered
    }

    /// Whether every submitted request is answered, and the output taken.
    pub(crate) fn is_settled(&self) -> bool {
        self.in_flight == 0 && self.output.is_empty()
    }

    /// Whether the service, and not the client, keeps requests from being read.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_paused || !self.deferred.is_empty()
    }

    /// Counts submitted requests.
    #[inline]
    pub(super) fn expect_replies(&mut self, count: u32) {
        self.in_flight += count;
    }

    /// Whether another heavy request must wait.
    pub(super) fn is_full_of_heavy(&self) -> bool {
        let most = match self.frontend {
            Frontend::Forwarder => HEAVY_FORWARDED,
            Frontend::Quic | Frontend::Bridge | Frontend::Recovery => HEAVY,
            Frontend::Redis => HEAVY_REDIS,
        };
        self.heavy >= most
    }

    /// Counts a heavy request until its reply.
    pub(super) fn begin_heavy(&mut self) {
        self.heavy += 1;
    }

    /// Stops counting a heavy request that is deferred.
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

    /// Sets its share of `total`, and of its account's.
    #[cold]
    fn set_unread(&mut self, bytes: usize, total: &mut usize) {
        let before = std::mem::replace(&mut self.unread, bytes);
        *total = *total + bytes - before;
        self.account.unread.update(|sum| sum + bytes - before);
    }

    /// Counts new replies against its identity's limits. Notices are not replies to anything that could be slowed.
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

    #[cold]
    fn take_buffer(&mut self, pool: &mut Vec<BytesMut>) {
        if self.expected > 0 {
            self.output.reserve(self.expected);
        } else if let Some(buffer) = pool.pop() {
            self.output = buffer;
        }
    }
}

/// The channels of one core.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    slab: Slab<Channel>,
    serial: u32,
    /// Output above which a channel's requests wait.
    output_limit: usize,
    /// Bytes of output of all channels, as of each one's last write, with the long values added since.
    unread: usize,
    /// By front end: the channels to write.
    touched: [Vec<ChannelRef>; Frontend::COUNT],
    /// Subscribers that were behind and have room again.
    caught_up: Vec<u32>,
    /// Watchers whose channels have room again, and those whose channels are gone.
    drained_watchers: Vec<u64>,
    ended_watchers: Vec<u64>,
    pool: Vec<BytesMut>,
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

    /// Whether a channel has so much output that its requests must wait.
    #[inline]
    pub(super) fn is_full(&self, channel: ChannelRef) -> bool {
        self.get(channel)
            .is_some_and(|channel| channel.backlog() > self.output_limit)
    }

    /// Whether every channel [is settled](Channel::is_settled).
    pub(super) fn is_settled(&self) -> bool {
        self.slab.iter().all(|(_, channel)| channel.is_settled())
    }

    /// Bytes of output that have not been taken, over all channels. Short replies of this turn are not included.
    pub(crate) fn unread(&self) -> usize {
        self.unread
    }

    /// The part of [`unread`](Self::unread) that belongs to a channel's identity.
    pub(super) fn unread_of(&self, channel: ChannelRef) -> usize {
        self.get(channel).map_or(0, |channel| channel.account.unread.get())
    }

    /// Counts a long notice as unread at once.
    pub(super) fn add_unread(&mut self, channel: ChannelRef, bytes: usize) {
        if let Some(found) = find(&mut self.slab, channel) {
            found.set_unread(found.unread + bytes, &mut self.unread);
        }
    }

    /// Counts output that the front end has taken, and still holds, as unread from the end of this write.
    pub(crate) fn set_in_transit(&mut self, channel: ChannelRef, bytes: usize) {
        if let Some(found) = find(&mut self.slab, channel) {
            found.in_transit = bytes;
        }
    }

    /// Where a reply goes, however much output waits. Counts the request as answered.
    #[inline]
    pub(super) fn reply(&mut self, channel: ChannelRef, answered: Answered, size: Size) -> Room<'_> {
        self.reply_within(channel, answered, usize::MAX, size)
    }

    /// As [`reply`](Self::reply), unless more than `limit` bytes are waiting.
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
    ) -> Room<'_> {
        let Some(found) = find(&mut self.slab, channel) else {
            return Room::Gone;
        };
        if found.backlog() > limit {
            return Room::Full;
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
        // Writing a direct channel only resets its counts and resumes its requests.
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
            return Room::Direct(&**listener);
        }
        if found.output.capacity() == 0 {
            found.take_buffer(&mut self.pool);
        }
        Room::Here(&mut found.output)
    }

    /// Where a reply of so many bytes goes that has been counted and paid for on another channel.
    pub(super) fn reply_uncounted(&mut self, channel: ChannelRef, bytes: usize) -> Option<&mut BytesMut> {
        let found = find(&mut self.slab, channel)?;
        found.in_flight = found.in_flight.saturating_sub(1);
        found.left += bytes;
        self.push(channel)
    }

    /// Where an unsolicited reply is encoded. The caller checks that the channel has room.
    pub(super) fn push(&mut self, channel: ChannelRef) -> Option<&mut BytesMut> {
        self.touch(channel);
        let found = find(&mut self.slab, channel)?;
        if found.output.capacity() == 0 {
            found.take_buffer(&mut self.pool);
        }
        Some(&mut found.output)
    }

    /// Whether a channel is open and all its output has been taken.
    pub(super) fn is_drained(&self, channel: ChannelRef) -> bool {
        self.get(channel).is_some_and(|channel| channel.output.is_empty())
    }

    /// Has the front end write, or finish, a channel at the end of the turn.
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

    /// Takes the channels that a front end is to write.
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
            if found.output.len() > POOL_BUFFER {
                return std::mem::take(&mut found.output).freeze();
            }
            let output = Bytes::copy_from_slice(&found.output);
            self.consume(channel, output.len());
            output
        })
    }

    /// Takes a channel's output with its memory, if its size is right and it fills at least half of that memory, all of which stays
    /// allocated until the peer acknowledges it.
    pub(crate) fn hand_over(&mut self, channel: ChannelRef) -> Option<Bytes> {
        let channel = find(&mut self.slab, channel)?;
        let len = channel.output.len();
        let fits = HANDED_OVER.contains(&len);
        channel.expected = if fits { len } else { 0 };
        (fits && len >= channel.output.capacity() / 2).then(|| std::mem::take(&mut channel.output).freeze())
    }

    /// Returns what the transport did not accept of an output that was handed over.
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

    /// Ends a write of a channel. Returns whether it was stalled and has room again, so that the front end must ask for its intake.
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

    /// Subscribes a channel to leader changes, as replies to request `id`. It has been sent `sent` changes.
    pub(super) fn subscribe(&mut self, channel: ChannelRef, id: u64, sent: u64) {
        if let Some(channel) = self.get_mut(channel) {
            let is_behind = false;
            channel.subscription = Some(Subscription { id, sent, is_behind });
        }
    }

    /// Whether a subscriber that was behind has room again.
    #[inline]
    pub(super) fn has_caught_up(&self) -> bool {
        !self.caught_up.is_empty()
    }

    /// Brings subscribers up to `changes` leader changes: `everyone`, or only those that have just caught up. `encode` appends a reply to a
    /// request id, for a subscriber that has been sent so many changes.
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
            let (id, sent) = (subscription.id, std::mem::replace(&mut subscription.sent, changes));
            let serial = channel.serial;
            if let Some(out) = self.push(ChannelRef { index, serial }) {
                encode(out, id, sent);
            }
        }
        self.caught_up = indexes;
    }

    /// Makes `watcher` the channel's only watcher.
    pub(super) fn watch(&mut self, channel: ChannelRef, watcher: u64) {
        let ended = match self.get_mut(channel) {
            Some(channel) => channel.watcher.replace(watcher),
            None => Some(watcher),
        };
        self.ended_watchers.extend(ended);
    }

    /// Whether some watcher's channel has drained or ended.
    pub(super) fn has_watcher_events(&self) -> bool {
        !self.drained_watchers.is_empty() || !self.ended_watchers.is_empty()
    }

    pub(super) fn take_drained_watchers(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.drained_watchers)
    }

    pub(super) fn take_ended_watchers(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.ended_watchers)
    }

    fn recycle(&mut self, mut buffer: BytesMut) {
        if buffer.capacity() > 0 && buffer.capacity() <= POOL_BUFFER && self.pool.len() < POOL {
            buffer.clear();
            self.pool.push(buffer);
        }
    }
}

#[inline]
fn find(slab: &mut Slab<Channel>, channel: ChannelRef) -> Option<&mut Channel> {
    slab.get_mut(channel.index as usize)
        .filter(|found| found.serial == channel.serial)
}
