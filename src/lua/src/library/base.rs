//! The functions of the base library that are replaced: loading takes only text, and scripts cannot tune or stop the collector.

use crate::buffer::Buffer;
use crate::stack::{Function, Index, Stack, Type};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("collectgarbage", collect_garbage),
    ("load", load),
    ("loadstring", load_string),
];

fn collect_garbage(stack: &Stack<'_>) -> Index {
    const OPTIONS: [&str; 7] = ["collect", "count", "step", "stop", "restart", "setpause", "setstepmul"];
    let option = if stack.is_absent(1) {
        0
    } else {
        stack.check_choice(1, &OPTIONS)
    };
    stack.optional_integer(2);
    match OPTIONS[option] {
        "collect" => {
            stack.collect_garbage();
            stack.push_number(0.0);
        }
        "count" => {
            let used_bytes = stack.context().heap.borrow().used_bytes();
            stack.push_number(used_bytes as f64 / 1024.0);
        }
        // It says that a cycle has ended, so that a loop which waits for that ends too.
        "step" => stack.push_boolean(true),
        "stop" | "restart" => stack.push_number(0.0),
        // Lua's default for both.
        _ => stack.push_number(200.0),
    }
    1
}

fn load_string(stack: &Stack<'_>) -> Index {
    let source = stack.check_string(1);
    let name = if stack.is_absent(2) {
        source
    } else {
        stack.check_string(2)
    };
    compile(stack, source, name)
}

/// The reader runs to its end first, so no script runs inside the compiler.
fn load(stack: &Stack<'_>) -> Index {
    let name = if stack.is_absent(2) {
        b"=(load)"
    } else {
        stack.check_string(2)
    };
    stack.check_type(1, Type::Function);
    let top = stack.top();
    let mut source = Buffer::new(stack);
    loop {
        stack.push_copy(1);
        if !stack.protected_call(None) {
            return failure(stack);
        }
        let before = source.len();
        if !stack.is_absent(top + 1) && stack.with_string(top + 1, |piece| source.extend(piece)).is_none() {
            stack.push_string("reader function must return a string");
            return failure(stack);
        }
        stack.truncate(top);
        if source.len() == before {
            return compile(stack, &source, name);
        }
    }
}

fn compile(stack: &Stack<'_>, source: &[u8], name: &[u8]) -> Index {
    if stack.load(source, name) { 1 } else { failure(stack) }
}

/// Returns `nil` and the message at the top.
fn failure(stack: &Stack<'_>) -> Index {
    stack.push_nil();
    stack.insert(-2);
    2
}
