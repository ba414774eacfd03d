//! A shard's budget, whether it is standalone or replicated.

use std::time::Instant;

use generation_env::types::time::Reading;
use generation_placement::budget::{Gauge, Term, Usage};

use super::Member;
use crate::shard::allotment::{Allotment, Utilization};

impl Member {
    /// The term in which this core leads the shard, if it does.
    pub(crate) fn leading_term(&mut self) -> Option<Term> {
        match self {
            Self::Elsewhere => None,
            Self::Standalone(_) => Some(Term::default()),
            Self::Group(group) => group.leading().map(|replica| Term {
                epoch: replica.config().machine.epoch,
                number: replica.term(),
            }),
        }
    }

    /// Starts confirming that this core leads the shard and has applied its log. Calls `done` with the result, at once or later.
    pub(crate) fn confirm_leadership(&mut self, now: Instant, done: impl FnOnce(bool) + 'static) {
        if let Self::Group(group) = self
            && let Some(replica) = group.leading()
        {
            return group.confirm_leadership(replica, now, done);
        }
        done(matches!(self, Self::Standalone(_)));
    }

    /// The nodes of the shard's voters and learners.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        let members = self
            .group()
            .and_then(super::Group::replica)
            .map(|replica| replica.members());
        members
            .iter()
            .flat_map(|members| members.all.values())
            .map(|place| place.node)
            .collect()
    }

    /// The budget and the part of it in use, if this core leads it.
    #[inline]
    pub(crate) fn utilization(&mut self) -> Option<Utilization> {
        match self {
            Self::Elsewhere => None,
            Self::Standalone(standalone) => {
                let shard = standalone.shard();
                Some(
                    standalone
                        .allotment
                        .utilization(shard.config().budget_bytes, shard.used_bytes()),
                )
            }
            Self::Group(group) => group.utilization(),
        }
    }

    /// The usage of the applied state, completed with what is under way, if this core leads the shard.
    pub(crate) fn usage(&mut self, gauge: &Gauge, now_ms: u64) -> Option<Usage> {
        let usage = self.with(|shard| gauge.usage(shard, now_ms))?;
        match self {
            Self::Elsewhere => None,
            Self::Standalone(standalone) => Some(standalone.allotment.refine(usage, usage.budget_bytes, 0)),
            Self::Group(group) => group.refine(usage),
        }
    }

    /// The change of the budget, if this core leads the shard.
    pub(crate) fn allotment(&mut self) -> Option<&mut Allotment> {
        match self {
            Self::Elsewhere => None,
            Self::Standalone(standalone) => Some(&mut standalone.allotment),
            Self::Group(group) => group.allotment(),
        }
    }

    /// Makes the next step of a change of the budget. Returns whether the change is still under way.
    pub(crate) fn advance_budget(&mut self, now: Instant, reading: &Reading) -> bool {
        if !self.allotment().is_some_and(|allotment| allotment.is_active()) {
            return false;
        }
        let now_ms = self.time(reading).now_ms;
        match self {
            Self::Elsewhere => {}
            Self::Standalone(standalone) => standalone.step_budget(now, now_ms),
            Self::Group(group) => group.adjust(now, reading),
        }
        self.allotment().is_some_and(|allotment| allotment.is_active())
    }
}
