//! A run goes on through the restart of a server, and ends if the server stays away.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use generation_bench::engine::{Mode, RunContext, RunSettings, run};
use generation_bench::report::{FORMAT, Report, html};
use generation_bench::result::RunResult;
use generation_bench::schedule::Arrival;
use generation_bench::system::Environment;
use generation_bench::target::Connector;
use generation_bench::target::memcached::{MemcachedConnector, MemcachedShards};
use generation_bench::target::reconnect::Recovery;
use generation_bench::workload::WorkloadSpec;

/// A memcached that misses every key. `serves` gets the number of each request, and closes its connection with `false`.
fn server(serves: impl Fn(u64) -> bool + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let requests = AtomicU64::new(0);
    let serve = move |stream: TcpStream| {
        for _ in BufReader::new(&stream).lines().map_while(Result::ok) {
            if !serves(requests.fetch_add(1, Ordering::Relaxed)) || (&stream).write_all(b"EN\r\n").is_err() {
                return;
            }
        }
    };
    std::thread::spawn(move || {
        std::thread::scope(|scope| {
            for stream in listener.incoming() {
                scope.spawn(|| serve(stream.unwrap()));
            }
        });
    });
    addr
}

fn single(addr: SocketAddr) -> Arc<dyn Connector> {
    Arc::new(MemcachedConnector {
        addr: addr.to_string(),
        tls: None,
    })
}

const OPEN: Mode = Mode::Open {
    rate_per_s: 500.0,
    arrival: Arrival::Constant,
};
const CLOSED: Mode = Mode::Closed { depth: 1, window: true };
const HOUR: Duration = Duration::from_hours(1);

fn measure(connector: &Arc<dyn Connector>, mode: Mode, limit: Duration, stop: &AtomicBool) -> RunResult {
    let settings = RunSettings {
        mode,
        connections: 2,
        warmup: Duration::ZERO,
        duration: HOUR,
        interval: Duration::from_millis(50),
        spin: false,
        punctual: false,
        ..RunSettings::default()
    };
    let recovery = Recovery::new(Arc::clone(connector), limit);
    let mut progress = |_| {};
    let context = RunContext {
        recovery: Some(&recovery),
        ..RunContext::plain(stop, &mut progress)
    };
    let result = run(&**connector, &WorkloadSpec::default(), &settings, context).unwrap();
    assert_eq!(result.sent + result.unsent, result.completed + result.failed());
    result
}

#[test]
fn a_run_goes_on_through_two_restarts_and_draws_its_hits() {
    for mode in [OPEN, CLOSED] {
        let stop = Arc::new(AtomicBool::new(false));
        let stopper = Arc::clone(&stop);
        let addr = server(move |request| {
            stopper.fetch_or(request == 600, Ordering::Relaxed);
            request != 20 && request != 300
        });
        let result = measure(&single(addr), mode, HOUR, &stop);
        assert_eq!(result.error, None);
        assert!(result.completed >= 300 && result.failures["connection_lost"] >= 2);
        assert!(result.failures["unavailable"] > 0);
        let events: Vec<_> = result.events.iter().map(|event| &event.text[..6]).collect();
        assert_eq!(events, ["lost m", "served", "lost m", "served"]);
        let page = html::render(&Report::Runs {
            format: FORMAT,
            environment: Box::new(Environment::capture()),
            runs: vec![result],
        });
        assert!(page.unwrap().contains("hits, %"));
    }
}

#[test]
fn a_server_that_stays_away_ends_the_run_and_a_closed_loop_does_not_spin_meanwhile() {
    let limit = Duration::from_millis(200);
    let result = measure(
        &single(server(|request| request < 20)),
        CLOSED,
        limit,
        &AtomicBool::new(false),
    );
    let error = result.error.as_ref().unwrap();
    assert!(
        error.starts_with("lost memcached") && error.contains("not back"),
        "{error}"
    );
    // On each of two connections, a failure takes 10 ms or a new connection.
    assert!(!result.valid && result.failed() < 100, "{:?}", result.failures);
}

#[test]
fn a_server_that_never_answered_is_not_waited_for() {
    let result = measure(&single(server(|_| false)), CLOSED, HOUR, &AtomicBool::new(false));
    assert!(result.error.unwrap().contains("require TLS"));
}

#[test]
fn the_other_servers_are_measured_while_one_is_lost_and_the_run_ends_with_its_error() {
    let stop = Arc::new(AtomicBool::new(false));
    let stopper = Arc::clone(&stop);
    let healthy = server(move |request| {
        stopper.fetch_or(request == 200, Ordering::Relaxed);
        true
    });
    let lost = server(|request| request < 5);
    let connector: Arc<dyn Connector> = Arc::new(MemcachedShards {
        addrs: vec![healthy.to_string(), lost.to_string()],
        tls: None,
    });
    let result = measure(&connector, CLOSED, HOUR, &stop);
    assert!(result.completed >= 200, "{}", result.completed);
    assert!(result.error.unwrap().contains(&lost.to_string()));
}
