//! A cache that is always full, under ever new keys whose sizes drift from 100 bytes to 32 kB and back.

use std::collections::VecDeque;

use futures_util::future::join_all;
use generation_sim::Dice;

use super::{Redis, Shared, Tally};
use crate::site::CACHE;

const SHORTEST: f64 = 100.0;
const LONGEST: f64 = 32_768.0;

/// The time between two steps of a client, and the most that it writes in one.
const INTERVAL_MS: u64 = 50;
const STEP_BYTES: usize = 64 << 10;
const STEP_WRITES: usize = 20;

/// The last writes, which may be read again.
const REMEMBERED: usize = 10_000;

/// An entry, whose value follows from this.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry {
    number: u64,
    len: usize,
}

impl Entry {
    pub(crate) fn key(self) -> String {
        format!("cache:{}", self.number)
    }

    pub(crate) fn value(self) -> Vec<u8> {
        let mut value = vec![0; self.len];
        Dice::new(self.number).fill(&mut value);
        value
    }

    /// It may have been evicted.
    fn check(self, read: Option<&[u8]>, tally: &mut Tally) {
        tally.check(read.is_none_or(|read| read == self.value()), || {
            format!("{} has a value that was never written", self.key())
        });
    }
}

/// What one client does.
pub(crate) struct Traffic {
    dice: Dice,
    recent: VecDeque<Entry>,
}

impl Traffic {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            dice: Dice::new(seed),
            recent: VecDeque::new(),
        }
    }

    /// The entries to write in a step. Their sizes are smallest at the `phase` 0 and 1, and largest halfway.
    #[expect(clippy::cast_sign_loss, reason = "sizes are positive")]
    pub(crate) fn writes(&mut self, phase: f64) -> Vec<Entry> {
        let usual = (SHORTEST * (LONGEST / SHORTEST).powf(1.0 - (2.0 * phase - 1.0).abs())) as u64;
        let entry = |_| Entry {
            number: self.dice.roll(),
            len: (usual / 2 + self.dice.below(usual)) as usize,
        };
        (0..STEP_WRITES.min(STEP_BYTES / usual as usize)).map(entry).collect()
    }

    /// The entries to write in a step, and as many to read.
    fn step(&mut self, shared: &Shared<'_>) -> (Vec<Entry>, Vec<Entry>) {
        let writes = self.writes(shared.began.elapsed().div_duration_f64(shared.drift).fract());
        self.recent.extend(&writes);
        self.recent.drain(..self.recent.len().saturating_sub(REMEMBERED));
        let known = |_| self.recent[self.dice.below(self.recent.len() as u64) as usize];
        let reads = (0..writes.len()).map(known).collect();
        (writes, reads)
    }
}

pub(super) fn native(shared: &Shared<'_>, tally: &mut Tally) {
    let mut traffic = Traffic::new(1);
    shared.natively(tally, INTERVAL_MS, async |client, _, tally| {
        let (writes, reads) = traffic.step(shared);
        let written = join_all(writes.iter().map(|entry| client.put(entry.key(), entry.value()).send()));
        for (entry, written) in writes.iter().zip(written.await) {
            tally.written_bytes += tally.count(written).map_or(0, |_| entry.len as u64);
        }
        let read = join_all(reads.iter().map(|entry| client.get(entry.key()).send()));
        for (entry, read) in reads.iter().zip(read.await) {
            if let Some(read) = tally.count(read) {
                entry.check(read.value().map(AsRef::as_ref), tally);
            }
        }
    });
}

pub(super) fn redis(shared: &Shared<'_>, tally: &mut Tally) {
    let mut traffic = Traffic::new(2);
    let mut client = Redis::new(shared.site, 0, CACHE);
    for _ in shared.ticks(INTERVAL_MS) {
        let (writes, reads) = traffic.step(shared);
        let mut pipeline = redis::pipe();
        for entry in &writes {
            pipeline.set_ex(entry.key(), entry.value(), 600).ignore();
        }
        for entry in &reads {
            pipeline.get(entry.key());
        }
        let Some(values) = client.with(tally, |connection| pipeline.query::<Vec<Option<Vec<u8>>>>(connection)) else {
            continue;
        };
        tally.written_bytes += writes.iter().map(|entry| entry.len as u64).sum::<u64>();
        for (entry, value) in reads.iter().zip(&values) {
            entry.check(value.as_deref(), tally);
        }
    }
}
