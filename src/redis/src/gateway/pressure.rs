//! Keeps a core's Redis connections within its share of the node's memory.
//!
//! | the pool | what happens |
//! |---|---|
//! | shrinks | Each connection's limits for unread replies and unanswered commands shrink with it, so those that hold the most wait. |
//! | is empty | Long replies [wait](super::waiters), and the identity that holds the most sends one long command at a time. |
//! | keeps one waiting | Connections that hold memory and make no progress are closed. |
//! | is overdrawn | That identity loses its largest connections. |
//!
//! The connections also have a cap. From half of it, or of what the pool admits, long commands [wait for their turn](super::uploads). Commands that make progress
//! may exceed it as far as the pool allows, because each connection is read from once before its command is known.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Gateway;
use super::uploads::Uploads;
use super::waiters::{Need, ReplyRoom, STALL_TIMEOUT, Waiters};
use crate::rows::{COPIES, LEAST_ROOM_BYTES};
use crate::scheduler::ConnectionId;

/// What all connections together may hold however empty the pool is.
const LEAST_BYTES: usize = 4 << 20;

/// What one connection may hold before its commands wait, however empty the pool is.
const LEAST_CONNECTION_BYTES: usize = 16 << 10;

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

/// A connection with this many bytes of an incomplete command waits while the pool is empty.
pub(super) const LONG_COMMAND_BYTES: usize = 32 << 10;

/// How soon waiting connections want another reading, and how often the connections are ranked.
const RETRY: Duration = Duration::from_millis(5);
const RANKING_INTERVAL: Duration = Duration::from_millis(100);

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
pub(super) struct Pressure {
    /// Bytes of unread replies, and of unanswered commands, at which a connection waits.
    pub(super) output_bytes: usize,
    pub(super) request_bytes: usize,
    /// The limit of unread replies by the last reading.
    pooled_output_bytes: usize,
    /// The arguments that one command may have.
    pub(super) arguments: usize,
    /// Bytes of all connections up to which they take more, by the last reading.
    admitted_bytes: usize,
    /// Bytes that may be [read ahead](super::read_ahead) until the next tick.
    spare_bytes: usize,
    /// Bytes of all connections that their cap and the pool allow.
    pub(super) tolerated_bytes: usize,
    /// Bytes of all connections that the pool alone allows.
    pool_bytes: usize,
    /// Bytes of all connections above which they are examined, and the largest may be closed.
    pub(super) closing_bytes: usize,
    /// The connections hold more than half of what they may.
    pub(super) is_congested: bool,
    /// Long commands may have to wait, or some have a grant.
    pub(super) paces_uploads: bool,
    pub(super) uploads: Uploads,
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
    /// While the pool is empty: a ranking of the identities.
    shortage: Option<Shortage>,
    /// The connection that goes on with its long command meanwhile.
    uploader: Option<ConnectionId>,
    pub(super) waiters: Waiters,
    next_ranking: Option<Instant>,
}

#[derive(Debug)]
struct Shortage {
    /// The identity that holds the most. `None` stands for the clients without one.
    heaviest: Option<Rc<str>>,
}

impl Pressure {
    pub(super) fn new(max_output_bytes: usize, buffer_bytes: usize) -> Self {
        Self {
            output_bytes: max_output_bytes,
            request_bytes: REQUEST_BYTES,
            pooled_output_bytes: max_output_bytes,
            arguments: MAX_ARGUMENTS,
            admitted_bytes: usize::MAX,
            spare_bytes: 0,
            tolerated_bytes: buffer_bytes,
            pool_bytes: buffer_bytes,
            closing_bytes: buffer_bytes,
            is_congested: false,
            paces_uploads: false,
            uploads: Uploads::default(),
            node_free_bytes: usize::MAX,
            node_possible_bytes: 0,
            has_refused: false,
            demand_bytes: 0,
            congested_bytes: usize::MAX,
            shortage: None,
            uploader: None,
            waiters: Waiters::default(),
            next_ranking: None,
        }
    }

    /// Lowers the limit of unread replies while all connections hold much, so that several long pipelines wait and none
    /// is closed.
    #[inline]
    pub(super) fn follow_buffers(&mut self, buffered_bytes: usize) {
        self.output_bytes = self.pooled_output_bytes;
        self.is_congested = buffered_bytes > self.congested_bytes.min(self.tolerated_bytes / 2);
        if self.is_congested {
            (self.output_bytes, self.paces_uploads) = (self.output_bytes.min(CONGESTED_OUTPUT_BYTES), true);
        }
    }

    /// Grants the long commands whose turn has come, and sets timers that wake their connections.
    pub(super) fn grant_uploads(&mut self, now: Instant, timers: &mut BTreeSet<(Instant, ConnectionId)>) {
        self.uploads
            .grant(self.tolerated_bytes / 8, now, |id| _ = timers.insert((now, id)));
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

    /// Whether long commands may have to wait.
    #[inline]
    pub(super) const fn is_short(&self) -> bool {
        self.shortage.is_some()
    }

    /// Takes room for a long reply, if there is any.
    pub(super) fn admits_reply(&mut self, identity: Option<&str>, id: ConnectionId, len: usize) -> bool {
        let is_light = self.is_light(identity);
        self.waiters.admits(id, len, is_light)
    }

    /// Whether a connection may go on with a long command.
    pub(super) fn admits_upload(&mut self, identity: Option<&str>, id: ConnectionId) -> bool {
        !self.is_heaviest(identity) || *self.uploader.get_or_insert(id) == id
    }

    /// Notes that a connection is in no long command.
    pub(super) fn end_upload(&mut self, id: ConnectionId) {
        self.uploader.take_if(|uploader| *uploader == id);
    }

    /// Forgets a connection that was `waiting` or not.
    pub(super) fn forget(&mut self, id: ConnectionId, is_waiting: bool) {
        self.end_upload(id);
        self.uploads.remove(id);
        self.waiters.remove(id, is_waiting);
    }

    /// When the core should read its pool again, at the latest.
    #[inline]
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        self.waiters.oldest().map(|_| now + RETRY)
    }

    /// Notes that a command waits for so many bytes of free memory.
    pub(super) fn note_demand(&mut self, bytes: usize) {
        self.demand_bytes = self.demand_bytes.max(bytes);
    }

    /// Whether the pool is short because of another identity.
    fn is_light(&self, identity: Option<&str>) -> bool {
        self.is_short() && !self.is_heaviest(identity)
    }

    fn is_heaviest(&self, identity: Option<&str>) -> bool {
        let shortage = self.shortage.as_ref();
        shortage.is_some_and(|shortage| shortage.heaviest.as_deref() == identity)
    }
}

impl Gateway {
    /// The bytes that all connections hold.
    pub const fn buffered_bytes(&self) -> usize {
        self.buffered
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
        let now = self.shared.now;
        let pressure = &mut self.shared.pressure;
        let admitted = memory.admitted_bytes.max(LEAST_BYTES);
        let room = admitted.saturating_sub(self.buffered);
        let each = (room / 2).max(LEAST_CONNECTION_BYTES);
        pressure.pooled_output_bytes = each.min(self.shared.config.max_output_bytes);
        pressure.arguments = (memory.node_free_bytes / ARGUMENT_BYTES).clamp(LEAST_ARGUMENTS, MAX_ARGUMENTS);
        pressure.admitted_bytes = memory.admitted_bytes;
        pressure.request_bytes = each.min(REQUEST_BYTES);
        // One client may always send and read the longest value.
        let least = LEAST_BYTES + 2 * self.shared.context.limits.max_value_len;
        pressure.pool_bytes = memory.tolerated_bytes.max(least);
        pressure.tolerated_bytes = pressure.pool_bytes.min(self.shared.node.buffer_bytes);
        pressure.closing_bytes = pressure.tolerated_bytes;
        (pressure.congested_bytes, pressure.node_free_bytes) = (admitted / 2, memory.node_free_bytes);
        pressure.node_possible_bytes = memory.node_possible_bytes;
        pressure.follow_buffers(self.buffered);

        let is_ranking_due = pressure.next_ranking.is_none_or(|next| next <= now);
        let oldest = pressure.waiters.oldest();
        let is_overdue = oldest.is_some_and(|oldest| oldest.since + STALL_TIMEOUT <= now);
        if room >= oldest.map_or(1, |oldest| oldest.len_bytes) {
            (pressure.shortage, pressure.uploader) = (None, None);
        } else if is_ranking_due || !pressure.is_short() {
            let heaviest = self
                .heaviest()
                .and_then(|id| self.connections[id].client.identity.clone());
            self.shared.pressure.shortage = Some(Shortage { heaviest });
            self.shared.pressure.paces_uploads = true;
        }
        if is_ranking_due {
            self.shared.pressure.next_ranking = Some(now + RANKING_INTERVAL);
            if is_overdue {
                self.close_stalled();
            }
        }
        let tolerated = memory.tolerated_bytes.max(admitted + LEAST_BYTES / 2);
        self.resume_waiters(ReplyRoom {
            common: room,
            // Replies take up to twice what they count.
            preferred: (admitted + (tolerated - admitted) / 4).saturating_sub(self.buffered),
            overdraft: if self.buffered <= LEAST_BYTES {
                usize::MAX
            } else {
                tolerated.saturating_sub(self.buffered)
            },
        });
    }

    /// Gives the grants of long commands that make no progress to the next ones.
    pub(super) fn tick_uploads(&mut self) {
        let now = self.shared.now;
        let pressure = &mut self.shared.pressure;
        pressure.uploads.expire(now, |id| self.connections[id].silent_since());
        pressure.grant_uploads(now, &mut self.shared.timers);
        // A connection whose grant has expired unseen still has to notice that.
        let is_waking = self.shared.timers.first().is_some_and(|(at, _)| *at <= now);
        pressure.paces_uploads &=
            pressure.is_congested || pressure.is_short() || !pressure.uploads.is_empty() || is_waking;
    }

    /// Closes a connection of the identity that holds the most, if all together hold too much. A stalled one goes first.
    #[cold]
    pub(super) fn bound_buffers(&mut self) {
        let now = self.shared.now;
        let pressure = &mut self.shared.pressure;
        let passing: usize = self
            .connections
            .iter()
            .map(|(_, connection)| connection.passing_bytes(now))
            .sum();
        pressure.closing_bytes = pressure.pool_bytes.min(pressure.tolerated_bytes + passing);
        if self.buffered > pressure.closing_bytes
            && let Some(id) = self.heaviest()
        {
            // Each connection is read from once before its command is known, so these commands could not be made to wait.
            if passing > self.shared.pressure.pool_bytes / 2 {
                self.shared.pressure.note_demand(passing);
            }
            self.connections[id].abort();
            self.shared.counters.overloading += 1;
            self.touch(id);
        }
    }

    /// Lets the oldest waiters go on as far as the room lasts, and those whom the shortage does not concern.
    fn resume_waiters(&mut self, room: ReplyRoom) {
        let now = self.shared.now;
        let mut upload_bytes = room.common;
        let mut is_upload_taken = self.shared.pressure.uploader.is_some();
        let has_unsent = |id: ConnectionId| {
            let connection = &self.connections[id];
            connection.unsent() > 0 || !connection.client.gathers.is_empty()
        };
        for waiter in self.shared.pressure.waiters.renew(room, now, has_unsent) {
            let connection = &mut self.connections[waiter.id];
            let pressure = &mut self.shared.pressure;
            let is_light = pressure.is_light(connection.client.identity.as_deref());
            let goes_on = if connection.is_ended() {
                true
            } else if waiter.need == Need::Upload {
                let fits = waiter.len_bytes <= upload_bytes;
                upload_bytes = upload_bytes.saturating_sub(waiter.len_bytes);
                fits || is_light || !std::mem::replace(&mut is_upload_taken, true)
            } else {
                // A connection with unread replies waits for its client, and could not use a grant.
                connection.unsent() > pressure.output_bytes || pressure.waiters.grant(waiter, is_light, now)
            };
            if goes_on {
                connection.resume(now);
                self.touch(waiter.id);
            } else {
                pressure.waiters.push(waiter);
            }
        }
    }

    /// Closes the largest connections that make no progress, until a quarter of all buffers is free.
    #[cold]
    fn close_stalled(&mut self) {
        let stalled = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.is_stalled(self.shared.now));
        let mut stalled: Vec<_> = stalled.map(|(id, connection)| (connection.accounted, id)).collect();
        stalled.sort_unstable();
        let mut wanted = self.buffered / 4;
        while wanted > 0
            && let Some((held, id)) = stalled.pop().filter(|(held, _)| *held > LEAST_CONNECTION_BYTES)
        {
            wanted = wanted.saturating_sub(held);
            self.connections[id].abort();
            self.shared.counters.overloading += 1;
            self.touch(id);
        }
    }
}
