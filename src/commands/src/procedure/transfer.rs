//! `MOVE` and `COPY` to a database in which the key has another shard. No unit spans two shards, so the value travels
//! through a gateway, which sends the units that this module asks for.
//!
//! A `COPY` is a `DUMP` and a `RESTORE`. A `MOVE` surrounds them with [steps](super::moves) that make it atomic.

use super::moves::{Action, CANCELLED, MoveStep, REFUSED};
use super::program::Unit;
use crate::collections::keys;
use crate::command::Command;
use crate::number::parse_i64;
use crate::parser::{Args, OwnedArgs};
use crate::plan::{Context, Place};
use crate::value::{Error, Value};

/// How often a move starts before it gives up.
const MAX_ATTEMPTS: u32 = 8;

/// The time for the first attempt to move a short value. Each later one has as much more.
const TIMEOUT_MS: u32 = 2_000;

const UNREADABLE: Error = Error::new("ERR internal error: a reply of the shard cannot be read");

/// The next thing that a gateway does for a [`Transfer`].
#[derive(Debug)]
pub enum Next {
    /// It sends a unit.
    Run(Unit, Place),
    /// It answers the command.
    Done(Value<'static>),
}

/// The request that is under way.
#[derive(Debug)]
enum Phase {
    Checking,
    Locking,
    Dumping,
    Restoring,
    /// With whether the key has arrived, or why it has not.
    Unlocking(Result<bool, Error>),
}

/// The source or the target.
#[derive(Debug)]
struct Side {
    place: Place,
    key: Vec<u8>,
}

/// A `MOVE` or `COPY` between shards that is under way.
#[derive(Debug)]
pub struct Transfer {
    source: Side,
    target: Side,
    is_move: bool,
    replaces: bool,
    phase: Phase,
    attempts: u32,
    /// The name of the move. Each attempt mixes its number into the highest bits.
    id: u64,
    /// The reply to [`Action::Check`].
    cancellations: u64,
    /// The reply to [`Action::Lock`].
    source_shard: u16,
}

impl Transfer {
    /// Prepares a command whose keys have been checked. No other move may have the same `id`.
    pub fn new(command: Command, args: Args<'_>, source: Place, target: Place, id: u64) -> Result<Self, Error> {
        let is_move = command == Command::Move;
        let side = |place, at| Side {
            place,
            key: args.at(at).to_vec(),
        };
        Ok(Self {
            source: side(source, 1),
            target: side(target, if is_move { 1 } else { 2 }),
            is_move,
            replaces: !is_move && keys::options(args)?.1,
            phase: Phase::Checking,
            attempts: 0,
            id,
            cancellations: 0,
            source_shard: 0,
        })
    }

    /// The memory that it holds, in bytes.
    pub const fn size(&self) -> usize {
        self.source.key.len() + self.target.key.len()
    }

    /// Starts the command, or goes on with the reply to its last request. `None`: that has not come.
    pub fn advance<'r>(&mut self, reply: impl FnOnce() -> Option<&'r [u8]>, cx: &Context) -> Option<Next> {
        if self.attempts == 0 {
            return Some(self.start());
        }
        let next = self.follow(reply()?, cx);
        Some(next.unwrap_or_else(|error| self.end(Err(error))))
    }

    fn start(&mut self) -> Next {
        self.attempts += 1;
        if !self.is_move {
            self.phase = Phase::Dumping;
            return self.source.dump(self.source.block());
        }
        self.phase = Phase::Checking;
        self.run(Action::Check, self.target.place)
    }

    fn follow(&mut self, mut reply: &[u8], cx: &Context) -> Result<Next, Error> {
        Ok(match &self.phase {
            Phase::Checking => match first_number(&mut reply)? {
                REFUSED => self.end(Ok(false)),
                count => {
                    (self.phase, self.cancellations) = (Phase::Locking, count.cast_unsigned());
                    let target = self.target.place;
                    let timeout_ms = self.attempts * TIMEOUT_MS;
                    self.run(Action::Lock { target, timeout_ms }, self.source.place)
                }
            },
            Phase::Locking => match u16::try_from(first_number(&mut reply)?) {
                Err(_) => self.end(Ok(false)),
                Ok(shard) => {
                    (self.phase, self.source_shard) = (Phase::Dumping, shard);
                    self.source
                        .dump(self.step(Action::Open).unit(self.source.place.database))
                }
            },
            Phase::Dumping => self.restore(reply, cx)?,
            Phase::Restoring => self.end(is_restored(reply)),
            // If the unlock has failed, the source's leader will make up for it.
            Phase::Unlocking(Err(error)) if error.0 == CANCELLED && self.attempts < MAX_ATTEMPTS => self.start(),
            Phase::Unlocking(outcome) => done(outcome.clone()),
        })
    }

    fn restore(&mut self, mut reply: &[u8], cx: &Context) -> Result<Next, Error> {
        number(&mut reply, b'*')?;
        let action = if self.is_move {
            Action::Arrive {
                source_shard: self.source_shard,
                cancellations: self.cancellations,
                is_pinned: number(&mut reply, b':')? == 1,
            }
        } else {
            Action::Copied
        };
        let Some(mut unit) = self.target.restore(reply, self.replaces, cx)? else {
            return Ok(self.end(Ok(false)));
        };
        unit.add_move_step(|out| self.step(action).encode(out));
        self.phase = Phase::Restoring;
        Ok(Next::Run(unit, self.target.place))
    }

    /// Unlocks the source if that is locked, and otherwise answers the command.
    fn end(&mut self, outcome: Result<bool, Error>) -> Next {
        if !self.is_move || !matches!(self.phase, Phase::Dumping | Phase::Restoring) {
            return done(outcome);
        }
        let has_arrived = outcome == Ok(true);
        self.phase = Phase::Unlocking(outcome);
        self.run(Action::Unlock { has_arrived }, self.source.place)
    }

    fn step(&self, action: Action) -> MoveStep<'_> {
        let id = self.id ^ u64::from(self.attempts) << 56;
        let key = &self.target.key[..];
        MoveStep { id, key, action }
    }

    fn run(&self, action: Action, place: Place) -> Next {
        Next::Run(self.step(action).unit(place.database), place)
    }
}

impl Side {
    /// An empty block.
    fn block(&self) -> Unit {
        Unit::block(self.place.database, self.place.database, &[])
    }

    /// Completes a block with the commands that read the key's expiry and its value.
    fn dump(&self, mut block: Unit) -> Next {
        for command in [Command::PexpireTime, Command::Dump] {
            let args: OwnedArgs = [command.spec().name.as_bytes(), &self.key].into_iter().collect();
            block.add_command(command, args.args());
        }
        Next::Run(block, self.place)
    }

    /// The block that writes what [`Side::dump`] has returned, unless the key was absent.
    fn restore(&self, mut replies: &[u8], replaces: bool, cx: &Context) -> Result<Option<Unit>, Error> {
        let time = number(&mut replies, b':')?.max(0).to_string();
        // A hash whose fields have all expired has no payload either.
        if matches!(replies, b"$-1\r\n" | b"_\r\n") {
            return Ok(None);
        }
        let len = usize::try_from(number(&mut replies, b'$')?).ok();
        let payload = len.and_then(|len| replies.get(..len)).ok_or(UNREADABLE)?;
        let words = [b"restore", &self.key[..], time.as_bytes(), payload, b"absttl"].into_iter();
        let args: OwnedArgs = words.chain(replaces.then_some(&b"replace"[..])).collect();
        let mut block = self.block();
        if cx.has_long_argument(args.args()) {
            block.add_long(Command::Restore, args.args(), None);
        } else {
            block.add_command(Command::Restore, args.args());
        }
        Ok(Some(block))
    }
}

fn done(outcome: Result<bool, Error>) -> Next {
    Next::Done(outcome.map_or_else(Value::from, |is_written| Value::Integer(is_written.into())))
}

/// Whether the block of [`Side::restore`] has written its key.
fn is_restored(reply: &[u8]) -> Result<bool, Error> {
    match reply.strip_prefix(b"*1\r\n").unwrap_or(reply) {
        reply if reply.starts_with(b"-BUSYKEY ") => Ok(false),
        reply => Error::of_reply(reply).map_or(Ok(true), Err),
    }
}

/// Takes the head of a block's reply, and its first element.
fn first_number(reply: &mut &[u8]) -> Result<i64, Error> {
    number(reply, b'*')?;
    number(reply, b':')
}

/// Takes a line that is a marker and a number, or an error.
fn number(reply: &mut &[u8], marker: u8) -> Result<i64, Error> {
    let end = reply.iter().position(|byte| *byte == b'\n');
    let line = end.and_then(|end| reply.split_off(..=end)).ok_or(UNREADABLE)?;
    let number = line.trim_ascii_end().strip_prefix(&[marker]).and_then(parse_i64);
    number.ok_or_else(|| Error::of_reply(line).unwrap_or(UNREADABLE))
}
