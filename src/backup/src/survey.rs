//! What the nodes' counters say before a backup: which data directories the cluster runs on, and which replicas are poor sources.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_client::Client;
use tokio::time::{Instant, timeout_at};

use crate::cluster::REQUEST_TIMEOUT;

/// How long the other nodes may take once a majority has answered.
const GRACE: Duration = Duration::from_millis(500);

/// The most log entries by which a healthy follower trails its leader.
const MAX_LAG: u64 = 100;

/// The answers of the nodes.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The nodes that answered, each with the id of its data directory.
    nodes: BTreeMap<u64, u64>,
    /// The node and shard of each replica that has failed, lags, or has no room for a snapshot.
    unfit: BTreeSet<(u64, u16)>,
}

impl Survey {
    /// Asks every node of the map.
    pub(crate) async fn take(client: &Client) -> Self {
        let map = client.known_map();
        let mut answers: FuturesUnordered<_> = map.nodes.iter().map(|node| client.stats_of(node.id)).collect();
        let mut survey = Self::default();
        let mut deadline = Instant::now() + REQUEST_TIMEOUT;
        while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
            if let Ok(answer) = answer {
                survey.add(answer.node, &answer.stats.into_iter().collect());
            }
            if 2 * survey.nodes.len() > map.nodes.len() {
                deadline = deadline.min(Instant::now() + GRACE);
            }
        }
        survey
    }

    /// The id of a node's data directory.
    pub(crate) fn directory(&self, node: u64) -> Option<u64> {
        self.nodes.get(&node).copied()
    }

    /// The ids of all data directories that were reported.
    pub(crate) fn directories(&self) -> BTreeSet<u64> {
        self.nodes.values().copied().collect()
    }

    /// Whether a node answered, and nothing speaks against its replica of a shard.
    pub(crate) fn is_fit(&self, node: u64, shard: u16) -> bool {
        self.nodes.contains_key(&node) && !self.unfit.contains(&(node, shard))
    }

    pub(crate) fn add(&mut self, node: u64, counters: &BTreeMap<String, u64>) {
        let get = |name: &str| counters.get(name).copied();
        self.nodes.extend(get("node.directory_id").map(|id| (node, id)));
        let has_failed = get("node.journal_failed") == Some(1);
        let room_bytes = get("node.disk_available_bytes").unwrap_or(u64::MAX);
        let unfit = counters.iter().filter_map(|(name, &value)| {
            let (shard, counter) = name.strip_prefix("shard.")?.split_once('.')?;
            let (node, is_unfit) = match counter {
                "used_bytes" => (node, has_failed || value >= room_bytes),
                "ended" | "diverged" => (node, value > 0),
                _ => {
                    let follower = counter.strip_prefix("follower.")?.strip_suffix(".lag")?;
                    (follower.parse().ok()?, value > MAX_LAG)
                }
            };
            is_unfit.then_some((node, shard.parse().ok()?))
        });
        self.unfit.extend(unfit);
    }
}
