//! The format that a cluster uses, the nodes that keep it from switching to a newer one, and the features that wait for that.
//!
//! The format is whatever the nodes report. It may be below 11, because `cluster.max_format` can hold a cluster of 0.8.0 there.

use std::fmt::Write as _;

use generation_proto::format::{FIRST, NEWEST};
use serde::Serialize;

use crate::survey::{self, Survey};

/// The main features that each format after the first adds.
const ADDITIONS: [&str; (NEWEST - FIRST) as usize] = [
    "cluster settings",
    "restores",
    "forwarding of HTTP requests, the stored access policy",
    "Redis clients, transactions, databases",
    "collections, publishing, splits",
    "long scripts, keyspace events, denials",
    "functions, long values, fields that expire, followed databases",
    "leases",
    "splits in place, the hand-over of the whole eviction order",
    "queues that are never evicted, keyspace events of all nodes, shared quotas",
    "notices of newer access policies, shared log entries for writes across slots, idempotency keys that outlast an outage",
];

/// The field `format` of a status.
#[derive(Debug, Serialize)]
pub struct Formats {
    in_use: u64,
    /// The newest format that any node supports.
    newest: u64,
    /// Nodes whose `cluster.max_format` allows no newer format than the one in use.
    capped_nodes: Vec<u64>,
    /// Nodes whose `cluster.max_format` is below the format in use.
    exceeded_nodes: Vec<u64>,
    /// Nodes whose release lacks the newest format.
    older_nodes: Vec<u64>,
    unreachable_nodes: Vec<u64>,
    waiting_features: Vec<&'static str>,
}

impl Formats {
    /// Judges a cluster of `nodes`. Returns `None` if none of them reports a format.
    pub fn of(survey: &Survey, nodes: impl Iterator<Item = u64>) -> Option<Self> {
        let highest = |counter| survey.nodes().filter_map(|node| survey.get(node, counter)).max();
        let in_use = highest("node.format")?;
        let newest = highest("node.newest_format")?;
        let below = |counter, format: u64| {
            let is_below = |node: &u64| survey.get(*node, counter).is_some_and(|value| value < format);
            survey.nodes().filter(is_below).collect()
        };
        let additions = (u64::from(FIRST) + 1..).zip(ADDITIONS);
        let waiting = additions.filter(|(format, _)| in_use < *format && *format <= newest);
        Some(Self {
            in_use,
            newest,
            capped_nodes: below("node.max_format", in_use.saturating_add(1)),
            exceeded_nodes: below("node.max_format", in_use),
            older_nodes: below("node.newest_format", newest),
            unreachable_nodes: nodes.filter(|node| !survey.responds(*node)).collect(),
            waiting_features: waiting.flat_map(|(_, features)| features.split(", ")).collect(),
        })
    }

    /// Its lines in a status.
    #[must_use]
    pub fn text(&self) -> String {
        let named = |nodes: &[u64]| (!nodes.is_empty()).then(|| survey::nodes(nodes.iter().copied()));
        let Self { in_use, newest, .. } = self;
        let mut text = format!("format {in_use}");
        text.extend(named(&self.capped_nodes).map(|nodes| format!(", held by `cluster.max_format` on {nodes}")));
        text.push('\n');
        if in_use < newest {
            for (nodes, step) in [
                (&self.older_nodes, "the upgrade of"),
                (&self.unreachable_nodes, "a response from"),
                (&self.capped_nodes, "a restart without that setting of"),
            ] {
                text.extend(
                    named(nodes).map(|nodes| format!("  the switch to format {newest} waits for {step} {nodes}\n")),
                );
            }
        }
        if !self.waiting_features.is_empty() {
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "  features that wait for the switch: {} (all are in docs/compatibility.md)",
                self.waiting_features.join(", ")
            );
        }
        text.extend(named(&self.exceeded_nodes).map(|nodes| {
            format!("WARNING: `cluster.max_format` on {nodes} is below the format in use, and the cluster cannot return to it\n")
        }));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(in_use: u64, newest: u64, cap: u64) -> String {
        let counters = [
            ("node.format", in_use),
            ("node.newest_format", newest),
            ("node.max_format", cap),
        ];
        Formats::of(&Survey::of_counters(1, counters), 1..=2).unwrap().text()
    }

    #[test]
    fn a_held_switch_names_its_nodes_and_features() {
        let held = text(11, 12, 11);
        for part in ["response from node 2", "that setting of node 1", "switch: notices"] {
            assert!(held.contains(part), "{held}");
        }
        assert_eq!(text(12, 12, 12), "format 12, held by `cluster.max_format` on node 1\n");
        assert_eq!(text(12, 12, 13), "format 12\n");
        assert!(text(12, 12, 11).contains("cannot return"));
    }

    #[test]
    fn a_cluster_of_0_8_0_that_is_held_below_format_11_is_shown_as_it_is() {
        let held = text(7, 11, 7);
        for part in ["format 7, held by", "switch to format 11 waits", "switch: functions"] {
            assert!(held.contains(part), "{held}");
        }
    }
}
