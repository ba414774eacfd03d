//! Keeps writes within their clients' deadlines: removes those that would be answered late, and shortens entries on a slow path.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use generation_engine::batch::{Batch, Operation};
use generation_proto::overload::latest_start;

use super::{ENTRY_BYTES, Gathered, Waiter, Writer, gather};

/// Writes that are due within this time go together, because each removal encodes their batch again.
const SLACK: Duration = Duration::from_millis(5);

impl<K> Writer<K> {
    /// Learns what a commit takes and, if that is long, to what length entries should be kept.
    #[inline]
    pub(in crate::shard) fn follow_commit(&mut self, now: Instant, took: Duration, fill_bytes: Option<usize>) {
        // `latest_start` leaves twice its delay, and entries of limited length vary less than that.
        self.commit_time = if fill_bytes.is_some() { took * 3 / 4 } else { took };
        self.fill_bytes = fill_bytes.unwrap_or(ENTRY_BYTES);
        if let Some(expiry) = self.expiry.as_mut().filter(|_| fill_bytes.is_some()) {
            expiry.at = now;
        }
    }

    /// Begins another batch if the last fills an entry. A batch's writes all count as having arrived with the first.
    #[cold]
    pub(super) fn end_long_batch(&mut self, now: Instant) {
        if self
            .backlog
            .back()
            .is_some_and(|last| last.batch.len_bytes() >= self.fill_bytes)
        {
            let empty = Gathered::new((now, now + self.timeout), self.entry_bytes);
            self.len_bytes += empty.batch.len_bytes();
            self.backlog.push_back(empty);
        }
    }

    /// Returns the first writes of a batch, which fill `room`, and puts the others back at the front of the backlog.
    #[cold]
    pub(super) fn split_off(&mut self, gathered: Gathered<K>, room: usize) -> Gathered<K> {
        let times = (gathered.arrival.since, gathered.arrival.deadline);
        let sizes = (self.entry_bytes, 0);
        let mut head = VecDeque::new();
        let mut rest = VecDeque::new();
        let mut head_bytes = 0;
        // Each write has been in one batch with those before it, so each part is one batch.
        gathered.for_each(|waiter, operation| {
            if head_bytes < room {
                head_bytes += gather(&mut head, times, sizes, waiter, operation).unwrap_or(0);
            } else {
                self.len_bytes += gather(&mut rest, times, sizes, waiter, operation).unwrap_or(0);
            }
        });
        rest.into_iter().rev().for_each(|rest| self.backlog.push_front(rest));
        head.pop_front().expect("invariant: there is room for the first write")
    }

    /// Has [`Writer::expire`] look for a write that has waited `since` then, and has this deadline.
    #[inline]
    pub(super) fn note_deadline(&mut self, since: Instant, deadline: Instant) {
        if self.expiry.is_none_or(|expiry| deadline < expiry.deadline) {
            let at = latest_start(since, deadline, self.commit_time);
            let at = self.expiry.map_or(at, |expiry| expiry.at.min(at));
            self.expiry = Some(Expiry { deadline, at });
        }
    }

    /// Gives `refuse` the tokens of the writes that may not start any more.
    #[inline]
    pub(in crate::shard) fn expire(&mut self, now: Instant, mut refuse: impl FnMut(K)) {
        if self.backlog.is_empty() && self.parked.is_empty() {
            self.expiry = None;
        } else if self.expiry.is_some_and(|expiry| expiry.at <= now) {
            self.expiry = None;
            let backlog = std::mem::take(&mut self.backlog);
            let parked = std::mem::take(&mut self.parked);
            self.backlog = self.without_late(backlog, now, &mut refuse);
            self.parked = self.without_late(parked, now, &mut refuse);
        }
    }

    #[cold]
    fn without_late(
        &mut self,
        batches: VecDeque<Gathered<K>>,
        now: Instant,
        refuse: &mut dyn FnMut(K),
    ) -> VecDeque<Gathered<K>> {
        let mut kept = VecDeque::new();
        for gathered in batches {
            let since = gathered.arrival.since;
            let commit_time = self.commit_time;
            // One that has just arrived gets its chance.
            let limit = if since < now { now + SLACK } else { now };
            let is_late = |deadline| latest_start(since, deadline, commit_time) <= limit;
            if !gathered.earliest.is_some_and(is_late) {
                kept.push_back(gathered);
                continue;
            }
            self.len_bytes -= gathered.batch.len_bytes();
            let times = (since, gathered.arrival.deadline);
            let mut rest = VecDeque::new();
            gathered.for_each(|waiter, operation| match waiter {
                Some(Waiter { token, deadline }) if deadline.is_some_and(is_late) => refuse(token),
                // It has been in a batch, so it fits one.
                _ => self.len_bytes += gather(&mut rest, times, (self.entry_bytes, 0), waiter, operation).unwrap_or(0),
            });
            kept.append(&mut rest);
        }
        for gathered in &kept {
            if let Some(deadline) = gathered.earliest {
                self.note_deadline(gathered.arrival.since, deadline);
            }
        }
        kept
    }
}

impl<K> Gathered<K> {
    /// Takes it apart.
    fn for_each(mut self, mut each: impl FnMut(Option<Waiter<K>>, &Operation<'_>)) {
        self.batch.stamp(0);
        let parsed = Batch::parse(self.batch.bytes()).expect("invariant: the batch was encoded here");
        let mut waiters = self.tokens.into_iter().peekable();
        for (place, operation) in parsed.as_slice().iter().enumerate() {
            let waiter = waiters.next_if(|(_, ordinal)| *ordinal as usize == place);
            each(waiter.map(|(waiter, _)| waiter), operation);
        }
    }
}

/// No write that waits has a deadline before `deadline`, and the next may have to go `at` that time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expiry {
    deadline: Instant,
    pub(super) at: Instant,
}
