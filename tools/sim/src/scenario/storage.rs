//! Replicated nodes whose disks are the bottleneck.

use super::{IncidentKind, Scenario, cluster, group};

/// Writers fill the journal faster than snapshots are written, so they are throttled, and the journal grows and shrinks meanwhile.
pub(super) const OUTRUN: Scenario = Scenario {
    name: "cluster-outrun",
    about: "replicated nodes whose writers outrun their snapshots, killed, struck, cut off, with slow and full disks",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        plan.disk.append_bytes_per_second = (100 + dice.below(500)) << 10;
        // Up to a few hundred kilobytes of data, and a journal of a similar size.
        (plan.workload.keys, plan.workload.value_bytes) = (20 + dice.below(80), 2_000 + dice.below(6_000));
        plan.workload.operations = 400 + dice.below(500);
        plan.setup.cores = 1;
        if let Some(replication) = &mut plan.setup.replication {
            replication.segment_bytes = 4_096 * (16 + dice.below(10));
            // A journal of more than eight segments is resized.
            replication.segments = 4 + dice.below(20) as usize;
            replication.snapshot_bytes = 4_096 * (10 + dice.below(60));
        }
        let kinds = [
            group::slow_disk,
            group::slow_disk,
            group::kill,
            group::ambush,
            group::partition,
        ];
        group::add_incidents(&mut plan, dice, &kinds, 3);
        for incident in &mut plan.incidents {
            // A shortage of space makes the journal give files back.
            if let IncidentKind::SlowDisk { node, .. } = incident.kind
                && dice.chance(400)
            {
                incident.kind = IncidentKind::FullDisk { node };
            }
        }
        plan
    },
};
