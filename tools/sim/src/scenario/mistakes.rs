//! Replicated nodes whose operator makes a mistake.

use std::time::Duration;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Scenario, cluster, group};

/// A node is restored from an older copy of its disk.
pub(super) const ROLLBACK: Scenario = Scenario {
    name: "cluster-rollback",
    about: "replicated nodes of which one is restored from an older copy of its disk, killed and cut off",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        if dice.chance(700) {
            group::add_incidents(&mut plan, dice, &[group::kill, group::partition, group::freeze], 3);
        }
        plan.incidents.push(Incident {
            at: Duration::from_millis(1_000 + dice.below(4_000)),
            lasts: Duration::from_millis(200 + dice.below(6_000)),
            kind: IncidentKind::Rollback {
                node: dice.below(3) as usize,
            },
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// A node is restarted with a configuration that would evict nearly everything.
pub(super) const MISTYPED: Scenario = Scenario {
    name: "cluster-mistyped",
    about: "replicated nodes that must not evict, of which one is restarted with a tiny budget and another policy",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        let node = dice.below(3) as usize;
        plan.setup.mistyped = Some(node);
        group::add_incidents(&mut plan, dice, &[group::kill, group::partition], 3);
        plan.incidents.push(Incident {
            at: Duration::from_millis(1_000 + dice.below(4_000)),
            lasts: Duration::from_millis(1 + dice.below(1_000)),
            kind: IncidentKind::Kill(vec![node], any_kill(dice)),
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};
