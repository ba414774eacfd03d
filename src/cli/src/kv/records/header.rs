//! The header row of a CSV file. It determines the separator and the meaning of each column, so neither is guessed from data.

use super::excerpt;
use super::rows::{Dialect, MAX_CELLS, Parsed, Row};

/// What a header must contain, for error messages.
pub(super) const EXPECTED: &str = "key or key_b64, value or value_b64, and optionally ttl_ms and expires_at_ms";

const SEPARATORS: [u8; 4] = *b",;\t|";

/// The dialect of a file, and the positions of its columns.
#[derive(Debug)]
pub(super) struct Header {
    pub(super) dialect: Dialect,
    /// Number of columns.
    pub(super) width: usize,
    /// Number of columns up to the last one with a name.
    named_width: usize,
    /// Unnamed columns, which must be empty. The first column is exempt: data frames write their row index there.
    pub(super) unnamed: Vec<usize>,
    pub(super) columns: Columns,
}

/// The positions of the columns that are read.
#[derive(Debug, Default)]
pub(super) struct Columns {
    pub(super) key: Option<usize>,
    pub(super) key_b64: Option<usize>,
    pub(super) value: Option<usize>,
    pub(super) value_b64: Option<usize>,
    pub(super) ttl_ms: Option<usize>,
    pub(super) expires_at_ms: Option<usize>,
}

impl Header {
    /// Reads `line` as a header, or returns `None` if no separator splits it into a key and a value column.
    pub(super) fn recognize(line: &[u8], ignored: &[String]) -> Result<Option<Self>, String> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let mut row = Row::default();
        for separator in SEPARATORS {
            let lenient = Dialect {
                separator,
                padded: true,
            };
            if !matches!(row.parse(line, true, lenient), Parsed::Row(_)) || row.width > MAX_CELLS {
                continue;
            }
            let names: Vec<String> = (0..row.width).map(|column| normalize(row.cell(column))).collect();
            let has = |wanted: [&str; 2]| names.iter().any(|name| wanted.contains(&name.as_str()));
            if has(["key", "key_b64"]) && has(["value", "value_b64"]) {
                let mut after_separators = line.split(|&byte| byte == separator).skip(1);
                let padded = after_separators.all(|rest| rest.is_empty() || rest.starts_with(b" "));
                return Self::new(Dialect { separator, padded }, &row, &names, ignored).map(Some);
            }
        }
        Ok(None)
    }

    /// Whether a row has the right number of cells. It may leave out unnamed columns at the end.
    pub(super) fn fits(&self, row: &Row) -> bool {
        (self.named_width..=self.width).contains(&row.width)
    }

    fn new(dialect: Dialect, row: &Row, names: &[String], ignored: &[String]) -> Result<Self, String> {
        let ignored: Vec<String> = ignored.iter().map(|name| normalize(name.as_bytes())).collect();
        let mut columns = Columns::default();
        let mut unnamed = Vec::new();
        for (at, name) in names.iter().enumerate() {
            let column = match name.as_str() {
                _ if ignored.contains(name) => continue,
                "" => {
                    unnamed.extend((at > 0).then_some(at));
                    continue;
                }
                "key" => &mut columns.key,
                "key_b64" => &mut columns.key_b64,
                "value" => &mut columns.value,
                "value_b64" => &mut columns.value_b64,
                "ttl_ms" => &mut columns.ttl_ms,
                "expires_at_ms" => &mut columns.expires_at_ms,
                // A misspelt ttl_ms must not turn into entries that never expire.
                _ => {
                    let name = excerpt(row.cell(at));
                    return Err(format!(
                        "unknown column \"{name}\"; expected {EXPECTED}. Rename it, or pass --ignore '{name}'"
                    ));
                }
            };
            if column.replace(at).is_some() {
                return Err(format!("the column \"{name}\" appears twice; remove one"));
            }
        }
        if columns.key.or(columns.key_b64).is_none() || columns.value.or(columns.value_b64).is_none() {
            return Err("--ignore leaves no key column or no value column".to_owned());
        }
        Ok(Self {
            dialect,
            width: names.len(),
            named_width: names.iter().rposition(|name| !name.is_empty()).map_or(0, |at| at + 1),
            unnamed,
            columns,
        })
    }
}

/// Maps the spellings of a column name, such as `TTL ms` and `ttl-ms`, to one.
fn normalize(name: &[u8]) -> String {
    String::from_utf8_lossy(name)
        .trim()
        .to_lowercase()
        .replace([' ', '-'], "_")
}
