//! Entries in all shards that an event writes first, and looks for afterwards.

use std::ops::Range;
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

    /// The number of those that still have their first value.
    fn count_unchanged(&self) -> Result<usize, LoadError> {
        let read = self.in_batches(0..COUNT, async |client, keys| client.multi_get(keys).await)?;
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
        block_on(async {
            let client = connect_patiently(&self.site.client_config(), TIMEOUT).await?;
            let (database, mut replies) = (client.in_database(MARKERS).exactly_once(), Vec::new());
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
