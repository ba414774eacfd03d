//! What the nodes say of themselves: whether the cluster is whole, who leads, what gossip has cost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use generation_client::{Client, ClientConfig, Map, NodeStats};

use crate::LoadError;
use crate::client::{block_on, connect, connect_patiently};

/// How often nodes are asked while something is waited for.
const STEP: Duration = Duration::from_millis(50);
/// How long an answer may take.
const ANSWER: Duration = Duration::from_secs(2);
/// The same where nothing asks again.
const PATIENT_ANSWER: Duration = Duration::from_secs(10);
/// Entries of the log that a replica may be behind another and still count as caught up: more arrive while nodes are asked.
const CAUGHT_UP_ENTRIES: u64 = 256;

/// Waits until so many nodes answer, every shard has a leader, and so many replicas of each have caught up; how long that took.
pub fn wait_until_whole(config: &Path, nodes: u64, replicas: u64, timeout: Duration) -> Result<Duration, LoadError> {
    let began = Instant::now();
    block_on(async {
        let mut last = "no node responds".to_owned();
        while began.elapsed() < timeout {
            match connect(config, ANSWER).await {
                Ok(client) => {
                    let missing = missing(&client, nodes, replicas).await;
                    client.close().await;
                    match missing {
                        None => return Ok(began.elapsed()),
                        Some(missing) => last = missing,
                    }
                }
                Err(error) => last = error.to_string(),
            }
            tokio::time::sleep(STEP).await;
        }
        Err(LoadError::Client(format!(
            "the cluster is not healthy after {timeout:?}: {last}"
        )))
    })
}

/// What the cluster lacks to be whole.
async fn missing(client: &Client, nodes: u64, replicas: u64) -> Option<String> {
    let map = match client.map().await {
        Ok(map) => map,
        Err(error) => return Some(error.to_string()),
    };
    if let Some(shard) = map.shards.iter().position(|shard| shard.leader == 0) {
        return Some(format!("shard {shard} has no leader"));
    }
    // A cache lists the nodes that have left it for a while.
    let mut answers = Vec::new();
    let mut failure = None;
    for (node, answer) in client.stats().await {
        match answer {
            Ok(stats) => answers.push(stats),
            Err(error) => failure = Some(format!("node {node}: {error}")),
        }
    }
    if (answers.len() as u64) < nodes {
        return failure.or_else(|| Some(format!("{} of {nodes} nodes are in the map", answers.len())));
    }
    (0..map.shards.len()).find_map(|shard| {
        let index = |stats: &NodeStats| stats.get(&format!("shard.{shard}.index"));
        let indexes: Vec<u64> = answers.iter().filter_map(index).collect();
        if (indexes.len() as u64) < replicas {
            return Some(format!("shard {shard} has {} of {replicas} replicas", indexes.len()));
        }
        let least = indexes.iter().min()?;
        let most = indexes.iter().max()?;
        (most - least > CAUGHT_UP_ENTRIES)
            .then(|| format!("a replica of shard {shard} is {} entries behind", most - least))
    })
}

/// Waits until each of these nodes has a whole map: it says where as many nodes are, and who leads every shard.
pub fn wait_until_known(config: &Path, addrs: &[SocketAddr], timeout: Duration) -> Result<(), LoadError> {
    let until = Instant::now() + timeout;
    let config = ClientConfig::load(config).map_err(|error| LoadError::Client(error.to_string()))?;
    let knows = async |addr: &SocketAddr| {
        let config = ClientConfig {
            seeds: vec![addr.to_string()],
            ..config.clone()
        };
        loop {
            let client = Client::builder().config(config.clone()).timeout(ANSWER).connect().await;
            let map = match client {
                Ok(client) => client.map().await.ok(),
                Err(_) => None,
            };
            let led = |map: &Map| map.shards.iter().all(|shard| shard.leader != 0);
            if map.is_some_and(|map| map.nodes.len() >= addrs.len() && led(&map)) {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(LoadError::Client(format!(
                    "the node at {addr} has no complete cluster map after {timeout:?}"
                )));
            }
            tokio::time::sleep(STEP).await;
        }
    };
    block_on(async {
        for known in join_all(addrs.iter().map(knows)).await {
            known?;
        }
        Ok(())
    })
}

/// Who leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaders {
    /// How many shards each node leads.
    pub led: BTreeMap<u64, u64>,
    /// The sum of all shards' terms: each election and each transfer adds to it.
    pub terms: u64,
}

/// Who leads, by the map.
pub fn leaders(config: &Path) -> Result<Leaders, LoadError> {
    block_on(async {
        let client = connect_patiently(config, PATIENT_ANSWER).await?;
        let map = client
            .map()
            .await
            .map_err(|error| LoadError::Client(error.to_string()))?;
        client.close().await;
        let mut led: BTreeMap<u64, u64> = map.nodes.iter().map(|node| (node.id, 0)).collect();
        for shard in map.shards.iter().filter(|shard| shard.leader != 0) {
            *led.entry(shard.leader).or_default() += 1;
        }
        let terms = map.shards.iter().map(|shard| shard.term).sum();
        Ok(Leaders { led, terms })
    })
}

/// Whether no node leads more than one shard more than another.
pub fn is_even(led: &BTreeMap<u64, u64>) -> bool {
    let least = led.values().min();
    let most = led.values().max();
    most.zip(least).is_some_and(|(most, least)| most - least <= 1)
}

/// Waits until leaders are spread evenly; how long that took, or `None` if it did not come to it.
pub fn wait_until_even(config: &Path, timeout: Duration) -> Result<Option<Duration>, LoadError> {
    wait_for_leaders(config, timeout, |led| is_even(&led))
}

/// The same, until these `nodes` are all in the map and no other leads anything.
pub fn wait_until_even_among(config: &Path, nodes: &[u64], timeout: Duration) -> Result<Option<Duration>, LoadError> {
    wait_for_leaders(config, timeout, |mut led| {
        led.retain(|node, count| *count > 0 || nodes.contains(node));
        led.keys().eq(nodes) && is_even(&led)
    })
}

fn wait_for_leaders(
    config: &Path,
    timeout: Duration,
    is_done: impl Fn(BTreeMap<u64, u64>) -> bool,
) -> Result<Option<Duration>, LoadError> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        if is_done(leaders(config)?.led) {
            return Ok(Some(began.elapsed()));
        }
        std::thread::sleep(STEP);
    }
    Ok(None)
}

/// Waits until the map has a replica on one of these `nodes`, which may still be on its way. Returns whether it came to that.
pub fn wait_for_replica_among(config: &Path, nodes: &[u64], timeout: Duration) -> Result<bool, LoadError> {
    let began = Instant::now();
    block_on(async {
        let client = connect_patiently(config, PATIENT_ANSWER).await?;
        let has_replica = |map: Map| {
            let mut replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
            replicas.any(|replica| nodes.contains(&replica.node))
        };
        let mut is_found = false;
        while !is_found && began.elapsed() < timeout {
            tokio::time::sleep(STEP).await;
            is_found = client.map().await.is_ok_and(has_replica);
        }
        client.close().await;
        Ok(is_found)
    })
}

/// Bytes of gossip that each node has sent since its start, of those that say so.
pub fn gossip_bytes(config: &Path) -> Result<BTreeMap<u64, u64>, LoadError> {
    block_on(async {
        let client = connect_patiently(config, PATIENT_ANSWER).await?;
        let answers = client.stats().await;
        client.close().await;
        let bytes =
            |(node, answer): (u64, Result<NodeStats, _>)| Some((node, answer.ok()?.get("node.gossip_sent_bytes")?));
        Ok(answers.into_iter().filter_map(bytes).collect())
    })
}

/// Whether a node has evicted any entry since its start, or does not tell.
pub fn may_have_evicted(config: &Path) -> Result<bool, LoadError> {
    block_on(async {
        let client = connect_patiently(config, PATIENT_ANSWER).await?;
        let answers = client.stats().await;
        let shards = client.known_map().shards.len();
        client.close().await;
        let keeps = |stats: &NodeStats| {
            (0..shards).all(|shard| stats.get(&format!("shard.{shard}.evictions")).unwrap_or(0) == 0)
        };
        Ok(!answers.iter().all(|(_, answer)| answer.as_ref().is_ok_and(keeps)))
    })
}
