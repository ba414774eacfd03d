//! Databases with their own placement, policy, quota and reads.

use std::time::Duration;

use generation_engine::Policy;
use generation_engine::databases::Setting;

use super::{Plan, Removals, Scenario, cluster, group, managed, redis, single};
use crate::administrator::Order;
use crate::dice::Dice;
use crate::tenants::{self, MOVED, SHARD_QUOTA_BYTES};

/// The keys have no tags, so every block and script spans what would be several slots.
pub(super) const UNSHARDED: Scenario = Scenario {
    name: "redis-unsharded",
    about: "Redis pipelines, blocks and scripts on untagged keys of an unsharded database, under the faults of other scenarios",
    plan: |dice| {
        let faults = [
            single::RESTARTS,
            cluster::CRASHES,
            cluster::NETWORK,
            cluster::EVERYTHING,
            cluster::AMBUSHES,
            cluster::CONTESTED,
            cluster::REPLACED,
            cluster::RELOCATED,
        ];
        let mut plan = redis::with_redis(&faults, dice);
        plan.setup.databases[0].is_unsharded = true;
        plan.workload.is_unsharded = true;
        plan
    },
};

/// The settings are in the nodes' files.
pub(super) const FIXED: Scenario = Scenario {
    name: "databases-fixed",
    about: "databases that do not evict, have quotas or read in sessions, beside a flood, with every fault there is",
    plan: |dice| {
        let mut plan = with_tenants(cluster::calm(dice), dice);
        for (number, setting) in tenants::settings(plan.setup.shards) {
            let database = &mut plan.setup.databases[usize::from(number)];
            *database = database.with(setting);
        }
        plan
    },
};

/// An administrator makes the settings, and keeps changing the placement of a database that is empty half of the time.
pub(super) const MANAGED: Scenario = Scenario {
    name: "databases-managed",
    about: "the same on nodes that join, drain and leave, while changes of placement race with writes",
    plan: |dice| {
        let mut plan = with_tenants(managed::calm(dice), dice);
        let settings = tenants::settings(plan.setup.shards);
        plan.orders
            .extend(settings.map(|(number, setting)| (Duration::ZERO, Order::SetDatabase(number, setting))));
        let mut at = Duration::from_secs(2);
        while at < plan.calm {
            plan.orders
                .push((at, Order::SetDatabase(MOVED, Setting::Unsharded(dice.chance(500)))));
            at += Duration::from_millis(100 + dice.below(600));
        }
        plan.orders.sort_by_key(|(at, _)| *at);
        plan
    },
};

fn with_tenants(mut plan: Plan, dice: &mut Dice) -> Plan {
    plan.removals = Removals::Untold;
    plan.setup.shard.policy = [Policy::Lru, Policy::S3Fifo][dice.below(2) as usize];
    plan.setup.shards = 2 + dice.below(2) as u16;
    plan.setup.shard.budget_bytes = 3 * SHARD_QUOTA_BYTES;
    plan.setup.redis_timeout = Some(Duration::from_secs(2));
    (plan.workload.has_tenants, plan.workload.operations) = (true, 200);
    let machines = plan.nodes;
    group::add_incidents(&mut plan, dice, group::ALL, machines);
    plan
}
