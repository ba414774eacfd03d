//! Limits how fast a snapshot is built, sent and loaded, so that most of the core and the disk remain available for requests.
//!
//! A snapshot is processed in slices of a fraction of a millisecond, and a fast disk completes their writes at once. If the snapshot
//! continued whenever it could, a request would wait at each of its steps for a slice, and for all the work that had queued up behind that
//! slice. So after each slice, the snapshot pauses for a multiple of the slice's duration. That duration includes any wait for the disk or
//! for the receiving replica, so a slow disk or replica is relieved too.
//!
//! A pause lasts at most `LONGEST_REST`. If the journal needs the snapshot to free space, the pauses shrink as the journal fills faster
//! (see [`Pacing`]). They also shrink as the copies of entries that changed during the snapshot approach their memory limit. There are no
//! pauses when the journal is nearly full, because writes would be refused before the snapshot had made room. There are also none for a
//! replica that is [falling further behind](crate::catch_up) the writers, and while a cache's node has a deadline for its stop.

use std::cell::Cell;
use std::time::{Duration, Instant};

use generation_env::types::memory::Gauge;
use openraft_rt::AsyncRuntime as _;

use crate::runtime::{CoreInstant, Runtime, yield_now};

/// The length of a pause as a multiple of the preceding slice's duration. A snapshot thus takes at most a quarter of the core.
const REST: u32 = 3;

/// The longest pause. A slice that took long because the core or the disk was busy says nothing about the next slice.
const LONGEST_REST: Duration = Duration::from_millis(10);

/// What the snapshots of a core share with their scheduler.
#[derive(Debug)]
pub(crate) struct Pacing {
    leisure: Cell<f64>,
    work_bytes: Cell<u64>,
    /// Snapshots written, and attempts that failed.
    snapshots: Cell<(u64, u64)>,
    /// Entries that were copied because they changed during a snapshot.
    pub(crate) copied: Gauge,
    /// States that stay in memory while the snapshots that replace them are loaded.
    pub(crate) replaced: Gauge,
    /// The limit of each of the two.
    pub(crate) limit_bytes: Cell<usize>,
    /// Whether the node waits for its shards to move before it stops.
    pub(crate) is_stopping: Cell<bool>,
    /// When it stops all the same, if that loses the only copies of its shards.
    pub(crate) lost_at: Cell<Option<Instant>>,
    /// Whether a pre-copy has found that it could miss that time if it shared its link.
    pub(crate) needs_whole_link: Cell<bool>,
}

impl Default for Pacing {
    fn default() -> Self {
        Self {
            leisure: Cell::new(1.0),
            work_bytes: Cell::new(0),
            snapshots: Cell::default(),
            copied: Gauge::default(),
            replaced: Gauge::default(),
            limit_bytes: Cell::new(usize::MAX),
            is_stopping: Cell::new(false),
            lost_at: Cell::new(None),
            needs_whole_link: Cell::new(false),
        }
    }
}

impl Pacing {
    /// What creating, syncing and renaming a snapshot file costs, in bytes written.
    pub(crate) const FIXED_COST_BYTES: u64 = 64 << 10;

    /// The fraction of their usual pauses that snapshots take, from 0 to 1.
    pub(crate) fn leisure(&self) -> f64 {
        self.leisure.get()
    }

    /// The share of their limit that copied entries take.
    pub(crate) fn copy_fill(&self) -> f32 {
        self.copied.get() as f32 / self.limit_bytes.get() as f32
    }

    pub(crate) fn set_leisure(&self, leisure: f64) {
        self.leisure.set(leisure);
    }

    /// Bytes that snapshots have written since the start, and the fixed cost of those that are complete.
    pub(crate) fn work_bytes(&self) -> u64 {
        self.work_bytes.get()
    }

    pub(crate) fn snapshots(&self) -> (u64, u64) {
        self.snapshots.get()
    }

    pub(crate) fn count_snapshot(&self, is_written: bool) {
        self.snapshots
            .update(|(written, failed)| (written + u64::from(is_written), failed + u64::from(!is_written)));
    }

    pub(crate) fn count(&self, work_bytes: u64) {
        self.work_bytes.update(|done| done + work_bytes);
    }
}

/// Times the slices of one snapshot, and pauses between them.
pub(crate) struct Pace<'a> {
    hurries: &'a dyn Fn() -> bool,
    began: CoreInstant,
}

impl<'a> Pace<'a> {
    /// Starts to time the first slice. While `hurries` returns true, pauses are skipped.
    pub(crate) fn new(hurries: &'a dyn Fn() -> bool) -> Self {
        Self {
            hurries,
            began: CoreInstant::precise(),
        }
    }

    /// Ends a slice, pauses, and starts to time the next. It yields to other tasks even if there is no pause.
    pub(crate) async fn rest(&mut self) {
        self.rest_partly(1.0).await;
    }

    /// Like `rest`, but pauses for only the fraction `share` of the usual time, from 0 to 1.
    pub(crate) async fn rest_partly(&mut self, share: f64) {
        let worked = CoreInstant::precise().get().saturating_duration_since(self.began.get());
        let rest = (worked * REST).min(LONGEST_REST).mul_f64(share);
        if rest.is_zero() || (self.hurries)() {
            yield_now().await;
        } else {
            Runtime::sleep(rest).await;
        }
        self.began = CoreInstant::precise();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    const SLICE: Duration = Duration::from_micros(100);

    /// How long a hundred slices take, and how long they work.
    fn hundred_slices(slice: Duration, hurries: bool) -> (Duration, Duration) {
        let bench = Bench::new();
        let ambient = bench.ambient();
        let start = ambient.now();
        bench.run(async {
            let hurries = || hurries;
            let mut pace = Pace::new(&hurries);
            for _ in 0..100 {
                bench.pass(slice);
                pace.rest().await;
            }
        });
        (ambient.now() - start, slice * 100)
    }

    #[test]
    fn an_image_takes_a_quarter_of_the_core() {
        let (took, worked) = hundred_slices(SLICE, false);
        assert_eq!(took, worked * (REST + 1));
    }

    #[test]
    fn an_image_that_the_journal_waits_for_does_not_rest() {
        let (took, worked) = hundred_slices(SLICE, true);
        assert_eq!(took, worked);
    }

    #[test]
    fn an_image_that_falls_behind_rests_less() {
        let bench = Bench::new();
        let start = bench.ambient().now();
        bench.run(async {
            let mut pace = Pace::new(&|| false);
            bench.pass(SLICE);
            pace.rest_partly(0.5).await;
        });
        assert_eq!(bench.ambient().now() - start, SLICE + SLICE * REST / 2);
    }

    #[test]
    fn no_rest_is_longer_than_the_longest() {
        let (took, worked) = hundred_slices(LONGEST_REST, false);
        assert_eq!(took, worked + LONGEST_REST * 100);
    }
}
