//! Takes a history along when its replica moves to another core. A shard with one replica has no other from which to fetch it.

use std::collections::VecDeque;
use std::rc::Rc;

use super::{Histories, History, Remembered, Retention};

/// A history that belongs to no core.
#[derive(Debug)]
pub(crate) struct Detached {
    shard: u16,
    since: u64,
    shown: u64,
    changes: VecDeque<Remembered>,
}

impl History {
    /// Takes it off its core. `None`: a long unit is open, whose changes are not final.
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
    /// Makes it one of a core's `histories`, within their limit. It is kept for as long as that of a shard which is watched elsewhere.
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
