//! The file formats of `import`: NDJSON and CSV, read record by record into batches.
//!
//! Memory is bounded for any input: a record longer than [`MAX_RECORD_LEN`] is skipped (NDJSON) or ends the reading (CSV), and
//! only the batch being filled is kept. Records are numbered by line, from 1; a CSV record that spans lines has the number of its
//! first, and so has a collection. Input that could mean two things is reported, never guessed.
//!
//! Nothing here talks to a cluster.

mod collection;
mod csv;
mod encoding;
mod expiry;
mod header;
mod ndjson;
mod rows;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead};
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use encoding_rs::Encoding;
use generation_proto::limits::MAX_KEY_LEN;
use generation_proto::limits::MAX_LONG_VALUE_LEN;

pub(crate) use self::collection::Collected;
use self::csv::CsvReader;
use self::encoding::Text;
pub(crate) use self::encoding::parse_encoding;
pub(crate) use self::expiry::Expiry;
use self::ndjson::NdjsonReader;
use super::output::escape;

/// Longest record read, in bytes: the largest value in base64, and the largest key with every byte written as a six-byte escape. Tests
/// fill it, and get by with less.
const MAX_RECORD_LEN: usize = 6 * MAX_KEY_LEN + MAX_LONG_VALUE_LEN / if cfg!(test) { 24 } else { 3 } * 4 + 4096;
/// Most bytes of the input that a message quotes.
const EXCERPT_LEN: usize = 60;

/// File format for entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// One JSON object per line.
    Ndjson,
    /// Comma-separated values with a header. An import also detects semicolons, tabs and `|`.
    Csv,
    /// CSV with tabs as separators.
    Tsv,
}

impl Format {
    /// The format that a file's extension implies; NDJSON unless it is `.csv` or `.tsv`.
    pub(crate) fn of_path(path: &std::path::Path) -> Self {
        match path.extension() {
            Some(extension) if extension.eq_ignore_ascii_case("csv") => Self::Csv,
            Some(extension) if extension.eq_ignore_ascii_case("tsv") => Self::Tsv,
            _ => Self::Ndjson,
        }
    }
}

/// How to read a file.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) format: Format,
    /// The encoding of a file that does not declare its own.
    pub(crate) encoding: Option<&'static Encoding>,
    /// Columns or fields to leave out.
    pub(crate) ignored: Vec<String>,
    /// Records before this line are skipped.
    pub(crate) first_line: u64,
}

impl Options {
    /// Options that read all of a file.
    #[cfg(test)]
    pub(crate) fn new(format: Format) -> Self {
        Self {
            format,
            encoding: None,
            ignored: Vec::new(),
            first_line: 1,
        }
    }
}

/// One entry of a batch. Key and value share the batch's memory.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) line: u64,
    pub(crate) key: Bytes,
    /// Empty for a collection.
    pub(crate) value: Bytes,
    pub(crate) collection: Option<Arc<Collected>>,
    pub(crate) expiry: Option<Expiry>,
}

/// Entries read but not yet handed over, with their bytes in one buffer.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    bytes: BytesMut,
    entries: Vec<Span>,
    /// The bytes of the collections' items.
    item_bytes: usize,
    /// At most [`WarningKind::limit`] of each kind.
    pub(crate) warnings: Vec<Warning>,
}

#[derive(Debug)]
struct Span {
    line: u64,
    key_len: usize,
    value_len: usize,
    collection: Option<Arc<Collected>>,
    expiry: Option<Expiry>,
}

impl Batch {
    /// A batch that holds `entries` entries of `len_bytes` together without growing.
    pub(crate) fn with_capacity(entries: usize, len_bytes: usize) -> Self {
        Self {
            bytes: BytesMut::with_capacity(len_bytes),
            entries: Vec::with_capacity(entries),
            item_bytes: 0,
            warnings: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Bytes of the keys and values.
    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes.len() + self.item_bytes
    }

    /// The entries, each a view of the one buffer.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = Entry> {
        let mut bytes = self.bytes.freeze();
        self.entries.into_iter().map(move |span| Entry {
            line: span.line,
            key: bytes.split_to(span.key_len),
            value: bytes.split_to(span.value_len),
            collection: span.collection,
            expiry: span.expiry,
        })
    }

    /// Appends an entry unless no node would accept it. The client checks a node's lower limit when it sends the entry.
    fn push(&mut self, line: u64, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> Result<(), String> {
        let key_len = key.len();
        let value_len = value.len();
        if key_len == 0 {
            return Err(format!("the key is empty; keys must be 1 to {MAX_KEY_LEN} bytes"));
        }
        for (name, len, limit) in [("key", key_len, MAX_KEY_LEN), ("value", value_len, MAX_LONG_VALUE_LEN)] {
            if len > limit {
                return Err(format!("the {name} has {len} bytes, more than the limit of {limit}"));
            }
        }
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.entries.push(Span {
            line,
            key_len,
            value_len,
            collection: None,
            expiry,
        });
        Ok(())
    }

    fn push_collection(
        &mut self,
        line: u64,
        key: &[u8],
        collection: Collected,
        expiry: Option<Expiry>,
    ) -> Result<(), String> {
        if collection.count == 0 {
            return Err("\"items\" is empty; a collection has at least one item".to_owned());
        }
        self.push(line, key, &[], expiry)?;
        self.item_bytes += collection.len_bytes;
        let span = self.entries.last_mut().expect("invariant: an entry was just pushed");
        span.collection = Some(Arc::new(collection));
        Ok(())
    }

    fn warn(&mut self, kind: WarningKind, line: u64, message: impl FnOnce() -> String) {
        if kind.is_below_limit(self.warnings.iter().map(|warning| warning.kind)) {
            let message = message();
            self.warnings.push(Warning { kind, line, message });
        }
    }
}

/// The result of reading a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// It was appended to the batch.
    Pushed,
    /// It cannot be stored; reading continues after it.
    Bad(BadLine),
    /// The end of the input.
    End,
}

/// A record that cannot be stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BadLine {
    pub(crate) line: u64,
    pub(crate) reason: String,
}

/// Valid input that may not mean what its author intended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) kind: WarningKind,
    pub(crate) line: u64,
    pub(crate) message: String,
}

/// What a warning is about. `--json` prints the name as its `code`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WarningKind {
    TextAboveHeader,
    NotUtf8,
    SpacesAroundKey,
    RowsInsideQuotes,
    TotalOrHeaderRow,
}

impl WarningKind {
    /// Whether one more warning of this kind is reported after `earlier` ones.
    pub(crate) fn is_below_limit(self, earlier: impl Iterator<Item = Self>) -> bool {
        earlier.filter(|&kind| kind == self).count() < self.limit()
    }

    /// How many are reported: one if it describes the whole file.
    fn limit(self) -> usize {
        match self {
            Self::TextAboveHeader | Self::NotUtf8 => 1,
            Self::SpacesAroundKey | Self::RowsInsideQuotes | Self::TotalOrHeaderRow => 10,
        }
    }
}

/// Reads records of any format.
pub(crate) struct Reader<'a>(Parser<'a>);

enum Parser<'a> {
    Ndjson(Box<NdjsonReader<'a>>),
    Csv(Box<CsvReader<'a>>),
}

impl<'a> Reader<'a> {
    /// Detects the encoding and, for CSV, reads the header.
    ///
    /// # Errors
    /// Those of `input`; `InvalidData` for a file that is not text, or a CSV file without a usable header.
    pub(crate) fn new(input: impl BufRead + 'a, options: &Options) -> io::Result<Self> {
        let text = Text::open(input, options.encoding)?;
        Ok(Self(match options.format {
            Format::Ndjson => Parser::Ndjson(Box::new(NdjsonReader::new(text, options))),
            Format::Csv | Format::Tsv => Parser::Csv(Box::new(CsvReader::new(text, options)?)),
        }))
    }

    /// Reads one record into `batch`, skipping blank lines.
    ///
    /// # Errors
    /// Those of the input; `InvalidData` if the end of the record at [`Reader::next_line`] cannot be found.
    pub(crate) fn read(&mut self, batch: &mut Batch) -> io::Result<Step> {
        match &mut self.0 {
            Parser::Ndjson(reader) => reader.read(batch),
            Parser::Csv(reader) => reader.read(batch),
        }
    }

    /// The first line that has not been read.
    pub(crate) fn next_line(&self) -> u64 {
        match &self.0 {
            Parser::Ndjson(reader) => reader.next_line(),
            Parser::Csv(reader) => reader.next_line(),
        }
    }
}

/// Decodes the `_b64` form of the field `name`.
fn decode_base64(text: &[u8], name: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD
        .decode(text)
        .map_err(|error| format!("{name}_b64 is not base64: {error}"))
}

/// The start of some input, safe to print.
fn excerpt(bytes: &[u8]) -> String {
    match bytes.split_at_checked(EXCERPT_LEN) {
        Some((start, [_, ..])) => format!("{}...", escape(start)),
        _ => escape(bytes),
    }
}

fn invalid_data(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}
