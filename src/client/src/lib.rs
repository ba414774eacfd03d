//! The native Rust client of Generation.
//!
//! A client fetches the cluster map from any node, and sends each request directly to the core that owns the key's shard. It opens one
//! QUIC connection per core that it uses. Concurrent requests are batched, and replies can arrive in any order.
//!
//! ```no_run
//! use std::time::Duration;
//! use generation_client::{Client, ClientConfig};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // `generation dev` writes this file: the cluster's name, its nodes, and the client's certificate.
//! let config = ClientConfig::load(".generation/client.toml")?;
//! let client = Client::builder().config(config).timeout(Duration::from_secs(2)).connect().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A service needs no files: [`Client::from_env`] also takes a [connection string](ClientConfig::from_connection_string) from
//! `$GENERATION_CONNECTION`.
//!
//! ```
//! # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
//! # fake::example(async |client| {
//! use std::time::Duration;
//!
//! client.put("user:1", "Ada").ttl(Duration::from_secs(60)).await?;
//! let read = client.get("user:1").await?;
//! assert_eq!(read.value().unwrap(), "Ada");
//! assert!(read.ttl().unwrap() <= Duration::from_secs(60));
//!
//! // Compare and swap, by the version that was read.
//! client.put("user:1", "Ada L.").if_version(read.version()).await?;
//! let error = client.put("user:1", "Bob").if_version(read.version()).await.unwrap_err();
//! assert_eq!(error.code(), "condition_failed");
//! # Ok(())
//! # });
//! ```
//!
//! [`Client::cache`] is a typed read-through cache, whose [`Cache::get_or_load`] loads a value once for all processes.
//! [`Client::transaction`] and [`Client::update`] change several keys atomically, and [`Client::lock`] is a distributed lock.
//! [`Client::command`] runs any Redis command, and [`Client::subscribe`] receives messages.
//! [`Client::live_map`] keeps a typed copy of a prefix in the process, for flags, API keys and members.
//! [`Client::queue`] is a typed job queue with acknowledgements.
//! [`Client::collection`] and [`Client::load_collection`] carry whole hashes, sets, sorted sets, lists and streams.
//!
//! Programs without an async runtime use [`blocking::Client`], which has the same operations.
//!
//! # Replicas and consistency
//!
//! Writes go to the leader of the key's shard. So do linearizable reads, unless a follower in the client's zone can serve them. Session and
//! stale reads go to a replica with low latency, and also to a second replica if the first is slow:
//!
//! ```
//! # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
//! # fake::example(async |client| {
//! use std::time::Duration;
//!
//! client.put("user:1", "Ada").await?;
//! // Sees this client's own writes, on any replica that has applied them.
//! assert!(client.get("user:1").read_your_writes().await?.is_found());
//! // Sees a state at most one second old.
//! let read = client.get("user:1").stale(Duration::from_secs(1)).await?;
//! println!("from node {}", read.meta.node);
//! # Ok(())
//! # });
//! ```
//!
//! Each node has a circuit breaker: session and stale reads avoid an unresponsive node until a probe succeeds. Seed names are resolved again
//! periodically, and whenever no node in the map responds ([`ClientBuilder::seed`], [`Resolve`]). A scan continues on another replica after
//! a failure, and another process can resume it from a [`Cursor`].
//!
//! # Guarantees
//!
//! - **A write is never executed twice.** A request that was not executed ([`Error::NotSent`]) is retried within its timeout and a retry
//!   budget that all requests share. A write that may have been executed returns [`Error::InDoubt`], even a put, because another client
//!   may have written the key in between. [`Client::exactly_once`] retries such writes safely, with sequence numbers.
//!   [`Retryable::is_retryable`] says for every error whether its call may be repeated.
//! - **Requests can be cancelled.** Dropping a future frees its resources in the client. Its request may or may not be executed. A future
//!   that is not polled holds up no other request.
//! - **Resources are bounded**: the number and size of requests in flight on each connection, retries, and time.
//! - **Nodes are authenticated by their certificates** (`generation://CLUSTER/node/ID`), not by their addresses.
//!
//! # Features
//!
//! The default feature `tokio` provides [`Client`], on tokio and quinn. `tokio-aws-lc-rs` replaces it in a program that uses rustls with
//! aws-lc-rs instead of ring. With neither, only the types that need no runtime remain, such as [`Error`] and [`Transaction`]. `json` adds
//! the codec `cache::Json`, and `zstd` the codec `cache::Zstd`. `internal` is for Generation's own crates: what it adds may change in any
//! release.

#![forbid(unsafe_code)]

// The simulator drives the core directly. What programs need of it is re-exported below.
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod core;
#[cfg(not(feature = "internal"))]
#[allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "the feature `internal` exports all of it"
)]
mod core;
#[cfg(feature = "_front")]
mod front;
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod secret;
#[cfg(all(feature = "_front", not(feature = "internal")))]
#[allow(dead_code, unreachable_pub, reason = "the feature `internal` exports all of it")]
mod secret;

// The codecs are part of a front.
#[cfg(all(feature = "zstd", not(feature = "_front")))]
use zstd as _;
#[cfg(all(feature = "json", not(feature = "_front")))]
use {serde as _, serde_json as _};

pub use self::core::breaker::BreakerState;
pub use self::core::collection::{Collection, CollectionItem, ListedCollection};
pub use self::core::consistency::{Consistency, ParseConsistencyError};
pub use self::core::error::{ConnectError, Error, InDoubt, NotSent, Rejected, State};
pub use self::core::events::{Change, ChangeKind, WatchEvent};
pub use self::core::hedge::{HedgeDelay, HedgePolicy};
pub use self::core::metrics::{DetourMetrics, Metrics, NodeMetrics, SocketMetrics};
pub use self::core::near::NearMetrics;
pub use self::core::reply::{Entry, GetReply, Meta, NodeStats, ScanEntry, SwapReply, WriteReply};
pub use self::core::retry::RetryPolicy;
pub use self::core::retryable::Retryable;
pub use self::core::session::{ParseTokenError, SessionToken};
pub use self::core::transaction::{Condition, Op, OpResult, Transaction, TransactionReply};
pub use self::core::watch::WatchToken;
#[cfg(feature = "_front")]
pub use self::front::live::{LiveMap, LiveMapBuilder, LiveMapError, Undecodable};
#[cfg(feature = "_front")]
pub use self::front::{
    Client, ClientBuilder, ClientConfig, ConfigError, Credential, Cursor, Delete, DeletePrefix, DeletePrefixError,
    Election, Get, Holder, Incr, Item, Listing, LoadCollection, Lock, LockGuard, LockLost, MultiDelete, MultiGet,
    MultiPut, Observer, OrderedEntry, OrderedPage, OrderedScan, OrderedStream, ParseCursorError, Put, PutItem,
    ReadCollection, Refused, Resolve, Resolving, Scan, ScanPage, ScanStream, Touch, Transact, Transport, Update, Watch,
    WatchStream, probed_udp_payload,
};
#[cfg(all(feature = "_front", feature = "internal"))]
pub use self::front::{ConfigSource, crypto_provider};
#[cfg(feature = "_front")]
pub use self::front::{Register, Registration, RegistrationLost};
#[cfg(feature = "_front")]
pub use self::front::{blocking, cache, cache::Cache, command, queue, queue::Queue};
pub use generation_proto::Map;
pub use generation_proto::collection::{Kind as CollectionKind, stream};
pub use generation_proto::trace::{ParseTraceError, TraceContext};
pub use generation_proto::txn::{Outcome, Relation};
