//! The room of a core's connections, as the [arbiter](generation_proto::arbiter) sees it, and the portion that each takes without asking.

use std::time::Duration;

use generation_proto::arbiter::{self, Candidate, Class, PATIENCE, Request};

/// Unparsed input at which no more is read, unless the connection [reads ahead](super::read_ahead). It is also the
/// memory that is kept between commands.
pub(super) const BACKLOG_BYTES: usize = 64 << 10;

/// Memory for replies that is kept when it is not used, in bytes.
pub(super) const KEPT_BYTES: usize = 32 << 10;

/// What all connections together may hold however empty the pool is.
pub(super) const LEAST_BYTES: usize = 4 << 20;

/// What each active connection may hold beside that. A socket may deliver so much although the portion is less.
pub(super) const ACTIVE_BYTES: usize = 2 << 10;

/// The grants for short input that need no room. Such input waits in the kernel otherwise, and frees its memory once it is executed.
const SHORT_INPUT_BYTES: usize = LEAST_BYTES / 2;

/// The memory that one connection takes without a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Portion {
    /// The most bytes of one receive. It is a power of two.
    pub receive_bytes: usize,
    /// The size up to which a buffer is kept between commands, in bytes.
    pub kept_bytes: usize,
}

impl Portion {
    pub(super) const FULL: Self = Self {
        receive_bytes: BACKLOG_BYTES,
        kept_bytes: KEPT_BYTES,
    };
    const LEAST: Self = Self {
        receive_bytes: 512,
        kept_bytes: 256,
    };

    /// The portion with which so many connections stay within `room_bytes` if all send at once. Each has two buffers for its input, and
    /// keeps up to four.
    pub(super) fn of(room_bytes: usize, connections: usize) -> Self {
        let each = 1 << (room_bytes / 4 / connections.max(1)).max(1).ilog2();
        Self {
            receive_bytes: usize::clamp(each, Self::LEAST.receive_bytes, Self::FULL.receive_bytes),
            kept_bytes: usize::clamp(each / 2, Self::LEAST.kept_bytes, Self::FULL.kept_bytes),
        }
    }
}

/// The bytes of all connections, and the lines up to which they take more.
#[derive(Debug)]
#[expect(clippy::struct_field_names, reason = "the unit is part of a name")]
pub(super) struct Room {
    /// What they held when they were last counted, with what has been admitted since.
    pub(super) held_bytes: usize,
    /// For any reply.
    admitted_bytes: usize,
    /// For short replies, and for the identities that do not hold the most.
    preferred_bytes: usize,
    /// For an overdraft that does not have to wait first.
    tolerated_bytes: usize,
    /// For input, whatever the pool has free.
    input_bytes: usize,
}

impl Room {
    /// The room of connections with this cap, while no pool limits them.
    pub(super) const fn new(cap_bytes: usize) -> Self {
        Self {
            held_bytes: 0,
            admitted_bytes: usize::MAX,
            preferred_bytes: usize::MAX,
            tolerated_bytes: usize::MAX,
            input_bytes: cap_bytes / 8 * 5,
        }
    }

    /// The same within a pool.
    pub(super) fn within(cap_bytes: usize, admitted_bytes: usize, tolerated_bytes: usize) -> Self {
        let tolerated_bytes = tolerated_bytes.max(admitted_bytes.saturating_add(LEAST_BYTES / 2));
        Self {
            admitted_bytes,
            // Replies take up to twice what they count.
            preferred_bytes: admitted_bytes + (tolerated_bytes - admitted_bytes) / 4,
            tolerated_bytes,
            ..Self::new(cap_bytes)
        }
    }

    /// Takes room for a reply, if there is enough for any.
    #[inline]
    pub(super) const fn take_reply(&mut self, len: usize) -> bool {
        self.take_below(self.admitted_bytes, len)
    }

    #[inline]
    const fn take_below(&mut self, line_bytes: usize, len: usize) -> bool {
        let fits = self.held_bytes + len <= line_bytes;
        if fits {
            self.held_bytes += len;
        }
        fits
    }
}

impl arbiter::Room for Room {
    fn take(&mut self, candidate: &Candidate) -> bool {
        let Request { class, bytes, .. } = candidate.request;
        let is_preferred = candidate.is_light || (candidate.is_short && class == Class::Output);
        let line_bytes = if is_preferred {
            self.preferred_bytes
        } else {
            self.admitted_bytes
        };
        let granted = candidate.granted;
        match class {
            Class::Output => self.take_below(line_bytes.saturating_sub(granted.bytes), bytes),
            Class::Input => {
                self.held_bytes + granted.bytes + bytes <= line_bytes.min(self.input_bytes)
                    || (candidate.is_short && granted.short_input_bytes + bytes <= SHORT_INPUT_BYTES)
            }
        }
    }

    fn allows_overdraft(&self, request: &Request, waited: Duration) -> bool {
        self.held_bytes <= LEAST_BYTES || self.held_bytes + request.bytes <= self.tolerated_bytes || waited >= PATIENCE
    }
}
