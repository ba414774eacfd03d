//! The event `grow`: checks that a full cluster makes use of added nodes without an operator, and loses nothing meanwhile.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use generation_client::{Client, Item, State};
use generation_cluster_load::LoadError;

use crate::cluster::Cluster;

/// The prefix of the keys that fill the cluster.
const PREFIX: &str = "grow:";
/// The keys of one request.
const BATCH: u64 = 64;
/// The fewest keys of a round of filling, and the pause after one, in which shards borrow memory from each other.
const LEAST_ROUND: u64 = 512;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// One key in so many is deleted from the full cluster, which leaves room for the probes.
const FREED_ONE_IN: usize = 20;
/// The least gain in capacity, as a share of the gain in nodes.
const LEAST_GAIN: f64 = 0.9;
/// How long a request may take, with what the client tries again.
const ANSWER: Duration = Duration::from_secs(30);
/// How long the cluster may take until every core leads.
const GROWN: Duration = Duration::from_mins(30);
/// The interval at which that is looked at.
const STEP: Duration = Duration::from_millis(500);

type Keys = BTreeSet<Vec<u8>>;

/// Fills the cluster, has `join` add nodes, and fills it again once every core leads. Its keys are deleted at the end.
pub(crate) fn grow(cluster: &Cluster<'_>, join: impl FnOnce() -> Result<(), LoadError>) -> Result<String, LoadError> {
    let nodes_before = cluster.nodes.ids().len();
    let value = vec![b'v'; cluster.script.load.value as usize];
    let (before, kept) = cluster.keyspace.with_client(ANSWER, async |client| {
        let full = fill(client, "before", &value).await?;
        for key in full.iter().step_by(FREED_ONE_IN) {
            client.delete(key).await?;
        }
        Ok((full.len(), list(client).await?))
    })?;
    join()?;
    let shards = wait_until_every_core_leads(cluster)?;
    let (lost, after) = cluster.keyspace.with_client(ANSWER, async |client| {
        let lost = kept.difference(&list(client).await?).count();
        let after = fill(client, "after", &value).await?.len();
        client.delete_prefix(PREFIX).await.map_err(|stopped| stopped.error)?;
        Ok((lost, after))
    })?;
    let nodes = cluster.nodes.ids().len();
    let gain = after as f64 / before as f64;
    let least = LEAST_GAIN * nodes as f64 / nodes_before as f64;
    let text = format!(
        "grew to {nodes} nodes and {shards} shards, and every core leads: {lost} of {} entries lost; it holds {after} entries, \
         {gain:.2} times as many as with {nodes_before} nodes",
        kept.len()
    );
    if lost > 0 || gain.is_nan() || gain < least {
        return Err(LoadError::Client(format!(
            "{text}; wanted none lost, and {least:.2} times as many"
        )));
    }
    Ok(text)
}

/// Writes new keys until two rounds in a row have each added under 1 %, because writes are refused or evict others.
async fn fill(client: &Client, name: &str, value: &[u8]) -> Result<Keys, generation_client::Error> {
    let mut held = list(client).await?;
    let mut next = 0;
    let mut futile_rounds = 0;
    while futile_rounds < 2 {
        for _ in 0..LEAST_ROUND.max(held.len() as u64 / 2) / BATCH {
            let keys: Vec<String> = (next..next + BATCH)
                .map(|number| format!("{PREFIX}{name}:{number:09}"))
                .collect();
            next += BATCH;
            let items = keys.iter().map(|key| Item { key, value, ttl: None });
            let mut errors = client.multi_put(items).await.into_iter().filter_map(Result::err);
            if let Some(error) =
                errors.find(|error| error.state() == State::Rejected && error.code() != "out_of_memory")
            {
                return Err(error);
            }
        }
        tokio::time::sleep(ROUND_PAUSE).await;
        let before = std::mem::replace(&mut held, list(client).await?).len();
        futile_rounds = if held.len() > before + before / 100 {
            0
        } else {
            futile_rounds + 1
        };
    }
    Ok(held)
}

async fn list(client: &Client) -> Result<Keys, generation_client::Error> {
    let entries = client.keys().prefix(PREFIX).stream();
    entries.map_ok(|entry| entry.key.to_vec()).try_collect().await
}

/// Returns the number of shards, once no split or move is under way either.
fn wait_until_every_core_leads(cluster: &Cluster<'_>) -> Result<usize, LoadError> {
    let began = Instant::now();
    let cores = cluster.nodes.ids().len() * usize::from(cluster.script.cluster.cores);
    loop {
        let words = ["rebalance", "--wait", "30m"].map(str::to_owned);
        cluster.program.cluster(cluster.client(), &words)?;
        let map = cluster
            .keyspace
            .with_client(ANSWER, async |client| client.map().await)?;
        let leaders = map.shards.iter().filter_map(|shard| {
            let leader = shard.replicas.iter().find(|replica| replica.node == shard.leader)?;
            Some((leader.node, leader.core))
        });
        let leading = leaders.collect::<BTreeSet<_>>().len();
        let shards = map.shards.len();
        if leading >= cores {
            return cluster.program.cluster(cluster.client(), &words).map(|()| shards);
        } else if began.elapsed() > GROWN {
            return Err(LoadError::Client(format!(
                "only {leading} of {cores} cores lead one of the {shards} shards"
            )));
        }
        thread::sleep(STEP);
    }
}
