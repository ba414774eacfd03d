//! `kv import redis://…`: copies the keys of a running Redis or Valkey, with their expiry.
//!
//! One thread reads ([`reader`], over [`server`]), and this one sends, with a few batches between them. The copy is not a snapshot: a key
//! that exists throughout is copied, with a value that it had meanwhile. An import that failed can be run again.

mod collections;
mod reader;
mod server;
mod stream;
mod tls;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_client::{Error, Rejected};
use generation_proto::keyspace::DATABASES;
use indicatif::{HumanBytes, HumanCount};
use serde::Serialize;
use tokio::sync::mpsc;

use self::reader::{Chunk, Reader};
use self::server::Server;
use super::evictions::Evictions;
use super::queue::Write;
use super::store::{Outcome, Store};
use super::{Args, READ_AHEAD, REPORTED, WINDOW, warn};
use crate::connection::Connection;
use crate::kv::output::{Output, Stop, millis};
use crate::kv::progress::{Progress, per_second};
use crate::kv::records::{Entry, Expiry};
use crate::{Exit, Failure, Globals, State};

/// Bytes of a key that an error shows.
const SHOWN_BYTES: usize = 64;

/// The options of an import from Redis.
#[derive(Debug, clap::Args)]
#[group(id = "redis")]
pub(super) struct Options {
    /// Redis: store the keys of the URL's /DATABASE in this database [default: the same number].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(..i64::from(DATABASES)))]
    into_database: Option<u8>,
    /// The value of `--database`, which means the same.
    #[arg(from_global)]
    database: Option<u8>,
    /// Redis: copy only strings, and count the keys of other types.
    #[arg(long)]
    skip_collections: bool,
    /// Redis: the certificate authority of a rediss:// server [default: the system's].
    #[arg(long, value_name = "FILE")]
    redis_ca: Option<PathBuf>,
    /// Redis: accept certificates for this name, instead of the address of each node (repeatable).
    #[arg(long, value_name = "NAME")]
    redis_server_name: Vec<String>,
    /// Redis: a client certificate for a rediss:// server.
    #[arg(long, value_name = "FILE", requires = "redis_key")]
    redis_cert: Option<PathBuf>,
    /// Redis: the private key of that certificate.
    #[arg(long, value_name = "FILE", requires = "redis_cert")]
    redis_key: Option<PathBuf>,
}

impl Options {
    fn needs_tls(&self) -> bool {
        self.redis_ca.is_some() || self.redis_cert.is_some() || !self.redis_server_name.is_empty()
    }

    /// The database that the keys are stored in, if one is named.
    fn destination(&self) -> Result<Option<u8>, Failure> {
        match (self.into_database, self.database) {
            (Some(one), Some(other)) if one != other => Err(Failure::usage(
                "--into-database and --database both name the destination; give one of them",
            )),
            (one, other) => Ok(one.or(other)),
        }
    }

    pub(super) fn refuse_for_file(&self) -> Result<(), Failure> {
        if self.into_database.is_some() || self.skip_collections || self.needs_tls() {
            return Err(Failure::usage(
                "--into-database, --skip-collections and the --redis options need a redis:// URL, not a file",
            ));
        }
        Ok(())
    }
}

/// The argument, if it is meant as a URL. One with an unknown scheme is too, so that no error about a file shows its password.
pub(super) fn url(argument: &Path) -> Option<String> {
    let text = argument.to_string_lossy();
    (text.contains("://") && !argument.exists()).then(|| text.into_owned())
}

/// The failure for a file that is missing and looks like `HOST:PORT`. It omits the argument, which may hold a password.
pub(super) fn without_scheme(argument: &Path) -> Option<Failure> {
    let (_, rest) = argument.to_str()?.rsplit_once(':')?;
    rest.split('/').next()?.parse::<u16>().ok()?;
    let message = "there is no such file; to import from a server, begin its address with redis:// or rediss://";
    (!argument.exists()).then(|| Failure::usage(message))
}

/// The result of an import from Redis.
#[derive(Debug, Default, Serialize)]
struct Summary {
    imported: u64,
    /// How many of those are collections.
    collections: u64,
    /// Keys skipped because they existed (`--if-absent`).
    kept: u64,
    /// Keys that expired or were deleted while they were being copied.
    expired: u64,
    /// Keys that were not copied because of their type, by type.
    skipped: BTreeMap<String, u64>,
    /// Keys that could not be stored.
    bad_keys: u64,
    /// Keys that may or may not have been stored.
    in_doubt: u64,
    /// Bytes of keys and values stored.
    bytes: u64,
    elapsed_ms: u64,
    per_second: u64,
}

/// Runs the import.
pub(super) async fn run(url: &str, args: &Args, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
    if args.format.is_some() || args.encoding.is_some() || !args.ignore.is_empty() || args.resume_from != 1 {
        return Err(Failure::usage(
            "--format, --encoding, --ignore and --resume-from are for files, not for a Redis URL",
        ));
    }
    let server = Server::new(url, &args.redis, args.bulk.timeout)?;
    let client = args.write.of(args.bulk.connect(connection).await?);
    let evictions = Evictions::before(&client).await;
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    let reader = Reader::new(server, args.redis.destination()?, args.redis.skip_collections, sender);
    // The thread is not joined: after a failure it may be waiting for the server.
    tokio::task::spawn_blocking(move || reader.run());

    let start = Instant::now();
    let mut import = Import {
        args,
        json: globals.json,
        progress: Progress::new(None),
        summary: Summary::default(),
        failure: None,
    };
    import.pump(&Store::new(&client, args, globals.json), receiver).await;
    import.progress.finish();
    let Import {
        mut summary, failure, ..
    } = import;
    summary.elapsed_ms = millis(start.elapsed());
    summary.per_second = per_second(summary.imported + summary.kept, start.elapsed());
    evictions.report(&client, globals.json).await;
    client.close().await;
    report(&summary, failure, globals.json)
}

struct Import<'a> {
    args: &'a Args,
    json: bool,
    progress: Progress,
    summary: Summary,
    /// Why nothing more is sent.
    failure: Option<Failure>,
}

impl Import<'_> {
    /// Sends until the source ends or something fails, then waits for the requests in flight.
    async fn pump(&mut self, store: &Store<'_>, mut receiver: mpsc::Receiver<Result<Option<Chunk>, Failure>>) {
        let mut in_flight = FuturesUnordered::new();
        let (mut open, mut interrupted) = (true, false);
        let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
        while open || !in_flight.is_empty() {
            tokio::select! {
                biased;
                signal = &mut interrupt, if !interrupted => {
                    interrupted = true;
                    store.stop_resending();
                    let text = signal.map_or_else(|error| format!("cannot install signal handlers: {error}"), |()| "interrupted".to_owned());
                    self.fail(Failure::new(Exit::Rejected, text).with_code("interrupted"));
                }
                Some((writes, outcomes)) = in_flight.next() => self.complete(writes, outcomes),
                read = receiver.recv(), if open && in_flight.len() < WINDOW => match read {
                    Some(Ok(Some(chunk))) => in_flight.push(store.write(chunk.database, self.accept(chunk))),
                    Some(Ok(None)) => open = false,
                    Some(Err(failure)) => self.fail(failure),
                    None => self.fail(Failure::new(Exit::Rejected, "internal error: reading from Redis ended early")),
                },
            }
            open &= self.failure.is_none();
            self.progress.update(0, self.summary.imported + self.summary.kept);
        }
    }

    /// Accounts for what a chunk leaves out, and returns its writes with what is left of their time to live.
    fn accept(&mut self, chunk: Chunk) -> Vec<Write> {
        for (code, message) in &chunk.warnings {
            self.progress.suspend(|| warn(code, message, self.json));
        }
        self.summary.expired += chunk.vanished;
        for kind in chunk.other_types {
            *self.summary.skipped.entry(kind).or_default() += 1;
        }
        for (key, len) in &chunk.too_long {
            self.report_bad_key(key, &format!("its value has {len} bytes, more than any node accepts"));
        }
        let strings = chunk.strings.into_iter();
        let strings = strings.map(|(key, value, ttl_ms)| (key, value, None, ttl_ms, chunk.read_at));
        let collections = chunk.collections.into_iter();
        let collections = collections.map(|read| {
            (
                read.key,
                Bytes::new(),
                Some(Arc::new(read.items)),
                read.ttl_ms,
                read.read_at,
            )
        });
        let mut writes = Vec::new();
        for (key, value, collection, ttl_ms, read_at) in strings.chain(collections) {
            match ttl_ms.map(|ttl_ms| ttl_ms.saturating_sub(millis(read_at.elapsed()))) {
                Some(0) => self.summary.expired += 1,
                ttl_ms => writes.push(Write::new(Entry {
                    line: 0,
                    key,
                    value,
                    collection,
                    expiry: ttl_ms.map(Expiry::After),
                })),
            }
        }
        writes
    }

    /// Accounts for the results of a request.
    fn complete(&mut self, writes: Vec<Write>, outcomes: Vec<Outcome>) {
        for (write, outcome) in writes.into_iter().zip(outcomes) {
            match outcome {
                Ok(_) => {
                    self.summary.imported += 1;
                    self.summary.collections += u64::from(write.entry.collection.is_some());
                    self.summary.bytes += write.lines_bytes;
                }
                Err(Error::Rejected(Rejected::ConditionFailed { .. } | Rejected::Present)) => self.summary.kept += 1,
                Err(Error::Rejected(Rejected::InvalidArgument(reason))) if write.entry.collection.is_some() => {
                    self.report_bad_key(&write.entry.key, &reason);
                }
                Err(
                    error @ Error::Rejected(
                        Rejected::EmptyKey | Rejected::KeyTooLarge { .. } | Rejected::ValueTooLarge { .. },
                    ),
                ) => {
                    self.report_bad_key(&write.entry.key, &error.to_string());
                }
                // These are not caused by the key, so the next one would fail too.
                Err(error) => {
                    self.summary.in_doubt += u64::from(matches!(error, Error::InDoubt(_)));
                    self.fail(error.into());
                }
            }
        }
    }

    /// Stops the import. The first failure is reported, unless a later one leaves writes in doubt.
    fn fail(&mut self, failure: Failure) {
        if self.failure.is_none() || failure.state == State::InDoubt {
            self.failure = Some(failure);
        }
    }

    fn report_bad_key(&mut self, key: &[u8], reason: &str) {
        self.summary.bad_keys += 1;
        let message = if self.summary.bad_keys <= REPORTED || self.args.all_bad_lines {
            let more = if key.len() > SHOWN_BYTES { "..." } else { "" };
            format!(
                "key \"{}{more}\": {reason}",
                key[..key.len().min(SHOWN_BYTES)].escape_ascii()
            )
        } else if self.summary.bad_keys == REPORTED + 1 {
            "further errors omitted; use --all-bad-lines to print them".to_owned()
        } else {
            return;
        };
        let failure = Failure::new(Exit::Rejected, message)
            .with_code("bad_key")
            .with_state(State::Rejected);
        self.progress.suspend(|| failure.report(self.json));
    }
}

fn report(summary: &Summary, failure: Option<Failure>, json: bool) -> Result<Exit, Failure> {
    let mut out = Output::new();
    let printed = if json {
        out.json(summary)
    } else {
        out.line(&summary.to_string())
    };
    if let Err(Stop::Failure(failure)) = printed.and_then(|()| out.flush()) {
        return Err(failure);
    }
    match failure {
        Some(mut failure) => {
            if summary.imported + summary.in_doubt > 0 {
                failure.message +=
                    "\nThe copy is incomplete. Run the import again; it overwrites the keys that it has copied";
            }
            Err(failure)
        }
        None if summary.bad_keys > 0 => {
            let message = format!(
                "{} of the keys could not be imported; all others were",
                summary.bad_keys
            );
            Err(Failure::new(Exit::Rejected, message)
                .with_code("bad_keys")
                .with_state(State::Rejected))
        }
        None => Ok(Exit::Ok),
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (imported, bytes) = (HumanCount(self.imported), HumanBytes(self.bytes));
        let (seconds, rate) = (self.elapsed_ms as f64 / 1000.0, HumanCount(self.per_second));
        write!(f, "imported {imported} entries ({bytes}) in {seconds:.2} s, {rate}/s")?;
        for (what, count) in [
            ("kept, because they existed", self.kept),
            ("expired or deleted meanwhile", self.expired),
        ] {
            if count > 0 {
                write!(f, "\n{what}: {}", HumanCount(count))?;
            }
        }
        for (kind, count) in &self.skipped {
            write!(f, "\nskipped, of type {}: {}", kind.escape_debug(), HumanCount(*count))?;
        }
        Ok(())
    }
}
