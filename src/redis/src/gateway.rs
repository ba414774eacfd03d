//! Serves the Redis commands of one core's clients.
//!
//! A Redis client has a connection, which parses its commands, keeps their order and buffers its replies. A native client's short command
//! needs none of that, and runs [directly](direct). Both give their requests to the core's [scheduler](crate::scheduler).
//!
//! # Invariants
//! - A connection's replies leave in the order of its commands, and its commands on one slot take effect in that order. An unsharded
//!   database is one slot. In databases that do not evict, a standalone client's writes also keep their [order](write_order) across slots.
//! - A write executes at most once. One whose outcome stays unknown ends its connection without a reply.
//! - A connection is released only when no request is in flight on its behalf.
//! - Neither a turn nor a tick visits an idle connection.

mod arbitration;
mod barrier;
mod blocked;
mod broadcasts;
mod chain;
mod changes;
mod connection;
mod coverage;
mod delivery;
mod direct;
mod discovery;
mod dispatch;
mod exchanges;
mod flush;
mod gather;
mod host;
mod info;
mod input;
mod intake;
mod introspection;
mod invalidations;
mod listing;
mod messages;
mod mobility;
mod monitoring;
mod moves;
mod native;
mod notices;
mod oversized;
mod paged;
mod parts;
mod pipeline;
mod pressure;
mod queries;
mod read_ahead;
mod render;
mod requests;
mod room;
mod route;
mod settings;
mod shared;
mod slowlog;
mod subscriber;
mod tasks;
#[cfg(test)]
mod tests;
mod timeouts;
mod transfer;
mod write_order;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use generation_commands::procedure::program::Asks;
use generation_lua::Clock;
use generation_proto::arbiter::Class;
use generation_proto::placement::Routing;
use generation_proto::{Limits, Reply};
use slab::Slab;

use self::barrier::Barrier;
pub use self::blocked::Wake;
use self::connection::Connection;
use self::delivery::Deliveries;
pub use self::direct::Direct;
pub use self::host::{Authority, Feed, FeedOrigin, Host, MAX_CLIENTS_REACHED, NO_POLICY_YET};
pub use self::messages::notices::Preparation;
pub use self::messages::outbox::{Broadcast, Scope};
use self::messages::registry::Topic;
use self::mobility::Mobility;
pub use self::moves::MovedClient;
pub use self::native::{Refusal, Standing, Terms};
pub use self::pressure::Memory;
pub use self::requests::{Wait, WaitedKey};
pub use self::room::Portion;
pub use self::shared::Counters;
use self::shared::Shared;
use generation_proto::submission::Submission;

use crate::config::{Config, Node};
use crate::parser::Parser;
use crate::scheduler::{Call, Carrier, ConnectionId, Ending, Invocation, Owner, ReplyTo, outcomes};
use crate::script::ScriptOwner;
use crate::shared_state::gauges::{RateMeter, Sample, UsedBytes};
use crate::topology::{Port, Topology};
use crate::value::put_bulk;

/// Commands that one turn starts.
const COMMANDS_PER_TURN: usize = 4_096;

/// What all subscribers together are offered of their backlogs at once, and the bounds of what one is, in bytes.
const STAGED_BYTES: usize = 32 << 20;
const LEAST_STAGED_BYTES: usize = 4 << 10;
const MOST_STAGED_BYTES: usize = 1 << 20;

/// The time and the settings of a turn.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// The monotonic clock.
    pub now: Instant,
    /// The wall clock, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The longest key and value.
    pub limits: Limits,
    /// The unacknowledged writes that a session may have.
    pub session_window: u64,
    /// The cluster's [format](generation_proto::format).
    pub format: u8,
    /// Where the databases are, and how they are read.
    pub routing: Routing,
}

/// What a connection needs of its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// More input is welcome.
    Reading,
    /// The same, and it may take more than its [portion](Gateway::portion) of the [backlog](Gateway::note_backlog).
    ReadingBacklog,
    /// It has enough input for now.
    Full,
    /// The socket is to be closed. Requests are still in flight.
    Closing,
    /// The socket and the channel are to be closed, and the connection [released](Gateway::release).
    Closed,
}

/// Serves the Redis connections of one core.
pub struct Gateway {
    connections: Slab<Connection>,
    /// The connections by their ids in replies.
    numbers: BTreeMap<u64, ConnectionId>,
    shared: Shared,
    /// The direct commands by their ids, those that have ended since the node last polled, and the parser that all share.
    direct: Slab<Box<Direct>>,
    ended_direct: Vec<usize>,
    direct_parser: Parser,
    deliveries: Deliveries,
    rate_meter: RateMeter,
    /// Connections that can start commands, and those whose output or state may have changed.
    runnable: VecDeque<ConnectionId>,
    changed: Vec<ConnectionId>,
    /// Connections that a tick must visit. One leaves when it is idle, and comes back with its next change.
    ticked: BTreeSet<ConnectionId>,
    /// Connections whose core is to be reviewed, and the number of those that have come from other cores.
    candidates: Vec<ConnectionId>,
    imported: usize,
    /// The connections that serve native clients, and how many connections of any kind there have been.
    natives: usize,
    opened: u64,
    /// Commands that this turn has started.
    commands: usize,
    /// The sum of what the connections last reported to hold, in bytes.
    buffered: usize,
}

impl Gateway {
    /// A gateway without connections. The clock bounds scripts.
    pub fn new(config: Config, node: Node, clock: Clock, moment: Moment) -> Self {
        let mut gateway = Self {
            connections: Slab::new(),
            numbers: BTreeMap::new(),
            direct: Slab::new(),
            ended_direct: Vec::new(),
            direct_parser: Parser::default(),
            deliveries: Deliveries::default(),
            rate_meter: RateMeter::new(moment.now),
            shared: Shared::new(config, node, clock, moment.now, moment.unix_ms, moment.format),
            runnable: VecDeque::new(),
            changed: Vec::new(),
            ticked: BTreeSet::new(),
            candidates: Vec::new(),
            imported: 0,
            natives: 0,
            opened: 0,
            commands: 0,
            buffered: 0,
        };
        gateway.begin(moment);
        gateway
    }

    /// Starts a turn.
    #[inline]
    pub fn begin(&mut self, moment: Moment) {
        self.commands = self.shared.pressure.forgone_commands;
        (self.shared.context.limits, self.shared.context.unix_ms) = (moment.limits, moment.unix_ms);
        self.shared.format = moment.format;
        (self.shared.context.routing, self.shared.frames.routing) = (moment.routing, moment.routing);
        self.shared.session_reads = moment.routing.session_reads;
        self.shared.messages.begin(moment.routing.changing != 0);
        self.shared.pressure.follow_buffers(self.buffered);
        self.shared.begin(moment.now, moment.session_window);
    }

    /// Adds a connection that is not authenticated. Returns `None` if this core has its share of them.
    pub fn open(&mut self, remote: SocketAddr) -> Option<ConnectionId> {
        let Shared {
            config, node, counters, ..
        } = &mut self.shared;
        if self.connections.len() - self.imported - self.natives >= config.max_connections.div_ceil(node.cores.into()) {
            counters.refused += 1;
            return None;
        }
        counters.accepted += 1;
        let mobility = Mobility::new(node.cores);
        let id = self.insert(remote);
        self.connections[id].mobility = mobility;
        Some(id)
    }

    fn insert(&mut self, remote: SocketAddr) -> ConnectionId {
        let node = &self.shared.node;
        let of_node = messages::outbox::first_number(node.id);
        let number = of_node + self.opened * u64::from(node.cores) + u64::from(node.core) + 1;
        self.opened += 1;
        let entry = self.connections.vacant_entry();
        let id = entry.key();
        let connection = entry.insert(Connection::new(id, number, remote, self.shared.now));
        connection
            .client
            .modes
            .set_recorded(self.shared.introspection.is_recording());
        self.numbers.insert(number, id);
        self.touch(id);
        id
    }

    /// Counts a connection that the node has refused.
    pub const fn count_refusal(&mut self) {
        self.shared.counters.refused += 1;
    }

    /// Notes which listener has accepted a new connection.
    pub fn set_port(&mut self, id: ConnectionId, port: Port) {
        self.connections[id].client.modes.set_port(port);
    }

    /// Sets the databases that are read on leases, a bit for each.
    #[inline]
    pub const fn set_leased(&mut self, databases: u16) {
        self.shared.frames.leased = databases;
    }

    /// Sets the databases that do not evict, a bit for each.
    #[inline]
    pub const fn set_non_evicting(&mut self, databases: u16) {
        self.shared.non_evicting = databases;
    }

    /// Sets the longest string or element, if that is more than one message may have.
    #[inline]
    pub const fn allow_long_values(&mut self, max_long_len: usize) {
        self.shared.context.max_long_len = max_long_len;
    }

    /// Whether a client has asked where the nodes are. From then on the gateway needs a [topology](Self::set_topology) before each tick.
    pub const fn wants_topology(&self) -> bool {
        self.shared.discovery.is_wanted()
    }

    /// Says which shard has which slots. Call it in every turn: a split adds a range.
    #[inline]
    pub fn set_ranges(&mut self, ranges: &[generation_proto::map::SlotRange]) {
        if ranges.len() != usize::from(self.shared.node.shards) {
            self.shared.node.shards = ranges.len() as u16;
            self.shared.scheduler.set_ranges(ranges);
        }
    }

    /// Replaces what clients are told about the nodes.
    pub fn set_topology(&mut self, topology: Topology) {
        self.shared.discovery.update(topology, self.shared.now);
    }

    /// Notes that a client's certificate has authenticated it.
    pub fn admit(&mut self, id: ConnectionId, identity: &str) {
        self.connections[id].client.identity = Some(identity.into());
    }

    /// Adds bytes from a client.
    pub fn received(&mut self, id: ConnectionId, bytes: &[u8]) {
        self.shared.counters.received_bytes += bytes.len() as u64;
        self.connections[id].receive(bytes, self.shared.now);
        self.schedule(id);
        self.touch(id);
    }

    /// [`Gateway::received`], which starts the commands from `bytes` themselves if the turn has room and no other connection waits.
    pub fn execute(&mut self, id: ConnectionId, bytes: &[u8], host: &mut dyn Host) {
        if !self.runnable.is_empty() || !self.has_room() {
            return self.received(id, bytes);
        }
        self.follow_session_reads();
        self.shared.counters.received_bytes += bytes.len() as u64;
        self.commands += self.connections[id].receive_and_run(bytes, &mut self.shared, host);
        self.schedule(id);
        self.touch(id);
    }

    /// Notes that a client sends no more. Its complete commands are still executed. If the socket is broken, their replies are dropped.
    pub fn ended(&mut self, id: ConnectionId, is_broken: bool) {
        self.connections[id].end_input(is_broken);
        self.touch(id);
    }

    /// Closes a connection once the commands that it has started are answered.
    pub fn halt(&mut self, id: ConnectionId) {
        self.connections[id].halt();
        self.touch(id);
    }

    /// Offers a connection's output to `send`, which takes all of it or nothing. What it takes counts until it is [sent](Self::sent).
    pub fn take_output(&mut self, id: ConnectionId, send: impl FnOnce(&mut Vec<u8>)) {
        // No send will report that there is room again.
        if self.connections[id].drop_muted() {
            self.touch(id);
        }
        let subscribers = self.shared.messages.registry().subscribers();
        let limit = || (STAGED_BYTES / (subscribers.len() + 1)).clamp(LEAST_STAGED_BYTES, MOST_STAGED_BYTES);
        self.shared.counters.sent_bytes += self.connections[id].take_output(self.shared.now, limit, send) as u64;
    }

    /// Notes progress of a connection's output, of which `left` bytes are not sent yet.
    pub fn sent(&mut self, id: ConnectionId, left: usize) {
        let connection = &mut self.connections[id];
        connection.sent(left, self.shared.now);
        if connection.is_at_rest() {
            connection.account(&mut self.buffered);
            if connection.mobility.is_due(connection.next_seq()) {
                self.review_core(id);
            }
        } else {
            self.touch(id);
        }
    }

    /// Has [`Gateway::poll_changed`] return a connection, whose socket has something of its own to send.
    pub fn revisit(&mut self, id: ConnectionId) {
        self.touch(id);
    }

    /// Whether a connection has output to [take](Self::take_output).
    #[inline]
    pub fn has_output(&self, id: ConnectionId) -> bool {
        self.connections[id].has_output()
    }

    /// Starts the commands and retries that are due, up to a turn's work.
    #[inline]
    pub fn advance(&mut self, host: &mut dyn Host) {
        self.follow_session_reads();
        if self.has_due() || self.next_deadline().is_some_and(|deadline| deadline <= self.shared.now) {
            self.start_due(host);
        }
        if self.shared.scheduler.has_submitted() {
            self.send_invocations(host);
        }
    }

    fn send_invocations(&mut self, host: &dyn Host) {
        let asks = Asks {
            wants_events: self.shared.messages.is_labelling(),
            ..Asks::default()
        };
        self.shared
            .scheduler
            .flush(asks, |carrier, database| host.sender(carrier, database));
    }

    fn start_due(&mut self, host: &mut dyn Host) {
        self.shared.scheduler.retry_due();
        if self.deliveries.has_work() || self.shared.messages.has_due_events() {
            self.advance_deliveries();
        }
        while let Some(id) = blocked::take_due(&mut self.shared.timers, self.shared.now) {
            // The timer of an invalidation may outlive its connection.
            if self.connections.contains(id) {
                self.touch(id);
            }
        }
        for _ in 0..self.runnable.len() {
            let Some(id) = self.has_room().then(|| self.runnable.pop_front()).flatten() else {
                break;
            };
            if let Some(connection) = self.connections.get_mut(id) {
                connection.is_scheduled = false;
                self.commands += connection.run(&mut self.shared, host);
                self.touch(id);
            }
        }
    }

    /// The number of requests that [`Gateway::poll_requests`] would return.
    #[inline]
    pub const fn queued_requests(&self) -> usize {
        self.shared.scheduler.queued_requests()
    }

    /// Takes the requests to execute, each on its carrier's channel, in any order.
    #[inline]
    pub fn poll_requests(&mut self) -> Vec<(Carrier, Submission)> {
        self.shared.scheduler.poll_requests()
    }

    /// Takes back the polled requests that the node had no room for, and the memory of their list.
    ///
    /// # Panics
    /// If the gateway has made a request since the poll.
    #[inline]
    pub fn requeue(&mut self, requests: Vec<(Carrier, Submission)>) {
        self.shared.scheduler.requeue(requests);
    }

    /// The clients that have begun or ceased to wait, in that order, for the leaders of their keys. The caller removes them.
    pub fn waits(&mut self) -> &mut Vec<Wait> {
        &mut self.shared.waits
    }

    /// Lets a blocked client go on, if it still waits.
    pub fn wake(&mut self, waiter: u64, wake: Wake) {
        let id = blocked::connection_of(waiter);
        if let Some(Barrier::Blocked(blocked)) = self.connections.get_mut(id).map(|found| &mut found.client.barrier) {
            blocked.wake(waiter, wake);
            self.touch(id);
        }
    }

    /// Handles the reply to a request. Its body is copied only into the connection's output. Returns `false` if the reply is that of a read
    /// which will be repeated.
    ///
    /// # Panics
    /// Unless it is the one reply to a request of this gateway.
    pub fn replied(&mut self, reply: &Reply<'_>) -> bool {
        self.take_value(reply, reply.body.len(), |out| put_bulk(out, reply.body)) || self.keeps(reply)
    }

    /// [Ends a call](Self::end_call), and returns `false` if its reply is dropped to be read again.
    #[inline]
    fn keeps(&mut self, reply: &Reply<'_>) -> bool {
        self.shared.has_dropped_reply = false;
        self.end_call(reply);
        !self.shared.has_dropped_reply
    }

    /// Gives a reply to the owner of its call, unless the call is repeated.
    fn end_call(&mut self, reply: &Reply<'_>) {
        let now = self.shared.now;
        let is_abandoned = |carrier, owner| match carrier {
            Carrier::Redis(id) => {
                let connection = &self.connections[id];
                connection.is_abandoned(reply, now) || connection.ends_in_outage(owner, reply)
            }
            Carrier::Native(_) => {
                matches!(owner, Owner::Request(id) if self.direct[id].native.leaves_retry(reply, now))
            }
        };
        let Some((call, ending)) = self.shared.scheduler.handle_reply(reply, is_abandoned) else {
            return;
        };
        self.finish_call(call, reply, ending);
    }

    /// Gives the ending of a call to its owner.
    #[expect(clippy::inline_always, reason = "most replies take this path")]
    #[inline(always)]
    fn finish_call(&mut self, call: Call, reply: &Reply<'_>, ending: Ending) {
        if (self.shared.messages.is_labelling() || !self.shared.messages.tracking().is_empty())
            && ending == Ending::Executed
        {
            self.shared
                .messages
                .observe(&call, reply, &self.shared.context, self.shared.now);
        }
        let is_followed = self.shared.scheduler.acknowledge(&call);
        if call.has_invocations() {
            self.complete_invocations(&call, reply, &ending);
        } else if let Owner::Request(id) = call.owner {
            return self.end_direct(id, pipeline::State::Held(call.request), None, (reply, &ending));
        }
        let Carrier::Redis(id) = call.carrier else { return };
        self.connections[id].pending += usize::from(is_followed);
        if call.is_batch {
            return;
        }
        self.connections[id].pending -= 1;
        self.connections[id].call_ended(call, reply, ending, &mut self.shared);
        self.touch(id);
    }

    /// Gives the invocations of a call that has ended their results.
    #[inline(never)]
    fn complete_invocations(&mut self, call: &Call, reply: &Reply<'_>, ending: &Ending) {
        let ended = (call, ending);
        let outcomes = &mut outcomes(reply);
        let now = self.shared.now;
        while let Some((Invocation { unit, reply_to, .. }, outcome)) =
            self.shared
                .scheduler
                .poll_completion(ended, outcomes, |reply_to| match reply_to {
                    ReplyTo::Pipeline { connection, .. } => self.connections[connection].is_abandoned(reply, now),
                    ReplyTo::Request { id, .. } => self.direct[id].native.leaves_retry(reply, now),
                })
        {
            match reply_to {
                ReplyTo::Pipeline { connection, seq } if call.is_batch => {
                    self.connections[connection].member_ended((seq, unit), outcome, reply, &mut self.shared);
                    self.touch(connection);
                }
                ReplyTo::Pipeline { connection, seq } => self.connections[connection].restore_unit(seq, unit),
                ReplyTo::Request { id, .. } => {
                    self.end_direct(id, pipeline::State::HeldProcedure(unit), Some(outcome), (reply, ending));
                }
            }
        }
    }

    /// Takes the answers that have come to what a connection has [shared](Host::share).
    pub fn shared<'a>(&mut self, id: ConnectionId, answers: impl IntoIterator<Item = &'a [u8]>) {
        let owner = ScriptOwner::of(self.connections[id].client.identity.as_deref());
        for answer in answers {
            self.shared.config.scripts.learn(answer, owner);
        }
        self.connections[id].end_sharing();
        self.touch(id);
    }

    /// The next connection that may have output or another [state](Self::state).
    #[inline]
    pub fn poll_changed(&mut self) -> Option<ConnectionId> {
        if self.changed.is_empty() && self.buffered < self.shared.pressure.review_bytes {
            return None;
        }
        self.settle_next()
    }

    fn settle_next(&mut self) -> Option<ConnectionId> {
        loop {
            if self.changed.is_empty() && self.buffered >= self.shared.pressure.review_bytes {
                self.review_buffers();
            }
            let id = self.changed.pop()?;
            let Some(connection) = self.connections.get_mut(id) else {
                continue;
            };
            connection.is_changed = false;
            if !std::mem::replace(&mut connection.is_ticked, true) {
                self.ticked.insert(id);
            }
            connection.settle(&mut self.shared);
            if connection.client.modes.is_tracking() {
                self.send_invalidations(id);
            }
            self.connections[id].account(&mut self.buffered);
            self.schedule(id);
            return Some(id);
        }
    }

    /// What a connection needs of its socket.
    #[inline]
    pub fn state(&self, id: ConnectionId) -> State {
        let connection = &self.connections[id];
        match (connection.is_over(), connection.pending) {
            (true, 0) => State::Closed,
            (true, _) => State::Closing,
            _ if !connection.wants_input() => State::Full,
            _ if connection.takes_backlog() => State::ReadingBacklog,
            _ => State::Reading,
        }
    }

    /// Forgets a connection that is [`State::Closed`].
    pub fn release(&mut self, id: ConnectionId) {
        let connection = self.connections.remove(id);
        self.natives -= usize::from(connection.client.modes.is_native());
        self.imported -= usize::from(connection.mobility.has_moved());
        self.ticked.remove(&id);
        self.shared.long_turn.take_if(|holder| *holder == id);
        self.numbers.remove(&connection.client.number);
        self.shared.pressure.release(id, Class::Input);
        self.shared.pressure.release(id, Class::Output);
        self.shared.messages.release(id);
        self.shared
            .introspection
            .monitors()
            .remove(id, self.shared.messages.outbox_mut());
        self.buffered -= connection.accounted;
    }

    /// Whether the node has yet to answer a request.
    #[inline]
    pub fn has_calls(&self) -> bool {
        self.shared.scheduler.has_calls()
    }

    /// Whether a client may wait for something that a [tick](Self::tick) does.
    pub fn needs_ticks(&self) -> bool {
        let messages = &self.shared.messages;
        self.ticked.iter().any(|id| self.connections[*id].needs_ticks())
            || !messages.registry().subscribers().is_empty()
            || !messages.tracking().is_empty()
            || self.shared.introspection.is_recording()
            || self.shared.pressure.has_claims
            || self.holds_writes()
    }

    /// Enforces the timeouts. To be called about ten times a second while it [needs ticks](Self::needs_ticks), and otherwise a few times.
    pub fn tick(&mut self) {
        self.end_overdue_calls();
        self.shared.introspection.report_usage(&self.shared.config.shared_state);
        self.shared.messages.outbox_mut().tick();
        if self
            .shared
            .introspection
            .tick(self.shared.now, self.shared.messages.outbox_mut())
        {
            self.follow_recorder();
        }
        self.shared.scripts.refresh();
        self.survey();
        self.shared.pressure.follow_arbiter();
        self.shared.config.shared_state.resume_session_reads(self.shared.now);
        let granted: usize = self.ticked.iter().map(|id| self.connections[*id].granted_bytes()).sum();
        self.shared.pressure.renew_spare(self.buffered + granted);
        let mut changed = Vec::new();
        self.ticked.retain(|&id| {
            let connection = &mut self.connections[id];
            // The limit at which it waits may have risen with the pool.
            let can_go_on = !connection.is_scheduled && connection.can_run(&self.shared);
            changed.extend((connection.tick(&mut self.shared) || can_go_on).then_some(id));
            connection.is_ticked
        });
        for id in changed {
            self.touch(id);
        }
    }

    /// Whether [`Gateway::advance`] has something to do at once.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.has_due() || self.shared.scheduler.has_submitted()
    }

    #[inline]
    fn has_due(&self) -> bool {
        !self.runnable.is_empty()
            || self.shared.messages.outbox().has_work()
            || self.deliveries.has_work()
            || self.shared.messages.has_due_events()
    }

    /// When [`Gateway::advance`] will have something to do.
    #[inline]
    pub fn next_deadline(&self) -> Option<Instant> {
        let timer = self.shared.timers.first().map(|(deadline, _)| *deadline);
        let earlier = |a: Option<Instant>, b: Option<Instant>| a.zip(b).map(|(a, b)| a.min(b)).or(a).or(b);
        let timer = earlier(timer, self.shared.pressure.next_deadline(self.shared.now));
        earlier(self.shared.scheduler.next_retry(), timer)
    }

    /// The active connections that have said that they mean to read from a replica.
    pub fn replica_readers(&self) -> impl Iterator<Item = ConnectionId> {
        let ids = self.ticked.iter().copied();
        ids.filter(|id| self.connections[*id].client.reads_replica())
    }

    /// The channels and patterns that have the most subscribers on this core.
    pub fn audiences(&self) -> Vec<generation_proto::diagnostics::Audience> {
        messages::audiences::largest(self.shared.messages.registry())
    }

    /// Reports this core's rates and memory to its node, if that is due. `held` gives the latter by database, and the
    /// [count](generation_commands::libraries::count) of the libraries if a replica of this core holds them.
    pub fn sample(&mut self, held: impl FnOnce() -> (UsedBytes, Option<[u64; 2]>)) {
        let Shared {
            counters, node, now, ..
        } = &self.shared;
        let totals = [counters.commands, counters.received_bytes, counters.sent_bytes];
        if let Some(rates) = self.rate_meter.read(totals, *now) {
            let (used_bytes, libraries) = held();
            let mut watching_clients = 0;
            let mut watched_keys = 0;
            for id in &self.ticked {
                let keys = self.connections[*id].client.transaction.watches().len();
                watching_clients += u64::from(keys > 0);
                watched_keys += keys as u64;
            }
            let sample = Sample {
                rates,
                used_bytes,
                watching_clients,
                watched_keys,
                libraries,
                tracking_clients: self.shared.messages.tracking().len() as u64,
                shard_channels: self.shared.messages.registry().audiences(Topic::ShardChannel).len() as u64,
            };
            self.shared.config.shared_state.gauges().report(node.core, sample);
        }
    }

    /// Takes the number of failure misses that the node has not counted, because their requests were transactions.
    pub fn take_failure_misses(&mut self) -> u64 {
        std::mem::take(&mut self.shared.failure_misses)
    }

    /// This core's counters.
    pub fn counters(&self) -> Counters {
        Counters {
            connections: (self.connections.len() - self.natives) as u64,
            subscribers: self.shared.messages.registry().subscribers().len() as u64,
            channels: self.shared.messages.registry().audiences(Topic::Channel).len() as u64,
            patterns: self.shared.messages.registry().audiences(Topic::Pattern).len() as u64,
            retries: self.shared.scheduler.retries(),
            ..self.shared.counters
        }
    }

    /// Whether this turn starts more commands.
    #[inline]
    fn has_room(&self) -> bool {
        self.commands < COMMANDS_PER_TURN && self.shared.scheduler.queued_requests() < COMMANDS_PER_TURN
    }

    /// Applies a suspension of session reads. It is called after the input was read, so that no command overtakes the message that it
    /// reacts to.
    #[inline]
    fn follow_session_reads(&mut self) {
        if self.shared.session_reads != 0 {
            let databases = self.shared.session_reads & !self.shared.config.shared_state.suspended_session_reads();
            self.shared.context.routing.session_reads = databases;
            self.shared.frames.routing.session_reads = databases;
        }
    }

    #[inline]
    fn touch(&mut self, id: ConnectionId) {
        if !std::mem::replace(&mut self.connections[id].is_changed, true) {
            self.changed.push(id);
        }
    }

    #[inline]
    fn schedule(&mut self, id: ConnectionId) {
        let connection = &mut self.connections[id];
        if connection.can_run(&self.shared) && !std::mem::replace(&mut connection.is_scheduled, true) {
            self.runnable.push_back(id);
        }
    }
}
