//! Which snapshot is next, how urgent it is, and how fast writers may go meanwhile: deadline scheduling, with journal bytes as time.
//!
//! The journal is a ring. Every log must be snapshotted before the head catches up with its oldest segment, so logs are served oldest
//! first. A *round* is one snapshot of every shard. It is planned to take half of the *planned age*, three fifths of the capacity:
//!
//! ```text
//! age of a log   0 ─────────── 30 % ─────────── 60 % ──────── 75 % ──────── 100 % of the capacity
//!                   earliest start ┘   planned age ┘   is_short ┘   proposals refused ┘
//! ```
//!
//! A snapshot starts when the work up to and including some log would no longer end by that log's planned age, at the planned
//! ratio of snapshot bytes to journal bytes. Snapshots that start at different points of the journal come due at different points
//! again, so they stay staggered.
//!
//! The *urgency* is the ratio that is needed now, over the planned one. It rises when the journal fills faster than snapshots
//! progress, so pacing needs no estimate of the write rate. At [`BEHIND`] snapshots run without pauses, and writers are limited to the
//! rate at which the remaining space lasts until it is reclaimed.
//!
//! Not here: I/O, clocks, and how the rate is enforced ([`super::throttle`]).

use std::time::Duration;

use crate::snapshot::Pacing;

/// The age by which a log should have been snapshotted, as a share of the capacity. The rest absorbs bursts.
const PLANNED_AGE: f64 = 0.6;

/// Up to this urgency snapshots pause as long as they ever do.
const RELAXED: f64 = 1.25;

/// From this urgency on snapshots do not pause, and writers are throttled.
const BEHIND: f64 = 2.0;

/// Throttled writers leave the space for this many seconds of writing unused, so that they slow down gradually when a snapshot stalls.
const RESERVE_SECONDS: f64 = 0.5;

/// Snapshots are assumed to take this much longer than measured.
const MARGIN: f64 = 1.25;

/// Time constant of the average snapshot speed, in seconds.
const SPEED_WINDOW_SECONDS: f64 = 2.0;

/// A log that retains a segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Log {
    pub(super) shard: u32,
    /// Journal bytes from the start of its oldest segment to the head.
    pub(super) age_bytes: u64,
    /// The cost of its snapshot. `None`: none is to be started. If one is running, it counts in [`Backlog::running_bytes`].
    pub(super) work_bytes: Option<u64>,
}

/// The snapshots that a core has to take.
#[derive(Debug)]
pub(super) struct Backlog {
    /// The age at which a log makes the journal refuse proposals.
    pub(super) capacity_bytes: u64,
    /// The capacity to plan for. It is lower while the journal shrinks.
    pub(super) target_bytes: u64,
    /// The cost of a round.
    pub(super) round_bytes: u64,
    /// What remains of the snapshots that are running.
    pub(super) running_bytes: u64,
    /// Oldest first.
    pub(super) logs: Vec<Log>,
}

impl Backlog {
    /// The shard whose snapshot should start now, if any.
    pub(super) fn next(&self) -> Option<u32> {
        let mut waiting = self
            .deadlines()
            .skip_while(|(log, _)| log.work_bytes.is_none())
            .peekable();
        let shard = waiting.peek()?.0.shard;
        let is_due = waiting.any(|(log, work)| self.urgency_of(log, work) >= 1.0);
        is_due.then_some(shard)
    }

    /// The share of their usual pauses that snapshots may take, from 1 down to 0.
    pub(super) fn leisure(&self) -> f64 {
        ((BEHIND - self.urgency()) / (BEHIND - RELAXED)).clamp(0.0, 1.0)
    }

    /// Whether writers outrun the snapshots.
    pub(super) fn is_behind(&self) -> bool {
        self.urgency() >= BEHIND
    }

    /// The highest write rate, in bytes a second, at which every log is snapshotted before the journal is full.
    pub(super) fn sustainable_rate(&self, speed: &Speed) -> f64 {
        let rates = self.deadlines().map(|(log, work)| {
            let slack = self.capacity_bytes.saturating_sub(log.age_bytes) as f64;
            slack / (speed.seconds_for(work) * MARGIN + RESERVE_SECONDS)
        });
        rates.fold(f64::INFINITY, f64::min)
    }

    fn urgency(&self) -> f64 {
        let urgencies = self.deadlines().map(|(log, work)| self.urgency_of(log, work));
        urgencies.fold(0.0, f64::max)
    }

    /// Each log, with the work that must be done before it is released.
    fn deadlines(&self) -> impl Iterator<Item = (&Log, u64)> {
        self.logs.iter().scan(self.running_bytes, |work, log| {
            *work += log.work_bytes.unwrap_or(0);
            Some((log, *work))
        })
    }

    fn urgency_of(&self, log: &Log, work_bytes: u64) -> f64 {
        let planned_age = self.target_bytes as f64 * PLANNED_AGE;
        let needed = work_bytes as f64 / self.round_bytes.max(1) as f64 * planned_age / 2.0;
        let left = planned_age - log.age_bytes as f64;
        if left > 0.0 { needed / left } else { f64::INFINITY }
    }
}

/// A moving average of the speed of snapshots that do not pause.
#[derive(Debug, Default)]
pub(super) struct Speed {
    bytes: f64,
    seconds: f64,
}

impl Speed {
    /// Counts a period in which snapshots were running.
    pub(super) fn record(&mut self, bytes: u64, elapsed: Duration) {
        let kept = SPEED_WINDOW_SECONDS / (SPEED_WINDOW_SECONDS + elapsed.as_secs_f64());
        self.bytes = self.bytes * kept + bytes as f64;
        self.seconds = self.seconds * kept + elapsed.as_secs_f64();
    }

    /// How long so much work takes. No time, before anything was measured.
    fn seconds_for(&self, work_bytes: u64) -> f64 {
        work_bytes as f64 * self.seconds / (self.bytes + Pacing::FIXED_COST_BYTES as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SHARDS: usize = 8;
    const CAPACITY: u64 = 1_000 * MIB;
    const STEP: Duration = Duration::from_millis(10);

    #[derive(Default)]
    struct Run {
        /// Journal positions at which snapshots started.
        starts: Vec<u64>,
        written: u64,
        oldest: u64,
        slowest_rate: f64,
        throttled: bool,
    }

    /// Five minutes of a model: writers offer `offered` bytes a second, and a snapshot without pauses writes `snapshot_speed`.
    fn model(image: u64, offered: u64, snapshot_speed: u64) -> Run {
        let mut run = Run {
            slowest_rate: f64::INFINITY,
            ..Run::default()
        };
        let mut tails = [0; SHARDS];
        let mut speed = Speed::default();
        // Shard, journal position at its start, bytes left.
        let mut running: Option<(u32, u64, u64)> = None;
        for _ in 0..30_000 {
            let logs = (0..).zip(tails).map(|(shard, tail)| Log {
                shard,
                age_bytes: run.written - tail,
                work_bytes: running.is_none_or(|running| running.0 != shard).then_some(image),
            });
            let mut backlog = Backlog {
                capacity_bytes: CAPACITY,
                target_bytes: CAPACITY,
                round_bytes: image * SHARDS as u64,
                running_bytes: running.map_or(0, |running| running.2),
                logs: logs.collect(),
            };
            backlog.logs.sort_by_key(|log| std::cmp::Reverse(log.age_bytes));
            run.oldest = run.oldest.max(backlog.logs[0].age_bytes);
            let per_step = |rate: f64| Duration::from_secs_f64(rate * STEP.as_secs_f64()).as_secs();
            let mut rate = offered as f64;
            if backlog.is_behind() {
                rate = rate.min(backlog.sustainable_rate(&speed));
                run.throttled = true;
            }
            run.slowest_rate = run.slowest_rate.min(rate);
            run.written += per_step(rate);
            if let Some((shard, began, left)) = running {
                let done = per_step(snapshot_speed as f64 / (1.0 + 3.0 * backlog.leisure()));
                if backlog.is_behind() {
                    speed.record(done, STEP);
                }
                running = left.checked_sub(done).map(|left| (shard, began, left));
                if running.is_none() {
                    tails[shard as usize] = began;
                }
            } else if let Some(shard) = backlog.next() {
                running = Some((shard, run.written, image));
                run.starts.push(run.written);
            }
        }
        run
    }

    #[test]
    fn snapshots_are_staggered_and_cost_less_than_the_log() {
        let image = CAPACITY / 4 / SHARDS as u64;
        let run = model(image, 20 * MIB, 400 * MIB);
        assert!(!run.throttled && run.oldest < CAPACITY * 3 / 5);
        assert!(run.starts.len() > 4 * SHARDS);
        assert!(run.starts.len() as u64 * image < run.written / 2);
        assert!(run.starts.windows(2).all(|pair| pair[1] - pair[0] > CAPACITY / 40));
    }

    #[test]
    fn snapshots_speed_up_before_writers_slow_down() {
        // With full pauses the snapshots would write 25 MiB a second, and 60 are planned.
        let run = model(CAPACITY / 4 / SHARDS as u64, 72 * MIB, 100 * MIB);
        assert!(run.slowest_rate >= (72 * MIB) as f64);
        assert!(run.oldest < CAPACITY * 5 / 8, "{} MiB", run.oldest / MIB);
    }

    #[test]
    fn writers_that_outrun_snapshots_slow_down_and_never_stop() {
        // Four times more data than journal: at best a quarter of the snapshots' speed can be sustained.
        let best = 50 * MIB;
        let run = model(CAPACITY * 4 / SHARDS as u64, 500 * MIB, 4 * best);
        assert!(run.oldest < CAPACITY);
        assert!(run.written > 300 * best * 2 / 3, "{} MiB", run.written / MIB);
        assert!(run.slowest_rate > (best / 4) as f64, "{}", run.slowest_rate);
    }
}
