//! Whether each shard serves after the load, without help: no stopped node has been started yet.
//!
//! The probes cannot tell. They end with the load, which may be in the middle of a failover, or in the very moment of a kill.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use generation_client::{Client, Error, Rejected};

/// How long a shard may take to answer a write, unless a probe may take longer.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause after a write that failed.
const PAUSE: Duration = Duration::from_millis(100);

/// How long a shard may take to answer a write after the load.
pub(crate) fn patience(probe_timeout: Duration) -> Duration {
    PATIENCE.max(probe_timeout)
}

/// Writes a key of each shard, and returns the shards that did not answer within `patience`.
pub(super) async fn unserved(
    client: &Client,
    keys: Vec<(u16, String)>,
    ttl: Option<Duration>,
    patience: Duration,
) -> Vec<u16> {
    let deadline = Instant::now() + patience;
    let check = async |(shard, key): (u16, String)| loop {
        match super::put(client, &key, "", ttl).await {
            // A full shard serves. The thresholds judge its refusals.
            Ok(_) | Err(Error::Rejected(Rejected::OutOfMemory)) => return None,
            Err(_) if Instant::now() >= deadline => return Some(shard),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    };
    join_all(keys.into_iter().map(check))
        .await
        .into_iter()
        .flatten()
        .collect()
}
