//! One write, described so that it can be sent without knowing what kind of client it came from.

use std::time::Instant;

use generation_commands::procedure::program::Unit;
use generation_proto::RequestOptions;

use super::call::{Carrier, ConnectionId, Owner};
use crate::plan::Place;
use crate::value::Protocol;

/// A short write to one slot that runs no script.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) unit: Box<Unit>,
    pub(crate) place: Place,
    /// The version of RESP in which the leader encodes its reply.
    pub(crate) protocol: Protocol,
    /// Whether it may be a member of a [batch](super::batch).
    pub(crate) may_batch: bool,
    pub(crate) numbering: Numbering,
    /// The time after which the scheduler no longer retries it.
    pub(crate) deadline: Instant,
    pub(crate) reply_to: ReplyTo,
}

/// Who makes sure that a write is executed at most once.
#[derive(Debug, Clone)]
pub(crate) enum Numbering {
    /// The scheduler numbers the write in one of its sessions, paces it, and resends it if it is in doubt.
    Gateway,
    /// A native client does all that itself, because it may retry on another node, so the scheduler never resends the write if it is in
    /// doubt. These are the client's options: its timeout and, if it wants exactly-once, its session number and idempotency key.
    Client(Box<RequestOptions>),
}

/// The recipient of an invocation's result.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplyTo {
    /// An entry in the pipeline of a Redis connection.
    Pipeline { connection: ConnectionId, seq: u64 },
    /// The direct command with this id, of the native client with this index.
    Request { client: usize, id: usize },
}

impl ReplyTo {
    /// The carrier and the owner of a call for this recipient.
    #[inline]
    pub(crate) const fn of_call(self) -> (Carrier, Owner) {
        match self {
            Self::Pipeline { connection, seq } => (Carrier::Redis(connection), Owner::Units(seq, 1)),
            Self::Request { client, id } => (Carrier::Native(client), Owner::Request(id)),
        }
    }
}

/// The properties of a client that decide which others it may share a request with.
#[derive(Debug, Clone, Copy)]
pub struct Sender {
    /// A number that exactly the connected clients of one identity have. Only its equality means anything.
    pub identity: usize,
    /// Some keys are denied to it, so its requests must carry its own grants and address.
    pub is_restricted: bool,
    /// Its requests count towards the shards' leader affinity.
    pub is_sticky: bool,
    /// The number under which a shard credits it with the jobs that it takes.
    pub connection: u64,
}
