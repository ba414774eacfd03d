//! The replication connection to one primary.
//!
//! ```text
//! PSYNC ? -1          +FULLRESYNC id offset, then `$length` and a dump, or `$EOF:mark`, a dump and the mark
//! PSYNC id offset+1   +CONTINUE [new id], or a full synchronisation if the primary's backlog no longer has that offset
//! ```
//! Commands follow either. The primary sends empty lines while it prepares, and drops a replica that does not acknowledge.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::{Duration, Instant};

use generation_redis::{ParseLimits, Parser};

use super::lag::Gauge;
use super::state::Position;
use super::writes::{Batch, Translator};
use super::{OUTAGE_LIMIT, RETRY_PAUSE};
use crate::kv::import::dump::Checked;
use crate::kv::output::{escape, warn};
use crate::kv::remote::{Address, Server, Socket, refusal};
use crate::{Exit, Failure};

/// The longest command. A longer one could not be stored.
const LIMITS: ParseLimits = ParseLimits {
    arguments: 16 << 20,
    bytes: 256 << 20,
};

const BUFFER_BYTES: usize = 64 << 10;
const MAX_LINE_BYTES: u64 = 4 << 10;

/// How often the applied offset is acknowledged.
const ACK_INTERVAL: Duration = Duration::from_millis(100);

/// The pause while the applier's queue is full.
const QUEUE_PAUSE: Duration = Duration::from_millis(2);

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
    /// The applier has ended.
    Unwanted,
}

impl Link {
    /// Asks for a snapshot, and checks it. It blocks.
    pub(super) fn synchronise(source: Server, address: Address) -> Result<(Self, Position, Checked), Failure> {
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
        let snapshot = Checked::spool(&mut link.socket, name, len_bytes)?;
        let mut end = vec![0; mark.len()];
        link.socket.read_exact(&mut end).map_err(|error| link.broken(error))?;
        if end != mark.as_bytes() || len_bytes.is_some_and(|len_bytes| len_bytes != snapshot.survey.len_bytes) {
            return Err(link.unexpected("bytes after its snapshot"));
        }
        let database = snapshot.survey.stream_database;
        Ok((link, Position { id, offset, database }, snapshot))
    }

    /// Asks for the commands after `position`, whose id changes if the source has failed over. It blocks.
    pub(super) fn resume(source: Server, address: Address, position: &mut Position) -> Result<Self, Failure> {
        let (link, reply) = Self::open(source, address, (&position.id, &(position.offset + 1).to_string()))?;
        match reply.strip_prefix("CONTINUE").map(str::trim) {
            Some("") => {}
            Some(id) => id.clone_into(&mut position.id),
            None => {
                let problem = "it no longer has the writes since this import's position, because it has restarted or its backlog is \
                    too short. Raise its `repl-backlog-size` and `client-output-buffer-limit replica`, and start anew with --replace";
                return Err(refusal(Exit::Rejected, &link.address, problem).with_code("cannot_resume"));
            }
        }
        Ok(link)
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
        self.source.failure(&self.address, "replication", &error.into())
    }

    fn unexpected(&self, reply: &str) -> Failure {
        refusal(
            Exit::Unavailable,
            &self.address,
            &format!("replication failed: it has sent {}", escape(reply.as_bytes())),
        )
    }

    /// Sends batches until the applier ends, or sends why it cannot. It connects again when the connection breaks, and blocks.
    pub(super) fn run(
        mut self,
        mut translator: Translator,
        sender: &SyncSender<Result<Batch, Failure>>,
        gauge: &Gauge,
        json: bool,
    ) {
        let failure = loop {
            gauge.is_connected.store(true, Ordering::SeqCst);
            let error = match self.read_commands(&mut translator, sender, gauge) {
                Ok(never) => match never {},
                Err(End::Unwanted) => return,
                Err(End::Failed(failure)) => break failure,
                Err(End::Broken(error)) => error,
            };
            gauge.is_connected.store(false, Ordering::SeqCst);
            let (host, port) = &self.address;
            warn(
                "reconnecting",
                &format!(
                    "the connection to {}:{port} broke ({error}); connecting again",
                    host.escape_debug()
                ),
                json,
            );
            translator.rewind();
            match self.reconnect(&mut translator.position) {
                Ok(link) => self = link,
                Err(failure) => break failure,
            }
        };
        // The applier is gone only if it has failed too.
        let _ = sender
            .send(Ok(translator.take(None)))
            .and_then(|()| sender.send(Err(failure)));
    }

    fn reconnect(&self, position: &mut Position) -> Result<Self, Failure> {
        let start = Instant::now();
        loop {
            std::thread::sleep(RETRY_PAUSE);
            match Self::resume(self.source.clone(), self.address.clone(), position) {
                Err(failure) if failure.exit == Exit::Unavailable && start.elapsed() < OUTAGE_LIMIT => {}
                result => return result,
            }
        }
    }

    fn read_commands(
        &mut self,
        translator: &mut Translator,
        sender: &SyncSender<Result<Batch, Failure>>,
        gauge: &Gauge,
    ) -> Result<std::convert::Infallible, End> {
        self.socket
            .get_ref()
            .tcp()
            .set_read_timeout(Some(ACK_INTERVAL))
            .map_err(End::Broken)?;
        let (mut parser, mut input, mut received_at) = (Parser::default(), Vec::new(), Instant::now());
        loop {
            self.acknowledge(gauge).map_err(End::Broken)?;
            let is_pause = |error: &io::Error| {
                use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
                matches!(error.kind(), Interrupted | TimedOut | WouldBlock)
            };
            let len = match self.socket.fill_buf() {
                Ok([]) => return Err(End::Broken(io::Error::other("the server has closed it"))),
                Ok(bytes) => {
                    input.extend_from_slice(bytes);
                    bytes.len()
                }
                // A primary sends a PING every ten seconds.
                Err(error) if is_pause(&error) && received_at.elapsed() < OUTAGE_LIMIT => continue,
                Err(error) => return Err(End::Broken(error)),
            };
            self.socket.consume(len);
            let mut parsed = 0;
            loop {
                let command = parser.parse(&input[parsed..], LIMITS);
                let command = command
                    .map_err(|error| End::Failed(self.unexpected(&format!("an unreadable command: {error}"))))?;
                let Some((args, len)) = command else { break };
                parsed += len;
                if let flush @ Some(_) = translator.add(args, len).map_err(End::Failed)? {
                    self.queue(translator.take(flush), sender, gauge)?;
                }
            }
            if parsed > 0 {
                input.drain(..parsed);
                self.queue(translator.take(None), sender, gauge)?;
            }
            received_at = Instant::now();
        }
    }

    /// Waits for room in the applier's queue, and keeps the connection alive meanwhile.
    fn queue(&mut self, batch: Batch, sender: &SyncSender<Result<Batch, Failure>>, gauge: &Gauge) -> Result<(), End> {
        let mut message = Ok(batch);
        loop {
            match sender.try_send(message) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(End::Unwanted),
                Err(TrySendError::Full(again)) => message = again,
            }
            // The batch must not be lost, and the next read finds that the connection is broken.
            let _ = self.acknowledge(gauge);
            std::thread::sleep(QUEUE_PAUSE);
        }
    }

    fn acknowledge(&mut self, gauge: &Gauge) -> io::Result<()> {
        if self.acknowledged_at.elapsed() < ACK_INTERVAL {
            return Ok(());
        }
        self.acknowledged_at = Instant::now();
        self.send(
            redis::cmd("REPLCONF")
                .arg("ACK")
                .arg(gauge.applied.load(Ordering::SeqCst)),
        )
    }
}
