//! Executes the data commands of a unit on its [`Draft`]. They become the same steps as when they are sent by themselves.

mod each;
mod function;
mod keyspace;
pub(crate) mod pieces;

use bytes::{Bytes, BytesMut};
use generation_proto::collection::Load;
use generation_proto::txn::{Action, Expiry, Outcome, Program, Step, StepResult, Txn};

use self::each::Steps;
use self::function::{Function, Sliced};
use self::keyspace::Walk;
use self::pieces::{Origin, Pieces};
use super::events::Log;
use super::moves::MoveStep;
use super::program::Asks;
use super::{Draft, stopped};
use crate::about;
use crate::collections::fiber::SpareStack;
use crate::collections::pace::SLICE_WORK;
use crate::collections::{Access, load};
use crate::command::{Change, Command, Flags, Kind, selected, unknown};
use crate::notifications::Event;
use crate::number::{Decimal, add_decimals};
use crate::parser::{Args, OwnedArgs};
use crate::plan::{Context, Each, Plan, Shape, error_of, on_empty_key};
use crate::script::Commands;
use crate::value::{Error, ErrorKind, PAGE, Protocol, Value, shown};

/// What a step counts as, in Lua instructions, and the bytes that count as one.
const STEP_WORK: usize = 100;
const BYTES_PER_WORK: usize = 16;

/// What an addition of decimals counts as, beside its digits.
const DECIMAL_WORK: usize = 500;

/// The longest reply of a unit with its messages that travels between nodes as one message. A longer one becomes a
/// parcel.
pub(super) const MAX_REPLY_BYTES: usize = 32 << 20;

/// Why a unit ends without its writes.
#[derive(Debug)]
pub(super) enum Halt {
    /// It is answered with this error.
    Failed(Error),
    NeedsFullProcedure,
    NeedsSlot(u16),
    NeedsCounts(Vec<u8>),
    /// It is not the brief read that it was sent as, or it would hold up its batch.
    NotBrief,
}

impl Halt {
    pub(super) fn malformed() -> Self {
        Self::Failed(Error::new("ERR internal error: the procedure cannot be read"))
    }
}

impl From<String> for Halt {
    fn from(error: String) -> Self {
        Self::Failed(error.into())
    }
}

/// A command's reply, unless it has paused.
pub(super) type Started = Result<Option<Value<'static>>, Halt>;

/// A command between two slices. It holds ranks, cursors and copies, which stay true because nobody else writes to its slot.
pub(super) enum Pending {
    Function(Sliced),
    Steps(Steps, OwnedArgs),
    Walk(Walk),
    Pieces(Origin, Pieces),
}

/// The draft of one procedure, as commands use it.
pub(super) struct Calls<'a> {
    pub(super) draft: &'a mut dyn Draft,
    pub(super) stack: &'a mut SpareStack,
    /// The command that has paused.
    pub(super) pending: Option<Box<Pending>>,
    pub(super) context: Context,
    pub(super) slot: Option<u16>,
    pub(super) database: u8,
    /// Decides the random choices of the next command.
    pub(super) seed: u64,
    /// What the commands have cost, in Lua instructions.
    pub(super) work: usize,
    /// What the current unit has published, and its keyspace events.
    pub(super) messages: Vec<u8>,
    pub(super) asks: Asks<'a>,
    /// The procedure's program.
    pub(super) program: &'a [u8],
    /// The program or the parcel that the units lie in.
    pub(super) source: &'a Bytes,
    /// The node's free memory by its last reading.
    pub(super) free_bytes: usize,
    pub(super) is_in_script: bool,
    /// The current unit is a [brief read](super::run).
    pub(super) is_brief: bool,
}

impl Calls<'_> {
    /// Starts a read, a write or a constant. Its own errors are its reply, which may be encoded in no other protocol than this.
    pub(super) fn command(&mut self, command: Command, args: Args<'_>, protocol: Protocol) -> Started {
        if self.context.has_long_argument(args)
            && command.spec().handler.is_none()
            && command.spec().kind == Kind::Write
            && command != Command::IncrByFloat
        {
            return self.in_pieces(Origin::Command(command, args.kept_in(self.source)), protocol);
        }
        self.work += args.len() + args.len_bytes() / BYTES_PER_WORK;
        match (args.len() > 2)
            .then(|| Each::new(command, args, self.context))
            .flatten()
        {
            Some(Ok(each)) => return self.each(each, args, protocol),
            Some(Err(error)) => return Ok(Some(error.into())),
            None => {}
        }
        let plan = Plan::new(command, args, self.context);
        if matches!(plan, Ok(Plan::One(..) | Plan::AddFloat(..))) {
            command.keys(args).try_for_each(|key| self.check_slot(key))?;
        }
        Ok(Some(match plan {
            Err(error) => error.into(),
            Ok(Plan::Reply(value)) => value.into_owned(),
            Ok(Plan::One(step, shape)) => match self.rendered(step, shape) {
                Err(halt) if self.is_long(&halt) => {
                    return self.in_pieces(Origin::Command(command, args.owned()), protocol);
                }
                Err(Halt::Failed(error)) if step.key.is_empty() => error.into(),
                rendered => rendered?,
            },
            Ok(Plan::AddFloat(key, delta)) => {
                let logged = self.messages.len();
                let sum = self.add_float(key, &delta)?;
                // Its event is not that of its step.
                if self.messages.len() > logged {
                    self.messages.truncate(logged);
                    let keys = [(self.database, key, Access::Update)];
                    let change = Change {
                        place: 0,
                        is_present: true,
                        is_noted: false,
                    };
                    self.log().add_command((command, args), &keys, &[change]);
                }
                sum
            }
            Ok(Plan::Call(handler)) => {
                let command = Some(command);
                return self.start(
                    Function {
                        handler,
                        command,
                        protocol,
                    },
                    args,
                );
            }
            Ok(Plan::Many(..) | Plan::IfAll(..)) => unreachable!("invariant: those have a step for each key"),
        }))
    }

    /// Runs the step of a plain request.
    pub(super) fn plain(&mut self, step: Step<'_>, shape: Shape) -> Result<Value<'static>, Halt> {
        self.check_slot(step.key)?;
        self.rendered(step, shape).map_err(|halt| match halt {
            Halt::Failed(error) if self.is_brief && error.is(ErrorKind::NeedsPieces) => Halt::NotBrief,
            halt => halt,
        })
    }

    /// Runs a step of a move. If the command before it has failed, the whole block does.
    #[cold]
    pub(super) fn move_step(&mut self, bytes: &[u8], earlier_replies: &[u8]) -> Result<Value<'static>, Halt> {
        if let Some(error) = Error::of_reply(earlier_replies) {
            return Err(Halt::Failed(error));
        }
        let step = MoveStep::decode(bytes).ok_or_else(Halt::malformed)?;
        let database = self.database;
        let reply = self.draft.move_step(database, step)?;
        if let Some(name) = step.event(reply).filter(|_| self.asks.wants_events) {
            self.messages.clear();
            self.log().add(Event {
                database,
                class: b'g',
                name: name.as_bytes(),
                key: step.key,
            });
        }
        Ok(Value::Integer(reply))
    }

    /// Starts to write a part of a collection.
    pub(super) fn load(&mut self, body: &[u8], protocol: Protocol) -> Started {
        let part = Load::decode(body, &self.context.limits).map_err(|_| Halt::malformed())?;
        let key_end = body.len() - part.items.bytes().len();
        let spans = [
            ((key_end - part.key.len()) as u32, key_end as u32),
            (0, body.len() as u32),
        ];
        let args = Args::new(body, &spans);
        let handler = load::load;
        let command = None;
        self.work += body.len().min(self.context.limits.max_txn_len()) / BYTES_PER_WORK;
        self.start(
            Function {
                handler,
                command,
                protocol,
            },
            args,
        )
    }

    /// Goes on with the command that has paused.
    pub(super) fn resume(&mut self) -> Started {
        match *self.pending.take().expect("invariant: a command has paused") {
            Pending::Function(sliced) => self.advance(sliced),
            Pending::Walk(walk) => self.walk(walk),
            Pending::Steps(mut steps, args) => match self.run_steps(&mut steps, args.args())? {
                None if self.pending.is_none() => self.postpone(Pending::Steps(steps, args)),
                reply => Ok(reply),
            },
            Pending::Pieces(origin, pieces) => self.advance_pieces(origin, pieces),
        }
    }

    /// Keeps a command for the next slice.
    #[expect(clippy::unnecessary_wraps, reason = "it ends a command's slice")]
    pub(super) fn postpone(&mut self, pending: Pending) -> Started {
        self.pending = Some(Box::new(pending));
        Ok(None)
    }

    /// The work at which a command that starts or goes on now pauses. A short one ends also at the end of a slice.
    pub(super) fn end_of_slice(&self) -> usize {
        SLICE_WORK.max(self.work + SLICE_WORK / 8)
    }

    /// Checks that the node has the memory to copy a reply of this length, as happens when its buffer grows.
    pub(super) fn check_reply_memory(&self, len: usize) -> Result<(), Halt> {
        let free_bytes = self.free_bytes;
        if len <= free_bytes {
            return Ok(());
        }
        let reason = format!(
            "the block has changed nothing: its reply exceeded {len} bytes, and the node has {free_bytes} free. Split it, or raise `memory.limit`"
        );
        Err(Halt::Failed(Error::lacks_memory(&reason)))
    }

    fn log(&mut self) -> Log<'_> {
        Log::of_unit(&mut self.messages, &self.context.limits, self.context.unix_ms)
    }

    pub(super) const fn draw_seed(&mut self) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.seed
    }

    /// A key's version; 0 if it is absent.
    pub(super) fn version(&mut self, key: &[u8]) -> Result<u64, Halt> {
        self.check_slot(key)?;
        self.step(Step::new(key, Action::Get), |result| result.version)
    }

    /// Runs a native transaction, and returns the body of its reply.
    pub(super) fn transaction(&mut self, body: &[u8]) -> Result<&[u8], Halt> {
        let txn = Txn::decode_spanning(body, &self.context.limits).map_err(|_| Halt::malformed())?;
        self.check_slot(txn.key())?;
        if txn.spans_slots() && self.context.routing.placement.home(self.database).is_none() {
            return Err(Halt::Failed(Error::CROSS_SLOT));
        }
        self.work += STEP_WORK * txn.steps().count() + body.len() / BYTES_PER_WORK;
        let reply = self.draft.execute(self.database, txn)?;
        self.work += reply.len() / BYTES_PER_WORK;
        Ok(reply)
    }

    /// Executes a script's `SELECT`, which lasts until that script ends.
    fn select(&mut self, args: Args<'_>) -> Result<Value<'static>, Halt> {
        match selected(args) {
            Ok(database) if self.draft.covers(database) => {
                self.database = database;
                Ok(Value::OK)
            }
            Ok(_) => Err(Halt::NeedsFullProcedure),
            Err(error) => Ok(error.into()),
        }
    }

    /// Whether the caller's grants cover the keys of a command.
    fn permits(&mut self, command: Command, args: Args<'_>) -> bool {
        let kind = command.spec().kind;
        let plan = matches!(kind, Kind::Read | Kind::Write).then(|| Plan::new(command, args, self.context));
        let steps: Vec<_> = match plan.as_ref().and_then(|plan| plan.as_ref().ok()?.steps()) {
            Some((steps, _)) => steps.to_vec(),
            None if command.spec().handler.is_some() => {
                let step = |(_, key, access)| match access {
                    Access::Read => Step::get(key),
                    Access::Write => Step::put(key, &[]),
                    Access::Update => Step::put(key, &[]).returning_value(),
                };
                command.uses(args, self.database).map(step).collect()
            }
            None if kind == Kind::Write => command
                .keys(args)
                .map(|key| Step::put(key, &[]).returning_value())
                .collect(),
            None => command.keys(args).map(Step::get).collect(),
        };
        self.work += STEP_WORK * steps.len();
        let mut buffer = BytesMut::new();
        steps.iter().all(|step| {
            let program = Program {
                then: &[*step],
                ..Program::default()
            };
            let txn = program.build_spanning(&self.context.limits, &mut buffer);
            txn.is_ok_and(|txn| self.draft.permits(self.database, txn))
        })
    }

    pub(super) fn check_slot(&self, key: &[u8]) -> Result<(), Halt> {
        let needed = self.context.routing.placement.slot_of(self.database, key);
        match self.slot {
            Some(slot) if slot == needed => Ok(()),
            _ if key.is_empty() => Ok(()),
            None => Err(Halt::NeedsSlot(needed)),
            Some(_) => Err(format!(
                "CROSSSLOT Script attempted to access '{}', which is not in the slot of its other keys, and has changed nothing. \
                 Give them a common {{tag}}, or run `generation database set {} --unsharded`, see {PAGE}",
                shown(key),
                self.database
            )
            .into()),
        }
    }

    pub(super) fn step<T>(&mut self, step: Step<'_>, take: impl FnOnce(StepResult<'_>) -> T) -> Result<T, Halt> {
        // The slots of a command's keys have been checked.
        if let Err(error) = step.check(&self.context.limits) {
            return unfit(&step, &error).map(take);
        }
        self.work += STEP_WORK + step.key.len() / BYTES_PER_WORK;
        let result = self.draft.step(self.database, &step, &self.context.limits)?;
        let result = result.map_err(|reason| Halt::Failed(error_of(reason)))?;
        let returned = result.value.map_or(0, <[u8]>::len);
        if self.asks.wants_events && result.outcome == Outcome::Done {
            Log::of_unit(&mut self.messages, &self.context.limits, self.context.unix_ms).add_step(self.database, &step);
        }
        let taken = take(result);
        let written = match step.action {
            Action::Put { value, .. } => value.len(),
            Action::Append { value } | Action::SetRange { value, .. } => value.len() + self.draft.edit_bytes(),
            _ => 0,
        };
        self.work += (written + returned) / BYTES_PER_WORK;
        Ok(taken)
    }

    fn rendered(&mut self, step: Step<'_>, shape: Shape) -> Result<Value<'static>, Halt> {
        let unix_ms = self.context.unix_ms;
        self.step(step, |result| shape.render(&[result], unix_ms).into_owned())
    }

    fn add_float(&mut self, key: &[u8], delta: &Decimal) -> Result<Value<'static>, Halt> {
        let current = self.step(Step::get(key), |result| match result.outcome {
            Outcome::WrongType => Err(Error::WRONG_TYPE),
            _ => Decimal::parse(result.value.unwrap_or(b"0")).ok_or(Error::NOT_A_FLOAT),
        })?;
        let current = match current {
            Ok(current) => current,
            Err(error) => return Ok(error.into()),
        };
        let Some(sum) = add_decimals(&current, delta) else {
            return Ok(Error::new("ERR increment would produce NaN or Infinity").into());
        };
        self.work += DECIMAL_WORK + 20 * (sum.len() + current.digits() + delta.digits());
        if sum.len() > self.context.limits.max_value_len {
            return Ok(Error::too_long(self.context.limits.max_value_len).into());
        }
        let put = Action::Put {
            value: sum.as_bytes(),
            expiry: Expiry::Keep,
            pin: false,
        };
        match self.rendered(Step::new(key, put), Shape::Ok)? {
            error @ Value::Error(_) => Ok(error),
            _ => Ok(Value::bulk(sum)),
        }
    }
}

/// What becomes of a step that no shard takes because of `error`.
#[cold]
fn unfit(step: &Step<'_>, error: &dyn std::fmt::Display) -> Result<StepResult<'static>, Halt> {
    if step.key.is_empty() {
        return on_empty_key(step).map_err(Halt::Failed);
    }
    Err(stopped(error).into())
}

/// A result that borrows nothing.
fn without_value(result: &StepResult<'_>) -> StepResult<'static> {
    StepResult {
        outcome: result.outcome,
        previous_version: result.previous_version,
        version: result.version,
        expires_at_ms: result.expires_at_ms,
        pinned: result.pinned,
        number: result.number,
        value: None,
    }
}

/// The commands of a running script.
pub(super) struct ScriptCalls<'c, 'a> {
    pub(super) calls: &'c mut Calls<'a>,
    pub(super) is_read_only: bool,
    /// The work of the procedure's commands at which its slice ends.
    pub(super) pause_at: usize,
    /// Why the script was stopped, if a command did that.
    pub(super) halt: Option<Halt>,
}

impl Commands for ScriptCalls<'_, '_> {
    fn wants_pause(&self) -> bool {
        self.calls.work >= self.pause_at || self.calls.draft.wants_pause()
    }

    fn call(&mut self, args: Args<'_>, protocol: Protocol) -> Result<Option<Value<'static>>, Error> {
        let command = match self.admit(args) {
            Ok(command) => command,
            Err(error) => return Ok(Some(error.into())),
        };
        if self.calls.asks.wants_reads && command.spec().kind == Kind::Read {
            let database = self.calls.database;
            let keys = command.keys(args).filter(|key| !key.is_empty());
            keys.for_each(|key| self.calls.log().add_read(database, key));
        }
        let started = match command.spec().kind {
            Kind::Server if command.publishes() => self.calls.publish(command, args, None).map(Some),
            Kind::Server if command.is_keyspace() => self.calls.keyspace(command, args, protocol),
            Kind::Server if command == Command::Info => Ok(Some(about::for_script(args, self.calls.context.unix_ms))),
            Kind::Server => self.calls.select(args).map(Some),
            _ => self.calls.command(command, args, protocol),
        };
        self.settle(started)
    }

    fn resume(&mut self) -> Result<Option<Value<'static>>, Error> {
        let started = self.calls.resume();
        self.settle(started)
    }

    fn permits(&mut self, args: Args<'_>) -> Result<bool, Error> {
        let command = args.get(0).and_then(Command::find);
        let command = command.ok_or(Error::new("ERR Invalid command passed to redis.acl_check_cmd()"))?;
        if !command.takes(args.len()) {
            return Err(Error::new("ERR Wrong number of args for redis.acl_check_cmd()"));
        }
        if command.publishes() {
            return Ok(self.calls.draft.check_publish(self.calls.database, args.at(1)).is_ok());
        }
        Ok(self.calls.permits(command, args))
    }
}

impl ScriptCalls<'_, '_> {
    fn settle(&mut self, started: Started) -> Result<Option<Value<'static>>, Error> {
        let halt = match started {
            // The script would end halfway, with its earlier writes in place.
            Ok(Some(Value::Error(error))) if error.is(ErrorKind::TooLong) => {
                stopped(&error.0.trim_start_matches("ERR ")).into()
            }
            Ok(value) => return Ok(value),
            Err(halt) => halt,
        };
        self.halt = Some(halt);
        Err(Error::new("ERR halted"))
    }

    fn admit(&self, args: Args<'_>) -> Result<Command, Error> {
        let name = args
            .get(0)
            .ok_or(Error::new("ERR Please specify at least one argument for this call"))?;
        let command = Command::find(name).ok_or_else(|| unknown(args))?;
        if !command.takes(args.len()) {
            return Err(Error::new("ERR Wrong number of args calling command from script"));
        }
        if self.is_read_only && command.has_effects() {
            return Err(Error::new("ERR Write commands are not allowed from read-only scripts."));
        }
        if !command.has(Flags::IN_SCRIPTS) {
            let name = command.spec().name;
            return Err(format!("ERR This command is not allowed from script: '{name}', see {PAGE}").into());
        }
        Ok(command)
    }
}
