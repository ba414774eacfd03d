//! How fast a snapshot is taken, sent and taken in: it leaves most of its core, and of its disk, to requests.
//!
//! A slice of an image takes a fraction of a millisecond, and what is written completes at once where the disk is fast, so an image that
//! goes on whenever it can has a request wait for a slice, and for the turn of everything else that has piled up behind it, again and
//! again. So after each piece of work the image rests for some times as long. A piece that has waited for the disk, or for the replica
//! that it was sent to, counts with its wait: where those are slow they are spared as well.
//!
//! A snapshot that the journal waits for rests less the faster the journal fills ([`Pacing`]). Where the journal is short of room there
//! is no rest: writes would be refused before the snapshot makes room for them. Nor is there any for a replica that
//! [loses ground](crate::catch_up) to writers.

use std::cell::Cell;
use std::time::Duration;

use generation_env::types::memory::Gauge;
use openraft_rt::AsyncRuntime as _;

use crate::runtime::{CoreInstant, Runtime, yield_now};

/// How many times as long as it has worked the image rests: it takes a quarter of the core at most.
const REST: u32 = 3;

/// The longest rest: a piece of work that took long because the core or the disk was busy says nothing about the next.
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
        }
    }
}

impl Pacing {
    /// What creating, syncing and renaming a snapshot file costs, in bytes written.
    pub(crate) const FIXED_COST_BYTES: u64 = 64 << 10;

    /// The share of their usual rests that snapshots take, from 0 to 1.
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

/// The pace of one image.
pub(crate) struct Pace<'a> {
    hurries: &'a dyn Fn() -> bool,
    began: CoreInstant,
}

impl<'a> Pace<'a> {
    /// Begins with the work. `hurries` says whether there is no time to rest.
    pub(crate) fn new(hurries: &'a dyn Fn() -> bool) -> Self {
        Self {
            hurries,
            began: CoreInstant::precise(),
        }
    }

    /// Ends a piece of work, rests, and begins the next. Others have their turn in any case.
    pub(crate) async fn rest(&mut self) {
        self.rest_partly(1.0).await;
    }

    /// The same with a share of the usual rest, from 0 to 1.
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
