//! Requests about one key: each is a value that gathers options and runs when it is awaited.

use std::future::IntoFuture;
use std::time::{Duration, SystemTime};

use generation_proto::limits::DEFAULT_MAX_VALUE_LEN;
use generation_proto::txn::Expiry;
use generation_proto::{Condition as Wire, Operation, RequestOptions};
use tokio::time::Instant;

use super::long;
use super::transaction::{self, execute_alone};
use crate::core::consistency::Consistency;
use crate::core::error::{Error, Rejected};
use crate::core::reply::{GetReply, SwapReply, WriteReply};
use crate::core::session::SessionToken;
use crate::core::transaction::{Condition, Op};
use crate::front::connections::answer::Answer;
use crate::front::handle::Client;
use crate::front::requests::dispatch::check_key;
use crate::front::requests::options::{Sending, common_options, miss_option, read_options, ttl_ms};
use crate::front::requests::pieces::is_too_long;
use crate::front::routing::placement::Route;

/// A write with an option that only a transaction's operation has. Other writes keep their shorter encoding.
type Extended = Option<Box<Op>>;

/// A read of one entry; see [`Client::get`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct Get<'c, K> {
    client: &'c Client,
    key: K,
    consistency: Option<Consistency>,
    timeout: Option<Duration>,
    takes_failure_miss: bool,
}

impl<'c, K: AsRef<[u8]>> Get<'c, K> {
    pub(crate) const fn new(client: &'c Client, key: K) -> Self {
        Self {
            client,
            key,
            consistency: None,
            timeout: None,
            takes_failure_miss: true,
        }
    }

    common_options!();
    read_options!();
    miss_option!();

    /// Sends the request.
    pub async fn send(self) -> Result<GetReply, Error> {
        let inner = &self.client.inner;
        let key = self.key.as_ref();
        check_key(key)?;
        let database = self.client.database;
        let consistency = self.consistency.as_ref().unwrap_or(&inner.settings.consistency);
        let near = self.client.near.as_ref();
        let near = near.filter(|_| consistency.is_any_replicas());
        let get = |route: Route, timeout| async move {
            let Some(near) = near else {
                return inner.get(route, key, consistency, timeout).await;
            };
            // Boxed, so that it does not make every read's future larger.
            Box::pin(near.get(inner, (route, key), consistency, timeout)).await
        };
        match inner.routed((database, key), self.timeout, get).await {
            Err(error) if is_too_long(&error) => {}
            // The near cache has seen only the error, so it keeps nothing.
            Err(error) if self.takes_failure_miss => return inner.failed_shards.miss_or(error),
            result => return result,
        }
        read_long(self.client, key, self.timeout).await
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for Get<'c, K> {
    type Output = Result<GetReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A write of one entry; see [`Client::put`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct Put<'c, K, V> {
    client: &'c Client,
    key: K,
    value: V,
    options: RequestOptions,
    extended: Extended,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>, V: AsRef<[u8]>> Put<'c, K, V> {
    pub(crate) fn new(client: &'c Client, key: K, value: V) -> Self {
        Self {
            client,
            key,
            value,
            options: RequestOptions::default(),
            extended: None,
            timeout: None,
        }
    }

    common_options!();

    /// The time to live, in whole milliseconds and at least one. It starts when the cluster accepts the write.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl_ms = Some(ttl_ms(ttl));
        if let Some(op) = &mut self.extended {
            op.expiry = None;
        }
        self
    }

    /// Writes only if the key is absent; else [`Rejected::ConditionFailed`].
    pub const fn if_absent(mut self) -> Self {
        self.options.condition = Wire::IfAbsent;
        self
    }

    /// Writes only if the entry has this version (0: only if it is absent); else [`Rejected::ConditionFailed`].
    pub const fn if_version(mut self, version: u64) -> Self {
        self.options.condition = if_version(version);
        self
    }

    /// Writes only if the key exists; else [`Rejected::ConditionFailed`].
    pub fn if_present(self) -> Self {
        self.extend(|op| op.only_if(Condition::Present))
    }

    /// Writes only if the entry has this value; else [`Rejected::ConditionFailed`].
    pub fn if_value(self, value: impl AsRef<[u8]>) -> Self {
        self.extend(|op| op.only_if(Condition::value(value)))
    }

    /// Sets the expiry to a time on the clock of the shard's leader. A time in the past deletes the entry.
    pub fn expires_at(self, time: SystemTime) -> Self {
        self.extend(|op| op.expires_at(time))
    }

    /// Keeps the expiry and the pin of the entry that is replaced.
    pub fn keep_ttl(self) -> Self {
        self.extend(Op::keep_ttl)
    }

    /// Exempts the entry from eviction. It needs an expiry, and pinned entries may take a quarter of a shard's budget.
    pub fn pinned(self) -> Self {
        self.extend(Op::pinned)
    }

    /// Sends the request.
    pub async fn send(self) -> Result<WriteReply, Error> {
        let key = self.key.as_ref();
        let value = self.value.as_ref();
        if self.extended.is_some() || value.len() > DEFAULT_MAX_VALUE_LEN {
            return Ok(
                put_any(self.client, (key, value), self.extended, self.options, self.timeout)
                    .await?
                    .write,
            );
        }
        write(
            self.client,
            &Operation::Put { key, value },
            Some(&self.options),
            self.timeout,
        )
        .await
    }

    /// Sends the request, and returns the value that it replaced.
    pub async fn swap(self) -> Result<SwapReply, Error> {
        let request = self.extend(Op::returning_previous);
        let entry = (request.key.as_ref(), request.value.as_ref());
        put_any(
            request.client,
            entry,
            request.extended,
            request.options,
            request.timeout,
        )
        .await
    }

    fn extend(mut self, option: impl FnOnce(Op) -> Op) -> Self {
        let op = self
            .extended
            .take()
            .map_or_else(|| Op::put(&self.key, &self.value), |op| *op);
        self.extended = Some(Box::new(option(op)));
        self
    }
}

impl<'c, K, V> IntoFuture for Put<'c, K, V>
where
    K: AsRef<[u8]> + Send + Sync + 'c,
    V: AsRef<[u8]> + Send + Sync + 'c,
{
    type Output = Result<WriteReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A removal of one entry; see [`Client::delete`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct Delete<'c, K> {
    client: &'c Client,
    key: K,
    options: RequestOptions,
    extended: Extended,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>> Delete<'c, K> {
    pub(crate) fn new(client: &'c Client, key: K) -> Self {
        Self {
            client,
            key,
            options: RequestOptions::default(),
            extended: None,
            timeout: None,
        }
    }

    common_options!();

    /// Removes the entry only if it has this version; else [`Rejected::ConditionFailed`].
    pub const fn if_version(mut self, version: u64) -> Self {
        self.options.condition = Wire::IfVersion(version);
        self
    }

    /// Removes the entry only if it has this value; else [`Rejected::ConditionFailed`].
    pub fn if_value(self, value: impl AsRef<[u8]>) -> Self {
        self.extend(|op| op.only_if(Condition::value(value)))
    }

    /// Sends the request. [`WriteReply::found`] shows whether the key existed.
    pub async fn send(self) -> Result<WriteReply, Error> {
        self.check()?;
        if let Some(op) = self.extended {
            return Ok(write_extended(self.client, op, self.options, self.timeout).await?.write);
        }
        let key = self.key.as_ref();
        write(
            self.client,
            &Operation::Delete { key },
            Some(&self.options),
            self.timeout,
        )
        .await
    }

    /// Sends the request, and returns the value that it removed.
    #[expect(clippy::missing_panics_doc, reason = "`extend` sets the operation")]
    pub async fn take(self) -> Result<SwapReply, Error> {
        self.check()?;
        let request = self.extend(Op::returning_previous);
        let op = request.extended.expect("invariant: the request was just extended");
        write_extended(request.client, op, request.options, request.timeout).await
    }

    fn check(&self) -> Result<(), Rejected> {
        if self.options.condition == Wire::IfVersion(0) {
            let reason = "version 0 means absent, and an absent key cannot be deleted: pass the version that was read";
            return Err(Rejected::InvalidArgument(reason.to_owned()));
        }
        Ok(())
    }

    fn extend(mut self, option: impl FnOnce(Op) -> Op) -> Self {
        let op = self.extended.take().map_or_else(|| Op::delete(&self.key), |op| *op);
        self.extended = Some(Box::new(option(op)));
        self
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for Delete<'c, K> {
    type Output = Result<WriteReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// An increment of a counter; see [`Client::incr`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct Incr<'c, K> {
    client: &'c Client,
    key: K,
    delta: i64,
    extended: Extended,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>> Incr<'c, K> {
    pub(crate) const fn new(client: &'c Client, key: K, delta: i64) -> Self {
        Self {
            client,
            key,
            delta,
            extended: None,
            timeout: None,
        }
    }

    common_options!();

    /// The time to live of a counter that this increment creates. An existing one keeps its own.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.extend(|op| op.ttl(ttl))
    }

    /// As [`Incr::ttl`], with a time on the clock of the shard's leader.
    pub fn expires_at(self, time: SystemTime) -> Self {
        self.extend(|op| op.expires_at(time))
    }

    /// Refuses a smaller result with [`Rejected::OutOfBounds`].
    pub fn at_least(self, min: i64) -> Self {
        self.extend(|op| op.at_least(min))
    }

    /// Refuses a larger result with [`Rejected::OutOfBounds`].
    pub fn at_most(self, max: i64) -> Self {
        self.extend(|op| op.at_most(max))
    }

    /// Sends the request. [`WriteReply::counter`] is the new value.
    pub async fn send(self) -> Result<WriteReply, Error> {
        if let Some(op) = self.extended {
            return Ok(write_extended(self.client, op, RequestOptions::default(), self.timeout)
                .await?
                .write);
        }
        let key = self.key.as_ref();
        let delta = self.delta;
        let operation = Operation::Incr { key, delta };
        write(self.client, &operation, None, self.timeout).await
    }

    fn extend(mut self, option: impl FnOnce(Op) -> Op) -> Self {
        let op = self
            .extended
            .take()
            .map_or_else(|| Op::incr(&self.key, self.delta), |op| *op);
        self.extended = Some(Box::new(option(op)));
        self
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for Incr<'c, K> {
    type Output = Result<WriteReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A change of an entry's time to live; see [`Client::touch`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct Touch<'c, K> {
    client: &'c Client,
    key: K,
    options: RequestOptions,
    extended: Extended,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>> Touch<'c, K> {
    pub(crate) fn new(client: &'c Client, key: K) -> Self {
        Self {
            client,
            key,
            options: RequestOptions::default(),
            extended: None,
            timeout: None,
        }
    }

    common_options!();

    /// Time until the entry expires, in whole milliseconds and at least one. Without it the entry will not expire.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl_ms = Some(ttl_ms(ttl));
        if let Some(op) = &mut self.extended {
            op.expiry = None;
        }
        self
    }

    /// Sets the expiry to a time on the clock of the shard's leader. A time in the past deletes the entry.
    pub fn expires_at(self, time: SystemTime) -> Self {
        self.extend(|op| op.expires_at(time))
    }

    /// Changes the expiry only if the entry has this value; else [`Rejected::ConditionFailed`].
    pub fn if_value(self, value: impl AsRef<[u8]>) -> Self {
        self.extend(|op| op.only_if(Condition::value(value)))
    }

    /// Sends the request. [`WriteReply::found`] shows whether the key existed.
    pub async fn send(self) -> Result<WriteReply, Error> {
        if let Some(op) = self.extended {
            return Ok(write_extended(self.client, op, self.options, self.timeout).await?.write);
        }
        let key = self.key.as_ref();
        write(
            self.client,
            &Operation::Touch { key },
            Some(&self.options),
            self.timeout,
        )
        .await
    }

    fn extend(mut self, option: impl FnOnce(Op) -> Op) -> Self {
        let op = self.extended.take().map_or_else(|| Op::touch(&self.key), |op| *op);
        self.extended = Some(Box::new(option(op)));
        self
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for Touch<'c, K> {
    type Output = Result<WriteReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

const fn if_version(version: u64) -> Wire {
    match version {
        0 => Wire::IfAbsent,
        version => Wire::IfVersion(version),
    }
}

pub(crate) async fn write(
    client: &Client,
    operation: &Operation<'_>,
    options: Option<&RequestOptions>,
    timeout: Option<Duration>,
) -> Result<WriteReply, Error> {
    let key = operation.key().expect("invariant: every write here is about one key");
    check_key(key)?;
    let send = |route, timeout| transaction::write(client, route, operation, options, timeout);
    let answer = client.inner.routed((client.database, key), timeout, send).await?;
    write_reply(operation, &answer)
}

/// Sends a write as a transaction of one operation. The future is boxed, so that it does not make every write's future larger.
fn write_extended(
    client: &Client,
    op: Box<Op>,
    options: RequestOptions,
    timeout: Option<Duration>,
) -> Sending<'_, Result<SwapReply, Error>> {
    Box::pin(async move { write_op(client, &with_options(*op, &options), timeout).await })
}

/// Reads a long value. The future is boxed, so that it does not make every read's future larger.
fn read_long<'c>(client: &'c Client, key: &'c [u8], timeout: Option<Duration>) -> Sending<'c, Result<GetReply, Error>> {
    Box::pin(long::get(client, key, timeout))
}

/// Sends a put with any options and of any length. A node's `max_value` may allow more than the default in one request, so that is
/// tried first.
fn put_any<'c>(
    client: &'c Client,
    (key, value): (&'c [u8], &'c [u8]),
    extended: Extended,
    options: RequestOptions,
    timeout: Option<Duration>,
) -> Sending<'c, Result<SwapReply, Error>> {
    Box::pin(async move {
        let is_plain = extended.is_none();
        let op = with_options(extended.map_or_else(|| Op::put(key, []), |op| *op), &options);
        let result = if is_plain {
            let written = write(client, &Operation::Put { key, value }, Some(&options), timeout).await;
            written.map(|write| SwapReply {
                previous: None,
                previous_version: 0,
                write,
            })
        } else {
            write_op(client, &op, timeout).await
        };
        match result {
            Err(refusal) if long::needs_pieces(value, &refusal) => {
                // A put that depends on the previous entry would upload its value again after each other put of the key.
                let turn = client.inner.turns.join(client.database, [key]);
                turn.take(Instant::now() + client.inner.allowed(timeout)).await;
                turn.keep(Box::pin(long::put(client, &op, value, refusal, timeout)))
                    .await
            }
            result => result,
        }
    })
}

/// Adds the options that a plain request has too.
fn with_options(op: Op, options: &RequestOptions) -> Op {
    let mut op = match options.condition {
        Wire::None => op,
        Wire::IfAbsent => op.only_if(Condition::Absent),
        Wire::IfVersion(version) => op.only_if(Condition::version(version)),
    };
    op.expiry = op.expiry.or(options.ttl_ms.map(Expiry::After));
    op
}

async fn write_op(client: &Client, op: &Op, timeout: Option<Duration>) -> Result<SwapReply, Error> {
    let (result, mut meta) = execute_alone(client, op, timeout).await?;
    if result.version != 0 {
        meta.version = result.version;
    }
    Ok(SwapReply {
        previous: result.value,
        previous_version: result.previous_version,
        write: WriteReply {
            found: result.found,
            counter: result.counter,
            expires_at_ms: result.expires_at_ms,
            meta,
        },
    })
}

fn write_reply(operation: &Operation<'_>, answer: &Answer) -> Result<WriteReply, Error> {
    let counter = match operation {
        Operation::Incr { .. } => answer.counter()?,
        _ => 0,
    };
    Ok(WriteReply {
        found: answer.found,
        counter,
        expires_at_ms: answer.expires_at_ms,
        meta: answer.meta,
    })
}
