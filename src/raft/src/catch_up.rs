//! A leader's record of a follower that is behind its log, which is called its reader here.
//!
//! ```text
//! Paced ── writes reach half of its speed, room is scarce, or commits need it ──▶ Unpaced ── no gain for 5 s ──▶ Throttled
//! ```
//!
//! # Invariants
//! - Only a *recovery* leaves `Paced`: a reader that is new, has been away or needs a snapshot. A follower that is merely slow does not
//!   slow the majority, even if it needs a snapshot.
//! - A reader that receives nothing soon ceases to slow writers, and then to hold the log.
//! - Writers keep at least [`MIN_WRITE_SHARE`] of their rate. If a reader needs snapshot after snapshot even so, they are rarely slowed.
//! - A reader that gets a [pre-copy](crate::snapshot::precopy) holds no log until the cut. If the pre-copy was not paced, its writers stay
//!   limited until the reader has the log behind the cut too.
//!
//! Pure: time and the log's sizes are arguments. Not here: who is behind (`replica::retention`), and the journal's room
//! (`shards::recovery`).

use std::time::{Duration, Instant};

/// The least share of their earlier rate to which writers are limited.
pub(crate) const MIN_WRITE_SHARE: f64 = 0.1;

/// The share of a reader's speed that writers may use before its pacing ends, and to which they are limited.
const SPEED_SHARE: f64 = 0.5;

/// A reader without pauses must reduce its lag by this share of what is written in [`GAIN_PERIOD`].
const MIN_GAIN: f64 = 0.1;
const GAIN_PERIOD: Duration = Duration::from_secs(5);

/// For how long after it has last received anything a reader holds the log, and may slow writers.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
const THROTTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// A second snapshot is usual after a failure. A reader that needs more is in a loop.
const USUAL_SNAPSHOTS: u64 = 2;

/// In such a loop, writers are slowed for one of so many snapshots, because the reader may have become faster.
const SNAPSHOTS_PER_ATTEMPT: u64 = 10;

/// A lag that one append removes.
pub(crate) const NEAR_BYTES: u64 = 256 << 10;

/// The least time for which the remaining room is made to last.
const RESERVE: Duration = Duration::from_millis(500);

/// Time constant of a [`RateMeter`], in seconds.
const RATE_WINDOW_SECONDS: f64 = 2.0;

/// The progress of a snapshot that is being sent. Once all of it is sent, the reader is loading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// Index of the snapshot's last entry.
    pub index: u64,
    /// Bytes that the reader has.
    pub sent_bytes: u64,
    /// Length of the snapshot.
    pub len_bytes: u64,
}

/// The progress of a follower that is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The snapshot that it is being sent.
    pub transfer: Option<Transfer>,
    /// Snapshots that it has been sent since it fell behind, including that one.
    pub snapshots: u64,
    /// Bytes of the retained log that it lacks.
    pub lag_bytes: u64,
    /// Time since it last came closer to the end of the log.
    pub stalled: Duration,
}

/// A moving average of bytes per second.
#[derive(Debug, Default)]
pub(crate) struct RateMeter {
    bytes: f64,
    seconds: f64,
}

impl RateMeter {
    pub(crate) fn record(&mut self, bytes: u64, elapsed: Duration) {
        let kept = RATE_WINDOW_SECONDS / (RATE_WINDOW_SECONDS + elapsed.as_secs_f64());
        self.bytes = self.bytes * kept + bytes as f64;
        self.seconds = self.seconds * kept + elapsed.as_secs_f64();
    }

    pub(crate) fn rate(&self) -> f64 {
        if self.seconds > 0.0 {
            self.bytes / self.seconds
        } else {
            0.0
        }
    }
}

/// The leader's log at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    /// A running count of the bytes that were applied.
    pub(crate) written_bytes: u64,
    /// The same count at the reader's [index](CatchUp::index).
    pub(crate) read_bytes: u64,
    /// The entries behind that index have not been purged.
    pub(crate) is_retained: bool,
}

impl Sample {
    const fn lag_bytes(self) -> u64 {
        self.written_bytes.saturating_sub(self.read_bytes)
    }
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Paced,
    /// With the start of the current [`GAIN_PERIOD`].
    Unpaced(Sample),
    /// With the lowest limit, in bytes per second.
    Throttled(f64),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct CatchUp {
    index: u64,
    /// With the time at which it began.
    transfer: Option<(Transfer, Instant)>,
    /// The transfer is a pre-copy.
    is_precopy: bool,
    snapshots: u64,
    is_recovery: bool,
    /// It is a voter that has not been away. It would fall behind again, so no writer is slowed for it.
    pub(crate) is_only_slow: bool,
    stage: Stage,
    last: Option<Sample>,
    /// Bytes of snapshots that were sent since the last sample.
    sent_bytes: u64,
    speed: RateMeter,
    writes: RateMeter,
    /// The highest rate of `writes`. The present one may be limited already, so that the journal's room lasts.
    peak_write_rate: f64,
    received_at: Option<Instant>,
    gained_at: Instant,
    least_lag_bytes: u64,
}

impl CatchUp {
    /// The record of a reader that has the log up to `index`.
    pub(crate) fn new(now: Instant, index: u64) -> Self {
        Self {
            index,
            transfer: None,
            is_precopy: false,
            snapshots: 0,
            is_recovery: false,
            is_only_slow: false,
            stage: Stage::Paced,
            last: None,
            sent_bytes: 0,
            speed: RateMeter::default(),
            writes: RateMeter::default(),
            peak_write_rate: 0.0,
            received_at: None,
            gained_at: now,
            least_lag_bytes: u64::MAX,
        }
    }

    /// The index behind which the reader needs the log.
    pub(crate) const fn index(&self) -> u64 {
        self.index
    }

    pub(crate) const fn mark_recovery(&mut self) {
        self.is_recovery = true;
    }

    /// Records that the reader has answered about a snapshot.
    pub(crate) fn note_transfer(&mut self, now: Instant, transfer: Transfer) {
        match &mut self.transfer {
            Some((known, _)) if known.index == transfer.index => {
                self.sent_bytes += transfer.sent_bytes.saturating_sub(known.sent_bytes);
                *known = transfer;
            }
            _ => {
                self.transfer = Some((transfer, now));
                self.snapshots += 1;
                self.last = None;
            }
        }
        if self.snapshots <= USUAL_SNAPSHOTS {
            (self.gained_at, self.least_lag_bytes) = (now, u64::MAX);
        }
        (self.index, self.is_recovery, self.received_at) = (transfer.index, true, Some(now));
        self.is_precopy = false;
    }

    /// Records that the transfer just noted is a pre-copy, with the index of its cut if it has one.
    pub(crate) fn note_precopy(&mut self, cut: Option<u64>) {
        (self.is_precopy, self.index) = (true, cut.unwrap_or(u64::MAX));
    }

    /// Whether the reader is being sent a pre-copy, which limits the writers by itself.
    pub(crate) const fn is_precopy(&self) -> bool {
        self.is_precopy
    }

    /// Records that the reader has the log up to `index`.
    pub(crate) fn note_index(&mut self, now: Instant, index: u64) {
        if index > self.index || (index == self.index && self.transfer.is_some()) {
            (self.index, self.transfer, self.received_at) = (index, None, Some(now));
            if std::mem::take(&mut self.is_precopy) && !self.is_paced() {
                self.stage = Stage::Throttled(0.0);
            }
        }
    }

    /// Records work of the reader that has not changed its position yet.
    pub(crate) fn note_activity(&mut self, at: Instant) {
        self.received_at = self.received_at.max(Some(at));
    }

    /// Updates the rates and the stage. Call it periodically.
    pub(crate) fn observe(&mut self, sample: Sample) {
        let is_streaming = self.transfer.is_none() && sample.is_retained;
        if is_streaming && sample.lag_bytes() < self.least_lag_bytes {
            (self.gained_at, self.least_lag_bytes) = (sample.at, sample.lag_bytes());
        }
        let sent_bytes = std::mem::take(&mut self.sent_bytes);
        let Some(last) = self.last.replace(sample) else { return };
        let elapsed = sample.at.saturating_duration_since(last.at);
        let written_since = |earlier: Sample| sample.written_bytes.saturating_sub(earlier.written_bytes);
        let read_bytes =
            sample.read_bytes.saturating_sub(last.read_bytes) * u64::from(is_streaming && last.is_retained);
        self.speed.record(sent_bytes + read_bytes, elapsed);
        self.writes.record(written_since(last), elapsed);
        self.peak_write_rate = self.peak_write_rate.max(self.writes.rate());
        match self.stage {
            Stage::Paced if self.writes.rate() > self.speed.rate() * SPEED_SHARE && sample.lag_bytes() > NEAR_BYTES => {
                self.end_pacing();
            }
            Stage::Paced => {}
            // The lag grows during any transfer, which does no harm while there is room.
            _ if !is_streaming || !self.is_recovering(sample.at) => self.stage = Stage::Unpaced(sample),
            Stage::Unpaced(start) if sample.at >= start.at + GAIN_PERIOD => {
                let gain = start.lag_bytes().saturating_sub(sample.lag_bytes());
                self.stage =
                    if (gain as f64) < written_since(start) as f64 * MIN_GAIN && sample.lag_bytes() > NEAR_BYTES {
                        Stage::Throttled(self.peak_write_rate * MIN_WRITE_SHARE)
                    } else {
                        Stage::Unpaced(sample)
                    };
            }
            Stage::Throttled(_) if sample.lag_bytes() <= NEAR_BYTES => self.stage = Stage::Unpaced(sample),
            Stage::Unpaced(_) | Stage::Throttled(_) => {}
        }
    }

    pub(crate) fn end_pacing(&mut self) {
        if let (Stage::Paced, Some(last), true) = (self.stage, self.last, self.is_recovery) {
            self.stage = Stage::Unpaced(last);
        }
    }

    pub(crate) const fn is_paced(&self) -> bool {
        matches!(self.stage, Stage::Paced)
    }

    /// Whether the log is to be kept for the reader.
    pub(crate) fn holds_log(&self, now: Instant) -> bool {
        self.received_at.is_some_and(|at| now < at + HOLD_TIMEOUT)
    }

    /// Whether slowing the writers may let the reader catch up for good.
    pub(crate) const fn may_slow_writers(&self) -> bool {
        !self.is_only_slow
            && (self.snapshots <= USUAL_SNAPSHOTS || self.snapshots.is_multiple_of(SNAPSHOTS_PER_ATTEMPT))
    }

    /// Whether the reader is in a recovery, and has lately received anything.
    pub(crate) fn is_recovering(&self, now: Instant) -> bool {
        self.is_recovery && self.last.is_some() && self.received_at.is_some_and(|at| now < at + THROTTLE_TIMEOUT)
    }

    /// Whether the reader lacks no more than is written in `delay`.
    pub(crate) fn is_within(&self, delay: Duration) -> bool {
        let allowed = NEAR_BYTES as f64 + self.writes.rate() * delay.as_secs_f64();
        self.transfer.is_none()
            && self
                .last
                .is_some_and(|last| last.is_retained && last.lag_bytes() as f64 <= allowed)
    }

    /// The limit on the shard's writers, in bytes per second, if the reader does not gain on them otherwise.
    pub(crate) fn write_limit(&self) -> Option<f64> {
        match self.stage {
            Stage::Throttled(least) => Some((self.speed.rate() * SPEED_SHARE).max(least)),
            Stage::Paced | Stage::Unpaced(_) => None,
        }
    }

    /// The estimated seconds until the reader has released the log that it holds. Loading a snapshot is taken to need half as long as
    /// sending it.
    pub(crate) fn seconds_to_release(&self, now: Instant) -> f64 {
        let (snapshot_bytes, speed) = self.transfer.map_or((0, self.speed.rate()), |(transfer, began)| {
            let elapsed = now.saturating_duration_since(began).as_secs_f64();
            let remaining_bytes = transfer.len_bytes.saturating_sub(transfer.sent_bytes);
            (
                remaining_bytes + transfer.len_bytes / 2,
                transfer.sent_bytes.max(NEAR_BYTES) as f64 / elapsed,
            )
        });
        let bytes = snapshot_bytes + self.last.map_or(0, Sample::lag_bytes);
        bytes as f64 / speed.max(1.0) + RESERVE.as_secs_f64()
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            transfer: self.transfer.map(|(transfer, _)| transfer),
            snapshots: self.snapshots,
            lag_bytes: self.last.map_or(0, Sample::lag_bytes),
            stalled: self
                .last
                .map_or(Duration::ZERO, |last| last.at.saturating_duration_since(self.gained_at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    const MB: u64 = 1_000_000;

    /// A reader that was 500 MB behind, after 20 s at these rates in MB/s, and the time then.
    fn after(is_recovery: bool, writes: u64, speed: u64) -> (CatchUp, Instant) {
        let mut at = test_origin();
        let mut catch_up = CatchUp {
            is_recovery,
            ..CatchUp::new(at, 0)
        };
        for second in 0..=20 {
            at += Duration::from_secs(1);
            catch_up.note_index(at, second * speed);
            catch_up.observe(Sample {
                at,
                written_bytes: (500 + second * writes) * MB,
                read_bytes: second * speed * MB,
                is_retained: true,
            });
        }
        (catch_up, at)
    }

    #[test]
    fn pacing_ends_first_and_writers_are_slowed_last() {
        let measures = |is_recovery, writes, speed| {
            let (catch_up, _) = after(is_recovery, writes, speed);
            (
                catch_up.is_paced(),
                catch_up.write_limit().map(|rate| (rate / 1e6).round()),
            )
        };
        assert_eq!(measures(true, 4, 10), (true, None));
        assert_eq!(measures(true, 8, 10), (false, None));
        assert_eq!(measures(true, 10, 10), (false, Some(5.0)));
        assert_eq!(measures(true, 100, 2), (false, Some(10.0)));
        assert_eq!(measures(true, 10, 0), (false, None));
        assert_eq!(measures(false, 20, 10), (true, None));
    }

    #[test]
    fn a_reader_that_receives_nothing_releases_writers_and_then_the_log() {
        let (catch_up, now) = after(true, 10, 10);
        let state = |at| (catch_up.is_recovering(at), catch_up.holds_log(at));
        assert_eq!(
            [now, now + THROTTLE_TIMEOUT, now + HOLD_TIMEOUT].map(state),
            [(true, true), (false, true), (false, false)]
        );
    }

    #[test]
    fn only_a_shrinking_lag_is_progress() {
        let stalled = |speed| after(true, 10, speed).0.progress().stalled.as_secs();
        assert_eq!([0, 10, 11].map(stalled), [20, 20, 0]);
    }
}
