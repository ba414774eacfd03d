//! The keys that one core's clients use most, from weighted samples.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal and El Abbadi, 2005): a new key replaces the lightest and inherits its weight, so every
//! key with more than 1/[`COUNTERS`] of the samples stays. Weights halve every [`HALF_LIFE`], and so does the time that they cover.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_proto::diagnostics::{Detail, HotKey, Key};

const COUNTERS: usize = 128;
const HALF_LIFE: Duration = Duration::from_secs(10);

/// Keys that a core reports.
const REPORTED: usize = 32;

/// Weights are fixed-point numbers, so that halving keeps small ones for a while.
const ONE: u64 = 1_000;

#[derive(Debug, Default)]
struct Counter {
    key: Vec<u8>,
    database: u8,
    /// The weights of this key's own samples.
    reads: u64,
    writes: u64,
    /// It was sampled twice, or while every request was. Any key of a busy core can be sampled once.
    is_confirmed: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct HotKeys {
    /// For each counter: its key's fingerprint, and its weight with what it inherited. Apart from the counters, so that a search is short.
    fingerprints: Vec<u32>,
    weights: Vec<u64>,
    counters: Vec<Counter>,
    /// No counter is lighter than this weight, and none from this place on is as light.
    lightest: (u64, usize),
    /// The last halving, and the time that the weights covered after it.
    halved: Option<(Instant, Duration)>,
}

impl HotKeys {
    pub(super) fn count(&mut self, (database, key): (u8, &[u8]), weight: u64, is_write: bool) {
        let fingerprint = fingerprint(key);
        // Most keys are new. A pass without an early exit finds that out with vector instructions.
        #[expect(clippy::needless_bitwise_bool, reason = "a branch prevents that")]
        let may_be_known = (self.fingerprints.iter()).fold(false, |found, other| found | (*other == fingerprint));
        let mut known = self.fingerprints.iter().zip(&self.counters);
        let is_same = |(other, counter): (&u32, &Counter)| {
            *other == fingerprint && counter.database == database && counter.key == key
        };
        let found = may_be_known.then(|| known.position(is_same)).flatten();
        let place = found.unwrap_or_else(|| self.replace(key, fingerprint));
        let counter = &mut self.counters[place];
        counter.database = database;
        counter.is_confirmed = found.is_some() || weight == 1;
        *(if is_write {
            &mut counter.writes
        } else {
            &mut counter.reads
        }) += weight * ONE;
        self.weights[place] += weight * ONE;
    }

    fn replace(&mut self, key: &[u8], fingerprint: u32) -> usize {
        let place = if self.counters.len() < COUNTERS {
            self.fingerprints.push(0);
            self.weights.push(0);
            self.counters.push(Counter::default());
            self.counters.len() - 1
        } else {
            self.find_lightest()
        };
        let counter = &mut self.counters[place];
        counter.key.clear();
        counter.key.extend_from_slice(key);
        (counter.reads, counter.writes, self.fingerprints[place]) = (0, 0, fingerprint);
        place
    }

    /// The place of the last of the lightest counters. Weights only rise between two halvings, so each search continues the one before.
    fn find_lightest(&mut self) -> usize {
        loop {
            let (least, end) = self.lightest;
            if let Some(place) = self.weights[..end].iter().rposition(|weight| *weight == least) {
                self.lightest.1 = place + 1;
                return place;
            }
            self.lightest = (self.weights.iter().copied().min().unwrap_or(0), self.weights.len());
        }
    }

    pub(super) fn tick(&mut self, now: Instant) {
        let (at, _) = *self.halved.get_or_insert((now, Duration::ZERO));
        if now.saturating_duration_since(at) < HALF_LIFE {
            return;
        }
        self.halved = Some((now, self.covered(now) / 2));
        self.lightest = (0, 0);
        for (counter, weight) in self.counters.iter_mut().zip(&mut self.weights) {
            (counter.reads, counter.writes, *weight) = (counter.reads / 2, counter.writes / 2, *weight / 2);
        }
    }

    fn covered(&self, now: Instant) -> Duration {
        let covered = |(at, before)| now.saturating_duration_since(at) + before;
        self.halved.map_or(Duration::ZERO, covered)
    }

    pub(super) fn encode(&self, now: Instant, shard_of: impl Fn(u8, &[u8]) -> u16, out: &mut BytesMut) {
        let is_reported = |counter: &&Counter| counter.is_confirmed && counter.reads + counter.writes >= ONE / 2;
        let mut counters: Vec<&Counter> = self.counters.iter().filter(is_reported).collect();
        counters.sort_by_key(|counter| std::cmp::Reverse(counter.reads + counter.writes));
        let covered_ms = (self.covered(now).as_millis() as u64).max(1_000);
        let per_ks = |weight: u64| weight.saturating_mul(1_000_000 / ONE) / covered_ms;
        for counter in counters.into_iter().take(REPORTED) {
            HotKey {
                shard: shard_of(counter.database, &counter.key),
                reads_per_ks: per_ks(counter.reads),
                writes_per_ks: per_ks(counter.writes),
                key: Key::new(&counter.key),
            }
            .encode(out);
            Detail::of_database(counter.database).encode(out);
        }
    }
}

/// FNV-1a of a key's end, where keys usually differ. A collision costs one comparison.
fn fingerprint(key: &[u8]) -> u32 {
    let tail = key.iter().rev().take(32);
    tail.fold(key.len() as u32, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use generation_proto::diagnostics::Report;
    use generation_raft::testing::Bench;

    use super::*;

    #[test]
    fn a_new_key_always_replaces_a_lightest_one() {
        let start = Bench::new().ambient().now();
        let mut hot = HotKeys::default();
        for number in 0..20_000_u64 {
            hot.tick(start + Duration::from_millis(2 * number));
            let key = (number * number % 997).to_le_bytes();
            hot.count((0, &key), 1 + number % 3, false);
            if hot.counters.len() == COUNTERS {
                let place = hot.find_lightest();
                assert_eq!(Some(&hot.weights[place]), hot.weights.iter().min(), "after {number}");
            }
        }
    }

    #[test]
    fn a_hot_key_stands_out_of_a_scan_and_fades_when_it_is_left_alone() {
        let start = Bench::new().ambient().now();
        let at = |second| start + Duration::from_secs(second);
        let report = |hot: &HotKeys, second| {
            let mut out = BytesMut::new();
            hot.encode(at(second), |_, _| 0, &mut out);
            Report::decode(&out).unwrap().hot
        };
        let mut hot = HotKeys::default();
        for second in 0..35 {
            hot.tick(at(second));
            for number in 0..250 {
                match number % 50 {
                    0 => hot.count((0, b"hot"), 100, number == 0),
                    _ => hot.count((0, format!("{second}/{number}").as_bytes()), 100, false),
                }
            }
        }
        let [key] = &report(&hot, 35)[..] else { panic!() };
        assert_eq!(
            (&key.key.head[..], key.reads_per_ks, key.writes_per_ks),
            (&b"hot"[..], 400_000, 100_000)
        );
        (35..200).for_each(|second| hot.tick(at(second)));
        assert_eq!(report(&hot, 200), []);
    }
}
