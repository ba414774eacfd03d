//! How many bytes of appends may be in flight to a follower.
//!
//! An append that waits for the reply to a long one loses a round trip. But on a slow link it would only wait in a queue instead, as a
//! write that is in doubt if the leader fails. So the window is what the follower has been seen to accept in [`QUEUE_TIME`].

use std::cell::Cell;
use std::time::Duration;

/// About the longest time that an append spends behind others. A follower holds one that has overtaken them for twice as long.
const QUEUE_TIME: Duration = Duration::from_millis(10);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct AppendWindow {
    /// 0 before the first measurement.
    measured_bytes: Cell<usize>,
}

impl AppendWindow {
    /// The window of a slow or unknown link, in bytes.
    pub(crate) const MIN_BYTES: usize = 64 << 10;

    /// The window of the fastest links, in bytes.
    const MAX_BYTES: usize = 2 << 20;

    /// The bytes in flight from which no other append follows.
    pub(crate) fn bytes(&self) -> usize {
        self.measured_bytes.get().clamp(Self::MIN_BYTES, Self::MAX_BYTES)
    }

    /// Records that the follower has accepted `bytes` in the time that one append `took`: its own, and those ahead of it.
    #[inline]
    pub(crate) fn measure(&self, bytes: usize, took: Duration) {
        // The time of fewer bytes is that of the round trip, and says nothing about the link's rate.
        if bytes >= Self::MIN_BYTES / 2 {
            let measured = bytes as u128 * QUEUE_TIME.as_micros() / took.as_micros().max(1);
            self.measured_bytes.set(usize::try_from(measured).unwrap_or(usize::MAX));
        }
    }

    /// Forgets the measurement, after a stream of appends has ended.
    pub(crate) fn reset(&self) {
        self.measured_bytes.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_follows_the_rate_of_long_appends() {
        let window = AppendWindow::default();
        let after = |bytes, micros| {
            window.measure(bytes, Duration::from_micros(micros));
            window.bytes()
        };
        assert_eq!(after(1_000, 10), AppendWindow::MIN_BYTES);
        assert_eq!(after(100_000, 2_000), 500_000);
        assert_eq!(after(1_000, 2_000), 500_000);
        assert_eq!(after(1 << 20, 0), AppendWindow::MAX_BYTES);
        // 20 Mbit/s.
        assert_eq!(after(100_000, 40_000), AppendWindow::MIN_BYTES);
    }
}
