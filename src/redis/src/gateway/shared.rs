//! What all connections of a core work with.

use std::time::Instant;

use super::calls::{Calls, ConnectionId};
use super::discovery::Discovery;
use super::frames::Frames;
use crate::config::{Config, Node};
use crate::job::program::Unit;
use crate::plan::Context;
use crate::script::{Clock, Interpreter, Sharing};
use crate::topology::Endpoint;
use crate::value::Protocol;

/// The work on scripts after which a turn starts no more of it, in Lua instructions.
const WORK_PER_TURN: usize = 500_000;

/// The error for a connection that finds no room. [`Host::authenticate`] may give it as its reason.
pub const CROWDED: &str = "ERR max number of clients reached";

/// What a gateway asks of its node.
pub trait Host {
    /// Authenticates a connection by a token, or without one by its certificate, and gives it a channel under that identity. Returns the
    /// identity, or the reason for refusing it. The connection has no request in flight.
    fn authenticate(&mut self, id: ConnectionId, token: Option<&str>) -> Result<String, String>;

    /// Whether a connection's identity may act on what belongs to others.
    fn is_administrator(&self, _id: ConnectionId) -> bool {
        false
    }

    /// A database's eviction policy, as the configuration names it.
    fn eviction_policy(&self, database: u8) -> String;

    /// Whether this node cannot reach a majority of most shards.
    fn is_cut_off(&mut self) -> bool;

    /// Sends a message to other nodes' script caches, and returns whether there were any. If so, their answers must be given to
    /// [`Gateway::shared`](super::Gateway::shared), in bounded time.
    fn share(&mut self, id: ConnectionId, sharing: &Sharing) -> bool;
}

/// What every node of the cluster can do when it leads a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leaders {
    /// It is not known yet, or less than transactions. Jobs wait.
    Unknown,
    /// Scripts run on the gateway, and commit through transactions.
    RunTransactions,
    /// Everything.
    RunJobs,
}

/// A job on the way to the [legacy](super::legacy) queue of its slot.
#[derive(Debug)]
pub(super) struct LegacyJob {
    pub(super) unit: Box<Unit>,
    pub(super) protocol: Protocol,
    pub(super) slot: u16,
    pub(super) connection: ConnectionId,
    pub(super) seq: u64,
    pub(super) deadline: Instant,
}

/// The counters of one core since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Gauge: open connections.
    pub connections: u64,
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
}

pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) node: Node,
    pub(super) context: Context,
    pub(super) now: Instant,
    pub(super) started: Instant,
    /// The deadline of what starts in this turn.
    pub(super) deadline: Instant,
    pub(super) calls: Calls,
    pub(super) frames: Frames,
    pub(super) discovery: Discovery,
    pub(super) leaders: Leaders,
    pub(super) legacy_jobs: Vec<LegacyJob>,
    /// Compiles new scripts.
    pub(super) interpreter: Interpreter,
    pub(super) counters: Counters,
    /// The interpreter's count at the start of this turn, and the turn's other work on jobs.
    instructions: usize,
    pub(super) work: usize,
}

impl Shared {
    pub(super) fn new(config: Config, node: Node, clock: Clock, now: Instant, unix_ms: u64) -> Self {
        Self {
            context: Context {
                routing: generation_proto::placement::Routing::default(),
                limits: generation_proto::Limits::default(),
                unix_ms,
            },
            now,
            started: now,
            deadline: now,
            calls: Calls::new(&node),
            frames: Frames::default(),
            discovery: Discovery::new(node.id, config.endpoints.clone()),
            leaders: Leaders::Unknown,
            legacy_jobs: Vec::new(),
            interpreter: Interpreter::new(clock),
            counters: Counters::default(),
            instructions: 0,
            work: 0,
            config,
            node,
        }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        (self.now, self.deadline) = (now, now + self.config.request_timeout);
        self.renew_budget();
    }

    pub(super) fn renew_budget(&mut self) {
        (self.instructions, self.work) = (self.interpreter.instructions(), 0);
    }

    /// The shard of an unsharded database.
    #[inline]
    pub(super) fn home_shard(&self, database: u8) -> Option<u16> {
        let slot = self.context.routing.placement.home(database)?;
        Some(self.calls.shard_of(slot))
    }

    /// The node that leads an unsharded database, with its standalone listener.
    pub(super) fn leader_of_database(&self, database: u8) -> Option<(u64, &Endpoint)> {
        let (node, endpoints) = self.discovery.leader(self.home_shard(database)?)?;
        Some((node, &endpoints.standalone))
    }

    /// Whether this turn may compile or run another script.
    #[inline]
    pub(super) fn has_budget(&self) -> bool {
        self.interpreter.instructions().wrapping_sub(self.instructions) + self.work < WORK_PER_TURN
    }
}
