//! Proposing log entries.
//!
//! # Invariants
//! - A proposal has exactly one outcome. [`Outcome::NotProposed`] guarantees that nothing was appended anywhere. A proposal that is neither
//!   that nor applied is in doubt, however it was lost.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use bytes::Bytes;
use generation_mutants::mutants::{Mutant, active};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;

use super::Replica;
use super::status::Leader;
use crate::types::{Callback, Commands, LeaderId, LogId, Replies, Types, Vote};

/// The outcome of a proposal.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was committed and applied.
    Applied {
        /// Its log id.
        log_id: LogId,
        /// The replies of its operations.
        replies: Replies,
    },
    /// Nothing was appended, here or elsewhere: this replica does not lead.
    NotProposed(Option<Leader>),
    /// It is unknown whether it was or will be applied.
    InDoubt,
}

impl Replica {
    /// Proposes one log entry. `done` is called exactly once, now or later.
    pub fn propose(&self, commands: Bytes, done: impl FnOnce(Outcome) + 'static) {
        let term = self.term();
        self.send(term, done, |callback| {
            self.0.raft.client_write_ff(Commands(commands), Some(callback))
        });
    }

    /// The same for an entry that has been executed, which only this `leader` may append.
    pub fn propose_executed(&self, commands: Bytes, leader: LeaderId, done: impl FnOnce(Outcome) + 'static) {
        if active(Mutant::ProposalAcrossTerms) {
            return self.propose(commands, done);
        }
        let write = self.0.raft.write(Commands(commands)).with_leader(leader);
        self.send(leader.term, done, |callback| write.responder(callback).into_future());
    }

    /// This leader, if its state is the one that the next entry of its log will follow. If not, the index to wait for.
    pub fn leader_of_next(&self) -> Result<LeaderId, u64> {
        let machine = &self.0.machine;
        let proposals = &self.0.proposals;
        let (executed, (last, ends_with_them)) =
            machine.with_executed(|count, last| (count, self.0.log.ends_with(last)));
        let applied = machine.applied().map_or(0, |applied| applied.index);
        let is_level = |vote: &Vote| {
            last == applied + executed as u64 && ends_with_them && proposals.open_in(vote.leader_id.term) <= executed
        };
        let vote = if active(Mutant::InheritedUncounted) || active(Mutant::ProposalAcrossTerms) {
            Some(self.0.metrics.borrow_watched().vote)
        } else {
            self.leader_state().map(|(vote, _)| vote).filter(is_level)
        };
        let takes_entries = !machine.is_emptied() && !self.ownership().is_frozen();
        vote.filter(|_| takes_entries).map(|vote| vote.leader_id).ok_or(last)
    }

    /// Whether this is the only replica of a cache's shard, and may apply its next entry
    /// [without the log](crate::machine::StateMachine::write_unlogged).
    #[inline]
    pub fn may_skip_log(&self) -> bool {
        let has_no_proposal = |applied: LogId| self.0.proposals.open_in(applied.leader_id.term) == 0;
        self.is_in_cache()
            && self.0.machine.is_only_state(self.0.log.bounds())
            && self.reads_alone().is_some_and(has_no_proposal)
    }

    fn send<F: Future>(
        &self,
        term: u64,
        done: impl FnOnce(Outcome) + 'static,
        write: impl FnOnce(Callback<ClientWriteResult<Types>>) -> F,
    ) {
        if self.has_ended() {
            return done(Outcome::NotProposed(None));
        }
        let proposals = &self.0.proposals;
        proposals.open.set((term, proposals.open_in(term) + 1));
        let proposal = Proposal {
            done: Some(done),
            term,
            proposals: Rc::clone(proposals),
        };
        {
            let write = pin!(write(Callback::new(move |result| proposal.end(result))));
            // openraft's queue holds far more than a turn's entries. If it is full anyway, the proposal is dropped as not sent.
            let is_sent = write.poll(&mut Context::from_waker(Waker::noop())).is_ready();
            proposals.is_unsent.set(!is_sent);
        }
        proposals.is_unsent.set(false);
    }
}

/// What the proposals of a replica share.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// The term of the last one, and how many of that term have no outcome.
    open: Cell<(u64, usize)>,
    /// One is being dropped that has not reached openraft.
    is_unsent: Cell<bool>,
}

impl Proposals {
    fn open_in(&self, term: u64) -> usize {
        let (last, count) = self.open.get();
        if last == term { count } else { 0 }
    }
}

/// A proposal in flight. If it is dropped without a result, it is in doubt unless it never reached openraft.
struct Proposal<F: FnOnce(Outcome)> {
    done: Option<F>,
    term: u64,
    proposals: Rc<Proposals>,
}

impl<F: FnOnce(Outcome)> Proposal<F> {
    fn end(mut self, result: ClientWriteResult<Types>) {
        let outcome = match result {
            Ok(response) => Outcome::Applied {
                log_id: response.log_id,
                replies: response.data,
            },
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                let leader = forward.leader_id.zip(forward.leader_node);
                Outcome::NotProposed(leader.map(|(replica, place)| Leader {
                    replica,
                    place,
                    term: 0,
                }))
            }
            Err(_) => Outcome::InDoubt,
        };
        if let Some(done) = self.done.take() {
            done(outcome);
        }
    }
}

impl<F: FnOnce(Outcome)> Drop for Proposal<F> {
    fn drop(&mut self) {
        if let Some(others) = self.proposals.open_in(self.term).checked_sub(1) {
            self.proposals.open.set((self.term, others));
        }
        if let Some(done) = self.done.take() {
            done(if !self.proposals.is_unsent.get() && !active(Mutant::LossRefused) {
                Outcome::InDoubt
            } else {
                Outcome::NotProposed(None)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use openraft::errors::ForwardToLeader;

    use super::*;

    /// Every outcome that is reported for a proposal which `finish` consumes.
    fn outcomes(is_sent: bool, finish: impl FnOnce(Proposal<Box<dyn FnOnce(Outcome)>>)) -> Vec<Outcome> {
        let outcomes = Rc::new(RefCell::new(Vec::new()));
        let reported = Rc::clone(&outcomes);
        finish(Proposal {
            done: Some(Box::new(move |outcome| reported.borrow_mut().push(outcome))),
            term: 1,
            proposals: Rc::new(Proposals {
                is_unsent: Cell::new(!is_sent),
                ..Proposals::default()
            }),
        });
        outcomes.take()
    }

    #[test]
    fn a_dropped_proposal_is_in_doubt_only_if_it_was_sent() {
        assert_eq!(outcomes(true, drop), [Outcome::InDoubt]);
        assert_eq!(outcomes(false, drop), [Outcome::NotProposed(None)]);
    }

    #[test]
    fn a_refused_proposal_has_one_outcome() {
        let refusal = Err(ClientWriteError::ForwardToLeader(ForwardToLeader::empty()));
        assert_eq!(
            outcomes(true, |proposal| proposal.end(refusal)),
            [Outcome::NotProposed(None)]
        );
    }
}
