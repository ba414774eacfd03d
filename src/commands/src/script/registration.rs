//! Runs the top level of a library inside the Lua machine, and collects the functions that it registers.
//!
//! Meanwhile the table `redis` has `register_function`, and no command can be called.

use std::cell::{Cell, RefCell};

use generation_lua::{Index, Reference, Stack, Type};

use super::convert;
use super::source::check_name;
use crate::value::Error;

/// The most functions of a library, and the longest description of one in bytes.
const MAX_FUNCTIONS: usize = 1_024;
const MAX_DESCRIPTION_BYTES: usize = 4 << 10;

/// The flags of a function by their bits, in the order in which Redis lists them.
const FLAGS: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];

/// What a library says of one of its functions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Function {
    /// The name that `FCALL` takes.
    pub name: String,
    /// The description that it was registered with.
    pub description: Option<Vec<u8>>,
    /// A bit for each of [`FLAGS`].
    pub flags: u8,
}

impl Function {
    /// Whether it has the flag `no-writes`.
    pub const fn only_reads(&self) -> bool {
        self.flags & 1 == 1
    }

    /// The flags, as `FUNCTION LIST` shows them.
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> + use<> {
        let flags = self.flags;
        (0..)
            .zip(FLAGS)
            .filter_map(move |(bit, name)| (flags >> bit & 1 == 1).then_some(name))
    }
}

/// The library that is being loaded, or was last.
#[derive(Default)]
pub(super) struct Registration {
    /// The table of its callbacks by their names in lower case, while its top level runs.
    callbacks: Cell<Option<Reference>>,
    functions: RefCell<Vec<Function>>,
}

impl Registration {
    pub(super) fn is_open(&self) -> bool {
        self.callbacks.get().is_some()
    }

    pub(super) fn take_functions(&self) -> Vec<Function> {
        self.functions.take()
    }

    /// Runs a library's code, and returns the table of its callbacks.
    pub(super) fn load(&self, stack: &Stack<'_>, body: &[u8]) -> Result<Reference, Error> {
        if !stack.load(body, b"@user_function") {
            return Err(format!("ERR Error compiling function: {}", convert::line(stack, -1)).into());
        }
        stack.push_table(0);
        let callbacks = stack.keep();
        self.functions.take();
        self.callbacks.set(Some(callbacks));
        let has_succeeded = stack.protected_call(None);
        self.callbacks.set(None);
        if !has_succeeded {
            let code = if stack.kind(-1) == Type::Table {
                stack.get_field(-1, "err");
                ""
            } else {
                "ERR "
            };
            return Err(format!("ERR Error registering functions: {code}{}", convert::line(stack, -1)).into());
        }
        stack.pop(1);
        if self.functions.borrow().is_empty() {
            return Err(Error::new("ERR No functions registered"));
        }
        Ok(callbacks)
    }

    /// Takes the arguments of `redis.register_function`.
    pub(super) fn register(&self, stack: &Stack<'_>) -> Result<(), Error> {
        let callbacks = self.callbacks.get().ok_or(Error::new(
            "ERR server.register_function can only be called on FUNCTION LOAD command",
        ))?;
        let function = match stack.top() {
            1 => named_arguments(stack)?,
            2 if stack.kind(2) == Type::Function => Function {
                name: name_at(stack, 1)?,
                ..Function::default()
            },
            2 => {
                return Err(Error::new(
                    "ERR second argument to server.register_function must be a function",
                ));
            }
            _ => return Err(Error::new("ERR wrong number of arguments to server.register_function")),
        };
        if self.functions.borrow().len() == MAX_FUNCTIONS {
            return Err(format!("ERR a library may have {MAX_FUNCTIONS} functions").into());
        }
        let key = function.name.to_ascii_lowercase();
        stack.push_kept(callbacks);
        if stack.get_field(-1, &key) == Type::Function {
            return Err(Error::new("ERR Function already exists in the library"));
        }
        stack.push_copy(2);
        stack.set_field(-3, &key);
        self.functions.borrow_mut().push(function);
        Ok(())
    }
}

/// Reads the table in the first cell, and leaves its callback in the second.
fn named_arguments(stack: &Stack<'_>) -> Result<Function, Error> {
    if stack.kind(1) != Type::Table {
        return Err(Error::new(
            "ERR calling server.register_function with a single argument is only applicable to Lua table \
             (representing named arguments).",
        ));
    }
    let callback = 2;
    let key = 3;
    let value = 4;
    let mut function = Function::default();
    stack.push_nil();
    stack.push_nil();
    while stack.next(1) {
        // Reading a number as a string would change it, and `next` would not find it again.
        let name = (stack.kind(key) == Type::String).then(|| convert::line(stack, key).to_ascii_lowercase());
        match (name.as_deref(), stack.kind(value)) {
            (Some("function_name"), _) => function.name = name_at(stack, value)?,
            (Some("callback"), Type::Function) => {
                stack.push_copy(value);
                stack.replace(callback);
            }
            (Some("description"), Type::String | Type::Number) => {
                let kept = |text: &[u8]| (text.len() <= MAX_DESCRIPTION_BYTES).then(|| text.to_vec());
                let text = stack.with_string(value, kept).flatten();
                let too_long = || format!("ERR a description may have {MAX_DESCRIPTION_BYTES} bytes");
                function.description = Some(text.ok_or_else(too_long)?);
            }
            (Some("flags"), Type::Table) => function.flags = flags_at(stack, value)?,
            (Some(name @ ("callback" | "description" | "flags")), _) => {
                return Err(format!("ERR {name} argument given to server.register_function has the wrong type").into());
            }
            _ => return Err(Error::new("ERR unknown argument given to server.register_function")),
        }
        stack.truncate(key);
    }
    if function.name.is_empty() {
        return Err(Error::new(
            "ERR server.register_function must get a function name argument",
        ));
    }
    if stack.kind(callback) != Type::Function {
        return Err(Error::new("ERR server.register_function must get a callback argument"));
    }
    Ok(function)
}

fn name_at(stack: &Stack<'_>, index: Index) -> Result<String, Error> {
    let no_string = Error::new("ERR first argument to server.register_function must be a string");
    stack
        .with_string(index, |name| check_name("Function", name))
        .ok_or(no_string)?
}

/// Reads the sequence in the top cell.
fn flags_at(stack: &Stack<'_>, table: Index) -> Result<u8, Error> {
    let mut flags = 0;
    let mut position = 1;
    while stack.get_item(table, position) != Type::Nil {
        let find = |word: &[u8]| FLAGS.iter().position(|flag| word.eq_ignore_ascii_case(flag.as_bytes()));
        let bit = stack.with_string(-1, find).flatten();
        flags |= 1 << bit.ok_or(Error::new("ERR unknown flag given"))?;
        stack.charge(FLAGS.len());
        stack.pop(1);
        position += 1;
    }
    Ok(flags)
}
