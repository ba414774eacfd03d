//! `FUNCTION`, and finding the function that `FCALL` names in the core's [copy](crate::gateway::requests::functions) of the
//! libraries.

use std::sync::Arc;

use generation_commands::libraries::{Change, Libraries, Library, Policy, Request, SLOT};
use generation_proto::glob::Glob;
use generation_proto::submission::{OwnedProcedure, Submission};

use super::{Dispatcher, Progress};
use crate::command::{Command, Word, counted_keys, integer};
use crate::gateway::barrier::Barrier;
use crate::gateway::host::refusal;
use crate::gateway::requests::functions::CatalogRequest;
use crate::parser::Args;
use crate::scan::GLOB_STEPS;
use crate::scheduler::{Owner, Target};
use crate::script::{Function, Script};
use crate::value::{Error, Value, shown};

/// What loading a library counts as beside its length, in Lua instructions. It ends the turn's work on scripts.
const LOAD_WORK: usize = 500_000;

impl Dispatcher<'_> {
    /// The library of the function that `FCALL` or `FCALL_RO` names, and the one of those commands that its leader is
    /// to run.
    pub(super) fn function(&mut self, command: Command, args: Args<'_>) -> Result<(Command, Arc<Script>), Error> {
        self.check_libraries()?;
        let callee = self.shared.functions.find(args.at(1));
        let callee = callee.ok_or(Error::new("ERR Function not found"))?;
        integer(args.at(2)).map_err(|_| Error::new("ERR Bad number of keys provided"))?;
        counted_keys(args)?;
        if command == Command::FcallRo && !callee.only_reads {
            return Err(Error::new(
                "ERR Can not execute a script with write flag using *_ro command.",
            ));
        }
        let command = if callee.only_reads { Command::FcallRo } else { command };
        Ok((command, Arc::clone(&callee.library)))
    }

    /// Reads the libraries unless the copy serves these commands. Returns whether they must be offered again.
    pub(super) fn fetches_functions<'c>(&mut self, commands: impl Iterator<Item = (Command, Args<'c>)>) -> bool {
        let functions = &mut self.shared.functions;
        let now = self.shared.now;
        let mut calls = commands.filter(|(command, _)| command.calls_function());
        calls.any(|(_, args)| !functions.is_leased(now) || functions.find(args.at(1)).is_none())
            && self.fetches_libraries()
    }

    /// Executes `FUNCTION`, when all earlier commands are answered.
    pub(super) fn function_command(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let verb = Word::new(args.at(1));
        let now = self.shared.now;
        let (change, reply) = match (verb.as_str(), args.len()) {
            ("kill", 2) => return Ok(self.kill_scripts()),
            ("list", _) | ("dump" | "stats", 2) => return self.show_libraries(verb.as_str(), args),
            ("load", 3..) => {
                let mut options = args.from(2).take(args.len() - 3);
                if let Some(unknown) = options.find(|option| !option.eq_ignore_ascii_case(b"replace")) {
                    return Err(format!("ERR Unknown option given: {}", shown(unknown)).into());
                }
                self.admit_change()?;
                let added = Libraries::compile([args.at(args.len() - 1)], now).map_err(|refusal| refusal.0)?;
                let name = Value::bulk(added.0.keys().next().map_or("", String::as_str));
                let policy = if args.len() == 3 {
                    Policy::Append
                } else {
                    Policy::Replace
                };
                (Change::Add(added, policy), name)
            }
            ("restore", 3 | 4) => {
                let policy = match Word::new(args.get(3).unwrap_or(b"append")).as_str() {
                    "append" => Policy::Append,
                    "replace" => Policy::Replace,
                    "flush" => Policy::Flush,
                    _ => {
                        return Err(Error::new(
                            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
                        ));
                    }
                };
                self.admit_change()?;
                let added = Libraries::of_dump(args.at(2), now).map_err(|refusal| refusal.0)?;
                (Change::Add(added, policy), Value::OK)
            }
            ("delete", 3) => {
                self.admit_change()?;
                (
                    Change::Delete(args.at(2).iter().take(256).copied().collect()),
                    Value::OK,
                )
            }
            ("flush", 2 | 3) => {
                if !matches!(Word::new(args.get(2).unwrap_or(b"sync")).as_str(), "sync" | "async") {
                    return Err(Error::new("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
                }
                self.admit_change()?;
                (Change::Add(Libraries::default(), Policy::Flush), Value::OK)
            }
            (name @ ("kill" | "dump" | "stats" | "load" | "restore" | "delete" | "flush"), _) => {
                return Err(Error::arity(&format!("function|{name}")));
            }
            _ => return Err(Error::subcommand(args.at(1))),
        };
        self.send(&Request::Change(change), CatalogRequest::Change(reply));
        Ok(Progress::Taken)
    }

    /// Refuses a client that the node would refuse, before any Lua of it runs on this core.
    fn admit_change(&mut self) -> Result<(), Error> {
        let verdict = self.host.admit_library_change(self.client.id);
        verdict.map_err(|reason| refusal(&reason))?;
        self.shared.work += LOAD_WORK;
        Ok(())
    }

    /// Answers `FUNCTION LIST`, `DUMP` or `STATS` from a read that began after it came.
    fn show_libraries(&mut self, verb: &str, args: Args<'_>) -> Result<Progress, Error> {
        if self.fetches_libraries() {
            return Ok(Progress::Postponed);
        }
        self.check_libraries()?;
        let libraries = self.shared.functions.libraries();
        let value = match verb {
            "list" => list(libraries, args)?,
            "dump" => Value::bulk(libraries.dump()),
            _ => stats(libraries),
        };
        Ok(self.reply(&value))
    }

    /// Starts a read, unless the next command has had one.
    fn fetches_libraries(&mut self) -> bool {
        if self.client.fetched.libraries {
            return false;
        }
        let reading = self.shared.functions.begin_reading(self.shared.now);
        self.send(&Request::Read(reading.tag()), CatalogRequest::Read(reading));
        true
    }

    /// Fails if the read for the next command has.
    fn check_libraries(&self) -> Result<(), Error> {
        let failure = self.client.libraries_failure.as_deref();
        failure
            .filter(|_| self.client.fetched.libraries)
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    fn send(&mut self, request: &Request, purpose: CatalogRequest) {
        let request = Submission::Procedure(OwnedProcedure::new(Some(SLOT), 0, request.program()));
        self.shared
            .scheduler
            .start(self.client.id, Owner::Libraries, Target::Slot(SLOT), request);
        (self.client.barrier, self.client.has_asked) = (Barrier::Libraries(Box::new(purpose)), true);
    }
}

fn list(libraries: &Libraries, args: Args<'_>) -> Result<Value<'static>, Error> {
    let mut words = args.from(2);
    let mut glob = None;
    let mut has_code = false;
    while let Some(word) = words.next() {
        match Word::new(word).as_str() {
            "withcode" if !has_code => has_code = true,
            "libraryname" if glob.is_none() => {
                let pattern = words.next();
                let pattern = pattern.ok_or(Error::new("ERR library name argument was not given"))?;
                glob = Some(Glob::new(&pattern.to_ascii_lowercase())?);
            }
            _ => return Err(format!("ERR Unknown argument {}", shown(word)).into()),
        }
    }
    let mut listed = Vec::new();
    let mut steps = GLOB_STEPS;
    for (name, Library { script, functions }) in &libraries.0 {
        if let Some(glob) = &glob
            && !glob.matches(name.to_ascii_lowercase().as_bytes(), &mut steps)?
        {
            continue;
        }
        let fields = [
            ("library_name", Value::bulk(name.as_str())),
            ("engine", Value::bulk("LUA")),
            ("functions", Value::Array(functions.iter().map(describe).collect())),
        ];
        let code = has_code.then(|| ("library_code", Value::bulk(script.source())));
        listed.push(Value::map(fields.into_iter().chain(code)));
    }
    Ok(Value::Array(listed))
}

fn describe(function: &Function) -> Value<'static> {
    Value::map([
        ("name", Value::bulk(function.name.as_str())),
        (
            "description",
            function.description.clone().map_or(Value::Nil, Value::bulk),
        ),
        ("flags", Value::Set(function.flag_names().map(Value::status).collect())),
    ])
}

/// No function holds up a connection that could ask, so none is named as running.
fn stats(libraries: &Libraries) -> Value<'static> {
    let functions: usize = libraries.0.values().map(|library| library.functions.len()).sum();
    let counts = Value::map([
        ("libraries_count", Value::count(libraries.0.len())),
        ("functions_count", Value::count(functions)),
    ]);
    Value::map([
        ("running_script", Value::Nil),
        ("engines", Value::map([("LUA", counts)])),
    ])
}
