//! Running a node in the foreground: signals, readiness, the end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use generation_cli::{Exit, Failure};
use generation_host::config::Config;
use generation_host::directory::DataDirectory;
use generation_host::logging;
use generation_host::tls::reload;
use generation_runtime::node::{Node, NodeError};
use sd_notify::NotifyState;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::starting::{self, notify};

/// How long a node may take to end by itself before the process ends without it, beside three times `limits.drain`: for its hand-overs, for
/// requests in flight, and for the acknowledgement of their replies.
const GRACE: Duration = Duration::from_millis(1_500);

/// The time that systemd is asked for beyond the longest stop, for the log and the exit of a large process.
const EXIT_TIME: Duration = Duration::from_secs(30);

/// How often a second signal is looked for meanwhile.
const STEP: Duration = Duration::from_millis(20);

enum Happened {
    Signal(i32),
    CoreEnded,
}

/// The exit code and message for a node that failed to start or to stop.
pub(super) fn failure(error: &NodeError) -> Failure {
    let exit = match error {
        // A bug or a machine failure, which no configuration change can fix.
        NodeError::Executors(_) | NodeError::Crypto(_) => Exit::Rejected,
        NodeError::Damaged { .. } => Exit::Corruption,
        _ => Exit::Usage,
    };
    Failure::new(exit, error.to_string())
}

/// The signal handlers of a node's process.
pub(super) struct Handlers {
    is_serving: Arc<AtomicBool>,
    sender: mpsc::Sender<Happened>,
    happened: mpsc::Receiver<Happened>,
}

impl Handlers {
    /// Handles signals from now on. Until the node serves, SIGTERM and SIGINT end the process at once with exit code 0, and SIGHUP waits.
    ///
    /// A start can take minutes and has nothing to finish: whatever it writes is written so that a crash at any point is safe.
    pub(super) fn install() -> Result<Self, Failure> {
        let (sender, happened) = mpsc::channel();
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])
            .map_err(|error| Failure::new(Exit::Rejected, format!("cannot install signal handlers: {error}")))?;
        let handlers = Self {
            is_serving: Arc::default(),
            sender: sender.clone(),
            happened,
        };
        let is_serving = Arc::clone(&handlers.is_serving);
        thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                for signal in signals.forever() {
                    if signal != SIGHUP && !is_serving.load(Ordering::Acquire) {
                        tracing::info!(signal, "stopping during startup");
                        logging::flush();
                        // Without exit handlers: the other threads are still running.
                        signal_hook::low_level::exit(0);
                    }
                    if sender.send(Happened::Signal(signal)).is_err() {
                        break;
                    }
                }
            })
            .map_err(|error| Failure::new(Exit::Rejected, format!("cannot start a thread: {error}")))?;
        Ok(handlers)
    }
}

/// Starts a node, calls `ready` when it serves, and returns when it has stopped. SIGTERM and SIGINT stop it gracefully, after
/// `limits.stop_delay`. Another one ends that delay, or else the process at once.
/// `directory` is the data directory where the caller holds it already. Certificates are read again when their files
/// change, and on SIGHUP, which also calls `reload_config`. `explain` words the failure of a start.
pub(super) fn run(
    handlers: Handlers,
    config: &Config,
    directory: Option<DataDirectory>,
    mut reload_config: impl FnMut(&mut Node),
    explain: impl FnOnce(NodeError) -> Failure,
    ready: impl FnOnce(&Node) -> Result<(), Failure>,
) -> Result<Exit, Failure> {
    let Handlers {
        is_serving,
        sender,
        happened,
    } = handlers;
    // Before they are loaded, so that no change is missed.
    let mut files = reload::Watcher::new(config);
    let started = starting::reported(|progress| {
        Node::start(config, directory, progress, move |_| {
            // Nobody listens any more once the end was given up on.
            let _ = sender.send(Happened::CoreEnded);
        })
    });
    let started = started.map_err(|error| Failure::new(Exit::Rejected, format!("cannot start a thread: {error}")))?;
    let mut node = started.map_err(explain)?;
    is_serving.store(true, Ordering::Release);
    tracing::info!(identity = %node.identity, address = %node.address, "serving");
    // Whoever is told that the node is ready finds its start in the log.
    logging::flush();
    ready(&node)?;
    notify(&[NotifyState::Ready]);
    let shared = node.shared();
    let evacuation = config.is_cache().then_some(config.limits.evacuation);
    let timeout = evacuation.unwrap_or_default() + config.limits.drain * 3 + GRACE;
    loop {
        files.remind(&node.certificates);
        match happened.recv_timeout(reload::INTERVAL) {
            Ok(Happened::Signal(SIGHUP)) => {
                files.reload(|| node.reload_certificates());
                reload_config(&mut node);
            }
            Err(mpsc::RecvTimeoutError::Timeout) => files.poll(|| node.reload_certificates()),
            Ok(Happened::Signal(signal)) => {
                tracing::info!(signal, "stopping");
                notify_stop(config.limits.stop_delay + timeout);
                node.announce_stop();
                delay(&happened, config.limits.stop_delay);
                shared.stop();
                break;
            }
            Ok(Happened::CoreEnded) | Err(mpsc::RecvTimeoutError::Disconnected) => break,
        }
    }
    let (done, joined) = mpsc::channel();
    let ending = thread::Builder::new().name("ending".into()).spawn(move || {
        // The receiver is gone only when the process is about to be.
        let _ = done.send(node.join());
    });
    ending.map_err(|error| Failure::new(Exit::Rejected, format!("cannot start a thread: {error}")))?;
    match wait(&joined, &happened, timeout) {
        Some(result) => result.map(|()| Exit::Ok).map_err(|error| failure(&error)),
        None => Err(Failure::new(
            Exit::Rejected,
            format!("exiting before graceful shutdown finished; shutdown can take up to {timeout:?}"),
        )),
    }
}

/// Notifies systemd of a stop that may take `time`. That raises the unit's `TimeoutStopSec`, and never lowers it.
fn notify_stop(time: Duration) {
    // `NotifyState::ExtendTimeoutUsec` holds only 71 minutes.
    let extension = format!("EXTEND_TIMEOUT_USEC={}", (time + EXIT_TIME).as_micros());
    notify(&[NotifyState::Stopping, NotifyState::Custom(&extension)]);
}

/// Waits for `time`, and at most until another signal to stop or the end of a core.
fn delay(happened: &mpsc::Receiver<Happened>, time: Duration) {
    let until = Instant::now() + time;
    while let Some(left) = until
        .checked_duration_since(Instant::now())
        .filter(|left| !left.is_zero())
    {
        if !matches!(happened.recv_timeout(left), Ok(Happened::Signal(SIGHUP))) {
            return;
        }
    }
}

/// Waits for the node's end, at most `timeout` and at most until another signal to stop.
fn wait(
    joined: &mpsc::Receiver<Result<(), NodeError>>,
    happened: &mpsc::Receiver<Happened>,
    timeout: Duration,
) -> Option<Result<(), NodeError>> {
    let until = Instant::now() + timeout;
    loop {
        match joined.recv_timeout(STEP) {
            Ok(result) => return Some(result),
            Err(mpsc::RecvTimeoutError::Disconnected) => return None,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
        let again = happened
            .try_iter()
            .any(|event| matches!(event, Happened::Signal(SIGTERM | SIGINT)));
        if again || Instant::now() >= until {
            return None;
        }
    }
}
