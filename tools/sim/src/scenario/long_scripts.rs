//! Redis clients whose scripts are long.

use std::time::Duration;

use generation_engine::databases::{Retention, Setting};

use super::redis::{CLUSTER, MANAGED, QUEUES, SINGLE};
use super::{Scenario, databases, splits};

/// Units span log entries, exceed quotas, evict, and meet entries that expire.
pub(super) const LONG: Scenario = Scenario {
    name: "redis-long",
    about: "Redis scripts that span log entries, beside expiry, eviction and quotas, under the faults of another Redis scenario",
    plan: |dice| {
        let scenarios = [SINGLE, CLUSTER, CLUSTER, CLUSTER, CLUSTER, MANAGED, splits::REDIS];
        let mut plan = (scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice);
        let quota = Setting::Quota(6_000 * u64::from(plan.setup.shards));
        for (database, retention) in plan.setup.databases[2..]
            .iter_mut()
            .zip([Retention::Evict, Retention::NoEvict])
        {
            *database = database.with(Setting::Retention(retention)).with(quota);
        }
        if let Some(redis) = &mut plan.workload.redis {
            redis.has_ballast = true;
        }
        plan.workload.operations = plan.workload.operations.min(400);
        plan
    },
};

/// Whatever meets a long unit only by chance in the other scenarios does so all the time.
pub(super) const SLICED: Scenario = Scenario {
    name: "redis-sliced",
    about: "another Redis scenario in which scripts and blocks pause after each command, so that nearly all span log entries",
    plan: |dice| {
        let scenarios = [
            SINGLE,
            CLUSTER,
            CLUSTER,
            MANAGED,
            QUEUES,
            LONG,
            databases::UNSHARDED,
            splits::REDIS,
        ];
        let mut plan = (scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice);
        let limits = &mut plan.setup.node_limits;
        // Each command waits for a turn.
        (limits.script_slice, limits.script_time) = (Duration::from_micros(1), 4 * limits.script_time);
        plan.workload.operations = plan.workload.operations.min(400);
        plan
    },
};
