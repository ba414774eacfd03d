//! A procedure whose only unit outlasts a slice. Its slot is held, and the shard's other work goes on between its slices.
//!
//! ```text
//! slice ─▶ its writes, as a part ─▶ do the parts fit? ─▶ slice ─▶ … ─▶ the end, with the reply
//!                                    └─▶ an increase, evictions or an overdraft, or the unit is aborted
//! ```
//!
//! # Invariants
//! - Its procedure ends with its unit, whatever has made that pause.
//! - Between two slices it has no unlogged writes, so its entry can be closed.
//! - Its time stands still from its start.
//! - While it has only read, nothing is logged, and others may read its slot. One that may write begins with a part all
//!   the same if a key could expire under it: a reader must not miss a key that the unit still sees.
//! - No key of its slot is evicted before it has ended. Once it has added more than an allowance, those may go that it
//!   has neither used nor listed, which is as if they had gone before it.
//! - Quotas count only at its end. Until then it may overdraw its shard's budget by what is left of the allowance, and
//!   all writes wait.
//! - Other shards evict for it only if it would fail otherwise, and only once its size is known: by its parcel, or at its end. A
//!   script that writes without end must not empty them.
//! - What it has replaced is kept for an abort. Beyond the allowance, that has to fit its shard's budget beside the
//!   entries.
//! - Once its slot is no longer held, the shard's writer aborts what it has logged.

use generation_commands::procedure::timing::{WAIT_FACTOR, time_for_parcel};
use generation_commands::procedure::{Finished, Runner, may_write, out_of_memory, parcel_bytes, stopped};
use generation_engine::Misfit;
use generation_engine::atomic::{Effects, Scope, Stage};
use generation_engine::machine::Reply;
use generation_env::types::config::NodeLimits;
use generation_mutants::mutants::{Mutant, active};
use generation_placement::budget::Term;

use super::draft::{FULL_KEYS, Fate, Terms, disk_full, may_fit};
use super::memory_guard::ScriptMemoryGuard;
use super::running::{Running, Tools, kept_results, session_of};
use crate::service::waiting::Increase;
use crate::shard::entry::{Entry, of_procedure};
use crate::shard::group::Token;
use crate::shard::writer::Landing;

/// What a long unit asks for beyond its need, at most.
const AHEAD_BYTES: u64 = 16 << 20;

const SAVED_TOO_MUCH: &str = "the script or block has changed nothing, because its shard has no room to keep all that it replaces until it \
                              ends: split it, or raise `memory.budget`";

/// What a step has led to.
pub(super) enum Step {
    /// It needs another entry.
    GoesOn,
    /// The shard is to ask for more budget first.
    Borrows(Increase),
    /// It has ended, and is answered when the entry is committed.
    Landed(Landing<Token>),
    /// It has logged no part, or they are to be aborted. So it ends as any other procedure.
    Ended(Finished),
}

/// The last [`Increase`] that was asked for a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    Nothing,
    Unused,
    Required,
}

/// The state of a shard's leadership that a long procedure builds on. Any change makes the procedure outdated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Basis {
    /// `None` if this core does not lead the shard.
    pub(super) leadership: Option<Term>,
    /// The number of times that executed entries have not reached the log unchanged.
    mishaps: u64,
}

impl Basis {
    pub(super) const fn new(leadership: Option<Term>, mishaps: u64) -> Self {
        Self { leadership, mishaps }
    }
}

/// See the module.
pub(super) struct Long {
    pub(super) running: Running,
    /// The basis on which it began.
    pub(super) basis: Basis,
    /// It was asked to stop.
    pub(super) is_killed: bool,
    pub(super) memory_guard: ScriptMemoryGuard,
    /// The last entry had no room for its step, so the next is its own.
    pub(super) is_starved: bool,
    /// Its slot has to be locked in the log before the shard's time goes on.
    needs_lock: bool,
    /// What it has done, once only its end has yet to be logged.
    finished: Option<Finished>,
    /// Its last part has not been found to fit.
    unchecked: Option<Asked>,
}

/// The error for a procedure that has exceeded its time, if it has.
pub(super) fn overtime(running: &Running, tools: &Tools<'_, '_>) -> Option<String> {
    let limit = tools.executor.node_limits.script_time + time_for_parcel(&running.procedure.program);
    let now = tools.executor.moment.now;
    // Its work bounds it under a clock that stands still.
    let spent = Some(running.spent).filter(|spent| !spent.is_zero());
    let spent = spent.unwrap_or_else(|| Runner::time_of(running.run.work()));
    let is_over = spent >= limit || now.saturating_duration_since(running.since) >= WAIT_FACTOR * limit;
    is_over.then(|| {
        let limit = limit.as_millis();
        stopped(&format_args!(
            "it ran for more than {limit} ms: split it, or raise `limits.script_time` in each node's configuration"
        ))
    })
}

impl Long {
    /// Takes a procedure that has just paused in its first unit.
    pub(super) fn new(mut running: Running, basis: Basis, entry: Option<&mut Entry<'_>>) -> Self {
        running.work.is_stretched = false;
        let mut long = Self {
            running,
            basis,
            is_killed: false,
            memory_guard: ScriptMemoryGuard::default(),
            is_starved: false,
            needs_lock: false,
            finished: None,
            unchecked: None,
        };
        if let Some(entry) = entry {
            entry.shard().hold(Some(long.scope()));
            long.needs_lock = entry.shard().may_expire(long.scope())
                && !long.running.work.is_read_only
                && may_write(&long.running.procedure.program)
                && !active(Mutant::ExpiryUnderUnit);
        }
        long
    }

    /// Runs a slice of a procedure without keys. Returns what it has done once it has ended.
    pub(super) fn step_keyless(&mut self, tools: &mut Tools<'_, '_>) -> Option<Finished> {
        match self.stop_reason(tools) {
            Some(error) => Some(self.running.cut(None, Some(&error))),
            None => self.running.advance(None, tools),
        }
    }

    /// Goes on in the open entry.
    pub(super) fn step(&mut self, entry: &mut Entry<'_>, tools: &mut Tools<'_, '_>) -> Step {
        let running = &mut self.running;
        running.start = entry.shard().mark();
        running.work.unit.resume(entry.shard());
        if (self.finished.is_none() || self.is_killed)
            && let Some(error) = self.stop_reason(tools)
        {
            return self.fail(entry, &error);
        }
        if self.unchecked.is_some() || self.finished.is_some() {
            return self.check(entry, tools);
        }
        let running = &mut self.running;
        let now_ms = entry.shard().shard_time_ms();
        running.work.is_read_only |= tools.terms.is_read_only;
        if active(Mutant::UnitTimeRuns) {
            running.time.now_ms = now_ms;
        }
        entry.shard().set_time_aside(running.time.now_ms);
        let finished = running.advance(Some(entry), tools);
        entry.shard().set_time_aside(now_ms);
        match (finished, &running.work.fate) {
            (Some(finished), Fate::Complete) => {
                (self.finished, self.unchecked) = (Some(finished), Some(Asked::Nothing));
            }
            (Some(finished), Fate::Aborted) => {
                running.work.effects.add_empty_unit();
                return Step::Ended(finished);
            }
            (Some(finished), _) => return Step::Ended(finished),
            (None, _) => {}
        }
        self.pause(entry, tools)
    }

    /// Logs what the slice that has just ended has written.
    pub(super) fn pause(&mut self, entry: &mut Entry<'_>, tools: &mut Tools<'_, '_>) -> Step {
        let scope = self.scope();
        let work = &mut *self.running.work;
        let unit = &mut work.unit;
        unit.pause(entry.shard());
        if work.is_read_only && unit.has_written() {
            return self.fail(entry, &disk_full());
        }
        if unit.has_written() || (self.needs_lock && !unit.is_long()) {
            let stage = if unit.is_long() {
                Stage::Part(scope)
            } else {
                Stage::First(scope)
            };
            unit.encode_part(entry.shard(), &mut work.effects);
            let staged = unit.staging().map(<[u8]>::to_vec);
            let part = work
                .effects
                .finish(stage, entry.shard().current_index() - 1, staged.as_deref());
            let fits = work.effects.len_bytes() + staged.as_ref().map_or(0, Vec::len) <= tools.terms.room_bytes(entry);
            if !fits || entry.log(&of_procedure(part, None)).is_err() {
                let error = tools
                    .terms
                    .error(entry.shard(), &self.running.procedure, &Misfit::Length);
                return self.fail(entry, &error);
            }
            unit.keep_part(entry.shard(), scope, &part);
            work.effects.clear();
            self.unchecked = Some(Asked::Nothing);
        }
        self.check(entry, tools)
    }

    /// Makes room for its parts, and logs its end if that is next.
    fn check(&mut self, entry: &mut Entry<'_>, tools: &mut Tools<'_, '_>) -> Step {
        let unit = &self.running.work.unit;
        let spares_slot = self.finished.is_none()
            && (unit.met().has_listed
                || !unit.is_long()
                || unit.added_bytes() <= NodeLimits::SAVED_BYTES.cast_signed());
        entry.shard().spare_slot(spares_slot);
        if let Some(asked) = self.unchecked {
            if let Some(step) = self.make_room(entry, tools.terms, (asked, spares_slot)) {
                return step;
            }
            self.unchecked = None;
        }
        let (running, Some(finished)) = (&self.running, &self.finished) else {
            return Step::GoesOn;
        };
        if tools.terms.room_bytes(entry) < running.work.moving.reserved_bytes() {
            return Step::GoesOn;
        }
        let end = |entry: &mut Entry<'_>, kept| {
            let end = Effects::empty(Stage::End, entry.shard().current_index() - 1, kept);
            entry.append(&of_procedure(end, session_of(&running.procedure)))
        };
        let kept = kept_results(&running.procedure, finished, true, tools.terms.room_bytes(entry));
        let mut ended = end(entry, kept);
        // The replies that fill the session table may be waiting for this one to be acknowledged.
        if ended.is_ok() && kept.is_some() && entry.shard().long_since().is_some() && !active(Mutant::EndNeedsRoom) {
            ended = end(entry, None);
        }
        let Ok((ordinal, reply)) = ended else {
            return Step::GoesOn;
        };
        if matches!(reply, Reply::Effects(_)) {
            self.running.work.moving.log(entry);
        }
        Step::Landed(Landing {
            token: Token::Write(self.running.procedure.origin),
            ordinal: Some(ordinal),
            reply: match reply {
                Reply::Effects(answer) => Reply::Atomic(answer.with_reply(&finished.results)),
                reply => reply,
            },
        })
    }

    /// Borrows or evicts for its parts. Returns the step that this comes to, unless they may stay.
    fn make_room(&mut self, entry: &mut Entry<'_>, terms: Terms, (asked, spares_slot): (Asked, bool)) -> Option<Step> {
        let Running { procedure, work, .. } = &self.running;
        let shard = entry.shard();
        let is_last = self.finished.is_some() || active(Mutant::PartsFitQuota);
        let saved = shard.saved_bytes();
        let grown = work.unit.added_bytes().max(0).unsigned_abs();
        let charged = saved.saturating_sub(NodeLimits::SAVED_BYTES);
        // It gets nothing but the room that is free.
        let is_greedy = !is_last && work.unit.is_far_above_quota(shard);
        let excess = (shard.used_bytes() + charged).saturating_sub(terms.borrow_above_bytes);
        if excess > 0 && grown + charged > 0 && asked == Asked::Nothing && !is_greedy {
            self.unchecked = Some(Asked::Unused);
            // Other shards may have to evict for bytes that are asked for and never written.
            let ahead = if is_last { 0 } else { (grown + charged).min(AHEAD_BYTES) };
            return Some(Step::Borrows(Increase::Unused(excess + ahead)));
        }
        let may_evict = !(is_greedy || (spares_slot && shard.is_overdrawn()));
        let mut used = u64::MAX;
        while may_evict
            && entry.needs_room((charged, 0))
            && std::mem::replace(&mut used, entry.shard().used_bytes()) != used
        {
            if !entry.trim(charged) || entry.extent().1 >= 4 * FULL_KEYS {
                return Some(Step::GoesOn);
            }
        }
        let shard = entry.shard();
        let overdraft = shard.used_bytes().saturating_sub(shard.config().budget_bytes);
        let fits = if is_last {
            let mut admission = terms.admission(procedure, work, 0);
            admission.borrow_above_bytes = u64::MAX;
            work.unit.check_parts(shard, admission)
        } else if grown == 0 || shard.has_room(0, 0) {
            Ok(())
        } else if !is_greedy && overdraft + saved <= NodeLimits::SAVED_BYTES {
            shard.overdraw();
            Ok(())
        } else {
            Err(Misfit::Room(Box::default()))
        };
        let size = if is_last {
            grown
        } else {
            parcel_bytes(&procedure.program) as u64
        };
        let may_require = size > 0 && overdraft > 0 && shard.evicts() && !is_greedy && asked != Asked::Required;
        let error = match fits {
            // A parcel says nothing about a script that has added far more than it.
            Err(Misfit::Room(need)) if may_require && grown <= 2 * size && may_fit(shard, &need) => {
                self.unchecked = Some(Asked::Required);
                return Some(Step::Borrows(Increase::Required {
                    budget_bytes: shard.used_bytes() + charged + size.saturating_sub(grown),
                    spare_bytes: size / 8,
                }));
            }
            Err(misfit) => terms.error(shard, procedure, &misfit),
            Ok(()) if charged > 0 && !shard.has_room(charged, 0) => out_of_memory(SAVED_TOO_MUCH),
            Ok(()) => return None,
        };
        Some(self.fail(entry, &error))
    }

    fn stop_reason(&self, tools: &mut Tools<'_, '_>) -> Option<String> {
        let killed = || "ERR Script killed by user with SCRIPT KILL...".to_owned();
        let error = self.is_killed.then(killed).or_else(|| self.memory_guard.stop_reason());
        let error = error.or_else(|| overtime(&self.running, tools))?;
        self.running.report(tools, tools.executor.moment.now);
        Some(error)
    }

    fn fail(&mut self, entry: &mut Entry<'_>, error: &str) -> Step {
        if !self.running.work.unit.has_written() {
            // The evictions behind its last part are logged, and stay.
            self.running.work.unit.resume(entry.shard());
        }
        self.running.work.effects.clear();
        let finished = self.running.cut(Some(entry), Some(error));
        self.running.start = entry.shard().mark();
        Step::Ended(finished)
    }

    fn scope(&self) -> Scope {
        self.running.procedure.scope()
    }
}
