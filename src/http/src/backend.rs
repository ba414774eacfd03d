//! What the HTTP server needs from the node that it runs in.
//!
//! Requests travel on *pipes*. A pipe is one client of one core: it carries native request frames in and reply frames out.

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use generation_client::ClientBuilder;
use generation_proto::Frame;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Consumed output of a pipe is reported when it reaches this many bytes.
pub const CONSUMED_STEP_BYTES: usize = 64 << 10;

/// The most unanswered requests on a pipe.
pub const MAX_PENDING: usize = 1_000;

/// The node. Its replies come back through the server's [`Mailbox`](crate::Mailbox).
pub trait Backend: Send + Sync + 'static {
    /// The number of cores.
    fn cores(&self) -> u16;

    /// Queues `messages` for a core in order, drains them, and wakes the core.
    fn send(&self, core: u16, messages: &mut Vec<ToCore>);

    /// A native client of the cluster that presents the node's own certificate.
    fn client(&self) -> ClientBuilder;

    /// The kinds of certificate in use, and when each expires, in seconds since the Unix epoch.
    fn certificate_expiries(&self) -> Vec<(&'static str, u64)>;

    /// How far the node's start has come. `None`: its cores run.
    fn starting(&self) -> Option<Starting> {
        None
    }

    /// The node's memory at its last reading.
    fn free_memory(&self) -> FreeMemory {
        FreeMemory {
            free_bytes: usize::MAX,
            possible_bytes: usize::MAX,
        }
    }

    /// Asks the node to free so many bytes for a request that waits.
    fn want_memory(&self, _bytes: usize) {}

    /// Takes a new connection, to bound and count the kernel's buffers for it.
    fn adopt(&self, stream: TcpStream) -> Box<dyn Stream> {
        Box::new(stream)
    }
}

/// A client's connection.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The memory that a node has for long requests.
#[derive(Debug, Clone, Copy)]
pub struct FreeMemory {
    /// What is free.
    pub free_bytes: usize,
    /// The most that it could have free.
    pub possible_bytes: usize,
}

/// A node that is reading its data.
#[derive(Debug, Clone)]
pub struct Starting {
    /// What it has done, in words.
    pub progress: String,
    /// Whether it has stood still for so long that it should be restarted.
    pub is_stalled: bool,
}

/// What a client presents.
#[derive(Clone)]
pub enum Credentials {
    /// A chain that TLS has verified, leaf first.
    Certificates(Vec<CertificateDer<'static>>),
    /// A bearer token.
    Token(String),
    /// The node itself, for metrics and health checks.
    Local,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificates(_) => "Certificates",
            Self::Token(_) => "Token",
            Self::Local => "Local",
        })
    }
}

/// A message to a core, with the number of its pipe.
#[derive(Debug)]
pub enum ToCore {
    /// Opens a pipe for a client at an address. The answer is [`FromCore::Opened`] or [`FromCore::Closed`].
    Open(u64, Credentials, SocketAddr),
    /// A request.
    Request(u64, Frame),
    /// This many more bytes of output were consumed.
    Consumed(u64, usize),
    /// Closes a pipe.
    Close(u64),
}

/// A message from a core, with the number of its pipe.
#[derive(Debug)]
pub enum FromCore {
    /// The credentials were accepted, as this identity.
    Opened(u64, String),
    /// Reply frames.
    Output(u64, Bytes),
    /// The pipe was refused or closed.
    Closed(u64, Closed),
}

impl FromCore {
    pub(crate) fn pipe(&self) -> u64 {
        match self {
            Self::Opened(pipe, _) | Self::Output(pipe, _) | Self::Closed(pipe, _) => *pipe,
        }
    }
}

/// Why a core closed a pipe.
#[derive(Debug, Clone)]
pub struct Closed {
    /// One of [`generation_proto::close_code`].
    pub code: u32,
    /// Text for the client.
    pub reason: String,
}
