//! Judges the replicas themselves at the end of a run: whether they have converged, and whether any was distrusted without cause.

use std::time::Duration;

use crate::check::Violation;
use crate::scenario::{IncidentKind, Plan};
use crate::sim::{Replicas, Sim};

/// How long replicas get to apply the last entries.
const SETTLE: Duration = Duration::from_secs(3);

/// The properties that hold even after a disk went back in time. A node that votes before anybody notices can lose acknowledged writes,
/// which no protocol prevents, so the others do not.
pub(crate) const DESPITE_ROLLBACK: [&str; 3] = ["recovery", "memory", "convergence"];

/// Whether a plan rolls a disk back.
pub(crate) fn rolls_back(plan: &Plan) -> bool {
    let mut kinds = plan.incidents.iter().map(|incident| &incident.kind);
    kinds.any(|kind| matches!(kind, IncidentKind::Rollback { .. }))
}

/// After a rollback, all replicas of a shard are sound, vote and have the same state, and with a fixed node list every node has one. (The
/// administrator checks the placement of a managed cluster.) Where no disk lost anything, no replica was rebuilt or distrusted.
pub(crate) fn check(sim: &mut Sim, plan: &Plan) -> Option<Violation> {
    let what = if rolls_back(plan) {
        sim.run_for(SETTLE);
        (0..plan.setup.shards).find_map(|shard| difference(sim, plan, shard))
    } else {
        let mut kinds = plan.incidents.iter().map(|incident| &incident.kind);
        let loses_data = kinds.any(|kind| matches!(kind, IncidentKind::Rot { .. } | IncidentKind::FailedSync { .. }));
        (0..plan.nodes).filter(|_| !loses_data).find_map(|node| {
            let distrusts =
                |core: &Replicas| core.rebuilt() > 0 || core.replicas().iter().any(|(_, replica)| !replica.is_sound());
            let is_wrong = sim.replicas(node).iter().any(distrusts);
            is_wrong.then(|| format!("node {node} distrusts a replica, though no disk lost anything"))
        })
    };
    what.map(|what| Violation {
        property: "convergence",
        what,
    })
}

fn difference(sim: &Sim, plan: &Plan, shard: u16) -> Option<String> {
    let state = |node| {
        let replica = sim.replicas(node).iter().find_map(|core| core.replica(shard))?;
        let status = replica.status();
        (replica.is_sound() && replica.votes()).then_some((status.applied, status.state_hash))
    };
    let is_held =
        |node: &usize| plan.orders.is_empty() || sim.replicas(*node).iter().any(|core| core.replica(shard).is_some());
    let states: Vec<_> = (0..plan.nodes).filter(is_held).map(state).collect();
    let is_same = states.iter().all(|state| state.is_some() && *state == states[0]);
    (!is_same).then(|| format!("the replicas of shard {shard} have not converged: {states:?}"))
}
