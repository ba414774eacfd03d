//! `MOVE` and `COPY` to a database in which the key has another shard. No unit spans two shards, so the value travels
//! through the gateway.
//!
//! ```text
//! source  its version ─▶ DUMP at that version ─┐            ┌─▶ DEL at that version ─┐ it has changed
//! target                                       └─▶ RESTORE ─┘                        └─▶ DEL of the copy, and again
//! ```
//!
//! # Invariants
//! - The value is in the target before it leaves the source. So others may see it in both, and a failure may leave it
//!   there.
//! - No write of another client is lost: each deletion holds only for the version that this command has seen.

use generation_proto::txn::{Action, Step};

use super::pipeline::{Entry, Pipeline};
use super::queries;
use super::render::Render;
use super::shared::Shared;
use crate::collections::keys;
use crate::command::Command;
use crate::number::parse_i64;
use crate::parser::{Args, OwnedArgs};
use crate::procedure::program::Unit;
use crate::value::{Error, Value};

/// How often it starts before it gives up on a key that keeps changing.
const MAX_ATTEMPTS: u8 = 8;

const CONTENDED: Error = Error::new("TRYAGAIN The command was not executed: other clients keep changing its key");

const UNREADABLE: Error = Error::new("ERR internal error: a reply of the shard cannot be read");

/// The request that is under way.
#[derive(Debug)]
enum Phase {
    Starting,
    Watching,
    Dumping,
    Restoring,
    Removing,
    /// The copy is taken back, because of this error or else of a change of the source.
    Undoing(Option<Error>),
}

/// A key in its database, and the version that it was seen at or written with.
#[derive(Debug)]
struct Place {
    database: u8,
    key: Vec<u8>,
    version: u64,
}

/// A `MOVE` or `COPY` between shards that is under way.
#[derive(Debug)]
pub(super) struct Transfer {
    source: Place,
    target: Place,
    is_move: bool,
    replaces: bool,
    phase: Phase,
    attempts: u8,
}

/// What follows from a reply.
enum Next {
    Ask(Phase, Result<Entry, Error>),
    Done(Value<'static>),
}

impl Transfer {
    /// The caller has checked the keys of a command that names the database `target`.
    pub(super) fn new(command: Command, args: Args<'_>, (database, target): (u8, u8)) -> Result<Box<Self>, Error> {
        let is_move = command == Command::Move;
        let place = |database, key: &[u8]| Place {
            database,
            key: key.to_vec(),
            version: 0,
        };
        Ok(Box::new(Self {
            source: place(database, args.at(1)),
            target: place(target, args.at(if is_move { 1 } else { 2 })),
            is_move,
            replaces: !is_move && keys::options(args)?.1,
            phase: Phase::Starting,
            attempts: 0,
        }))
    }

    /// The memory that it holds, in bytes.
    pub(super) const fn size(&self) -> usize {
        self.source.key.len() + self.target.key.len()
    }

    /// Takes the version that its last procedure has written.
    pub(super) const fn note_version(&mut self, version: u64) {
        if matches!(self.phase, Phase::Restoring) {
            self.target.version = version;
        }
    }

    /// Takes the reply that the pipeline has, and adds the next request. Returns the command's reply, once that is
    /// known.
    pub(super) fn advance(&mut self, pipeline: &mut Pipeline, shared: &mut Shared) -> Option<Value<'static>> {
        let next = match self.phase {
            Phase::Starting => self.start(shared),
            _ => self.follow(pipeline.take_first()?, shared),
        };
        match next {
            Next::Done(reply) => Some(reply),
            Next::Ask(_, Err(error)) => Some(error.into()),
            Next::Ask(phase, Ok(entry)) => {
                self.phase = phase;
                pipeline.push(entry);
                None
            }
        }
    }

    fn start(&mut self, shared: &mut Shared) -> Next {
        self.attempts += 1;
        if self.attempts > MAX_ATTEMPTS {
            return Next::Done(CONTENDED.into());
        }
        if !self.is_move {
            return self.dump(shared);
        }
        let (source, limits) = (&self.source, shared.context.limits);
        let read = [Step::new(&source.key, Action::Get)];
        let frame = shared
            .requests
            .frames()
            .transaction(source.database, &[], &read, &limits);
        let entry = frame.map(|frame| Entry::of_request(frame.into(), Render::Version, source.slot(shared)));
        Next::Ask(Phase::Watching, entry)
    }

    fn dump(&self, shared: &mut Shared) -> Next {
        let commands = [Command::PexpireTime, Command::Dump];
        Next::Ask(Phase::Dumping, self.source.block(self.is_move, &commands, shared))
    }

    fn follow(&mut self, reply: &[u8], shared: &mut Shared) -> Next {
        let undo = |error, shared: &mut Shared| {
            Next::Ask(Phase::Undoing(error), self.target.block(true, &[Command::Del], shared))
        };
        // A block whose watch has failed is answered with nil.
        let is_aborted = matches!(reply, b"*-1\r\n" | b"_\r\n");
        match (&mut self.phase, error_in(reply)) {
            (Phase::Restoring, Some(error)) if error.0.starts_with("BUSYKEY") => Next::Done(Value::Integer(0)),
            (Phase::Removing, Some(error)) => undo(Some(error), shared),
            (Phase::Undoing(_), Some(error)) => Next::Done(error.after_partial_effect().into()),
            (_, Some(error)) => Next::Done(error.into()),
            (Phase::Starting | Phase::Watching, None) => {
                self.source.version = number(&mut &*reply, b':').unwrap_or(0).cast_unsigned();
                self.dump(shared)
            }
            (Phase::Dumping, None) if is_aborted => self.start(shared),
            (Phase::Dumping, None) => self.restore(reply, shared).unwrap_or(Next::Done(UNREADABLE.into())),
            (Phase::Restoring, None) if self.is_move => {
                Next::Ask(Phase::Removing, self.source.block(true, &[Command::Del], shared))
            }
            (Phase::Removing, None) if is_aborted => undo(None, shared),
            (Phase::Restoring | Phase::Removing, None) => Next::Done(Value::Integer(1)),
            (Phase::Undoing(error), None) if is_aborted => {
                Next::Done(error.take().unwrap_or(CONTENDED).after_partial_effect().into())
            }
            (Phase::Undoing(error), None) => match error.take() {
                Some(error) => Next::Done(error.into()),
                None => self.start(shared),
            },
        }
    }

    /// Goes on with the expiry and the payload that the source has returned.
    fn restore(&self, mut reply: &[u8], shared: &mut Shared) -> Option<Next> {
        number(&mut reply, b'*')?;
        let expires_at_ms = number(&mut reply, b':')?;
        // A hash whose fields have all expired has no payload either.
        if matches!(reply, b"$-1\r\n" | b"_\r\n") {
            return Some(Next::Done(Value::Integer(0)));
        }
        if let Some(error) = error_in(reply) {
            return Some(Next::Done(error.into()));
        }
        let len = usize::try_from(number(&mut reply, b'$')?).ok()?;
        let time = expires_at_ms.max(0).to_string();
        let words = [
            b"restore",
            &self.target.key[..],
            time.as_bytes(),
            reply.get(..len)?,
            b"absttl",
        ];
        let args: OwnedArgs = words
            .into_iter()
            .chain(self.replaces.then_some(&b"replace"[..]))
            .collect();
        let unit = shared.unit(self.target.database, Command::Restore, args.args());
        Some(Next::Ask(
            Phase::Restoring,
            queries::procedure(unit, self.target.slot(shared), shared),
        ))
    }
}

impl Place {
    fn slot(&self, shared: &Shared) -> (u16, u8) {
        (
            shared.context.routing.placement.slot_of(self.database, &self.key),
            self.database,
        )
    }

    /// The block of commands that take only its key. One that `is_watched` runs only at its version.
    fn block(&self, is_watched: bool, commands: &[Command], shared: &mut Shared) -> Result<Entry, Error> {
        let watches = Vec::from_iter(is_watched.then(|| (self.key.clone(), self.version)));
        let mut unit = Unit::block(self.database, self.database, &watches);
        for &command in commands {
            let args: OwnedArgs = [command.spec().name.as_bytes(), &self.key].into_iter().collect();
            unit.add_command(command, args.args());
        }
        queries::procedure(unit, self.slot(shared), shared)
    }
}

/// The error that a reply is.
fn error_in(reply: &[u8]) -> Option<Error> {
    let text = reply.strip_prefix(b"-")?.trim_ascii_end();
    Some(String::from_utf8_lossy(text).into_owned().into())
}

/// Takes a line that is a marker and a number.
fn number(reply: &mut &[u8], marker: u8) -> Option<i64> {
    let end = reply.iter().position(|byte| *byte == b'\n')?;
    parse_i64(reply.split_off(..=end)?.strip_prefix(&[marker])?.trim_ascii_end())
}
