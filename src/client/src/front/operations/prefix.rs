//! Deletion by prefix: bounded steps in each shard, a few shards at a time. A prefix with a whole `{tag}` needs only the shard of that tag.
//!
//! The steps always run in a session. A step whose reply is lost is then counted once, and cannot run after the deletion has returned. The
//! searches between the steps are reads, so a shard without such keys gets neither a session nor a log entry.

use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_proto::limits::MAX_KEY_LEN;
use generation_proto::placement::UNSHARDED;
use generation_proto::slot::has_tag;
use generation_proto::{Operation, RequestOptions, prefix};
use tokio::time::Instant;

use super::transaction::write;
use crate::core::error::{Error, Rejected};
use crate::front::handle::Client;
use crate::front::requests::attempt::To;
use crate::front::requests::options::Sending;
use crate::front::routing::placement::Route;

/// Shards with a step in flight.
const CONCURRENCY: usize = 4;

/// A deletion by prefix that stopped before its end. It is safe to run again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the deletion stopped after {deleted} keys: {error}")]
#[non_exhaustive]
pub struct DeletePrefixError {
    /// The keys known to be deleted, or counted in a dry run. The steps that were in flight may have deleted more.
    pub deleted: u64,
    /// Why it stopped.
    pub error: Error,
}

/// A removal of all keys with a prefix; see [`Client::delete_prefix`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct DeletePrefix<'c> {
    client: &'c Client,
    /// `None`: all keys.
    prefix: Option<Vec<u8>>,
    dry_run: bool,
    timeout: Option<Duration>,
}

impl<'c> DeletePrefix<'c> {
    pub(crate) const fn new(client: &'c Client, prefix: Option<Vec<u8>>) -> Self {
        Self {
            client,
            prefix,
            dry_run: false,
            timeout: None,
        }
    }

    /// The timeout of each step, including its retries. The deletion as a whole has no limit.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Counts the keys and deletes none.
    pub const fn dry_run(mut self) -> Self {
        self.dry_run = true;
        self
    }

    /// Runs the deletion, and returns the number of keys.
    pub async fn send(self) -> Result<u64, DeletePrefixError> {
        let client = Client {
            sessions: Some(self.client.sessions.as_ref().map_or_else(Arc::default, Arc::clone)),
            ..self.client.clone()
        };
        let count = AtomicU64::new(0);
        let result = self.all_shards(&client, &count).await;
        if let (None, Some(sessions)) = (&self.client.sessions, &client.sessions) {
            client.inner.close_sessions(sessions).await;
        }
        let deleted = count.into_inner();
        result
            .map(|()| deleted)
            .map_err(|error| if self.dry_run { error.without_effect() } else { error })
            .map_err(|error| DeletePrefixError { deleted, error })
    }

    async fn all_shards(&self, client: &Client, count: &AtomicU64) -> Result<(), Error> {
        let invalid = |message: &str| Err(Rejected::InvalidArgument(message.to_owned()).into());
        let prefix = match self.prefix.as_deref() {
            Some([]) => return invalid("the prefix is empty; use `delete_all` to delete every key"),
            Some(prefix) if prefix.len() > MAX_KEY_LEN => return invalid("the prefix exceeds the maximum key length"),
            prefix => prefix.unwrap_or_default(),
        };
        client.inner.wait_for_map(self.timeout).await?;
        if has_tag(prefix) {
            return self.tagged(client, prefix, count).await;
        }
        // Then the shards that were split off meanwhile.
        let mut done = 0;
        loop {
            let known = client.inner.read_routes().shards();
            if known <= done {
                return Ok(());
            }
            let shards = stream::iter(done..known).map(Ok);
            shards
                .try_for_each_concurrent(CONCURRENCY, |shard| self.one_shard(client, shard, prefix, count))
                .await?;
            done = known;
        }
    }

    /// Deletes in the shard of the prefix's tag, and again if that turns out to be another.
    async fn tagged(&self, client: &Client, prefix: &[u8], count: &AtomicU64) -> Result<(), Error> {
        let mut done = None;
        while let Some(shard) = client.inner.shard_of_prefix(client.database, prefix)
            && done.replace(shard) != Some(shard)
        {
            self.one_shard(client, shard, prefix, count).await?;
        }
        Ok(())
    }

    async fn one_shard(&self, client: &Client, shard: u16, prefix: &[u8], count: &AtomicU64) -> Result<(), Error> {
        let inner = &client.inner;
        let database = client.database.min(!UNSHARDED);
        let mut walk = prefix::Walk::new(shard, prefix, self.dry_run);
        while let Some(step) = walk.request() {
            let operation = Operation::DeletePrefix(step);
            let sent = Instant::now();
            let answer = if step.dry_run {
                let options = RequestOptions {
                    database,
                    ..RequestOptions::default()
                };
                let search = inner.call(To::Shard(shard), operation, options, None, self.timeout);
                Box::pin(search).await.map_err(Error::without_effect)?
            } else {
                write(client, Route { shard, database }, &operation, None, self.timeout).await?
            };
            let deleted = prefix::Deleted::decode(&answer.body()).map_err(|error| answer.malformed(&error))?;
            count.fetch_add(walk.advance(deleted, sent.elapsed()).into(), Ordering::Relaxed);
            if walk.request().is_none() {
                inner.catch_up_with(&answer.meta, self.timeout).await?;
                if has_tag(prefix) && count.load(Ordering::Relaxed) == 0 {
                    inner.confirm_placement(&answer.meta, self.timeout).await?;
                }
            }
        }
        Ok(())
    }
}

impl<'c> IntoFuture for DeletePrefix<'c> {
    type Output = Result<u64, DeletePrefixError>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
