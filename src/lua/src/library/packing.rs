//! `struct`, with the formats and messages of Roberto Ierusalimschy's library 0.2 on a little-endian machine of 64 bits.

use super::pattern::{before_zero, find_byte};
use crate::buffer::Buffer;
use crate::stack::{Function, Index, Stack};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("pack", pack), ("unpack", unpack), ("size", size)];

const MAX_INTEGER_BYTES: usize = 32;
const NATIVE_ALIGNMENT: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// Of size 0, it takes the whole string, or the length that was unpacked before it.
    Bytes,
    Terminated,
}

#[derive(Clone, Copy)]
struct Field {
    kind: Kind,
    size: usize,
    alignment: usize,
    is_big_endian: bool,
}

impl Field {
    fn padding(self, offset: usize) -> usize {
        // The size need not be a power of two, but is used as a mask all the same.
        let mask = self.size.min(self.alignment).saturating_sub(1);
        if self.kind == Kind::Bytes {
            0
        } else {
            (mask + 1 - (offset & mask)) & mask
        }
    }

    /// Converts between the field's byte order and little-endian.
    fn reorder(self, bytes: &mut [u8; MAX_INTEGER_BYTES]) -> &[u8] {
        if self.is_big_endian {
            bytes[..self.size].reverse();
        }
        &bytes[..self.size]
    }
}

/// The fields of a format.
struct Format<'a> {
    stack: &'a Stack<'a>,
    rest: &'a [u8],
    alignment: usize,
    is_big_endian: bool,
}

impl<'a> Format<'a> {
    fn new(stack: &'a Stack<'a>) -> Self {
        Self {
            stack,
            rest: before_zero(stack, stack.check_string(1)),
            alignment: 1,
            is_big_endian: false,
        }
    }

    fn count(&mut self) -> Option<usize> {
        let mut count = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            self.stack.charge(1);
            let next = count.unwrap_or(0) * 10 + u64::from(digit - b'0');
            if i32::try_from(next).is_err() {
                self.stack.raise("integral size overflow");
            }
            (count, self.rest) = (Some(next), rest);
        }
        count.map(|count| count as usize)
    }
}

impl Iterator for Format<'_> {
    type Item = Field;

    fn next(&mut self) -> Option<Field> {
        let (kind, size) = loop {
            self.stack.charge(4);
            let option = *self.rest.split_off_first()?;
            let integer = if option.is_ascii_lowercase() {
                Kind::Signed
            } else {
                Kind::Unsigned
            };
            match option {
                b'b' | b'B' => break (integer, 1),
                b'h' | b'H' => break (integer, 2),
                b'l' | b'L' | b'T' => break (integer, 8),
                b'i' | b'I' => match self.count().unwrap_or(4) {
                    size @ ..=MAX_INTEGER_BYTES => break (integer, size),
                    size => self.stack.raise(format!(
                        "integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"
                    )),
                },
                b'f' => break (Kind::Float, 4),
                b'd' => break (Kind::Float, 8),
                b'x' => break (Kind::Padding, 1),
                b'c' => break (Kind::Bytes, self.count().unwrap_or(1)),
                b's' => break (Kind::Terminated, 0),
                b' ' => {}
                b'<' | b'>' => self.is_big_endian = option == b'>',
                b'!' => match self.count().unwrap_or(NATIVE_ALIGNMENT) {
                    alignment if alignment.is_power_of_two() => self.alignment = alignment,
                    other => self.stack.raise(format!("alignment {other} is not a power of 2")),
                },
                _ => self
                    .stack
                    .raise_argument(1, &format!("invalid format option '{}'", char::from(option))),
            }
        };
        Some(Field {
            kind,
            size,
            alignment: self.alignment,
            is_big_endian: self.is_big_endian,
        })
    }
}

fn pack(stack: &Stack<'_>) -> Index {
    let format = Format::new(stack);
    // A missing value is reported as nil.
    stack.push_nil();
    let mut out = Buffer::new(stack);
    let mut argument = 1;
    for field in format {
        out.extend(&[0; MAX_INTEGER_BYTES][..field.padding(out.len())]);
        argument += Index::from(field.kind != Kind::Padding);
        match field.kind {
            Kind::Padding => out.push(0),
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let number = stack.check_number(argument);
                let bits = match (field.kind, field.size) {
                    (Kind::Float, 4) => (number as f32).to_bits().into(),
                    (Kind::Float, _) => number.to_bits(),
                    _ => (number as i128).cast_unsigned() as u64,
                };
                let mut bytes = [0; MAX_INTEGER_BYTES];
                bytes[..8].copy_from_slice(&bits.to_le_bytes());
                out.extend(field.reorder(&mut bytes));
            }
            Kind::Bytes | Kind::Terminated => {
                let text = stack.check_string(argument);
                let text = if field.size == 0 {
                    Some(text)
                } else {
                    text.get(..field.size)
                };
                out.extend(text.unwrap_or_else(|| stack.raise_argument(argument + 1, "string too short")));
                if field.kind == Kind::Terminated {
                    out.push(0);
                }
            }
        }
    }
    stack.push_string(&*out);
    1
}

fn unpack(stack: &Stack<'_>) -> Index {
    let format = Format::new(stack);
    let data = stack.check_string(2);
    let mut at = match stack.optional_integer(3).unwrap_or(1) {
        0 => stack.raise_argument(3, "offset must be 1 or greater"),
        position => (position.cast_unsigned() - 1) as usize,
    };
    if at > data.len() {
        stack.raise_argument(2, "data string too short");
    }
    let top = stack.top();
    for field in format {
        at += field.padding(at);
        let take = |len: usize| {
            let bytes = data.get(at..).and_then(|rest| rest.get(..len));
            bytes.unwrap_or_else(|| stack.raise_argument(2, "data string too short"))
        };
        let mut bytes = take(field.size);
        match field.kind {
            Kind::Padding => {}
            Kind::Signed | Kind::Unsigned | Kind::Float => stack.push_number(read_number(field, bytes)),
            Kind::Bytes => {
                if field.size == 0 {
                    let previous = (stack.top() > top).then(|| stack.number(-1));
                    let len = previous
                        .flatten()
                        .unwrap_or_else(|| stack.raise("format 'c0' needs a previous size"));
                    stack.pop(1);
                    bytes = take((len as i64).cast_unsigned() as usize);
                }
                stack.push_string(bytes);
            }
            Kind::Terminated => {
                let len = find_byte(stack, &data[at..], 0).unwrap_or_else(|| stack.raise("unfinished string in data"));
                bytes = take(len + 1);
                stack.push_string(&bytes[..len]);
            }
        }
        at += bytes.len();
    }
    stack.push_number((at + 1) as f64);
    stack.top() - top
}

fn read_number(field: Field, stored: &[u8]) -> f64 {
    let mut bytes = [0; MAX_INTEGER_BYTES];
    bytes[..stored.len()].copy_from_slice(stored);
    let low = field.reorder(&mut bytes).iter().take(8);
    let bits = low.rfold(0, |bits, &byte| bits << 8 | u64::from(byte));
    match (field.kind, field.size) {
        (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
        (Kind::Float, _) => f64::from_bits(bits),
        (Kind::Signed, size @ 1..) => {
            let unused = 64 - 8 * size.min(8);
            ((bits << unused).cast_signed() >> unused) as f64
        }
        _ => bits as f64,
    }
}

fn size(stack: &Stack<'_>) -> Index {
    let size = Format::new(stack).fold(0, |size, field| match (field.kind, field.size) {
        (Kind::Terminated, _) => stack.raise_argument(1, "option 's' has no fixed size"),
        (Kind::Bytes, 0) => stack.raise_argument(1, "option 'c0' has no fixed size"),
        _ => size + field.padding(size) + field.size,
    });
    stack.push_number(size as f64);
    1
}
