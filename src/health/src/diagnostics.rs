//! The slow requests, the hottest and largest keys, and the waiting clients of a cluster, merged from the reports of its nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use generation_client::{Client, Error, NotSent};
use generation_proto::collection::Kind;
use generation_proto::diagnostics::{
    Audience, ConsumerGroup, Detail, HotKey, Key, LargeKey, Report, SlowRequest, Waiting, operation_name, outcome_name,
};
use generation_proto::keyspace::databases_in;
use generation_proto::map::NodeState;
use serde_json::{Value, json};

/// The most items of a list that are shown.
pub const LISTED: usize = 200;

/// How long a node that the map shows as down is given to answer.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Clone, Default)]
pub struct Diagnostics {
    /// With their nodes, newest first.
    pub slow: Vec<(u64, SlowRequest, Detail)>,
    /// Hottest first, with the rates of all nodes added.
    pub hot: Vec<(HotKey, Detail)>,
    /// Largest first.
    pub large: Vec<(LargeKey, Detail)>,
    /// Those of them that are lists, sorted sets or streams: the longest of each kind, then the second longest, and so
    /// on.
    queues: Vec<(LargeKey, Detail)>,
    /// The groups with the most unfinished entries first.
    groups: Vec<ConsumerGroup>,
    /// Largest first, with the clients of all nodes added.
    audiences: Vec<Audience>,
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
        let mut hot = BTreeMap::new();
        let mut large = BTreeMap::new();
        let mut groups = BTreeMap::new();
        let mut audiences = BTreeMap::new();
        for (node, report) in reports {
            let report = match report {
                Ok(report) => report,
                Err(error) => {
                    all.unreachable.push((node, error));
                    continue;
                }
            };
            let slow: Vec<_> = report
                .detailed_slow()
                .map(|(slow, detail)| (node, slow, detail))
                .collect();
            all.slow.extend(slow.into_iter().rev());
            for (key, detail) in report.detailed_hot() {
                hot.entry((detail.database, key.key.clone(), key.shard))
                    .and_modify(|(sum, _): &mut (HotKey, Detail)| {
                        sum.reads_per_ks = sum.reads_per_ks.saturating_add(key.reads_per_ks);
                        sum.writes_per_ks = sum.writes_per_ks.saturating_add(key.writes_per_ks);
                    })
                    .or_insert((key, detail));
            }
            for (key, mut detail) in report.detailed_large() {
                detail.len_bytes = detail.len_bytes.max(key.value_bytes.into());
                let name = (detail.database, key.key.clone(), key.shard);
                if large
                    .get(&name)
                    .is_none_or(|(_, known): &(LargeKey, Detail)| known.len_bytes < detail.len_bytes)
                {
                    large.insert(name, (key, detail));
                }
            }
            for group in report.groups {
                groups.insert((group.database, group.key.clone(), group.name.clone()), group);
            }
            for audience in report.audiences {
                audiences
                    .entry((audience.waiting, audience.databases, audience.name.clone()))
                    .and_modify(|sum: &mut Audience| {
                        sum.clients = sum.clients.saturating_add(audience.clients);
                        sum.longest_ms = sum.longest_ms.max(audience.longest_ms);
                    })
                    .or_insert(audience);
            }
        }
        (all.hot, all.large) = (hot.into_values().collect(), large.into_values().collect());
        (all.groups, all.audiences) = (groups.into_values().collect(), audiences.into_values().collect());
        all.slow.sort_by_key(|(_, slow, _)| Reverse(slow.time_ms));
        all.hot
            .sort_by_key(|(key, _)| Reverse(key.reads_per_ks.saturating_add(key.writes_per_ks)));
        all.large.sort_by_key(|(_, detail)| Reverse(detail.len_bytes));
        all.groups
            .sort_by_key(|group| Reverse(group.lag.saturating_add(group.pending)));
        all.audiences.sort_by_key(|audience| Reverse(audience.clients));
        all.queues = queues(&all.large);
        all
    }

    /// Keeps the first `len` items of each list, of one `database` or of all.
    pub fn select(&mut self, database: Option<u8>, len: usize) {
        fn keep<T>(list: &mut Vec<T>, len: usize, is_wanted: impl Fn(&T) -> bool) {
            list.retain(is_wanted);
            list.truncate(len);
        }
        let is_wanted = |own: u8| database.is_none_or(|wanted| wanted == own);
        keep(&mut self.slow, len, |(.., detail)| is_wanted(detail.database));
        keep(&mut self.hot, len, |(_, detail)| is_wanted(detail.database));
        keep(&mut self.large, len, |(_, detail)| is_wanted(detail.database));
        keep(&mut self.queues, len, |(_, detail)| is_wanted(detail.database));
        keep(&mut self.groups, len, |group| is_wanted(group.database));
        keep(&mut self.audiences, len, |audience| {
            databases_in(audience.databases).any(is_wanted)
        });
    }

    /// The document of `GET /v1/diagnostics`.
    pub fn json(&self) -> Value {
        let given = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let slow = self.slow.iter().map(|(node, slow, detail)| {
            let fields = json!({
                "time_ms": slow.time_ms,
                "node": node,
                "core": slow.core,
                "shard": slow.shard,
                "database": detail.database,
                "operation": operation_name(slow.opcode),
                "command": given(&detail.command),
                "script": given(&detail.script),
                "requests": slow.requests,
                "client": given(&slow.client),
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
        let hot = self.hot.iter().map(|(hot, detail)| {
            let reads = per_second(hot.reads_per_ks);
            let writes = per_second(hot.writes_per_ks);
            let fields = json!({ "shard": hot.shard, "database": detail.database, "reads_per_s": reads, "writes_per_s": writes });
            with_key(fields, &hot.key)
        });
        let large = |(large, detail): &(LargeKey, Detail)| {
            let fields = json!({
                "shard": large.shard,
                "database": detail.database,
                "type": type_name(detail),
                "length": detail.kind.map(|_| detail.length),
                "value_bytes": detail.len_bytes,
            });
            with_key(fields, &large.key)
        };
        let groups = self.groups.iter().map(|group| {
            let fields = json!({ "database": group.database, "consumers": group.consumers, "pending": group.pending, "lag": group.lag });
            with_name(with_key(fields, &group.key), "group", &group.name)
        });
        let waiting = |wanted: &'static [Waiting]| {
            let all = self.audiences.iter();
            all.filter(move |audience| audience.waiting.is_some_and(|waiting| wanted.contains(&waiting)))
        };
        let blocked = waiting(&[Waiting::Blocked]).map(|blocked| {
            let database = blocked.databases.trailing_zeros();
            with_key(
                json!({ "database": database, "clients": blocked.clients, "longest_ms": blocked.longest_ms }),
                &blocked.name,
            )
        });
        let subscribed = waiting(&[Waiting::Channel, Waiting::Pattern]).map(|audience| {
            let is_pattern = audience.waiting == Some(Waiting::Pattern);
            with_name(
                json!({ "pattern": is_pattern, "clients": audience.clients }),
                "channel",
                &audience.name,
            )
        });
        let unreachable = self.unreachable.iter();
        let unreachable = unreachable.map(|(node, error)| json!({ "node": node, "error": error.to_string() }));
        json!({
            "slow": slow.collect::<Value>(),
            "hot": hot.collect::<Value>(),
            "large": self.large.iter().map(large).collect::<Value>(),
            "queues": self.queues.iter().map(large).collect::<Value>(),
            "groups": groups.collect::<Value>(),
            "blocked": blocked.collect::<Value>(),
            "subscribed": subscribed.collect::<Value>(),
            "unreachable": unreachable.collect::<Value>(),
        })
    }
}

/// The kinds of each database take turns, so that many keys of one hide no backlog of another.
fn queues(large: &[(LargeKey, Detail)]) -> Vec<(LargeKey, Detail)> {
    let is_queue = |kind| matches!(kind, Some(Kind::List | Kind::SortedSet | Kind::Stream));
    let mut queues: Vec<_> = large.iter().filter(|(_, detail)| is_queue(detail.kind)).collect();
    queues.sort_by_key(|(_, detail)| Reverse(detail.length));
    let mut counts = BTreeMap::new();
    let mut placed: Vec<_> = queues
        .into_iter()
        .map(|queue| {
            let count: &mut usize = counts.entry((queue.1.database, type_name(&queue.1))).or_default();
            *count += 1;
            (*count, queue)
        })
        .collect();
    placed.sort_by_key(|(place, _)| *place);
    placed.into_iter().map(|(_, queue)| queue.clone()).collect()
}

/// The Redis type of a large key.
pub fn type_name(detail: &Detail) -> &'static str {
    detail.kind.map_or("string", Kind::name)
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

fn with_key(fields: Value, key: &Key) -> Value {
    with_name(fields, "key", key)
}

/// Adds the start of a name as `field` or `field_b64`, and its length as `field_bytes`.
fn with_name(mut fields: Value, field: &str, name: &Key) -> Value {
    fields[format!("{field}_bytes")] = name.len.into();
    match key_text(name) {
        Some("") => {}
        Some(text) => fields[field] = text.into(),
        None => fields[format!("{field}_b64")] = BASE64_STANDARD.encode(&name.head).into(),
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
        let hot = json!({ "key_b64": "/w==", "key_bytes": 1, "shard": 1, "database": 0, "reads_per_s": 2.5, "writes_per_s": 0.0 });
        let large = json!({
            "key": &long[..255], "key_bytes": 401, "shard": 2, "database": 0, "type": "string", "length": null, "value_bytes": 9,
        });
        assert_eq!((&all["hot"], &all["large"]), (&json!([hot]), &json!([large])));
        assert_eq!(all["unreachable"][0]["node"], 3);
    }
}
