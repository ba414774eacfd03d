//! Decides which core is the coordinator of the memory budgets, and builds its *topology*: each node's budget, and the nodes that hold each
//! shard.
//!
//! A *managed* cluster has a controller, which stores the placement in records. A *static* cluster has only the nodes' configuration files.
//!
//! | node | coordinator | topology |
//! |---|---|---|
//! | of a managed cluster | core 0 of the controller's leader | the cluster's records |
//! | of a static cluster | the core that leads shard 0 | every shard on every node, with the budget that the nodes' files agree on |
//! | standalone | core 0 | every shard on this node |

use std::time::Instant;

use generation_env::CoreId;
use generation_placement::budget::{Coordinator, Term, Topology};

use crate::service::Service;
use crate::shard::local::LocalShards;

/// The inputs from which the topology was last built. Building it takes time in proportion to the number of shards, so it is rebuilt only
/// when they change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Source {
    term: Option<Term>,
    /// The versions of a managed cluster's newest records, and of the view that lists its nodes.
    versions: Option<[u64; 2]>,
    /// In a static cluster or a standalone node: the memory budget that every node has, once it is known.
    node_bytes: Option<u64>,
}

impl Source {
    /// Gives the coordinator on `node` its term, and the topology if that may have changed.
    pub(super) fn update(
        &mut self,
        coordinator: &mut Coordinator,
        node: u64,
        term: Option<Term>,
        shards: &LocalShards,
    ) {
        coordinator.set_term(term);
        let last = std::mem::take(self);
        if term.is_none() {
            return;
        }
        let context = shards.context();
        let group = context.and_then(|context| Some(&context.controller.as_ref()?.group));
        self.term = term;
        self.versions = group.map(|group| group.versions());
        self.node_bytes = match context.map(|context| &context.agreement) {
            None => Some(shards.node_budget()),
            Some(_) if group.is_some() => None,
            Some(agreement) => {
                let known = last.node_bytes.filter(|_| last.term == term);
                // While the nodes' configuration files disagree, derive the nodes' budget from the budgets that the shards already have.
                let kept = || Some(agreement.nearest_file_budget(coordinator.ledger()?.total_bytes(shards.count())?));
                agreement.decided_budget().or(known).or_else(kept)
            }
        };
        if *self == last {
            return;
        }
        let members = context.map(|context| context.views.with(|view| view.members.keys().copied().collect()));
        let members = members.unwrap_or_else(|| vec![node]);
        let everywhere = self.node_bytes.map(|bytes| Topology {
            nodes: members.iter().map(|node| (*node, bytes)).collect(),
            shards: vec![members.clone(); shards.count().into()],
            ..Topology::default()
        });
        coordinator.set_topology(group.map_or(everywhere, |group| group.topology()), members);
    }
}

/// The core on which this node would coordinate.
pub(super) fn coordinating_core(service: &Service) -> CoreId {
    let context = service.groups();
    let is_static = context.is_some_and(|context| !context.views.with(|view| view.managed));
    if is_static { service.core_of(0) } else { 0 }
}

/// The term in which this node leads the group that elects the coordinator, if it does.
pub(super) fn leading_term(shards: &mut LocalShards) -> Option<Term> {
    let Some(context) = shards.context() else {
        return Some(Term::default());
    };
    match &context.controller {
        Some(controller) => {
            let number = controller.group.replica().filter(|_| controller.group.leads())?.term();
            Some(Term { epoch: 0, number })
        }
        None => shards.member_mut(0).leading_term(),
    }
}

/// Starts confirming that no later coordinator has been elected. Calls `done` with the result, and then wakes the core.
pub(super) fn confirm(shards: &mut LocalShards, now: Instant, done: impl FnOnce(bool) + 'static) {
    let Some(context) = shards.context() else {
        return done(true);
    };
    let Some(controller) = context.controller.clone() else {
        return shards.member_mut(0).confirm_leadership(now, done);
    };
    controller.group.shards.clone().spawn(async move {
        done(controller.group.confirm_leadership().await);
        controller.group.wake();
    });
}
