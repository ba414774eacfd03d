//! Replicated nodes whose disks are the bottleneck.

use super::{Scenario, cluster, group};

/// Writers fill the journal while slow disks hold snapshots back.
pub(super) const OUTRUN: Scenario = Scenario {
    name: "cluster-outrun",
    about: "replicated nodes whose writers outrun their snapshots",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        group::add_incidents(&mut plan, dice, &[group::slow_disk], 3);
        plan
    },
};
