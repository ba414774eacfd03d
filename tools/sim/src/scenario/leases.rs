//! Other scenarios, with leaders that read on leases and clocks whose rates differ by up to a fifth.

use std::time::Duration;

use generation_proto::format;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Plan, Scenario, cluster, managed, redis, splits};
use crate::dice::Dice;
use crate::sim::OldRelease;

pub(super) const EVERYTHING: Scenario = Scenario {
    name: "leases-everything",
    about: "reads on leases with drifting clocks, while nodes fail, voters change and shards change cores",
    plan: |dice| {
        let bases = [
            cluster::EVERYTHING,
            cluster::CONTESTED,
            cluster::REORDERED,
            cluster::RELOCATED,
            managed::EVERYTHING,
            redis::CLUSTER,
        ];
        with_leases(&bases, dice)
    },
};

pub(super) const SPLITS: Scenario = Scenario {
    name: "leases-splits",
    about: "reads on leases with drifting clocks, on shards that are split",
    plan: |dice| with_leases(&[splits::AMBUSHES], dice),
};

pub(super) const UPGRADE: Scenario = Scenario {
    name: "leases-upgrade",
    about: "nodes with drifting clocks that are upgraded one by one from format 11",
    plan: |dice| {
        let mut plan = with_leases(&[cluster::CRASHES, cluster::NETWORK, cluster::LEASES], dice);
        let until = Duration::from_millis(2_000 + dice.below(3_000));
        let format = format::PINS;
        plan.setup.old_release = Some(OldRelease { format, until });
        plan.incidents.extend((0..plan.nodes).map(|node| Incident {
            at: until + Duration::from_secs(node as u64),
            lasts: Duration::from_millis(1 + dice.below(500)),
            kind: IncidentKind::Kill(vec![node], any_kill(dice)),
        }));
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

fn with_leases(bases: &[Scenario], dice: &mut Dice) -> Plan {
    let mut plan = (bases[dice.below(bases.len() as u64) as usize].plan)(dice);
    if let Some(replication) = &mut plan.setup.replication {
        replication.timing.lease_reads = Some(true);
    }
    plan.incidents.extend((0..plan.nodes).map(|node| Incident {
        at: Duration::from_secs(1),
        lasts: plan.calm.saturating_sub(Duration::from_secs(2)),
        kind: IncidentKind::Drift {
            node,
            ppm: dice.below(200_000).cast_signed() - 100_000,
        },
    }));
    plan.incidents.sort_by_key(|incident| incident.at);
    plan
}
