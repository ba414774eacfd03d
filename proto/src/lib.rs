//! The wire protocol between a Generation client and a node, and between nodes ([`peer`]): frames, messages, status codes,
//! limits, the slot function and the cluster map. `PROTOCOL.md` beside this crate draws every byte; this crate is its only
//! implementation, used by both sides.
//!
//! Everything here is pure: bytes in, values out. Nothing reads a clock, opens a socket or keeps a connection's state, apart
//! from [`frame::Decoder`] and [`peer::PeerDecoder`], which hold the bytes of what is unfinished. Decoding borrows from the
//! received bytes and never panics, whatever they are; encoding appends to a buffer of the caller's.
//!
//! This crate does not know the engine. The engine stores the bodies of transactions ([`txn::Body`]) and the replies
//! to atomic operations in this encoding, and the node translates everything else.

#![forbid(unsafe_code)]

pub mod access;
#[doc(hidden)]
pub mod arbiter;
mod assembler;
pub mod backup;
pub mod close_code;
pub mod cluster;
pub mod collection;
pub mod command;
pub mod credit;
pub mod diagnostics;
mod error;
mod extra_option;
pub mod follower_reads;
pub mod format;
pub mod forward;
pub mod frame;
pub mod glob;
pub mod keyspace;
pub mod leaders;
pub mod limits;
pub mod map;
mod opcode;
pub mod options;
pub mod outage;
pub mod overload;
pub mod peer;
pub mod placement;
pub mod prefix;
pub mod procedure;
pub mod range;
pub mod registration;
pub mod reply;
pub mod request;
pub mod retry;
pub mod shares;
pub mod slot;
pub mod splitmix;
pub mod status;
#[doc(hidden)]
pub mod submission;
#[doc(hidden)]
pub mod text_file;
pub mod trace;
pub mod tunnel;
pub mod txn;
pub mod usual_options;
pub mod watch;
pub mod wire;

pub use error::RequestError;
pub use frame::{Decoder, Frame, FrameError, Side};
pub use leaders::ShardLeader;
pub use limits::Limits;
pub use map::{Map, SlotTable};
pub use opcode::{Opcode, OpcodeKind};
pub use options::{Condition, Consistency, Idempotency, ReplyOptions, RequestOptions, Session};
pub use peer::ALPN_PEER;
pub use reply::{Reply, ReplyMeta};
pub use request::{Hello, Operation, Request, Scan, ShardSession};
pub use status::{Class, Status};
pub use watch::{Notice, NoticeKind, Place, PlaceList, Watch};

/// The protocol's major version. Peers of different majors do not talk: `Hello` is answered with
/// [`Status::UnsupportedVersion`].
pub const MAJOR: u16 = 1;

/// The protocol's minor version. A higher minor only adds opcodes, options that may be ignored, and status codes.
pub const MINOR: u16 = 16;

/// The first minor version whose clients follow a split of a shard. Nodes refuse a client below it.
pub const SPLITS_MINOR: u16 = 11;

/// The first minor version whose nodes know [`Opcode::MultiTxn`].
pub const MULTI_TXN_MINOR: u16 = 16;

/// The ALPN identifier clients offer (RFC 7301). It carries the major version, so a mismatch is also seen by TLS.
pub const ALPN_CLIENT: &[u8] = b"generation/1";
