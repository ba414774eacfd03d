//! A QUIC endpoint for one core that does no I/O of its own (sans-IO).
//!
//! A core must decide itself when it receives and sends, and the same code must run over real sockets and in the simulator. The caller
//! therefore passes in datagrams and the time, and takes out stream events and the datagrams to send.
//!
//! [`Driver`] holds all QUIC state of one core: quinn-proto's endpoint, its connections, one timer heap, and the list of connections that
//! have events to report or data to send. On the same socket, it acts as a server (with mutual TLS, address validation under load, and
//! limits) and as a client (which connects to a chosen core of a peer).
//!
//! # Invariants
//! - Every connection id that this endpoint issues begins with the number of its core ([`steer`]), followed by [`cid::RANDOM_BYTES`]
//!   unpredictable bytes, so that a datagram reaches its core whatever address it came from.
//! - A [`ConnectionKey`] is never reused. After its connection has ended, calls with that key do nothing.
//! - Nothing is sent between turns of the core. The caller passes in what has arrived, reads and writes streams, and only then calls
//!   [`Driver::poll_transmit`] for the output of all connections. A connection thus sends one batch of datagrams per turn, using generic
//!   segmentation offload (GSO).
//! - All memory that a peer can make this crate hold is bounded by [`Limits`], unless the caller has [raised](Driver::widen) the
//!   flow-control windows of its connection.
//!
//! This crate has no sockets, clocks or tasks, and does not interpret stream data. Its randomness comes from the seed in [`DriverConfig`],
//! except for TLS key shares, which come from the TLS provider.

mod ack_delay;
mod ack_requests;
pub mod cid;
mod config;
mod congestion;
mod driver;
mod error;
mod gso;
mod handshakes;
mod min_rtt;
pub mod steer;
mod timers;
mod tls;

pub use config::{DriverConfig, Limits, WIDE_STREAM_WINDOW_BYTES};
pub use driver::{ConnectTarget, ConnectionKey, Driver, DriverStats, Event, Path, Read, Written};
pub use error::{CloseReason, ConnectError, Misrouted, StreamError};
pub use gso::Transmit;
pub use handshakes::host_of;
pub use quinn_proto::StreamId;
pub use timers::Timers;
pub use tls::{ClientCrypto, ServerCrypto, TlsError};
