//! Reads entries from CSV: finds the header, maps rows to entries, and decides how to continue after broken quoting.
//!
//! Keys and values are stored byte for byte. Where a row has both a plain and a base64 column, one of the two must be empty.

use std::borrow::Cow;
use std::io;

use encoding_rs::Encoding;
use memchr::memchr_iter;

use super::encoding::{Text, malformed};
use super::header::{EXPECTED, Header};
use super::rows::{Parsed, Row, Rows, too_long};
use super::{BadLine, Batch, Expiry, Options, Step, Warning, WarningKind, decode_base64, excerpt, invalid_data};

/// Number of lines searched for the header, which may follow a title or comments.
const HEADER_LINES: u64 = 32;

const QUOTING_RULE: &str = "enclose the whole cell in quotes, and write a quote inside it as \"\"";

/// Reads the rows below the header.
pub(super) struct CsvReader<'a> {
    rows: Rows<'a>,
    row: Row,
    /// `None` for an input without any text.
    header: Option<Header>,
    encoding: Option<&'static Encoding>,
    first_line: u64,
    /// A warning about the lines above the header, until the first batch takes it.
    skipped: Option<Warning>,
}

impl<'a> CsvReader<'a> {
    /// Reads up to and including the header.
    pub(super) fn new(text: Text<'a>, options: &Options) -> io::Result<Self> {
        let mut rows = Rows::new(text.input);
        let mut header = None;
        let mut first_text = None;
        for _ in 0..HEADER_LINES {
            let line = rows.line();
            let len = rows.line_len()?;
            let text = &rows.window()[..len];
            header = Header::recognize(text, &options.ignored)
                .map_err(|reason| invalid_data(format!("line {line}: {reason}")))?;
            // `sep=;` tells Excel the separator.
            let is_layout = text.starts_with(b"sep=") || text.iter().all(|byte| b",;| \t\r\n".contains(byte));
            if header.is_none() && !is_layout {
                first_text.get_or_insert_with(|| (line, excerpt(text.trim_ascii())));
            }
            rows.consume(len);
            if header.is_some() {
                break;
            }
        }
        if header.is_none() && (first_text.is_some() || rows.line_len()? > 0) {
            return Err(no_header(first_text));
        }
        let skipped = first_text.map(|(line, text)| Warning {
            kind: WarningKind::TextAboveHeader,
            line,
            message: format!("skipped the text above the header, starting with \"{text}\""),
        });
        Ok(Self {
            rows,
            row: Row::default(),
            header,
            encoding: text.encoding,
            first_line: options.first_line,
            skipped,
        })
    }

    pub(super) fn next_line(&self) -> u64 {
        self.rows.line()
    }

    pub(super) fn read(&mut self, batch: &mut Batch) -> io::Result<Step> {
        batch.warnings.extend(self.skipped.take());
        let Some(header) = &self.header else {
            return Ok(Step::End);
        };
        loop {
            let line = self.rows.line();
            let wanted = line >= self.first_line;
            let result = match self.rows.parse(0, header.dialect, &mut self.row)? {
                Parsed::Row(0) => return Ok(Step::End),
                Parsed::Row(len) => {
                    let result = (wanted && !self.row.is_blank()).then(|| self.push(header, len, batch));
                    self.rows.consume(len);
                    result
                }
                broken => match skip_broken_row(&mut self.rows, header, broken) {
                    Ok(reason) => wanted.then_some(Err(reason)),
                    Err(error) if wanted || error.kind() != io::ErrorKind::InvalidData => return Err(error),
                    // The user has said where the next row starts.
                    Err(_) => {
                        while self.rows.line() < self.first_line
                            && let len @ 1.. = self.rows.line_len()?
                        {
                            self.rows.consume(len);
                        }
                        None
                    }
                },
            };
            match result {
                Some(Ok(())) => return Ok(Step::Pushed),
                Some(Err(reason)) => return Ok(Step::Bad(BadLine { line, reason })),
                None => {}
            }
        }
    }

    /// Appends the row that was just parsed from the first `len` bytes of the window.
    fn push(&self, header: &Header, len: usize, batch: &mut Batch) -> Result<(), String> {
        let row = &self.row;
        let columns = &header.columns;
        let line = self.rows.line();
        if !header.fits(row) {
            let advice = if row.width > header.width {
                "; enclose a cell that contains the separator in quotes"
            } else {
                ""
            };
            return Err(format!(
                "{} cells, but the header has {}{advice}",
                row.width, header.width
            ));
        }
        if let Some(&column) = header.unnamed.iter().find(|&&at| !row.cell(at).trim_ascii().is_empty()) {
            return Err(format!(
                "column {} has no name in the header, but holds \"{}\"; name the column and pass --ignore NAME",
                column + 1,
                excerpt(row.cell(column))
            ));
        }
        let cell = |column: Option<usize>| column.map_or(&[][..], |at| row.cell(at));
        let is_utf8 = [columns.key, columns.value]
            .iter()
            .all(|&column| std::str::from_utf8(cell(column)).is_ok());
        if !is_utf8 && self.encoding.is_some() {
            return Err(malformed(self.encoding));
        }
        let key = plain_or_base64(cell(columns.key), cell(columns.key_b64), "key")?;
        let value = plain_or_base64(cell(columns.value), cell(columns.value_b64), "value")?;
        let expiry = Expiry::parse(Some(cell(columns.ttl_ms)), Some(cell(columns.expires_at_ms)))?;
        batch.push(line, &key, &value, expiry)?;

        if !is_utf8 {
            batch.warn(WarningKind::NotUtf8, line, || {
                "the text is not UTF-8 and is stored as raw bytes, as is any later such text; to convert it, import \
                 with --encoding, such as --encoding windows-1252"
                    .to_owned()
            });
        }
        if cell(columns.key).trim_ascii() != cell(columns.key) {
            batch.warn(WarningKind::SpacesAroundKey, line, || {
                format!(
                    "the key \"{}\" starts or ends with white space, which is stored as part of it",
                    excerpt(&key)
                )
            });
        }
        if looks_like_total_or_header(&key, &value) {
            batch.warn(WarningKind::TotalOrHeaderRow, line, || {
                format!(
                    "the row looks like a total or a repeated header, but is stored under the key \"{}\"",
                    excerpt(&key)
                )
            });
        }
        if row.quoted && looks_like_several_rows(&self.rows.window()[..len], header) {
            batch.warn(WarningKind::RowsInsideQuotes, line, || {
                "a quoted cell spans lines that look like rows, and is stored as one cell; check for a pair of stray \
                 quotes"
                    .to_owned()
            });
        }
        Ok(())
    }
}

fn no_header(first_text: Option<(u64, String)>) -> io::Error {
    let found = match first_text {
        Some((_, text)) if text.starts_with('{') => ". The file looks like NDJSON: pass --format ndjson".to_owned(),
        Some((line, text)) => format!(". Line {line} is \"{text}\""),
        None => String::new(),
    };
    invalid_data(format!(
        "no header in the first {HEADER_LINES} lines; one line must name the columns {EXPECTED}, separated by commas, \
         semicolons, tabs or |{found}"
    ))
}

/// Consumes the first line of a row with broken quoting and returns the reason to report.
///
/// # Errors
/// `InvalidData` if the following lines may be the rest of a multi-line value: reading them as rows would invent entries.
fn skip_broken_row(rows: &mut Rows<'_>, header: &Header, broken: Parsed) -> io::Result<String> {
    let len = rows.line_len()?;
    let (problem, self_contained) = match broken {
        Parsed::TextAfterQuote(at) if at < len => (
            "text follows a closing quote".to_owned(),
            memchr_iter(b'"', &rows.window()[..len]).count().is_multiple_of(2),
        ),
        Parsed::TextAfterQuote(at) => (
            format!(
                "a quote is not closed (text follows the next quote, on line {})",
                rows.line_at(at)
            ),
            false,
        ),
        Parsed::Unclosed => ("a quote is never closed".to_owned(), false),
        Parsed::Incomplete | Parsed::Row(_) => return Err(too_long()),
    };
    if !self_contained && !rows_follow(rows, header, len)? {
        return Err(invalid_data(format!(
            "{problem}, and it is unclear where the row ends; {QUOTING_RULE}"
        )));
    }
    rows.consume(len);
    Ok(format!("{problem}; {QUOTING_RULE}"))
}

/// Whether the text from `offset` is well-formed rows, up to the end of the input or a row with a quoted cell. The rest of a
/// multi-line value fails this test at its closing quote, if not earlier.
fn rows_follow(rows: &mut Rows<'_>, header: &Header, mut offset: usize) -> io::Result<bool> {
    let mut row = Row::default();
    loop {
        match rows.parse(offset, header.dialect, &mut row)? {
            Parsed::Row(0) => return Ok(true),
            Parsed::Row(len) if !row.bare_quote && (row.is_blank() || header.fits(&row)) => offset += len,
            _ => return Ok(false),
        }
        if row.quoted {
            return Ok(true);
        }
    }
}

/// Whether a well-formed row has several lines, each with exactly the separators of a row. Two stray quotes look like this.
fn looks_like_several_rows(text: &[u8], header: &Header) -> bool {
    let text = text.trim_ascii_end();
    memchr::memchr2(b'\n', b'\r', text).is_some()
        && text
            .split(|&byte| byte == b'\n' || byte == b'\r')
            .filter(|line| !line.is_empty())
            .all(|line| memchr_iter(header.dialect.separator, line).count() + 1 == header.width)
}

/// Whether a row has the label that spreadsheets give to a sum, or is the header of a second, concatenated file.
fn looks_like_total_or_header(key: &[u8], value: &[u8]) -> bool {
    matches!(
        key,
        b"Total" | b"TOTAL" | b"Totals" | b"Subtotal" | b"Grand Total" | b"Sum"
    ) || key.eq_ignore_ascii_case(b"key") && value.eq_ignore_ascii_case(b"value")
}

fn plain_or_base64<'r>(plain: &'r [u8], encoded: &[u8], name: &str) -> Result<Cow<'r, [u8]>, String> {
    match encoded.trim_ascii() {
        // R writes NA for an empty cell; it is not valid base64.
        b"" | b"NA" => Ok(Cow::Borrowed(plain)),
        // An export puts an apostrophe before a leading `+`, which would start a formula.
        encoded if plain.is_empty() => {
            decode_base64(encoded.strip_prefix(b"'").unwrap_or(encoded), name).map(Cow::Owned)
        }
        _ => Err(format!("both \"{name}\" and \"{name}_b64\" are set")),
    }
}
