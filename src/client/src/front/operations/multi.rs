//! Builders of multi-key requests. Results come back in the order of the keys.

use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::txn::{Action, Step};
use generation_proto::{Condition, Opcode, request};

use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::reply::{GetReply, WriteReply};
use crate::core::session::SessionToken;
use crate::front::handle::Client;
use crate::front::requests::options::{Sending, common_options, database_option, miss_option, read_options, ttl_ms};
use crate::front::requests::scatter::{PerKey, Scatter, Source};

/// One item of a [`Client::multi_put`]: a pair of key and value, or an [`Item`].
pub trait PutItem {
    /// The key.
    fn key(&self) -> &[u8];
    /// The value.
    fn value(&self) -> &[u8];
    /// Time until the entry expires; `None`: it does not.
    fn ttl(&self) -> Option<Duration> {
        None
    }
}

impl<K: AsRef<[u8]>, V: AsRef<[u8]>> PutItem for (K, V) {
    fn key(&self) -> &[u8] {
        self.0.as_ref()
    }

    fn value(&self) -> &[u8] {
        self.1.as_ref()
    }
}

/// A reference to an item is one too.
impl<T: PutItem> PutItem for &T {
    fn key(&self) -> &[u8] {
        (*self).key()
    }

    fn value(&self) -> &[u8] {
        (*self).value()
    }

    fn ttl(&self) -> Option<Duration> {
        (*self).ttl()
    }
}

/// A key and a value, with a time to live if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item<K = Bytes, V = Bytes> {
    /// The key.
    pub key: K,
    /// The value.
    pub value: V,
    /// Time until the entry expires, in whole milliseconds and at least one; `None`: it does not.
    pub ttl: Option<Duration>,
}

impl<K, V> Item<K, V> {
    /// An item that does not expire.
    pub const fn new(key: K, value: V) -> Self {
        Self { key, value, ttl: None }
    }

    /// Time until the entry expires.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }
}

impl<K: AsRef<[u8]>, V: AsRef<[u8]>> PutItem for Item<K, V> {
    fn key(&self) -> &[u8] {
        self.key.as_ref()
    }

    fn value(&self) -> &[u8] {
        self.value.as_ref()
    }

    fn ttl(&self) -> Option<Duration> {
        self.ttl
    }
}

/// A read of several entries; see [`Client::multi_get`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct MultiGet<'c, K> {
    client: &'c Client,
    keys: Vec<K>,
    consistency: Option<Consistency>,
    timeout: Option<Duration>,
    database: u8,
    takes_failure_miss: bool,
}

impl<'c, K: AsRef<[u8]>> MultiGet<'c, K> {
    pub(crate) const fn new(client: &'c Client, keys: Vec<K>) -> Self {
        Self {
            client,
            keys,
            consistency: None,
            timeout: None,
            takes_failure_miss: true,
            database: client.database,
        }
    }

    common_options!();
    database_option!();
    read_options!();
    miss_option!();

    pub(crate) const fn len(&self) -> usize {
        self.keys.len()
    }

    /// Sends the request, and returns one result per key in the order given.
    pub async fn send(self) -> Vec<Result<GetReply, Error>>
    where
        K: Sync,
    {
        let inner = &self.client.inner;
        let consistency = self.consistency.as_ref().unwrap_or(&inner.settings.consistency);
        let keys = Keys(&self.keys);
        let scatter = Scatter::new(
            inner,
            Opcode::MultiGet,
            &keys,
            Condition::None,
            Some(consistency),
            self.timeout,
        );
        let results = scatter.in_database(self.database).run().await;
        let reply = |result: Result<PerKey, Error>| match result {
            Err(error) if self.takes_failure_miss => inner.failed_shards.miss_or(error),
            result => result.map(PerKey::into_get),
        };
        results.into_iter().map(reply).collect()
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for MultiGet<'c, K> {
    type Output = Vec<Result<GetReply, Error>>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A write of several entries; see [`Client::multi_put`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct MultiPut<'c, T> {
    client: &'c Client,
    items: Vec<T>,
    condition: Condition,
    timeout: Option<Duration>,
    database: u8,
}

impl<'c, T: PutItem> MultiPut<'c, T> {
    pub(crate) const fn new(client: &'c Client, items: Vec<T>) -> Self {
        Self {
            client,
            items,
            condition: Condition::None,
            timeout: None,
            database: client.database,
        }
    }

    common_options!();
    database_option!();

    /// Writes only the items whose keys are absent; the others fail with [`Rejected::ConditionFailed`](crate::Rejected::ConditionFailed).
    pub const fn if_absent(mut self) -> Self {
        self.condition = Condition::IfAbsent;
        self
    }

    pub(crate) const fn len(&self) -> usize {
        self.items.len()
    }

    /// Sends the request, and returns one result per item in the order given.
    pub async fn send(self) -> Vec<Result<WriteReply, Error>>
    where
        T: Sync,
    {
        let items = Items(&self.items);
        let inner = &self.client.inner;
        let scatter = Scatter::new(inner, Opcode::MultiPut, &items, self.condition, None, self.timeout);
        let results = scatter
            .in_database(self.database)
            .write(self.client.sessions.as_deref())
            .await;
        results
            .into_iter()
            .map(|result| result.map(PerKey::into_write))
            .collect()
    }
}

impl<'c, T: PutItem + Send + Sync + 'c> IntoFuture for MultiPut<'c, T> {
    type Output = Vec<Result<WriteReply, Error>>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A removal of several entries; see [`Client::multi_delete`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct MultiDelete<'c, K> {
    client: &'c Client,
    keys: Vec<K>,
    timeout: Option<Duration>,
    database: u8,
}

impl<'c, K: AsRef<[u8]>> MultiDelete<'c, K> {
    pub(crate) const fn new(client: &'c Client, keys: Vec<K>) -> Self {
        Self {
            client,
            keys,
            timeout: None,
            database: client.database,
        }
    }

    common_options!();
    database_option!();

    pub(crate) const fn len(&self) -> usize {
        self.keys.len()
    }

    /// Sends the request, and returns one result per key in the order given. [`WriteReply::found`] shows whether the key existed.
    pub async fn send(self) -> Vec<Result<WriteReply, Error>>
    where
        K: Sync,
    {
        let keys = Keys(&self.keys);
        let inner = &self.client.inner;
        let scatter = Scatter::new(inner, Opcode::MultiDelete, &keys, Condition::None, None, self.timeout);
        let results = scatter
            .in_database(self.database)
            .write(self.client.sessions.as_deref())
            .await;
        results
            .into_iter()
            .map(|result| result.map(PerKey::into_write))
            .collect()
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for MultiDelete<'c, K> {
    type Output = Vec<Result<WriteReply, Error>>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// Executes each step, a put, delete or expire that returns no value, as a transaction of its own. A node of protocol 1.15 is not sent
/// its steps, and their results are errors.
pub(crate) async fn write_steps(
    client: &Client,
    steps: &[Step<'_>],
    timeout: Duration,
) -> Vec<Result<WriteReply, Error>> {
    let steps = Steps(steps);
    let scatter = Scatter::new(
        &client.inner,
        Opcode::MultiTxn,
        &steps,
        Condition::None,
        None,
        Some(timeout),
    );
    let results = scatter
        .in_database(client.database)
        .write(client.sessions.as_deref())
        .await;
    results
        .into_iter()
        .map(|result| result.map(PerKey::into_write))
        .collect()
}

struct Steps<'s>(&'s [Step<'s>]);

impl Source for Steps<'_> {
    fn len(&self) -> usize {
        self.0.len()
    }

    fn item(&self, n: usize) -> request::Item<'_> {
        let Step { key, action, .. } = self.0[n];
        let value = match action {
            Action::Put { value, .. } => value,
            _ => &[],
        };
        let ttl_ms = None;
        request::Item { key, value, ttl_ms }
    }

    fn step(&self, n: usize) -> Option<Step<'_>> {
        Some(self.0[n])
    }
}

struct Keys<'k, K>(&'k [K]);

impl<K: AsRef<[u8]> + Sync> Source for Keys<'_, K> {
    fn len(&self) -> usize {
        self.0.len()
    }

    fn item(&self, n: usize) -> request::Item<'_> {
        request::Item {
            key: self.0[n].as_ref(),
            value: &[],
            ttl_ms: None,
        }
    }
}

struct Items<'k, T>(&'k [T]);

impl<T: PutItem + Sync> Source for Items<'_, T> {
    fn len(&self) -> usize {
        self.0.len()
    }

    fn item(&self, n: usize) -> request::Item<'_> {
        let item = &self.0[n];
        request::Item {
            key: item.key(),
            value: item.value(),
            ttl_ms: item.ttl().map(ttl_ms),
        }
    }
}
