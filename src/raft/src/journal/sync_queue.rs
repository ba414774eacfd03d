//! Whether syncs queue at the disk, in which case a journal keeps one frame in flight instead of two.
//!
//! The journals of all cores share a disk. While it has syncs to spare, a second frame in flight saves a write the wait for the first.
//! Once it has none, that frame only lengthens the disk's queue for every core, and it is better to put its records into the next.
//!
//! A journal cannot see that queue. It infers it when its recent frames take half as long again as those that follow a pause.

use std::time::{Duration, Instant};

use super::IN_FLIGHT;

/// The time of a longer frame depends on the disk's bandwidth, which batching does not spare. It is no sign of a queue.
const SHORT_FRAME_BYTES: usize = 64 << 10;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SyncQueue {
    /// Moving averages of the time that a frame takes: without load, and lately.
    unloaded: Duration,
    recent: Duration,
    /// When the last frame became durable.
    last_ended: Option<Instant>,
    is_queueing: bool,
}

impl SyncQueue {
    /// The most frames that should be in flight.
    #[inline]
    pub(super) const fn frames_allowed(&self) -> usize {
        if self.is_queueing { 1 } else { IN_FLIGHT }
    }

    /// Records a frame that has become durable.
    pub(super) fn record(&mut self, began: Instant, took: Duration, len_bytes: usize) {
        let Some(last_ended) = self.last_ended.replace(began + took) else {
            (self.unloaded, self.recent) = (took, took);
            return;
        };
        let sample = if len_bytes <= SHORT_FRAME_BYTES {
            took
        } else {
            self.unloaded
        };
        self.recent = (3 * self.recent + sample) / 4;
        if began >= last_ended + took {
            self.unloaded = (3 * self.unloaded + sample) / 4;
        }
        // A frame after a pause may have met a stall, or the load of other cores.
        self.unloaded = self.unloaded.min(self.recent + self.recent / 4);
        self.is_queueing = self.recent > self.unloaded + self.unloaded / 2;
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// Records 20 frames of this length for each pair of a pause and a duration in milliseconds. Returns what is allowed after each pair.
    fn allowed<const N: usize>(len_bytes: usize, phases: [(u64, u64); N]) -> [usize; N] {
        let mut queue = SyncQueue::default();
        let mut now = test_origin();
        phases.map(|(pause, took)| {
            for _ in 0..20 {
                now += Duration::from_millis(pause);
                queue.record(now, Duration::from_millis(took), len_bytes);
                now += Duration::from_millis(took);
            }
            queue.frames_allowed()
        })
    }

    #[test]
    fn one_frame_is_in_flight_while_load_makes_syncs_slow() {
        assert_eq!(
            allowed(4_096, [(10, 1), (0, 1), (0, 5), (0, 2), (0, 1)]),
            [2, 2, 1, 1, 2]
        );
    }

    #[test]
    fn a_disk_that_is_as_slow_without_load_has_no_queue() {
        assert_eq!(allowed(4_096, [(10, 1), (10, 5), (0, 5)]), [2, 2, 2]);
    }

    #[test]
    fn a_stall_after_a_pause_does_not_hide_a_later_queue() {
        assert_eq!(allowed(4_096, [(900, 100), (0, 1), (0, 1), (0, 3)])[3], 1);
    }

    #[test]
    fn long_frames_are_no_sign_of_a_queue() {
        assert_eq!(allowed(1 << 20, [(10, 1), (0, 5)]), [2, 2]);
    }
}
