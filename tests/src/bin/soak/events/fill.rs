//! Fills a cache. The applications alone would take until well into the calm, and a node that fills looks like one that leaks.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use generation_client::Client;
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};

use super::TIMEOUT;
use crate::load::cache::Traffic;
use crate::site::Site;

const WAIT_TIMEOUT: Duration = Duration::from_mins(10);

/// Steps of the applications whose writes are sent together. They are spread over all sizes.
const STEPS: u32 = 32;

/// Such batches between two looks at the evictions.
const BATCHES: usize = 10;

/// Writes entries of the applications' sizes, until every shard evicts.
pub(super) fn fill(site: &Site, seed: u64) -> Result<(), LoadError> {
    let began = Instant::now();
    let mut traffic = Traffic::new(seed);
    block_on(async {
        let client = connect_patiently(&site.admin_config(), TIMEOUT).await?;
        let mut before = evictions(&client).await;
        loop {
            for _ in 0..BATCHES {
                let phases = (0..STEPS).map(|step| f64::from(step) / f64::from(STEPS));
                let entries: Vec<_> = phases.flat_map(|phase| traffic.writes(phase)).collect();
                // A write that is refused only makes this take longer.
                join_all(
                    entries
                        .iter()
                        .map(|entry| client.put(entry.key(), entry.value()).send()),
                )
                .await;
            }
            let after = evictions(&client).await;
            let evicting = before
                .iter()
                .zip(&after)
                .filter(|(before, after)| after > before)
                .count();
            if evicting > 0 && evicting == after.len() {
                client.close().await;
                return Ok(());
            }
            if began.elapsed() > WAIT_TIMEOUT {
                return Err(LoadError::Client(format!(
                    "only {evicting} of {} shards evict",
                    after.len()
                )));
            }
            before = after;
        }
    })
}

/// The count of each shard's evictions.
async fn evictions(client: &Client) -> Vec<u64> {
    let nodes = client.stats().await;
    let of_shard = |shard| {
        let name = format!("shard.{shard}.evictions");
        let counts = nodes.iter().filter_map(|(_, stats)| stats.as_ref().ok()?.get(&name));
        counts.max().unwrap_or(0)
    };
    (0..client.known_map().shards.len()).map(of_shard).collect()
}
