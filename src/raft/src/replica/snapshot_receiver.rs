//! The state of the snapshot that a follower receives from its leader. Nothing here does I/O.
//!
//! ```text
//! Idle ─▶ Writing ⇄ Partial
//!            └─▶ Installing ─▶ Answered
//! ```
//! An error leads back to `Idle`. The first chunk of another snapshot replaces a `Partial` or an `Answered` one.

use std::cell::RefCell;

use generation_mutants::mutants::{Mutant, active};

use crate::types::Vote;
use crate::wire::{Chunks, ChunksReply};

/// `F` is the partly written file.
pub(super) struct SnapshotReceiver<F>(RefCell<State<F>>);

enum State<F> {
    Idle,
    /// Chunks are being written.
    Writing,
    /// More chunks are expected.
    Partial {
        id: u128,
        file: F,
    },
    /// The file is complete, and `end` bytes long.
    Installing {
        id: u128,
        end: u64,
    },
    /// openraft has answered with `vote`: it has accepted the snapshot, or follows a later leader than the sender.
    Answered {
        id: u128,
        vote: Vote,
        is_accepted: bool,
    },
}

/// What to do with arriving chunks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action<F> {
    /// Write them to a new file.
    Begin,
    /// Append them to this file.
    Append(F),
    /// openraft has already answered for this snapshot: reply with the current vote.
    ReportInstalled,
    /// Discard them, and send this reply.
    Reply(Option<ChunksReply>),
}

impl<F> Default for SnapshotReceiver<F> {
    fn default() -> Self {
        Self(RefCell::new(State::Idle))
    }
}

impl<F> SnapshotReceiver<F> {
    /// After `Begin` and `Append`, further chunks are refused until the caller reports how writing ended.
    pub(super) fn accept(&self, chunks: &Chunks) -> Action<F> {
        let (state, action) = match self.0.replace(State::Idle) {
            State::Partial { id, file } if id == chunks.snapshot => (State::Writing, Action::Append(file)),
            // A snapshot that was refused from one leader must be received again from a later one.
            state @ State::Answered { id, vote, is_accepted }
                if id == chunks.snapshot && (is_accepted || chunks.vote < vote) =>
            {
                (state, Action::ReportInstalled)
            }
            state @ State::Installing { id, end } => (
                state,
                Action::Reply((id == chunks.snapshot).then_some(ChunksReply::GoOn(end))),
            ),
            // A request whose sender has timed out is still being written.
            State::Writing => (State::Writing, Action::Reply(None)),
            // The transfer began before this replica started, or another one has replaced it.
            State::Idle | State::Partial { .. } | State::Answered { .. } if chunks.offset > 0 => {
                (State::Idle, Action::Reply(Some(ChunksReply::GoOn(0))))
            }
            State::Idle | State::Partial { .. } | State::Answered { .. } => (State::Writing, Action::Begin),
        };
        self.0.replace(state);
        action
    }

    /// The chunks were written, and more are expected.
    pub(super) fn written(&self, id: u128, file: F) {
        self.0.replace(State::Partial { id, file });
    }

    /// The last chunk was written.
    pub(super) fn complete(&self, id: u128, end: u64) {
        self.0.replace(State::Installing { id, end });
    }

    /// openraft has answered the snapshot of `sender` with `vote`.
    pub(super) fn answered(&self, id: u128, sender: Vote, vote: Vote) {
        let is_accepted = vote == sender || active(Mutant::RefusalReportedInstalled);
        self.0.replace(State::Answered { id, vote, is_accepted });
    }

    /// Drops a partly written file if `is_abandoned` says so.
    pub(super) fn drop_partial(&self, is_abandoned: impl FnOnce(&F) -> bool) {
        let is_due = match &*self.0.borrow() {
            State::Partial { file, .. } => is_abandoned(file),
            _ => false,
        };
        if is_due {
            self.0.replace(State::Idle);
        }
    }

    /// Writing or installing has failed.
    pub(super) fn failed(&self) {
        self.0.replace(State::Idle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64) -> Vote {
        Vote::new_committed(term, 1)
    }

    fn chunks(term: u64, snapshot: u128, offset: u64) -> Chunks {
        Chunks {
            vote: vote(term),
            snapshot,
            offset,
            bytes: bytes::Bytes::new(),
        }
    }

    const fn go_on(offset: u64) -> Action<&'static str> {
        Action::Reply(Some(ChunksReply::GoOn(offset)))
    }

    #[test]
    fn a_snapshot_passes_through_all_states() {
        let receiver = SnapshotReceiver::default();
        assert_eq!(receiver.accept(&chunks(1, 7, 0)), Action::Begin);
        assert_eq!(receiver.accept(&chunks(1, 7, 0)), Action::Reply(None));
        receiver.written(7, "file");
        assert_eq!(receiver.accept(&chunks(1, 7, 10)), Action::Append("file"));
        receiver.complete(7, 20);
        assert_eq!(receiver.accept(&chunks(1, 8, 0)), Action::Reply(None));
        assert_eq!(receiver.accept(&chunks(1, 7, 20)), go_on(20));
        receiver.answered(7, vote(1), vote(1));
        assert_eq!(receiver.accept(&chunks(1, 7, 20)), Action::ReportInstalled);
        assert_eq!(receiver.accept(&chunks(2, 7, 0)), Action::ReportInstalled);
        assert_eq!(receiver.accept(&chunks(2, 8, 0)), Action::Begin);
    }

    #[test]
    fn an_interrupted_transfer_starts_again_from_its_beginning() {
        let receiver = SnapshotReceiver::default();
        assert_eq!(receiver.accept(&chunks(1, 7, 10)), go_on(0));
        receiver.written(7, "file");
        assert_eq!(receiver.accept(&chunks(1, 8, 10)), go_on(0));
        assert_eq!(receiver.accept(&chunks(1, 7, 10)), go_on(0));
        assert_eq!(receiver.accept(&chunks(1, 7, 0)), Action::Begin);
        receiver.failed();
        assert_eq!(receiver.accept(&chunks(1, 7, 0)), Action::Begin);
    }

    #[test]
    fn a_snapshot_refused_from_an_old_leader_is_received_again_from_the_new_one() {
        let receiver = SnapshotReceiver::<()>::default();
        receiver.answered(7, vote(1), vote(2));
        assert_eq!(receiver.accept(&chunks(1, 7, 20)), Action::ReportInstalled);
        assert_eq!(receiver.accept(&chunks(2, 7, 0)), Action::Begin);
    }

    generation_mutants::planted! {
        a_snapshot_refused_from_an_old_leader_is_received_again_from_the_new_one: RefusalReportedInstalled,
    }
}
