//! Clients that ask any node, which forwards their requests, as HTTP clients do.

use std::time::Duration;

use super::{Incident, IncidentKind, SCENARIOS, Scenario, cluster};
use crate::network::Host;

/// The faults of a random scenario of replicated nodes.
pub(super) const FORWARDED: Scenario = Scenario {
    name: "forwarded",
    about: "any cluster or managed scenario, with clients that ask random nodes and have their requests forwarded",
    plan: |dice| {
        let is_replicated =
            |scenario: &&Scenario| ["cluster-", "managed-"].iter().any(|of| scenario.name.starts_with(of));
        let scenarios: Vec<_> = SCENARIOS.iter().filter(is_replicated).collect();
        let mut plan = (scenarios[dice.below(scenarios.len() as u64) as usize].plan)(dice);
        (plan.setup.forwards, plan.workload.any_node) = (true, true);
        // A client that asks a slow node gets a slow answer.
        plan.workload.liveness = None;
        plan
    },
};

/// Forwarded writes are executed, and their replies lost.
pub(super) const DOUBTS: Scenario = Scenario {
    name: "forwarded-doubts",
    about: "replicated nodes that forward many writes without sessions, and stop hearing the other nodes",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        (plan.setup.forwards, plan.workload.any_node, plan.workload.sessions) = (true, true, false);
        (plan.workload.keys, plan.workload.counters) = (2, 2);
        (plan.workload.agents, plan.workload.operations) = (6, 2_000);
        for turn in 0..5 {
            let node = dice.below(3) as usize;
            let others = (0..3).filter(|other| *other != node).map(Host::Node);
            plan.incidents.push(Incident {
                at: Duration::from_millis(3_000 + turn * 2_000),
                lasts: Duration::from_millis(700 + dice.below(300)),
                kind: IncidentKind::OneWay(others.collect(), vec![Host::Node(node)]),
            });
        }
        plan
    },
};
