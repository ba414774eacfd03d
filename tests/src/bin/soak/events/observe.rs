//! Conditions of the cluster that events wait for. The waits only read, so they do nothing to bring a condition about.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use generation_client::{Client, Error, Map};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect};

use crate::site::{CORES, Site};

/// How long a condition may take. A node that has failed often waits for up to four minutes before it leads again.
const WAIT_TIMEOUT: Duration = Duration::from_mins(5);

/// How long the other nodes may take to lead the shards of a faulty one.
const FAILOVER: Duration = Duration::from_secs(30);

const INTERVAL: Duration = Duration::from_millis(500);
const ANSWER: Duration = Duration::from_secs(2);

/// The id of a node that counts from 0.
const fn id(node: usize) -> u64 {
    node as u64 + 1
}

pub(super) fn every_node_leads(site: &Site) -> Result<(), LoadError> {
    let leads = |map: &Map, node| map.shards.iter().any(|shard| shard.leader == id(node));
    wait(site, "every node to lead a shard", WAIT_TIMEOUT, async |client| {
        let map = client.map().await?;
        Ok((0..site.members()).all(|node| leads(&map, node)))
    })
}

pub(super) fn every_core_leads(site: &Site) -> Result<(), LoadError> {
    wait(site, "every core to lead a shard", WAIT_TIMEOUT, async |client| {
        let map = client.map().await?;
        let cores = map.shards.iter().filter_map(|shard| {
            let leader = shard.replicas.iter().find(|replica| replica.node == shard.leader)?;
            Some((leader.node, leader.core))
        });
        Ok(cores.collect::<BTreeSet<_>>().len() == site.members() * CORES)
    })
}

/// Waits until every shard has a leader, and none of them is `node`.
pub(super) fn others_lead(site: &Site, node: usize) -> Result<(), LoadError> {
    let what = format!("other nodes than {} to lead every shard", id(node));
    wait(site, &what, FAILOVER, async |client| {
        let map = client.map().await?;
        Ok(map.shards.iter().all(|shard| ![0, id(node)].contains(&shard.leader)))
    })
}

/// Waits until a counter of a node has a value.
pub(super) fn counter_is(site: &Site, node: usize, name: &str, value: u64) -> Result<(), LoadError> {
    let what = format!("{name} of node {} to be {value}", id(node));
    wait(site, &what, WAIT_TIMEOUT, async |client| {
        // A new client knows the nodes only from a map.
        client.map().await?;
        Ok(client.stats_of(id(node)).await?.get(name) == Some(value))
    })
}

/// Asks with a new client each time, because one that is connected to a faulty node may keep an old map.
fn wait(
    site: &Site,
    what: &str,
    timeout: Duration,
    holds: impl AsyncFn(&Client) -> Result<bool, Error>,
) -> Result<(), LoadError> {
    let began = Instant::now();
    block_on(async move {
        loop {
            let outcome = match connect(&site.admin_config(), ANSWER).await {
                Ok(client) => {
                    let outcome = holds(&client).await;
                    client.close().await;
                    outcome.map_err(|error| error.to_string())
                }
                Err(error) => Err(error.to_string()),
            };
            if outcome == Ok(true) {
                return Ok(());
            }
            if began.elapsed() > timeout {
                let reason = outcome.err().map_or_else(String::new, |error| format!(": {error}"));
                return Err(LoadError::Client(format!("waited {timeout:?} for {what}{reason}")));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    })
}
