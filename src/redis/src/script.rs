//! Lua 5.1 scripts. One runs on a [`View`] of its declared keys, in a sandbox with limits on instructions, time and memory.
//!
//! A script may run several times, since only the run whose changes are committed counts. One that exceeds a limit changes nothing.

mod cache;
mod convert;
mod json;
mod meter;
mod pattern;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, VmState};

pub use self::cache::ScriptCache;
pub(crate) use self::cache::{CACHE_BYTES, Digest, Script};
pub use self::meter::Clock;
use self::meter::Meter;
use crate::command::{Command, Kind, counted_keys, unknown};
use crate::parser::{Args, OwnedArgs};
use crate::plan::Plan;
use crate::value::{Error, PAGE, Value, shown};
use crate::view::View;

/// The memory of one core's interpreter, in bytes.
pub(crate) const MEMORY_BYTES: usize = 64 << 20;

/// Compiled scripts that a core keeps, and the bytes of their sources.
const COMPILED: usize = 1_024;
const COMPILED_BYTES: usize = 2 << 20;

/// Instructions between two looks at the meter.
const HOOK_INTERVAL: u32 = 100;

/// What a command of a script counts as, in instructions, beside its arguments.
const CALL_COST: usize = 100;

/// What the running script may touch.
struct Run {
    view: View,
    keys: BTreeSet<Vec<u8>>,
    is_read_only: bool,
}

/// One core's interpreter, which starts with the first script.
pub(crate) struct Interpreter {
    meter: Rc<Meter>,
    run: Rc<RefCell<Option<Run>>>,
    sandbox: Option<Sandbox>,
}

struct Sandbox {
    lua: Lua,
    /// Takes a function, `KEYS` and `ARGV`, and returns whether it succeeded, with its result or error.
    enter: Function,
    compiled: BTreeMap<Digest, Function>,
    compiled_bytes: usize,
}

impl Interpreter {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            meter: Rc::new(Meter::new(clock)),
            run: Rc::default(),
            sandbox: None,
        }
    }

    /// The instructions of all compilations and runs so far.
    pub(crate) fn instructions(&self) -> usize {
        self.meter.total()
    }

    /// Checks that a script compiles.
    pub(crate) fn check(&mut self, script: &Script) -> Result<(), Error> {
        self.compile(script).map(drop)
    }

    /// Runs a script for `EVAL` or one of its variants. The view holds its keys.
    pub(crate) fn run(&mut self, script: &Script, command: Command, args: Args<'_>, view: &mut View) -> Value<'static> {
        let function = match self.compile(script) {
            Ok(function) => function,
            Err(error) => return error.into(),
        };
        self.run.replace(Some(Run {
            view: view.clone(),
            keys: command.keys(args).map(<[u8]>::to_vec).collect(),
            is_read_only: script.is_read_only || matches!(command, Command::EvalRo | Command::EvalShaRo),
        }));
        let sandbox = self.sandbox.as_ref().expect("invariant: it has compiled the script");
        let result = sandbox.call(&function, args, &self.meter);
        let run = self.run.take().expect("invariant: only this function takes it");
        let reason = match (result, self.meter.exceeded()) {
            (Ok(value), None) => {
                *view = run.view;
                return value;
            }
            (_, Some(limit)) => format!("it exceeded {limit}"),
            (Err(mlua::Error::MemoryError(_)), _) => format!("it exceeded {} MiB of memory", MEMORY_BYTES >> 20),
            (Err(error), _) => convert::message(&error),
        };
        // It was interrupted anywhere, so the sandbox's own state may be inconsistent.
        self.sandbox = None;
        Error::from(format!("ERR the script was stopped and has changed nothing: {reason}")).into()
    }

    fn compile(&mut self, script: &Script) -> Result<Function, Error> {
        self.meter.restart();
        let failed = |error| {
            format!(
                "ERR Error compiling script (new function): {}",
                convert::message(&error)
            )
        };
        let sandbox = match &mut self.sandbox {
            Some(sandbox) => sandbox,
            none => none.insert(Sandbox::new(&self.meter, &self.run).map_err(failed)?),
        };
        Ok(sandbox.compile(script, &self.meter).map_err(failed)?)
    }
}

impl Sandbox {
    fn new(meter: &Rc<Meter>, run: &Rc<RefCell<Option<Run>>>) -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        lua.set_memory_limit(MEMORY_BYTES)?;
        let enter = lua.load(include_str!("script/sandbox.lua")).set_name("=sandbox");
        let enter = enter.call(host_functions(&lua, meter, run)?)?;
        let meter = Rc::clone(meter);
        let triggers = HookTriggers::new().every_nth_instruction(HOOK_INTERVAL);
        lua.set_global_hook(triggers, move |_, _| {
            meter.charge(HOOK_INTERVAL as usize).map(|()| VmState::Continue)
        })?;
        Ok(Self {
            lua,
            enter,
            compiled: BTreeMap::new(),
            compiled_bytes: 0,
        })
    }

    fn compile(&mut self, script: &Script, meter: &Meter) -> mlua::Result<Function> {
        // Lua 5.1 does not collect garbage when an allocation fails.
        if self.lua.used_memory() > MEMORY_BYTES / 4 {
            self.compiled.clear();
            self.lua.gc_collect()?;
        }
        if let Some(function) = self.compiled.get(&script.digest) {
            return Ok(function.clone());
        }
        if self.compiled.len() >= COMPILED || self.compiled_bytes > COMPILED_BYTES {
            self.compiled.clear();
            self.compiled_bytes = 0;
        }
        meter.charge(4 * script.body.len())?;
        // Lua does not verify bytecode.
        let chunk = self.lua.load(&script.body[..]).set_mode(ChunkMode::Text);
        let function = chunk.set_name("@user_script").into_function()?;
        self.compiled.insert(script.digest, function.clone());
        self.compiled_bytes += script.body.len();
        Ok(function)
    }

    fn call(&self, function: &Function, args: Args<'_>, meter: &Meter) -> mlua::Result<Value<'static>> {
        let split = 3 + counted_keys(args).unwrap_or(0);
        meter.charge(CALL_COST + 10 * args.len())?;
        let strings = |indexes: std::ops::Range<usize>| {
            let strings = indexes.map(|index| LuaString::wrap(args.at(index)));
            self.lua.create_sequence_from(strings)
        };
        let (keys, argv) = (strings(3..split)?, strings(split..args.len())?);
        match self.enter.call::<(bool, mlua::Value)>((function, keys, argv))? {
            (true, result) => convert::to_reply(&result, meter, 0),
            (false, error) => convert::to_error(&error).map(Value::Error),
        }
    }
}

/// The functions that `sandbox.lua` builds its libraries from.
fn host_functions(lua: &Lua, meter: &Rc<Meter>, run: &Rc<RefCell<Option<Run>>>) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    let (used, run) = (Rc::clone(meter), Rc::clone(run));
    let call = move |lua: &Lua, arguments: MultiValue| {
        let mut run = run.borrow_mut();
        let run = run.as_mut().expect("invariant: only a running script calls");
        let reply = match convert::to_arguments(&arguments, &used)? {
            Some(arguments) => run.call(&arguments).unwrap_or_else(Value::Error),
            None => Error::new("ERR Command arguments must be strings or integers").into(),
        };
        convert::to_lua(lua, &reply)
    };
    host.set("call", lua.create_function(call)?)?;
    let used = Rc::clone(meter);
    host.set("charge", lua.create_function(move |_, cost: usize| used.charge(cost))?)?;
    let used = Rc::clone(meter);
    let try_pattern = move |_: &Lua, (text, pattern, start, is_global): (LuaString, LuaString, usize, bool)| {
        used.charge(pattern::cost(
            &text.as_bytes(),
            &pattern.as_bytes(),
            start,
            is_global,
            used.left(),
        ))
    };
    host.set("try_pattern", lua.create_function(try_pattern)?)?;
    let used = Rc::clone(meter);
    let sha1 = move |_: &Lua, text: LuaString| {
        used.charge(text.as_bytes().len() / 2)?;
        Ok(Digest::of(&text.as_bytes()).to_string())
    };
    host.set("sha1hex", lua.create_function(sha1)?)?;
    let used = Rc::clone(meter);
    host.set(
        "encode",
        lua.create_function(move |lua, value| json::encode(lua, &value, &used))?,
    )?;
    let used = Rc::clone(meter);
    host.set(
        "decode",
        lua.create_function(move |lua, text| json::decode(lua, &text, &used))?,
    )?;
    host.set("null", mlua::Value::NULL)?;
    let bitwise = |_: &Lua, (operator, left, right): (u8, u32, u32)| {
        Ok(match operator {
            0 => left & right,
            1 => left | right,
            _ => left ^ right,
        })
    };
    host.set("bitwise", lua.create_function(bitwise)?)?;
    Ok(host)
}

impl Run {
    fn call(&mut self, arguments: &OwnedArgs) -> Result<Value<'static>, Error> {
        let args = arguments.args();
        let name = args
            .get(0)
            .ok_or(Error::new("ERR Please specify at least one argument for this call"))?;
        let command = Command::find(name).ok_or_else(|| unknown(args))?;
        if !command.takes(args.len()) {
            return Err(Error::new("ERR Wrong number of args calling command from script"));
        }
        match command.spec().kind {
            Kind::Script | Kind::Server => return Err(Error::new("ERR This command is not allowed from script")),
            Kind::Write if self.is_read_only => {
                return Err(Error::new("ERR Write commands are not allowed from read-only scripts."));
            }
            Kind::Read | Kind::Write | Kind::Constant => {}
        }
        if let Some(key) = command.keys(args).find(|key| !self.keys.contains(*key)) {
            let key = shown(key);
            return Err(
                format!("ERR Script attempted to access '{key}', which is not among its KEYS, see {PAGE}").into(),
            );
        }
        let plan = Plan::new(command, args, self.view.context)?;
        Ok(self.view.execute(plan))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use generation_proto::Limits;
    use generation_proto::txn::StepResult;

    use super::*;
    use crate::plan::Context;
    use crate::value::Protocol;

    /// An interpreter whose clock stands still.
    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn interpreter() -> Interpreter {
        let start = Instant::now();
        Interpreter::new(Rc::new(move || start))
    }

    /// Runs a script with the absent key `k`. Returns its reply and how many keys it changed.
    fn run(interpreter: &mut Interpreter, source: &str) -> (String, usize) {
        let mut view = View::new(Context {
            limits: Limits::default(),
            unix_ms: 1_000,
        });
        view.insert(b"k", &StepResult::default());
        let mut args = OwnedArgs::default();
        for argument in ["eval", source, "1", "k"] {
            args.push(argument.as_bytes());
        }
        let mut reply = Vec::new();
        let script = Script::new(source.as_bytes()).unwrap();
        interpreter
            .run(&script, Command::Eval, args.args(), &mut view)
            .encode(Protocol::Resp2, &mut reply);
        (String::from_utf8(reply).unwrap(), view.changes().len())
    }

    #[test]
    fn a_script_over_a_limit_is_stopped_and_changes_nothing() {
        let mut interpreter = interpreter();
        for body in [
            "while true do end",
            "while true do pcall(function() while true do end end) end",
            "xpcall(function() while true do end end, function() while true do end end)",
            "local s = 'x' while true do s = s .. s end",
            "string.rep('', 2^31)",
            "table.insert({}, -2^31, 1)",
            "('a'):rep(3000):find('.-.-.-.-b')",
            "('a'):rep(1e5):match(('a?'):rep(1e5))",
            "for _ in ('a'):rep(3000):gmatch('(.*)(.*)%1b') do end",
            "local s = ('a'):rep(1e6) s:find(s:sub(5e5) .. 'b', 1, true)",
            "local t = {} for i = 1, 50 do t = {t, t} end return t",
            "local t = {} t[1] = t return t",
            "local t = {} for i = 1, 50 do t = {t, t} end cjson.encode(t)",
            "cjson.encode({[2^40] = 1})",
        ] {
            let (reply, changes) = run(&mut interpreter, &format!("redis.call('set', 'k', 1); {body}"));
            assert!(reply.starts_with("-ERR the script was stopped"), "{body}: {reply}");
            assert_eq!(changes, 0, "{body}");
            assert_eq!(
                run(&mut interpreter, "return redis.call('incr', 'k')"),
                (":1\r\n".to_owned(), 1)
            );
        }
    }

    #[test]
    fn a_script_reaches_neither_the_host_nor_other_scripts() {
        let mut interpreter = interpreter();
        let absent =
            "os io debug package require load loadstring loadfile dofile getfenv setfenv newproxy coroutine print";
        for name in absent.split(' ') {
            let (reply, _) = run(&mut interpreter, &format!("return {name}"));
            assert!(reply.contains("nonexistent global variable"), "{name}: {reply}");
        }
        for body in [
            "leak = 1",
            "string.len = nil",
            "rawset(redis, 'call', 1)",
            "table.insert(math, 1)",
            "getmetatable('').__index = {}",
            "setmetatable(_G, nil)",
            "redis.call('get', 'other')",
            "redis.call('flushall')",
            "local function f() return (('a'):gsub('a', f)) end f()",
            "\x1bLua",
        ] {
            let (reply, _) = run(&mut interpreter, body);
            assert!(reply.starts_with("-ERR"), "{body}: {reply}");
        }
        let leak = "local seen = rawget(_G, 'leak') rawset(_G, 'leak', 1) return seen";
        assert_eq!(
            [run(&mut interpreter, leak).0, run(&mut interpreter, leak).0],
            ["$-1\r\n"; 2]
        );
    }

    #[test]
    fn text_cannot_forge_a_reply() {
        let (reply, _) = run(&mut interpreter(), r"return {ok = 'a\r\n+b'}");
        assert_eq!(reply, "+a  +b\r\n");
    }
}
