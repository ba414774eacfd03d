//! The nodes' counters at one moment, from which a restore learns what the shards hold and what they have evicted.

use std::collections::BTreeMap;

use generation_client::Client;
use generation_proto::Map;
use generation_proto::map::NodeState;

/// The counters of one node, by name.
type Named = BTreeMap<String, u64>;

/// The counters of the nodes that answer.
#[derive(Debug)]
pub(super) struct Counters(BTreeMap<u64, Named>);

impl Counters {
    pub(super) async fn take(client: &Client, map: &Map) -> Self {
        let mut nodes = BTreeMap::new();
        for node in map.nodes.iter().filter(|node| node.state != NodeState::Down) {
            if let Ok(counters) = client.stats_of(node.id).await {
                nodes.insert(node.id, counters.stats.into_iter().collect());
            }
        }
        Self(nodes)
    }

    /// Each node with its counters.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&u64, &Named)> {
        self.0.iter()
    }

    /// A counter of the shard's replica that has applied most.
    pub(super) fn of_shard(&self, shard: u16, name: &str) -> Option<u64> {
        let (_, newest) = self.newest(shard).next()?;
        newest.get(&format!("shard.{shard}.{name}")).copied()
    }

    /// By how much a counter of a shard has grown since `earlier`. Each replica counts from its own start, so this is `None` unless one
    /// replica was up to date at both times, and has not started again.
    pub(super) fn growth_since(&self, earlier: &Self, shard: u16, name: &str) -> Option<u64> {
        let name = format!("shard.{shard}.{name}");
        let growth = |(node, before): (&u64, &Named)| {
            let (_, after) = self.newest(shard).find(|(other, _)| *other == node)?;
            let [before, after] = [before, after].map(|counters| counters.get(&name).copied().unwrap_or(0));
            after.checked_sub(before)
        };
        earlier.newest(shard).filter_map(growth).max()
    }

    /// The nodes whose replicas of a shard have applied most.
    fn newest(&self, shard: u16) -> impl Iterator<Item = (&u64, &Named)> {
        let name = format!("shard.{shard}.index");
        let highest = self.0.values().filter_map(|counters| counters.get(&name)).max();
        self.nodes()
            .filter(move |(_, counters)| highest.is_some() && counters.get(&name) == highest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each replica of shard 0 is its node, its index and its evictions.
    fn counters(replicas: &[(u64, u64, u64)]) -> Counters {
        let of_node = |&(node, index, evictions): &(u64, u64, u64)| {
            let named = [("shard.0.index", index), ("shard.0.evictions", evictions)];
            (node, named.map(|(name, value)| (name.to_owned(), value)).into())
        };
        Counters(replicas.iter().map(of_node).collect())
    }

    #[test]
    fn growth_is_that_of_a_replica_that_was_up_to_date_at_both_times() {
        let earlier = counters(&[(1, 10, 50), (2, 10, 7), (3, 4, 0)]);
        let growth = |later: &[(u64, u64, u64)]| counters(later).growth_since(&earlier, 0, "evictions");
        assert_eq!(growth(&[(1, 20, 53), (2, 15, 8), (3, 20, 40)]), Some(3));
        assert_eq!(growth(&[(1, 20, 1), (2, 20, 10)]), Some(3));
        assert_eq!(growth(&[(1, 20, 1), (3, 20, 40), (4, 20, 0)]), None);
        assert_eq!(earlier.growth_since(&earlier, 1, "evictions"), None);
    }
}
