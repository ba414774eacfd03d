//! The blocking client, for programs without an async runtime. It has the same operations as [`crate::Client`].
//!
//! A background thread runs the connections and timers for as long as a [`Client`] exists. Any number of threads can make requests
//! concurrently, and they share the connections.
//!
//! ```
//! # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
//! # fake::blocking_example(|builder| {
//! use std::time::Duration;
//!
//! // `builder` is `Client::builder().config(ClientConfig::load(".generation/client.toml")?)`.
//! let client = builder.connect_blocking()?;
//! client.put("user:1", "Ada").ttl(Duration::from_secs(60)).send()?;
//! let read = client.get("user:1").send()?;
//! assert_eq!(read.value().unwrap(), "Ada");
//! client.put("user:2", "Bob").if_absent().send()?;
//!
//! let names = client.multi_get(["user:1", "user:2", "user:3"]).send();
//! assert!(names[1].as_ref().unwrap().is_found() && !names[2].as_ref().unwrap().is_found());
//!
//! // From another thread, over the same connection.
//! let other = client.clone();
//! std::thread::spawn(move || other.incr("visits", 1).send()).join().unwrap()?;
//!
//! let mut users = client.keys().prefix("user:").iter();
//! assert_eq!(users.by_ref().filter_map(Result::ok).count(), 2);
//! client.close();
//! # Ok(())
//! # });
//! ```
//!
//! Calls from async code fail with [`ConnectError::InAsync`], because blocking would stall the runtime's other tasks. Use
//! [`crate::Client`] there, or `spawn_blocking`.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use generation_proto::Map;
use tokio::runtime::Handle;
use tokio::task::coop;

pub use self::atomic::{Election, Lock, LockGuard, Observer};
pub use self::cache::Cache;
pub use self::command::Subscription;
pub use self::live::{LiveMap, LiveMapBuilder};
pub use self::ordered::{OrderedIter, OrderedScan};
pub use self::queue::{Job, Queue, Worker};
pub use self::registration::{Register, Registration};
use super::client::ClientBuilder;
use super::operations::multi::{MultiDelete, MultiGet, MultiPut, PutItem};
use super::operations::ops::{Delete, Get, Incr, Put, Touch};
use super::runtime::runtime_thread::RuntimeThread;
use super::scan::{Cursor, Listing, ScanPage, ScanStream};
use super::watches::watch::WatchStream;
use crate::core::consistency::Consistency;
use crate::core::error::{ConnectError, Error};
use crate::core::events::WatchEvent;
use crate::core::metrics::{DetourMetrics, Metrics, SocketMetrics};
use crate::core::reply::{GetReply, NodeStats, ScanEntry, SwapReply, WriteReply};
use crate::core::session::SessionToken;
use crate::core::watch::WatchToken;

/// The thread on which everything runs that nobody waits for.
#[derive(Debug)]
struct Background(RuntimeThread);

impl Background {
    fn start() -> Result<Arc<Self>, ConnectError> {
        Ok(Arc::new(Self(RuntimeThread::start("generation-client")?)))
    }

    /// Waits for `work` on this thread.
    fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, ConnectError> {
        outside_of_async()?;
        Ok(self.0.handle.block_on(work))
    }
}

/// A runtime panics when it is blocked on within another; this is the error instead.
fn outside_of_async() -> Result<(), ConnectError> {
    if Handle::try_current().is_ok() && has_task_budget() {
        return Err(ConnectError::InAsync);
    }
    Ok(())
}

/// Whether tokio limits the work that this thread may do before it yields. It does while it polls a future, and not where blocking is
/// allowed. Tokio has no direct way to ask.
fn has_task_budget() -> bool {
    let context = &mut Context::from_waker(Waker::noop());
    // Dropping this puts back all that is used up below.
    let Poll::Ready(_restore) = coop::poll_proceed(context) else {
        return true;
    };
    // A budget is one byte.
    (0..=u8::MAX).any(|_| {
        coop::poll_proceed(context)
            .map(|unit| unit.made_progress())
            .is_pending()
    })
}

impl ClientBuilder {
    /// Connects like [`ClientBuilder::connect`], and returns a blocking client.
    ///
    /// # Errors
    /// Those of `connect`, and [`ConnectError::InAsync`] in async code.
    pub fn connect_blocking(self) -> Result<Client, ConnectError> {
        outside_of_async()?;
        let background = Background::start()?;
        let client = background.run(self.connect())??;
        Ok(Client { client, background })
    }

    /// Returns a blocking client at once, like [`ClientBuilder::connect_lazy`].
    pub fn connect_lazy_blocking(self) -> Result<Client, ConnectError> {
        outside_of_async()?;
        let background = Background::start()?;
        let client = background.run(async { self.connect_lazy() })??;
        Ok(Client { client, background })
    }
}

/// A blocking client of one cluster; see [`crate::blocking`].
///
/// It is cheap to clone, and clones share connections: create one per program and use it from all threads.
#[derive(Debug, Clone)]
pub struct Client {
    // In this order: connections are closed while the thread is still there.
    client: crate::Client,
    background: Arc<Background>,
}

impl Client {
    /// Returns a builder. Finish it with [`ClientBuilder::connect_blocking`].
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Connects like [`crate::Client::from_env`].
    pub fn from_env() -> Result<Self, ConnectError> {
        ClientBuilder::from_env()?.connect_blocking()
    }

    /// Returns a client of a numbered database; see [`crate::Client::in_database`].
    #[must_use]
    pub fn in_database(&self, database: u8) -> Self {
        Self {
            client: self.client.in_database(database),
            background: self.background.clone(),
        }
    }

    /// Returns a client whose writes are executed exactly once; see [`crate::Client::exactly_once`].
    #[must_use]
    pub fn exactly_once(&self) -> Self {
        Self {
            client: self.client.exactly_once(),
            background: self.background.clone(),
        }
    }

    /// Reads an entry; see [`crate::Client::get`].
    pub fn get<K: AsRef<[u8]>>(&self, key: K) -> Request<'_, Get<'_, K>> {
        self.request(self.client.get(key))
    }

    /// Writes an entry; see [`crate::Client::put`].
    pub fn put<K: AsRef<[u8]>, V: AsRef<[u8]>>(&self, key: K, value: V) -> Request<'_, Put<'_, K, V>> {
        self.request(self.client.put(key, value))
    }

    /// Removes an entry; see [`crate::Client::delete`].
    pub fn delete<K: AsRef<[u8]>>(&self, key: K) -> Request<'_, Delete<'_, K>> {
        self.request(self.client.delete(key))
    }

    /// Adds to a number; see [`crate::Client::incr`].
    pub fn incr<K: AsRef<[u8]>>(&self, key: K, delta: i64) -> Request<'_, Incr<'_, K>> {
        self.request(self.client.incr(key, delta))
    }

    /// Sets or removes the time to live of an entry; see [`crate::Client::touch`].
    pub fn touch<K: AsRef<[u8]>>(&self, key: K) -> Request<'_, Touch<'_, K>> {
        self.request(self.client.touch(key))
    }

    /// Reads several entries; see [`crate::Client::multi_get`].
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Request<'_, MultiGet<'_, K>> {
        self.request(self.client.multi_get(keys))
    }

    /// Writes several entries; see [`crate::Client::multi_put`].
    pub fn multi_put<T: PutItem>(&self, items: impl IntoIterator<Item = T>) -> Request<'_, MultiPut<'_, T>> {
        self.request(self.client.multi_put(items))
    }

    /// Removes several entries; see [`crate::Client::multi_delete`].
    pub fn multi_delete<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Request<'_, MultiDelete<'_, K>> {
        self.request(self.client.multi_delete(keys))
    }

    /// Lists keys; see [`crate::Client::keys`].
    pub fn keys(&self) -> Scan {
        self.scan(self.client.keys())
    }

    /// Lists keys and values; see [`crate::Client::entries`].
    pub fn entries(&self) -> Scan {
        self.scan(self.client.entries())
    }

    /// Watches all keys that begin with `prefix`; see [`crate::Client::watch`].
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Watch {
        Watch {
            background: Arc::clone(&self.background),
            request: self.client.watch(prefix),
        }
    }

    /// Watches one key; see [`crate::Client::watch_key`].
    pub fn watch_key(&self, key: impl AsRef<[u8]>) -> Watch {
        Watch {
            background: Arc::clone(&self.background),
            request: self.client.watch_key(key),
        }
    }

    /// Fetches the cluster map from a node; see [`crate::Client::map`].
    pub fn map(&self) -> Result<Map, Error> {
        self.background.run(self.client.map())?
    }

    /// The client's cached cluster map. It sends no request.
    pub fn known_map(&self) -> Map {
        self.client.known_map()
    }

    /// The client's counters and its view of each node; see [`crate::Client::metrics`].
    pub fn metrics(&self) -> Metrics {
        self.client.metrics()
    }

    /// As [`crate::Client::detours`].
    pub fn detours(&self) -> DetourMetrics {
        self.client.detours()
    }

    /// As [`crate::Client::revoked_nodes`].
    pub fn revoked_nodes(&self) -> Vec<u64> {
        self.client.revoked_nodes()
    }

    /// As [`crate::Client::socket_metrics`].
    pub fn socket_metrics(&self) -> SocketMetrics {
        self.client.socket_metrics()
    }

    /// Fetches the counters of every node, with one result per node; see [`crate::Client::stats`].
    pub fn stats(&self) -> Vec<(u64, Result<NodeStats, Error>)> {
        let nodes = |error: &ConnectError| {
            let map = self.client.known_map();
            let failed = map.nodes.iter().map(|node| (node.id, Err(error.clone().into())));
            failed.collect()
        };
        let stats = self.background.run(self.client.stats());
        stats.unwrap_or_else(|error| nodes(&error))
    }

    /// Fetches the counters of one node.
    pub fn stats_of(&self, node: u64) -> Result<NodeStats, Error> {
        self.background.run(self.client.stats_of(node))?
    }

    /// One node's slow requests and keys; see [`crate::Client::diagnostics_of`].
    pub fn diagnostics_of(&self, node: u64) -> Result<generation_proto::diagnostics::Report, Error> {
        self.background.run(self.client.diagnostics_of(node))?
    }

    /// Calls `work`, and sends `context` with the requests that it makes on this thread; see [`crate::Client::traced`].
    pub fn traced<T>(context: crate::TraceContext, work: impl FnOnce() -> T) -> T {
        super::requests::attempt::TRACE.sync_scope(context, work)
    }

    /// Makes one node write a snapshot; see [`crate::Client::take_snapshot`].
    pub fn take_snapshot(&self, node: u64, shard: u16, timeout: Duration) -> Result<u64, Error> {
        self.background.run(self.client.take_snapshot(node, shard, timeout))?
    }

    /// Makes one node move a shard to another of its cores; see [`crate::Client::move_shard`].
    pub fn move_shard(&self, node: u64, shard: u16, core: u16, timeout: Duration) -> Result<(), Error> {
        self.background
            .run(self.client.move_shard(node, shard, core, timeout))?
    }

    /// Pings any node, and returns the round-trip time.
    pub fn ping(&self) -> Result<Duration, Error> {
        self.background.run(self.client.ping())?
    }

    /// Pings one node, and returns the round-trip time.
    pub fn ping_node(&self, node: u64) -> Result<Duration, Error> {
        self.background.run(self.client.ping_node(node))?
    }

    /// A token for everything that this client has seen; see [`crate::Client::session_token`].
    pub fn session_token(&self) -> SessionToken {
        self.client.session_token()
    }

    /// The capacity used by requests in flight; see [`crate::Client::in_flight`].
    pub fn in_flight(&self) -> usize {
        self.client.in_flight()
    }

    /// Retries that are left in the budget; see [`crate::Client::retries_left`].
    pub fn retries_left(&self) -> u32 {
        self.client.retries_left()
    }

    /// Closes the connections and waits until the nodes are notified. Requests in flight on other threads fail. Inside an async
    /// runtime it does nothing; dropping the last clone closes the connections there.
    pub fn close(&self) {
        // Refused there, and there is nobody to tell.
        let _ = self.background.run(self.client.close());
    }

    fn request<R>(&self, request: R) -> Request<'_, R> {
        Request {
            background: &self.background,
            request,
        }
    }

    fn scan(&self, scan: crate::Scan) -> Scan {
        Scan {
            background: self.background.clone(),
            request: scan,
        }
    }
}

/// A request builder, which does nothing until it is sent. It has the options of the async request that it wraps.
#[must_use = "a request is sent by `send`"]
#[derive(Debug)]
pub struct Request<'c, R> {
    background: &'c Background,
    request: R,
}

/// Options that are those of the asynchronous request.
macro_rules! options {
    ($of:ident: $($name:ident($($argument:ident: $kind:ty),*);)+) => {
        $(
            #[doc = concat!("As [`crate::", stringify!($of), "::", stringify!($name), "`].")]
            pub fn $name(self, $($argument: $kind),*) -> Self {
                Self {
                    request: self.request.$name($($argument),*),
                    ..self
                }
            }
        )+
    };
}

/// Options that every read has.
macro_rules! read_options {
    ($of:ident) => {
        options! { $of:
            timeout(timeout: Duration);
            consistency(consistency: Consistency);
            linearizable();
            session(token: SessionToken);
            read_your_writes();
            stale(max_age: Duration);
        }
    };
}

/// What a request on one key does when it is sent.
macro_rules! send {
    ($reply:ty) => {
        /// Sends the request and waits for the reply.
        pub fn send(self) -> Result<$reply, Error> {
            self.background.run(self.request.send())?
        }
    };
}

// Below the macros that it uses.
mod atomic;
mod cache;
mod collection;
mod command;
mod live;
mod ordered;
mod queue;
mod registration;

/// What a request on several keys does when it is sent.
macro_rules! send_all {
    ($reply:ty) => {
        /// Sends the request and waits for the results, one per key in the order given.
        pub fn send(self) -> Vec<Result<$reply, Error>> {
            let count = self.request.len();
            match self.background.run(self.request.send()) {
                Ok(results) => results,
                Err(error) => (0..count).map(|_| Err(error.clone().into())).collect(),
            }
        }
    };
}

impl<K: AsRef<[u8]>> Request<'_, Get<'_, K>> {
    read_options!(Get);
    options! { Get:
        no_failure_miss();
    }
    send!(GetReply);
}

impl<K: AsRef<[u8]>, V: AsRef<[u8]>> Request<'_, Put<'_, K, V>> {
    options! { Put:
        timeout(timeout: Duration);
        ttl(ttl: Duration);
        if_absent();
        if_version(version: u64);
        if_present();
        if_value(value: impl AsRef<[u8]>);
        expires_at(time: SystemTime);
        keep_ttl();
        pinned();
    }
    send!(WriteReply);

    /// As [`crate::Put::swap`].
    pub fn swap(self) -> Result<SwapReply, Error> {
        self.background.run(self.request.swap())?
    }
}

impl<K: AsRef<[u8]>> Request<'_, Delete<'_, K>> {
    options! { Delete:
        timeout(timeout: Duration);
        if_version(version: u64);
        if_value(value: impl AsRef<[u8]>);
    }
    send!(WriteReply);

    /// As [`crate::Delete::take`].
    pub fn take(self) -> Result<SwapReply, Error> {
        self.background.run(self.request.take())?
    }
}

impl<K: AsRef<[u8]>> Request<'_, Incr<'_, K>> {
    options! { Incr:
        ttl(ttl: Duration);
        expires_at(time: SystemTime);
        at_least(min: i64);
        at_most(max: i64);
        timeout(timeout: Duration);
    }
    send!(WriteReply);
}

impl<K: AsRef<[u8]>> Request<'_, Touch<'_, K>> {
    options! { Touch:
        expires_at(time: SystemTime);
        if_value(value: impl AsRef<[u8]>);
        timeout(timeout: Duration);
        ttl(ttl: Duration);
    }
    send!(WriteReply);
}

impl<K: AsRef<[u8]> + Sync> Request<'_, MultiGet<'_, K>> {
    read_options!(MultiGet);
    options! { MultiGet:
        no_failure_miss();
        database(database: u8);
    }
    send_all!(GetReply);
}

impl<T: PutItem + Sync> Request<'_, MultiPut<'_, T>> {
    options! { MultiPut:
        database(database: u8);
        timeout(timeout: Duration);
        if_absent();
    }
    send_all!(WriteReply);
}

impl<K: AsRef<[u8]> + Sync> Request<'_, MultiDelete<'_, K>> {
    options! { MultiDelete:
        database(database: u8);
        timeout(timeout: Duration);
    }
    send_all!(WriteReply);
}

/// A listing of keys or entries; see [`crate::Scan`].
#[must_use = "a scan does nothing until pages are asked for"]
#[derive(Debug, Clone)]
pub struct Scan {
    background: Arc<Background>,
    request: crate::Scan,
}

impl Scan {
    read_options!(Scan);
    options! { Scan:
        database(database: u8);
        prefix(prefix: impl AsRef<[u8]>);
        shard(shard: u16);
        resume(cursor: Cursor);
        page_size(entries: u32);
    }

    /// Fetches the page at `cursor`; see [`crate::Scan::page`].
    pub fn page(&self, cursor: Cursor) -> Result<ScanPage, Error> {
        self.background.run(self.request.page(cursor))?
    }

    /// Fetches the page at `cursor` with its collections; see [`crate::Scan::listing`].
    pub fn listing(&self, cursor: Cursor) -> Result<Listing, Error> {
        self.background.run(self.request.listing(cursor))?
    }

    /// The cursor of the first page.
    pub fn first(&self) -> Cursor {
        self.request.first()
    }

    /// Returns an iterator over the entries.
    pub fn iter(self) -> ScanIter {
        ScanIter {
            stream: self.request.stream(),
            background: self.background,
            is_over: false,
        }
    }
}

/// An iterator over the entries of a scan; see [`Scan::iter`]. It ends after an error.
#[derive(Debug)]
pub struct ScanIter {
    stream: ScanStream,
    background: Arc<Background>,
    is_over: bool,
}

impl ScanIter {
    /// The cursor from which a new scan returns every entry that this one has not yet yielded; `None` if the scan is complete.
    pub const fn cursor(&self) -> Option<Cursor> {
        self.stream.cursor()
    }

    /// As [`ScanStream::collections_passed`].
    pub const fn collections_passed(&self) -> u64 {
        self.stream.collections_passed()
    }
}

impl Iterator for ScanIter {
    type Item = Result<ScanEntry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        next(&self.background, self.stream.next(), &mut self.is_over)
    }
}

/// What comes next, or once why nothing does: whoever passes over errors would ask for ever.
fn next<T: Send>(
    background: &Background,
    coming: impl Future<Output = Option<Result<T, Error>>> + Send,
    is_over: &mut bool,
) -> Option<Result<T, Error>> {
    if *is_over {
        return None;
    }
    background.run(coming).unwrap_or_else(|error| {
        *is_over = true;
        Some(Err(error.into()))
    })
}

/// A watch of keys; see [`crate::Watch`].
#[must_use = "nothing is watched before it is started"]
#[derive(Debug, Clone)]
pub struct Watch {
    background: Arc<Background>,
    request: crate::Watch,
}

impl Watch {
    options! { Watch:
        keys_only();
        with_entries();
        resume(token: WatchToken);
        patience(max_outage: Duration);
    }

    /// Starts the watch; see [`crate::Watch::start`].
    pub fn start(self) -> Result<WatchIter, Error> {
        let stream = self.background.run(self.request.start())??;
        Ok(WatchIter {
            stream,
            background: self.background,
            is_over: false,
        })
    }
}

/// An iterator over the events of a watch. It blocks until the next event, and ends after an error.
#[derive(Debug)]
pub struct WatchIter {
    stream: WatchStream,
    background: Arc<Background>,
    is_over: bool,
}

impl WatchIter {
    /// The position from which to resume the watch; see [`WatchStream::token`].
    pub const fn token(&self) -> &WatchToken {
        self.stream.token()
    }
}

impl Iterator for WatchIter {
    type Item = Result<WatchEvent, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        next(&self.background, self.stream.next(), &mut self.is_over)
    }
}
