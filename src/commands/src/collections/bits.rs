//! The bit commands of strings. Bit 0 is the highest of the first byte.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{BYTES_PER_WORK, Call, Outcome, count, reply};
use crate::number::parse_i64;
use crate::value::{Error, Value};
use crate::word::integer;

/// The bytes of a string that are read in one piece.
const PIECE_BYTES: usize = 64 << 10;

/// About what a write into a long string copies.
const PAGE_BYTES: usize = 4 << 10;

/// What one operation of `BITFIELD` counts as, in Lua instructions.
const FIELD_WORK: usize = 200;

/// Reads the offset of a bit. After `#` it counts in fields of this width, if it has one.
fn offset(text: &[u8], width: Option<u32>) -> Result<u64, Error> {
    let (digits, unit) = text.strip_prefix(b"#").zip(width).unwrap_or((text, 1));
    let bits = parse_i64(digits).and_then(|number| u64::try_from(number).ok()?.checked_mul(unit.into()));
    bits.filter(|bits| *bits < 1 << 32)
        .ok_or(Error::new("ERR bit offset is not an integer or out of range"))
}

/// The byte of the first key's string that has a bit, if it is so long.
fn byte_at(call: &Call<'_>, bit: u64) -> Option<u8> {
    let at = (bit / 8) as usize;
    call.read(0, at..at + 1).first().copied()
}

const fn mask(bit: u64) -> u8 {
    0x80 >> (bit % 8)
}

/// Writes into the first key's string.
fn write(call: &mut Call<'_>, at: usize, bytes: &[u8]) -> Result<(), Error> {
    call.check_len(at + bytes.len())?;
    let len = call.string_len(0)?.unwrap_or(0);
    call.approach(len, at)?;
    call.spend((len.min(PAGE_BYTES) + at.saturating_sub(len) + bytes.len()) / BYTES_PER_WORK);
    call.edit(|keys| keys.write(0, Some(at as u32), bytes))
}

/// Writes and drains the bytes that come before `end`, which are given backwards.
fn write_reversed(call: &mut Call<'_>, end: usize, bytes: &mut Vec<u8>) -> Result<(), Error> {
    if !bytes.is_empty() {
        bytes.reverse();
        write(call, end - bytes.len(), bytes)?;
        bytes.clear();
    }
    Ok(())
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    let bit = offset(call.args.at(2), None)?;
    call.string_len(0)?;
    count(byte_at(call, bit).unwrap_or(0) & mask(bit) != 0)
}

/// `GETRANGE`.
pub(crate) fn substring(call: &mut Call<'_>) -> Outcome {
    let start = integer(call.args.at(2))?;
    let end = integer(call.args.at(3))?;
    let range = range(call.string_len(0)?.unwrap_or(0), start, end);
    call.expect(range.len() / BYTES_PER_WORK)?;
    call.check_copy(range.len())?;
    call.spend_bytes(range.len());
    reply(Value::bulk(call.read(0, range).into_owned()))
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    let bit = offset(call.args.at(2), None)?;
    let is_set = parse_i64(call.args.at(3)).filter(|value| matches!(value, 0 | 1));
    let is_set = is_set.ok_or(Error::new("ERR bit is not an integer or out of range"))? == 1;
    call.string_len(0)?;
    let old = byte_at(call, bit);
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
fn bits((start, end, unit): (i64, i64, u64), len_bytes: usize) -> Range<u64> {
    let len = len_bytes as u64 * 8 / unit;
    let place = |index: i64| u64::try_from(index).unwrap_or_else(|_| len.saturating_sub(index.unsigned_abs()));
    place(start).min(len) * unit..(place(end) + 1).min(len) * unit
}

/// Gives `take` the bytes of the first key that hold some bits, piece by piece, until it returns `false`. They come with the position of
/// the first, and the bits outside are those of `fill`.
fn within(
    call: &mut Call<'_>,
    bits: Range<u64>,
    fill: u8,
    mut take: impl FnMut(u64, &[u8]) -> bool,
) -> Result<(), Error> {
    let first = (bits.start / 8) as usize;
    let end = bits.end.div_ceil(8) as usize;
    let filled = |byte: &mut u8, inside: u8| *byte = *byte & inside | fill & !inside;
    for start in (first..end).step_by(PIECE_BYTES).take_while(|_| !bits.is_empty()) {
        call.pace()?;
        let mut piece = call.read(0, start..end.min(start + PIECE_BYTES)).into_owned();
        call.spend_bytes(piece.len());
        if start == first {
            filled(&mut piece[0], u8::MAX >> (bits.start % 8));
        }
        if start + piece.len() == end {
            filled(&mut piece[end - 1 - start], u8::MAX << (7 - (bits.end - 1) % 8));
        }
        if !take(start as u64, &piece) {
            break;
        }
    }
    Ok(())
}

pub(crate) fn count_ones(call: &mut Call<'_>) -> Outcome {
    let bounds = bounds(call, 2)?;
    let len = call.string_len(0)?.unwrap_or(0);
    if bounds.1 < bounds.0 && bounds.0 < 0 {
        return count(0);
    }
    let bits = bits(bounds, len);
    let mut ones = 0;
    within(call, bits, 0, |_, piece| {
        let (words, rest) = piece.as_chunks();
        ones += u64::from(
            words
                .iter()
                .map(|word| u128::from_ne_bytes(*word).count_ones())
                .sum::<u32>(),
        );
        ones += u64::from(rest.iter().map(|byte| byte.count_ones()).sum::<u32>());
        true
    })?;
    count(ones)
}

pub(crate) fn position(call: &mut Call<'_>) -> Outcome {
    let flip = match integer(call.args.at(2))? {
        0 => u8::MAX,
        1 => 0,
        _ => return Err(Error::new("ERR The bit argument must be 1 or 0.")),
    };
    let (bounds, Some(len)) = (bounds(call, 3)?, call.string_len(0)?) else {
        return count(if flip == 0 { -1 } else { 0 });
    };
    let bits = bits(bounds, len);
    let mut found = None;
    within(call, bits.clone(), flip, |start, piece| {
        let skipped = 16
            * piece
                .as_chunks()
                .0
                .iter()
                .take_while(|word| **word == [flip; 16])
                .count();
        let at = (skipped..piece.len()).find(|at| piece[*at] != flip);
        found = at.map(|at| (start + at as u64) * 8 + u64::from((piece[at] ^ flip).leading_zeros()));
        found.is_none()
    })?;
    match found {
        Some(bit) => count(bit),
        // Without an end, zeros follow the string.
        None if flip != 0 && call.args.len() < 5 && !bits.is_empty() => count(bits.end),
        None => count(-1),
    }
}

/// Combines `other` into as many bytes.
fn merge(bytes: &mut [u8], other: &[u8], operation: impl Fn(u128, u128) -> u128) {
    let (words, rest) = bytes.as_chunks_mut();
    let (other_words, other_rest) = other.as_chunks();
    for (word, other) in words.iter_mut().zip(other_words) {
        *word = operation(u128::from_ne_bytes(*word), u128::from_ne_bytes(*other)).to_ne_bytes();
    }
    for (byte, other) in rest.iter_mut().zip(other_rest) {
        *byte = operation((*byte).into(), (*other).into()) as u8;
    }
}

/// `BITOP`.
pub(crate) fn combine(call: &mut Call<'_>) -> Outcome {
    let word = call.word(1);
    let operation: fn(&mut [u8], &[u8]) = match word.as_str() {
        "and" => |bytes, other| merge(bytes, other, |left, right| left & right),
        "or" => |bytes, other| merge(bytes, other, |left, right| left | right),
        "xor" => |bytes, other| merge(bytes, other, |left, right| left ^ right),
        "not" if call.args.len() == 4 => |bytes, other| merge(bytes, other, |_, right| !right),
        "not" => return Err(Error::new("ERR BITOP NOT must be called with a single source key.")),
        _ => return Err(Error::SYNTAX),
    };
    let sources = 1..call.args.len() - 2;
    let mut shortest = usize::MAX;
    let mut len = 0;
    for key in sources.clone() {
        call.open(key)?;
        let own = call.string_len(key)?.unwrap_or(0);
        (shortest, len) = (shortest.min(own), len.max(own));
    }
    // Zeros follow each source.
    let is_and = word.as_str() == "and";
    let mut result = vec![0; len];
    for key in sources {
        call.open(key)?;
        let end = if is_and {
            shortest
        } else {
            call.string_len(key)?.unwrap_or(0)
        };
        for (piece, start) in result[..end].chunks_mut(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
            call.pace()?;
            let other = &*call.read(key, start..start + piece.len());
            call.spend_bytes(other.len());
            if is_and && key == 1 {
                piece.copy_from_slice(other);
            } else {
                operation(piece, other);
            }
        }
    }
    call.pace()?;
    call.spend_bytes(len);
    if result.is_empty() {
        call.remove(0)?;
    } else {
        call.put_string(&result)?;
    }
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
    fn all(call: &mut Call<'_>) -> Result<Vec<Self>, Error> {
        let args = call.args;
        let mut fields = Vec::new();
        let mut overflow = Overflow::Wrap;
        let mut at = 2;
        while at < args.len() {
            call.proceed(10);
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
    call.string_len(0)?;
    let mut patches = BTreeMap::new();
    let mut results = call.rows();
    for field in fields {
        call.pace()?;
        call.spend(FIELD_WORK);
        let first = (field.start / 8) as usize;
        let held = call.read(0, first..field.bits().end.div_ceil(8) as usize);
        let stored = |bit: u64| held.get((bit / 8) as usize - first).copied().unwrap_or(0);
        let byte = |bit: u64| patches.get(&(bit / 8)).copied().unwrap_or_else(|| stored(bit));
        let old = field.wrap(
            field
                .bits()
                .fold(0, |number, bit| number << 1 | i128::from(byte(bit) & mask(bit) != 0)),
        );
        let Some(change) = field.change else {
            call.show(&mut results, &Value::count(old))?;
            continue;
        };
        // A write that fails still makes the string long enough.
        let new = field.written(old, change);
        for (place, bit) in field.bits().rev().enumerate() {
            let byte = patches.entry(bit / 8).or_insert_with(|| stored(bit));
            *byte = *byte & !mask(bit)
                | if new.unwrap_or(old) >> place & 1 == 1 {
                    mask(bit)
                } else {
                    0
                };
        }
        call.show(
            &mut results,
            &new.map_or(Value::Nil, |new| Value::count(if change.1 { new } else { old })),
        )?;
    }
    // The last comes first, so that a string that would become too long stays as it is. Those that are close are one write.
    let mut end = 0;
    let mut bytes = Vec::new();
    for (at, byte) in patches.into_iter().rev().map(|(at, byte)| (at as usize, byte)) {
        call.proceed(1);
        if !bytes.is_empty() && end - bytes.len() - at > PAGE_BYTES {
            write_reversed(call, end, &mut bytes)?;
        }
        if bytes.is_empty() {
            end = at + 1;
        }
        let gap = at + 1..end - bytes.len();
        let kept = call.read(0, gap.clone());
        bytes.resize(bytes.len() + gap.len() - kept.len(), 0);
        bytes.extend(kept.iter().rev().chain([&byte]));
    }
    write_reversed(call, end, &mut bytes)?;
    reply(results.array())
}

/// The bytes from `start` to `end` inclusive, of a string of `len`. Negative positions count from the end.
pub(crate) fn range(len: usize, start: i64, end: i64) -> std::ops::Range<usize> {
    if end < 0 && start < 0 && start > end {
        return 0..0;
    }
    let position = |at: i64| usize::try_from(at).unwrap_or_else(|_| len.saturating_sub(at.unsigned_abs() as usize));
    let end = (position(end) + 1).min(len);
    position(start).min(end)..end
}
