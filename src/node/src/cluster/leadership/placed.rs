//! The preferred leader of each shard for one set of fit nodes. It is computed once a core asks for it, and again for each new view.
//!
//! A small cluster has its result at once. In a large one, a task takes the remaining steps while the core serves requests.
//!
//! # Invariants
//! - The result for an earlier view stays in use until the next is complete.
//! - A computation is not restarted for a newer view, so one completes however often the records change.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use generation_env::types::view::View;
use generation_placement::cluster::LeaderChoice;
use generation_raft::runtime::{Runtime, yield_now};
use openraft_rt::AsyncRuntime as _;

/// By shard; `None` where no target is fit.
type Leaders = Vec<Option<u64>>;

/// Where a shard should be led.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placed {
    /// On this node; `None` if no target is fit.
    On(Option<u64>),
    /// The computation is under way.
    Pending,
    /// The records do not have the shard yet.
    Unpublished,
}

/// See the module.
#[derive(Default)]
pub(super) struct PlacedLeaders {
    known: Option<Leaders>,
    /// Where the computation under way puts its result. Its task ends if this is dropped.
    next: Option<Rc<Cell<Option<Leaders>>>>,
    /// The version of the view of the latest computation.
    version: Option<u64>,
}

impl std::fmt::Debug for PlacedLeaders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlacedLeaders")
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

impl PlacedLeaders {
    /// Whether any computation has begun.
    pub(super) const fn is_begun(&self) -> bool {
        self.version.is_some()
    }

    /// The place of a shard's leader, as far as it is known and agrees with `view`.
    pub(super) fn of(&self, view: &View, shard: u16) -> Placed {
        let known = self
            .known
            .as_ref()
            .and_then(|known| known.get(usize::from(shard)).copied());
        match known {
            Some(Some(node)) if self.next.is_some() && !view.targets(shard).contains(&node) => Placed::Pending,
            Some(node) => Placed::On(node),
            None if self.next.is_some() => Placed::Pending,
            None => Placed::Unpublished,
        }
    }

    /// Takes a completed result, and begins the next computation if the view has changed. Returns whether a shard's leader has changed.
    pub(super) fn update(&mut self, view: &View, fit: &BTreeSet<u64>) -> bool {
        let completed = self.next.as_ref().and_then(|next| next.take());
        let has_changed = self.replace(completed);
        if self.next.is_some() || self.version.replace(view.version) == Some(view.version) {
            return has_changed;
        }
        let immediate = match &view.cluster {
            Some(cluster) => self.compute(LeaderChoice::new(cluster, fit)),
            None => Some(view.leaders(fit)),
        };
        self.replace(immediate) || has_changed
    }

    /// Takes the result of the latest computation, if there is one. Returns whether it differs from an earlier one.
    fn replace(&mut self, leaders: Option<Leaders>) -> bool {
        let Some(leaders) = leaders else { return false };
        let has_changed = self.known.as_ref().is_some_and(|known| *known != leaders);
        (self.known, self.next) = (Some(leaders), None);
        has_changed
    }

    /// Returns the result if it takes one step, and otherwise leaves the rest to a task.
    fn compute(&mut self, mut choice: LeaderChoice) -> Option<Leaders> {
        if let Some(leaders) = choice.step() {
            return Some(leaders);
        }
        let next = Rc::downgrade(self.next.insert(Rc::default()));
        drop(Runtime::spawn(async move {
            loop {
                yield_now().await;
                let Some(next) = next.upgrade() else { return };
                if let Some(leaders) = choice.step() {
                    return next.set(Some(leaders));
                }
            }
        }));
        None
    }
}
