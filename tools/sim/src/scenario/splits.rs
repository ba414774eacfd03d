//! Shards that are split under load, while nodes come and go.

use std::time::Duration;

use generation_engine::Policy;
use generation_engine::databases::Setting;

use super::group::{self, Draw};
use super::{Incident, Plan, Removals, Scenario, budgets, managed, redis};
use crate::administrator::Order;
use crate::dice::Dice;
use crate::ranges;
use crate::workload::Transactions;

/// When the first split may be ordered.
const FROM: Duration = Duration::from_secs(3);

/// Struck between the steps.
pub(super) const AMBUSHES: Scenario = Scenario {
    name: "splits-ambushes",
    about: "shards that are split while nodes are struck between the steps, killed and cut off",
    plan: |dice| {
        with_incidents(
            dice,
            &[
                group::kill,
                group::partition,
                group::slow_link,
                group::ambush_of_members,
            ],
        )
    },
};

/// All of it.
pub(super) const EVERYTHING: Scenario = Scenario {
    name: "splits-everything",
    about: "shards that are split with every fault there is",
    plan: |dice| with_incidents(dice, group::ALL),
};

/// With Redis clients.
pub(super) const REDIS: Scenario = Scenario {
    name: "splits-redis",
    about: "Redis pipelines, blocks and scripts on shards that are split, with every fault there is",
    plan: |dice| redis::add_clients(with_incidents(dice, group::ALL), dice),
};

/// With collections and blocked clients.
pub(super) const QUEUES: Scenario = Scenario {
    name: "splits-queues",
    about: "jobs in a list, a sorted set and a stream, with blocked consumers, on shards that are split",
    plan: |dice| redis::add_queues((REDIS.plan)(dice)),
};

/// On full nodes.
pub(super) const BUDGETS: Scenario = Scenario {
    name: "splits-budgets",
    about: "shards that are split on full nodes, whose budgets are shared with the children",
    plan: |dice| with_splits(budgets::squeezed(managed::calm(dice), dice), dice),
};

/// With a live copy of all keys.
pub(super) const LIVE: Scenario = Scenario {
    name: "splits-live",
    about: "a live copy of shards that are split, evict, and forget their histories, while nodes are killed and cut off",
    plan: |dice| {
        let mut plan = with_incidents(dice, &[group::kill, group::kill, group::partition, group::freeze]);
        plan.removals = Removals::Untold;
        let workload = &mut plan.workload;
        (workload.has_live_copy, workload.watchers, workload.transactions) = (true, 0, None);
        (workload.keys, workload.perishable_per_mille) = (40 + dice.below(40), 100);
        plan.setup.shard.policy = Policy::Lru;
        plan.setup.shard.max_records = Some(workload.keys / 2 / u64::from(plan.setup.shards));
        plan.setup.node_limits.watch_history_bytes = 500 + dice.below(1_500) as usize;
        plan
    },
};

/// With ordered listings. The database has keys by the time that it is ordered.
pub(super) const RANGES: Scenario = Scenario {
    name: "splits-ranges",
    about: "ordered listings of a database that evicts, on shards that are split, with every fault there is",
    plan: |dice| {
        let mut plan = managed::calm(dice);
        plan.removals = Removals::Untold;
        plan.setup.shard.policy = [Policy::Lru, Policy::S3Fifo][dice.below(2) as usize];
        plan.setup.shards = 2 + dice.below(2) as u16;
        plan.setup.shard.budget_bytes = 128 << 10;
        plan.workload.has_ranges = true;
        plan.workload.operations = 200;
        let order = Order::SetDatabase(ranges::DATABASE, Setting::Ordered(true));
        plan.orders.push((Duration::from_millis(dice.below(2_000)), order));
        let machines = plan.nodes;
        group::add_incidents(&mut plan, dice, group::ALL, machines);
        with_splits(plan, dice)
    },
};

pub(super) fn with_incidents(dice: &mut Dice, kinds: &[Draw]) -> Plan {
    let mut plan = managed::calm(dice);
    let workload = &mut plan.workload;
    (workload.keys, workload.operations) = (6 + dice.below(10), 600 + dice.below(900));
    (workload.sessions, workload.any_node) = (dice.chance(800), dice.chance(300));
    // A shard that nobody watches applies plain writes in batches.
    workload.watchers = dice.chance(600).into();
    workload.transactions = dice.chance(250).then_some(Transactions::Bank);
    plan.setup.forwards = plan.workload.any_node;
    let machines = plan.nodes;
    group::add_incidents(&mut plan, dice, kinds, machines);
    with_splits(plan, dice)
}

fn with_splits(mut plan: Plan, dice: &mut Dice) -> Plan {
    plan.workload.splits_from = FROM;
    // An order is refused while a node or a leader is missing, so there are several.
    let span = plan.calm.saturating_sub(FROM) / 4;
    for round in 0..4 {
        let at = FROM + span * round + Duration::from_millis(dice.below(span.as_millis() as u64));
        plan.orders
            .push((at, Order::Split(plan.setup.shards + 1 + round as u16)));
        let kind = group::ambush_of_splits(dice);
        plan.incidents.push(Incident { at, lasts: span, kind });
    }
    plan.orders.sort_by_key(|(at, _)| *at);
    plan.incidents.sort_by_key(|incident| incident.at);
    plan
}
