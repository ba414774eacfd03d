//! Finds the native connections whose replies make no progress, while memory is short.
//!
//! A client that has crashed or is suspended holds its replies until its connection times out. That is within every limit, but in a small
//! pool it leaves nothing for the other clients, and makes a cache evict for their buffers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The least time between two checks.
const INTERVAL: Duration = Duration::from_millis(250);

/// The checks in a row that find no progress before a connection has stalled. They are counted and not timed, because a core that was
/// itself stalled has yet to read the acknowledgements.
const CHECKS: u8 = 5;

/// See the module. `C` identifies a client.
#[derive(Debug)]
pub(super) struct Stalls<C> {
    /// For each client of the last check, its progress and the number of checks that have found the same.
    seen: BTreeMap<C, (u64, u8)>,
    next_check: Option<Instant>,
}

impl<C: Copy + Ord> Stalls<C> {
    pub(super) const fn new() -> Self {
        Self {
            seen: BTreeMap::new(),
            next_check: None,
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_check.is_none_or(|at| at <= now)
    }

    /// Takes the clients that hold replies, each with a number that changes whenever it makes progress. Returns those that have stalled.
    pub(super) fn check(&mut self, now: Instant, holders: impl Iterator<Item = (C, u64)>) -> Vec<C> {
        self.next_check = Some(now + INTERVAL);
        let checks = |client: C, progress: u64| match self.seen.get(&client) {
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

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn only_a_client_without_any_progress_stalls() {
        let mut stalls = Stalls::new();
        let start = test_origin();
        for check in 0..20_u32 {
            let holders = [("frozen", 7), ("slow", u64::from(check / 4))];
            let stalled = stalls.check(start + INTERVAL * check, holders.into_iter());
            assert_eq!(stalled, Vec::from_iter((check >= 5).then_some("frozen")));
        }
    }

    #[test]
    fn a_pause_of_the_core_stalls_no_client() {
        let mut stalls = Stalls::new();
        let start = test_origin();
        for now in [start, start + Duration::from_mins(1)] {
            assert!(stalls.check(now, [("waiting", 7)].into_iter()).is_empty());
        }
    }
}
