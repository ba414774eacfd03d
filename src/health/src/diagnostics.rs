//! The slow requests and the hottest and largest keys of a cluster, merged from the reports of its nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use generation_client::{Client, Error, NotSent};
use generation_proto::diagnostics::{HotKey, Key, LargeKey, Report, SlowRequest, operation_name, outcome_name};
use generation_proto::map::NodeState;
use serde_json::{Value, json};

/// The length of each merged list.
pub const LISTED: usize = 200;

/// How long a node that the map shows as down is given to answer.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub struct Diagnostics {
    /// With their nodes, newest first.
    pub slow: Vec<(u64, SlowRequest)>,
    /// Hottest first, with the rates of all nodes added.
    pub hot: Vec<HotKey>,
    /// Largest first.
    pub large: Vec<LargeKey>,
    /// The nodes that gave no report.
    pub unreachable: Vec<(u64, Error)>,
}

impl Diagnostics {
    /// Asks every node. The client must be an administrator or a member node.
    pub async fn gather(client: &Client) -> Self {
        let map = client.map().await.unwrap_or_else(|_| client.known_map());
        let asked = map.nodes.iter().map(async |node| {
            let report = client.diagnostics_of(node.id);
            if node.state != NodeState::Down {
                return (node.id, report.await);
            }
            let late = |_| Err(NotSent::Timeout { after: DOWN_TIMEOUT }.into());
            (
                node.id,
                tokio::time::timeout(DOWN_TIMEOUT, report).await.unwrap_or_else(late),
            )
        });
        Self::merge(join_all(asked).await)
    }

    /// Merges the reports of nodes.
    pub fn merge(reports: impl IntoIterator<Item = (u64, Result<Report, Error>)>) -> Self {
        let mut all = Self::default();
        let mut hot: BTreeMap<(Key, u16), HotKey> = BTreeMap::new();
        let mut large: BTreeMap<(Key, u16), LargeKey> = BTreeMap::new();
        for (node, report) in reports {
            let report = match report {
                Ok(report) => report,
                Err(error) => {
                    all.unreachable.push((node, error));
                    continue;
                }
            };
            all.slow.extend(report.slow.into_iter().rev().map(|slow| (node, slow)));
            for key in report.hot {
                hot.entry((key.key.clone(), key.shard))
                    .and_modify(|sum| {
                        sum.reads_per_ks = sum.reads_per_ks.saturating_add(key.reads_per_ks);
                        sum.writes_per_ks = sum.writes_per_ks.saturating_add(key.writes_per_ks);
                    })
                    .or_insert(key);
            }
            for key in report.large {
                large
                    .entry((key.key.clone(), key.shard))
                    .and_modify(|known| known.value_bytes = known.value_bytes.max(key.value_bytes))
                    .or_insert(key);
            }
        }
        (all.hot, all.large) = (hot.into_values().collect(), large.into_values().collect());
        all.slow.sort_by_key(|(_, slow)| Reverse(slow.time_ms));
        all.hot
            .sort_by_key(|key| Reverse(key.reads_per_ks.saturating_add(key.writes_per_ks)));
        all.large.sort_by_key(|key| Reverse(key.value_bytes));
        all.truncate(LISTED);
        all
    }

    /// Keeps the first `len` items of each list.
    pub fn truncate(&mut self, len: usize) {
        self.slow.truncate(len);
        self.hot.truncate(len);
        self.large.truncate(len);
    }

    /// The document of `GET /v1/diagnostics`.
    pub fn json(&self) -> Value {
        let slow = self.slow.iter().map(|(node, slow)| {
            let fields = json!({
                "time_ms": slow.time_ms,
                "node": node,
                "core": slow.core,
                "shard": slow.shard,
                "operation": operation_name(slow.opcode),
                "requests": slow.requests,
                "client": Some(&slow.client).filter(|name| !name.is_empty()),
                "failure": slow.failure.map(outcome_name),
                "total_us": slow.total_us(),
                "queue_us": slow.queue_us,
                "journal_us": slow.journal_us,
                "quorum_us": slow.quorum_us,
                "apply_us": slow.apply_us,
                "forward_us": slow.forward_us,
            });
            with_key(fields, &slow.key)
        });
        let hot = self.hot.iter().map(|hot| {
            let (reads, writes) = (per_second(hot.reads_per_ks), per_second(hot.writes_per_ks));
            let fields = json!({ "shard": hot.shard, "reads_per_s": reads, "writes_per_s": writes });
            with_key(fields, &hot.key)
        });
        let large = self.large.iter().map(|large| {
            let fields = json!({ "shard": large.shard, "value_bytes": large.value_bytes });
            with_key(fields, &large.key)
        });
        let unreachable = self.unreachable.iter();
        let unreachable = unreachable.map(|(node, error)| json!({ "node": node, "error": error.to_string() }));
        json!({
            "slow": slow.collect::<Value>(),
            "hot": hot.collect::<Value>(),
            "large": large.collect::<Value>(),
            "unreachable": unreachable.collect::<Value>(),
        })
    }
}

/// The rate of a [`HotKey`] per second.
#[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
pub fn per_second(per_ks: u64) -> f64 {
    per_ks as f64 / 1_000.0
}

/// The part of a key that was reported, if it is text. Cutting a long key may have split its last character.
pub fn key_text(key: &Key) -> Option<&str> {
    match std::str::from_utf8(&key.head) {
        Err(error) if error.error_len().is_none() && key.head.len() < key.len.into() => {
            std::str::from_utf8(&key.head[..error.valid_up_to()]).ok()
        }
        text => text.ok(),
    }
}

fn with_key(mut fields: Value, key: &Key) -> Value {
    fields["key_bytes"] = key.len.into();
    match key_text(key) {
        Some("") => {}
        Some(text) => fields["key"] = text.into(),
        None => fields["key_b64"] = BASE64_STANDARD.encode(&key.head).into(),
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_add_up_and_replicas_do_not() {
        let long = format!("k{}", "é".repeat(200));
        let report = |node, reads_per_ks| {
            let mut report = Report::default();
            report.hot.push(HotKey {
                shard: 1,
                reads_per_ks,
                writes_per_ks: 0,
                key: Key::new(b"\xff"),
            });
            report.large.push(LargeKey {
                shard: 2,
                value_bytes: 9,
                key: Key::new(long.as_bytes()),
            });
            (node, Ok(report))
        };
        let down = (3, Err(NotSent::Timeout { after: DOWN_TIMEOUT }.into()));
        let all = Diagnostics::merge([report(1, 1_500), report(2, 1_000), down]).json();
        let hot = json!({ "key_b64": "/w==", "key_bytes": 1, "shard": 1, "reads_per_s": 2.5, "writes_per_s": 0.0 });
        let large = json!({ "key": &long[..255], "key_bytes": 401, "shard": 2, "value_bytes": 9 });
        assert_eq!((&all["hot"], &all["large"]), (&json!([hot]), &json!([large])));
        assert_eq!(all["unreachable"][0]["node"], 3);
    }
}
