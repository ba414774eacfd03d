//! What all connections of a core work with.

use std::time::Instant;

use super::calls::{Calls, ConnectionId};
use super::frames::Frames;
use super::job::Queued;
use crate::config::{Config, Node};
use crate::plan::Context;
use crate::script::{Clock, Interpreter};

/// The work on scripts after which a turn starts no more of it, in Lua instructions.
const WORK_PER_TURN: usize = 500_000;

/// What a gateway asks of its node.
pub trait Host {
    /// Authenticates a connection by a token, or without one by its certificate, and gives it a channel under that identity. Returns the
    /// identity, or the reason for refusing it. The connection has no request in flight.
    fn authenticate(&mut self, id: ConnectionId, token: Option<&str>) -> Result<String, String>;

    /// The eviction policy, as the configuration names it.
    fn eviction_policy(&self) -> String;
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
    /// Runs of scripts, repeated ones included.
    pub scripts: u64,
    /// Rounds of scripts that were repeated because another client had written their keys.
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
    /// Jobs on the way to their slots' queues.
    pub(super) jobs: Vec<Queued>,
    pub(super) interpreter: Interpreter,
    pub(super) counters: Counters,
    /// As [`Host::eviction_policy`] last said.
    pub(super) eviction_policy: String,
    /// The interpreter's count at the start of this turn, and the turn's other work on jobs.
    instructions: usize,
    pub(super) work: usize,
}

impl Shared {
    pub(super) fn new(config: Config, node: Node, clock: Clock, now: Instant, unix_ms: u64) -> Self {
        Self {
            context: Context {
                limits: generation_proto::Limits::default(),
                unix_ms,
            },
            now,
            started: now,
            deadline: now,
            calls: Calls::new(&node),
            frames: Frames::default(),
            jobs: Vec::new(),
            interpreter: Interpreter::new(clock),
            counters: Counters::default(),
            eviction_policy: String::new(),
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

    /// Whether this turn may compile or run another script.
    #[inline]
    pub(super) fn has_budget(&self) -> bool {
        self.interpreter.instructions().wrapping_sub(self.instructions) + self.work < WORK_PER_TURN
    }
}
