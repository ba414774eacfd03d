//! The columns of a text trace: their names in headers, and the values of their fields.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::workload::Class;

/// The meaning of a column of a text trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum TraceColumn {
    /// The time, which is not used.
    Time,
    /// The key: any text.
    Key,
    /// The operation, such as get, set or delete.
    Op,
    /// The value's size in bytes.
    Size,
    /// The time to live in seconds; 0 for none.
    Ttl,
    /// The time to live in milliseconds; 0 for none.
    TtlMs,
    /// How often the access is repeated.
    Count,
    /// How many keys are accessed, with consecutive numbers from the key on.
    Blocks,
    /// A column that is not used.
    Skip,
}

/// The names of each column in headers, in lower case and with only their letters and digits.
const NAMES: [(TraceColumn, &str); 7] = [
    (TraceColumn::Time, "time timestamp ts optime clocktime date datetime"),
    (
        TraceColumn::Key,
        "key id identifier object obj objectid objid keyid cachekey anonymizedkey url lbn",
    ),
    (TraceColumn::Op, "op operation command cmd"),
    (
        TraceColumn::Size,
        "size bytes sizebytes sizeinbytes valuesize valuebytes objectsize objsize responsesize",
    ),
    (TraceColumn::Ttl, "ttl ttls ttlsec ttlseconds"),
    (TraceColumn::TtlMs, "ttlms"),
    (TraceColumn::Count, "opcount"),
];

/// The names of operations. Whatever changes a value is replayed as a plain write.
const OPERATIONS: [(Class, &[&str]); 3] = [
    (Class::Get, &["get", "gets", "get_lease", "read"]),
    (
        Class::Put,
        &[
            "set",
            "set_lease",
            "setex",
            "put",
            "write",
            "add",
            "replace",
            "cas",
            "append",
            "prepend",
            "incr",
            "decr",
            "insert",
            "update",
        ],
    ),
    (Class::Delete, &["delete", "del", "remove"]),
];

impl TraceColumn {
    /// The column that a field of a header names.
    pub(super) fn named(field: &[u8]) -> Self {
        let name = field.iter().filter(|byte| byte.is_ascii_alphanumeric());
        let name: Vec<u8> = name.map(u8::to_ascii_lowercase).collect();
        let is_among = |names: &str| names.split(' ').any(|known| known.as_bytes() == name);
        let found = NAMES.iter().find(|(_, names)| is_among(names));
        found.map_or(Self::Skip, |(column, _)| *column)
    }

    /// Columns as `--trace-columns` takes them.
    pub fn list(columns: &[Self]) -> String {
        let values = columns.iter().filter_map(Self::to_possible_value);
        let names: Vec<_> = values.map(|value| value.get_name().to_owned()).collect();
        names.join(",")
    }

    /// Returns whether the columns are unambiguous: there is exactly one key, and at most one operation, size, TTL and count.
    pub fn are_clear(columns: &[Self]) -> bool {
        let count = |wanted: &[Self]| columns.iter().filter(|column| wanted.contains(column)).count();
        let others: [&[Self]; 4] = [
            &[Self::Op],
            &[Self::Size],
            &[Self::Ttl, Self::TtlMs],
            &[Self::Count, Self::Blocks],
        ];
        count(&[Self::Key]) == 1 && others.into_iter().all(|wanted| count(wanted) <= 1)
    }
}

pub(super) fn operation(field: &[u8]) -> Option<Class> {
    let is_named = |name: &&str| name.as_bytes().eq_ignore_ascii_case(field);
    let found = OPERATIONS.iter().find(|(_, names)| names.iter().any(is_named));
    found.map(|(class, _)| *class)
}

/// Parses a whole number. It accepts `64.0` and `64.00`, which data frame libraries write, but not `1.000`, where the point may separate
/// thousands.
pub(super) fn number(field: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(field).ok()?;
    match text.split_once(['.', ',']) {
        None => text.parse().ok(),
        Some((whole, "0" | "00")) => whole.parse().ok(),
        Some(_) => None,
    }
}

pub(super) fn starts_with_digit(field: &[u8]) -> bool {
    field.first().is_some_and(u8::is_ascii_digit)
}

/// Whether a spreadsheet has rounded a long number, as in `1.30532E+19`.
pub(super) fn is_rounded(field: &[u8]) -> bool {
    let [first, b'.' | b',', digits @ .., b'E' | b'e', b'+', tens, ones] = field else {
        return false;
    };
    digits.iter().chain([first, tens, ones]).all(u8::is_ascii_digit)
}
