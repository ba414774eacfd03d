//! Links that stay cut while every node is healthy. The liveness check demands that all clients go on using every shard.

use std::time::Duration;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Plan, Scenario, cluster, managed, redis};
use crate::administrator::Order;
use crate::dice::Dice;
use crate::gossip::GossipSetup;
use crate::network::Host;
use crate::workload::Liveness;

/// When the cluster has formed, and when the first links are cut.
const FORMED: Duration = Duration::from_secs(3);
const CUT: Duration = Duration::from_millis(3_500);

/// When the links work again.
const CALM: Duration = Duration::from_secs(17);

/// How long the cluster may take to find other paths, and how long an operation may take from then on.
const GRACE: Duration = Duration::from_secs(4);
const LIMIT: Duration = Duration::from_secs(3);

pub(super) const NATIVE: Scenario = Scenario {
    name: "links-native",
    about: "native clients that do not reach some nodes, of which some do not reach each other",
    plan: |dice| {
        let mut plan = with_cut_links(dice);
        plan.workload.detours = true;
        for client in 0..plan.workload.endpoints {
            let node = dice.below(plan.nodes as u64) as usize;
            cut(&mut plan, dice, Host::Client(client), Host::Node(node));
        }
        plan
    },
};

pub(super) const FORWARDED: Scenario = Scenario {
    name: "links-forwarded",
    about: "clients that have one node forward each request, while some nodes do not reach each other",
    plan: |dice| {
        let mut plan = with_cut_links(dice);
        (plan.setup.forwards, plan.workload.any_node) = (true, true);
        plan
    },
};

pub(super) const REDIS: Scenario = Scenario {
    name: "links-redis",
    about: "Redis pipelines, blocks and scripts through any node, while some nodes do not reach each other",
    plan: |dice| {
        let mut plan = redis::add_clients(with_cut_links(dice), dice);
        plan.workload.operations = 120 + dice.below(80);
        plan
    },
};

/// Three to five nodes with cut links. In some runs a node restarts meanwhile, which may be the relay.
fn with_cut_links(dice: &mut Dice) -> Plan {
    let mut plan = if dice.chance(700) {
        let mut plan = cluster::calm(dice);
        plan.nodes = if dice.chance(600) { 3 } else { 5 };
        plan
    } else {
        managed(dice)
    };
    (plan.setup.nodes, plan.setup.shards) = (plan.nodes, plan.nodes as u16);
    (plan.calm, plan.workload.spread) = (CALM, CALM);
    (plan.workload.operations, plan.workload.timeout) = (150 + dice.below(100), LIMIT);
    plan.workload.keys = 10;
    plan.workload.liveness = Some(Liveness {
        from: FORMED,
        grace: GRACE,
        limit: LIMIT,
    });
    let nodes = plan.nodes as u64;
    for _ in 0..=dice.below(2 * (nodes - 3)) {
        let one = dice.below(nodes);
        let other = (one + 1 + dice.below(nodes - 1)) % nodes;
        cut(&mut plan, dice, Host::Node(one as usize), Host::Node(other as usize));
    }
    if dice.chance(400) {
        plan.incidents.push(Incident {
            at: CUT + Duration::from_millis(dice.below(2_000)),
            lasts: Duration::from_millis(1 + dice.below(1_000)),
            kind: IncidentKind::Kill(vec![dice.below(nodes) as usize], any_kill(dice)),
        });
    }
    plan
}

/// Four or five nodes under a controller, with three replicas of each shard. Some clusters monitor only their neighbours.
fn managed(dice: &mut Dice) -> Plan {
    let mut plan = managed::calm(dice);
    plan.nodes = plan.nodes.min(5);
    let found = Order::Found {
        replication: 3,
        replace_after_ms: 60_000,
    };
    let orders = [found].into_iter().chain((1..plan.nodes).map(Order::Join));
    plan.orders = orders.map(|order| (Duration::ZERO, order)).collect();
    if dice.chance(400) {
        plan.setup.peer_limits.mesh_nodes = 0;
        plan.gossip = Some(GossipSetup {
            interval: Duration::from_millis(100),
            seeds: (0..plan.nodes).collect(),
        });
    }
    plan
}

/// Cuts a link until the calm, in one direction or in both.
fn cut(plan: &mut Plan, dice: &mut Dice, one: Host, other: Host) {
    let one = vec![one];
    let other = vec![other];
    plan.incidents.push(Incident {
        at: CUT + Duration::from_millis(dice.below(1_000)),
        lasts: CALM,
        kind: match dice.below(4) {
            0 => IncidentKind::OneWay(one, other),
            1 => IncidentKind::OneWay(other, one),
            _ => IncidentKind::Partition(one, other),
        },
    });
}
