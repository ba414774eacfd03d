//! Whether a follower is so far behind that its leader would answer a read sooner.
//!
//! A follower serves a linearizable read once it has applied the read index, which usually takes less than a round trip. One that catches
//! up after a restart may need minutes. It redirects the read as soon as it knows that, and later reads at once until it has that index.

use std::cell::Cell;

use generation_mutants::mutants::{Mutant, active};
use openraft_rt::AsyncRuntime as _;

use super::reads::Confirmed;
use super::{ReadError, Replica};
use crate::runtime::Runtime;
use crate::types::LogId;

/// A follower that lacks more committed entries than this is not waited for. One that keeps up lacks at most a few dozen.
const FAR_ENTRIES: u64 = 256;

/// The heartbeat intervals for which a read waits at a follower, beyond two round trips.
const AWAITED_HEARTBEATS: u32 = 2;

/// The highest committed index that a follower is known not to reach soon.
#[derive(Debug, Default)]
pub(super) struct Lag(Cell<u64>);

impl Replica {
    /// Whether it lacks committed entries that it will not have applied soon.
    #[inline]
    pub fn is_lagging(&self) -> bool {
        let applied = self.applied_index();
        applied < self.0.lag.0.get() || applied + FAR_ENTRIES < self.0.stall.committed()
    }

    /// [`Replica::catch_up`], except that a follower with a live leader redirects to it instead of waiting for long.
    pub async fn catch_up_promptly(&self, confirmed: LogId) -> Confirmed {
        let is_led = || {
            let leader = self.leader().filter(|leader| leader.replica != self.0.config.id);
            leader.is_some_and(|leader| self.0.transport.is_alive(leader.place.node))
        };
        if self.applied_index() >= confirmed.index || !is_led() || active(Mutant::ReadUnapplied) {
            return self.catch_up(confirmed).await;
        }
        if !self.is_lagging() && confirmed.index <= self.applied_index() + FAR_ENTRIES {
            let timeout = self.0.config.timing.heartbeat * AWAITED_HEARTBEATS + 2 * self.longest_round_trip();
            if Runtime::timeout(timeout, self.0.machine.reached(confirmed.index))
                .await
                .is_ok()
                || !is_led()
            {
                return self.catch_up(confirmed).await;
            }
        }
        self.0.lag.0.update(|known| known.max(confirmed.index));
        Err(ReadError::NotLeader(self.leader()))
    }

    fn applied_index(&self) -> u64 {
        self.0.machine.applied().map_or(0, |applied| applied.index)
    }
}
