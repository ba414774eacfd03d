//! Whether a replica has stopped applying entries that others have, as one with a full or hung disk does.
//!
//! A leader's appends are noted before openraft sees them, because openraft may be what waits for the disk.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// For how long a replica may apply nothing while it is behind.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The highest index that a leader has called committed, and that of the last entry which one has sent.
    committed: Cell<u64>,
    sent: Cell<u64>,
    /// The applied index at which it was found behind, and since when.
    behind: Cell<Option<(u64, Instant)>>,
}

impl Stall {
    /// Notes an append with its commit index and its last entry, if it has them.
    pub(super) fn note_message(&self, committed: Option<u64>, sent: Option<u64>) {
        self.committed.update(|known| known.max(committed.unwrap_or(0)));
        self.sent.update(|known| sent.unwrap_or(known));
    }

    /// The highest index that a leader has called committed.
    pub(super) fn committed(&self) -> u64 {
        self.committed.get()
    }

    /// Whether it was behind at the same index at all calls of the last [`STALL_TIMEOUT`]. `committed` is by its own log,
    /// and `is_appending` says that appends wait for an answer.
    pub(super) fn has_lasted(&self, now: Instant, applied: u64, committed: u64, is_appending: bool) -> bool {
        let is_behind = committed.max(self.committed.get()) > applied || (is_appending && self.sent.get() > applied);
        let known = self.behind.get().filter(|(index, _)| *index == applied);
        let behind = is_behind.then(|| known.unwrap_or((applied, now)));
        self.behind.set(behind);
        behind.is_some_and(|(_, since)| since + STALL_TIMEOUT <= now)
    }
}
