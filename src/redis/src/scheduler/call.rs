//! The record that the scheduler keeps of a request, so that it can retry the request and knows who gets the reply.
//!
//! A *call* is a request to a shard together with its retries. It ends exactly once, with an [`Ending`].

use std::time::Instant;

use generation_proto::submission::Submission;

use super::sessions::Ticket;
use crate::value::Error;

/// Identifies a connection on its core. It is reused after the connection is released.
pub type ConnectionId = usize;

/// The client on whose channel a request enters the node, and under whose identity it is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// A connection of the gateway.
    Redis(ConnectionId),
    /// A native client, by the index that the node has given it.
    Native(usize),
}

/// Who gets a call's ending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// An entry of the connection's pipeline.
    Entry(u64),
    /// So many entries of one slot, from this one on, each of which is a unit of the call's procedure.
    Units(u64, usize),
    /// The direct command of a native client with this id.
    Request(usize),
    /// A part of the long reply to an entry.
    Part(u64),
    /// The connection's task, for this shard.
    Task(u16),
    /// The connection's request about the libraries of functions.
    Libraries,
    /// Nobody: it lets a shard forget the replies that its session has kept, or takes the late reply to a call that was given up.
    Nobody,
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
    pub(crate) carrier: Carrier,
    pub(crate) owner: Owner,
    pub(crate) request: Submission,
    pub(super) deadline: Instant,
    /// The shard, if it needs a session there.
    pub(super) shard: Option<u16>,
    /// The slot that the shard follows from.
    pub(super) slot: Option<u16>,
    pub(super) ticket: Option<Ticket>,
    pub(super) attempts: u8,
    /// How long its current attempt has waited for a reply, as the ticks have counted.
    pub(super) waited_ms: u32,
    pub(super) is_in_doubt: bool,
    /// Whether it is sent again even if no session can tell what became of an earlier attempt.
    pub(super) may_run_twice: bool,
    /// The key under which the scheduler keeps the invocations that it carries, if it carries any.
    pub(super) invocations: Option<u32>,
    /// Whether it carries several invocations. Its carrier and owner are then those of the first.
    pub(crate) is_batch: bool,
}

impl Call {
    /// A call outside any session, whose ending nobody waits for.
    pub(super) const fn without_owner(carrier: Carrier, request: Submission, deadline: Instant) -> Self {
        Self {
            carrier,
            owner: Owner::Nobody,
            request,
            deadline,
            shard: None,
            slot: None,
            ticket: None,
            attempts: 0,
            waited_ms: 0,
            is_in_doubt: false,
            may_run_twice: false,
            invocations: None,
            is_batch: false,
        }
    }

    /// Whether its results are to be taken with [`poll_completion`](super::Scheduler::poll_completion).
    #[inline]
    pub(crate) const fn has_invocations(&self) -> bool {
        self.invocations.is_some()
    }
}
