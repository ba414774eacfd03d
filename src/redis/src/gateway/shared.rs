//! What all connections of a core work with.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Instant;

use generation_proto::format::Feature;

use super::discovery::Discovery;
use super::introspection::monitor::{Monitors, Recorder};
use super::messages::gate::Gate;
use super::messages::outbox::{Notice, Outbox, REDIRECT, REDIRECT_REMOTE, Scope, WITHDRAW, Waiting};
use super::messages::registry::Registry;
use super::messages::silence::Promises;
use super::messages::tracking::Tracking;
use super::pressure::Pressure;
use super::requests::calls::{Calls, ConnectionId};
use super::requests::frames::Frames;
use super::requests::functions::Functions;
use crate::command::Command;
use crate::config::{Config, Node};
use crate::notifications::Switches;
use crate::parser::Args;
use crate::plan::Context;
use crate::procedure::program::{Unit, put_string};
use crate::script::{Clock, Interpreter, Sharing};
use crate::usage::Usage;
use crate::value::Protocol;

/// The work on scripts after which a turn starts no more of it, in Lua instructions.
const WORK_PER_TURN: usize = 500_000;

/// The error for a connection that finds no room. [`Host::authenticate`] may give it as its reason.
pub const CROWDED: &str = "ERR max number of clients reached";

/// The reason of [`Host::authenticate`] for a token that the node cannot judge yet. Clients are told to try again.
pub const NO_POLICY_YET: &str = "this node does not have the cluster's access policy yet";

/// What a gateway asks of its node.
pub trait Host {
    /// Authenticates a connection by a token, or without one by its certificate, and gives it a channel under that identity. Returns the
    /// identity, or the reason for refusing it. The connection has no request in flight.
    fn authenticate(&mut self, id: ConnectionId, token: Option<&str>) -> Result<String, String>;

    /// Whether a connection's identity may act on what belongs to others.
    fn is_administrator(&self, _id: ConnectionId) -> bool {
        false
    }

    /// Whether a connection's identity may turn on keyspace notifications.
    fn may_add_events(&self, _id: ConnectionId) -> bool {
        false
    }

    /// A database's eviction policy, as the configuration names it.
    fn eviction_policy(&self, database: u8) -> String;

    /// Whether a key is one with which the workers of a database's queues keep their books.
    fn is_workers_key(&self, _database: u8, _key: &[u8]) -> bool {
        false
    }

    /// Whether this node cannot reach a majority of most shards.
    fn is_cut_off(&mut self) -> bool;

    /// The other nodes of the cluster, unless this one has yet to learn of them.
    fn other_nodes(&self) -> Option<Vec<u64>> {
        Some(Vec::new())
    }

    /// Sends a message to other nodes' script caches, and returns whether there were any. If so, their answers must be given to
    /// [`Gateway::shared`](super::Gateway::shared), in bounded time.
    fn share(&mut self, id: ConnectionId, sharing: &Sharing) -> bool;

    /// The databases in which a connection may watch every key or channel that begins with `start`, a bit for each.
    fn may_watch(&self, _id: ConnectionId, _start: &[u8]) -> u16 {
        0
    }

    /// The same among `databases`. The connection is to be closed when it loses any of them.
    fn watch(&mut self, _id: ConnectionId, _databases: u16, _start: &[u8]) -> u16 {
        0
    }

    /// Whether a connection's limits let it publish `len` bytes on a database's channel now. The error is the reason for refusing it.
    fn admit_message(&mut self, id: ConnectionId, _channel: (u8, &[u8]), _len: usize) -> Result<bool, String> {
        Err(self.refuse(id, "Publish", "publish"))
    }

    /// Audits that a connection may not do something, and returns the reason.
    fn refuse(&mut self, _id: ConnectionId, _operation: &str, action: &str) -> String {
        format!("the client may not {action}")
    }

    /// Decides and logs a connection's flush of one database, or with `None` of all. The error is the reason for refusing it.
    fn admit_flush(&mut self, _id: ConnectionId, _operation: &str, _database: Option<u8>) -> Result<(), String> {
        Ok(())
    }

    /// Decides whether a connection may change the libraries of functions. The error is the reason for refusing it.
    fn admit_library_change(&mut self, _id: ConnectionId) -> Result<(), String> {
        Ok(())
    }

    /// Audits an administrator's command.
    fn audit(&mut self, _id: ConnectionId, _operation: &str) {}

    /// The prefixes that a connection may watch, each with its databases, a bit for each.
    fn watchable(&self, _id: ConnectionId) -> Vec<(u16, Vec<u8>)> {
        Vec::new()
    }

    /// Whether a connection may read a key.
    fn may_read(&self, _id: ConnectionId, _database: u8, _key: &[u8]) -> bool {
        false
    }

    /// Who decides the settings that all nodes share.
    fn authority(&self) -> Authority {
        Authority::Node
    }

    /// Has a database's changes given to [`Gateway::notify`](super::Gateway::notify), for as long as this is asked at every tick. Returns
    /// the state of one of its shards.
    fn feed(&mut self, _database: u8, _shard: u16) -> Feed {
        Feed::Unavailable
    }

    /// How many replicas have an acknowledged write, at least.
    fn majority(&self) -> usize {
        1
    }
}

/// Who decides the settings that all nodes share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authority {
    /// The cluster's controller.
    Controller,
    /// The configuration files of a fixed node list.
    Files,
    /// This node, which is the only one.
    Node,
}

/// Whether the changes of a database in a shard are followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feed {
    /// They are.
    Ready,
    /// It is to be asked again.
    Starting,
    /// This node cannot follow them.
    Unavailable,
}

/// A procedure on the way to the [legacy](super::legacy) queue of its slot.
#[derive(Debug)]
pub(super) struct LegacyProcedure {
    pub(super) unit: Box<Unit>,
    pub(super) protocol: Protocol,
    pub(super) slot: u16,
    pub(super) connection: ConnectionId,
    pub(super) seq: u64,
    pub(super) deadline: Instant,
}

/// What a blocked client waits for.
#[derive(Debug)]
pub struct Wait {
    /// Names this wait on its core.
    pub waiter: u64,
    /// The database of its keys.
    pub database: u8,
    /// None: it waits no more.
    pub keys: Vec<WaitedKey>,
}

/// One key of a [`Wait`].
#[derive(Debug)]
pub struct WaitedKey {
    /// The key's slot.
    pub slot: u16,
    /// The key.
    pub key: Vec<u8>,
    /// For [`crate::procedure::Awaited::decode`].
    pub condition: Vec<u8>,
}

/// The counters of one core since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Gauge: open connections.
    pub connections: u64,
    /// Gauge: clients that wait in a blocking command.
    pub blocked: u64,
    /// Connections accepted.
    pub accepted: u64,
    /// Connections refused because of their number.
    pub refused: u64,
    /// Connections closed for a protocol error.
    pub malformed: u64,
    /// Connections closed for stalling, or for not authenticating.
    pub timed_out: u64,
    /// Connections closed for the size of their buffers.
    pub overloading: u64,
    /// Connections closed because a command's outcome is unknown.
    pub in_doubt: u64,
    /// Commands read.
    pub commands: u64,
    /// Commands that are not supported.
    pub unsupported: u64,
    /// Requests that were sent again.
    pub retries: u64,
    /// Commands that were answered `MOVED`.
    pub redirects: u64,
    /// Runs of scripts, repeated ones included.
    pub scripts: u64,
    /// Scripts that were repeated because another client had written their keys, which happens only with leaders of format 5.
    pub conflicts: u64,
    /// Bytes of commands.
    pub received_bytes: u64,
    /// Bytes of replies.
    pub sent_bytes: u64,
    /// Gauge: connections with subscriptions.
    pub subscribers: u64,
    /// Gauge: channels that they subscribe to.
    pub channels: u64,
    /// Gauge: patterns that they subscribe to.
    pub patterns: u64,
    /// Messages that its clients have published.
    pub published: u64,
    /// Messages given to its subscribers.
    pub delivered: u64,
    /// Subscribers closed because they may have missed a message.
    pub missed: u64,
}

pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) node: Node,
    pub(super) context: Context,
    pub(super) now: Instant,
    pub(super) started: Instant,
    /// The same in milliseconds since the Unix epoch.
    started_ms: u64,
    /// The deadline of what starts in this turn.
    pub(super) deadline: Instant,
    pub(super) pressure: Pressure,
    pub(super) calls: Calls,
    pub(super) frames: Frames,
    pub(super) discovery: Discovery,
    pub(super) legacy_procedures: Vec<LegacyProcedure>,
    /// The blocking commands so far, what the node has yet to learn of them, and when they time out.
    pub(super) waiters: u64,
    pub(super) waits: Vec<Wait>,
    pub(super) timers: BTreeSet<(Instant, ConnectionId)>,
    /// Compiles new scripts.
    pub(super) interpreter: Interpreter,
    pub(super) functions: Functions,
    pub(super) recorder: Recorder,
    pub(super) monitors: Monitors,
    pub(super) counters: Counters,
    /// Since the last report to the board.
    pub(super) usage: Usage,
    pub(super) clock: Clock,
    pub(super) registry: Registry,
    pub(super) outbox: Outbox,
    pub(super) gate: Gate,
    pub(super) promises: Promises,
    /// The connections to which clients of other nodes redirect their invalidations.
    pub(super) remote_targets: BTreeSet<ConnectionId>,
    /// All nodes know the [notices](super::notices), and take redirected invalidations.
    pub(super) has_notices: bool,
    pub(super) tracking: Tracking,
    pub(super) events: Switches,
    /// The databases that have session reads, suspended or not, a bit for each.
    pub(super) session_reads: u16,
    /// The interpreter's count at the start of this turn, and the turn's other work on procedures.
    instructions: usize,
    pub(super) work: usize,
    /// The connection that may hold a long command or reply.
    pub(super) long_turn: Option<ConnectionId>,
    /// The name of the last parcel. The first is random.
    pub(super) last_parcel: u64,
}

impl Shared {
    pub(super) fn new(config: Config, node: Node, clock: Clock, now: Instant, unix_ms: u64) -> Self {
        Self {
            context: Context {
                format: generation_proto::format::FIRST,
                has_partial_reads: false,
                routing: generation_proto::placement::Routing::default(),
                limits: generation_proto::Limits::default(),
                unix_ms,
                max_long_len: 0,
                budget_bytes: u64::MAX,
                free_bytes: usize::MAX,
            },
            now,
            started: now,
            started_ms: unix_ms,
            deadline: now,
            pressure: Pressure::new(config.max_output_bytes, node.buffer_bytes),
            calls: Calls::new(&node),
            frames: Frames::default(),
            discovery: Discovery::new(node.id, config.endpoints.clone()),
            legacy_procedures: Vec::new(),
            waiters: 0,
            waits: Vec::new(),
            timers: BTreeSet::new(),
            interpreter: Interpreter::new(Rc::clone(&clock)),
            functions: Functions::default(),
            recorder: Recorder::new(node.cores),
            monitors: Monitors::default(),
            usage: Usage::default(),
            clock,
            registry: Registry::default(),
            outbox: Outbox::default(),
            gate: Gate::default(),
            promises: Promises::default(),
            remote_targets: BTreeSet::new(),
            has_notices: false,
            tracking: Tracking::default(),
            events: Switches::new(config.keyspace_events),
            session_reads: 0,
            counters: Counters::default(),
            instructions: 0,
            work: 0,
            long_turn: None,
            last_parcel: (node.seed >> 64) as u64,
            config,
            node,
        }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        (self.now, self.deadline) = (now, now + self.config.request_timeout);
        self.renew_budget();
    }

    /// Whether every node has a feature.
    #[inline]
    pub(super) const fn supports(&self, feature: Feature) -> bool {
        self.context.supports(feature)
    }

    /// Whether the cluster is known to lack a feature. A node that has just started may know of none yet.
    #[inline]
    pub(super) const fn lacks(&self, feature: Feature) -> bool {
        !self.supports(feature) && self.supports(Feature::Transactions)
    }

    /// The longest command, in bytes.
    #[inline]
    pub(super) const fn max_request_bytes(&self) -> usize {
        let long = if self.context.has_long_values() {
            self.config.long_request_bytes
        } else {
            0
        };
        self.config.max_request_bytes + long
    }

    /// The unit of one command.
    #[inline]
    pub(super) fn unit(&self, database: u8, command: Command, args: Args<'_>) -> Unit {
        if self.context.has_long_argument(args) {
            return Unit::of_long(database, command, args, self.frames.input.as_ref());
        }
        Unit::of(database, command, args)
    }

    pub(super) fn renew_budget(&mut self) {
        (self.instructions, self.work) = (self.interpreter.instructions(), 0);
    }

    /// Tells the other cores whether this one has subscribers.
    pub(super) fn show_subscribers(&self) {
        let has_subscribers = !self.registry.subscribers().is_empty() || !self.remote_targets.is_empty();
        self.config.board.set_subscribed(self.node.core, has_subscribers);
    }

    /// Begins to withdraw this core's promise of [silence](super::messages::silence), if something waits for that.
    pub(super) fn withdraw_if_due(&mut self, host: &mut dyn Host) {
        if self.gate.silence.begin_withdrawal(|| !host.is_cut_off()) {
            let request = [&[WITHDRAW][..], &self.node.id.to_le_bytes()].concat();
            self.outbox
                .ask(Scope::Cluster, request, Waiting::Notice(Notice::Withdrawal));
        }
    }

    /// Who is asked for the target of a redirect, and the start of the request. By itself that only asks whether the
    /// target exists.
    pub(super) fn redirect_request(&self, target: u64, identity: &str) -> (Scope, Vec<u8>) {
        let is_remote = self.has_notices && !Scope::Client(target).includes(self.node.id);
        let (scope, verb) = if is_remote {
            (Scope::Client(target), REDIRECT_REMOTE)
        } else {
            (Scope::Node, REDIRECT)
        };
        let mut request = [&[verb][..], &target.to_le_bytes()].concat();
        put_string(&mut request, identity.as_bytes());
        (scope, request)
    }

    /// The Unix time in seconds up to which all acknowledged writes are on disk. Without durability, it is the start.
    pub(super) fn last_save_s(&self) -> u64 {
        let unix_ms = if self.node.is_durable {
            self.context.unix_ms
        } else {
            self.started_ms
        };
        unix_ms / 1_000
    }

    pub(super) fn report_usage(&mut self) {
        self.usage.report(&mut self.config.board.usage());
    }

    /// The shard of an unsharded database.
    #[inline]
    pub(super) fn home_shard(&self, database: u8) -> Option<u16> {
        let slot = self.context.routing.placement.home(database)?;
        Some(self.calls.shard_of(slot))
    }

    /// The shards that can hold keys of a database.
    pub(super) fn shards_of(&self, database: u8) -> std::ops::Range<u16> {
        self.home_shard(database)
            .map_or(0..self.node.shards, |home| home..home + 1)
    }

    /// The same, or only those of the master that this node is, or is listed as a replica of. Redis Cluster clients add
    /// up the replies of all masters.
    pub(super) fn listed_shards(&self, database: u8, is_per_master: bool) -> Vec<u16> {
        self.shards_of(database)
            .filter(|shard| !is_per_master || self.is_of_own_group(database, *shard))
            .collect()
    }

    /// Whether Redis Cluster clients of a database find a shard's keys at this node.
    pub(super) fn is_of_own_group(&self, database: u8, shard: u16) -> bool {
        self.discovery.is_of_own_group(shard, self.home_shard(database))
    }

    /// Whether Redis Cluster clients get the keyspace events of a database in a shard from this node.
    pub(super) fn announces(&self, database: u8, shard: u16) -> bool {
        self.discovery.announces(shard) || self.is_of_own_group(database, shard)
    }

    /// Whether the writes of this core's clients get labels with their keyspace events.
    #[inline]
    pub(super) const fn is_labelling(&self) -> bool {
        self.events.labelled.0 != 0 && self.supports(Feature::KeyspaceEvents)
    }

    /// The databases whose keyspace notifications are on and may have subscribers, a bit for each.
    pub(super) const fn notified_databases(&self) -> u16 {
        if self.events.current.is_on() {
            self.registry.notified()
        } else {
            0
        }
    }

    /// Whether this turn may compile or run another script.
    #[inline]
    pub(super) fn has_budget(&self) -> bool {
        self.interpreter.instructions().wrapping_sub(self.instructions) + self.work < WORK_PER_TURN
    }
}
