//! Starts `generation dev --json` or `generation serve --json`, and waits until it serves. The test kit, the benchmark harness, the load
//! tests and the fault tests all start their nodes here.
//!
//! Not here: which arguments a node gets, and how its process is tied to that of the caller.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use serde_json::Value;

/// Lines of output that are kept for a reader. Later ones are dropped until it has caught up, so that the child never waits for its pipe.
const KEPT_LINES: usize = 1_024;

/// What a child prints.
#[derive(Debug)]
pub struct Output {
    lines: Mutex<Receiver<String>>,
    log: PathBuf,
}

/// Why a program does not serve.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {last_words}")]
pub struct NotReady {
    what: String,
    last_words: String,
}

/// Starts a command without input. Its standard error is appended to `log`.
///
/// # Errors
/// The log cannot be opened, or the program cannot be run.
pub fn spawn(command: &mut Command, log: &Path) -> io::Result<(Child, Output)> {
    let errors = File::options().create(true).append(true).open(log)?;
    let (stdout, writer) = io::pipe()?;
    let (sender, lines) = mpsc::sync_channel(KEPT_LINES);
    thread::Builder::new().name("output".into()).spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            let _ = sender.try_send(line);
        }
    })?;
    let child = command.stdin(Stdio::null()).stdout(writer).stderr(errors).spawn();
    // The command holds the pipe open, and the reader would not see the child's end.
    command.stdout(Stdio::null());
    let lines = Mutex::new(lines);
    let log = log.to_owned();
    Ok((child?, Output { lines, log }))
}

impl Output {
    /// The next line of standard output; `None` at its end, or after `timeout`.
    pub fn line(&self, timeout: Duration) -> Option<String> {
        self.receive(timeout).ok()
    }

    /// Waits for the line that the program prints once it serves.
    ///
    /// # Errors
    /// It ended, printed something else, or printed nothing in time.
    pub fn ready(&self, timeout: Duration) -> Result<Value, NotReady> {
        let what = match self.receive(timeout) {
            Ok(line) => match serde_json::from_str::<Value>(&line) {
                Ok(ready) if ready["ready"] == true => return Ok(ready),
                _ => format!("it printed `{line}`"),
            },
            Err(RecvTimeoutError::Timeout) => format!("it did not serve within {timeout:?}"),
            Err(RecvTimeoutError::Disconnected) => "it ended before it served".to_owned(),
        };
        let last_words = self.errors().lines().last().unwrap_or("its log is empty").to_owned();
        Err(NotReady { what, last_words })
    }

    /// The log so far.
    pub fn errors(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// The log's path.
    pub fn log(&self) -> &Path {
        &self.log
    }

    fn receive(&self, timeout: Duration) -> Result<String, RecvTimeoutError> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.recv_timeout(timeout)
    }
}
