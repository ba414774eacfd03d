//! What a sandbox does for one `EVAL`, and the state through which it talks to its interpreter.
//!
//! No `RefCell` is borrowed across a call into Lua, which may pause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use generation_lua::{Index, Reference, Stack, Type};

use super::{Commands, Digest, Invocation, Script, convert, reply};
use crate::command::counted_keys;
use crate::parser::OwnedArgs;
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

/// Compiles the script and runs it.
pub(super) fn run(stack: &Stack<'_>) {
    let host = stack.host::<Host>();
    set_keys_and_arguments(stack, &host.eval.take());
    let handler = host.handler.get().unwrap_or_else(|| {
        stack.push_function(describe);
        stack.keep()
    });
    host.handler.set(Some(handler));
    stack.push_kept(handler);
    let reply = match push_script(stack) {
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

fn set_keys_and_arguments(stack: &Stack<'_>, eval: &OwnedArgs) {
    let args = eval.args();
    let split = 3 + counted_keys(args).unwrap_or(0);
    for (name, indexes) in [("KEYS", 3..split), ("ARGV", split..args.len())] {
        stack.push_table(indexes.len());
        for (position, index) in (1..).zip(indexes) {
            stack.push_string(args.at(index));
            stack.set_item(-2, position);
        }
        stack.set_global(name);
    }
}

/// Turns what a script has raised into the text of its reply, while its position is still known.
fn describe(stack: &Stack<'_>) -> Index {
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
        .map_or("user_script", |text| text.trim_end_matches([':', ' ']));
    let digest = stack.host::<Host>().digest();
    stack.push_string(format!("{message} script: {digest}, on @{position}."));
    1
}
