//! Replicated nodes whose operator makes a mistake.

use std::time::Duration;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Scenario, cluster, group, managed};
use crate::administrator::Order;
use crate::network::Host;

/// A node is restored from an older copy of its disk.
pub(super) const ROLLBACK: Scenario = Scenario {
    name: "cluster-rollback",
    about: "replicated nodes of which one is restored from an older copy of its disk, killed and cut off",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        if dice.chance(700) {
            group::add_incidents(&mut plan, dice, &[group::kill, group::partition, group::freeze], 3);
        }
        plan.incidents.push(Incident {
            at: Duration::from_millis(1_000 + dice.below(4_000)),
            lasts: Duration::from_millis(200 + dice.below(6_000)),
            kind: IncidentKind::Rollback {
                node: dice.below(3) as usize,
            },
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// The node that bootstrapped a managed cluster is restored from a copy that was taken around the first joins.
pub(super) const MANAGED_ROLLBACK: Scenario = Scenario {
    name: "managed-rollback",
    about: "nodes that join, of which the first is restored from a copy of its disk from that time, killed and cut off",
    plan: |dice| {
        let ms = Duration::from_millis;
        let mut plan = managed::calm(dice);
        plan.nodes = 2 + dice.below(4) as usize;
        plan.setup.nodes = plan.nodes;
        let found = Order::Found {
            replication: [3, 3, 3, 5, 1][dice.below(5) as usize],
            replace_after_ms: 2_000 + dice.below(6_000),
        };
        plan.orders = vec![(Duration::ZERO, found)];
        let mut joins = vec![800 + dice.below(400)];
        while joins.len() < plan.nodes - 1 {
            joins.push(joins[joins.len() - 1] + dice.below(300));
        }
        plan.orders
            .extend((1..).zip(&joins).map(|(node, at)| (ms(*at), Order::Join(node))));
        // After the joins: a node that is added to the restored one alone belongs to neither history.
        let restored = 3_500 + dice.below(2_000);
        let copied = joins[dice.below(joins.len() as u64) as usize] + dice.below(700) - 200;
        let mut add = |at: u64, lasts: u64, kind| {
            let at = ms(at);
            let lasts = ms(lasts);
            plan.incidents.push(Incident { at, lasts, kind });
        };
        add(copied, restored - copied, IncidentKind::Rollback { node: 0 });
        let nodes = joins.len() + 1;
        if dice.chance(500) {
            let cut = (1..nodes).filter(|_| dice.chance(800)).map(Host::Node).collect();
            add(
                restored,
                dice.below(5_000),
                IncidentKind::Partition(vec![Host::Node(0)], cut),
            );
        }
        for _ in 0..dice.below(4) {
            let node = if dice.chance(600) {
                0
            } else {
                dice.below(nodes as u64) as usize
            };
            let kill = IncidentKind::Kill(vec![node], any_kill(dice));
            add(restored + dice.below(1_500), dice.below(500), kill);
        }
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// A node is restarted with a configuration that would evict nearly everything.
pub(super) const MISTYPED: Scenario = Scenario {
    name: "cluster-mistyped",
    about: "replicated nodes that must not evict, of which one is restarted with a tiny budget and another policy",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        let node = dice.below(3) as usize;
        plan.setup.mistyped = Some(node);
        group::add_incidents(&mut plan, dice, &[group::kill, group::partition], 3);
        plan.incidents.push(Incident {
            at: Duration::from_millis(1_000 + dice.below(4_000)),
            lasts: Duration::from_millis(1 + dice.below(1_000)),
            kind: IncidentKind::Kill(vec![node], any_kill(dice)),
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};
