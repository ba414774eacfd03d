//! Entries in all shards that an event writes first, and looks for afterwards.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use generation_client::{Client, Error, GetReply, Item};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};

use super::TIMEOUT;
use crate::site::{MARKERS, Site};

const COUNT: usize = 2_000;
const BATCH: usize = 200;
const VALUE_BYTES: usize = 200;

/// The time to live of each. No event takes as long.
pub(super) const TTL: Duration = Duration::from_hours(1);

const BACKOFF: Duration = Duration::from_millis(100);

/// See the module. All have the same value.
pub(super) struct Markers<'a> {
    site: &'a Site,
    keys: Vec<String>,
    value: String,
}

impl<'a> Markers<'a> {
    /// Writes them, and returns once all are acknowledged.
    pub(super) fn write(site: &'a Site, name: &str) -> Result<Self, LoadError> {
        let markers = Self {
            site,
            keys: (0..COUNT).map(|number| format!("{name}:{number}")).collect(),
            value: format!("{name:VALUE_BYTES$}"),
        };
        markers.put(0..COUNT, &markers.value)?;
        Ok(markers)
    }

    /// Fails unless all are there, and deletes them.
    pub(super) fn expect_all(self) -> Result<(), LoadError> {
        let lost = COUNT - self.count_unchanged()?;
        if lost > 0 {
            return Err(LoadError::Client(format!("{lost} of {COUNT} entries are lost")));
        }
        self.delete(0..COUNT)
    }

    /// Replaces one half, and deletes the other.
    pub(super) fn invalidate(&self) -> Result<(), LoadError> {
        self.put(0..COUNT / 2, "replaced")?;
        self.delete(COUNT / 2..COUNT)
    }

    /// Fails if the native client, or a Redis client of `node`, reads a first value. Deletes them.
    pub(super) fn expect_invalidated(self, node: usize) -> Result<(), LoadError> {
        let stale = self.count_unchanged_at(node)?.max(self.count_unchanged()?);
        if stale > 0 {
            return Err(LoadError::Client(format!(
                "{stale} replaced or deleted values are back"
            )));
        }
        self.delete(0..COUNT)
    }

    /// The number of those that have their first value for a Redis client of `node`.
    fn count_unchanged_at(&self, node: usize) -> Result<usize, LoadError> {
        let mut pipeline = redis::pipe();
        let began = Instant::now();
        for key in &self.keys {
            pipeline.get(key);
        }
        loop {
            let connection = crate::load::connect(self.site, node, MARKERS);
            match connection.and_then(|mut connection| pipeline.query::<Vec<Option<String>>>(&mut connection)) {
                Ok(values) => return Ok(values.iter().flatten().filter(|value| **value == self.value).count()),
                Err(_) if began.elapsed() < TIMEOUT => thread::sleep(BACKOFF),
                Err(error) => return Err(LoadError::Client(error.to_string())),
            }
        }
    }

    /// The number of those that still have their first value.
    fn count_unchanged(&self) -> Result<usize, LoadError> {
        let read = self.in_batches(0..COUNT, async |client, keys| {
            client.multi_get(keys).no_failure_miss().await
        })?;
        let values = read.iter().filter_map(GetReply::value);
        Ok(values.filter(|value| **value == self.value).count())
    }

    fn put(&self, range: Range<usize>, value: &str) -> Result<(), LoadError> {
        let written = self.in_batches(range, async |client, keys| {
            let ttl = Some(TTL);
            client.multi_put(keys.iter().map(|key| Item { key, value, ttl })).await
        });
        written.map(drop)
    }

    fn delete(&self, range: Range<usize>) -> Result<(), LoadError> {
        self.in_batches(range, async |client, keys| client.multi_delete(keys).await)
            .map(drop)
    }

    /// Sends a request for each batch of keys, and repeats it until it succeeds for all of them. Fails if one takes longer than [`TIMEOUT`].
    fn in_batches<T>(
        &self,
        range: Range<usize>,
        request: impl AsyncFn(&Client, &[String]) -> Vec<Result<T, Error>>,
    ) -> Result<Vec<T>, LoadError> {
        block_on(async move {
            let client = connect_patiently(&self.site.client_config(), TIMEOUT).await?;
            let database = client.in_database(MARKERS).exactly_once();
            let mut replies = Vec::new();
            for keys in self.keys[range].chunks(BATCH) {
                let began = Instant::now();
                replies.extend(loop {
                    match request(&database, keys)
                        .await
                        .into_iter()
                        .collect::<Result<Vec<T>, _>>()
                    {
                        Ok(batch) => break batch,
                        Err(_) if began.elapsed() < TIMEOUT => tokio::time::sleep(BACKOFF).await,
                        Err(error) => return Err(LoadError::Client(error.to_string())),
                    }
                });
            }
            client.close().await;
            Ok(replies)
        })
    }
}
