//! What a benchmarked system looks like to the engine: one trait for all of them.
//!
//! A target owns its connections and their protocol; it encodes requests into a buffer per connection,
//! writes what has gathered when the engine says [`Target::flush`], and turns replies into
//! [`Completion`]s. Every target is non-blocking and runs on the generator's own thread over the same
//! readiness loop (mio), so that the client's cost favours none of them; only [`native`] and [`mod@http`] bring their own.
//! A target never reads a clock to measure: times are the engine's.

pub mod cluster;
pub mod etcd;
pub mod generation;
pub mod http;
pub mod memcached;
pub mod native;
pub mod options;
pub mod reconnect;
pub mod resp;
pub mod stream;
mod tasks;
pub mod tls;
pub mod url;

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::workload::{Class, Words, WorkloadSpec};
use options::ClientOptions;

/// Names an operation in flight; chosen by the engine, returned with the completion.
pub type Token = u32;

/// One request, borrowed until it is encoded.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Read one key.
    Get {
        /// The key.
        key: &'a [u8],
        /// Whether the completion must carry the entry's version.
        version: bool,
    },
    /// Write one key.
    Put {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
        /// Time to live in milliseconds; 0 = none.
        ttl_ms: u64,
    },
    /// Write one key if its version is still the given one.
    PutIfVersion {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
        /// The version a read has returned.
        version: u64,
    },
    /// Compare the version of the first key, in a way that always holds, and write both keys atomically.
    Transaction {
        /// Two keys of one slot.
        keys: [&'a [u8]; 2],
        /// The value of each.
        value: &'a [u8],
    },
    /// Add one to a counter; a missing one starts at zero.
    Incr {
        /// The key.
        key: &'a [u8],
    },
    /// Delete one key. If it is absent, the outcome may be [`Outcome::Miss`].
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// Read several keys.
    MultiGet {
        /// The keys, one after the other.
        keys: &'a [u8],
        /// Length of each key in bytes.
        key_len: usize,
    },
    /// One of the user's Redis commands.
    Command(&'a Words),
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The key was there. The version is 0 unless it was asked for.
    Hit {
        /// Version of the entry, in the target's own terms.
        version: u64,
    },
    /// The key was in the client's near cache.
    NearHit,
    /// The key was not there.
    Miss,
    /// The write was acknowledged.
    Stored,
    /// The condition did not hold.
    Conflict,
    /// Several keys were looked up.
    Multi {
        /// Keys found.
        hits: u32,
        /// Keys not found.
        misses: u32,
    },
    /// It failed.
    Failed(Failure),
}

/// Why an operation failed; counted by kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// The target refused the request.
    Rejected,
    /// The target was overloaded and said so.
    Busy,
    /// No leader, no quorum, or the data moved.
    Unavailable,
    /// The target does not know whether the write was applied.
    InDoubt,
    /// Out of memory.
    OutOfMemory,
    /// The connection went away before the reply.
    ConnectionLost,
    /// No reply came within the run and its drain time.
    Unanswered,
}

impl Failure {
    /// Every kind, in report order.
    pub const ALL: [Self; 7] = [
        Self::Rejected,
        Self::Busy,
        Self::Unavailable,
        Self::InDoubt,
        Self::OutOfMemory,
        Self::ConnectionLost,
        Self::Unanswered,
    ];

    /// Whether nobody answered, so that the time until it was given up is a lower bound of the latency. The others are answers: how
    /// quickly a server refuses says nothing of how long its work takes.
    pub const fn is_unanswered(self) -> bool {
        matches!(self, Self::ConnectionLost | Self::Unanswered)
    }

    /// The name used in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Busy => "busy",
            Self::Unavailable => "unavailable",
            Self::InDoubt => "in_doubt",
            Self::OutOfMemory => "out_of_memory",
            Self::ConnectionLost => "connection_lost",
            Self::Unanswered => "unanswered",
        }
    }
}

/// The end of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The token it was submitted with.
    pub token: Token,
    /// The connection it was submitted on.
    pub connection: usize,
    /// How it ended.
    pub outcome: Outcome,
}

/// What makes a target useless. What was measured until then is kept.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The address means nothing.
    #[error("cannot resolve {addr}: {message}")]
    Resolve {
        /// As given by the user.
        addr: String,
        /// The resolver's words.
        message: String,
    },
    /// Nothing was sent.
    #[error("cannot reach {name} at {addr}: {message}; is it running, and is this the right port?")]
    Unreachable {
        /// Kind of target.
        name: String,
        /// Its address.
        addr: SocketAddr,
        /// The operating system's words.
        message: String,
    },
    /// The TLS handshake failed: wrong certificate, authority, name, or no TLS at the other end.
    #[error("the TLS handshake with {name} at {addr} failed: {message}")]
    Tls {
        /// Kind of target.
        name: String,
        /// Its address.
        addr: SocketAddr,
        /// What the handshake said.
        message: String,
    },
    /// A certificate or key file cannot be used.
    #[error("{path}: {message}")]
    Certificate {
        /// The file.
        path: String,
        /// What is wrong with it.
        message: String,
    },
    /// A connection went away during the run.
    #[error("lost {name} at {addr} during the run: {message}")]
    Lost {
        /// Kind of target.
        name: String,
        /// Its address.
        addr: SocketAddr,
        /// What was seen.
        message: String,
    },
    /// A server that was lost has not come back.
    #[error("{cause}; it was not back after {after_s:.1} s")]
    Absent {
        /// How it was lost.
        cause: String,
        /// The time since then, in seconds.
        after_s: f64,
    },
    /// The other end does not speak the protocol, or is not to be spoken to in this way.
    #[error("no usable answer from {name} at {addr}: {message}")]
    Protocol {
        /// Kind of target.
        name: String,
        /// Its address.
        addr: SocketAddr,
        /// What was read.
        message: String,
    },
    /// The target has no such operation.
    #[error("{name} has no {operation}: choose another --mix or target")]
    Unsupported {
        /// Kind of target.
        name: String,
        /// The operation.
        operation: &'static str,
    },
    /// The settings do not fit the target.
    #[error("{0}")]
    Settings(String),
    /// The readiness loop itself failed.
    #[error("the event loop failed: {0}")]
    Loop(#[source] std::io::Error),
}

/// A time in which a server was lost.
#[derive(Clone, Debug)]
pub struct Outage {
    /// When the loss was noticed.
    pub began: Instant,
    /// When every key was served again, if it was.
    pub ended: Option<Instant>,
    /// How it was lost.
    pub cause: String,
}

impl Outage {
    /// The error of a run that ends during the outage.
    pub(crate) fn error(&self) -> TargetError {
        TargetError::Absent {
            cause: self.cause.clone(),
            after_s: self.began.elapsed().as_secs_f64(),
        }
    }
}

/// One benchmarked system, seen from one generator thread.
pub trait Target: Send {
    /// Number of connections that requests can be submitted on.
    fn connections(&self) -> usize;

    /// Encodes a request; nothing is sent before [`Target::flush`].
    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError>;

    /// Sends all that was submitted, as far as the sockets take it; the rest follows in [`Target::poll`].
    fn flush(&mut self) -> Result<(), TargetError>;

    /// Waits up to `wait` for the sockets (zero: not at all) and appends what completed.
    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError>;

    /// The first error reply, if the protocol has them as text.
    fn first_refusal(&self) -> Option<String> {
        None
    }

    /// The nodes of a cluster that it has found, any of which can be asked for the others after a loss.
    fn nodes(&self) -> Vec<SocketAddr> {
        Vec::new()
    }

    /// The losses through which it has gone on, in their order.
    fn outages(&self) -> &[Outage] {
        &[]
    }
}

/// Opens the connections of one generator thread.
pub trait Connector: Send + Sync {
    /// Name for reports: `redis`, `redis-tls`, …
    fn name(&self) -> String;

    /// The client's options, for reports.
    fn options(&self) -> ClientOptions {
        ClientOptions::default()
    }

    /// Checks that the target has every operation of a workload, before anything is loaded for it.
    fn check(&self, spec: &WorkloadSpec) -> Result<(), TargetError> {
        if spec.commands.is_empty() {
            Ok(())
        } else {
            Err(no_commands(&self.name()))
        }
    }

    /// The way to each node alone, if the others serve while one is lost.
    fn cluster(&self) -> Option<Arc<dyn cluster::Cluster>> {
        None
    }

    /// Opens `connections` connections; blocks until all of them stand or one failed.
    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError>;
}

/// How long a connection may take to stand.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The operation that all targets but RESP and the native client lack.
const COMMANDS: &str = "--command, which needs a redis://, rediss:// or generation-client target";

fn no_commands(name: &str) -> TargetError {
    TargetError::Unsupported {
        name: name.to_owned(),
        operation: COMMANDS,
    }
}

/// Shortens an error reply to one printable line of at most 300 characters.
fn excerpt(reply: &str) -> String {
    reply
        .chars()
        .filter(|character| !character.is_control())
        .take(300)
        .collect()
}

/// Lets a protocol encode each kind of request that a workload sends, for [`Connector::check`].
fn try_requests(
    name: &str,
    spec: &WorkloadSpec,
    encode: impl Fn(&Request<'_>) -> Result<(), &'static str>,
) -> Result<(), TargetError> {
    let key = b"k".as_slice();
    let put = Request::Put {
        key,
        value: key,
        ttl_ms: spec.ttls_ms().into_iter().max().unwrap_or(0),
    };
    let get = |version| Request::Get { key, version };
    let swap = Request::PutIfVersion {
        key,
        value: key,
        version: 1,
    };
    let several = Request::MultiGet { keys: key, key_len: 1 };
    let words = Words::default();
    let sent = [
        (!spec.commands.is_empty(), Request::Command(&words)),
        (spec.has(Class::Get), get(false)),
        (spec.has(Class::Put) || spec.refill, put),
        (spec.has(Class::Cas), get(true)),
        (spec.has(Class::Cas), swap),
        (
            spec.transactions,
            Request::Transaction {
                keys: [key; 2],
                value: key,
            },
        ),
        (spec.has(Class::Incr), Request::Incr { key }),
        (spec.has(Class::Delete), Request::Delete { key }),
        (spec.has(Class::MultiGet), several),
    ];
    for (_, request) in sent.iter().filter(|(sent, _)| *sent) {
        encode(request).map_err(|operation| TargetError::Unsupported {
            name: name.to_owned(),
            operation,
        })?;
    }
    Ok(())
}

/// The first address of `host:port`.
pub fn resolve(addr: &str) -> Result<SocketAddr, TargetError> {
    let failed = |message: String| TargetError::Resolve {
        addr: addr.to_owned(),
        message,
    };
    let mut addrs = addr.to_socket_addrs().map_err(|error| failed(error.to_string()))?;
    addrs.next().ok_or_else(|| failed("the name has no address".to_owned()))
}
