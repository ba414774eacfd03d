//! How long the entries of a core wait for more writes.
//!
//! An entry costs the same with one write or with hundreds, and entries that leave a core in one turn share a frame of its journal, a
//! datagram to each follower, and a frame and an answer there. Whoever has just been answered usually asks again. So a shard whose entry
//! has been applied does not propose the next at once: it begins a [`Wait`], or joins the one that its core has, and all that have joined
//! go on together. Having left together they come back together.
//!
//! # What holds
//! - A wait ends when most of those expected have come, to whichever shard of the core: a lone client waits for nobody.
//! - It ends after half the time that the entry which began it took, and after [`LONGEST`], at the latest. Joining does not prolong it.
//! - Nobody waits for another shard's entry: one that has no majority holds up no other.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The longest wait.
const LONGEST: Duration = Duration::from_millis(3);

/// What the proposers of a core share. Clones are the same.
#[derive(Debug, Clone, Default)]
pub struct Linger(Rc<RefCell<Option<Rc<Wait>>>>);

/// The released name of [`Linger`].
pub type Company = Linger;

/// One wait of some shards of a core. Once over it stays so.
#[derive(Debug)]
pub(super) struct Wait {
    until: Cell<Instant>,
    /// Writes that were under way on those shards when they joined.
    expected: Cell<usize>,
    /// Writes that had gathered by then, or have come since.
    present: Cell<usize>,
}

impl Wait {
    /// When it ends at the latest, or has ended.
    pub(super) fn until(&self) -> Instant {
        self.until.get()
    }

    fn add(&self, now: Instant, expected: usize, present: usize) {
        self.expected.update(|writes| writes + expected);
        self.present.update(|writes| writes + present);
        // Most of those expected will do.
        if self.present.get() * 8 >= self.expected.get() * 7 {
            self.until.update(|until| until.min(now));
        }
    }
}

impl Linger {
    /// The wait of a shard whose entry `took` so long and has `answered` so many writes, while others have `gathered`.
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

    /// So many writes have come to some shard of the core.
    pub(super) fn arrive(&self, now: Instant, writes: usize) {
        if let Some(wait) = &*self.0.borrow() {
            wait.add(now, 0, writes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testing::Bench;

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
