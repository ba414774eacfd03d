//! For how long this node has known each suspension of a cache's shard, which decides when the shard may be recreated.
//!
//! A time must never be too long. So it is read from the clock after the records, and not taken from the start of a tick.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use generation_placement::cluster::{Cluster, Observed, cache};
use generation_raft::runtime::current;

/// By a shard's number and the count of its suspensions: the time since boot at which that suspension was first seen.
#[derive(Debug, Default)]
pub(super) struct SuspensionTimers(RefCell<BTreeMap<(u16, u32), Duration>>);

impl SuspensionTimers {
    pub(super) fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    /// Starts the timers of new suspensions in committed records, and adds all to `seen`.
    pub(super) fn observe(&self, cluster: &Cluster, seen: &mut Observed) {
        let before = self.0.take();
        for shard in cluster.shards().filter(|shard| shard.suspension.is_active()) {
            let key = (shard.number, shard.suspension.times);
            let now = current().since_boot();
            let since = before.get(&key).copied().unwrap_or(now);
            self.0.borrow_mut().insert(key, since);
            seen.suspended_ms
                .insert(key, now.saturating_sub(since).as_millis() as u64);
        }
    }

    /// Whether a suspension has outlasted the older leases less than `within` ago.
    pub(super) fn has_just_elapsed(&self, cluster: &Cluster, within: Duration) -> bool {
        self.0.borrow().values().any(|since| {
            let end = cache::lease(cluster).map(|lease| *since + cache::fence(lease));
            end.is_some_and(|end| (end..end + within).contains(&current().since_boot()))
        })
    }
}
