//! The choice between io_uring and epoll, and a way to run a test on both.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use generation_host::preflight;
use generation_testkit::site::{Site, free_ports};
use generation_testkit::{Process, skip};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use serde_json::Value;

/// Makes two tests, in the modules `io_uring` and `epoll`, of each function that takes a backend.
macro_rules! on_each_backend {
    ($($test:ident),+ $(,)?) => {
        mod io_uring {
            $(#[test]
            fn $test() {
                if crate::backends::has_io_uring() {
                    super::$test(super::Backend::IoUring);
                }
            })+
        }
        mod epoll {
            $(#[test]
            fn $test() {
                super::$test(super::Backend::Epoll);
            })+
        }
    };
}
pub(crate) use on_each_backend;

const IO_URING_CALLS: [i64; 3] = [
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
];

/// Reports the test as skipped if not.
pub(crate) fn has_io_uring() -> bool {
    preflight::io_uring()
        .inspect_err(|error| skip(&error.to_string()))
        .is_ok()
}

pub(crate) fn failing(errno: i32) -> SeccompAction {
    SeccompAction::Errno(errno.cast_unsigned())
}

/// Runs `work` under a seccomp filter that answers `calls` with `action`. Its threads and processes inherit the filter.
pub(crate) fn filtered<T: Send>(calls: &[i64], action: SeccompAction, work: impl FnOnce() -> T + Send) -> T {
    filtered_by(calls.iter().map(|call| (*call, Vec::new())).collect(), action, work)
}

fn filtered_by<T: Send>(
    rules: BTreeMap<i64, Vec<SeccompRule>>,
    action: SeccompAction,
    work: impl FnOnce() -> T + Send,
) -> T {
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, action, architecture).unwrap();
    let program: BpfProgram = filter.try_into().unwrap();
    // A filter cannot be taken off, so it gets a thread of its own.
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            seccompiler::apply_filter(&program).unwrap();
            work()
        });
        thread.join().unwrap()
    })
}

/// A standalone node with a Redis listener.
struct Standalone {
    site: Site,
    redis: String,
}

impl Standalone {
    fn new() -> Self {
        let site = Site::new();
        let [listen, redis] = free_ports().map(|port| format!("127.0.0.1:{port}"));
        site.configure(
            1,
            &format!("listen = \"{listen}\"\n[redis]\nlisten = \"{redis}\"\ntls = false\n"),
        );
        site.seeds(&[listen]);
        Self { site, redis }
    }

    fn serve(&self, setting: &str) -> Command {
        let mut command = self.site.command("serve --config node-1.toml");
        command.env("GENERATION_IO_BACKEND", setting);
        command
    }

    /// Starts the node, and checks that its log and its status name `backend`.
    fn start(&self, command: &mut Command, backend: &str) -> Process {
        let node = self.site.launch(command, "log");
        let log = node.errors();
        assert!(log.contains(&format!("I/O backend: {backend}")), "{log}");
        let status: Value = serde_json::from_str(&self.site.run("status --json --timeout 30s")).unwrap();
        assert_eq!(status["nodes"][0]["io_backend"], backend);
        let text = self.site.run("status --timeout 30s");
        assert!(text.contains(&format!(" cores on {backend}, leads ")), "{text}");
        let mut client = TcpStream::connect(&self.redis).unwrap();
        client.write_all(b"QUIT\r\n").unwrap();
        let mut reply = String::new();
        client.read_to_string(&mut reply).unwrap();
        assert_eq!(reply, "+OK\r\n");
        node
    }
}

#[test]
fn a_node_serves_on_epoll_where_io_uring_is_denied_and_says_why() {
    let node = Standalone::new();
    let denials = [
        (&IO_URING_CALLS[..], libc::EPERM, "seccomp"),
        (&IO_URING_CALLS[..], libc::ENOSYS, "Linux 5.11"),
        (&[libc::SYS_io_uring_enter][..], libc::EPERM, "io_uring"),
    ];
    for (count, (calls, errno, remedy)) in (1..).zip(denials) {
        filtered(calls, failing(errno), || {
            let checked = node.serve("auto").arg("--check-config").output().unwrap();
            let checked = String::from_utf8(checked.stdout).unwrap();
            assert!(checked.contains("I/O backend: epoll, because"), "{checked}");
            let mut process = node.start(&mut node.serve("auto"), "epoll");
            assert!(process.errors().contains(remedy), "{}", process.errors());
            assert_eq!(node.site.run("kv incr starts --timeout 30s").trim(), count.to_string());
            process.kill();
        });
    }
}

#[test]
fn io_uring_is_the_default_and_the_setting_forces_either_on_the_same_data() {
    if !has_io_uring() {
        return;
    }
    let node = Standalone::new();
    for (count, (setting, backend)) in (1..).zip([("", "io_uring"), ("epoll", "epoll"), ("io_uring", "io_uring")]) {
        let mut process = node.start(&mut node.serve(setting), backend);
        assert_eq!(node.site.run("kv incr starts --timeout 30s").trim(), count.to_string());
        process.kill();
    }
}

#[test]
fn a_node_that_is_set_to_epoll_never_tries_io_uring() {
    let node = Standalone::new();
    filtered(&IO_URING_CALLS, SeccompAction::KillProcess, || {
        node.start(&mut node.serve("epoll"), "epoll").kill();
    });
}

#[test]
fn a_node_serves_on_epoll_with_too_little_locked_memory() {
    let node = Standalone::new();
    // The limit does not bind a process that has the capability.
    let is_root = rustix::process::geteuid().is_root();
    let without = if is_root {
        "setpriv --bounding-set -ipc_lock --inh-caps -ipc_lock"
    } else {
        ""
    };
    let script = format!("ulimit -l 64 && exec {without} \"$0\" serve --config node-1.toml");
    let mut limited = Command::new("sh");
    limited.args(["-c", &script, env!("CARGO_BIN_EXE_generation")]);
    limited
        .current_dir(node.site.path(""))
        .env("GENERATION_IO_BACKEND", "auto");
    node.start(&mut limited, "epoll").kill();
}

/// As on a kernel that counts the rings against the limit on locked memory. The probe's ring has one entry, and that for TCP the most.
#[test]
fn a_node_serves_on_epoll_if_a_ring_fails_after_the_probe() {
    if !has_io_uring() {
        return;
    }
    let node = Standalone::new();
    for entries in [2, 256] {
        let is_large = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Ge, entries).unwrap();
        let rules = [(
            libc::SYS_io_uring_setup,
            vec![SeccompRule::new(vec![is_large]).unwrap()],
        )];
        filtered_by(rules.into(), failing(libc::ENOMEM), || {
            let mut process = node.start(&mut node.serve("auto"), "epoll");
            assert!(process.errors().contains("ulimit -l"), "{}", process.errors());
            process.kill();
            let forced = node.serve("io_uring").output().unwrap();
            assert!(
                String::from_utf8(forced.stderr)
                    .unwrap()
                    .contains("cannot start core 0")
            );
        });
    }
}
