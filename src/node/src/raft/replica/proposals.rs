//! Proposing log entries.
//!
//! # Invariants
//! - A proposal has exactly one outcome. [`Outcome::NotProposed`] guarantees that nothing was appended anywhere. A proposal that is neither
//!   that nor applied is in doubt, however it was lost.

use std::cell::Cell;
use std::future::Future as _;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use bytes::Bytes;
use generation_engine::mutants::{Mutant, active};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;

use super::Replica;
use super::status::Leader;
use crate::env::disk::Disk;
use crate::raft::network::Transport;
use crate::raft::types::{Callback, Commands, LogId, Replies, Types};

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

impl<D: Disk, T: Transport> Replica<D, T> {
    /// Proposes one log entry. `done` is called exactly once, now or later.
    pub fn propose(&self, commands: Bytes, done: impl FnOnce(Outcome) + 'static) {
        if self.has_ended() {
            return done(Outcome::NotProposed(None));
        }
        let proposal = Proposal {
            done: Some(done),
            sent: Rc::clone(&self.0.proposals_sent),
        };
        let callback = Callback::new(move |result| proposal.end(result));
        {
            let write = pin!(self.0.raft.client_write_ff(Commands(commands), Some(callback)));
            // openraft's queue holds far more than a turn's entries. If it is full anyway, the proposal is dropped as not sent.
            let is_sent = write.poll(&mut Context::from_waker(Waker::noop())).is_ready();
            self.0.proposals_sent.set(is_sent);
        }
        self.0.proposals_sent.set(true);
    }

    /// The commands of earlier terms that this leader has not applied yet, as far as they are in memory.
    pub(crate) fn inherited(&self) -> Vec<Commands> {
        if !self.leads() || self.leader_state().is_some() {
            return Vec::new();
        }
        let applied = self.0.machine.applied().map_or(0, |applied| applied.index);
        self.0.log.commands_behind(applied, self.term())
    }
}

/// A proposal in flight. If it is dropped without a result, it is in doubt unless it never reached openraft.
struct Proposal<F: FnOnce(Outcome)> {
    done: Option<F>,
    sent: Rc<Cell<bool>>,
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
        if let Some(done) = self.done.take() {
            done(if self.sent.get() && !active(Mutant::LossRefused) {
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
            sent: Rc::new(Cell::new(is_sent)),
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
