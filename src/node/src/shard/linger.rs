//! Batch linger: how long a core's log entries wait for more writes.
//!
//! An entry costs the same with one write or with hundreds, and entries that a core proposes in one turn share a journal frame, a datagram
//! to each follower, and that follower's frame and reply. A client that was just answered usually sends again. So a shard does not propose
//! at once after an entry is applied: it starts a [`Wait`] or joins its core's, and all shards in it propose together, which keeps them in
//! step.
//!
//! # Invariants
//! - A wait ends when most of the expected writes have arrived, at any shard of the core, so a lone client never waits.
//! - It lasts at most half the latency of the entry that started it, and at most [`LONGEST`]. Joining does not extend it.
//! - No shard waits for another shard's entry, so one without a majority delays no other.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The longest wait.
const LONGEST: Duration = Duration::from_millis(3);

/// The linger that the proposers of a core share. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Linger(Rc<RefCell<Option<Rc<Wait>>>>);

/// The released name of [`Linger`].
pub type Company = Linger;

/// One wait of some shards of a core. It never restarts after it ends.
#[derive(Debug)]
pub(super) struct Wait {
    until: Cell<Instant>,
    /// Writes that were pending on those shards when they joined.
    expected: Cell<usize>,
    /// Writes that were batched by then, or have arrived since.
    present: Cell<usize>,
}

impl Wait {
    /// Its deadline, or the time at which it ended.
    pub(super) fn until(&self) -> Instant {
        self.until.get()
    }

    fn add(&self, now: Instant, expected: usize, present: usize) {
        self.expected.update(|writes| writes + expected);
        self.present.update(|writes| writes + present);
        // Most of the expected writes are enough.
        if self.present.get() * 8 >= self.expected.get() * 7 {
            self.until.update(|until| until.min(now));
        }
    }
}

impl Linger {
    /// Joins or starts a wait, for a shard whose last entry `took` this long and `answered` this many writes, and that has `gathered` more.
    pub(super) fn join(&self, now: Instant, took: Duration, answered: usize, gathered: usize) -> Rc<Wait> {
        let mut latest = self.0.borrow_mut();
        latest.take_if(|wait| wait.until() <= now);
        let wait = latest.get_or_insert_with(|| {
            Rc::new(Wait {
                until: Cell::new(now + LONGEST.min(took / 2)),
                expected: Cell::new(0),
                present: Cell::new(0),
            })
        });
        wait.add(now, answered + gathered, gathered);
        Rc::clone(wait)
    }

    /// Records the arrival of writes at any shard of the core.
    pub(super) fn arrive(&self, now: Instant, writes: usize) {
        if let Some(wait) = &*self.0.borrow() {
            wait.add(now, 0, writes);
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_raft::testing::Bench;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn core() -> (Linger, Instant) {
        (Linger::default(), Bench::new().ambient().now())
    }

    #[test]
    fn shards_go_on_together_when_most_of_all_their_writes_have_come() {
        let (linger, now) = core();
        let waits = [linger.join(now, 4 * MS, 6, 2), linger.join(now, 4 * MS, 8, 0)];
        linger.arrive(now + MS, 11);
        assert!(waits.iter().all(|wait| wait.until() == now + 2 * MS));
        linger.arrive(now + MS, 1);
        assert!(waits.iter().all(|wait| wait.until() == now + MS));
    }

    #[test]
    fn a_slow_shard_prolongs_no_wait_and_begins_no_long_one() {
        let (linger, now) = core();
        let first = linger.join(now, 4 * MS, 8, 0);
        assert_eq!(linger.join(now + MS, 900 * MS, 8, 0).until(), now + 2 * MS);
        let next = linger.join(now + 2 * MS, 900 * MS, 8, 0);
        assert_eq!((first.until(), next.until()), (now + 2 * MS, now + 2 * MS + LONGEST));
    }

    #[test]
    fn a_lone_client_never_waits() {
        let (linger, now) = core();
        for _ in 0..3 {
            let wait = linger.join(now, 4 * MS, 1, 0);
            linger.arrive(now, 1);
            assert_eq!(wait.until(), now);
        }
    }
}
