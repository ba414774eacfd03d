//! Forwards requests to the node that can execute them, for clients that do not follow `Moved` redirections.
//!
//! A native client normally sends each request to its shard's leader, although it can ask to have one forwarded. A Redis or HTTP client may
//! send any request to any node, so that node acts as its proxy: it finds a node that can execute the request, sends it there, and relays
//! the reply.
//!
//! The forwarder keeps a *ticket* for each request, and attempts it on one node after another. An attempt on this node goes through the
//! forwarder's own channel into the service. An attempt on another node is a peer call, and the calls of a turn leave in one write per peer
//! link. The receiving node executes a call on its own forwarder's channel, and never forwards it again.
//!
//! A request is forwarded by the core that is responsible for its shard on this node. A core therefore calls only the leaders of its own
//! shards, and all of a turn's writes to one shard can travel together.
//!
//! # Invariants
//! - Every ticket is answered once. A write is attempted again only if the last attempt certainly did not execute it. If its call may have
//!   arrived but got no answer, the write is reported as in doubt.
//! - The deadline travels with the request, and no attempt starts after it.
//! - Forwarded traffic takes a bounded share of a peer link, which leaves room for replication.
//! - A request that waits for a long script does not delay the requests of other databases (see [`link`]). If it shares a call with other
//!   requests, the leader refuses it, and it is sent again alone.
//!
//! # Peer message
//! [`Kind::Forward`] carries one request as encoded in [`wire`], or several as a [`bundle`].

mod bundle;
mod calls;
mod link;
mod wire;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_commands::procedure::timing::{self, TRANSFER_TIME_PER_BYTE, WAIT_FACTOR};
use generation_env::types::ids::PeerId;
use generation_env::types::memory::Room;
use generation_env::types::origin::{self, ChannelRef, Origin};
use generation_env::types::stats::NodeStats;
use generation_env::types::view::View;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Answer, Kind, PeerError, Peers, Request};
use generation_placement::cluster::cache;
use generation_proto::outage::OWNER_SILENT;
use generation_proto::overload::{self, REQUEST_BYTES, Sample, latest_start};
use generation_proto::{Decoder, Frame, Limits, Opcode, OpcodeKind, Operation, Reply, Side, Status, reply};
use slab::Slab;

use self::bundle::Bundle;
use self::calls::Calls;
use self::link::Link;
use super::accounts::{Claim, Load};
use super::clients::Frontend;
use super::inbox::{Inbox, Intake};
use super::map::ShardMap;
use super::observe::Observer;
use super::refusals::OUTDATED;
use super::replies::Replies;
use crate::shard::bundled::Bundled;
use crate::shard::group::{GroupContext, Refused};

/// The most tickets of a core. Further requests are answered `Busy`, as are those beyond `MAX_TICKET_BYTES`.
///
/// Requests from the clients of another core count against that core's limits instead.
const MAX_TICKETS: usize = 1 << 17;
const MAX_TICKET_BYTES: usize = 256 << 20;

/// When this many bytes are queued on a peer link, reads from that peer are answered `Busy`.
const REPLY_BYTES_PER_LINK: u64 = 16 << 20;

/// This many queued bytes are enough to keep a peer link occupied until more requests are started.
const BACKLOG_BYTES: u64 = 64 << 10;

/// The most nodes on which one request is attempted.
const MAX_ATTEMPTS: usize = 4;

/// How long a ticket may wait for its call to start.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest timeout to which a link's window adapts. A retried request may arrive with arbitrarily little time left.
const LEAST_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a call with a small payload. It is longer than a leader takes to declare a write in doubt.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether an operation is executed by a shard's replicas, so that it can be forwarded.
pub(super) const fn is_forwardable(opcode: Opcode) -> bool {
    match opcode.kind() {
        OpcodeKind::Read | OpcodeKind::Write | OpcodeKind::Session => true,
        OpcodeKind::Node | OpcodeKind::MultiRead | OpcodeKind::MultiWrite | OpcodeKind::Admin => false,
    }
}

/// A request to forward.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) origin: Origin,
    pub(super) shard: u16,
    pub(super) database: u8,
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
    database: u8,
    frame: Frame,
    deadline: Option<Instant>,
    /// When it was submitted.
    since: Instant,
    /// When its current attempt was queued, or its call began.
    queued: Instant,
    /// The serial number of the current call, or 0 if there is none. A reply with another number is ignored.
    serial: u32,
    nodes: Attempted,
    /// A peer call is in flight.
    is_calling: bool,
    /// Whether it is the first ticket of that call. The link counts each call once, by its first ticket.
    is_first: bool,
    /// Whether it may share a call with other tickets, and whether it does.
    sharing: Sharing,
    /// The ticket that starts when this one ends.
    successor: Option<usize>,
    /// Its part of its identity's share.
    claim: Option<Claim>,
    /// The number of shards that the sending node knew, if it included that. A lower number than here means that it has missed a split.
    known_shards: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sharing {
    Allowed,
    Bundled,
    /// It was refused in a bundle because its slot is locked, and must be sent alone.
    Never,
}

impl Ticket {
    fn is_write(&self) -> bool {
        Opcode::from_code(self.frame.opcode).is_some_and(Opcode::is_write)
    }

    /// What the reply to its call says about the leader's load.
    fn sample(&self, reply: &Frame, now: Instant) -> Sample {
        Sample {
            bytes: self.frame.payload.len() + REQUEST_BYTES,
            delay: now - self.queued,
            target: overload::target_of(self.deadline.map_or(QUEUE_TIMEOUT, |at| {
                (at - self.since).clamp(LEAST_TIMEOUT, QUEUE_TIMEOUT)
            })),
            is_refused: reply.options_len > 0 && Reply::decode(reply).is_ok_and(|reply| overload::is_refusal(&reply)),
        }
    }

    /// Whether it counts towards this core's limits.
    const fn is_counted(&self) -> bool {
        !matches!(self.recipient, Recipient::Client(origin) if is_of_other_core(origin))
    }
}

const fn is_of_other_core(origin: Origin) -> bool {
    matches!(origin, Origin::Mesh { .. } | Origin::MeshGather { .. })
}

/// The nodes that a ticket was attempted on, the current one last.
#[derive(Debug, Default)]
struct Attempted([u64; MAX_ATTEMPTS], u8);

impl Attempted {
    fn push(&mut self, node: u64) {
        self.0[usize::from(self.1)] = node;
        self.1 += 1;
    }

    /// Forgets the current one, and returns it.
    fn pop(&mut self) -> u64 {
        self.1 -= 1;
        self.0[usize::from(self.1)]
    }
}

impl std::ops::Deref for Attempted {
    type Target = [u64];

    fn deref(&self) -> &[u64] {
        &self.0[..self.1.into()]
    }
}

/// The tickets of one call, and their bytes in a bundle.
struct OutgoingCall {
    node: u64,
    keys: Vec<usize>,
    bytes: usize,
}

/// What other nodes have sent in this turn.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    requests: RefCell<Vec<Request>>,
    /// Other nodes' messages about blocked clients.
    pub(crate) blocking: RefCell<Vec<Bytes>>,
    /// Other nodes' polls for changes.
    pub(crate) polls: RefCell<Vec<Request>>,
    /// The count of all requests for a read index, in this turn and the earlier ones.
    read_rounds: Cell<u64>,
}

impl Mailbox {
    /// Queues another node's request for this turn. The peer layer bounds their number.
    pub(crate) fn deliver(&self, request: Request) {
        self.requests.borrow_mut().push(request);
    }

    /// Counts a follower's request for a read index, for which reads on its node wait.
    pub(crate) fn count_read_round(&self) {
        self.read_rounds.update(|count| count + 1);
    }
}

/// The current time and the parts of the service that the forwarder borrows.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    /// The time that is added to the timeout of a call that carries a procedure.
    pub(super) procedure_time: Duration,
    pub(super) map: &'a ShardMap,
    pub(super) inbox: &'a mut Inbox,
    pub(super) replies: &'a mut Replies,
    pub(super) stats: &'a mut NodeStats,
    pub(super) observer: &'a mut Observer,
}

/// The forwarder of one core, with its tickets and a queue for each node that it calls.
pub(super) struct Forwarder {
    context: Rc<GroupContext>,
    peers: Peers,
    channel: ChannelRef,
    mailbox: Rc<Mailbox>,
    tickets: Slab<Ticket>,
    bundles: Slab<Bundle>,
    /// The tickets that count towards this core's limits.
    used: Load,
    limit_bytes: usize,
    serial: u32,
    /// The calls in flight, each with its serial number and the keys of its tickets.
    calls: Calls<(u32, Vec<usize>)>,
    /// Tickets whose first attempt is due.
    fresh: VecDeque<usize>,
    links: BTreeMap<u64, Link>,
    /// The channel has deferred requests to retry.
    is_retrying: bool,
    touched: Vec<ChannelRef>,
}

impl Forwarder {
    pub(super) fn new(context: Rc<GroupContext>, peers: Peers, channel: ChannelRef, mailbox: Rc<Mailbox>) -> Self {
        context.bundled.arrive_on(channel);
        Self {
            context,
            peers,
            channel,
            mailbox,
            tickets: Slab::new(),
            bundles: Slab::new(),
            used: Load { requests: 0, bytes: 0 },
            limit_bytes: MAX_TICKET_BYTES,
            serial: 0,
            calls: Calls::new(),
            fresh: VecDeque::new(),
            links: BTreeMap::new(),
            is_retrying: false,
            touched: Vec::new(),
        }
    }

    pub(super) fn follow_pool(&mut self, room: &Room) {
        self.limit_bytes = room.admits(self.used.bytes, link::LIMIT.bytes, MAX_TICKET_BYTES);
    }

    /// Accepts a request and returns the key of its ticket, or refuses it and returns `None`.
    ///
    /// If `after` names a ticket of this turn, the request starts only when that ticket has ended.
    pub(super) fn submit(
        &mut self,
        replies: &mut Replies,
        now: Instant,
        request: Forward,
        after: Option<usize>,
    ) -> Option<usize> {
        let limit = Load {
            requests: MAX_TICKETS,
            bytes: self.limit_bytes,
        };
        let used = self.used;
        let is_light = used.is_light(limit) || is_of_other_core(request.origin);
        let account = (!is_light).then(|| replies.account_of(request.origin)).flatten();
        let claim = account.and_then(|account| account.forwarded.claim(limit, used, request.frame.payload.len()));
        if !is_light && claim.is_none() {
            let message = "too many requests are waiting to be forwarded to their shards' leaders";
            replies.refuse(request.origin, Status::Busy, message);
            return None;
        }
        let recipient = Recipient::Client(request.origin);
        let key = self.insert(recipient, request.shard, request.frame, request.deadline, now);
        let ticket = &mut self.tickets[key];
        (ticket.claim, ticket.database) = (claim, request.database);
        match after {
            Some(before) => self.tickets[before].successor = Some(key),
            None => self.fresh.push_back(key),
        }
        Some(key)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.tickets.is_empty()
    }

    /// How often followers have asked this core for a read index.
    pub(super) fn read_rounds(&self) -> u64 {
        self.mailbox.read_rounds.get()
    }

    /// Whether another node has yet to answer a request that is no procedure.
    pub(super) fn awaits_plain_replies(&self) -> bool {
        let is_awaited =
            |(_, ticket): (usize, &Ticket)| ticket.is_calling && !origin::is_procedure(ticket.frame.opcode);
        !self.is_idle() && self.tickets.iter().any(is_awaited)
    }

    /// Whether [`Forwarder::advance`] has something to do.
    pub(super) fn has_work(&self, replies: &Replies) -> bool {
        self.is_retrying
            || !self.fresh.is_empty()
            || replies.channels().has_touched(Frontend::Forwarder)
            || !self.mailbox.requests.borrow().is_empty()
            || self.calls.is_due()
    }

    /// Handles the attempts that have ended, and starts those that can start.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        self.collect_local(cx);
        for request in self.mailbox.requests.take() {
            self.accept(cx, request);
        }
        // A call can fail as soon as it is made.
        loop {
            while let Some(((serial, keys), result)) = self.calls.pop() {
                self.distribute(cx, serial, &keys, &result);
            }
            while let Some(key) = self.fresh.pop_front() {
                self.attempt(cx, key, 0);
            }
            self.start_calls(cx);
            if !self.calls.is_due() {
                return;
            }
        }
    }

    /// Gives up the calls to nodes that are down, and the tickets that have waited too long.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        self.links.retain(|_, link| !link.is_idle());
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
        let ticket = Ticket {
            recipient,
            shard,
            database: 0,
            frame,
            deadline,
            since: now,
            queued: now,
            serial: 0,
            nodes: Attempted::default(),
            is_calling: false,
            is_first: false,
            sharing: Sharing::Allowed,
            successor: None,
            claim: None,
            known_shards: None,
        };
        if ticket.is_counted() {
            self.used.requests += 1;
            self.used.bytes += ticket.frame.payload.len();
        }
        self.tickets.insert(ticket)
    }

    /// Executes another node's request here. Dropping a malformed one refuses it.
    fn accept(&mut self, cx: &mut Context<'_>, request: Request) {
        let from = request.from;
        let shard = request.shard;
        let (payload, answer) = request.into_answer();
        if let Some(request) = wire::read_request(payload.clone()) {
            let affinity = self.context.leadership.affinity();
            affinity.count_forwarded(shard, from.node, super::sticky::requests_in(&request.1));
            return self.execute_for_peer(cx, Recipient::Peer(from, answer), shard, request);
        }
        let decode = |part| wire::read_request(part).filter(|(_, frame, _)| bundle::accepts(frame));
        let writes =
            bundle::split(&payload).and_then(|parts| parts.into_iter().map(decode).collect::<Option<Vec<_>>>());
        if let Some(writes) = writes.filter(|writes| !writes.is_empty()) {
            let affinity = self.context.leadership.affinity();
            affinity.count_forwarded(shard, from.node, writes.len());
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
        (left_ms, frame, known_shards): (u32, Frame, Option<u16>),
    ) {
        cx.stats.requests_of_other_nodes += 1;
        let deadline = (left_ms > 0).then(|| cx.now + Duration::from_millis(left_ms.into()));
        let key = self.insert(recipient, shard, frame, deadline, cx.now);
        self.tickets[key].known_shards = known_shards;
        self.execute_here(cx, key);
    }

    /// Starts a ticket's next attempt. `hint` is the leader that the last one named, or 0.
    fn attempt(&mut self, cx: &mut Context<'_>, key: usize, hint: u64) {
        let own = self.context.node;
        let ticket = &mut self.tickets[key];
        let shard = cx.map.shard(ticket.shard);
        let replicas = || shard.replicas.iter().map(|replica| replica.node);
        // Peers close a removed node's connections, which would leave a write that was sent on one in doubt.
        let is_member = !cx.replies.is_removed() && !self.peers.is_expelled();
        let is_live = |node: u64| node == own || (is_member && self.peers.is_alive(node));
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
            // The outage of a cache's shard is reported by an attempt on this node, once it has lasted.
            let refused = if is_cut_off && self.context.views.cache().is_none() {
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
        } else {
            let database = ticket.database.into();
            self.links.entry(node).or_default().waiting(database).push_back(key);
        }
    }

    fn execute_here(&mut self, cx: &mut Context<'_>, key: usize) {
        let ticket = &self.tickets[key];
        let frame = Frame {
            request_id: key as u64 | (u64::from(matches!(ticket.recipient, Recipient::Bundle(..))) * Bundled::MARK),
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
            self.replied(cx, (frame.request_id & !Bundled::MARK) as usize, &frame);
        }
    }

    fn start_calls(&mut self, cx: &mut Context<'_>) {
        let mut outgoing = Vec::<OutgoingCall>::new();
        let mut expired = Vec::new();
        let mut shed = Vec::new();
        for (&node, link) in &mut self.links {
            for database in link.databases() {
                // For each shard, the index in `outgoing` of the bundle that can take more writes.
                let mut open = BTreeMap::new();
                while let Some(&key) = link.waiting(database).front() {
                    let ticket = &self.tickets[key];
                    if ticket.queued + QUEUE_TIMEOUT <= cx.now || ticket.deadline.is_some_and(|at| at <= cx.now) {
                        expired.extend(link.waiting(database).pop_front());
                        continue;
                    }
                    let window = link.window(database);
                    let is_late = |at| latest_start(ticket.since, at, window.delay()) <= cx.now;
                    if window.limit_bytes().is_some() && ticket.deadline.is_some_and(is_late) {
                        shed.extend(link.waiting(database).pop_front());
                        continue;
                    }
                    let has_backlog = || {
                        let core = self.context.views.core(node, ticket.shard).unwrap_or(0);
                        let state = self.peers.link_state(PeerId { node, core }, ticket.shard);
                        state.is_some_and(|state| state.queued_bytes >= BACKLOG_BYTES)
                    };
                    if !link.admits(database, cx.now, has_backlog) {
                        break;
                    }
                    let may_share = bundle::accepts(&ticket.frame) && ticket.sharing != Sharing::Never;
                    let joined = may_share
                        .then(|| open.get(&ticket.shard).copied())
                        .flatten()
                        .filter(|place: &usize| bundle::has_room(outgoing[*place].bytes, &ticket.frame));
                    if !link.start(database, joined.is_none(), ticket.frame.payload.len()) {
                        break;
                    }
                    let place = joined.unwrap_or_else(|| {
                        open.extend(may_share.then_some((ticket.shard, outgoing.len())));
                        let keys = Vec::new();
                        outgoing.push(OutgoingCall { node, keys, bytes: 0 });
                        outgoing.len() - 1
                    });
                    outgoing[place].keys.extend(link.waiting(database).pop_front());
                    outgoing[place].bytes += bundle::len(&ticket.frame);
                }
            }
        }
        for call in outgoing {
            self.call(cx, call);
        }
        for key in shed {
            self.end(cx, key, |replies, shard, origin| {
                replies.not_executed(shard, origin, Refused::Overloaded);
            });
        }
        for key in expired {
            if self.tickets[key].deadline.is_some_and(|at| at <= cx.now) {
                self.end(cx, key, |replies, _, origin| replies.late(origin));
            } else {
                self.end(cx, key, congested);
            }
        }
    }

    /// Sends one ticket, or several of one shard as a bundle.
    fn call(&mut self, cx: &mut Context<'_>, OutgoingCall { node, keys, bytes }: OutgoingCall) {
        self.serial = self.serial.wrapping_add(1).max(1);
        let serial = self.serial;
        let shard = self.tickets[keys[0]].shard;
        let mut deadline = None;
        for &key in &keys {
            let ticket = &mut self.tickets[key];
            (ticket.serial, ticket.is_calling, ticket.is_first) = (serial, true, key == keys[0]);
            ticket.queued = cx.now;
            if keys.len() > 1 {
                ticket.sharing = Sharing::Bundled;
            }
            deadline = deadline.max(ticket.deadline);
        }
        cx.stats.requests_to_other_nodes += keys.len() as u64;
        let request = |key: &usize| {
            let ticket = &self.tickets[*key];
            (&ticket.frame, ticket.deadline.map(|at| at - cx.now))
        };
        let payload = if let [key] = &keys[..] {
            let (frame, left) = request(key);
            let shards = is_about_whole_shard(frame.opcode).then(|| cx.map.published() as u16);
            wire::request(frame, left, shards)
        } else {
            bundle::join(keys.iter().map(request), bytes).into()
        };
        let has_procedure = keys
            .iter()
            .any(|key| self.tickets[*key].frame.opcode == Opcode::Job.code());
        let timeout = cx.now
            + CALL_TIMEOUT
            + time_for_parcel(&self.tickets[keys[0]].frame)
            + cx.procedure_time * has_procedure.into()
            + TRANSFER_TIME_PER_BYTE * payload.len() as u32;
        let timeout = deadline.map_or(timeout, |deadline| deadline.max(timeout));
        let core = self.context.views.core(node, shard).unwrap_or(0);
        let call = self
            .peers
            .call_in_pieces(PeerId { node, core }, shard, Kind::Forward.code(), payload, timeout);
        self.calls.push((serial, keys), call);
    }

    /// Gives each ticket of a call its part of the result, unless it was given up.
    fn distribute(&mut self, cx: &mut Context<'_>, serial: u32, keys: &[usize], result: &Result<Bytes, PeerError>) {
        let bundled = result.as_ref().ok().filter(|_| keys.len() > 1);
        let mut parts = bundled.map(|reply| bundle::split(reply).unwrap_or_default().into_iter());
        for &key in keys {
            // A missing reply is as unreadable as an empty one.
            let part = parts.as_mut().map(|parts| parts.next().unwrap_or_default());
            if self.tickets.get(key).is_some_and(|ticket| ticket.serial == serial) {
                self.call_ended(cx, key, part.map_or_else(|| result.clone(), Ok));
            }
        }
    }

    fn call_ended(&mut self, cx: &mut Context<'_>, key: usize, result: Result<Bytes, PeerError>) {
        let ticket = &mut self.tickets[key];
        (ticket.serial, ticket.is_calling) = (0, false);
        let result = result.map(|payload| wire::read_reply(ticket.frame.opcode, payload));
        if let Some(link) = ticket.nodes.last().and_then(|node| self.links.get_mut(node)) {
            link.end(ticket.database.into(), ticket.is_first, ticket.frame.payload.len());
            let window = link.window(ticket.database.into());
            // The tickets of one call have the same delay, so one sample is usually enough. A reply with options may be a refusal, which
            // must be counted.
            if let Ok(Some(frame)) = &result
                && (ticket.is_first || frame.options_len > 0 || !window.is_idle())
            {
                window.observe(cx.now, ticket.sample(frame, cx.now));
            }
        }
        match result {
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
        let has_one_copy = |view: &View| view.cluster.as_deref().is_some_and(cache::has_one_copy);
        if !self.tickets[key].is_write() || active(Mutant::ForwardedTwice) {
            self.attempt(cx, key, 0);
        } else if self.context.views.with(has_one_copy) {
            self.end(cx, key, |replies, shard, origin| {
                replies.fail(shard, origin, Status::InDoubt, OWNER_SILENT);
            });
        } else {
            self.end(cx, key, Replies::in_doubt);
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
            return self.answer_part(bundle, position, Some(frame.clone()));
        }
        if let Recipient::Peer(from, _) = ticket.recipient {
            let link = self.peers.link_state(from, ticket.shard).unwrap_or_default();
            let is_congested = !is_write && link.queued_bytes >= REPLY_BYTES_PER_LINK;
            let is_outdated = ticket
                .known_shards
                .is_some_and(|known| usize::from(known) < cx.map.published());
            if let Recipient::Peer(_, answer) = self.remove(key).recipient {
                answer.reply(if is_outdated {
                    encode_busy(frame, "this node has not learnt of a split yet")
                } else if is_congested {
                    encode_busy(frame, CONGESTED)
                } else {
                    wire::reply(frame)
                });
            }
            return;
        }
        // After a split, the shard that has answered may be another than the ticket's.
        if ticket.nodes.last() != Some(&self.context.node) && reply.meta.index > 0 {
            let shard = reply.meta.shard.min(generation_proto::limits::MAX_SHARDS as u16 - 1);
            self.context.agreement.databases.answered.note(shard, reply.meta.index);
            self.context.splitter.note_served(shard);
        }
        match reply.meta.status() {
            Some(Status::Busy) if ticket.sharing == Sharing::Bundled && reply.options.message == Some(OUTDATED) => {
                let ticket = &mut self.tickets[key];
                let node = ticket.nodes.pop();
                ticket.sharing = Sharing::Never;
                self.attempt(cx, key, node);
            }
            Some(Status::Moved) => self.attempt(cx, key, reply.options.moved.map_or(0, |moved| moved.leader)),
            Some(Status::ShuttingDown) if ticket.nodes.last() != Some(&self.context.node) => self.attempt(cx, key, 0),
            _ => self.end(cx, key, |replies, _, origin| replies.relay(origin, &reply, is_write)),
        }
    }

    /// Removes a client's ticket, and has `reply` answer it.
    fn end(&mut self, cx: &mut Context<'_>, key: usize, reply: impl FnOnce(&mut Replies, u16, Origin)) {
        let ticket = self.remove(key);
        if let Recipient::Bundle(bundle, position) = ticket.recipient {
            self.answer_part(bundle, position, None);
        }
        if let Recipient::Client(origin) = ticket.recipient {
            reply(cx.replies, ticket.shard, origin);
            if ticket.nodes.iter().any(|node| *node != self.context.node) {
                cx.observer
                    .forwarded(origin, ticket.shard, &ticket.frame, ticket.since, cx.now);
            }
        }
    }

    fn answer_part(&mut self, bundle: usize, position: usize, reply: Option<Frame>) {
        if self.bundles[bundle].add(position, reply) {
            self.bundles.remove(bundle).reply();
        }
    }

    fn remove(&mut self, key: usize) -> Ticket {
        let ticket = self.tickets.remove(key);
        if ticket.is_counted() {
            self.used.requests -= 1;
            self.used.bytes -= ticket.frame.payload.len();
        }
        self.fresh.extend(ticket.successor);
        ticket
    }
}

const CONGESTED: &str = "the link to the shard's leader is congested";

fn congested(replies: &mut Replies, shard: u16, origin: Origin) {
    replies.fail(shard, origin, Status::Busy, CONGESTED);
}

/// Returns the extra time that a call needs if its request delivers the last piece of a parcel (a unit that is sent in pieces).
fn time_for_parcel(frame: &Frame) -> Duration {
    let is_procedure = frame.opcode == Opcode::Job.code();
    let request = is_procedure.then(|| generation_proto::Request::decode(frame, &Limits::default()).ok());
    match request.flatten().map(|request| request.operation) {
        Some(Operation::Job(procedure)) => WAIT_FACTOR * timing::time_for_parcel(procedure.program),
        _ => Duration::ZERO,
    }
}

fn is_about_whole_shard(opcode: u8) -> bool {
    matches!(
        Opcode::from_code(opcode),
        Some(Opcode::Keys | Opcode::Entries | Opcode::Scan | Opcode::Count | Opcode::Range | Opcode::DeletePrefix)
    )
}

fn encode_busy(frame: &Frame, message: &str) -> Bytes {
    let mut out = BytesMut::new();
    reply::refusal(frame.opcode, 0, Status::Busy, message).encode(&mut out);
    wire::reply(&reframe(Side::Client, out))
}

/// The frame that `encoded` holds, as `side` reads it.
pub(super) fn reframe(side: Side, encoded: BytesMut) -> Frame {
    let mut decoder = Decoder::new(side, usize::MAX);
    decoder.feed(encoded.freeze());
    let frame = decoder.next_frame().ok().flatten();
    frame.expect("invariant: an encoded frame decodes")
}
