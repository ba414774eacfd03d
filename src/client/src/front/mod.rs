//! The client over tokio and quinn. [`crate::core`] makes all decisions; this module adds the clock, the tasks and the sockets.
//!
//! Each file uses only those before it in this table. `tests/tests/fences.rs` checks that there is no import cycle.
//!
//! | layer | files, in order |
//! |---|---|
//! | transport | [`lifetime`], [`tasks`], [`runtime_thread`], [`config`], [`tls`], [`mtu`], [`probe`], [`health`], [`mailbox`], [`streams`], [`idle`], [`socket`], [`quic`], [`tunnel`] |
//! | connections | [`watch_table`], [`connection`], [`seed_routes`], [`pool`], [`answer`], [`subscriptions`] |
//! | cluster state | [`seeds`], [`sessions`], [`running`], [`command_keys`], [`outages`], [`failed_shards`], [`own_changes`], [`invalidations`], [`queue_state`], [`first_map`], [`state`], [`leaders`], [`maps`], [`lazy`], [`announcements`], [`background`] |
//! | requests | [`detours`], [`admission`], [`attempt`], [`targets`], [`hedging`], [`dispatch`], [`direct`], [`get`], [`once`], [`scatter`] |
//! | listing and watching | [`options`], [`scan`], [`events`], [`outbox`], [`feeds`], [`watch`], [`near`], [`flight`], [`hints`] |
//! | operations | [`handle`], [`transaction`], [`staging`], [`collection`], [`long`], [`ops`], [`multi`], [`prefix`] |
//! | interface | [`lease`], [`lock`], [`client`], [`cache`], [`command`], [`queue`], [`retryable`], [`blocking`] |

mod acknowledgements;
mod admission;
mod announcements;
mod answer;
mod attempt;
mod background;
pub mod blocking;
pub mod cache;
mod client;
mod collection;
pub mod command;
mod command_keys;
mod config;
mod connection;
mod crypto;
mod detours;
mod direct;
mod dispatch;
mod due_times;
mod events;
mod failed_shards;
mod feeds;
mod first_map;
mod flight;
mod get;
mod handle;
mod health;
mod hedging;
mod hints;
mod idle;
mod invalidations;
mod lazy;
mod leaders;
mod lease;
mod lifetime;
mod lock;
mod long;
mod mailbox;
mod maps;
mod mtu;
mod multi;
mod near;
mod once;
mod ops;
mod options;
mod outages;
mod outbox;
mod own_changes;
mod pacer;
mod pieces;
mod placement;
mod pool;
mod prefix;
mod probe;
pub mod queue;
mod queue_state;
mod quic;
mod renewal;
mod retryable;
mod running;
mod runtime_thread;
mod scan;
mod scatter;
mod seed_routes;
mod seeds;
mod sessions;
mod socket;
mod staging;
mod state;
mod streams;
mod subscriptions;
mod targets;
mod tasks;
mod tls;
mod transaction;
mod tunnel;
mod upload;
mod watch;
mod watch_table;

pub use client::ClientBuilder;
pub use collection::{LoadCollection, ReadCollection};
pub use config::{ClientConfig, ConfigError, Credential};
pub use crypto::crypto_provider;
pub use events::{Change, ChangeKind, WatchEvent};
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
pub use tunnel::Transport;
pub use watch::{Watch, WatchStream};
