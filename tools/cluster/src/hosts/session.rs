//! The connection to one remote host: a single run of a command such as `ssh`, which copies this program and starts it as a worker.
//!
//! Only the directory reaches a shell, as a quoted argument. A session that ends or falls silent is not opened again: all its calls fail.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use super::file::Login;
use super::wire::{self, GREETING, HEARTBEAT, IdleTimer, Message, Reply};
use super::worker::DIRECTORY_PREFIX;
use crate::machine::Request;
use crate::threads::lock;

/// Runs on the host. Arguments: the directory's template, the program's length, and the timeout in seconds.
const BOOTSTRAP: &str = concat!(
    r#"umask 077; trap exit HUP INT TERM PIPE; d=$(mktemp -d "$1") || exit; clean() { rm -rf "$d"; }; trap clean EXIT; "#,
    r#"p=./generation-cluster-load; cd "$d" && timeout 600 head -c "$2" >$p && test "$(wc -c <$p)" -eq "$2" && "#,
    r#"chmod 700 $p && $p --worker "$3""#
);
/// Most output of a login script.
const MAX_BANNER_BYTES: u64 = 1 << 20;
/// Interval at which the end of the command is polled.
const POLL: Duration = Duration::from_millis(20);

enum State {
    /// Holds the callers that wait, by message id.
    Open(BTreeMap<u64, Sender<Reply>>),
    /// Holds the cause.
    Ended(String),
}

/// The part of a session that its threads use.
struct Connection {
    input: Mutex<Option<ChildStdin>>,
    state: Mutex<State>,
    child: Mutex<Child>,
    idle: IdleTimer,
    /// Standard error of the command.
    log: PathBuf,
}

impl Connection {
    fn failure(&self) -> Option<String> {
        match &*lock(&self.state) {
            State::Open(_) => None,
            State::Ended(cause) => Some(cause.clone()),
        }
    }

    /// Fails all calls. The first cause is kept.
    fn end(&self, cause: String) {
        let mut state = lock(&self.state);
        if matches!(*state, State::Open(_)) {
            *state = State::Ended(cause);
        }
    }

    /// Waits for the end of the command, and kills it once it has been silent for `timeout`.
    fn supervise(&self, timeout: Duration) {
        let mut child = lock(&self.child);
        while matches!(child.try_wait(), Ok(None)) {
            if self.idle.elapsed() > timeout {
                self.end(format!("no answer for {timeout:?}"));
                let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            }
            thread::sleep(POLL);
        }
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        self.end(format!(
            "the connection ended: {}",
            log.trim().lines().last().unwrap_or("no message")
        ));
    }

    fn send(&self, line: &[u8], mut bytes: impl Read) -> io::Result<u64> {
        let mut input = lock(&self.input);
        let input = input.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(line)?;
        io::copy(&mut bytes, input)
    }

    fn deliver_replies(&self, mut output: impl BufRead) {
        while let Ok((id, reply)) = wire::receive(&mut output) {
            if let State::Open(callers) = &mut *lock(&self.state)
                && let Some(caller) = callers.remove(&id)
            {
                let _ = caller.send(reply);
            }
        }
    }
}

/// A running worker. Dropping it waits until the host has cleaned up.
pub(super) struct Session {
    connection: Arc<Connection>,
    next_id: AtomicU64,
}

impl Session {
    pub(super) fn open(login: &Login, log: PathBuf) -> io::Result<Self> {
        let program = File::open("/proc/self/exe")?;
        let template = format!("{}/{DIRECTORY_PREFIX}XXXXXXXX", login.directory);
        let len_bytes = program.metadata()?.len();
        let timeout = login.timeout;
        let words = shlex::try_join(["sh", "-c", BOOTSTRAP, "sh", &template]).map_err(io::Error::other)?;
        let mut child = Command::new(&login.command[0])
            .args(&login.command[1..])
            .arg(&login.name)
            .arg(format!("exec {words} {len_bytes} {}", timeout.as_secs()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?)
            // The report and the logs are still fetched after Ctrl-C.
            .process_group(0)
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run {}: {error}", login.command[0])))?;
        let idle = IdleTimer::start();
        let mut output = BufReader::new(idle.watch(child.stdout.take().expect("invariant: it is a pipe")));
        let program = idle.watch(program);
        let connection = Arc::new(Connection {
            input: Mutex::new(child.stdin.take()),
            state: Mutex::new(State::Open(BTreeMap::new())),
            child: Mutex::new(child),
            idle,
            log,
        });
        let session = Self {
            connection,
            next_id: AtomicU64::new(0),
        };
        session.spawn(move |connection| connection.supervise(timeout));
        if session.connection.send(&[], program).is_err() || !is_greeted(&mut output) {
            return Err(io::Error::other(session.close()));
        }
        session.spawn(|connection| connection.deliver_replies(output));
        session.spawn(|connection| {
            while lock(&connection.input).as_mut().is_some_and(wire::beat) {
                thread::sleep(HEARTBEAT);
            }
        });
        Ok(session)
    }

    fn spawn(&self, work: impl FnOnce(&Connection) + Send + 'static) {
        let connection = Arc::clone(&self.connection);
        thread::spawn(move || work(&connection));
    }

    /// The reason why the host was lost, if it was.
    pub(super) fn failure(&self) -> Option<String> {
        self.connection.failure()
    }

    pub(super) fn call(&self, request: Request) -> Reply {
        self.exchange(&Message::Request(request), &[])
    }

    /// Writes a file in the worker's directory.
    pub(super) fn put(&self, path: &Path, bytes: &[u8]) -> Reply {
        self.exchange(
            &Message::Put {
                path: path.to_owned(),
                len_bytes: bytes.len() as u64,
            },
            bytes,
        )
    }

    fn exchange(&self, message: &Message, bytes: &[u8]) -> Reply {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let line = wire::encode(id, message).map_err(|error| error.to_string())?;
        let (caller, replies) = channel();
        match &mut *lock(&self.connection.state) {
            State::Open(callers) => callers.insert(id, caller),
            State::Ended(cause) => return Err(cause.clone()),
        };
        let reply = self
            .connection
            .send(&line, bytes)
            .ok()
            .and_then(|_| replies.recv().ok());
        reply.unwrap_or_else(|| Err(self.close()))
    }

    /// Closes the worker's input, waits for the end of the session, and returns its cause.
    fn close(&self) -> String {
        *lock(&self.connection.input) = None;
        loop {
            if let Some(cause) = self.failure() {
                return cause;
            }
            thread::sleep(POLL);
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.close();
    }
}

fn is_greeted(output: &mut impl BufRead) -> bool {
    let mut output = output.take(MAX_BANNER_BYTES);
    let mut text = Vec::new();
    while !text.ends_with(GREETING.as_bytes()) {
        if !output.read_until(b'\n', &mut text).is_ok_and(|count| count > 0) {
            return false;
        }
    }
    true
}
