//! Access traces from files, decompressed and mapped to dense key numbers.
//!
//! An *access* is one request of a trace: a key and, where the file has them, an operation, a size and a time to live (TTL). The binary
//! formats are libCacheSim's `oracleGeneral` (24-byte little-endian records: time u32, object u64, size u32, next access i64) and a
//! big-endian `u32` per access. A text has an access a line, in columns. Times are not used: the order of the accesses is the file's.
//!
//! A file is read whole or refused, with the line or the byte that is wrong. No file makes the reader take more memory than it was given.

mod builder;
mod columns;
mod layout;
mod lines;
mod source;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Class;
use builder::{Builder, Record};
pub use columns::TraceColumn;

/// How a trace file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
#[value(rename_all = "lowercase")]
pub enum TraceFormat {
    /// One identifier (any text) per line.
    Lines,
    /// libCacheSim's binary `oracleGeneral`.
    OracleGeneral,
    /// ARC's `.lis`: first block, count, two ignored fields.
    Lis,
    /// One big-endian 32-bit identifier per access.
    U32be,
    /// Text: time, identifier, size in bytes.
    Sized,
}

impl TraceFormat {
    /// The format that a file's name states. Any other file is a text, whose first lines tell its columns.
    fn of(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_string_lossy().to_lowercase();
        let unpacked = [".gz", ".zst", ".xz"].iter().find_map(|end| name.strip_suffix(end));
        match unpacked.unwrap_or(&name).rsplit_once('.') {
            _ if name.contains("oraclegeneral") => Some(Self::OracleGeneral),
            Some((_, "lis")) => Some(Self::Lis),
            Some((_, "u32be")) => Some(Self::U32be),
            _ => None,
        }
    }
}

/// How to read a trace.
#[derive(Clone, Copy, Debug)]
pub(super) struct TraceOptions<'a> {
    /// Inferred when absent.
    pub(super) format: Option<TraceFormat>,
    /// The columns of a text; inferred when empty.
    pub(super) columns: &'a [TraceColumn],
    /// The rest of the file is not read.
    pub(super) max_accesses: Option<u64>,
    /// The most memory that reading may take.
    pub(super) memory_bytes: u64,
}

/// A trace that cannot be replayed. Nothing was sent.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the trace {path}: {fault}")]
pub struct TraceError {
    path: PathBuf,
    fault: Fault,
}

/// The cause of a [`TraceError`].
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("line {number}: {message}")]
    Line { number: u64, message: String },
    #[error("byte {offset}: the last record has {len} bytes of {wanted}: the format is wrong or the file is truncated")]
    Truncated { offset: u64, len: usize, wanted: usize },
    #[error("it has no accesses")]
    Empty,
    #[error(
        "it needs more than the {} MiB of memory that a trace may take here: replay a part of it, with --trace-limit {accesses} or less",
        memory_bytes >> 20
    )]
    TooLarge { accesses: usize, memory_bytes: u64 },
}

/// One access of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// Key number, below [`Trace::distinct`].
    pub key: u64,
    /// Size of the object in bytes, where the trace has it.
    pub size: Option<u32>,
    /// The operation, where the trace has it.
    pub class: Option<Class>,
    /// Position of its TTL in [`Trace::ttls_ms`].
    pub ttl: u16,
}

/// The parts of an access beside its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Detail {
    size: u32,
    ttl: u16,
    class: Option<Class>,
}

impl Detail {
    const NO_SIZE: u32 = u32::MAX;
    const NONE: Self = Self {
        size: Self::NO_SIZE,
        ttl: 0,
        class: None,
    };
}

/// What was found in a trace; part of a run's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceSummary {
    /// Number of accesses.
    pub accesses: u64,
    /// How the columns of a text were understood.
    pub columns: Vec<TraceColumn>,
    /// Lines of titles and headers above the first access.
    pub header_lines: u64,
    /// Lines below those that were skipped as comments.
    pub comments: u64,
    /// Accesses by operation; empty if the trace has none.
    pub operations: BTreeMap<Class, u64>,
    /// The largest size in bytes, if the trace has sizes.
    pub max_size: Option<u32>,
    /// Whether any access has a TTL.
    pub has_ttls: bool,
}

/// A whole trace in memory. Keys are numbered in the order of their first accesses.
#[derive(Debug, PartialEq, Eq)]
pub struct Trace {
    keys: Vec<u32>,
    /// One for each access; empty if the trace has only keys.
    details: Vec<Detail>,
    ttls_ms: Vec<u64>,
    distinct: u32,
    summary: TraceSummary,
}

impl Trace {
    /// Reads a file once from its start, so it may be a pipe.
    pub(super) fn read(path: &Path, options: TraceOptions<'_>) -> Result<Self, TraceError> {
        let named = || TraceFormat::of(path).filter(|_| options.columns.is_empty());
        let format = options.format.or_else(named);
        let is_binary = matches!(format, Some(TraceFormat::OracleGeneral | TraceFormat::U32be));
        source::open(path, is_binary, options.memory_bytes)
            .map_err(Fault::from)
            .and_then(|mut source| Self::parse(&mut source, TraceOptions { format, ..options }))
            .map_err(|fault| TraceError {
                path: path.to_owned(),
                fault,
            })
    }

    fn parse(source: &mut dyn BufRead, options: TraceOptions<'_>) -> Result<Self, Fault> {
        let mut builder = Builder::new(options);
        match options.format {
            Some(TraceFormat::OracleGeneral) => binary(&mut builder, source, 24, |record| Record {
                size: record[12..16].try_into().map(u32::from_le_bytes).ok(),
                ..Record::of(&record[4..12])
            })?,
            Some(TraceFormat::U32be) => binary(&mut builder, source, 4, |record| Record::of(record))?,
            _ => text::read(&mut builder, source, options)?,
        }
        builder.finish()
    }

    /// Number of accesses; never zero.
    #[allow(clippy::len_without_is_empty, reason = "an empty trace is an error when it is read")]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Number of distinct keys.
    pub fn distinct(&self) -> u64 {
        u64::from(self.distinct)
    }

    /// The access at a position below [`Trace::len`].
    #[inline]
    pub fn access(&self, position: usize) -> Access {
        let Detail { size, ttl, class } = self.details.get(position).copied().unwrap_or(Detail::NONE);
        Access {
            key: u64::from(self.keys[position]),
            size: (size != Detail::NO_SIZE).then_some(size),
            class,
            ttl,
        }
    }

    /// The different TTLs. The first is 0, for accesses without one.
    pub fn ttls_ms(&self) -> &[u64] {
        &self.ttls_ms
    }

    /// What was found in it.
    pub const fn summary(&self) -> &TraceSummary {
        &self.summary
    }

    /// The trace that has each key once, with the first size that this one has for it, and with no operation or TTL.
    pub(super) fn data_set(&self) -> Self {
        let sized = if self.details.is_empty() { 0 } else { self.distinct };
        let mut details = vec![Detail::NONE; sized as usize];
        for (key, detail) in self.keys.iter().zip(&self.details) {
            let first = &mut details[*key as usize];
            if first.size == Detail::NO_SIZE {
                first.size = detail.size;
            }
        }
        Self {
            keys: (0..self.distinct).collect(),
            details,
            ttls_ms: vec![0],
            distinct: self.distinct,
            summary: TraceSummary {
                accesses: self.distinct(),
                max_size: self.summary.max_size,
                ..TraceSummary::default()
            },
        }
    }
}

/// Reads records of `wanted` bytes each.
fn binary(
    builder: &mut Builder,
    source: &mut dyn BufRead,
    wanted: usize,
    decode: impl Fn(&[u8]) -> Record<'_>,
) -> Result<(), Fault> {
    const RECORDS: u64 = 4_096;
    let mut records = Vec::new();
    let mut offset = 0;
    while !builder.is_full() {
        records.clear();
        if source.take(RECORDS * wanted as u64).read_to_end(&mut records)? == 0 {
            break;
        }
        for record in records.chunks(wanted) {
            let len = record.len();
            if len == wanted {
                builder.push(decode(record))?;
            } else if !builder.is_full() {
                return Err(Fault::Truncated { offset, len, wanted });
            }
            offset += len as u64;
        }
    }
    Ok(())
}
