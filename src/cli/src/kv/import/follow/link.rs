//! The replication connection to one primary.
//!
//! ```text
//! PSYNC ? -1          +FULLRESYNC id offset, then `$length` and a dump, or `$EOF:mark`, a dump and the mark
//! PSYNC id offset+1   +CONTINUE [new id], or a full synchronisation if the primary's backlog no longer has that offset
//! ```
//! Commands follow either. The primary sends empty lines while it prepares, and drops a replica that does not acknowledge.
//! The link announces no port, so no Sentinel can reach it, or choose it.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::lag::Gauge;
use super::spool::Spool;
use super::state::Position;
use super::{OUTAGE_LIMIT, RETRY_PAUSE};
use crate::kv::import::dump::Checked;
use crate::kv::output::{escape, warn};
use crate::kv::remote::{Address, Server, Socket, refusal};
use crate::{Exit, Failure};

const BUFFER_BYTES: usize = 64 << 10;
const MAX_LINE_BYTES: u64 = 4 << 10;

/// How often the applied offset is acknowledged.
const ACK_INTERVAL: Duration = Duration::from_millis(100);

/// The pause while the spool is full.
const FULL_PAUSE: Duration = Duration::from_millis(2);

/// Valkey writes a snapshot in the format of the version that a replica names. This one has the expiry of fields.
const VALKEY_VERSION: &str = "9.0.0";

/// See the module.
pub(super) struct Link {
    source: Server,
    address: Address,
    socket: BufReader<Box<dyn Socket>>,
    acknowledged_at: Instant,
}

/// Why commands are no longer read.
enum End {
    Broken(io::Error),
    Failed(Failure),
}

/// Reads a snapshot, and tells a connection that has ended from a dump that is damaged.
struct Transfer<R> {
    socket: R,
    interruption: Option<io::ErrorKind>,
}

impl<R: io::Read> io::Read for Transfer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.socket.read(buffer);
        self.interruption = match &result {
            Ok(0) if !buffer.is_empty() => Some(io::ErrorKind::UnexpectedEof),
            Ok(_) => None,
            Err(error) => Some(error.kind()),
        };
        result
    }
}

impl Link {
    /// Asks for a snapshot, and checks it. Returns its history and its position too. It blocks.
    pub(super) fn synchronise(
        source: Server,
        address: Address,
    ) -> Result<(Self, (String, Position), Checked), Failure> {
        let (mut link, reply) = Self::open(source, address, ("?", "-1"))?;
        let start = reply.strip_prefix("FULLRESYNC ").and_then(|rest| rest.split_once(' '));
        let start = start.and_then(|(id, offset)| Some((id.to_owned(), offset.parse().ok()?)));
        let (id, offset) = start.ok_or_else(|| link.unexpected(&reply))?;
        let header = link.line()?;
        let (mark, len_bytes) = match (header.strip_prefix("$EOF:"), header.strip_prefix('$').map(str::parse)) {
            (Some(mark), _) => (mark, None),
            (_, Some(Ok(len_bytes))) => ("", Some(len_bytes)),
            _ => return Err(link.unexpected(&header)),
        };
        let name = format!("the snapshot of {}:{}", link.address.0.escape_debug(), link.address.1);
        let mut transfer = Transfer {
            socket: &mut link.socket,
            interruption: None,
        };
        let snapshot = match (Checked::spool(&mut transfer, name, len_bytes), transfer.interruption) {
            (Err(_), Some(kind)) => return Err(link.broken(kind.into())),
            (snapshot, _) => snapshot?,
        };
        let mut end = vec![0; mark.len()];
        link.socket.read_exact(&mut end).map_err(|error| link.broken(error))?;
        if end != mark.as_bytes() || len_bytes.is_some_and(|len_bytes| len_bytes != snapshot.survey.len_bytes) {
            return Err(link.unexpected("bytes after its snapshot"));
        }
        let database = snapshot.survey.stream_database;
        Ok((link, (id, Position { offset, database }), snapshot))
    }

    /// Asks for the commands after an offset of a history. Returns the history too, which is another after a failover. It blocks.
    pub(super) fn resume(
        source: Server,
        address: Address,
        (history, offset): (&str, u64),
    ) -> Result<(Self, String), Failure> {
        let (link, reply) = Self::open(source, address, (history, &(offset + 1).to_string()))?;
        match reply.strip_prefix("CONTINUE").map(str::trim) {
            Some("") => Ok((link, history.to_owned())),
            Some(next) => Ok((link, next.to_owned())),
            None => Err(lost_position(&link.address)),
        }
    }

    /// Connects, and returns the reply to `PSYNC`.
    fn open(source: Server, address: Address, (id, offset): (&str, &str)) -> Result<(Self, String), Failure> {
        let socket = source.dial(&address).and_then(|socket| {
            // A primary may pause for long while it forks.
            socket.tcp().set_read_timeout(Some(OUTAGE_LIMIT)).map(|()| socket)
        });
        let socket = socket.map_err(|error| source.failure(&address, "connecting", &error.into()))?;
        let mut link = Self {
            source,
            address,
            socket: BufReader::with_capacity(BUFFER_BYTES, socket),
            acknowledged_at: Instant::now(),
        };
        if let Some(command) = link.source.authentication()
            && !link.ask(&command)?.starts_with('+')
        {
            return Err(refusal(Exit::Rejected, &link.address, "it has refused the password"));
        }
        // A server that refuses these can still serve a replica.
        link.ask(redis::cmd("REPLCONF").arg(&["capa", "eof", "capa", "psync2"]))?;
        link.ask(redis::cmd("REPLCONF").arg(&["version", VALKEY_VERSION]))?;
        let reply = link.ask(redis::cmd("PSYNC").arg(id).arg(offset))?;
        if let Some(reply) = reply.strip_prefix('+') {
            return Ok((link, reply.to_owned()));
        }
        if ["-LOADING", "-NOMASTERLINK", "-BUSY"]
            .iter()
            .any(|code| reply.starts_with(code))
        {
            return Err(link.unexpected(&reply));
        }
        let problem = format!(
            "it does not allow PSYNC ({}). Give the user the commands PSYNC and REPLCONF. Where the host forbids them, stop the \
             application and run the plain import, without --follow, or import a dump file",
            escape(reply.trim_start_matches('-').as_bytes())
        );
        Err(refusal(Exit::Rejected, &link.address, &problem).with_code("psync_refused"))
    }

    fn send(&mut self, command: &redis::Cmd) -> io::Result<()> {
        let socket = self.socket.get_mut();
        socket.write_all(&command.get_packed_command())?;
        socket.flush()
    }

    fn ask(&mut self, command: &redis::Cmd) -> Result<String, Failure> {
        self.send(command).map_err(|error| self.broken(error))?;
        self.line()
    }

    /// The next line that is not empty.
    fn line(&mut self) -> Result<String, Failure> {
        let mut line = Vec::new();
        while line.trim_ascii().is_empty() {
            line.clear();
            match (&mut self.socket).take(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
                Ok(0) => return Err(self.broken(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => {}
                Err(error) => return Err(self.broken(error)),
            }
        }
        Ok(String::from_utf8_lossy(line.trim_ascii()).into_owned())
    }

    fn broken(&self, error: io::Error) -> Failure {
        if matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ) {
            return refusal(
                Exit::Unavailable,
                &self.address,
                "replication failed: it has closed the connection",
            );
        }
        self.source.failure(&self.address, "replication", &error.into())
    }

    fn unexpected(&self, reply: &str) -> Failure {
        refusal(
            Exit::Unavailable,
            &self.address,
            &format!("replication failed: it has sent {}", escape(reply.as_bytes())),
        )
    }

    /// Adds the stream after `offset` to the spool until the gauge asks it to end, or closes that with why it cannot. It connects again
    /// when the connection breaks, and blocks.
    pub(super) fn run(mut self, mut offset: u64, spool: &Spool, gauge: &Gauge, json: bool) {
        let mut has_warned = false;
        let mut warn_once = || {
            let message = "the writes that wait fill --max-buffer, so the source must keep the later ones, and may drop this replica";
            if !std::mem::replace(&mut has_warned, true) {
                warn("buffer_full", message, json);
            }
        };
        let failure = loop {
            gauge.is_connected.store(true, Ordering::SeqCst);
            let error = match self.read(&mut offset, spool, gauge, &mut warn_once) {
                Ok(()) => break super::stopped(),
                Err(End::Failed(failure)) => break failure,
                Err(End::Broken(error)) => error,
            };
            gauge.is_connected.store(false, Ordering::SeqCst);
            let (host, port) = &self.address;
            let message = format!(
                "the connection to {}:{port} broke ({error}); connecting again",
                host.escape_debug()
            );
            warn("reconnecting", &message, json);
            match self.reconnect(gauge, offset) {
                Ok(link) => self = link,
                Err(failure) => break failure,
            }
        };
        spool.close(failure);
    }

    fn reconnect(&self, gauge: &Gauge, offset: u64) -> Result<Self, Failure> {
        let start = Instant::now();
        loop {
            std::thread::sleep(RETRY_PAUSE);
            match Self::resume(self.source.clone(), self.address.clone(), (&gauge.history(), offset)) {
                Err(failure) if failure.exit == Exit::Unavailable && start.elapsed() < OUTAGE_LIMIT => {}
                Err(mut failure) if failure.exit == Exit::Unavailable => {
                    failure.message += "\nThe same command resumes, also with the URL of a replica that has taken over";
                    return Err(failure);
                }
                result => {
                    let (link, history) = result?;
                    gauge.set_history(history);
                    return Ok(link);
                }
            }
        }
    }

    fn read(
        &mut self,
        offset: &mut u64,
        spool: &Spool,
        gauge: &Gauge,
        when_full: &mut impl FnMut(),
    ) -> Result<(), End> {
        self.socket
            .get_ref()
            .tcp()
            .set_read_timeout(Some(ACK_INTERVAL))
            .map_err(End::Broken)?;
        let mut received_at = Instant::now();
        while !gauge.is_ending.load(Ordering::SeqCst) {
            self.acknowledge(gauge).map_err(End::Broken)?;
            let is_pause = |error: &io::Error| {
                use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
                matches!(error.kind(), Interrupted | TimedOut | WouldBlock)
            };
            let len = match self.socket.fill_buf() {
                Ok([]) => return Err(End::Broken(io::Error::other("the server has closed it"))),
                Ok(bytes) => spool.add(bytes).map_err(End::Failed)?,
                // A primary sends a PING every ten seconds.
                Err(error) if is_pause(&error) && received_at.elapsed() < OUTAGE_LIMIT => continue,
                Err(error) => return Err(End::Broken(error)),
            };
            if len == 0 {
                when_full();
                std::thread::sleep(FULL_PAUSE);
            }
            self.socket.consume(len);
            (*offset, received_at) = (*offset + len as u64, Instant::now());
        }
        Ok(())
    }

    /// Acknowledges one byte less than is applied, because `FAILOVER` chooses a replica that has acknowledged all. `WAIT` still counts the
    /// import: its request for an acknowledgement follows the write in the stream.
    fn acknowledge(&mut self, gauge: &Gauge) -> io::Result<()> {
        if self.acknowledged_at.elapsed() < ACK_INTERVAL {
            return Ok(());
        }
        self.acknowledged_at = Instant::now();
        let offset = gauge.applied.load(Ordering::SeqCst).saturating_sub(1);
        self.send(redis::cmd("REPLCONF").arg("ACK").arg(offset))
    }
}

/// The failure when a source cannot go on from a position.
pub(super) fn lost_position(address: &Address) -> Failure {
    let problem = "it no longer has the writes since this import's position, because it has restarted or its backlog is too short. \
        Raise its `repl-backlog-size` and `client-output-buffer-limit replica`, and start anew with --replace";
    refusal(Exit::Rejected, address, problem).with_code("cannot_resume")
}
