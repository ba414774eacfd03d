//! The seam between a core and a front end on another thread, such as HTTP.
//!
//! The thread opens *pipes* on a core. A pipe belongs to one client, carries native request frames in and encoded reply frames out, and
//! needs no `Hello`. Requests for shards that other nodes lead are forwarded, so a pipe never sees `Moved`.
//!
//! # Flow control
//! The core sends output while less than [`WINDOW_BYTES`] of it are unconsumed. The thread reports what it has consumed, at the latest when
//! that reaches half the window. It must keep at most [`MAX_PENDING`] unanswered requests on a pipe, and bound their bytes itself.

use std::net::SocketAddr;

use bytes::Bytes;
use generation_proto::Frame;
use generation_proto::placement::Routing;

use crate::types::identity::Credentials;
use crate::types::ids::CoreId;

/// Unconsumed bytes of output at which a pipe gets no more.
pub const WINDOW_BYTES: usize = 256 << 10;

/// Requests of one pipe that may wait to be executed. One more closes the pipe.
pub const MAX_PENDING: usize = 1_024;

/// A message to a core. Those of one pipe arrive in order.
#[derive(Debug)]
pub enum Inbound {
    /// Opens a pipe. Requests may follow at once; if the credentials are refused, the only answer is [`Outbound::Closed`].
    Open {
        /// A number that the thread has not used on this core.
        pipe: u64,
        /// What the client presented.
        credentials: Credentials,
        /// The client's address, for the log.
        remote: SocketAddr,
    },
    /// A request.
    Request {
        /// Its pipe.
        pipe: u64,
        /// The request.
        frame: Frame,
    },
    /// Returns window.
    Consumed {
        /// The pipe.
        pipe: u64,
        /// Bytes of output consumed since the last report.
        bytes: usize,
    },
    /// Closes a pipe. Requests that are being executed go on, and their replies are dropped.
    Close {
        /// The pipe.
        pipe: u64,
    },
}

/// A message from a core.
#[derive(Debug)]
pub enum Outbound {
    /// A pipe's credentials were accepted.
    Opened {
        /// The pipe.
        pipe: u64,
        /// Whom they belong to, such as `client/web` or `token/ci`.
        identity: String,
    },
    /// Whole reply frames.
    Output {
        /// Their pipe.
        pipe: u64,
        /// The frames.
        bytes: Bytes,
    },
    /// The core has closed a pipe. Unanswered writes are in doubt, unless the pipe was refused or the code is `SHUTTING_DOWN`.
    Closed {
        /// The pipe.
        pipe: u64,
        /// One of [`generation_proto::close_code`].
        code: u32,
        /// Text for the client.
        reason: String,
        /// The pipe was never opened, so none of its requests was executed.
        was_refused: bool,
    },
}

/// Carries messages between the cores and the front end's threads. No method may block.
pub trait Bridge: Send + Sync {
    /// Appends at most `limit` messages for `core`. Whoever queues one must also wake that core.
    fn receive(&self, core: CoreId, limit: usize, messages: &mut Vec<Inbound>);

    /// Delivers and drains the messages of one turn of `core`.
    fn send(&self, core: CoreId, messages: &mut Vec<Outbound>);

    /// Tells the front end how this node treats the databases. Core 0 calls it at its start, and at each change.
    fn set_routing(&self, _routing: Routing) {}

    /// Tells the front end what the node has free, and the most that it could free. Returns the memory that a request waits for, or 0.
    fn follow_pool(&self, _free_bytes: usize, _possible_bytes: usize) -> usize {
        0
    }

    /// The bytes of requests and replies that the front end holds.
    fn buffered_bytes(&self) -> usize {
        0
    }

    /// Sets how many it may hold for the node's free memory. Core 0 calls it at each reading of its pool.
    fn limit_buffers(&self, _bytes: usize) {}
}
