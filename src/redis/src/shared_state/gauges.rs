//! The figures of `INFO` that need a past: rates, and the peaks of memory. Each core reports a sample twice a second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_proto::keyspace::DATABASES;

/// The least time between two samples of a core.
const INTERVAL: Duration = Duration::from_millis(500);

/// The bytes of a core's entries, by database.
pub type UsedBytes = [u64; DATABASES as usize];

/// Commands, received bytes and sent bytes.
type Flow = [u64; 3];

/// Turns a core's totals into rates.
#[derive(Debug)]
pub(crate) struct RateMeter {
    totals: Flow,
    read_at: Instant,
}

impl RateMeter {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            totals: [0; _],
            read_at: now,
        }
    }

    /// The rates per second since the last reading, if another one is due.
    pub(crate) fn read(&mut self, totals: Flow, now: Instant) -> Option<Flow> {
        let elapsed = Some(now.saturating_duration_since(self.read_at)).filter(|elapsed| *elapsed >= INTERVAL)?;
        let before = std::mem::replace(&mut self.totals, totals);
        self.read_at = now;
        Some(std::array::from_fn(|place| {
            (totals[place] - before[place]) * 1_000 / elapsed.as_millis() as u64
        }))
    }
}

/// The state of one core, or the sum over all.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    /// Per second.
    pub(crate) rates: Flow,
    pub(crate) used_bytes: UsedBytes,
    pub(crate) tracking_clients: u64,
    pub(crate) watching_clients: u64,
    pub(crate) watched_keys: u64,
    pub(crate) shard_channels: u64,
    /// The numbers of libraries and of functions, if a replica here holds them.
    pub(crate) libraries: Option<[u64; 2]>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    by_core: BTreeMap<u16, Sample>,
    /// The most that each database has held on this node, and all together.
    peaks: UsedBytes,
    total_peak: u64,
}

impl Gauges {
    pub(crate) fn report(&mut self, core: u16, sample: Sample) {
        self.by_core.insert(core, sample);
        let used_bytes = self.sum().used_bytes;
        for (peak, used) in self.peaks.iter_mut().zip(used_bytes) {
            *peak = used.max(*peak);
        }
        self.total_peak = self.total_peak.max(used_bytes.iter().sum());
    }

    pub(crate) fn sum(&self) -> Sample {
        let mut sum = Sample::default();
        for sample in self.by_core.values() {
            let sums = sum.rates.iter_mut().chain(&mut sum.used_bytes);
            sums.zip(sample.rates.iter().chain(&sample.used_bytes))
                .for_each(|(sum, own)| *sum += own);
            sum.tracking_clients += sample.tracking_clients;
            sum.watching_clients += sample.watching_clients;
            sum.watched_keys += sample.watched_keys;
            sum.shard_channels += sample.shard_channels;
            sum.libraries = sum.libraries.or(sample.libraries);
        }
        sum
    }

    /// The peak of a database or of all, after it has been seen to hold `used_bytes`.
    pub(crate) fn peak(&mut self, database: Option<u8>, used_bytes: u64) -> u64 {
        let peak = database.map_or(&mut self.total_peak, |number| &mut self.peaks[usize::from(number)]);
        *peak = used_bytes.max(*peak);
        *peak
    }
}
