//! `SCRIPT`, and finding the script that `EVAL` or `EVALSHA` names.
//!
//! A client behind a load balancer loads a script on one node and runs it on another. So `SCRIPT LOAD` and `SCRIPT FLUSH` reach every node
//! that is up before they are answered, and a node asks others for a script that it lacks before it answers `NOSCRIPT`.
//!
//! An administrator's `SCRIPT FLUSH` drops every script. Anybody else's drops those that only its identity has loaded.

use std::sync::Arc;

use super::{Dispatcher, Progress};
use crate::command::{Command, Word, counted_keys};
use crate::gateway::barrier::Barrier;
use crate::gateway::broadcasts::NOT_BUSY;
use crate::gateway::messages::outbox::{KILL, Question, Scope};
use crate::parser::Args;
use crate::script::{Script, ScriptOwner, Sharing, Tenure};
use crate::value::{Error, Value};

impl Dispatcher<'_> {
    /// The script that `EVAL` or one of its variants names.
    pub(super) fn script(&mut self, command: Command, args: Args<'_>) -> Result<Arc<Script>, Error> {
        counted_keys(args)?;
        if matches!(command, Command::Eval | Command::EvalRo) {
            return self.load_script(args.at(1), Tenure::Passing);
        }
        let script = self.shared.scripts.get(args.at(1)).cloned();
        script.ok_or(Error::new("NOSCRIPT No matching script. Please use EVAL."))
    }

    /// Asks for the scripts and functions that these commands name and this core lacks. Returns whether they must be
    /// offered again.
    pub(super) fn fetches<'c>(&mut self, commands: impl Iterator<Item = (Command, Args<'c>)> + Clone) -> bool {
        let mut has_calls = false;
        let named = commands.clone().flat_map(|(command, args)| {
            let (first, count) = match command {
                Command::EvalSha | Command::EvalShaRo => (1, 1),
                Command::Script if Word::new(args.at(1)).as_str() == "exists" => (2, usize::MAX),
                Command::Fcall | Command::FcallRo => {
                    has_calls = true;
                    (0, 0)
                }
                _ => (0, 0),
            };
            args.from(first).take(count)
        });
        let unknown = named.filter(|hex| self.shared.scripts.get(hex).is_none());
        let request = self.shared.config.scripts.request_missing(unknown);
        // A request that is full has not looked at all commands.
        has_calls |= request.is_some();
        request.is_some_and(|request| !self.client.fetched.scripts && self.share(&request, None))
            || (has_calls && self.fetches_functions(commands))
    }

    /// Executes `SCRIPT`, and answers it once the other nodes know.
    pub(super) fn script_command(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        if self.fetches(std::iter::once((Command::Script, args))) {
            return Ok(Progress::Postponed);
        }
        if args.len() == 2 && Word::new(args.at(1)).as_str() == "kill" {
            return Ok(self.kill_scripts());
        }
        let value = self.local_script_command(args)?;
        let scripts = self.shared.config.scripts.clone();
        let is_shared = match Word::new(args.at(1)).as_str() {
            "load" => self.share(&scripts.announce(args.at(2), self.owner()), Some(value.clone())),
            "flush" if !self.host.is_administrator(self.client.id) => {
                self.share(&scripts.announce_drop(self.owner()), Some(value.clone()))
            }
            "flush" => {
                let (message, flushes) = scripts.announce_flush();
                let is_shared = self.share(&message, Some(value.clone()));
                if is_shared {
                    scripts.catch_up(flushes);
                }
                is_shared
            }
            _ => false,
        };
        Ok(if is_shared { Progress::Taken } else { self.reply(&value) })
    }

    /// Stops the client's scripts and functions on all nodes, or everybody's for an administrator.
    pub(super) fn kill_scripts(&mut self) -> Progress {
        let is_administrator = self.host.is_administrator(self.client.id);
        let only = self.client.identity.as_deref().filter(|_| !is_administrator);
        let request = [&[KILL], only.unwrap_or_default().as_bytes()].concat();
        self.host.audit(self.client.id, "ScriptKill");
        self.ask(Scope::Cluster, request, Question::KillScript)
    }

    /// Executes `SCRIPT` on this node alone.
    pub(super) fn local_script_command(&mut self, args: Args<'_>) -> Result<Value<'static>, Error> {
        let scripts = &self.shared.config.scripts;
        let is_mode = |mode| matches!(Word::new(mode).as_str(), "sync" | "async");
        match (Word::new(args.at(1)).as_str(), args.len()) {
            ("load", 3) => Ok(Value::bulk(
                self.load_script(args.at(2), Tenure::Loaded)?.digest.to_string(),
            )),
            ("exists", 3..) => Ok(Value::Array(
                args.from(2)
                    .map(|hex| Value::Integer(scripts.get(hex).is_some().into()))
                    .collect(),
            )),
            ("flush", len) if len > 3 || !args.from(2).all(is_mode) => {
                Err(Error::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))
            }
            ("flush", _) => {
                if self.host.is_administrator(self.client.id) {
                    scripts.clear();
                } else {
                    scripts.drop_part(self.owner());
                }
                Ok(Value::OK)
            }
            ("kill", 2) => Err(NOT_BUSY),
            (name @ ("load" | "exists" | "kill"), _) => Err(Error::arity(&format!("script|{name}"))),
            _ => Err(Error::subcommand(args.at(1))),
        }
    }

    /// Sends a message to other nodes, if there are any. The connection waits for their answers, and then gets `reply`.
    fn share(&mut self, message: &Sharing, reply: Option<Value<'static>>) -> bool {
        let is_sent = self.host.share(self.client.id, message);
        if is_sent {
            self.client.barrier = Barrier::Sharing(reply.map(Box::new));
        }
        is_sent
    }

    fn load_script(&mut self, source: &[u8], tenure: Tenure) -> Result<Arc<Script>, Error> {
        let script = Script::new(source)?;
        self.shared.work += source.len() / 2;
        if self.shared.scripts.get(script.digest.as_bytes()).is_none() {
            self.shared.interpreter.check(&script)?;
        }
        let owner = self.owner();
        Ok(self.shared.scripts.insert(script, owner, tenure))
    }

    fn owner(&self) -> ScriptOwner {
        ScriptOwner::of(self.client.identity.as_deref())
    }
}
