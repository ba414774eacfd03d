//! Clusters that are caches, with one copy of each shard or three: four or five machines, of which three found the cluster.

use std::time::Duration;

use generation_node::records::cache::REPLACE_AFTER_MS;
use generation_node::{Durability, Membership, Policy};

use super::group::{self, Draw};
use super::{Incident, IncidentKind, Plan, Removals, Scenario, cluster};
use crate::administrator::Order;
use crate::dice::Dice;

/// By when the cluster has formed, and its shards are spread.
const FOUNDED: Duration = Duration::from_secs(4);

/// When nothing is done any more.
const CALM: Duration = Duration::from_secs(34);

/// For how long before that no incident lasts: a cache may take longer than an election to serve again.
const HEALING: Duration = Duration::from_secs(6);

/// Failures, after which entries may be missing.
pub(super) const FAULTS: Scenario = Scenario {
    name: "cache-faults",
    about: "a cache whose nodes are killed, lose their directories, are paused and cut off, while shards move and split",
    plan: faults,
};

/// Planned work, which must lose nothing.
pub(super) const PLANNED: Scenario = Scenario {
    name: "cache-planned",
    about: "a cache whose nodes restart gracefully, join, drain and leave, and which loses no entry",
    plan: planned,
};

fn founded(dice: &mut Dice) -> Plan {
    let mut plan = cluster::calm(dice);
    plan.nodes = 4 + dice.below(2) as usize;
    plan.calm = CALM;
    plan.setup.nodes = plan.nodes;
    plan.setup.shards = 2 + dice.below(4) as u16;
    plan.setup.shard.policy = Policy::S3Fifo;
    if let Some(replication) = &mut plan.setup.replication {
        replication.durability = Durability::Cache;
        replication.membership = Membership::Managed { zone: String::new() };
    }
    plan.workload.roams = true;
    plan.workload.spread = CALM;
    plan.workload.operations = 600 + dice.below(600);
    plan.workload.watchers = dice.below(2) as usize;
    let found = Order::Found {
        replication: [1, 1, 3][dice.below(3) as usize],
        replace_after_ms: REPLACE_AFTER_MS,
    };
    plan.orders = [found, Order::Join(1), Order::Join(2)]
        .map(|order| (Duration::ZERO, order))
        .into();
    plan
}

fn faults(dice: &mut Dice) -> Plan {
    const KINDS: &[Draw] = &[
        group::kill,
        group::lose,
        group::freeze,
        group::freeze,
        group::partition,
        group::partition,
        group::one_way,
        group::drift,
        group::slow_disk,
        |dice, nodes, _| IncidentKind::Stop {
            node: dice.below(nodes as u64) as usize,
        },
    ];
    let mut plan = founded(dice);
    plan.removals = Removals::Untold;
    plan.weather.loss_per_mille = dice.below(20);
    let end = CALM.saturating_sub(HEALING);
    let any_time =
        |dice: &mut Dice| FOUNDED + Duration::from_millis(dice.below(end.saturating_sub(FOUNDED).as_millis() as u64));
    for _ in 0..2 + dice.below(6) {
        // Many outlast a lease and its fence.
        let (at, lasts) = (any_time(dice), Duration::from_millis(dice.below(9_000)));
        plan.incidents.push(Incident {
            at,
            lasts: lasts.min(end.saturating_sub(at)),
            kind: KINDS[dice.below(KINDS.len() as u64) as usize](dice, plan.nodes, plan.nodes),
        });
    }
    let joins = (3..plan.nodes).map(Order::Join);
    let others = [
        Order::Drain(1),
        Order::Split(plan.setup.shards + 1),
        Order::Replicate(3),
    ];
    let others: Vec<Order> = others.into_iter().filter(|_| dice.chance(250)).collect();
    plan.orders
        .extend(joins.chain(others).map(|order| (any_time(dice), order)));
    plan.orders.sort_by_key(|(at, _)| *at);
    if plan.setup.cores > 1 && dice.chance(300) {
        cluster::add_relocations(&mut plan, dice);
    }
    plan
}

/// One thing after another, each with the time that it takes.
fn planned(dice: &mut Dice) -> Plan {
    const STOP: Duration = Duration::from_secs(6);
    const PAUSE: Duration = Duration::from_secs(3);
    let mut plan = founded(dice);
    let (mut at, mut joined) = (FOUNDED, 3);
    while at + STOP + PAUSE < CALM {
        let node = dice.below(joined as u64) as usize;
        match dice.below(5) {
            0 if joined < plan.nodes => {
                plan.orders.push((at, Order::Join(joined)));
                joined += 1;
            }
            1 => plan
                .orders
                .extend([(at, Order::Drain(node)), (at + PAUSE, Order::Resume(node))]),
            2 if joined > 3 => plan.orders.extend([(at, Order::Decommission(node))]),
            _ => {
                let kind = IncidentKind::Stop { node };
                plan.incidents.push(Incident { at, lasts: STOP, kind });
                at += STOP;
            }
        }
        at += PAUSE;
    }
    plan
}
