use std::time::Duration;

use super::*;
use crate::compare::{CompareSettings, Comparison, RowResult};
use crate::engine::{Distribution, Mode, RunSettings};
use crate::report::FORMAT;
use crate::result::{ClassResult, RunResult, Verdict};
use crate::schedule::Arrival;
use crate::system::Environment;
use crate::workload::{Class, WorkloadSpec};

/// A run of 2,000 gets that each took `latency_us`.
fn run(latency_us: u64) -> RunResult {
    let mut times = Distribution::default();
    times.record(latency_us * 1_000, 2_000);
    RunResult {
        classes: vec![ClassResult::new(Class::Get, &times, &times)],
        completed: 2_000,
        hits: 2_000,
        rate_per_s: 1_000.0,
        ..RunResult::empty("x", &WorkloadSpec::default(), &RunSettings::default())
    }
}

fn report(runs: Vec<RunResult>) -> Report {
    Report::Runs {
        format: FORMAT,
        environment: Box::new(Environment::capture()),
        runs,
    }
}

fn side(latencies_us: &[u64], change: impl Fn(&mut RunResult)) -> Vec<Report> {
    let one = |latency_us: &u64| {
        let mut run = run(*latency_us);
        change(&mut run);
        report(vec![run])
    };
    latencies_us.iter().map(one).collect()
}

fn usual() -> Vec<Report> {
    side(&[98, 100, 102], |_| ())
}

/// The verdicts on the figures with a label.
fn verdicts(diff: &Diff, label: &str) -> Vec<String> {
    let figures = diff.figures().filter(|(_, figure)| figure.label == label);
    figures.map(|(_, figure)| figure.judgement.to_string()).collect()
}

fn meets(diff: &Diff, limit: &str) -> bool {
    diff.breach(&limit.parse().unwrap()).is_none()
}

#[test]
fn a_change_is_claimed_only_beyond_the_noise_of_enough_runs_and_operations() {
    for (latencies_us, verdict) in [
        (&[128, 130, 132][..], "worse"),
        (&[70, 71, 72], "better"),
        (&[101, 103, 105], "within the noise"),
        (&[110, 130, 190], "within the noise"),
        (&[200, 200], "no verdict: too few runs"),
    ] {
        let diff = Diff::new(&usual(), &side(latencies_us, |_| ())).unwrap();
        assert_eq!(verdicts(&diff, "get p99"), [verdict], "{diff}");
        for sparse in ["get p99.9", "get max"] {
            assert_eq!(verdicts(&diff, sparse), ["no verdict: too few operations"], "{diff}");
        }
    }
    let faster = side(&[98, 100, 102], |run| run.rate_per_s *= 2.0);
    assert_eq!(
        verdicts(&Diff::new(&usual(), &faster).unwrap(), "operations/s"),
        ["better"]
    );
}

#[test]
fn different_work_leads_and_withholds_every_verdict() {
    type Change = fn(&mut RunResult);
    let changes: [(Change, &str); 6] = [
        (|run| run.workload.keys = 5, "keys: 1000000 -> 5"),
        (|run| run.settings.connections = 2, "connections: 8 -> 2"),
        (|run| run.client.exactly_once = true, "client: "),
        (|run| run.misses = 2_000, "hit ratio: 100.00 % -> 50.00 %"),
        (
            |run| run.failures = [("busy".to_owned(), 500)].into(),
            "failed: 0.00 % -> 20.00 %",
        ),
        (|run| run.interrupted = true, "a run after is invalid"),
    ];
    for (change, line) in changes {
        let diff = Diff::new(&usual(), &side(&[9, 10, 11], change)).unwrap();
        assert!(
            diff.to_string().starts_with(&format!("DIFFERENT WORK:\n  {line}")),
            "{diff}"
        );
        assert!(
            diff.figures()
                .all(|(_, figure)| figure.judgement == Judgement::DifferentWork)
        );
        assert!(!meets(&diff, "1000%"));
    }
    let reseeded = side(&[98, 100, 102], |run| (run.workload.seed, run.misses) = (7, 3));
    assert!(meets(&Diff::new(&usual(), &reseeded).unwrap(), "0%"));
}

#[test]
fn a_limit_is_met_only_by_figures_with_a_verdict_that_are_not_worse_by_more() {
    let diff = Diff::new(&usual(), &side(&[128, 130, 132], |_| ())).unwrap();
    for limit in ["35%", "p99=35%", "GET.p50 = 35 %", "rate=0%"] {
        assert!(meets(&diff, limit), "{limit}: {diff}");
    }
    for limit in [
        "25%",
        "get.p99=25%",
        "p99.9=99%",
        "get.p99.9=99%",
        "put.p50=99%",
        "cpu=99%",
    ] {
        assert!(!meets(&diff, limit), "{limit}: {diff}");
    }
    assert!(!meets(&Diff::new(&usual()[..1], &usual()[..1]).unwrap(), "99%"));
    let unchanged = Diff::new(&usual(), &usual()).unwrap();
    let is_doubted = |limit: &str| unchanged.doubt(&limit.parse().unwrap()).is_some();
    assert_eq!(["p50=2%", "p50=20%"].map(is_doubted), [true, false], "{unchanged}");
    for malformed in ["10", "p98=1%", "max=1%", "get.rate=1%", "getp99=1%", "p99=-1%", "NaN%"] {
        assert!(malformed.parse::<Limit>().is_err(), "{malformed}");
    }
}

#[test]
fn a_percentile_that_comes_to_fall_on_failures_is_worse() {
    let add_failures = |run: &mut RunResult| {
        let mut times = run.latency();
        (0..40).for_each(|_| times.record_failure(None));
        run.classes = vec![ClassResult::new(Class::Get, &times, &times)];
    };
    let failing = side(&[98, 100, 102], add_failures);
    for (before, after, verdict) in [
        (&usual(), &failing, "worse"),
        (&failing, &usual(), "better"),
        (&failing, &failing, "no verdict: failures"),
    ] {
        assert_eq!(verdicts(&Diff::new(before, after).unwrap(), "get p99"), [verdict]);
    }
}

/// Three sweeps through rates, of which the last fails. A step's latency in microseconds is its rate.
fn sweeps(rates_per_s: &[u64], bound: &str) -> Vec<Report> {
    let step = |rate: &u64| {
        let mut run = run(*rate);
        run.rate_per_s = *rate as f64;
        run.settings.mode = Mode::Open {
            rate_per_s: run.rate_per_s,
            arrival: Arrival::Poisson,
        };
        let fails = Some(rate) == rates_per_s.last();
        run.verdict = Some(if fails { Verdict::Bad } else { Verdict::Good });
        run.bound = Some(bound.to_owned());
        run
    };
    vec![report(rates_per_s.iter().map(step).collect()); 3]
}

#[test]
fn sweeps_are_compared_at_their_knees_and_at_equal_rates() {
    let before = sweeps(&[100, 200, 400, 800], "p99 <= 1 ms");
    let diff = Diff::new(&before, &sweeps(&[200, 400], "p99 <= 1 ms")).unwrap();
    assert_eq!(verdicts(&diff, "operations/s"), ["worse", "within the noise"], "{diff}");
    assert_eq!(verdicts(&diff, "get p50"), ["within the noise"], "{diff}");
    let diff = Diff::new(&before, &sweeps(&[200, 400], "p99 <= 2 ms")).unwrap();
    assert!(diff.to_string().starts_with("DIFFERENT WORK:\n  bound: "), "{diff}");
    assert!(Diff::new(&before, &usual()).is_err());
}

/// A comparison of three rounds, in which each server has its latency.
fn comparison(servers: &[(&str, u64)]) -> [Report; 1] {
    let round = |jitter_us: u64| {
        let runs = servers.iter().chain(&servers[..1]);
        runs.map(|(_, latency_us)| run(latency_us + jitter_us)).collect()
    };
    let row = "get:8x1".parse().unwrap();
    let comparison = Comparison {
        environment: Environment::capture(),
        settings: CompareSettings {
            rows: vec![row],
            rounds: 3,
            duration: Duration::ZERO,
            warmup: Duration::ZERO,
            workload: WorkloadSpec::default(),
            client_cpus: Vec::new(),
            server_cpus: Vec::new(),
            read_back: false,
            rate_per_s: None,
            variants: Vec::new(),
        },
        servers: servers.iter().map(|(name, _)| (*name).to_owned()).collect(),
        footprints: Vec::new(),
        rows: vec![RowResult {
            row,
            rounds: (0..3).map(round).collect(),
        }],
        partial: Vec::new(),
        error: None,
        interrupted: false,
    };
    [Report::Comparison {
        format: FORMAT,
        comparison: Box::new(comparison),
    }]
}

#[test]
fn the_rounds_of_a_comparison_are_repetitions_and_servers_are_matched_by_name() {
    let before = comparison(&[("a", 100), ("b", 500)]);
    let diff = Diff::new(&before, &comparison(&[("b", 500), ("a", 200)])).unwrap();
    assert_eq!(verdicts(&diff, "get p50"), ["worse", "within the noise"], "{diff}");
    let diff = Diff::new(&before, &comparison(&[("a", 100)])).unwrap();
    let lead = "DIFFERENT WORK:\n  not measured in a report after (GET 8x1 b)";
    assert!(diff.to_string().starts_with(lead), "{diff}");
}
