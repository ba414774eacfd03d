//! `cjson.encode`.

use super::{Setting, Settings, plain_len};
use crate::buffer::Buffer;
use crate::stack::{Index, Stack, Type};

pub(super) fn encode(stack: &Stack<'_>, settings: Settings) -> Index {
    let mut encoder = Encoder {
        stack,
        settings,
        out: Buffer::new(stack),
    };
    encoder.value(0);
    stack.push_string(&*encoder.out);
    1
}

struct Encoder<'a> {
    stack: &'a Stack<'a>,
    settings: Settings,
    out: Buffer<'a>,
}

impl Encoder<'_> {
    /// Pops a value and writes it.
    fn value(&mut self, depth: usize) {
        let stack = self.stack;
        match stack.kind(-1) {
            Type::Nil | Type::Userdata => self.out.extend(b"null"),
            Type::Boolean => self.out.extend(if stack.is_true(-1) { b"true" } else { b"false" }),
            Type::Number => self.number(),
            Type::String => self.string(),
            Type::Table if depth >= self.settings.depth(Setting::EncodeDepth) => {
                stack.raise(format!("Cannot serialise, excessive nesting ({})", depth + 1))
            }
            Type::Table => match self.array_len() {
                0 => self.object(depth + 1),
                len => self.array(len, depth + 1),
            },
            _ => self.refuse("type not supported"),
        }
        stack.pop(1);
    }

    fn array(&mut self, len: i32, depth: usize) {
        for position in 1..=len {
            self.out.push(if position == 1 { b'[' } else { b',' });
            self.stack.get_item(-1, position);
            self.value(depth);
        }
        self.out.push(b']');
    }

    fn object(&mut self, depth: usize) {
        let stack = self.stack;
        self.out.push(b'{');
        let start = self.out.len();
        stack.push_nil();
        while stack.next(-2) {
            if self.out.len() > start {
                self.out.push(b',');
            }
            stack.push_copy(-2);
            match stack.kind(-1) {
                Type::String => self.string(),
                Type::Number => {
                    self.out.push(b'"');
                    self.number();
                    self.out.push(b'"');
                }
                _ => self.refuse("table key must be a number or string"),
            }
            stack.pop(1);
            self.out.push(b':');
            self.value(depth);
        }
        self.out.push(b'}');
    }

    /// The highest key of the table at the top, or 0 if it is written as an object.
    fn array_len(&self) -> i32 {
        let stack = self.stack;
        let mut len = 0;
        let mut items = 0_usize;
        stack.push_nil();
        while stack.next(-2) {
            stack.pop(1);
            let Some(position) = stack.position(-1) else {
                stack.pop(1);
                return 0;
            };
            (len, items) = (len.max(position), items + 1);
        }
        let ratio = self.settings.get(Setting::SparseRatio);
        let safe = self.settings.get(Setting::SparseSafe);
        if ratio == 0 || len.unsigned_abs() as usize <= safe.max(items.saturating_mul(ratio)) {
            return len;
        }
        if self.settings.get(Setting::SparseConvert) == 0 {
            self.refuse("excessively sparse array");
        }
        0
    }

    fn number(&mut self) {
        let number = self.stack.check_number(-1);
        match self.settings.get(Setting::EncodeInvalid) {
            0 if !number.is_finite() => self.refuse("must not be NaN or Inf"),
            1 if number.is_nan() => self.out.extend(b"nan"),
            2 if !number.is_finite() => self.out.extend(b"null"),
            _ => {
                let digits = self.settings.0[Setting::Precision as usize].cast_signed();
                self.stack.format_number(number, digits, |text| self.out.extend(text));
            }
        }
    }

    fn string(&mut self) {
        let is_special = |byte| matches!(byte, 0..0x20 | b'"' | b'\\' | b'/' | 0x7f);
        let stack = self.stack;
        let out = &mut self.out;
        stack.with_string(-1, |mut text| {
            out.reserve(text.len() + 2);
            out.push(b'"');
            while let Some(&first) = text.first() {
                let len = plain_len(stack, text, is_special);
                match first {
                    _ if len > 0 => out.extend(&text[..len]),
                    b'"' | b'\\' | b'/' => out.extend(&[b'\\', first]),
                    0x08 => out.extend(b"\\b"),
                    b'\t' => out.extend(b"\\t"),
                    b'\n' => out.extend(b"\\n"),
                    0x0c => out.extend(b"\\f"),
                    b'\r' => out.extend(b"\\r"),
                    _ => {
                        let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
                        out.extend(&[b'\\', b'u', b'0', b'0', digit(first >> 4), digit(first & 15)]);
                    }
                }
                text = &text[len.max(1)..];
            }
            out.push(b'"');
        });
    }

    fn refuse(&self, reason: &str) -> ! {
        self.stack
            .raise(format!("Cannot serialise {}: {reason}", self.stack.kind(-1).name()))
    }
}
