//! Decides whether a linearizable read goes to a follower in the client's zone instead of a leader outside it.
//!
//! Nodes name the databases where that follower needs [no more round trips](generation_proto::follower_reads) than the leader. The follower
//! asks the leader for its read index, so no decision here can make a read stale.
//!
//! # Invariants
//! - A read makes at most one failed attempt in the zone, and waits at most half of its timeout for that reply.
//! - A follower that fails, or [is slow](is_slow), is left alone for a bounded time, and needs no probe to be used again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use generation_proto::command::RUNNING_HOLD;
use generation_proto::follower_reads::REPLICAS;

use super::error::{Error, NotSent};
use super::routing::{Routes, Target};

/// The longest wait for a follower.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);

const _: () = assert!(
    ATTEMPT_TIMEOUT.as_millis() < RUNNING_HOLD.as_millis(),
    "a command that is stuck at a follower must time out before the node asks its client to go on waiting"
);

/// A follower that replies within this time has not waited for anything.
const PROMPT: Duration = Duration::from_millis(25);

/// The pause after a first failure.
const MIN_PAUSE_MS: u64 = 1_000;
/// The longest pause. A failure that comes this long after the end of a pause counts as a first one.
const MAX_PAUSE_MS: u64 = 16_000;

/// The leader of `shard` and its followers in `zone`. `None` if the leader is unknown or in that zone, or if its followers are dearer.
pub(crate) fn followers(routes: &Routes, shard: u16, zone: &str) -> Option<(Target, impl Iterator<Item = Target>)> {
    let is_in_zone = move |target: &Target| routes.node(target.node).is_some_and(|node| node.zone == zone);
    let leader = routes.leader(shard).filter(|leader| !is_in_zone(leader))?;
    let replicas = routes.map().shards.get(usize::from(shard))?.replicas.len();
    REPLICAS
        .contains(&replicas)
        .then(|| (leader, routes.replicas(shard).filter(is_in_zone)))
}

/// How long a read with this timeout waits for a follower.
pub(crate) fn attempt_timeout(allowed: Duration) -> Duration {
    ATTEMPT_TIMEOUT.min(allowed / 2)
}

/// Whether a follower's average latency is far above the leader's. A leader that has not been measured counts as fast, until a read has
/// gone there.
pub(crate) fn is_slow(follower: Option<Duration>, leader: impl FnOnce() -> Option<Duration>) -> bool {
    follower.is_some_and(|follower| follower > PROMPT && follower > PROMPT + 2 * leader().unwrap_or_default())
}

/// Whether an attempt that failed after `elapsed` counts against its follower. A prompt redirect does not: it costs little, and may concern
/// only a key that has just expired.
pub(crate) fn is_failure(error: &Error, elapsed: Duration) -> bool {
    match error {
        Error::Rejected(_) => false,
        Error::NotSent(NotSent::NoLeader { .. }) => elapsed > PROMPT,
        Error::NotSent(_) | Error::InDoubt(_) => true,
    }
}

/// The time after a failure during which a node gets no reads as a follower. It doubles while the failures go on.
///
/// The node's circuit breaker would not do, because a node that is cut off from a leader still answers its other requests.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    until_ms: AtomicU64,
    length_ms: AtomicU64,
}

impl Pause {
    pub(crate) fn is_active(&self, now: Duration) -> bool {
        (now.as_millis() as u64) < self.until_ms.load(Ordering::Relaxed)
    }

    /// Records a failure. Those of the other reads that were in flight with the first one change nothing.
    pub(crate) fn begin(&self, now: Duration) {
        let now_ms = now.as_millis() as u64;
        let until_ms = self.until_ms.load(Ordering::Relaxed);
        let last_ms = match now_ms.checked_sub(until_ms) {
            None => return,
            Some(..MAX_PAUSE_MS) => self.length_ms.load(Ordering::Relaxed),
            Some(_) => 0,
        };
        let length_ms = (2 * last_ms).clamp(MIN_PAUSE_MS, MAX_PAUSE_MS);
        let begun = self
            .until_ms
            .compare_exchange(until_ms, now_ms + length_ms, Ordering::Relaxed, Ordering::Relaxed);
        if begun.is_ok() {
            self.length_ms.store(length_ms, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_proto::Map;
    use generation_proto::map::{Node, NodeState, Replica, Shard};

    use super::*;
    use crate::core::error::Rejected;

    const MS: Duration = Duration::from_millis(1);

    /// One shard that node 1 leads, with a replica on a node in each of these zones.
    fn map(zones: &[&str]) -> Map {
        let nodes = (1..).zip(zones).map(|(id, zone)| Node {
            id,
            addr: ([127, 0, 0, 1], 7400 + id as u16).into(),
            cores: 1,
            state: NodeState::Up,
            zone: (*zone).to_owned(),
        });
        let replicas = (1..=zones.len() as u64).map(|id| Replica { id, node: id, core: 0 });
        Map {
            nodes: nodes.collect(),
            ranges: Map::even_ranges(1),
            shards: vec![Shard {
                leader: 1,
                replicas: replicas.collect(),
                ..Shard::default()
            }],
            ..Map::default()
        }
    }

    fn in_zone_b(map: Map) -> Vec<u64> {
        let routes = Routes::new(map).unwrap();
        let followers = followers(&routes, 0, "b").into_iter().flat_map(|(_, all)| all);
        followers.map(|follower| follower.node).collect()
    }

    #[test]
    fn a_follower_is_asked_only_if_it_is_a_majority_with_a_leader_in_another_zone() {
        for (zones, expected) in [
            (&["a", "b", "c"][..], &[2][..]),
            (&["a", "b"], &[2]),
            (&["a", "b", "b"], &[2, 3]),
            (&["b", "b", "c"], &[]),
            (&["a", "c", ""], &[]),
            (&["a", "b", "c", "a"], &[]),
            (&["a", "b", "c", "a", "b"], &[]),
        ] {
            assert_eq!(in_zone_b(map(zones)), expected, "{zones:?}");
        }
        let mut draining = map(&["a", "b", "b"]);
        draining.nodes[1].state = NodeState::Draining;
        assert_eq!(in_zone_b(draining), [3]);
    }

    #[test]
    fn a_follower_is_slow_only_beside_a_faster_leader() {
        for (follower_ms, leader_ms, expected) in [
            (None, Some(1), false),
            (Some(20), Some(1), false),
            (Some(40), Some(1), true),
            (Some(40), None, true),
            (Some(40), Some(30), false),
        ] {
            let is_slow = is_slow(follower_ms.map(|ms| ms * MS), || leader_ms.map(|ms| ms * MS));
            assert_eq!(is_slow, expected, "{follower_ms:?} {leader_ms:?}");
        }
    }

    #[test]
    fn a_prompt_redirect_and_a_rejection_do_not_count_against_a_follower() {
        let redirect = NotSent::NoLeader { shard: 0 }.into();
        assert!(!is_failure(&redirect, MS));
        assert!(is_failure(&redirect, 200 * MS));
        assert!(is_failure(&NotSent::NoQuorum { shard: 0 }.into(), MS));
        assert!(!is_failure(&Rejected::EmptyKey.into(), 200 * MS));
    }

    #[test]
    fn a_pause_doubles_while_failures_go_on_and_is_short_again_afterwards() {
        let pause = Pause::default();
        let mut now = Duration::ZERO;
        assert!(!pause.is_active(now));
        for (quiet_s, length_s) in [(0, 1), (0, 2), (1, 4), (0, 8), (15, 16), (0, 16), (16, 1)] {
            now += Duration::from_secs(quiet_s);
            pause.begin(now);
            pause.begin(now + MS);
            now += Duration::from_secs(length_s);
            assert!(
                pause.is_active(now.saturating_sub(MS)) && !pause.is_active(now),
                "{now:?}"
            );
        }
    }
}
