//! Reads the keys of some databases in Redis's dump format, for a dump file or for a server.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use generation_client::{Client, GetReply, Meta};
use generation_rdb::Head;

use super::{Args, PAGE_ENTRIES, Summary};
use crate::Failure;
use crate::kv::collection::{Found, Lines, Printer, Style};
use crate::kv::output::{Stop, quoted, warn};
use crate::kv::progress::Progress;
use crate::kv::write::Lifetime;

/// What follows a value's [`Head`].
pub(super) enum Body<'a> {
    String(&'a [u8]),
    Collection(Box<Lines>),
}

impl Body<'_> {
    /// Passes it to `write`, in pieces.
    pub(super) fn copy(self, mut write: impl FnMut(&[u8]) -> Result<(), Stop>) -> Result<(), Stop> {
        match self {
            Self::String(bytes) => write(bytes),
            Self::Collection(lines) => lines.copy(write),
        }
    }
}

/// A key with its value.
pub(super) struct Value<'a> {
    pub(super) database: u8,
    pub(super) key: &'a [u8],
    pub(super) lifetime: Option<Lifetime>,
    pub(super) head: Head,
    pub(super) body: Body<'a>,
}

impl Value<'_> {
    /// Why an earlier server must not load it, if that is so.
    pub(super) fn incompatibility(&self) -> Option<String> {
        self.head.needs_recent_server.then(|| {
            format!(
                "the stream {} has a field or a value of 16,378 or 2,097,146 bytes, which servers before Redis 8.8 and Valkey 9.1 may \
                 misread; for those, delete that entry first",
                quoted(self.key)
            )
        })
    }
}

/// The database of `--database`, or all that have keys.
pub(super) async fn databases(client: &Client, args: &Args) -> Result<BTreeSet<u8>, Failure> {
    if let Some(database) = args.database {
        return Ok([database].into());
    }
    generation_backup::occupied_databases(client, args.bulk.timeout)
        .await
        .map_err(|error| {
            let mut failure = Failure::from(error);
            failure.message += "; an export of all databases must count their keys, and --database names one";
            failure
        })
}

/// Whether there is a key to export.
pub(super) async fn has_keys(client: &Client, args: &Args, databases: &BTreeSet<u8>) -> Result<bool, Failure> {
    for &database in databases {
        let mut keys = client.keys().prefix(args.prefix.bytes()).database(database).stream();
        if keys.try_next().await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Passes every key to `write`, database by database, in a version up to `newest`. It returns whether it has taken the key, which may come
/// more than once.
pub(super) async fn read(
    client: &Client,
    args: &Args,
    (databases, newest): (&BTreeSet<u8>, u16),
    mut write: impl FnMut(Value<'_>) -> Result<bool, Stop>,
    json: bool,
) -> Result<Summary, Stop> {
    let mut has_warned = false;
    let consistency = args.read.consistency()?;
    let mut summary = Summary::default();
    let mut progress = Progress::new(None);
    for &database in databases {
        let client = client.in_database(database);
        let scan = client.entries().prefix(args.prefix.bytes()).page_size(PAGE_ENTRIES);
        let scan = scan.consistency(consistency.clone());
        let printer = Printer {
            client: &client,
            consistency: &consistency,
            style: Style::Dump { newest },
        };
        let mut cursor = Some(scan.first());
        while let Some(at) = cursor {
            let mut page = scan.listing(at).await?;
            if args.skip_collections {
                summary.skipped += std::mem::take(&mut page.collections).len() as u64;
            }
            let mut add = |key: &[u8], head, body: Body<'_>, (expires_at_ms, meta): (Option<u64>, &Meta)| {
                let lifetime = expires_at_ms.map(|at_ms| Lifetime::new(at_ms, meta));
                let (len_bytes, is_collection) = match &body {
                    Body::String(bytes) => (bytes.len() as u64, false),
                    Body::Collection(lines) => (lines.item_bytes, true),
                };
                let value = Value {
                    database,
                    key,
                    lifetime,
                    head,
                    body,
                };
                if lifetime.is_none_or(|lifetime| lifetime.ttl_ms > 0) && write(value)? {
                    summary.exported += 1;
                    summary.collections += u64::from(is_collection);
                    summary.bytes += key.len() as u64 + len_bytes;
                }
                Ok::<_, Stop>(())
            };
            for entry in &page.strings {
                let head = Head::of_string(&entry.value);
                let body = Body::String(&entry.value);
                add(&entry.key, head, body, (entry.expires_at_ms, &page.meta))?;
            }
            let mut collections = pin!(printer.read_all(&page.collections));
            while let Some((key, found)) = collections.try_next().await? {
                match found {
                    Found::Collection(lines) => {
                        let (head, expires_at_ms, meta) = lines.dumped.expect("invariant: the style is that of a dump");
                        if head.lacks_expiries && !std::mem::replace(&mut has_warned, true) {
                            let message = format!(
                                "fields are exported without their expiry times, first those of {}: they need Redis 7.4 or Valkey 9",
                                quoted(key)
                            );
                            progress.suspend(|| warn("unsupported", &message, json));
                        }
                        add(key, head, Body::Collection(lines), (expires_at_ms, &meta))?;
                    }
                    Found::Other(GetReply {
                        entry: Some(entry),
                        meta,
                    }) => {
                        let head = Head::of_string(&entry.value);
                        let body = Body::String(&entry.value);
                        add(key, head, body, (entry.expires_at_ms, &meta))?;
                    }
                    Found::Other(_) => {}
                }
            }
            progress.update(summary.bytes, summary.exported);
            cursor = page.next;
        }
    }
    progress.finish();
    Ok(summary)
}
