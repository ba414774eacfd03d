//! A leader's lease: the time for which a majority has [promised](crate::network::Promise) to elect nobody else.
//!
//! # Invariants
//! - A lease is counted from before the promises were requested, and lasts four fifths of their time, which allows for clock drift.
//! - It is measured in time since boot, because the monotonic clock stops while the machine is suspended.
//! - It holds for one term and one membership. A leadership transfer ends it for the rest of the term.
//! - It says only that this replica leads. Whether the shard still has a key after a split is for its state to say.

use std::cell::Cell;
use std::time::Duration;

use generation_mutants::mutants::{Mutant, active};

use super::Replica;
use crate::network::Promise;
use crate::runtime::current;
use crate::types::Vote;

const DURATION: Duration = Duration::from_millis(80);

const _: () = assert!(
    DURATION.as_millis() * 5 <= Promise::DURATION.as_millis() * 4,
    "the leader's clock may be a fifth slower"
);

/// The time after a request for promises from which a read asks for the next.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(40);

/// Reads the clock of leases.
pub fn lease_clock() -> Duration {
    let ambient = current();
    if active(Mutant::LeaseWithoutMargin) {
        return ambient.now() - ambient.origin();
    }
    ambient.since_boot()
}

/// The lease that a leader has once a majority has answered its request with promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseClaim {
    term: u64,
    /// The log index of the membership whose majority is asked.
    membership: u64,
    since: Duration,
}

/// A lease that holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLease {
    /// No read has relied on it since promises were last requested.
    pub is_first_use: bool,
    /// Promises should be requested again.
    pub is_renewal_due: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Lease {
    earned: Cell<Option<LeaseClaim>>,
    requested_at: Cell<Duration>,
    used_at: Cell<Option<Duration>>,
    transferred_term: Cell<Option<u64>>,
}

impl Lease {
    /// Records a leadership transfer. Returns whether it is the first in `term`.
    pub(super) fn note_transfer(&self, term: u64) -> bool {
        self.transferred_term.replace(Some(term)) != Some(term)
    }

    pub(super) fn is_transferred(&self, term: u64) -> bool {
        self.transferred_term.get() == Some(term)
    }
}

impl Replica {
    /// Promises the leader of `vote` to elect nobody else for a while, if this replica [follows](Self::follows) it. Returns whether it does.
    pub fn promise(&self, vote: Vote) -> bool {
        let follows = self.follows(vote);
        if follows {
            self.0.election.promise.make();
        }
        follows
    }

    /// Records that this leader is about to ask its [quorum](Self::read_quorum) for promises.
    pub fn claim_lease(&self) -> LeaseClaim {
        let since = lease_clock();
        self.0.lease.requested_at.set(since);
        self.0.lease.used_at.set(None);
        LeaseClaim {
            term: self.term(),
            membership: self.membership_index(),
            since,
        }
    }

    /// Records that a majority has promised.
    pub fn earn_lease(&self, mut claim: LeaseClaim) {
        if active(Mutant::LeaseFromReply) {
            claim.since = lease_clock();
        }
        self.0.lease.earned.update(|earned| earned.max(Some(claim)));
    }

    /// The lease, if the applied state has every write that was acknowledged before `clock` was read. That is the [`lease_clock`], and must
    /// be read after the requests have arrived.
    #[inline]
    pub fn use_lease(&self, clock: impl FnOnce() -> Duration) -> Option<HeldLease> {
        let lease = &self.0.lease;
        let earned = lease.earned.get()?;
        let (vote, read_index) = self.leader_state()?;
        let early = lease.used_at.get().filter(|_| active(Mutant::LeaseClockEarly));
        let now = clock();
        let term = vote.leader_id.term;
        let holds = early.unwrap_or(now) < earned.since + DURATION
            && earned.term == term
            && (earned.membership == self.membership_index() || active(Mutant::LeaseKeptInChange))
            && (!lease.is_transferred(term) || active(Mutant::LeaseKeptInTransfer))
            && self.0.machine.applied()?.index >= read_index;
        holds.then(|| HeldLease {
            is_first_use: lease.used_at.replace(Some(now)).is_none(),
            is_renewal_due: now >= lease.requested_at.get() + RENEWAL_INTERVAL,
        })
    }
}
