//! A call, its destination, its owner and the ways in which it ends.

use std::time::Instant;

use generation_proto::submission::Submission;

use super::sessions::Ticket;
use crate::value::Error;

/// Identifies a connection on its core. It is reused after the connection is released.
pub type ConnectionId = usize;

/// Who gets a call's ending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// An entry of the connection's pipeline.
    Entry(u64),
    /// So many entries of one slot, from this one on.
    Chain(u64, usize),
    /// The members of the batch with this key, which may be of other connections too.
    Batch(usize),
    /// A part of an entry that was split.
    Part(u64),
    /// The connection's task, for this shard.
    Task(u16),
    /// The connection's request about the libraries of functions.
    Libraries,
    /// The round of this slot.
    Round(u16),
    /// Nobody: it only lets a shard forget the replies that its session has kept.
    Nobody,
}

/// An entry that waits to join a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) connection: ConnectionId,
    pub(crate) seq: u64,
}

/// Where a call goes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target {
    Slot(u16),
    Shard(u16),
    /// This node, which needs no session.
    Node,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The reply holds the result.
    Executed,
    /// It was not executed, and would be refused again.
    Refused(Error),
    /// It was not executed by its deadline.
    TimedOut(Error),
    /// It may have been executed.
    InDoubt,
    /// It was not executed, and the client has to go elsewhere.
    Stopping,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) connection: ConnectionId,
    pub(crate) owner: Owner,
    pub(crate) request: Submission,
    pub(super) deadline: Instant,
    /// The shard, if it needs a session there.
    pub(super) shard: Option<u16>,
    /// The slot that the shard follows from.
    pub(super) slot: Option<u16>,
    pub(super) ticket: Option<Ticket>,
    pub(super) attempts: u8,
    pub(super) is_in_doubt: bool,
}
