//! Queues a shard's writes, and executes them as log entries. Standalone and replicated shards both use it.
//!
//! A write cannot always run when it arrives. The next entry may not be due yet, the shard may have to evict first, or a long script may
//! have locked the write's slot. Writes therefore wait in the *backlog*, in batches, and those for a locked slot are *parked* in a second
//! queue.
//!
//! The owner *opens* an entry when one is due. Procedures (Redis commands and scripts) then run directly in the open entry. *Closing* the
//! entry executes as much of the backlog as fits. The result is the entry's bytes for the log, and a reply for each *token*, which is the
//! value by which the owner identifies a write.
//!
//! ```text
//! writes ─▶ backlog ───────────────────────────┐
//!                                              ▼
//! open ─▶ procedures run in the open entry ─▶ close ─▶ the entry's bytes, and the reply for each token
//! ```
//!
//! # Invariants
//! - Writes are executed in the order of their arrival, except that those for a locked slot are parked until it is free. Such a write is
//!   refused instead if the parked queue is full, or if its reply travels together with those of other writes, which would have to wait
//!   too.
//! - No write is executed after its client's deadline, or so shortly before it that the reply would be late (see [`deadlines`]).
//! - An operation that [changes the configuration](Operation::is_control) forms a batch of its own, and is not executed here.
//! - An entry that ends an outage begins with the [grace](Operation::Grace) of the registrations, whatever else it holds.
//! - A batch holds about half a megabyte, or one longer write. The same limit applies to an entry, not counting the effects of procedures.
//! - The backlog stores writes in the log's encoding, so a batch that needs no evictions between its writes becomes the entry without a
//!   copy.
//!
//! The owner decides when an entry may be opened, and replicates or commits it once it is closed.

mod deadlines;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use generation_engine::Outcome;
use generation_engine::batch::{Batch, BatchWriter, MAX_OPERATIONS, Operation, PushError, Spare};
use generation_engine::machine::{Machine, Reply};
use generation_env::types::memory::Charge;
use generation_env::types::queue::TakeFront as _;
use generation_env::types::time::earlier;
use generation_mutants::mutants::{Mutant, active};
use generation_raft::history::History;

use self::deadlines::Expiry;
use super::entry::{Entry, Growth, Written, growth, has_orphan, sum};
use super::evictions::Evictions;
use super::timing::{Described, describe};

/// The size above which further writes go into the next entry, because an entry is written and sent as a whole.
pub(crate) const ENTRY_BYTES: usize = 512 << 10;

/// The most bytes of writes that wait.
const BACKLOG_BYTES: usize = 32 << 20;

/// The most bytes of writes that wait for a locked slot. The rest of the backlog is for the other slots.
const PARKED_BYTES: usize = BACKLOG_BYTES / 2;

/// The least time that an entry is given to commit before it is in doubt, however long its writes have waited.
const MIN_FLIGHT_TIME: Duration = Duration::from_secs(2);

/// A predicate that is true for a token whose reply is sent together with the replies of other writes.
pub(super) struct IsBundled<K>(pub(super) Box<dyn Fn(&K) -> bool>);

impl<K> std::fmt::Debug for IsBundled<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IsBundled")
    }
}

/// How long a request waits for a locked slot. The node that has forwarded it waits longer.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(9);

/// The arrival time and the timeout of the requests in a batch or an entry.
#[derive(Debug, Clone)]
pub(super) struct Arrival {
    pub(super) since: Instant,
    pub(super) deadline: Instant,
    /// A description of the first request, for diagnostics.
    pub(super) first: Option<Described>,
}

/// When the oldest write of an entry entered the backlog, and the earliest deadline of the entry's clients.
#[derive(Debug, Clone, Copy)]
pub(super) struct Queueing {
    pub(super) since: Instant,
    pub(super) deadline: Option<Instant>,
}

impl Queueing {
    pub(super) const fn new(since: Instant) -> Self {
        Self { since, deadline: None }
    }
}

/// The token that identifies a write's requester, and that requester's deadline.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiter<K> {
    pub(crate) token: K,
    pub(crate) deadline: Option<Instant>,
}

impl<K> Waiter<K> {
    /// Creates a waiter without a deadline.
    pub(crate) const fn new(token: K) -> Self {
        Self { token, deadline: None }
    }

    #[inline]
    pub(crate) fn map<T>(self, convert: impl FnOnce(K) -> T) -> Waiter<T> {
        Waiter {
            token: convert(self.token),
            deadline: self.deadline,
        }
    }
}

/// A batch of encoded writes that wait in the backlog or are parked.
#[derive(Debug)]
pub(super) struct Gathered<K> {
    pub(super) batch: BatchWriter,
    /// The waiters, each with the index of its operation in `batch`.
    pub(super) tokens: Vec<(Waiter<K>, u32)>,
    /// The earliest deadline of the waiters.
    earliest: Option<Instant>,
    pub(super) arrival: Arrival,
    /// An upper bound on how much these writes make the shard grow.
    most: Growth,
    pub(super) control: Option<Control>,
}

/// The properties of a configuration change for which the preceding entry must prepare.
#[derive(Debug, Clone, Copy)]
pub(super) struct Control {
    /// The memory budget that it sets, to which the shard must first be trimmed.
    pub(super) budget_bytes: Option<u64>,
    /// Whether it changes the settings of a database, which may move that database to another shard.
    pub(super) is_rule: bool,
}

/// A token with the reply that it gets once its entry is committed.
#[derive(Debug)]
pub(crate) struct Landing<K> {
    pub(crate) token: K,
    /// The index of its operation in the entry, or `None` if it has only read.
    pub(crate) ordinal: Option<u32>,
    pub(crate) reply: Reply,
}

/// Counts the units of an entry's procedures, without the first unit of each.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ExtraUnits {
    /// Units in chains, which are commands that one client has pipelined.
    pub(crate) chained: usize,
    /// Units in batches, each of which is a separate request.
    pub(crate) batched: usize,
}

/// An entry that is being written.
#[derive(Debug)]
pub(crate) struct Open<K> {
    pub(super) batch: BatchWriter,
    pub(super) time_ms: u64,
    pub(super) arrival: Arrival,
    pub(super) queued: Queueing,
    pub(super) landings: Vec<Landing<K>>,
    /// Whether a result depends on the entry's timestamp, so that the entry must be logged even without operations.
    is_timed: bool,
}

impl<K> Open<K> {
    /// Whether it has to be logged.
    pub(super) fn is_needed(&self) -> bool {
        self.is_timed || !self.batch.is_empty()
    }
}

/// Access to the open entry, for the procedures that run in it.
pub(crate) struct Page<'a> {
    pub(crate) entry: Entry<'a>,
    /// The longest that the entry may become.
    pub(crate) max_bytes: usize,
    arrival: &'a mut Arrival,
}

impl Page<'_> {
    /// Records, for diagnostics, when a procedure arrived and what the entry's first write was.
    pub(crate) fn describe(&mut self, since: Instant, first: Option<Described>) {
        self.arrival.since = self.arrival.since.min(since);
        self.arrival.first = self.arrival.first.take().or(first);
    }
}

/// The backlog and the open entry of one shard. `K` is the type of the token that is returned with each reply.
#[derive(Debug)]
pub(crate) struct Writer<K> {
    backlog: VecDeque<Gathered<K>>,
    parked: VecDeque<Gathered<K>>,
    len_bytes: Charge,
    open: Option<Open<K>>,
    /// Whether the first batch found no room in the last entry, so that procedures must stay out of the next one.
    is_starved: bool,
    pub(super) may_evict: bool,
    pub(super) is_bundled: Option<IsBundled<K>>,
    /// The largest entry that the journal accepts.
    pub(super) entry_bytes: usize,
    /// The likely size of the next batch: a little more than the last.
    expected_bytes: usize,
    timeout: Duration,
    /// How long an entry is likely to take.
    commit_time: Duration,
    /// The size at which an entry takes no further writes: [`ENTRY_BYTES`], or less on a slow path.
    fill_bytes: usize,
    expiry: Option<Expiry>,
    evictions: Evictions,
    spare: Spare,
}

impl<K> Writer<K> {
    /// A write that has waited for `timeout` is overdue.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            backlog: VecDeque::new(),
            parked: VecDeque::new(),
            len_bytes: Charge::default(),
            open: None,
            is_starved: false,
            may_evict: true,
            is_bundled: None,
            entry_bytes: usize::MAX,
            expected_bytes: 0,
            timeout,
            commit_time: Duration::ZERO,
            fill_bytes: ENTRY_BYTES,
            expiry: None,
            evictions: Evictions::default(),
            spare: Spare::default(),
        }
    }

    /// Makes a new writer count the bytes of its backlog in `charge`.
    pub(super) fn count_on(&mut self, charge: Charge) {
        self.len_bytes = charge;
    }

    /// The batches that wait for the next entries, oldest first.
    #[inline]
    pub(super) const fn backlog(&self) -> &VecDeque<Gathered<K>> {
        &self.backlog
    }

    /// The number of batches in the backlog or parked, plus one if an entry is open.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.backlog.len() + self.parked.len() + usize::from(self.open.is_some())
    }

    #[inline]
    pub(super) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Whether no write waits, no procedure is under way, and no evictions are left over.
    #[inline]
    pub(super) fn is_idle(&self, machine: &Machine) -> bool {
        self.len() == 0 && !machine.shard().has_lock() && !self.has_excess()
    }

    /// Whether the backlog is too large to accept more writes.
    pub(super) fn is_full(&self) -> bool {
        self.len_bytes.get() >= BACKLOG_BYTES
    }

    /// The bytes of the writes that wait for an entry, and not for a lock.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.len_bytes.get() - self.parked.iter().map(|parked| parked.batch.len_bytes()).sum::<usize>()
    }

    /// Whether the next entry is reserved for the backlog, so that no procedure may run in it.
    pub(super) const fn is_starved(&self) -> bool {
        self.is_starved
    }

    /// Whether a procedure has left the shard above a limit.
    #[inline]
    pub(super) const fn has_excess(&self) -> bool {
        self.evictions.excess.is_some()
    }

    /// Whether the last entry has left evictions to the next.
    #[inline]
    pub(super) const fn is_evicting(&self) -> bool {
        self.evictions.is_unfinished || self.has_excess()
    }

    /// Notes that an [unlogged](Writer::unlogged) entry begins.
    #[inline]
    pub(super) const fn begin_unlogged(&mut self) {
        self.evictions.begin();
    }

    /// Keeps procedures out of the next entry, if writes wait.
    pub(super) fn reserve_entry(&mut self) {
        self.is_starved = !self.backlog.is_empty();
    }

    /// An upper bound on the bytes that the writes in the backlog will add to the shard.
    pub(super) fn pending_bytes(&self, surcharge: u64) -> u64 {
        let most = self.backlog.iter().map(|gathered| gathered.most);
        most.map(|(bytes, records)| bytes + surcharge * records).sum()
    }

    /// Whether an entry would have anything to execute.
    #[inline]
    pub(super) fn has_work(&self, machine: &Machine) -> bool {
        !self.backlog.is_empty()
            || self.has_excess()
            || has_orphan(machine.shard())
            || (!self.parked.is_empty() && !machine.shard().has_lock())
    }

    /// When the first write that waits is overdue.
    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let fronts = [self.backlog.front(), self.parked.front()];
        let first = fronts.into_iter().flatten().map(|front| front.arrival.deadline).min()?;
        Some(self.expiry.map_or(first, |expiry| expiry.at.min(first)))
    }

    /// Adds a write to the backlog. If the write cannot be encoded in a log entry, its token is returned with the error.
    #[inline]
    pub(super) fn push(
        &mut self,
        now: Instant,
        token: Option<Waiter<K>>,
        operation: &Operation<'_>,
    ) -> Result<(), (Option<Waiter<K>>, PushError)> {
        if let Some(deadline) = token.as_ref().and_then(|waiter| waiter.deadline)
            && !active(Mutant::DeadlineForgotten)
        {
            self.note_deadline(now, deadline);
        }
        if self.fill_bytes < ENTRY_BYTES && !operation.is_control() {
            self.end_long_batch(now);
        }
        let sizes = (self.entry_bytes, self.expected_bytes);
        let added = gather(&mut self.backlog, (now, now + self.timeout), sizes, token, operation)?;
        self.len_bytes += added;
        Ok(())
    }

    /// Has the next entry logged even if it is empty, which advances shard time.
    pub(super) fn push_time(&mut self, now: Instant) {
        if self.backlog.back().is_none_or(|last| last.control.is_some()) {
            let empty = Gathered::new((now, now + self.timeout), self.entry_bytes);
            self.len_bytes += empty.batch.len_bytes();
            self.backlog.push_back(empty);
        }
    }

    /// Extends the deadlines of batches with a large value, which the client would have to upload again.
    pub(super) fn extend_large(&mut self, deadline: Instant) {
        let large = self.backlog.iter_mut();
        for gathered in large.filter(|gathered| gathered.batch.len_bytes() > 2 * ENTRY_BYTES) {
            gathered.arrival.deadline = gathered.arrival.deadline.max(deadline);
        }
    }

    /// Takes the first batch of the backlog, if `is_wanted` holds for it.
    pub(super) fn pop_if(&mut self, is_wanted: impl FnOnce(&mut Gathered<K>) -> bool) -> Option<Gathered<K>> {
        let front = self.backlog.take_front_if(is_wanted)?;
        self.len_bytes -= front.batch.len_bytes();
        Some(front)
    }

    /// Takes the first parked batch, if `is_wanted` holds for it.
    pub(super) fn pop_parked_if(&mut self, is_wanted: impl FnOnce(&mut Gathered<K>) -> bool) -> Option<Gathered<K>> {
        let front = self.parked.take_front_if(is_wanted)?;
        self.len_bytes -= front.batch.len_bytes();
        Some(front)
    }

    /// Opens the next entry, stamped with `now_ms` unless shard time is ahead of that.
    pub(super) fn open(&mut self, machine: &mut Machine, now: Instant, now_ms: u64) {
        machine.shard_mut().set_page_edits(true);
        let since_ms = machine.shard().shard_time_ms();
        let is_grace_due = machine.shard().is_grace_due(now_ms);
        machine.open_entry(now_ms);
        self.evictions.begin();
        let mut batch = BatchWriter::within(self.entry_bytes);
        batch.mark_page_edits();
        if is_grace_due {
            give_grace(machine, &mut batch, since_ms);
        }
        self.open = Some(Open {
            batch,
            time_ms: machine.shard().shard_time_ms(),
            arrival: Arrival {
                since: now,
                deadline: now + self.timeout,
                first: None,
            },
            queued: Queueing::new(now),
            landings: Vec::new(),
            is_timed: false,
        });
    }

    /// The open entry, if there is one.
    pub(super) fn page<'a>(
        &'a mut self,
        machine: &'a mut Machine,
        history: Option<&'a mut History>,
    ) -> Option<Page<'a>> {
        let open = self.open.as_mut()?;
        Some(Page {
            entry: Entry {
                machine,
                history,
                batch: Some(&mut open.batch),
                evictions: &mut self.evictions,
                may_evict: self.may_evict,
            },
            max_bytes: self.entry_bytes,
            arrival: &mut open.arrival,
        })
    }

    /// Returns access to an entry that is never logged or rolled back, so that its operations need not be encoded.
    #[inline]
    pub(super) fn unlogged<'a>(&'a mut self, machine: &'a mut Machine, history: Option<&'a mut History>) -> Entry<'a> {
        Entry {
            machine,
            history,
            batch: None,
            evictions: &mut self.evictions,
            may_evict: self.may_evict,
        }
    }

    /// Forgets the open entry after the state has been rolled back. Returns whether there was one.
    pub(super) fn abandon(&mut self) -> bool {
        self.open.take().is_some()
    }

    /// Adds the replies of the procedures that have run in the open entry.
    pub(super) fn add_procedures(&mut self, landings: Vec<Landing<K>>) {
        if let Some(open) = &mut self.open {
            open.landings = landings;
        }
    }

    /// Executes as much of the backlog as fits in the open entry, then closes the entry and returns it.
    ///
    /// An entry that is not [needed](Open::is_needed) is cancelled in the state machine, but is still returned for its replies.
    pub(super) fn close(
        &mut self,
        machine: &mut Machine,
        mut history: Option<&mut History>,
        now: Instant,
    ) -> Option<Open<K>> {
        let mut entry = self.page(machine, history.as_deref_mut())?.entry;
        entry.abort_orphan();
        entry.resume_excess();
        if !machine.shard().has_lock() {
            while let Some(mut parked) = self.parked.pop_back() {
                parked.arrival.deadline = now + self.timeout;
                self.backlog.push_front(parked);
            }
        }
        self.is_starved = false;
        let procedures = self.open.as_ref()?.landings.len();
        let start_bytes = self.open.as_ref()?.batch.len_bytes();
        while let room @ 1.. = (start_bytes + self.fill_bytes).saturating_sub(self.open.as_ref()?.batch.len_bytes())
            && let Some(mut gathered) = self.pop_if(|front| front.control.is_none())
        {
            if self.fill_bytes < ENTRY_BYTES && gathered.batch.len_bytes() > room && gathered.batch.operations() > 1 {
                gathered = self.split_off(gathered, room);
            }
            self.expected_bytes = gathered.batch.len_bytes().min(ENTRY_BYTES) * 9 / 8;
            if let Some(rest) = self.execute(machine, history.as_deref_mut(), gathered, now) {
                self.len_bytes += rest.batch.len_bytes();
                self.backlog.push_front(rest);
                // Procedures are kept out of the next entry, except that they get one between any two writes that wait for evictions.
                self.is_starved = !self.is_evicting() || self.open.as_ref()?.landings.len() == procedures;
                break;
            }
        }
        let open = self.open.take()?;
        if open.is_needed() {
            machine.close_entry();
        } else {
            machine.cancel_entry();
        }
        Some(open)
    }

    /// Executes a batch in the open entry. Returns the writes that did not fit, as a new batch.
    fn execute(
        &mut self,
        machine: &mut Machine,
        history: Option<&mut History>,
        mut gathered: Gathered<K>,
        now: Instant,
    ) -> Option<Gathered<K>> {
        let open = self.open.as_mut()?;
        let mut entry = Entry {
            machine,
            history,
            batch: Some(&mut open.batch),
            evictions: &mut self.evictions,
            may_evict: self.may_evict,
        };
        open.arrival.since = open.arrival.since.min(gathered.arrival.since);
        open.queued.since = open.queued.since.min(gathered.arrival.since);
        open.queued.deadline = earlier(open.queued.deadline, gathered.earliest);
        // However long they have waited, their entry gets the time to commit.
        open.arrival.deadline = open.arrival.deadline.min(gathered.arrival.deadline + MIN_FLIGHT_TIME);
        open.is_timed |= gathered.batch.is_empty();
        gathered.batch.stamp(0);
        let parsed = Batch::parse_in(gathered.batch.bytes(), std::mem::take(&mut self.spare));
        let parsed = parsed.expect("invariant: the batch was encoded here");
        let is_planned = entry.plan(parsed.as_slice().iter(), gathered.most)
            && entry.machine.shard().positions() + gathered.batch.positions() <= MAX_OPERATIONS;
        let batch = entry
            .batch
            .as_ref()
            .filter(|batch| is_planned && batch.has_room_for(&gathered.batch));
        let first_ordinal = batch.map(|batch| batch.operations());
        let head = parsed.as_slice().first().filter(|_| first_ordinal.is_none());
        let mut head = head.map(|operation| entry.write(operation));
        if matches!(head, Some(Written::Full)) {
            // A large write may wait for many entries, and is not copied for each.
            self.spare = parsed.into_spare();
            return Some(gathered);
        }
        open.arrival.first = open.arrival.first.take().or(gathered.arrival.first.take());
        let landings = &mut open.landings;
        let mut tokens = gathered.tokens.into_iter().peekable();
        landings.reserve(tokens.len());
        let mut token_of = |place: usize| {
            tokens
                .next_if(|(_, ordinal)| *ordinal as usize == place)
                .map(|(token, _)| token)
        };
        if let Some(first) = first_ordinal {
            let each = |place, reply| {
                let ordinal = Some((first + place) as u32);
                landings.extend(token_of(place).map(|Waiter { token, .. }| Landing { token, ordinal, reply }));
            };
            entry.with_notifier(|machine, notify| machine.apply_operations(parsed.as_slice(), each, notify));
            self.spare = parsed.into_spare();
            open.batch.append(gathered.batch);
            return None;
        }
        let mut rest = VecDeque::new();
        let sizes = (self.entry_bytes, 0);
        for (place, operation) in parsed.as_slice().iter().enumerate() {
            let written = if rest.is_empty() {
                head.take().unwrap_or_else(|| entry.write(operation))
            } else {
                Written::Full
            };
            let token = token_of(place);
            let since = gathered.arrival.since;
            // Each operation was already encoded in a batch, so adding it to another cannot fail.
            let (ordinal, reply) = match written {
                Written::Done(ordinal, reply) => (Some(ordinal), reply),
                Written::Dropped => (None, Reply::Outcome(Outcome::NotFound)),
                Written::Locked if !may_park(&self.parked, self.is_bundled.as_ref().zip(token.as_ref())) => {
                    (None, Reply::Outdated)
                }
                Written::Locked => {
                    let times = (since, now + LOCK_TIMEOUT);
                    self.len_bytes += gather(&mut self.parked, times, sizes, token, operation).unwrap_or(0);
                    continue;
                }
                Written::Full => {
                    let _ = gather(&mut rest, (since, gathered.arrival.deadline), sizes, token, operation);
                    continue;
                }
            };
            open.is_timed = true;
            landings.extend(token.map(|Waiter { token, .. }| Landing { token, ordinal, reply }));
        }
        debug_assert!(rest.len() <= 1, "the rest of a batch is one batch");
        rest.pop_front()
    }
}

impl<K> Gathered<K> {
    fn new((since, deadline): (Instant, Instant), entry_bytes: usize) -> Self {
        Self {
            batch: BatchWriter::within(entry_bytes),
            tokens: Vec::new(),
            earliest: None,
            arrival: Arrival {
                since,
                deadline,
                first: None,
            },
            most: (0, 0),
            control: None,
        }
    }
}

/// Logs and executes the first operation of an entry that follows a gap since `since_ms`.
#[cold]
fn give_grace(machine: &mut Machine, batch: &mut BatchWriter, since_ms: u64) {
    let grace = Operation::Grace { since_ms };
    if batch.push(&grace).is_ok() {
        machine.apply_operation(&grace);
    }
}

/// Whether a write to a locked slot may be parked. It may not if the queue is full, or if other replies would have to wait for its own.
#[cold]
fn may_park<K>(parked: &VecDeque<Gathered<K>>, token: Option<(&IsBundled<K>, &Waiter<K>)>) -> bool {
    let len_bytes: usize = parked.iter().map(|gathered| gathered.batch.len_bytes()).sum();
    len_bytes < PARKED_BYTES && !token.is_some_and(|(is_bundled, waiter)| is_bundled.0(&waiter.token))
}

/// Appends a write to the last of `batches`, or to a new batch with the arrival time and deadline in `times`. Returns the bytes added.
#[inline]
fn gather<K>(
    batches: &mut VecDeque<Gathered<K>>,
    times: (Instant, Instant),
    (entry_bytes, expected_bytes): (usize, usize),
    token: Option<Waiter<K>>,
    operation: &Operation<'_>,
) -> Result<usize, (Option<Waiter<K>>, PushError)> {
    let control = operation.is_control().then_some(Control {
        budget_bytes: match operation {
            Operation::Configure(wanted) | Operation::Reconfigure(wanted) => Some(wanted.budget_bytes),
            _ => None,
        },
        is_rule: matches!(operation, Operation::SetDatabase(..)),
    });
    let is_open =
        |last: &&mut Gathered<K>| last.batch.len_bytes() < ENTRY_BYTES && last.control.is_none() && control.is_none();
    let pushed = batches
        .back_mut()
        .filter(is_open)
        .map(|last| (last.batch.len_bytes(), last.batch.push(operation)));
    let (before, ordinal) = match pushed {
        Some((before, Ok(ordinal))) => (before, ordinal),
        None | Some((_, Err(PushError::Full))) => {
            let mut new = Gathered::new(times, entry_bytes);
            new.batch.reserve(expected_bytes);
            new.control = control;
            if let Err(error) = new.batch.push(operation) {
                return Err((token, error));
            }
            batches.push_back(new);
            (0, 0)
        }
        Some((_, Err(error))) => return Err((token, error)),
    };
    let Some(last) = batches.back_mut() else { return Ok(0) };
    last.most = sum(last.most, growth(operation));
    if let Some(token) = token {
        last.earliest = earlier(last.earliest, token.deadline);
        last.tokens.push((token, ordinal));
        if last.arrival.first.is_none() {
            last.arrival.first = describe(operation);
        }
    }
    Ok(last.batch.len_bytes() - before)
}
