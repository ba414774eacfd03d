//! Redis clients that shift between nodes, with leaders that follow them.

use std::time::Duration;

use generation_engine::Policy;

use super::{Plan, Scenario, cluster, managed};
use crate::administrator::Order;
use crate::dice::Dice;
use crate::shifts::{Entry, Phase};

/// Nothing else moves a leader, so their places are judged.
pub(super) const CALM: Scenario = Scenario {
    name: "shifting-calm",
    about: "Redis clients that use one node, then another, then all or none; leaders must follow them, return, and not flap",
    plan: |dice| {
        let is_managed = dice.chance(500);
        let mut plan = if is_managed { founded(dice) } else { cluster::calm(dice) };
        plan.setup.shards = 3 + dice.below(2) as u16;
        // Without eviction the writes of a pipeline would keep their order, and travel in too few requests to attract a shard.
        plan.setup.shard.policy = Policy::Lru;
        let first = dice.below(3) as usize;
        let second = (first + 1 + dice.below(2) as usize) % 3;
        let last = [Entry::Spread, Entry::Rotating, Entry::Idle][dice.below(3) as usize];
        let mut phases = Vec::new();
        let mut from = Duration::from_secs(if is_managed { 15 } else { 4 });
        // A leader that would give its shard back does so after 5 s.
        for (entry, settles_in_s, lasts_s) in [(Entry::Node(first), 4, 9), (Entry::Node(second), 4, 6), (last, 12, 15)]
        {
            let until = from + Duration::from_secs(lasts_s);
            phases.push(Phase {
                from,
                until,
                entry,
                settles_in: Some(Duration::from_secs(settles_in_s)),
            });
            from = until;
        }
        (plan.calm, plan.workload.spread) = (from, from);
        with_phases(plan, phases)
    },
};

/// Transfers towards clients meet every other reason for a change of leader.
pub(super) const FAULTS: Scenario = Scenario {
    name: "shifting-faults",
    about: "Redis clients that shift to another node every few seconds, under the faults of a cluster or managed scenario",
    plan: |dice| {
        let faults = [
            cluster::EVERYTHING,
            cluster::RELOCATED,
            cluster::LEASES,
            managed::CALM,
            managed::EVERYTHING,
        ];
        let plan = (faults[dice.below(faults.len() as u64) as usize].plan)(dice);
        let mut phases = Vec::new();
        let mut from = Duration::from_secs(1);
        while from < plan.calm {
            let until = from + Duration::from_millis(2_000 + dice.below(4_000));
            phases.push(Phase {
                from,
                until,
                entry: Entry::Node(dice.below(3) as usize),
                settles_in: None,
            });
            from = until;
        }
        with_phases(plan, phases)
    },
};

/// A managed cluster of three or four nodes with three replicas of each shard, which stays as it is.
fn founded(dice: &mut Dice) -> Plan {
    let mut plan = managed::calm(dice);
    plan.nodes = 3 + dice.below(2) as usize;
    plan.setup.nodes = plan.nodes;
    let found = Order::Found {
        replication: 3,
        replace_after_ms: 10_000,
    };
    let orders = [found].into_iter().chain((1..plan.nodes).map(Order::Join));
    plan.orders = orders.map(|order| (Duration::ZERO, order)).collect();
    plan
}

fn with_phases(mut plan: Plan, phases: Vec<Phase>) -> Plan {
    plan.setup.node_limits.leaders_follow_clients = true;
    plan.setup.redis_timeout = Some(Duration::from_secs(2));
    let workload = &mut plan.workload;
    // A scan would list keys of which the history knows nothing. The native clients send too little to keep a shard from moving.
    (workload.shifts, workload.scans, workload.watchers) = (phases, false, 0);
    workload.operations = 4 * plan.calm.as_secs();
    plan
}
