//! When a founder that restarts as its group's only voter may elect itself.
//!
//! Its disk may be a copy from the time when the group was forming. It needs nobody's vote, so it would begin a second history, and no
//! majority that it knows of could overrule it. It therefore gives the other nodes time first: if they have voters, one of those leads or
//! campaigns, and this replica follows like any other that is behind.
//!
//! This applies to a fixed node list. A lone voter serves nothing there, so waiting for a majority of the nodes costs no availability. For
//! managed clusters see [`super::sole_voter`].

use std::time::Duration;

use generation_env::types::config::Timing;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::{PAUSE, Placement};
use crate::replica::Replica;
use crate::runtime::{CoreInstant, Runtime};
use crate::shards::Shards;

/// How many of the longest election timeouts other voters get. One waits out its leader's lease and then its own timeout, and may have to
/// campaign again.
const TIMEOUTS: u32 = 4;

/// How long a sole voter waits for other nodes.
pub fn timeout(timing: &Timing) -> Duration {
    timing.election_max * TIMEOUTS
}

impl Shards {
    /// If the shard's replica is deferred, ends that in the background when it is time.
    pub(super) fn watch_deferral(&self, shard: u16, placement: &Placement) {
        if let Some(replica) = self.replica(shard).filter(Replica::is_deferred) {
            tracing::info!(
                shard,
                "this replica is its group's only voter: waiting for other nodes before it elects itself"
            );
            let others = placement.others(shard);
            self.spawn(async move { replica.defer_to(&others).await });
        }
    }
}

impl Replica {
    /// Ends the deferral once this replica knows of other voters, or a majority of the nodes has been up for a while without a leader or a
    /// candidate being heard.
    async fn defer_to(&self, others: &[u64]) {
        let wait = timeout(&self.config().timing);
        let mut since = CoreInstant::now();
        let mut term = self.term();
        while !self.has_ended() {
            let now = CoreInstant::now();
            let alive = others.iter().filter(|node| self.transport().is_alive(**node));
            let has_majority = (alive.count() + 1) * 2 > others.len() + 1;
            if !has_majority || term != self.term() {
                (since, term) = (now, self.term());
            }
            if self.members().voters.len() > 1 || (now >= since + wait && self.silence() >= wait) {
                self.end_deferral();
                return;
            }
            Runtime::sleep(PAUSE).await;
        }
    }
}
