//! The limits that keep a core's Redis connections within its share of the node's memory.
//!
//! | the pool | what happens |
//! |---|---|
//! | shrinks | The [portion](Portion) that a connection receives and keeps without a grant shrinks with it, and so do its limits for unread replies and unanswered commands. |
//! | is empty | Long replies and input beyond the portion [wait for their turn](super::arbitration). |
//! | keeps one waiting | Connections that hold memory and make no progress are closed. |
//! | is overdrawn | The identity that holds the most loses its largest connections. |
//!
//! The connections also have a cap, from half of which long commands need a grant. Commands that make progress may exceed it as far as
//! the pool allows.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_proto::arbiter::{Arbiter, Class, Decision, Holder, Identity, Request};

use super::room::{ACTIVE_BYTES, LEAST_BYTES, Portion, Room};
use super::{COMMANDS_PER_TURN, Gateway};
use crate::rows::{COPIES, LEAST_ROOM_BYTES};
use crate::scheduler::ConnectionId;

/// What one connection may hold before its commands wait, however empty the pool is, and the same while many hold that much.
pub(super) const LEAST_CONNECTION_BYTES: usize = 16 << 10;
const LEAST_SHARED_BYTES: usize = 512;

/// The commands that a turn may start however empty the pool is.
const LEAST_COMMANDS_PER_TURN: usize = 256;

/// Bytes of unanswered commands at which a connection's next ones wait.
const REQUEST_BYTES: usize = 4 << 20;

/// Bytes of unread replies at which a connection waits while all together hold half of what they may.
const CONGESTED_OUTPUT_BYTES: usize = 1 << 20;

/// The arguments of one command: those that it may always have, and those that it may have if the memory allows.
pub(super) const LEAST_ARGUMENTS: usize = 1 << 18;
pub(super) const MAX_ARGUMENTS: usize = 1 << 22;

/// The memory that an argument takes on its way beside its bytes, at most.
pub(super) const ARGUMENT_BYTES: usize = 128;

/// A reply from this length on needs room in the pool.
pub(super) const LONG_REPLY_BYTES: usize = 4 << 10;

/// A connection with this many bytes of an incomplete command needs a grant while all together hold half of what they may.
const LONG_COMMAND_BYTES: usize = 32 << 10;

/// How soon waiting connections want another reading.
const RETRY: Duration = Duration::from_millis(5);

/// What a core's connections may hold, by a reading of its pool.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    /// Up to this many bytes they take more.
    pub admitted_bytes: usize,
    /// Above this many they are closed.
    pub tolerated_bytes: usize,
    /// What the whole node has free.
    pub node_free_bytes: usize,
    /// The most that the node could free.
    pub node_possible_bytes: usize,
}

/// The memory limits of a core's connections, and their shared pool.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Pressure {
    /// Bytes of unread replies, and of unanswered commands, at which a connection waits.
    pub(super) output_bytes: usize,
    pub(super) request_bytes: usize,
    /// The limit of unread replies by the last reading.
    pooled_output_bytes: usize,
    /// The arguments that one command may have.
    pub(super) arguments: usize,
    pub(super) portion: Portion,
    /// The commands that a turn starts fewer, because short replies ask for no room.
    pub(super) forgone_commands: usize,
    /// Bytes of all connections up to which they take more, by the last reading.
    admitted_bytes: usize,
    /// Bytes that may be [read ahead](super::read_ahead) until the next tick.
    spare_bytes: usize,
    /// Bytes of all connections that their cap and the pool allow.
    pub(super) tolerated_bytes: usize,
    /// Bytes of all connections that the pool alone allows.
    pub(super) pool_bytes: usize,
    /// Bytes of all connections above which the largest may be closed.
    pub(super) closing_bytes: usize,
    /// Bytes of all connections from which they are reviewed after each turn. It is 0 while one has a claim.
    pub(super) review_bytes: usize,
    /// The connections hold more than half of what they may.
    pub(super) is_congested: bool,
    /// Connections may have to ask for their input and to free their buffers, or some have a claim.
    pub(super) is_pacing: bool,
    /// What the whole node had free at the last reading.
    pub(super) node_free_bytes: usize,
    /// The most that it could free.
    pub(super) node_possible_bytes: usize,
    /// Work of unknown size has been refused for lack of free memory.
    pub(super) has_refused: bool,
    /// The most free memory that a command has waited for, in bytes.
    demand_bytes: usize,
    /// Bytes of all connections from which they are congested.
    congested_bytes: usize,
    /// The pool was empty at the last reading.
    is_short: bool,
    pub(super) room: Room,
    pub(super) arbiter: Rc<RefCell<Arbiter>>,
    /// The number by which the arbiter knows this gateway.
    pub(super) frontend: u8,
    /// A connection may wait, or have a grant or the overdraft.
    pub(super) has_claims: bool,
    has_waiters: bool,
}

impl Pressure {
    pub(super) fn new(max_output_bytes: usize, buffer_bytes: usize) -> Self {
        Self {
            output_bytes: max_output_bytes,
            request_bytes: REQUEST_BYTES,
            pooled_output_bytes: max_output_bytes,
            arguments: MAX_ARGUMENTS,
            portion: Portion::FULL,
            forgone_commands: 0,
            admitted_bytes: usize::MAX,
            spare_bytes: 0,
            tolerated_bytes: buffer_bytes,
            pool_bytes: buffer_bytes,
            closing_bytes: buffer_bytes,
            review_bytes: buffer_bytes,
            is_congested: false,
            is_pacing: false,
            node_free_bytes: usize::MAX,
            node_possible_bytes: 0,
            has_refused: false,
            demand_bytes: 0,
            congested_bytes: buffer_bytes / 2,
            is_short: false,
            room: Room::new(buffer_bytes),
            arbiter: Rc::default(),
            frontend: 0,
            has_claims: false,
            has_waiters: false,
        }
    }

    /// Lowers the limit of unread replies while all connections hold much, so that several long pipelines wait and none
    /// is closed.
    #[inline]
    pub(super) fn follow_buffers(&mut self, buffered_bytes: usize) {
        self.room.held_bytes = buffered_bytes;
        self.output_bytes = self.pooled_output_bytes;
        self.is_congested = buffered_bytes > self.congested_bytes;
        if self.is_congested {
            self.output_bytes = self.output_bytes.min(CONGESTED_OUTPUT_BYTES);
            self.is_pacing = true;
        }
    }

    /// Derives what the paths of short requests compare with.
    pub(super) fn follow_arbiter(&mut self) {
        let arbiter = self.arbiter.borrow();
        self.has_claims = arbiter.has_claims(self.frontend);
        self.has_waiters = arbiter.has_waiters();
        self.review_bytes = if self.has_claims { 0 } else { self.closing_bytes };
        self.is_pacing = self.has_claims || self.is_congested || self.is_rationed();
    }

    /// Whether the pool lacks the room for a full portion of each connection.
    #[inline]
    pub(super) const fn is_rationed(&self) -> bool {
        self.portion.receive_bytes < Portion::FULL.receive_bytes
    }

    /// The bytes of an incomplete command from which its rest needs a grant.
    pub(super) fn upload_bytes(&self) -> usize {
        if self.is_congested || self.is_rationed() {
            self.portion.receive_bytes.min(LONG_COMMAND_BYTES)
        } else {
            usize::MAX
        }
    }

    /// The longest reply that the node has memory to put together, of which `held_bytes` have come.
    pub(super) fn gathered_bytes(&self, held_bytes: usize) -> usize {
        (self.node_free_bytes.saturating_add(held_bytes) / COPIES).max(LEAST_ROOM_BYTES)
    }

    /// Sets aside what may be read ahead in a tick, beside the bytes that connections hold or have been granted.
    pub(super) fn renew_spare(&mut self, taken_bytes: usize) {
        let limit = self.admitted_bytes.min(self.tolerated_bytes / 8 * 7);
        self.spare_bytes = limit.saturating_sub(taken_bytes);
    }

    /// Takes up to `wanted` bytes of that, and leaves half for others.
    pub(super) fn take_spare(&mut self, wanted: usize) -> usize {
        let taken = wanted.min(self.spare_bytes / 2);
        self.spare_bytes -= taken;
        taken
    }

    /// Whether the pool is empty.
    #[inline]
    pub(super) const fn is_short(&self) -> bool {
        self.is_short
    }

    pub(super) const fn holder(&self, id: ConnectionId) -> Holder {
        Holder {
            frontend: self.frontend,
            number: id as u64,
        }
    }

    /// Asks the arbiter for room. Returns whether the connection goes on. Otherwise it waits until it is resumed.
    #[cold]
    pub(super) fn request(
        &mut self,
        id: ConnectionId,
        identity: Identity,
        class: Class,
        bytes: usize,
        now: Instant,
    ) -> bool {
        let request = Request {
            holder: self.holder(id),
            identity,
            class,
            bytes,
        };
        let decision = self.arbiter.borrow_mut().request(request, &mut self.room, now);
        self.follow_arbiter();
        decision != Decision::Wait
    }

    /// Ends a connection's claim. What it was granted counts as held until the connections are counted again.
    pub(super) fn release(&mut self, id: ConnectionId, class: Class) {
        if self.has_claims {
            self.room.held_bytes += self.arbiter.borrow_mut().release(self.holder(id), class);
        }
    }

    /// When the core should read its pool again, at the latest.
    #[inline]
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        self.has_waiters.then(|| now + RETRY)
    }

    /// Notes that a command waits for so many bytes of free memory.
    pub(super) fn note_demand(&mut self, bytes: usize) {
        self.demand_bytes = self.demand_bytes.max(bytes);
    }
}

impl Gateway {
    /// The bytes that all connections hold.
    pub const fn buffered_bytes(&self) -> usize {
        self.buffered
    }

    /// The memory that each socket may take without a grant.
    pub const fn portion(&self) -> Portion {
        self.shared.pressure.portion
    }

    /// Whether that is less than usual.
    #[inline]
    pub const fn is_rationed(&self) -> bool {
        self.shared.pressure.is_rationed()
    }

    /// The most free memory that a command has waited for since the last call, in bytes.
    pub const fn take_demand(&mut self) -> usize {
        std::mem::replace(&mut self.shared.pressure.demand_bytes, 0)
    }

    /// Whether work of unknown size has been refused for lack of free memory since the last call.
    pub const fn take_shortage(&mut self) -> bool {
        std::mem::replace(&mut self.shared.pressure.has_refused, false)
    }

    /// Follows a reading of the core's pool. A gateway that gets none has only its configured limits.
    pub fn follow_pool(&mut self, memory: Memory) {
        let cap = self.shared.node.buffer_bytes;
        let pressure = &mut self.shared.pressure;
        let admitted = memory.admitted_bytes.max(LEAST_BYTES);
        let room = admitted.saturating_sub(self.buffered);
        let active = self.ticked.len().max(1);
        let each = if room == 0 && self.buffered > LEAST_BYTES + active * ACTIVE_BYTES {
            (LEAST_BYTES / 2 / active).clamp(LEAST_SHARED_BYTES, LEAST_CONNECTION_BYTES)
        } else {
            (room / 2).max(LEAST_CONNECTION_BYTES)
        };
        pressure.pooled_output_bytes = each.min(self.shared.config.max_output_bytes);
        pressure.request_bytes = each.min(REQUEST_BYTES);
        pressure.arguments = (memory.node_free_bytes / ARGUMENT_BYTES).clamp(LEAST_ARGUMENTS, MAX_ARGUMENTS);
        pressure.portion = Portion::of(room, self.connections.len() - self.natives);
        pressure.forgone_commands = if pressure.is_rationed() {
            COMMANDS_PER_TURN.saturating_sub((room / 2 / LONG_REPLY_BYTES).max(LEAST_COMMANDS_PER_TURN))
        } else {
            0
        };
        pressure.admitted_bytes = memory.admitted_bytes;
        // One client may always send and read the longest value.
        let least = LEAST_BYTES + 2 * self.shared.context.limits.max_value_len;
        pressure.pool_bytes = memory.tolerated_bytes.max(least);
        pressure.tolerated_bytes = pressure.pool_bytes.min(cap);
        pressure.closing_bytes = pressure.tolerated_bytes;
        pressure.congested_bytes = admitted.min(pressure.tolerated_bytes) / 2;
        pressure.node_free_bytes = memory.node_free_bytes;
        pressure.node_possible_bytes = memory.node_possible_bytes;
        pressure.is_short = room == 0 || (pressure.has_waiters && room < LEAST_BYTES);
        pressure.room = Room::within(cap, admitted, memory.tolerated_bytes);
        pressure.follow_buffers(self.buffered);
        self.survey();
        self.resume_waiters();
    }
}
