//! The globals that scripts see: those of Redis 7.2, without its `redis` table.
//!
//! Lua's own C functions serve where `metered.h` bounds them. The rest is Rust: patterns, whose C version recurses without a limit, and
//! the libraries that Redis adds. Scripts of different clients share a machine, so nothing that they can reach outlives a task writable.

mod arguments;
mod base;
mod bit;
mod json;
mod msgpack;
mod packing;
mod pattern;
mod random;
mod sealed;
mod strings;

use crate::stack::{Function, Index, Stack};

/// How deep patterns, JSON and packed values may nest. Each level takes native stack.
const MAX_DEPTH: usize = 1_000;

/// They reach files, other functions' environments, or finalizers.
const REMOVED: [&str; 6] = ["dofile", "loadfile", "print", "getfenv", "setfenv", "newproxy"];

/// Adds to the table of a library, which is at the top.
type Fill = fn(&Stack<'_>);

pub(crate) fn open(stack: &Stack<'_>) {
    const GLOBALS: Index = 1;
    stack.open_standard_libraries();
    stack.push_copy(GLOBALS);
    stack.context().libraries.globals.set(Some(stack.keep()));
    for name in REMOVED {
        stack.push_nil();
        stack.set_field(GLOBALS, name);
    }
    stack.set_functions(base::FUNCTIONS);

    let libraries: [(&str, Fill); 8] = [
        ("bit", |stack| stack.set_functions(bit::FUNCTIONS)),
        ("cjson", json::open),
        ("cmsgpack", msgpack::open),
        ("coroutine", |_| {}),
        ("math", |stack| stack.set_functions(random::FUNCTIONS)),
        ("string", strings::open),
        ("struct", |stack| stack.set_functions(packing::FUNCTIONS)),
        ("table", |stack| sealed::guard(stack, "insert")),
    ];
    for (name, fill) in libraries {
        stack.get_field(GLOBALS, name);
        if stack.is_absent(-1) {
            stack.pop(1);
            stack.push_table(0);
        }
        fill(stack);
        stack.seal();
        stack.set_field(GLOBALS, name);
    }
    sealed::seal_globals(stack);
}

impl Stack<'_> {
    /// Pops a value into a global variable. Scripts cannot assign those.
    #[expect(clippy::missing_panics_doc, reason = "an invariant")]
    pub fn set_global(&self, name: &str) {
        let globals = self.context().libraries.globals.get();
        self.push_kept(globals.expect("invariant: the libraries are opened first"));
        self.push_string(name);
        self.push_copy(-3);
        self.set(-3);
        self.pop(2);
    }

    /// Adds functions to the table at the top.
    pub fn set_functions(&self, functions: &[(&str, Function)]) {
        for &(name, function) in functions {
            self.push_function(function);
            self.set_field(-2, name);
        }
    }
}
