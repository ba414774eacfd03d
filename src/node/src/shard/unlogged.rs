//! Applies writes at once, where no log has to record them: in a standalone shard, and in the only replica of a cache's shard.
//!
//! The writes are grouped into numbered entries as in a replicated shard, so that versions, expiry and watches behave the same. But they
//! are not encoded, and they have no undo log, so an entry is final as soon as it has been executed.
//!
//! # Invariants
//! - The [writer is idle](Writer::is_idle) when an entry begins. So no write overtakes one in the *backlog*, the writer's queue of waiting
//!   writes, and none finds its slot locked by a procedure.
//! - Each entry has the next index. Watchers are shown an entry only when it is complete, and no write is added to it afterwards.
//! - A write that needs more [evictions](super::evictions) than one entry allows goes to the backlog, together with the writes after it.

use std::time::Instant;

use generation_engine::batch::{MAX_OPERATIONS, Operation};
use generation_engine::machine::{Machine, Reply};
use generation_engine::{Command, Outcome};
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_raft::history::History;

use super::entry::Written;
use super::writer::{Waiter, Writer};

/// The results of writes, in the order of their execution. `None` means that the write was not executed.
pub(crate) type Results = Vec<(Origin, Option<Reply>)>;

/// The parts of a shard that unlogged writes change, borrowed for one call. `K` is the type of the writer's tokens.
pub(super) struct Unlogged<'a, K> {
    pub(super) machine: &'a mut Machine,
    pub(super) history: Option<&'a mut History>,
    pub(super) writer: &'a mut Writer<K>,
    pub(super) results: &'a mut Results,
    pub(super) now: Instant,
    /// The timestamp of new entries, in shard time.
    pub(super) now_ms: u64,
}

impl<K: From<Origin>> Unlogged<'_, K> {
    /// Begins the next entry.
    #[inline]
    pub(super) fn begin(&mut self) {
        let shard = self.machine.shard_mut();
        shard.begin(shard.current_index() + 1, self.now_ms);
        self.writer.begin_unlogged();
    }

    /// Evicts for a new budget. The evictions become part of the entry that has been begun.
    pub(super) fn trim_to(&mut self, budget_bytes: u64) {
        let mut entry = self.writer.unlogged(self.machine, self.history.as_deref_mut());
        entry.trim_to(budget_bytes);
    }

    /// Executes and drains plain commands for database 0, in the entry that has been begun. `hashes` has the
    /// [hash](generation_engine::Shard::command_hash) of each.
    #[inline]
    pub(super) fn apply_commands(&mut self, batch: &mut Vec<(Waiter<Origin>, Command<'_>)>, hashes: &[u64]) {
        let mut entry = self.writer.unlogged(self.machine, self.history.as_deref_mut());
        let commands = batch.iter().map(|(_, command)| (0, command));
        let fits = !entry.may_evict || !entry.shard().may_make_room() || entry.make_room(&commands);
        let is_watched = entry.history.is_some() && !active(Mutant::UnloggedUnwatched);
        let shard = entry.shard();
        if !fits || is_watched || shard.is_closed(0) || shard.positions() + batch.len() > MAX_OPERATIONS {
            return self.apply(batch.drain(..).map(|(waiter, command)| (Some(waiter), command.into())));
        }
        self.results.reserve(batch.len());
        let commands = batch.iter().map(|(_, command)| *command);
        shard.apply_batch_hashed(commands, hashes, |place, outcome| {
            self.results.push((batch[place].0.token, Some(Reply::Outcome(outcome))));
        });
        batch.clear();
    }

    /// Executes operations of any kind in the entry that has been begun, and in further entries if that becomes full.
    pub(super) fn apply<'o>(&mut self, mut writes: impl Iterator<Item = (Option<Waiter<Origin>>, Operation<'o>)>) {
        while let Some((waiter, operation)) = writes.next() {
            let reply = loop {
                let mut entry = self.writer.unlogged(self.machine, self.history.as_deref_mut());
                match entry.write(&operation) {
                    Written::Done(_, reply) => break Some(reply),
                    Written::Dropped => break Some(Reply::Outcome(Outcome::NotFound)),
                    Written::Locked => break None,
                    Written::Full if self.writer.is_evicting() && !operation.is_control() => {
                        self.enqueue(std::iter::once((waiter, operation)).chain(writes));
                        self.writer.reserve_entry();
                        return self.show();
                    }
                    Written::Full => self.begin(),
                }
            };
            self.results.extend(waiter.map(|waiter| (waiter.token, reply)));
        }
        self.show();
    }

    /// Adds writes to the backlog, and refuses those for which it has no room.
    pub(super) fn enqueue<'o>(&mut self, writes: impl Iterator<Item = (Option<Waiter<Origin>>, Operation<'o>)>) {
        for (waiter, operation) in writes {
            let token = waiter.map(|waiter| waiter.map(K::from));
            if self.writer.is_full() || self.writer.push(self.now, token, &operation).is_err() {
                self.results.extend(waiter.map(|waiter| (waiter.token, None)));
            }
        }
    }

    /// Publishes the changes of the executed entries to watchers.
    fn show(&mut self) {
        if let Some(history) = &mut self.history {
            history.follow(self.machine);
        }
    }
}

/// Makes the entry that has just been closed final, and shows its changes to watchers.
pub(super) fn commit(machine: &mut Machine, history: Option<&mut History>) {
    machine.commit_entry();
    if let Some(history) = history {
        history.follow(machine);
    }
}
