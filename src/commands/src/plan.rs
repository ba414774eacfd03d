//! Translates a data command into the steps of a native transaction, and their results into its reply.

use std::borrow::Cow;

use generation_proto::Limits;
use generation_proto::collection::Kind;
use generation_proto::txn::{Action, ExpireIf, Expiry, Outcome, Relation, Step, StepResult, Test, TxnReply};

use crate::collections::bits::range;
use crate::collections::{Handler, Setting};
use crate::command::{Command, Word, integer};
use crate::number::Decimal;
use crate::parser::Args;
use crate::value::{Error, ErrorKind, PAGE, Value, shown};

/// What a command does.
#[derive(Debug)]
pub enum Plan<'a> {
    /// One step.
    One(Step<'a>, Shape),
    /// One step for each key.
    Many(Vec<Step<'a>>, Shape),
    /// All of the puts if each of their keys passes the test. The reply says whether they did.
    IfAll(Test<'static>, Vec<Step<'a>>),
    /// `INCRBYFLOAT`, for which there is no step.
    AddFloat(&'a [u8], Box<Decimal>),
    /// It runs as a function on its keys, which have been checked.
    Call(Handler),
    /// A reply that needs no key.
    Reply(Value<'a>),
}

/// How results become a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// `OK`, or nil if a condition failed.
    Ok,
    /// The value before the step.
    Value,
    /// The value of one key of `MGET`, to which a collection is nil.
    ValueOrNil,
    /// The array of those for all keys.
    Values,
    /// The number of steps that were done.
    Count,
    /// The counter.
    Number,
    /// The length of a string.
    Length,
    /// The bytes between two inclusive offsets, as for `GETRANGE`.
    Range(i64, i64),
    /// The name of the key's type.
    Type,
    /// The key's expiry.
    Ttl {
        /// The unit of the reply.
        unit_ms: u64,
        /// The reply counts from the Unix epoch.
        is_absolute: bool,
    },
    /// The reply to `RENAME`.
    Renamed,
    /// The reply to `RENAMENX`.
    RenamedIfAbsent,
}

/// A slot of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// The slot.
    pub slot: u16,
    /// The database.
    pub database: u8,
}

impl Place {
    /// The place with this slot and database.
    #[inline]
    pub const fn new(slot: u16, database: u8) -> Self {
        Self { slot, database }
    }
}

/// What planning depends on.
#[derive(Debug, Clone, Copy)]
pub struct Context {
    /// The placement and the read consistency of the databases.
    pub routing: generation_proto::placement::Routing,
    /// The longest key and value of one message.
    pub limits: Limits,
    /// The time that commands see.
    pub unix_ms: u64,
    /// As [`Setting::max_long_len`], or 0.
    pub max_long_len: usize,
    /// As [`Setting::budget_bytes`].
    pub budget_bytes: u64,
    /// As [`Setting::free_bytes`].
    pub free_bytes: usize,
    /// A short range of a string is read by a function, at the replica. Otherwise a step reads the whole string.
    pub has_partial_reads: bool,
}

impl Context {
    /// Whether values may be longer than one message.
    #[inline]
    pub const fn has_long_values(self) -> bool {
        self.max_long_len > self.limits.max_value_len
    }

    /// The longest value of any kind.
    pub fn longest_value(self) -> usize {
        self.max_long_len.max(self.limits.max_value_len)
    }

    /// Whether a command has an argument that only a procedure can carry.
    #[inline]
    pub fn has_long_argument(self, args: Args<'_>) -> bool {
        let limit = self.limits.max_value_len;
        args.len_bytes() > limit && self.has_long_values() && args.iter().any(|argument| argument.len() > limit)
    }

    /// What a command's function needs. `seed` decides its random choices.
    pub const fn setting(self, database: u8, seed: u64) -> Setting {
        Setting {
            database,
            unix_ms: self.unix_ms,
            limits: self.limits,
            seed,
            max_long_len: self.max_long_len,
            budget_bytes: self.budget_bytes,
            free_bytes: self.free_bytes,
        }
    }

    /// Checks a key. The empty one passes, and [is absent](on_empty_key).
    #[inline]
    pub fn key(self, key: &[u8]) -> Result<&[u8], Error> {
        if key.len() > self.limits.max_key_len {
            return Err(Error::key_too_long(self.limits.max_key_len));
        }
        Ok(key)
    }

    /// Checks a key that gets a value.
    fn written_key(self, key: &[u8]) -> Result<&[u8], Error> {
        if key.is_empty() {
            Err(Error::EMPTY_KEY)
        } else {
            self.key(key)
        }
    }

    #[inline]
    fn value(self, value: &[u8]) -> Result<&[u8], Error> {
        if value.len() <= self.limits.max_value_len || value.len() <= self.max_long_len {
            Ok(value)
        } else {
            Err(Error::too_long(self.longest_value()))
        }
    }

    #[inline]
    fn put<'a>(self, key: &'a [u8], value: &'a [u8], expiry: Expiry) -> Result<Step<'a>, Error> {
        let value = self.value(value)?;
        let pin = false;
        Ok(Step::new(self.key(key)?, Action::Put { value, expiry, pin }))
    }

    /// Reads an expiry in the unit of an option such as `PXAT`. Only the `EXPIRE` family takes one that is not positive.
    fn expiry(self, command: Command, unit: Unit, argument: &[u8]) -> Result<Expiry, Error> {
        let invalid = || Error::from(format!("ERR invalid expire time in '{}' command", command.spec().name));
        let amount = integer(argument)?;
        let ms = amount.checked_mul(unit.ms).ok_or_else(invalid)?;
        let base_ms = if unit.is_absolute {
            0
        } else {
            self.unix_ms.cast_signed()
        };
        ms.checked_add(base_ms).ok_or_else(invalid)?;
        match command {
            _ if ms > 0 && unit.is_absolute => Ok(Expiry::At(ms.cast_unsigned())),
            _ if ms > 0 => Ok(Expiry::After(ms.cast_unsigned())),
            Command::Expire | Command::Pexpire | Command::ExpireAt | Command::PexpireAt => Ok(Expiry::At(1)),
            _ => Err(invalid()),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Unit {
    ms: i64,
    is_absolute: bool,
}

const EX: Unit = Unit {
    ms: 1_000,
    is_absolute: false,
};
const PX: Unit = Unit { ms: 1, ..EX };
const EXAT: Unit = Unit {
    is_absolute: true,
    ..EX
};
const PXAT: Unit = Unit { ms: 1, ..EXAT };

impl<'a> Plan<'a> {
    /// Plans a read, a write or a constant, whose arity has been checked.
    #[inline]
    pub fn new(command: Command, args: Args<'a>, cx: Context) -> Result<Self, Error> {
        match command {
            Command::Get => Ok(Self::One(Step::get(cx.key(args.at(1))?), Shape::Value)),
            Command::Set if args.len() == 3 => Ok(Self::One(cx.put(args.at(1), args.at(2), Expiry::Never)?, Shape::Ok)),
            Command::Ping if args.len() == 1 => Ok(Self::Reply(Value::status("PONG"))),
            Command::Ping if args.len() > 2 => Err(Error::arity("ping")),
            Command::Ping | Command::Echo => Ok(Self::Reply(Value::Bulk(Cow::Borrowed(args.at(1))))),
            Command::Time => {
                let parts = [cx.unix_ms / 1_000, cx.unix_ms % 1_000 * 1_000];
                Ok(Self::Reply(Value::Array(
                    parts.map(|part| Value::bulk(part.to_string())).into(),
                )))
            }
            Command::IncrByFloat => {
                let delta = Box::new(Decimal::parse(args.at(2)).ok_or(Error::NOT_A_FLOAT)?);
                Ok(Self::AddFloat(cx.written_key(args.at(1))?, delta))
            }
            Command::GetRange | Command::Substr if !(cx.has_partial_reads && is_short_range(args)) => {
                single(command, args, cx).map(|(step, shape)| Self::One(step, shape))
            }
            _ => match command.spec().handler {
                None => match Each::new(command, args, cx) {
                    Some(each) => each.map(|each| each.plan(args)),
                    None => single(command, args, cx).map(|(step, shape)| Self::One(step, shape)),
                },
                Some(handler) => command
                    .keys(args)
                    .try_for_each(|key| cx.key(key).map(drop))
                    .map(|()| Self::Call(handler)),
            },
        }
    }

    /// Its steps and their shape, if that is all it takes.
    pub fn steps(&self) -> Option<(&[Step<'a>], Shape)> {
        match self {
            Self::One(step, shape) => Some((std::slice::from_ref(step), *shape)),
            Self::Many(steps, shape) => Some((steps, *shape)),
            Self::IfAll(..) | Self::AddFloat(..) | Self::Call(_) | Self::Reply(_) => None,
        }
    }
}

/// The result of a step on the empty key, which no request can name. It is absent, and stays so.
#[cold]
pub(crate) fn on_empty_key(step: &Step<'_>) -> Result<StepResult<'static>, Error> {
    let may_create = !matches!(
        step.action,
        Action::Get | Action::Delete | Action::Expire { .. } | Action::Rename { .. }
    );
    if may_create && matches!(step.condition, Test::Always | Test::Absent) {
        return Err(Error::EMPTY_KEY);
    }
    Ok(StepResult {
        outcome: Outcome::NotFound,
        ..StepResult::default()
    })
}

/// The reply to a step for which no request could be made, with this error.
#[cold]
pub fn without_request(step: &Step<'_>, shape: Shape, error: Error) -> Value<'static> {
    let result = if step.key.is_empty() {
        on_empty_key(step)
    } else {
        Err(error)
    };
    result.map_or_else(Value::Error, |result| shape.render(&[result], 0))
}

/// Whether a step only reads, or writes regardless of the key's value. A block of such steps is still useful key by key.
pub fn is_plain(step: &Step<'_>) -> bool {
    let is_blind = match step.action {
        Action::Get => return true,
        Action::Put { .. } | Action::Delete => true,
        Action::Expire { expiry, only } => only == ExpireIf::Always || expiry == Expiry::Never,
        _ => false,
    };
    is_blind && step.condition == Test::Always && !step.returns_value
}

/// A command that has the same step for each of its keys.
#[derive(Debug, Clone, Copy)]
pub struct Each {
    /// The position of its first key, and the number of its keys.
    first: usize,
    /// The number of steps.
    pub len: usize,
    /// A put takes the argument after its key.
    action: Action<'static>,
    /// The shape of the whole reply.
    pub shape: Shape,
    /// As in [`Plan::IfAll`].
    pub condition: Option<Test<'static>>,
    /// The condition of each step. With one, a get counts as a use of its key although it returns no value.
    test: Test<'static>,
}

impl Each {
    /// `None` for any other command.
    #[inline]
    pub fn new(command: Command, args: Args<'_>, cx: Context) -> Option<Result<Self, Error>> {
        let keys = |action, shape| Self {
            first: 1,
            len: args.len() - 1,
            action,
            shape,
            condition: None,
            test: Test::Always,
        };
        let each = match command {
            Command::Mget => Ok(keys(Action::Get, Shape::Values)),
            Command::Exists => Ok(keys(Action::Get, Shape::Count)),
            Command::Touch => Ok(Self {
                test: Test::Present,
                ..keys(Action::Get, Shape::Count)
            }),
            Command::Del | Command::Unlink => Ok(keys(Action::Delete, Shape::Count)),
            Command::Mset | Command::MsetNx if args.len().is_multiple_of(2) => Err(Error::arity(command.spec().name)),
            Command::Mset => Ok(Self::puts(1, args.len() / 2, Expiry::Never, None)),
            Command::MsetNx => Ok(Self::puts(1, args.len() / 2, Expiry::Never, Some(Test::Absent))),
            Command::MsetEx => Self::expiring_puts(args, cx),
            _ => return None,
        };
        Some(each.and_then(|each| each.checked(args, cx)))
    }

    /// `MSETEX`.
    fn expiring_puts(args: Args<'_>, cx: Context) -> Result<Self, Error> {
        let len = integer(args.at(1))
            .ok()
            .and_then(|len| i32::try_from(len).ok())
            .filter(|len| *len > 0);
        let len = len
            .ok_or(Error::new("ERR invalid numkeys value or out of range"))?
            .unsigned_abs() as usize;
        if 2 + 2 * len > args.len() {
            return Err(Error::SYNTAX);
        }
        let options = Options::parse(Command::MsetEx, args.from(2 + 2 * len), cx)?;
        let condition = match options.condition {
            Test::Absent => Test::Absent,
            Test::Present => Test::Present,
            _ => Test::Always,
        };
        Ok(Self::puts(2, len, options.expiry.unwrap_or_default(), Some(condition)))
    }

    const fn puts(first: usize, len: usize, expiry: Expiry, condition: Option<Test<'static>>) -> Self {
        let value = &[];
        let pin = false;
        Self {
            first,
            len,
            action: Action::Put { value, expiry, pin },
            shape: Shape::Ok,
            condition,
            test: Test::Always,
        }
    }

    fn checked(self, args: Args<'_>, cx: Context) -> Result<Self, Error> {
        if args.len_bytes() <= cx.limits.max_key_len && !matches!(self.action, Action::Put { .. }) {
            return Ok(self);
        }
        for step in (0..self.len).map(|index| self.step(args, index)) {
            if let Action::Put { value, .. } = step.action {
                cx.value(value)?;
                cx.written_key(step.key)?;
            }
            cx.key(step.key)?;
        }
        Ok(self)
    }

    /// The step for the key at an index.
    #[inline]
    pub fn step(self, args: Args<'_>, index: usize) -> Step<'_> {
        match self.action {
            Action::Put { expiry, pin, .. } => {
                let key = args.at(self.first + 2 * index);
                let value = args.at(self.first + 2 * index + 1);
                Step::new(key, Action::Put { value, expiry, pin })
            }
            _ if self.shape == Shape::Values => Step::get(args.at(self.first + index)),
            action => Step::new(args.at(self.first + index), action).when(self.test),
        }
    }

    fn plan(self, args: Args<'_>) -> Plan<'_> {
        let steps = (0..self.len).map(|index| self.step(args, index));
        match self.condition {
            Some(test) => Plan::IfAll(test, steps.collect()),
            None if args.len() == 2 => Plan::One(self.step(args, 0), self.shape),
            None => Plan::Many(steps.collect(), self.shape),
        }
    }
}

fn single(command: Command, args: Args<'_>, cx: Context) -> Result<(Step<'_>, Shape), Error> {
    let key = cx.key(args.at(1))?;
    let step = |action| Step::new(key, action);
    let ttl = |Unit { ms, is_absolute }| {
        let unit_ms = ms.cast_unsigned();
        (step(Action::Get), Shape::Ttl { unit_ms, is_absolute })
    };
    let add = |delta| {
        let min = i64::MIN;
        let max = i64::MAX;
        let expiry = Expiry::Never;
        (
            step(Action::Incr {
                delta,
                min,
                max,
                expiry,
            }),
            Shape::Number,
        )
    };
    let put_for = |unit| cx.put(key, args.at(3), cx.expiry(command, unit, args.at(2))?);
    let expire = |unit| {
        let only = expire_if(args)?;
        let expiry = cx.expiry(command, unit, args.at(2))?;
        Ok::<_, Error>((step(Action::Expire { expiry, only }), Shape::Count))
    };
    let rename = |if_absent| {
        cx.written_key(args.at(2))
            .map(|to| step(Action::Rename { to, if_absent }))
    };
    Ok(match command {
        Command::Strlen => (step(Action::Get), Shape::Length),
        Command::Type => (step(Action::Get), Shape::Type),
        Command::GetRange | Command::Substr => {
            (Step::get(key), Shape::Range(integer(args.at(2))?, integer(args.at(3))?))
        }
        Command::Ttl => ttl(EX),
        Command::Pttl => ttl(PX),
        Command::ExpireTime => ttl(EXAT),
        Command::PexpireTime => ttl(PXAT),
        Command::Set => {
            let options = Options::parse(command, args.from(3), cx)?;
            let put = cx
                .put(key, args.at(2), options.expiry.unwrap_or_default())?
                .when(options.condition);
            if options.returns_value {
                (put.returning_value(), Shape::Value)
            } else {
                (put, Shape::Ok)
            }
        }
        Command::SetEx => (put_for(EX)?, Shape::Ok),
        Command::PsetEx => (put_for(PX)?, Shape::Ok),
        Command::SetNx => (cx.put(key, args.at(2), Expiry::Never)?.when(Test::Absent), Shape::Count),
        Command::GetSet => (cx.put(key, args.at(2), Expiry::Never)?.returning_value(), Shape::Value),
        Command::GetEx => {
            let only = ExpireIf::Always;
            let action = match Options::parse(command, args.from(2), cx)?.expiry {
                None => Action::Get,
                Some(expiry @ Expiry::Never) => Action::Expire {
                    expiry,
                    only: ExpireIf::Set,
                },
                Some(expiry) => Action::Expire { expiry, only },
            };
            (step(action).returning_value(), Shape::Value)
        }
        Command::GetDel => (step(Action::Delete).returning_value(), Shape::Value),
        Command::DelIfEq => {
            let equals = Test::Value(Relation::Equal, cx.value(args.at(2))?);
            (step(Action::Delete).when(equals), Shape::Count)
        }
        Command::Incr => add(1),
        Command::Decr => add(-1),
        Command::IncrBy => add(integer(args.at(2))?),
        Command::DecrBy => add(integer(args.at(2))?
            .checked_neg()
            .ok_or(Error::new("ERR decrement would overflow"))?),
        Command::Append => (
            step(Action::Append {
                value: cx.value(args.at(2))?,
            }),
            Shape::Number,
        ),
        Command::SetRange => (step(set_range(args, cx)?), Shape::Length),
        Command::Expire => expire(EX)?,
        Command::Pexpire => expire(PX)?,
        Command::ExpireAt => expire(EXAT)?,
        Command::PexpireAt => expire(PXAT)?,
        Command::Persist => (
            step(Action::Expire {
                expiry: Expiry::Never,
                only: ExpireIf::Set,
            }),
            Shape::Count,
        ),
        Command::Rename => (rename(false)?, Shape::Renamed),
        Command::RenameNx => (rename(true)?, Shape::RenamedIfAbsent),
        _ => unreachable!("invariant: only reads and writes of one key are left"),
    })
}

/// Whether `GETRANGE` asks for so little, whatever the string's length, that its shard answers with only that.
fn is_short_range(args: Args<'_>) -> bool {
    const SHORT_BYTES: i64 = 256 << 10;
    let (Ok(start), Ok(end)) = (integer(args.at(2)), integer(args.at(3))) else {
        return false;
    };
    let last = if start < 0 { end.min(-1) } else { end };
    (start < 0 || end >= 0) && last.saturating_sub(start) < SHORT_BYTES
}

fn set_range(args: Args<'_>, cx: Context) -> Result<Action<'_>, Error> {
    let offset = usize::try_from(integer(args.at(2))?).map_err(|_| Error::new("ERR offset is out of range"))?;
    match args.at(3) {
        [] => Ok(Action::Get),
        value if offset + value.len() > cx.longest_value() => Err(Error::too_long(cx.longest_value())),
        value => Ok(Action::SetRange {
            offset: offset as u32,
            value,
        }),
    }
}

fn expire_if(args: Args<'_>) -> Result<ExpireIf, Error> {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in args.from(3) {
        match Word::new(option).as_str() {
            "nx" => nx = true,
            "xx" => xx = true,
            "gt" => gt = true,
            "lt" => lt = true,
            _ => return Err(format!("ERR Unsupported option {}", shown(option)).into()),
        }
    }
    match (nx, xx, gt, lt) {
        (false, false, false, false) => Ok(ExpireIf::Always),
        (true, false, false, false) => Ok(ExpireIf::Unset),
        (true, ..) => Err(Error::new(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        )),
        (_, _, true, true) => Err(Error::new("ERR GT and LT options at the same time are not compatible")),
        (_, _, true, _) => Ok(ExpireIf::Later),
        (_, true, _, true) => Ok(ExpireIf::SetAndEarlier),
        (_, _, _, true) => Ok(ExpireIf::Earlier),
        _ => Ok(ExpireIf::Set),
    }
}

/// The options of `SET`, `MSETEX` and `GETEX`.
#[derive(Debug, Default)]
struct Options<'a> {
    condition: Test<'a>,
    expiry: Option<Expiry>,
    returns_value: bool,
}

impl<'a> Options<'a> {
    fn parse(command: Command, mut rest: impl Iterator<Item = &'a [u8]>, cx: Context) -> Result<Self, Error> {
        let is_set = command != Command::GetEx;
        let is_single = command == Command::Set;
        let mut options = Self::default();
        let mut time = None;
        // An option may be repeated, but not combined with another of its kind.
        while let Some(option) = rest.next() {
            match (Word::new(option).as_str(), options.condition) {
                ("nx", Test::Always | Test::Absent) if is_set => options.condition = Test::Absent,
                ("xx", Test::Always | Test::Present) if is_set => options.condition = Test::Present,
                ("ifeq", Test::Always) if is_single => {
                    options.condition = Test::Value(Relation::Equal, cx.value(rest.next().ok_or(Error::SYNTAX)?)?);
                }
                ("get", _) if is_single => options.returns_value = true,
                ("keepttl", _) if is_set && time.is_none() => options.expiry = Some(Expiry::Keep),
                ("persist", _) if !is_set && time.is_none() => options.expiry = Some(Expiry::Never),
                (word, _) => {
                    let units = [("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)];
                    let (_, unit) = units.into_iter().find(|(name, _)| *name == word).ok_or(Error::SYNTAX)?;
                    if options.expiry.is_some() || time.is_some_and(|(earlier, _)| earlier != unit) {
                        return Err(Error::SYNTAX);
                    }
                    time = Some((unit, rest.next().ok_or(Error::SYNTAX)?));
                }
            }
        }
        if let Some((unit, amount)) = time {
            options.expiry = Some(cx.expiry(command, unit, amount)?);
        }
        Ok(options)
    }
}

impl Shape {
    /// The length of its encoding.
    pub(crate) const LEN: usize = 17;

    /// Those without a number, by their codes from 2 on.
    const PLAIN: [Self; 10] = [
        Self::Ok,
        Self::Value,
        Self::ValueOrNil,
        Self::Values,
        Self::Count,
        Self::Number,
        Self::Length,
        Self::Type,
        Self::Renamed,
        Self::RenamedIfAbsent,
    ];

    /// Appends the encoding.
    pub fn encode(self, out: &mut Vec<u8>) {
        let (code, numbers) = match self {
            Self::Range(start, end) => (0, [start, end]),
            Self::Ttl { unit_ms, is_absolute } => (1, [unit_ms.cast_signed(), is_absolute.into()]),
            _ => (
                2 + Self::PLAIN.iter().take_while(|plain| **plain != self).count() as u8,
                [0; 2],
            ),
        };
        out.push(code);
        out.extend(numbers.map(i64::to_le_bytes).as_flattened());
    }

    /// Reads the encoding.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (code, numbers) = bytes.split_first()?;
        let [first, second] = <[_; 2]>::try_from(numbers.as_chunks().0).ok()?.map(i64::from_le_bytes);
        match code {
            0 => Some(Self::Range(first, second)),
            1 => Some(Self::Ttl {
                unit_ms: first.cast_unsigned().max(1),
                is_absolute: second != 0,
            }),
            _ => Self::PLAIN.get(usize::from(code - 2)).copied(),
        }
    }

    /// The reply for the results of a command's steps, of which there is at least one. `unix_ms` is when they were made.
    #[inline]
    pub fn render<'r>(self, results: &[StepResult<'r>], unix_ms: u64) -> Value<'r> {
        let is_nil = |outcome| outcome == Outcome::WrongType && matches!(self, Self::ValueOrNil | Self::Values);
        if let Some(failed) = results
            .iter()
            .find(|result| result.outcome.is_error() && !is_nil(result.outcome))
        {
            return error_of(failed.outcome).into();
        }
        let value = |result: &StepResult<'r>| {
            result
                .value
                .map_or(Value::Nil, |value| Value::Bulk(Cow::Borrowed(value)))
        };
        let is_done = |result: &&StepResult<'r>| result.outcome == Outcome::Done;
        let first = &results[0];
        match (self, first.outcome) {
            (Self::Value | Self::ValueOrNil, _) => value(first),
            (Self::Ok | Self::Renamed, Outcome::Done) => Value::OK,
            (Self::Ok, _) => Value::Nil,
            (Self::Values, _) => Value::Array(results.iter().map(value).collect()),
            (Self::Renamed, _) | (Self::RenamedIfAbsent, Outcome::NotFound) => Error::NO_SUCH_KEY.into(),
            (Self::Count | Self::RenamedIfAbsent, _) => Value::count(results.iter().filter(is_done).count()),
            (Self::Length, _) if first.number < 0 => Error::WRONG_TYPE.into(),
            (Self::Number | Self::Length, _) => Value::Integer(first.number),
            (Self::Range(start, end), _) => {
                let value = first.value.unwrap_or_default();
                Value::Bulk(Cow::Borrowed(&value[range(value.len(), start, end)]))
            }
            (Self::Type, Outcome::Done) => {
                let kind = u8::try_from(-first.number).ok().and_then(Kind::from_code);
                Value::status(kind.map_or("string", Kind::name))
            }
            (Self::Type, _) => Value::status("none"),
            (Self::Ttl { .. }, Outcome::Done) if first.expires_at_ms == 0 => Value::Integer(-1),
            (Self::Ttl { unit_ms, is_absolute }, Outcome::Done) => {
                let ms = first
                    .expires_at_ms
                    .saturating_sub(if is_absolute { 0 } else { unix_ms });
                Value::count(ms.saturating_add(unit_ms / 2) / unit_ms)
            }
            (Self::Ttl { .. }, _) => Value::Integer(-2),
        }
    }
}

/// The length of the reply to a transaction that has aborted.
const ABORT_LEN: usize = 4;

/// Whether this is the reply of a transaction that would have returned too much.
#[inline]
pub fn is_too_large(body: &[u8]) -> bool {
    let abort = || TxnReply::decode(body).ok()?.abort;
    body.len() == ABORT_LEN && abort().is_some_and(|abort| abort.reason == Outcome::TooLarge)
}

/// The Redis error for a step that has failed.
pub fn error_of(outcome: Outcome) -> Error {
    match outcome {
        Outcome::WrongType => Error::WRONG_TYPE,
        Outcome::NotANumber => Error::NOT_AN_INTEGER,
        Outcome::Overflow | Outcome::OutOfBounds => Error::OVERFLOW,
        Outcome::OutOfMemory | Outcome::PinLimit => {
            Error::new("OOM command not allowed when used memory > 'maxmemory'.")
        }
        Outcome::ValueTooLarge => Error::new("ERR string exceeds maximum allowed size").of_kind(ErrorKind::TooLong),
        Outcome::TooLarge => Error::from(format!(
            "ERR the command or block reads or builds more than `limits.max_value` and has changed nothing: split it, see {PAGE}"
        ))
        .of_kind(ErrorKind::NeedsPieces),
        _ => format!("ERR {}", outcome.message()).into(),
    }
}
