//! A procedure that has started: runs its slices in its shard's open log entry, and logs what it has done.

use std::time::{Duration, Instant};

use generation_commands::procedure::numbered::has_published;
use generation_commands::procedure::{Finished, Run, Runner};
use generation_engine::atomic::{Answer, Effects, Stage};
use generation_engine::machine::Reply;
use generation_engine::session::SessionWrite;
use generation_engine::{Mark, Unit, Version};
use generation_env::types::time::ShardTime;
use generation_mutants::mutants::{Mutant, active};
use generation_raft::runtime::current;

use super::Queued;
use super::draft::{Fate, ProcedureDraft, Terms, Work};
use crate::service::access::Access;
use crate::service::execute::Executor;
use crate::service::observe::EndedProcedure;
use crate::shard::entry::{Entry, of_procedure};
use crate::shard::group::Token;
use crate::shard::writer::Landing;

/// The longest results that are logged for a procedure that wrote, and for one that did not. The latter can run again if they are lost.
const KEPT_RESULT_BYTES: usize = 4 << 20;
const KEPT_READ_BYTES: usize = 256;

/// What a slice works with.
pub(super) struct Tools<'a, 's> {
    pub(super) runner: &'a mut Runner,
    pub(super) executor: &'a mut Executor<'s>,
    pub(super) access: &'a mut Access,
    pub(super) terms: Terms,
}

/// See the module.
pub(super) struct Running {
    pub(super) procedure: Queued,
    pub(super) run: Run,
    pub(super) work: Box<Work>,
    /// Where its unlogged writes begin.
    pub(super) start: Mark,
    /// The time that its commands see.
    pub(super) time: ShardTime,
    /// When it started, and for how long it has run since.
    pub(super) since: Instant,
    pub(super) spent: Duration,
    /// It needs a log entry even if it writes nothing.
    pub(super) must_log: bool,
}

impl Running {
    /// Starts a procedure in the open entry, or without one if it has no keys.
    pub(super) fn start(
        procedure: Queued,
        mut work: Box<Work>,
        entry: Option<&mut Entry<'_>>,
        tools: &mut Tools<'_, '_>,
    ) -> Self {
        let executor = &*tools.executor;
        let mut time = executor.time;
        let mut start = Mark::default();
        work.effects.clear();
        work.unit.set_claimant(procedure.claimant);
        (
            work.fate,
            work.has_met_expiry,
            work.claim,
            work.is_follower,
            work.moving,
        ) = Default::default();
        (work.is_read_only, work.is_stretched) = (tools.terms.is_read_only, false);
        if let Some(entry) = entry {
            work.unit.begin(entry.shard());
            (start, time.now_ms) = (entry.shard().mark(), entry.shard().shard_time_ms());
        }
        let placed = (executor.limits, executor.databases.routing());
        Self {
            run: tools.runner.start(
                procedure.program.clone(),
                procedure.slot,
                placed,
                time.to_wall(time.now_ms),
            ),
            procedure,
            work,
            start,
            time,
            since: executor.moment.now,
            spent: Duration::ZERO,
            must_log: false,
        }
    }

    /// Runs a slice. Returns what the procedure has done once it has ended.
    pub(super) fn advance(&mut self, entry: Option<&mut Entry<'_>>, tools: &mut Tools<'_, '_>) -> Option<Finished> {
        let executor = &mut *tools.executor;
        let mut draft = ProcedureDraft {
            entry,
            terms: tools.terms,
            databases: executor.databases,
            procedure: &self.procedure,
            work: &mut self.work,
            time: self.time,
            lengths: executor.lengths(),
            answer: None,
            value: None,
            access: tools.access,
            stats: executor.stats,
        };
        let before = tools.runner.work();
        let began = current().now();
        let finished = tools.runner.advance(&mut self.run, &mut draft);
        draft.pause_following();
        let work = tools.runner.work().wrapping_sub(before);
        let ended = current().now();
        self.spent += ended.saturating_duration_since(began);
        self.procedure
            .account
            .script_work
            .update(|sum| sum.saturating_add(work));
        if finished.is_some() && !matches!(self.work.fate, Fate::Deferred(_)) {
            self.report(tools, ended);
        }
        finished
    }

    /// Tells the observer that it has ended.
    pub(super) fn report(&self, tools: &mut Tools<'_, '_>, end: Instant) {
        tools.executor.observer.procedure_ended(&EndedProcedure {
            shard: self.procedure.slot.map(|_| tools.terms.shard),
            program: &self.procedure.program,
            slowest_unit: 0,
            identity: &self.procedure.account.name,
            arrival: self.procedure.arrival,
            end,
            running: self.spent,
        });
    }

    /// Takes back its current unit, and ends it with the units before that. `error` is the reply of that unit, if it has failed.
    pub(super) fn cut(&mut self, entry: Option<&mut Entry<'_>>, error: Option<&str>) -> Finished {
        if let Some(entry) = entry {
            self.work.unit.discard(entry.shard());
            self.work.moving.discard();
            if error.is_some() {
                self.work.effects.add_empty_unit();
            }
        }
        self.run.cut(error)
    }

    /// Takes back all that it has done in the open entry.
    pub(super) fn undo(&mut self, entry: &mut Entry<'_>) {
        let shard = entry.machine.shard_mut();
        shard.return_to(self.start);
        let first = Version::new(shard.current_index(), shard.positions() as u16).get();
        if let Some(history) = &mut entry.history {
            history.take_back(|_, version| version >= first);
        }
    }

    /// Logs the units that it has kept, unless it needs no entry. Then evicts what they have left the shard with above its limits.
    pub(super) fn log(&mut self, entry: &mut Entry<'_>, terms: Terms, finished: &Finished) -> Landing<Token> {
        let token = Token::Write(self.procedure.origin);
        let work = &mut *self.work;
        let has_effect = work.effects.changes() > 0 || has_published(&self.procedure.program, &finished.results);
        if !has_effect && !self.must_log && !work.has_met_expiry && !work.moving.has_change() {
            let reply = Reply::Atomic(Answer::of_reads(finished.units, &finished.results));
            return Landing {
                token,
                ordinal: None,
                reply,
            };
        }
        let room_bytes = terms.room_bytes(entry).saturating_sub(work.effects.len_bytes());
        let kept = kept_results(&self.procedure, finished, has_effect, room_bytes);
        let effects = work
            .effects
            .finish(Stage::Whole, entry.shard().current_index() - 1, kept);
        let session = session_of(&self.procedure);
        let version = Unit::last_version(entry.shard(), self.start);
        let Some(answer) = entry.machine.finish_procedure(&effects, session.as_ref(), version) else {
            self.undo(entry);
            return decide(&self.procedure, entry);
        };
        let ordinal = entry.log(&of_procedure(effects, session));
        let ordinal = ordinal.expect("invariant: each unit was admitted to the entry's room");
        if work.moving.has_change() {
            work.moving.log(entry);
        }
        if entry.needs_room((0, 0)) {
            entry.evict_excess(std::mem::take(&mut work.spared));
        }
        work.spared.clear();
        let answer = if kept.is_some() {
            answer
        } else {
            answer.with_reply(&finished.results)
        };
        Landing {
            token,
            ordinal: Some(ordinal),
            reply: Reply::Atomic(answer),
        }
    }
}

/// The results that a procedure's session is to keep, if there is so much room for them.
pub(super) fn kept_results<'f>(
    procedure: &Queued,
    finished: &'f Finished,
    has_written: bool,
    room_bytes: usize,
) -> Option<&'f [u8]> {
    let most = if has_written {
        KEPT_RESULT_BYTES
    } else {
        KEPT_READ_BYTES
    };
    let is_kept = procedure.session.is_some() && finished.results.len() <= most.min(room_bytes);
    (is_kept && !active(Mutant::JobReplyUnstored)).then_some(&finished.results[..])
}

pub(super) fn session_of(procedure: &Queued) -> Option<SessionWrite> {
    procedure.session.filter(|_| !active(Mutant::JobSessionless))
}

/// Logs a procedure without effects, so that its session answers it.
pub(super) fn decide(procedure: &Queued, entry: &mut Entry<'_>) -> Landing<Token> {
    let appended = entry
        .append(&of_procedure(Effects::void((0, 0)), session_of(procedure)))
        .ok();
    Landing {
        token: Token::Write(procedure.origin),
        ordinal: appended.as_ref().map(|(ordinal, _)| *ordinal),
        reply: appended.map_or(Reply::Outdated, |(_, reply)| reply),
    }
}
