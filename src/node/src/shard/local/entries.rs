//! The open log entry in which procedures run, whether their shard is standalone or replicated.

use std::time::Instant;

use super::Member;
use crate::shard::group::Token;
use crate::shard::proposer::Proposer;
use crate::shard::writer::{ExtraUnits, Landing, Page};

impl Member {
    /// How often what had been executed has not reached the log as it was.
    pub(crate) fn mishaps(&self) -> u64 {
        self.group().map_or(0, |group| group.proposer.mishaps())
    }

    /// Opens the next entry if that is due, or goes on with the open one. Returns whether there is one.
    pub(crate) fn open_entry(&mut self, now: Instant, now_ms: u64) -> bool {
        match self {
            Self::Elsewhere => false,
            Self::Standalone(standalone) => standalone.open(now, now_ms),
            Self::Group(group) => group.proposing((now, now_ms), Proposer::open) == Some(true),
        }
    }

    /// Whether the entry that was left open still is.
    pub(crate) fn check_open(&mut self) -> bool {
        match self {
            Self::Elsewhere => false,
            Self::Standalone(standalone) => standalone.check_open(),
            Self::Group(group) => group
                .replica()
                .is_some_and(|replica| group.proposer.check_open(&replica)),
        }
    }

    /// Works with the open entry.
    pub(crate) fn with_page<R>(&mut self, work: impl FnOnce(&mut Page<'_>) -> R) -> Option<R> {
        match self {
            Self::Elsewhere => None,
            Self::Standalone(standalone) => standalone.with_page(work),
            Self::Group(group) => {
                let replica = group.replica()?;
                group.proposer.with_page(&replica, work)
            }
        }
    }

    /// Adds the other writes that wait to the open entry, in which these procedures have run, and ends it.
    pub(crate) fn close_entry(
        &mut self,
        (now, now_ms): (Instant, u64),
        procedures: Vec<Landing<Token>>,
        extra: ExtraUnits,
    ) {
        match self {
            Self::Elsewhere => {}
            Self::Standalone(standalone) => standalone.close(now, procedures),
            Self::Group(group) => {
                group.meter.count((procedures.len() + extra.batched) as u64);
                group.meter.count_chained(extra.chained as u64);
                group.proposing((now, now_ms), |proposer, cx| {
                    proposer.close(cx, procedures, extra.batched);
                });
            }
        }
    }
}
