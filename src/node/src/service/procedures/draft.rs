//! A shard as one procedure may use it: checks the caller's rights to each key, and ends the procedure's units.

mod moves;

use std::ops::Range;
use std::rc::Rc;

use generation_commands::procedure::moves::MoveStep;
use generation_commands::procedure::{
    Access as KeyAccess, Draft, Keyspace, Listing, LongString, Member, out_of_memory, stopped,
};
use generation_engine::atomic::{Answer, EffectsWriter, Scope};
use generation_engine::databases::KeyRole;
use generation_engine::{Admission, Claim, Cursor, DATABASES, Held, Misfit, Need, Pages, Shard, Unit};
use generation_env::types::stats::NodeStats;
use generation_env::types::time::ShardTime;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::Limits;
use generation_proto::txn::{Outcome, Step, StepResult, Txn};

use self::moves::Moving;
use super::Queued;
use crate::cluster::databases::KnownDatabases;
use crate::service::access::{Access, Caller, UNKNOWN_ADDRESS};
use crate::service::atomic::{self, Lengths};
use crate::service::keyspace::Keys;
use crate::service::refusals::{DISK_FULL, MISPLACED};
use crate::shard::entry::Entry;
use crate::shard::writer::ENTRY_BYTES;

/// Entries that a command may look at to list a page of keys.
const PAGE_WORK: usize = 16 << 10;

/// What a procedure takes in the log beside its effects and its reply: its head, and its units that have written nothing.
const HEAD_BYTES: usize = 2 << 10;

/// The keys that a procedure writes before it ends or pauses, unless one command writes more.
pub(super) const FULL_KEYS: usize = 8_192;

/// The keys and the bytes that a unit may write in one entry while it cannot be long.
const STRETCHED_KEYS: usize = 3 * FULL_KEYS;
const STRETCHED_BYTES: usize = 8 << 20;

/// The error for a unit that writes although the disk is full.
pub(super) fn disk_full() -> String {
    format!("MISCONF {DISK_FULL}")
}

/// What a procedure has written so far. Its memory serves one procedure after the other.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Work {
    pub(super) unit: Unit,
    /// Those of the units that have ended.
    pub(super) effects: EffectsWriter,
    /// Keys that the evictions behind the procedure are to spare.
    pub(super) spared: Vec<u64>,
    pub(super) fate: Fate,
    /// One of its units has taken an entry for absent because of its expiry.
    pub(super) has_met_expiry: bool,
    /// What the current unit may have of the reserve of a full database.
    pub(super) claim: Claim,
    /// The disk has been full since it started, so it may not write.
    pub(super) is_read_only: bool,
    /// Its unit has paused while another was long, and goes on in its entry.
    pub(super) is_stretched: bool,
    /// The current unit repeats the writes of a server that its database follows.
    pub(super) is_follower: bool,
    pub(super) moving: Moving,
}

impl Work {
    /// Whether the current unit has written as much as one part takes.
    pub(super) fn is_part_due(&self, terms: Terms) -> bool {
        let (keys, len_bytes) = self.unit.unlogged();
        (keys >= FULL_KEYS || len_bytes >= terms.full_bytes()) && !(self.is_stretched && self.may_stretch(terms))
    }

    /// Whether the current unit may write more without being logged in parts.
    pub(super) fn may_stretch(&self, terms: Terms) -> bool {
        let (keys, len_bytes) = self.unit.unlogged();
        keys < STRETCHED_KEYS
            && len_bytes < STRETCHED_BYTES.min(terms.max_bytes / 2)
            && self.unit.staging().is_none()
            && !active(Mutant::BlockAwaitsUnit)
    }
}

/// What has become of a procedure's last unit, if it was not simply kept or refused.
#[derive(Debug, Default)]
pub(super) enum Fate {
    #[default]
    Usual,
    /// It was discarded, and may run again when this much room has been made.
    Deferred(Box<Need>),
    /// It is long, and only its end has yet to be logged.
    Complete,
    /// It is long, and has failed.
    Aborted,
}

/// What a shard allows the procedures of one log entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Terms {
    pub(super) shard: u16,
    /// The [name](crate::shard::group::Group::term_id) of its leader's term.
    pub(super) term_id: u64,
    /// Its disk is full.
    pub(super) is_read_only: bool,
    /// A backup has yet to take its image, so no key may leave it.
    pub(super) holds_moves: bool,
    /// The claim of its loads while a restore fills it.
    pub(super) load_claim: Option<Claim>,
    /// The bytes above which it has to ask for a larger budget.
    pub(super) borrow_above_bytes: u64,
    /// The longest that the entry may become.
    pub(super) max_bytes: usize,
}

impl Terms {
    /// The room for the effects and the reply of one more procedure in `entry`.
    pub(super) fn room_bytes(&self, entry: &Entry<'_>) -> usize {
        self.max_bytes.saturating_sub(entry.extent().0 + HEAD_BYTES)
    }

    /// The length at which an entry takes no further unit, and a unit pauses.
    pub(super) fn full_bytes(&self) -> usize {
        ENTRY_BYTES.min(self.max_bytes / 4)
    }

    /// What a unit of a procedure may take.
    pub(super) fn admission(&self, procedure: &Queued, work: &Work, max_bytes: usize) -> Admission {
        Admission {
            borrow_above_bytes: if procedure.need.is_some() {
                u64::MAX
            } else {
                self.borrow_above_bytes
            },
            claim: self.load_claim.filter(|_| procedure.is_load).unwrap_or(work.claim),
            max_bytes,
        }
    }

    /// The error for a unit whose writes cannot stay.
    pub(super) fn error(&self, shard: &Shard, procedure: &Queued, misfit: &Misfit) -> String {
        match misfit {
            Misfit::Room(_) => out_of_memory(&shard.lack_of_room(self.shard, procedure.databases)),
            Misfit::Pins => out_of_memory(Outcome::PinLimit.message()),
            Misfit::Length => stopped(&format_args!(
                "one of its commands wrote more than fits a log entry, {} MiB: raise `journal.segment`",
                self.max_bytes >> 20
            )),
        }
    }
}

/// See the module.
pub(super) struct ProcedureDraft<'a, 'e> {
    /// `None` for a procedure without keys.
    pub(super) entry: Option<&'a mut Entry<'e>>,
    pub(super) terms: Terms,
    pub(super) databases: &'a KnownDatabases,
    pub(super) procedure: &'a Queued,
    pub(super) work: &'a mut Work,
    pub(super) time: ShardTime,
    pub(super) lengths: Lengths,
    /// The answer to the last transaction.
    pub(super) answer: Option<Answer>,
    /// The value that the last step has returned.
    pub(super) value: Option<Vec<u8>>,
    pub(super) access: &'a mut Access,
    pub(super) stats: &'a mut NodeStats,
}

impl ProcedureDraft<'_, '_> {
    /// The state that a key of a database is in, if `check` lets the caller at it. Without a key, it is the procedure's shard.
    #[inline]
    fn admit(
        &mut self,
        (database, key): (u8, Option<&[u8]>),
        check: impl FnOnce(&Caller) -> Result<(), String>,
    ) -> Result<(&mut Unit, &mut Shard), String> {
        let is_admitted = self.covers(database);
        let Some(entry) = self.entry.as_mut().filter(|_| is_admitted) else {
            return Err("ERR internal error: the procedure was not admitted for this key".to_owned());
        };
        if let Some(caller) = &self.procedure.caller
            && let Err(reason) = check(caller)
        {
            self.access.refused_procedure(caller, &reason, self.stats);
            return Err(format!("NOPERM {reason}"));
        }
        let shard = entry.shard();
        if self.work.is_follower && !shard.enter_follower(database, self.time.to_wall(self.time.now_ms)) {
            return Err(format!("NOTFOLLOWED Database {database} does not follow a server"));
        }
        if key.is_some_and(|key| !self.databases.admits((self.terms.shard, shard), database, key)) {
            return Err(format!("TRYAGAIN The command was not executed: {MISPLACED}"));
        }
        if let Some(key) = key {
            self.work.moving.check(shard, database, key)?;
        }
        Ok((&mut self.work.unit, shard))
    }

    /// Checks that none of a request's further keys is locked by a move.
    #[inline]
    fn check_moves<'k, K: Iterator<Item = &'k [u8]>>(
        &mut self,
        database: u8,
        keys: impl FnOnce() -> K,
    ) -> Result<(), String> {
        match self.entry.as_ref().map(|entry| entry.machine.shard()) {
            Some(shard) if shard.has_departure() => {
                keys().try_for_each(|key| self.work.moving.check(shard, database, key))
            }
            _ => Ok(()),
        }
    }

    /// Hides the expired entries that a follower's unit has seen. It must precede any other use of the shard.
    #[inline]
    pub(super) fn pause_following(&mut self) {
        if self.work.is_follower
            && let Some(entry) = &mut self.entry
        {
            entry.shard().leave_follower();
        }
    }

    #[inline]
    fn end_following(&mut self) {
        self.pause_following();
        self.work.is_follower = false;
    }
}

/// A stored string in a reply.
struct SharedString(Pages);

impl LongString for SharedString {
    fn len_bytes(&self) -> usize {
        self.0.len()
    }

    fn read(&self, range: Range<usize>, out: &mut Vec<u8>) {
        self.0.text().read(range, out);
    }
}

/// Whether an increase or evictions could make room for a unit that has been executed.
pub(super) fn may_fit(shard: &Shard, need: &Need) -> bool {
    let is_over_quota = |number: u8| need.by_database[usize::from(number)] > 0 && shard.exceeds_fixed_quota(number);
    !(0..DATABASES).any(is_over_quota)
}

/// The claim that a unit has by the names of the keys that it has written.
fn claim_of(unit: &Unit, databases: &KnownDatabases) -> Claim {
    let claims = unit
        .writes()
        .map(|(database, key)| match databases.role_of(database, key) {
            Some(KeyRole::Bookkeeping) => Claim::Worker,
            Some(KeyRole::Result) => Claim::Result,
            None => Claim::None,
        });
    claims.max().unwrap_or_default()
}

impl Draft for ProcedureDraft<'_, '_> {
    fn execute(&mut self, database: u8, txn: Txn<'_>) -> Result<&[u8], String> {
        let logged = atomic::txn(txn.as_body(), self.lengths, self.time);
        self.check_moves(database, || logged.program.keys())?;
        let (unit, shard) = self.admit((database, Some(txn.key())), |caller| caller.check(database, txn))?;
        let answer = unit.execute(shard, database, &logged);
        Ok(self.answer.insert(answer.map_err(|limit| stopped(&limit))?).body())
    }

    fn step(
        &mut self,
        database: u8,
        step: &Step<'_>,
        limits: &Limits,
    ) -> Result<Result<StepResult<'_>, Outcome>, String> {
        let lengths = Lengths {
            limits: *limits,
            ..self.lengths
        };
        let context = atomic::step_context(database, lengths, self.time);
        let mut returned = None;
        self.check_moves(database, || step.keys())?;
        let (unit, shard) = self.admit((database, Some(step.key)), |caller| caller.check_step(database, step))?;
        let result = unit.step(shard, context, step, |value| {
            returned = value.map(<[u8]>::to_vec);
        });
        self.value = returned;
        let result = result.map_err(|limit| stopped(&limit))?;
        let value = self.value.as_deref();
        Ok(result.map(|result| StepResult { value, ..result }))
    }

    fn edit_bytes(&self) -> usize {
        self.work.unit.edit_bytes()
    }

    fn continue_step(&mut self, database: u8, step: &Step<'_>) -> Result<StepResult<'static>, String> {
        let context = atomic::step_context(database, self.lengths, self.time);
        let (unit, shard) = self.admit((database, Some(step.key)), |_| Ok(()))?;
        let result = unit
            .step(shard, context, step, |_| ())
            .map_err(|limit| stopped(&limit))?;
        result.map_err(|reason| stopped(&reason.message()))
    }

    fn share(&mut self, database: u8, key: &[u8]) -> Result<Option<Rc<dyn LongString>>, String> {
        let (unit, shard) = self.admit((database, Some(key)), |caller| {
            caller.check_key(database, key, KeyAccess::Read)
        })?;
        let opened = unit.open(shard, (database, key), false);
        Ok(match opened.held(shard) {
            Held::String(string) => Some(Rc::new(SharedString(string.share()))),
            Held::Absent | Held::Collection(_) => None,
        })
    }

    fn with_keys(
        &mut self,
        keys: &[(u8, &[u8], KeyAccess)],
        run: &mut dyn FnMut(&mut dyn Keyspace),
    ) -> Result<(), String> {
        let limits = self.lengths;
        let time = self.time;
        if let [(database, key, access)] = *keys {
            let (unit, shard) = self.admit((database, Some(key)), |caller| caller.check_key(database, key, access))?;
            let mut opened = unit.open(shard, (database, key), access == KeyAccess::Read);
            Keys::new(shard, std::slice::from_mut(&mut opened), limits, time).edit(unit, run);
            return Ok(());
        }
        let mut opened = Vec::with_capacity(keys.len());
        for &(database, key, access) in keys {
            // The empty key is absent in every slot, and for every caller.
            let named = Some(key).filter(|key| !key.is_empty());
            let check = |caller: &Caller| named.map_or(Ok(()), |key| caller.check_key(database, key, access));
            let (unit, shard) = self.admit((database, named), check)?;
            opened.push(unit.open(shard, (database, key), access == KeyAccess::Read));
        }
        if let Some(entry) = &mut self.entry {
            Keys::new(entry.shard(), &mut opened, limits, time).edit(&mut self.work.unit, run);
        }
        Ok(())
    }

    fn inspect_key(&mut self, database: u8, key: &[u8], run: &mut dyn FnMut(&mut dyn Keyspace)) -> Result<(), String> {
        let limits = self.lengths;
        let time = self.time;
        let (unit, shard) = self.admit((database, Some(key)), |caller| {
            caller.check_key(database, key, KeyAccess::Read)
        })?;
        let mut opened = unit.inspect(shard, (database, key));
        Keys::new(shard, std::slice::from_mut(&mut opened), limits, time).edit(unit, run);
        Ok(())
    }

    fn list(&mut self, listing: Listing<'_>, visit: &mut dyn FnMut(&[u8], u8)) -> Result<(u32, usize), String> {
        let Listing { database, prefix, page } = listing;
        // A follower also lists a sharded database, shard by shard.
        let placed = (!self.work.is_follower).then_some(prefix);
        let (unit, shard) = self.admit((database, placed), |caller| caller.check_listing(database, prefix))?;
        let visit = |key: &[u8], kind| {
            if key.starts_with(prefix) {
                visit(key, kind);
            }
        };
        let (cursor, limit) = page;
        let cursor = Cursor::from(u64::from(cursor) << Cursor::COARSE_BITS);
        let next = unit.scan(shard, (database, cursor), (limit, PAGE_WORK), visit);
        let work = limit.clamp(1_024, PAGE_WORK);
        Ok((next.map_or(0, |next| (next.get() >> Cursor::COARSE_BITS) as u32), work))
    }

    fn permits(&self, database: u8, txn: Txn<'_>) -> bool {
        let caller = self.procedure.caller.as_ref();
        caller.is_none_or(|caller| caller.check(database, txn).is_ok())
    }

    fn covers(&self, database: u8) -> bool {
        self.procedure.databases >> database & 1 == 1
    }

    fn check_publish(&mut self, database: u8, channel: &[u8]) -> Result<(), String> {
        let Some(caller) = &self.procedure.caller else {
            return Ok(());
        };
        caller.check_publish(database, channel).map_err(|reason| {
            self.access.refused_procedure(caller, &reason, self.stats);
            format!("NOPERM {reason}")
        })
    }

    fn admit_flush(&mut self, database: u8) -> Result<(), String> {
        let who = (&*self.procedure.account.name, UNKNOWN_ADDRESS);
        let verdict = self.access.admit_flush(who, ("FLUSHDB", Some(database)), self.stats);
        verdict.map_err(|reason| format!("NOPERM {reason}"))
    }

    fn is_in_term(&self, term_id: u64) -> bool {
        self.terms.term_id == term_id || active(Mutant::WatchOutlivesTerm)
    }

    fn may_be_written_after(&self, database: u8, key: &[u8], index: u64) -> bool {
        let entry = self.entry.as_ref();
        entry.is_none_or(|entry| entry.machine.shard().may_be_written_after(database, key, index))
    }

    fn admit_slot(&self, slot: u16) -> bool {
        let databases = self.procedure.databases;
        self.entry.as_ref().is_some_and(|entry| {
            let shard = entry.machine.shard();
            shard.ownership().has(slot) && !shard.is_scope_locked(Scope { slot, databases })
        })
    }

    fn admit_member(&mut self, Member { slot, connection }: Member) -> bool {
        let claimant = Caller::claimant_of(self.procedure.claimant.identity, connection);
        self.work.unit.set_claimant(claimant);
        self.admit_slot(slot)
    }

    fn move_step(&mut self, database: u8, step: MoveStep<'_>) -> Result<i64, String> {
        self.execute_move_step(database, step)
    }

    fn admit_to_reserve(&mut self) {
        self.work.claim = Claim::Taking;
    }

    fn act_as_follower(&mut self) {
        self.work.is_follower = true;
    }

    fn is_follower(&self) -> bool {
        self.work.is_follower
    }

    fn keep(&mut self) -> Result<(), String> {
        self.end_following();
        let (Some(entry), work) = (&mut self.entry, &mut *self.work) else {
            return Ok(());
        };
        let met = work.unit.met();
        // On a full disk, each listing would take some of the room that is kept for the few entries of expiries.
        work.has_met_expiry |= met.has_expired || (met.has_listed_expiring && !work.is_read_only);
        if work.is_read_only && work.unit.has_written() {
            return Err(disk_full());
        }
        if work.unit.is_long() {
            if matches!(work.fate, Fate::Usual) {
                work.fate = Fate::Complete;
            }
            return Ok(());
        }
        let taken_bytes = work.effects.len_bytes() + work.moving.reserved_bytes();
        let max_bytes = if work.unit.has_written() {
            self.terms.room_bytes(entry).saturating_sub(taken_bytes)
        } else {
            usize::MAX
        };
        if entry.shard().has_credits() && (met.has_taken || (met.has_scheduled && work.claim == Claim::None)) {
            // Marking a job as in progress, and removing that mark, neither spends credit nor earns any.
            if claim_of(&work.unit, self.databases) == Claim::Worker {
                work.claim = Claim::Worker;
            }
        }
        let kept = loop {
            let admission = self.terms.admission(self.procedure, work, max_bytes);
            let kept = entry.with_notifier(|machine, notify| {
                work.unit
                    .keep(machine.shard_mut(), &mut work.effects, admission, notify)
            });
            if work.claim != Claim::None || !matches!(kept, Err(Misfit::Room(_))) {
                break kept;
            }
            work.claim = claim_of(&work.unit, self.databases);
            if work.claim == Claim::None {
                break kept;
            }
        };
        let Err(misfit) = kept else {
            if entry.needs_room((0, 0)) {
                work.spared.extend(work.unit.used());
            }
            work.unit.begin(entry.shard());
            work.claim = Claim::None;
            return Ok(());
        };
        let is_first = work.effects.units() == 0;
        let may_wait =
            |need: &Need, shard: &Shard| (!is_first || self.procedure.need.is_none()) && may_fit(shard, need);
        work.fate = match misfit {
            Misfit::Room(need) if may_wait(&need, entry.shard()) => Fate::Deferred(need),
            Misfit::Length if !is_first || entry.extent().1 > 0 || work.is_stretched => Fate::Deferred(Box::default()),
            misfit => {
                let admission = self.terms.admission(self.procedure, work, max_bytes);
                work.unit.refuse(entry.shard(), admission, &misfit);
                work.unit.discard(entry.shard());
                return Err(self.terms.error(entry.shard(), self.procedure, &misfit));
            }
        };
        Err(String::new())
    }

    fn discard(&mut self) {
        self.work.moving.discard();
        self.end_following();
        let (Some(entry), work) = (&mut self.entry, &mut *self.work) else {
            return;
        };
        work.claim = Claim::None;
        if active(Mutant::StoppedScriptKept) && matches!(work.fate, Fate::Usual) && !work.unit.is_long() {
            return;
        }
        work.unit.discard(entry.shard());
        if work.unit.is_long() {
            work.fate = Fate::Aborted;
        }
    }

    fn is_deferred(&self) -> bool {
        matches!(self.work.fate, Fate::Deferred(_)) || self.work.moving.is_blocked()
    }

    fn is_full(&self) -> bool {
        let Some(entry) = &self.entry else { return false };
        let shard = entry.machine.shard();
        self.work.unit.is_long()
            || shard.positions() >= FULL_KEYS
            || entry.extent().0 + self.work.effects.len_bytes() >= self.terms.full_bytes()
    }

    fn wants_pause(&self) -> bool {
        self.entry.is_some() && self.work.is_part_due(self.terms)
    }
}
