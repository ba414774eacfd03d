//! `generation snapshot now`: a snapshot of every replica, each with all writes that were acknowledged before the command.
//!
//! A replica that lags answers with what it has. So each snapshot is compared with the highest index that a replica of its shard had
//! applied. Replicas that move meanwhile are followed to their new nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use generation_client::{Client, Map};
use serde_json::json;
use tokio::time::sleep;

use crate::connection::{Connection, block_on_printing, positive_duration};
use crate::{Exit, Failure, Globals, serve};

/// The pause before the map is read again, or a replica that lags is asked again.
const POLL: Duration = Duration::from_millis(500);

/// How long a replica that lags may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Take snapshots. Requires an admin certificate, such as the one `generation dev` writes.
#[derive(Debug, clap::Args)]
pub(super) struct Now {
    #[command(flatten)]
    connection: Connection,
    /// Snapshot only this shard (repeatable).
    #[arg(long = "shard", value_name = "SHARD")]
    shards: Vec<u16>,
    /// Timeout for each snapshot.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = positive_duration)]
    wait: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    node: u64,
    shard: u16,
}

impl Now {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let failures = block_on_printing(async {
            let client = self.connection.connect().await?;
            let failures = self.of_cluster(&client, globals).await;
            client.close().await;
            failures
        })?;
        let messages: Vec<&str> = failures.iter().map(|failure| &*failure.message).collect();
        let message = messages.join("\n");
        match failures.into_iter().next() {
            None => Ok(Exit::Ok),
            Some(first) => Err(Failure { message, ..first }),
        }
    }

    /// Asks each replica once, until the map shows no new one. Returns the nodes' failures.
    async fn of_cluster(&self, client: &Client, globals: &Globals) -> Result<Vec<Failure>, Failure> {
        let count = client.map().await?.shards.len();
        if let Some(shard) = self.shards.iter().find(|shard| usize::from(**shard) >= count) {
            let last = count - 1;
            return Err(Failure::usage(format!(
                "there is no shard {shard}; shards are 0 to {last}"
            )));
        }
        let mut asked = BTreeSet::new();
        let mut failures = Vec::new();
        loop {
            let all = self.replicas(&client.known_map());
            let pending: Vec<Replica> = all.difference(&asked).copied().collect();
            if pending.is_empty() {
                return Ok(failures);
            }
            let applied = applied_indexes(client, &all).await;
            let nodes = pending.chunk_by(|one, other| one.node == other.node);
            let results = join_all(nodes.map(|replicas| self.of_node(client, replicas, &applied, globals))).await;
            failures.extend(results.into_iter().filter_map(Result::err));
            asked.extend(pending);
            // A replica that has moved may still have answered from its old node. Without an answer the known map is used again.
            let _ = client.map().await;
        }
    }

    /// The replicas of the chosen shards.
    fn replicas(&self, map: &Map) -> BTreeSet<Replica> {
        (0..)
            .zip(&map.shards)
            .filter(|(shard, _)| self.shards.is_empty() || self.shards.contains(shard))
            .flat_map(|(shard, placed)| placed.replicas.iter().map(move |one| Replica { node: one.node, shard }))
            .filter(|replica| map.node(replica.node).is_some())
            .collect()
    }

    /// Has one node take its snapshots one after the other, because they share its disk.
    async fn of_node(
        &self,
        client: &Client,
        replicas: &[Replica],
        applied: &BTreeMap<u16, u64>,
        globals: &Globals,
    ) -> Result<(), Failure> {
        for &replica @ Replica { node, shard } in replicas {
            let taken = tokio::select! {
                taken = self.take(client, replica, applied.get(&shard).copied().unwrap_or(0)) => taken,
                () = self.removal(client, replica) => continue,
            };
            if taken.is_err() && self.is_removed(client, replica).await {
                continue;
            }
            let index = taken.map_err(|failure| {
                let message = format!("node {node}, shard {shard}: {}", failure.message);
                Failure { message, ..failure }
            })?;
            serve::print(&if globals.json {
                let index = index.to_string();
                format!("{}\n", json!({ "node": node, "shard": shard, "index": index }))
            } else {
                format!("node {node}, shard {shard}: snapshot at log index {index}\n")
            })?;
        }
        Ok(())
    }

    /// Returns the index of a snapshot that reaches `least_index`.
    async fn take(&self, client: &Client, replica: Replica, least_index: u64) -> Result<u64, Failure> {
        let start = Instant::now();
        let mut previous = None;
        let mut progressed_at = start;
        loop {
            let index = client.take_snapshot(replica.node, replica.shard, self.wait).await?;
            if index >= least_index {
                return Ok(index);
            }
            if previous.replace(index) != Some(index) {
                progressed_at = Instant::now();
            }
            if progressed_at.elapsed() >= STALL_TIMEOUT || start.elapsed() >= self.wait {
                let message = format!(
                    "its snapshot ends at log index {index} of {least_index}, because the replica lags; see `generation status`, or \
                     copy another node's directory"
                );
                return Err(Failure::new(Exit::Unavailable, message));
            }
            sleep(POLL).await;
        }
    }

    /// Waits until the map no longer shows a replica.
    async fn removal(&self, client: &Client, replica: Replica) {
        sleep(POLL).await;
        while !self.is_removed(client, replica).await {
            sleep(POLL).await;
        }
    }

    async fn is_removed(&self, client: &Client, replica: Replica) -> bool {
        // Without an answer the known map is used again.
        let _ = client.map().await;
        !self.replicas(&client.known_map()).contains(&replica)
    }
}

/// By shard, the highest log index that one of its replicas has applied. A node that does not answer fails at its own snapshots.
async fn applied_indexes(client: &Client, replicas: &BTreeSet<Replica>) -> BTreeMap<u16, u64> {
    let nodes: BTreeSet<u64> = replicas.iter().map(|replica| replica.node).collect();
    let mut indexes = BTreeMap::new();
    for stats in join_all(nodes.into_iter().map(|node| client.stats_of(node)))
        .await
        .into_iter()
        .flatten()
    {
        for Replica { shard, .. } in replicas.iter().filter(|replica| replica.node == stats.node) {
            let highest = indexes.entry(*shard).or_insert(0);
            *highest = stats.get(&format!("shard.{shard}.index")).unwrap_or(0).max(*highest);
        }
    }
    indexes
}
