//! The entries that a leader has executed on its state, and that are not committed.
//!
//! # Invariants
//! - Committing the entry that was executed at its index, byte for byte, only drops its undo log. Any other entry rewinds the state first.
//! - The history holds no change of an entry that has been taken back.

use bytes::Bytes;
use generation_engine::machine::Machine;
use generation_env::types::queue::TakeFront as _;
use generation_mutants::mutants::{Mutant, active};

use super::{State, StateMachine};
use crate::history::History;
use crate::types::{Entry, Payload};

impl StateMachine {
    /// Works with the state's open entry. A closed one must be [noted](Self::note_executed) next.
    pub fn writing<T>(&self, work: impl FnOnce(&mut Machine, Option<&mut History>) -> T) -> T {
        let state = &mut *self.0.state.borrow_mut();
        let sampled = state.meter.samples().then(|| self.0.ambient.now());
        let result = work(&mut state.machine, state.history.as_mut());
        if let Some(began) = sampled {
            state.record_work(began, self.0.ambient.now());
        }
        state.forget_undone();
        result
    }

    /// Takes the bytes of the entry that has just been closed, and returns its log index.
    pub fn note_executed(&self, entry: Bytes) -> u64 {
        let mut state = self.0.state.borrow_mut();
        state.executed.push_back(entry);
        if active(Mutant::WatchAheadOfCommit) {
            let index = state.machine.shard().current_index();
            state.history.iter_mut().for_each(|history| history.show(index));
        }
        state.machine.executed_index()
    }

    /// Takes back all entries that are not committed. Those that are after all will be applied.
    pub fn rewind(&self) {
        self.0.state.borrow_mut().rewind();
    }

    /// Calls `look` with the number of the closed entries that are not committed, and the last of them.
    pub(crate) fn with_executed<T>(&self, look: impl FnOnce(usize, Option<&[u8]>) -> T) -> T {
        let executed = &self.0.state.borrow().executed;
        look(executed.len(), executed.back().map(|last| &last[..]))
    }
}

impl State {
    /// Makes a committed entry final, if it has been executed. If not, the state has been rewound for it.
    #[inline]
    pub(super) fn commit(&mut self, entry: &Entry) -> bool {
        if !self.machine.is_ahead() {
            return false;
        }
        let is_it = |executed: &mut Bytes| {
            matches!(&entry.payload, Payload::Normal(commands) if commands.is_same(executed))
                && entry.log_id.index == self.machine.log_index() + 1
        };
        let is_executed = self.executed.take_front_if(is_it).is_some();
        if is_executed {
            self.machine.commit_entry();
        } else {
            self.rewind();
        }
        is_executed
    }

    pub(super) fn rewind(&mut self) {
        self.executed.clear();
        self.machine.rewind();
        self.forget_undone();
    }

    #[inline]
    fn forget_undone(&mut self) {
        if let Some(history) = &mut self.history {
            let current = self.machine.shard().current_index();
            history.take_back(|index, _| index > current);
        }
    }
}
