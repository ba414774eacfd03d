//! The log entry that a leader is writing. Each operation is executed as it is added, so evictions are chosen on the state that it meets.
//!
//! # Invariants
//! - The victims that make room for a write precede it in the log, so every replica removes the same entries at the same position.
//! - No key that a transaction or a paused procedure uses is evicted for it.
//! - A write to a locked slot is not executed.

use generation_engine::atomic::{Atomic, DeletePrefix, Effects, Request, Stage};
use generation_engine::batch::{BatchWriter, MAX_OPERATIONS, Operation, PushError};
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::SessionWrite;
use generation_engine::{Change, Command, Need, Notifier, Progress, Shard, SweepBudget, Version, Victim};
use generation_mutants::mutants::{Mutant, active};
use generation_raft::history::History;

use super::evictions::{Evictions, may_defer};

/// Parts of a long unit that one entry takes back.
const ABORTED_PARTS: usize = 4;

/// What writes may add to a shard, in bytes and in entries.
pub(crate) type Growth = (u64, u64);

pub(crate) const fn sum(a: Growth, b: Growth) -> Growth {
    (a.0 + b.0, a.1 + b.1)
}

/// The most that an operation adds.
#[inline]
pub(crate) fn growth(operation: &Operation<'_>) -> Growth {
    (operation.max_cost(), operation.max_records())
}

/// The operation that removes an expired entry.
pub(crate) fn expiry(hash: u64, version: Version) -> Operation<'static> {
    Command::Expire { hash, version }.into()
}

/// The operation of a procedure's effects.
pub(crate) const fn of_procedure(effects: Effects<'_>, session: Option<SessionWrite>) -> Operation<'_> {
    Operation::Atomic(Atomic {
        request: Request::Effects(effects),
        database: 0,
        session,
    })
}

/// What became of a write.
#[derive(Debug)]
pub(crate) enum Written {
    /// It was executed, and has this ordinal.
    Done(u32, Reply),
    /// It is the expiry of a locked entry. The entry's time alone hides that from reads.
    Dropped,
    /// It has to wait for a lock.
    Locked,
    /// It has to wait for the next entry.
    Full,
}

/// See the module.
pub(crate) struct Entry<'a> {
    pub(crate) machine: &'a mut Machine,
    pub(crate) history: Option<&'a mut History>,
    /// Its bytes. `None`: nobody needs them.
    pub(crate) batch: Option<&'a mut BatchWriter>,
    pub(super) evictions: &'a mut Evictions,
    pub(crate) may_evict: bool,
}

impl Entry<'_> {
    #[inline]
    pub(crate) fn shard(&mut self) -> &mut Shard {
        self.machine.shard_mut()
    }

    /// Its length so far, and the positions that it may have used.
    pub(crate) fn extent(&self) -> (usize, usize) {
        let batch = self.batch.as_ref().map(|batch| (batch.len_bytes(), batch.positions()));
        batch.unwrap_or((0, self.machine.shard().positions()))
    }

    /// Calls `work` with the state, and with who is to be told of its changes.
    #[inline]
    pub(crate) fn with_notifier<T>(&mut self, work: impl FnOnce(&mut Machine, Notifier<'_>) -> T) -> T {
        let Some(history) = &mut self.history else {
            return work(self.machine, None);
        };
        let index = self.machine.shard().current_index();
        let result = work(
            self.machine,
            Some(&mut |change: Change<'_>| history.hold(index, &change)),
        );
        if self.machine.shard_mut().take_unreported() {
            history.lose(index);
        }
        result
    }

    /// Adds an operation that has been executed otherwise, and returns its ordinal.
    pub(crate) fn log(&mut self, operation: &Operation<'_>) -> Result<u32, PushError> {
        self.batch.as_mut().map_or(Ok(0), |batch| batch.push(operation))
    }

    /// Adds and executes an operation, whatever room it needs.
    #[inline]
    pub(crate) fn append(&mut self, operation: &Operation<'_>) -> Result<(u32, Reply), PushError> {
        if self.machine.shard().positions() + operation.positions() > MAX_OPERATIONS {
            return Err(PushError::Full);
        }
        let ordinal = self.log(operation)?;
        let reply = self.with_notifier(|machine, notify| match notify {
            None => machine.apply_operation(operation),
            Some(notify) => machine.apply_operation_notifying(operation, notify),
        });
        Ok((ordinal, reply))
    }

    /// Makes room for operations that add at most `most`. Returns whether all may follow as they are. If not, each must go through
    /// [`Entry::write`].
    #[inline]
    pub(crate) fn plan<'o, 'c: 'o>(
        &mut self,
        operations: impl Iterator<Item = &'o Operation<'c>> + Clone,
        most: Growth,
    ) -> bool {
        let shard = self.machine.shard();
        let needs_search = |operation: &Operation<'_>| indexed_deletion(shard, operation).is_some();
        if shard.has_lock() || (shard.max_surcharge() > 0 && operations.clone().any(needs_search)) {
            return false;
        }
        !self.needs_room(most)
            || (operations.clone().all(|operation| operation.atomic().is_none())
                && self.make_room(&operations.filter_map(Operation::scoped_command)))
    }

    /// Whether anything may have to be evicted for writes that add at most so much.
    #[inline]
    pub(crate) fn needs_room(&self, most: Growth) -> bool {
        self.may_evict && self.machine.shard().may_need_room(most)
    }

    /// Evicts for commands, each with its database. Returns whether that is enough for all of them.
    pub(crate) fn make_room<'o, 'c: 'o>(
        &mut self,
        commands: &(impl Iterator<Item = (u8, &'o Command<'c>)> + Clone),
    ) -> bool {
        let shard = self.machine.shard_mut();
        let limit = self.evictions.limit(shard, commands.size_hint().1.unwrap_or(0));
        let victims = &mut self.evictions.victims;
        let is_within_quotas = !shard.has_quotas() || shard.make_quota_room_within(commands, limit, victims);
        let (bytes, records) = shard.make_room_within(commands, (0, 0), limit, victims);
        let is_complete = victims.len() < limit;
        // Without eviction, apply refuses what does not fit.
        let fits = is_within_quotas && (shard.has_room(bytes, records) || active(Mutant::BudgetIgnored));
        self.remove_victims() && is_complete && fits
    }

    /// Executes one write behind the evictions that it needs.
    pub(crate) fn write(&mut self, operation: &Operation<'_>) -> Written {
        if self.shard().has_lock() && self.is_locked(operation) {
            return match operation.command() {
                Some(Command::Expire { .. } | Command::Evict { .. }) => Written::Dropped,
                _ => Written::Locked,
            };
        }
        let most = growth(operation);
        if most == (0, 0) {
            if let Some(deletion) = indexed_deletion(self.machine.shard(), operation) {
                return self.delete_found(deletion);
            }
        } else if self.needs_room(most) {
            let mut need = self.shard().need_of(operation);
            if !self.evict(&mut need) {
                return Written::Full;
            }
        }
        let appended = self.append(operation);
        appended.map_or(Written::Full, |(ordinal, reply)| Written::Done(ordinal, reply))
    }

    /// Executes a step of a deletion by prefix, and logs it with the keys that this replica finds for it.
    #[cold]
    fn delete_found(&mut self, (atomic, step): (&Atomic<'_>, &DeletePrefix<'_>)) -> Written {
        let mut hashes = Vec::new();
        let buffer = &mut hashes;
        let found = (self.shard()).in_database(atomic.database, move |shard| shard.find_deleted(step, buffer));
        let appended = self.append(&Operation::Atomic(Atomic {
            request: Request::DeletePrefix(found),
            ..*atomic
        }));
        appended.map_or(Written::Full, |(ordinal, reply)| Written::Done(ordinal, reply))
    }

    /// Removes what has to go for a write. Returns `false` if the next entry has to go on with that.
    pub(crate) fn evict(&mut self, need: &mut Need) -> bool {
        let is_enough = self.evict_within(need, self.evictions.limit(self.machine.shard(), 1));
        self.evictions.is_unfinished |= !is_enough;
        is_enough
    }

    /// Evicts what a procedure has added above the limits, but no key with one of these hashes. Later entries may go on with that.
    pub(crate) fn evict_excess(&mut self, spared: Vec<u64>) {
        let shard = self.machine.shard();
        let mut need = Need {
            spared,
            ..Need::default()
        };
        if !may_defer(shard) {
            self.evict_within(&mut need, usize::MAX);
        } else if !self.evict_within(&mut need, self.evictions.left(shard, 0)) {
            self.evictions.excess = Some(need.spared);
        }
    }

    /// Goes on with the excess of an earlier procedure.
    #[inline]
    pub(super) fn resume_excess(&mut self) {
        if let Some(spared) = self.evictions.excess.take()
            && may_defer(self.machine.shard())
        {
            self.evict_excess(spared);
        }
    }

    fn evict_within(&mut self, need: &mut Need, limit: usize) -> bool {
        let shard = self.machine.shard_mut();
        let victims = &mut self.evictions.victims;
        let is_enough = !self.may_evict || shard.offer_room_within(need, limit, victims);
        self.remove_victims() && is_enough
    }

    /// Evicts what exceeds the shard's limits, with `cut_bytes` less budget. Returns `false` if the next entry has to go on with that.
    #[inline]
    pub(crate) fn trim(&mut self, cut_bytes: u64) -> bool {
        let need = || Need {
            bytes: cut_bytes,
            ..Need::default()
        };
        !self.needs_room((cut_bytes, 0)) || self.evict_within(&mut need(), usize::MAX)
    }

    /// Evicts for a change of the configuration that leaves the shard this budget.
    ///
    /// A long unit makes its own room, and exceeds the budget while it waits for an increase. So unless the budget falls, nothing is evicted
    /// beside one: the change may be that very increase.
    pub(crate) fn trim_to(&mut self, budget_bytes: u64) {
        let cut_bytes = self.shard().config().budget_bytes.saturating_sub(budget_bytes);
        if cut_bytes > 0 || !self.shard().is_held() {
            self.trim(cut_bytes);
        }
    }

    /// Takes back some parts of a long unit whose procedure is gone.
    #[inline]
    pub(crate) fn abort_orphan(&mut self) {
        for _ in 0..ABORTED_PARTS {
            if !has_orphan(self.shard()) {
                return;
            }
            let step = Effects::empty(Stage::Abort, self.shard().current_index() - 1, None);
            if self.append(&of_procedure(step, None)).is_err() {
                return;
            }
        }
    }

    /// Returns whether the entry had room for all.
    fn remove_victims(&mut self) -> bool {
        if self.evictions.victims.is_empty() {
            return true;
        }
        let mut victims = std::mem::take(&mut self.evictions.victims);
        self.evictions.count += victims.len();
        let has_room = victims.drain(..).all(|victim| {
            let command = self.shard().removal_of(victim);
            if active(Mutant::EvictionUnlogged) {
                self.shard().apply(&command);
                return true;
            }
            self.append(&command.into()).is_ok()
        });
        self.evictions.victims = victims;
        self.shard().forget_proposals();
        has_room
    }

    fn is_locked(&self, operation: &Operation<'_>) -> bool {
        let shard = self.machine.shard();
        match operation {
            Operation::Command {
                command: Command::Expire { hash, version } | Command::Evict { hash, version },
                ..
            } => shard.is_version_locked(*hash, *version),
            Operation::Command { command, database, .. } => {
                command.key().is_some_and(|key| shard.is_locked(*database, key))
            }
            Operation::Atomic(Atomic { request, database, .. }) => match request {
                Request::Txn(txn) => txn.program.keys().any(|key| shard.is_locked(*database, key)),
                Request::DeletePrefix(_) => {
                    shard.is_database_locked(*database) || shard.has_departure_in(1 << *database)
                }
                Request::Effects(_) => false,
            },
            _ => false,
        }
    }
}

/// The parts of an operation that is a step of a deletion by prefix in an ordered database, whose index can find the step's keys.
#[inline]
fn indexed_deletion<'o, 'c>(
    shard: &Shard,
    operation: &'o Operation<'c>,
) -> Option<(&'o Atomic<'c>, &'o DeletePrefix<'c>)> {
    let atomic = operation.atomic()?;
    match &atomic.request {
        Request::DeletePrefix(step) if shard.is_ordered(atomic.database) && !step.is_flush() => Some((atomic, step)),
        _ => None,
    }
}

/// Whether a leader has to abort a long unit.
#[inline]
pub(crate) fn has_orphan(shard: &Shard) -> bool {
    shard.has_orphan() && !active(Mutant::AbortForgotten)
}

/// Sessions expired by one step of the sweep.
const SESSIONS_PER_SWEEP: usize = 256;

/// Examines entries within `budget`. Returns the expiries of those, and of the sessions and idempotency keys, that are due. While
/// the shard [sheds](Shard::shed_unsent) the entries that its move has no time for, it returns their evictions instead, and is never done.
pub(crate) fn sweep(
    machine: &mut Machine,
    now_ms: u64,
    budget: &mut SweepBudget,
) -> (Vec<Operation<'static>>, Progress) {
    let mut victims = Vec::new();
    let mut sessions = Vec::new();
    let shard = machine.shard_mut();
    if shard.is_shedding() {
        shard.propose_unsent(budget, &mut victims);
        if budget.removals > 0 {
            budget.entries = 0;
        }
        let eviction = |Victim { hash, version }| Command::Evict { hash, version }.into();
        return (victims.into_iter().map(eviction).collect(), Progress::More);
    }
    let progress = shard.sweep(now_ms, budget, &mut victims);
    // Until they are executed, they take room. Proposing one twice is harmless.
    if !victims.is_empty() {
        shard.forget_proposals();
        victims.retain(|victim| !shard.has_lock() || !shard.is_version_locked(victim.hash, victim.version));
    }
    let table = machine.sessions();
    table.propose_expired(now_ms, SESSIONS_PER_SWEEP, &mut sessions);
    let entries = victims.into_iter().map(|victim| expiry(victim.hash, victim.version));
    let sessions = sessions.into_iter().map(|session| Operation::ExpireSession { session });
    let keys = table.are_keys_due(now_ms).then_some(Operation::ExpireKeys);
    (entries.chain(sessions).chain(keys).collect(), progress)
}
