//! Sizes and times as text, with units.

const SIZE_UNITS: [(&str, u64); 10] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
    ("", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
];

const TIME_UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Reads a whole number of `ms`, `s`, `m` or `h` as milliseconds.
pub fn milliseconds(text: &str) -> Option<u64> {
    quantity(text, &TIME_UNITS)
}

/// A time as [`milliseconds`] reads it.
pub(crate) fn time_text(ms: u64) -> String {
    with_unit(ms, &TIME_UNITS)
}

/// Reads a whole number of bytes, with or without a unit.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    quantity(text, &SIZE_UNITS)
}

/// A size as [`parse_size`] reads it.
pub fn size_text(bytes: u64) -> String {
    with_unit(bytes, &SIZE_UNITS)
}

fn quantity(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let (_, factor) = units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// The value in the first of `units` that divides it.
fn with_unit(value: u64, units: &[(&str, u64)]) -> String {
    let unit = units.iter().find(|(_, factor)| value.is_multiple_of(*factor));
    let (name, factor) = unit.expect("invariant: every list of units has the factor 1");
    format!("{}{name}", value / factor)
}
