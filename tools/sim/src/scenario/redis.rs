//! Redis clients beside native clients and watchers, on the same keys. Nothing is evicted, so a value names its write.

use std::time::Duration;

use generation_proto::format;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Plan, Scenario, cluster, forwarded, managed, single};
use crate::dice::Dice;
use crate::sim::OldRelease;
use crate::workload::{RedisClients, SLOTS, Transactions};

pub(super) const SINGLE: Scenario = Scenario {
    name: "redis-single",
    about: "Redis pipelines, blocks and scripts on one node, behind a bad network and killed",
    plan: |dice| with_redis(&[single::CALM, single::NETWORK, single::RESTARTS], dice),
};

pub(super) const CLUSTER: Scenario = Scenario {
    name: "redis-cluster",
    about: "Redis pipelines, blocks and scripts through any replicated node, under the faults of a cluster scenario",
    plan: |dice| {
        let faults = [
            cluster::CRASHES,
            cluster::NETWORK,
            cluster::EVERYTHING,
            cluster::AMBUSHES,
            cluster::CONTESTED,
            cluster::PARTIAL,
            cluster::REPLACED,
            cluster::RELOCATED,
            cluster::LEASES,
        ];
        with_redis(&faults, dice)
    },
};

pub(super) const MANAGED: Scenario = Scenario {
    name: "redis-managed",
    about: "Redis pipelines, blocks and scripts through nodes that join, drain and leave, under their faults",
    plan: |dice| {
        let faults = [
            managed::CRASHES,
            managed::NETWORK,
            managed::EVERYTHING,
            managed::RELOCATED,
        ];
        with_redis(&faults, dice)
    },
};

pub(super) const UPGRADE: Scenario = Scenario {
    name: "redis-upgrade",
    about: "Redis pipelines, blocks and scripts in a cluster of format 11, which is upgraded node by node or not at all",
    plan: |dice| {
        let mut plan = with_redis(&[cluster::CRASHES, cluster::NETWORK, cluster::EVERYTHING], dice);
        let is_upgraded = dice.chance(700);
        let from = Duration::from_millis(3_000 + dice.below(5_000));
        plan.setup.old_release = Some(OldRelease {
            format: format::PINS,
            until: if is_upgraded { from } else { Duration::MAX },
        });
        for node in (0..plan.nodes).filter(|_| is_upgraded) {
            plan.incidents.push(Incident {
                at: from + Duration::from_secs(node as u64),
                lasts: Duration::from_millis(1 + dice.below(500)),
                kind: IncidentKind::Kill(vec![node], any_kill(dice)),
            });
        }
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// Jobs are executed, and their replies lost for less time than a node retries.
pub(super) const DOUBTS: Scenario = Scenario {
    name: "redis-doubts",
    about: "Redis pipelines, blocks and scripts through nodes that stop hearing the others for a moment, which must be only a delay",
    plan: |dice| {
        let mut plan = with_redis(&[forwarded::DOUBTS], dice);
        plan.setup.redis_timeout = Some(Duration::from_secs(10));
        plan.workload.redis = Some(RedisClients {
            count: 8,
            timeout: Duration::from_secs(11),
            keeps_connections: true,
            has_ballast: false,
            discovers: false,
        });
        // The replies to what was sent just before are lost.
        plan.weather.distance = Duration::from_millis(10 + dice.below(30));
        plan
    },
};

pub(super) const QUEUES: Scenario = Scenario {
    name: "redis-queues",
    about: "Jobs in a list, a sorted set and a stream, with blocked consumers, under the faults of another Redis scenario",
    plan: |dice| {
        let scenarios = [CLUSTER, CLUSTER, CLUSTER, MANAGED, DOUBTS];
        add_queues((scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice))
    },
};

/// Adds queues to a plan that has Redis clients.
pub(super) fn add_queues(mut plan: Plan) -> Plan {
    // A scan of a shard would list the queues, of which the history knows nothing.
    (plan.workload.has_queues, plan.workload.scans) = (true, false);
    (plan.workload.watchers, plan.workload.operations) = (0, 100);
    plan
}

/// The plan of one of these scenarios, with Redis clients.
pub(super) fn with_redis(scenarios: &[Scenario], dice: &mut Dice) -> Plan {
    let plan = (scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice);
    add_clients(plan, dice)
}

/// Adds Redis clients and watchers to a plan.
pub(super) fn add_clients(mut plan: Plan, dice: &mut Dice) -> Plan {
    let request_timeout = Duration::from_millis(1_000 + dice.below(2_000));
    plan.setup.redis_timeout = Some(request_timeout);
    plan.setup.node_limits.script_time = Duration::from_millis(100);
    if dice.chance(500) {
        plan.setup.clock_read_cost = Duration::from_micros(1 + dice.below(20));
    }
    let workload = &mut plan.workload;
    workload.redis = Some(RedisClients {
        count: 2 + dice.below(5) as usize,
        timeout: request_timeout + Duration::from_secs(1),
        keeps_connections: false,
        has_ballast: false,
        discovers: false,
    });
    (workload.keys, workload.counters) = (SLOTS * (2 + dice.below(2)), SLOTS * 2);
    (workload.agents, workload.operations) = (2, 300 + dice.below(500));
    workload.watchers = 2;
    workload.transactions = dice.chance(500).then_some(Transactions::Bank);
    plan
}
