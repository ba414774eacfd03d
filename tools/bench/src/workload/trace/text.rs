//! Turns the lines of a text trace into accesses.

use std::io::BufRead;

use super::builder::{Builder, Record};
use super::columns::{TraceColumn, is_rounded, number, operation};
use super::layout::{Layout, Surplus};
use super::lines::{Delimiter, Line, Lines, is_failed_cell};
use super::{Fault, TraceOptions};

/// Number of lines, apart from comments, from which the layout is detected.
const SAMPLE_LINES: usize = 64;
/// Maximum number of comments that are kept among those lines.
const SAMPLE_COMMENTS: usize = 256;
/// The most accesses that one line stands for.
const MAX_ACCESSES_OF_LINE: u64 = 1 << 20;
/// The longest TTL, ten years. A larger number is likely to be a point in time.
const MAX_TTL_MS: u64 = 10 * 366 * 86_400_000;

pub(super) fn read(builder: &mut Builder, source: &mut dyn BufRead, options: TraceOptions<'_>) -> Result<(), Fault> {
    let mut lines = Lines::new(source)?;
    let sample = sample(&mut lines)?;
    let layout = Layout::of(&sample, options)?;
    let header_lines = layout.header.as_ref().map_or(0, |header| header.number);
    builder.describe(&layout.columns, header_lines);
    for line in sample.iter().filter(|line| line.number > header_lines) {
        read_line(builder, &layout, line)?;
    }
    let mut line = Line::default();
    while !builder.is_full() && lines.read(&mut line)? {
        read_line(builder, &layout, &line)?;
    }
    Ok(())
}

fn sample(lines: &mut Lines<'_>) -> Result<Vec<Line>, Fault> {
    let mut sample = Vec::new();
    let mut comments = 0;
    let mut line = Line::default();
    while sample.len() < SAMPLE_LINES + comments && lines.read(&mut line)? {
        // Spreadsheets declare their delimiter in a first line such as `sep=;`, which is skipped.
        let is_hint = line.number == 1 && matches!(&line.text[..], [b's', b'e', b'p', b'=', ..]);
        let is_comment = line.comment().is_some();
        if !is_hint && (!is_comment || comments < SAMPLE_COMMENTS) {
            comments += usize::from(is_comment);
            sample.push(line.clone());
        }
    }
    Ok(sample)
}

fn read_line(builder: &mut Builder, layout: &Layout, line: &Line) -> Result<(), Fault> {
    // Files that were joined repeat their header.
    let is_header = layout.header.as_ref().is_some_and(|header| header.text == line.text);
    if builder.is_full() || is_header && layout.delimiter != Delimiter::None {
        return Ok(());
    }
    if line.comment().is_some() {
        builder.count_comment();
        return Ok(());
    }
    let mut fields = layout.delimiter.split(&line.text);
    if fields.iter().all(|field| field.is_empty()) {
        return Ok(());
    }
    let columns = &layout.columns;
    let wrong = |message: String| {
        let columns = TraceColumn::list(columns);
        line.fault(format!(
            "{message}. The columns are read as {columns}: correct the line, put # before it, or pass --trace-columns"
        ))
    };
    let filled = fields
        .iter()
        .rposition(|field| !field.is_empty())
        .map_or(0, |at| at + 1);
    let surplus = filled.saturating_sub(columns.len());
    let joined;
    match layout.surplus {
        Surplus::Wrong if surplus > 0 => return Err(wrong(format!("it has {filled} fields"))),
        Surplus::InKey if surplus > 0 => {
            joined = fields[1..=1 + surplus].join(&b',');
            fields.splice(1..=1 + surplus, [&joined[..]]);
        }
        _ => {}
    }
    let row = Row::parse(layout, &fields).map_err(wrong)?;
    match row.first_block {
        Some(first) => (first..first.saturating_add(row.count)).try_for_each(|block| {
            builder.push(Record {
                name: &block.to_le_bytes(),
                ..row.record
            })
        }),
        None => (0..row.count).try_for_each(|_| builder.push(row.record)),
    }
}

/// The accesses of one line.
struct Row<'a> {
    record: Record<'a>,
    count: u64,
    /// The first key, if the accesses are to consecutive ones.
    first_block: Option<u64>,
}

impl<'a> Row<'a> {
    fn parse(layout: &Layout, fields: &[&'a [u8]]) -> Result<Self, String> {
        let mut record = Record::of(&[]);
        let mut count = 1;
        let has = |column| layout.columns.contains(&column);
        for (position, column) in layout.columns.iter().enumerate() {
            let field = fields.get(position).copied().unwrap_or_default();
            let whole = |what: &str| number(field).ok_or_else(|| expected(what, field));
            match column {
                TraceColumn::Time | TraceColumn::Skip => {}
                TraceColumn::Key if field.is_empty() || is_failed_cell(field) => return Err(expected("a key", field)),
                TraceColumn::Key if layout.delimiter != Delimiter::None && is_rounded(field) => {
                    return Err(expected("a key that no spreadsheet has rounded", field));
                }
                TraceColumn::Key => record.name = field,
                TraceColumn::Op => {
                    let class = operation(field).ok_or_else(|| expected("an operation such as get or set", field))?;
                    record.class = Some(class);
                }
                // A read or a deletion need not have a size.
                TraceColumn::Size if field.is_empty() && has(TraceColumn::Op) => {}
                TraceColumn::Size => {
                    record.size = Some(whole("a size in bytes")?.try_into().unwrap_or(u32::MAX));
                }
                // Redis reports -1 for a key without one.
                TraceColumn::Ttl | TraceColumn::TtlMs if matches!(field, b"" | b"-1") => {}
                TraceColumn::Ttl | TraceColumn::TtlMs => {
                    let unit_ms = if *column == TraceColumn::Ttl { 1_000 } else { 1 };
                    record.ttl_ms = whole("a TTL as a whole number")?.saturating_mul(unit_ms);
                    if record.ttl_ms > MAX_TTL_MS {
                        return Err(expected("a TTL of at most ten years", field));
                    }
                }
                TraceColumn::Count | TraceColumn::Blocks => {
                    count = whole("a number of accesses")?;
                    if count > MAX_ACCESSES_OF_LINE {
                        return Err(expected(&format!("at most {MAX_ACCESSES_OF_LINE} accesses"), field));
                    }
                }
            }
        }
        let first_block = || number(record.name).ok_or_else(|| expected("the first block as a number", record.name));
        Ok(Self {
            first_block: has(TraceColumn::Blocks).then(first_block).transpose()?,
            record,
            count,
        })
    }
}

fn expected(what: &str, field: &[u8]) -> String {
    const SHOWN_BYTES: usize = 40;
    match &field[..field.len().min(SHOWN_BYTES)] {
        [] => format!("expected {what}, but found nothing"),
        shown => format!("expected {what}, but found {:?}", String::from_utf8_lossy(shown)),
    }
}
