//! Decides which commands wait at the [gate](crate::gateway::messages::gate).

use super::Dispatcher;
use crate::command::{Command, Flags, Kind};
use crate::gateway::shared::Shared;
use crate::parser::Args;
use crate::value::Error;

const CHANGING: Error = Error::new("TRYAGAIN The command was not executed: the placement of its database is changing");

const PEERS_UNREACHABLE: Error =
    Error::new("CLUSTERDOWN The command was not executed: it may publish, and this node cannot reach the others");

impl Dispatcher<'_> {
    /// Whether a command has to wait. It is an error if it has waited for too long.
    #[cold]
    pub(super) fn is_held(&mut self, command: Command, args: Args<'_>) -> Result<bool, Error> {
        let since = self.client.held_since.take().unwrap_or(self.shared.now);
        let timeout = if self.awaits_placement(command, args) {
            Some(CHANGING)
        } else if self.awaits_move(command) {
            // A hold has its own bound.
            None
        } else if self.awaits_withdrawal(command) {
            Some(PEERS_UNREACHABLE)
        } else {
            return Ok(false);
        };
        if let Some(error) = timeout.filter(|_| since + self.shared.config.request_timeout <= self.shared.now) {
            self.client.transaction.refuse(Some(command));
            return Err(error);
        }
        (self.client.held_since, self.client.is_throttled) = (Some(since), true);
        self.shared.messages.add_waiter(self.client.id);
        Ok(true)
    }

    /// Whether it is not known how its keys are placed.
    fn awaits_placement(&self, command: Command, args: Args<'_>) -> bool {
        let has_keys = || match command.spec().kind {
            Kind::Read | Kind::Write | Kind::Script => true,
            Kind::Constant | Kind::Server => matches!(command, Command::Exec | Command::Watch) || command.is_keyspace(),
        };
        let is_changing = |database: u8| self.shared.context.routing.changing >> database & 1 == 1;
        (is_changing(self.client.database) || command.target(args).is_some_and(is_changing)) && has_keys()
    }

    /// Clients of the Redis Cluster port follow redirects, and keep their connections.
    fn awaits_move(&self, command: Command) -> bool {
        self.shared.messages.gate().hold.is_on() && !self.client.is_cluster() && self.starts(command, may_write)
    }

    fn awaits_withdrawal(&mut self, command: Command) -> bool {
        let may_publish = if self.shared.messages.is_labelling() {
            may_write
        } else {
            may_publish
        };
        if self.shared.messages.gate().silence.may_publish() || !self.starts(command, may_publish) {
            return false;
        }
        self.shared.messages.want_to_publish(self.shared.now, self.host);
        // A node that is cut off refuses `PUBLISH` anyway.
        !(command.publishes() && self.host.is_cut_off())
    }

    /// Whether a command starts one that passes a test: itself, unless it is only queued, or one of the block that it
    /// executes.
    fn starts(&self, command: Command, test: fn(Command) -> bool) -> bool {
        match self.client.transaction.block() {
            Some(block) => command == Command::Exec && block.has(test),
            None => test(command),
        }
    }
}

/// Whether [`Dispatcher::is_held`] would make a read or write of one database wait, outside a block.
#[inline]
pub(in crate::gateway) fn is_held_at_gate(command: Command, database: u8, shared: &Shared) -> bool {
    let gate = shared.messages.gate();
    let holds_writes = gate.hold.is_on() || (shared.messages.is_labelling() && !gate.silence.may_publish());
    shared.context.routing.changing >> database & 1 == 1 || (holds_writes && may_write(command))
}

fn may_publish(command: Command) -> bool {
    command.publishes() || (command.spec().kind == Kind::Script && command.may_change())
}

fn may_write(command: Command) -> bool {
    command.spec().kind == Kind::Write || command.has(Flags::FLUSHES) || may_publish(command)
}
