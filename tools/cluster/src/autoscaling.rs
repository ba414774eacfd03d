//! The events `autoscale`, `replace` and `take_back`: a cache changes its machines as under an autoscaler, which only starts and signals processes.
//!
//! Each event writes the load's number of entries first, and fails if one is missing or different afterwards. The probes and the cache-aside
//! traffic judge outages and stale reads.

use std::time::Duration;

use generation_client::Item;
use generation_cluster_load::{LoadError, files, observe};

use crate::cluster::Cluster;

/// The keys of one request.
const BATCH: usize = 256;
/// How long a request may take, with what the client tries again.
const ANSWER: Duration = Duration::from_secs(30);
/// How long the nodes may take to lead their shares.
const SHARED: Duration = Duration::from_mins(5);

/// Starts new nodes, or stops the oldest ones, all at once, so that `wanted` run.
pub(crate) fn scale(cluster: &Cluster<'_>, wanted: u64) -> Result<String, LoadError> {
    keeping_entries(cluster, || {
        let ids = cluster.nodes.ids();
        match ids.len().checked_sub(wanted as usize) {
            Some(surplus) => stop(cluster, &ids[..surplus])?,
            None => start(cluster, wanted - ids.len() as u64)?,
        }
        Ok(format!("scaled from {} nodes to {wanted}", ids.len()))
    })
}

/// Replaces every node, so many at a time. Their successors start first.
pub(crate) fn replace(cluster: &Cluster<'_>, at_once: u64) -> Result<String, LoadError> {
    keeping_entries(cluster, || {
        let old = cluster.nodes.ids();
        for batch in old.chunks(at_once as usize) {
            start(cluster, batch.len() as u64)?;
            stop(cluster, batch)?;
        }
        Ok(format!("replaced {old:?} by {:?}", cluster.nodes.ids()))
    })
}

/// Starts new nodes, and stops them as soon as a shard is on its way to one.
pub(crate) fn take_back(cluster: &Cluster<'_>, count: u64) -> Result<String, LoadError> {
    keeping_entries(cluster, || {
        let ids = launch(cluster, count)?;
        if !observe::wait_for_replica_among(cluster.client(), &ids, SHARED)? {
            return Err(LoadError::Client(format!("{ids:?} are given no shard")));
        }
        stop(cluster, &ids)?;
        Ok(format!("took back {ids:?}"))
    })
}

fn start(cluster: &Cluster<'_>, count: u64) -> Result<(), LoadError> {
    launch(cluster, count)?;
    wait_until_shared(cluster)
}

/// Starts new nodes, and returns their ids.
fn launch(cluster: &Cluster<'_>, count: u64) -> Result<Vec<u64>, LoadError> {
    let ids: Vec<u64> = cluster.nodes.enrol(count).iter().map(|plan| plan.id).collect();
    cluster.nodes.start(&ids)?;
    Ok(ids)
}

fn stop(cluster: &Cluster<'_>, ids: &[u64]) -> Result<(), LoadError> {
    for id in ids {
        cluster.nodes.strike(*id);
    }
    // New clients find the remaining nodes, as they would through a DNS name.
    files::write_client(cluster.client(), &cluster.nodes.addresses_without(0))?;
    match &cluster.nodes.stop(ids)?[..] {
        [] => wait_until_shared(cluster),
        late => Err(LoadError::Program(format!("{late:?} did not stop, and were killed"))),
    }
}

fn wait_until_shared(cluster: &Cluster<'_>) -> Result<(), LoadError> {
    let ids = cluster.nodes.ids();
    let even = observe::wait_until_even_among(cluster.client(), &ids, SHARED)?;
    even.map(drop)
        .ok_or_else(|| LoadError::Client(format!("{ids:?} do not lead equal shares of the shards")))
}

/// Runs `change` between writing the entries and reading them back.
fn keeping_entries(
    cluster: &Cluster<'_>,
    change: impl FnOnce() -> Result<String, LoadError>,
) -> Result<String, LoadError> {
    let load = &cluster.script.load;
    let keys: Vec<String> = (0..load.keys).map(|number| format!("autoscale:{number}")).collect();
    // The nodes differ for each event, so an earlier event's value is noticed.
    let value = format!(
        "{:<1$}",
        format!("{:?}", cluster.nodes.ids()),
        load.value.min(60_000) as usize
    );
    cluster.keyspace.with_client(ANSWER, async |client| {
        for keys in keys.chunks(BATCH) {
            let value = &value;
            let ttl = None;
            let results = client.multi_put(keys.iter().map(|key| Item { key, value, ttl })).await;
            results.into_iter().try_for_each(|result| result.map(drop))?;
        }
        Ok(())
    })?;
    let text = change()?;
    let lost = cluster.keyspace.with_client(ANSWER, async |client| {
        let mut lost = 0;
        for keys in keys.chunks(BATCH) {
            for reply in client.multi_get(keys).await {
                lost += u64::from(reply?.value().map(AsRef::as_ref) != Some(value.as_bytes()));
            }
        }
        Ok(lost)
    })?;
    let text = format!("{text}: {lost} of {} entries lost", keys.len());
    if lost > 0 {
        Err(LoadError::Client(text))
    } else {
        Ok(text)
    }
}
