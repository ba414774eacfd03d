//! What a sandbox does for one `EVAL` or `FCALL`, and the state through which it talks to its interpreter.
//!
//! No `RefCell` is borrowed across a call into Lua, which may pause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;

use generation_lua::{Index, Reference, Stack, Type};

use super::registration::Registration;
use super::{Commands, Digest, Invocation, Script, convert, reply};
use crate::command::counted_keys;
use crate::parser::{Args, OwnedArgs};
use crate::value::{Error, Protocol, Value};

/// Steps of a call beside its arguments and its reply: two switches of stacks, finding the command, and a reading of the clock. The command's
/// own work counts as time.
const COMMAND_STEPS: usize = 64;

/// The memory for a command that is kept for the next, in bytes.
const KEPT_COMMAND_BYTES: usize = 4 << 10;

/// What a script wants of a command.
#[derive(Clone, Copy, Default)]
pub(super) enum Request {
    #[default]
    Execute,
    /// The answer is an integer: whether it is permitted.
    Authorize,
}

#[derive(Default)]
pub(super) struct Host {
    /// The chunk of each script, and the table of callbacks of each library.
    compiled: RefCell<BTreeMap<Digest, Reference>>,
    /// The handler of errors that a script does not catch.
    handler: Cell<Option<Reference>>,
    digest: Cell<Option<Digest>>,
    /// The script's code, unless it is compiled.
    body: Cell<Vec<u8>>,
    eval: Cell<OwnedArgs>,
    pub(super) client_protocol: Cell<Protocol>,
    /// As `redis.setresp` has set it.
    pub(super) script_protocol: Cell<Protocol>,
    command: Cell<(Request, OwnedArgs)>,
    /// The reply to a command, and at the end the script's.
    reply: Cell<Option<Value<'static>>>,
    pub(super) registration: Registration,
    /// The table `redis`: as usual, and while a library is loaded.
    tables: Cell<Option<(Reference, Reference)>>,
    /// The name of the function that was called last.
    function: RefCell<String>,
}

/// Inside the machine.
impl Host {
    /// Takes the two forms of the table `redis`.
    pub(super) fn open(&self, stack: &Stack<'_>, usual: Reference, loading: Reference) {
        self.tables.set(Some((usual, loading)));
        set_table(stack, usual);
    }
}

/// Outside the machine.
impl Host {
    pub(super) fn set_script(&self, script: &Script) {
        self.digest.set(Some(script.digest));
        if !self.compiled.borrow().contains_key(&script.digest) {
            self.body.set(script.body().to_vec());
        }
    }

    pub(super) fn set_invocation(&self, invocation: Invocation<'_>) {
        self.set_script(invocation.script);
        self.eval.set(invocation.args.owned());
        self.client_protocol.set(invocation.protocol);
        self.script_protocol.set(Protocol::Resp2);
    }

    /// Starts the command for which the script is waiting. Returns whether it is answered.
    pub(super) fn answer(&self, commands: &mut dyn Commands) -> Result<bool, Error> {
        let (request, mut command) = self.command.take();
        let reply = match request {
            Request::Execute => commands.call(command.args(), self.script_protocol.get())?,
            Request::Authorize => Some(match commands.permits(command.args()) {
                Ok(is_permitted) => Value::Integer(is_permitted.into()),
                Err(error) => error.into(),
            }),
        };
        if command.size() <= KEPT_COMMAND_BYTES {
            command.clear();
            self.command.set((request, command));
        }
        let is_answered = reply.is_some();
        self.reply.set(reply);
        Ok(is_answered)
    }

    pub(super) fn set_reply(&self, reply: Value<'static>) {
        self.reply.set(Some(reply));
    }

    pub(super) fn take_reply(&self) -> Value<'static> {
        self.reply.take().unwrap_or(Value::Nil)
    }

    pub(super) fn compiled_scripts(&self) -> usize {
        self.compiled.borrow().len()
    }

    fn digest(&self) -> Digest {
        self.digest.get().expect("invariant: a task has a script")
    }
}

/// Only compiles the script. The reply is its error, if it has one.
pub(super) fn check(stack: &Stack<'_>) {
    stack
        .host::<Host>()
        .reply
        .set(push_script(stack).err().map(Value::Error));
}

/// Only loads the library. The reply is its error, if it has one.
pub(super) fn check_library(stack: &Stack<'_>) {
    let error = callbacks(stack).err();
    stack.host::<Host>().reply.set(error.map(Value::Error));
}

/// Loads the library as another server does, with no global variable but a part of the table `redis` under each of `names`. The reply
/// is its error, if it has one. The sandbox cannot be used afterwards.
pub(super) fn check_foreign_library(stack: &Stack<'_>, names: &[&str]) {
    let host = stack.host::<Host>();
    let (_, loading) = host.tables.get().expect("invariant: the sandbox is open");
    assert!(
        stack.load(include_bytes!("foreign.lua"), b"@foreign"),
        "invariant: it compiles"
    );
    stack.push_kept(loading);
    stack.call(1, 1);
    stack.get_field(-1, "part");
    stack.get_field(-2, "globals");
    let globals = stack.with_string(-1, |names| String::from_utf8_lossy(names).into_owned());
    for name in globals.unwrap_or_default().split(' ') {
        if names.contains(&name) {
            stack.push_copy(-2);
        } else {
            stack.push_nil();
        }
        stack.set_global(name);
    }
    stack.pop(3);
    let error = host.registration.load(stack, &host.body.take()).err();
    host.reply.set(error.map(Value::Error));
}

/// Compiles the script and runs it.
pub(super) fn run(stack: &Stack<'_>) {
    push_keys_and_arguments(stack, stack.host::<Host>().eval.take().args());
    stack.set_global("ARGV");
    stack.set_global("KEYS");
    let host = stack.host::<Host>();
    let handler = host.handler.get().unwrap_or_else(|| {
        stack.push_function(|stack| describe(stack, &stack.host::<Host>().digest(), "user_script"));
        stack.keep()
    });
    host.handler.set(Some(handler));
    stack.push_kept(handler);
    run_protected(stack, push_script);
}

/// Loads the library, and calls one of its functions.
pub(super) fn run_function(stack: &Stack<'_>) {
    // They are another client's, and a library could keep them.
    for name in ["KEYS", "ARGV"] {
        stack.push_nil();
        stack.set_global(name);
    }
    let prepare = |stack: &Stack<'_>| {
        callbacks(stack)?;
        stack.push_function(call_function);
        Ok(())
    };
    stack.push_function(|stack| {
        let name = stack.host::<Host>().function.borrow().clone();
        describe(stack, &name, "user_function")
    });
    run_protected(stack, prepare);
}

/// Calls what `push` pushes, and makes its result or its error the reply. The first cell has the handler of errors.
#[inline]
fn run_protected(stack: &Stack<'_>, push: impl FnOnce(&Stack<'_>) -> Result<(), Error>) {
    let host = stack.host::<Host>();
    let reply = match push(stack) {
        Err(error) => error.into(),
        Ok(()) if stack.protected_call(Some(1)) => {
            reply::from_lua(stack, host.client_protocol.get(), host.script_protocol.get())
        }
        Ok(()) => Error::from(convert::line(stack, -1)).into(),
    };
    host.reply.set(Some(reply));
}

/// Pops all arguments, and asks the interpreter about them as a command.
pub(super) fn request(stack: &Stack<'_>, request: Request) -> Value<'static> {
    let host = stack.host::<Host>();
    if host.registration.is_open() {
        return Error::new("ERR a library cannot call commands while it is loaded").into();
    }
    let (_, mut command) = host.command.take();
    let read = convert::to_command(stack, &mut command);
    stack.truncate(0);
    if let Err(error) = read {
        return error.into();
    }
    host.command.set((request, command));
    stack.wait();
    let reply = host.take_reply();
    stack.charge(COMMAND_STEPS);
    stack.check_limits();
    reply
}

fn push_script(stack: &Stack<'_>) -> Result<(), Error> {
    let host = stack.host::<Host>();
    let known = host.compiled.borrow().get(&host.digest()).copied();
    if let Some(function) = known {
        stack.push_kept(function);
        return Ok(());
    }
    if !stack.load(&host.body.take(), b"@user_script") {
        return Err(format!(
            "ERR Error compiling script (new function): {}",
            convert::line(stack, -1)
        )
        .into());
    }
    stack.push_copy(-1);
    let function = stack.keep();
    host.compiled.borrow_mut().insert(host.digest(), function);
    Ok(())
}

/// The table of the library's callbacks. It is loaded unless this sandbox has done that.
fn callbacks(stack: &Stack<'_>) -> Result<Reference, Error> {
    let host = stack.host::<Host>();
    let known = host.compiled.borrow().get(&host.digest()).copied();
    if let Some(callbacks) = known {
        return Ok(callbacks);
    }
    let (usual, loading) = host.tables.get().expect("invariant: the sandbox is open");
    set_table(stack, loading);
    let loaded = host.registration.load(stack, &host.body.take());
    set_table(stack, usual);
    loaded.inspect(|callbacks| _ = host.compiled.borrow_mut().insert(host.digest(), *callbacks))
}

fn set_table(stack: &Stack<'_>, table: Reference) {
    for name in ["redis", "server"] {
        stack.push_kept(table);
        stack.set_global(name);
    }
}

/// Calls the function of a library that is loaded.
fn call_function(stack: &Stack<'_>) -> Index {
    let host = stack.host::<Host>();
    let call = host.eval.take();
    let name = String::from_utf8_lossy(&call.args().at(1)[Digest::LEN..]).into_owned();
    let key = name.to_ascii_lowercase();
    host.function.replace(name);
    let callbacks = host.compiled.borrow()[&host.digest()];
    stack.push_kept(callbacks);
    if stack.get_field(-1, &key) != Type::Function {
        stack.raise("Function not found: its library registers other functions each time it is loaded");
    }
    push_keys_and_arguments(stack, call.args());
    drop(call);
    stack.call(2, 1);
    1
}

/// Pushes a table of each.
fn push_keys_and_arguments(stack: &Stack<'_>, args: Args<'_>) {
    let split = 3 + counted_keys(args).unwrap_or(0);
    for indexes in [3..split, split..args.len()] {
        stack.push_table(indexes.len());
        for (position, index) in (1..).zip(indexes) {
            stack.push_string(args.at(index));
            stack.set_item(-2, position);
        }
    }
}

/// Turns what a script has raised into the text of its reply, while its position is still known.
fn describe(stack: &Stack<'_>, name: &dyn Display, chunk: &str) -> Index {
    let message = match stack.kind(1) {
        Type::Table if matches!(stack.get_field(1, "err"), Type::String | Type::Number) => convert::line(stack, -1),
        Type::Table => "ERR unknown error".to_owned(),
        Type::String | Type::Number => format!("ERR {}", convert::line(stack, 1)),
        Type::Boolean => format!("ERR {}", stack.is_true(1)),
        other => format!("ERR {}", other.name()),
    };
    let mut positions = (1..=3).map(|level| {
        stack.push_position(level);
        convert::line(stack, -1)
    });
    let position = positions.find(|position| !position.is_empty());
    let position = position
        .as_deref()
        .map_or(chunk, |text| text.trim_end_matches([':', ' ']));
    stack.push_string(format!("{message} script: {name}, on @{position}."));
    1
}
