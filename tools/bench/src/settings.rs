//! The settings of a run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use crate::part::Part;
use crate::schedule::{Arrival, LatenessLimit};

/// When operations are sent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub enum Mode {
    /// At a rate that the target cannot influence.
    Open {
        /// Operations a second over all threads.
        rate_per_s: f64,
        /// How arrivals are spaced.
        arrival: Arrival,
    },
    /// When replies come back.
    Closed {
        /// Operations kept on each connection.
        depth: u32,
        /// `true`: one reply lets one operation go (sliding window). `false`: `depth` operations are written
        /// at once when all replies of the last batch have come, as redis-benchmark's `-P` does.
        window: bool,
    },
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Open { rate_per_s, arrival } => write!(f, "open loop, {rate_per_s:.0}/s, {arrival:?} arrivals"),
            Self::Closed { depth, window: false } => write!(f, "closed loop, batches of {depth} written at once"),
            Self::Closed { depth, window: true } => write!(f, "closed loop, sliding window of {depth}"),
        }
    }
}

/// How a run is carried out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunSettings {
    /// When operations are sent.
    pub mode: Mode,
    /// Connections over all threads.
    pub connections: usize,
    /// Generator threads.
    pub threads: usize,
    /// This generator's place among several that run together with the same settings. They take turns in scans, traces and arrivals.
    #[serde(default)]
    pub generator: Part,
    /// CPUs the generator threads are pinned to, in turn; empty = not pinned.
    pub client_cpus: Vec<usize>,
    /// Time before measuring starts.
    pub warmup: Duration,
    /// Measured time.
    pub duration: Duration,
    /// Length of an interval of the timeline.
    pub interval: Duration,
    /// How long the last replies are waited for.
    pub drain: Duration,
    /// Whether the generator polls its sockets without pause (it needs a core of its own).
    pub spin: bool,
    /// Whether an open loop that does not poll without pause does so for the last two milliseconds before an operation is due. Otherwise
    /// it leaves the core to others, and may be late: by a millisecond for each node whose sockets it waits for in turn.
    pub punctual: bool,
    /// What counts as falling behind.
    pub lateness: LatenessLimit,
    /// Most operations unanswered at a time on one thread, in an open loop. With as many connections, they are a pool.
    pub max_in_flight: usize,
    /// Ends a closed loop after so many operations instead of at its time.
    pub operations: Option<u64>,
    /// For how long an operation is sent again while the target is busy or has no leader for it, and a put while it ends in doubt. The
    /// generator pauses before it repeats, so this is for work that must get done, such as loading; zero where anything is measured.
    #[serde(default)]
    pub repeat_for: Duration,
}

impl Default for RunSettings {
    fn default() -> Self {
        Self {
            mode: Mode::Open {
                rate_per_s: 10_000.0,
                arrival: Arrival::Poisson,
            },
            connections: 8,
            threads: 1,
            generator: Part::WHOLE,
            client_cpus: Vec::new(),
            warmup: Duration::from_secs(1),
            duration: Duration::from_secs(10),
            interval: Duration::from_secs(1),
            drain: Duration::from_secs(5),
            spin: true,
            punctual: true,
            lateness: LatenessLimit::default(),
            max_in_flight: 65_536,
            operations: None,
            repeat_for: Duration::ZERO,
        }
    }
}

impl RunSettings {
    /// A thread's place among the threads of all generators.
    pub const fn stream_of(&self, thread: usize) -> Part {
        Part {
            index: self.generator.index * self.threads + thread,
            count: self.generator.count * self.threads,
        }
    }

    /// Checks every bound.
    pub fn validate(&self) -> Result<(), String> {
        if self.generator.index >= self.generator.count {
            return Err("a generator's index must be below the number of generators".to_owned());
        }
        if self.threads == 0 || self.threads > 1_024 {
            return Err("--threads must be 1 to 1024".to_owned());
        }
        if self.connections < self.threads || self.connections > 100_000 {
            return Err(format!(
                "--connections must be at least --threads ({}) and at most 100000",
                self.threads
            ));
        }
        match self.mode {
            Mode::Open { rate_per_s, .. } if !(rate_per_s.is_finite() && rate_per_s > 0.0 && rate_per_s <= 1e9) => {
                return Err("--rate must be above 0 and at most 1e9 operations per second".to_owned());
            }
            Mode::Closed { depth, .. } if !(1..=65_536).contains(&depth) => {
                return Err("--depth must be 1 to 65536".to_owned());
            }
            _ => {}
        }
        if self.duration.is_zero() || self.interval.is_zero() {
            return Err("--seconds and --interval must be above 0".to_owned());
        }
        if self.max_in_flight == 0 || self.max_in_flight > 16_000_000 {
            return Err("--max-in-flight must be 1 to 16000000".to_owned());
        }
        Ok(())
    }
}
