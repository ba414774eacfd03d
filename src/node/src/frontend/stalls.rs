//! Finds the native connections whose replies make no progress, while memory is short.
//!
//! A client that has crashed or is suspended holds its replies until its connection times out. That is within every limit, but in a small
//! pool it leaves nothing for the other clients, and makes a cache evict for their buffers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::service::ClientId;

/// The least time between two checks.
const INTERVAL: Duration = Duration::from_millis(250);

/// The checks in a row that find no progress before a connection has stalled. They are counted and not timed, because a core that was
/// itself stalled has yet to read the acknowledgements.
const CHECKS: u8 = 5;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// For each client of the last check, its progress and the number of checks that have found the same.
    seen: BTreeMap<ClientId, (u64, u8)>,
    next_check: Option<Instant>,
}

impl Stalls {
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_check.is_none_or(|at| at <= now)
    }

    /// Takes the clients that hold replies, each with a number that changes whenever it makes progress. Returns those that have stalled.
    pub(super) fn check(&mut self, now: Instant, holders: impl Iterator<Item = (ClientId, u64)>) -> Vec<ClientId> {
        self.next_check = Some(now + INTERVAL);
        let checks = |client: ClientId, progress: u64| match self.seen.get(&client) {
            Some(&(before, checks)) if before == progress => checks.saturating_add(1),
            _ => 0,
        };
        self.seen = holders
            .map(|(client, progress)| (client, (progress, checks(client, progress))))
            .collect();
        let stalled = self.seen.iter().filter(|(_, (_, checks))| *checks >= CHECKS);
        stalled.map(|(client, _)| *client).collect()
    }
}
