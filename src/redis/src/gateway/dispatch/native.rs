//! Dispatches the commands of a [native client](crate::gateway::native): refuses those that keep state, and finds out what the others do.

use generation_proto::command::{Outcome, Program};

use super::block::Block;
use super::{Dispatcher, Progress, only_slot};
use crate::command::{Class, Command, classify};
use crate::gateway::native::{Effect, Native, Standing};
use crate::gateway::pipeline::NO_SLOT;
use crate::parser::Args;
use crate::value::Error;

const SEVERAL_SLOTS: Error = Error::new(
    "CROSSSLOT A write is executed exactly once only if its keys are in one slot: give them the same {tag}, or send it without exactly-once and without Idempotency-Key",
);

const NO_RECEIPT: Error =
    Error::new("ERR Idempotency-Key needs a command with a key: send this one without the header");

impl Dispatcher<'_> {
    pub(super) fn dispatch_native(&mut self, command: Option<Command>, args: Args<'_>) -> Progress {
        let is_pipeline = self.native().has(Program::PIPELINE);
        if !is_pipeline && self.client.transaction.block().is_some_and(Block::is_aborted) {
            self.native().is_cut_short = true;
            return Progress::Quit;
        }
        let before = self.pipeline.output.len();
        let progress = match command.map_or(Ok(None), |command| self.screen(command, args)) {
            Ok(None) => self.dispatch_plainly(args),
            Ok(Some(progress)) => progress,
            Err(error) => {
                self.client.transaction.refuse(command);
                self.reply(&error.into())
            }
        };
        if progress == Progress::Taken && !is_pipeline {
            match self.client.transaction.block() {
                // `MULTI` and the commands that are queued have no reply.
                Some(block) if !block.is_aborted() => self.pipeline.output.truncate(before),
                _ => self.native().is_started = true,
            }
            self.withhold_reply(before);
        }
        progress
    }

    fn native(&mut self) -> &mut Native {
        self.client.native.as_mut().expect("invariant: its mode says so")
    }

    /// Returns what became of a command, unless it is to be dispatched as usual.
    fn screen(&mut self, command: Command, args: Args<'_>) -> Result<Option<Progress>, Error> {
        let is_in_block = self.client.transaction.block().is_some();
        let name = command.spec().name;
        let is_pipeline = self.native().has(Program::PIPELINE);
        let class = classify(command, args);
        if class == Class::NeedsConnection && !(is_in_block && command == Command::Select) {
            self.native().lacks_state = true;
            let cure = match command {
                Command::Watch | Command::Unwatch => "use a script or a transaction with conditions",
                Command::Select => "choose the database in the client or the request",
                _ => "send it to the Redis listener",
            };
            return Err(format!("ERR '{name}' needs a Redis connection of its own: {cure}").into());
        }
        if self.native().lacks_state {
            return Err(Error::new(
                "ERR not executed, because an earlier command of the pipeline was refused",
            ));
        }
        // It would end at once, and its client would be told of a gap each time.
        if command.subscribes() && self.host.is_cut_off() {
            self.native().effect = Some(Effect::Reads);
            return Err(super::CUT_OFF);
        }
        if self.native().is_started {
            return Err(Error::new("ERR only a pipeline may have several commands"));
        }
        if command == Command::Multi || (is_in_block && command != Command::Exec) {
            return Ok(None);
        }
        let blocks = || {
            command
                .spec()
                .blocking
                .is_some_and(|blocking| blocking.timeout(args).is_some())
        };
        if is_pipeline && (command.subscribes() || blocks()) {
            return Err(format!("ERR '{name}' may wait, so it cannot be in a pipeline: send it by itself").into());
        }
        let effect = match self.effect(command, class, args) {
            effect if effect == Effect::Reads || !is_pipeline => effect,
            _ => Effect::Other,
        };
        let native = self.native();
        (native.effect, native.command) = (Some(effect), (!is_pipeline).then_some(command));
        let terms = native.terms;
        let is_repeated = native.has(Program::REPEATED);
        match (effect, terms.session) {
            (Effect::Reads, _) => return Ok(None),
            (Effect::WritesSlots, Some(_)) => return Err(SEVERAL_SLOTS),
            (Effect::Other, _) if terms.idempotency.is_some() => return Err(NO_RECEIPT),
            (Effect::WritesSlot(slot), Some(_)) if slot != terms.slot => {
                native.verdict = Some(Standing::Ended(Outcome::OtherSlot, slot.to_le_bytes().into()));
            }
            _ if !is_repeated => return Ok(None),
            (Effect::WritesSlot(_), Some(_)) => self.recover(),
            _ => {
                native.end_unknown("the reply was lost, and the command has no number by which to find it");
                return Ok(Some(Progress::Quit));
            }
        }
        self.client.transaction.clear();
        Ok(Some(Progress::Taken))
    }

    /// Takes back the output from `start` on, if it answers a write under an idempotency key without having asked its shard.
    fn withhold_reply(&mut self, start: usize) {
        let Some(native) = &mut self.client.native else { return };
        let is_keyed = native.terms.idempotency.is_some() && native.written_slot() == Some(native.terms.slot);
        if is_keyed && !native.is_recovering && self.pipeline.output.len() > start {
            native.withheld = Some(self.pipeline.output[start..].to_vec());
            self.pipeline.output.truncate(start);
            self.recover();
        }
    }

    /// Asks for the result of the exchange's number.
    fn recover(&mut self) {
        let Some(native) = &mut self.client.native else { return };
        let slot = native.terms.slot;
        let options = native.terms.write_options(self.shared.now);
        let scheduler = &mut self.shared.scheduler;
        scheduler.recover(self.client.id, slot, options, native.withheld.is_some());
        (native.is_recovering, self.client.has_asked) = (true, true);
    }

    fn effect(&self, command: Command, class: Class, args: Args<'_>) -> Effect {
        let transaction = &self.client.transaction;
        let placement = &self.shared.context.routing.placement;
        let slot = match (transaction.block(), class) {
            (Some(block), _) if block.has(Command::may_change) => self.slot_of_block(block, transaction.watches()),
            (_, Class::WritesKeys) if command.target(args).is_none() => self.common_slot(command.keys(args)),
            (_, Class::WritesKeys) => {
                let uses = command.uses(args, self.client.database);
                only_slot(uses.map(|(database, key, _)| placement.slot_of(database, key)))
            }
            (_, Class::Reads) => return Effect::Reads,
            (_, Class::ChangesServer | Class::NeedsConnection) => return Effect::Other,
        };
        match slot {
            Some(NO_SLOT) => Effect::Other,
            Some(slot) => Effect::WritesSlot(slot),
            None => Effect::WritesSlots,
        }
    }
}
