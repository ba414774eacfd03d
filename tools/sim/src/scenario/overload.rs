//! Other scenarios, with more writers than a resource can serve.

use std::time::Duration;

use super::{Incident, IncidentKind, Scenario, cluster, redis};
use crate::overload::Resource;

pub(super) const OVERLOAD: Scenario = Scenario {
    name: "overload",
    about: "many clients with short timeouts, while the nodes' CPUs, disks or links cannot carry their writes",
    plan: |dice| {
        let bases = [cluster::CALM, cluster::CRASHES, redis::CLUSTER];
        let mut plan = (bases[dice.below(3) as usize].plan)(dice);
        let workload = &mut plan.workload;
        (workload.agents, workload.keys) = (8 * workload.agents, 8 * workload.keys);
        (workload.value_bytes, workload.operations) = (8 << 10, 2 * workload.operations);
        workload.timeout = workload.timeout.min(Duration::from_millis(1_500));
        let resource = [Resource::Cpu, Resource::Disk, Resource::Link][dice.below(3) as usize];
        plan.incidents.push(Incident {
            at: plan.calm / 3,
            lasts: plan.calm / 3,
            kind: IncidentKind::Overload(resource, 60_000 + dice.below(200_000)),
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};
