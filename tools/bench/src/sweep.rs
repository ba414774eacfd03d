//! The highest rate at which a percentile stays under a bound: the knee of the latency curve.
//!
//! Doubles the rate until runs break the bound (or the generator falls behind), then halves the gap between
//! the last good and the first bad rate until it is small enough. A generator that falls behind at every rate is no finding about the
//! server: the search ends, and says so. After the search, a sweep can go on past saturation.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::BenchError;
use crate::engine::{Mode, Progress, RunContext, RunSettings, run};
use crate::measurement::operations_needed;
use crate::result::{RunResult, Verdict};
use crate::schedule::Arrival;
use crate::system::Probe;
use crate::target::Connector;
use crate::workload::WorkloadSpec;

/// What the knee is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SweepSettings {
    /// First rate tried, in operations a second.
    pub start_per_s: f64,
    /// No rate above this one is tried.
    pub max_per_s: f64,
    /// No rate below this one is tried: its runs have too few operations for a percentile.
    pub min_per_s: f64,
    /// Percentile of latency that is bounded, such as 99.9.
    pub percentile: f64,
    /// Bound on that percentile, in microseconds.
    pub bound_us: f64,
    /// The gap between good and bad at which to stop (0.05 = 5 %).
    pub precision: f64,
    /// How arrivals are spaced.
    pub arrival: Arrival,
    /// Whether to raise the rate after the search, until the server is offered twice what it can serve.
    pub past_saturation: bool,
}

/// Everything outside the workload that a sweep needs.
pub struct SweepContext<'a> {
    /// Set from outside to end the sweep early.
    pub stop: &'a AtomicBool,
    /// Reads the server's processor time, where its processes are known.
    pub probe: Option<&'a dyn Probe>,
    /// Called once an interval of each run.
    pub progress: &'a mut dyn FnMut(Progress),
}

impl SweepSettings {
    /// The bounded percentile of a run, in microseconds.
    pub fn latency_us(&self, result: &RunResult) -> f64 {
        result.latency_us(self.percentile / 100.0)
    }

    /// Judges one run.
    pub fn judge(&self, result: &RunResult) -> Verdict {
        if !result.invalid.is_empty() {
            return Verdict::GeneratorTooSlow;
        }
        let good = result.error.is_none() && result.failed() == 0 && self.latency_us(result) <= self.bound_us;
        if good { Verdict::Good } else { Verdict::Bad }
    }

    /// The next rate to try, from the best good and the least bad one so far; `None` when the knee is found.
    pub fn next(&self, good: Option<f64>, bad: Option<f64>) -> Option<f64> {
        let next = match (good, bad) {
            (None, None) => self.start_per_s.max(self.min_per_s).min(self.max_per_s),
            (Some(good), None) => (good * 2.0).min(self.max_per_s),
            (None, Some(bad)) => bad / 2.0,
            (Some(good), Some(bad)) => {
                if bad / good - 1.0 <= self.precision {
                    return None;
                }
                f64::midpoint(good, bad)
            }
        };
        let known = good.is_some() || bad.is_some();
        (!(known && next < self.min_per_s) && good.is_none_or(|good| next > good)).then_some(next)
    }

    /// The lowest rate whose runs of `seconds` have a `percentile` worth the name: ten operations beyond it.
    pub fn lowest(seconds: f64, percentile: f64) -> f64 {
        (operations_needed(percentile / 100.0) / seconds).max(1.0)
    }
}

/// Rates in a row at which the generator fell behind, before any good one, that end the search.
const MAX_BEHIND: u32 = 2;

/// What a search has found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Found {
    /// Every run in the order made.
    pub runs: Vec<RunResult>,
    /// The fastest rate that stayed under the bound.
    pub knee_per_s: Option<f64>,
    /// Why the slowest of the rates above it did not; `None` where none was tried.
    pub limit: Option<Verdict>,
}

impl Found {
    /// The run that passed at the knee.
    pub fn knee_mut(&mut self) -> Option<&mut RunResult> {
        let is_knee = |mode| matches!(mode, Mode::Open { rate_per_s, .. } if Some(rate_per_s) == self.knee_per_s);
        self.runs.iter_mut().rfind(|run| is_knee(run.settings.mode))
    }
}

/// What a search came to, in a sentence.
///
/// `good` is the fastest rate that stayed under the bound, `limit` why the slowest of the rates above it did not.
pub fn conclusion(target: &str, percentile: f64, bound: &str, good: Option<&str>, limit: Option<Verdict>) -> String {
    match (good, limit) {
        (Some(good), Some(Verdict::Bad)) => {
            format!("{target}: p{percentile} stays under {bound} up to {good} operations/s")
        }
        (Some(good), _) => format!(
            "{target}: p{percentile} stays under {bound} up to at least {good} operations/s; the generator reached its limit (--threads, --max-rate)"
        ),
        (None, Some(Verdict::GeneratorTooSlow)) => format!(
            "no result for {target}: the generator fell behind at every rate; is the machine busy? Give the client a \
             dedicated core (--client-cpus)"
        ),
        (None, _) => format!(
            "{target}: p{percentile} is over {bound} at every rate tried; lower rates give too few samples per run (raise --seconds)"
        ),
    }
}

/// Each repetition of a step lasts so many times as long as the run before it.
const REPEAT_FACTOR: u32 = 3;
/// A generator that is late for a larger share of its sends is overloaded, not stalled, so a longer run would not help.
const MAX_STALLED_SHARE: f64 = 0.1;
/// Ratio between two rates past the knee.
const OVERLOAD_STEP: f64 = 1.5;
/// A sweep past saturation ends when it offers this multiple of the highest rate of successes.
const OVERLOAD_FACTOR: f64 = 2.0;

/// Whether a step is repeated after its run number `runs`. In a longer run, one stall of the machine has less weight.
fn is_repeated(verdict: Verdict, late_share: f64, runs: u32) -> bool {
    match verdict {
        Verdict::Good => false,
        Verdict::GeneratorTooSlow if late_share <= MAX_STALLED_SHARE => runs < 3,
        Verdict::Bad | Verdict::GeneratorTooSlow => runs < 2,
    }
}

/// Whether the generator could not offer the run's rate. A saturated server holds most operations back, so the share is of all of them.
fn overloads_generator(run: &RunResult) -> bool {
    let operations = run.lateness.sends + run.lateness.held;
    !run.invalid.is_empty() && run.lateness.late as f64 > MAX_STALLED_SHARE * operations as f64
}

/// Runs until the knee is found, and past it if asked. The last and longest run at a rate decides about that rate.
pub fn sweep(
    connector: &dyn Connector,
    spec: &WorkloadSpec,
    settings: &RunSettings,
    sweep: &SweepSettings,
    context: SweepContext<'_>,
    each: impl FnMut(&RunResult, Verdict),
) -> Result<Found, BenchError> {
    let SweepContext { stop, probe, progress } = context;
    let mut spec = spec.clone();
    let measure = |settings: &RunSettings| {
        let context = RunContext {
            probe,
            ..RunContext::plain(stop, &mut *progress)
        };
        let result = run(connector, &spec, settings, context);
        // With the same seed, a step would ask for the very keys that the last one has brought into a cache.
        spec.seed = spec.seed.wrapping_add(1);
        result
    };
    sweep_with(measure, settings, sweep, stop, each)
}

/// [`sweep`] with the caller's own way to make a run, such as on several hosts.
pub fn sweep_with<E>(
    mut measure: impl FnMut(&RunSettings) -> Result<RunResult, E>,
    settings: &RunSettings,
    sweep: &SweepSettings,
    stop: &AtomicBool,
    mut each: impl FnMut(&RunResult, Verdict),
) -> Result<Found, E> {
    let duration = settings.duration;
    // Returns the verdict on a rate, or `None` if the sweep was stopped or has lost its target.
    let mut try_rate = |rate_per_s, is_past_knee: bool, runs: &mut Vec<RunResult>| -> Result<_, E> {
        let mut settings = RunSettings {
            mode: Mode::Open {
                rate_per_s,
                arrival: sweep.arrival,
            },
            ..settings.clone()
        };
        // A backlog grows with time, so a step past the knee lasts as long as the repeated ones that it is drawn beside.
        let mut made = u32::from(is_past_knee);
        loop {
            settings.duration = duration.saturating_mul(REPEAT_FACTOR.pow(made));
            let mut result = measure(&settings)?;
            let verdict = sweep.judge(&result);
            result.verdict = Some(verdict);
            result.bound = Some(format!("p{}<={}us", sweep.percentile, sweep.bound_us));
            made += 1;
            let over = result.error.is_some() || stop.load(Ordering::Relaxed);
            let repeats = is_repeated(verdict, result.lateness.late_share(), made);
            each(&result, verdict);
            runs.push(result);
            if over || !repeats {
                return Ok((!over).then_some(verdict));
            }
        }
    };
    let mut found = Found::default();
    let mut bad = None;
    let mut behind = 0;
    while let Some(rate_per_s) = sweep.next(found.knee_per_s, bad) {
        let Some(verdict) = try_rate(rate_per_s, false, &mut found.runs)? else {
            return Ok(found);
        };
        if verdict == Verdict::Good {
            found.knee_per_s = Some(rate_per_s);
        } else {
            (bad, found.limit) = (Some(rate_per_s), Some(verdict));
        }
        behind = if verdict == Verdict::GeneratorTooSlow {
            behind + 1
        } else {
            0
        };
        if behind >= MAX_BEHIND && found.knee_per_s.is_none() {
            return Ok(found);
        }
    }
    let Some(mut rate_per_s) = bad.filter(|_| sweep.past_saturation) else {
        return Ok(found);
    };
    while rate_per_s < sweep.max_per_s {
        rate_per_s = (rate_per_s * OVERLOAD_STEP).min(sweep.max_per_s);
        let verdict = try_rate(rate_per_s, true, &mut found.runs)?;
        let peak_per_s = found.runs.iter().map(|run| run.rate_per_s).fold(0.0, f64::max);
        let is_at_limit = found.runs.last().is_some_and(overloads_generator);
        if verdict.is_none() || is_at_limit || rate_per_s >= OVERLOAD_FACTOR * peak_per_s {
            break;
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::Distribution;
    use crate::result::ClassResult;
    use crate::workload::Class;

    #[test]
    fn only_the_chosen_percentile_is_bounded() {
        let mut latency = Distribution::default();
        latency.record(1_000_000, 995);
        latency.record(50_000_000, 5);
        let mut result = RunResult::empty("x", &WorkloadSpec::default(), &RunSettings::default());
        result.classes.push(ClassResult::new(Class::Get, &latency, &latency));
        for (percentile, verdict) in [(99.0, Verdict::Good), (99.9, Verdict::Bad)] {
            let settings = SweepSettings {
                start_per_s: 1.0,
                max_per_s: 1.0,
                min_per_s: 1.0,
                percentile,
                bound_us: 10_000.0,
                precision: 0.05,
                arrival: Arrival::Poisson,
                past_saturation: false,
            };
            assert_eq!(settings.judge(&result), verdict);
        }
    }

    #[test]
    fn what_limits_the_generator_is_not_said_of_the_server() {
        let say = |good, limit| conclusion("x", 99.0, "1 ms", good, limit);
        assert!(say(Some("9 k"), Some(Verdict::Bad)).ends_with("up to 9 k operations/s"));
        assert!(say(Some("9 k"), Some(Verdict::GeneratorTooSlow)).contains("at least 9 k"));
        assert!(say(Some("9 k"), None).contains("at least 9 k"));
        assert!(say(None, Some(Verdict::GeneratorTooSlow)).contains("no result for x"));
        assert!(say(None, Some(Verdict::Bad)).contains("p99 is over 1 ms at every rate"));
    }

    #[test]
    fn the_search_closes_in_on_the_knee() {
        let settings = SweepSettings {
            start_per_s: 1_000.0,
            max_per_s: 1e6,
            min_per_s: 100.0,
            percentile: 99.9,
            bound_us: 1_000.0,
            precision: 0.05,
            arrival: Arrival::Poisson,
            past_saturation: false,
        };
        for knee in [150.0, 1_500.0, 77_000.0, 5e6] {
            let mut good = None;
            let mut bad = None;
            let mut steps = 0;
            while let Some(rate) = settings.next(good, bad) {
                if rate <= knee {
                    good = Some(rate);
                } else {
                    bad = Some(rate);
                }
                steps += 1;
                assert!(steps < 40, "no end at {knee}");
            }
            let found: f64 = good.unwrap();
            let expected: f64 = if knee > 1e6 { 1e6 } else { knee };
            assert!(found <= expected && found >= expected * 0.94, "{found} for {expected}");
        }
        assert_eq!(settings.next(None, Some(199.0)), None);
        assert_eq!(settings.next(None, Some(200.0)), Some(100.0));
    }

    #[test]
    fn a_rate_without_operations_beyond_its_percentile_is_not_tried() {
        assert!((SweepSettings::lowest(2.0, 99.9) - 5_000.0).abs() < 1e-9);
        assert!((SweepSettings::lowest(2.0, 99.0) - 500.0).abs() < 1e-9);
        let settings = SweepSettings {
            start_per_s: 10.0,
            max_per_s: 1e6,
            min_per_s: SweepSettings::lowest(2.0, 99.9),
            percentile: 99.9,
            bound_us: 1_000.0,
            precision: 0.05,
            arrival: Arrival::Poisson,
            past_saturation: false,
        };
        assert_eq!(settings.next(None, None), Some(5_000.0));
        assert_eq!(settings.next(None, Some(5_000.0)), None);
    }

    #[test]
    fn only_an_overloaded_generator_ends_a_sweep_before_saturation() {
        let sweep = SweepSettings {
            start_per_s: 1_000.0,
            max_per_s: 1e6,
            min_per_s: 100.0,
            percentile: 99.0,
            bound_us: 1_000.0,
            precision: 1.0,
            arrival: Arrival::Poisson,
            past_saturation: true,
        };
        // The server takes 3,000 a second. Above the first rate, so many of 100 sends are late.
        for (late, held, last_rate) in [(5, 0, 6_750.0), (50, 900, 6_750.0), (50, 0, 3_000.0)] {
            let mut offered = 0.0;
            let measure = |settings: &RunSettings| {
                let Mode::Open { rate_per_s, .. } = settings.mode else {
                    return Err("a closed loop");
                };
                offered = rate_per_s;
                let mut run = RunResult::empty("x", &WorkloadSpec::default(), settings);
                run.rate_per_s = rate_per_s.min(3_000.0);
                if rate_per_s > sweep.start_per_s {
                    (run.lateness.sends, run.lateness.late, run.lateness.held) = (100, late, held);
                }
                run.invalid = run.lateness.verdict(&settings.lateness).into_iter().collect();
                Ok(run)
            };
            let stop = AtomicBool::new(false);
            sweep_with(measure, &RunSettings::default(), &sweep, &stop, |_, _| {}).unwrap();
            assert!((offered - last_rate).abs() < 1.0, "{late}, {held}: {offered}");
        }
    }

    #[test]
    fn a_stalled_generator_gets_more_runs_than_an_overloaded_one() {
        let runs = |verdict, late_share| (1..10).find(|runs| !is_repeated(verdict, late_share, *runs));
        assert_eq!(runs(Verdict::Good, 0.0), Some(1));
        assert_eq!(runs(Verdict::Bad, 0.0), Some(2));
        assert_eq!(runs(Verdict::GeneratorTooSlow, 0.011), Some(3));
        assert_eq!(runs(Verdict::GeneratorTooSlow, 0.9), Some(2));
    }
}
