//! Dispatches the commands of a connection that has [modes](super::modes), and the subcommands of `CLIENT`.

use super::modes::Replies;
use super::{Dispatcher, Progress, handshake};
use crate::command::{Command, Word};
use crate::parser::Args;
use crate::topology::Port;
use crate::value::{Error, Value};

impl Dispatcher<'_> {
    #[cold]
    pub(super) fn dispatch_in_modes(&mut self, args: Args<'_>) -> Progress {
        if self.client.modes.replies() == Replies::SkipsLast {
            if !self.is_idle {
                self.client.awaits_idle = true;
                return Progress::Postponed;
            }
            self.set_replies(Replies::All);
        }
        let command = Command::of(args).ok();
        let replies = self.client.modes.replies();
        let progress = match command {
            _ if self.client.modes.is_native() => self.dispatch_native(command, args),
            Some(command) if self.client.modes.port() == Port::Sentinel => {
                let progress = self.as_sentinel(command, args);
                self.conclude(progress)
            }
            Some(command) if self.client.modes.is_tracking() && !self.track(command, args) => {
                self.client.is_throttled = true;
                return Progress::Postponed;
            }
            _ => self.dispatch_plainly(args),
        };
        if progress != Progress::Postponed {
            let serves_data = self.client.identity.is_some() && self.client.modes.port() != Port::Sentinel;
            if let Some(command) = command.filter(|_| self.client.modes.is_recorded() && serves_data) {
                let unix_ms = self.shared.context.unix_ms;
                let client = (self.client.database, self.client.remote);
                self.shared.introspection.record(unix_ms, client, command, args);
            }
            let is_client = command == Some(Command::Client);
            let modes = &mut self.client.modes;
            modes.has_chosen &= is_client || self.client.transaction.block().is_some();
            let has_switched = is_client && Word::new(args.at(1)).as_str() == "reply";
            if replies == Replies::SkipsNext && modes.replies() == replies && !has_switched {
                modes.set_replies(Replies::SkipsLast);
            }
        }
        progress
    }

    /// `CLIENT`, outside a block.
    pub(super) fn client_command(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        match Word::new(args.at(1)).as_str() {
            "list" | "kill" | "unblock" | "tracking" | "reply" if !self.is_idle => Ok(Progress::Postponed),
            "list" | "kill" | "unblock" => self.other_clients(args),
            "tracking" => self.switch_tracking(args),
            "reply" if args.len() == 3 => self.switch_replies(args.at(2)),
            "reply" => Err(Error::arity("client|reply")),
            _ => handshake::client(self, args).map(|value| self.reply(&value)),
        }
    }

    /// Changes which commands are answered, when all earlier ones are.
    pub(super) fn set_replies(&mut self, replies: Replies) {
        self.pipeline.set_muted(replies != Replies::All);
        self.client.modes.set_replies(replies);
    }

    fn switch_replies(&mut self, mode: &[u8]) -> Result<Progress, Error> {
        let replies = match Word::new(mode).as_str() {
            "on" => Replies::All,
            "skip" if self.client.modes.replies() != Replies::None => Replies::SkipsNext,
            "off" | "skip" => Replies::None,
            _ => return Err(Error::SYNTAX),
        };
        self.set_replies(replies);
        Ok(self.reply(&Value::OK))
    }
}
