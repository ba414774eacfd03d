//! Decides when the [pre-copy](generation_engine::Shard::precopy_begin) of a cache's shard is cut, and how long writers wait for it.
//!
//! ```text
//! entries, and those that changed ──▶ cut ──▶ the unsent entries, sessions ──▶ the log behind the cut
//! no log is kept                       └──────── the log is kept, and writers may add LOG_BYTES to it ──
//! ```
//!
//! The *allowance* is the most that may be unsent. It begins at the shard's size, and falls by half of all that is sent. Writers wait
//! while more is unsent, so they keep at least half of the link, and the shard is sent at most about twice. The cut comes when
//! - few entries are unsent, or the allowance is used up;
//! - or writers would have to wait although their log is short, as when they edit large collections. The log is then cheaper to send.
//!
//! If the node stops too soon for that, writers keep a quarter of the link. At the last moment the unsent entries are evicted.
//!
//! Pure: time and sizes are arguments. Not here: whether a reader may slow writers at all (`shards::recovery`).

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use generation_engine::PrecopyStatus;
use generation_mutants::mutants::{Mutant, active};

/// The unsent entries that are left to the cut, and the queued removals from which writers wait.
const FEW_BYTES: u64 = 1 << 20;

/// The allowance beyond the shard's size, so that a burst does not slow writers.
const SLACK_BYTES: u64 = 4 << 20;

/// The log behind the cut from which writers wait.
const LOG_BYTES: u64 = 3 << 20;

/// If a deadline is near, the log behind the cut counts so many times, because it has to be sent too.
const LATE_LOG_WEIGHT: u64 = 8;

/// The excess over one of those limits on memory that counts as a second of debt.
const EXCESS_BYTES_PER_SECOND: f64 = (2 << 20) as f64;

/// What is sent after the last entry has been evicted: the chunks on their way, the few unsent entries and the log.
const TAIL_BYTES: u64 = 2 * FEW_BYTES + LOG_BYTES;

/// The part of the link that appends get beside a transfer in pages of 1 MiB, as a divisor.
const SHARED_LINK_PART: u32 = 5;

/// The time that a stop needs after the transfer, to promote the new replica and remove the old one.
const HAND_OVER: Duration = Duration::from_secs(2);

/// That time is at least this part of a transfer's whole time, as a divisor. A busy machine needs more, and a late hand-over loses the
/// whole shard.
const HAND_OVER_PART: u32 = 10;

/// The time to evict one entry, or to hand over its place in the eviction order.
const PER_ENTRY: Duration = Duration::from_micros(2);

/// The least time over which the speed of the link is measured.
const LEAST_MEASURED: Duration = Duration::from_millis(200);

/// The lowest speed that is assumed, in bytes per second.
const LEAST_SPEED: f64 = (64 << 10) as f64;

/// The sender at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) status: PrecopyStatus,
    /// A running count of the bytes in the shard's log.
    pub(crate) log_bytes: u64,
    /// The number of the shard's entries.
    pub(crate) records: u64,
    /// When the shard is lost unless it has moved.
    pub(crate) deadline: Option<Instant>,
}

/// What the sender does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Send,
    /// It goes on sending, and has the unsent entries evicted.
    Shed,
    Cut,
}

/// One pre-copy. Its writer, its reader and the throttle share it.
#[derive(Debug, Default)]
pub(crate) struct Precopy {
    phase: RefCell<Phase>,
    is_urgent: Cell<bool>,
}

#[derive(Debug, Default)]
enum Phase {
    /// Another reader has its turn.
    #[default]
    Waiting,
    Copying(Box<Copying>),
    Cut {
        index: u64,
        /// [`Sample::log_bytes`] at that entry.
        log_bytes: u64,
        unsent_bytes: u64,
        is_late: bool,
    },
}

#[derive(Debug)]
struct Copying {
    first: Sample,
    last: Sample,
    allowance_bytes: u64,
    is_shedding: bool,
}

impl Copying {
    fn observe(&mut self, sample: Sample) -> Step {
        let sent_bytes = sample.status.total_sent_bytes - self.last.status.total_sent_bytes;
        self.last = sample;
        let unsent_bytes = sample.status.unsent_bytes;
        let left = self.time_left();
        let needed = self.time_for(unsent_bytes + TAIL_BYTES);
        let tail = self.time_for(TAIL_BYTES);
        if self.is_late() {
            let allowance_bytes = self.allowance_bytes.min(unsent_bytes + SLACK_BYTES);
            self.allowance_bytes = allowance_bytes.saturating_sub(sent_bytes * 3 / 4);
        } else {
            self.allowance_bytes = self.allowance_bytes.saturating_sub(sent_bytes / 2);
        }
        let evicting = per_entry(sample.records);
        self.is_shedding |= left.is_some_and(|left| left < needed && left <= tail + evicting);
        let is_cheaper = unsent_bytes > self.allowance_bytes && self.is_log_cheaper();
        if sample.status.may_cut && unsent_bytes <= FEW_BYTES {
            Step::Cut
        } else if self.is_shedding && self.allowance_bytes > 0 {
            Step::Shed
        } else if sample.status.may_cut && (self.allowance_bytes <= FEW_BYTES || is_cheaper) {
            Step::Cut
        } else {
            Step::Send
        }
    }

    /// Whether the deadline would pass if writers kept half of the link.
    fn is_late(&self) -> bool {
        self.is_late_with_part(2)
    }

    /// Whether the deadline would pass if the shard had only this part of the link, as a divisor.
    fn is_late_with_part(&self, divisor: u32) -> bool {
        let needed = divisor * self.time_for(self.last.status.unsent_bytes + TAIL_BYTES);
        self.time_left().is_some_and(|left| left < needed)
    }

    /// The time that is left for the transfer, if it has a deadline and its speed is known.
    fn time_left(&self) -> Option<Duration> {
        let deadline = self.last.deadline.filter(|_| self.elapsed() >= LEAST_MEASURED)?;
        let left = deadline.saturating_duration_since(self.last.at);
        let hand_over = HAND_OVER.max(deadline.saturating_duration_since(self.first.at) / HAND_OVER_PART);
        Some(left.saturating_sub(hand_over + per_entry(self.last.records)))
    }

    fn elapsed(&self) -> Duration {
        self.last.at.saturating_duration_since(self.first.at)
    }

    /// How long it takes to send so much, at the speed so far.
    fn time_for(&self, bytes: u64) -> Duration {
        let speed = self.last.status.total_sent_bytes as f64 / self.elapsed().max(LEAST_MEASURED).as_secs_f64();
        Duration::from_secs_f64(bytes as f64 / speed.max(LEAST_SPEED))
    }

    /// Whether the log would stay well within its limit while the unsent entries are sent.
    fn is_log_cheaper(&self) -> bool {
        let status = self.last.status;
        let logged_bytes = self.last.log_bytes.saturating_sub(self.first.log_bytes);
        u128::from(logged_bytes) * u128::from(status.unsent_bytes)
            <= u128::from(LOG_BYTES / 2) * u128::from(status.total_sent_bytes)
    }

    /// Whether writers have undone more than a quarter of the work.
    fn is_outrun(&self) -> bool {
        let status = self.last.status;
        status.unsent_bytes + status.total_sent_bytes / 4 * 3 > self.first.status.unsent_bytes + SLACK_BYTES / 2
    }

    fn debt(&self, status: PrecopyStatus) -> Duration {
        let of_removals = debt_for(status.removal_bytes.saturating_sub(FEW_BYTES));
        // Evictions wait with the writes.
        if self.is_shedding || self.is_log_cheaper() {
            return of_removals;
        }
        of_removals.max(2 * self.time_for(status.unsent_bytes.saturating_sub(self.allowance_bytes)))
    }
}

fn per_entry(records: u64) -> Duration {
    PER_ENTRY.saturating_mul(u32::try_from(records).unwrap_or(u32::MAX))
}

fn debt_for(excess_bytes: u64) -> Duration {
    Duration::from_secs_f64(excess_bytes as f64 / EXCESS_BYTES_PER_SECOND)
}

impl Precopy {
    /// Takes a sample. Call it at the start, and after each slice.
    pub(crate) fn observe(&self, sample: Sample) -> Step {
        let phase = &mut *self.phase.borrow_mut();
        if let Phase::Waiting = phase {
            *phase = Phase::Copying(Box::new(Copying {
                first: sample,
                last: sample,
                allowance_bytes: sample.status.unsent_bytes + SLACK_BYTES,
                is_shedding: false,
            }));
        }
        let Phase::Copying(copying) = phase else {
            return Step::Cut;
        };
        let step = copying.observe(sample);
        self.is_urgent.update(|is_urgent| is_urgent || copying.is_outrun());
        step
    }

    /// Records the cut: the index of its entry, and [`Sample::log_bytes`] there.
    pub(crate) fn note_cut(&self, index: u64, log_bytes: u64) {
        let unsent_bytes = self.unsent_bytes().unwrap_or(0);
        let is_late = matches!(&*self.phase.borrow(), Phase::Copying(copying) if copying.is_late());
        self.phase.replace(Phase::Cut {
            index,
            log_bytes,
            unsent_bytes,
            is_late,
        });
    }

    /// The index of the cut's entry, once there is one.
    pub(crate) fn cut_index(&self) -> Option<u64> {
        match *self.phase.borrow() {
            Phase::Cut { index, .. } => Some(index),
            Phase::Waiting | Phase::Copying(_) => None,
        }
    }

    /// The unsent entries at the last sample, if there was one.
    pub(crate) fn unsent_bytes(&self) -> Option<u64> {
        match &*self.phase.borrow() {
            Phase::Waiting => None,
            Phase::Copying(copying) => Some(copying.last.status.unsent_bytes),
            Phase::Cut { unsent_bytes, .. } => Some(*unsent_bytes),
        }
    }

    /// Whether the deadline leaves no time to share the link with another transfer.
    pub(crate) fn needs_whole_link(&self) -> bool {
        matches!(&*self.phase.borrow(), Phase::Copying(copying) if copying.is_late_with_part(SHARED_LINK_PART))
    }

    /// Whether it is to be sent without pauses, because it would otherwise have to slow writers.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_urgent.get()
    }

    /// Whether the log behind the cut is kept, when its count is `log_bytes`. If the core is short of memory, that holds only for a log
    /// whose writers have been slowed in time.
    pub(crate) fn holds_log(&self, log_bytes: u64, is_memory_short: bool) -> bool {
        let logged_bytes = self.logged_since_cut(log_bytes);
        logged_bytes.is_some_and(|bytes| bytes <= 3 * LOG_BYTES || !is_memory_short)
    }

    /// How long the shard's writers are to wait, given its present status and count of the log.
    pub(crate) fn debt(&self, status: Option<PrecopyStatus>, log_bytes: u64) -> Duration {
        match (&*self.phase.borrow(), status) {
            _ if active(Mutant::PrecopyOutrun) => Duration::ZERO,
            (Phase::Copying(copying), Some(status)) => copying.debt(status),
            (phase, _) => {
                let is_late = matches!(phase, Phase::Cut { is_late: true, .. });
                let logged_bytes = self.logged_since_cut(log_bytes).unwrap_or(0);
                debt_for((logged_bytes * if is_late { LATE_LOG_WEIGHT } else { 1 }).saturating_sub(LOG_BYTES))
            }
        }
    }

    fn logged_since_cut(&self, now_bytes: u64) -> Option<u64> {
        match *self.phase.borrow() {
            Phase::Cut { log_bytes, .. } => Some(now_bytes.saturating_sub(log_bytes)),
            Phase::Waiting | Phase::Copying(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    const MB: u64 = 1_000_000;

    /// How a transfer went until its cut.
    #[derive(Debug, Default)]
    struct Outcome {
        seconds: u64,
        sent_mb: u64,
        unsent_mb: u64,
        /// The hundredths of a second in which writers waited.
        waits: u64,
        has_shed: bool,
    }

    /// Moves 200 MB at 10 MB/s. Writers that do not wait change `changed_mb` a second, evenly, and log `logged_kb` for that.
    fn transfer((changed_mb, logged_kb): (u64, u64), deadline_seconds: Option<u64>) -> Outcome {
        let precopy = Precopy::default();
        let start = test_origin();
        let mut outcome = Outcome::default();
        let mut sample = Sample {
            at: start,
            status: PrecopyStatus {
                unsent_bytes: 200 * MB,
                may_cut: true,
                ..PrecopyStatus::default()
            },
            log_bytes: 0,
            records: 20_000,
            deadline: deadline_seconds.map(|seconds| start + Duration::from_secs(seconds)),
        };
        while let step @ (Step::Send | Step::Shed) = precopy.observe(sample) {
            let status = &mut sample.status;
            if precopy.debt(Some(*status), sample.log_bytes).is_zero() {
                status.unsent_bytes += changed_mb * (200 * MB - status.unsent_bytes) / 200 / 100;
                sample.log_bytes += logged_kb * 10;
            } else {
                outcome.waits += 1;
            }
            outcome.has_shed |= step == Step::Shed;
            let gone_bytes = if step == Step::Shed { 20 * MB } else { MB / 10 };
            status.unsent_bytes = status.unsent_bytes.saturating_sub(gone_bytes);
            status.total_sent_bytes += MB / 10;
            sample.at += Duration::from_millis(10);
        }
        Outcome {
            seconds: (sample.at - start).as_secs(),
            sent_mb: sample.status.total_sent_bytes / MB,
            unsent_mb: sample.status.unsent_bytes / MB,
            ..outcome
        }
    }

    #[test]
    fn writers_wait_only_if_they_outrun_the_link_and_the_shard_is_then_sent_twice() {
        let within = transfer((6, 6_000), None);
        assert!(
            within.waits == 0 && within.sent_mb < 320 && within.unsent_mb <= 1,
            "{within:?}"
        );
        let beyond = transfer((50, 50_000), None);
        assert!(
            beyond.waits > 0 && beyond.sent_mb < 410 && beyond.unsent_mb <= 2,
            "{beyond:?}"
        );
    }

    #[test]
    fn small_edits_of_large_entries_are_left_to_the_log() {
        let edited = transfer((500, 20), None);
        assert!(edited.waits == 0 && edited.sent_mb < 30, "{edited:?}");
    }

    #[test]
    fn entries_are_evicted_only_if_slowing_the_writers_is_not_enough_for_a_deadline() {
        let tight = transfer((50, 50_000), Some(35));
        assert!(!tight.has_shed && tight.seconds <= 33, "{tight:?}");
        let missed = transfer((50, 50_000), Some(15));
        assert!(
            missed.has_shed && missed.seconds == 12 && missed.unsent_mb <= 1,
            "{missed:?}"
        );
    }

    #[test]
    fn a_longer_deadline_leaves_more_time_for_the_hand_over() {
        let left_of = |seconds| {
            let first = Sample {
                at: test_origin(),
                status: PrecopyStatus::default(),
                log_bytes: 0,
                records: 0,
                deadline: Some(test_origin() + Duration::from_secs(seconds)),
            };
            let last = Sample {
                at: first.at + Duration::from_secs(1),
                ..first
            };
            let copying = Copying {
                first,
                last,
                allowance_bytes: 0,
                is_shedding: false,
            };
            copying.time_left().unwrap().as_secs()
        };
        assert_eq!([10, 60].map(left_of), [7, 53]);
    }

    #[test]
    fn the_log_behind_the_cut_is_bounded() {
        let precopy = Precopy::default();
        assert!(!precopy.holds_log(0, false));
        precopy.note_cut(7, 100);
        let at = |logged_bytes: u64| {
            let is_waiting = !precopy.debt(None, 100 + logged_bytes).is_zero();
            (is_waiting, precopy.holds_log(100 + logged_bytes, true))
        };
        assert_eq!(
            [LOG_BYTES, 2 * LOG_BYTES, 4 * LOG_BYTES].map(at),
            [(false, true), (true, true), (true, false)]
        );
    }

    generation_mutants::planted! {
        writers_wait_only_if_they_outrun_the_link_and_the_shard_is_then_sent_twice: PrecopyOutrun,
    }
}
