//! The harness against servers that misbehave: it must show what it saw, and keep what it measured.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use generation_bench::BenchError;
use generation_bench::compare::{count_keys, load_keys};
use generation_bench::engine::{Mode, RunContext, RunSettings, run};
use generation_bench::peers::Certificates;
use generation_bench::report::{FORMAT, Report};
use generation_bench::result::{RunResult, Verdict};
use generation_bench::schedule::{Arrival, LatenessLimit};
use generation_bench::sweep::{Found, SweepContext, SweepSettings, sweep};
use generation_bench::system::{Environment, ProcessProbe, RelayedProbe};
use generation_bench::target::etcd::EtcdConnector;
use generation_bench::target::generation::GenerationConnector;
use generation_bench::target::memcached::MemcachedConnector;
use generation_bench::target::resp::RespConnector;
use generation_bench::target::tls::TlsFiles;
use generation_bench::target::{Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token};
use generation_bench::workload::WorkloadSpec;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// A GET of a 16-byte key as the harness writes it.
pub(crate) const GET_LEN: usize = "*2\r\n$3\r\nGET\r\n$16\r\n0123456789abcdef\r\n".len();

/// Serves misses on one connection after the other; `before` may delay a reply, or end the connection with `false`.
fn fake_redis(mut before: impl FnMut(u64) -> bool + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut served = 0;
        for stream in listener.incoming() {
            serve(&mut stream.unwrap(), &mut served, &mut before);
        }
    });
    addr
}

fn serve(stream: &mut TcpStream, served: &mut u64, before: &mut impl FnMut(u64) -> bool) {
    let mut buffer = [0; 4_096];
    let mut held = 0;
    while let Ok(read) = stream.read(&mut buffer) {
        if read == 0 {
            return;
        }
        held += read;
        while held >= GET_LEN {
            held -= GET_LEN;
            *served += 1;
            if !before(*served) || stream.write_all(b"$-1\r\n").is_err() {
                return;
            }
        }
    }
}

fn connector(addr: SocketAddr) -> RespConnector {
    RespConnector {
        addr: addr.to_string(),
        tls: None,
        cluster: false,
    }
}

fn settings(mode: Mode, duration: Duration) -> RunSettings {
    RunSettings {
        mode,
        connections: 1,
        warmup: Duration::ZERO,
        duration,
        spin: false,
        ..RunSettings::default()
    }
}

fn measure(connector: &dyn Connector, settings: &RunSettings) -> Result<RunResult, BenchError> {
    let spec = WorkloadSpec {
        keys: 1_000,
        ..WorkloadSpec::default()
    };
    let stop = AtomicBool::new(false);
    run(connector, &spec, settings, RunContext::plain(&stop, &mut |_| {}))
}

/// The length of a stall, in polls of the generator. Each takes at least a millisecond.
const STALL_POLLS: usize = 100;

/// Answers nothing during its first polls. Then it answers all that waits, and stops the run.
#[derive(Clone, Default)]
struct Stalling {
    polls: usize,
    pending: Vec<Completion>,
    stop: Arc<AtomicBool>,
}

impl Connector for Stalling {
    fn name(&self) -> String {
        "stalling".to_owned()
    }

    fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(self.clone()))
    }
}

impl Target for Stalling {
    fn connections(&self) -> usize {
        1
    }

    fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
        self.pending.push(Completion {
            token,
            connection,
            outcome: Outcome::Miss,
        });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.polls += 1;
        if self.polls <= STALL_POLLS {
            std::thread::sleep(Duration::from_millis(1));
        } else {
            completions.append(&mut self.pending);
            self.stop.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// What this does to percentiles is measured by the example `stall`.
#[test]
fn an_open_loop_shows_the_stall_that_a_closed_loop_hides() {
    let stalled = |mode| {
        let target = Stalling::default();
        let settings = settings(mode, Duration::from_mins(2));
        let spec = WorkloadSpec {
            keys: 1_000,
            ..WorkloadSpec::default()
        };
        let result = run(&target, &spec, &settings, RunContext::plain(&target.stop, &mut |_| {})).unwrap();
        assert!(result.interrupted, "the stall did not end");
        result.classes[0].latency.count
    };
    let open = Mode::Open {
        rate_per_s: 500.0,
        arrival: Arrival::Constant,
    };
    assert!(stalled(open) >= 40, "every arrival during the stall has a latency");
    let closed = Mode::Closed {
        depth: 1,
        window: false,
    };
    assert_eq!(stalled(closed), 1, "the others were not even sent");
}

/// Answers at once, but takes its time to encode: a client that is too slow for its schedule.
struct SlowToSend {
    pending: Vec<Completion>,
}

struct SlowConnector;

impl Connector for SlowConnector {
    fn name(&self) -> String {
        "slow".to_owned()
    }

    fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(SlowToSend { pending: Vec::new() }))
    }
}

impl Target for SlowToSend {
    fn connections(&self) -> usize {
        1
    }

    fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
        let start = Instant::now();
        while start.elapsed() < Duration::from_micros(50) {
            std::hint::spin_loop();
        }
        self.pending.push(Completion {
            token,
            connection,
            outcome: Outcome::Hit { version: 0 },
        });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        completions.append(&mut self.pending);
        Ok(())
    }
}

#[test]
fn a_generator_that_falls_behind_marks_the_run_invalid() {
    let mode = Mode::Open {
        rate_per_s: 200_000.0,
        arrival: Arrival::Poisson,
    };
    let result = measure(&SlowConnector, &settings(mode, Duration::from_millis(300))).unwrap();
    assert!(!result.valid);
    assert!(result.invalid[0].contains("fell behind"), "{:?}", result.invalid);
    assert!(result.lateness.late_share() > 0.5, "{:?}", result.lateness);
    let text = generation_bench::report::table::run(&result);
    assert!(text.contains("*** INVALID RUN"), "{text}");
    // The latency is the intended one, so it shows the backlog too.
    assert!(result.classes[0].service.p50_us < result.classes[0].latency.p50_us);
}

#[test]
fn a_generator_that_keeps_up_is_valid() {
    let addr = fake_redis(|_| true);
    let mode = Mode::Open {
        rate_per_s: 200.0,
        arrival: Arrival::Constant,
    };
    let generous = LatenessLimit {
        late_after_ns: 60_000_000_000,
        max_share: 0.01,
    };
    let settings = RunSettings {
        lateness: generous,
        ..settings(mode, Duration::from_millis(500))
    };
    let result = measure(&connector(addr), &settings).unwrap();
    assert!(result.valid, "{:?} {:?}", result.invalid, result.error);
    assert_eq!((result.completed, result.misses, result.unfinished), (100, 100, 0));
}

#[test]
fn nobody_listening_is_named_with_its_address() {
    let addr = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mode = Mode::Closed {
        depth: 1,
        window: false,
    };
    let error = measure(&connector(addr), &settings(mode, Duration::from_secs(1))).unwrap_err();
    assert!(
        matches!(error, BenchError::Target(TargetError::Unreachable { .. })),
        "{error}"
    );
    assert!(error.to_string().contains(&addr.to_string()), "{error}");
    let nowhere = RespConnector {
        addr: "no port here".to_owned(),
        tls: None,
        cluster: false,
    };
    let error = measure(&nowhere, &settings(mode, Duration::from_secs(1))).unwrap_err();
    assert!(
        matches!(error, BenchError::Target(TargetError::Resolve { .. })),
        "{error}"
    );
}

#[test]
fn nobody_listening_on_udp_is_noticed_before_quic_gives_up() {
    let directory = tempfile::tempdir().unwrap();
    Certificates::make(directory.path()).unwrap();
    let addr = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let config = directory.path().join("client.toml");
    let text = format!(
        "cluster = \"dev\"\nseeds = [\"{addr}\"]\nca = \"ca.pem\"\ncertificate = \"server.pem\"\nkey = \"server.key\"\n"
    );
    std::fs::write(&config, text).unwrap();
    let Err(error) = GenerationConnector { database: 0, config }.connect(1) else {
        panic!("nobody listens, and yet it connected");
    };
    assert!(
        matches!(error, TargetError::Unreachable { .. }) && error.to_string().contains("connection refused"),
        "{error}"
    );
}

#[test]
fn a_server_that_never_answers_a_plaintext_request_may_want_tls() {
    let addr = fake_redis(|_| false);
    let mode = Mode::Closed { depth: 1, window: true };
    let result = measure(&connector(addr), &settings(mode, Duration::from_hours(1))).unwrap();
    let error = result.error.expect("an error");
    assert!(error.contains("does this port require TLS (--ca)?"), "{error}");
}

#[test]
fn a_server_that_dies_leaves_what_was_measured() {
    let addr = fake_redis(|served| served < 5_000);
    let mode = Mode::Closed {
        depth: 16,
        window: true,
    };
    let result = measure(&connector(addr), &settings(mode, Duration::from_hours(1))).unwrap();
    assert!(!result.valid);
    let error = result.error.as_ref().expect("an error");
    assert!(
        error.contains("lost redis") && error.contains(&addr.to_string()),
        "{error}"
    );
    // The last replies may go down with the connection.
    assert!((4_900..=4_999).contains(&result.completed), "{}", result.completed);
    assert!(result.failures["connection_lost"] >= 1, "{:?}", result.failures);
    assert!(result.classes[0].latency.count > result.completed);
    let text = generation_bench::report::table::run(&result);
    assert!(text.contains("ENDED EARLY"), "{text}");
    // And it can be written and read back.
    let completed = result.completed;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("out.json");
    let report = Report::Runs {
        format: FORMAT,
        environment: Box::new(Environment::capture()),
        runs: vec![result],
    };
    report.write(&path).unwrap();
    let Report::Runs { runs, .. } = Report::read(&path).unwrap() else {
        panic!("another kind of report")
    };
    assert_eq!(runs[0].completed, completed);
    assert!(runs[0].latency().count() > completed);
}

#[test]
fn a_stop_ends_the_run_and_keeps_its_figures() {
    let stop = Arc::new(AtomicBool::new(false));
    let pull = Arc::clone(&stop);
    let addr = fake_redis(move |served| {
        if served == 1_000 {
            pull.store(true, Ordering::Relaxed);
        }
        true
    });
    let spec = WorkloadSpec {
        keys: 1_000,
        ..WorkloadSpec::default()
    };
    let settings = settings(
        Mode::Closed {
            depth: 1,
            window: false,
        },
        Duration::from_mins(10),
    );
    let result = run(
        &connector(addr),
        &spec,
        &settings,
        RunContext::plain(&stop, &mut |_| {}),
    )
    .unwrap();
    assert!(result.interrupted && result.error.is_none());
    assert_eq!((result.failed(), result.unfinished), (0, 0));
    assert!(result.completed >= 999, "{}", result.completed);
}

#[test]
fn a_server_that_speaks_something_else_is_told_apart() {
    let addr = fake_redis(|_| true);
    let target = MemcachedConnector {
        addr: addr.to_string(),
        tls: None,
    };
    // The reply to the first whole batch of bytes is RESP.
    let mode = Mode::Closed {
        depth: 64,
        window: false,
    };
    let result = measure(&target, &settings(mode, Duration::from_mins(1))).unwrap();
    assert!(
        result
            .error
            .as_ref()
            .is_some_and(|error| error.contains("no usable answer")),
        "{result:?}"
    );
}

#[test]
fn a_wrong_certificate_is_named_as_such() {
    let ours = tempfile::tempdir().unwrap();
    let theirs = tempfile::tempdir().unwrap();
    let ours = Certificates::make(ours.path()).map(|made| (ours, made)).unwrap();
    let theirs = Certificates::make(theirs.path()).map(|made| (theirs, made)).unwrap();
    let addr = tls_server(&theirs.1);
    let target = |ca| RespConnector {
        addr: addr.to_string(),
        tls: Some(TlsFiles {
            ca: Some(ca),
            identity: None,
            server_name: None,
        }),
        cluster: false,
    };
    let mode = Mode::Closed {
        depth: 1,
        window: false,
    };
    let error = measure(&target(ours.1.ca.clone()), &settings(mode, Duration::from_secs(1))).unwrap_err();
    assert!(matches!(error, BenchError::Target(TargetError::Tls { .. })), "{error}");
    assert!(error.to_string().contains("not signed by the CA"), "{error}");
    let missing = measure(
        &target("/nonexistent/ca.pem".into()),
        &settings(mode, Duration::from_secs(1)),
    )
    .unwrap_err();
    assert!(
        matches!(missing, BenchError::Target(TargetError::Certificate { .. })),
        "{missing}"
    );
    // The right authority gets through the handshake and measures.
    let closed = RunSettings {
        operations: Some(100),
        ..settings(mode, Duration::from_mins(1))
    };
    let result = measure(&target(theirs.1.ca.clone()), &closed).unwrap();
    assert_eq!((result.completed, result.error), (100, None));
}

/// Serves misses over TLS, one connection at a time.
fn tls_server(certificates: &Certificates) -> SocketAddr {
    let chain = CertificateDer::pem_file_iter(&certificates.certificate)
        .unwrap()
        .collect::<Result<_, _>>()
        .unwrap();
    let key = PrivateKeyDer::from_pem_file(&certificates.key).unwrap();
    let provider = Arc::new(generation_client::crypto_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let session = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = rustls::StreamOwned::new(session, stream.unwrap());
            let mut buffer = [0; 4_096];
            let mut held = 0;
            while let Ok(read @ 1..) = stream.read(&mut buffer) {
                held += read;
                while held >= GET_LEN {
                    held -= GET_LEN;
                    if stream.write_all(b"$-1\r\n").is_err() {
                        held = 0;
                    }
                }
            }
        }
    });
    addr
}

/// Answers every call of an etcd client with an entry, and closes the connection after `calls` of them.
fn fake_etcd(calls: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let stream = listener.accept().unwrap().0;
            stream.set_nonblocking(true).unwrap();
            let stream = tokio::net::TcpStream::from_std(stream).unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            for _ in 0..calls {
                let Some(Ok((request, mut respond))) = connection.accept().await else {
                    return;
                };
                // A status tells which member leads; a range brings kvs { mod_revision: 9 }.
                let message: &[u8] = if request.uri().path().ends_with("/Range") {
                    b"\0\0\0\0\x04\x12\x02\x18\x09"
                } else {
                    b"\0\0\0\0\0"
                };
                let mut body = respond.send_response(http::Response::new(()), false).unwrap();
                body.send_data(bytes::Bytes::from_static(message), false).unwrap();
                let mut trailers = http::HeaderMap::new();
                trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
                body.send_trailers(trailers).unwrap();
            }
        });
    });
    addr
}

#[test]
fn an_etcd_that_goes_away_leaves_what_was_measured() {
    let addr = fake_etcd(2_000);
    let target = EtcdConnector {
        endpoints: vec![addr.to_string()],
        tls: None,
    };
    let mode = Mode::Closed {
        depth: 32,
        window: true,
    };
    let result = measure(&target, &settings(mode, Duration::from_mins(1))).unwrap();
    let error = result.error.as_ref().expect("an error");
    assert!(
        error.contains("lost etcd") && error.contains(&addr.to_string()),
        "{error}"
    );
    // One of the calls was the status at the beginning, and the last replies go down with the connection.
    assert!((1_500..=1_999).contains(&result.completed), "{}", result.completed);
    assert_eq!((result.hits, result.misses), (result.completed, 0));
}

#[test]
fn whoever_answers_http_but_is_no_etcd_is_told_apart() {
    let addr = fake_redis(|_| true);
    let target = EtcdConnector {
        endpoints: vec![addr.to_string()],
        tls: None,
    };
    let mode = Mode::Closed {
        depth: 1,
        window: false,
    };
    let error = measure(&target, &settings(mode, Duration::from_secs(1))).unwrap_err();
    assert!(error.to_string().contains("etcd"), "{error}");
}

#[test]
fn a_script_acts_during_the_run_and_its_notes_are_in_the_result() {
    let addr = fake_redis(|_| true);
    let mode = Mode::Open {
        rate_per_s: 500.0,
        arrival: Arrival::Constant,
    };
    let stop = AtomicBool::new(false);
    let mut progress = |_| {};
    let context = RunContext {
        script: Some(Box::new(|notes| {
            if notes.wait_until(0.1) {
                notes.note("half way");
            }
        })),
        keep_operations: true,
        ..RunContext::plain(&stop, &mut progress)
    };
    let spec = WorkloadSpec {
        keys: 1_000,
        ..WorkloadSpec::default()
    };
    let result = run(
        &connector(addr),
        &spec,
        &settings(mode, Duration::from_millis(200)),
        context,
    )
    .unwrap();
    assert_eq!(result.events.len(), 1);
    assert_eq!(result.events[0].text, "half way");
    assert!(result.events[0].at_s >= 0.1, "{:?}", result.events);
    assert_eq!(result.ended.len() as u64, result.completed);
    assert!(result.ended.iter().all(|operation| operation.failure.is_none()));
    // The page draws the event's line and its label.
    let report = Report::Runs {
        format: FORMAT,
        environment: Box::new(Environment::capture()),
        runs: vec![result],
    };
    let page = generation_bench::report::html::render(&report).unwrap();
    assert_eq!(page.matches("half way").count(), 3, "one label in each chart");
}

/// A target in this process that answers at once: the n-th set of connections with the n-th outcome, the last one again and again.
struct Echoes {
    outcomes: Vec<Outcome>,
    connected: AtomicUsize,
}

impl Echoes {
    fn new(outcomes: Vec<Outcome>) -> Self {
        Self {
            outcomes,
            connected: AtomicUsize::new(0),
        }
    }
}

impl Connector for Echoes {
    fn name(&self) -> String {
        "echo".to_owned()
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let nth = self.connected.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(Echo {
            connections,
            outcome: self.outcomes[nth.min(self.outcomes.len() - 1)],
            pending: Vec::new(),
        }))
    }
}

struct Echo {
    connections: usize,
    outcome: Outcome,
    pending: Vec<Completion>,
}

impl Target for Echo {
    fn connections(&self) -> usize {
        self.connections
    }

    fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
        assert!(connection < self.connections);
        self.pending.push(Completion {
            token,
            connection,
            outcome: self.outcome,
        });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        completions.append(&mut self.pending);
        Ok(())
    }
}

/// Never answers on its first connection, which must get one request at most, and answers at once on the second.
#[derive(Clone, Default)]
struct FirstIsStuck {
    stuck: Arc<Mutex<u32>>,
    pending: Vec<Completion>,
}

impl Connector for FirstIsStuck {
    fn name(&self) -> String {
        "stuck".to_owned()
    }

    fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(self.clone()))
    }
}

impl Target for FirstIsStuck {
    fn connections(&self) -> usize {
        2
    }

    fn submit(&mut self, connection: usize, token: Token, _: &Request<'_>) -> Result<(), TargetError> {
        *self.stuck.lock().unwrap() += u32::from(connection == 0);
        self.pending.extend((connection > 0).then_some(Completion {
            token,
            connection,
            outcome: Outcome::Miss,
        }));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        completions.append(&mut self.pending);
        Ok(())
    }
}

#[test]
fn a_pool_sends_nothing_behind_an_unanswered_request() {
    let mode = Mode::Open {
        rate_per_s: 10_000.0,
        arrival: Arrival::Constant,
    };
    let pool = RunSettings {
        max_in_flight: 2,
        drain: Duration::from_millis(10),
        ..settings(mode, Duration::from_millis(300))
    };
    let target = FirstIsStuck::default();
    let result = measure(&target, &pool).unwrap();
    assert!(result.completed > 0, "{result:?}");
    assert_eq!(*target.stuck.lock().unwrap(), 1);
}

/// Is busy when a key is first written, has no leader the second time, leaves it in doubt the third, and then stores it.
#[derive(Clone, Default)]
struct Reluctant {
    writes: Arc<Mutex<HashMap<Vec<u8>, u32>>>,
    pending: Vec<Completion>,
}

impl Connector for Reluctant {
    fn name(&self) -> String {
        "reluctant".to_owned()
    }

    fn check(&self, _: &WorkloadSpec) -> Result<(), TargetError> {
        Ok(())
    }

    fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(self.clone()))
    }
}

impl Target for Reluctant {
    fn connections(&self) -> usize {
        1
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let mut writes = self.writes.lock().unwrap();
        let mut write = |key: &[u8]| match writes.entry(key.to_vec()).and_modify(|times| *times += 1).or_insert(1) {
            1 => Outcome::Failed(Failure::Busy),
            2 => Outcome::Failed(Failure::Unavailable),
            3 => Outcome::Failed(Failure::InDoubt),
            _ => Outcome::Stored,
        };
        let outcome = match *request {
            Request::Put { key, .. } => write(key),
            Request::Command(words) => write(words.key()),
            Request::Get { key, .. } if writes.get(key) == Some(&4) => Outcome::Hit { version: 0 },
            _ => Outcome::Miss,
        };
        self.pending.push(Completion {
            token,
            connection,
            outcome,
        });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        completions.append(&mut self.pending);
        Ok(())
    }
}

#[test]
fn loading_repeats_what_was_refused_or_in_doubt() {
    let target = Reluctant::default();
    let stop = AtomicBool::new(false);
    let spec = WorkloadSpec {
        keys: 300,
        ..WorkloadSpec::default()
    };
    load_keys(&target, &spec, &[], &stop, &mut |_| {}).unwrap();
    assert_eq!(count_keys(&target, &spec, &[], &stop, &mut |_| {}).unwrap(), 300);
}

#[test]
fn loading_repeats_no_command_that_is_in_doubt() {
    let target = Reluctant::default();
    let command = "RPUSH __key__ x".to_owned().try_into().unwrap();
    let stop = AtomicBool::new(false);
    let spec = WorkloadSpec {
        keys: 10,
        ..WorkloadSpec::default()
    };
    let error =
        generation_bench::compare::load_with(Some(&command), &target, &spec, &[], &stop, &mut |_| {}).unwrap_err();
    assert!(error.to_string().contains("10 of 10 writes failed"), "{error}");
}

#[test]
fn a_target_that_always_refuses_is_waited_for_once() {
    let settings = RunSettings {
        operations: Some(10_000),
        repeat_for: Duration::from_millis(100),
        ..settings(
            Mode::Closed {
                depth: 1,
                window: false,
            },
            Duration::from_mins(1),
        )
    };
    let result = measure(&Echoes::new(vec![Outcome::Failed(Failure::Busy)]), &settings).unwrap();
    assert_eq!(result.failures["busy"], 10_000);
    assert!(result.measured_s >= 0.1, "{}", result.measured_s);
}

#[test]
fn two_threads_share_the_rate_and_their_histograms_are_merged() {
    let mode = Mode::Open {
        rate_per_s: 1_000.0,
        arrival: Arrival::Constant,
    };
    let settings = RunSettings {
        threads: 2,
        connections: 5,
        interval: Duration::from_millis(100),
        ..settings(mode, Duration::from_millis(500))
    };
    let result = measure(&Echoes::new(vec![Outcome::Hit { version: 0 }]), &settings).unwrap();
    assert!((480..=520).contains(&result.completed), "{}", result.completed);
    let in_intervals: u64 = result.intervals.iter().map(|interval| interval.latency.count).sum();
    assert_eq!(in_intervals, result.completed);
    assert_eq!(result.hit_ratio(), Some(1.0));
}

/// Searches for the knee among the rates 500 and 1,000, whatever the machine's speed.
fn search(outcomes: Vec<Outcome>) -> Found {
    search_up_to(outcomes, 1_000.0, false)
}

fn search_up_to(outcomes: Vec<Outcome>, max_per_s: f64, past_saturation: bool) -> Found {
    let mode = Mode::Open {
        rate_per_s: 500.0,
        arrival: Arrival::Constant,
    };
    let patient = LatenessLimit {
        late_after_ns: u64::MAX,
        max_share: 1.0,
    };
    let settings = RunSettings {
        lateness: patient,
        ..settings(mode, Duration::from_millis(50))
    };
    let rates = SweepSettings {
        start_per_s: 500.0,
        max_per_s,
        past_saturation,
        min_per_s: 500.0,
        percentile: 99.9,
        bound_us: 3.6e9,
        precision: 2.0,
        arrival: Arrival::Constant,
    };
    let stop = AtomicBool::new(false);
    let echoes = Echoes::new(outcomes);
    let pid = std::process::id();
    let context = SweepContext {
        stop: &stop,
        probe: Some(&RelayedProbe {
            server: ProcessProbe { pids: vec![pid] },
            relay_pid: pid,
        }),
        progress: &mut |_| {},
    };
    sweep(&echoes, &WorkloadSpec::default(), &settings, &rates, context, |_, _| {}).unwrap()
}

#[test]
fn each_run_of_a_sweep_reports_its_verdict_and_the_cpu_time_of_server_and_relay() {
    let found = search(vec![Outcome::Hit { version: 0 }, Outcome::Failed(Failure::Busy)]);
    for (run, verdict) in found.runs.iter().zip(["good", "bad", "bad"]) {
        let json = serde_json::to_value(run).unwrap();
        assert_eq!(json["verdict"], verdict);
        assert!(json["server_cpu"]["cores"].is_f64() && json["relay_cpu"]["cores"].is_f64());
    }
}

#[test]
fn one_bad_run_is_no_knee_and_two_are() {
    let good = Outcome::Hit { version: 0 };
    let bad = Outcome::Failed(Failure::Busy);
    let found = search(vec![bad, good]);
    assert_eq!((found.knee_per_s, found.limit), (Some(1_000.0), None));
    let lengths_ms: Vec<_> = found.runs.iter().map(|run| run.settings.duration.as_millis()).collect();
    assert_eq!(lengths_ms, [50, 150, 50], "only the repetition is longer");
    let found = search(vec![good, bad]);
    assert_eq!((found.knee_per_s, found.limit), (Some(500.0), Some(Verdict::Bad)));
    assert_eq!(found.runs.len(), 3);
}

#[test]
fn an_operation_that_a_target_lacks_is_named_before_anything_is_sent() {
    let lacking = |connector: &dyn Connector, mix: &str, ttl_ms: u64| {
        let spec = WorkloadSpec {
            mix: mix.parse().unwrap(),
            ttl_ms,
            ..WorkloadSpec::default()
        };
        connector.check(&spec).err().map(|error| error.to_string())
    };
    // Nobody listens there, and nobody has to.
    let redis = connector(([127, 0, 0, 1], 1).into());
    let cluster = RespConnector {
        cluster: true,
        ..redis.clone()
    };
    let etcd = EtcdConnector {
        endpoints: Vec::new(),
        tls: None,
    };
    assert_eq!(lacking(&redis, "get,put,incr,multiget", 5), None);
    assert!(
        lacking(&redis, "get,cas", 0)
            .unwrap()
            .contains("redis has no compare-and-swap")
    );
    assert!(lacking(&cluster, "multiget", 0).unwrap().contains("across slots"));
    assert_eq!(lacking(&etcd, "get,put,cas,multiget", 0), None);
    assert!(lacking(&etcd, "incr", 0).unwrap().contains("etcd has no counter"));
    assert!(lacking(&etcd, "put", 5).unwrap().contains("time to live"));
}

#[test]
fn a_sweep_past_saturation_keeps_its_knee_and_draws_the_successes() {
    let found = search_up_to(vec![Outcome::Miss, Outcome::Failed(Failure::Busy)], 1_500.0, true);
    assert_eq!((found.knee_per_s, found.runs.len()), (Some(500.0), 4));
    assert!(found.runs[3].settings.mode.to_string().contains("1500/s"));
    assert_eq!(found.runs[3].settings.duration, found.runs[2].settings.duration);
    let report = Report::Runs {
        format: FORMAT,
        environment: Box::new(Environment::capture()),
        runs: found.runs,
    };
    let page = generation_bench::report::html::render(&report).unwrap();
    assert!(page.find("At 1500/s: FAILED").unwrap() < page.find("Successes by rate").unwrap());
    assert_eq!(page.matches("<svg").count(), 2);
}

#[test]
fn operations_that_wait_for_a_place_at_the_end_are_still_sent() {
    let mode = Mode::Open {
        rate_per_s: 1_000.0,
        arrival: Arrival::Constant,
    };
    let pool = RunSettings {
        max_in_flight: 1,
        drain: Duration::from_mins(1),
        ..settings(mode, Duration::from_millis(50))
    };
    let result = measure(&Stalling::default(), &pool).unwrap();
    assert_eq!((result.completed, result.failed()), (50, 0));
}
