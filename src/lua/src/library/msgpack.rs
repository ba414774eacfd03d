//! `cmsgpack`, with the interface and messages of lua-cmsgpack 0.4.0. Like that, it knows neither the binary nor the extension types of
//! its format.

use super::MAX_DEPTH;
use crate::buffer::Buffer;
use crate::stack::{Index, Stack, Type};

/// A table at this depth is packed as nil, which also ends cycles.
const MAX_PACKED_DEPTH: usize = 16;

pub(super) fn open(stack: &Stack<'_>) {
    stack.set_functions(&[
        ("pack", pack),
        ("unpack", |stack| unpack(stack, 0, 0)),
        ("unpack_one", |stack| {
            unpack(stack, 1, stack.optional_integer(2).unwrap_or(0))
        }),
        ("unpack_limit", |stack| {
            unpack(stack, stack.check_integer(2), stack.optional_integer(3).unwrap_or(0))
        }),
    ]);
    for (name, text) in [("_NAME", "cmsgpack"), ("_VERSION", "lua-cmsgpack 0.4.0")] {
        stack.push_string(text);
        stack.set_field(-2, name);
    }
}

fn pack(stack: &Stack<'_>) -> Index {
    if stack.top() == 0 {
        stack.raise_argument(0, "MessagePack pack needs input.");
    }
    let mut out = Buffer::new(stack);
    for argument in 1..=stack.top() {
        stack.push_copy(argument);
        pack_value(stack, &mut out, 0);
    }
    stack.push_string(&*out);
    1
}

/// Pops a value and writes it.
fn pack_value(stack: &Stack<'_>, out: &mut Buffer<'_>, depth: usize) {
    match stack.kind(-1) {
        Type::Boolean => out.push(0xc2 + u8::from(stack.is_true(-1))),
        Type::Number => pack_number(out, stack.check_number(-1)),
        Type::String => {
            stack.with_string(-1, |text| {
                match text.len() {
                    len @ 0..32 => out.push(0xa0 + len as u8),
                    len @ 32..256 => put(out, 0xd9, len as u64, 1),
                    len => put_len(out, 0xda, len),
                }
                out.extend(text);
            });
        }
        Type::Table if depth < MAX_PACKED_DEPTH => pack_table(stack, out, depth + 1),
        _ => out.push(0xc0),
    }
    stack.pop(1);
}

fn pack_table(stack: &Stack<'_>, out: &mut Buffer<'_>, depth: usize) {
    let mut len = 0;
    let mut highest = Some(0);
    stack.push_nil();
    while stack.next(-2) {
        stack.pop(1);
        len += 1;
        highest = highest.and_then(|highest: i32| Some(highest.max(stack.position(-1)?)));
    }
    let sequence = highest.filter(|highest| highest.unsigned_abs() as usize == len);
    let (short, long) = if sequence.is_some() { (0x90, 0xdc) } else { (0x80, 0xde) };
    match len {
        0..16 => out.push(short + len as u8),
        _ => put_len(out, long, len),
    }
    if let Some(last) = sequence {
        for position in 1..=last {
            stack.get_item(-1, position);
            pack_value(stack, out, depth);
        }
    } else {
        stack.push_nil();
        while stack.next(-2) {
            stack.push_copy(-2);
            pack_value(stack, out, depth);
            pack_value(stack, out, depth);
        }
    }
}

#[expect(clippy::float_cmp, reason = "it asks whether a conversion is exact")]
fn pack_number(out: &mut Buffer<'_>, number: f64) {
    let integer = number as i64;
    if integer as f64 != number || integer == i64::MAX {
        return match number as f32 {
            single if f64::from(single) == number => put(out, 0xca, single.to_bits().into(), 4),
            _ => put(out, 0xcb, number.to_bits(), 8),
        };
    }
    let (marker, len) = match integer {
        -32..0x80 => return out.push(integer.to_le_bytes()[0]),
        0x80..0x100 => (0xcc, 1),
        0x100..0x1_0000 => (0xcd, 2),
        0x1_0000..0x1_0000_0000 => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    put(out, marker, integer.cast_unsigned(), len);
}

/// Writes a length in 16 bits, or with the next marker in 32.
fn put_len(out: &mut Buffer<'_>, marker: u8, len: usize) {
    match len {
        0..0x1_0000 => put(out, marker, len as u64, 2),
        _ => put(out, marker + 1, len as u64, 4),
    }
}

fn put(out: &mut Buffer<'_>, marker: u8, bits: u64, len: usize) {
    out.push(marker);
    out.extend(&bits.to_be_bytes()[8 - len..]);
}

/// Returns up to `limit` values from an offset on, after the offset of the rest or -1. If both are 0, it returns only all the values.
fn unpack(stack: &Stack<'_>, limit: i64, offset: i64) -> Index {
    let text = stack.check_string(1);
    let len = text.len();
    if limit < 0 || offset < 0 {
        stack.raise(format!(
            "Invalid request to unpack with offset of {offset} and limit of {len}."
        ));
    }
    let Some(rest) = usize::try_from(offset).ok().and_then(|offset| text.get(offset..)) else {
        stack.raise(format!("Start offset {offset} greater than input length {len}."));
    };
    let is_whole = limit == 0 && offset == 0;
    let top = stack.top();
    let mut unpacker = Unpacker { stack, rest };
    while !unpacker.rest.is_empty() && (is_whole || i64::from(stack.top() - top) < limit) {
        unpacker.value(0);
    }
    if !is_whole {
        let left = unpacker.rest.len();
        stack.push_number(if left == 0 { -1.0 } else { (len - left) as f64 });
        stack.insert(top + 1);
    }
    stack.top() - top
}

struct Unpacker<'a> {
    stack: &'a Stack<'a>,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn value(&mut self, depth: usize) {
        let stack = self.stack;
        stack.charge(2);
        let marker = self.take(1)[0];
        match marker {
            0..0x80 | 0xe0.. => stack.push_number(marker.cast_signed().into()),
            0xc0 => stack.push_nil(),
            0xc2 | 0xc3 => stack.push_boolean(marker == 0xc3),
            0xca => stack.push_number(f32::from_bits(self.bits(4) as u32).into()),
            0xcb => stack.push_number(f64::from_bits(self.bits(8))),
            // As in Redis, 2^63 and more come out negative.
            0xcc..=0xcf => stack.push_number(self.bits(1 << (marker - 0xcc)).cast_signed() as f64),
            0xd0..=0xd3 => {
                let len = 1 << (marker - 0xd0);
                let unused = 64 - 8 * len;
                stack.push_number(((self.bits(len) << unused).cast_signed() >> unused) as f64);
            }
            0xa0..0xc0 => stack.push_string(self.take(usize::from(marker - 0xa0))),
            0xd9..=0xdb => {
                let len = self.bits(1 << (marker - 0xd9));
                stack.push_string(self.take(len as usize));
            }
            0x80..0xa0 => self.table(u64::from(marker & 15), marker < 0x90, depth),
            0xdc..=0xdf => {
                let len = self.bits(2 << (marker & 1));
                self.table(len, marker >= 0xde, depth);
            }
            _ => stack.raise("Bad data format in input."),
        }
    }

    fn table(&mut self, len: u64, is_map: bool, depth: usize) {
        if depth >= MAX_DEPTH {
            self.stack.raise(format!("Input nests deeper than {MAX_DEPTH} tables."));
        }
        // The length is not trusted with an allocation.
        self.stack.push_table(0);
        for position in 1..=len {
            if is_map {
                self.value(depth + 1);
            } else {
                self.stack.push_number(position as f64);
            }
            self.value(depth + 1);
            self.stack.set(-3);
        }
    }

    fn bits(&mut self, len: usize) -> u64 {
        self.take(len).iter().fold(0, |bits, &byte| bits << 8 | u64::from(byte))
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        self.rest
            .split_off(..len)
            .unwrap_or_else(|| self.stack.raise("Missing bytes in input."))
    }
}
