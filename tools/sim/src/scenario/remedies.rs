//! Scenarios with faults for which a managed cluster must neither rebuild a replica nor report most nodes as unready. `crate::remedies`
//! checks that.

use std::time::Duration;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Plan, Scenario, managed};
use crate::administrator::Order;
use crate::dice::Dice;
use crate::network::Host;

const NODES: usize = 5;

/// By when all nodes have joined and have their replicas.
const BEGIN_MS: u64 = 6_000;

const REPLACE_AFTER_MS: u64 = 8_000;

/// Time from the end of the last fault to the calm phase. It is needed because a node stays unfit for about as long as that phase allows
/// for recovery.
const RECOVERY_MS: u64 = 3_000;

/// All nodes have the same fault for longer than `replace_after`.
pub(super) const SHARED: Scenario = Scenario {
    name: "remedies-shared",
    about: "all nodes of a managed cluster have the same fault of their disks, clocks or network, which ends for one after the other",
    plan: |dice| {
        let kind = dice.below(8);
        let by_ms = 7_200_000 * if dice.chance(700) { 1 } else { -1 };
        let incidents = (0..NODES).map(|node| {
            let others = (0..NODES).filter(|other| *other != node).map(Host::Node);
            let kind = match kind {
                0..3 => IncidentKind::StalledDisk { node, sync: None },
                3 => IncidentKind::StalledDisk {
                    node,
                    sync: Some(Duration::from_millis(60)),
                },
                4 => IncidentKind::FullDisk { node },
                5 => IncidentKind::Clock { node, by_ms },
                6 => IncidentKind::Partition(vec![Host::Node(node)], others.collect()),
                _ => IncidentKind::Freeze {
                    node,
                    clock_stops: false,
                },
            };
            // The last node's fault ends only after the other nodes have become fit again.
            let late_ms = if node == NODES - 1 { 6_500 } else { dice.below(1_000) };
            incident(BEGIN_MS + dice.below(300), REPLACE_AFTER_MS + 3_000 + late_ms, kind)
        });
        let incidents = incidents.collect();
        plan(dice, incidents)
    },
};

/// One node has a fault that ends shortly before `replace_after`.
pub(super) const PASSING: Scenario = Scenario {
    name: "remedies-passing",
    about: "one node of a managed cluster has a hung disk or a stuck core, or is away, until shortly before its replicas would be rebuilt",
    plan: |dice| {
        let node = dice.below(NODES as u64) as usize;
        let kind = match dice.below(5) {
            0 | 1 => IncidentKind::StalledDisk { node, sync: None },
            2 => IncidentKind::StuckCore { node, core: 1 },
            3 => IncidentKind::Kill(vec![node], any_kill(dice)),
            _ => IncidentKind::Freeze {
                node,
                clock_stops: false,
            },
        };
        let lasts_ms = REPLACE_AFTER_MS - 1_500 - dice.below(500);
        let mut plan = plan(dice, vec![incident(BEGIN_MS, lasts_ms, kind)]);
        plan.setup.cores = 2;
        plan
    },
};

fn incident(at_ms: u64, lasts_ms: u64, kind: IncidentKind) -> Incident {
    let at = Duration::from_millis(at_ms);
    let lasts = Duration::from_millis(lasts_ms);
    Incident { at, lasts, kind }
}

/// Five nodes under steady load, with these incidents.
fn plan(dice: &mut Dice, mut incidents: Vec<Incident>) -> Plan {
    let mut plan = managed::calm(dice);
    (plan.nodes, plan.setup.nodes, plan.setup.shards) = (NODES, NODES, 4);
    let found = Order::Found {
        replication: 3,
        replace_after_ms: REPLACE_AFTER_MS,
    };
    let orders = std::iter::once(found).chain((1..NODES).map(Order::Join));
    plan.orders = orders.map(|order| (Duration::ZERO, order)).collect();
    incidents.sort_by_key(|incident| incident.at);
    let ends = incidents.iter().map(|incident| incident.at + incident.lasts);
    plan.calm = ends.max().unwrap_or_default() + Duration::from_millis(RECOVERY_MS);
    plan.incidents = incidents;
    let workload = &mut plan.workload;
    (workload.spread, workload.operations, workload.keys) = (plan.calm, 400, 16);
    workload.checks_remedies = true;
    plan
}
