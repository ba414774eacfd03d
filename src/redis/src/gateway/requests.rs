//! The native requests that a core sends for its connections.

pub(super) mod frames;
pub(super) mod functions;
pub(super) mod overtakers;

use std::time::Instant;

use bytes::Bytes;
use generation_proto::submission::Submission;

use self::frames::Frames;
use self::functions::Functions;
use crate::config::Node;
use crate::scheduler::{Calls, ConnectionId, Owner, Target};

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

/// Encodes, sends and retries the requests of one core, and queues the waits of its blocked clients.
pub(super) struct Requests {
    calls: Calls,
    frames: Frames,
    functions: Functions,
    /// The start of this turn, and the deadline of the calls that start in it.
    now: Instant,
    deadline: Instant,
    /// The waits that have begun or ended since the node last took them.
    waits: Vec<Wait>,
    /// The last name of a parcel, a wait or a move. The first is random.
    last_name: u64,
}

impl Requests {
    pub(super) fn new(node: &Node, now: Instant) -> Self {
        Self {
            calls: Calls::new(node),
            frames: Frames::default(),
            functions: Functions::default(),
            now,
            deadline: now,
            waits: Vec::new(),
            last_name: (node.seed >> 64) as u64,
        }
    }

    /// Starts a turn.
    pub(super) const fn begin(&mut self, now: Instant, deadline: Instant) {
        (self.now, self.deadline) = (now, deadline);
    }

    /// Starts a call with the deadline of this turn.
    #[inline]
    pub(super) fn start(&mut self, id: ConnectionId, owner: Owner, target: Target, request: Submission) {
        self.start_until(id, owner, target, request, self.deadline);
    }

    #[inline]
    pub(super) fn start_until(
        &mut self,
        id: ConnectionId,
        owner: Owner,
        target: Target,
        request: Submission,
        deadline: Instant,
    ) {
        self.calls.start((id, owner), target, request, (self.now, deadline));
    }

    /// A new name for a parcel, a wait or a move.
    pub(super) const fn draw_name(&mut self) -> u64 {
        self.last_name = self.last_name.wrapping_add(1);
        self.last_name
    }

    pub(super) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The input whose commands are being started, if requests may keep parts of it.
    pub(super) const fn input(&self) -> Option<&Bytes> {
        self.frames.input.as_ref()
    }

    pub(super) const fn calls(&self) -> &Calls {
        &self.calls
    }

    pub(super) const fn calls_mut(&mut self) -> &mut Calls {
        &mut self.calls
    }

    pub(super) const fn frames(&mut self) -> &mut Frames {
        &mut self.frames
    }

    pub(super) const fn functions(&mut self) -> &mut Functions {
        &mut self.functions
    }

    pub(super) const fn waits(&mut self) -> &mut Vec<Wait> {
        &mut self.waits
    }
}
