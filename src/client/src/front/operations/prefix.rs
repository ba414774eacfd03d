//! Deletion by prefix: bounded steps in each shard, a few shards at a time.
//!
//! The steps always run in a session. A step whose reply is lost is then counted once, and cannot run after the deletion has returned.

use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_proto::limits::MAX_KEY_LEN;
use generation_proto::placement::UNSHARDED;
use generation_proto::{Operation, prefix};
use tokio::time::Instant;

use super::transaction::write;
use crate::core::error::{Error, Rejected};
use crate::front::handle::Client;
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

    async fn one_shard(&self, client: &Client, shard: u16, prefix: &[u8], count: &AtomicU64) -> Result<(), Error> {
        let mut next = Some(0);
        let mut stride = prefix::Stride::default();
        while let Some(cursor) = next {
            let step = Operation::DeletePrefix(prefix::DeletePrefix {
                shard,
                dry_run: self.dry_run,
                limit: stride.limit(),
                cursor,
                prefix,
            });
            let route = Route {
                shard,
                database: client.database.min(!UNSHARDED),
            };
            let sent = Instant::now();
            let answer = write(client, route, &step, None, self.timeout).await?;
            stride.took(sent.elapsed());
            let deleted = prefix::Deleted::decode(&answer.body()).map_err(|error| answer.malformed(&error))?;
            count.fetch_add(deleted.count.into(), Ordering::Relaxed);
            next = deleted.next;
            if next.is_none() {
                client.inner.catch_up_with(&answer.meta, self.timeout).await?;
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
