//! Clients that run transactions beside their other operations, under the faults of the other scenarios.

use super::{IncidentKind, Plan, Removals, SCENARIOS, Scenario, cluster};
use crate::dice::Dice;
use crate::workload::Transactions;

/// Nothing is evicted, because an account would take its balance along.
pub(super) const BANK: Scenario = Scenario {
    name: "bank",
    about: "any single, cluster or managed scenario that evicts nothing, with transfers between accounts and audits",
    plan: |dice| with(any_plan(dice, &[Removals::None]), dice, Transactions::Bank),
};

/// Also under memory pressure, which a lock must survive.
pub(super) const LOCKS: Scenario = Scenario {
    name: "locks",
    about: "any single, cluster or managed scenario, with locks and fenced writes",
    plan: |dice| {
        let plan = if dice.chance(250) {
            nearly_full(dice)
        } else {
            any_plan(dice, &[Removals::None, Removals::Untold])
        };
        with(plan, dice, Transactions::Locks)
    },
};

/// So few entries fit that a lock would soon be evicted. Clocks are right, so that the checker can tell.
fn nearly_full(dice: &mut Dice) -> Plan {
    let mut plan = (cluster::PRESSURE.plan)(dice);
    plan.setup.shard.max_records = Some(2 + dice.below(2));
    let is_of_clocks = |kind: &IncidentKind| matches!(kind, IncidentKind::Clock { .. } | IncidentKind::Drift { .. });
    plan.incidents.retain(|incident| !is_of_clocks(&incident.kind));
    plan
}

fn any_plan(dice: &mut Dice, removals: &[Removals]) -> Plan {
    let families = ["single-", "cluster-", "managed-"];
    let has_nodes = |scenario: &&Scenario| families.iter().any(|family| scenario.name.starts_with(family));
    let scenarios: Vec<_> = SCENARIOS.iter().filter(has_nodes).collect();
    loop {
        let plan = (scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice);
        if removals.contains(&plan.removals) {
            return plan;
        }
    }
}

fn with(mut plan: Plan, dice: &mut Dice, transactions: Transactions) -> Plan {
    plan.workload.transactions = Some(transactions);
    plan.workload.liveness = None;
    if plan.setup.replication.is_some() && dice.chance(300) {
        (plan.setup.forwards, plan.workload.any_node) = (true, true);
    }
    plan
}
