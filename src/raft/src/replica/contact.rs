//! What a replica has heard from leaders, recorded before openraft sees it, and which candidates that rules out.
//!
//! # Invariants
//! - A follower that has ended its leader's lease and then hears from that leader refuses candidates again. openraft would keep the lease
//!   off until the vote changes.
//! - A candidate of a leadership transfer overrides only the lease of the term in which the transfer began. Its request does not name the
//!   leader who began it, and a delayed one must not depose a newer leader.

use std::cell::Cell;
use std::time::Duration;

use crate::runtime::CoreInstant;
use crate::types::Vote;

/// See the module.
#[derive(Debug)]
pub(super) struct LeaderContact {
    /// When the last message from any leader arrived.
    last_received_at: Cell<CoreInstant>,
    /// The newest leader that has sent an append.
    newest: Cell<Option<Vote>>,
    /// The leader whose lease was ended, and whether any was heard since.
    ended: Cell<Option<(Vote, bool)>>,
    /// When this replica last began, or was notified of, a leadership transfer.
    transfer_at: Cell<Option<CoreInstant>>,
}

impl LeaderContact {
    pub(super) const fn new(now: CoreInstant) -> Self {
        Self {
            last_received_at: Cell::new(now),
            newest: Cell::new(None),
            ended: Cell::new(None),
            transfer_at: Cell::new(None),
        }
    }

    pub(super) fn last_received_at(&self) -> CoreInstant {
        self.last_received_at.get()
    }

    /// A message from a leader has arrived.
    pub(super) fn note_message(&self, now: CoreInstant) {
        self.last_received_at.set(now);
        self.ended.update(|ended| ended.map(|(vote, _)| (vote, true)));
    }

    /// The leader of `vote` has sent an append.
    pub(super) fn appended_by(&self, vote: Vote) {
        if self.newest.get().is_none_or(|newest| newest < vote) {
            self.newest.set(Some(vote));
        }
    }

    pub(super) fn newest(&self) -> Option<Vote> {
        self.newest.get()
    }

    pub(super) fn lease_ended(&self, vote: Vote) {
        self.ended.set(Some((vote, false)));
    }

    /// Whether the lease of the leader of `vote` holds although it was ended, because that leader was heard afterwards.
    pub(super) fn is_lease_restored(&self, vote: Vote, now: CoreInstant, lease: Duration) -> bool {
        self.ended.get() == Some((vote, true)) && now <= self.last_received_at.get() + lease
    }

    /// Whether the target of a transfer, campaigning in `term`, may override the lease of a replica whose vote is `own`.
    pub(super) fn allows_transfer(&self, own: Vote, term: u64) -> bool {
        let newest = self.newest.get().map_or(0, |newest| newest.leader_id.term);
        own.leader_id.term.max(newest).checked_add(1) == Some(term)
    }

    pub(super) fn transfer_began(&self, now: CoreInstant) {
        self.transfer_at.set(Some(now));
    }

    pub(super) fn transfer_at(&self) -> Option<CoreInstant> {
        self.transfer_at.get()
    }
}
