//! What supervisors see of a long start, and of a stop.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use generation_testkit::Process;
use generation_testkit::ports::free_port;
use rustix::process::Signal;

use super::{HANG, Site, wait_until};

const SERVE: &str = "serve --config prod/node-1/node.toml";

pub(super) fn ask(port: u16, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(HANG)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

pub(super) fn response(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// The next message of a node to systemd.
fn notification(socket: &UnixDatagram) -> String {
    socket.set_read_timeout(Some(HANG)).unwrap();
    let mut message = [0; 512];
    let len = socket.recv(&mut message).unwrap();
    String::from_utf8_lossy(&message[..len]).into_owned()
}

/// Takes a write lease on a file. Another process that opens it waits until the result is dropped, or for the kernel's `lease-break-time`.
fn hold(path: &Path) -> File {
    let file = File::open(path).unwrap();
    // SAFETY: the descriptor is open, and both commands below take an integer.
    let control = |command, argument: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    wait_until("the lease", || control(libc::F_SETLEASE, libc::F_WRLCK) == 0);
    // The lease's owner would be sent SIGIO, which ends a process.
    assert_eq!(control(libc::F_SETOWN, 0), 0);
    file
}

#[test]
fn a_long_start_reports_its_progress_and_is_alive_but_not_ready() {
    let site = Site::new(1, "");
    let node = site.launch(&mut site.command(SERVE), "first.log");
    site.ok("cluster init --join-seeds --wait 1m");
    site.ok("kv put key value --timeout 1m");
    site.ok("snapshot now --timeout 1m");
    drop(node);
    wait_until("the directory is free", || {
        !site.ok(&format!("{SERVE} --check-config")).contains("is serving")
    });

    let notifications = UnixDatagram::bind(site.path("notify")).unwrap();
    let port = free_port();
    let mut snapshots = fs::read_dir(site.path("prod/node-1/data/core-0/snapshots")).unwrap();
    let held = hold(&snapshots.next().unwrap().unwrap().path());
    let mut serve = site.command(SERVE);
    serve
        .env("GENERATION_HTTP_METRICS_LISTEN", format!("127.0.0.1:{port}"))
        .env("GENERATION_HTTP_METRICS_TLS", "false")
        .env("NOTIFY_SOCKET", site.path("notify"));
    let _node = Process::start_with_log(&mut serve, &site.path("second.log"));
    let mut report = notification(&notifications);
    while !report.contains("MiB of the journal checked") {
        assert!(report.starts_with("STATUS=starting: "), "{report}");
        report = notification(&notifications);
    }
    assert!(report.contains("\nEXTEND_TIMEOUT_USEC="), "{report}");
    let live = response(ask(port, "/livez"));
    let ready = response(ask(port, "/readyz"));
    assert!(live.starts_with("HTTP/1.1 200"), "{live}");
    assert!(
        ready.starts_with("HTTP/1.1 503") && ready.contains("the node is starting: "),
        "{ready}"
    );

    // Other requests wait.
    let waiting = ask(port, "/metrics");
    drop(held);
    let metrics = response(waiting);
    assert!(metrics.starts_with("HTTP/1.1 200"), "{metrics}");
    while !notification(&notifications).starts_with("READY=1") {}
    let log = fs::read_to_string(site.path("second.log")).unwrap();
    assert!(log.contains("MiB of the journal checked"), "{log}");
}

#[test]
fn a_cache_asks_systemd_for_the_time_that_its_stop_may_take() {
    let site = Site::new(1, "--as-cache --set limits.evacuation=2h");
    let notifications = UnixDatagram::bind(site.path("notify")).unwrap();
    let mut serve = site.command(SERVE);
    let node = site.launch(serve.env("NOTIFY_SOCKET", site.path("notify")), "node.log");
    while !notification(&notifications).starts_with("READY=1") {}
    node.signal(Signal::TERM);
    let report = notification(&notifications);
    let extension = report.strip_prefix("STOPPING=1\nEXTEND_TIMEOUT_USEC=").expect(&report);
    let seconds = extension.trim_end().parse::<u64>().unwrap() / 1_000_000;
    assert!((7_201..7_300).contains(&seconds), "{report}");
}

#[test]
fn a_node_that_is_to_stop_sends_clients_away_and_serves_through_its_delay() {
    let port = free_port();
    let site = Site::new(
        1,
        &format!("--set limits.stop_delay=30s --set http.metrics_tls=false --set http.metrics_listen=127.0.0.1:{port}"),
    );
    let mut node = site.launch(&mut site.command(SERVE), "node.log");
    site.ok("cluster init --join-seeds --wait 1m");
    site.fails("cluster can-stop 1 --timeout 1m", 4, "no majority");
    let agreement = site.ok("cluster can-stop 1 --accept-unavoidable --reserve 1m --timeout 1m");
    assert!(agreement.contains("that is an outage"), "{agreement}");

    node.signal(Signal::TERM);
    wait_until("the node to fail its check", || {
        response(ask(port, "/readyz")).contains("the node is stopping")
    });
    let mut kept_alive = TcpStream::connect(("127.0.0.1", port)).unwrap();
    kept_alive
        .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .unwrap();
    let live = response(kept_alive);
    assert!(
        live.starts_with("HTTP/1.1 200") && live.contains("connection: close"),
        "{live}"
    );
    site.ok("kv put key value");
    node.stop(Signal::TERM);
}
