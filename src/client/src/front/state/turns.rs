//! The order in which the read-modify-write calls of one client write a key, so that they do not conflict with each other.
//!
//! A turn only saves attempts: each commit is conditional, so a call may go on without its turn. That allows a turn to be held by a future
//! that its caller polls. Such a future [reports](Turn::try_take) regularly, and the others pass over one that has not for the [`GRACE`].
//! Any number of paused futures therefore delay them only once.
//!
//! # Invariants
//! - A call takes all its keys at once, and calls are ordered by one ticket for all keys. So no two calls wait for each other.
//! - A key has a queue only while a [`Turn`] names it, and a queue has at most one member for each.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::front::runtime::tasks::GRACE;

/// The time between two reports of a call that is polled.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
const _: () = assert!(REPORT_INTERVAL.as_millis() * 2 <= GRACE.as_millis());

/// A database and a key.
type Name = (u8, Bytes);

/// The queues of the keys that a client's calls are about to write.
#[derive(Default)]
pub(crate) struct Turns {
    next_ticket: AtomicU64,
    queues: Mutex<BTreeMap<Name, Queue>>,
}

#[derive(Default)]
struct Queue {
    /// The ticket of the member whose turn it is.
    holder: Option<u64>,
    /// By ticket.
    members: BTreeMap<u64, Member>,
}

struct Member {
    reported_at: Instant,
    woken: Arc<Notify>,
}

/// One call's membership in the queues of its keys. Dropping it passes the turn on.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    names: Vec<Name>,
    ticket: u64,
    woken: Arc<Notify>,
}

impl Turns {
    /// Draws a ticket for these keys.
    pub(crate) fn join<'k>(&self, database: u8, keys: impl IntoIterator<Item = &'k [u8]>) -> Turn<'_> {
        let name = |key| (database, Bytes::copy_from_slice(key));
        Turn {
            turns: self,
            names: keys.into_iter().map(name).collect(),
            ticket: self.next_ticket.fetch_add(1, Ordering::Relaxed),
            woken: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, Queue>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    /// The ticket that has the turn or gets it next. Paused members before it are removed.
    fn first(&mut self, now: Instant) -> Option<u64> {
        loop {
            let ticket = self.holder.or_else(|| self.members.keys().next().copied())?;
            if now <= self.members[&ticket].reported_at + GRACE {
                return Some(ticket);
            }
            self.remove(ticket);
        }
    }

    fn remove(&mut self, ticket: u64) {
        self.holder.take_if(|holder| *holder == ticket);
        self.members.remove(&ticket);
    }
}

impl Turn<'_> {
    /// Reports that the call is polled, and takes or keeps the turn if it can. A call that was passed over returns with its old ticket.
    pub(crate) fn try_take(&self) -> bool {
        let mut queues = self.turns.lock();
        let now = Instant::now();
        let mut is_first = true;
        for name in &self.names {
            let queue = queues.entry(name.clone()).or_default();
            let member = Member {
                reported_at: now,
                woken: Arc::clone(&self.woken),
            };
            queue.members.insert(self.ticket, member);
            is_first &= queue.first(now) == Some(self.ticket);
        }
        for name in &self.names {
            let queue = queues.get_mut(name).expect("invariant: the call is a member");
            if is_first {
                queue.holder = Some(self.ticket);
            } else {
                queue.holder.take_if(|holder| *holder == self.ticket);
            }
        }
        is_first
    }

    /// Waits for the turn. `false`: the deadline has passed first.
    pub(crate) async fn take(&self, deadline: Instant) -> bool {
        while !self.try_take() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            let _ = timeout(left.min(REPORT_INTERVAL), self.woken.notified()).await;
        }
        true
    }

    /// Awaits `work`, and keeps the turn as long as this future is polled.
    pub(crate) async fn keep<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            self.try_take();
            if let Ok(output) = timeout(REPORT_INTERVAL, &mut work).await {
                return output;
            }
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut successors = Vec::new();
        let mut queues = self.turns.lock();
        for name in &self.names {
            let Some(queue) = queues.get_mut(name) else { continue };
            queue.remove(self.ticket);
            match queue.first(now) {
                Some(ticket) => successors.push(Arc::clone(&queue.members[&ticket].woken)),
                None => drop(queues.remove(name)),
            }
        }
        drop(queues);
        for successor in successors {
            successor.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    /// Each letter is a key.
    fn join<'a>(turns: &'a Turns, keys: &str) -> Turn<'a> {
        turns.join(0, keys.as_bytes().chunks(1))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_calls_with_common_keys_run_in_order_and_leave_nothing() {
        let turns = Turns::default();
        let start = Instant::now();
        let starts = RefCell::new(Vec::new());
        let call = async |keys| {
            let turn = join(&turns, keys);
            assert!(turn.take(start + HOUR).await);
            starts.borrow_mut().push((keys, start.elapsed().as_millis()));
            turn.keep(sleep(Duration::from_millis(1010))).await;
        };
        join_all(["a", "ba", "ab", "b", "cc"].map(call)).await;
        let expected = [("a", 0), ("cc", 0), ("ba", 1010), ("ab", 2020), ("b", 3030)];
        assert_eq!(starts.take(), expected);
        assert!(turns.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn paused_calls_delay_the_next_one_once_and_keep_their_tickets() {
        let turns = Turns::default();
        let start = Instant::now();
        let paused: Vec<_> = (0..1000).map(|_| join(&turns, "a")).collect();
        assert_eq!(paused.iter().filter(|turn| turn.try_take()).count(), 1);
        let next = join(&turns, "a");
        assert!(!next.take(start + GRACE / 2).await);
        assert!(next.take(start + GRACE + REPORT_INTERVAL).await);
        let last = join(&turns, "a");
        assert!(!last.try_take() && !paused[7].try_take());
        drop(next);
        assert!(!last.try_take() && paused[7].try_take());
    }
}
