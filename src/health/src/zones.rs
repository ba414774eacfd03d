//! The zones in a status: their memory, and whether the cluster survives the loss of each.

use generation_client::Client;
use generation_placement::cluster::Cluster;
use generation_placement::cluster::zones::{self, Zone, ZoneBudgets};
use serde_json::{Value, json};

use crate::capacity::iec;
use crate::records;
use crate::survey::{self, Survey};

/// Zones are called uneven if they cost more than the capacity divided by this.
const TOLERATED_LOSS_DIVISOR: u64 = 12;

/// The zones of a cluster. It is empty unless there are several.
#[derive(Debug, Default)]
pub struct Zones {
    all: Vec<Zone>,
    ideal_bytes: u64,
    /// The capacity of the same nodes without zones.
    unzoned_bytes: u64,
}

impl Zones {
    /// Judges the planned placement in `records`.
    #[must_use]
    pub fn of(records: &Cluster) -> Self {
        let all = zones::of(records);
        if all.len() < 2 {
            return Self::default();
        }
        let budgets = ZoneBudgets::of(records);
        Self {
            all,
            ideal_bytes: budgets.as_ref().map_or(0, ZoneBudgets::ideal_bytes),
            unzoned_bytes: budgets.map_or(0, |budgets| budgets.without_zones().ideal_bytes()),
        }
    }

    /// Asks for the records if a node reports zones. Only administrators and nodes get them.
    pub(crate) async fn fetch(client: &Client, survey: &Survey) -> Self {
        if survey.nodes().any(|node| survey.get(node, "node.zones").is_some())
            && let Ok(Some(records)) = records::fetch(client, survey).await
        {
            return Self::of(&records);
        }
        Self::default()
    }

    /// The field `zones` of a status.
    #[must_use]
    pub fn json(&self) -> Value {
        let describe = |zone: &Zone| {
            json!({
                "name": zone.name,
                "nodes": zone.nodes,
                "budget_bytes": zone.budget_bytes,
                "dependent_shards": zone.dependent_shards,
                "needed_by_controller": zone.is_needed_by_controller,
            })
        };
        self.all.iter().map(describe).collect()
    }

    /// Its lines in a status.
    #[must_use]
    pub fn text(&self) -> String {
        let lines = self.all.iter().map(|zone| {
            let nodes = survey::nodes(zone.nodes.iter().copied());
            let budget = iec(zone.budget_bytes);
            let stopped = dependents(zone).unwrap_or_else(|| "nothing".to_owned());
            format!("zone {:?}: {nodes}, {budget}; its loss stops {stopped}\n", zone.name)
        });
        lines
            .chain(
                self.notes()
                    .map(|(summary, remedy)| format!("note: {summary}; {remedy}\n")),
            )
            .collect()
    }

    /// The shortcomings of the zones, each with its remedy.
    pub(crate) fn notes(&self) -> impl Iterator<Item = (String, String)> {
        let needed = self.all.iter().filter(|zone| dependents(zone).is_some());
        let needed: Vec<String> = needed.map(|zone| format!("{:?}", zone.name)).collect();
        let fragile = (!needed.is_empty()).then(|| {
            (
                format!("a majority is lost with zone {}", needed.join(" or ")),
                "to survive that, keep at least three replicas, and spread the nodes evenly over at least three zones"
                    .to_owned(),
            )
        });
        let is_uneven = self.unzoned_bytes - self.ideal_bytes > self.ideal_bytes / TOLERATED_LOSS_DIVISOR;
        let smallest = self.all.iter().min_by_key(|zone| zone.budget_bytes);
        let uneven = smallest.filter(|_| is_uneven).map(|zone| {
            let [with, without] = [self.ideal_bytes, self.unzoned_bytes].map(iec);
            (
                format!("uneven zones lower the capacity from {without} to {with}"),
                format!("add nodes or memory to the smallest, zone {:?}", zone.name),
            )
        });
        fragile.into_iter().chain(uneven)
    }
}

/// Names the groups that have no majority without a zone.
fn dependents(zone: &Zone) -> Option<String> {
    let shards = survey::shards(zone.dependent_shards.iter().copied().map(u64::from));
    match (zone.is_needed_by_controller, zone.dependent_shards.is_empty()) {
        (false, true) => None,
        (false, false) => Some(shards),
        (true, true) => Some("the controller".to_owned()),
        (true, false) => Some(format!("the controller and {shards}")),
    }
}

#[cfg(test)]
mod tests {
    use generation_placement::cluster::memory;
    use generation_placement::cluster::placement::found;
    use generation_placement::cluster::records::{Config, Node, RECORD_VERSION, key_of};

    use super::*;

    /// The report on a cluster with one node of 3 GiB for each letter, which is its zone.
    fn text(zones: &str) -> String {
        let node =
            |(id, zone): (u16, char)| Node::new(id.into(), ([127, 0, 0, 1], id).into(), zone.to_string(), 1, id.into());
        let nodes: Vec<Node> = (1..).zip(zones.chars()).map(node).collect();
        let mut cluster = Cluster::new();
        for (record, version) in found(&Config::new("test", 1, 4, 3), &nodes, 1).unwrap().iter().zip(1..) {
            cluster
                .apply(&key_of(record.key()), &record.encode().unwrap(), version)
                .unwrap();
        }
        let mut budgets = vec![RECORD_VERSION];
        budgets.extend(
            nodes
                .iter()
                .flat_map(|node| [node.id, 3 << 30, 0])
                .flat_map(u64::to_le_bytes),
        );
        cluster.apply(memory::KEY, &budgets, cluster.version() + 1).unwrap();
        Zones::of(&cluster).text()
    }

    #[test]
    fn each_zone_is_listed_with_what_its_loss_stops() {
        assert_eq!(text("aaa"), "");
        assert!(!text("abcabc").contains("note"));
        for (zones, wanted) in [
            ("abcab", "zone \"a\": nodes 1, 4, 6.0 GiB; its loss stops nothing\n"),
            (
                "abcab",
                "from 5.0 GiB to 3.0 GiB; add nodes or memory to the smallest, zone \"c\"",
            ),
            ("aab", "its loss stops the controller and shards 0-3\n"),
            ("aab", "a majority is lost with zone \"a\";"),
            ("aaabc", "its loss stops the controller\n"),
        ] {
            assert!(text(zones).contains(wanted), "{}", text(zones));
        }
    }
}
