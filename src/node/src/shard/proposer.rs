//! A leader's writes: turns each turn's writes into log entries, and returns their outcomes by token.
//!
//! # Invariants
//! - All writes of one call form one log entry; what exceeds its capacity or half a megabyte continues in the next. It is stamped with the
//!   later of the clock and shard time. The evictions that make room for the writes precede them in the same entry.
//! - **Every token comes back exactly once**, with its reply, as not proposed, or in doubt, and no later than its entry's timeout. That
//!   counts from when the entry was opened, or from when a long append to a voter last made progress.
//! - Writes that are proposed and not yet applied count as stored when evictions are planned.
//! - At most [`PIPELINE`] entries are in flight, or as many full ones as a long path holds. Later writes are batched into the next entries,
//!   so entries grow with the load: an entry costs the same with one operation or with hundreds. A batch that times out unsent was not
//!   proposed.
//! - An entry [lingers](super::linger) if more writes are likely.
//! - Jobs get an entry of their own, directly after the one that they read ([`Reservation`]).
//! - What the journal would reject is refused before any of it is proposed.
//! - A leader without a current lease confirms its leadership first.
//!
//! Not here: who sent a write, what a token means, and whether this replica should get writes at all.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::batch::{Batch, BatchWriter, Operation, PushError};
use generation_engine::machine::{Machine, Reply};
use generation_engine::{ByDatabase, Command, Condition, Outcome as Executed, Version};
use generation_proto::Opcode;
use generation_proto::diagnostics::Key;
use openraft_rt::AsyncRuntime as _;

use super::linger::{Linger, Wait};
use super::planner::{Growth, Log, Planner, expiry, sum};
use super::reservation::Reservation;
use super::timing::{Landed, describe};
use crate::env::disk::Disk;
use crate::raft::network::Transport;
use crate::raft::replica::{Leader, Outcome, Replica};
use crate::raft::runtime::Runtime;
use crate::raft::types::{LogId, Replies};
use crate::types::failpoints;
use crate::types::memory::Charge;
use generation_engine::mutants::{Mutant, active};

/// Entry size above which further writes go into the next entry, because an entry is written and sent as a whole.
const ENTRY_BYTES: usize = 512 << 10;

/// Entries of a shard in flight at once.
pub const PIPELINE: usize = 1;

/// Maximum bytes of entries that wait to be proposed.
const GATHERED_BYTES: usize = 32 << 20;

/// A write and its token.
#[derive(Debug, Clone, Copy)]
pub struct Write<'a, K> {
    /// Comes back with the answer.
    pub token: K,
    /// The operation.
    pub operation: Operation<'a>,
}

/// The outcome of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// It was applied, by the entry at this index.
    Applied {
        /// The entry's log index.
        index: u64,
        /// The operation's reply.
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

/// An entry that was proposed.
#[derive(Debug)]
struct Flight<K> {
    /// With the ordinal of each one's operation.
    tokens: Vec<(K, u32)>,
    bytes: u64,
    records: u64,
    /// The most that it adds to each database, if any has a quota.
    by_database: Option<Box<ByDatabase>>,
    /// Size of the entry, once it is proposed.
    len_bytes: usize,
    deadline: Instant,
    proposed: Instant,
    /// When it began to gather, and its first request.
    since: Instant,
    first: Option<(Opcode, u8, Key)>,
}

impl<K> Flight<K> {
    fn count_by_database(&mut self, operation: &Operation<'_>) {
        operation.add_max_cost(self.by_database.get_or_insert_default());
    }
}

/// An entry that is being batched.
#[derive(Debug)]
struct Gathering<K> {
    batch: BatchWriter,
    flight: Flight<K>,
    /// The most that the writes of the present call add to the shard.
    added: Growth,
    /// For an entry of jobs, which takes no other writes: the shard time at which they ran.
    stamp_ms: Option<u64>,
}

impl<K> Gathering<K> {
    const fn new(batch: BatchWriter, flight: Flight<K>) -> Self {
        Self {
            batch,
            flight,
            added: (0, 0),
            stamp_ms: None,
        }
    }
}

/// The state of a leadership confirmation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Confirmation {
    #[default]
    None,
    UnderWay,
    Failed,
}

/// Unprocessed outcomes, by entry number.
type Outcomes = Rc<RefCell<VecDeque<(u64, Outcome)>>>;

/// The proposing end of one shard's replica.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Proposer<K> {
    flights: BTreeMap<u64, Flight<K>>,
    next: u64,
    /// The entries to propose next, in order.
    gathering: VecDeque<Gathering<K>>,
    gathered_bytes: Charge,
    /// Growth of the shard by all entries that are in flight or being batched.
    bytes: u64,
    records: u64,
    outcomes: Outcomes,
    confirmation: Rc<Cell<Confirmation>>,
    linger: Linger,
    /// The linger that it joined when its last entry was applied.
    wait: Option<Rc<Wait>>,
    /// Answers that need no entry.
    answers: Vec<(K, Answer)>,
    /// The entries answered by the last drain, and the number of its answers.
    landed: Vec<Landed>,
    answered: usize,
    planner: Planner,
    timeout: Duration,
    /// The largest entry that the journal accepts.
    entry_bytes: usize,
    /// The likely size of the next entry: a little more than the last.
    expected_bytes: usize,
    /// Proposing is paused.
    held: bool,
    reservation: Reservation,
    /// Eviction is suspended.
    spares_all: bool,
    /// A budget that is in the log or about to be, and not applied yet.
    expected_budget: Option<u64>,
    led: bool,
    /// An entry that may contain evictions was abandoned. Its victims would stay marked as offered, and never be evicted.
    gave_up: bool,
}

impl<K> Proposer<K> {
    /// A proposal is in doubt after `timeout`. `linger` is shared with the other proposers of the core.
    pub fn new(timeout: Duration, linger: Linger) -> Self {
        Self {
            flights: BTreeMap::new(),
            next: 0,
            gathering: VecDeque::new(),
            gathered_bytes: Charge::default(),
            bytes: 0,
            records: 0,
            outcomes: Outcomes::default(),
            confirmation: Rc::default(),
            linger,
            wait: None,
            answers: Vec::new(),
            landed: Vec::new(),
            answered: 0,
            planner: Planner::default(),
            timeout,
            entry_bytes: usize::MAX,
            expected_bytes: 0,
            held: false,
            reservation: Reservation::default(),
            spares_all: false,
            expected_budget: None,
            led: false,
            gave_up: false,
        }
    }

    /// Counts the entries that a new proposer batches on `charge`.
    pub(crate) fn charging(mut self, charge: Charge) -> Self {
        self.gathered_bytes = charge;
        self
    }

    /// Unanswered entries, whether proposed or being batched.
    pub fn in_flight(&self) -> usize {
        self.flights.len() + self.gathering.len()
    }

    /// Unanswered entries that were proposed.
    pub fn on_their_way(&self) -> usize {
        self.flights.len()
    }

    /// The entries that the last [`drain`](Self::drain) or [`abandon`](Self::abandon) answered.
    pub(crate) fn landed(&self) -> &[Landed] {
        &self.landed
    }

    /// Pauses or resumes proposing, while batching continues. A pause before a leadership transfer leaves no write in doubt.
    pub fn hold(&mut self, held: bool) {
        self.held = held;
    }

    /// Stops or resumes choosing victims, whatever the applied policy says.
    pub(crate) fn suspend_eviction(&mut self, is_suspended: bool) {
        self.spares_all = is_suspended;
    }

    /// Has evictions planned for a budget that is not applied yet, if it is lower.
    pub(crate) fn expect_budget(&mut self, budget_bytes: Option<u64>) {
        self.expected_budget = budget_bytes;
    }

    /// What this leader's unapplied writes may add.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the backlog is too large to accept more writes.
    pub fn is_full(&self) -> bool {
        self.gathered_bytes.get() >= GATHERED_BYTES
    }

    /// Proposes `writes` (drained). `wake` is called when there is something to [drain](Proposer::drain) later.
    ///
    /// # Panics
    /// Never: an eviction fits an entry.
    pub fn propose<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        now_ms: u64,
        writes: &mut Vec<Write<'_, K>>,
        wake: &Rc<dyn Fn()>,
    ) {
        if writes.is_empty() {
            return;
        }
        self.entry_bytes = replica.entry_bytes();
        self.linger.arrive(now, writes.len());
        let growth = self.plan(replica, now, writes);
        self.apportion(growth);
        self.send(replica, now, now_ms, wake);
    }

    /// Keeps the next entry for jobs, or stops doing so.
    pub(crate) fn reserve(&mut self, is_wanted: bool) {
        self.reservation.want(is_wanted);
    }

    /// Notes new jobs, which end a linger as writes do.
    pub(crate) fn jobs_arrived(&self, now: Instant, count: usize) {
        self.linger.arrive(now, count);
    }

    /// Whether the next entry is reserved, and could be proposed now.
    pub(crate) fn is_ready_for_jobs(&self, now: Instant) -> bool {
        let is_lingering = self.wait.as_ref().is_some_and(|wait| now < wait.until());
        let is_applied = self.flights.is_empty() || active(Mutant::JobUnguarded);
        self.reservation.is_due() && is_applied && !self.held && !is_lingering
    }

    /// Makes the effects of jobs the next entry, behind the evictions that they need, and lets the batched writes follow it. Returns
    /// whether some have an answer to [drain](Proposer::drain) already.
    pub(crate) fn batch_jobs<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        stamp_ms: u64,
        writes: Vec<Write<'_, K>>,
    ) -> bool {
        self.entry_bytes = replica.entry_bytes();
        let mut batched = std::mem::take(&mut self.gathering);
        let growth = self.make_room_for_jobs(replica, now, &writes);
        let mut entry = self.gathering.pop_back().unwrap_or_else(|| {
            let batch = BatchWriter::within(self.entry_bytes);
            self.gathered_bytes += batch.len_bytes();
            Gathering::new(batch, self.flight(now))
        });
        let (before, mut is_broken) = (entry.batch.len_bytes(), growth.is_none());
        for Write { token, operation } in writes {
            // A job may have built on each one before it.
            match (!is_broken).then(|| entry.batch.push(&operation)) {
                Some(Ok(ordinal)) => {
                    entry.flight.tokens.push((token, ordinal));
                    if has_quotas(replica) {
                        entry.flight.count_by_database(&operation);
                    }
                    entry.flight.first = entry.flight.first.take().or_else(|| describe(&operation));
                    continue;
                }
                None | Some(Err(PushError::Full)) => self.answers.push((token, Answer::NotProposed(None))),
                Some(Err(error)) => self.answers.push((token, Answer::Refused(error))),
            }
            is_broken = true;
        }
        self.gathered_bytes += entry.batch.len_bytes() - before;
        (entry.flight.bytes, entry.flight.records) = growth.unwrap_or_default();
        (self.bytes, self.records) = sum((self.bytes, self.records), growth.unwrap_or_default());
        entry.stamp_ms = Some(stamp_ms);
        self.gathering.push_back(entry);
        self.gathering.append(&mut batched);
        self.reservation.release(self.gathering.len());
        is_broken
    }

    /// Appends the evictions that jobs need, and returns their growth. `None`: the batched writes take their room.
    fn make_room_for_jobs<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        writes: &[Write<'_, K>],
    ) -> Option<Growth> {
        if self.spares_all {
            return Some((0, 0));
        }
        // The victims of the batched writes are still there when the jobs are applied.
        let (pending, offered) = (
            self.pending(replica),
            replica.machine().with(|machine| machine.shard().offered()),
        );
        let pending = (pending.0.max(offered.0), pending.1.max(offered.1));
        let mut planner = std::mem::take(&mut self.planner);
        let operations = writes.iter().map(|write| &write.operation);
        let mut tail = self.tail(replica, now);
        tail.precedes_batched = true;
        let growth = planner.make_room_for(&mut tail, operations, pending);
        self.planner = planner;
        // What does not fit by itself is rejected when it is applied.
        growth.or((pending == (0, 0)).then_some((0, 0)))
    }

    /// Charges the growth of one call to the entries that hold its writes. Growth charged to a later entry would count twice once the
    /// earlier one is applied, and entries that fit would be evicted. Where the split is not known, the later entry gets the most it can add.
    fn apportion(&mut self, (bytes, records): Growth) {
        let mut left = (bytes, records);
        for entry in self.gathering.iter_mut().rev() {
            let most = std::mem::take(&mut entry.added);
            let share = (most.0.min(left.0), most.1.min(left.1));
            entry.flight.bytes += share.0;
            entry.flight.records += share.1;
            left = (left.0 - share.0, left.1 - share.1);
        }
        if let Some(last) = self.gathering.back_mut() {
            last.flight.bytes += left.0;
            last.flight.records += left.1;
            self.bytes += bytes;
            self.records += records;
        }
    }

    /// Adds an operation to the current batch, and returns its ordinal there.
    fn push(&mut self, now: Instant, operation: &Operation<'_>) -> Result<u32, PushError> {
        if let Some(last) = self.gathering.back_mut()
            && last.batch.len_bytes() < ENTRY_BYTES
            && last.stamp_ms.is_none()
        {
            let before = last.batch.len_bytes();
            let pushed = last.batch.push(operation);
            self.gathered_bytes += last.batch.len_bytes() - before;
            if pushed != Err(PushError::Full) {
                return pushed;
            }
        }
        let mut batch = BatchWriter::within(self.entry_bytes);
        batch.reserve(self.expected_bytes);
        let pushed = batch.push(operation)?;
        self.gathered_bytes += batch.len_bytes();
        let flight = self.flight(now);
        self.gathering.push_back(Gathering::new(batch, flight));
        Ok(pushed)
    }

    /// Like `push`, with a token. An invalid operation is answered at once.
    fn push_for(&mut self, now: Instant, token: K, operation: &Operation<'_>) {
        match (self.push(now, operation), self.gathering.back_mut()) {
            (Ok(ordinal), Some(last)) => {
                last.flight.tokens.push((token, ordinal));
                last.added = sum(last.added, (operation.max_cost(), operation.max_records()));
                if last.flight.first.is_none() {
                    last.flight.first = describe(operation);
                }
            }
            (Ok(_), None) => self.answers.push((token, Answer::NotProposed(None))),
            (Err(error), _) => self.answers.push((token, Answer::Refused(error))),
        }
    }

    /// Proposes the expiry of these entries, given by hash and version. The tokens come back when it has been applied.
    pub fn propose_expiry<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        now_ms: u64,
        expired: impl Iterator<Item = (K, (u64, Version))>,
        wake: &Rc<dyn Fn()>,
    ) {
        self.entry_bytes = replica.entry_bytes();
        for (token, (hash, version)) in expired {
            self.push_for(now, token, &expiry(hash, version));
        }
        if self.gathering.back().is_none_or(|last| last.stamp_ms.is_some()) {
            // An empty entry advances shard time.
            let (batch, flight) = (BatchWriter::new(), self.flight(now));
            self.gathered_bytes += batch.len_bytes();
            self.gathering.push_back(Gathering::new(batch, flight));
        }
        self.send(replica, now, now_ms, wake);
    }

    /// One bounded step of the sweep for expired entries and sessions, if this replica leads.
    ///
    /// # Panics
    /// Never: an expiry fits an entry.
    pub fn sweep<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        now_ms: u64,
        max_work: usize,
        wake: &Rc<dyn Fn()>,
    ) {
        if !replica.leads() || replica.ownership().is_frozen() {
            return;
        }
        self.entry_bytes = replica.entry_bytes();
        let mut planner = std::mem::take(&mut self.planner);
        let has_due = planner.sweep(&mut self.tail(replica, now), now_ms, max_work);
        self.planner = planner;
        if has_due {
            self.send(replica, now, now_ms, wake);
        }
    }

    /// Returns every token whose answer is known, and proposes the pending batches.
    ///
    /// # Panics
    /// If an applied entry lacks the reply to an operation, which the state machine never allows.
    pub fn drain<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        now_ms: u64,
        wake: &Rc<dyn Fn()>,
        mut each: impl FnMut(K, Answer),
    ) {
        self.take_outcomes(now, &mut each);
        self.follow_progress(replica, now);
        while let Some((&number, flight)) = self.flights.first_key_value()
            && flight.deadline <= now
        {
            let flight = self.land(number).expect("invariant: it was looked at just now");
            self.gave_up = true;
            flight
                .tokens
                .into_iter()
                .for_each(|(token, _)| each(token, Answer::InDoubt));
        }
        let leads = replica.leads();
        if self.confirmation.get() == Confirmation::Failed {
            self.confirmation.set(Confirmation::None);
            while leads && let Some(mut never) = self.take_gathered() {
                self.gave_up = true;
                self.release(&mut never.flight, false);
                let tokens = never.flight.tokens.into_iter();
                tokens.for_each(|(token, _)| each(token, Answer::NoQuorum));
            }
        }
        while let Some(front) = self.gathering.front()
            && (!leads || front.flight.deadline <= now)
        {
            let Some(mut never) = self.take_gathered() else { break };
            self.gave_up = true;
            self.release(&mut never.flight, false);
            let leader = replica.leader();
            let tokens = never.flight.tokens.into_iter();
            tokens.for_each(|(token, _)| each(token, Answer::NotProposed(leader)));
        }
        if std::mem::take(&mut self.gave_up) || self.led && !leads {
            // The offered victims may never be evicted by this leader. Offering one twice is harmless.
            replica.machine().with(|machine| machine.shard_mut().forget_proposals());
        }
        self.led = leads;
        self.send(replica, now, now_ms, wake);
    }

    /// Returns every token after the replica has gone. Proposals without an outcome are in doubt.
    ///
    /// # Panics
    /// As [`Proposer::drain`].
    pub fn abandon(&mut self, now: Instant, mut each: impl FnMut(K, Answer)) {
        self.take_outcomes(now, &mut each);
        while let Some((&number, _)) = self.flights.first_key_value() {
            let flight = self.land(number).expect("invariant: it was looked at just now");
            let tokens = flight.tokens.into_iter();
            tokens.for_each(|(token, _)| each(token, Answer::InDoubt));
        }
        while let Some(mut never) = self.take_gathered() {
            self.release(&mut never.flight, false);
            let tokens = never.flight.tokens.into_iter();
            tokens.for_each(|(token, _)| each(token, Answer::NotProposed(None)));
        }
        self.led = false;
    }

    /// Extends deadlines while a long append makes progress. Unsent entries keep theirs, which sheds load, unless they hold a large value,
    /// which the client would have to upload again.
    fn follow_progress<D: Disk, T: Transport>(&mut self, replica: &Replica<D, T>, now: Instant) {
        if self.next_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        let Some(progressed) = replica.progressed() else { return };
        let large = self
            .gathering
            .iter_mut()
            .filter(|entry| entry.batch.len_bytes() > 2 * ENTRY_BYTES);
        for flight in self.flights.values_mut().chain(large.map(|entry| &mut entry.flight)) {
            flight.deadline = flight.deadline.max(progressed + self.timeout);
        }
    }

    /// Whether another entry may be in flight.
    fn has_room_in_flight<D: Disk, T: Transport>(&self, replica: &Replica<D, T>) -> bool {
        let flying_bytes = || self.flights.values().map(|flight| flight.len_bytes).sum::<usize>();
        // An entry with another behind it is full, and gains nothing by waiting.
        self.flights.len() < PIPELINE || (self.gathering.len() > 1 && flying_bytes() < replica.window_bytes())
    }

    /// Returns the tokens whose outcome has arrived.
    fn take_outcomes(&mut self, now: Instant, each: &mut impl FnMut(K, Answer)) {
        self.landed.clear();
        self.answered = self.answers.len();
        for (token, answer) in self.answers.drain(..) {
            each(token, answer);
        }
        loop {
            let Some((number, outcome)) = self.outcomes.borrow_mut().pop_front() else {
                return;
            };
            // An entry that timed out was already answered as in doubt.
            let Some(flight) = self.land(number) else { continue };
            match outcome {
                Outcome::Applied { log_id, replies } => {
                    self.start_linger(now, &flight);
                    let index = log_id.index;
                    if let Some(landed) = self.landed.last_mut() {
                        landed.applied = replies.applying.map(|(began, ended)| (index, began, ended));
                    }
                    for (token, ordinal) in flight.tokens {
                        let place = if active(Mutant::AnswersSwapped) {
                            replies.replies.len() - 1 - ordinal as usize
                        } else {
                            ordinal as usize
                        };
                        let reply = replies.replies.get(place);
                        let reply = reply
                            .cloned()
                            .expect("invariant: each operation of an entry is answered");
                        each(token, Answer::Applied { index, reply });
                    }
                }
                Outcome::NotProposed(leader) => {
                    self.gave_up = true;
                    for (token, _) in flight.tokens {
                        each(token, Answer::NotProposed(leader));
                    }
                }
                Outcome::InDoubt => flight
                    .tokens
                    .into_iter()
                    .for_each(|(token, _)| each(token, Answer::InDoubt)),
            }
        }
    }

    /// The earliest time at which an entry in flight becomes in doubt, or a pending batch is proposed or times out.
    #[inline]
    pub fn next_deadline(&self) -> Option<Instant> {
        if self.flights.is_empty() && self.gathering.is_empty() && !self.reservation.is_due() {
            return None;
        }
        let flying = self.flights.first_key_value().map(|(_, flight)| flight.deadline);
        let gathering = self.gathering.front().map(|front| front.flight.deadline);
        let waits = self.flights.is_empty() && !self.held && self.confirmation.get() == Confirmation::None;
        let has_writes = !self.gathering.is_empty() || self.reservation.is_due();
        let wait = self.wait.as_deref().filter(|_| waits && has_writes);
        [flying, gathering, wait.map(Wait::until)].into_iter().flatten().min()
    }

    fn flight(&self, now: Instant) -> Flight<K> {
        Flight {
            tokens: Vec::new(),
            bytes: 0,
            records: 0,
            by_database: None,
            len_bytes: 0,
            deadline: now + self.timeout,
            proposed: now,
            since: now,
            first: None,
        }
    }

    /// Lingers, so that the clients that this entry answered can join the writes batched meanwhile.
    fn start_linger(&mut self, now: Instant, landed: &Flight<K>) {
        let gathered: usize = self
            .gathering
            .iter()
            .map(|gathering| gathering.flight.tokens.len())
            .sum();
        let took = now.saturating_duration_since(landed.proposed);
        self.wait = Some(self.linger.join(now, took, landed.tokens.len(), gathered));
    }

    /// Whether the pending batch should wait for more writes.
    fn is_lingering(&self, now: Instant) -> bool {
        self.gathering.len() == 1 && self.wait.as_ref().is_some_and(|wait| now < wait.until())
    }

    /// Proposes as many pending batches as are allowed.
    pub(crate) fn send<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        now_ms: u64,
        wake: &Rc<dyn Fn()>,
    ) {
        // Jobs that rest keep their reservation, and a wait that is over must not wake the core meanwhile.
        self.wait
            .take_if(|wait| self.reservation.is_due() && wait.until() <= now);
        let is_stopped = self.held || self.reservation.is_due() || self.confirmation.get() == Confirmation::UnderWay;
        if self.gathering.is_empty() || is_stopped {
            return;
        }
        if self.flights.is_empty() && self.is_lingering(now) {
            return;
        }
        if replica.leads() && !replica.is_confirmed() {
            self.confirmation.set(Confirmation::UnderWay);
            let (confirmation, wake, replica) = (Rc::clone(&self.confirmation), Rc::clone(wake), replica.clone());
            drop(Runtime::spawn(async move {
                let confirmed = replica.renew().await;
                confirmation.set(if confirmed {
                    Confirmation::None
                } else {
                    Confirmation::Failed
                });
                wake();
            }));
            return;
        }
        // The writes that have waited for jobs share their round trip.
        let mut follows_jobs = false;
        while (follows_jobs || self.has_room_in_flight(replica))
            && !self.reservation.is_due()
            && let Some(Gathering {
                batch,
                mut flight,
                stamp_ms,
                ..
            }) = self.take_gathered()
        {
            follows_jobs = stamp_ms.is_some();
            flight.proposed = now;
            flight.len_bytes = batch.len_bytes();
            self.expected_bytes = flight.len_bytes.min(ENTRY_BYTES) * 9 / 8;
            let number = self.next;
            self.next += 1;
            self.flights.insert(number, flight);
            let time_ms = replica
                .machine()
                .with(|machine| machine.shard().shard_time_ms().max(stamp_ms.unwrap_or(now_ms)));
            let time_ms = if active(Mutant::TimeBackwards) { now_ms } else { time_ms };
            let (outcomes, wake) = (Rc::clone(&self.outcomes), Rc::clone(wake));
            let entry = batch.finish(time_ms);
            if active(Mutant::ReplyBeforeCommit) {
                outcomes.borrow_mut().extend(guess(number, replica, &entry));
                wake();
            }
            replica.propose(entry.into(), move |outcome| {
                outcomes.borrow_mut().push_back((number, outcome));
                wake();
            });
            D::point(failpoints::ENTRY_PROPOSED);
        }
    }

    fn take_gathered(&mut self) -> Option<Gathering<K>> {
        let front = self.gathering.pop_front()?;
        self.gathered_bytes -= front.batch.len_bytes();
        self.reservation.advance();
        Some(front)
    }

    fn land(&mut self, number: u64) -> Option<Flight<K>> {
        let mut flight = self.flights.remove(&number)?;
        self.release(&mut flight, true);
        Some(flight)
    }

    /// Ends an entry. The caller answers its tokens next.
    fn release(&mut self, flight: &mut Flight<K>, was_proposed: bool) {
        let start = self.answered;
        self.answered += flight.tokens.len();
        self.landed.push(Landed {
            answers: start..self.answered,
            first: flight.first.take(),
            since: flight.since,
            proposed: was_proposed.then_some(flight.proposed),
            applied: None,
        });
        self.bytes -= flight.bytes;
        self.records -= flight.records;
    }

    /// Appends and drains `writes`, behind the evictions that they need, and returns their growth. Those whose room is taken by writes in
    /// flight are not proposed.
    fn plan<D: Disk, T: Transport>(
        &mut self,
        replica: &Replica<D, T>,
        now: Instant,
        writes: &mut Vec<Write<'_, K>>,
    ) -> Growth {
        let mut planner = std::mem::take(&mut self.planner);
        let (mut pending, mut whole) = ((0, 0), Some((0, 0)));
        if !self.spares_all {
            pending = self.pending(replica);
            let operations = writes.iter().map(|write| &write.operation);
            whole = planner.make_room_for(&mut self.tail(replica, now), operations, pending);
        }
        let (mut growth, has_quotas) = (whole.unwrap_or_default(), has_quotas(replica));
        for Write { token, operation } in writes.drain(..) {
            if whole.is_none() {
                let Some(more) = planner.admit(&mut self.tail(replica, now), &operation, sum(pending, growth)) else {
                    self.answers.push((token, Answer::NotProposed(None)));
                    continue;
                };
                growth = sum(growth, more);
            }
            self.push_for(now, token, &operation);
            if has_quotas && let Some(last) = self.gathering.back_mut() {
                last.flight.count_by_database(&operation);
            }
        }
        self.planner = planner;
        growth
    }

    /// The growth of the unapplied writes of this leader and of earlier ones, and what unapplied cuts take off the budget.
    fn pending<D: Disk, T: Transport>(&self, replica: &Replica<D, T>) -> Growth {
        let inherited = replica.inherited();
        replica.machine().with(|machine| {
            let mut pending = (self.bytes, self.records);
            let applied = machine.shard().config().budget_bytes;
            let mut lowest = self.expected_budget.map_or(applied, |budget| budget.min(applied));
            for batch in inherited.iter().filter_map(|commands| Batch::parse(&commands.0).ok()) {
                for operation in batch.operations() {
                    let growth = match &operation {
                        Operation::Command { command, .. } => machine.shard().growth(command),
                        Operation::Atomic(atomic) => machine.shard().atomic_growth(atomic),
                        Operation::Configure(configuration) | Operation::Reconfigure(configuration) => {
                            lowest = lowest.min(configuration.budget_bytes);
                            (0, 0)
                        }
                        Operation::OpenSession { .. }
                        | Operation::ExpireSession { .. }
                        | Operation::CloseSession { .. }
                        | Operation::ClaimKey(_)
                        | Operation::ExpireKeys
                        | Operation::AllocateReplicaId
                        | Operation::SetClockOffset(_)
                        | Operation::SetDatabase(..)
                        | Operation::Split(_)
                        | Operation::RaiseIndex(_) => (0, 0),
                    };
                    pending = sum(pending, growth);
                }
            }
            sum(pending, (applied - lowest, 0))
        })
    }

    fn tail<'a, D: Disk, T: Transport>(&'a mut self, replica: &'a Replica<D, T>, now: Instant) -> Tail<'a, K, D, T> {
        Tail {
            proposer: self,
            replica,
            now,
            precedes_batched: false,
        }
    }
}

fn has_quotas<D: Disk, T: Transport>(replica: &Replica<D, T>) -> bool {
    replica.machine().with(|machine| machine.shard().has_quotas())
}

/// The current batch, as the planner sees it.
struct Tail<'a, K, D: Disk, T: Transport> {
    proposer: &'a mut Proposer<K>,
    replica: &'a Replica<D, T>,
    now: Instant,
    /// It goes before the batched writes, whose victims are then still there.
    precedes_batched: bool,
}

impl<K, D: Disk, T: Transport> Log for Tail<'_, K, D, T> {
    fn with_machine<R>(&mut self, work: impl FnOnce(&mut Machine) -> R) -> R {
        self.replica.machine().with(work)
    }

    fn append(&mut self, operation: &Operation<'_>) {
        let pushed = self.proposer.push(self.now, operation);
        pushed.expect("invariant: an eviction or an expiry fits an entry");
    }

    fn pending_by_database(&mut self) -> ByDatabase {
        let mut pending = ByDatabase::default();
        if self.precedes_batched {
            pending = self.with_machine(|machine| machine.shard().offered_by_database());
        }
        let gathering = self.proposer.gathering.iter().map(|entry| &entry.flight);
        for added in self
            .proposer
            .flights
            .values()
            .chain(gathering)
            .filter_map(|flight| flight.by_database.as_deref())
        {
            pending.iter_mut().zip(added).for_each(|(sum, bytes)| *sum += bytes);
        }
        for batch in self
            .replica
            .inherited()
            .iter()
            .filter_map(|commands| Batch::parse(&commands.0).ok())
        {
            batch
                .operations()
                .for_each(|operation| operation.add_max_cost(&mut pending));
        }
        pending
    }
}

/// For [`Mutant::ReplyBeforeCommit`]: the outcome that an entry of unconditional puts would have if it were committed next.
fn guess<D: Disk, T: Transport>(number: u64, replica: &Replica<D, T>, entry: &[u8]) -> Option<(u64, Outcome)> {
    let batch = Batch::parse(entry).ok()?;
    let index = replica.last_index() + 1;
    let replies = (0..)
        .zip(batch.operations())
        .map(|(position, operation)| match operation {
            Operation::Command {
                command:
                    Command::Put {
                        condition: Condition::None,
                        ..
                    },
                ..
            } => {
                let version = Version::new(index, position);
                Some(Reply::Outcome(Executed::Applied { version }))
            }
            _ => None,
        });
    let replies = Replies {
        replies: replies.collect::<Option<_>>()?,
        applying: None,
    };
    let log_id = LogId {
        index,
        ..replica.machine().applied()?
    };
    Some((number, Outcome::Applied { log_id, replies }))
}
