//! The client as callers hold it: how it is built, and one method for each operation.

#[cfg(feature = "internal")]
mod internal;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::backup::Backup;
use generation_proto::cluster::Verb;
use generation_proto::diagnostics::{Report, Topic};
use generation_proto::reply::Stat;
use generation_proto::trace::TraceContext;
use generation_proto::{Map, Operation, RequestOptions};

use super::config::{ClientConfig, Credential};
use super::handle::Client;
use super::locks::lock::{Election, Lock};
use super::operations::collection::{LoadCollection, ReadCollection};
use super::operations::multi::{MultiDelete, MultiGet, MultiPut, PutItem};
use super::operations::ops::{Delete, Get, Incr, Put, Touch};
use super::operations::prefix::DeletePrefix;
use super::operations::transaction::{Transact, Update};
use super::ordered::OrderedScan;
use super::requests::attempt::{TRACE, To};
use super::scan::Scan;
use super::state::seeds::{Resolve, Resolver};
use super::state::{FOREVER, Inner, Settings};
use super::transport::tls::Identity;
use super::transport::tunnel::Transport;
use super::watches::near::Near;
use super::watches::watch::Watch;
use crate::core::collection::CollectionItem;
use crate::core::consistency::Consistency;
use crate::core::error::{ConnectError, Error, NotSent};
use crate::core::hedge::HedgePolicy;
use crate::core::metrics::{DetourMetrics, Metrics, SocketMetrics};
use crate::core::reply::{Meta, NodeStats};
use crate::core::retry::RetryPolicy;
use crate::core::session::SessionToken;
use crate::core::transaction::Transaction;

/// Time allowed for a request unless set otherwise.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a connection attempt unless set otherwise.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time between two looks at the map without a reason, unless set otherwise.
const DEFAULT_REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// Shortest such time.
const SHORTEST_REFRESH_INTERVAL: Duration = Duration::from_millis(10);

impl Client {
    /// Returns a builder for a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Connects with the default options to the cluster that [`ClientConfig::from_env`] finds.
    pub async fn from_env() -> Result<Self, ConnectError> {
        ClientBuilder::from_env()?.connect().await
    }

    /// Returns a client whose writes are executed exactly once, even if they are retried. For example, an `incr` whose reply was lost
    /// counts once.
    ///
    /// Each write gets a sequence number in a session. The first write to a shard opens the session, which costs one extra write. A
    /// write in doubt is retried with the same number until its timeout, and the shard returns the original result. [`Error::InDoubt`]
    /// remains possible if the write times out or its session ends. A session ends after ten idle minutes, or with [`Client::close`].
    ///
    /// The new client shares connections and routes with this one, and all such clients share their sessions. So the call is as
    /// cheap as a clone, and can be made for each write.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// let client = client.exactly_once();
    /// assert_eq!(client.incr("visits", 1).await?.counter, 1);
    /// client.close().await;
    /// # Ok(())
    /// # });
    /// ```
    #[must_use]
    pub fn exactly_once(&self) -> Self {
        Self {
            sessions: Some(Arc::clone(&self.inner.sessions)),
            ..self.clone()
        }
    }

    /// Returns a client of a numbered database, from 0 to 15, as Redis clients choose one with `SELECT`. Its reads, writes,
    /// transactions, scans, watches and locks are about the keys of that database. A higher number makes every such request fail.
    ///
    /// The new client shares connections, sessions and the near cache with this one.
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// let sessions = client.in_database(1);
    /// sessions.put("user:7", "signed in").await?;
    /// assert!(!client.get("user:7").await?.is_found());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn in_database(&self, database: u8) -> Self {
        Self {
            database,
            ..self.clone()
        }
    }

    /// The database of this client's keys; see [`Client::in_database`].
    pub const fn database(&self) -> u8 {
        self.database
    }

    /// Reads an entry. A value above 8 MiB comes from the leader in pieces, each with the whole timeout.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// assert!(!client.get("k").await?.is_found());
    /// client.put("k", "v").await?;
    /// let read = client.get("k").linearizable().await?;
    /// assert_eq!(read.value().unwrap(), "v");
    /// println!("version {}, shard {}, node {}", read.version(), read.meta.shard, read.meta.node);
    /// # Ok(())
    /// # });
    /// ```
    pub fn get<K: AsRef<[u8]>>(&self, key: K) -> Get<'_, K> {
        Get::new(self, key)
    }

    /// Writes an entry. Without [`Put::ttl`] it does not expire, even if the previous entry did.
    ///
    /// A value above 8 MiB is sent in pieces, each with the whole timeout, and appears at once.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// use generation_client::{Error, Rejected};
    ///
    /// let written = client.put("lock", "mine").if_absent().await?;
    /// match client.put("lock", "yours").if_absent().await {
    ///     Err(Error::Rejected(Rejected::ConditionFailed { current })) => assert_eq!(current, written.version()),
    ///     other => panic!("{other:?}"),
    /// }
    /// # Ok(())
    /// # });
    /// ```
    pub fn put<K: AsRef<[u8]>, V: AsRef<[u8]>>(&self, key: K, value: V) -> Put<'_, K, V> {
        Put::new(self, key, value)
    }

    /// Removes an entry.
    pub fn delete<K: AsRef<[u8]>>(&self, key: K) -> Delete<'_, K> {
        Delete::new(self, key)
    }

    /// Adds `delta` to an ASCII decimal number. An absent key counts as 0, and the time to live is unchanged.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// assert_eq!(client.incr("visits", 1).await?.counter, 1);
    /// assert_eq!(client.incr("visits", 41).await?.counter, 42);
    /// # Ok(())
    /// # });
    /// ```
    pub fn incr<K: AsRef<[u8]>>(&self, key: K, delta: i64) -> Incr<'_, K> {
        Incr::new(self, key, delta)
    }

    /// Sets the time to live of an entry ([`Touch::ttl`]), or removes it.
    pub fn touch<K: AsRef<[u8]>>(&self, key: K) -> Touch<'_, K> {
        Touch::new(self, key)
    }

    /// Reads several entries, with one result per key in the order given.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// client.put("b", "2").await?;
    /// let keys = ["a", "b"];
    /// for (key, result) in keys.iter().zip(client.multi_get(keys).await) {
    ///     println!("{key}: {:?}", result?.into_value());
    /// }
    /// # Ok(())
    /// # });
    /// ```
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGet<'_, K> {
        MultiGet::new(self, keys.into_iter().collect())
    }

    /// Writes several entries, with one result per item in the order given. The writes are not atomic as a group. An item is a
    /// key-value pair, or an [`crate::Item`] with a time to live.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// use std::time::Duration;
    /// use generation_client::Item;
    ///
    /// for result in client.multi_put([("a", "1"), ("b", "2")]).await {
    ///     result?;
    /// }
    /// let minute = Duration::from_secs(60);
    /// client.multi_put([Item::new("c", "3").ttl(minute), Item::new("d", "4")]).await;
    /// # Ok(())
    /// # });
    /// ```
    pub fn multi_put<T: PutItem>(&self, items: impl IntoIterator<Item = T>) -> MultiPut<'_, T> {
        MultiPut::new(self, items.into_iter().collect())
    }

    /// Removes several entries, with one result per key in the order given. The removals are not atomic as a group.
    pub fn multi_delete<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MultiDelete<'_, K> {
        MultiDelete::new(self, keys.into_iter().collect())
    }

    /// Executes a transaction atomically. One that only reads is linearizable, and does not go through the log.
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// use generation_client::{Condition, Op, Transaction};
    ///
    /// let order = Transaction::new()
    ///     .when("{shop}:order:7", Condition::Absent)
    ///     .then(Op::incr("{shop}:stock", -1).at_least(0))
    ///     .then(Op::put("{shop}:order:7", "placed"))
    ///     .otherwise(Op::get("{shop}:order:7"));
    /// let reply = client.transaction(&order).await?;
    /// println!("new: {}, results: {:?}", reply.succeeded, reply.results);
    /// # Ok(())
    /// # }
    /// ```
    pub const fn transaction<'c>(&'c self, transaction: &'c Transaction) -> Transact<'c> {
        Transact::new(self, transaction)
    }

    /// Reads keys of one slot, computes writes from them, and commits those if the keys are unchanged. It retries on conflict; see
    /// [`Update::run`].
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// use generation_client::{Error, Op};
    ///
    /// let update = client.update(["log"]).run(|entries, writes| {
    ///     let old = entries[0].as_ref().map_or(&[][..], |entry| &entry.value);
    ///     writes.push(Op::put("log", [old, b"one more line\n"].concat()));
    ///     Ok::<_, Error>(())
    /// });
    /// update.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn update<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Update<'_, K> {
        Update::new(self, keys.into_iter().collect())
    }

    /// Removes all keys that begin with `prefix`, which must not be empty, and returns their number.
    ///
    /// The nodes delete in bounded steps, and the deletion continues after a failover. It is not atomic: every key that existed at the
    /// start and was not written since is removed, and a key written meanwhile may or may not be.
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> DeletePrefix<'_> {
        DeletePrefix::new(self, Some(prefix.as_ref().to_vec()))
    }

    /// As [`Client::delete_prefix`], for every key.
    pub const fn delete_all(&self) -> DeletePrefix<'_> {
        DeletePrefix::new(self, None)
    }

    /// A lock, kept in the key `name`. Its entry is pinned, so it is never evicted, and it expires if its holder dies.
    ///
    /// ```no_run
    /// # async fn write_report(token: u64) {}
    /// # async fn example(client: generation_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let guard = client.lock("locks/report").acquire().await?;
    /// tokio::select! {
    ///     () = write_report(guard.token()) => {}
    ///     lost = guard.lost() => return Err(lost.into()),
    /// }
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Lock {
        Lock::new(self, name.as_ref())
    }

    /// A leader election, kept in the key `name`.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election(self.lock(name))
    }

    /// Reads a hash, set, sorted set, list or stream. A string is [`Rejected::WrongType`](crate::Rejected::WrongType).
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// use generation_client::{CollectionItem, CollectionKind};
    ///
    /// let scores = [CollectionItem::scored("ada", 3.0), CollectionItem::scored("bob", 1.5)];
    /// client.load_collection("scores", CollectionKind::SortedSet, &scores).await?;
    /// let read = client.collection("scores").await?.unwrap();
    /// assert_eq!((&read.items[0].name[..], read.items[0].score()), (&b"bob"[..], Some(1.5)));
    /// # Ok(())
    /// # }
    /// ```
    pub const fn collection<K: AsRef<[u8]>>(&self, key: K) -> ReadCollection<'_, K> {
        ReadCollection::new(self, key)
    }

    /// Replaces whatever a key holds by a collection. In a stream, a group must come before its consumers and pending entries.
    ///
    /// Up to 256 KiB and 16,384 items are written atomically. More are written in parts, and readers see the collection grow.
    pub const fn load_collection<'c, K: AsRef<[u8]>>(
        &'c self,
        key: K,
        kind: generation_proto::collection::Kind,
        items: &'c [CollectionItem],
    ) -> LoadCollection<'c, K> {
        LoadCollection::new(self, key, kind, items)
    }

    /// Lists keys, of the whole cluster or of one shard. [`Scan::listing`] tells strings from collections.
    pub fn keys(&self) -> Scan {
        Scan::keys(Arc::clone(&self.inner)).database(self.database)
    }

    /// Lists the keys and values of strings, of the whole cluster or of one shard. It passes over collections, which [`Scan::listing`]
    /// names and [`ScanStream::collections_passed`](crate::ScanStream::collections_passed) counts.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// use futures_util::TryStreamExt;
    ///
    /// client.multi_put([("user:1", "Ada"), ("user:2", "Bob"), ("job:1", "x")]).await;
    /// let mut users = client.entries().prefix("user:").stream();
    /// let mut count = 0;
    /// while let Some(entry) = users.try_next().await? {
    ///     println!("{:?} = {:?}", entry.key, entry.value);
    ///     count += 1;
    /// }
    /// assert_eq!(count, 2);
    /// # Ok(())
    /// # });
    /// ```
    pub fn entries(&self) -> Scan {
        Scan::entries(Arc::clone(&self.inner)).database(self.database)
    }

    /// Lists a range of keys in order. The database must be ordered: `generation database set N --ordered`.
    pub fn ordered_keys(&self) -> OrderedScan {
        OrderedScan::new(Arc::clone(&self.inner), false).database(self.database)
    }

    /// As [`Client::ordered_keys`], with the values of strings. A collection is listed with its kind instead.
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// let newest = client.ordered_entries().prefix("{chat:7}:").descending().limit(50);
    /// let page = newest.page().await?;
    /// for message in &page.entries {
    ///     println!("{:?} = {:?}", message.key, message.value);
    /// }
    /// if let Some(last) = page.next {
    ///     let older = newest.after(last).page().await?;
    ///     println!("{} older messages", older.entries.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn ordered_entries(&self) -> OrderedScan {
        OrderedScan::new(Arc::clone(&self.inner), true).database(self.database)
    }

    /// Watches all keys that begin with `prefix`. Every change by any client is delivered, including evictions and expiries.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// use futures_util::TryStreamExt;
    /// use generation_client::WatchEvent;
    ///
    /// let mut users = client.watch("user:").start().await?;
    /// client.put("user:1", "Ada").await?;
    /// while let Some(event) = users.try_next().await? {
    ///     if let WatchEvent::Change(change) = event {
    ///         println!("{:?} is {:?}", change.key, change.value);
    ///         break;
    ///     }
    /// }
    /// // Store the token to resume after a restart.
    /// let kept = users.token().to_string();
    /// let users = client.watch("user:").resume(kept.parse()?).start().await?;
    /// # Ok(())
    /// # });
    /// ```
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Watch {
        Watch::new(Arc::clone(&self.inner), self.database, prefix.as_ref(), false)
    }

    /// Watches one key.
    pub fn watch_key(&self, key: impl AsRef<[u8]>) -> Watch {
        Watch::new(Arc::clone(&self.inner), self.database, key.as_ref(), true)
    }

    /// Fetches the cluster map from a node. The client uses it for routing from then on.
    pub async fn map(&self) -> Result<Map, Error> {
        self.inner.refresh(None).await?;
        Ok(self.inner.current_map())
    }

    /// How many shards the cluster was founded with, by the known map. Those with higher numbers were split off.
    #[must_use]
    pub fn founding_shards(&self) -> u16 {
        let routes = self.inner.read_routes();
        routes.placement().founding().unwrap_or(routes.shards())
    }

    /// The client's cached cluster map. It sends no request.
    pub fn known_map(&self) -> Map {
        self.inner.current_map()
    }

    /// The client's counters and its view of each node. It sends no request; [`Client::stats`] fetches the nodes' own counters.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// client.get("k").await?;
    /// let metrics = client.metrics();
    /// for node in &metrics.nodes {
    ///     println!("node {}: {} requests, reads take {:?}, {}", node.node, node.requests, node.latency, node.breaker.name());
    /// }
    /// assert_eq!((metrics.retries, metrics.hedges), (0, 0));
    /// # Ok(())
    /// # });
    /// ```
    pub fn metrics(&self) -> Metrics {
        Metrics {
            near: self.near.as_ref().map(|near| near.metrics()),
            ..self.inner.metrics()
        }
    }

    /// The metrics of requests that do not go straight to a node's own address, as behind a published port or over TCP. It sends no request.
    pub fn detours(&self) -> DetourMetrics {
        self.inner.detours()
    }

    /// The nodes that this client refuses, because the access policy has revoked the certificate that they showed last. It sends no request.
    pub fn revoked_nodes(&self) -> Vec<u64> {
        self.inner.connections.revocations().nodes()
    }

    /// The counters of the client's UDP sockets. It sends no request.
    pub fn socket_metrics(&self) -> SocketMetrics {
        self.inner.connections.sockets.metrics()
    }

    /// Fetches the counters of every node, with one result per node in the order of the map. A lazy client that cannot get
    /// a map returns none.
    pub async fn stats(&self) -> Vec<(u64, Result<NodeStats, Error>)> {
        let _ = self.inner.wait_for_map(None).await;
        let nodes: Vec<u64> = self.inner.current_map().nodes.iter().map(|node| node.id).collect();
        let asked = nodes.iter().map(|&node| self.stats_of(node));
        let answers = futures_util::future::join_all(asked).await;
        nodes.into_iter().zip(answers).collect()
    }

    /// Fetches the counters of one node.
    pub async fn stats_of(&self, node: u64) -> Result<NodeStats, Error> {
        let answer = self
            .inner
            .call(To::Node(node), Operation::Stats, RequestOptions::default(), None, None)
            .await?;
        let body = answer.body();
        let stats: Result<Vec<_>, _> = Stat::decode_all(&body)
            .map(|stat| stat.map(|stat| (stat.name.to_owned(), stat.value)))
            .collect();
        Ok(NodeStats {
            node,
            addr: answer.peer().to_owned(),
            stats: stats.map_err(|error| answer.malformed(&error))?,
        })
    }

    /// Fetches one node's slow requests, and its hottest and largest keys. It requires an administrator's certificate.
    pub async fn diagnostics_of(&self, node: u64) -> Result<Report, Error> {
        let operation = Operation::Diagnostics(Topic::Requests);
        let options = RequestOptions::default();
        let answer = self.inner.call(To::Node(node), operation, options, None, None).await?;
        Report::decode(&answer.body()).map_err(|error| answer.malformed(&error))
    }

    /// Awaits `work`, and sends `context` with the requests that it makes, so that nodes which export traces record them as children of
    /// that span. Tasks that `work` spawns do not inherit the context.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::example(async |client| {
    /// let context = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
    /// generation_client::Client::traced(context, client.put("greeting", "hello")).await?;
    /// # Ok(())
    /// # });
    /// ```
    pub async fn traced<F: IntoFuture>(context: TraceContext, work: F) -> F::Output {
        TRACE.scope(context, work.into_future()).await
    }

    /// Makes one node write a snapshot of its replica of a shard. It has every write that was acknowledged before the call, unless
    /// that replica cannot reach a majority or lags far behind. Once the snapshot is durable, the call
    /// returns the index of its last log entry. That can take long, so the call has its own `timeout`. It requires an administrator's
    /// certificate.
    pub async fn take_snapshot(&self, node: u64, shard: u16, timeout: Duration) -> Result<u64, Error> {
        let take = Operation::TakeSnapshot { shard };
        let options = RequestOptions::default();
        let answer = self
            .inner
            .call(To::Node(node), take, options, None, Some(timeout))
            .await?;
        Ok(answer.meta.index)
    }

    /// Makes one node move its replica of a shard to another of its cores, and waits for at most `timeout` until it runs there.
    /// Clients follow the move automatically. It requires an administrator's certificate.
    pub async fn move_shard(&self, node: u64, shard: u16, core: u16, timeout: Duration) -> Result<(), Error> {
        let to = Operation::MoveShard { shard, core };
        let options = RequestOptions::default();
        self.inner
            .call(To::Node(node), to, options, None, Some(timeout))
            .await
            .map_err(Error::of_idempotent_change)?;
        Ok(())
    }

    /// Sends a cluster administration request ([`generation_proto::cluster`]) to the given node, or to any, and returns the body of
    /// the reply. Every change is idempotent, and is repeated until the timeout. One that may have taken effect fails with
    /// [`Error::InDoubt`]. It requires an administrator's certificate.
    pub async fn ask_cluster(&self, node: Option<u64>, verb: Verb, body: &[u8]) -> Result<Bytes, Error> {
        let operation = Operation::Cluster { verb, body };
        let answer = self
            .inner
            .call(
                node.map_or(To::Any, To::Node),
                operation,
                RequestOptions::default(),
                None,
                None,
            )
            .await
            .map_err(Error::of_idempotent_change)?;
        Ok(answer.body())
    }

    /// Sends a request about this client's permissions or the access policy ([`generation_proto::access`]) to the given node, or to
    /// any, and returns the body of the reply.
    pub async fn ask_access(
        &self,
        node: Option<u64>,
        verb: generation_proto::access::Verb,
        body: &[u8],
    ) -> Result<Bytes, Error> {
        let to = node.map_or(To::Any, To::Node);
        let operation = Operation::Access { verb, body };
        let answer = self.inner.call(to, operation, RequestOptions::default(), None, None);
        Ok(answer.await.map_err(Error::of_idempotent_change)?.body())
    }

    /// Sends a backup or restore request ([`generation_proto::backup`]) to `node`, or else to the leader of the request's shard, and
    /// waits for at most `timeout` for the reply. It requires an administrator's certificate.
    pub async fn ask_backup(
        &self,
        node: Option<u64>,
        request: Backup,
        timeout: Duration,
    ) -> Result<(Meta, Bytes), Error> {
        let to = node.map(To::Node).or(request.shard().map(To::Shard)).unwrap_or(To::Any);
        let options = RequestOptions::default();
        let answer = self
            .inner
            .call(to, Operation::Backup(request), options, None, Some(timeout))
            .await?;
        Ok((answer.meta, answer.body()))
    }

    /// Pings any node, and returns the round-trip time.
    pub async fn ping(&self) -> Result<Duration, Error> {
        self.ping_to(To::Any).await
    }

    /// Pings one node, and returns the round-trip time.
    pub async fn ping_node(&self, node: u64) -> Result<Duration, Error> {
        self.ping_to(To::Node(node)).await
    }

    async fn ping_to(&self, to: To) -> Result<Duration, Error> {
        let start = tokio::time::Instant::now();
        let ping = Operation::Ping { payload: b"generation" };
        let answer = self.inner.call(to, ping, RequestOptions::default(), None, None).await?;
        if answer.body() != b"generation"[..] {
            return Err(NotSent::Protocol {
                peer: answer.peer().to_owned(),
                reason: "the echo of a ping differs from what was sent".to_owned(),
            }
            .into());
        }
        Ok(start.elapsed())
    }

    /// A token for everything that this client has seen, in all shards. Another client that reads with it sees a state at least as
    /// recent.
    pub fn session_token(&self) -> SessionToken {
        self.inner.session_token()
    }

    /// The capacity used by requests in flight on all connections, in units of 4 KiB and at least one per request. Each connection has
    /// 8,192 units; when they are used up, requests wait in the client.
    pub fn in_flight(&self) -> usize {
        self.inner.permits_taken()
    }

    /// The retries left in the budget. A value near 0 means that many requests are failing.
    pub fn retries_left(&self) -> u32 {
        self.inner.retries_left()
    }

    /// Closes this client and all that share its connections, within about two seconds.
    ///
    /// It finishes the release of every lock whose guard was dropped, ends the sessions, and notifies the nodes. Watches and waits for
    /// locks end with [`NotSent::Closed`], and requests in flight fail. A guard that is still alive reports its lock as lost. That lock is
    /// left to expire, because the work that it protects may still run. The keys of all registrations are removed.
    pub async fn close(&self) {
        self.inner.close().await;
    }
}

/// The configuration of a [`Client`]: its cluster, credentials, timeouts and policies.
#[derive(Debug, Clone)]
pub struct ClientBuilder {
    seeds: Vec<String>,
    resolver: Resolver,
    refresh_interval: Option<Duration>,
    cluster: String,
    ca: Option<Credential>,
    certificate: Option<Credential>,
    key: Option<Credential>,
    name: Option<String>,
    timeout: Option<Duration>,
    connect_timeout: Option<Duration>,
    transport: Transport,
    retry: RetryPolicy,
    hedge: Option<HedgePolicy>,
    consistency: Consistency,
    follower_reads: bool,
    zone: Option<String>,
    near: Option<(Vec<u8>, usize)>,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            seeds: Vec::new(),
            resolver: Resolver::default(),
            refresh_interval: None,
            cluster: String::new(),
            ca: None,
            certificate: None,
            key: None,
            name: None,
            timeout: None,
            connect_timeout: None,
            transport: Transport::Auto,
            retry: RetryPolicy::default(),
            hedge: Some(HedgePolicy::default()),
            consistency: Consistency::default(),
            follower_reads: true,
            zone: None,
            near: None,
        }
    }
}

impl ClientBuilder {
    /// Returns a builder with the configuration that [`ClientConfig::from_env`] finds.
    pub fn from_env() -> Result<Self, ConnectError> {
        let config = ClientConfig::from_env().map_err(|error| ConnectError::Config(error.to_string()))?;
        Ok(Self::default().config(config))
    }

    /// Sets the cluster name, seeds and credentials from a configuration file.
    #[must_use]
    pub fn config(mut self, config: ClientConfig) -> Self {
        self.cluster = config.cluster;
        self.ca = Some(config.ca.into());
        self.certificate = Some(config.certificate.into());
        self.key = Some(config.key.into());
        self.zone = config.zone;
        self.seeds(config.seeds)
    }

    /// Adds a seed node, as `HOST:PORT`. One reachable seed is enough to discover the other nodes. A name may resolve to several
    /// addresses, of one node or of many.
    #[must_use]
    pub fn seed(mut self, seed: impl Into<String>) -> Self {
        // A URL with a password is no address, and errors and `Debug` would repeat it.
        self.seeds.push(crate::secret::shown(&seed.into()).to_owned());
        self
    }

    /// Replaces the list of seed nodes.
    #[must_use]
    pub fn seeds<S: Into<String>>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        self.seeds.clear();
        seeds.into_iter().fold(self, Self::seed)
    }

    /// The resolver for seed names; the system's by default. It is called when the client connects, whenever no node in the map
    /// responds, and every [`ClientBuilder::refresh_interval`].
    #[must_use]
    pub fn resolver(mut self, resolve: impl Resolve + 'static) -> Self {
        self.resolver = Resolver::new(resolve);
        self
    }

    /// How often the client fetches the map and resolves the seeds in the background. The default is about a minute, and the minimum
    /// 10 ms.
    #[must_use]
    pub const fn refresh_interval(mut self, interval: Duration) -> Self {
        self.refresh_interval = Some(interval);
        self
    }

    /// The cluster's name. Nodes of other clusters are rejected.
    #[must_use]
    pub fn cluster(mut self, cluster: impl Into<String>) -> Self {
        self.cluster = cluster.into();
        self
    }

    /// Certificate of the authority that signed the nodes' certificates.
    #[must_use]
    pub fn ca(mut self, ca: impl Into<Credential>) -> Self {
        self.ca = Some(ca.into());
        self
    }

    /// This client's certificate, followed by any intermediate certificates.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<Credential>) -> Self {
        self.certificate = Some(certificate.into());
        self
    }

    /// The private key of this client's certificate.
    #[must_use]
    pub fn key(mut self, key: impl Into<Credential>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// The client's name in the nodes' logs, truncated to 255 bytes.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The timeout of a request, including its retries; 5 s by default. Each request can override it.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// The timeout of one connection attempt; 3 s by default.
    #[must_use]
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = Some(timeout);
        self
    }

    /// How the nodes are reached. By default the client uses UDP, falls back to a tunnel over TCP while no node answers there, and returns
    /// to UDP when that works. [`Client::detours`] shows which is in use.
    #[must_use]
    pub const fn transport(mut self, transport: Transport) -> Self {
        self.transport = transport;
        self
    }

    /// The backoff and the budget of retries.
    #[must_use]
    pub const fn retry(mut self, policy: RetryPolicy) -> Self {
        self.retry = policy;
        self
    }

    /// Whether and when a slow `get` is also sent to a second replica. By default, `session` and `stale` reads are hedged after the
    /// 95th percentile of recent latencies, and linearizable reads are not hedged ([`HedgePolicy::linearizable`]). Each hedge is
    /// charged to the budget of [`ClientBuilder::retry`].
    #[must_use]
    pub const fn hedge(mut self, policy: Option<HedgePolicy>) -> Self {
        self.hedge = policy;
        self
    }

    /// The consistency level of reads that do not set their own; linearizable by default.
    #[must_use]
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Whether session and stale reads are spread over all replicas, and linearizable ones stay in the [zone](Self::zone); `true` by
    /// default. If `false`, they go to the leader, and to a follower only if the leader fails.
    #[must_use]
    pub const fn follower_reads(mut self, spread: bool) -> Self {
        self.follower_reads = spread;
        self
    }

    /// The client's zone, named as in the nodes' configuration. Session and stale reads prefer a responsive replica in the same zone.
    /// So do linearizable reads and read-only commands, in a store with three copies and a database without leases.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Enables the near cache: entries whose keys begin with `prefix` (all, if it is empty) are cached in this process, in at most
    /// `bytes`, and invalidated by a watch. The cache serves these reads without a request:
    ///
    /// - `stale` reads, if the cached state was current within the bound. This needs one read per shard from a node in that period, of
    ///   any key.
    /// - `session` and `read_your_writes` reads, if the watch has caught up with the session. Their age has no bound.
    ///
    /// Linearizable reads, the default, always go to the cluster. A reply shows whether it came from the cache
    /// ([`crate::Meta::is_near`]) and how old it may be ([`crate::Meta::age_ms`]). The client receives every change of a key with this
    /// prefix, so use the cache for keys that are read far more often than written. The databases that the client reads through the
    /// cache get equal shares of `bytes`.
    ///
    /// ```
    /// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
    /// # fake::building_example(async |builder| {
    /// use std::time::Duration;
    ///
    /// // `builder` is `Client::builder().config(ClientConfig::load(".generation/client.toml")?)`.
    /// let client = builder.near_cache("config:", 16 << 20).connect().await?;
    /// client.put("config:limit", "10").await?;
    /// while !client.get("config:limit").stale(Duration::from_secs(60)).await?.meta.is_near {}
    /// assert!(client.metrics().near.unwrap().hits > 0);
    /// # Ok(())
    /// # });
    /// ```
    #[must_use]
    pub fn near_cache(mut self, prefix: impl AsRef<[u8]>, bytes: usize) -> Self {
        self.near = Some((prefix.as_ref().to_vec(), bytes));
        self
    }

    /// Connects to a seed and fetches the map. Connections to the other nodes are opened when they are needed.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        self.open(false).await
    }

    /// Returns a client at once, also while the cluster is down, and also outside a runtime. It fails only if the configuration or the
    /// credentials are unusable.
    ///
    /// The client connects in the background. Until then, a request waits within its timeout, and fails with [`Error::NotSent`], and
    /// [`Client::known_map`] has no nodes.
    pub fn connect_lazy(mut self) -> Result<Client, ConnectError> {
        let near = self.near.take();
        let (identity, settings) = self.validate(false)?;
        Ok(start(Inner::without_map(identity, settings)?, near))
    }

    async fn open(mut self, is_direct: bool) -> Result<Client, ConnectError> {
        let near = self.near.take();
        let (identity, settings) = self.validate(is_direct)?;
        Ok(start(Box::pin(Inner::connect(identity, settings)).await?, near))
    }

    fn validate(self, is_direct: bool) -> Result<(Identity, Settings), ConnectError> {
        if self.cluster.is_empty() {
            return Err(ConnectError::Config(
                "the cluster's name is missing (`cluster`)".to_owned(),
            ));
        }
        if self.seeds.is_empty() {
            return Err(ConnectError::Config(
                "no seeds: name at least one node as HOST:PORT (`seeds`)".to_owned(),
            ));
        }
        let Some(ca) = &self.ca else {
            return Err(ConnectError::Config("the CA certificate is missing (`ca`)".to_owned()));
        };
        let identity = Identity::load(&self.cluster, ca, self.certificate.as_ref(), self.key.as_ref())?;
        let mut name = self
            .name
            .unwrap_or_else(|| concat!("generation-client/", env!("CARGO_PKG_VERSION")).to_owned());
        name.truncate(name.floor_char_boundary(generation_proto::limits::MAX_NAME_LEN));
        let settings = Settings {
            cluster: self.cluster,
            seeds: self.seeds,
            resolver: self.resolver,
            refresh_interval: self
                .refresh_interval
                .unwrap_or(DEFAULT_REFRESH_INTERVAL)
                .max(SHORTEST_REFRESH_INTERVAL),
            name,
            timeout: self.timeout.unwrap_or(DEFAULT_TIMEOUT),
            connect_timeout: self.connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT).min(FOREVER),
            transport: self.transport,
            retry: self.retry,
            hedge: self.hedge,
            consistency: self.consistency,
            follower_reads: self.follower_reads,
            zone: self.zone.filter(|zone| !zone.is_empty()),
            is_direct,
        };
        Ok((identity, settings))
    }
}

/// Starts the background tasks of a new client.
fn start(inner: Inner, near: Option<(Vec<u8>, usize)>) -> Client {
    let inner = Arc::new(inner);
    inner.ensure_background();
    Client {
        near: near.map(|(prefix, bytes)| Near::start(&inner, 0, &prefix, bytes)),
        inner,
        sessions: None,
        hints: Arc::default(),
        database: 0,
    }
}
