//! The client over tokio and quinn. [`crate::core`] makes all decisions; this module adds the clock, the tasks and the sockets.
//!
//! Each file uses only those before it in this table. `tests/tests/fences.rs` checks that there is no import cycle.
//!
//! | layer | files, in order |
//! |---|---|
//! | transport | [`config`], [`tls`], [`mtu`], [`probe`], [`health`], [`mailbox`], [`streams`], [`connection`], [`pool`], [`answer`] |
//! | cluster state | [`seeds`], [`state`], [`leaders`], [`maps`], [`announcements`] |
//! | requests | [`detours`], [`attempt`], [`targets`], [`hedging`], [`dispatch`], [`get`], [`once`], [`scatter`] |
//! | listing and watching | [`options`], [`scan`], [`feeds`], [`watch`], [`near`], [`hints`] |
//! | interface | [`handle`], [`transaction`], [`ops`], [`multi`], [`prefix`], [`collection`], [`lease`], [`lock`], [`client`], [`blocking`] |

mod announcements;
mod answer;
mod attempt;
pub mod blocking;
mod client;
mod collection;
mod config;
mod connection;
mod crypto;
mod detours;
mod dispatch;
mod feeds;
mod get;
mod handle;
mod health;
mod hedging;
mod hints;
mod leaders;
mod lease;
mod lock;
mod mailbox;
mod maps;
mod mtu;
mod multi;
mod near;
mod once;
mod ops;
mod options;
mod pieces;
mod placement;
mod pool;
mod prefix;
mod probe;
mod renewal;
mod scan;
mod scatter;
mod seeds;
mod state;
mod streams;
mod targets;
mod tls;
mod transaction;
mod upload;
mod watch;

pub use client::ClientBuilder;
pub use collection::{LoadCollection, ReadCollection};
pub use config::{ClientConfig, ConfigError, Credential};
pub use crypto::crypto_provider;
pub use feeds::{Change, ChangeKind, WatchEvent};
pub use handle::Client;
pub use lease::{LockGuard, LockLost};
pub use lock::{Election, Holder, Lock, Observer};
pub use mtu::probed_udp_payload;
pub use multi::{Item, MultiDelete, MultiGet, MultiPut, PutItem};
pub use ops::{Delete, Get, Incr, Put, Touch};
pub use prefix::{DeletePrefix, DeletePrefixError};
pub use scan::{Cursor, Listing, ParseCursorError, Scan, ScanPage, ScanStream};
pub use seeds::{Resolve, Resolving};
pub use tls::Refused;
pub use transaction::{Transact, Update};
pub use watch::{Watch, WatchStream};
