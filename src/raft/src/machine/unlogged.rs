//! Writes that the only replica of a cache's shard applies without a log entry.
//!
//! The *shard index* numbers the groups of writes that a shard has applied, and versions are made from it. It is the Raft log index plus
//! the *index offset*. An *unlogged entry* is a group of writes that takes a shard index but no log index, so it increments the offset. A
//! member that joins later gets its writes, and the offset, in a [live snapshot](super::live).
//!
//! # Invariants
//! - No other replica can reach this state through the log. The applied membership has one member, the log ends with the applied entry, and
//!   the log has been purged beyond that membership's entry. Any other replica lacks a purged entry, so it must be sent a snapshot.
//! - No unlogged entry is applied while a snapshot is being built, or afterwards unless the conditions above hold.
//! - The state at a log index changes with each unlogged entry, so the digests that were recorded for comparing replicas are dropped.

use generation_engine::machine::Machine;
use generation_mutants::mutants::{Mutant, active};

use super::{Life, StateMachine};
use crate::history::History;
use crate::journal::LogBounds;

impl StateMachine {
    /// Whether the module's invariants allow an unlogged entry, given the bounds of the replica's log.
    #[inline]
    pub(crate) fn is_only_state(&self, log: LogBounds) -> bool {
        let state = self.0.state.borrow();
        let membership_index = state.membership.log_id().map(|log_id| log_id.index);
        let is_alone =
            state.membership.membership().has_one_member() && log.purged > membership_index && !state.building;
        (is_alone || active(Mutant::UnloggedDuringMove))
            && state.applied.map(|applied| applied.index) == log.last
            && state.executed.is_empty()
            && state.life == Life::Applies
            && !state.is_emptied
            && state.machine.shard().ownership().is_settled()
    }

    /// Calls `work`, which applies or commits entries that no log has. [`crate::replica::Replica::may_skip_log`] must hold.
    #[inline]
    pub fn write_unlogged<T>(&self, work: impl FnOnce(&mut Machine, Option<&mut History>) -> T) -> T {
        let state = &mut *self.0.state.borrow_mut();
        let log_index = state.machine.log_index();
        let result = work(&mut state.machine, state.history.as_mut());
        state.entries += state.machine.keep_log_index(log_index);
        state.samples.clear();
        if let Some(applied) = state.applied.filter(|_| !state.tokens.is_empty()) {
            state.advance(applied);
        }
        result
    }
}
