//! Stores the keys of a Redis, wherever they were read: from the running server, from a dump file, or from a replica's snapshot.
//!
//! One thread reads and sends [`Chunk`]s, and this one writes them, with a few between the two. An import that failed can be run again.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_client::{Client, Error, Rejected};
use generation_commands::libraries::{Libraries, Refusal};
use generation_proto::keyspace::DATABASES;
use indicatif::{HumanBytes, HumanCount};
use serde::Serialize;
use tokio::sync::mpsc;

use super::evictions::Evictions;
use super::libraries;
use super::queue::{Write, len_bytes};
use super::store::{Outcome, Store};
use super::{Args, BATCH_BYTES, BATCH_ENTRIES, READ_AHEAD, REPORTED, WINDOW};
use crate::kv::output::{millis, print, quoted, warn};
use crate::kv::progress::{Progress, per_second};
use crate::kv::records::{Collected, Entry, Expiry};
use crate::{Exit, Failure, State};

/// The code of a failure that is about one key, and does not end the import.
pub(super) const BAD_KEY: &str = "bad_key";

pub(super) fn bad_key(message: impl Into<String>) -> Failure {
    Failure::new(Exit::Rejected, message)
        .with_code(BAD_KEY)
        .with_state(State::Rejected)
}

/// Which databases of the source are imported, and where to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mapping {
    /// Each under its own number.
    All,
    One {
        from: u32,
        into: u8,
    },
}

impl Mapping {
    pub(super) fn new(from: Option<u32>, into: Option<u8>) -> Result<Self, Failure> {
        let Some(from) = from else { return Ok(Self::All) };
        let into = into.map_or_else(|| same_number(from), Ok)?;
        Ok(Self::One { from, into })
    }

    /// Where the keys of a database go. `None`: they are left out.
    pub(super) fn destination(self, database: u32) -> Result<Option<u8>, Failure> {
        match self {
            Self::All => same_number(database).map(Some),
            Self::One { from, into } => Ok((from == database).then_some(into)),
        }
    }

    /// Every database that keys can go to.
    pub(super) fn destinations(self) -> Vec<u8> {
        match self {
            Self::All => (0..DATABASES).collect(),
            Self::One { into, .. } => vec![into],
        }
    }
}

fn same_number(database: u32) -> Result<u8, Failure> {
    let same = u8::try_from(database).ok().filter(|number| *number < DATABASES);
    same.ok_or_else(|| {
        let message = format!(
            "database {database} cannot keep its number, because Generation has databases 0 to {}: import one database at a time, \
             with --into-database, and with /DATABASE at the end of the URL or --from-database for a file",
            DATABASES - 1
        );
        Failure::usage(message).with_code("redis")
    })
}

/// Keys of one database that were read together.
#[derive(Default)]
pub(super) struct Chunk {
    /// The database that they are stored in.
    pub(super) database: u8,
    /// Each with the moment from which its time to live counts.
    pub(super) entries: Vec<(Entry, Instant)>,
    len_bytes: usize,
    /// The type of each key that is not copied.
    pub(super) other_types: Vec<String>,
    /// Keys that cannot be stored, each with the reason.
    pub(super) bad: Vec<(Vec<u8>, String)>,
    /// Keys that were gone when they were read.
    pub(super) vanished: u64,
    /// The code and the message of each warning about the source.
    pub(super) warnings: Vec<(&'static str, String)>,
    /// The source's libraries of functions, or why they cannot be loaded.
    pub(super) libraries: Option<Result<Libraries, Refusal>>,
    /// How much of a dump has been read, in bytes.
    pub(super) offset: u64,
}

impl Chunk {
    pub(super) fn new(database: u8) -> Self {
        Self {
            database,
            ..Self::default()
        }
    }

    /// One that has only libraries.
    pub(super) fn of_libraries(libraries: Result<Libraries, Refusal>) -> Self {
        Self {
            libraries: Some(libraries),
            ..Self::default()
        }
    }

    pub(super) fn add_string(&mut self, key: Bytes, value: Bytes, expiry: Option<Expiry>, read_at: Instant) {
        self.add(key, (value, None), expiry, read_at);
    }

    pub(super) fn add_collection(&mut self, key: Bytes, items: Collected, expiry: Option<Expiry>, read_at: Instant) {
        self.add(key, (Bytes::new(), Some(Arc::new(items))), expiry, read_at);
    }

    fn add(
        &mut self,
        key: Bytes,
        (value, collection): (Bytes, Option<Arc<Collected>>),
        expiry: Option<Expiry>,
        read_at: Instant,
    ) {
        let entry = Entry {
            line: 0,
            key,
            value,
            collection,
            expiry,
        };
        self.len_bytes += len_bytes(&entry);
        self.entries.push((entry, read_at));
    }

    /// Notes a key that has a string of `len` bytes.
    pub(super) fn refuse_long(&mut self, key: &[u8], len: u64) {
        self.len_bytes += key.len();
        self.bad.push((
            key.to_vec(),
            format!("it has a string of {len} bytes, more than any node accepts"),
        ));
    }
}

/// The reading thread's end of the queue.
pub(super) struct Sender(mpsc::Sender<Result<Option<Chunk>, Failure>>);

impl Sender {
    /// Waits for room in the queue. It fails if the import has stopped.
    pub(super) fn send(&self, chunk: Chunk) -> Result<(), Failure> {
        let sent = self.0.blocking_send(Ok(Some(chunk)));
        sent.map_err(|_| Failure::new(Exit::Rejected, "the import has stopped"))
    }

    /// Sends a chunk that has reached the size of a batch, and leaves an empty one in its place.
    pub(super) fn send_if_full(&self, chunk: &mut Chunk) -> Result<(), Failure> {
        let count = chunk.entries.len() + chunk.other_types.len() + chunk.bad.len();
        if count < BATCH_ENTRIES && chunk.len_bytes < BATCH_BYTES {
            return Ok(());
        }
        self.send(std::mem::replace(chunk, Chunk::new(chunk.database)))
    }
}

/// The other end.
pub(super) struct Receiver(mpsc::Receiver<Result<Option<Chunk>, Failure>>);

impl Receiver {
    /// `None`: all keys have been read.
    pub(super) async fn next(&mut self) -> Result<Option<Chunk>, Failure> {
        let ended = || {
            Err(Failure::new(
                Exit::Rejected,
                "internal error: reading the keys ended early",
            ))
        };
        self.0.recv().await.unwrap_or_else(ended)
    }
}

/// Runs `read` on a thread of its own. That is not joined: after a failure it may be waiting for its source.
pub(super) fn spawn(read: impl FnOnce(&Sender) -> Result<(), Failure> + Send + 'static) -> Receiver {
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    tokio::task::spawn_blocking(move || {
        let sender = Sender(sender);
        // The receiver is gone only if the import has already failed.
        let _ = sender.0.blocking_send(read(&sender).map(|()| None));
    });
    Receiver(receiver)
}

/// The result of an import from Redis.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    imported: u64,
    /// How many of those are collections.
    collections: u64,
    /// Keys skipped because they existed (`--if-absent`).
    kept: u64,
    /// Keys that expired or were deleted before they were stored.
    expired: u64,
    /// Keys that were not copied because of their type, by type.
    skipped: BTreeMap<String, u64>,
    /// Keys that could not be stored.
    pub(super) bad_keys: u64,
    /// Keys that may or may not have been stored.
    in_doubt: u64,
    /// Bytes of keys and values stored.
    bytes: u64,
    elapsed_ms: u64,
    per_second: u64,
}

/// What becomes of a key whose time has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expired {
    Skipped,
    /// A later write of the source may renew it.
    Stored,
}

/// Stores all chunks. The failure is why it has stopped early.
pub(super) async fn store(
    client: &Client,
    (receiver, progress): (Receiver, Progress),
    expired: Expired,
    evictions: &Evictions,
    args: &Args,
    json: bool,
) -> (Summary, Option<Failure>) {
    let start = Instant::now();
    let mut import = Import {
        args,
        json,
        expired,
        progress,
        offset: 0,
        summary: Summary::default(),
        failure: None,
    };
    import.pump(client, receiver, evictions).await;
    import.progress.finish();
    let Import {
        mut summary, failure, ..
    } = import;
    summary.elapsed_ms = millis(start.elapsed());
    summary.per_second = per_second(summary.imported + summary.kept, start.elapsed());
    (summary, failure)
}

struct Import<'a> {
    args: &'a Args,
    json: bool,
    expired: Expired,
    progress: Progress,
    offset: u64,
    summary: Summary,
    /// Why nothing more is sent.
    failure: Option<Failure>,
}

impl Import<'_> {
    /// Sends until the source ends or something fails, then waits for the requests in flight.
    async fn pump(&mut self, client: &Client, mut receiver: Receiver, evictions: &Evictions) {
        let store = &Store::new(client, self.args);
        let mut in_flight = FuturesUnordered::new();
        let mut open = true;
        let mut interrupted = false;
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
                failure = evictions.occurred(), if self.failure.is_none() => self.fail(failure),
                Some((writes, outcomes)) = in_flight.next() => self.complete(writes, outcomes),
                read = receiver.next(), if open && in_flight.len() < WINDOW => match read {
                    Ok(Some(Chunk { libraries: Some(found), .. })) => {
                        if let Err(failure) = libraries::store(client, found, self.args, self.json).await {
                            self.fail(failure);
                        }
                    }
                    Ok(Some(chunk)) => match store.read_clock().await {
                        Ok(now_ms) => in_flight.push(store.write(chunk.database, self.accept(chunk, now_ms))),
                        Err(error) => self.fail(error.into()),
                    },
                    Ok(None) => open = false,
                    Err(failure) => self.fail(failure),
                },
            }
            open &= self.failure.is_none();
            self.progress
                .update(self.offset, self.summary.imported + self.summary.kept);
        }
    }

    /// Accounts for what a chunk leaves out, and returns its writes. Their expiry is a time on the cluster's clock, so waiting does not move it.
    fn accept(&mut self, chunk: Chunk, now_ms: u64) -> Vec<Write> {
        for (code, message) in &chunk.warnings {
            self.progress.suspend(|| warn(code, message, self.json));
        }
        self.offset = self.offset.max(chunk.offset);
        self.summary.expired += chunk.vanished;
        for kind in chunk.other_types {
            *self.summary.skipped.entry(kind).or_default() += 1;
        }
        for (key, reason) in &chunk.bad {
            self.report_bad_key(key, reason);
        }
        let mut writes = Vec::with_capacity(chunk.entries.len());
        for (entry, read_at) in chunk.entries {
            match expires_at_ms(&entry, read_at, now_ms) {
                Some(at_ms) if at_ms <= now_ms && self.expired == Expired::Skipped => self.summary.expired += 1,
                at_ms => writes.push(Write::new(Entry {
                    expiry: at_ms.map(|at_ms| Expiry::At(at_ms.max(1))),
                    ..entry
                })),
            }
        }
        writes
    }

    /// Accounts for the results of a request.
    fn complete(&mut self, writes: Vec<Write>, outcomes: Vec<Outcome>) {
        for (write, outcome) in writes.into_iter().zip(outcomes) {
            match outcome {
                Ok(()) => {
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
            format!("key {}: {reason}", quoted(key))
        } else if self.summary.bad_keys == REPORTED + 1 {
            "further errors omitted; use --all-bad-lines to print them".to_owned()
        } else {
            return;
        };
        self.progress.suspend(|| bad_key(message).report(self.json));
    }
}

/// When an entry of a chunk expires, on a clock that now shows `now_ms`.
pub(super) fn expires_at_ms(entry: &Entry, read_at: Instant, now_ms: u64) -> Option<u64> {
    entry.expiry.map(|expiry| match expiry {
        Expiry::After(ttl_ms) => now_ms.saturating_add(ttl_ms).saturating_sub(millis(read_at.elapsed())),
        Expiry::At(at_ms) => at_ms,
    })
}

impl Summary {
    /// Prints it, unless the import has failed before it did anything. Scripts can rely on the line of JSON.
    pub(super) fn print(&self, failure: Option<&Failure>, json: bool) -> Result<(), Failure> {
        if json || failure.is_none() || self.imported + self.kept + self.expired > 0 {
            print(self, json)?;
        }
        Ok(())
    }

    /// How the command ends.
    pub(super) fn outcome(&self, failure: Option<Failure>, args: &Args) -> Result<Exit, Failure> {
        match failure {
            Some(mut failure) => {
                if self.imported + self.in_doubt > 0 {
                    failure.message +=
                        "\nThe copy is incomplete. Run the import again; it overwrites the keys that it has copied";
                }
                Err(failure)
            }
            None if self.bad_keys > 0 => {
                let message = format!("{} of the keys could not be imported; all others were", self.bad_keys);
                Err(bad_key(message).with_code("bad_keys"))
            }
            None => args.check_skipped(self.skipped.values().sum()).map(|()| Exit::Ok),
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let imported = HumanCount(self.imported);
        let bytes = HumanBytes(self.bytes);
        let seconds = self.elapsed_ms as f64 / 1000.0;
        let rate = HumanCount(self.per_second);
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
