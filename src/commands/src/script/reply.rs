//! A script's result as a reply, by Redis's rules. A table is encoded here, where that can be paused, and not as a tree for the caller.

use generation_lua::{Buffer, Stack, Type};

use super::convert::{MAX_BYTES, line, line_bytes};
use crate::number::format_f64;
use crate::value::{Error, Protocol, Value, put_length};

/// How deep the tables of a result may nest.
const MAX_DEPTH: usize = 64;

/// What one value counts as, in steps.
const VALUE_STEPS: usize = 16;

/// Converts the value at the top.
pub(super) fn from_lua(stack: &Stack<'_>, client_protocol: Protocol, script_protocol: Protocol) -> Value<'static> {
    let result = stack.top();
    let mut encoder = Encoder {
        stack,
        out: Buffer::new(stack),
        header: Vec::new(),
        is_resp3: client_protocol == Protocol::Resp3,
        has_booleans: script_protocol == Protocol::Resp3,
    };
    match stack.kind(result) {
        Type::Nil => Value::Nil,
        Type::Number => Value::Integer(stack.number(result).unwrap_or_default() as i64),
        Type::String => {
            encoder.put(stack.string(result).unwrap_or_default());
            Value::bulk(encoder.out.into_vec())
        }
        Type::Table if stack.get_field(result, "err") == Type::String => {
            Error::from(line(stack, -1).trim_end().to_owned()).into()
        }
        _ => {
            stack.truncate(result);
            encoder.value(0);
            Value::Encoded(encoder.out.into_vec().into())
        }
    }
}

struct Encoder<'a> {
    stack: &'a Stack<'a>,
    out: Buffer<'a>,
    /// Scratch space for a line with a number.
    header: Vec<u8>,
    is_resp3: bool,
    /// Whether the script has chosen RESP3. Otherwise `false` is nil.
    has_booleans: bool,
}

impl Encoder<'_> {
    /// Pops a value and writes it.
    fn value(&mut self, depth: usize) {
        let stack = self.stack;
        let index = self.stack.top();
        stack.charge(VALUE_STEPS);
        match stack.kind(index) {
            Type::Boolean if self.has_booleans && self.is_resp3 => {
                self.put(if stack.is_true(index) { b"#t\r\n" } else { b"#f\r\n" });
            }
            Type::Boolean if stack.is_true(index) => self.put(b":1\r\n"),
            Type::Boolean if self.has_booleans => self.put(b":0\r\n"),
            Type::Number => {
                let integer = Value::Integer(stack.number(index).unwrap_or_default() as i64);
                self.put_header(|header| integer.encode(Protocol::Resp2, header));
            }
            Type::String => drop(stack.with_string(index, |text| self.put_string(b'$', b"", text))),
            Type::Table if depth >= MAX_DEPTH => stack.stop(format!("its result nests deeper than {MAX_DEPTH} tables")),
            Type::Table => self.table(depth + 1),
            _ => self.put(if self.is_resp3 { b"_\r\n" } else { b"$-1\r\n" }),
        }
        stack.truncate(index - 1);
    }

    /// Writes the table at the top, and leaves some of its fields above it.
    fn table(&mut self, depth: usize) {
        let stack = self.stack;
        let table = self.stack.top();
        let has = |field, kind| stack.get_field(table, field) == kind;
        if has("err", Type::String) {
            self.put_line(b'-', line_bytes(stack, -1).trim_ascii_end());
        } else if has("ok", Type::String) {
            self.put_line(b'+', &line_bytes(stack, -1));
        } else if has("double", Type::Number) {
            self.put_scalar(b',', format_f64(stack.number(-1).unwrap_or_default()).as_bytes());
        } else if has("big_number", Type::String) {
            self.put_scalar(b'(', &line_bytes(stack, -1));
        } else if has("verbatim_string", Type::Table)
            && stack.get_field(-1, "format") == Type::String
            && stack.get_field(-2, "string") == Type::String
        {
            let mut prefix = line_bytes(stack, -2);
            prefix.resize(3, b' ');
            prefix.push(b':');
            let (marker, prefix) = if self.is_resp3 {
                (b'=', &prefix[..])
            } else {
                (b'$', &b""[..])
            };
            stack.with_string(-1, |text| self.put_string(marker, prefix, text));
        } else if has("map", Type::Table) {
            self.pairs(true, depth);
        } else if has("set", Type::Table) {
            self.pairs(false, depth);
        } else {
            let is_present = |&position: &i32| {
                stack.truncate(table);
                stack.get_item(table, position) != Type::Nil
            };
            let len = (1..=i32::MAX).take_while(is_present).count();
            self.put_header(|header| put_length(header, b'*', len));
            for position in (1..).take(len) {
                stack.get_item(table, position);
                self.value(depth);
            }
        }
    }

    /// Writes the table at the top as a map, or its keys as a set.
    fn pairs(&mut self, is_map: bool, depth: usize) {
        let stack = self.stack;
        let mut len = 0;
        stack.push_nil();
        while stack.next(-2) {
            stack.pop(1);
            len += 1;
        }
        let (marker, len) = match (self.is_resp3, is_map) {
            (true, true) => (b'%', len),
            (true, false) => (b'~', len),
            (false, true) => (b'*', 2 * len),
            (false, false) => (b'*', len),
        };
        self.put_header(|header| put_length(header, marker, len));
        // The collector may clear entries of a weak table after they were counted.
        let mut left = if is_map && !self.is_resp3 { len / 2 } else { len };
        stack.push_nil();
        while left > 0 && stack.next(-2) {
            stack.push_copy(-2);
            self.value(depth);
            if is_map {
                self.value(depth);
            } else {
                stack.pop(1);
            }
            left -= 1;
        }
        if left > 0 {
            stack.stop("a weak table of its result lost entries".to_owned());
        }
    }

    /// A type that RESP2 has as a string.
    fn put_scalar(&mut self, marker: u8, text: &[u8]) {
        if self.is_resp3 {
            self.put_line(marker, text);
        } else {
            self.put_string(b'$', b"", text);
        }
    }

    fn put_string(&mut self, marker: u8, prefix: &[u8], text: &[u8]) {
        self.put_header(|header| put_length(header, marker, prefix.len() + text.len()));
        for part in [prefix, text, b"\r\n"] {
            self.put(part);
        }
    }

    fn put_line(&mut self, marker: u8, text: &[u8]) {
        for part in [&[marker], text, b"\r\n"] {
            self.put(part);
        }
    }

    fn put_header(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut header = std::mem::take(&mut self.header);
        header.clear();
        write(&mut header);
        self.put(&header);
        self.header = header;
    }

    fn put(&mut self, bytes: &[u8]) {
        if self.out.len() + bytes.len() > MAX_BYTES {
            self.stack.stop(format!("its result exceeded {} MiB", MAX_BYTES >> 20));
        }
        self.out.extend(bytes);
    }
}
