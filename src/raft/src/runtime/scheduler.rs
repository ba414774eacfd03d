//! A single-threaded executor for the asynchronous tasks of a core's Raft replicas and journals.
//!
//! openraft is written as tasks that wake each other. A general executor would run them in any order, so one write could take several
//! wake-ups of the core, and the journal could write before all shards had appended. The core's loop therefore polls these tasks itself, at
//! fixed stages of its turn: `step` runs the replicas, and `write` then lets each journal write what they have queued as one frame.
//!
//! ```text
//! woken ─▶ ready ──────────▶ polled by `step`, in the order of waking, until none is ready
//!      ├─▶ ready to write ─▶ polled by `write`: a journal, once per turn
//!      └─▶ yielded ────────▶ ready at the next `step`: a task that woke itself
//! ```
//!
//! # Invariants
//! - A task that has not been woken adds no cost to a turn.
//! - A stage makes at most `POLLS_PER_STEP` polls. Tasks that are still ready then stay queued, and the turn continues.
//! - A task can *defer* the wake-ups that it causes if no client waits for them. The woken task is then polled when something else wakes
//!   it, or after `DEFERRAL` at the latest.
//! - Each task has one timer, which is set to the earliest deadline of the [sleeps](super::Sleep) that its last poll left pending. A
//!   timeout that is dropped therefore has nothing to cancel, and wakes no task.
//! - Tasks use the [time of the turn](super::turn) instead of reading a clock. One that measures a duration, such as that of a disk write,
//!   reads the clock explicitly with `CoreInstant::precise`, which also advances the time of the turn.
//! - A waker works only on its scheduler's thread. It may outlive its task, and then causes at most one needless poll.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::Future;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use generation_quic::Timers;

use super::turn;

/// The most polls in one stage. After that many, the turn continues even if tasks are still ready.
const POLLS_PER_STEP: usize = 1_024;

/// The longest delay of a [deferred](defer_wakes) wake-up.
///
/// It is longer than a commit plus the gap to a shard's next entry, so the timer rarely has to wake the core.
pub(super) const DEFERRAL: Duration = Duration::from_millis(10);

pub(super) type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The stage of a turn that polls a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The replicas are stepped.
    Step,
    /// The journals write what the replicas have queued.
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Free,
    Waiting,
    Queued,
    Polled,
    /// It was woken while it was polled.
    Yielding,
}

struct Record {
    /// The task and its waker, or `None` while the task is polled. A free record keeps its waker for the next task.
    parts: Option<(Option<Task>, Waker)>,
    status: Status,
    stage: Stage,
    wake_at: Option<Instant>,
    /// The effect of the wake-ups that the task causes during its next poll.
    wakes: Wakes,
}

#[derive(Default)]
struct Table {
    records: Vec<Record>,
    free: Vec<u32>,
    /// By [`Stage`].
    ready: [VecDeque<u32>; 2],
    yielded: Vec<u32>,
    timers: Timers,
}

/// The tasks of one core, with their ready queues and timers.
pub struct Scheduler {
    id: u64,
    table: RefCell<Table>,
    /// The waker of the loop that runs the tasks. `is_parked` says whether that loop is waiting for a task to become ready.
    runner: RefCell<Waker>,
    is_parked: Cell<bool>,
    is_closed: Cell<bool>,
}

/// The task that is being polled.
#[derive(Clone, Copy, Default)]
struct Polled {
    /// The address of its waker's data; 0 outside a poll.
    waker: usize,
    wake_at: Option<Instant>,
    wakes: Wakes,
}

/// The effect that waking a task has on that task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Wakes {
    /// It becomes ready.
    #[default]
    Prompt,
    /// It is polled when something else wakes it, or after [`DEFERRAL`] at the latest.
    Deferred,
    /// It becomes ready, and the wake-ups that it causes in its next poll are deferred.
    Relayed,
}

thread_local! {
    /// The open schedulers of this thread, by id. A waker must be `Send`, so it cannot hold one.
    static SCHEDULERS: RefCell<BTreeMap<u64, Rc<Scheduler>>> = RefCell::default();
    static NEXT_ID: Cell<u64> = const { Cell::new(0) };
    static POLLED: Cell<Polled> = const { Cell::new(Polled { waker: 0, wake_at: None, wakes: Wakes::Prompt }) };
    /// Messages that the task that is being polled has sent to itself, and not received.
    static UNREAD: Cell<u32> = const { Cell::new(0) };
    static TALLY: Cell<Tally> = const { Cell::new(Tally(NonZeroU64::MIN)) };
}

/// Identifies one run of the count of messages that a task has sent to itself.
///
/// A poll that leaves such a message unread starts a new run, so that receiving the message later does not lower another poll's count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Tally(NonZeroU64);

/// A record's waker.
struct RecordWaker {
    scheduler: u64,
    record: u32,
}

impl Wake for RecordWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // While the thread ends, nothing is polled any more.
        let _ = SCHEDULERS.try_with(|schedulers| {
            if let Some(scheduler) = schedulers.borrow().get(&self.scheduler) {
                scheduler.wake(self.record);
            }
        });
    }
}

/// Sets the timer of the task that is being polled, if `waker` is that task's own. Returns whether it is.
#[inline]
pub(super) fn wake_at(waker: &Waker, deadline: Instant) -> bool {
    let mut polled = POLLED.get();
    let is_own = polled.waker != 0 && polled.waker == waker.data().addr();
    if is_own && polled.wake_at.is_none_or(|at| deadline < at) {
        polled.wake_at = Some(deadline);
        POLLED.set(polled);
    }
    is_own
}

/// Counts a message that the running task sends to itself. Returns `None` if `waker` belongs to another task.
///
/// The task is woken only if it does not [receive](took_own) the message in the same poll. The stages of openraft's apply do receive it,
/// and waking them anyway would cost every entry an extra turn.
#[inline]
pub(super) fn sent_to_own(waker: &Waker) -> Option<Tally> {
    let is_own = POLLED.get().waker == waker.data().addr() && !waker.data().is_null();
    UNREAD.set(UNREAD.get() + u32::from(is_own));
    is_own.then(|| TALLY.get())
}

#[inline]
pub(super) fn took_own(tally: Tally) {
    UNREAD.set(UNREAD.get().saturating_sub(u32::from(tally == TALLY.get())));
}

/// Sets whether the wake-ups that the running task causes in the rest of its poll are deferred.
///
/// A task with a deferred wake-up is polled when something else wakes it, or after [`DEFERRAL`]. This is for notifications that no client
/// waits for. It has no effect outside a scheduler.
#[inline]
pub(crate) fn defer_wakes(defers: bool) {
    let mut polled = POLLED.get();
    polled.wakes = if defers && polled.waker != 0 {
        Wakes::Deferred
    } else {
        Wakes::Prompt
    };
    POLLED.set(polled);
}

/// Runs `notify`. The tasks that it wakes [defer their wakes](defer_wakes) in their next poll, unless something else wakes them too.
pub(crate) fn defer_relayed_wakes(notify: impl FnOnce()) {
    let polled = POLLED.get();
    POLLED.set(Polled {
        wakes: Wakes::Relayed,
        ..polled
    });
    notify();
    POLLED.set(polled);
}

/// Ends a poll, also one that unwinds.
struct Polling;

impl Drop for Polling {
    fn drop(&mut self) {
        POLLED.set(Polled::default());
    }
}

impl Scheduler {
    /// A scheduler without tasks. It lives until it is [closed](Self::close).
    pub(super) fn open() -> Rc<Self> {
        let scheduler = Rc::new(Self {
            id: NEXT_ID.replace(NEXT_ID.get() + 1),
            table: RefCell::default(),
            runner: RefCell::new(Waker::noop().clone()),
            is_parked: Cell::new(false),
            is_closed: Cell::new(false),
        });
        SCHEDULERS.with_borrow_mut(|schedulers| schedulers.insert(scheduler.id, Rc::clone(&scheduler)));
        scheduler
    }

    /// Drops all tasks.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        // The thread may be ending, and have dropped the table.
        let _ = SCHEDULERS.try_with(|schedulers| schedulers.borrow_mut().remove(&self.id));
        drop(self.table.take());
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Adds a task, which is ready.
    pub(super) fn spawn(&self, stage: Stage, task: Task) {
        let table = &mut *self.table.borrow_mut();
        let index = table.free.pop().unwrap_or_else(|| {
            let scheduler = self.id;
            let record = table.records.len() as u32;
            table.records.push(Record {
                parts: Some((None, Arc::new(RecordWaker { scheduler, record }).into())),
                status: Status::Free,
                stage,
                wake_at: None,
                wakes: Wakes::Prompt,
            });
            record
        });
        let record = &mut table.records[index as usize];
        record.parts.as_mut().expect("invariant: a free record is not polled").0 = Some(task);
        record.stage = stage;
        table.queue(index);
        self.notify();
    }

    /// Makes the tasks ready whose timers are due.
    #[inline]
    pub(super) fn fire(&self, now: Instant) {
        let table = &mut *self.table.borrow_mut();
        while let Some(index) = table.timers.pop_due(now) {
            let record = &mut table.records[index as usize];
            record.wake_at = None;
            if record.status == Status::Waiting {
                table.queue(index);
            }
        }
    }

    /// Polls the ready tasks of [`Stage::Step`], and those that they wake.
    #[inline]
    pub(super) fn step(&self) {
        {
            let Table { ready, yielded, .. } = &mut *self.table.borrow_mut();
            if !yielded.is_empty() {
                ready[Stage::Step as usize].extend(yielded.drain(..));
            }
        }
        self.poll_ready(Stage::Step);
    }

    /// Polls the journals that are ready.
    pub(super) fn write(&self) {
        self.poll_ready(Stage::Write);
    }

    #[inline]
    pub(super) fn is_ready(&self, stage: Stage) -> bool {
        !self.table.borrow().ready[stage as usize].is_empty()
    }

    /// Whether any task can go on.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        let table = self.table.borrow();
        table.ready.iter().any(|ready| !ready.is_empty()) || !table.yielded.is_empty()
    }

    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.table.borrow().timers.next()
    }

    /// Has `waker` woken when a task next becomes ready.
    #[inline]
    pub(super) fn park(&self, waker: &Waker) {
        self.runner.borrow_mut().clone_from(waker);
        self.is_parked.set(true);
    }

    #[inline]
    pub(super) fn unpark(&self) {
        self.is_parked.set(false);
    }

    /// Wakes whoever runs the tasks, if it is parked.
    #[inline]
    pub(super) fn notify(&self) {
        if self.is_parked.take() {
            self.runner.borrow().wake_by_ref();
        }
    }

    fn wake(&self, index: u32) {
        let table = &mut *self.table.borrow_mut();
        let record = &mut table.records[index as usize];
        let wakes = POLLED.get().wakes;
        match record.status {
            Status::Queued if wakes == Wakes::Prompt => record.wakes = Wakes::Prompt,
            Status::Free | Status::Queued | Status::Yielding => {}
            Status::Polled => record.status = Status::Yielding,
            Status::Waiting => {
                if wakes == Wakes::Deferred
                    && let Some(now) = turn::time()
                {
                    let at = now + DEFERRAL;
                    let at = record.wake_at.map_or(at, |own| own.min(at));
                    table.set_timer(index, Some(at));
                    return;
                }
                record.wakes = if wakes == Wakes::Relayed {
                    Wakes::Deferred
                } else {
                    Wakes::Prompt
                };
                table.queue(index);
                self.notify();
            }
        }
    }

    #[inline]
    fn poll_ready(&self, stage: Stage) {
        for _ in 0..POLLS_PER_STEP {
            let Some(index) = self.table.borrow_mut().ready[stage as usize].pop_front() else {
                return;
            };
            self.poll(index);
        }
    }

    fn poll(&self, index: u32) {
        let (parts, mode) = {
            let record = &mut self.table.borrow_mut().records[index as usize];
            record.status = Status::Polled;
            (record.parts.take(), std::mem::take(&mut record.wakes))
        };
        let Some((Some(mut task), waker)) = parts else {
            unreachable!("invariant: a queued record has its task");
        };
        POLLED.set(Polled {
            waker: waker.data().addr(),
            wake_at: None,
            wakes: mode,
        });
        let polling = Polling;
        let is_pending = task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending();
        let wake_at = POLLED.get().wake_at.filter(|_| is_pending);
        let has_unread = UNREAD.take() > 0;
        drop(polling);
        // A finished task is dropped before the table is borrowed, because dropping it may wake other tasks.
        let task = is_pending.then_some(task);

        let table = &mut *self.table.borrow_mut();
        table.set_timer(index, wake_at);
        let record = &mut table.records[index as usize];
        record.parts = Some((task, waker));
        if has_unread {
            record.status = Status::Yielding;
            TALLY.set(Tally(TALLY.get().0.saturating_add(1)));
        }
        match (record.status, record.stage) {
            _ if !is_pending => {
                record.status = Status::Free;
                table.free.push(index);
            }
            (Status::Yielding, Stage::Step) => {
                record.status = Status::Queued;
                table.yielded.push(index);
            }
            (Status::Yielding, Stage::Write) => table.queue(index),
            _ => record.status = Status::Waiting,
        }
    }
}

impl Table {
    #[inline]
    fn queue(&mut self, index: u32) {
        let record = &mut self.records[index as usize];
        record.status = Status::Queued;
        self.ready[record.stage as usize].push_back(index);
    }

    #[inline]
    fn set_timer(&mut self, index: u32, at: Option<Instant>) {
        if std::mem::replace(&mut self.records[index as usize].wake_at, at) != at {
            self.timers.set(index, at);
        }
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scheduler").finish_non_exhaustive()
    }
}
