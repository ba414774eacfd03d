//! The procedures that wait for one shard: a wait queue for each identity, and those that are parked because they cannot run yet.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::queue::TakeFront as _;

use super::Queued;
use crate::service::accounts::{Account, Claim, Load};
use crate::shard::writer::LOCK_TIMEOUT;

/// Procedures that wait on a core. Beyond its share of them or of their bytes, an identity is answered `Busy`.
const MAX_QUEUED: usize = 65_536;

/// How long a procedure may wait in its wait queue.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);

/// What waits in all wait queues of a core.
pub(super) type Total = Rc<Cell<(usize, usize)>>;

struct Waiting {
    procedure: Queued,
    deadline: Instant,
    /// `None`: it has been admitted before, and comes back.
    _claim: Option<Claim>,
}

impl Waiting {
    fn is_overdue(&self, now: Instant) -> bool {
        self.deadline <= now || self.is_abandoned(now)
    }

    fn is_abandoned(&self, now: Instant) -> bool {
        self.procedure.start_by.is_some_and(|at| at < now)
    }
}

/// See the module.
pub(super) struct WaitQueues {
    /// None is empty.
    ready: Vec<VecDeque<Waiting>>,
    parked: VecDeque<Waiting>,
    total: Total,
}

impl WaitQueues {
    pub(super) const fn new(total: Total) -> Self {
        Self {
            ready: Vec::new(),
            parked: VecDeque::new(),
            total,
        }
    }

    /// Whether a procedure could start.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.parked.is_empty()
    }

    /// Adds a procedure at the end of its wait queue. It comes back if too many wait.
    pub(super) fn push(&mut self, procedure: Queued, limit_bytes: usize) -> Option<Queued> {
        let (requests, bytes) = self.total.get();
        let limit = Load {
            requests: MAX_QUEUED,
            bytes: limit_bytes,
        };
        let Some(claim) = procedure
            .account
            .procedures
            .claim(limit, Load { requests, bytes }, procedure.program.len())
        else {
            return Some(procedure);
        };
        let deadline = procedure.arrival + QUEUE_TIMEOUT;
        let claim = Some(claim);
        self.total.set((requests + 1, bytes + procedure.program.len()));
        self.queue_of(&procedure).push_back(Waiting {
            procedure,
            deadline,
            _claim: claim,
        });
        None
    }

    /// Puts a procedure back that has to run again.
    pub(super) fn push_front(&mut self, procedure: Queued, now: Instant) {
        let deadline = now + QUEUE_TIMEOUT;
        let claim = None;
        self.total
            .update(|(requests, bytes)| (requests + 1, bytes + procedure.program.len()));
        self.queue_of(&procedure).push_front(Waiting {
            procedure,
            deadline,
            _claim: claim,
        });
    }

    /// The least script time that any of the waiting identities has had lately.
    pub(super) fn least_work(&self) -> Option<usize> {
        self.ready
            .iter()
            .map(|wait_queue| account(wait_queue).script_work.get())
            .min()
    }

    /// The first procedure of that identity. Those before it that are `locked` out are parked.
    pub(super) fn pop(&mut self, now: Instant, is_locked: impl Fn(&Queued) -> bool) -> Option<Queued> {
        loop {
            let place = (0..self.ready.len()).min_by_key(|place| account(&self.ready[*place]).script_work.get())?;
            let mut next = self.pop_from(place)?;
            if next.is_abandoned(now) {
                // `pop_overdue` finds it there.
                self.parked.push_front(next);
                continue;
            }
            if !is_locked(&next.procedure) {
                return Some(self.dequeued(next));
            }
            next.deadline = (next.procedure.arrival + LOCK_TIMEOUT).max(now);
            self.parked.push_back(next);
        }
    }

    /// Puts the parked procedures back at the front of their wait queues.
    pub(super) fn unpark(&mut self) {
        while let Some(parked) = self.parked.pop_back() {
            self.queue_of(&parked.procedure).push_front(parked);
        }
    }

    /// A procedure that is overdue at `now`; without that, any.
    pub(super) fn pop_overdue(&mut self, now: Option<Instant>) -> Option<Queued> {
        let is_due = |waiting: &Waiting| now.is_none_or(|now| waiting.is_overdue(now));
        let place = self.ready.iter().position(|wait_queue| is_due(&wait_queue[0]));
        let next = place.and_then(|place| self.pop_from(place));
        let next = next.or_else(|| self.parked.take_front_if(|parked| is_due(parked)))?;
        Some(self.dequeued(next))
    }

    fn queue_of(&mut self, procedure: &Queued) -> &mut VecDeque<Waiting> {
        let place = self
            .ready
            .iter()
            .position(|wait_queue| Rc::ptr_eq(account(wait_queue), &procedure.account));
        let place = place.unwrap_or_else(|| {
            self.ready.push(VecDeque::new());
            self.ready.len() - 1
        });
        &mut self.ready[place]
    }

    fn pop_from(&mut self, place: usize) -> Option<Waiting> {
        let next = self.ready[place].pop_front()?;
        if self.ready[place].is_empty() {
            self.ready.remove(place);
        }
        Some(next)
    }

    fn dequeued(&self, Waiting { procedure, .. }: Waiting) -> Queued {
        self.total
            .update(|(requests, bytes)| (requests - 1, bytes - procedure.program.len()));
        procedure
    }
}

fn account(wait_queue: &VecDeque<Waiting>) -> &Rc<Account> {
    &wait_queue[0].procedure.account
}
