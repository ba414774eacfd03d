//! How jobs share a core: with each other by identity, and with other requests by resting.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_redis::job::Runner;

use super::Queued;
use crate::service::accounts::{Account, Claim};

/// The work on jobs after which a turn takes no more, in Lua instructions: about 4 ms, or 1 ms beside other requests.
const TURN_WORK: usize = 200_000;
const SHARED_TURN_WORK: usize = 50_000;

/// For how long after another request jobs leave half of the core's time.
const NEIGHBOUR_TIME: Duration = Duration::from_secs(1);

/// The longest work that is followed by an equal rest.
const MAX_REST: Duration = Duration::from_millis(4);

/// The jobs that wait for one shard: a line for each identity.
#[derive(Default)]
pub(super) struct Lines(Vec<VecDeque<(Queued, Claim)>>);

impl Lines {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, job: Queued, claim: Claim) {
        match self.0.iter_mut().find(|line| Rc::ptr_eq(account(line), &job.account)) {
            Some(line) => line.push_back((job, claim)),
            None => self.0.push([(job, claim)].into()),
        }
    }

    /// The least script time that any of the waiting identities has had lately.
    pub(super) fn least_work(&self) -> Option<usize> {
        self.0.iter().map(|line| account(line).script_work.get()).min()
    }

    /// The first job of that identity.
    pub(super) fn pop(&mut self) -> Option<Queued> {
        let place = (0..self.0.len()).min_by_key(|place| account(&self.0[*place]).script_work.get())?;
        self.pop_from(place)
    }

    /// A job whose arrival `is_old`.
    pub(super) fn pop_older(&mut self, is_old: impl Fn(Instant) -> bool) -> Option<Queued> {
        self.pop_from(self.0.iter().position(|line| is_old(line[0].0.arrival))?)
    }

    fn pop_from(&mut self, place: usize) -> Option<Queued> {
        let (job, _) = self.0[place].pop_front()?;
        if self.0[place].is_empty() {
            self.0.remove(place);
        }
        Some(job)
    }
}

/// No line is empty.
fn account(line: &VecDeque<(Queued, Claim)>) -> &Rc<Account> {
    &line[0].0.account
}

/// When jobs may run.
///
/// A request takes several turns, more if it needs other nodes, and would wait for a slice of a script in each. So while the core has other
/// requests, a turn that is long because of jobs is followed by as much time without them.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The core's count of other requests when jobs last looked, and until when that counts as recent.
    others: u64,
    shared_until: Option<Instant>,
    rest_until: Option<Instant>,
}

impl Pace {
    /// Begins a turn, given the count of the reads and writes that were not jobs. Returns the work that it may take.
    pub(super) fn begin(&mut self, now: Instant, others: u64) -> usize {
        if std::mem::replace(&mut self.others, others) != others {
            self.shared_until = Some(now + NEIGHBOUR_TIME);
        }
        self.shared_until.take_if(|until| *until <= now);
        self.rest_until.take_if(|until| *until <= now);
        match (self.rest_until, self.shared_until) {
            (Some(_), _) => 0,
            (None, Some(_)) => SHARED_TURN_WORK,
            (None, None) => TURN_WORK,
        }
    }

    /// Ends the turn that began at `now`, and has taken this much work. `others` is the count after its jobs' own writes.
    pub(super) fn end(&mut self, now: Instant, work: usize, others: u64) {
        self.others = others;
        if self.shared_until.is_some() && work >= SHARED_TURN_WORK {
            let time = Runner::time_of(work);
            self.rest_until = Some(now + time + time.min(MAX_REST));
        }
    }

    pub(super) fn rest_until(&self) -> Option<Instant> {
        self.rest_until
    }
}
