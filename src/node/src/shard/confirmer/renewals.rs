//! When a core renews the leases of the shards that it leads.
//!
//! A lease lasts 80 ms, so it would lapse between the reads of a shard that is read a few times a second, and each of those would
//! take a round trip. A core therefore renews a lease for [`KEPT_FOR`] after a read has needed it. All its leases are renewed
//! together, because they share one request to each peer core. After that time an idle core sends nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// For how long after its last read a lease is renewed.
const KEPT_FOR: Duration = Duration::from_secs(1);

/// The longest time between two renewals. A read asks for one a little sooner, so a core with many reads is not woken for it.
const INTERVAL: Duration = Duration::from_millis(50);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    /// By shard, when a read last needed its lease. Only the first read after each renewal is recorded.
    read_at: BTreeMap<u16, Instant>,
    next: Option<Instant>,
}

impl Renewals {
    /// Records that a read has used a shard's lease, or asks for one.
    pub(super) fn note_read(&mut self, shard: u16, now: Instant) {
        self.read_at.insert(shard, now);
        self.next.get_or_insert(now + INTERVAL);
    }

    /// Makes the next renewal due at once.
    pub(super) const fn hasten(&mut self, now: Instant) {
        self.next = Some(now);
    }

    /// When the next renewal is due, if there is to be one.
    #[inline]
    pub(super) const fn next(&self) -> Option<Instant> {
        self.next
    }

    #[inline]
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next.is_some_and(|at| at <= now)
    }

    /// Begins a renewal, and returns its shards.
    pub(super) fn begin(&mut self, now: Instant) -> Vec<u16> {
        self.read_at.retain(|_, at| now < *at + KEPT_FOR);
        self.next = (!self.read_at.is_empty()).then_some(now + INTERVAL);
        self.read_at.keys().copied().collect()
    }
}
