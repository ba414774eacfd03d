//! `kv import`: writes a file's entries in batches, several at a time.
//!
//! One thread reads and parses, and this one sends. At most a few batches are queued between them, so memory does not depend on
//! the size of the file. [`queue`] orders the writes of repeated keys, and [`store`] sends them.
//!
//! An import stops at the first write that fails for a reason other than its own content. It keeps no state file: it prints the
//! line to resume from, and every earlier line was stored or reported.
//!
//! The keys of a running Redis ([`mod@redis`]) and of its dump file ([`dump`]) take another way: [`keys`] stores them, or [`verify`] compares
//! them. [`follow`] goes on with the server's later writes, or with those of an [append-only log](append_only).

mod append_only;
mod dump;
mod evictions;
mod follow;
mod keys;
mod libraries;
mod queue;
mod redis;
mod store;
mod verify;

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use encoding_rs::Encoding;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_client::{Client, Error, Rejected};
use generation_proto::keyspace::DATABASES;
use serde::Serialize;
use tokio::sync::mpsc;

use self::append_only::Log;
use self::evictions::{EVICTED, Evictions};
use self::keys::Expired;
use self::queue::{Queue, Write};
use self::store::{Outcome, Store};
use super::WriteOptions;
use super::bulk::Bulk;
use super::output::{millis, print, warn};
use super::progress::{Progress, per_second};
use super::records::{BadLine, Batch, Format, Options, Reader, Step, Warning, WarningKind, parse_encoding};
use super::remote::{self, Role, Server, TlsOptions};
use crate::connection::Connection;
use crate::{Exit, Failure, Globals, State};

/// Most entries of a batch.
const BATCH_ENTRIES: usize = 2048;
/// Bytes of keys and values after which a batch is complete.
const BATCH_BYTES: usize = 256 << 10;
/// Most batches in flight.
const WINDOW: usize = 8;
/// Most batches queued between the reading thread and the sending one.
const READ_AHEAD: usize = 4;
/// Most line errors that are printed without `--all-bad-lines`.
const REPORTED: u64 = 100;

/// Options of `kv import`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = IMPORT_HELP)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags of the command line")]
pub(crate) struct Args {
    /// File or append-only directory to read, `-` for standard input, or the URL of a Redis or Valkey server.
    file: PathBuf,
    /// Format [default: csv for *.csv, tsv for *.tsv, else ndjson]. A dump file is recognised by its content.
    #[arg(long)]
    format: Option<Format>,
    /// Character encoding to convert from, such as windows-1252 [default: UTF-8, or UTF-16 if detected].
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
    /// Ignore a CSV column or an NDJSON field; can be repeated.
    #[arg(long, value_name = "NAME")]
    ignore: Vec<String>,
    /// Time to live for entries that do not specify one.
    #[arg(long, value_name = "DURATION", value_parser = crate::connection::positive_duration)]
    ttl: Option<Duration>,
    /// Skip keys that already exist.
    #[arg(long)]
    if_absent: bool,
    /// Resume a failed import from the line number it printed.
    #[arg(long, value_name = "LINE", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    resume_from: u64,
    /// Print every bad line, not just the first 100.
    #[arg(long)]
    all_bad_lines: bool,
    /// Redis: store the keys of one database in this database [default: the same number].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    into_database: Option<u8>,
    /// The value of `--database`, which means the same.
    #[arg(from_global)]
    database: Option<u8>,
    /// Redis: import only this database of a dump file.
    #[arg(long, value_name = "NUMBER")]
    from_database: Option<u32>,
    /// Redis: copy only strings, and count the keys of other types.
    #[arg(long)]
    skip_collections: bool,
    /// Redis: leave out what Generation cannot hold, such as modules' keys.
    #[arg(long)]
    allow_loss: bool,
    /// Go on and exit with 0 although the cluster evicts entries, imported ones or others.
    #[arg(long, conflicts_with = "verify")]
    allow_eviction: bool,
    /// Redis: copy nothing, but compare both sides and list the keys that differ.
    #[arg(long, conflicts_with_all = ["follow", "ttl", "if_absent"])]
    verify: bool,
    /// With --verify: by how much the expiry times of a key may differ [default: 2s].
    #[arg(long, value_name = "DURATION", requires = "verify", value_parser = crate::connection::positive_duration)]
    expiry_tolerance: Option<Duration>,
    #[command(flatten)]
    follow: follow::Options,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    write: WriteOptions,
    #[command(flatten)]
    bulk: Bulk,
}

impl Args {
    /// The database that Redis's keys are stored in, if one is named.
    fn destination(&self) -> Result<Option<u8>, Failure> {
        match (self.into_database, self.database) {
            (Some(one), Some(other)) if one != other => Err(Failure::usage(
                "--into-database and --database both name the destination; give one of them",
            )),
            (one, other) => Ok(one.or(other)),
        }
    }

    /// Fails if `count` keys of the source were left out because of their type, and no option has asked for that.
    fn check_skipped(&self, count: u64) -> Result<(), Failure> {
        if count == 0 || self.skip_collections || self.allow_loss {
            return Ok(());
        }
        let message = format!(
            "{count} of the source's keys are not in the cluster, because Generation cannot hold their types: pass --allow-loss to do \
             without them"
        );
        Err(Failure::new(Exit::Rejected, message)
            .with_code("unsupported")
            .with_state(State::Rejected))
    }

    fn refuse_text_options(&self) -> Result<(), Failure> {
        if self.format.is_some() || self.encoding.is_some() || !self.ignore.is_empty() || self.resume_from != 1 {
            return Err(Failure::usage(
                "--format, --encoding, --ignore and --resume-from are for NDJSON and CSV, not for a Redis URL or a dump file",
            ));
        }
        Ok(())
    }
}

const IMPORT_HELP: &str = "\
NDJSON has one object per line:
  {\"key\":\"a\",\"value\":\"1\"}
  {\"key\":\"b\",\"value\":\"2\",\"ttl_ms\":60000}
  {\"key_b64\":\"/wA=\",\"value_b64\":\"AAEC\"}          bytes that are not UTF-8
  {\"key\":\"c\",\"value\":{\"any\":[\"JSON\"]}}           stored verbatim
  {\"key\":\"d\",\"type\":\"set\",\"items\":[{\"member\":\"x\"}]}   a collection, as `kv export` writes it
CSV has a header row: key or key_b64, value or value_b64, and optionally ttl_ms and expires_at_ms.
The separator (comma, semicolon, tab or |) is detected from the header.

expires_at_ms, in milliseconds since 1970, takes precedence over ttl_ms. Entries that have expired
are skipped. If a key is repeated, its last line wins (with --if-absent, its first).

Lines that cannot be stored are reported by line number and skipped, and the exit code is 1. Lines
whose reply is lost in a node failure are sent again; --exactly-once ensures that they are applied
only once. While the cluster is busy, each batch is retried for up to --timeout. If the cluster
evicts entries, the import stops with exit code 1, unless --allow-eviction is given.

A failed import prints the line to resume from (--resume-from); every earlier line was stored or
reported. Importing a line twice is safe unless another client wrote the key in between.

From redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS, the strings, hashes,
sets, sorted sets, lists and streams of a running Redis or Valkey are copied with their expiry.
Keys of other types make the exit code 1, unless --allow-loss is given. The server may be any node
of a cluster. Without /DATABASE every database is copied. REDISCLI_AUTH can hold the password. A
listener of this cluster is refused.

With --follow, the import attaches as a replica, and applies the server's later writes in order.
Stop the application, then end the import with Ctrl-C or SIGTERM: exit code 0 means that it is safe
to switch. After any other end, the same command resumes. Until then nothing expires or is evicted;
`generation database set N --unfollow` gives the import up.

A dump file (RDB) of Redis or Valkey, plain or compressed with gzip or zstd, is checked whole before
anything is written. Each of its databases keeps its number, unless --into-database names another.
An append-only file or directory (AOF) is imported with its logged writes.

Examples:
  generation kv import airports.ndjson
  generation kv import users.csv --ttl 24h
  generation kv import users.csv --encoding windows-1252 --ignore comment
  zcat dump.ndjson.gz | generation kv import - --if-absent
  generation kv import big.ndjson --resume-from 250001
  generation kv import dump.rdb
  generation kv import redis://cache.example.com:6379
  generation kv import redis://old:6379/0 --into-database 1 --follow
  generation kv import redis://old:6379/0 --into-database 1 --verify";

/// The result of an import.
#[derive(Debug, Clone, Default, Serialize)]
struct Summary {
    /// Lines stored, including those that a later line with the same key replaced. The lines of a collection count as one.
    imported: u64,
    /// Lines skipped because the key existed (`--if-absent`).
    kept: u64,
    /// Lines skipped because their `expires_at_ms` has passed.
    expired: u64,
    /// Lines that could not be stored.
    bad_lines: u64,
    /// Lines that may or may not have been stored.
    in_doubt: u64,
    /// Bytes of keys and values stored.
    bytes: u64,
    elapsed_ms: u64,
    per_second: u64,
    /// After a failure, the first line that is not known to be stored or reported.
    resume_from: Option<u64>,
}

/// Consecutive lines of the input, from the reading thread.
struct Chunk {
    batch: Batch,
    bad: Vec<BadLine>,
    /// The first line after this chunk.
    next_line: u64,
    /// Why the input cannot be read beyond this chunk.
    error: Option<String>,
}

impl Args {
    /// Whether `--follow` is given.
    pub(super) const fn follows(&self) -> bool {
        self.follow.is_given()
    }
}

/// Runs `kv import`.
pub(crate) async fn run(args: &Args, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    if let Some(url) = remote::url(&args.file) {
        return run_from_server(&url, args, connection, globals.json).await;
    }
    if args.follow.is_given() || args.tls.is_given() {
        return Err(Failure::usage(
            "--follow and the --redis options need a redis:// URL, not a file",
        ));
    }
    let log = if let Some(log) = Log::find(&args.file)? {
        log
    } else {
        let (input, len_bytes) = open(&args.file)?;
        match dump::recognise(input, &args.file)? {
            dump::Input::Text(input) => return run_from_text((input, len_bytes), args, connection, globals).await,
            dump::Input::Dump(unchecked) => {
                let (base, rest) = unchecked.check(len_bytes, globals.json)?;
                Log::new(base.name.clone(), Some(base), Vec::from_iter(rest))?
            }
        }
    };
    args.refuse_text_options()?;
    match log {
        // A directory's base may be all that it has.
        Log {
            base: Some(base),
            parts,
            ..
        } if parts.is_empty() && !args.follow.needs_writes() => {
            let dump = base.route(args, globals.json)?;
            let databases = dump.destinations();
            let len_bytes = dump.len_bytes();
            let read = move |sender: &keys::Sender| dump.read(sender);
            let client = args.bulk.connect(connection).await?;
            run_from_keys((read, Some(len_bytes)), &databases, args, client, globals.json).await
        }
        _ if args.verify => Err(Failure::usage(
            "--verify cannot read an append-only log: let a server load it, and compare with that",
        )),
        log => follow::replay::run(log, args, connection, globals.json).await,
    }
}

async fn run_from_server(url: &str, args: &Args, connection: &Connection, json: bool) -> Result<Exit, Failure> {
    args.refuse_text_options()?;
    let server = Server::new(url, Role::Source, &args.tls, args.bulk.timeout)?;
    if args.from_database.is_some() || (args.destination()?.is_some() && server.database.is_none()) {
        return Err(Failure::usage(
            "name the server's database with a /DATABASE at the end of the URL: --database and --into-database need it, and \
             --from-database is for dump files",
        ));
    }
    let mapping = keys::Mapping::new(server.database, args.destination()?)?;
    if args.follow.is_given() {
        return follow::run(server, mapping, args, connection, json).await;
    }
    args.follow.refuse()?;
    let skips_collections = args.skip_collections;
    let client = args.bulk.connect(connection).await?;
    // Its failure is reported like any other of the source, after the summary in JSON.
    let checked = server.require_other_cluster(&client).await;
    let read =
        move |sender: &keys::Sender| checked.and_then(|_| redis::read(&server, mapping, skips_collections, sender));
    run_from_keys((read, None), &mapping.destinations(), args, client, json).await
}

/// Stores or verifies the keys that `read` sends. They are all of `databases`, and of a dump of `len_bytes` if that is given.
async fn run_from_keys(
    (read, len_bytes): (
        impl FnOnce(&keys::Sender) -> Result<(), Failure> + Send + 'static,
        Option<u64>,
    ),
    databases: &[u8],
    args: &Args,
    client: Client,
    json: bool,
) -> Result<Exit, Failure> {
    let client = args.write.of(client);
    let receiver = keys::spawn(read);
    let progress = Progress::new(len_bytes);
    let result = if args.verify {
        verify::run(&client, receiver, databases, progress, args, json).await
    } else {
        let evictions = Evictions::start(&client, databases, args, json).await;
        let (summary, failure) =
            keys::store(&client, (receiver, progress), Expired::Skipped, &evictions, args, json).await;
        let failure = evictions.conclude(failure).await;
        let printed = summary.print(failure.as_ref(), json);
        printed.and_then(|()| summary.outcome(failure, args))
    };
    client.close().await;
    result
}

async fn run_from_text(
    (input, len_bytes): (Box<dyn BufRead + Send>, Option<u64>),
    args: &Args,
    connection: &Connection,
    globals: &Globals,
) -> Result<Exit, Failure> {
    args.follow.refuse()?;
    let numbers = (args.into_database, args.from_database);
    if numbers != (None, None) || args.skip_collections || args.allow_loss || args.verify {
        return Err(Failure::usage(
            "--into-database, --from-database, --skip-collections, --allow-loss and --verify need a redis:// URL or a dump file",
        ));
    }
    let options = Options {
        format: args.format.unwrap_or_else(|| Format::of_path(&args.file)),
        encoding: args.encoding,
        ignored: args.ignore.clone(),
        first_line: args.resume_from,
    };
    let client = args.write.of(args.bulk.connect(connection).await?);
    let evictions = Evictions::start(&client, &[client.database()], args, globals.json).await;
    let read_bytes = Arc::new(AtomicU64::new(0));
    let input = Counted {
        input,
        read_bytes: Arc::clone(&read_bytes),
    };
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    // The thread is not joined: after a failure it may be blocked on standard input.
    tokio::task::spawn_blocking(move || read_chunks(input, &options, &sender));

    let mut import = Import {
        args,
        json: globals.json,
        progress: Progress::new(len_bytes),
        read_bytes,
        start: Instant::now(),
        queue: Queue::new(args.if_absent),
        next_line: args.resume_from,
        first_failed: None,
        summary: Summary::default(),
        line_errors: 0,
        warned: Vec::new(),
        read_error: None,
        failure: None,
    };
    import.pump(&Store::new(&client, args), receiver, &evictions).await;
    let (mut summary, failure) = import.finish();
    let failure = evictions.conclude(failure).await;
    if failure.as_ref().is_some_and(|failure| failure.code == EVICTED) {
        // Any earlier line may be gone.
        summary.resume_from = None;
    }
    client.close().await;
    report(args, &summary, failure, globals)
}

/// Opens the input; its length where it has one.
fn open(path: &Path) -> Result<(Box<dyn BufRead + Send>, Option<u64>), Failure> {
    if path == Path::new("-") {
        return Ok((Box::new(BufReader::with_capacity(256 << 10, io::stdin())), None));
    }
    let failure = |error: io::Error| Failure::usage(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(|error| without_scheme(path).unwrap_or_else(|| failure(error)))?;
    let metadata = file.metadata().map_err(failure)?;
    if metadata.is_dir() {
        return Err(Failure::usage(format!(
            "{} is a directory; pass a file, or - for standard input",
            path.display()
        )));
    }
    let len_bytes = metadata.is_file().then_some(metadata.len());
    Ok((Box::new(BufReader::with_capacity(256 << 10, file)), len_bytes))
}

/// The failure for a file that is missing and looks like `HOST:PORT`. It omits the argument, which may hold a password.
fn without_scheme(argument: &Path) -> Option<Failure> {
    let (_, rest) = argument.to_str()?.rsplit_once(':')?;
    rest.split('/').next()?.parse::<u16>().ok()?;
    let message = "there is no such file; to import from a server, begin its address with redis:// or rediss://";
    (!argument.exists()).then(|| Failure::usage(message))
}

/// Counts the bytes consumed, for the progress bar.
struct Counted {
    input: Box<dyn BufRead + Send>,
    read_bytes: Arc<AtomicU64>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.read_bytes.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}

impl BufRead for Counted {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.input.fill_buf()
    }

    fn consume(&mut self, len_bytes: usize) {
        self.read_bytes.fetch_add(len_bytes as u64, Ordering::Relaxed);
        self.input.consume(len_bytes);
    }
}

/// Reads until the input ends or fails, or the import stops.
fn read_chunks(input: Counted, options: &Options, sender: &mpsc::Sender<Chunk>) {
    let empty = || Chunk {
        batch: Batch::with_capacity(BATCH_ENTRIES, BATCH_BYTES + (64 << 10)),
        bad: Vec::new(),
        next_line: options.first_line,
        error: None,
    };
    let mut reader = match Reader::new(input, options) {
        Ok(reader) => reader,
        Err(error) => {
            let error = Some(format!("cannot read the input: {error}"));
            // The receiver is gone only if the import has already failed.
            let _ = sender.blocking_send(Chunk { error, ..empty() });
            return;
        }
    };
    let mut more = true;
    while more {
        let mut chunk = empty();
        let mut bad_bytes = 0;
        while more
            && chunk.batch.len() + chunk.bad.len() < BATCH_ENTRIES
            && chunk.batch.len_bytes() + bad_bytes < BATCH_BYTES
        {
            match reader.read(&mut chunk.batch) {
                Ok(Step::Pushed) => {}
                Ok(Step::Bad(bad)) => {
                    bad_bytes += bad.reason.len();
                    chunk.bad.push(bad);
                }
                Ok(Step::End) => more = false,
                Err(error) => {
                    chunk.error = Some(format!("reading failed at line {}: {error}", reader.next_line()));
                    more = false;
                }
            }
        }
        chunk.next_line = reader.next_line().max(options.first_line);
        more &= sender.blocking_send(chunk).is_ok();
    }
}

struct Import<'a> {
    args: &'a Args,
    json: bool,
    progress: Progress,
    read_bytes: Arc<AtomicU64>,
    start: Instant,
    queue: Queue,
    /// The first line that has not been received from the reading thread.
    next_line: u64,
    /// The first line whose write failed or is in doubt.
    first_failed: Option<u64>,
    summary: Summary,
    line_errors: u64,
    warned: Vec<WarningKind>,
    /// Why the input ended early. The lines before that point are still stored.
    read_error: Option<String>,
    /// Why nothing more is sent.
    failure: Option<Failure>,
}

impl Import<'_> {
    /// Sends until the input ends or something fails, then waits for the requests in flight.
    async fn pump(&mut self, store: &Store<'_>, mut receiver: mpsc::Receiver<Chunk>, evictions: &Evictions) {
        let mut in_flight = FuturesUnordered::new();
        let mut open = true;
        let mut interrupted = false;
        let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
        loop {
            while self.failure.is_none()
                && in_flight.len() < WINDOW
                && let Some(writes) = self.queue.take()
            {
                in_flight.push(store.write(store.database(), writes));
            }
            open &= self.failure.is_none();
            if !open && in_flight.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                signal = &mut interrupt, if !interrupted => {
                    interrupted = true;
                    store.stop_resending();
                    let text = match signal {
                        Ok(()) => "interrupted".to_owned(),
                        Err(error) => format!("cannot install signal handlers: {error}"),
                    };
                    self.fail(Failure::new(Exit::Rejected, text).with_code("interrupted"));
                }
                failure = evictions.occurred(), if self.failure.is_none() => self.fail(failure),
                Some((writes, outcomes)) = in_flight.next() => self.complete(writes, outcomes),
                chunk = receiver.recv(), if open && self.queue.has_room() => match chunk {
                    Some(chunk) => self.accept(store, chunk).await,
                    None => open = false,
                },
            }
            self.progress.update(
                self.read_bytes.load(Ordering::Relaxed),
                self.summary.imported + self.summary.kept,
            );
        }
    }

    /// Reports the problems of a chunk and queues its entries.
    async fn accept(&mut self, store: &Store<'_>, mut chunk: Chunk) {
        for warning in std::mem::take(&mut chunk.batch.warnings) {
            self.warn(&warning);
        }
        for bad in &chunk.bad {
            self.summary.bad_lines += 1;
            self.report_bad_line(bad.line, &bad.reason);
        }
        for entry in chunk.batch.into_entries() {
            match store.has_expired(&entry).await {
                Ok(false) => self.queue.push(entry),
                Ok(true) => self.summary.expired += 1,
                Err(error) => {
                    self.next_line = entry.line;
                    return self.fail(error.into());
                }
            }
        }
        self.next_line = chunk.next_line;
        self.read_error = chunk.error;
    }

    /// Accounts for the results of a request.
    fn complete(&mut self, writes: Vec<Write>, outcomes: Vec<Outcome>) {
        for (write, outcome) in writes.into_iter().zip(outcomes) {
            self.queue.release(&write.entry.key);
            match outcome {
                Ok(()) if self.args.if_absent => {
                    self.summary.imported += 1;
                    self.summary.kept += write.lines - 1;
                    self.summary.bytes += queue::len_bytes(&write.entry) as u64;
                }
                Ok(()) => {
                    self.summary.imported += write.lines;
                    self.summary.bytes += write.lines_bytes;
                }
                Err(Error::Rejected(Rejected::ConditionFailed { .. } | Rejected::Present)) if self.args.if_absent => {
                    self.summary.kept += write.lines;
                }
                Err(error @ Error::InDoubt(_)) => {
                    self.summary.in_doubt += write.lines;
                    let failure = Failure::new(Exit::InDoubt, format!("line {}: {error}", write.entry.line));
                    self.report_line(failure.with_code("line_in_doubt").with_state(State::InDoubt));
                    self.fail_write(&write, error);
                }
                // These are not caused by the line, so the next one would fail too.
                Err(
                    error
                    @ (Error::Rejected(Rejected::OutOfMemory | Rejected::PermissionDenied(_)) | Error::NotSent(_)),
                ) => self.fail_write(&write, error),
                Err(error) => {
                    self.summary.bad_lines += write.lines;
                    let reason = match write.lines - 1 {
                        0 => error.to_string(),
                        others => format!(
                            "{error}; {others} more lines with this key, from line {} on, were not stored either",
                            write.first_line
                        ),
                    };
                    self.report_bad_line(write.entry.line, &reason);
                }
            }
        }
    }

    fn fail_write(&mut self, write: &Write, error: Error) {
        self.first_failed = Some(self.first_failed.unwrap_or(u64::MAX).min(write.first_line));
        self.fail(error.into());
    }

    /// Stops the import. Of several failures, the one with the least certain outcome is reported.
    fn fail(&mut self, failure: Failure) {
        let rank = |failure: &Failure| match failure.state {
            State::NotSent => 0,
            State::Rejected => 1,
            State::InDoubt => 2,
        };
        if self.failure.as_ref().is_none_or(|known| rank(known) < rank(&failure)) {
            self.failure = Some(failure);
        }
    }

    fn report_bad_line(&mut self, line: u64, reason: &str) {
        let failure = Failure::new(Exit::Rejected, format!("line {line}: {reason}"));
        self.report_line(failure.with_code("bad_line").with_state(State::Rejected));
    }

    /// Prints a line error, up to the limit of [`REPORTED`].
    fn report_line(&mut self, failure: Failure) {
        self.line_errors += 1;
        let failure = match self.line_errors {
            n if n <= REPORTED || self.args.all_bad_lines => failure,
            n if n == REPORTED + 1 => {
                let message = "further line errors omitted; use --all-bad-lines to print them".to_owned();
                Failure { message, ..failure }
            }
            _ => return,
        };
        self.progress.suspend(|| failure.report(self.json));
    }

    fn warn(&mut self, warning: &Warning) {
        if !warning.kind.is_below_limit(self.warned.iter().copied()) {
            return;
        }
        self.warned.push(warning.kind);
        let message = format!("line {}: {}", warning.line, warning.message);
        self.progress.suspend(|| warn(warning.kind, &message, self.json));
    }

    fn finish(mut self) -> (Summary, Option<Failure>) {
        self.progress.finish();
        let elapsed = self.start.elapsed();
        let summary = &mut self.summary;
        summary.elapsed_ms = millis(elapsed);
        summary.per_second = per_second(summary.imported + summary.kept, elapsed);
        let failure = self.failure.or(self.read_error.map(Failure::usage));
        if failure.is_some() {
            let unfinished = [self.first_failed, self.queue.first_line(), Some(self.next_line)];
            summary.resume_from = unfinished.into_iter().flatten().min();
        }
        (self.summary, failure)
    }
}

fn report(args: &Args, summary: &Summary, failure: Option<Failure>, globals: &Globals) -> Result<Exit, Failure> {
    // Scripts can rely on the line of JSON.
    if globals.json || failure.is_none() || summary.imported + summary.kept + summary.expired > 0 {
        print(summary, globals.json)?;
    }
    match failure {
        Some(mut failure) => {
            // Without progress there is nothing to resume.
            if let Some(line) = summary.resume_from.filter(|&line| line > args.resume_from) {
                let doubt = match failure.state {
                    State::InDoubt => "; later lines may or may not have been stored, and are safe to import again",
                    State::NotSent | State::Rejected => "",
                };
                // Writing to a string cannot fail.
                let _ = write!(
                    failure.message,
                    "\nEvery line before {line} was stored or reported{doubt}. \
                     To resume, rerun with the same options and --resume-from {line}"
                );
            }
            Err(failure)
        }
        None if summary.bad_lines > 0 => Err(Failure::new(
            Exit::Rejected,
            match summary.bad_lines {
                1 => "1 bad line was not imported; all others were".to_owned(),
                count => format!("{count} bad lines were not imported; all others were"),
            },
        )
        .with_code("bad_lines")
        .with_state(State::Rejected)),
        None => Ok(Exit::Ok),
    }
}

impl std::fmt::Display for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use indicatif::{HumanBytes, HumanCount};
        write!(f, "imported {} entries", HumanCount(self.imported))?;
        if self.kept > 0 {
            write!(f, ", kept {}", HumanCount(self.kept))?;
        }
        if self.expired > 0 {
            write!(f, ", skipped {} expired", HumanCount(self.expired))?;
        }
        write!(
            f,
            " ({}) in {:.2} s, {}/s",
            HumanBytes(self.bytes),
            self.elapsed_ms as f64 / 1000.0,
            HumanCount(self.per_second)
        )
    }
}
