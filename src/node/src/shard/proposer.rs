//! Turns a leader's writes into Raft proposals, and reports the outcome of each write.
//!
//! A leader [executes](super::writer) a log entry on its own state first, with an undo log, and proposes it afterwards. The replies are
//! thus known early, but are valid only if the entry commits directly after the state that it was executed on. The proposer decides when
//! the next entry may be opened, proposes it, tracks the entries in flight, and rolls the state back if the log turns out differently.
//!
//! The caller attaches a *token* of its own type to each write, and gets it back together with the write's outcome.
//!
//! # Invariants
//! - **Every token is returned exactly once**: with its reply, as not proposed, or as in doubt. That happens no later than its entry's
//!   timeout. The timeout runs from when the entry was opened, and is shortened if its writes had already waited long. It restarts whenever
//!   a long append to a voter makes progress.
//! - **An entry is executed only on the state that it will follow in the log.** The leader has applied an entry of its own term, its log
//!   ends with the last entry that it has executed, and openraft appends the proposal only in that term. If another entry still comes
//!   between them, the state is rolled back, and the late entry is applied like any other. The effects of its procedures are then void.
//! - An entry is proposed on its core's [beat](super::beat), while fewer than [`PIPELINE`] others are in flight, and later writes are
//!   batched into the next entry. If an entry could not take all waiting work, more entries follow without waiting for the beat, up to
//!   `WINDOW_ENTRIES` in flight and a limit on their bytes.
//! - A configuration change is proposed after the evictions that it needs, and nothing else is executed until it has been applied.
//! - A write that the journal would reject is refused before any part of it is proposed.
//! - A leader without a current lease confirms its leadership before it proposes.
//! - The only replica of a cache's shard commits its entries [without proposing them](only_copy). In any cache, entries are
//!   [paced](pace) so that the shard's index stays behind the clock.
//!
//! This module does not know who sent a write or what a token means, and does not decide whether this replica should receive writes.

mod admission;
mod flights;
mod only_copy;
mod pace;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::batch::{Operation, PushError};
use generation_engine::machine::Reply;
use generation_engine::{Progress, SweepBudget, Version};
use generation_env::types::memory::Charge;
use generation_raft::replica::{Leader, Replica};
use generation_raft::runtime::Runtime;
use generation_raft::types::LeaderId;
use openraft_rt::AsyncRuntime as _;

use self::admission::Admission;
pub(crate) use self::admission::BULK_BYTES;
use self::flights::{Answers, Flights};
pub(crate) use self::only_copy::TurnWrites;
use self::pace::IndexPace;
use super::beat::{Beat, Traffic};
use super::entry::{self, expiry};
use super::timing::Landed;
use super::writer::{Control, IsBundled, Landing, Page, Waiter, Writer};

/// The most entries in flight, and the bytes that those of procedures may have in the log and in undo logs, or more on a long path.
const WINDOW_ENTRIES: usize = 64;
const WINDOW_BYTES: usize = 4 << 20;

/// When to look again whether the log has caught up with the state, if nothing says so.
const RETRY: Duration = Duration::from_millis(2);

/// The time between two entries of evictions for one write. It only has to put them into different turns.
const EVICTION_PAUSE: Duration = Duration::from_micros(1);

/// A write and its token.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write<'a, K> {
    /// Comes back with the answer.
    pub token: K,
    /// The operation.
    pub operation: Operation<'a>,
}

/// The outcome of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It was applied, by the entry at this index.
    Applied {
        /// The shard's index of that entry: its log index plus the index offset.
        index: u64,
        /// The operation's reply.
        reply: Reply,
    },
    /// It has written nothing, and took no entry. Its reply holds if this replica still leads in that term, and has applied that index.
    Read {
        /// The last entry that it may have seen.
        index: u64,
        /// The term in which it ran.
        term: u64,
        /// Its reply.
        reply: Reply,
    },
    /// Nothing of it was appended anywhere.
    NotProposed(Option<Leader>),
    /// Nothing of it was appended anywhere, because no majority answers.
    NoQuorum,
    /// It cannot be part of a log entry; nothing of it was appended.
    Refused(PushError),
    /// It may have been applied, may be yet, or never will be.
    InDoubt,
}

/// The state of a leadership confirmation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Confirmation {
    #[default]
    None,
    UnderWay,
    Failed,
}

/// Whether procedures want the next entry. If so, it is theirs to open, and the backlog joins them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Procedures {
    #[default]
    None,
    /// They wait for the beat.
    Waiting,
    /// The last entry had no time or room for them.
    Behind,
}

/// What the proposer works with.
pub(crate) struct Context<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) now: Instant,
    pub(crate) now_ms: u64,
    /// Is called when there is something to [drain](Proposer::drain).
    pub(crate) wake: &'a Rc<dyn Fn()>,
}

/// The proposing end of one shard's replica.
#[derive(Debug)]
pub(crate) struct Proposer<K> {
    writer: Writer<K>,
    flights: Flights<K>,
    answers: Answers<K>,
    admission: Admission,
    pace: IndexPace,
    /// The leader of the open entry.
    leader: Option<LeaderId>,
    procedures: Procedures,
    confirmation: Rc<Cell<Confirmation>>,
    beat: Beat,
    /// Since when nothing but the beat has kept it from opening an entry.
    waiting_since: Option<Instant>,
    /// When to try again to open an entry, and the log index whose apply wakes it for that.
    retry_at: Option<Instant>,
    awaited: u64,
    /// When the evictions that the last entry has left may go on.
    evicts_at: Option<Instant>,
    /// Proposing is paused.
    held: bool,
    /// Reads wait for a moment without uncommitted entries.
    yields: bool,
    /// The last entry changed the configuration, so procedures go before the next such one.
    follows_control: bool,
}

impl<K> Proposer<K> {
    /// A proposal is in doubt after `timeout`. `beat` is shared with the other proposers of the core.
    pub(crate) fn new(timeout: Duration, beat: Beat) -> Self {
        Self {
            writer: Writer::new(timeout),
            flights: Flights::new(timeout),
            answers: Answers::default(),
            admission: Admission::default(),
            pace: IndexPace::default(),
            leader: None,
            procedures: Procedures::None,
            confirmation: Rc::default(),
            beat,
            waiting_since: None,
            retry_at: None,
            awaited: 0,
            evicts_at: None,
            held: false,
            yields: false,
            follows_control: false,
        }
    }

    /// Counts the entries that a new proposer batches on `charge`.
    pub(crate) fn charging(mut self, charge: Charge) -> Self {
        self.writer.count_on(charge);
        self
    }

    /// Refuses a write to a locked slot if `is_bundled` holds for its token, because others would wait with it.
    pub(crate) fn bundling(mut self, is_bundled: impl Fn(&K) -> bool + 'static) -> Self {
        self.writer.is_bundled = Some(IsBundled(Box::new(is_bundled)));
        self
    }

    /// Unanswered entries, whether proposed or being batched.
    pub(crate) fn in_flight(&self) -> usize {
        self.flights.len() + self.writer.len()
    }

    /// Whether it has nothing to propose, to wait for or to answer.
    #[inline]
    pub(crate) fn is_quiet(&self) -> bool {
        self.in_flight() == 0 && self.answers.is_empty() && self.retry_at.is_none() && !self.held
    }

    /// Records a reading of the wall clock, in Unix milliseconds, for the [pace] of a cache's entries.
    #[inline]
    pub(crate) fn set_wall_clock(&mut self, wall_ms: u64) {
        self.pace.set_wall_clock(wall_ms);
    }

    /// Unanswered entries that were proposed.
    pub(crate) fn on_their_way(&self) -> usize {
        self.flights.len()
    }

    /// The entries that the last [`drain`](Self::drain) or [`abandon`](Self::abandon) answered.
    pub(crate) fn landed(&self) -> &[Landed] {
        self.answers.landed()
    }

    /// How often what had been executed has not reached the log as it was. A paused procedure has built on it.
    pub(crate) const fn mishaps(&self) -> u64 {
        self.flights.mishaps
    }

    /// Pauses or resumes proposing, while batching continues. A pause before a leadership transfer leaves no write in doubt.
    pub(crate) fn hold(&mut self, held: bool) {
        self.held = held;
    }

    /// Lets no entry follow another until all are committed, or stops doing so.
    pub(crate) const fn yield_to_reads(&mut self, yields: bool) {
        self.yields = yields;
    }

    /// Stops or resumes choosing victims, whatever the applied policy says.
    pub(crate) fn suspend_eviction(&mut self, is_suspended: bool) {
        self.writer.may_evict = !is_suspended;
    }

    /// What the writes that wait for their entry may add.
    pub(crate) fn pending_bytes(&self, surcharge: u64) -> u64 {
        self.writer.pending_bytes(surcharge)
    }

    /// Whether any operation waits for its entry.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.writer.backlog().is_empty()
    }

    /// Whether a token for which `is_meant` holds is in flight, or in a backlog that no open entry holds up.
    pub(crate) fn is_committing(&self, is_meant: impl Fn(&K) -> bool) -> bool {
        let mut backlog = self.writer.backlog().iter().flat_map(|batch| &batch.tokens);
        self.flights.tokens().any(&is_meant)
            || (!self.writer.is_open() && backlog.any(|(waiter, _)| is_meant(&waiter.token)))
    }

    /// Whether the backlog is too large to accept more writes.
    pub(crate) fn is_full(&self) -> bool {
        self.writer.is_full()
    }

    /// Whether its queue stands, so that it [admits](Self::admits) only some writes.
    #[inline]
    pub(crate) fn is_overloaded(&self) -> bool {
        self.admission.limit_bytes().is_some()
    }

    /// Whether it takes another write of this length. It takes one for each entry, whatever procedures have in flight.
    pub(crate) fn admits(&mut self, now: Instant, len_bytes: usize, deadline: Option<Instant>) -> bool {
        if !self.is_overloaded() {
            return true;
        }
        let uncommitted_bytes = self.writer.backlog_bytes() + self.flights.len_bytes();
        let is_hopeless = uncommitted_bytes > 0 && deadline.is_some_and(|at| at < now + 2 * self.admission.commit_time);
        !is_hopeless && (self.admission.admits(now, len_bytes, uncommitted_bytes) || !self.has_backlog())
    }

    /// Prepares for so many calls of [`Proposer::push`], which [`Proposer::send`] follows.
    #[inline]
    pub(crate) fn expect_writes(&mut self, replica: &Replica, now: Instant, count: usize) {
        self.writer.entry_bytes = replica.entry_bytes();
        self.beat.arrive(now, count);
    }

    /// Proposes `writes` (drained). `wake` is called when there is something to [drain](Proposer::drain) later.
    pub(crate) fn propose(
        &mut self,
        replica: &Replica,
        now: Instant,
        now_ms: u64,
        writes: &mut Vec<Write<'_, K>>,
        wake: &Rc<dyn Fn()>,
    ) {
        if writes.is_empty() {
            return;
        }
        self.expect_writes(replica, now, writes.len());
        for Write { token, operation } in writes.drain(..) {
            self.push(now, Some(Waiter::new(token)), &operation);
        }
        self.send(&Context {
            replica,
            now,
            now_ms,
            wake,
        });
    }

    /// Proposes the expiry of these entries, given by hash and version. The tokens come back when it has been applied.
    pub(crate) fn propose_expiry(
        &mut self,
        replica: &Replica,
        now: Instant,
        now_ms: u64,
        expired: impl Iterator<Item = (K, (u64, Version))>,
        wake: &Rc<dyn Fn()>,
    ) {
        self.writer.entry_bytes = replica.entry_bytes();
        for (token, (hash, version)) in expired {
            self.push(now, Some(Waiter::new(token)), &expiry(hash, version));
        }
        self.writer.push_time(now);
        self.send(&Context {
            replica,
            now,
            now_ms,
            wake,
        });
    }

    /// One bounded step of the sweep for expired entries and sessions, if this replica leads. It also finds a predecessor's long unit.
    /// Its work is subtracted from `budget`.
    pub(crate) fn sweep(
        &mut self,
        replica: &Replica,
        now: Instant,
        now_ms: u64,
        budget: &mut SweepBudget,
        wake: &Rc<dyn Fn()>,
    ) -> Progress {
        if !replica.leads() || replica.ownership().is_frozen() {
            return Progress::Done;
        }
        self.writer.entry_bytes = replica.entry_bytes();
        let (due, progress) = replica.machine().with(|machine| entry::sweep(machine, now_ms, budget));
        for operation in due {
            self.push(now, None, &operation);
        }
        self.send(&Context {
            replica,
            now,
            now_ms,
            wake,
        });
        progress
    }

    /// Returns every token whose answer is known, and proposes the pending batches.
    pub(crate) fn drain(
        &mut self,
        replica: &Replica,
        now: Instant,
        now_ms: u64,
        wake: &Rc<dyn Fn()>,
        each: impl FnMut(K, Answer),
    ) {
        let mishaps = self.flights.mishaps;
        self.flights.read_index_offset(replica);
        if let Some((proposed, answered)) = self.flights.land(now, &mut self.admission, &mut self.answers) {
            self.writer
                .follow_commit(now, self.admission.commit_time, self.admission.entry_bytes());
            self.beat.committed(proposed, now, answered);
            // A beat that it has missed for this entry's sake is over.
            self.waiting_since = self.waiting_since.map(|_| now);
        }
        if self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some(progressed) = replica.progressed()
        {
            // Unsent batches keep their deadlines, which sheds load.
            self.writer.extend_large(self.flights.extend(progressed));
        }
        self.flights.give_up(Some(now), &mut self.answers);
        if self.flights.mishaps != mishaps {
            replica.machine().rewind();
        }
        let has_failed = self.confirmation.get() == Confirmation::Failed;
        if has_failed {
            self.confirmation.set(Confirmation::None);
        }
        self.expire(now);
        if self.writer.len() > 0 {
            let leads = replica.leads();
            if leads && has_failed {
                self.refuse(None, || Answer::NoQuorum);
            }
            self.refuse(leads.then_some(now), || Answer::NotProposed(replica.leader()));
        }
        self.send(&Context {
            replica,
            now,
            now_ms,
            wake,
        });
        self.answers.drain(each);
    }

    /// Returns every token after the replica has gone. Proposals without an outcome are in doubt.
    pub(crate) fn abandon(&mut self, now: Instant, each: impl FnMut(K, Answer)) {
        self.flights.land(now, &mut self.admission, &mut self.answers);
        self.flights.give_up(None, &mut self.answers);
        self.refuse(None, || Answer::NotProposed(None));
        self.flights.mishaps += u64::from(self.writer.abandon());
        (self.retry_at, self.waiting_since) = (None, None);
        self.answers.drain(each);
    }

    /// The earliest time at which an entry in flight becomes in doubt, or a pending batch is proposed or times out.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let beat = |since| self.beat.due(Traffic::Writes, since, self.flights.in_flight());
        let deadlines = [
            self.flights.next_deadline(),
            self.writer.next_deadline(),
            self.waiting_since.and_then(beat),
            self.retry_at,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Says whether procedures wait, of which so many have just arrived. Those end a linger as writes do.
    pub(crate) fn expect_procedures(&mut self, procedures: Procedures, (now, arrived): (Instant, usize)) {
        self.procedures = procedures;
        if arrived > 0 {
            self.beat.arrive(now, arrived);
        }
    }

    /// Opens an entry for procedures, or goes on with the one that they have left open. Returns whether there is one.
    pub(crate) fn open(&mut self, cx: &Context<'_>) -> bool {
        if self.writer.is_open() {
            return self.check_open(cx.replica);
        }
        self.writer.entry_bytes = cx.replica.entry_bytes();
        let Some(leader) = self.may_open(cx) else { return false };
        let is_control = self
            .writer
            .backlog()
            .front()
            .is_some_and(|front| front.control.is_some());
        // A shard's first entry must be its configuration.
        let is_configured = cx.replica.machine().with(|machine| machine.shard().shard_time_ms() > 0);
        if self.writer.is_starved() || !is_configured || (is_control && !self.follows_control) {
            self.write_backlog(cx, leader);
            return false;
        }
        self.begin(cx, leader);
        true
    }

    /// Whether the entry that procedures have left open can still follow the log. If not, it has been given up.
    pub(crate) fn check_open(&mut self, replica: &Replica) -> bool {
        let is_next =
            replica.machine().with(|machine| machine.has_open_entry()) && replica.leader_of_next().ok() == self.leader;
        if self.writer.is_open() && !is_next {
            replica.machine().rewind();
            self.flights.mishaps += u64::from(self.writer.abandon());
        }
        self.writer.is_open()
    }

    /// Works with the open entry.
    pub(crate) fn with_page<R>(&mut self, replica: &Replica, work: impl FnOnce(&mut Page<'_>) -> R) -> Option<R> {
        let machine = replica.machine();
        machine.writing(|machine, history| Some(work(&mut self.writer.page(machine, history)?)))
    }

    /// Adds the backlog to the open entry, in which these procedures have run, and proposes that. Their batches
    /// answer `batched` more requests.
    pub(crate) fn close(&mut self, cx: &Context<'_>, procedures: Vec<Landing<K>>, batched: usize) {
        self.writer.add_procedures(procedures);
        if self.expire(cx.now) {
            (cx.wake)();
        }
        let closing = |machine: &mut _, history: Option<&mut _>| self.writer.close(machine, history, cx.now);
        let (Some(open), Some(leader)) = (cx.replica.machine().writing(closing), self.leader) else {
            return;
        };
        self.follows_control = false;
        if open.is_needed() && self.flights.is_empty() && cx.replica.may_skip_log() {
            self.pace.count_entry(cx.now);
            Flights::commit_unlogged(cx, open, &mut self.admission, &mut self.answers);
            self.writer
                .follow_commit(cx.now, self.admission.commit_time, self.admission.entry_bytes());
            (cx.wake)();
        } else if open.is_needed() {
            self.pace.count_entry(cx.now);
            self.flights.send_executed(cx, leader, open);
            self.flights.count_batched(batched);
            self.beat.strike(Traffic::Writes, cx.now);
        } else {
            let index = cx.replica.machine().with(|machine| machine.shard().current_index());
            self.answers.read(open.landings, index, leader.term);
            (cx.wake)();
        }
        self.evicts_at = self.writer.is_evicting().then(|| cx.now + EVICTION_PAUSE);
        if self.evicts_at.is_some() {
            self.retry_at = self.evicts_at;
        } else if self.writer.backlog().len() > 1 || cx.replica.machine().with(|machine| self.is_left(machine)) {
            self.retry_at = Some(cx.now);
        }
    }

    /// Proposes the next entry if one is due, unless that is left to procedures.
    pub(crate) fn send(&mut self, cx: &Context<'_>) {
        if self.procedures == Procedures::None {
            self.send_backlog(cx);
        } else if self.flights.is_empty() && self.waiting_since.is_none() && !self.held && !self.writer.is_open() {
            // Their stage of this turn may be over.
            self.retry_at = self.retry_at.or(self.writer.backlog().front().map(|_| cx.now));
        }
    }

    /// Proposes the next entry if one is due, without procedures.
    pub(crate) fn send_backlog(&mut self, cx: &Context<'_>) {
        self.retry_at = None;
        if self.writer.is_open() || !cx.replica.machine().with(|machine| self.writer.has_work(machine)) {
            self.waiting_since = None;
        } else if let Some(leader) = self.may_open(cx) {
            self.write_backlog(cx, leader);
        }
    }

    /// Adds a write to the backlog.
    #[inline]
    pub(crate) fn push(&mut self, now: Instant, waiter: Option<Waiter<K>>, operation: &Operation<'_>) {
        if let Err((Some(waiter), error)) = self.writer.push(now, waiter, operation) {
            self.answers.push(waiter.token, Answer::Refused(error));
        }
    }

    /// Answers the writes that would miss their deadlines. Returns whether there were any.
    #[inline]
    fn expire(&mut self, now: Instant) -> bool {
        let mut has_answers = false;
        self.writer.expire(now, |token| {
            self.answers.push(token, Answer::NotProposed(None));
            has_answers = true;
        });
        has_answers
    }

    /// Whether work is left that no outcome of an entry will bring up.
    fn is_left(&self, machine: &generation_engine::machine::Machine) -> bool {
        self.flights.is_empty() && self.writer.has_work(machine)
    }

    /// This leader, if it may open an entry now.
    fn may_open(&mut self, cx: &Context<'_>) -> Option<LeaderId> {
        let replica = cx.replica;
        let now = cx.now;
        self.retry_at = None;
        let since = self.waiting_since.take().unwrap_or(now);
        let yields = self.yields && !self.flights.is_empty();
        if yields || self.held || self.confirmation.get() != Confirmation::None || !replica.leads() {
            return None;
        }
        if self.evicts_at.is_some_and(|at| now < at) {
            self.retry_at = self.evicts_at;
            return None;
        }
        if replica.is_in_cache() {
            let index = replica.machine().with(|machine| machine.shard().current_index());
            self.retry_at = self.pace.waits_until(index, now);
            if self.retry_at.is_some() {
                return None;
            }
        }
        // A batch with another behind it is full, and gains nothing by waiting.
        // Nor does a cache's group of one, whose entries cost no message and no sync.
        if self.writer.backlog().len() > 1 || self.is_behind() || replica.is_only_copy_in_cache() {
            if !self.has_room_in_flight(replica) {
                return None;
            }
        } else if !self
            .beat
            .is_due(Traffic::Writes, (since, now), self.flights.in_flight())
        {
            self.waiting_since = Some(since);
            return None;
        } else if !self.flights.is_empty() && !self.is_within(replica, replica.pipelined_bytes()) {
            // Its append would only wait for the follower's reply.
            return None;
        }
        if !replica.is_confirmed() {
            self.confirm(cx);
            return None;
        }
        let leader = replica.leader_of_next().inspect_err(|&index| {
            self.retry_at = Some(now + RETRY);
            if index > std::mem::replace(&mut self.awaited, index) {
                let reached = replica.machine().reached(index);
                let wake = Rc::clone(cx.wake);
                drop(Runtime::spawn(async move {
                    // An error means that the replica has stopped, which the next drain finds.
                    let _ = reached.await;
                    wake();
                }));
            }
        });
        leader.ok()
    }

    /// Whether the last entry has left procedures or evictions to the next.
    fn is_behind(&self) -> bool {
        self.procedures == Procedures::Behind || self.evicts_at.is_some()
    }

    /// Whether an entry that does not wait for the beat may be in flight.
    fn has_room_in_flight(&self, replica: &Replica) -> bool {
        let least_bytes = if self.is_behind() { WINDOW_BYTES } else { 0 };
        let least_bytes = self
            .admission
            .limit_bytes()
            .map_or(least_bytes, |limit| limit.min(least_bytes));
        self.flights.is_empty() || (self.flights.len() < WINDOW_ENTRIES && self.is_within(replica, least_bytes))
    }

    /// Whether the entries in flight leave room in a window of the path's size, and at least `least_bytes`.
    fn is_within(&self, replica: &Replica, least_bytes: usize) -> bool {
        let undo_bytes = replica.machine().with(|machine| machine.undo_bytes()) as usize;
        let bytes = self.flights.len_bytes();
        let fits = |window: usize| bytes < window.max(least_bytes) && undo_bytes < 2 * window.max(WINDOW_BYTES);
        fits(0) || fits(replica.window_bytes())
    }

    fn confirm(&self, cx: &Context<'_>) {
        self.confirmation.set(Confirmation::UnderWay);
        let confirmation = Rc::clone(&self.confirmation);
        let wake = Rc::clone(cx.wake);
        let replica = cx.replica.clone();
        drop(Runtime::spawn(async move {
            let confirmed = replica.renew().await;
            confirmation.set(if confirmed {
                Confirmation::None
            } else {
                Confirmation::Failed
            });
            wake();
        }));
    }

    fn begin(&mut self, cx: &Context<'_>, leader: LeaderId) {
        self.leader = Some(leader);
        let machine = cx.replica.machine();
        machine.with(|machine| self.writer.open(machine, cx.now, cx.now_ms));
    }

    /// Proposes an entry without procedures.
    fn write_backlog(&mut self, cx: &Context<'_>, leader: LeaderId) {
        // The first batch must stay the first until the entry is closed.
        if self.expire(cx.now) {
            (cx.wake)();
        }
        let control = self.writer.backlog().front().and_then(|front| front.control);
        if let Some(Control { is_rule: true, .. }) = control {
            // They were screened by the rule that it replaces.
            while let Some(parked) = self.writer.pop_parked_if(|_| true) {
                self.answers.refuse(parked, || Answer::NotProposed(None));
            }
        }
        self.begin(cx, leader);
        if let Some(Control { budget_bytes, .. }) = control {
            self.with_page(cx.replica, |page| page.entry.trim_to(budget_bytes.unwrap_or(u64::MAX)));
        }
        self.close(cx, Vec::new(), 0);
        if let Some(control) = self.writer.pop_if(|front| control.and(front.control).is_some()) {
            self.flights.send_control(cx, control);
            (self.follows_control, self.retry_at) = (true, None);
        }
    }

    /// Answers the writes that wait, as far as they are overdue at `now`; without that, all.
    fn refuse(&mut self, now: Option<Instant>, answer: impl Fn() -> Answer + Copy) {
        let is_due = |deadline| now.is_none_or(|now| deadline <= now);
        while let Some(never) = self.writer.pop_parked_if(|front| is_due(front.arrival.deadline)) {
            self.answers.refuse(never, answer);
        }
        while let Some(never) = self.writer.pop_if(|front| is_due(front.arrival.deadline)) {
            self.answers.refuse(never, answer);
        }
    }
}
