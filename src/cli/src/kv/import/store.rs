//! Sends an import's writes: converts absolute expiry times, and resends writes whose reply was lost.
//!
//! The client never repeats a write in doubt outside a session. An import can, because storing a line twice has the same result
//! as storing it once, unless another client writes the key in between.

use std::cell::{Cell, OnceCell};
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::{StreamExt as _, stream};
use generation_backup::{LongOptions, Staging, put_long, takes_long_values};
use generation_client::{Client, Error, Item, Rejected};
use generation_proto::{Operation, RequestOptions};
use tokio::sync::Mutex;

use super::Args;
use super::queue::Write;
use crate::kv::output::millis;
use crate::kv::records::{Collected, Entry, Expiry};

/// Pause before each resend, which bounds the rate of resends.
const RESEND_PAUSE: Duration = Duration::from_millis(50);

/// Collections of one batch that are in flight. Each is a request of its own.
const LOADS_IN_FLIGHT: usize = 32;

/// The result of one write.
pub(super) type Outcome = Result<(), Error>;

/// The destination of an import.
pub(super) struct Store<'a> {
    client: &'a Client,
    /// For collections of several parts.
    ordered: Client,
    /// Held while one of those is written. A scan of Redis may return a key twice.
    loading: Mutex<()>,
    args: &'a Args,
    resends: Cell<bool>,
    /// A reading of the cluster's wall clock in milliseconds, and when it arrived. The clock of this machine may differ.
    clock: OnceCell<(u64, Instant)>,
}

impl<'a> Store<'a> {
    pub(super) fn new(client: &'a Client, args: &'a Args) -> Self {
        Self {
            client,
            ordered: client.exactly_once(),
            loading: Mutex::new(()),
            args,
            // A session has already retried the write; resending it under a new number could apply it twice.
            resends: Cell::new(!args.write.exactly_once),
            clock: OnceCell::new(),
        }
    }

    /// The database that `--database` names.
    pub(super) const fn database(&self) -> u8 {
        self.client.database()
    }

    /// Lets the requests in flight end without resends.
    pub(super) fn stop_resending(&self) {
        self.resends.set(false);
    }

    /// Whether an entry's absolute expiry time has passed.
    pub(super) async fn has_expired(&self, entry: &Entry) -> Result<bool, Error> {
        match entry.expiry {
            Some(Expiry::At(at_ms)) => Ok(at_ms <= self.read_clock().await?),
            _ => Ok(false),
        }
    }

    /// Writes entries that [`Store::has_expired`] has checked into a database. If a reply is lost, the unfinished ones get one more timeout.
    pub(super) async fn write(&self, database: u8, writes: Vec<Write>) -> (Vec<Write>, Vec<Outcome>) {
        let timeout = self.args.bulk.timeout;
        let mut outcomes = self.send(database, writes.iter().collect(), timeout).await;
        let start = Instant::now();
        // A collection of several parts was already retried in its session.
        let resendable = || {
            (0..writes.len()).filter(|&at| {
                writes[at]
                    .entry
                    .collection
                    .as_deref()
                    .is_none_or(Collected::is_one_part)
            })
        };
        while self.resends.get() && resendable().any(|at| matches!(outcomes[at], Err(Error::InDoubt(_)))) {
            tokio::time::sleep(RESEND_PAUSE).await;
            let left = timeout.saturating_sub(start.elapsed());
            if left.is_zero() {
                break;
            }
            // Waiting for the lost reply may have used up the time in which the others would have been retried.
            let unfinished: Vec<usize> = resendable()
                .filter(|&at| matches!(outcomes[at], Err(Error::InDoubt(_) | Error::NotSent(_))))
                .collect();
            let again = self
                .send(database, unfinished.iter().map(|&at| &writes[at]).collect(), left)
                .await;
            for (at, outcome) in unfinished.into_iter().zip(again) {
                if replaces(&outcome, &outcomes[at]) {
                    outcomes[at] = outcome;
                }
            }
        }
        (writes, outcomes)
    }

    async fn send(&self, database: u8, writes: Vec<&Write>, timeout: Duration) -> Vec<Outcome> {
        let entries = || writes.iter().map(|write| &write.entry);
        let loads =
            entries().filter_map(|entry| Some(self.load(database, entry, entry.collection.as_deref()?, timeout)));
        let strings = entries().filter(|entry| entry.collection.is_none());
        let (puts, loads) = tokio::join!(
            self.put(database, strings, timeout),
            stream::iter(loads).buffered(LOADS_IN_FLIGHT).collect::<Vec<_>>()
        );
        let mut puts = puts.into_iter();
        let mut loads = loads.into_iter();
        let next = |entry: &Entry| {
            if entry.collection.is_some() {
                loads.next()
            } else {
                puts.next()
            }
        };
        entries().filter_map(next).collect()
    }

    /// Writes a collection, which appears whole or not at all.
    async fn load(&self, database: u8, entry: &Entry, collection: &Collected, timeout: Duration) -> Outcome {
        let expires_at_ms = self.expires_at_ms(entry).await?;
        let unreadable = |failure: crate::Failure| Error::from(Rejected::InvalidArgument(failure.message));
        let mut parts = collection.parts().map(|items| items.map_err(unreadable));
        if collection.is_one_part() {
            let items = parts.next().expect("invariant: a collection has a part")?;
            let client = self.client.in_database(database);
            let mut request = client
                .load_collection(&entry.key, collection.kind, &items)
                .timeout(timeout);
            if let Some(at_ms) = expires_at_ms {
                request = request.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms));
            }
            if self.args.if_absent {
                request = request.if_absent();
            }
            return request.await.map(drop);
        }
        let _alone = self.loading.lock().await;
        let client = self.ordered.in_database(database);
        // A key that stays needs no room for a second collection.
        if self.args.if_absent && is_present(&client, &entry.key).await {
            return Err(Rejected::Present.into());
        }
        let staging = Staging::new(client, &entry.key, collection.kind, timeout);
        let staged = async {
            for items in parts {
                staging.add(&items?, self.read_clock().await?).await?;
            }
            let is_published = staging.publish(expires_at_ms, self.args.if_absent).await?;
            let lost =
                || Rejected::InvalidArgument("its parts were evicted or deleted while it was written".to_owned());
            is_published.then_some(()).ok_or_else(|| lost().into())
        };
        let outcome = staged.await;
        if matches!(outcome, Err(Error::Rejected(_))) {
            staging.abandon().await;
        }
        outcome
    }

    /// The cluster's wall clock. The first call costs a request, for the time in its reply.
    pub(super) async fn read_clock(&self) -> Result<u64, Error> {
        if self.clock.get().is_none() {
            let ping = Operation::Ping { payload: &[] };
            let (meta, _) = self.client.ask_shard(0, ping, RequestOptions::default()).await?;
            self.clock.get_or_init(|| (meta.server_time_ms, Instant::now()));
        }
        Ok(self.now_ms())
    }

    async fn put(
        &self,
        database: u8,
        strings: impl Iterator<Item = &Entry> + Clone,
        timeout: Duration,
    ) -> Vec<Outcome> {
        let items = strings.clone().map(|entry| Item {
            key: &entry.key[..],
            value: &entry.value[..],
            ttl: match entry.expiry {
                None => self.args.ttl,
                Some(Expiry::After(ttl_ms)) => Some(Duration::from_millis(ttl_ms)),
                Some(Expiry::At(at_ms)) => Some(Duration::from_millis(at_ms.saturating_sub(self.now_ms()).max(1))),
            },
        });
        let request = self.client.multi_put(items).database(database).timeout(timeout);
        let request = if self.args.if_absent {
            request.if_absent()
        } else {
            request
        };
        let mut outcomes: Vec<Outcome> = request.await.into_iter().map(|result| result.map(drop)).collect();
        for (entry, outcome) in strings.zip(&mut outcomes) {
            if matches!(outcome, Err(Error::Rejected(Rejected::ValueTooLarge { .. }))) {
                *outcome = self
                    .put_long(database, entry, timeout)
                    .await
                    .unwrap_or_else(|| outcome.clone());
            }
        }
        outcomes
    }

    /// Writes a string that no request holds, unless the cluster has a limit.
    async fn put_long(&self, database: u8, entry: &Entry, timeout: Duration) -> Option<Outcome> {
        let _alone = self.loading.lock().await;
        let client = self.ordered.in_database(database);
        let put = async {
            if !takes_long_values(&client, &entry.key).await? {
                return Ok(None);
            }
            let options = LongOptions {
                expires_at_ms: self.expires_at_ms(entry).await?,
                is_pinned: false,
                if_absent: self.args.if_absent,
                timeout,
            };
            put_long(&client, &entry.key, &entry.value, options).await.map(Some)
        };
        put.await.transpose()
    }

    /// When an entry expires, by the cluster's clock.
    async fn expires_at_ms(&self, entry: &Entry) -> Result<Option<u64>, Error> {
        Ok(
            match entry.expiry.or(self.args.ttl.map(|ttl| Expiry::After(millis(ttl)))) {
                Some(Expiry::After(ttl_ms)) => Some(self.read_clock().await?.saturating_add(ttl_ms)),
                Some(Expiry::At(at_ms)) => Some(at_ms),
                None => None,
            },
        )
    }

    fn now_ms(&self) -> u64 {
        let (then_ms, then) = self.clock.get().expect("invariant: the clock was read");
        then_ms.saturating_add(millis(then.elapsed()))
    }
}

/// Whether a key is known to be present.
async fn is_present(client: &Client, key: &[u8]) -> bool {
    let page = client.collection(key).page(0, 1).await;
    matches!(page, Ok(Some(_)) | Err(Error::Rejected(Rejected::WrongType)))
}

/// Whether the result of a resend replaces the earlier one. A write stays in doubt until the key is known to be stored.
fn replaces(resent: &Outcome, earlier: &Outcome) -> bool {
    let is_stored = matches!(
        resent,
        Ok(()) | Err(Error::Rejected(Rejected::ConditionFailed { .. } | Rejected::Present))
    );
    is_stored || !matches!(earlier, Err(Error::InDoubt(_)))
}
