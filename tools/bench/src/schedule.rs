//! When the next operation is due in an open loop, and how late the generator was.
//!
//! Owns the arrival process and the account of lateness. An arrival is a function of the rate and the
//! seed alone: it never waits for a reply, so a stalled server cannot slow it down ("coordinated
//! omission", Gil Tene). Nothing here reads a clock.

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand_distr::{Distribution, Exp1};
use serde::{Deserialize, Serialize};

use crate::part::Part;

/// How the gaps between arrivals are distributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Arrival {
    /// Evenly spaced.
    Constant,
    /// Exponentially distributed gaps: independent users.
    Poisson,
}

/// Keys and sizes are drawn from the same seed; without a stream of their own, gaps would go together with them.
const ARRIVALS: u64 = 0x6172_7269_7661_6c73;

/// An endless sequence of intended send times.
#[derive(Debug)]
pub struct Schedule {
    arrival: Arrival,
    gap_ns: f64,
    /// Kept as a float so that gaps below a nanosecond do not round to a wrong rate.
    next_ns: f64,
    rng: SmallRng,
}

impl Schedule {
    /// Arrivals at `rate_per_s` from `start_ns` on, both on the run's clock.
    ///
    /// # Panics
    /// If the rate is not a positive finite number; the command line refuses it before.
    pub fn new(arrival: Arrival, rate_per_s: f64, start_ns: u64, seed: u64) -> Self {
        assert!(rate_per_s.is_finite() && rate_per_s > 0.0, "the rate must be positive");
        Self {
            arrival,
            gap_ns: 1e9 / rate_per_s,
            next_ns: start_ns as f64,
            rng: SmallRng::seed_from_u64(seed ^ ARRIVALS),
        }
    }

    /// The arrivals of one of several threads, each at `rate_per_s`, which together form one process of the same kind.
    ///
    /// # Panics
    /// As [`Self::new`].
    pub fn of_stream(arrival: Arrival, rate_per_s: f64, start_ns: u64, seed: u64, stream: Part) -> Self {
        let mut schedule = Self::new(arrival, rate_per_s, start_ns, stream.seed(seed));
        match arrival {
            // Threads start at different moments, so their turns are counted from the zero of the run's clock.
            Arrival::Constant => {
                let turn = stream.index as f64 / stream.count as f64;
                schedule.next_ns = ((schedule.next_ns / schedule.gap_ns - turn).ceil() + turn) * schedule.gap_ns;
            }
            // Otherwise all threads would send at their start.
            Arrival::Poisson => {
                schedule.pop_ns();
            }
        }
        schedule
    }

    /// The intended time of the next operation.
    #[inline]
    #[allow(clippy::cast_sign_loss, reason = "time never runs below zero: gaps are not negative")]
    pub fn peek_ns(&self) -> u64 {
        self.next_ns as u64
    }

    /// Takes the next operation's intended time and moves to the one after.
    #[inline]
    pub fn pop_ns(&mut self) -> u64 {
        let due_ns = self.peek_ns();
        let gaps: f64 = match self.arrival {
            Arrival::Constant => 1.0,
            Arrival::Poisson => Exp1.sample(&mut self.rng),
        };
        self.next_ns += gaps * self.gap_ns;
        due_ns
    }
}

/// What the generator may owe to its schedule before a run is worth nothing.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LatenessLimit {
    /// A send later than this after its intended time counts as late.
    pub late_after_ns: u64,
    /// The run is invalid when more than this share of its sends was late.
    pub max_share: f64,
}

impl Default for LatenessLimit {
    fn default() -> Self {
        Self {
            late_after_ns: 1_000_000,
            max_share: 0.01,
        }
    }
}

/// The generator's own lateness: time between an operation's intended and actual send.
///
/// Operations held back because the target left too many unanswered are counted apart: that delay is
/// the target's, and is part of its latency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lateness {
    /// Operations sent on the generator's own time.
    pub sends: u64,
    /// Those of them sent later than [`LatenessLimit::late_after_ns`].
    pub late: u64,
    /// The largest lateness seen, in nanoseconds.
    pub max_ns: u64,
    /// Operations held back because the bound of unanswered operations was reached.
    pub held: u64,
}

impl Lateness {
    /// Accounts one send.
    #[inline]
    pub fn record(&mut self, limit: &LatenessLimit, intended_ns: u64, now_ns: u64, held: bool) {
        if held {
            self.held += 1;
            return;
        }
        let late_ns = now_ns.saturating_sub(intended_ns);
        self.sends += 1;
        self.late += u64::from(late_ns > limit.late_after_ns);
        self.max_ns = self.max_ns.max(late_ns);
    }

    /// Adds another thread's account.
    pub fn merge(&mut self, other: &Self) {
        self.sends += other.sends;
        self.late += other.late;
        self.max_ns = self.max_ns.max(other.max_ns);
        self.held += other.held;
    }

    /// Share of sends that were late, 0 to 1.
    pub fn late_share(&self) -> f64 {
        if self.sends == 0 {
            0.0
        } else {
            self.late as f64 / self.sends as f64
        }
    }

    /// Why the run is invalid, if the generator fell behind.
    pub fn verdict(&self, limit: &LatenessLimit) -> Option<String> {
        (self.late_share() > limit.max_share).then(|| {
            format!(
                "the generator fell behind: {:.2} % of its sends were more than {:.1} ms late (at most {:.2} % allowed, \
                 worst {:.1} ms); lower the rate, add --threads, or give the client a dedicated core",
                self.late_share() * 100.0,
                limit.late_after_ns as f64 / 1e6,
                limit.max_share * 100.0,
                self.max_ns as f64 / 1e6,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constant_arrivals_keep_the_rate_over_many_sends() {
        let mut schedule = Schedule::new(Arrival::Constant, 3_000_000.0, 1_000, 7);
        let mut last = 0;
        for _ in 0..3_000_000 {
            last = schedule.pop_ns();
        }
        assert!((999_990_000..=1_000_001_000).contains(&last), "{last}");
    }

    #[test]
    fn poisson_arrivals_have_the_rate_and_the_variance_of_the_process() {
        let mut schedule = Schedule::new(Arrival::Poisson, 1_000.0, 0, 7);
        let mut last = 0_u64;
        let mut sum = 0.0;
        let mut squares = 0.0;
        for _ in 0..200_000 {
            let due = schedule.pop_ns();
            let gap = (due - last) as f64;
            last = due;
            sum += gap;
            squares += gap * gap;
        }
        let mean = sum / 200_000.0;
        let deviation = (squares / 200_000.0 - mean * mean).sqrt();
        assert!((mean / 1e6 - 1.0).abs() < 0.02, "mean {mean}");
        assert!((deviation / mean - 1.0).abs() < 0.02, "deviation {deviation}");
    }

    #[test]
    fn gaps_and_keys_are_independent() {
        let spec = crate::workload::WorkloadSpec::default();
        let mut gaps = Vec::new();
        let mut keys = Vec::new();
        for seed in 0..2_000 {
            let mut schedule = Schedule::new(Arrival::Poisson, 1_000.0, 0, seed);
            schedule.pop_ns();
            gaps.push(schedule.pop_ns() as f64);
            let spec = crate::workload::WorkloadSpec { seed, ..spec.clone() };
            keys.push(crate::workload::Workload::new(&spec, None, 0, 1).next_operation().key as f64);
        }
        let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
        let gap = mean(&gaps);
        let key = mean(&keys);
        let covariance: f64 = gaps.iter().zip(&keys).map(|(a, b)| (a - gap) * (b - key)).sum();
        let spread = |values: &[f64], mean: f64| values.iter().map(|value| (value - mean).powi(2)).sum::<f64>().sqrt();
        let correlation = covariance / (spread(&gaps, gap) * spread(&keys, key));
        assert!(correlation.abs() < 0.1, "{correlation}");
    }

    #[test]
    fn held_sends_do_not_count_as_late() {
        let limit = LatenessLimit::default();
        let mut lateness = Lateness::default();
        lateness.record(&limit, 0, 50_000_000, true);
        assert_eq!((lateness.sends, lateness.late, lateness.held), (0, 0, 1));
        assert!(lateness.verdict(&limit).is_none());
    }

    #[test]
    fn more_than_the_allowed_share_of_late_sends_is_a_verdict() {
        let limit = LatenessLimit::default();
        let mut lateness = Lateness::default();
        for i in 0..1_000_u64 {
            lateness.record(&limit, 0, if i < 11 { 1_000_001 } else { 1_000_000 }, false);
        }
        assert_eq!(lateness.late, 11);
        assert!(lateness.verdict(&limit).expect("a verdict").contains("fell behind"));
    }

    /// The gaps between the arrivals of four threads that start at different times, each at 250 a second.
    fn gaps_of_four_threads(arrival: Arrival) -> Vec<f64> {
        let mut all_ns = Vec::new();
        for index in 0..4 {
            let mut schedule =
                Schedule::of_stream(arrival, 250.0, 1 + 70_000 * index as u64, 0, Part { index, count: 4 });
            all_ns.extend(std::iter::repeat_with(|| schedule.pop_ns()).take_while(|due_ns| *due_ns < 100_000_000_000));
        }
        all_ns.sort_unstable();
        all_ns.windows(2).map(|pair| (pair[1] - pair[0]) as f64).collect()
    }

    #[test]
    fn the_arrivals_of_several_threads_form_one_process() {
        let gaps = gaps_of_four_threads(Arrival::Constant);
        assert!(gaps.iter().all(|gap| (gap - 1e6).abs() < 2.0), "{:?}", &gaps[..8]);
        let gaps = gaps_of_four_threads(Arrival::Poisson);
        let longer = gaps.iter().filter(|gap| **gap > 1e6).count() as f64 / gaps.len() as f64;
        assert!((longer - (-1.0_f64).exp()).abs() < 0.01, "{longer}");
    }
}
