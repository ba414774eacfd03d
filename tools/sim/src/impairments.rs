//! Turns the incidents in progress into the [`Event::Health`] events that the liveness check reads.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::Event;
use crate::history::health::Health;
use crate::scenario::{IncidentKind, Plan};
use crate::sim::Sim;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Impairments {
    /// The incidents in progress, by number.
    active: BTreeSet<usize>,
    /// The state that was last recorded, without its placement and grace period.
    recorded: Option<Health>,
    /// Nothing has happened since.
    is_current: bool,
}

impl Impairments {
    /// Notes that an incident begins or ends.
    pub(crate) fn note(&mut self, number: usize, begins: bool) {
        if begins {
            self.active.insert(number);
        } else {
            self.active.remove(&number);
        }
        self.is_current = false;
    }

    /// Notes that the calm phase begins.
    pub(crate) const fn calm(&mut self) {
        self.is_current = false;
    }

    /// The event for the present state, if the plan promises liveness and the state has changed.
    pub(crate) fn event(&mut self, sim: &Sim, plan: &Plan) -> Option<Event> {
        let liveness = plan.workload.liveness?;
        if sim.elapsed() < liveness.from || std::mem::replace(&mut self.is_current, true) {
            return None;
        }
        let mut health = Health {
            limit_ms: liveness.limit.as_millis() as u64,
            ..Health::default()
        };
        for &number in &self.active {
            impair(&mut health, &plan.incidents[number].kind, plan.nodes);
        }
        if let Some((one, other)) = plan.severed.filter(|_| sim.elapsed() >= plan.calm) {
            impair(&mut health, &IncidentKind::Partition(vec![one], vec![other]), 0);
        }
        health.impaired.retain(|node| !health.down.contains(node));
        let previous = self.recorded.replace(health.clone());
        if previous.as_ref() == Some(&health) {
            return None;
        }
        if previous.is_some() || !self.active.is_empty() {
            health.grace_ms = liveness.grace.as_millis() as u64;
        }
        health.shards = placement(sim, plan.nodes);
        Some(Event::Health {
            at: sim.elapsed().as_nanos() as u64,
            health: Box::new(health),
        })
    }
}

/// Adds what an incident does to a cluster of `nodes` nodes.
fn impair(health: &mut Health, kind: &IncidentKind, nodes: usize) {
    match kind {
        IncidentKind::Kill(killed, _) => health.down.extend(killed),
        IncidentKind::Lose(node, _)
        | IncidentKind::Bury(node, _)
        | IncidentKind::Unreliable { node }
        | IncidentKind::Stop { node }
        | IncidentKind::Rot { node, .. }
        | IncidentKind::Rollback { node }
        | IncidentKind::Freeze { node, .. }
        | IncidentKind::StuckCore { node, .. }
        | IncidentKind::WrongBoot { node, .. }
        // It ends with a restart.
        | IncidentKind::FailedSync { node, .. } => health.down.extend([node]),
        IncidentKind::SlowDisk { node, .. }
        | IncidentKind::StalledDisk { node, .. }
        | IncidentKind::FullDisk { node }
        | IncidentKind::Clock { node, .. }
        | IncidentKind::Drift { node, .. } => health.impaired.extend([node]),
        IncidentKind::Partition(one, other) => {
            health.cut(one, other);
            health.cut(other, one);
        }
        IncidentKind::OneWay(from, to) => health.cut(from, to),
        // These can strike any node.
        IncidentKind::SlowLink(..)
        | IncidentKind::Congestion(_)
| IncidentKind::Overload(..)
        | IncidentKind::Storm { .. }
        | IncidentKind::Ambushes { .. }
        | IncidentKind::Ambush { .. } => health.down.extend(0..nodes),
        IncidentKind::Relocation { .. } => {}
    }
}

/// The nodes of each shard's replicas, according to the running replica that has applied the most.
fn placement(sim: &Sim, nodes: usize) -> Vec<Vec<usize>> {
    let mut replicas: Vec<_> = (0..nodes).flat_map(|node| sim.see(node)).collect();
    replicas.sort_by_key(|replica| replica.applied);
    let numbers = |ids: &[u64]| ids.iter().map(|id| (id - 1) as usize).collect::<BTreeSet<_>>();
    let shards: BTreeMap<_, _> = replicas
        .iter()
        .map(|replica| (replica.shard, numbers(&replica.members)))
        .collect();
    shards.into_values().map(Vec::from_iter).collect()
}
