//! Members that register and renew their keys.

use std::time::Duration;

use generation_engine::Policy;

use super::{Incident, IncidentKind, Removals, Scenario, group, splits};
use crate::failpoints::Kill;
use crate::members::TTL_MS;

/// No fault moves a clock, so that the checker can tell when an entry may expire.
pub(super) const MEMBERS: Scenario = Scenario {
    name: "members",
    about: "registrations on shards that are split and evict, through failovers and an outage longer than their time to live",
    plan: |dice| {
        let mut plan = splits::with_incidents(dice, &[group::kill, group::partition]);
        plan.removals = Removals::Untold;
        let workload = &mut plan.workload;
        (workload.has_members, workload.transactions, workload.keys) = (true, None, 160);
        plan.setup.shard.policy = [Policy::Lru, Policy::S3Fifo][dice.below(2) as usize];
        plan.setup.shard.max_records = Some(80 / u64::from(plan.setup.shards));
        plan.incidents.push(Incident {
            at: Duration::from_millis(7_000 + dice.below(7_000)),
            lasts: Duration::from_millis(TTL_MS + dice.below(2_000)),
            kind: IncidentKind::Kill((0..plan.nodes).collect(), Kill::Power),
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};
