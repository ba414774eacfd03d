//! A replicated shard's side of the budget protocol: what its leader holds, and what it has been ordered.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use generation_engine::Shard;
use generation_engine::budget::{MIN_SHARE, Usage};
use generation_engine::settings::Key;

use super::{Group, Replica};
use crate::env::disk::Disk;
use crate::shard::allotment::{Allotment, Room};

impl<D: Disk> Group<D> {
    /// The replica if it leads, with an allotment of its present term.
    pub(crate) fn leading(&mut self) -> Option<Replica<D>> {
        let replica = self.replica().filter(Replica::leads)?;
        self.renew_allotment(&replica);
        Some(replica)
    }

    /// Starts confirming that this replica leads. The result becomes `Some` once a majority has agreed and everything that is in the log
    /// now has been applied, or once that has failed.
    pub(crate) fn confirm_leadership(&self, replica: Replica<D>, now: Instant) -> Rc<Cell<Option<bool>>> {
        self.quiescer.asked(self.shard, now);
        let result = Rc::new(Cell::new(None));
        let (outcome, ready, last) = (Rc::clone(&result), Rc::clone(&self.ready), replica.last_index());
        self.shards.spawn(async move {
            let is_confirmed = replica.linearize().await.is_ok() && replica.machine().reached(last).await.is_ok();
            outcome.set(Some(is_confirmed));
            ready.wake();
        });
        result
    }

    /// What the leader can store.
    pub(crate) fn room(&mut self) -> Option<Room> {
        let replica = self.leading()?;
        let pending = self.proposer.pending_bytes();
        Some(replica.machine().with(|machine| {
            let shard = machine.shard();
            self.allotment
                .room(self.applied_budget(shard), shard.used_bytes() + pending)
        }))
    }

    /// Completes the usage of the leader's applied state.
    pub(crate) fn refine(&mut self, usage: Usage) -> Option<Usage> {
        let applied = self
            .leading()?
            .machine()
            .with(|machine| self.applied_budget(machine.shard()));
        Some(self.allotment.refine(usage, applied, self.proposer.pending_bytes()))
    }

    /// The budget that the leader's next configuration must have.
    pub(super) fn next_budget(&mut self, replica: &Replica<D>) -> u64 {
        self.renew_allotment(replica);
        let budget = replica.machine().with(|machine| match machine.shard() {
            shard if shard.shard_time_ms() == 0 => {
                let initial = self.applied_budget(shard);
                self.allotment.first(initial)
            }
            shard => self.allotment.next(shard),
        });
        self.proposer.expect_budget(self.allotment.step());
        budget
    }

    /// Whether the shard seems unwritten only because its log may not have been applied yet. A first configuration would undo its budget.
    pub(super) fn may_be_written(&self, replica: &Replica<D>) -> bool {
        let is_own = self.allotted == Some((replica.config().id, replica.term())) && self.allotment.step().is_some();
        !is_own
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
        let even_share = self.agreement.get().effective.get(Key::Budget).unwrap_or(own);
        let is_recreated = self.views.with(|view| view.recoveries(self.shard) > 0);
        // The others may have borrowed the share of a shard that was lost.
        if is_recreated && self.agreement.shares_budgets() {
            even_share.div_ceil(MIN_SHARE)
        } else {
            even_share
        }
    }

    fn renew_allotment(&mut self, replica: &Replica<D>) {
        let leader = Some((replica.config().id, replica.term()));
        if std::mem::replace(&mut self.allotted, leader) != leader {
            self.allotment = Allotment::default();
        }
    }
}
