//! Holds a core's writes back while its node hands a master over.
//!
//! On `+switch-master` a Sentinel client drops its connections, and repeats elsewhere what they have not answered. So
//! the old master answers what has begun before the leadership moves, and starts no other write until its clients have
//! had time to leave.
//!
//! ```text
//! begun writes are answered ─▶ the shard moves ─▶ GRACE ─▶ held writes start, unless their connection has closed
//! ```
//!
//! # Invariants
//! - A hold lasts at most [`LONGEST`], and held writes start before the next one begins.
//!
//! Not here: who asks for it, and whether anybody listens for the event. That is in [`notices`](crate::gateway::notices).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::scheduler::ConnectionId;

/// For how long a move waits for the writes that have begun.
const DRAIN: Duration = Duration::from_millis(500);

/// For how long a hold goes on after this node has learnt of the new leader. Other nodes have to learn of it too, and
/// to tell their clients at their next tick.
const GRACE: Duration = Duration::from_millis(500);

/// The age up to which a hold takes on further shards, and at which it ends.
const JOINABLE: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(2);

const _: () = assert!(DRAIN.as_millis() <= JOINABLE.as_millis());
const _: () = assert!(JOINABLE.as_millis() + GRACE.as_millis() < LONGEST.as_millis());

#[derive(Debug, Default)]
enum State {
    #[default]
    Off,
    On {
        since: Instant,
        /// The shards that it is for, each with when it was seen to have moved.
        shards: BTreeMap<u16, Option<Instant>>,
        /// The connections that may still owe the reply to a write.
        begun: Vec<ConnectionId>,
    },
    /// It has ended at the last tick.
    Resting,
}

/// The pause of a core's writes during a planned move.
#[derive(Debug, Default)]
pub(crate) struct Hold(State);

impl Hold {
    #[inline]
    pub(crate) const fn is_on(&self) -> bool {
        matches!(self.0, State::On { .. })
    }

    /// Holds writes for a shard, if it can. Returns whether the shard may move. It is asked again until then.
    pub(crate) fn ask(
        &mut self,
        shard: u16,
        now: Instant,
        connections: impl Iterator<Item = ConnectionId>,
        owes_write: impl Fn(ConnectionId) -> bool,
    ) -> bool {
        if matches!(self.0, State::Off) {
            self.0 = State::On {
                since: now,
                shards: BTreeMap::new(),
                begun: connections.collect(),
            };
        }
        let State::On { since, shards, begun } = &mut self.0 else {
            return false;
        };
        if *since + JOINABLE <= now {
            return false;
        }
        shards.insert(shard, None);
        begun.retain(|id| owes_write(*id));
        begun.is_empty() || *since + DRAIN <= now
    }

    /// Follows the shards' leaders. Returns whether the hold has ended.
    pub(crate) fn tick(&mut self, now: Instant, has_moved: impl Fn(u16) -> bool) -> bool {
        let State::On { since, shards, .. } = &mut self.0 else {
            self.0 = State::Off;
            return false;
        };
        shards.retain(|shard, moved_at| !has_moved(*shard) || *moved_at.get_or_insert(now) + GRACE > now);
        let has_ended = shards.is_empty() || *since + LONGEST <= now;
        if has_ended {
            self.0 = State::Resting;
        }
        has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn a_shard_moves_after_the_writes_that_have_begun_and_the_hold_outlasts_the_move() {
        let mut hold = Hold::default();
        let now = start();
        assert!(!hold.ask(3, now, 0..2, |id| id == 1) && hold.is_on());
        assert!(hold.ask(3, now, 0..2, |id| id == 0), "that connection had answered");
        assert!(!hold.tick(now + GRACE, |_| false));
        let ended = [1, 2].map(|times| hold.tick(now + GRACE * times, |_| true));
        assert_eq!((ended, hold.is_on()), ([false, true], false));
    }

    #[test]
    fn a_hold_is_bounded_whatever_its_connections_and_shards_do() {
        let mut hold = Hold::default();
        let now = start();
        let mut ask = |shard, after| hold.ask(shard, now + after, 0..1, |_| true);
        assert_eq!(
            [ask(1, Duration::ZERO), ask(1, DRAIN), ask(2, JOINABLE)],
            [false, true, false]
        );
        assert!(hold.tick(now + LONGEST, |_| false));
        assert!(!hold.ask(2, now + LONGEST, 0..0, |_| false) && !hold.is_on());
        assert!(!hold.tick(now + LONGEST, |_| false));
        assert!(hold.ask(2, now + LONGEST, 0..0, |_| false));
    }
}
