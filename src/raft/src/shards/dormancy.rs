//! Keeps idle shards out of the periodic work.
//!
//! A replica is *dormant* while it is quiesced and has no chores, such as entries that will expire. Periodic work skips it, except during
//! a *full pass*: one tick in [`PERIOD`], and every tick for [`SETTLING`] after something has changed that concerns all shards.
//!
//! # Invariants
//! - A request or a Raft message wakes its replica at once. Whatever else happens to a dormant one is seen within [`PERIOD`] ticks.
//! - Replicas whose owner never calls [`Dormancy::tick`] are in a full pass for good.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

use super::Shards;
use crate::replica::Replica;

/// Ticks from one full pass to the next.
const PERIOD: u8 = 10;

/// Ticks of full passes after a change, whose consequences may take several steps.
const SETTLING: u8 = 30;

/// See the module.
#[derive(Debug)]
pub struct Dormancy {
    /// Ticks for which the present full pass lasts; 0 between two.
    remaining: Cell<u8>,
    /// Ticks since the last one.
    skipped: Cell<u8>,
    /// The task that waits for the next tick.
    waiting: RefCell<Option<Waker>>,
}

impl Default for Dormancy {
    fn default() -> Self {
        Self {
            remaining: Cell::new(SETTLING),
            skipped: Cell::new(0),
            waiting: RefCell::default(),
        }
    }
}

impl Dormancy {
    /// Whether periodic work covers the dormant replicas too.
    pub fn is_full_pass(&self) -> bool {
        self.remaining.get() > 0
    }

    /// Notes a change that may concern any shard.
    pub fn disturb(&self) {
        self.remaining.set(SETTLING);
    }

    /// Begins the next tick.
    pub fn tick(&self) {
        self.remaining.set(self.remaining.get().saturating_sub(1));
        let skipped = if self.is_full_pass() { 0 } else { self.skipped.get() + 1 };
        if skipped == PERIOD {
            self.remaining.set(1);
        }
        self.skipped.set(skipped % PERIOD);
        if let Some(waker) = self.waiting.take() {
            waker.wake();
        }
    }

    /// Waits for the next tick, which costs the core no wake-up of its own. Only one task may do so.
    pub(super) async fn next_tick(&self) {
        let mut has_waited = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_waited, true) && self.waiting.borrow().is_none() {
                return Poll::Ready(());
            }
            self.waiting.replace(Some(context.waker().clone()));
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

    /// The replicas that periodic work has to look at, by shard.
    pub fn attended<R>(&self, each: impl Fn(u16, &Replica) -> R) -> Vec<R> {
        let (replicas, is_full_pass) = (self.0.replicas.borrow(), self.0.dormancy.is_full_pass());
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
            dormancy.tick();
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
