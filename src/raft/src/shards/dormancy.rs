//! Keeps idle shards out of the periodic work, and lets that work share the core's tick.
//!
//! A replica is *dormant* while it is quiesced and has no chores, such as entries that will expire. Periodic work skips it, except during
//! a *full pass*: one tick in each [`PERIOD`], and every tick for [`SETTLING`] after something has changed that concerns all shards.
//!
//! # Invariants
//! - A request or a Raft message wakes its replica at once. Whatever else happens to a dormant one is seen with the next full pass.
//! - Replicas whose owner never calls [`Dormancy::tick`] are in a full pass for good.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::Shards;
use crate::replica::Replica;

/// The time from one full pass to the next. It is a little under a second, so that a tick which is slightly early does not miss it.
const PERIOD: Duration = Duration::from_millis(950);

/// The time of full passes after a change, whose consequences may take several steps.
const SETTLING: Duration = Duration::from_secs(3);

/// The memory of a cache's logs from which they need more attention than a tick gives them.
const UNATTENDED_LOG_BYTES: usize = 256 << 10;

/// See the module.
#[derive(Debug)]
pub struct Dormancy {
    /// What is left of [`SETTLING`].
    settling: Cell<Duration>,
    /// The time since the last full pass; zero during one.
    skipped: Cell<Duration>,
    ticks: Cell<u64>,
    /// The tasks that wait for the next tick.
    waiting: RefCell<Vec<Waker>>,
}

impl Default for Dormancy {
    fn default() -> Self {
        Self {
            settling: Cell::new(SETTLING),
            skipped: Cell::default(),
            ticks: Cell::new(0),
            waiting: RefCell::default(),
        }
    }
}

impl Dormancy {
    /// Whether periodic work covers the dormant replicas too.
    pub fn is_full_pass(&self) -> bool {
        self.skipped.get().is_zero()
    }

    /// Whether something has changed lately that may concern any shard.
    #[inline]
    pub fn is_settling(&self) -> bool {
        !self.settling.get().is_zero()
    }

    /// Notes such a change.
    pub fn disturb(&self) {
        self.settling.set(SETTLING);
        self.skipped.set(Duration::ZERO);
    }

    /// Begins the next tick, this long after the last.
    pub fn tick(&self, elapsed: Duration) {
        self.settling.update(|left| left.saturating_sub(elapsed));
        let skipped = self.skipped.get() + elapsed;
        let is_full_pass = self.is_settling() || skipped >= PERIOD;
        self.skipped.set(if is_full_pass { Duration::ZERO } else { skipped });
        self.ticks.update(|ticks| ticks + 1);
        self.waiting.borrow_mut().drain(..).for_each(Waker::wake);
    }

    /// Waits for the next tick, which costs the core no wake-up of its own.
    pub async fn next_tick(&self) {
        let ticks = self.ticks.get();
        poll_fn(|context| {
            if self.ticks.get() != ticks {
                return Poll::Ready(());
            }
            let mut waiting = self.waiting.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(context.waker())) {
                waiting.push(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

impl Shards {
    /// Which of the core's shards periodic work may skip.
    pub fn dormancy(&self) -> &Dormancy {
        &self.0.dormancy
    }

    /// Whether something has changed lately, or the logs have grown. It is cheap enough for every turn.
    #[inline]
    pub fn needs_attention(&self) -> bool {
        self.0.dormancy.is_settling() || self.0.journal.memory_bytes() >= UNATTENDED_LOG_BYTES
    }

    /// Whether these are a cache's groups of one, of which none moves, is being copied or [needs attention](Self::needs_attention).
    pub fn are_calm(&self) -> bool {
        let is_calm = |replica: &Replica| replica.is_only_copy_in_cache() && !replica.machine().is_building();
        self.0.disk.is_volatile()
            && !self.needs_attention()
            && self.0.replicas.borrow().iter().all(|(_, replica)| is_calm(replica))
    }

    /// The replicas that periodic work has to look at, by shard.
    pub fn attended<R>(&self, each: impl Fn(u16, &Replica) -> R) -> Vec<R> {
        let replicas = self.0.replicas.borrow();
        let is_full_pass = self.0.dormancy.is_full_pass();
        let attended = replicas
            .iter()
            .filter(|(_, replica)| is_full_pass || !replica.rest().is_dormant());
        attended.map(|(shard, replica)| each(shard, replica)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(dormancy: &Dormancy, ticks: u8) -> Vec<u8> {
        let is_full = |_: &u8| {
            dormancy.tick(Duration::from_millis(100));
            dormancy.is_full_pass()
        };
        (1..=ticks).filter(is_full).collect()
    }

    #[test]
    fn one_tick_in_ten_is_a_full_pass_and_all_are_after_a_change() {
        let dormancy = Dormancy::default();
        for _ in 0..2 {
            assert!(dormancy.is_full_pass());
            assert_eq!(passes(&dormancy, 29), (1..30).collect::<Vec<_>>());
            assert_eq!(passes(&dormancy, 35), [10, 20, 30]);
            dormancy.disturb();
        }
    }
}
