//! Decides whether a disk is full, hung or slow.
//!
//! # Invariants
//! - Time in which the core did not run is not held against the disk.
//! - A disk is slow only beside disks that are written at the same time. An idle one may be just as slow.
//! - A fault ends only after [`RECOVERED_FOR`] without it, so that a disk at a threshold does not move leaders back and forth.
//!
//! Pure: samples in, verdicts out.

use std::time::{Duration, Instant};

use generation_env::types::fitness::{DiskFault, DiskState};
use generation_mutants::mutants::{Mutant, active};
use generation_raft::shards::DiskSample;

/// How long a journal may wait for its disk without any write completing.
const HUNG_AFTER: Duration = Duration::from_secs(2);

/// The most that the time between two samples counts for.
pub(super) const MAX_STEP: Duration = Duration::from_millis(200);

/// How long a fault must have been absent to have ended.
pub(super) const RECOVERED_FOR: Duration = Duration::from_secs(5);

/// A disk is slow if its median write takes at least this long, and [`SLOW_FACTOR`] times as long as on most other nodes, for [`SLOW_FOR`].
const SLOW_MS: u32 = 50;
const SLOW_FACTOR: u32 = 5;
const SLOW_FOR: Duration = Duration::from_secs(2);

/// Stands for every write time that is too short to matter.
const FAST_MS: u32 = 1;

/// Follows the disk under one journal.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    /// The time of the last sample, and the write that the journal was waiting for then.
    last: Option<(Instant, Option<u64>)>,
    waited: Duration,
    /// The last fault, and when it was last seen.
    fault: Option<(DiskFault, Instant)>,
}

impl DiskWatch {
    /// Takes in a sample. Call it periodically.
    pub(crate) fn observe(&mut self, now: Instant, sample: DiskSample) -> DiskState {
        self.waited = match self.last.replace((now, sample.awaited)) {
            Some((at, awaited)) if awaited.is_some() && awaited == sample.awaited => {
                self.waited + now.saturating_duration_since(at).min(MAX_STEP)
            }
            _ => Duration::ZERO,
        };
        let found = if sample.has_failed {
            Some(DiskFault::Failed)
        } else if self.waited >= HUNG_AFTER && !active(Mutant::HungDiskLeads) {
            Some(DiskFault::Hung)
        } else {
            (sample.is_full && !active(Mutant::FullDiskLeads)).then_some(DiskFault::Full)
        };
        let recent = self.fault.filter(|(_, at)| now < *at + RECOVERED_FOR);
        self.fault = found.map(|fault| (fault, now)).or(recent);
        // A shorter time changes no verdict, here or on another node.
        let relevant_ms = |time: Duration| {
            let ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
            if ms >= SLOW_MS / SLOW_FACTOR { ms } else { 0 }
        };
        DiskState {
            fault: self.fault.map(|(fault, _)| fault),
            write_ms: relevant_ms(sample.write_time),
            current_write_ms: sample
                .current_write_time
                .map_or(0, |time| relevant_ms(time).max(FAST_MS)),
            is_blocked: found >= Some(DiskFault::Hung),
        }
    }
}

/// The write time that a node reports, given the state of its cores' disks and the times that the others report. It is 0 for none.
///
/// An idle node reports none. One with a fast disk reports only while another node needs the comparison.
pub(super) fn write_ms_to_report<'a>(
    disks: impl Iterator<Item = &'a DiskState>,
    mut others_ms: impl Iterator<Item = u32>,
) -> u32 {
    let written = disks.filter(|disk| disk.current_write_ms > 0);
    let write_ms = written.map(|disk| disk.write_ms.max(disk.current_write_ms)).max();
    let is_needed = |write_ms: &u32| *write_ms > FAST_MS || others_ms.any(|other_ms| other_ms >= SLOW_MS);
    write_ms.filter(is_needed).unwrap_or(0)
}

/// Compares this node's disk with those of its peers.
#[derive(Debug, Default)]
pub(super) struct Slowness {
    slower_since: Option<Instant>,
    slow_until: Option<Instant>,
}

impl Slowness {
    /// Whether the disk is slow, given the median write times of this node and of the others that write.
    pub(super) fn judge(&mut self, now: Instant, own_ms: u32, others_ms: impl Iterator<Item = u32>) -> bool {
        let mut faster = 0;
        let mut all = 0;
        for other_ms in others_ms {
            faster += usize::from(other_ms <= own_ms / SLOW_FACTOR);
            all += 1;
        }
        // A pause of all writes changes no verdict.
        let is_slow = self.slow_until.is_some_and(|until| now < until);
        let is_slower = own_ms >= SLOW_MS && (faster * 2 > all || (all == 0 && is_slow));
        self.slower_since = is_slower.then(|| self.slower_since.unwrap_or(now));
        if self.slower_since.is_some_and(|since| now >= since + SLOW_FOR) {
            self.slow_until = Some(now + RECOVERED_FOR);
        }
        self.slow_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    fn waiting_for(write: u64) -> DiskSample {
        DiskSample {
            awaited: Some(write),
            ..DiskSample::default()
        }
    }

    #[test]
    fn a_write_that_does_not_complete_is_a_fault_that_outlasts_it() {
        let mut watch = DiskWatch::default();
        let start = test_origin();
        let mut first_with = |ticks: std::ops::Range<u32>, sample, fault| {
            { ticks }.find(|tick| watch.observe(start + TICK * *tick, sample).fault == fault)
        };
        assert_eq!(first_with(0..99, waiting_for(7), Some(DiskFault::Hung)), Some(20));
        assert_eq!(first_with(21..99, DiskSample::default(), None), Some(70));
    }

    #[test]
    fn neither_a_busy_disk_nor_a_stalled_core_is_a_hung_disk() {
        let mut watch = DiskWatch::default();
        let start = test_origin();
        for tick in 0..100 {
            assert_eq!(watch.observe(start + TICK * tick, waiting_for(tick.into())).fault, None);
        }
        assert_eq!(watch.observe(start + TICK * 900, waiting_for(99)).fault, None);
    }

    #[test]
    fn a_disk_is_slow_only_beside_a_majority_of_much_faster_ones() {
        let slow_after = |own_ms, others_ms: &[u32]| {
            let mut slowness = Slowness::default();
            let start = test_origin();
            (0..99).find(|tick| slowness.judge(start + TICK * *tick, own_ms, others_ms.iter().copied()))
        };
        assert_eq!(slow_after(50, &[0, 10]), Some(20));
        assert_eq!(slow_after(49, &[0, 0]), None);
        assert_eq!(slow_after(200, &[0, 41]), None);
        assert_eq!(slow_after(200, &[0, 0, 0, 200]), Some(20));
        assert_eq!(slow_after(200, &[]), None);
    }

    #[test]
    fn an_idle_disk_reports_no_time_and_a_fast_one_only_beside_a_slow_one() {
        let reported = |write_ms, current_write_ms, other_ms| {
            let disk = DiskState {
                write_ms,
                current_write_ms,
                ..DiskState::default()
            };
            write_ms_to_report([disk].iter(), [other_ms].into_iter())
        };
        assert_eq!([reported(0, 0, 60), reported(60, 0, 60)], [0, 0]);
        assert_eq!([reported(0, FAST_MS, 49), reported(0, FAST_MS, 50)], [0, FAST_MS]);
        assert_eq!([reported(0, 60, 0), reported(60, FAST_MS, 0)], [60, 60]);
    }
}
