//! Executes transactions, and the optimistic read-modify-write loop on top of them.

use std::future::IntoFuture;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::Either;
use generation_proto::reply::ReplyError;
use generation_proto::txn::{Txn, TxnReply};
use generation_proto::{Operation, RequestOptions};
use tokio::time::{Instant, sleep};

use crate::core::consistency::Consistency;
use crate::core::error::{Error, InDoubt, NotSent, Rejected};
use crate::core::reply::{Entry, Meta};
use crate::core::retry::{RetryPolicy, backoff, jittered};
use crate::core::transaction::{Condition, Op, OpResult, Transaction, TransactionReply};
use crate::front::connections::answer::Answer;
use crate::front::handle::Client;
use crate::front::requests::attempt::To;
use crate::front::requests::direct::Call;
use crate::front::requests::options::{Sending, common_options, in_database};
use crate::front::routing::placement::Route;
use crate::front::state::turns::Turn;

/// The execution of a transaction; see [`Client::transaction`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct Transact<'c> {
    client: &'c Client,
    transaction: &'c Transaction,
    timeout: Option<Duration>,
}

impl<'c> Transact<'c> {
    pub(crate) const fn new(client: &'c Client, transaction: &'c Transaction) -> Self {
        Self {
            client,
            transaction,
            timeout: None,
        }
    }

    common_options!();

    /// Sends the transaction. A failed comparison is not an error: see [`TransactionReply::succeeded`].
    pub async fn send(self) -> Result<TransactionReply, Error> {
        let mut buffer = BytesMut::with_capacity(ENCODED_BYTES);
        let answer = execute(
            self.client,
            self.transaction.encode_spanning(&mut buffer)?,
            self.timeout,
        )
        .await?;
        let body = answer.body();
        let reply = decode(&answer, &body, |succeeded| self.transaction.operations(succeeded).len())?;
        Ok(self.transaction.results(&reply, answer.meta)?)
    }
}

impl<'c> IntoFuture for Transact<'c> {
    type Output = Result<TransactionReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A read-modify-write of the keys of one slot; see [`Client::update`].
#[must_use = "nothing is read or written before `run`"]
#[derive(Debug)]
pub struct Update<'c, K> {
    client: &'c Client,
    keys: Vec<K>,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>> Update<'c, K> {
    pub(crate) const fn new(client: &'c Client, keys: Vec<K>) -> Self {
        Self {
            client,
            keys,
            timeout: None,
        }
    }

    /// How long conflicts are retried, and a turn is waited for; the client's timeout unless set. Each request also has this long.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Reads the keys atomically, and passes their entries to `change` in the order given. The operations that it adds to its second
    /// argument are committed if none of the keys has changed since. Otherwise all of this is repeated after a random delay, so `change`
    /// should have no other effects. Calls of one client and its clones that write the same key take turns.
    ///
    /// It returns what the committed call of `change` returned. If `change` fails, nothing is written. Conflicts that outlast the timeout
    /// end in [`NotSent::Conflict`].
    pub async fn run<T, E: From<Error>>(
        self,
        mut change: impl FnMut(&[Option<Entry>], &mut Vec<Op>) -> Result<T, E>,
    ) -> Result<T, E> {
        let inner = &self.client.inner;
        let allowed = inner.allowed(self.timeout);
        let deadline = Instant::now() + allowed;
        let read = self
            .keys
            .iter()
            .map(Op::get)
            .fold(Transaction::new(), Transaction::then);
        let mut turn: Option<Turn<'_>> = None;
        let mut attempts = 0;
        loop {
            let reading = Transact::new(self.client, &read).timeout(allowed).into_future();
            let reply = match &turn {
                Some(turn) => turn.keep(reading).await?,
                None => reading.await?,
            };
            let entries: Vec<_> = reply.results.into_iter().map(OpResult::into_entry).collect();
            let mut writes = Vec::new();
            let output = change(&entries, &mut writes)?;
            if writes.is_empty() {
                return Ok(output);
            }
            // Only the writes show which keys need a turn. Calls that merely read the same key do not conflict.
            let has_waited = turn.is_some();
            let turn = turn.get_or_insert_with(|| {
                let is_written = |key: &&[u8]| writes.iter().any(|op| !op.is_get() && op.key() == *key);
                let keys = self.keys.iter().map(AsRef::as_ref);
                inner.turns.join(self.client.database, keys.filter(is_written))
            });
            attempts += 1;
            // Otherwise another call is about to change what this one has read.
            if has_waited || turn.try_take() {
                let mut commit = writes.into_iter().fold(Transaction::new(), Transaction::then);
                for (key, entry) in self.keys.iter().zip(&entries) {
                    commit = commit.when(key, Condition::version(entry.as_ref().map_or(0, |entry| entry.version)));
                }
                let committing = Transact::new(self.client, &commit).timeout(allowed).into_future();
                if turn.keep(committing).await?.succeeded {
                    return Ok(output);
                }
                let delay = jittered(backoff(&CONFLICT_BACKOFF, attempts - 1), inner.random());
                if Instant::now() + delay >= deadline {
                    break;
                }
                turn.keep(sleep(delay)).await;
            }
            if !turn.take(deadline).await {
                break;
            }
        }
        Err(Error::from(NotSent::Conflict { attempts }).into())
    }
}

/// The capacity with which the encoding of a transaction begins. Most fit it.
const ENCODED_BYTES: usize = 512;

/// The delays between the attempts of an update. The cap is low, so that a writer that has lost often is not starved by new ones.
const CONFLICT_BACKOFF: RetryPolicy = RetryPolicy {
    initial_backoff: Duration::from_millis(1),
    max_backoff: Duration::from_millis(64),
    budget_percent: 0,
    budget_capacity: 0,
};

/// Executes one operation as a request of its own.
pub(crate) async fn execute_alone(
    client: &Client,
    op: &Op,
    timeout: Option<Duration>,
) -> Result<(OpResult, Meta), Error> {
    let mut buffer = BytesMut::with_capacity(ENCODED_BYTES);
    let answer = execute(client, op.encode(&mut buffer)?, timeout).await?;
    let body = answer.body();
    let reply = decode(&answer, &body, |_| 1)?;
    let result = op.result(&reply, answer.meta.server_time_ms)?;
    if reply.values_omitted {
        return Err(InDoubt::PreviousValueLost.into());
    }
    Ok((result, answer.meta))
}

/// Sends a write, in the client's session if it has one.
pub(crate) fn write<'a>(
    client: &'a Client,
    route: Route,
    operation: &'a Operation<'a>,
    options: Option<&'a RequestOptions>,
    timeout: Option<Duration>,
) -> impl Future<Output = Result<Answer, Error>> + 'a {
    let inner = &client.inner;
    let allowed = client.inner.allowed(timeout);
    let Some(sessions) = &client.sessions else {
        return Either::Left(inner.call_directly(Call {
            route,
            operation,
            options,
            consistency: None,
            allowed,
        }));
    };
    let options = RequestOptions {
        database: route.database,
        ..options.copied().unwrap_or_default()
    };
    let call = inner.call_once_directly(sessions, route, operation, options, allowed);
    Either::Right(Box::pin(call))
}

async fn execute(client: &Client, txn: Txn<'_>, timeout: Option<Duration>) -> Result<Answer, Error> {
    let inner = &client.inner;
    if txn.spans_slots() {
        Box::pin(inner.confirm_sharded(client.database, timeout)).await;
    }
    let send = |route: Route, timeout| async move {
        let to = To::Shard(route.shard);
        let options = in_database(route.database);
        if txn.spans_slots() && !route.is_unsharded() {
            Err(Rejected::CrossSlot.into())
        } else if txn.is_read_only() {
            inner
                .call(to, txn.operation(), options, Some(&Consistency::Linearizable), timeout)
                .await
        } else {
            write(client, route, &txn.operation(), None, timeout).await
        }
    };
    inner.routed((client.database, txn.key()), timeout, send).await
}

/// Decodes a reply, which must have as many results as `expected` says for the list that ran.
fn decode<'b>(answer: &Answer, body: &'b [u8], expected: impl Fn(bool) -> usize) -> Result<TxnReply<'b>, Error> {
    let reply = TxnReply::decode(body).map_err(|error| answer.malformed(&error))?;
    if reply.abort.is_none() && reply.results.len() != expected(reply.succeeded) {
        return Err(answer.malformed(&ReplyError("transaction results")));
    }
    Ok(reply)
}
