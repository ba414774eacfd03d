//! Compares this node's clock with those of its peers, on core 0.

use std::time::{Duration, Instant};

use generation_env::types::clocks::Clocks;
use generation_env::types::time::{Reading, Verdict};
use generation_peers::Peers;

/// How long a starting node waits for another node's clock before its own is enough for the shards of which it is the only voter.
const ALONE_AFTER: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ClockComparison {
    clocks: Clocks,
    first_at: Option<Instant>,
}

impl ClockComparison {
    /// Compares the clocks of a cluster of `nodes`, which is 0 before this node has joined one. Returns whether the result has changed.
    pub(super) fn update(
        &mut self,
        (own, nodes): (u64, usize),
        peers: &Peers,
        now: Instant,
        reading: &Reading,
    ) -> bool {
        let mut clocks = self.clocks.clone();
        clocks.judge(own, nodes, &peers.clock_offsets(now, reading.system_ms), reading);
        let has_waited = now >= *self.first_at.get_or_insert(now) + ALONE_AFTER;
        if clocks.verdict == Verdict::Unknown && (has_waited || nodes == 0) {
            clocks.verdict = Verdict::Alone;
        }
        let has_changed = clocks != self.clocks;
        self.clocks = clocks;
        has_changed
    }

    pub(super) const fn clocks(&self) -> &Clocks {
        &self.clocks
    }
}
