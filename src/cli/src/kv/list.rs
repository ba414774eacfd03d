//! `kv keys` and `kv entries`: prints what a scan lists, up to a limit.

use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use generation_client::{Client, CollectionKind, Consistency, Listing, Meta, OrderedEntry, OrderedScan, Scan};

use super::collection::{Found, Printer, Style};
use super::output::{Output, Row, Stop, escape};
use crate::Exit;

/// The most entries that a page is asked for.
const PAGE_ENTRIES: u64 = 2048;

/// How `kv keys` prints a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyForm {
    pub(super) json: bool,
    pub(super) null: bool,
    pub(super) types: bool,
}

pub(super) async fn keys(scan: Scan, limit: Option<u64>, form: KeyForm, out: &mut Output) -> Result<Exit, Stop> {
    let print = async |page: Listing| {
        let strings = page.strings.iter();
        let strings = strings.map(|entry| row(&entry.key, entry.version, entry.expires_at_ms, &page.meta));
        let collections = page.collections.iter().map(|listed| Row {
            kind: Some(listed.kind),
            ..row(&listed.key, listed.version, listed.expires_at_ms, &page.meta)
        });
        strings
            .chain(collections)
            .try_for_each(|row| print_key(&row, form, out))
    };
    for_each_page(scan, limit, print).await
}

pub(super) async fn entries(
    scan: Scan,
    limit: Option<u64>,
    printer: Printer<'_>,
    json: bool,
    out: &mut Output,
) -> Result<Exit, Stop> {
    let print = async |page: Listing| {
        for entry in &page.strings {
            let row = Row {
                value: Some(&entry.value),
                ..row(&entry.key, entry.version, entry.expires_at_ms, &page.meta)
            };
            print_entry(&row, json, out)?;
        }
        let mut collections = pin!(printer.read_all(&page.collections));
        while let Some((key, found)) = collections.try_next().await? {
            print_found(key, found, json, out)?;
        }
        Ok(())
    };
    for_each_page(scan, limit, print).await
}

pub(super) async fn ordered_keys(
    scan: OrderedScan,
    limit: Option<u64>,
    form: KeyForm,
    out: &mut Output,
) -> Result<Exit, Stop> {
    let print = async |entry: OrderedEntry| {
        let row = Row {
            kind: entry.kind,
            ..row(&entry.key, entry.version, entry.expires_at_ms, &entry.meta)
        };
        print_key(&row, form, out)
    };
    for_each_entry(scan, limit, print).await
}

pub(super) async fn ordered_entries(
    scan: OrderedScan,
    limit: Option<u64>,
    printer: Printer<'_>,
    json: bool,
    out: &mut Output,
) -> Result<Exit, Stop> {
    let print = async |entry: OrderedEntry| {
        if entry.kind.is_some() {
            return print_found(&entry.key, printer.read(&entry.key).await?, json, out);
        }
        let row = Row {
            value: Some(&entry.value),
            ..row(&entry.key, entry.version, entry.expires_at_ms, &entry.meta)
        };
        print_entry(&row, json, out)
    };
    for_each_entry(scan, limit, print).await
}

/// Prints what a key holds that was listed as a collection.
fn print_found(key: &[u8], found: Found, json: bool, out: &mut Output) -> Result<(), Stop> {
    match found {
        Found::Collection(lines) => lines.copy(|piece| out.raw(piece)),
        Found::Other(reply) if reply.is_found() => print_entry(&Row::of_reply(key, &reply), json, out),
        Found::Other(_) => Ok(()),
    }
}

/// Prints collections among other entries.
pub(super) const fn printer<'a>(client: &'a Client, consistency: &'a Consistency, json: bool) -> Printer<'a> {
    let style = if json { Style::Json } else { Style::KeyedItems };
    Printer {
        client,
        consistency,
        style,
    }
}

/// Prints a string with its key.
pub(super) fn print_entry(row: &Row<'_>, json: bool, out: &mut Output) -> Result<(), Stop> {
    if json {
        return out.json(row);
    }
    out.line(&format!(
        "{}\t{}",
        escape(row.key),
        escape(row.value.unwrap_or_default())
    ))
}

/// Prints a key as it is, or escaped where a person reads it.
fn print_key(row: &Row<'_>, form: KeyForm, out: &mut Output) -> Result<(), Stop> {
    if form.json {
        return out.json(row);
    }
    if form.types {
        out.raw(row.kind.map_or("string", CollectionKind::name).as_bytes())?;
        out.raw(b"\t")?;
    }
    if out.is_terminal {
        out.raw(escape(row.key).as_bytes())?;
    } else {
        out.raw(row.key)?;
    }
    out.raw(if form.null { b"\0" } else { b"\n" })
}

fn row<'a>(key: &'a [u8], version: u64, expires_at_ms: Option<u64>, meta: &'a Meta) -> Row<'a> {
    Row {
        key,
        found: true,
        kind: None,
        value: None,
        ttl: expires_at_ms.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(meta.server_time_ms))),
        expires_at_ms,
        version,
        meta,
    }
}

/// Passes pages to `print` that have at most `limit` keys together.
async fn for_each_page(
    scan: Scan,
    limit: Option<u64>,
    mut print: impl AsyncFnMut(Listing) -> Result<(), Stop>,
) -> Result<Exit, Stop> {
    let mut left = limit.unwrap_or(u64::MAX) as usize;
    let scan = scan.page_size((left as u64).clamp(1, PAGE_ENTRIES) as u32);
    let mut cursor = Some(scan.first());
    while let Some(at) = cursor.filter(|_| left > 0) {
        let mut page = scan.listing(at).await?;
        page.strings.truncate(left);
        left -= page.strings.len();
        page.collections.truncate(left);
        left -= page.collections.len();
        cursor = page.next;
        print(page).await?;
    }
    Ok(Exit::Ok)
}

/// Passes at most `limit` entries to `print`, in order.
async fn for_each_entry(
    scan: OrderedScan,
    limit: Option<u64>,
    mut print: impl AsyncFnMut(OrderedEntry) -> Result<(), Stop>,
) -> Result<Exit, Stop> {
    if limit != Some(0) {
        let mut entries = scan.limit(limit.unwrap_or(u64::MAX)).stream();
        while let Some(entry) = entries.try_next().await? {
            print(entry).await?;
        }
    }
    Ok(Exit::Ok)
}
