//! The leases by which backups make every `MOVE` out of a shard wait: see [`HoldMoves`](generation_proto::backup::Backup::HoldMoves).
//!
//! They are only in the leader's memory. A backup checks by itself that no key has left, so a lease that is lost costs it only time.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Instant;

/// The most leases of one shard.
const MAX_HOLDS: usize = 32;

#[derive(Debug)]
struct Hold {
    until: Instant,
    has_waiting: bool,
}

/// The leases of one core, by shard and holder.
#[derive(Debug, Default)]
pub(super) struct MoveHolds(BTreeMap<(u16, u64), Hold>);

impl MoveHolds {
    /// Sets the end of a lease, and returns whether a move has had to wait for it. `None`: the shard has too many.
    pub(super) fn renew(&mut self, shard: u16, holder: u64, until: Instant, now: Instant) -> Option<bool> {
        self.0.retain(|_, hold| now < hold.until);
        let has_waiting = self.0.remove(&(shard, holder)).is_some_and(|hold| hold.has_waiting);
        if now < until {
            if self.0.range(of_shard(shard)).count() >= MAX_HOLDS {
                return None;
            }
            self.0.insert((shard, holder), Hold { until, has_waiting });
        }
        Some(has_waiting)
    }

    /// Whether the moves from a shard have to wait.
    #[inline]
    pub(super) fn is_held(&self, shard: u16, now: Instant) -> bool {
        !self.0.is_empty() && self.0.range(of_shard(shard)).any(|(_, hold)| now < hold.until)
    }

    /// Records that a move has had to wait in a shard.
    pub(super) fn note_waiting(&mut self, shard: u16) {
        for (_, hold) in self.0.range_mut(of_shard(shard)) {
            hold.has_waiting = true;
        }
    }
}

const fn of_shard(shard: u16) -> RangeInclusive<(u16, u64)> {
    (shard, 0)..=(shard, u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_shard_is_held_until_its_last_lease_has_ended_or_run_out() {
        let now = test_origin();
        let until = now + Duration::from_secs(5);
        let mut holds = MoveHolds::default();
        for holder in 0..MAX_HOLDS as u64 {
            assert_eq!(holds.renew(1, holder, until, now), Some(false));
        }
        assert_eq!(holds.renew(1, 99, until, now), None);
        holds.note_waiting(1);
        assert_eq!(holds.renew(1, 0, until, now), Some(true));
        assert!(holds.is_held(1, now) && !holds.is_held(2, now) && !holds.is_held(1, until));
        for holder in 0..MAX_HOLDS as u64 {
            assert!(holds.is_held(1, now));
            holds.renew(1, holder, now, now);
        }
        assert!(!holds.is_held(1, now));
    }
}
