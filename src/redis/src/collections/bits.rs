//! The bit commands of strings. Bit 0 is the highest of the first byte.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{BYTES_PER_WORK, Call, Held, Outcome, count, reply};
use crate::number::parse_i64;
use crate::value::{Error, Value};
use crate::word::integer;

/// Bytes that one `BITOP` may read.
const MAX_COMBINED_BYTES: usize = 128 << 20;

fn string<'s>(call: &'s Call<'_>, key: usize) -> Result<Option<&'s [u8]>, Error> {
    match call.keys.held(key) {
        Held::Absent => Ok(None),
        Held::String(string) => Ok(Some(string)),
        Held::Collection(..) => Err(Error::WRONG_TYPE),
    }
}

/// Reads the offset of a bit. After `#` it counts in fields of this width, if it has one.
fn offset(text: &[u8], width: Option<u32>) -> Result<u64, Error> {
    let (digits, unit) = text.strip_prefix(b"#").zip(width).unwrap_or((text, 1));
    let bits = parse_i64(digits).and_then(|number| u64::try_from(number).ok()?.checked_mul(unit.into()));
    bits.filter(|bits| *bits < 1 << 32)
        .ok_or(Error::new("ERR bit offset is not an integer or out of range"))
}

fn byte_at(string: &[u8], bit: u64) -> u8 {
    string.get((bit / 8) as usize).copied().unwrap_or(0)
}

const fn mask(bit: u64) -> u8 {
    0x80 >> (bit % 8)
}

/// Writes into the first key's string, whose whole length that copies.
fn write(call: &mut Call<'_>, at: usize, bytes: &[u8]) -> Result<(), Error> {
    call.check_len(at + bytes.len())?;
    call.spend(string(call, 0)?.map_or(0, <[u8]>::len).max(at) / BYTES_PER_WORK);
    call.edit(|keys| keys.write(0, Some(at as u32), bytes))
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    let bit = offset(call.args.at(2), None)?;
    count(byte_at(string(call, 0)?.unwrap_or_default(), bit) & mask(bit) != 0)
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    let bit = offset(call.args.at(2), None)?;
    let is_set = parse_i64(call.args.at(3)).filter(|value| matches!(value, 0 | 1));
    let is_set = is_set.ok_or(Error::new("ERR bit is not an integer or out of range"))? == 1;
    let old = string(call, 0)?.unwrap_or_default().get((bit / 8) as usize).copied();
    let new = old.unwrap_or(0) & !mask(bit) | if is_set { mask(bit) } else { 0 };
    if old != Some(new) {
        write(call, (bit / 8) as usize, &[new])?;
    }
    count(old.unwrap_or(0) & mask(bit) != 0)
}

/// The start and the end from the argument `at` on, and how many bits their unit has.
fn bounds(call: &Call<'_>, at: usize) -> Result<(i64, i64, u64), Error> {
    if call.args.len() > at + 3 {
        return Err(Error::SYNTAX);
    }
    let start = call.args.get(at).map_or(Ok(0), integer)?;
    let unit = match call.word(at + 2).as_str() {
        "bit" => 1,
        word if word == "byte" || call.args.len() < at + 3 => 8,
        _ => return Err(Error::SYNTAX),
    };
    Ok((start, call.args.get(at + 1).map_or(Ok(-1), integer)?, unit))
}

/// The bits within such bounds. An end before the string means its first unit, as in Redis.
fn bits((start, end, unit): (i64, i64, u64), string: &[u8]) -> Range<u64> {
    let len = string.len() as u64 * 8 / unit;
    let place = |index: i64| u64::try_from(index).unwrap_or_else(|_| len.saturating_sub(index.unsigned_abs()));
    place(start).min(len) * unit..(place(end) + 1).min(len) * unit
}

/// The bytes that hold some bits, each with its position, after `flip` and without the bits outside.
fn within(string: &[u8], bits: Range<u64>, flip: u8) -> impl Iterator<Item = (u64, u8)> {
    let (first, last) = (bits.start / 8, bits.end.saturating_sub(1) / 8);
    let bytes = string.get(first as usize..=last as usize).filter(|_| !bits.is_empty());
    (first..).zip(bytes.unwrap_or_default()).map(move |(at, byte)| {
        let front = if at == first {
            u8::MAX >> (bits.start % 8)
        } else {
            u8::MAX
        };
        let back = if at == last {
            u8::MAX << (7 - (bits.end - 1) % 8)
        } else {
            u8::MAX
        };
        (at, (byte ^ flip) & front & back)
    })
}

pub(crate) fn count_ones(call: &mut Call<'_>) -> Outcome {
    let (bounds, string) = (bounds(call, 2)?, string(call, 0)?.unwrap_or_default());
    if bounds.1 < bounds.0 && bounds.0 < 0 {
        return count(0);
    }
    call.spend(string.len() / 4);
    count(
        within(string, bits(bounds, string), 0)
            .map(|(_, byte)| u64::from(byte.count_ones()))
            .sum::<u64>(),
    )
}

pub(crate) fn position(call: &mut Call<'_>) -> Outcome {
    let flip = match integer(call.args.at(2))? {
        0 => u8::MAX,
        1 => 0,
        _ => return Err(Error::new("ERR The bit argument must be 1 or 0.")),
    };
    let (bounds, Some(string)) = (bounds(call, 3)?, string(call, 0)?) else {
        return count(if flip == 0 { -1 } else { 0 });
    };
    let bits = bits(bounds, string);
    call.spend(string.len() / 4);
    match within(string, bits.clone(), flip).find(|(_, byte)| *byte != 0) {
        Some((at, byte)) => count(at * 8 + u64::from(byte.leading_zeros())),
        // Without an end, zeros follow the string.
        None if flip != 0 && call.args.len() < 5 && !bits.is_empty() => count(bits.end),
        None => count(-1),
    }
}

/// `BITOP`.
pub(crate) fn combine(call: &mut Call<'_>) -> Outcome {
    let operation: fn(u8, u8) -> u8 = match call.word(1).as_str() {
        "and" => |left, right| left & right,
        "or" => |left, right| left | right,
        "xor" => |left, right| left ^ right,
        "not" if call.args.len() == 4 => |left, _| left,
        "not" => return Err(Error::new("ERR BITOP NOT must be called with a single source key.")),
        _ => return Err(Error::SYNTAX),
    };
    let sources = (1..call.args.len() - 2).map(|key| string(call, key).map(Option::unwrap_or_default));
    let sources: Vec<_> = sources.collect::<Result<_, _>>()?;
    let len = sources.iter().map(|source| source.len()).max().unwrap_or(0);
    if len * sources.len() > MAX_COMBINED_BYTES {
        return Err(format!("ERR BITOP may combine {MAX_COMBINED_BYTES} bytes: take fewer keys at a time").into());
    }
    call.spend(len * sources.len() / 4);
    let mut result = sources[0].to_vec();
    result.resize(len, 0);
    if call.word(1).as_str() == "not" {
        for byte in &mut result {
            *byte = !*byte;
        }
    }
    for source in &sources[1..] {
        let padded = source.iter().copied().chain(std::iter::repeat(0));
        result
            .iter_mut()
            .zip(padded)
            .for_each(|(byte, other)| *byte = operation(*byte, other));
    }
    call.edit(|keys| {
        if result.is_empty() {
            keys.remove(0)
        } else {
            keys.write(0, None, &result)
        }
    })?;
    count(len)
}

#[derive(Debug, Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// One operation of `BITFIELD`.
#[derive(Debug, Clone, Copy)]
struct Field {
    start: u64,
    width: u32,
    is_signed: bool,
    /// The operand of a write, and whether it is added.
    change: Option<(i64, bool)>,
    overflow: Overflow,
}

impl Field {
    fn all(call: &Call<'_>) -> Result<Vec<Self>, Error> {
        let (args, mut fields, mut overflow, mut at) = (call.args, Vec::new(), Overflow::Wrap, 2);
        while at < args.len() {
            let word = call.word(at);
            let operands = match (word.as_str(), args.len() - at - 1) {
                ("get", 2..) => 2,
                ("set" | "incrby", 3..) => 3,
                ("overflow", 1..) => {
                    overflow = match call.word(at + 1).as_str() {
                        "wrap" => Overflow::Wrap,
                        "sat" => Overflow::Saturate,
                        "fail" => Overflow::Fail,
                        _ => return Err(Error::new("ERR Invalid OVERFLOW type specified")),
                    };
                    at += 2;
                    continue;
                }
                _ => return Err(Error::SYNTAX),
            };
            let (is_signed, width) = match args
                .at(at + 1)
                .split_first()
                .map(|(sign, digits)| (sign, parse_i64(digits)))
            {
                Some((b'i', Some(width @ 1..=64))) => (true, width.unsigned_abs() as u32),
                Some((b'u', Some(width @ 1..=63))) => (false, width.unsigned_abs() as u32),
                _ => {
                    return Err(Error::new(
                        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                    ));
                }
            };
            let start = offset(args.at(at + 2), Some(width))?;
            let operand = (operands == 3).then(|| integer(args.at(at + 3))).transpose()?;
            fields.push(Self {
                start,
                width,
                is_signed,
                change: operand.map(|operand| (operand, word.as_str() == "incrby")),
                overflow,
            });
            at += 1 + operands;
        }
        Ok(fields)
    }

    fn bits(self) -> Range<u64> {
        self.start..self.start + u64::from(self.width)
    }

    /// The number of the field that has the same lowest bits.
    fn wrap(self, number: i128) -> i128 {
        let least = self.least();
        (number - least).rem_euclid(1 << self.width) + least
    }

    fn least(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    /// What a write leaves in the field; `None` if it fails.
    fn written(self, old: i128, (operand, is_added): (i64, bool)) -> Option<i128> {
        let exact = match (is_added, self.is_signed) {
            (true, _) => old + i128::from(operand),
            (false, true) => operand.into(),
            (false, false) => operand.cast_unsigned().into(),
        };
        match self.overflow {
            Overflow::Wrap => Some(self.wrap(exact)),
            Overflow::Saturate => Some(exact.clamp(self.least(), self.least() + (1 << self.width) - 1)),
            Overflow::Fail => Some(exact).filter(|exact| *exact == self.wrap(*exact)),
        }
    }
}

/// `BITFIELD` and `BITFIELD_RO`.
pub(crate) fn fields(call: &mut Call<'_>, may_write: bool) -> Outcome {
    let fields = Field::all(call)?;
    if !may_write && fields.iter().any(|field| field.change.is_some()) {
        return Err(Error::new("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let string = string(call, 0)?.unwrap_or_default();
    let (mut patches, mut results) = (BTreeMap::new(), Vec::new());
    call.spend(fields.len() * 200);
    for field in fields {
        let byte = |bit: u64| patches.get(&(bit / 8)).copied().unwrap_or_else(|| byte_at(string, bit));
        let old = field.wrap(
            field
                .bits()
                .fold(0, |number, bit| number << 1 | i128::from(byte(bit) & mask(bit) != 0)),
        );
        let Some(change) = field.change else {
            results.push(Value::count(old));
            continue;
        };
        // A write that fails still makes the string long enough.
        let new = field.written(old, change);
        for (place, bit) in field.bits().rev().enumerate() {
            let byte = patches.entry(bit / 8).or_insert_with(|| byte_at(string, bit));
            *byte = *byte & !mask(bit)
                | if new.unwrap_or(old) >> place & 1 == 1 {
                    mask(bit)
                } else {
                    0
                };
        }
        results.push(new.map_or(Value::Nil, |new| Value::count(if change.1 { new } else { old })));
    }
    if let Some((&first, &last)) = patches.keys().next().zip(patches.keys().next_back()) {
        call.check_len(last as usize + 1)?;
        let bytes: Vec<_> = (first..=last)
            .map(|at| patches.get(&at).copied().unwrap_or_else(|| byte_at(string, at * 8)))
            .collect();
        write(call, first as usize, &bytes)?;
    }
    reply(Value::Array(results))
}
