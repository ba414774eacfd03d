//! The names, limits and errors that the destinations share.

use std::fmt::{Display, Write};

use generation_health::BackupId;
use generation_proto::keyspace::DATABASES;
use generation_proto::limits::{MAX_KEY_LEN, MAX_SHARDS, MAX_VALUE_LEN};

use crate::{Entry, Error};

/// Looks up an environment variable.
pub(super) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The encoded length of a batch of entries, unless it is one longer entry.
pub(crate) const BATCH_LEN: usize = 1 << 20;

/// The longest manifest that is written or read.
pub(super) const MAX_MANIFEST_LEN: usize = 64 << 20;

/// The most bytes of recency levels of one shard.
pub const MAX_RECENCY_LEN: usize = 32 << 20;

/// The number in the file name of shard 0's recency levels.
const FIRST_RECENCY_FILE: u16 = 50_000;

const _: () = assert!(MAX_SHARDS <= FIRST_RECENCY_FILE as usize);
const _: () = assert!(FIRST_RECENCY_FILE as usize + MAX_SHARDS <= u16::MAX as usize);

const MANIFEST_NAME: &str = "manifest.json";

/// The name of a shard's file or object, or of the manifest's for `None`.
pub(super) fn file_name(shard: Option<u16>) -> String {
    shard.map_or_else(|| MANIFEST_NAME.to_owned(), |shard| format!("shard-{shard:05}.gbk"))
}

/// The number under which [`file_name`] names a shard's recency levels. No shard has it, and releases up to 0.6.0 remove only files with
/// such names.
pub(crate) const fn recency_file(shard: u16) -> u16 {
    FIRST_RECENCY_FILE.saturating_add(shard)
}

/// Whether [`file_name`] can return `name`.
pub(super) fn is_file_name(name: &str) -> bool {
    let shard = name.get(6..11).and_then(|digits| digits.parse().ok());
    file_name(shard) == name
}

/// Refuses an entry that could not be read back as it is.
pub(super) fn check_entry(entry: &Entry) -> Result<(), Error> {
    if !is_consistent(entry) {
        return Err(Error::Usage(format!(
            "cannot back up an entry of database {}: there are {DATABASES} databases, a pinned string has an expiry, and a part \
             of a collection holds elements",
            entry.database
        )));
    }
    let key_len = entry.key.len();
    let value_len = entry.value.len();
    if (1..=MAX_KEY_LEN).contains(&key_len) && value_len <= MAX_VALUE_LEN && entry.expires_at_ms != Some(0) {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "cannot back up an entry with a key of {key_len} bytes and a value of {value_len}: a key has 1 to {MAX_KEY_LEN} \
         bytes, a value at most {MAX_VALUE_LEN}, and an expiry time is not 0"
    )))
}

/// Whether its database exists, it has an expiry if it is a pinned string, and it can be read if it is a part of a collection.
pub(super) fn is_consistent(entry: &Entry) -> bool {
    entry.database_number() < DATABASES
        && (!entry.is_pinned || entry.expires_at_ms.is_some() || entry.part().is_some())
        && entry.is_readable()
}

/// Refuses a manifest that could not be read back.
pub(super) fn check_manifest(manifest: &[u8]) -> Result<(), Error> {
    if manifest.len() <= MAX_MANIFEST_LEN {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "the manifest has {} bytes, and the limit is {MAX_MANIFEST_LEN}",
        manifest.len()
    )))
}

/// Starts `work` on the blocking pool now, not when the future is first polled. A panic in it is a panic of the caller.
pub(crate) fn blocking<T, F>(work: F) -> impl Future<Output = Result<T, Error>> + Send
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, Error> + Send + 'static,
{
    joined(tokio::task::spawn_blocking(work))
}

/// The result of a task. A panic in it is a panic of the caller.
pub(super) async fn joined<T>(task: tokio::task::JoinHandle<Result<T, Error>>) -> Result<T, Error> {
    task.await.unwrap_or_else(|error| Err(cancelled(error)))
}

/// The error for a task that was cancelled. If it panicked, so does this.
pub(super) fn cancelled(error: tokio::task::JoinError) -> Error {
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Error::Unavailable("the process is shutting down".to_owned()),
    }
}

/// An error and its causes, each once, on one line.
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            write!(text, ": {cause}").expect("invariant: a string takes any text");
        }
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

pub(crate) fn corrupt(part: impl Display, problem: impl Into<String>) -> Error {
    Error::Corrupt {
        part: part.to_string(),
        problem: problem.into(),
    }
}

pub(crate) fn too_long(part: impl Display, limit_bytes: usize) -> Error {
    corrupt(part, format!("it is longer than {limit_bytes} bytes"))
}

pub(super) fn no_such_backup(place: impl Display, id: &BackupId) -> Error {
    Error::NotFound(format!(
        "{place} has no complete backup {id}; `generation backup list` shows what it has"
    ))
}

pub(super) fn already_exists(place: impl Display, id: &BackupId) -> Error {
    Error::Usage(format!("{place} already has a backup {id}; start a new one"))
}

pub(super) fn removed_meanwhile(place: impl Display, id: &BackupId) -> Error {
    Error::NotFound(format!(
        "backup {id} was removed from {place} while it was being written; start a new one"
    ))
}

/// Whether a connection to `host` stays on this machine. No other name than `localhost` is trusted to resolve to it.
pub(super) fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}
