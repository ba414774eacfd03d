//! Percentiles against a server whose delays, refusals and timeouts are known.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use generation_bench::engine::{Mode, RunContext, RunSettings, run};
use generation_bench::merge::merge;
use generation_bench::report::{FORMAT, Report, diff, html, table};
use generation_bench::result::RunResult;
use generation_bench::schedule::Arrival;
use generation_bench::system::Environment;
use generation_bench::target::resp::RespConnector;
use generation_bench::workload::WorkloadSpec;

/// Of a batch of 100 requests, refuses 3 at once, answers 49 after 20 ms and 46 after 200 ms, and never answers 2.
fn serve(mut stream: TcpStream) -> std::io::Result<u64> {
    stream.set_nodelay(true)?;
    stream.read_exact(&mut [0; 100 * crate::harness::GET_LEN])?;
    for (count, reply, pause_ms) in [(3, "-TRYAGAIN\r\n", 0), (49, "$-1\r\n", 20), (46, "$-1\r\n", 180)] {
        std::thread::sleep(Duration::from_millis(pause_ms));
        stream.write_all(reply.repeat(count).as_bytes())?;
    }
    std::io::copy(&mut stream, &mut std::io::sink())
}

fn measure(settings: RunSettings) -> RunResult {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let connector = RespConnector {
        addr: listener.local_addr().unwrap().to_string(),
        tls: None,
        cluster: false,
    };
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(|| serve(stream?));
        }
    });
    let settings = RunSettings {
        warmup: Duration::ZERO,
        duration: Duration::from_millis(100),
        spin: false,
        ..settings
    };
    let stop = AtomicBool::new(false);
    let mut progress = |_| {};
    let context = RunContext {
        keep_operations: true,
        ..RunContext::plain(&stop, &mut progress)
    };
    run(&connector, &WorkloadSpec::default(), &settings, context).unwrap()
}

fn check_known_percentiles(generators: usize, threads: usize) {
    let settings = RunSettings {
        connections: 3 / generators,
        mode: Mode::Closed {
            depth: 100,
            window: false,
        },
        operations: Some(300 / generators as u64),
        drain: Duration::from_secs(3),
        threads,
        ..RunSettings::default()
    };
    let result = std::thread::scope(|scope| {
        let running: Vec<_> = (0..generators)
            .map(|_| scope.spawn(|| measure(settings.clone())))
            .collect();
        merge(running.into_iter().map(|generator| generator.join().unwrap())).unwrap()
    });
    let successes = result.ended.iter().filter(|ended| ended.failure.is_none());
    let mut times_ns: Vec<_> = successes.map(|ended| ended.ended_ns - ended.intended_ns).collect();
    times_ns.sort_unstable();
    // A busy machine can only add to a delay, so the upper bound is the time of the operation with that rank.
    // Without the failures, the median would be among the short delays.
    for (percentile, delay_us) in [(1, 20e3), (49, 20e3), (50, 200e3), (95, 200e3)] {
        let reported_us = result.latency_us(percentile as f64 / 100.0);
        let exact_us = times_ns[percentile * 3 - 1] as f64 / 1e3;
        assert!(reported_us >= delay_us, "p{percentile}: {reported_us}");
        assert!(
            (reported_us / exact_us - 1.0).abs() < 0.002,
            "p{percentile}: {reported_us}, not {exact_us}"
        );
    }
    assert!(result.latency_us(0.951).is_infinite());

    let json = serde_json::to_value(&result).unwrap();
    for latency in [&json["classes"][0]["latency"], &json["intervals"][0]["latency"]] {
        assert_eq!(
            latency["count"], 291,
            "the released fields hold successes and unanswered operations"
        );
        assert!(latency["p99_us"].is_f64());
        let all = &latency["with_failures"];
        assert!(all["count"] == 300 && all["failed"] == 15, "{all}");
        assert!(all["p90_us"].is_f64() && all["p99_us"].is_null(), "{all}");
    }
    let report = Report::Runs {
        format: FORMAT,
        environment: Box::new(Environment::capture()),
        runs: vec![serde_json::from_value(json).unwrap()],
    };
    let lead = "FAILED: 15 of 300 operations (5.00 %) on redis: 9 unavailable, 6 unanswered";
    let text = table::report(&report);
    assert!(text.starts_with(lead), "{text}");
    assert_eq!(text.matches("failed |").count(), 5, "the mean, and p99 to max: {text}");
    let page = html::render(&report).unwrap();
    assert!(page.find(lead).unwrap() < page.find("<h2>").unwrap());
    let side = [report];
    let text = diff::Diff::new(&side, &side).unwrap().to_string();
    assert_eq!(text.matches("failed ->").count(), 3, "{text}");
}

#[test]
fn one_generator_reports_the_known_percentiles() {
    check_known_percentiles(1, 1);
}

#[test]
fn three_threads_report_the_known_percentiles() {
    check_known_percentiles(1, 3);
}

#[test]
fn three_merged_generators_report_the_known_percentiles() {
    check_known_percentiles(3, 1);
}

#[test]
fn unsent_operations_are_failures_without_a_service_time() {
    let result = measure(RunSettings {
        mode: Mode::Open {
            rate_per_s: 1_000.0,
            arrival: Arrival::Constant,
        },
        connections: 3,
        max_in_flight: 3,
        drain: Duration::ZERO,
        ..RunSettings::default()
    });
    assert_eq!((result.failures["unanswered"], result.unfinished), (100, 100));
    assert!(result.unsent >= 97, "{}", result.unsent);
    let service = &result.classes[0].service;
    assert_eq!(service.count, 100 - result.unsent);
    assert_eq!(service.distribution().failed(), 100);
    assert!(table::failures(&result).contains(&format!("redis: {} unsent", result.unsent)));
}
