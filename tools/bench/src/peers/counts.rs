//! What the nodes of a Generation count. Counts per operation vary far less between runs and machines than times do.

use std::path::Path;

use generation_client::{Client, ClientConfig};

use super::{Control, Server};
use crate::result::{Finding, Unit};

/// The counter of requests, which the others are divided by.
const REQUESTS: &str = "node.requests";
/// The divisor where Redis clients were served. A command may be several requests, and count on two nodes.
const COMMANDS: &str = "node.redis_commands";

/// The reported counters, with their names in reports.
const COUNTERS: [(&str, &str); 4] = [
    ("node.log_entries", "log entries applied"),
    ("node.datagrams_received", "datagrams received"),
    ("node.trains_sent", "GSO batches sent"),
    ("node.allocations", "allocations"),
];

/// Counters summed over all nodes.
#[derive(Clone, Debug)]
pub struct Counts {
    requests: u64,
    commands: u64,
    snapshots: u64,
    values: [u64; COUNTERS.len()],
}

impl Counts {
    /// How many snapshots were written.
    pub fn snapshots_since(&self, before: &Self) -> Finding {
        Finding::new(
            "snapshots",
            self.snapshots.saturating_sub(before.snapshots) as f64,
            Unit::Count,
        )
    }

    /// How much each counter has grown for each request.
    pub fn per_operation_since(&self, before: &Self) -> Vec<Finding> {
        let requests = match self.commands.saturating_sub(before.commands) {
            0 => self.requests.saturating_sub(before.requests).max(1),
            commands => commands,
        } as f64;
        let count = |(place, (_, name)): (usize, &(&str, &str))| {
            let grown = self.values[place].checked_sub(before.values[place])?;
            Some(Finding::new(*name, grown as f64 / requests, Unit::PerOperation))
        };
        COUNTERS.iter().enumerate().filter_map(count).collect()
    }
}

impl Server {
    /// The file with which clients reach it; `None` for a peer.
    pub fn client_config(&self) -> Option<&Path> {
        match &self.control {
            Control::Generation { config, .. } => Some(config),
            _ => None,
        }
    }

    /// Its counters; `None` for a peer, or if a node does not answer.
    pub fn counts(&self) -> Option<Counts> {
        let config = self.client_config()?;
        let builder = Client::builder().config(ClientConfig::load(config).ok()?);
        let client = builder.connect_blocking().ok()?;
        let nodes: Vec<_> = client.stats().into_iter().map(|(_, stats)| stats.ok()).collect();
        let sum = |name: &str| nodes.iter().map(|node| node.as_ref()?.get(name)).sum::<Option<u64>>();
        let [entries, datagrams, batches, allocations] = COUNTERS.map(|(name, _)| sum(name));
        Some(Counts {
            requests: sum(REQUESTS)?,
            commands: sum(COMMANDS)?,
            // A standalone node in memory has no such counter.
            snapshots: sum("node.snapshots").unwrap_or(0),
            values: [entries?, datagrams?, batches?, allocations?],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_divided_by_requests_and_a_counter_that_has_restarted_is_left_out() {
        let counts = |requests, values| Counts {
            requests,
            commands: 0,
            snapshots: 0,
            values,
        };
        let before = counts(100, [10, 0, 7, 9]);
        let after = counts(300, [60, 400, 7, 1]);
        let found = after.per_operation_since(&before);
        let values: Vec<_> = found.iter().map(|count| count.value.to_string()).collect();
        assert_eq!(values, ["0.25", "2", "0"]);
        assert_eq!(found[1].name, "datagrams received");
        let by_commands = Counts { commands: 100, ..after }.per_operation_since(&before);
        assert_eq!(by_commands[1].value.to_string(), "4");
    }
}
