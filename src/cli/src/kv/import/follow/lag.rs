//! How far the follower is behind, and whether it is safe to switch.
//!
//! A thread samples every primary's offset. A sample is *reached* once every applier is at or beyond it: all that the source had when it
//! was taken is then applied. The source is *idle* if a sample is reached that was taken [`QUIET`] after the last change.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount};
use serde::Serialize;
use tokio::sync::mpsc::Sender;

use crate::kv::output::{millis, print};
use crate::kv::remote::{Address, Link, Server, Slots, cut_off, info_field, is_cut_off, refusal};
use crate::{Exit, Failure};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Samples between two checks of a cluster's slots.
const SLOT_CHECK_SAMPLES: u32 = 5;

/// For how long the source has had no write when it counts as idle.
const QUIET: Duration = Duration::from_secs(1);

/// The lag up to which the follower counts as caught up.
const CAUGHT_UP: Duration = Duration::from_secs(1);

/// The time between two lines while the phase stays the same.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// What the threads of one primary share.
pub(super) struct Gauge {
    /// The replication id of the newest bytes. It is set before they are passed on.
    history: Mutex<String>,
    /// The offset up to which every write is applied. It is stored after `changes`.
    pub(super) applied: AtomicU64,
    /// The writes that have changed something.
    pub(super) changes: AtomicU64,
    pub(super) is_connected: AtomicBool,
    /// Asks the link and the applier to end.
    pub(super) is_ending: AtomicBool,
}

impl Gauge {
    pub(super) const fn new(history: String, applied: u64) -> Self {
        Self {
            history: Mutex::new(history),
            applied: AtomicU64::new(applied),
            changes: AtomicU64::new(0),
            is_connected: AtomicBool::new(true),
            is_ending: AtomicBool::new(false),
        }
    }

    pub(super) fn history(&self) -> String {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_history(&self, history: String) {
        *self.history.lock().unwrap_or_else(PoisonError::into_inner) = history;
    }
}

#[derive(Debug)]
pub(super) struct Sample {
    /// When the first primary was asked.
    taken_at: Instant,
    /// The moment before which the offsets cover every write of the application, if there is one.
    covers: Option<Instant>,
    /// By primary; `None` if one has not answered, or is cut off.
    offsets: Option<Vec<u64>>,
    /// A source that is a replica without its primary.
    cut_off: Option<Address>,
}

/// Samples one server.
#[derive(Default)]
struct Probe {
    link: Option<Link>,
    /// When it was last asked, and its offset then.
    last: Option<(Instant, u64)>,
    /// As [`Sample::covers`].
    covers: Option<Instant>,
}

impl Probe {
    /// Takes a reply to `INFO replication`, and returns its offset. A replica cannot know at once that it has lost its primary. It has
    /// all that was written before a moment only if its offset has grown since, as it does with each of the primary's pings.
    fn read(&mut self, info: &str, asked_at: Instant) -> Option<u64> {
        let offset = info_field(info, "master_repl_offset")?.parse().ok()?;
        let earlier = self.last.replace((asked_at, offset));
        if info_field(info, "role") == Some("master") {
            self.covers = Some(asked_at);
        } else if let Some((earlier_at, _)) = earlier.filter(|(_, earlier)| *earlier < offset) {
            self.covers = Some(earlier_at);
        }
        Some(offset)
    }
}

/// Sends samples until they are no longer wanted, and a failure if the cluster's `slots` change. It blocks.
pub(super) fn sample(
    source: &Server,
    slots: Option<&Slots>,
    addresses: &[Address],
    sender: &Sender<Result<Sample, Failure>>,
) {
    let mut probes: Vec<Probe> = addresses.iter().map(|_| Probe::default()).collect();
    for number in (0..SLOT_CHECK_SAMPLES).cycle() {
        let taken_at = Instant::now();
        let mut moved = None;
        let mut cut_off = None;
        let ask = |(address, probe): (&Address, &mut Probe)| {
            let mut link = probe.link.take().or_else(|| source.connect(address, 0).ok())?;
            let info: String = link.ask(&["INFO", "replication"]).ok()?;
            if slots.is_some() && number == 0 && (link.is_migrating().ok()? || link.slots().ok()?.as_ref() != slots) {
                moved = Some(address.clone());
            }
            probe.link = Some(link);
            if is_cut_off(&info) {
                cut_off = Some(address.clone());
                return None;
            }
            probe.read(&info, taken_at)
        };
        // Every primary is asked, also after one has failed: the others tell of its successor.
        let offsets: Vec<Option<u64>> = addresses.iter().zip(&mut probes).map(ask).collect();
        let sample = Sample {
            taken_at,
            covers: probes.iter().map(|probe| probe.covers).min().flatten(),
            offsets: offsets.into_iter().collect(),
            cut_off,
        };
        let problem = "the primaries of its slots are changing. After a failover the same command resumes; after slots have moved, \
            start anew with --replace";
        let sample = moved.map_or(Ok(sample), |address| Err(refusal(Exit::Unavailable, &address, problem)));
        if sender.blocking_send(sample).is_err() {
            return;
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Disconnected,
    Behind,
    CaughtUp,
    /// Caught up, and nothing writes to the source.
    Idle,
    /// It has ended while idle.
    Finished,
}

/// A line of the output.
#[derive(Debug, Serialize)]
struct Status {
    state: Phase,
    /// Bytes of the sources' streams that are not applied.
    lag_bytes: u64,
    /// How old the newest sample is that has been reached.
    lag_ms: u64,
    /// The writes that this process has applied.
    applied: u64,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = HumanBytes(self.lag_bytes);
        let seconds = self.lag_ms as f64 / 1000.0;
        write!(f, "{} writes applied; ", HumanCount(self.applied))?;
        match self.state {
            Phase::Disconnected => write!(
                f,
                "the source does not answer or has lost its primary, {seconds:.1} s behind"
            ),
            Phase::Behind => write!(f, "catching up, {bytes} and {seconds:.1} s behind"),
            Phase::CaughtUp => write!(
                f,
                "caught up, {bytes} and {seconds:.1} s behind: you can stop the application"
            ),
            Phase::Idle => {
                f.write_str("caught up, and the source is idle: if the application is stopped, end this import")
            }
            Phase::Finished => f.write_str("the copy is complete: it is safe to switch"),
        }
    }
}

/// Judges the samples, and prints the status.
pub(super) struct Monitor {
    gauges: Vec<Arc<Gauge>>,
    /// The oldest sample that is not reached: its time, what it covers, and its offsets.
    goal: Option<(Instant, Option<Instant>, Vec<u64>)>,
    /// The time of the newest that is, and what that covers.
    reached: Option<Instant>,
    covered: Option<Instant>,
    /// As in the last sample.
    cut_off: Option<Address>,
    started_at: Instant,
    changed_at: Instant,
    /// A moment after which the source made the last change that has been applied.
    written_after: Option<Instant>,
    status: Status,
    printed_at: Option<Instant>,
    json: bool,
}

impl Monitor {
    pub(super) fn new(gauges: Vec<Arc<Gauge>>, json: bool) -> Self {
        Self {
            gauges,
            goal: None,
            reached: None,
            covered: None,
            cut_off: None,
            started_at: Instant::now(),
            changed_at: Instant::now(),
            written_after: None,
            status: Status {
                state: Phase::Behind,
                lag_bytes: 0,
                lag_ms: 0,
                applied: 0,
            },
            printed_at: None,
            json,
        }
    }

    pub(super) const fn phase(&self) -> Phase {
        self.status.state
    }

    pub(super) fn has_applied_all_before(&self, moment: Instant) -> bool {
        self.covered.is_some_and(|covered| covered >= moment)
    }

    /// Fails if a source is a replica without its primary.
    pub(super) fn check_attached(&self) -> Result<(), Failure> {
        self.cut_off.as_ref().map_or(Ok(()), |address| Err(cut_off(address)))
    }

    /// Whether the source was written to after a moment. An earlier write that is applied late does not count.
    pub(super) fn has_seen_write_after(&self, moment: Instant) -> bool {
        self.written_after >= Some(moment)
    }

    pub(super) fn update(&mut self, sample: Sample) -> Result<(), Failure> {
        let applied: Vec<u64> = self
            .gauges
            .iter()
            .map(|gauge| gauge.applied.load(Ordering::SeqCst))
            .collect();
        let changes = self
            .gauges
            .iter()
            .map(|gauge| gauge.changes.load(Ordering::SeqCst))
            .sum();
        if std::mem::replace(&mut self.status.applied, changes) != changes {
            (self.changed_at, self.written_after) = (Instant::now(), self.reached);
        }
        self.cut_off = sample.cut_off;
        // The offset of a server that has restarted means nothing.
        let offsets = sample.offsets.filter(|_| {
            self.gauges
                .iter()
                .all(|gauge| gauge.is_connected.load(Ordering::SeqCst))
        });
        let lag_of = |offsets: &[u64]| {
            offsets
                .iter()
                .zip(&applied)
                .map(|(end, at)| end.saturating_sub(*at))
                .sum::<u64>()
        };
        let is_connected = offsets.is_some();
        if let Some((taken_at, covers, _)) = self.goal.take_if(|(_, _, offsets)| lag_of(offsets) == 0) {
            (self.reached, self.covered) = (Some(taken_at), covers);
        }
        if let Some(offsets) = offsets {
            self.status.lag_bytes = lag_of(&offsets);
            if self.status.lag_bytes == 0 {
                (self.reached, self.covered) = (Some(sample.taken_at), sample.covers);
            } else {
                self.goal.get_or_insert((sample.taken_at, sample.covers, offsets));
            }
        }
        let lag = sample
            .taken_at
            .saturating_duration_since(self.reached.unwrap_or(self.started_at));
        let state = match self.reached {
            _ if !is_connected => Phase::Disconnected,
            Some(reached) if lag <= CAUGHT_UP && reached >= self.changed_at + QUIET => Phase::Idle,
            Some(_) if lag <= CAUGHT_UP => Phase::CaughtUp,
            _ => Phase::Behind,
        };
        self.status.lag_ms = millis(lag);
        let is_new = std::mem::replace(&mut self.status.state, state) != state;
        if is_new || self.printed_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.printed_at = Some(Instant::now());
            print(&self.status, self.json)?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.status.state = Phase::Finished;
        print(&self.status, self.json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_applied_late_is_no_sign_of_a_running_application() {
        let gauge = Arc::new(Gauge::new(String::new(), 0));
        let start = Instant::now();
        let mut monitor = Monitor::new(vec![Arc::clone(&gauge)], true);
        let mut is_written_after_5_s = |seconds, offset, applied| {
            gauge.changes.store(applied, Ordering::SeqCst);
            gauge.applied.store(applied, Ordering::SeqCst);
            let sample = Sample {
                taken_at: start + Duration::from_secs(seconds),
                covers: None,
                offsets: Some(vec![offset]),
                cut_off: None,
            };
            monitor.update(sample).unwrap();
            monitor.has_seen_write_after(start + Duration::from_secs(5))
        };
        assert!(!is_written_after_5_s(1, 9, 0) && !is_written_after_5_s(7, 9, 4) && !is_written_after_5_s(8, 9, 9));
        assert!(is_written_after_5_s(9, 10, 10));
    }

    #[test]
    fn a_replica_vouches_only_for_the_time_before_it_last_heard_from_its_primary() {
        let mut probe = Probe::default();
        let start = Instant::now();
        let mut covers = |role: &str, offset: u64, seconds| {
            probe.read(
                &format!("role:{role}\r\nmaster_repl_offset:{offset}\r\n"),
                start + Duration::from_secs(seconds),
            );
            probe.covers.map(|covers| (covers - start).as_secs())
        };
        assert_eq!([covers("slave", 5, 1), covers("slave", 5, 2)], [None, None]);
        assert_eq!([covers("slave", 19, 3), covers("slave", 19, 9)], [Some(2), Some(2)]);
        assert_eq!(covers("master", 19, 10), Some(10));
    }
}
