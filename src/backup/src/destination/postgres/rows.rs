//! Entries as rows in the binary format of `COPY`: a header, rows of a field count and length-prefixed big-endian fields, and a
//! trailer.
//!
//! A row's `position` counts from 0 within its shard. It keeps the order, and shows rows that were deleted or added.

use bytes::{Buf, BufMut, Bytes};

use crate::destination::common::{BATCH_LEN, check_entry, corrupt};
use crate::{Entry, Error};

/// The signature, no flags and no header extension.
pub(super) const HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
pub(super) const TRAILER: &[u8] = b"\xff\xff";
/// What [`Encoder`] writes.
pub(super) const WRITE_COLUMNS: &str = "shard, position, version, expires_at_ms, key, value, database, pinned";
/// What [`Decoder`] reads.
pub(super) const READ_COLUMNS: &str = "position, version, coalesce(expires_at_ms::text, ''), key, value";
/// The rest of what it reads. The columns are null in rows that a release without them wrote.
pub(super) const READ_EXTENSION: &str = "coalesce(database, 0::smallint), coalesce(pinned, false)";
/// The same, from a schema that lacks these columns.
pub(super) const NO_EXTENSION: &str = "0::smallint, false";

/// The longest key and value together. Postgres builds a row in one allocation of less than a gibibyte.
const MAX_ENTRY_LEN: u64 = 1_000_000_000;
/// The most that a row has beside its key and value.
const ROW_OVERHEAD: usize = 80;
const NULL_LEN: i32 = -1;
/// `numeric` has digits of this base, and a `u64` needs this many.
const NUMERIC_BASE: u64 = 10_000;
const NUMERIC_DIGITS: u16 = 5;

/// Writes the rows of one shard.
pub(super) struct Encoder {
    shard: u16,
    count: i64,
}

impl Encoder {
    pub(super) fn new(shard: u16) -> Self {
        Self { shard, count: 0 }
    }

    /// The number of rows so far.
    pub(super) fn count(&self) -> i64 {
        self.count
    }

    pub(super) fn encode(&mut self, entries: &[Entry]) -> Result<Bytes, Error> {
        let mut out = Vec::with_capacity(entries.iter().map(row_len).sum());
        for entry in entries {
            check_entry(entry)?;
            if entry.len_bytes() > MAX_ENTRY_LEN || i64::try_from(entry.version).is_err() {
                return Err(Error::Refused(format!(
                    "PostgreSQL cannot hold an entry of {} bytes with version {}: the limits are {MAX_ENTRY_LEN} bytes and \
                     version {}; back up to a directory or to S3",
                    entry.len_bytes(),
                    entry.version,
                    i64::MAX
                )));
            }
            out.put_i16(8);
            put_field(&mut out, &i32::from(self.shard).to_be_bytes());
            put_field(&mut out, &self.count.to_be_bytes());
            put_field(&mut out, &entry.version.to_be_bytes());
            match entry.expires_at_ms {
                Some(time_ms) => put_numeric(&mut out, time_ms),
                None => out.put_i32(NULL_LEN),
            }
            put_field(&mut out, &entry.key);
            put_field(&mut out, &entry.value);
            put_field(&mut out, &i16::from(entry.database).to_be_bytes());
            put_field(&mut out, &[entry.is_pinned.into()]);
            self.count += 1;
        }
        Ok(out.into())
    }
}

fn row_len(entry: &Entry) -> usize {
    ROW_OVERHEAD + entry.key.len() + entry.value.len()
}

fn put_field(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32(field.len() as u32);
    out.extend_from_slice(field);
}

/// Writes the digit count, the weight of the first digit, the sign, the scale, and the digits. The server strips leading zeros.
fn put_numeric(out: &mut Vec<u8>, number: u64) {
    out.put_u32(2 * u32::from(4 + NUMERIC_DIGITS));
    for word in [NUMERIC_DIGITS, NUMERIC_DIGITS - 1, 0, 0] {
        out.put_u16(word);
    }
    for weight in (0..NUMERIC_DIGITS).rev() {
        out.put_u16((number / NUMERIC_BASE.pow(weight.into()) % NUMERIC_BASE) as u16);
    }
}

/// Collects the rows of one shard into batches.
pub(super) struct Decoder {
    part: String,
    expected: i64,
    count: i64,
    started: bool,
    batch: Vec<Entry>,
    batch_len: usize,
}

impl Decoder {
    /// `expected` is the number of rows that were written to what messages call `part`.
    pub(super) fn new(part: String, expected: i64) -> Self {
        Self {
            part,
            expected,
            count: 0,
            started: false,
            batch: Vec::new(),
            batch_len: 0,
        }
    }

    /// Takes a message of the server, which never splits a row, and returns a batch if one is full.
    pub(super) fn push(&mut self, mut message: Bytes) -> Result<Option<Vec<Entry>>, Error> {
        if !std::mem::replace(&mut self.started, true) && message.starts_with(HEADER) {
            message.advance(HEADER.len());
        }
        while !message.is_empty() && message != TRAILER {
            let Some((position, entry)) = parse_row(&mut message) else {
                return Err(corrupt(&self.part, format!("row {} is not a valid entry", self.count)));
            };
            if position != self.count {
                return Err(corrupt(&self.part, format!("row {} is missing", self.count)));
            }
            self.count += 1;
            self.batch_len += row_len(&entry);
            self.batch.push(entry);
        }
        if self.batch_len < BATCH_LEN {
            return Ok(None);
        }
        self.batch_len = 0;
        Ok(Some(std::mem::take(&mut self.batch)))
    }

    /// The last batch, which may be empty.
    pub(super) fn finish(self) -> Result<Vec<Entry>, Error> {
        if self.count != self.expected {
            let problem = format!("it has {} rows, and {} were written", self.count, self.expected);
            return Err(corrupt(self.part, problem));
        }
        Ok(self.batch)
    }
}

fn parse_row(row: &mut Bytes) -> Option<(i64, Entry)> {
    if row.try_get_i16().ok()? != 7 {
        return None;
    }
    let mut field = || {
        let len = usize::try_from(row.try_get_i32().ok()?).ok()?;
        (len <= row.len()).then(|| row.split_to(len))
    };
    let integer = |field: Bytes| field[..].try_into().ok().map(i64::from_be_bytes);
    let position = integer(field()?)?;
    let entry = Entry {
        version: integer(field()?)?.try_into().ok()?,
        expires_at_ms: match &field()?[..] {
            [] => None,
            digits => Some(str::from_utf8(digits).ok()?.parse().ok()?),
        },
        key: field()?,
        value: field()?,
        database: i16::from_be_bytes(field()?[..].try_into().ok()?).try_into().ok()?,
        is_pinned: field()?[..] == [1],
    };
    check_entry(&entry).is_ok().then_some((position, entry))
}
