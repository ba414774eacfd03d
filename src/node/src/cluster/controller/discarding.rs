//! Decides when a node of a [declared](super::declaration) cache discards its records and restarts empty.
//!
//! ```text
//! a bootstrap has ended without a configuration ────────────────────┬─▶ restart empty
//! no lease, and the controller is lost or another history exists ───┘
//! ```
//!
//! Discarding records is as safe as losing a directory. The conditions only keep a node from doing so needlessly.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use generation_placement::cluster::cache;

use super::Controller;
use super::presence::State;
use super::retry::Retry;

/// For how many leases a node has none before it considers discarding its records.
const UNLEASED_LEASES: u32 = 3;

/// A reason to ask whether the records are to be discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Suspicion {
    /// A bootstrap has failed or was interrupted, and has left a replica of the controller.
    Unfinished,
    /// The node has had no lease for this long.
    Unleased(Duration),
}

/// Watches whether a node's records are those of a cache that is lost, or that has never started.
#[derive(Debug, Default)]
pub(super) struct LossDetector {
    /// This node is bootstrapping the cache.
    pub(super) is_bootstrapping: Cell<bool>,
    unleased_since: Cell<Option<Instant>>,
    asking: Retry,
}

impl LossDetector {
    /// `lacks_config`: the node has a replica of the controller and no configuration. `missing_lease`: the length of the lease that it lacks.
    fn suspicion(&self, now: Instant, lacks_config: bool, missing_lease: Option<Duration>) -> Option<Suspicion> {
        let since = missing_lease.map(|_| self.unleased_since.get().unwrap_or(now));
        self.unleased_since.set(since);
        if lacks_config && !self.is_bootstrapping.get() {
            return Some(Suspicion::Unfinished);
        }
        let limit = missing_lease? * UNLEASED_LEASES;
        (now >= since? + limit).then_some(Suspicion::Unleased(limit))
    }
}

/// Whether a controller has no majority without its `empty` members.
const fn is_lost(members: usize, empty: usize) -> bool {
    empty > 0 && 2 * empty >= members
}

impl Controller {
    /// Restarts a node of a declared cache empty if its records are of no use. Nothing else does that.
    pub(super) fn detect_loss(self: &Rc<Self>, now: Instant) {
        let group = &self.group;
        let declaration = &self.admin.declaration;
        let lacks_config = declaration.is_own() && group.records.get().config().is_none() && group.replica().is_some();
        let lease = cache::lease(&group.records.get());
        let missing_lease = lease.filter(|_| !group.is_leased() && declaration.is_recorded());
        let suspicion = self.loss.suspicion(now, lacks_config, missing_lease);
        let Some(suspicion) = suspicion.filter(|_| self.loss.asking.begin(now)) else {
            return;
        };
        let this = Rc::clone(self);
        group.shards.spawn(async move {
            if let Some(reason) = this.evidence_of_loss(now, suspicion).await
                && !this.group.is_leased()
            {
                this.admin.resizer.restart_empty(reason);
            }
            this.loss.asking.end();
        });
    }

    async fn evidence_of_loss(&self, now: Instant, suspicion: Suspicion) -> Option<&'static str> {
        let Suspicion::Unleased(time) = suspicion else {
            return Some("the bootstrap has failed, or was interrupted");
        };
        if self.group.peers.history_conflict_at().is_some_and(|at| now < at + time) {
            return Some("the cache was bootstrapped anew");
        }
        let members = self.group.views.with(|view| view.controller.clone());
        let answers = join_all(members.iter().map(|node| self.presence_of(*node))).await;
        let empty = answers.iter().flatten().filter(|answer| answer.state == State::Empty);
        is_lost(members.len(), empty.count()).then_some("the controller's members have lost their directories")
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_replica_without_a_configuration_is_kept_only_during_the_bootstrap() {
        let detector = LossDetector::default();
        let now = test_origin();
        assert_eq!(detector.suspicion(now, false, None), None);
        assert_eq!(detector.suspicion(now, true, None), Some(Suspicion::Unfinished));
        detector.is_bootstrapping.set(true);
        assert_eq!(detector.suspicion(now, true, None), None);
    }

    #[test]
    fn only_an_unbroken_time_without_a_lease_counts() {
        let detector = LossDetector::default();
        let start = test_origin();
        let lease = Duration::from_secs(2);
        for (leases, is_leased, is_suspected) in [
            (0, false, false),
            (2, true, false),
            (3, false, false),
            (5, false, false),
            (6, false, true),
            (7, true, false),
        ] {
            let suspicion = detector.suspicion(start + lease * leases, false, (!is_leased).then_some(lease));
            assert_eq!(suspicion.is_some(), is_suspected, "after {leases} leases");
        }
    }

    #[test]
    fn a_controller_is_lost_with_half_of_its_members() {
        let least = [1, 2, 3, 5].map(|members| (0..=members).find(|empty| is_lost(members, *empty)));
        assert_eq!(least, [1, 1, 2, 3].map(Some));
        assert!(!is_lost(0, 0));
    }
}
