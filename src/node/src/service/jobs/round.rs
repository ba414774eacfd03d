//! A *round* is the jobs that share a log entry. They run one after the other on one overlay, so each sees what those before it wrote.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_engine::atomic::{Answer, Atomic, EffectsWriter, Request};
use generation_engine::batch::Operation;
use generation_engine::mutants::{Mutant, active};
use generation_engine::session::SessionWrite;
use generation_engine::{Cursor, Overlay, Shard};
use generation_proto::Limits;
use generation_proto::txn::Txn;
use generation_redis::job::{Access as KeyAccess, Draft, Keyspace, Listing, Run, Runner, out_of_memory, stopped};

use super::Queued;
use crate::cluster::databases::KnownDatabases;
use crate::raft::runtime::current;
use crate::service::access::{Access, Caller, UNKNOWN_ADDRESS};
use crate::service::atomic;
use crate::service::execute::Executor;
use crate::service::keyspace::Keys;
use crate::service::observe::{EndedJob, Observer};
use crate::service::refusals::MISPLACED;
use crate::types::origin::Origin;
use crate::types::stats::NodeStats;
use crate::types::time::ShardTime;

/// Jobs of a round, and the bytes of their results after which it takes no more.
const MAX_JOBS: usize = 1_024;
const MAX_RESULT_BYTES: usize = 1 << 20;

/// The longest results that are logged for a job that wrote, and for one that did not. The latter can run again if they are lost.
const KEPT_RESULT_BYTES: usize = 4 << 20;
const KEPT_READ_BYTES: usize = 256;

/// Entries that a command of a job may look at to list all keys, and to list a page of them. It cannot pause meanwhile.
const MAX_LISTED: usize = 100_000;
const PAGE_WORK: usize = 16 << 10;

/// A job that has run.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) origin: Origin,
    pub(super) units: u16,
    pub(super) results: Bytes,
    session: Option<SessionWrite>,
    effects: EffectsWriter,
}

impl Done {
    /// The length of its effects.
    pub(super) fn len_bytes(&self) -> usize {
        self.effects.len_bytes()
    }

    /// Its operation for the entry after `index`, of at most about `max_bytes`.
    pub(super) fn operation(&self, index: u64, max_bytes: usize) -> Operation<'_> {
        let kept_bytes = match self.effects.changes() {
            _ if self.session.is_none() || active(Mutant::JobReplyUnstored) => 0,
            0 => KEPT_READ_BYTES,
            _ => KEPT_RESULT_BYTES.min(max_bytes.saturating_sub(self.effects.len_bytes())),
        };
        let results = (self.results.len() <= kept_bytes).then_some(&self.results[..]);
        Operation::Atomic(Atomic {
            request: Request::Effects(self.effects.finish(index, results)),
            database: 0,
            session: self.session.filter(|_| !active(Mutant::JobSessionless)),
        })
    }
}

/// See the module.
pub(super) struct Round {
    /// `None` for jobs without keys.
    overlay: Option<Overlay>,
    shard: u16,
    databases: Rc<KnownDatabases>,
    /// The epoch and the term of its leader.
    tenure: Option<(u32, u64)>,
    time: ShardTime,
    limits: Limits,
    current: Option<(Queued, Run, EffectsWriter)>,
    /// The time for which that job has run.
    running: Duration,
    done: Vec<Done>,
    result_bytes: usize,
    /// It has lasted more than one turn, so its time is too old for another job.
    has_paused: bool,
}

impl Round {
    pub(super) fn new((shard, overlay): (u16, Overlay), tenure: Option<(u32, u64)>, executor: &Executor<'_>) -> Self {
        Self {
            overlay: Some(overlay),
            shard,
            tenure,
            time: executor.time,
            ..Self::keyless(executor)
        }
    }

    pub(super) fn keyless(executor: &Executor<'_>) -> Self {
        Self {
            overlay: None,
            shard: 0,
            databases: Rc::clone(executor.databases),
            tenure: None,
            time: ShardTime::of_wall_clock(executor.moment.clock.wall_ms),
            limits: executor.limits,
            current: None,
            running: Duration::ZERO,
            done: Vec::new(),
            result_bytes: 0,
            has_paused: false,
        }
    }

    /// The index that its jobs have read, and the shard time at which they ran.
    pub(super) fn base(&self) -> (u64, u64) {
        let overlay = self.overlay.as_ref();
        overlay.map_or((0, 0), |overlay| (overlay.index(), overlay.now_ms()))
    }

    /// Whether its shard still has the leader and the state that it began with.
    pub(super) fn is_at(&self, tenure: Option<(u32, u64)>, index: Option<u64>) -> bool {
        tenure == self.tenure && index == Some(self.base().0)
    }

    pub(super) const fn shard(&self) -> u16 {
        self.shard
    }

    pub(super) fn is_paused(&self) -> bool {
        self.current.is_some()
    }

    /// Whether another job may join it.
    pub(super) fn has_room(&self, state: Option<&Shard>) -> bool {
        let is_full = || {
            self.overlay
                .as_ref()
                .zip(state)
                .is_some_and(|(overlay, state)| overlay.is_full(state))
        };
        self.done.is_empty()
            || !(self.has_paused || self.done.len() >= MAX_JOBS || self.result_bytes >= MAX_RESULT_BYTES || is_full())
    }

    pub(super) fn start(&mut self, job: Queued, runner: &mut Runner) {
        let unix_ms = self.time.to_wall(self.time.now_ms);
        let run = runner.start(
            job.program.clone(),
            job.slot,
            (self.limits, self.databases.routing()),
            unix_ms,
        );
        self.current = Some((job, run, EffectsWriter::default()));
    }

    /// Runs a slice of the job that has started. Returns whether it has ended.
    pub(super) fn advance(
        &mut self,
        runner: &mut Runner,
        shard: Option<&mut Shard>,
        access: &mut Access,
        (stats, observer): (&mut NodeStats, &mut Observer),
    ) -> bool {
        let (job, mut run, mut effects) = self.current.take().expect("invariant: a job has started");
        let mut draft = JobDraft {
            shard: self.overlay.as_mut().zip(shard),
            placed: (self.shard, &self.databases),
            job: &job,
            effects: &mut effects,
            time: self.time,
            limits: self.limits,
            answer: None,
            access,
            stats,
        };
        let (before, start) = (runner.work(), current().now());
        let finished = runner.advance(&mut run, &mut draft);
        let end = current().now();
        self.running += end - start;
        let work = runner.work().wrapping_sub(before);
        job.account.script_work.update(|sum| sum.saturating_add(work));
        let Some(finished) = finished else {
            (self.current, self.has_paused) = (Some((job, run, effects)), true);
            return false;
        };
        observer.job_ended(&EndedJob {
            shard: job.slot.map(|_| self.shard),
            program: &job.program,
            slowest_unit: 0,
            identity: &job.account.name,
            arrival: job.arrival,
            end,
            running: std::mem::take(&mut self.running),
        });
        self.result_bytes += finished.results.len();
        self.done.push(Done {
            origin: job.origin,
            units: finished.units,
            results: finished.results.into(),
            session: job.session,
            effects,
        });
        true
    }

    /// Who waits for its jobs.
    pub(super) fn origins(&self) -> impl Iterator<Item = Origin> {
        let current = self.current.iter().map(|(job, ..)| job.origin);
        self.done.iter().map(|done| done.origin).chain(current)
    }

    pub(super) fn finish(self) -> Vec<Done> {
        self.done
    }
}

/// The overlay as one job may use it.
struct JobDraft<'a> {
    shard: Option<(&'a mut Overlay, &'a mut Shard)>,
    /// The shard's number, and where keys belong.
    placed: (u16, &'a KnownDatabases),
    job: &'a Queued,
    effects: &'a mut EffectsWriter,
    time: ShardTime,
    limits: Limits,
    /// The answer to the last transaction.
    answer: Option<Answer>,
    access: &'a mut Access,
    stats: &'a mut NodeStats,
}

impl JobDraft<'_> {
    /// The state that a key of a database is in, if `check` lets the caller at it.
    fn admit(
        &mut self,
        (database, key): (u8, &[u8]),
        check: impl FnOnce(&Caller) -> Result<(), String>,
    ) -> Result<(&mut Overlay, &mut Shard), String> {
        let is_admitted = self.covers(database)?;
        let Some((overlay, shard)) = self.shard.as_mut().filter(|_| is_admitted) else {
            return Err("ERR internal error: the job was not admitted for this key".to_owned());
        };
        if let Some(caller) = &self.job.caller
            && let Err(reason) = check(caller)
        {
            self.access.refused_job(caller, &reason, self.stats);
            return Err(format!("NOPERM {reason}"));
        }
        let (number, databases) = self.placed;
        if !databases.admits((number, shard), database, key) {
            return Err(format!("TRYAGAIN The command was not executed: {MISPLACED}"));
        }
        Ok((overlay, shard))
    }
}

impl Draft for JobDraft<'_> {
    fn execute(&mut self, database: u8, txn: Txn<'_>) -> Result<&[u8], String> {
        let logged = atomic::txn(txn.body(), &self.limits, self.time);
        let (overlay, shard) = self.admit((database, txn.key()), |caller| caller.check(database, txn))?;
        let answer = overlay.execute(shard, database, &logged);
        Ok(self.answer.insert(answer.map_err(|limit| stopped(&limit))?).body())
    }

    fn with_keys(
        &mut self,
        keys: &[(u8, &[u8], KeyAccess)],
        run: &mut dyn FnMut(&mut dyn Keyspace),
    ) -> Result<(), String> {
        let mut opened = Vec::with_capacity(keys.len());
        for &(database, key, access) in keys {
            let (overlay, shard) = self.admit((database, key), |caller| caller.check_key(database, key, access))?;
            opened.push(overlay.open(shard, database, key, access == KeyAccess::Read));
        }
        if let Some((overlay, shard)) = &mut self.shard {
            run(&mut Keys {
                overlay,
                shard,
                opened: &opened,
                limits: self.limits,
                time: self.time,
            });
        }
        Ok(())
    }

    fn list(&mut self, listing: Listing<'_>, visit: &mut dyn FnMut(&[u8], u8)) -> Result<(u32, usize), String> {
        let Listing { database, prefix, page } = listing;
        let (overlay, shard) = self.admit((database, prefix), |caller| caller.check_listing(database, prefix))?;
        let visit = |key: &[u8], kind| {
            if key.starts_with(prefix) {
                visit(key, kind);
            }
        };
        let Some((cursor, limit)) = page else {
            let work = overlay.keys(shard, database, MAX_LISTED, visit);
            let too_many = || {
                stopped(&format_args!(
                    "it would list more than {MAX_LISTED} keys at once; use SCAN"
                ))
            };
            return Ok((0, work.ok_or_else(too_many)?));
        };
        let cursor = Cursor::from(u64::from(cursor) << Cursor::COARSE_BITS);
        let next = overlay.scan(shard, (database, cursor), (limit, PAGE_WORK), visit);
        // The shard's other databases are passed over too.
        let ratio = shard.stats().records / shard.database_stats(database).records.max(1);
        let work = limit.saturating_mul(ratio as usize).clamp(1_024, PAGE_WORK);
        Ok((next.map_or(0, |next| (next.get() >> Cursor::COARSE_BITS) as u32), work))
    }

    fn permits(&self, database: u8, txn: Txn<'_>) -> bool {
        let caller = self.job.caller.as_ref();
        caller.is_none_or(|caller| caller.check(database, txn).is_ok())
    }

    fn covers(&self, database: u8) -> Result<bool, String> {
        Ok(self.job.databases >> database & 1 == 1)
    }

    fn check_publish(&mut self, database: u8, channel: &[u8]) -> Result<(), String> {
        let Some(caller) = &self.job.caller else { return Ok(()) };
        caller.check_publish(database, channel).map_err(|reason| {
            self.access.refused_job(caller, &reason, self.stats);
            format!("NOPERM {reason}")
        })
    }

    fn admit_flush(&mut self, database: u8) -> Result<(), String> {
        let who = (&*self.job.account.name, UNKNOWN_ADDRESS);
        let verdict = self.access.admit_flush(who, ("FLUSHDB", Some(database)), self.stats);
        verdict.map_err(|reason| format!("NOPERM {reason}"))
    }

    fn admit_to_reserve(&mut self) {
        if let Some((overlay, _)) = &mut self.shard {
            overlay.admit_to_reserve();
        }
    }

    fn keep(&mut self) -> Result<(), String> {
        let Some((overlay, shard)) = &mut self.shard else {
            return Ok(());
        };
        let has_room = overlay.check_reserve(shard);
        has_room.map_err(|_| out_of_memory(&shard.lack_of_room(self.placed.0, self.job.databases)))?;
        let kept = overlay.keep(self.effects, self.limits.max_txn_len());
        kept.map_err(|limit| stopped(&limit))
    }

    fn discard(&mut self) {
        if let Some((overlay, _)) = self.shard.as_mut().filter(|_| !active(Mutant::StoppedScriptKept)) {
            overlay.discard();
        }
    }

    fn is_full(&self) -> bool {
        self.shard
            .as_ref()
            .is_some_and(|(overlay, shard)| overlay.is_full(shard))
    }
}
