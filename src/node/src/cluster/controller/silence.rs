//! Since when each other node has been unreachable.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, active};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Silence {
    since: RefCell<BTreeMap<u64, Instant>>,
    /// The versions of the peers' liveness and of the view at the last update.
    inputs: Cell<Option<(u64, u64)>>,
    /// This node reaches no majority of the nodes.
    is_in_outage: Cell<bool>,
}

impl Silence {
    /// Whether either version has changed since the last call, so that [`Silence::update`] is due.
    pub(super) fn is_outdated(&self, liveness_version: u64, view_version: u64) -> bool {
        let inputs = Some((liveness_version, view_version));
        self.inputs.replace(inputs) != inputs
    }

    /// Records which of `nodes` are unreachable, and forgets all others.
    pub(super) fn update(&self, now: Instant, nodes: &[u64], is_alive: impl Fn(u64) -> bool) {
        let before = self.since.take();
        let silent = nodes.iter().copied().filter(|node| !is_alive(*node));
        let since = silent.map(|node| (node, before.get(&node).copied().unwrap_or(now)));
        self.since.replace(since.collect());
    }

    /// Starts all silences again if this node has just regained a majority of the cluster's `nodes`. Call it after [`Silence::update`].
    ///
    /// After an outage of the network or the power, the nodes return one by one. The last ones are not lost for having been away.
    pub(super) fn discount_outage(&self, now: Instant, nodes: usize) {
        let mut since = self.since.borrow_mut();
        let is_in_outage = since.len() * 2 >= nodes;
        if self.is_in_outage.replace(is_in_outage) && !is_in_outage && !active(Mutant::SharedFaultCounted) {
            since.values_mut().for_each(|since| *since = now);
        }
    }

    pub(super) fn is_silent(&self, node: u64) -> bool {
        self.since.borrow().contains_key(&node)
    }

    /// Whether the silence of some node has reached `limit` after `from`, and by `now`.
    pub(super) fn has_reached(&self, limit: Duration, from: Instant, now: Instant) -> bool {
        let has_reached = |since: &Instant, at: Instant| at.saturating_duration_since(*since) >= limit;
        let since = self.since.borrow();
        since
            .values()
            .any(|since| has_reached(since, now) && !has_reached(since, from))
    }

    /// For how long a node has been unreachable; zero if it is not.
    pub(super) fn duration(&self, node: u64, now: Instant) -> Duration {
        let since = self.since.borrow().get(&node).copied();
        now.saturating_duration_since(since.unwrap_or(now))
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn silence_lasts_until_a_node_answers_or_leaves() {
        let silence = Silence::default();
        let now = test_origin();
        let second = Duration::from_secs(1);
        silence.update(now, &[2, 3, 4, 5], |node| node == 5);
        silence.update(now + second, &[2, 3, 5], |node| node == 3);
        let seconds = [2, 3, 4, 5].map(|node| silence.duration(node, now + 3 * second).as_secs());
        assert_eq!(seconds, [3, 0, 0, 2]);
        assert!(silence.is_silent(2) && !silence.is_silent(4));
        let reached = [1, 2, 3].map(|to| silence.has_reached(3 * second, now + (to - 1) * second, now + to * second));
        assert_eq!(reached, [false, false, true]);
    }

    #[test]
    fn silence_starts_again_when_a_majority_is_back() {
        let silence = Silence::default();
        let start = test_origin();
        let seconds = [(0, 1), (10, 2), (20, 3), (30, 4)].map(|(second, last_alive)| {
            let now = start + Duration::from_secs(second);
            silence.update(now, &[2, 3, 4, 5], |node| node <= last_alive);
            silence.discount_outage(now, 5);
            silence.duration(5, now).as_secs()
        });
        assert_eq!(seconds, [0, 10, 0, 10]);
    }

    #[test]
    fn an_update_is_due_when_either_input_changes() {
        let silence = Silence::default();
        let due = [(0, 0), (0, 0), (1, 0), (1, 1), (1, 1)].map(|(peers, view)| silence.is_outdated(peers, view));
        assert_eq!(due, [true, false, true, true, false]);
    }
}
