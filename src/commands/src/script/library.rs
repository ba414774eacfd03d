//! The `redis` table of scripts, which is also `server`, and Redis's `pcall`.

use generation_lua::{Function, Index, Stack, Type};

use super::task::{self, Host, Request};
use super::{Digest, convert};
use crate::value::{Error, Protocol, Value};

const FUNCTIONS: &[(&str, Function)] = &[
    ("call", |stack| call(stack, true)),
    ("pcall", |stack| call(stack, false)),
    ("acl_check_cmd", check_permission),
    ("error_reply", error_reply),
    ("status_reply", status_reply),
    ("setresp", set_protocol),
    ("sha1hex", sha1),
    ("log", log),
    ("set_repl", set_replication),
    // Effects are always what is replicated, and there is no debugger.
    ("replicate_commands", |stack| answer(stack, true)),
    ("breakpoint", |stack| answer(stack, false)),
    ("debug", |_| 0),
];

/// What the table has beside those while a library is loaded.
const LOADING_FUNCTIONS: &[(&str, Function)] = &[("register_function", register_function)];

const CONSTANTS: [(&str, u32); 10] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x07_04_00),
];

/// Bytes that are hashed between two charges, and in one step.
const HASHED_PIECE_BYTES: usize = 4 << 10;
const HASHED_BYTES_PER_STEP: usize = 2;

pub(super) fn open(stack: &Stack<'_>) {
    let [usual, loading] = [&[][..], LOADING_FUNCTIONS].map(|more| {
        push_table(stack, more);
        stack.keep()
    });
    stack.host::<Host>().open(stack, usual, loading);
    stack.push_function(protected_call);
    stack.set_global("pcall");
}

fn push_table(stack: &Stack<'_>, more: &[(&str, Function)]) {
    stack.push_table(0);
    stack.set_functions(FUNCTIONS);
    stack.set_functions(more);
    for (name, number) in CONSTANTS {
        stack.push_number(number.into());
        stack.set_field(-2, name);
    }
    stack.push_string(crate::about::REDIS_VERSION);
    stack.set_field(-2, "REDIS_VERSION");
    stack.seal();
}

fn register_function(stack: &Stack<'_>) -> Index {
    if let Err(error) = stack.host::<Host>().registration.register(stack) {
        raise(stack, error);
    }
    0
}

fn call(stack: &Stack<'_>, raises: bool) -> Index {
    let reply = task::request(stack, Request::Execute);
    convert::push_reply(stack, &reply, stack.host::<Host>().script_protocol.get());
    if raises && matches!(reply, Value::Error(_)) {
        stack.raise_top();
    }
    1
}

fn check_permission(stack: &Stack<'_>) -> Index {
    match task::request(stack, Request::Authorize) {
        Value::Error(error) => raise(stack, error),
        reply => answer(stack, reply == Value::Integer(1)),
    }
}

/// As Lua's, but an error reply is caught as its text.
fn protected_call(stack: &Stack<'_>) -> Index {
    stack.check_any(1);
    let has_succeeded = stack.protected_call_all();
    if !has_succeeded && stack.kind(1) == Type::Table {
        match stack.get_field(1, "err") {
            Type::String | Type::Number => stack.replace(1),
            _ => stack.pop(1),
        }
    }
    stack.push_boolean(has_succeeded);
    stack.insert(1);
    stack.top()
}

fn error_reply(stack: &Stack<'_>) -> Index {
    if !has_one_string(stack) {
        return 1;
    }
    let line = convert::line_bytes(stack, 1);
    let text = line.strip_prefix(b"-").unwrap_or(&line).trim_ascii_end();
    // The first word is the error's code.
    let code: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
    stack.push_string([code, text].concat());
    convert::wrap(stack, "err");
    1
}

fn status_reply(stack: &Stack<'_>) -> Index {
    if has_one_string(stack) {
        convert::wrap(stack, "ok");
    }
    1
}

/// Otherwise it pushes an error reply.
fn has_one_string(stack: &Stack<'_>) -> bool {
    let is_valid = stack.top() == 1 && stack.kind(1) == Type::String;
    if !is_valid {
        push_error(stack, Error::new("ERR wrong number or type of arguments"));
    }
    is_valid
}

fn set_protocol(stack: &Stack<'_>) -> Index {
    require(stack, stack.top() == 1, "ERR redis.setresp() requires one argument.");
    stack.host::<Host>().script_protocol.set(match first_integer(stack) {
        Some(2) => Protocol::Resp2,
        Some(3) => Protocol::Resp3,
        _ => raise(stack, Error::new("ERR RESP version must be 2 or 3.")),
    });
    0
}

fn sha1(stack: &Stack<'_>) -> Index {
    require(stack, stack.top() == 1, "ERR wrong number of arguments");
    let pieces = stack.string(1).unwrap_or_default().chunks(HASHED_PIECE_BYTES);
    let digest = Digest::of(pieces.inspect(|piece| stack.charge(piece.len() / HASHED_BYTES_PER_STEP)));
    stack.charge(100);
    stack.push_string(digest.as_bytes());
    1
}

/// Checks its arguments and writes nothing: a script may run more than once, and its text is a client's.
fn log(stack: &Stack<'_>) -> Index {
    require(
        stack,
        stack.top() >= 2,
        "ERR redis.log() requires two arguments or more.",
    );
    let level = first_integer(stack);
    require(
        stack,
        level.is_some(),
        "ERR First argument must be a number (log level).",
    );
    require(stack, matches!(level, Some(0..=3)), "ERR Invalid log level.");
    0
}

/// Checks its argument. Every write is replicated all the same.
fn set_replication(stack: &Stack<'_>) -> Index {
    require(stack, stack.top() == 1, "ERR redis.set_repl() requires one argument.");
    require(
        stack,
        matches!(first_integer(stack), None | Some(0..=3)),
        "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
    );
    0
}

fn first_integer(stack: &Stack<'_>) -> Option<i64> {
    stack.number(1).map(|number| number as i64)
}

fn answer(stack: &Stack<'_>, value: bool) -> Index {
    stack.push_boolean(value);
    1
}

fn require(stack: &Stack<'_>, holds: bool, message: &'static str) {
    if !holds {
        raise(stack, Error::new(message));
    }
}

fn raise(stack: &Stack<'_>, error: Error) -> ! {
    push_error(stack, error);
    stack.raise_top()
}

fn push_error(stack: &Stack<'_>, error: Error) {
    convert::push_reply(stack, &error.into(), Protocol::Resp2);
}
