//! The client over tokio and quinn. [`crate::core`] makes all decisions; this module adds the clock, the tasks and the sockets.
//!
//! Each module uses only those before it in this table. `tests/tests/fences.rs` checks that there is no import cycle.
//!
//! | module | contents |
//! |---|---|
//! | [`runtime`] | tasks and threads |
//! | [`config`] | the configuration and its sources |
//! | [`transport`] | TLS, sockets, QUIC and tunnels |
//! | [`connections`] | the connections to the cores of nodes, and the health of nodes |
//! | [`state`] | the state that all clones of a client share |
//! | [`routing`] | the cluster map, leaders and detours |
//! | [`requests`] | attempts, retries, hedges and exactly-once writes |
//! | [`scan`] | listings of keys and entries |
//! | [`watches`] | watches and the near cache |
//! | [`waiters`] | the state that the waiters for one key share |
//! | [`handle`] | the fields of [`Client`] |
//! | [`operations`] | the builders of reads and writes |
//! | [`locks`] | locks and elections |
//! | [`registrations`] | keys that exist for as long as their process lives |
//! | [`client`] | the methods of [`Client`], and its builder |
//! | [`cache`] | the typed cache |
//! | [`live`] | the live map |
//! | [`command`] | Redis commands and messages |
//! | [`queue`] | the typed queue |
//! | [`retryable`] | which errors allow a call to be repeated |
//! | [`blocking`] | the client for programs without an async runtime |

pub mod blocking;
pub mod cache;
mod client;
pub mod command;
mod config;
mod connections;
mod handle;
pub(crate) mod live;
mod locks;
mod operations;
mod ordered;
pub mod queue;
mod registrations;
mod requests;
mod retryable;
mod routing;
mod runtime;
mod scan;
mod state;
mod transport;
mod waiters;
mod watches;

pub use client::ClientBuilder;
#[cfg(feature = "internal")]
pub use config::ConfigSource;
pub use config::{ClientConfig, ConfigError, Credential};
pub use handle::Client;
pub use locks::lease::{LockGuard, LockLost};
pub use locks::lock::{Election, Holder, Lock, Observer};
pub use operations::collection::{LoadCollection, ReadCollection};
pub use operations::multi::{Item, MultiDelete, MultiGet, MultiPut, PutItem};
pub use operations::ops::{Delete, Get, Incr, Put, Touch};
pub use operations::prefix::{DeletePrefix, DeletePrefixError};
pub use operations::transaction::{Transact, Update};
pub use ordered::{OrderedEntry, OrderedPage, OrderedScan, OrderedStream};
pub use registrations::registration::{Register, Registration};
pub use scan::{Cursor, Listing, ParseCursorError, Scan, ScanPage, ScanStream};
pub use state::rosters::RegistrationLost;
pub use state::seeds::{Resolve, Resolving};
#[cfg(feature = "internal")]
pub use transport::crypto::crypto_provider;
pub use transport::mtu::probed_udp_payload;
pub use transport::tls::Refused;
pub use transport::tunnel::Transport;
pub use watches::watch::{Watch, WatchStream};
