//! Errors, classified by whether the operation may have taken effect.

use std::time::Duration;

use generation_proto::txn::Outcome;
use generation_proto::{Class, RequestError, Status};

/// Why a request failed.
///
/// The variant tells the caller what to do. After `NotSent`, nothing was executed and a retry is safe. After `Rejected`, nothing was
/// changed and the same request would be rejected again. After `InDoubt`, a write may or may not have been executed: read the entry
/// before you continue, or retry only if the write is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Nothing was executed.
    #[error(transparent)]
    NotSent(#[from] NotSent),
    /// The cluster rejected the request; nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// A write may or may not have been executed.
    #[error(transparent)]
    InDoubt(#[from] InDoubt),
}

/// The effect of a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum State {
    /// Nothing was executed.
    NotSent,
    /// The request was rejected; nothing was changed.
    Rejected,
    /// The request may or may not have been executed.
    InDoubt,
}

impl State {
    /// The stable name: `not_sent`, `rejected` or `in_doubt`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotSent => "not_sent",
            Self::Rejected => "rejected",
            Self::InDoubt => "in_doubt",
        }
    }
}

/// The request had no effect: it was never sent, it was not proposed, or it was a read. A retry is safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The client could not connect to the node.
    #[error(transparent)]
    Connect(#[from] Box<ConnectError>),
    /// The request timed out before it was executed.
    #[error(
        "no answer within {}; nothing was executed: check `generation status`, or allow more time (`timeout`)",
        Millis(.after)
    )]
    Timeout {
        /// The timeout.
        after: Duration,
    },
    /// The connection broke before the request was written, or while a read waited for its reply.
    #[error("the connection to {peer} broke ({reason}); nothing was executed: try again")]
    ConnectionLost {
        /// The node's address.
        peer: String,
        /// Why the connection was lost.
        reason: String,
    },
    /// One of the node's queues is full.
    #[error("{peer} is busy; try again in {} or reduce the request rate", Millis(.retry_after))]
    Busy {
        /// The node's address.
        peer: String,
        /// How long to wait before a retry.
        retry_after: Duration,
    },
    /// The shard has no quorum.
    #[error(
        "shard {shard} has no quorum and rejects writes and linearizable reads; see `generation status` for the \
         nodes that are down (stale reads still work where a replica is left; a cache recreates the shard by itself, and until \
         then the old value may remain)"
    )]
    NoQuorum {
        /// The shard.
        shard: u16,
    },
    /// The shard's leader could not be found.
    #[error("shard {shard} has no leader at the moment; try again, and see `generation status` if it persists")]
    NoLeader {
        /// The shard.
        shard: u16,
    },
    /// The replica is too stale for the requested consistency.
    #[error("the replica's state is {} old, more than the read allows; raise the staleness bound or use a linearizable read", Millis(.age))]
    TooStale {
        /// The age of the replica's state.
        age: Duration,
    },
    /// The node is stopping.
    #[error("{peer} is shutting down; try again, another node will take over")]
    ShuttingDown {
        /// The node's address.
        peer: String,
    },
    /// The node's disk is nearly full.
    #[error("{peer} refuses writes because its disk is nearly full: free space there (reads still work)")]
    ReadOnly {
        /// The node's address.
        peer: String,
    },
    /// A write to the node's disk failed.
    #[error("disk write failed on {peer}: {message}")]
    DiskFailed {
        /// The node's address.
        peer: String,
        /// The node's error message.
        message: String,
    },
    /// The request was not executed, for a reason that has no variant in this version of the client.
    #[error("{peer} rejected the request (status {code}): {message}")]
    Other {
        /// The node's address.
        peer: String,
        /// The status code.
        code: u8,
        /// The node's error message.
        message: String,
    },
    /// The reply to a read violates the protocol.
    #[error("cannot decode the reply from {peer} ({reason}): client and node versions may be incompatible")]
    Protocol {
        /// The node's address.
        peer: String,
        /// What is wrong with the reply.
        reason: String,
    },
    /// The client was closed.
    #[error("the client was closed: create a new one")]
    Closed,
    /// Other writers changed the keys of an update on every attempt.
    #[error(
        "other writers of the keys, in this client or in others, came first until the timeout (attempts: {attempts}); nothing was written: try again, or allow more time (`timeout`)"
    )]
    Conflict {
        /// The number of attempts.
        attempts: u32,
    },
}

/// The cluster rejected the request, and would reject it again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejected {
    /// The condition of a write did not hold.
    #[error(
        "the condition does not hold: {}",
        if *.current == 0 { "the key is absent".to_owned() } else { format!("the entry is at version {}", .current) }
    )]
    ConditionFailed {
        /// The entry's current version; 0 if the key is absent.
        current: u64,
    },
    /// The value of an `incr` is not a decimal 64-bit integer.
    #[error("the value is not an ASCII decimal 64-bit signed number, so it cannot be incremented")]
    NotANumber,
    /// The result of an `incr` does not fit a signed 64-bit integer.
    #[error("the sum overflows a 64-bit signed number; the entry is unchanged")]
    Overflow,
    /// The shard's memory budget or the database's quota is exhausted, and nothing can be evicted. Or the node has too little free memory
    /// for a long value.
    #[error(
        "the shard is out of memory or entries, or the database is at its quota, and nothing may be evicted (the policy is no-evict, or pinned entries are at their limit): delete entries, or raise the cluster's `memory.budget` or `memory.max_records`, or the quota that `generation database list` shows, or allow eviction with `generation database set N --policy evict`; or a long value does not fit the node's free memory: raise `memory.limit`"
    )]
    OutOfMemory,
    /// The key is empty.
    #[error("the key is empty; keys have 1 to 65535 bytes")]
    EmptyKey,
    /// The key is too long.
    #[error("the key has {len} bytes, more than the limit of {limit}")]
    KeyTooLarge {
        /// Its length in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The value is too long.
    #[error("the value has {len} bytes, more than the limit of {limit}; the limit is set on the nodes (`max_value`)")]
    ValueTooLarge {
        /// Its length in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// An argument is out of range.
    #[error("{0}")]
    InvalidArgument(String),
    /// The access policy does not permit the request.
    #[error("permission denied: {0}")]
    PermissionDenied(String),
    /// The write session expired; the write was not executed.
    #[error("the write session is unknown or has expired; the write was not executed under it")]
    SessionExpired,
    /// The request was rejected for another reason.
    #[error("{status}: {message}")]
    Other {
        /// The name of the status, or its code if the name is unknown.
        status: String,
        /// The node's error message.
        message: String,
    },
    /// The result of an `incr` would be outside its bounds.
    #[error("the increment would pass its bound; the counter stays at {counter}")]
    OutOfBounds {
        /// The counter, which is unchanged.
        counter: i64,
        /// Its remaining time to live: for a rate limit, the time until the next window.
        ttl: Option<Duration>,
    },
    /// The keys of a transaction are in several slots.
    #[error("{}", RequestError::CrossSlot)]
    CrossSlot,
    /// An operation failed, so its transaction changed nothing.
    #[error(
        "{}{}; nothing was changed",
        .operation.map_or_default(|index| format!("operation {index} (counted from 0) aborted the transaction: ")),
        .reason.message()
    )]
    Aborted {
        /// The operation's index in the list that ran; `None` outside a transaction.
        operation: Option<u16>,
        /// Why it failed.
        reason: Outcome,
    },
    /// The key holds a collection where a string is needed, or the other way round.
    #[error(
        "the key holds another type: a hash, list, set, sorted set or stream where a string is needed, or the other way round"
    )]
    WrongType,
    /// A collection was to be written only if its key is absent.
    #[error("the condition does not hold: the key exists")]
    Present,
}

/// A write was sent and its result is unknown. Outside a session, the client does not retry it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InDoubt {
    /// The request timed out after the write was sent.
    #[error(
        "no reply within {}; the write may or may not have been executed: read the key before retrying",
        Millis(.after)
    )]
    Timeout {
        /// The timeout.
        after: Duration,
    },
    /// The connection broke after the write was sent.
    #[error(
        "the connection to {peer} broke ({reason}) before the reply came; the write may or may not have been \
         executed: read the key before retrying"
    )]
    ConnectionLost {
        /// The node's address.
        peer: String,
        /// Why the connection was lost.
        reason: String,
    },
    /// The node proposed the write and does not know its result.
    #[error(
        "{peer} proposed the write but does not know its outcome ({message}); it may or may not have been \
         executed: read the key before retrying"
    )]
    Unknown {
        /// The node's address.
        peer: String,
        /// The node's error message.
        message: String,
    },
    /// An exactly-once write was executed, but the previous value that it was to return is lost.
    #[error(
        "the write was executed, but its reply was lost, and the previous value was too long for the session to keep"
    )]
    PreviousValueLost,
    /// An idempotent change, such as an invalidation, is in doubt for this reason. It is safe to repeat.
    #[error("{}; the change may or may not have been made, and is safe to repeat", .0.cause())]
    Idempotent(Box<Self>),
}

impl InDoubt {
    const fn code(&self) -> &'static str {
        match self {
            Self::Timeout { .. } => "timeout",
            Self::ConnectionLost { .. } => "connection_lost",
            Self::Unknown { .. } => "in_doubt",
            Self::PreviousValueLost => "previous_value_lost",
            Self::Idempotent(doubt) => doubt.code(),
        }
    }

    /// Describes what happened, without advice on what to do next.
    pub fn cause(&self) -> String {
        match self {
            Self::Timeout { after } => format!("no reply within {}", Millis(after)),
            Self::ConnectionLost { peer, reason } => format!("the connection to {peer} broke ({reason})"),
            Self::Unknown { peer, message } => format!("{peer}: {message}"),
            Self::PreviousValueLost => self.to_string(),
            Self::Idempotent(doubt) => doubt.cause(),
        }
    }
}

/// Why the client could not connect to a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// A seed's name could not be resolved.
    #[error("cannot resolve `{seed}` ({reason}): check the name and its port, or give it as IP:PORT")]
    Resolve {
        /// The seed as configured.
        seed: String,
        /// The resolver's error message.
        reason: String,
    },
    /// No address of a seed could be used.
    #[error(
        "`{seed}` has {} addresses and none can be used: {}",
        .errors.len(),
        .errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    )]
    NoAddress {
        /// The seed as configured.
        seed: String,
        /// The error for each address.
        errors: Vec<ConnectError>,
    },
    /// The connection attempt timed out.
    #[error(
        "no answer from {peer} within {}: check that a node runs there and that UDP, or TCP to its HTTP port, gets through",
        Millis(.after)
    )]
    NoAnswer {
        /// The address.
        peer: String,
        /// How long the client waited.
        after: Duration,
    },
    /// The operating system reported a network error.
    #[error("cannot reach {peer}: {reason}")]
    Unreachable {
        /// The address.
        peer: String,
        /// The operating system's error message.
        reason: String,
    },
    /// The client rejected the node's certificate.
    #[error("the certificate of {peer} was refused: {reason}")]
    ServerCertificate {
        /// The address.
        peer: String,
        /// The problem and its remedy.
        reason: String,
    },
    /// The node rejected this client's certificate.
    #[error("{peer} refused the client's certificate: {reason}")]
    ClientCertificate {
        /// The address.
        peer: String,
        /// The problem and its remedy.
        reason: String,
    },
    /// The node belongs to another cluster.
    #[error("{peer} belongs to the cluster `{found}`, not `{expected}`: check `seeds` and `cluster`")]
    WrongCluster {
        /// The address.
        peer: String,
        /// The configured cluster.
        expected: String,
        /// The node's cluster.
        found: String,
    },
    /// The node is older than release 0.8.0, or it has another major version of the protocol, or no common application protocol.
    #[error("{peer} and this client have no protocol version in common ({reason}): upgrade the older side")]
    Version {
        /// The address.
        peer: String,
        /// The versions of the two sides, or the node's error message.
        reason: String,
    },
    /// The node was removed from the cluster, and none of the members that it knows answers.
    #[error(
        "node {node} at {peer} was removed from the cluster, and no member that it knows responds: put the present \
         members into `seeds`"
    )]
    Removed {
        /// The address.
        peer: String,
        /// The node's id.
        node: u64,
    },
    /// The handshake failed for another reason.
    #[error("the handshake with {peer} failed: {reason}")]
    Handshake {
        /// The address.
        peer: String,
        /// The cause.
        reason: String,
    },
    /// The node failed several times in a row, so its circuit breaker is open.
    #[error(
        "node {node} at {peer} has not answered for {} ({last}); it is probed periodically: see `generation status`",
        Millis(.since)
    )]
    Down {
        /// The node's id.
        node: u64,
        /// Its address.
        peer: String,
        /// How long it has been unresponsive.
        since: Duration,
        /// The error of the last attempt.
        last: Box<ConnectError>,
    },
    /// The blocking client was called inside an asynchronous runtime.
    #[error(
        "the blocking client was called inside an asynchronous runtime, where it would block every task on the \
         thread: use generation_client::Client there, or spawn_blocking"
    )]
    InAsync,
    /// The client could not connect to any seed.
    #[error("none of the seeds can be used: {}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    NoSeed(Vec<ConnectError>),
}

impl Error {
    /// Whether the request may have taken effect.
    pub const fn state(&self) -> State {
        match self {
            Self::NotSent(_) => State::NotSent,
            Self::Rejected(_) => State::Rejected,
            Self::InDoubt(_) => State::InDoubt,
        }
    }

    /// A stable, machine-readable code, such as `busy`, `condition_failed` or `timeout`.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NotSent(error) => match error {
                NotSent::Connect(error) => error.code(),
                NotSent::Timeout { .. } => "timeout",
                NotSent::ConnectionLost { .. } => "connection_lost",
                NotSent::Busy { .. } => "busy",
                NotSent::NoQuorum { .. } => "no_quorum",
                NotSent::NoLeader { .. } => "no_leader",
                NotSent::TooStale { .. } => "too_stale",
                NotSent::ShuttingDown { .. } => "shutting_down",
                NotSent::ReadOnly { .. } => "read_only",
                NotSent::DiskFailed { .. } => "disk_failed",
                NotSent::Other { .. } => "not_proposed",
                NotSent::Protocol { .. } => "protocol",
                NotSent::Closed => "client_closed",
                NotSent::Conflict { .. } => "conflict",
            },
            Self::Rejected(error) => match error {
                Rejected::ConditionFailed { .. } | Rejected::Present => "condition_failed",
                Rejected::WrongType => "wrong_type",
                Rejected::NotANumber => "not_a_number",
                Rejected::Overflow => "overflow",
                Rejected::OutOfMemory => "out_of_memory",
                Rejected::EmptyKey => "empty_key",
                Rejected::KeyTooLarge { .. } => "key_too_large",
                Rejected::ValueTooLarge { .. } => "value_too_large",
                Rejected::InvalidArgument(_) => "invalid_argument",
                Rejected::PermissionDenied(_) => "permission_denied",
                Rejected::SessionExpired => "session_expired",
                Rejected::Other { .. } => "rejected",
                Rejected::OutOfBounds { .. } => "out_of_bounds",
                Rejected::CrossSlot => "cross_slot",
                Rejected::Aborted { reason, .. } => match reason {
                    Outcome::NotANumber => "not_a_number",
                    Outcome::Overflow => "overflow",
                    Outcome::OutOfBounds => "out_of_bounds",
                    Outcome::ValueTooLarge => "value_too_large",
                    Outcome::OutOfMemory => "out_of_memory",
                    Outcome::PinLimit => "pin_limit",
                    Outcome::TooLarge => "transaction_too_large",
                    Outcome::WrongType => "wrong_type",
                    _ => "rejected",
                },
            },
            Self::InDoubt(error) => error.code(),
        }
    }

    /// How long the node asked the client to wait before a retry, if it did.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotSent(NotSent::Busy { retry_after, .. }) => Some(*retry_after),
            _ => None,
        }
    }

    /// The entry's current version after a failed condition; 0 if the key is absent.
    pub const fn current_version(&self) -> Option<u64> {
        match self {
            Self::Rejected(Rejected::ConditionFailed { current }) => Some(*current),
            _ => None,
        }
    }
}

#[cfg(feature = "_front")]
impl Error {
    /// The same error for a request that cannot have written anything of its caller's, so that nothing is in doubt.
    pub(crate) fn without_effect(self) -> Self {
        match self {
            Self::InDoubt(InDoubt::Timeout { after }) => NotSent::Timeout { after }.into(),
            Self::InDoubt(InDoubt::ConnectionLost { peer, reason }) => NotSent::ConnectionLost { peer, reason }.into(),
            Self::InDoubt(InDoubt::Unknown { peer, message }) => NotSent::Other {
                peer,
                code: Status::InDoubt.code(),
                message,
            }
            .into(),
            other => other,
        }
    }

    /// The same error for a change that is safe to repeat even if it was made.
    pub(crate) fn of_idempotent_change(self) -> Self {
        match self {
            Self::InDoubt(doubt) => InDoubt::Idempotent(Box::new(doubt)).into(),
            other => other,
        }
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        Self::NotSent(NotSent::Connect(Box::new(error)))
    }
}

impl ConnectError {
    /// A stable, machine-readable code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Config(_) => "config",
            Self::Resolve { .. } => "resolve",
            Self::NoAnswer { .. } => "no_answer",
            Self::Unreachable { .. } => "unreachable",
            Self::ServerCertificate { .. } => "server_certificate",
            Self::ClientCertificate { .. } => "client_certificate",
            Self::WrongCluster { .. } => "wrong_cluster",
            Self::Version { .. } => "version",
            Self::Removed { .. } => "node_removed",
            Self::Handshake { .. } => "handshake",
            Self::Down { .. } => "node_down",
            Self::InAsync => "in_async",
            Self::NoAddress { .. } => "no_address",
            Self::NoSeed(_) => "no_seed",
        }
    }

    /// Whether the node and this client do not accept each other, which may be due to that one node's configuration.
    pub(crate) const fn is_mismatch(&self) -> bool {
        match self {
            Self::Down { last, .. } => last.is_mismatch(),
            Self::ServerCertificate { .. }
            | Self::ClientCertificate { .. }
            | Self::WrongCluster { .. }
            | Self::Version { .. } => true,
            _ => false,
        }
    }

    /// Whether a later attempt can succeed without a change to the configuration.
    pub const fn is_transient(&self) -> bool {
        match self {
            Self::NoAnswer { .. }
            | Self::Unreachable { .. }
            | Self::Removed { .. }
            | Self::Handshake { .. }
            | Self::Resolve { .. }
            | Self::NoAddress { .. }
            | Self::NoSeed(_) => true,
            Self::Down { last, .. } => last.is_transient(),
            Self::Config(_)
            | Self::InAsync
            | Self::ServerCertificate { .. }
            | Self::ClientCertificate { .. }
            | Self::WrongCluster { .. }
            | Self::Version { .. } => false,
        }
    }
}

/// An unsuccessful reply, with the context needed to turn it into an [`Error`].
#[derive(Debug, Clone, Copy)]
pub struct Refusal<'a> {
    /// The status code.
    pub status: u8,
    /// The shard of the request.
    pub shard: u16,
    /// The version in the reply, which is the entry's current version if a condition failed.
    pub version: u64,
    /// The address of the node that replied.
    pub peer: &'a str,
    /// The node's message.
    pub message: &'a str,
    /// How long the node asked the client to wait before a retry.
    pub retry_after: Option<Duration>,
    /// Age of the replica's state.
    pub age: Option<Duration>,
    /// Whether the request was a write.
    pub is_write: bool,
    /// The request's timeout, for error messages.
    pub timeout: Duration,
}

/// Wait before a busy node is asked again when it does not say.
const DEFAULT_RETRY_AFTER: Duration = Duration::from_millis(10);

impl Refusal<'_> {
    /// Converts the reply to an error. Handle `NotFound` first: it is not an error, but would be converted to a rejection.
    pub fn error(&self) -> Error {
        let peer = || self.peer.to_owned();
        let message = || self.message.to_owned();
        let Some(status) = Status::from_code(self.status) else {
            return self.unknown_status();
        };
        match status {
            Status::ConditionFailed => Rejected::ConditionFailed { current: self.version }.into(),
            Status::NotANumber => Rejected::NotANumber.into(),
            Status::Overflow => Rejected::Overflow.into(),
            Status::WrongType => Rejected::WrongType.into(),
            Status::OutOfMemory => Rejected::OutOfMemory.into(),
            Status::InvalidArgument => Rejected::InvalidArgument(message()).into(),
            Status::PermissionDenied => Rejected::PermissionDenied(message()).into(),
            Status::SessionExpired => Rejected::SessionExpired.into(),
            Status::Moved => NotSent::NoLeader { shard: self.shard }.into(),
            Status::NoQuorum => NotSent::NoQuorum { shard: self.shard }.into(),
            Status::Busy => NotSent::Busy {
                peer: peer(),
                retry_after: self.retry_after.unwrap_or(DEFAULT_RETRY_AFTER),
            }
            .into(),
            Status::TooStale => NotSent::TooStale {
                age: self.age.unwrap_or_default(),
            }
            .into(),
            Status::DeadlineExceeded => NotSent::Timeout { after: self.timeout }.into(),
            Status::ShuttingDown => NotSent::ShuttingDown { peer: peer() }.into(),
            Status::ReadOnly => NotSent::ReadOnly { peer: peer() }.into(),
            Status::DiskFailed => NotSent::DiskFailed {
                peer: peer(),
                message: message(),
            }
            .into(),
            Status::InDoubt | Status::Internal => self.in_doubt(),
            other => Rejected::Other {
                status: other.name().to_owned(),
                message: message(),
            }
            .into(),
        }
    }

    /// A status of a later minor version is understood by its range.
    fn unknown_status(&self) -> Error {
        match Status::class_of_code(self.status) {
            Class::NotProposed => NotSent::Other {
                peer: self.peer.to_owned(),
                code: self.status,
                message: self.message.to_owned(),
            }
            .into(),
            Class::InDoubt => self.in_doubt(),
            Class::Ok | Class::Answer | Class::Rejected => Rejected::Other {
                status: format!("status {}", self.status),
                message: self.message.to_owned(),
            }
            .into(),
        }
    }

    fn in_doubt(&self) -> Error {
        let peer = self.peer.to_owned();
        let message = self.message.to_owned();
        if self.is_write {
            InDoubt::Unknown { peer, message }.into()
        } else {
            // A read changes nothing: whatever happened to it, it can be asked again.
            NotSent::Other {
                peer,
                code: self.status,
                message,
            }
            .into()
        }
    }
}

/// A duration as people read it: `250 ms`, `1.5 s`.
struct Millis<'a>(&'a Duration);

impl std::fmt::Display for Millis<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.as_millis() < 1000 {
            write!(f, "{} ms", self.0.as_millis())
        } else {
            write!(f, "{} s", self.0.as_millis() as f64 / 1000.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(status: u8, is_write: bool) -> Error {
        Refusal {
            status,
            shard: 3,
            version: 9,
            peer: "127.0.0.1:7400",
            message: "said the node",
            retry_after: None,
            age: None,
            is_write,
            timeout: Duration::from_secs(5),
        }
        .error()
    }

    #[test]
    fn every_status_sorts_as_its_class_says() {
        for code in 0..=u8::MAX {
            let class = Status::class_of_code(code);
            let of_write = refusal(code, true).state();
            let of_read = refusal(code, false).state();
            match class {
                Class::Ok | Class::Answer | Class::Rejected => {
                    assert_eq!((of_write, of_read), (State::Rejected, State::Rejected), "{code}");
                }
                Class::NotProposed => assert_eq!((of_write, of_read), (State::NotSent, State::NotSent), "{code}"),
                Class::InDoubt => assert_eq!((of_write, of_read), (State::InDoubt, State::NotSent), "{code}"),
            }
        }
    }

    #[test]
    fn messages_say_what_to_do() {
        assert_eq!(
            refusal(Status::ConditionFailed.code(), true).to_string(),
            "the condition does not hold: the entry is at version 9"
        );
        assert!(
            refusal(Status::InDoubt.code(), true)
                .to_string()
                .contains("read the key")
        );
        assert_eq!(
            Error::from(NotSent::Timeout {
                after: Duration::from_millis(1500)
            })
            .to_string(),
            "no answer within 1.5 s; nothing was executed: check `generation status`, or allow more time (`timeout`)"
        );
    }
}
