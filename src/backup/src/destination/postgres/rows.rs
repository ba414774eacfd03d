//! Entries as the rows of a binary `COPY`.
//!
//! A row's `position` counts from 0 within its shard. It keeps the order, and shows rows that were deleted or added.
//!
//! Rows are encoded here, because the driver's encoder needs each value in one piece.

use std::pin::pin;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{SinkExt as _, Stream, TryStreamExt, stream};
use tokio_postgres::CopyOutStream;
use tokio_postgres::binary_copy::{BinaryCopyOutRow, BinaryCopyOutStream};
use tokio_postgres::types::Type;

use super::session::Session;
use crate::destination::Items;
use crate::destination::common::{BATCH_LEN, check_entry, corrupt};
use crate::{Entry, Error, Item};

const WRITE_COLUMNS: &str = "shard, position, version, expires_at_ms, key, value, database, pinned";
const WRITE_FIELDS: i16 = 8;
/// The start of a binary `COPY`: its signature, no flags and no extension.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const READ_TYPES: &[Type] = &[
    Type::INT8,
    Type::INT8,
    Type::TEXT,
    Type::BYTEA,
    Type::BYTEA,
    Type::INT2,
    Type::BOOL,
];
/// What [`read`] expects.
pub(super) const READ_COLUMNS: &str = "position, version, expires_at_ms::text, key, value";
/// The rest of what it expects. The columns are null in rows from before they were [added](crate::old_formats::add_columns).
pub(super) const READ_EXTENSION: &str = "coalesce(database, 0::smallint), coalesce(pinned, false)";

/// The longest key and value together. Postgres builds a row in one allocation of less than a gibibyte.
const MAX_ENTRY_LEN: u64 = 1_000_000_000;
/// What a row counts for in a batch, beside its key and value.
const ROW_OVERHEAD: usize = 80;

/// The entry whose row holds a piece of a file.
pub(super) const fn entry_of(piece: Bytes) -> Entry {
    Entry {
        key: Bytes::from_static(b"age"),
        value: piece,
        version: 0,
        expires_at_ms: None,
        database: 0,
        is_pinned: false,
    }
}

/// The inverse of [`entry_of`].
pub(super) fn piece_of(mut entry: Entry) -> Option<Bytes> {
    let piece = std::mem::take(&mut entry.value);
    (entry == entry_of(Bytes::new())).then_some(piece)
}

/// Copies a shard's entries into `table`, and returns their number.
pub(super) async fn write(session: &Session, table: &str, shard: u16, mut entries: Items<'_>) -> Result<i64, Error> {
    let copy = format!("COPY {table} ({WRITE_COLUMNS}) FROM STDIN (FORMAT binary)");
    let mut sink = pin!(session.wait(session.client().copy_in::<_, Bytes>(&copy)).await?);
    let mut out = BytesMut::from(COPY_HEADER);
    let mut position = 0_i64;
    while let Some(item) = entries.try_next().await? {
        for entry in item.heads() {
            check(entry)?;
            if let Item::Long(long) = &item {
                begin_row(&mut out, shard, position, entry, long.value_len());
                for piece in long.rest.pieces() {
                    out.extend_from_slice(&piece?);
                    session.wait(sink.send(out.split().freeze())).await?;
                }
            } else {
                begin_row(&mut out, shard, position, entry, entry.value.len());
            }
            put_field(&mut out, &i16::from(entry.database).to_be_bytes());
            put_field(&mut out, &[entry.is_pinned.into()]);
            position += 1;
        }
        if !out.is_empty() {
            session.wait(sink.send(out.split().freeze())).await?;
        }
    }
    out.put_i16(-1);
    session.wait(sink.send(out.freeze())).await?;
    session.wait(sink.finish()).await?;
    Ok(position)
}

/// Appends a row up to its value of `value_len` bytes, with as many of them as the entry holds.
fn begin_row(out: &mut BytesMut, shard: u16, position: i64, entry: &Entry, value_len: usize) {
    out.put_i16(WRITE_FIELDS);
    put_field(out, &i32::from(shard).to_be_bytes());
    put_field(out, &position.to_be_bytes());
    put_field(out, &entry.version.to_be_bytes());
    match entry.expires_at_ms {
        Some(at_ms) => put_numeric(out, at_ms),
        None => out.put_i32(-1),
    }
    put_field(out, &entry.key);
    out.put_u32(value_len as u32);
    out.extend_from_slice(&entry.value);
}

fn put_field(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.extend_from_slice(bytes);
}

/// The entries in the output of a `COPY`, which ends the session's transaction. `expected` rows were written to what messages call `part`.
pub(super) fn read(
    session: Session,
    output: CopyOutStream,
    part: String,
    expected: i64,
) -> impl Stream<Item = Result<Vec<Entry>, Error>> {
    let rows = Box::pin(BinaryCopyOutStream::new(output, READ_TYPES));
    stream::try_unfold(Some((session, rows, part, 0)), move |state| async move {
        let Some((session, mut rows, part, mut count)) = state else {
            return Ok(None);
        };
        let mut batch = Vec::new();
        let mut len = 0;
        while let Some(row) = session.wait(rows.try_next()).await? {
            let entry = match parse(&row) {
                Some((position, entry)) if position == count => entry,
                Some(_) => return Err(corrupt(part, format!("row {count} is missing"))),
                None => return Err(corrupt(part, format!("row {count} is not a valid entry"))),
            };
            count += 1;
            len += ROW_OVERHEAD + entry.key.len() + entry.value.len();
            batch.push(entry);
            if len >= BATCH_LEN {
                return Ok(Some((batch, Some((session, rows, part, count)))));
            }
        }
        drop(rows);
        session.commit().await?;
        if count != expected {
            return Err(corrupt(
                part,
                format!("it has {count} rows, and {expected} were written"),
            ));
        }
        Ok((!batch.is_empty()).then_some((batch, None)))
    })
}

fn check(entry: &Entry) -> Result<(), Error> {
    check_entry(entry)?;
    if entry.len_bytes() <= MAX_ENTRY_LEN && i64::try_from(entry.version).is_ok() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "PostgreSQL cannot hold an entry of {} bytes with version {}: the limits are {MAX_ENTRY_LEN} bytes and \
         version {}; back up to a directory or to S3",
        entry.len_bytes(),
        entry.version,
        i64::MAX
    )))
}

/// A row's position and entry.
fn parse(row: &BinaryCopyOutRow) -> Option<(i64, Entry)> {
    let expiry = row.try_get::<Option<&str>>(2).ok()?;
    let entry = Entry {
        version: row.try_get::<i64>(1).ok()?.try_into().ok()?,
        expires_at_ms: expiry.map(str::parse).transpose().ok()?,
        key: Bytes::copy_from_slice(row.try_get(3).ok()?),
        value: Bytes::copy_from_slice(row.try_get(4).ok()?),
        database: row.try_get::<i16>(5).ok()?.try_into().ok()?,
        is_pinned: row.try_get(6).ok()?,
    };
    check_entry(&entry).ok()?;
    Some((row.try_get(0).ok()?, entry))
}

/// Appends a `numeric`: the digit count, the weight of the first digit, the sign, the scale, and the digits. The server strips
/// leading zeros.
fn put_numeric(out: &mut BytesMut, number: u64) {
    const BASE: u64 = 10_000;
    const DIGITS: u16 = 5;
    out.put_u32(2 * (4 + u32::from(DIGITS)));
    for word in [DIGITS, DIGITS - 1, 0, 0] {
        out.put_u16(word);
    }
    for weight in (0..DIGITS).rev() {
        out.put_u16((number / BASE.pow(weight.into()) % BASE) as u16);
    }
}
