//! `kv export FILE.rdb`: a dump file that Redis and Valkey load.
//!
//! The file's header has the version that its values need, so they are gathered in a temporary file first.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, BufWriter, Seek as _, Write};

use generation_client::Client;
use generation_rdb::{OLDEST_WRITTEN, REDIS_FIELD_EXPIRY, VALKEY, libraries, put_database, put_key, write_file};

use super::{Args, Summary, output_failed, values};
use crate::kv::output::{Stop, spool_failed, warn};

const BUFFER_BYTES: usize = 256 << 10;

/// Reads the argument of `--rdb-version`.
pub(super) fn parse_version(text: &str) -> Result<u16, String> {
    let version = text
        .parse()
        .ok()
        .filter(|version| matches!(*version, 9..=REDIS_FIELD_EXPIRY | VALKEY));
    version.ok_or_else(|| format!("it must be 9 to {REDIS_FIELD_EXPIRY}, or {VALKEY}"))
}

/// Writes the file to `out`. `spool` is an empty temporary file.
pub(super) async fn write(
    client: &Client,
    args: &Args,
    spool: File,
    out: impl Write,
    json: bool,
) -> Result<Summary, Stop> {
    let failed = |error: io::Error| Stop::from(spool_failed(&error));
    let mut spool = BufWriter::with_capacity(BUFFER_BYTES, spool);
    let mut version = OLDEST_WRITTEN;
    let mut selected = None;
    let mut start = Vec::new();
    // A scan may return a key twice, and a server refuses a file that has one twice.
    let mut written = HashSet::new();
    let hashers = [RandomState::new(), RandomState::new()];
    let newest = args.rdb_version.unwrap_or(REDIS_FIELD_EXPIRY);
    let ours = super::libraries::read(client, args, newest, json).await?;
    super::libraries::check_loadable(&ours, newest, json);
    for (_, source) in ours.sources() {
        libraries::put(&mut start, source);
        version = libraries::VERSION;
    }
    spool.write_all(&start).map_err(failed)?;
    let add = |value: values::Value<'_>| {
        start.clear();
        if selected.replace(value.database) != Some(value.database) {
            put_database(&mut start, value.database);
            written.clear();
        }
        if !written.insert(hashers.each_ref().map(|hasher| hasher.hash_one(value.key))) {
            return Ok(false);
        }
        if let Some(message) = value.incompatibility() {
            warn("needs_recent_server", &message, json);
        }
        version = version.max(value.head.version);
        put_key(
            &mut start,
            value.key,
            value.lifetime.map(|lifetime| lifetime.expires_at_ms),
            value.head,
        );
        spool.write_all(&start).map_err(failed)?;
        value
            .body
            .copy(|piece| spool.write_all(piece).map_err(failed))
            .map(|()| true)
    };
    let databases = values::databases(client, args).await?;
    let summary = values::read(client, args, (&databases, newest), add, json).await?;
    if version == REDIS_FIELD_EXPIRY && args.rdb_version.is_none() {
        let message = "the file has fields that expire, so it needs Redis 7.4 or later; for Valkey 9, export with --rdb-version 80";
        warn("needs_recent_server", message, json);
    }
    let mut spool = spool.into_inner().map_err(|error| failed(error.into_error()))?;
    spool.rewind().map_err(failed)?;
    write_file(version, BufReader::with_capacity(BUFFER_BYTES, spool), out).map_err(|error| output_failed(&error))?;
    Ok(summary)
}
