//! How far the follower is behind, and whether it is safe to switch.
//!
//! A thread samples every primary's offset. A sample is *reached* once every applier is at or beyond it: all that the source had when it
//! was taken is then applied. The source is *idle* if a sample is reached that was taken [`QUIET`] after the last change.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount};
use serde::Serialize;
use tokio::sync::mpsc::Sender;

use crate::kv::output::{millis, print};
use crate::kv::remote::{Address, Link, Server, Slots, info_field, refusal};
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
    pub(super) address: Address,
    /// The offset up to which every write is applied. It is stored after `changes` and `is_repairing`.
    pub(super) applied: AtomicU64,
    /// The writes that have changed something.
    pub(super) changes: AtomicU64,
    pub(super) is_connected: AtomicBool,
    /// Whether keys are still to be copied again.
    pub(super) is_repairing: AtomicBool,
    /// Whether the lag is above [`CAUGHT_UP`].
    pub(super) is_behind: AtomicBool,
    /// Asks the applier to end.
    pub(super) is_ending: AtomicBool,
}

impl Gauge {
    pub(super) const fn new(address: Address, applied: u64) -> Self {
        Self {
            address,
            applied: AtomicU64::new(applied),
            changes: AtomicU64::new(0),
            is_connected: AtomicBool::new(true),
            is_repairing: AtomicBool::new(false),
            is_behind: AtomicBool::new(true),
            is_ending: AtomicBool::new(false),
        }
    }
}

#[derive(Debug)]
pub(super) struct Sample {
    /// When the first primary was asked.
    taken_at: Instant,
    /// By primary; `None` if one has not answered.
    offsets: Option<Vec<u64>>,
}

/// The offset in a reply to `INFO replication`.
pub(super) fn offset_in(info: &str) -> Option<u64> {
    info_field(info, "master_repl_offset")?.parse().ok()
}

/// Sends samples until they are no longer wanted, and a failure if the cluster's `slots` change. It blocks.
pub(super) fn sample(
    source: &Server,
    slots: Option<&Slots>,
    gauges: &[Arc<Gauge>],
    sender: &Sender<Result<Sample, Failure>>,
) {
    let mut links: Vec<Option<Link>> = gauges.iter().map(|_| None).collect();
    for number in (0..SLOT_CHECK_SAMPLES).cycle() {
        let (taken_at, mut moved) = (Instant::now(), None);
        let ask = |(gauge, kept): (&Arc<Gauge>, &mut Option<Link>)| {
            let mut link = kept.take().or_else(|| source.connect(&gauge.address, 0).ok())?;
            let offset = offset_in(&link.ask::<String>(&["INFO", "replication"]).ok()?)?;
            if slots.is_some() && number == 0 && (link.is_migrating().ok()? || link.slots().ok()?.as_ref() != slots) {
                moved = Some(gauge.address.clone());
            }
            *kept = Some(link);
            Some(offset)
        };
        // Every primary is asked, also after one has failed: the others tell of its successor.
        let offsets: Vec<Option<u64>> = gauges.iter().zip(&mut links).map(ask).collect();
        let offsets = offsets.into_iter().collect();
        let problem = "the primaries of its slots are changing. After a failover the same command resumes; after slots have moved, \
            start anew with --replace";
        let sample = moved.map_or(Ok(Sample { taken_at, offsets }), |address| {
            Err(refusal(Exit::Unavailable, &address, problem))
        });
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
        let (bytes, seconds) = (HumanBytes(self.lag_bytes), self.lag_ms as f64 / 1000.0);
        write!(f, "{} writes applied; ", HumanCount(self.applied))?;
        match self.state {
            Phase::Disconnected => write!(f, "the source does not answer, {seconds:.1} s behind"),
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
    /// The oldest sample that is not reached: its time and its offsets.
    goal: Option<(Instant, Vec<u64>)>,
    /// The time of the newest that is.
    reached: Option<Instant>,
    started_at: Instant,
    changed_at: Instant,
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
            started_at: Instant::now(),
            changed_at: Instant::now(),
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
        self.reached.is_some_and(|reached| reached >= moment)
    }

    pub(super) fn has_seen_write_after(&self, moment: Instant) -> bool {
        self.changed_at > moment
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
            self.changed_at = Instant::now();
        }
        let any = |flag: fn(&Gauge) -> bool| self.gauges.iter().any(|gauge| flag(gauge));
        let is_repairing = any(|gauge| gauge.is_repairing.load(Ordering::SeqCst));
        // The offset of a server that has restarted means nothing.
        let offsets = sample
            .offsets
            .filter(|_| !any(|gauge| !gauge.is_connected.load(Ordering::SeqCst)));
        let lag_of = |offsets: &[u64]| {
            offsets
                .iter()
                .zip(&applied)
                .map(|(end, at)| end.saturating_sub(*at))
                .sum::<u64>()
        };
        let is_connected = offsets.is_some();
        if let Some((taken_at, _)) = self.goal.take_if(|(_, offsets)| lag_of(offsets) == 0) {
            self.reached = Some(taken_at);
        }
        if let Some(offsets) = offsets {
            self.status.lag_bytes = lag_of(&offsets);
            if self.status.lag_bytes == 0 {
                self.reached = Some(sample.taken_at);
            } else {
                self.goal.get_or_insert((sample.taken_at, offsets));
            }
        }
        let lag = sample
            .taken_at
            .saturating_duration_since(self.reached.unwrap_or(self.started_at));
        let state = match self.reached {
            _ if !is_connected => Phase::Disconnected,
            Some(reached) if lag <= CAUGHT_UP && reached >= self.changed_at + QUIET && !is_repairing => Phase::Idle,
            Some(_) if lag <= CAUGHT_UP => Phase::CaughtUp,
            _ => Phase::Behind,
        };
        for gauge in &self.gauges {
            gauge
                .is_behind
                .store(matches!(state, Phase::Disconnected | Phase::Behind), Ordering::SeqCst);
        }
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
