//! The writes of a restore. Each is repeated until it is acknowledged: storing or deleting an entry twice has the same result as once.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::{Client, Item, WriteReply};
use tokio::time::Instant;

use super::capacity::select;
use super::{RestoreOptions, Restored};
use crate::cluster::{Clock, RETRY_PAUSE, persist, shard_count};
use crate::destination::Batches;
use crate::progress::{Limiter, Observer, Progress, Stage, wait_for};
use crate::{Entry, Error};

/// The most bytes of keys and values in one write, unless it has one entry.
const WRITE_BYTES: u64 = 256 << 10;

/// Writes of one shard of the source that are in flight.
const WINDOW: usize = 3;

/// Shards of the cluster in which entries are deleted at once.
const DELETING_SHARDS: usize = 8;

pub(super) struct Writer<'a> {
    client: &'a Client,
    options: &'a RestoreOptions,
    clock: Clock,
    total: u64,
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
        total: u64,
        observer: Observer<'a>,
    ) -> Self {
        Self {
            client,
            options,
            clock,
            total,
            observer,
            limiter: RefCell::new(Limiter::new(options.rate)),
            written: Cell::new(0),
            expired: Cell::new(0),
            deleted: Cell::new(0),
        }
    }

    pub(super) fn counts(&self) -> Restored {
        Restored {
            written: self.written.get(),
            expired: self.expired.get(),
            deleted: self.deleted.get(),
            ..Restored::default()
        }
    }

    /// Deletes the cluster's entries with the prefix.
    pub(super) async fn delete_existing(&self) -> Result<(), Error> {
        let shards = stream::iter(0..shard_count(self.client)?).map(Ok);
        let delete = async |shard| {
            let scan = self
                .client
                .keys()
                .prefix(&self.options.prefix)
                .shard(shard)
                .page_size(4_096);
            let mut cursor = Some(scan.first());
            while let Some(at) = cursor {
                let page = persist(self.options.patience, || scan.page(at)).await?;
                let keys: Vec<_> = page.entries.into_iter().map(|entry| entry.key).collect();
                let count = keys.len() as u64;
                self.repeat(keys, async |keys| self.client.multi_delete(keys.iter()).await)
                    .await?;
                self.report(Stage::Deleting, &self.deleted, count, 0);
                cursor = page.next;
            }
            Ok(())
        };
        shards.try_for_each_concurrent(DELETING_SHARDS, delete).await
    }

    /// Writes the entries of one shard of the source.
    pub(super) async fn write(&self, batches: Batches<'_>) -> Result<(), Error> {
        let limit_bytes = WRITE_BYTES.min(self.limiter.borrow().burst_bytes());
        let writes = batches.map_ok(|mut batch| {
            let expired = select(&mut batch, &self.options.prefix, self.clock.now_ms());
            self.expired.update(|count| count + expired);
            stream::iter(split(batch, limit_bytes)).map(Ok)
        });
        let put = async |entries: Vec<Entry>| {
            let start = self
                .limiter
                .borrow_mut()
                .reserve(entries.iter().map(Entry::len_bytes).sum());
            wait_for(start).await;
            let count = entries.len() as u64;
            self.repeat(entries, async |entries| self.put(entries).await).await?;
            self.report(Stage::Restoring, &self.written, count, self.total);
            Ok(())
        };
        writes.try_flatten().try_for_each_concurrent(WINDOW, put).await
    }

    /// Sends entries with what is left of their time. One that has expired meanwhile is left out, and the others' results are returned.
    async fn put(&self, entries: &mut Vec<Entry>) -> Vec<Result<WriteReply, generation_client::Error>> {
        let now_ms = self.clock.now_ms();
        select(entries, &[], now_ms);
        let items = entries.iter().map(|entry| Item {
            key: &entry.key[..],
            value: &entry.value[..],
            ttl: entry.expires_at_ms.map(|at_ms| Duration::from_millis(at_ms - now_ms)),
        });
        let request = self.client.multi_put(items);
        // On a slow link a long value would time out on every attempt, and each copy would delay the next.
        if entries.iter().any(|entry| entry.len_bytes() > WRITE_BYTES) {
            return request.timeout(self.options.patience).await;
        }
        request.await
    }

    /// Sends `items`, and again those that were not acknowledged, until none has been for the whole patience.
    async fn repeat<T>(
        &self,
        mut items: Vec<T>,
        send: impl AsyncFn(&mut Vec<T>) -> Vec<Result<WriteReply, generation_client::Error>>,
    ) -> Result<(), Error> {
        let mut progressed = Instant::now();
        while !items.is_empty() {
            let results = send(&mut items).await;
            let mut last_error = None;
            for (item, result) in std::mem::take(&mut items).into_iter().zip(results) {
                match result.map_err(Error::from) {
                    Ok(_) => progressed = Instant::now(),
                    Err(error @ Error::Unavailable(_)) => {
                        last_error = Some(error);
                        items.push(item);
                    }
                    Err(error) => return Err(error),
                }
            }
            match last_error {
                Some(error) if progressed.elapsed() >= self.options.patience => return Err(error),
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

/// Cuts a batch into writes that end with the entry that reaches `limit_bytes`.
fn split(batch: Vec<Entry>, limit_bytes: u64) -> impl Iterator<Item = Vec<Entry>> {
    let mut rest = batch.into_iter();
    std::iter::from_fn(move || {
        let (mut write, mut bytes) = (Vec::new(), 0);
        while bytes < limit_bytes
            && let Some(entry) = rest.next()
        {
            bytes += entry.len_bytes();
            write.push(entry);
        }
        Some(write).filter(|write| !write.is_empty())
    })
}
