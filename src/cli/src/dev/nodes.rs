//! The nodes of `generation dev`: one process each, `generation serve`, which dies with this one.
//!
//! Nothing is started again by itself: a node that ended stays ended until somebody asks for it.

use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::Deserialize;

use super::files::{NodePlan, redis_addresses};
use super::interrupt::{Interrupt, POLL};
use crate::{Exit, Failure};

/// How long a node may take until it serves. It reads its data back before.
const START: Duration = Duration::from_secs(90);

/// A node that serves.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) id: u64,
    /// Where it listens.
    pub(super) addr: SocketAddr,
    /// The URL of its HTTP API.
    pub(super) http: Option<String>,
    /// Its Redis listener.
    pub(super) redis: Option<SocketAddr>,
    /// Its Redis Cluster port.
    pub(super) redis_cluster: Option<SocketAddr>,
    /// Its role port.
    pub(super) redis_role: Option<SocketAddr>,
    /// Its Sentinel port.
    pub(super) sentinel: Option<SocketAddr>,
    /// Its process.
    pub(super) pid: u32,
    /// The process itself: its number may be another's once it has ended.
    process: OwnedFd,
    /// How it ended, when it has.
    ended: mpsc::Receiver<ExitStatus>,
}

/// What a node prints when it serves.
#[derive(Debug, Deserialize)]
struct Ready {
    nodes: Vec<ReadyNode>,
}

#[derive(Debug, Deserialize)]
struct ReadyNode {
    addr: SocketAddr,
    http: Option<String>,
    redis: Option<SocketAddr>,
    redis_cluster: Option<SocketAddr>,
    redis_role: Option<SocketAddr>,
    sentinel: Option<SocketAddr>,
}

/// A process that was started and does not serve yet.
#[derive(Debug)]
pub(super) struct Starting {
    id: u64,
    listen: SocketAddr,
    pid: u32,
    process: OwnedFd,
    ready: mpsc::Receiver<Option<ReadyNode>>,
    ended: mpsc::Receiver<ExitStatus>,
}

/// Starts the node of `plan`. `on_end` is called on a thread of its own when it has ended, however it ends. Must be called on a
/// thread that lives as long as this process: the node dies with the thread that started it. `redis` is where the node
/// had its [Redis listeners](redis_addresses) before.
pub(super) fn start(
    plan: &NodePlan,
    redis: Option<[SocketAddr; 4]>,
    on_end: impl FnOnce(u64) + Send + 'static,
) -> Result<Starting, Failure> {
    let id = plan.id;
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(
            Exit::Rejected,
            format!("cannot start the process for node {id}: {error}"),
        )
    };
    let program = std::env::current_exe().map_err(|error| failed(&error))?;
    // HTTP has the TCP port with the number of the node's UDP port, or any free one.
    let is_taken = TcpListener::bind(plan.listen).is_err();
    let [redis, redis_cluster, sentinel, redis_role] =
        redis.unwrap_or_else(|| redis_addresses(plan.listen)).map(|wanted| {
            let is_free = generation_host::tcp::bind_alone(wanted).is_ok();
            SocketAddr::new(wanted.ip(), if is_free { wanted.port() } else { 0 })
        });
    let mut command = Command::new(program);
    // Its configuration file decides everything but its limits, its I/O backend, lease reads, the eviction policy and commands across slots.
    let is_passed_on = |name: &str| {
        name.starts_with("GENERATION_LIMITS_")
            || matches!(
                name,
                "GENERATION_IO_BACKEND"
                    | "GENERATION_CLUSTER_LEASE_READS"
                    | "GENERATION_MEMORY_POLICY"
                    | "GENERATION_REDIS_CROSS_SLOT"
            )
    };
    for variable in generation_host::config::Sources::variables().filter(|name| !is_passed_on(name)) {
        command.env_remove(variable);
    }
    let mut child = command
        .args([
            "serve",
            "--json",
            "--exit-with-parent",
            &std::process::id().to_string(),
            "--config",
        ])
        .arg(&plan.config)
        .args(is_taken.then_some("--http-listen=127.0.0.1:0"))
        .arg(format!("--redis-listen={redis}"))
        .arg(format!("--redis-cluster-listen={redis_cluster}"))
        .arg(format!("--redis-sentinel-listen={sentinel}"))
        .arg(format!("--redis-role-listen={redis_role}"))
        // The filter is in the file; the environment's would win over it.
        .env_remove("GENERATION_LOG")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        // Ctrl-C is for this process, which stops its nodes: a second signal to them would cut that short.
        .process_group(0)
        .spawn()
        .map_err(|error| failed(&error))?;
    let pid = child.id();
    let opened = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or(rustix::io::Errno::SRCH)
        .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()));
    let process = match opened {
        Ok(process) => process,
        Err(error) => {
            // It has just been started and is worth nothing without a handle.
            let _ = child.kill();
            let _ = child.wait();
            return Err(failed(&error));
        }
    };
    let (ready_sender, ready) = mpsc::channel();
    let (end_sender, ended) = mpsc::channel();
    thread::Builder::new()
        .name(format!("node-{id}"))
        .spawn(move || watch(child, &ready_sender, &end_sender, move || on_end(id)))
        .map_err(|error| failed(&error))?;
    Ok(Starting {
        id,
        listen: plan.listen,
        pid,
        process,
        ready,
        ended,
    })
}

/// Reads what a node prints and waits for its end.
fn watch(
    mut child: Child,
    ready: &mpsc::Sender<Option<ReadyNode>>,
    ended: &mpsc::Sender<ExitStatus>,
    on_end: impl FnOnce(),
) {
    if let Some(output) = child.stdout.take() {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            let node = serde_json::from_str::<Ready>(&line)
                .ok()
                .and_then(|ready| ready.nodes.into_iter().next());
            // Only the first line has a reader.
            let _ = ready.send(node);
        }
    }
    if let Ok(status) = child.wait() {
        // Nobody may be waiting for it.
        let _ = ended.send(status);
    }
    on_end();
}

impl Starting {
    /// Waits until the node serves. What was wrong the node itself has printed on standard error. After an interrupt the node is returned
    /// as it is, to be stopped with the others.
    pub(super) fn wait(self, interrupt: &Interrupt) -> Result<Running, Failure> {
        let until = Instant::now() + START;
        let (addr, http, [redis, redis_cluster, sentinel, redis_role]) = loop {
            match self.ready.recv_timeout(POLL) {
                Ok(Some(node)) => {
                    break (
                        node.addr,
                        node.http,
                        [node.redis, node.redis_cluster, node.sentinel, node.redis_role],
                    );
                }
                Err(mpsc::RecvTimeoutError::Timeout) if interrupt.is_set() => break (self.listen, None, [None; 4]),
                Err(mpsc::RecvTimeoutError::Timeout) if Instant::now() < until => {}
                Ok(None) | Err(mpsc::RecvTimeoutError::Timeout) => {
                    signal(&self.process, Signal::KILL);
                    return Err(Failure::new(
                        Exit::Rejected,
                        format!("node {} was not ready after {} s", self.id, START.as_secs()),
                    ));
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => {
                    let exit = self
                        .ended
                        .recv_timeout(START)
                        .ok()
                        .and_then(|status| Exit::from_code(status.code()?))
                        .filter(|exit| *exit != Exit::Ok)
                        .unwrap_or(Exit::Rejected);
                    return Err(Failure::new(exit, format!("node {} did not start", self.id)));
                }
            }
        };
        Ok(Running {
            id: self.id,
            addr,
            http,
            redis,
            redis_cluster,
            redis_role,
            sentinel,
            pid: self.pid,
            process: self.process,
            ended: self.ended,
        })
    }
}

impl Running {
    /// Whether it has ended, and how.
    pub(super) fn ended(&self) -> Option<ExitStatus> {
        self.ended.try_recv().ok()
    }

    /// Asks it to stop.
    pub(super) fn stop(&self) {
        signal(&self.process, Signal::TERM);
    }

    /// Waits for its end, at most `timeout`; then it is killed. Whether it stopped by itself.
    pub(super) fn wait(self, timeout: Duration) -> bool {
        if let Ok(status) = self.ended.recv_timeout(timeout) {
            // A process that has only just been started has no signal handlers yet.
            return status.success() || status.signal() == Some(Signal::TERM.as_raw());
        }
        signal(&self.process, Signal::KILL);
        // A process that was killed ends; its end is waited for so that its directory is free.
        let _ = self.ended.recv_timeout(START);
        false
    }
}

fn signal(process: &OwnedFd, signal: Signal) {
    if let Err(error) = pidfd_send_signal(process, signal) {
        tracing::debug!(%error, "the process has already exited");
    }
}
