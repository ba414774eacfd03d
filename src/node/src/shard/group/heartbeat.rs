//! Keeps the time of an idle shard running while it has registrations, so that a gap in its log is an outage.
//!
//! Without these entries, a new leader could not tell an outage from a quiet time, and each failover would keep a dead member alive.

use std::time::Instant;

use generation_mutants::mutants::{Mutant, active};

use super::{Group, Replica};

impl Group {
    /// Logs an entry if the shard has been without one for too long. Call it periodically, with the shard's time.
    pub(crate) fn log_heartbeat(&mut self, now: Instant, now_ms: u64) {
        let is_due = |replica: &Replica| {
            replica.machine().with(|machine| machine.shard().is_grace_due(now_ms)) && !replica.ownership().is_frozen()
        };
        if self.proposer.in_flight() == 0
            && self.replica().filter(Replica::leads).as_ref().is_some_and(is_due)
            && !active(Mutant::IdlenessIsOutage)
            && let Ok(replica) = self.may_propose(now)
        {
            self.proposer
                .propose_expiry(&replica, now, now_ms, std::iter::empty(), &self.wake);
        }
    }
}
