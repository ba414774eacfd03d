//! Runs procedures in slices, so that a long one yields to the rest of its core.
//!
//! A *brief read* is a unit that its gateway could also send as a request of its own. The results of a procedure that writes are logged, so
//! the procedure ends before a brief read that turns out to have a long reply, or to need more than one slice. If only such reads have run,
//! nothing is logged, and it ends after the long reply instead.
//!
//! A *batch* is a procedure whose units, its *members*, have slots and connections of their own. No member may hold up the
//! others, so the batch ends before one that would wait or pause, or that has a long reply.
//!
//! A later unit of one connection's procedure may change to another slot. The procedure ends before it if the shard does not have that slot,
//! or a long unit has locked it. Only a first unit goes on after a pause, so a unit that becomes long is always in the procedure's own slot.

mod following;

use std::cell::RefCell;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_lua::{Clock, MEMORY_BYTES};
use generation_proto::Limits;
use generation_proto::limits::MAX_LONG_VALUE_LEN;
use generation_proto::placement::Routing;
use siphasher::sip128::SipHasher13;

use self::following::Following;
use super::calls::pieces::Origin;
use super::calls::{Calls, Halt, MAX_REPLY_BYTES, Pending, ScriptCalls};
use super::parcels::{Parcels, Piece, Receipt};
use super::program::{Guard, Item, Kind, Parsed, Program, UnitResult, Watches, take_string};
use super::{Draft, follower, stopped};
use crate::collections::fiber::SpareStack;
use crate::command::{self, Command, counted_keys};
use crate::message::Message;
use crate::parser::{Args, Span};
use crate::plan::{Context, is_too_large};
use crate::rope::{Insert, Rope};
use crate::script::{
    Digest, Execution, INSTRUCTIONS_PER_MICROSECOND, Interpreter, Invocation, Progress, Script, ScriptCache,
    ScriptOwner, Tenure,
};
use crate::value::{Error, ErrorKind, Protocol, Value, put_length};

/// Procedures of one core that may be under way at once. Each has an interpreter, so one slow script holds up no other shard's.
const LANES: usize = 2;

/// The sources that a core keeps for other nodes' procedures, in bytes.
const SOURCE_BYTES: usize = 4 << 20;

/// The work between commands after which a procedure pauses, and after which it starts no further unit, in Lua instructions.
const SLICE_WORK: usize = 200_000;

/// The work that each unit which has ended adds to its procedure's slice, up to a second slice. So a chain of short commands runs whole.
const UNIT_ALLOWANCE: usize = 200;

/// What a piece of a parcel counts as, in Lua instructions.
const PIECE_WORK: usize = 30_000;

/// Bytes of results after which no further unit starts.
const FULL_RESULT_BYTES: usize = 64 << 10;

/// The longest reply of a brief read that is logged, and the most results that it may be the end of, in bytes.
pub const BRIEF_REPLY_BYTES: usize = 4 << 10;
const BRIEF_RESULT_BYTES: usize = 32 << 10;

/// What the procedures of one core share. It stops no unit for its work or its time: its caller does that between slices.
pub struct Runner {
    clock: Clock,
    idle: Vec<Interpreter>,
    /// Each procedure under way holds a clone.
    lanes: Rc<()>,
    sources: ScriptCache,
    seed: u128,
    runs: u64,
    work: usize,
    /// Memory for the next unit.
    replies: Vec<u8>,
    spans: Vec<Span>,
    stack: SpareStack,
    parcels: Rc<RefCell<Parcels>>,
    /// As in [`Context`].
    max_long_len: usize,
    budget_bytes: u64,
    free_bytes: usize,
    /// A command has lacked free memory.
    is_short: bool,
    /// The work between commands after which a procedure pauses.
    slice_work: usize,
}

/// A procedure under way. Dropping it cancels it.
pub struct Run {
    program: Bytes,
    slot: Option<u16>,
    context: Context,
    /// The bytes at the program's end that belong to units which have not started; `None` before the first.
    left: Option<usize>,
    unit: Option<Underway>,
    script: Option<Paused>,
    /// The command of that unit or script that has paused.
    command: Option<Box<Pending>>,
    interpreter: Option<Interpreter>,
    finished: Finished,
    /// It ends with the unit that has paused. That may be long, and nothing shares a long unit's procedure.
    has_paused: bool,
    /// A unit other than a brief read has started.
    may_have_written: bool,
    work: usize,
    messages: Vec<u8>,
    parcel: Option<Box<Delivered>>,
    _lane: Rc<()>,
}

/// A unit that has come as a parcel.
struct Delivered {
    unit: Bytes,
    id: u64,
    /// Where it is kept.
    parcels: Rc<RefCell<Parcels>>,
}

/// A script between two slices.
struct Paused {
    execution: Execution,
    is_read_only: bool,
    /// The database that it has selected.
    database: u8,
}

/// A command or block that has started.
struct Underway {
    /// The items that have not started, within the program.
    items: Range<usize>,
    database: u8,
    is_block: bool,
    /// `Some` for a follower's block.
    following: Option<Following>,
    /// The replies so far, and their number.
    replies: Vec<u8>,
    count: usize,
    /// The stored strings that belong into them, and the bytes of those replies that have a long element.
    inserts: Vec<Insert>,
    long_bytes: usize,
}

/// What a procedure has done.
#[derive(Debug, Default)]
pub struct Finished {
    /// How many of its units have ended. Each has ended with one call of [`Draft::keep`].
    pub units: u16,
    /// Their results, for the gateway.
    pub results: Vec<u8>,
    /// How many of those units are probes that have found a key.
    hints: u16,
}

impl Finished {
    /// Whether its results only tell a gateway where to attempt a blocking command. They do no harm if they are stale or uncommitted.
    pub const fn is_hint(&self) -> bool {
        self.hints > 0 && self.hints == self.units
    }
}

impl Runner {
    /// The most memory that a runner takes, in bytes. Only the procedure that is long has the time to fill a command's room.
    pub const MEMORY_BYTES: usize = LANES * MEMORY_BYTES + SOURCE_BYTES + crate::rows::ROOM_BYTES;

    /// The clock bounds scripts, and `seed` is the secret behind their random numbers.
    pub fn new(clock: Clock, seed: u128) -> Self {
        Self {
            clock,
            idle: Vec::new(),
            lanes: Rc::default(),
            sources: ScriptCache::within(SOURCE_BYTES),
            seed,
            runs: 0,
            work: 0,
            replies: Vec::new(),
            spans: Vec::new(),
            stack: SpareStack::default(),
            parcels: Rc::default(),
            max_long_len: 0,
            budget_bytes: u64::MAX,
            free_bytes: usize::MAX,
            is_short: false,
            slice_work: SLICE_WORK,
        }
    }

    /// Sets [`Setting::max_long_len`](super::Setting::max_long_len) for later procedures.
    pub const fn allow_long_values(&mut self, max_long_len: usize) {
        self.max_long_len = max_long_len;
    }

    /// Drops the parcels that nobody has come for, and takes the memory budget of the node.
    pub fn tick(&mut self, now: Instant, budget_bytes: u64) {
        self.parcels.borrow_mut().expire(now);
        self.budget_bytes = budget_bytes;
    }

    /// Takes a reading of the node's free memory, by which long commands are admitted.
    pub fn set_free_bytes(&mut self, free_bytes: usize) {
        self.parcels.borrow_mut().set_free_bytes(free_bytes);
        self.free_bytes = self.parcels.borrow().free_bytes();
    }

    /// The length of the longest unit that has been arriving as a parcel since the last call, or 0.
    pub fn take_longest_parcel_bytes(&mut self) -> usize {
        self.parcels.borrow_mut().take_longest_bytes()
    }

    /// Whether a command has been refused for lack of free memory since the last call.
    pub const fn take_shortage(&mut self) -> bool {
        std::mem::replace(&mut self.is_short, false)
    }

    /// Notes a shortage of free memory, if that is why a command has failed.
    #[inline]
    fn note_failure(&mut self, value: &Value<'_>) {
        if matches!(value, Value::Error(error) if error.is(ErrorKind::LacksMemory)) {
            self.is_short = true;
        }
    }

    /// A runner whose procedures pause once their commands have taken about so long, if that is sooner than usual.
    #[must_use]
    pub fn slicing(self, slice: Duration) -> Self {
        let work = (slice.as_micros() as usize).saturating_mul(INSTRUCTIONS_PER_MICROSECOND);
        Self {
            slice_work: work.clamp(1, SLICE_WORK),
            ..self
        }
    }

    /// Whether another procedure may start.
    pub fn has_room(&self) -> bool {
        Rc::strong_count(&self.lanes) <= LANES
    }

    /// The work of all procedures so far, in Lua instructions. It wraps.
    pub fn work(&self) -> usize {
        self.work
    }

    /// About how long so much [work](Self::work) takes.
    pub const fn time_of(work: usize) -> Duration {
        Duration::from_micros((work / INSTRUCTIONS_PER_MICROSECOND) as u64)
    }

    /// Starts a procedure on the keys of `slot`. The time is the one that its commands see.
    pub fn start(
        &mut self,
        program: Bytes,
        slot: Option<u16>,
        (limits, routing): (Limits, Routing),
        unix_ms: u64,
    ) -> Run {
        Run {
            program,
            slot,
            context: Context {
                has_partial_reads: true,
                routing,
                limits,
                unix_ms,
                max_long_len: self.max_long_len,
                budget_bytes: self.budget_bytes,
                free_bytes: self.free_bytes,
            },
            left: None,
            unit: None,
            script: None,
            command: None,
            interpreter: None,
            finished: Finished::default(),
            has_paused: false,
            may_have_written: false,
            work: 0,
            messages: Vec::new(),
            parcel: None,
            _lane: Rc::clone(&self.lanes),
        }
    }

    /// Runs a procedure for one slice, on the same draft each time. Returns what it has done once it has ended.
    pub fn advance(&mut self, run: &mut Run, draft: &mut dyn Draft) -> Option<Finished> {
        let bytes = run.program.clone();
        let Some(mut program) = Program::parse(&bytes) else {
            return Some(Finished::default());
        };
        let parcel = program.piece().map(|piece| self.take_piece(piece, run, draft));
        let mut source = &bytes;
        match &parcel {
            None => {}
            Some(Some(unit)) => (program.units, source) = (unit, unit),
            Some(None) => return Some(std::mem::take(&mut run.finished)),
        }
        let mut stack = std::mem::take(&mut self.stack);
        let free_bytes = self.parcels.borrow().free_bytes();
        let mut slice = Slice {
            calls: Calls {
                draft,
                stack: &mut stack,
                pending: run.command.take(),
                context: run.context,
                slot: run.slot,
                database: 0,
                seed: self.draw_seed() as u64,
                work: 0,
                messages: std::mem::take(&mut run.messages),
                asks: program.asks,
                program: &bytes,
                source,
                free_bytes,
                is_in_script: false,
                is_brief: false,
            },
            runner: self,
            run,
            bytes: source,
            program,
            is_batch: false,
        };
        let has_ended = slice.units();
        let work = slice.calls.work;
        (run.messages, run.command) = (slice.calls.messages, slice.calls.pending);
        self.stack = stack;
        (run.work, self.work) = (run.work + work, self.work.wrapping_add(work));
        if !has_ended {
            let reply_bytes = run.unit.as_ref().map_or(0, |unit| unit.replies.len());
            (run.has_paused, run.context.free_bytes) = (true, self.free_bytes.saturating_sub(reply_bytes));
            return None;
        }
        self.idle.extend(run.interpreter.take());
        if run.finished.units > 0 {
            run.drop_parcel();
        }
        Some(std::mem::take(&mut run.finished))
    }

    /// Returns the unit that a piece completes. Otherwise the procedure has ended with the answer to the piece.
    #[cold]
    fn take_piece(&mut self, piece: Piece<'_>, run: &mut Run, draft: &mut dyn Draft) -> Option<Bytes> {
        if let Some(parcel) = &run.parcel {
            return Some(parcel.unit.clone());
        }
        let now = (self.clock)();
        let results = &mut run.finished.results;
        self.work = self.work.wrapping_add(PIECE_WORK);
        if piece.bytes.is_empty() {
            let bytes = self.parcels.borrow_mut().fetch(piece, now);
            UnitResult::Piece(&bytes.unwrap_or_default()).encode(results);
            return None;
        }
        let receipt = self.parcels.borrow_mut().receive(piece, now);
        match receipt {
            Ok(Receipt::Wants(offset)) => UnitResult::NeedsPiece(offset as u32).encode(results),
            Ok(Receipt::Whole(unit)) => {
                run.parcel = Some(Box::new(Delivered {
                    unit: unit.clone(),
                    id: piece.parcel.id,
                    parcels: Rc::clone(&self.parcels),
                }));
                return Some(unit);
            }
            Err(error) => {
                self.is_short |= error.is(ErrorKind::LacksMemory);
                // An empty unit always fits.
                let _ = draft.keep();
                run.finished = run.cut(Some(&error.0));
            }
        }
        None
    }

    /// Fresh bits that no script can derive from those of another.
    fn draw_seed(&mut self) -> u128 {
        self.runs += 1;
        let hasher = SipHasher13::new_with_key(&self.seed.to_le_bytes());
        hasher.hash(&self.runs.to_le_bytes()).as_u128()
    }
}

impl Run {
    /// What it runs.
    pub fn program(&self) -> &[u8] {
        &self.program
    }

    /// Whether it has started a script or a function, and has not ended.
    pub const fn has_script(&self) -> bool {
        self.interpreter.is_some()
    }

    /// How many of its units have ended.
    pub const fn units(&self) -> u16 {
        self.finished.units
    }

    /// Its work so far, in Lua instructions.
    pub const fn work(&self) -> usize {
        self.work
    }

    /// Ends a procedure that has paused, whose current unit the caller takes back. `error` is the reply of that unit. Without one it has
    /// not run.
    pub fn cut(&mut self, error: Option<&str>) -> Finished {
        let mut finished = std::mem::take(&mut self.finished);
        if let Some(error) = error {
            let mut reply = Vec::new();
            Value::Error(error.to_owned().into()).encode(Protocol::Resp2, &mut reply);
            UnitResult::Reply(&reply).encode(&mut finished.results);
            finished.units += 1;
            self.drop_parcel();
        }
        finished
    }

    /// Frees the parcel of a unit that will not run again.
    #[inline]
    fn drop_parcel(&mut self) {
        if let Some(parcel) = self.parcel.take() {
            parcel.parcels.borrow_mut().remove(parcel.id);
        }
    }
}

/// A procedure during one slice.
struct Slice<'a> {
    runner: &'a mut Runner,
    run: &'a mut Run,
    calls: Calls<'a>,
    bytes: &'a [u8],
    program: Program<'a>,
    is_batch: bool,
}

impl<'a> Slice<'a> {
    /// Runs units. Returns whether the procedure has ended, as opposed to paused.
    fn units(&mut self) -> bool {
        loop {
            let ended = match self.run.unit.take() {
                Some(unit) => self.items(unit),
                None => match self.next_unit() {
                    Some(unit) => self.begin(unit),
                    None => return true,
                },
            };
            let halt = match ended {
                Ok(true) => continue,
                Ok(false) if self.is_batch => Halt::NotBrief,
                Ok(false) => return false,
                Err(halt) => halt,
            };
            self.calls.draft.discard();
            self.calls.messages.clear();
            (self.calls.pending, self.calls.is_brief) = (None, false);
            if self.calls.draft.is_deferred() {
                return true;
            }
            let result = match halt {
                Halt::NotBrief => return true,
                Halt::NeedsFullProcedure => UnitResult::NeedsFullProcedure,
                Halt::NeedsSlot(slot) => UnitResult::NeedsSlot(slot),
                Halt::NeedsCounts(ref channels) => UnitResult::NeedsCounts(channels),
                Halt::Failed(error) => {
                    // An empty unit always fits.
                    let _ = self.answer(&Value::Error(error));
                    continue;
                }
            };
            result.encode(&mut self.run.finished.results);
            return true;
        }
    }

    fn next_unit(&mut self) -> Option<&'a [u8]> {
        let units = self.program.units;
        let finished = &self.run.finished;
        let is_full = self.run.has_paused
            || self.work() >= self.slice_work()
            || finished.results.len() >= FULL_RESULT_BYTES
            || finished.units == u16::MAX
            || self.calls.draft.is_full();
        if finished.units > 0 && is_full {
            return None;
        }
        let mut rest = &units[units.len() - self.run.left.unwrap_or(units.len())..];
        let unit = take_string(&mut rest)?;
        self.run.left = Some(rest.len());
        Some(unit)
    }

    /// Starts the unit that was taken last. Returns whether it has ended.
    fn begin(&mut self, unit: &[u8]) -> Result<bool, Halt> {
        let parsed = Parsed::new(unit).ok_or_else(Halt::malformed)?;
        (self.calls.database, self.calls.is_brief) = (parsed.database, parsed.is_brief);
        self.run.may_have_written |= !parsed.is_brief;
        if let Some(member) = parsed.member {
            (self.calls.slot, self.is_batch) = (Some(member.slot), true);
            if !self.calls.draft.admit_member(member) {
                return Err(Halt::NotBrief);
            }
        }
        if let Some(slot) = parsed.slot {
            if self.run.finished.units == 0 {
                return Err(Halt::malformed());
            }
            self.calls.slot = Some(slot);
            if !self.calls.draft.admit_slot(slot) {
                return Err(Halt::NotBrief);
            }
        }
        let is_block = match parsed.kind {
            _ if self.program.is_followers => return self.begin_following(parsed),
            Kind::Transaction => {
                let body = self.calls.transaction(parsed.rest)?.to_vec();
                if parsed.is_brief && is_too_large(&body) {
                    return Err(Halt::NotBrief);
                }
                // Its gateway may send it again in another form, which later units must not overtake.
                self.run.has_paused |= is_too_large(&body);
                return self.end(UnitResult::Transaction(&body), body.len());
            }
            Kind::Load => {
                if let Some(value) = self.calls.load(parsed.rest, self.program.protocol)? {
                    return self.answer(&value);
                }
                self.run.unit = Some(self.underway(0..0, parsed.database, false));
                return Ok(false);
            }
            Kind::Block(watches) => {
                let is_probe = watches.guard == Guard::Probe;
                if !self.is_unchanged(watches)? {
                    self.run.finished.hints += u16::from(is_probe);
                    return self.answer(&Value::NilArray);
                }
                true
            }
            Kind::Command => false,
        };
        let end = self.bytes.len() - self.run.left.unwrap_or(0);
        let unit = self.underway(end - parsed.rest.len()..end, parsed.database, is_block);
        self.items(unit)
    }

    /// As [`Slice::begin`], for a follower's block.
    #[cold]
    fn begin_following(&mut self, parsed: Parsed<'_>) -> Result<bool, Halt> {
        let database = parsed.database;
        let end = self.bytes.len() - self.run.left.unwrap_or(0);
        let items = end - parsed.rest.len()..end;
        match Following::begin(parsed, &mut self.calls)? {
            ControlFlow::Break(reply) => self.answer(&reply),
            ControlFlow::Continue(following) => {
                let mut unit = self.underway(items, database, true);
                unit.following = Some(following);
                self.items(unit)
            }
        }
    }

    fn underway(&mut self, items: Range<usize>, database: u8, is_block: bool) -> Underway {
        Underway {
            items,
            database,
            is_block,
            following: None,
            replies: std::mem::take(&mut self.runner.replies),
            count: 0,
            inserts: Vec::new(),
            long_bytes: 0,
        }
    }

    fn is_unchanged(&mut self, watches: Watches<'_>) -> Result<bool, Halt> {
        if matches!(watches.guard, Guard::Term(term_id) if !self.calls.draft.is_in_term(term_id)) {
            return Ok(false);
        }
        self.calls.database = watches.database;
        let mut absences = watches.absences.iter().copied().map(u64::from_le_bytes);
        for (key, version) in watches {
            let absent_at = if version == 0 { absences.next() } else { None };
            if self.calls.version(key)? != version
                || absent_at.is_some_and(|index| self.calls.draft.may_be_written_after(self.calls.database, key, index))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Runs a unit's items. Returns whether it has ended.
    fn items(&mut self, mut unit: Underway) -> Result<bool, Halt> {
        while self.run.script.is_some() || self.calls.pending.is_some() || !unit.items.is_empty() {
            self.calls.database = unit.database;
            let before = unit.replies.len();
            let has_ended = match self.run.script.take() {
                Some(paused) => {
                    self.calls.database = paused.database;
                    let value = self.lua(paused.is_read_only, |lua, calls| lua.resume(paused.execution, calls))?;
                    unit.add(value, self.program.protocol)
                }
                None if self.calls.pending.is_some() => unit.add(self.calls.resume()?, self.program.protocol),
                None if self.calls.work >= self.slice_work() || self.calls.draft.wants_pause() => false,
                None => self.item(&mut unit)?,
            };
            if unit.replies.len() - before > self.calls.context.limits.max_value_len || !unit.inserts.is_empty() {
                self.note_long_reply(&mut unit, before)?;
            }
            if let Some(following) = unit.following {
                let reply = (&mut unit.replies, &mut unit.inserts);
                following.take_reply(reply, (before, unit.count), &self.calls.context.limits)?;
            }
            if unit.replies.len() + self.calls.messages.len() > MAX_REPLY_BYTES + unit.long_bytes {
                self.check_reply_room(&unit)?;
            }
            if !has_ended {
                self.run.unit = Some(unit);
                return Ok(false);
            }
        }
        self.calls.check_counts()?;
        if unit.is_block {
            let len = unit.replies.len();
            put_length(&mut unit.replies, b'*', unit.count);
            let head_len = unit.replies.len() - len;
            unit.replies.rotate_right(head_len);
            unit.inserts.iter_mut().for_each(|insert| insert.at += head_len);
        }
        if unit.replies.len() + self.calls.messages.len() > MAX_REPLY_BYTES || !unit.inserts.is_empty() {
            self.post(&mut unit)?;
        }
        let reply = &unit.replies[..];
        let messages = &std::mem::take(&mut self.calls.messages)[..];
        let result = match messages {
            [] => UnitResult::Reply(reply),
            _ => UnitResult::Published { reply, messages },
        };
        let ended = self.end(result, reply.len() + messages.len());
        if unit.replies.capacity() <= FULL_RESULT_BYTES {
            unit.replies.clear();
            self.runner.replies = unit.replies;
        }
        ended
    }

    /// Checks that a reply may go on growing beyond one message.
    #[cold]
    fn check_reply_room(&self, unit: &Underway) -> Result<(), Halt> {
        let len = unit.replies.len();
        let may_be_parcel = Message::decode_all(&self.calls.messages).next().is_none();
        let limit = MAX_REPLY_BYTES + if may_be_parcel { MAX_LONG_VALUE_LEN } else { 0 };
        if len + self.calls.messages.len() > limit + unit.long_bytes {
            return Err(stopped(&format_args!("its reply exceeded {limit} bytes")).into());
        }
        self.calls.check_reply_memory(len)
    }

    /// Takes note of the long values in the reply that starts at this position.
    #[cold]
    fn note_long_reply(&mut self, unit: &mut Underway, start: usize) -> Result<(), Halt> {
        if self.calls.context.has_long_values() && unit.replies.len() - start > self.calls.context.limits.max_value_len
        {
            unit.long_bytes = MAX_LONG_VALUE_LEN.min(unit.long_bytes + unit.replies.len() - start);
            // The next reply is appended, which copies those before it. The last reading may not have seen this one.
            self.calls.context.free_bytes = self.runner.free_bytes.saturating_sub(2 * unit.replies.len() - start);
            if unit.replies.len() > MAX_REPLY_BYTES && !unit.items.is_empty() {
                self.check_reply_room(unit)?;
            }
        }
        let limit = 2 * MAX_LONG_VALUE_LEN + MAX_REPLY_BYTES;
        if unit.rope().len_bytes() > limit {
            return Err(stopped(&format_args!("its reply exceeded {limit} bytes")).into());
        }
        Ok(())
    }

    /// Makes a parcel of a unit's reply and puts a reference in its place, unless one message holds it and it has no
    /// long string. The counts of a unit's messages are written into its reply, which therefore has to be whole.
    #[cold]
    fn post(&mut self, unit: &mut Underway) -> Result<(), Halt> {
        let len = unit.rope().len_bytes();
        let mut reply = Vec::new();
        let publishes = Message::decode_all(&self.calls.messages).next().is_some();
        if publishes && len + self.calls.messages.len() > MAX_REPLY_BYTES {
            return Err(stopped(&format_args!(
                "it publishes, and its reply exceeded {MAX_REPLY_BYTES} bytes"
            ))
            .into());
        }
        if publishes && !unit.inserts.is_empty() && unit.is_block {
            return Err(stopped(&"a block that publishes cannot return a long value: use a separate command").into());
        }
        let is_long = |insert: &Insert| insert.range.len() > self.calls.context.limits.max_value_len;
        if unit.inserts.is_empty() && len + self.calls.messages.len() <= MAX_REPLY_BYTES {
            return Ok(());
        }
        if publishes || (len + self.calls.messages.len() <= MAX_REPLY_BYTES && !unit.inserts.iter().any(is_long)) {
            unit.rope().read(0..len, &mut reply);
        } else {
            let id = self.runner.draw_seed() as u64;
            let now = (self.runner.clock)();
            let contents = (std::mem::take(&mut unit.replies), std::mem::take(&mut unit.inserts));
            let posted = self.runner.parcels.borrow_mut().post(id, contents, now);
            posted.map_err(Halt::Failed)?.encode(&mut reply);
        }
        unit.replies = reply;
        Ok(())
    }

    /// Starts a unit's next item. Returns whether that has ended.
    fn item(&mut self, unit: &mut Underway) -> Result<bool, Halt> {
        let mut rest = &self.bytes[unit.items.clone()];
        let mut spans = std::mem::take(&mut self.runner.spans);
        let value = match Item::take(&mut rest, &mut spans).ok_or_else(Halt::malformed)? {
            Item::Reply(reply) => Some(Value::Encoded(reply.into())),
            Item::Steps(shape, body) => self
                .calls
                .in_pieces(Origin::Steps(shape, body.to_vec()), self.program.protocol)?,
            Item::Plain(shape, step) => Some(self.calls.plain(step, shape)?),
            Item::Move(step) => Some(self.calls.move_step(step, &unit.replies)?),
            Item::Select(database) => {
                unit.database = database;
                Some(Value::OK)
            }
            Item::Command(args) => {
                let command = Command::of(args).map_err(Halt::Failed)?;
                match command.spec().kind {
                    command::Kind::Script => self.script(command, args)?,
                    command::Kind::Server if command.is_keyspace() => {
                        self.calls.keyspace(command, args, self.program.protocol)?
                    }
                    command::Kind::Server if command.publishes() => {
                        Some(self.calls.publish(command, args, Some(unit.replies.len() as u32))?)
                    }
                    command::Kind::Server => return Err(Halt::malformed()),
                    command::Kind::Read | command::Kind::Write | command::Kind::Constant => {
                        self.calls.command(command, args, self.program.protocol)?
                    }
                }
            }
        };
        if let Some(value) = &value {
            self.runner.note_failure(value);
        }
        let has_ended = unit.add(value, self.program.protocol);
        unit.items.start = unit.items.end - rest.len();
        if spans.capacity() <= 256 {
            self.runner.spans = spans;
        }
        Ok(has_ended)
    }

    /// Starts a script. Returns its reply, unless it has paused.
    fn script(&mut self, command: Command, args: Args<'_>) -> Result<Option<Value<'static>>, Halt> {
        counted_keys(args).map_err(Halt::Failed)?;
        if command.calls_function() {
            return self.function(command, args);
        }
        let script = self.source(args.at(1), Script::new)?;
        let is_read_only = script.flags().no_writes || command == Command::EvalShaRo;
        let invocation = Invocation {
            script: &script,
            args,
            protocol: self.program.protocol,
            seed: self.runner.draw_seed(),
        };
        self.lua(is_read_only, |lua, calls| lua.start(invocation, calls))
    }

    /// Starts a function of a library. Returns its reply, unless it has paused.
    fn function(&mut self, command: Command, args: Args<'_>) -> Result<Option<Value<'static>>, Halt> {
        let digest = args.at(1).get(..Digest::LEN).ok_or_else(Halt::malformed)?;
        let library = self.source(digest, |source| Ok(Script::library(source)?.1))?;
        let invocation = Invocation {
            script: &library,
            args,
            protocol: self.program.protocol,
            seed: self.runner.draw_seed(),
        };
        self.lua(command == Command::FcallRo, |lua, calls| {
            lua.start_function(invocation, calls)
        })
    }

    fn source(&mut self, digest: &[u8], parse: fn(&[u8]) -> Result<Script, Error>) -> Result<Arc<Script>, Halt> {
        if let Some(known) = self.runner.sources.get(digest) {
            return Ok(known);
        }
        if let Some(routine) = follower::routine(digest).filter(|_| self.program.is_followers) {
            return Ok(Arc::clone(routine));
        }
        let source = self.program.source(digest).ok_or(Halt::NeedsFullProcedure)?;
        self.calls.work += source.len() / 2;
        Ok(self.runner.sources.insert(
            parse(source).map_err(Halt::Failed)?,
            ScriptOwner::of(None),
            Tenure::Passing,
        ))
    }

    /// Runs one slice of a script. Returns its reply, unless it has paused.
    fn lua(
        &mut self,
        is_read_only: bool,
        go: impl FnOnce(&mut Interpreter, &mut ScriptCalls<'_, '_>) -> Progress,
    ) -> Result<Option<Value<'static>>, Halt> {
        let runner = &mut *self.runner;
        let interpreter = self.run.interpreter.get_or_insert_with(|| {
            let idle = runner.idle.pop();
            idle.unwrap_or_else(|| Interpreter::new(Rc::clone(&runner.clock)).unbounded())
        });
        self.calls.is_in_script = true;
        let mut calls = ScriptCalls {
            pause_at: self.calls.work + runner.slice_work,
            calls: &mut self.calls,
            is_read_only,
            halt: None,
        };
        let before = interpreter.instructions();
        let progress = go(interpreter, &mut calls);
        let halt = calls.halt;
        self.calls.is_in_script = false;
        self.calls.work += interpreter.instructions().wrapping_sub(before);
        match (progress, halt) {
            (_, Some(halt)) => Err(halt),
            (Progress::Stopped(error), None) => Err(Halt::Failed(error)),
            (Progress::Done(value), None) => Ok(Some(value)),
            (Progress::Paused(execution), None) => {
                self.run.script = Some(Paused {
                    execution,
                    is_read_only,
                    database: self.calls.database,
                });
                Ok(None)
            }
        }
    }

    fn answer(&mut self, value: &Value<'_>) -> Result<bool, Halt> {
        self.runner.note_failure(value);
        let mut reply = Vec::new();
        value.encode(self.program.protocol, &mut reply);
        self.end(UnitResult::Reply(&reply), reply.len())
    }

    /// Ends a unit with its writes.
    fn end(&mut self, result: UnitResult<'_>, len: usize) -> Result<bool, Halt> {
        if self.calls.is_brief
            && (len > BRIEF_REPLY_BYTES || self.run.finished.results.len() + len > BRIEF_RESULT_BYTES)
        {
            if self.run.may_have_written {
                return Err(Halt::NotBrief);
            }
            self.run.has_paused = true;
        }
        if len > FULL_RESULT_BYTES && self.is_batch {
            return Err(Halt::NotBrief);
        }
        self.calls.draft.keep()?;
        self.calls.work += len / 16;
        if self.run.finished.units == 0 {
            // The results of short writes are shorter than their units, so one allocation holds them all.
            let expected_bytes = (len + self.program.units.len()).min(BRIEF_REPLY_BYTES);
            self.run.finished.results.reserve(expected_bytes);
        }
        result.encode(&mut self.run.finished.results);
        self.run.finished.units += 1;
        Ok(true)
    }

    /// The work after which the procedure pauses, and starts no further unit.
    fn slice_work(&self) -> usize {
        let usual = self.runner.slice_work;
        usual + usual.min(UNIT_ALLOWANCE * usize::from(self.run.finished.units))
    }

    /// The procedure's work so far.
    fn work(&self) -> usize {
        self.run.work + self.calls.work
    }
}

impl Underway {
    fn rope(&self) -> Rope<'_> {
        Rope {
            bytes: &self.replies,
            inserts: &self.inserts,
        }
    }

    /// Takes an item's reply, and returns whether there was one.
    fn add(&mut self, value: Option<Value<'_>>, protocol: Protocol) -> bool {
        let Some(value) = value else { return false };
        value.encode_sharing(protocol, (&mut self.replies, &mut self.inserts), &|_| None);
        self.count += 1;
        true
    }
}
