//! Sentinel and cluster clients.

use super::redis::{CLUSTER, MANAGED};
use super::{Scenario, databases, splits};

/// Splits change the slots' owners while nodes are away, which then answer by an old map.
pub(super) const REDIS: Scenario = Scenario {
    name: "redis-discovery",
    about: "Sentinel and cluster clients that go where the nodes send them, under the faults of another Redis scenario or of splits",
    plan: |dice| {
        let scenarios = [CLUSTER, MANAGED, databases::UNSHARDED, splits::REDIS];
        let mut plan = (scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice);
        if let Some(redis) = &mut plan.workload.redis {
            redis.discovers = true;
        }
        plan
    },
};
