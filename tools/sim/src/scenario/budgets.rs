//! Shards that borrow memory from each other under every fault.

use generation_engine::Policy;

use super::group;
use super::{Plan, Removals, Scenario, cluster, managed};
use crate::dice::Dice;

/// With a fixed node list, where the leader of shard 0 coordinates.
pub(super) const FIXED: Scenario = Scenario {
    name: "cluster-budgets",
    about: "replicated nodes whose shards borrow memory for entries larger than their share, with every fault there is",
    plan: |dice| squeezed(cluster::calm(dice), dice),
};

/// With replicas that move between full nodes.
pub(super) const MANAGED: Scenario = Scenario {
    name: "managed-budgets",
    about: "full nodes that join, drain and leave while their shards borrow memory, with every fault there is",
    plan: |dice| squeezed(managed::calm(dice), dice),
};

pub(super) fn squeezed(mut plan: Plan, dice: &mut Dice) -> Plan {
    plan.removals = Removals::Untold;
    plan.setup.shard.policy = [Policy::Lru, Policy::S3Fifo][dice.below(2) as usize];
    plan.setup.shards = 4 << dice.below(2);
    plan.setup.shard.budget_bytes = 3_000 + dice.below(6_000);
    (plan.workload.keys, plan.workload.value_bytes) = (100 + dice.below(200), 16);
    plan.workload.long_value_bytes = plan.setup.shard.budget_bytes * 5 / 4;
    plan.workload.operations = 600 + dice.below(1_000);
    let machines = plan.nodes;
    group::add_incidents(&mut plan, dice, group::ALL, machines);
    plan
}
