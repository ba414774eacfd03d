//! Moves a shard's *history*, its recent changes for watchers, to another core together with its replica. A shard with one replica could
//! not fetch the history from anywhere else.

use std::collections::VecDeque;
use std::rc::Rc;

use super::{Histories, History, Remembered, Retention};

/// A history in transit between two cores, which counts against the memory limit of neither.
#[derive(Debug)]
pub(crate) struct Detached {
    shard: u16,
    since: u64,
    shown: u64,
    changes: VecDeque<Remembered>,
}

impl History {
    /// Detaches the history from its core. Returns `None`, and drops it, if it has changes that are not final: their log entry is not
    /// committed, or a long unit is open.
    pub(crate) fn detach(mut self) -> Option<Detached> {
        let is_final = self.held.is_empty() && self.beside.is_none() && self.lost.is_none();
        is_final.then(|| Detached {
            shard: self.shard,
            since: self.since,
            shown: self.shown,
            changes: std::mem::take(&mut self.changes),
        })
    }
}

impl Detached {
    /// Adds the history to a core's `histories`, and frees its oldest changes as far as their limit requires. It is then retained as if
    /// another replica had just announced that the shard is watched.
    pub(crate) fn attach(self, histories: &Rc<Histories>) -> History {
        let mut history = History::new(self.shard, self.shown, histories);
        for change in &self.changes {
            history.count(change.cost(), 0);
            if change.retention != Retention::Whole {
                history.stripped.bytes += change.cost();
            }
        }
        (history.since, history.changes) = (self.since, self.changes);
        while histories.used() > histories.unreserved() && history.free_one() {}
        histories.watched_elsewhere(self.shard);
        history
    }
}
