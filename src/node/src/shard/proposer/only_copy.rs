//! Lets the only replica of a cache's shard apply a turn's writes at once, as a standalone shard does.
//!
//! This is the fast path, for a shard in which no other work is waiting. Procedures, expiries and writes that had to wait take the normal
//! path: they are executed in the proposer's open entry, which [`Proposer::close`] then also commits without the log. Only changes of the
//! configuration are always logged.

use generation_engine::Command;
use generation_engine::batch::Operation;
use generation_env::types::origin::Origin;

use super::{Context, EVICTION_PAUSE, Procedures, Proposer};
use crate::shard::unlogged::{Results, Unlogged};
use crate::shard::writer::Waiter;

/// The writes of one turn for one shard.
pub(crate) struct TurnWrites<'a, 't> {
    /// Plain commands for database 0.
    pub(crate) commands: &'a mut Vec<(Waiter<Origin>, Command<'t>)>,
    /// A buffer for the hashes of those commands.
    pub(crate) hashes: &'a mut Vec<u64>,
    /// All other writes, which follow the commands.
    pub(crate) operations: &'a mut Vec<(Waiter<Origin>, Operation<'t>)>,
}

impl<K: From<Origin>> Proposer<K> {
    /// Executes and drains `writes` without a log entry, and adds their outcomes to `results`. Returns `false`, and changes nothing, if they
    /// have to be [pushed](Self::push) instead.
    #[inline]
    pub(crate) fn apply_unlogged(
        &mut self,
        cx: &Context<'_>,
        writes: TurnWrites<'_, '_>,
        results: &mut Results,
    ) -> bool {
        let TurnWrites {
            commands,
            hashes,
            operations,
        } = writes;
        let state = cx.replica.machine();
        let may_apply = cx.replica.may_skip_log()
            && self.is_quiet()
            && self.procedures == Procedures::None
            && !operations.iter().any(|(_, operation)| operation.is_control())
            && state.with(|machine| {
                let index = machine.shard().current_index();
                self.writer.is_idle(machine) && !machine.is_ahead() && self.pace.waits_until(index, cx.now).is_none()
            });
        if !may_apply {
            return false;
        }
        self.pace.count_entry(cx.now);
        self.writer.entry_bytes = cx.replica.entry_bytes();
        state.write_unlogged(|machine, history| {
            let shard = machine.shard_mut();
            // An entry that changes the configuration is not marked, and leaves this off.
            shard.set_page_edits(true);
            hashes.clear();
            hashes.extend(commands.iter().map(|(_, command)| shard.command_hash(command)));
            if hashes.len() > 1 {
                shard.prefetch_index(0, hashes);
                shard.prefetch_entries(0, hashes);
            }
            let mut unlogged = Unlogged {
                machine,
                history,
                writer: &mut self.writer,
                results,
                now: cx.now,
                now_ms: cx.now_ms,
            };
            unlogged.begin();
            if operations.is_empty() {
                return unlogged.apply_commands(commands, hashes);
            }
            let pending = operations.iter().map(|(_, operation)| operation);
            unlogged.machine.prefetch(pending);
            let commands = commands.drain(..).map(|(waiter, command)| (waiter, command.into()));
            let all = commands.chain(operations.drain(..));
            unlogged.apply(all.map(|(waiter, operation)| (Some(waiter), operation)));
        });
        if self.has_backlog() {
            self.evicts_at = Some(cx.now + EVICTION_PAUSE);
            self.retry_at = self.evicts_at;
        }
        true
    }
}
