//! A *round* is the procedures that share a log entry. They run one after the other, so each sees what those before it wrote.
//!
//! # Invariants
//! - A unit that pauses behind others of its procedure is taken back, and comes again as the first of another procedure.
//! - A first unit that pauses becomes [long](super::long_running). If it cannot, it is *suspended*: the entry stays open for
//!   it, for a short while, and takes more of its writes than usual. Only one that outgrows that waits until it can be
//!   long.
//! - Nothing follows a long unit's step in its entry, so that watchers can be told of all entries before the next one.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use generation_commands::libraries;
use generation_commands::procedure::numbered::{NUMBER_USED, is_numbered};
use generation_commands::procedure::{Finished, is_retry, spans_slots, statuses, visit_uses};
use generation_engine::Need;
use generation_engine::atomic::Answer;
use generation_engine::machine::{Reply, Standing};
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::diagnostics::Key;
use generation_proto::{Opcode, Status};

use super::draft::{FULL_KEYS, Fate, Work};
use super::fairness::Permit;
use super::long_running::{Basis, Long, Step, overtime};
use super::running::{Running, Tools, decide};
use super::wait_queues::WaitQueues;
use super::{Queued, answer_at_once, catalog};
use crate::service::execute::BULK_BYTES;
use crate::service::waiting::Increase;
use crate::shard::entry::Entry;
use crate::shard::group::{Refused, Token};
use crate::shard::timing::Described;
use crate::shard::writer::{ExtraUnits, Landing, Page};

/// Procedures of a round, and the bytes of their results after which it takes no more.
const MAX_PROCEDURES: usize = 1_024;
const MAX_RESULT_BYTES: usize = 1 << 20;

/// How long a procedure may stay suspended.
const SUSPENDED_TIME: Duration = Duration::from_millis(250);

/// The bytes of stored replies that a procedure may acknowledge without a log entry.
const UNLOGGED_ACKNOWLEDGEMENT_BYTES: u64 = 16 << 10;

/// What a round works with in one turn.
pub(super) struct Turn<'a, 'b, 's> {
    pub(super) tools: &'a mut Tools<'b, 's>,
    pub(super) wait_queues: &'a mut WaitQueues,
    pub(super) long: &'a mut Option<Box<Long>>,
    /// The core's right to run a long procedure.
    pub(super) permit: &'a mut Permit,
    pub(super) spare: &'a mut Option<Box<Work>>,
    /// The runner's work at which no further procedure starts.
    pub(super) work: (usize, usize),
    pub(super) basis: Basis,
    /// Why bulk writes are refused, if they are.
    pub(super) throttled: Option<Refused>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Round {
    pub(super) landings: Vec<Landing<Token>>,
    pub(super) extra: ExtraUnits,
    result_bytes: usize,
    /// When its first procedure came, and what that has written.
    first: Option<(Instant, Option<Described>)>,
    pub(super) suspended: Option<Running>,
    /// A procedure has been suspended in it, so its time is too old for another.
    has_paused: bool,
    /// Procedures that have found no room, each with what it needs.
    pub(super) deferred: Vec<(Queued, Box<Need>)>,
    /// What the long procedure asks for.
    pub(super) increase: Option<Increase>,
    /// A procedure has had to wait for a move, or for the right to begin one.
    pub(super) has_met_move: bool,
}

impl Round {
    /// Who waits for its procedures.
    pub(super) fn origins(&self) -> impl Iterator<Item = Origin> {
        let others = self
            .suspended
            .iter()
            .map(|suspended| &suspended.procedure)
            .chain(self.deferred.iter().map(|(procedure, _)| procedure));
        let landings = self.landings.iter().filter_map(|landing| landing.token.origin());
        landings.chain(others.map(|procedure| procedure.origin))
    }

    /// Runs procedures in the open entry, and then a step of the long one unless it `waits`.
    pub(super) fn run(&mut self, page: &mut Page<'_>, turn: &mut Turn<'_, '_, '_>, waits: bool) {
        let had_long = turn.long.is_some();
        if let Some(suspended) = self.suspended.take() {
            self.advance(suspended, &mut page.entry, turn);
        }
        let is_starved = !waits && turn.long.as_ref().is_some_and(|long| long.is_starved);
        while !is_starved && self.has_room(&page.entry, turn) && had_long == turn.long.is_some() {
            let is_locked = |procedure: &Queued| {
                let shard = page.entry.machine.shard();
                (shard.has_slot_lock() && (shard.is_scope_locked(procedure.scope()) || spans_slots(&procedure.program)))
                    || (procedure.is_long && !may_be_long(&page.entry, turn.permit))
            };
            let Some(procedure) = turn.wait_queues.pop(turn.tools.executor.moment.now, is_locked) else {
                break;
            };
            if let Some(running) = self.start(procedure, page, turn) {
                self.advance(running, &mut page.entry, turn);
            }
        }
        let has_room = page.entry.extent().0 < turn.tools.terms.full_bytes() && page.entry.extent().1 < 2 * FULL_KEYS;
        if let Some(long) = turn.long.as_mut().filter(|_| self.suspended.is_none()) {
            long.is_starved = had_long && !has_room;
        }
        if let Some(mut long) = turn
            .long
            .take_if(|_| had_long && self.suspended.is_none() && has_room && !waits)
        {
            let step = long.step(&mut page.entry, turn.tools);
            self.stepped(long, step, &mut page.entry, turn);
        }
        if let Some((since, first)) = self.first.take() {
            page.describe(since, first);
        }
    }

    fn has_room(&self, entry: &Entry<'_>, turn: &Turn<'_, '_, '_>) -> bool {
        let (before, most) = turn.work;
        let (len_bytes, positions) = entry.extent();
        let runner = &*turn.tools.runner;
        !self.has_paused
            && runner.has_room()
            && runner.work().wrapping_sub(before) < most
            && self.landings.len() < MAX_PROCEDURES
            && self.result_bytes < MAX_RESULT_BYTES
            // The other half is for the long procedure.
            && len_bytes < turn.tools.terms.full_bytes() / (1 + usize::from(turn.long.is_some()))
            && positions < FULL_KEYS
    }

    /// Starts a procedure, unless it is dealt with otherwise.
    fn start(&mut self, mut procedure: Queued, page: &mut Page<'_>, turn: &mut Turn<'_, '_, '_>) -> Option<Running> {
        let terms = turn.tools.terms;
        let entry = &mut page.entry;
        // It has waited while the shard was split.
        if procedure.slot.is_some_and(|slot| !entry.shard().ownership().has(slot)) {
            let replies = &mut *turn.tools.executor.replies;
            replies.not_executed(terms.shard, procedure.origin, Refused::Splitting);
            return None;
        }
        let standing = procedure.session.map(|session| entry.machine.standing(&session));
        let must_log = match standing {
            None => false,
            Some(Standing::Decided) => true,
            // An earlier attempt may still be on its way, and must find its number used up.
            Some(Standing::New { acknowledged_bytes }) => {
                acknowledged_bytes > UNLOGGED_ACKNOWLEDGEMENT_BYTES
                    || (is_retry(&procedure.program) && !active(Mutant::RetryUnlogged))
            }
        };
        if terms.is_read_only && (must_log || procedure.is_load || procedure.need.is_some()) {
            let replies = &mut *turn.tools.executor.replies;
            replies.not_executed(terms.shard, procedure.origin, Refused::ReadOnly);
            return None;
        }
        if standing == Some(Standing::Decided) && is_numbered(&procedure.program) {
            let replies = &mut *turn.tools.executor.replies;
            replies.refuse(procedure.origin, Status::InvalidArgument, NUMBER_USED);
            return None;
        }
        if standing == Some(Standing::Decided) {
            self.landings.push(decide(&procedure, entry));
            return None;
        }
        if libraries::is_request(&procedure.program) {
            let (landing, result_bytes) = catalog::execute(&procedure, entry, terms, turn.tools.executor.replies)?;
            self.landings.push(landing);
            self.result_bytes += result_bytes;
            return None;
        }
        if procedure.need.as_mut().is_some_and(|need| !entry.evict(need)) || entry.extent().1 >= 2 * FULL_KEYS {
            turn.wait_queues.push_front(procedure, turn.tools.executor.moment.now);
            self.has_paused = true;
            return None;
        }
        let work = turn.spare.take().unwrap_or_default();
        let running = Running::start(procedure, work, Some(entry), turn.tools);
        Some(Running { must_log, ..running })
    }

    /// Runs a slice of a procedure that is not long.
    fn advance(&mut self, mut running: Running, entry: &mut Entry<'_>, turn: &mut Turn<'_, '_, '_>) {
        if let Some(finished) = running.advance(Some(entry), turn.tools) {
            return self.end(running, &finished, entry, turn);
        }
        let now = turn.tools.executor.moment.now;
        let error = overtime(&running, turn.tools);
        if running.run.units() > 0 {
            let finished = running.cut(Some(entry), None);
            self.end(running, &finished, entry, turn);
        } else if let Some(error) = error {
            let finished = running.cut(Some(entry), Some(&error));
            self.end(running, &finished, entry, turn);
        } else if may_be_long(entry, turn.permit) {
            turn.permit.take(now);
            let mut long = Box::new(Long::new(running, turn.basis, Some(entry)));
            let step = long.pause(entry, turn.tools);
            self.has_paused = true;
            self.stepped(long, step, entry, turn);
        } else if running.since + SUSPENDED_TIME <= now
            || (running.work.is_part_due(turn.tools.terms) && !running.work.may_stretch(turn.tools.terms))
        {
            running.undo(entry);
            running.procedure.is_long = true;
            turn.wait_queues.push_front(running.procedure, now);
        } else {
            running.work.is_stretched = true;
            (self.suspended, self.has_paused) = (Some(running), true);
        }
    }

    fn stepped(&mut self, long: Box<Long>, step: Step, entry: &mut Entry<'_>, turn: &mut Turn<'_, '_, '_>) {
        match step {
            Step::GoesOn => return *turn.long = Some(long),
            Step::Borrows(increase) => return (self.increase, *turn.long) = (Some(increase), Some(long)),
            Step::Landed(landing) => {
                turn.tools.executor.stats.writes += 1;
                self.landings.push(landing);
            }
            Step::Ended(finished) => self.end(long.running, &finished, entry, turn),
        }
        entry.shard().hold(None);
        turn.permit.release(turn.tools.executor.moment.now);
    }

    /// Logs a procedure that has ended, unless it has to run again.
    fn end(&mut self, mut running: Running, finished: &Finished, entry: &mut Entry<'_>, turn: &mut Turn<'_, '_, '_>) {
        let terms = turn.tools.terms;
        let executor = &mut *turn.tools.executor;
        let len_bytes = running.work.effects.len_bytes();
        let is_bulk = running.work.effects.changes() > 0 && entry.extent().0 + len_bytes > BULK_BYTES;
        match (
            std::mem::take(&mut running.work.fate),
            turn.throttled.filter(|_| is_bulk),
        ) {
            _ if finished.units == 0 && running.work.moving.is_blocked() => {
                self.has_met_move = true;
                executor.replies.behind_move(running.procedure.origin);
            }
            (Fate::Deferred(need), _) if finished.units == 0 => {
                // Only parts are sure to fit the log.
                running.procedure.is_long |= running.work.is_stretched && *need == Need::default();
                self.deferred.push((running.procedure, need));
            }
            (_, Some(refused)) => {
                running.undo(entry);
                executor
                    .replies
                    .not_executed(terms.shard, running.procedure.origin, refused);
            }
            (_, None) => {
                self.first
                    .get_or_insert_with(|| (running.procedure.arrival, describe(running.run.program())));
                let mut landing = running.log(entry, terms, finished);
                if running.procedure.is_load && statuses(&finished.results).contains(&Status::OutOfMemory) {
                    landing.reply = Reply::Atomic(Answer::of_no_room());
                }
                let extra = finished.units.saturating_sub(1);
                let batched = extra.min(running.procedure.batched);
                *if landing.ordinal.is_some() {
                    &mut executor.stats.writes
                } else {
                    &mut executor.stats.reads
                } += 1 + u64::from(batched);
                if (landing.ordinal.is_none() && finished.is_hint())
                    || (active(Mutant::WaiterAnsweredEarly) && is_blocking_pop(running.run.program()))
                {
                    answer_at_once(running.procedure.origin, finished, executor.replies);
                } else {
                    self.result_bytes += finished.results.len();
                    self.extra.chained += usize::from(extra - batched);
                    self.extra.batched += usize::from(batched);
                    self.landings.push(landing);
                }
            }
        }
        // One that was long has grown large.
        if running.spent < Duration::from_millis(50) {
            *turn.spare = Some(running.work);
        }
    }
}

/// Whether a procedure that pauses now becomes long.
fn may_be_long(entry: &Entry<'_>, permit: &Permit) -> bool {
    permit.is_free() && !entry.machine.shard().has_slot_lock()
}

fn is_blocking_pop(program: &[u8]) -> bool {
    matches!(describe(program), Some((_, Some("blpop" | "brpop"), ..)))
}

/// A procedure's first command that has a key.
fn describe(program: &[u8]) -> Option<Described> {
    let mut first = None;
    visit_uses(program, &mut |used| {
        first = Some((Opcode::Job, Some(used.command), used.database, Key::new(used.key)));
        if used.key.is_empty() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    first
}
