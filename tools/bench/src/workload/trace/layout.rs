//! Finds the delimiter, the header and the columns of a text trace from its first lines, the *sample*.
//!
//! The columns come from the user's options, else from a header, else from the published trace format that the fields fit. An ambiguous
//! file is refused. A property of a column need only hold for half of the sample, so that a malformed line in the sample does not change
//! the layout, and is reported with its line number like any other.

use super::columns::TraceColumn::{self, Blocks, Key, Op, Size, Skip, Time, Ttl};
use super::columns::{number, operation, starts_with_digit};
use super::lines::{Delimiter, Line};
use super::{Fault, TraceFormat, TraceOptions};

const SIZED: [TraceColumn; 3] = [Time, Key, Size];
const ARC: [TraceColumn; 4] = [Key, Blocks, Skip, Skip];
/// Twitter's cache traces. The skipped columns are the key's size and the client.
const TWITTER: [TraceColumn; 7] = [Time, Key, Skip, Size, Skip, Op, Ttl];

/// How to treat a line that has more fields than the layout has columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Surplus {
    Wrong,
    Ignored,
    /// The key contains the delimiter without quotes, as some of Twitter's do.
    InKey,
}

/// How the lines of a text are read.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) delimiter: Delimiter,
    pub(super) columns: Vec<TraceColumn>,
    pub(super) surplus: Surplus,
    /// The last line above the accesses.
    pub(super) header: Option<Line>,
}

impl Layout {
    pub(super) fn of(sample: &[Line], options: TraceOptions<'_>) -> Result<Self, Fault> {
        let given = match options.format {
            Some(TraceFormat::Lines) => return Ok(Self::of_keys(None)),
            Some(TraceFormat::Lis) => &ARC[..2],
            Some(TraceFormat::Sized) => &SIZED,
            _ => options.columns,
        };
        let tables = Delimiter::ALL.map(|delimiter| Table::new(sample, delimiter));
        let mut tables = tables.iter().filter(|table| table.width > 1);
        let with_header = tables.clone().find_map(|table| Some((table, table.header(sample)?)));
        let Some(table) = with_header.as_ref().map(|(table, _)| *table).or_else(|| tables.next()) else {
            return Ok(match given {
                [] | [Key] => Self::of_keys(header_of_keys(sample)),
                _ => Self {
                    columns: given.to_vec(),
                    ..Self::of_keys(None)
                },
            });
        };
        let mut layout = Self {
            delimiter: table.delimiter,
            columns: given.to_vec(),
            surplus: Surplus::Ignored,
            header: with_header.as_ref().map(|(_, header)| header.line.clone()),
        };
        match with_header {
            _ if !given.is_empty() => {
                layout.header = layout
                    .header
                    .or_else(|| table.unknown_header())
                    .or_else(|| table.title());
            }
            Some((_, header)) if TraceColumn::are_clear(&header.columns) => {
                layout.columns = header.columns;
                layout.surplus = Surplus::Wrong;
            }
            Some((_, header)) => {
                return Err(header.line.fault(format!(
                    "the header reads as {}, which has a column twice: name the columns with --trace-columns, and the others `skip`",
                    TraceColumn::list(&header.columns)
                )));
            }
            None if table.is_prose() => return Ok(Self::of_keys(None)),
            None => {
                layout.columns = table.published()?;
                layout.header = table.title();
                let is_twitter = layout.columns == TWITTER;
                layout.surplus = if is_twitter { Surplus::InKey } else { Surplus::Wrong };
            }
        }
        Ok(layout)
    }

    /// Each line is a key.
    fn of_keys(header: Option<Line>) -> Self {
        Self {
            delimiter: Delimiter::None,
            columns: vec![Key],
            surplus: Surplus::Wrong,
            header,
        }
    }
}

/// Finds the header of a trace with one column. That is the last line of text above lines that are all numbers, or a first line that is a
/// name for the key column, such as `key`, and does not recur in the sample.
fn header_of_keys(sample: &[Line]) -> Option<Line> {
    let lines: Vec<_> = sample.iter().filter(|line| line.comment().is_none()).collect();
    let is_number = |line: &&&Line| number(line.text.trim_ascii()).is_some();
    let numbers = lines.iter().rev().take_while(is_number).count();
    let above = &lines[..lines.len() - numbers];
    if numbers > above.len() && !above.iter().any(|line| is_number(&line)) {
        return above.last().copied().cloned();
    }
    let (first, rest) = lines.split_first()?;
    let is_name = TraceColumn::named(&first.text) == Key && rest.iter().all(|line| line.text != first.text);
    is_name.then(|| (*first).clone())
}

struct Header<'a> {
    line: &'a Line,
    columns: Vec<TraceColumn>,
}

struct Row<'a> {
    line: &'a Line,
    fields: Vec<&'a [u8]>,
}

/// The sample without its comments, split at one delimiter.
struct Table<'a> {
    delimiter: Delimiter,
    rows: Vec<Row<'a>>,
    /// The median number of fields.
    width: usize,
}

impl<'a> Table<'a> {
    fn new(sample: &'a [Line], delimiter: Delimiter) -> Self {
        let lines = sample.iter().filter(|line| line.comment().is_none());
        let rows = lines.map(|line| Row {
            line,
            fields: delimiter.split(&line.text),
        });
        let is_filled = |row: &Row<'_>| row.fields.iter().any(|field| !field.is_empty());
        let rows: Vec<_> = rows.filter(is_filled).collect();
        let mut widths: Vec<_> = rows.iter().map(|row| row.fields.len()).collect();
        widths.sort_unstable();
        Self {
            delimiter,
            width: widths.get(widths.len() / 2).copied().unwrap_or(0),
            rows,
        }
    }

    /// Finds the header: among the lines above the first access that name a key column, the one with the most known column names. A comment
    /// qualifies only if it has one field for each column, and more than half of them are known names.
    fn header(&self, sample: &'a [Line]) -> Option<Header<'a>> {
        let first_access = self.rows.iter().find(|row| is_access(&row.fields, self.width));
        let end = first_access.map_or(u64::MAX, |row| row.line.number);
        let known = |header: &Header<'_>| header.columns.iter().filter(|column| **column != Skip).count();
        let header = |line: &'a Line| {
            let fields = self.delimiter.split(line.comment().unwrap_or(&line.text));
            let columns = fields.into_iter().map(TraceColumn::named).collect();
            let header = Header { line, columns };
            let fits = match line.comment() {
                Some(_) => header.columns.len() == self.width && 2 * known(&header) > self.width,
                None => header.columns.len() >= self.width && (first_access.is_some() || known(&header) > 1),
            };
            (fits && header.columns.contains(&Key)).then_some(header)
        };
        let above = sample.iter().take_while(|line| line.number < end);
        above.filter_map(header).max_by_key(known)
    }

    /// The first line, if it is no access although the second is one.
    fn unknown_header(&self) -> Option<Line> {
        let has_value = |row: &Row<'_>| row.fields.iter().copied().any(is_value);
        let [first, second, ..] = &self.rows[..] else {
            return None;
        };
        (!has_value(first) && has_value(second)).then(|| first.line.clone())
    }

    /// Finds the last *title* line. Titles are leading lines with a single field of text, above a line with several fields.
    fn title(&self) -> Option<Line> {
        let filled = |row: &Row<'_>| row.fields.iter().filter(|field| !field.is_empty()).count();
        let is_title = |row: &&Row<'_>| filled(row) == 1 && !row.fields.iter().copied().any(is_value);
        let titles = self.rows.iter().take_while(is_title).count();
        let below = self.rows.get(titles).filter(|row| titles > 0 && filled(row) > 1);
        below.map(|_| self.rows[titles - 1].line.clone())
    }

    /// Returns whether the field in `column` passes `test` in at least half of the rows.
    fn most(&self, column: usize, test: impl Fn(&[u8]) -> bool) -> bool {
        let fields = self.rows.iter().filter_map(|row| row.fields.get(column));
        2 * fields.filter(|field| test(field)).count() >= self.rows.len()
    }

    /// Whether no column has numbers or operations, so that the lines are keys that contain the delimiter.
    fn is_prose(&self) -> bool {
        !(0..self.width).any(|column| self.most(column, is_value))
    }

    /// Whether a column has times. Those of a trace that several servers wrote may go back now and then.
    fn has_times(&self, column: usize) -> bool {
        let fields = self.rows.iter().filter_map(|row| row.fields.get(column).copied());
        let times: Vec<_> = fields.filter(|field| starts_with_digit(field)).collect();
        let order = |time: &'a [u8]| (time.iter().take_while(|byte| byte.is_ascii_digit()).count(), time);
        let backward = times.windows(2).filter(|pair| order(pair[1]) < order(pair[0])).count();
        self.most(column, starts_with_digit) && 4 * backward < times.len()
    }

    /// The columns of the published format that the fields fit. Columns that are empty throughout do not count.
    fn published(&self) -> Result<Vec<TraceColumn>, Fault> {
        let is_used = |column: &usize| {
            let mut fields = self.rows.iter().filter_map(|row| row.fields.get(*column));
            fields.any(|field| !field.is_empty())
        };
        let used: Vec<usize> = (0..self.width).filter(is_used).collect();
        // Only the first digit is checked here. A malformed number is reported when its line is read.
        let has_numbers = |column| self.most(column, starts_with_digit);
        let has_operations = |column| self.most(column, |field| operation(field).is_some());
        let has_zeros = |column: usize| {
            let mut fields = self.rows.iter().filter_map(|row| number(row.fields.get(column)?));
            has_numbers(column) && fields.all(|number| number == 0)
        };
        let found: &[TraceColumn] = match used[..] {
            [_] => &[Key],
            [op, _] if has_operations(op) => &[Op, Key],
            [time, key, size] if self.has_times(time) && !has_operations(key) && has_numbers(size) => &SIZED,
            // Only the column of zeros distinguishes ARC's format from a time, a key, a size and a fourth number.
            [first, blocks, zero, _] if has_numbers(first) && has_numbers(blocks) && has_zeros(zero) => &ARC,
            [_, _, _, size, _, op, _] if has_numbers(size) && has_operations(op) => &TWITTER,
            _ => {
                return Err(self.rows[0].line.fault(format!(
                    "the meaning of its {} columns is unknown: name them in a header, or as in --trace-columns time,key,size,ttl; \
                     pass --trace-format lis for ARC's blocks, or --trace-format lines if each line is a key",
                    self.width
                )));
            }
        };
        let mut columns = vec![Skip; self.width];
        for (position, column) in used.into_iter().zip(found) {
            columns[position] = *column;
        }
        Ok(columns)
    }
}

/// Whether a field is a number, a time or an operation.
fn is_value(field: &[u8]) -> bool {
    let is_numeric = |byte: &u8| byte.is_ascii_digit() || b" .,:/+-TZ".contains(byte);
    starts_with_digit(field) && field.iter().all(is_numeric) || operation(field).is_some()
}

/// Returns whether a line is an access rather than a title or a header. More than half of its non-empty fields must pass `is_value`, or at
/// least a third if it has exactly `width` fields.
fn is_access(fields: &[&[u8]], width: usize) -> bool {
    let filled = fields.iter().filter(|field| !field.is_empty()).count();
    let values = fields.iter().filter(|field| is_value(field)).count();
    filled > 1 && values > 0 && (2 * values > filled || fields.len() == width && 3 * values >= filled)
}
