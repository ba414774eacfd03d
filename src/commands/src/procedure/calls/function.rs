//! Runs a command's function on a unit's draft: in one piece if that is short, and otherwise on a fiber, [in slices](crate::collections::pace).

use super::{Calls, Halt, Pending, Started};
use crate::collections::fiber::{Fiber, OwnedKey};
use crate::collections::pace::{Keys, SLICE_WORK, WINDOW, window};
use crate::collections::{Access, Call, Handler, Keyspace, NoKeys};
use crate::command::{Command, Flags, Kind, Price};
use crate::parser::{Args, OwnedArgs};
use crate::procedure::events::Edits;
use crate::procedure::program::spans_slots;
use crate::procedure::query::without_keys;
use crate::procedure::stopped;
use crate::value::{Error, ErrorKind, Protocol, Value};

/// What a call and the opening of a key count as, in Lua instructions, and the bytes of keys that count as one.
const CALL_WORK: usize = 100;
const KEY_WORK: usize = 30;
const BYTES_PER_WORK: usize = 16;

/// The bytes of arguments with which a function may run in one piece.
const SHORT_BYTES: usize = 256 << 10;

/// The work after which a read in one piece is started again on a fiber, and the least budget of a fiber's turn.
const SHORT_WORK: usize = SLICE_WORK / 8;

/// What a function is to do.
#[derive(Clone, Copy)]
pub(super) struct Function {
    pub(super) handler: Handler,
    /// `None` for the load of a collection, whose first argument is its key.
    pub(super) command: Option<Command>,
    pub(super) protocol: Protocol,
}

/// How a function has ended.
struct Ended {
    result: Result<Value<'static>, Error>,
    has_edited: bool,
    work: usize,
    /// As [`Call::noted`].
    noted: Vec<usize>,
}

/// A function between two slices.
pub(in crate::procedure) struct Sliced {
    function: Function,
    fiber: Fiber<Ended>,
    /// The keys that it has open.
    keys: Vec<OwnedKey>,
    /// Its edits so far and its arguments, if the procedure wants keyspace events.
    events: Option<(Edits, OwnedArgs)>,
}

#[inline]
fn has_short_arguments(args: Args<'_>) -> bool {
    args.len() <= WINDOW && args.len_bytes() <= SHORT_BYTES
}

impl Command {
    /// Whether a write runs in one piece, whatever its keys hold. The exception is a step that turns out to need a long string in pieces.
    #[inline]
    pub fn never_pauses(self, args: Args<'_>) -> bool {
        match self.spec().price {
            Price::Short => has_short_arguments(args),
            Price::Counted => args.len() == 2 && has_short_arguments(args),
            Price::Long => false,
        }
    }
}

impl Function {
    #[inline]
    fn keys(self, args: Args<'_>, database: u8) -> Vec<(u8, &[u8], Access)> {
        match self.command {
            Some(command) => command.uses(args, database).collect(),
            None => vec![(database, args.at(0), Access::Write)],
        }
    }

    /// The budget with which it is tried in one piece, if it is.
    #[inline]
    fn budget(self, args: Args<'_>) -> Option<usize> {
        let command = self.command?;
        match command.spec().kind {
            Kind::Read => has_short_arguments(args).then_some(SHORT_WORK),
            _ => command.never_pauses(args).then_some(usize::MAX),
        }
    }

    #[inline]
    fn inspects(self) -> bool {
        self.command.is_some_and(|command| command.spec().has(Flags::INSPECTS))
    }

    fn name(self) -> &'static str {
        self.command.map_or("", |command| command.spec().name)
    }

    #[inline]
    fn run(self, call: &mut Call<'_>) -> Ended {
        let result = (self.handler)(call).and_then(|reply| reply.into_value(call));
        Ended {
            result: call.unless_deferred(result),
            has_edited: call.has_edited,
            work: call.work.get(),
            noted: std::mem::take(&mut call.noted),
        }
    }
}

impl Calls<'_> {
    /// Starts a function, whose keys are of a valid length. Its own errors are its reply, unless it has edited a key.
    #[inline]
    pub(super) fn start(&mut self, function: Function, args: Args<'_>) -> Started {
        let keys: &[_] = match function.command.and_then(Command::use_of_only_key) {
            Some(access) => &[(self.database, args.at(1), access)],
            None => &function.keys(args, self.database),
        };
        if let ([(_, [], _), others @ ..], Some(command)) = (keys, function.command)
            && others.iter().all(|(_, key, _)| key.is_empty())
        {
            let setting = self.context.setting(self.database, 0);
            return Ok(Some(without_keys(command, args, setting, function.protocol)));
        }
        for &(database, key, _) in keys.iter().take(1 + WINDOW) {
            if database == self.database {
                self.check_slot(key)?;
            } else if self.slot != Some(self.context.routing.placement.slot_of(database, key))
                && !spans_slots(self.program)
            {
                return Ok(Some(Error::OTHER_PLACEMENT.into()));
            } else if !self.draft.covers(database) {
                return Err(Halt::NeedsFullProcedure);
            }
        }
        self.work += CALL_WORK;
        let setting = self.context.setting(self.database, self.draw_seed());
        if let Some(budget) = function.budget(args) {
            let mut ended = None;
            let mut edits = self.asks.wants_events.then(Edits::default);
            let mut run = |keys: &mut dyn Keyspace| {
                let mut call = Call::new(
                    Keys::Whole(keys),
                    (function.name(), args),
                    (setting, function.protocol),
                    budget,
                );
                ended = Some(function.run(&mut call));
            };
            match *keys {
                [(database, key, _)] if function.inspects() => self.draft.inspect_key(database, key, &mut run)?,
                _ => self.with_keys(keys, edits.as_mut(), &mut run)?,
            }
            match ended.ok_or_else(Halt::malformed)? {
                ended
                    if ended
                        .result
                        .as_ref()
                        .is_err_and(|error| error.is(ErrorKind::NeedsSlices)) =>
                {
                    self.work += ended.work;
                }
                ended => {
                    if let Some(edits) = &edits {
                        self.log_edits((function, args), edits, &ended);
                    }
                    return self.end(function, ended);
                }
            }
        }
        if self.is_brief {
            return Err(Halt::NotBrief);
        }
        let events = self
            .asks
            .wants_events
            .then(|| (Edits::default(), args.kept_in(self.source)));
        let args = args.kept_in(self.source);
        let keys = window(keys, 0);
        let fiber = Fiber::new(self.stack, move |lease, budget| {
            let (args, keys) = (args.args(), function.keys(args.args(), setting.database));
            let mut call = Call::new(
                Keys::Lent(lease, &keys),
                (function.name(), args),
                (setting, function.protocol),
                budget,
            );
            call.open_all(keys.len()).expect("invariant: a fiber can pause");
            function.run(&mut call)
        });
        let fiber = fiber.map_err(|error| stopped(&format_args!("its stack could not be mapped: {error}")))?;
        self.advance(Sliced {
            function,
            fiber,
            keys,
            events,
        })
    }

    /// Runs a fiber until it ends or the slice is over.
    pub(super) fn advance(&mut self, mut sliced: Sliced) -> Started {
        let end = self.end_of_slice();
        loop {
            let keys: Vec<_> = sliced
                .keys
                .iter()
                .map(|(database, key, access)| (*database, &key[..], *access))
                .collect();
            self.work += keys
                .iter()
                .map(|(_, key, _)| KEY_WORK + key.len() / BYTES_PER_WORK)
                .sum::<usize>();
            let budget = end.saturating_sub(self.work).max(SHORT_WORK);
            let mut turn = None;
            let edits = sliced.events.as_mut().map(|(edits, _)| edits);
            self.with_keys(&keys, edits, &mut |keys| turn = Some(sliced.fiber.resume(keys, budget)))?;
            let pause = match turn.ok_or_else(Halt::malformed)? {
                Ok(ended) => {
                    sliced.fiber.retire(self.stack);
                    if let Some((edits, args)) = &sliced.events {
                        self.log_edits((sliced.function, args.args()), edits, &ended);
                    }
                    return self.end(sliced.function, ended);
                }
                Err(pause) => pause,
            };
            self.work += pause.work;
            if let Some(keys) = pause.keys {
                let slot_of = |(database, key, _): &OwnedKey| self.context.routing.placement.slot_of(*database, key);
                if keys
                    .iter()
                    .any(|key| !key.1.is_empty() && Some(slot_of(key)) != self.slot)
                {
                    return Err(Halt::Failed(Error::CROSS_SLOT));
                }
                sliced.keys = keys;
            }
            if self.work >= end {
                return self.postpone(Pending::Function(sliced));
            }
        }
    }

    #[inline]
    fn with_keys(
        &mut self,
        keys: &[(u8, &[u8], Access)],
        edits: Option<&mut Edits>,
        run: &mut dyn FnMut(&mut dyn Keyspace),
    ) -> Result<(), String> {
        if keys.is_empty() {
            run(&mut NoKeys);
            return Ok(());
        }
        match edits {
            None => self.draft.with_keys(keys, run),
            Some(edits) => self
                .draft
                .with_keys(keys, &mut |keyspace| edits.record(keys, keyspace, run)),
        }
    }

    #[cold]
    fn log_edits(&mut self, (function, args): (Function, Args<'_>), edits: &Edits, ended: &Ended) {
        if let Some(command) = function.command {
            let keys = function.keys(args, self.database);
            self.log()
                .add_command((command, args), &keys, &edits.changes(&keys, &ended.noted));
        }
    }

    #[inline]
    fn end(&mut self, function: Function, ended: Ended) -> Started {
        self.work += ended.work;
        if function.command.is_some_and(|command| command.has(Flags::TAKES_JOBS)) {
            self.draft.admit_to_reserve();
        }
        match ended.result {
            Err(error) if ended.has_edited => Err(Halt::Failed(error)),
            result => Ok(Some(result.unwrap_or_else(Value::Error))),
        }
    }
}
