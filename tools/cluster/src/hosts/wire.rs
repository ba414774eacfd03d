//! Messages between the coordinator and a worker, on the worker's standard input and output.
//!
//! ```text
//! coordinator:  the program's bytes              [ID, MESSAGE]\n, and a file's bytes after a `Put`
//! worker:                           GREETING\n   [ID, {"Ok": VALUE} or {"Err": TEXT}]\n
//! ```
//!
//! An empty line is a heartbeat. Both ends are the same build, so the format has no version.

use std::io::{self, BufRead, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::machine::Request;
use crate::threads::lock;

/// The end of the worker's first line. A login script may print other text before it.
pub(super) const GREETING: &str = "generation-cluster-load is ready\n";
/// Interval of heartbeats.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);
/// Longest message. It holds the timeline of a day's load.
const MAX_MESSAGE_BYTES: u64 = 4 << 30;

/// A message to a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// Stores the bytes that follow.
    Put {
        path: PathBuf,
        len_bytes: u64,
    },
    Request(Request),
}

/// A worker's reply.
pub(super) type Reply = Result<serde_json::Value, String>;

/// Encodes a message as a line.
pub(super) fn encode(id: u64, message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(&(id, message))?;
    line.push(b'\n');
    Ok(line)
}

/// Reads the next message. The end of the input is an error.
pub(super) fn receive<T: DeserializeOwned>(input: &mut impl BufRead) -> io::Result<(u64, T)> {
    loop {
        let mut line = Vec::new();
        input.take(MAX_MESSAGE_BYTES).read_until(b'\n', &mut line)?;
        if line != b"\n" {
            return Ok(serde_json::from_slice(&line)?);
        }
    }
}

/// Measures how long the other end has been silent.
#[derive(Clone)]
pub(super) struct IdleTimer(Arc<Mutex<Instant>>);

impl IdleTimer {
    pub(super) fn start() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn elapsed(&self) -> Duration {
        lock(&self.0).elapsed()
    }

    /// Wraps a reader whose every read restarts the timer.
    pub(super) fn watch<R: Read>(&self, reader: R) -> Watched<R> {
        Watched(reader, self.clone())
    }
}

/// See [`IdleTimer::watch`].
pub(super) struct Watched<R>(R, IdleTimer);

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        *lock(&self.1.0) = Instant::now();
        Ok(count)
    }
}

/// Writes one heartbeat; `false` if the connection has ended.
pub(super) fn beat(output: &mut impl Write) -> bool {
    output.write_all(b"\n").is_ok()
}
