//! A replicated shard's side of the budget protocol: what its leader holds, and what it has been ordered.

use std::rc::Rc;
use std::time::Instant;

use generation_engine::Shard;
use generation_engine::settings::Key;
use generation_engine::split::Attempt;
use generation_mutants::mutants::{Mutant, active};
use generation_placement::budget::{MIN_SHARE, Usage};
use generation_placement::cluster::memory;
use generation_raft::types::ReplicaId;

use super::{Group, Replica};
use crate::shard::allotment::{Allotment, SMALL_STEP_BYTES, Utilization};

/// A leader's replica and term, and the last split that it has applied, which divides the budget.
type LeaderTerm = (ReplicaId, u64, Attempt);

fn leader_term(replica: &Replica) -> LeaderTerm {
    (replica.config().id, replica.term(), replica.ownership().committed)
}

/// An [`Allotment`] that is discarded when the replica or the term changes, or the shard is split.
#[derive(Debug, Default)]
pub(super) struct TermAllotment {
    current: Allotment,
    owner: Option<LeaderTerm>,
}

impl TermAllotment {
    pub(super) const fn current(&self) -> &Allotment {
        &self.current
    }

    fn renew(&mut self, leader: LeaderTerm) {
        if self.owner.replace(leader) != Some(leader) {
            self.current = Allotment::default();
        }
    }

    /// Whether `leader` has a budget that may be in the log.
    fn has_step_of(&self, leader: LeaderTerm) -> bool {
        self.owner == Some(leader) && self.current.step().is_some()
    }
}

impl Group {
    /// The change of the budget, if this replica leads.
    pub(crate) fn allotment(&mut self) -> Option<&mut Allotment> {
        self.leading().map(|_| &mut self.allotment.current)
    }

    /// The replica if it leads, with an allotment of its present term.
    pub(crate) fn leading(&mut self) -> Option<Replica> {
        let replica = self.replica().filter(Replica::leads)?;
        self.allotment.renew(leader_term(&replica));
        Some(replica)
    }

    /// Starts confirming that this replica leads. Calls `done` and wakes the core once a majority has agreed and everything that is in the
    /// log now has been applied, or once that has failed.
    pub(crate) fn confirm_leadership(&self, replica: Replica, now: Instant, done: impl FnOnce(bool) + 'static) {
        self.context.quiescer.asked(self.shard, now);
        let ready = Rc::clone(&self.context.ready);
        let last = replica.last_index();
        self.context.shards.spawn(async move {
            done(replica.linearize().await.is_ok() && replica.machine().reached(last).await.is_ok());
            ready.wake();
        });
    }

    /// The budget and the part of it in use, if this replica leads.
    pub(crate) fn utilization(&mut self) -> Option<Utilization> {
        let replica = self.leading()?;
        Some(replica.machine().with(|machine| {
            let pending = self.proposer.pending_bytes(machine.shard().max_surcharge());
            let used_bytes = machine.shard().used_bytes() + pending;
            self.allotment
                .current
                .utilization(self.applied_budget(machine.shard()), used_bytes)
        }))
    }

    /// Completes the usage of the leader's applied state.
    pub(crate) fn refine(&mut self, usage: Usage) -> Option<Usage> {
        let replica = self.leading()?;
        let applied = replica.machine().with(|machine| self.applied_budget(machine.shard()));
        let surcharge = replica.machine().with(|machine| machine.shard().max_surcharge());
        let pending = self.proposer.pending_bytes(surcharge);
        Some(self.allotment.current.refine(usage, applied, pending))
    }

    /// The budget that the leader's next configuration must have.
    pub(super) fn next_budget(&mut self, replica: &Replica) -> u64 {
        self.allotment.renew(leader_term(replica));
        let is_cut_in_small_steps = self.allotment.current.is_active() && replica.is_only_copy_in_cache();
        replica.machine().with(|machine| match machine.shard() {
            shard if shard.shard_time_ms() == 0 => {
                let initial = self.applied_budget(shard);
                self.allotment.current.first(initial)
            }
            shard if is_cut_in_small_steps => self.allotment.current.next(shard, SMALL_STEP_BYTES),
            shard => self.allotment.current.next(shard, Shard::MAX_VICTIM_BYTES_PER_CALL),
        })
    }

    /// Whether the shard seems unwritten only because its log may not have been applied yet. A first configuration would undo its budget.
    pub(super) fn may_be_written(&self, replica: &Replica) -> bool {
        !self.allotment.has_step_of(leader_term(replica))
            && replica
                .machine()
                .applied()
                .is_none_or(|applied| applied.index < replica.last_index())
    }

    /// The shard's budget; before its first write, the one that it will start with.
    fn applied_budget(&self, shard: &Shard) -> u64 {
        let own = shard.config().budget_bytes;
        if shard.shard_time_ms() > 0 {
            return own;
        }
        let even_share = self.context.agreement.get().effective.get(Key::Budget).unwrap_or(own);
        let is_recreated = self.context.views.with(|view| view.recoveries(self.shard) > 0);
        // The others may have borrowed the share of a shard that was lost.
        if is_recreated {
            // The setting is the share of a founding shard, and the coordinator reserves by the present number of shards.
            let reserved = self.context.views.with(|view| {
                let cluster = view
                    .cluster
                    .as_ref()
                    .filter(|_| !active(Mutant::RecreatedShareUnsplit))?;
                memory::start_of(cluster, cluster.shard(self.shard)?)
            });
            even_share
                .div_ceil(MIN_SHARE)
                .min(reserved.map_or(u64::MAX, |start| start.budget_bytes))
        } else {
            even_share
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_lasts_for_one_term_of_one_replica() {
        for next in [(1, 6, 0), (2, 5, 0), (1, 5, 1)] {
            let mut allotment = TermAllotment::default();
            allotment.renew((1, 5, 0));
            assert!(!allotment.has_step_of((1, 5, 0)));
            allotment.current.first(100);
            allotment.renew((1, 5, 0));
            assert!(allotment.has_step_of((1, 5, 0)) && !allotment.has_step_of(next));
            allotment.renew(next);
            assert!(!allotment.current().is_active());
        }
    }
}
