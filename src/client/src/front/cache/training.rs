//! Trains a zstd dictionary from the values that a cache has stored.

use bytes::Bytes;

use super::compression::{Dictionary, Zstd};
use super::error::CacheError;
use super::stored::unescape;
use super::typed::Cache;
use crate::core::error::{Error, NotSent};

/// Bytes of samples for each byte of the dictionary, as the manual of zstd advises.
const SAMPLE_RATIO: usize = 100;
const MAX_DICTIONARY_BYTES: usize = 1 << 20;

/// Only the start of a longer value is a sample, so that a few values cannot displace all others.
const MAX_SAMPLE_BYTES: usize = 16 << 10;

impl<C> Cache<Zstd<C>> {
    /// Trains a dictionary of at most `max_bytes`, and at most 1 MiB, from stored values. 16 KiB suit small values.
    ///
    /// It scans the database until it has read a hundred times as many bytes, and trains on a thread for blocking work. The cache itself
    /// does not change: keep the dictionary, and pass it to [`Zstd::dictionary`] in all programs.
    pub async fn train_dictionary(&self, max_bytes: usize) -> Result<Dictionary, CacheError> {
        let store = &self.store;
        let max_bytes = max_bytes.min(MAX_DICTIONARY_BYTES);
        let scan = store.client.entries().prefix(&store.prefix).timeout(store.timeout);
        let mut samples = Vec::new();
        let mut bytes_left = max_bytes * SAMPLE_RATIO;
        let mut next = Some(scan.first());
        while let Some(cursor) = next.filter(|_| bytes_left > 0) {
            let page = scan.page(cursor).await?;
            for stored in page.entries.iter().filter_map(|entry| unescape(&entry.value)) {
                if bytes_left > 0
                    && let Ok(decompressed) = self.codec.decompress(&stored)
                {
                    let plain = decompressed.as_deref().unwrap_or(&stored);
                    let sample = Bytes::copy_from_slice(&plain[..plain.len().min(MAX_SAMPLE_BYTES)]);
                    bytes_left = bytes_left.saturating_sub(sample.len().max(1));
                    samples.push(sample);
                }
            }
            next = page.next;
        }
        let trained = tokio::task::spawn_blocking(move || Dictionary::train(&samples, max_bytes)).await;
        Ok(trained.map_err(|_| Error::from(NotSent::Closed))??)
    }
}
