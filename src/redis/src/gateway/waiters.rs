//! The queue of connections that wait for room in their core's pool, and the room for long replies.
//!
//! A reply that finds no room is dropped, and its connection waits. Each reading of the pool grants room to the oldest waiters, whose
//! reads are then repeated.
//!
//! # Invariants
//! - The oldest waiter proceeds even without room, because the waiters themselves may hold all of it. One connection at a time has such
//!   an *overdraft*, until it has sent its reply or has stalled.
//! - A long reply does not pass a waiter, unless it is short or of an identity that holds little. Those have a room of their own.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::scheduler::ConnectionId;

/// For how long one waits before stalled connections are closed, and for how long those have made no progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest reply that does not wait behind longer ones.
const SHORT_REPLY_BYTES: usize = 64 << 10;

/// What a connection needs room for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Reply,
    /// The rest of a long command.
    Upload,
}

/// A connection that waits for room.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waiter {
    pub(super) id: ConnectionId,
    pub(super) need: Need,
    pub(super) len_bytes: usize,
    pub(super) since: Instant,
}

/// The bytes that replies may take until the next reading.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplyRoom {
    /// For any reply.
    pub(super) common: usize,
    /// For short replies and those of light identities. It includes the common room.
    pub(super) preferred: usize,
    /// For an overdraft that does not have to wait for [`STALL_TIMEOUT`] first.
    pub(super) overdraft: usize,
}

impl ReplyRoom {
    const fn take(&mut self, len_bytes: usize) {
        self.common = self.common.saturating_sub(len_bytes);
        self.preferred = self.preferred.saturating_sub(len_bytes);
        self.overdraft = self.overdraft.saturating_sub(len_bytes);
    }

    const fn fits(&self, len_bytes: usize, is_light: bool) -> bool {
        len_bytes <= self.common || ((is_light || len_bytes <= SHORT_REPLY_BYTES) && len_bytes <= self.preferred)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Waiters {
    queue: VecDeque<Waiter>,
    room: ReplyRoom,
    /// The connections whose next long reply has its room, with its length and the time of the grant.
    grants: BTreeMap<ConnectionId, (usize, Instant)>,
    overdraft: Option<(ConnectionId, Instant)>,
    /// A waiter of this reading has found no room.
    is_blocked: bool,
}

impl Default for Waiters {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            room: ReplyRoom {
                common: usize::MAX,
                preferred: usize::MAX,
                overdraft: usize::MAX,
            },
            grants: BTreeMap::new(),
            overdraft: None,
            is_blocked: false,
        }
    }
}

impl Waiters {
    #[inline]
    pub(super) fn oldest(&self) -> Option<&Waiter> {
        self.queue.front()
    }

    pub(super) fn push(&mut self, waiter: Waiter) {
        self.queue.push_back(waiter);
    }

    /// Forgets a connection, which `is_waiting` or not.
    pub(super) fn remove(&mut self, id: ConnectionId, is_waiting: bool) {
        self.grants.remove(&id);
        self.overdraft.take_if(|(holder, _)| *holder == id);
        if is_waiting {
            self.queue.retain(|waiter| waiter.id != id);
        }
    }

    /// Takes room for a long reply, if there is any. `is_light`: its identity does not hold the most.
    pub(super) fn admits(&mut self, id: ConnectionId, len_bytes: usize, is_light: bool) -> bool {
        if self.grants.remove(&id).is_some() {
            return true;
        }
        let fits = self.room.fits(len_bytes, is_light);
        if fits {
            self.room.take(len_bytes);
        }
        fits
    }

    /// Whether a connection has the overdraft.
    pub(super) fn has_overdraft(&self, id: ConnectionId) -> bool {
        self.overdraft.is_some_and(|(holder, _)| holder == id)
    }

    /// Begins a reading with new room. Returns the waiters, oldest first, of which the caller pushes back those that go on waiting.
    /// `has_unsent` says whether a connection has replies to gather or to send.
    pub(super) fn renew(
        &mut self,
        room: ReplyRoom,
        now: Instant,
        has_unsent: impl FnOnce(ConnectionId) -> bool,
    ) -> VecDeque<Waiter> {
        (self.room, self.is_blocked) = (room, false);
        // The repeated read may have found a short value, or none.
        self.grants.retain(|_, (_, since)| now < *since + STALL_TIMEOUT);
        self.room
            .take(self.grants.values().map(|(len_bytes, _)| len_bytes).sum());
        self.overdraft
            .take_if(|(id, since)| *since + STALL_TIMEOUT <= now || !(self.grants.contains_key(id) || has_unsent(*id)));
        std::mem::take(&mut self.queue)
    }

    /// Grants a waiter the room for its reply, if its turn has come.
    pub(super) fn grant(&mut self, waiter: Waiter, is_light: bool, now: Instant) -> bool {
        if !self.room.fits(waiter.len_bytes, is_light) {
            self.room.common = 0;
            let is_due = waiter.len_bytes <= self.room.overdraft || waiter.since + STALL_TIMEOUT <= now;
            if std::mem::replace(&mut self.is_blocked, true) || self.overdraft.is_some() || !is_due {
                return false;
            }
            self.overdraft = Some((waiter.id, now));
        }
        self.room.take(waiter.len_bytes);
        self.grants.insert(waiter.id, (waiter.len_bytes, now));
        true
    }
}
