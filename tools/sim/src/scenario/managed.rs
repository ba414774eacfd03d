//! Clusters whose nodes come and go, as an administrator says and as machines die: four to six machines, some of which found the cluster.

use std::time::Duration;

use generation_env::types::config::Membership;

use super::group::{self, Draw};
use super::{Plan, Scenario, cluster};
use crate::administrator::Order;
use crate::dice::Dice;
use crate::gossip::GossipSetup;

/// By when the first orders are carried out where nothing is wrong.
const FOUNDED_MS: u64 = 2_500;

/// Nothing goes wrong.
pub(super) const CALM: Scenario = Scenario {
    name: "managed-calm",
    about: "nodes that join, drain and leave, nothing goes wrong",
    plan: calm,
};

/// Machines lose power.
pub(super) const CRASHES: Scenario = Scenario {
    name: "managed-crashes",
    about: "nodes that join, drain and leave, and are killed one by one and all at once, by power cuts and at named points",
    plan: |dice| with_incidents(dice, group::DEATHS),
};

/// The network and the clocks are bad.
pub(super) const NETWORK: Scenario = Scenario {
    name: "managed-network",
    about: "nodes that join, drain and leave behind a bad network, frozen, with wrong clocks",
    plan: |dice| with_incidents(dice, group::NETWORKS),
};

/// All of it.
pub(super) const EVERYTHING: Scenario = Scenario {
    name: "managed-everything",
    about: "nodes that join, drain and leave with every fault there is, full and failing disks included",
    plan: |dice| with_incidents(dice, group::ALL),
};

/// Struck where it hurts.
pub(super) const AMBUSHES: Scenario = Scenario {
    name: "managed-ambushes",
    about: "nodes that join, drain and leave, and are struck at chosen points of their code",
    plan: |dice| {
        let kinds = [
            group::ambush_of_members,
            group::ambush_of_members,
            group::ambush,
            group::kill,
            group::partition,
        ];
        with_incidents(dice, &kinds)
    },
};

/// All of it, where nodes keep an eye on their neighbours only, as in large clusters.
pub(super) const GOSSIPING: Scenario = Scenario {
    name: "managed-gossiping",
    about: "nodes that join, drain and leave with every fault there is, gossip, and keep an eye on their neighbours alone",
    plan: |dice| {
        let mut plan = with_incidents(dice, group::ALL);
        plan.setup.peer_limits.mesh_nodes = 0;
        plan.gossip = Some(GossipSetup {
            interval: Duration::from_millis(100),
            seeds: (0..plan.nodes).collect(),
        });
        plan
    },
};

/// Shards change cores, too.
pub(super) const RELOCATED: Scenario = Scenario {
    name: "managed-relocated",
    about: "nodes that join, drain and leave while shards move between their cores, struck and killed meanwhile",
    plan: |dice| {
        let kinds = [
            group::ambush_of_moves,
            group::ambush_of_moves,
            group::ambush_of_members,
            group::kill,
            group::partition,
        ];
        let mut plan = with_incidents(dice, &kinds);
        cluster::add_relocations(&mut plan, dice);
        plan
    },
};

/// Somebody has second thoughts.
pub(super) const WAVERING: Scenario = Scenario {
    name: "managed-wavering",
    about: "nodes far apart that are to leave, and are to stay after all while replicas move, killed and with slow disks",
    plan: |dice| {
        let mut plan = with_incidents(dice, &[group::slow_link, group::slow_disk, group::kill]);
        (plan.nodes, plan.setup.nodes) = (6, 6);
        plan.setup.shards = 8;
        // What takes several changes of records takes a while.
        plan.weather.delay = Duration::from_millis(5 + dice.below(15));
        let founded = Order::Found {
            replication: [1, 3][dice.below(2) as usize],
            replace_after_ms: 5_000,
        };
        let joins = (1..plan.nodes).map(|node| (Duration::ZERO, Order::Join(node)));
        plan.orders = [(Duration::ZERO, founded)].into_iter().chain(joins).collect();
        let mut at = Duration::from_millis(FOUNDED_MS);
        while at < plan.calm {
            let first = dice.below(plan.nodes as u64) as usize;
            let both = [first, (first + 1) % plan.nodes];
            plan.orders.extend(both.map(|node| (at, Order::Decommission(node))));
            at += Duration::from_millis(dice.below(2_500));
            plan.orders.extend(both.map(|node| (at, Order::Resume(node))));
            at += Duration::from_millis(dice.below(500));
        }
        plan
    },
};

pub(super) fn calm(dice: &mut Dice) -> Plan {
    let mut plan = cluster::calm(dice);
    plan.nodes = 4 + dice.below(3) as usize;
    plan.setup.nodes = plan.nodes;
    plan.workload.roams = true;
    if let Some(replication) = &mut plan.setup.replication {
        replication.membership = Membership::Managed { zone: String::new() };
        // Shards come and go, and each start takes a file.
        replication.segments += 4;
    }
    plan.orders = orders(dice, plan.nodes, plan.calm);
    plan
}

/// What an administrator does with so many machines until it is calm.
fn orders(dice: &mut Dice, nodes: usize, calm: Duration) -> Vec<(Duration, Order)> {
    let replication = [3, 3, 3, 5, 1][dice.below(5) as usize];
    let found = Order::Found {
        replication,
        replace_after_ms: 2_000 + dice.below(6_000),
    };
    let founders = if dice.chance(800) { 3 } else { 1 };
    let mut orders = vec![(Duration::ZERO, found)];
    orders.extend((1..founders).map(|node| (Duration::ZERO, Order::Join(node))));
    let mut times: Vec<u64> = (0..2 + dice.below(6))
        .map(|_| FOUNDED_MS + dice.below(calm.as_millis() as u64 - FOUNDED_MS))
        .collect();
    times.sort_unstable();
    let mut joined = founders;
    for at in times {
        let any = dice.below(joined as u64) as usize;
        let order = match dice.below(10) {
            0..4 if joined < nodes => {
                joined += 1;
                Order::Join(joined - 1)
            }
            0..6 => Order::Decommission(any),
            6 => Order::Drain(any),
            7 => Order::Resume(any),
            8 => Order::Replace(any),
            _ => Order::Replicate([1, 3, 5][dice.below(3) as usize]),
        };
        orders.push((Duration::from_millis(at), order));
    }
    orders
}

fn with_incidents(dice: &mut Dice, kinds: &[Draw]) -> Plan {
    let mut plan = calm(dice);
    let machines = plan.nodes;
    group::add_incidents(&mut plan, dice, kinds, machines);
    plan
}
