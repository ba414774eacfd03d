//! Clusters that are caches, with one copy of each shard or three: four to seven machines, of which three found the cluster.

use std::time::Duration;

use generation_engine::Policy;
use generation_env::types::config::{Durability, Membership};
use generation_placement::cluster::cache::REPLACE_AFTER_MS;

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

/// The work of an autoscaler, which must lose nothing.
pub(super) const SCALED: Scenario = Scenario {
    name: "cache-scaled",
    about: "a cache that is scaled in and out, down to one node, whose nodes are replaced, and which loses no entry",
    plan: scaled,
};

/// The same among failures.
pub(super) const SCALED_FAULTS: Scenario = Scenario {
    name: "cache-scaled-faults",
    about: "a cache that is scaled in and out while its nodes are killed, lose their directories, are paused and cut off",
    plan: |dice| {
        let mut plan = scaled(dice);
        add_faults(&mut plan, dice);
        plan
    },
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

fn any_time(dice: &mut Dice, plan: &Plan) -> Duration {
    FOUNDED + Duration::from_millis(dice.below(plan.calm.saturating_sub(HEALING + FOUNDED).as_millis() as u64))
}

fn add_faults(plan: &mut Plan, dice: &mut Dice) {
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
    plan.removals = Removals::Untold;
    plan.weather.loss_per_mille = dice.below(20);
    let end = plan.calm.saturating_sub(HEALING);
    for _ in 0..2 + dice.below(6) {
        // Many outlast a lease and its fence.
        let at = any_time(dice, plan);
        let lasts = Duration::from_millis(dice.below(9_000));
        plan.incidents.push(Incident {
            at,
            lasts: lasts.min(end.saturating_sub(at)),
            kind: KINDS[dice.below(KINDS.len() as u64) as usize](dice, plan.nodes, plan.nodes),
        });
    }
}

fn faults(dice: &mut Dice) -> Plan {
    let mut plan = founded(dice);
    add_faults(&mut plan, dice);
    let joins = (3..plan.nodes).map(Order::Join);
    let others = [
        Order::Drain(1),
        Order::Split(plan.setup.shards + 1),
        Order::Replicate(3),
    ];
    let others: Vec<Order> = others.into_iter().filter(|_| dice.chance(250)).collect();
    for order in joins.chain(others) {
        plan.orders.push((any_time(dice, &plan), order));
    }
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
    let mut at = FOUNDED;
    let mut joined = 3;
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

/// In each step some nodes start, some stop, or both. All are back before the end.
fn scaled(dice: &mut Dice) -> Plan {
    const STEPS: u32 = 4;
    /// The time from a step's starts to its stops.
    const START: Duration = Duration::from_secs(2);
    const STEP: Duration = Duration::from_secs(14);
    let mut plan = founded(dice);
    let end = FOUNDED + STEP * STEPS;
    plan.nodes += dice.below(3) as usize;
    (plan.setup.nodes, plan.calm, plan.workload.spread) = (plan.nodes, end + HEALING, end + HEALING);
    // By node that has joined: since when it has been stopping.
    let mut stopped: Vec<Option<Duration>> = vec![None; 3];
    let mut restart = |node, since: Duration, at: Duration| {
        let lasts = at.saturating_sub(since);
        let kind = IncidentKind::Stop { node };
        plan.incidents.push(Incident { at: since, lasts, kind });
    };
    for step in 0..STEPS {
        let at = FOUNDED + STEP * step;
        for (node, since) in stopped.iter_mut().enumerate() {
            if let Some(since) = since.take_if(|_| dice.chance(400)) {
                restart(node, since, at);
            }
        }
        // The administrator asks the first node first.
        while stopped.len() < plan.nodes && stopped[0].is_none() && dice.chance(700) {
            plan.orders.push((at, Order::Join(stopped.len())));
            stopped.push(None);
        }
        let mut running: Vec<usize> = (0..stopped.len()).filter(|node| stopped[*node].is_none()).collect();
        for _ in 0..dice.below(running.len() as u64) {
            let node = running.swap_remove(dice.below(running.len() as u64) as usize);
            let delay_ms = if dice.chance(500) { 0 } else { dice.below(2_000) };
            stopped[node] = Some(at + START + Duration::from_millis(delay_ms));
        }
    }
    for (node, since) in stopped.into_iter().enumerate() {
        if let Some(since) = since {
            restart(node, since, end);
        }
    }
    plan
}
