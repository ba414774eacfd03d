//! What all connections of a core work with.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Instant;

use generation_commands::procedure::program::Unit;
use generation_lua::Clock;

use super::discovery::Discovery;
use super::discovery::view::Views;
use super::introspection::Introspection;
use super::messages::Messages;
use super::pressure::Pressure;
use super::requests::Wait;
use super::requests::frames::Frames;
use super::requests::functions::Functions;
use crate::command::Command;
use crate::config::{Config, Node};
use crate::parser::{Args, ParseLimits};
use crate::plan::Context;
use crate::scheduler::{ConnectionId, Scheduler};
use crate::script::{CoreScripts, Interpreter};

/// The work on scripts after which a turn starts no more of it, in Lua instructions.
const WORK_PER_TURN: usize = 500_000;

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

/// The settings and the budget of a turn, and the four owners of a core's state. None of those knows this type.
pub(super) struct Shared {
    pub(super) scheduler: Scheduler,
    pub(super) messages: Messages,
    pub(super) discovery: Discovery,
    pub(super) introspection: Introspection,
    pub(super) frames: Frames,
    pub(super) functions: Functions,
    /// The waits of blocked clients that have begun or ended since the node last took them.
    pub(super) waits: Vec<Wait>,
    /// The last name of a parcel, a wait or a move. The first is random.
    last_name: u64,
    pub(super) config: Config,
    pub(super) node: Node,
    pub(super) context: Context,
    /// The cluster's format.
    pub(super) format: u8,
    pub(super) now: Instant,
    pub(super) counters: Counters,
    /// The failure misses that the node has yet to count.
    pub(super) failure_misses: u64,
    /// The reply that is being handled has been dropped, and its read will be repeated.
    pub(super) has_dropped_reply: bool,
    pub(super) pressure: Pressure,
    /// The connection that may hold a long command or reply.
    pub(super) long_turn: Option<ConnectionId>,
    /// The connections that are to be settled at some time.
    pub(super) timers: BTreeSet<(Instant, ConnectionId)>,
    /// The databases that have session reads, suspended or not, a bit for each.
    pub(super) session_reads: u16,
    /// The databases that do not evict, a bit for each.
    pub(super) non_evicting: u16,
    pub(super) scripts: CoreScripts,
    /// Compiles new scripts.
    pub(super) interpreter: Interpreter,
    /// The interpreter's count at the start of this turn.
    instructions: usize,
    /// The turn's other work on scripts, in Lua instructions.
    pub(super) work: usize,
}

impl Shared {
    /// Notes that a reply was refused for exceeding `limit_bytes`. Below the configured limit, the cause is a lack of free memory.
    pub(super) const fn note_reply_refused(&mut self, limit_bytes: usize) {
        self.pressure.has_refused |= limit_bytes < self.config.max_output_bytes + self.config.long_request_bytes;
    }

    pub(super) fn new(config: Config, node: Node, clock: Clock, now: Instant, unix_ms: u64, format: u8) -> Self {
        Self {
            context: Context {
                has_partial_reads: true,
                routing: generation_proto::placement::Routing::default(),
                limits: generation_proto::Limits::default(),
                unix_ms,
                max_long_len: 0,
                budget_bytes: u64::MAX,
                free_bytes: usize::MAX,
            },
            format,
            now,
            scheduler: Scheduler::new(&node, now),
            frames: Frames::default(),
            functions: Functions::default(),
            waits: Vec::new(),
            failure_misses: 0,
            has_dropped_reply: false,
            last_name: (node.seed >> 64) as u64,
            messages: Messages::new(&config, &node),
            discovery: Discovery::new(node.id, config.endpoints.clone()),
            scripts: CoreScripts::new(config.scripts.clone()),
            interpreter: Interpreter::new(Rc::clone(&clock)),
            introspection: Introspection::new(node.cores, clock, now, unix_ms),
            counters: Counters::default(),
            pressure: Pressure::new(config.max_output_bytes, node.buffer_bytes),
            long_turn: None,
            timers: BTreeSet::new(),
            session_reads: 0,
            non_evicting: 0,
            instructions: 0,
            work: 0,
            config,
            node,
        }
    }

    pub(super) fn begin(&mut self, now: Instant, session_window: u64) {
        self.now = now;
        self.scheduler
            .begin(now, now + self.config.request_timeout, session_window);
        self.instructions = self.interpreter.instructions();
        self.work = 0;
    }

    /// A new name for a parcel, a wait or a move.
    pub(super) const fn draw_name(&mut self) -> u64 {
        self.last_name = self.last_name.wrapping_add(1);
        self.last_name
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

    /// What a client that has authenticated may send in one command.
    #[inline]
    pub(super) const fn parse_limits(&self) -> ParseLimits {
        let arguments = self.pressure.arguments;
        let bytes = self.max_request_bytes();
        ParseLimits { arguments, bytes }
    }

    /// The unit of one command.
    #[inline]
    pub(super) fn unit(&self, database: u8, command: Command, args: Args<'_>) -> Unit {
        if self.context.has_long_argument(args) {
            return Unit::of_long(database, command, args, self.frames.input.as_ref());
        }
        Unit::of(database, command, args)
    }

    /// The Unix time in seconds up to which all acknowledged writes are on disk. Without durability, it is the start.
    pub(super) fn last_save_s(&self) -> u64 {
        let unix_ms = if self.node.is_durable {
            self.context.unix_ms
        } else {
            self.introspection.started_ms()
        };
        unix_ms / 1_000
    }

    /// The shard of an unsharded database.
    #[inline]
    pub(super) fn home_shard(&self, database: u8) -> Option<u16> {
        let slot = self.context.routing.placement.home(database)?;
        Some(self.scheduler.shard_of(slot))
    }

    /// The masters and replicas of all databases.
    pub(super) const fn views(&self) -> Views<'_> {
        Views::new(
            &self.discovery,
            &self.context.routing.placement,
            &self.scheduler,
            &self.config,
        )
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

    /// Whether this turn may compile another script.
    #[inline]
    pub(super) fn has_budget(&self) -> bool {
        self.interpreter.instructions().wrapping_sub(self.instructions) + self.work < WORK_PER_TURN
    }
}
