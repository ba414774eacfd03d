//! The lease under which a restore may use all of a cluster's memory: see [`Backup::Fill`].
//!
//! Only leaders hold it, in memory. It is renewed often, so that a new leader soon has it, and it runs out if the restore is killed.

use std::time::Duration;

use futures_util::future::join_all;
use generation_client::Client;
use generation_proto::backup::Backup;

use crate::Error;
use crate::cluster::{REQUEST_TIMEOUT, persist};

const LEASE_MS: u32 = 30_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work` under the lease.
pub(super) async fn during(
    client: &Client,
    timeout: Duration,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    persist(timeout, || set_lease(client, LEASE_MS)).await?;
    let renewals = async {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            // The writes report a shard that stays unavailable.
            let _ = set_lease(client, LEASE_MS).await;
        }
    };
    let result = tokio::select! {
        result = work => result,
        never = renewals => never,
    };
    // If this fails, the lease runs out.
    let _ = set_lease(client, 0).await;
    result
}

/// Sets the lease at the leader of every shard.
async fn set_lease(client: &Client, lease_ms: u32) -> Result<(), generation_client::Error> {
    let shards = 0..client.known_map().shards.len() as u16;
    let replies =
        join_all(shards.map(|shard| client.ask_backup(None, Backup::Fill { shard, lease_ms }, REQUEST_TIMEOUT)));
    replies.await.into_iter().try_for_each(|reply| reply.map(drop))
}
