//! Plans the content of log entries, for standalone and replicated shards alike: which evictions precede a write, and what a sweep expires.
//!
//! # Invariants
//! - The victims that make room for a write precede it in the log, so every replica removes the same entries at the same position.
//! - No key that a transaction names is evicted for the batch that it is planned with.
//! - Writes that are appended and not applied count as stored.

use generation_engine::batch::Operation;
use generation_engine::machine::Machine;
use generation_engine::mutants::{Mutant, active};
use generation_engine::{ByDatabase, Command, Shard, Version, Victim};

/// Sessions expired by one step of the sweep.
const SESSIONS_PER_SWEEP: usize = 256;

/// What writes may add to a shard, in bytes and in entries.
pub(crate) type Growth = (u64, u64);

pub(crate) const fn sum(a: Growth, b: Growth) -> Growth {
    (a.0 + b.0, a.1 + b.1)
}

/// The end of a shard's log. A standalone shard applies what is appended at once; a replicated one proposes it.
pub(crate) trait Log {
    /// Works with the applied state.
    fn with_machine<T>(&mut self, work: impl FnOnce(&mut Machine) -> T) -> T;

    /// Appends an operation that no client waits for.
    fn append(&mut self, operation: &Operation<'_>);

    /// The most that the unapplied writes add to each database. It is asked for only while some database has a quota.
    fn pending_by_database(&mut self) -> ByDatabase {
        ByDatabase::default()
    }
}

/// The operation that removes an expired entry.
pub(crate) fn expiry(hash: u64, version: Version) -> Operation<'static> {
    Command::Expire { hash, version }.into()
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    victims: Vec<Victim>,
}

impl Planner {
    /// Appends the evictions that `commands` need beside the `pending` writes, and returns their growth. `None`: evicting everything is not
    /// enough, and each command must go through [`Planner::admit`].
    #[expect(clippy::needless_pass_by_value, reason = "an iterator is made to be used up")]
    pub(crate) fn make_room<'a, 'c: 'a>(
        &mut self,
        log: &mut impl Log,
        commands: impl Iterator<Item = (u8, &'a Command<'c>)> + Clone,
        pending: Growth,
    ) -> Option<Growth> {
        let operations = commands.clone().map(|(database, command)| Operation::Command {
            command: *command,
            session: None,
            database,
        });
        let is_within_quotas = self.evict_for_quotas(log, &operations);
        let growth = self.evict(log, pending, |shard, victims| {
            shard.make_room(commands.clone(), pending, victims)
        });
        growth.filter(|_| is_within_quotas)
    }

    /// [`Planner::make_room`] for operations of any kind.
    #[expect(clippy::needless_pass_by_value, reason = "an iterator is made to be used up")]
    pub(crate) fn make_room_for<'a, 'c: 'a>(
        &mut self,
        log: &mut impl Log,
        operations: impl Iterator<Item = &'a Operation<'c>> + Clone,
        pending: Growth,
    ) -> Option<Growth> {
        let commands = operations.clone().filter_map(Operation::scoped_command);
        let atomics = operations.clone().filter_map(Operation::atomic);
        let is_within_quotas = self.evict_for_quotas(log, &operations.clone().copied());
        let growth = self.evict(log, pending, |shard, victims| {
            shard.make_room_sparing(atomics, pending, victims, |shard, under_way, victims| {
                shard.make_room(commands.clone(), under_way, victims)
            })
        });
        growth.filter(|_| is_within_quotas)
    }

    /// Appends the evictions that keep databases within their quotas. Returns whether the operations will fit those.
    #[inline]
    fn evict_for_quotas<'c>(
        &mut self,
        log: &mut impl Log,
        operations: &(impl Iterator<Item = Operation<'c>> + Clone),
    ) -> bool {
        if !log.with_machine(|machine| machine.shard().has_quotas()) {
            return true;
        }
        let pending = log.pending_by_database();
        let fits = log.with_machine(|machine| {
            machine
                .shard_mut()
                .make_quota_room(operations, &pending, &mut self.victims)
        });
        for Victim { hash, version } in self.victims.drain(..) {
            log.append(&Command::Evict { hash, version }.into());
        }
        fits
    }

    /// Appends the evictions that `choose` offers for writes of the growth that it returns.
    #[inline]
    fn evict(
        &mut self,
        log: &mut impl Log,
        pending: Growth,
        choose: impl FnOnce(&mut Shard, &mut Vec<Victim>) -> Growth,
    ) -> Option<Growth> {
        let growth = log.with_machine(|machine| {
            let shard = machine.shard_mut();
            let growth = choose(shard, &mut self.victims);
            if active(Mutant::EvictionUnlogged) {
                for Victim { hash, version } in self.victims.drain(..) {
                    shard.apply(&Command::Evict { hash, version });
                }
            }
            // Without eviction, apply refuses what does not fit.
            let evicts = shard.evicts() && !active(Mutant::BudgetIgnored);
            let (bytes, records) = sum(pending, growth);
            (!evicts || shard.has_room(bytes, records)).then_some(growth)
        });
        for Victim { hash, version } in self.victims.drain(..) {
            log.append(&Command::Evict { hash, version }.into());
        }
        growth
    }

    /// Plans one operation of a batch that does not fit as a whole, and returns its growth. `None`: the `pending` writes take its room and
    /// cannot be evicted yet, so it must not be appended.
    pub(crate) fn admit(&mut self, log: &mut impl Log, operation: &Operation<'_>, pending: Growth) -> Option<Growth> {
        if pending == (0, 0) {
            // The batch's earlier writes are applied, and may be its victims.
            self.make_room_for(log, std::iter::once(operation), pending);
        }
        if !self.evict_for_quotas(log, &std::iter::once(*operation))
            && log.pending_by_database() != ByDatabase::default()
        {
            return None;
        }
        log.with_machine(|machine| {
            let shard = machine.shard_mut();
            let growth = match operation {
                Operation::Command { command, database, .. } => {
                    shard.in_database(*database, |shard| shard.needs(command))
                }
                Operation::Atomic(atomic) => shard.atomic_needs(atomic),
                Operation::OpenSession { .. }
                | Operation::ExpireSession { .. }
                | Operation::CloseSession { .. }
                | Operation::ClaimKey(_)
                | Operation::ExpireKeys
                | Operation::Configure(_)
                | Operation::AllocateReplicaId
                | Operation::Reconfigure(_)
                | Operation::SetClockOffset(_)
                | Operation::SetDatabase(..)
                | Operation::Split(_)
                | Operation::RaiseIndex(_) => (0, 0),
            };
            if shard.is_governed() && !shard.has_room(growth.0, growth.1) && pending != (0, 0) {
                // Nothing is left to evict, so waiting would not help.
                return Some((0, 0));
            }
            let (bytes, records) = sum(pending, growth);
            // A write that does not fit by itself is rejected when it is applied.
            (pending == (0, 0) || growth == (0, 0) || machine.shard().has_room(bytes, records)).then_some(growth)
        })
    }

    /// Examines at most `max_work` entries, and appends the expiry of those and of the sessions and idempotency keys that are due.
    /// Returns whether any were.
    pub(crate) fn sweep(&mut self, log: &mut impl Log, now_ms: u64, max_work: usize) -> bool {
        let mut sessions = Vec::new();
        let has_due_keys = log.with_machine(|machine| {
            machine.shard_mut().propose_expired(now_ms, max_work, &mut self.victims);
            machine
                .sessions()
                .propose_expired(now_ms, SESSIONS_PER_SWEEP, &mut sessions);
            machine.sessions().has_expired_keys(now_ms)
        });
        let has_due = !self.victims.is_empty() || !sessions.is_empty() || has_due_keys;
        for Victim { hash, version } in self.victims.drain(..) {
            log.append(&expiry(hash, version));
        }
        for session in sessions {
            log.append(&Operation::ExpireSession { session });
        }
        if has_due_keys {
            log.append(&Operation::ExpireKeys);
        }
        has_due
    }
}
