//! How far a node's start has come. The cores count, and other threads report it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// A kind of work of a start. The cores do not go through them in step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Bytes of journal segments that are checked.
    Journal,
    /// Bytes of snapshots and logs that move to another core, after the number of cores has changed.
    Move,
    /// Bytes of snapshots that are loaded.
    Snapshots,
    /// Log entries that are replayed.
    Replay,
}

impl Work {
    const ALL: [Self; 4] = [Self::Journal, Self::Move, Self::Snapshots, Self::Replay];

    /// The words for it, and how many of its units make one of theirs.
    const fn unit(self) -> (&'static str, u64) {
        match self {
            Self::Journal => ("MiB of the journal checked", 1 << 20),
            Self::Move => ("MiB moved between cores", 1 << 20),
            Self::Snapshots => ("MiB of snapshots loaded", 1 << 20),
            Self::Replay => ("log entries replayed", 1),
        }
    }
}

#[derive(Debug, Default)]
struct Counts {
    done: [AtomicU64; Work::ALL.len()],
    expected: [AtomicU64; Work::ALL.len()],
    is_stalled: AtomicBool,
}

/// Shared by the cores of a node. Clones are the same.
#[derive(Debug, Clone, Default)]
pub struct StartProgress(Arc<Counts>);

impl StartProgress {
    /// Adds to the work that is known to be ahead.
    pub fn expect(&self, work: Work, amount: u64) {
        self.0.expected[work as usize].fetch_add(amount, Relaxed);
    }

    /// Counts work that has been done.
    pub fn advance(&self, work: Work, amount: u64) {
        self.0.done[work as usize].fetch_add(amount, Relaxed);
    }

    /// The work of one kind that has been done, and all that is known of it.
    pub fn of(&self, work: Work) -> (u64, u64) {
        let place = work as usize;
        (self.0.done[place].load(Relaxed), self.0.expected[place].load(Relaxed))
    }

    /// A number that grows with any work.
    pub fn steps(&self) -> u64 {
        self.0.done.iter().map(|done| done.load(Relaxed)).sum()
    }

    /// Records whether the start has stood still for so long that it should be given up.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.0.is_stalled.store(is_stalled, Relaxed);
    }

    /// See [`StartProgress::set_stalled`].
    pub fn is_stalled(&self) -> bool {
        self.0.is_stalled.load(Relaxed)
    }
}

impl fmt::Display for StartProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = Work::ALL.into_iter().filter_map(|work| {
            let (words, unit) = work.unit();
            match self.of(work) {
                (0, 0) => None,
                (done, 0) => Some(format!("{} {words}", done.div_ceil(unit))),
                (done, all) => Some(format!("{} of {} {words}", done.div_ceil(unit), all.div_ceil(unit))),
            }
        });
        match parts.collect::<Vec<_>>().as_slice() {
            [] => f.write_str("no data read yet"),
            parts => f.write_str(&parts.join(", ")),
        }
    }
}
