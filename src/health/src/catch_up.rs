//! The progress of a node's replicas that are behind, as their leaders report it.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use serde_json::{Value, json};

/// A replica that has not gained on its leader for this long is worth a warning, in milliseconds.
const STALLED_MS: u64 = 30_000;

/// One replica that is behind.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CatchUp {
    lag_bytes: u64,
    snapshots: u64,
    snapshot_bytes: u64,
    snapshot_sent_bytes: u64,
    stalled_ms: u64,
}

/// The replicas that are behind, by node and shard.
#[derive(Debug, Clone, Default)]
pub(crate) struct CatchUps(BTreeMap<(u64, u64), CatchUp>);

impl CatchUps {
    /// Reads the counters of all nodes.
    pub(crate) fn of<'a>(counters: impl Iterator<Item = (&'a str, u64)>) -> Self {
        let mut all = BTreeMap::<_, CatchUp>::new();
        let parse = |(name, value): (&'a str, u64)| {
            let (shard, rest) = name.strip_prefix("shard.")?.split_once(".follower.")?;
            let (node, counter) = rest.split_once('.')?;
            Some(((node.parse().ok()?, shard.parse().ok()?), counter, value))
        };
        for (key, counter, value) in counters.filter_map(parse) {
            match counter {
                "lag_bytes" => all.entry(key).or_default().lag_bytes = value,
                "snapshots" => all.entry(key).or_default().snapshots = value,
                "snapshot_bytes" => all.entry(key).or_default().snapshot_bytes = value,
                "snapshot_sent_bytes" => all.entry(key).or_default().snapshot_sent_bytes = value,
                "stalled_ms" => all.entry(key).or_default().stalled_ms = value,
                _ => {}
            }
        }
        Self(all)
    }

    fn of_node(&self, node: u64) -> impl Iterator<Item = (u64, &CatchUp)> {
        let replicas = self.0.range((node, 0)..=(node, u64::MAX));
        replicas.map(|((_, shard), catch_up)| (*shard, catch_up))
    }

    /// A line about all of a node's replicas that are behind.
    pub(crate) fn text(&self, node: u64) -> Option<String> {
        let sum = |of: fn(&CatchUp) -> u64| ByteSize::b(self.of_node(node).map(|(_, one)| of(one)).sum());
        let sent = sum(|one| one.snapshot_sent_bytes);
        let all = sum(|one| one.snapshot_bytes);
        let snapshots = if all.as_u64() == 0 {
            String::new()
        } else {
            format!(
                "has {} of {} of snapshots, and ",
                sent.display().iec(),
                all.display().iec()
            )
        };
        let count = self.of_node(node).count();
        let lag = sum(|one| one.lag_bytes).display().iec();
        let plural = if count == 1 { "" } else { "s" };
        (count > 0).then(|| format!("catching up in {count} shard{plural}: {snapshots}lacks {lag} of log"))
    }

    /// The shards in which a node makes no progress, each with the seconds for which that has lasted.
    pub(crate) fn stalled(&self, node: u64) -> BTreeMap<u64, u64> {
        let stalled = self.of_node(node).filter(|(_, one)| one.stalled_ms >= STALLED_MS);
        stalled.map(|(shard, one)| (shard, one.stalled_ms / 1000)).collect()
    }

    pub(crate) fn json(&self, node: u64, shard: usize) -> Option<Value> {
        let one = self.0.get(&(node, shard as u64))?;
        Some(json!({
            "lag_bytes": one.lag_bytes.to_string(),
            "snapshots": one.snapshots,
            "snapshot_bytes": one.snapshot_bytes.to_string(),
            "snapshot_sent_bytes": one.snapshot_sent_bytes.to_string(),
            "stalled_ms": one.stalled_ms,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_summed_over_the_shards_of_a_node() {
        let counters = [
            ("shard.0.follower.2.lag", 7),
            ("shard.0.follower.3.lag_bytes", 1 << 20),
            ("shard.1.follower.3.lag_bytes", 2 << 20),
            ("shard.1.follower.3.snapshot_bytes", 8 << 20),
            ("shard.1.follower.3.snapshot_sent_bytes", 5 << 20),
        ];
        let all = CatchUps::of(counters.into_iter());
        assert_eq!((all.text(2), all.json(2, 0)), (None, None));
        let text = "catching up in 2 shards: has 5.0 MiB of 8.0 MiB of snapshots, and lacks 3.0 MiB of log";
        assert_eq!(all.text(3).unwrap(), text);
        assert_eq!(all.json(3, 0).unwrap()["lag_bytes"], "1048576");
    }
}
