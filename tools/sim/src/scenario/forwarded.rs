//! Clients that ask any node, which forwards their requests, as HTTP clients do.

use super::{SCENARIOS, Scenario};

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
        plan.workload.served_from = None;
        plan
    },
};
