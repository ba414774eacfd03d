//! A script's commands out of Lua, and their replies into it, by Redis's rules.

use generation_lua::{Index, Stack, Type};

use crate::number::{format_f64, parse_f64, parse_i64};
use crate::parser::OwnedArgs;
use crate::value::{Error, Protocol, Value};

/// The bytes of one command of a script, and of its result: twice the largest value. Their callers copy them in one piece.
pub(super) const MAX_BYTES: usize = 32 << 20;

/// The bytes of an error or a status that are kept.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Bytes of a command that count as one step.
const BYTES_PER_STEP: usize = 16;

/// Reads all slots as a command.
pub(super) fn to_command(stack: &Stack<'_>, command: &mut OwnedArgs) -> Result<(), Error> {
    if stack.top() == 0 {
        return Err(Error::new("ERR Please specify at least one argument for this call"));
    }
    let mut len = 0;
    let mut push = |argument: &[u8]| {
        len += argument.len();
        if len > MAX_BYTES {
            stack.stop(format!("one of its commands exceeded {} MiB", MAX_BYTES >> 20));
        }
        command.push(argument);
        stack.charge(8 + argument.len() / BYTES_PER_STEP);
    };
    for index in 1..=stack.top() {
        match stack.kind(index) {
            Type::Number => push(format_f64(stack.number(index).unwrap_or_default()).as_bytes()),
            Type::String => drop(stack.with_string(index, &mut push)),
            _ => return Err(Error::new("ERR Command arguments must be strings or integers")),
        }
    }
    Ok(())
}

/// Pushes the reply to a command, as a script that has chosen a protocol sees it.
pub(super) fn push_reply(stack: &Stack<'_>, reply: &Value<'_>, protocol: Protocol) {
    let field = match (reply, protocol) {
        (Value::Nil | Value::NilArray, Protocol::Resp2) => return stack.push_boolean(false),
        (Value::Nil | Value::NilArray, Protocol::Resp3) => return stack.push_nil(),
        (Value::Encoded(bytes), _) => return push_encoded(stack, &mut &bytes[..], protocol),
        (Value::Rope(rope), _) => {
            let len = rope.lent().len_bytes();
            if len > super::MEMORY_BYTES {
                stack.stop(format!("a value of {len} bytes does not fit a script's memory"));
            }
            return push_encoded(stack, &mut &rope.to_vec()[..], protocol);
        }
        (Value::Integer(number), _) => return stack.push_number(*number as f64),
        (Value::Bulk(bytes), _) => return stack.push_string(bytes),
        (Value::Double(number), Protocol::Resp2) => return stack.push_string(format_f64(*number)),
        (Value::Verbatim(text), Protocol::Resp2) => return stack.push_string(text),
        (Value::Array(items) | Value::Push(items), _) | (Value::Set(items) | Value::Map(items), Protocol::Resp2) => {
            stack.push_table(items.len());
            for (position, item) in (1..).zip(items) {
                push_reply(stack, item, protocol);
                stack.set_item(-2, position);
            }
            return;
        }
        (Value::Status(text), _) => {
            stack.push_string(text.as_bytes());
            "ok"
        }
        (Value::Error(error), _) => {
            stack.push_string(error.0.as_bytes());
            "err"
        }
        (Value::Double(number), Protocol::Resp3) => {
            stack.push_number(*number);
            "double"
        }
        (Value::Verbatim(text), Protocol::Resp3) => {
            stack.push_string(text);
            wrap(stack, "string");
            stack.push_string("txt");
            stack.set_field(-2, "format");
            "verbatim_string"
        }
        (Value::Set(members), Protocol::Resp3) => {
            stack.push_table(0);
            for member in members {
                push_reply(stack, member, protocol);
                stack.push_boolean(true);
                stack.set(-3);
            }
            "set"
        }
        (Value::Map(items), Protocol::Resp3) => {
            stack.push_table(0);
            for [key, value] in items.as_chunks().0 {
                push_reply(stack, key, protocol);
                push_reply(stack, value, protocol);
                stack.set(-3);
            }
            "map"
        }
    };
    wrap(stack, field);
}

/// Likewise for the first value of a reply that a command has encoded.
fn push_encoded(stack: &Stack<'_>, rest: &mut &[u8], protocol: Protocol) {
    const WHOLE: &str = "invariant: a command encodes whole values";
    let end = rest.iter().position(|byte| *byte == b'\r').expect(WHOLE);
    let line = rest.split_off(..end + 2).expect(WHOLE);
    let marker = line[0];
    let text = &line[1..end];
    let number = parse_i64(text).unwrap_or(-1);
    stack.charge(4);
    match (marker, usize::try_from(number)) {
        (b':', _) => stack.push_number(number as f64),
        (b',', _) => push_reply(stack, &Value::Double(parse_f64(text).unwrap_or_default()), protocol),
        (b'$', Ok(len)) => stack.push_string(&rest.split_off(..len + 2).expect(WHOLE)[..len]),
        (b'*', Ok(len)) => {
            stack.push_table(len);
            for position in (1..).take(len) {
                push_encoded(stack, rest, protocol);
                stack.set_item(-2, position);
            }
        }
        (b'~' | b'%', Ok(len)) => {
            stack.push_table(0);
            for _ in 0..len {
                push_encoded(stack, rest, protocol);
                if marker == b'%' {
                    push_encoded(stack, rest, protocol);
                } else {
                    stack.push_boolean(true);
                }
                stack.set(-3);
            }
            wrap(stack, if marker == b'%' { "map" } else { "set" });
        }
        _ => push_reply(stack, &Value::Nil, protocol),
    }
}

/// Replaces the value at the top by a table that has it as its only field.
pub(super) fn wrap(stack: &Stack<'_>, field: &str) {
    stack.push_table(0);
    stack.insert(-2);
    stack.set_field(-2, field);
}

/// A string as the text of an error or a status: it ends at a zero byte, and has no line breaks that could forge a reply.
pub(super) fn line_bytes(stack: &Stack<'_>, index: Index) -> Vec<u8> {
    let read = |text: &[u8]| -> Vec<u8> {
        let bytes = text.iter().take(MAX_LINE_BYTES).take_while(|&&byte| byte != 0);
        bytes
            .map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte })
            .collect()
    };
    let line = stack.with_string(index, read).unwrap_or_default();
    stack.charge(line.len());
    line
}

/// As [`line_bytes`], with what is not UTF-8 replaced.
pub(super) fn line(stack: &Stack<'_>, index: Index) -> String {
    String::from_utf8_lossy(&line_bytes(stack, index)).into_owned()
}
