//! The writes to one key: `put`, `delete`, `incr` and `touch`.

use std::ffi::OsString;
use std::io::Read as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_client::{Client, SwapReply, WriteReply};
use generation_engine::MAX_VALUE_BYTES;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::bulk::Bulk;
use super::output::{Output, Row, Stop, put_bytes};
use super::{KeyOptions, WriteOptions, lookalike, not_found};
use crate::connection::{Connection, positive_duration};
use crate::{Exit, Failure, State};

/// The smallest time that `--expires-at` takes as a number, a date in 1973. A time in seconds stays below it.
const MIN_EXPIRES_AT_MS: u64 = 100_000_000_000;

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("expiry").args(["ttl", "expires_at"]),
    group = clap::ArgGroup::new("condition"),
    after_help = "Examples:\n  \
    generation kv put greeting 'hello, world'\n  \
    generation kv put photo --stdin < photo.jpg       # or `-` as the value\n  \
    generation kv put session:7 alice --ttl 30m\n  \
    generation kv put session:7 bob --keep-ttl --previous\n  \
    generation kv put owner me --if-absent            # exit code 4 when it exists\n  \
    generation kv put config new --if-version 65536   # compare and swap; get --json and put print versions"
)]
#[expect(clippy::struct_excessive_bools, reason = "they are command-line flags")]
pub(super) struct Put {
    key: OsString,
    /// The value; `-` reads it from standard input.
    #[arg(allow_hyphen_values = true, required_unless_present = "stdin")]
    value: Option<OsString>,
    /// Read the value from standard input.
    #[arg(long, conflicts_with = "value")]
    stdin: bool,
    /// Time until the entry expires, such as 30s or 1h 30m.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    ttl: Option<Duration>,
    /// When the entry expires: 2030-01-01T00:00:00Z, or milliseconds since 1970. A time in the past deletes it.
    #[arg(long, value_name = "TIME", value_parser = time)]
    expires_at: Option<SystemTime>,
    /// Keep the time to live of the entry that is replaced.
    #[arg(long, conflicts_with_all = ["expiry", "pin"])]
    keep_ttl: bool,
    /// Never evict the entry; it needs --ttl or --expires-at.
    #[arg(long, requires = "expiry")]
    pin: bool,
    /// Store only if the key does not exist.
    #[arg(long, group = "condition")]
    if_absent: bool,
    /// Store only if the key exists.
    #[arg(long, group = "condition")]
    if_present: bool,
    /// Store only if the entry has this version (0: only if it does not exist).
    #[arg(long, value_name = "VERSION", group = "condition")]
    if_version: Option<u64>,
    /// Store only if the entry has this value.
    #[arg(long, value_name = "VALUE", group = "condition", allow_hyphen_values = true)]
    if_value: Option<OsString>,
    /// Print the value that was replaced, if there was one.
    #[arg(long)]
    previous: bool,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    write: WriteOptions,
}

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("what").required(true).args(["key", "prefix", "all"]),
    after_help = "Examples:\n  \
    generation kv delete greeting\n  \
    generation kv delete config --if-version 65536    # exit code 4 if the version has changed\n  \
    generation kv delete ticket:7 --previous          # prints the value; only one caller gets it\n  \
    generation kv delete --prefix page: --dry-run\n\n\
    A deletion by prefix is not atomic, goes on after a failover, and is safe to repeat."
)]
pub(super) struct Delete {
    key: Option<OsString>,
    /// Delete all keys with this prefix, and print their number.
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Delete every key.
    #[arg(long)]
    all: bool,
    /// With --prefix or --all: count the keys and delete none.
    #[arg(long, conflicts_with = "key")]
    dry_run: bool,
    /// Delete only if the entry has this version.
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(conflicts_with_all = ["prefix", "all", "if_value"])]
    if_version: Option<u64>,
    /// Delete only if the entry has this value.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true, conflicts_with_all = ["prefix", "all"])]
    if_value: Option<OsString>,
    /// Print the value that was deleted.
    #[arg(long, conflicts_with_all = ["prefix", "all"])]
    previous: bool,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    write: WriteOptions,
    #[command(flatten)]
    bulk: Bulk,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv incr visits             # prints the new value\n  \
    generation kv incr stock -3 --min 0   # exit code 4 if too few are left\n  \
    generation kv incr hits:alice --ttl 1m --max 100   # a rate limit\n  \
    generation kv incr visits --exactly-once   # a retry never counts twice\n\n\
    The value is a signed 64-bit integer in ASCII decimal. An existing counter keeps its time to live.")]
pub(super) struct Incr {
    key: OsString,
    /// Amount to add.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    /// Time to live of the counter, if this creates it.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    ttl: Option<Duration>,
    /// When the counter expires, if this creates it: 2030-01-01T00:00:00Z, or milliseconds since 1970.
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "ttl")]
    expires_at: Option<SystemTime>,
    /// Refuse a smaller result, with exit code 4.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Refuse a larger result, with exit code 4.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max: Option<i64>,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    write: WriteOptions,
}

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true),
    after_help = "Examples:\n  \
    generation kv touch session:7 --ttl 30m\n  \
    generation kv touch session:7 --persist"
)]
pub(super) struct Touch {
    key: OsString,
    /// Time until the entry expires, from now.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, group = "change")]
    ttl: Option<Duration>,
    /// When the entry expires: 2030-01-01T00:00:00Z, or milliseconds since 1970. A time in the past deletes it.
    #[arg(long, value_name = "TIME", value_parser = time, group = "change")]
    expires_at: Option<SystemTime>,
    /// Remove the time to live, so that the entry never expires.
    #[arg(long, group = "change")]
    persist: bool,
    /// Change it only if the entry has this value.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    if_value: Option<OsString>,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    write: WriteOptions,
}

/// Applies a command-line option to a request, if it was given.
fn with<R, T>(request: R, option: Option<T>, apply: impl FnOnce(R, T) -> R) -> R {
    match option {
        Some(value) => apply(request, value),
        None => request,
    }
}

/// As [`with`], for a flag.
fn flagged<R>(request: R, flag: bool, apply: impl FnOnce(R) -> R) -> R {
    if flag { apply(request) } else { request }
}

impl Put {
    pub(super) async fn run(&self, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
        use generation_client::Put;
        let key = self.keys.key(&self.key)?;
        lookalike::check_condition(self.if_value.as_deref(), json);
        let value = match &self.value {
            Some(value) if value != "-" => {
                lookalike::check_value(value, json);
                value.clone().into_vec()
            }
            _ => read_value()?,
        };
        let client = self.write.of(connection.connect_for_data().await?);
        let mut request = with(client.put(&key, value), self.ttl, Put::ttl);
        request = with(request, self.expires_at, Put::expires_at);
        request = flagged(request, self.keep_ttl, Put::keep_ttl);
        request = flagged(request, self.pin, Put::pinned);
        request = flagged(request, self.if_absent, Put::if_absent);
        request = flagged(request, self.if_present, Put::if_present);
        request = with(request, self.if_version, Put::if_version);
        request = with(
            request,
            self.if_value.as_ref().map(|value| value.as_bytes()),
            Put::if_value,
        );
        if self.previous {
            let reply = request.swap().await;
            client.close().await;
            return swapped(&key, &reply?, json, out);
        }
        let reply = request.await;
        client.close().await;
        written(&key, &reply?, None, self.ttl, json, out)
    }
}

impl Delete {
    pub(super) async fn run(&self, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
        use generation_client::Delete;
        let Some(key) = &self.key else {
            return self.by_prefix(connection, json, out).await;
        };
        let key = self.keys.key(key)?;
        lookalike::check_condition(self.if_value.as_deref(), json);
        let client = self.write.of(connection.connect_for_data().await?);
        let mut request = with(client.delete(&key), self.if_version, Delete::if_version);
        request = with(
            request,
            self.if_value.as_ref().map(|value| value.as_bytes()),
            Delete::if_value,
        );
        if self.previous {
            let reply = request.take().await;
            client.close().await;
            return swapped(&key, &reply?, json, out);
        }
        let reply = request.await;
        client.close().await;
        written(&key, &reply?, None, None, json, out)
    }

    async fn by_prefix(&self, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
        let prefix = self.prefix.as_ref().map(|prefix| self.keys.key(prefix)).transpose()?;
        if prefix.as_ref().is_some_and(Vec::is_empty) {
            return Err(Failure::usage("--prefix is empty; pass --all instead to delete every key").into());
        }
        let client: Client = self.bulk.connect(connection).await?;
        let request = prefix.map_or_else(|| client.delete_all(), |prefix| client.delete_prefix(prefix));
        let result = flagged(request, self.dry_run, generation_client::DeletePrefix::dry_run).await;
        client.close().await;
        let count = result.map_err(|stopped| {
            let failure = Failure::from(stopped.error.clone());
            if self.dry_run || (stopped.deleted == 0 && failure.state == State::Rejected) {
                return failure;
            }
            // Other shards may have deleted keys, so this is not "nothing was executed".
            let message = format!("{stopped}\nThe command is safe to repeat");
            Failure::new(Exit::InDoubt, message)
                .with_code(failure.code)
                .with_state(State::InDoubt)
        })?;
        if json {
            out.json(&serde_json::json!({ "count": count, "dry_run": self.dry_run }))?;
        } else {
            let verb = if self.dry_run { "would delete" } else { "deleted" };
            out.line(&format!("{verb} {count} {}", if count == 1 { "key" } else { "keys" }))?;
        }
        Ok(Exit::Ok)
    }
}

impl Incr {
    pub(super) async fn run(&self, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
        use generation_client::Incr;
        let key = self.keys.key(&self.key)?;
        if self.min.zip(self.max).is_some_and(|(min, max)| min > max) {
            return Err(Failure::usage("--min is above --max").into());
        }
        let client = self.write.of(connection.connect_for_data().await?);
        let mut request = with(client.incr(&key, self.delta), self.ttl, Incr::ttl);
        request = with(request, self.expires_at, Incr::expires_at);
        request = with(request, self.min, Incr::at_least);
        let reply = with(request, self.max, Incr::at_most).await;
        client.close().await;
        let reply = reply?;
        written(&key, &reply, Some(&reply.counter.to_string()), None, json, out)
    }
}

impl Touch {
    pub(super) async fn run(&self, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
        use generation_client::Touch;
        let key = self.keys.key(&self.key)?;
        lookalike::check_condition(self.if_value.as_deref(), json);
        let client = self.write.of(connection.connect_for_data().await?);
        let mut request = with(client.touch(&key), self.ttl, Touch::ttl);
        request = with(request, self.expires_at, Touch::expires_at);
        let reply = with(
            request,
            self.if_value.as_ref().map(|value| value.as_bytes()),
            Touch::if_value,
        )
        .await;
        client.close().await;
        written(&key, &reply?, None, self.ttl, json, out)
    }
}

/// A time in UTC by RFC 3339, or in milliseconds since the Unix epoch.
fn time(text: &str) -> Result<SystemTime, String> {
    match text.parse::<u64>() {
        Ok(ms) if ms < MIN_EXPIRES_AT_MS => Err("a number counts milliseconds since 1970, not seconds".to_owned()),
        Ok(ms) => Ok(UNIX_EPOCH + Duration::from_millis(ms)),
        Err(_) => humantime::parse_rfc3339(text)
            .map_err(|_| "expected a time in UTC such as 2030-01-01T00:00:00Z, or milliseconds since 1970".to_owned()),
    }
}

/// Reads the value of a `put` from standard input, no further than the longest possible value.
fn read_value() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    std::io::stdin()
        .lock()
        .take(MAX_VALUE_BYTES as u64 + 1)
        .read_to_end(&mut value)
        .map_err(|error| Failure::usage(format!("standard input: {error}")))?;
    if value.len() > MAX_VALUE_BYTES {
        let message = format!(
            "the value is longer than {MAX_VALUE_BYTES} bytes, which is the most that one request can have; \
             split it over several keys, or store it with `kv import` or a Redis client"
        );
        return Err(Failure::new(Exit::Rejected, message).with_code("value_too_large"));
    }
    Ok(value)
}

/// Prints the reply to a write. `value`: what the entry holds now, where the reply says so. `ttl`: what the write asked for.
fn written(
    key: &[u8],
    reply: &WriteReply,
    value: Option<&str>,
    ttl: Option<Duration>,
    json: bool,
    out: &mut Output,
) -> Result<Exit, Stop> {
    if json {
        out.json(&row(key, reply, value, ttl))?;
    } else if !reply.found {
        not_found(key);
    } else if let Some(value) = value {
        out.line(value)?;
    } else {
        out.line(&format!("version {}", reply.version()))?;
    }
    Ok(if reply.found { Exit::Ok } else { Exit::NotFound })
}

/// Prints the reply to a write with `--previous`.
fn swapped(key: &[u8], reply: &SwapReply, json: bool, out: &mut Output) -> Result<Exit, Stop> {
    if json {
        out.json(&Swapped {
            row: row(key, &reply.write, None, None),
            previous: Previous(reply),
        })?;
    } else if let Some(previous) = &reply.previous {
        out.value(previous)?;
    } else if !reply.write.found {
        not_found(key);
    }
    Ok(if reply.write.found { Exit::Ok } else { Exit::NotFound })
}

fn row<'a>(key: &'a [u8], reply: &'a WriteReply, value: Option<&'a str>, ttl: Option<Duration>) -> Row<'a> {
    Row {
        kind: None,
        key,
        found: reply.found,
        value: value.map(str::as_bytes),
        ttl: ttl.filter(|_| reply.found).or(reply.ttl()),
        expires_at_ms: reply.expires_at_ms,
        version: reply.version(),
        meta: &reply.meta,
    }
}

#[derive(Serialize)]
struct Swapped<'a> {
    #[serde(flatten)]
    row: Row<'a>,
    #[serde(flatten)]
    previous: Previous<'a>,
}

struct Previous<'a>(&'a SwapReply);

impl Serialize for Previous<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(value) = &self.0.previous {
            put_bytes(&mut map, "previous_value", "previous_value_b64", value)?;
        }
        map.serialize_entry("previous_version", &self.0.previous_version.to_string())?;
        map.end()
    }
}
