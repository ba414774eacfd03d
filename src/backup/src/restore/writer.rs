//! The writes of a restore. Each is repeated until it is acknowledged: storing or deleting an entry twice has the same result as once.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use generation_client::core::collection::parts;
use generation_client::{Client, Error as ClientError, Item, Rejected};
use generation_proto::txn::{Action, Expiry, Program, Step, TxnReply};
use generation_proto::{Limits, RequestOptions, SlotTable};
use tokio::time::Instant;

use super::capacity::{drop_expired, select};
use super::collections;
use super::collections::Unpacker;
use super::databases::{Rounds, covered};
use super::losses::Losses;
use super::{RestoreOptions, Restored, fill};
use crate::cluster::{Clock, RETRY_PAUSE, persist, slot_table};
use crate::entry::Part;
use crate::progress::{Limiter, Observer, Progress, Stage, wait_for};
use crate::{Entry, Error, Source, Staging};

/// The most bytes of keys and values in one write, unless it has one entry.
const WRITE_BYTES: u64 = 256 << 10;

/// Writes of one shard of the source that are in flight.
const WINDOW: usize = 3;

/// Shards of the cluster in which entries are deleted at once.
const DELETING_SHARDS: usize = 8;

/// Pinned entries or small collections of one write that are in flight. Each is a request of its own.
const SINGLES_IN_FLIGHT: usize = 64;

/// The result of storing or deleting one entry.
type Outcome = Result<(), ClientError>;

pub(super) struct Writer<'a> {
    client: &'a Client,
    /// For the parts of large collections.
    ordered: Client,
    options: &'a RestoreOptions,
    clock: Clock,
    total: u64,
    /// The longest string of one request.
    max_value_len: usize,
    /// Whether the entries [barely fit](super::capacity::Fit::Tight).
    is_tight: bool,
    observer: Observer<'a>,
    limiter: RefCell<Limiter>,
    written: Cell<u64>,
    expired: Cell<u64>,
    deleted: Cell<u64>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        client: &'a Client,
        options: &'a RestoreOptions,
        clock: Clock,
        (total, max_value_len): (u64, usize),
        is_tight: bool,
        observer: Observer<'a>,
    ) -> Self {
        Self {
            client,
            ordered: client.exactly_once(),
            options,
            clock,
            total,
            max_value_len,
            is_tight,
            observer,
            limiter: RefCell::new(Limiter::new(options.rate)),
            written: Cell::new(0),
            expired: Cell::new(0),
            deleted: Cell::new(0),
        }
    }

    /// Completes a result with the numbers of entries.
    pub(super) fn add_counts(&self, planned: Restored, losses: Losses) -> Restored {
        Restored {
            written: self.written.get().saturating_sub(losses.written),
            evicted: losses.evicted,
            expired: self.expired.get(),
            deleted: self.deleted.get(),
            ..planned
        }
    }

    /// Deletes the cluster's entries with the prefix, in the databases that are restored.
    pub(super) async fn delete_existing(&self) -> Result<(), Error> {
        let delete = async |(shard, database)| {
            let scan = self
                .client
                .keys()
                .prefix(&self.options.prefix)
                .shard(shard)
                .database(database)
                .page_size(4_096);
            let mut cursor = Some(scan.first());
            while let Some(at) = cursor {
                let page = persist(self.options.timeout, || scan.page(at)).await?;
                let keys: Vec<_> = page.entries.into_iter().map(|entry| entry.key).collect();
                let count = keys.len() as u64;
                self.delete(database, keys).await?;
                self.report(Stage::Deleting, &self.deleted, count, 0);
                cursor = page.next;
            }
            Ok(())
        };
        let mut rounds = Rounds::default();
        while let Some(shards) = rounds.next(self.client)? {
            let parts = stream::iter(covered(self.client, shards, self.options).await?).map(Ok::<_, Error>);
            parts.try_for_each_concurrent(DELETING_SHARDS, &delete).await?;
        }
        Ok(())
    }

    /// Deletes the cluster's keys that these shards of the source have, so that no old value takes the room of a new one.
    pub(super) async fn delete_overwritten(&self, source: &Source, shards: &[u16]) -> Result<(), Error> {
        let visit = async |mut batch: Vec<Entry>| {
            select(&mut batch, self.options, self.clock.now_ms());
            batch.retain(Entry::begins_key);
            for entries in split(batch, WRITE_BYTES) {
                let keys = entries.iter().map(|entry| entry.key.clone()).collect();
                self.delete(entries[0].database_number(), keys).await?;
            }
            Ok(())
        };
        source.scan(shards, self.observer, visit).await.map(drop)
    }

    async fn delete(&self, database: u8, keys: Vec<Bytes>) -> Result<(), Error> {
        self.repeat(keys, async |keys| {
            let results = self.client.multi_delete(keys.iter()).database(database).await;
            results.into_iter().map(|result| result.map(drop)).collect()
        })
        .await
    }

    /// Runs `writes`, under the lease that they need if they barely fit.
    pub(super) async fn with_room(&self, writes: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        if self.is_tight {
            fill::during(self.client, self.options.timeout, writes).await
        } else {
            writes.await
        }
    }

    /// Turns a lack of room into a reason to try again, if the entries barely fit: a budget may rise late, or a new leader lack the lease.
    fn failure(&self, error: ClientError) -> Error {
        match error {
            ClientError::Rejected(Rejected::OutOfMemory) if self.is_tight => Error::Unavailable(error.to_string()),
            error => error.into(),
        }
    }

    /// Repeats one write as [`Writer::repeat`] does.
    async fn repeat_one(&self, write: impl AsyncFn() -> Outcome) -> Result<(), Error> {
        self.repeat(vec![()], async |_| vec![write().await]).await
    }

    /// Writes the entries of one shard of the source.
    pub(super) async fn write(&self, batches: impl Stream<Item = Result<Vec<Entry>, Error>>) -> Result<(), Error> {
        let limit_bytes = WRITE_BYTES.min(self.limiter.borrow().burst_bytes());
        let staging = &Cell::new(None);
        let writes = batches.and_then(|mut batch| async move {
            let expired = select(&mut batch, self.options, self.clock.now_ms());
            self.expired.update(|count| count + expired);
            for entry in &batch {
                if let Some(part) = entry.part().filter(|part| !collections::is_small(*part)) {
                    self.load_part(entry, part, staging).await?;
                }
            }
            for entry in batch.iter().filter(|entry| self.is_long(entry)) {
                self.put_long(entry).await?;
            }
            batch.retain(|entry| entry.part().map_or(!self.is_long(entry), collections::is_small));
            Ok(stream::iter(split(batch, limit_bytes)).map(Ok))
        });
        let put = async |entries: Vec<Entry>| {
            let start = self
                .limiter
                .borrow_mut()
                .reserve(entries.iter().map(Entry::len_bytes).sum());
            wait_for(start).await;
            let count = entries.len() as u64;
            self.repeat(entries, async |entries| self.put_or_load(entries).await)
                .await?;
            self.report(Stage::Restoring, &self.written, count, self.total);
            Ok(())
        };
        writes.try_flatten().try_for_each_concurrent(WINDOW, put).await
    }

    /// Writes a part of a large collection. `unfinished` holds that from its first part to its last.
    async fn load_part(
        &self,
        entry: &Entry,
        part: Part<'_>,
        unfinished: &Cell<Option<(Staging, Unpacker)>>,
    ) -> Result<(), Error> {
        let start = self.limiter.borrow_mut().reserve(entry.len_bytes());
        wait_for(start).await;
        let client = self.ordered.in_database(entry.database_number());
        let timeout = self.options.timeout;
        let staging = unfinished.take().filter(|_| part.number > 0);
        let begin = || {
            (
                Staging::new(client.clone(), &entry.key, part.kind, timeout),
                Unpacker::default(),
            )
        };
        let (staging, mut unpacker) = staging.unwrap_or_else(begin);
        for items in parts(&unpacker.items(part)) {
            let add = async || match staging.add(items, self.clock.now_ms()).await {
                // The check of capacity has counted on the room of what is overwritten.
                Err(ClientError::Rejected(Rejected::OutOfMemory)) => {
                    client.delete(&entry.key).await?;
                    staging.add(items, self.clock.now_ms()).await
                }
                result => result.map_err(|error| collections::named(error, entry, part.kind)),
            };
            self.repeat_one(add).await?;
        }
        if !part.is_last {
            unfinished.set(Some((staging, unpacker)));
            return Ok(());
        }
        let mut attempts = 0;
        let publish = || {
            attempts += 1;
            staging.publish(entry.expires_at_ms, false)
        };
        if !persist(timeout, publish).await? && attempts == 1 {
            let key = entry.key.escape_ascii();
            return Err(Error::Refused(format!(
                "the parts of \"{key}\" were evicted or deleted while it was written"
            )));
        }
        self.repeat_one(async || collections::pin(&client, entry).await).await?;
        self.report(Stage::Restoring, &self.written, 1, self.total);
        Ok(())
    }

    /// Whether an entry is a string that no request holds.
    fn is_long(&self, entry: &Entry) -> bool {
        entry.value.len() > self.max_value_len && entry.part().is_none()
    }

    async fn put_long(&self, entry: &Entry) -> Result<(), Error> {
        let start = self.limiter.borrow_mut().reserve(entry.len_bytes());
        wait_for(start).await;
        let put = async || {
            let put = || self.load_string(entry);
            match put().await {
                // The check of capacity has counted on the room of what is overwritten.
                Err(ClientError::Rejected(Rejected::OutOfMemory)) => {
                    self.client.in_database(entry.database).delete(&entry.key).await?;
                    put().await
                }
                result => result,
            }
        };
        self.repeat_one(put).await?;
        self.report(Stage::Restoring, &self.written, 1, self.total);
        Ok(())
    }

    async fn load_string(&self, entry: &Entry) -> Outcome {
        let client = self.client.in_database(entry.database);
        let timeout = self.options.timeout;
        let options = crate::LongOptions {
            expires_at_ms: entry.expires_at_ms,
            is_pinned: entry.is_pinned,
            if_absent: false,
            timeout,
        };
        crate::put_long(&client, &entry.key, &entry.value, options).await
    }

    /// As [`Writer::put`]. If the entries barely fit, a string that is refused is sent as a load, which may use the reserve.
    async fn put_or_load(&self, entries: &mut Vec<Entry>) -> Vec<Outcome> {
        let outcomes = self.put(entries).await;
        if !self.is_tight {
            return outcomes;
        }
        let outcomes = stream::iter(entries.iter().zip(outcomes)).map(async |(entry, outcome)| match outcome {
            Err(ClientError::Rejected(_)) if entry.part().is_none() => self.load_string(entry).await,
            outcome => outcome,
        });
        outcomes.buffered(SINGLES_IN_FLIGHT).collect().await
    }

    /// Writes a small collection.
    async fn load_whole(&self, entry: &Entry) -> Outcome {
        let part = entry
            .part()
            .expect("invariant: the entry is marked as a part, and was checked");
        collections::load(self.client, entry, part).await
    }

    /// Sends entries of one [`kind`] with what is left of their time. One that has expired meanwhile is left out, and the others' results are returned.
    async fn put(&self, entries: &mut Vec<Entry>) -> Vec<Outcome> {
        let now_ms = self.clock.now_ms();
        drop_expired(entries, now_ms);
        let (database, is_pinned) = entries.first().map_or_default(kind);
        if database & Entry::PART != 0 {
            let loads = stream::iter(&*entries).map(|entry| self.load_whole(entry));
            return loads.buffered(SINGLES_IN_FLIGHT).collect().await;
        }
        if is_pinned {
            let table = slot_table(&self.client.known_map()).expect("invariant: a client installs only valid maps");
            let puts = stream::iter(&*entries).map(|entry| self.put_pinned(&table, entry, now_ms));
            return puts.buffered(SINGLES_IN_FLIGHT).collect().await;
        }
        let items = entries.iter().map(|entry| Item {
            key: &entry.key[..],
            value: &entry.value[..],
            ttl: entry.expires_at_ms.map(|at_ms| Duration::from_millis(at_ms - now_ms)),
        });
        let mut request = self.client.multi_put(items).database(database);
        // On a slow link a long value would time out on every attempt, and each copy would delay the next.
        if entries.iter().any(|entry| entry.len_bytes() > WRITE_BYTES) {
            request = request.timeout(self.options.timeout);
        }
        request.await.into_iter().map(|result| result.map(drop)).collect()
    }

    /// Only a transaction can pin an entry.
    async fn put_pinned(&self, table: &SlotTable, entry: &Entry, now_ms: u64) -> Outcome {
        let put = Action::Put {
            value: &entry.value,
            expiry: entry
                .expires_at_ms
                .map_or(Expiry::Never, |at_ms| Expiry::After(at_ms - now_ms)),
            pin: true,
        };
        let program = Program {
            then: &[Step::new(&entry.key, put)],
            ..Program::default()
        };
        // The node checks its own limits.
        let limits = Limits {
            max_value_len: generation_engine::MAX_VALUE_BYTES,
            ..Limits::default()
        };
        let mut buffer = BytesMut::new();
        let txn = program
            .build(&limits, &mut buffer)
            .map_err(|error| Rejected::InvalidArgument(error.to_string()))?;
        let placement = self.client.placement();
        let shard = table.shard_of_slot(placement.slot_of(entry.database, &entry.key));
        let options = RequestOptions {
            database: placement.option(entry.database),
            ..RequestOptions::default()
        };
        let (_, body) = self.client.ask_shard(shard, txn.operation(), options).await?;
        let problem = match TxnReply::decode(&body).map(|reply| reply.abort) {
            Ok(None) => return Ok(()),
            Ok(Some(_)) if self.is_tight => return Err(Rejected::OutOfMemory.into()),
            Ok(Some(_)) => "the shard has no room for it beside its other pinned entries".to_owned(),
            Err(error) => error.to_string(),
        };
        let key = entry.key.escape_ascii();
        Err(Rejected::InvalidArgument(format!("cannot restore the pinned entry \"{key}\": {problem}")).into())
    }

    /// Sends `items`, and again those that were not acknowledged, until none has been for the whole timeout.
    async fn repeat<T>(&self, mut items: Vec<T>, send: impl AsyncFn(&mut Vec<T>) -> Vec<Outcome>) -> Result<(), Error> {
        let mut progressed = Instant::now();
        while !items.is_empty() {
            let results = send(&mut items).await;
            if results.iter().any(Result::is_ok) {
                progressed = Instant::now();
            }
            let mut last_error = None;
            for (item, result) in std::mem::take(&mut items).into_iter().zip(results) {
                match result.map_err(|error| self.failure(error)) {
                    Ok(()) => {}
                    Err(error @ Error::Unavailable(_)) => {
                        last_error = Some(error);
                        items.push(item);
                    }
                    Err(error) => return Err(error),
                }
            }
            match last_error {
                Some(error) if progressed.elapsed() >= self.options.timeout => return Err(error),
                Some(_) => tokio::time::sleep(RETRY_PAUSE).await,
                None => {}
            }
        }
        Ok(())
    }

    fn report(&self, stage: Stage, counter: &Cell<u64>, more: u64, total: u64) {
        counter.update(|count| count + more);
        let entries = counter.get();
        (self.observer)(Progress { stage, entries, total });
    }
}

/// What the entries of one write have in common: the database, whether they are collections, and whether they are pinned.
const fn kind(entry: &Entry) -> (u8, bool) {
    (entry.database, entry.is_pinned)
}

/// Cuts a batch into writes of one [`kind`] that end with the entry that reaches `limit_bytes`.
fn split(mut batch: Vec<Entry>, limit_bytes: u64) -> impl Iterator<Item = Vec<Entry>> {
    batch.sort_by_key(kind);
    let mut rest = batch.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut write = Vec::new();
        let mut bytes = 0;
        let first = kind(rest.peek()?);
        while bytes < limit_bytes
            && let Some(entry) = rest.next_if(|entry| kind(entry) == first)
        {
            bytes += entry.len_bytes();
            write.push(entry);
        }
        Some(write).filter(|write| !write.is_empty())
    })
}
