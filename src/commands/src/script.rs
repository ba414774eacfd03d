//! Runs Redis scripts in the Lua sandbox of `generation-lua`, in slices. The caller executes their commands, and decides what becomes of
//! their writes.
//!
//! The code of `task`, `library` and `reply` runs inside the Lua machine, where it is metered and may be paused. It shares a [`Host`] with
//! the code here, which runs outside.

mod cache;
mod convert;
mod copies;
mod counts;
mod library;
mod registration;
mod reply;
mod source;
mod task;

use std::rc::Rc;

use generation_lua::{Clock, Event, MEMORY_BYTES, Machine, Stack};

pub use self::cache::{CACHE_BYTES, ScriptOwner, Tenure};
pub use self::cache::{ScriptCache, Sharing};
pub use self::copies::CoreScripts;
pub use self::registration::Function;
pub use self::source::{Digest, Script};
use self::task::Host;
use crate::parser::Args;
use crate::value::{Error, Protocol, Value};

/// The compiled scripts and the memory with which a sandbox is kept for the next script. A larger one is replaced.
const KEPT_SCRIPTS: usize = 4_096;
const KEPT_BYTES: usize = MEMORY_BYTES / 4;

/// The slices that [`Interpreter::check`] spends on a script.
const CHECK_SLICES: usize = 4;

/// What an instruction counts as, in the sandbox's steps, and how many run in a microsecond.
const STEPS_PER_INSTRUCTION: usize = 10;
pub(crate) const INSTRUCTIONS_PER_MICROSECOND: usize = 50;

/// Executes a script's commands. The implementer checks command names, arity, keys, permissions and read-only-ness.
pub(crate) trait Commands {
    /// An error reply is `Ok`. `Err` stops the script at once, as if it had exceeded one of its own limits. `None`: the command has paused,
    /// and with it the script. The reply may be encoded in no other protocol than this.
    fn call(&mut self, args: Args<'_>, protocol: Protocol) -> Result<Option<Value<'static>>, Error>;

    /// Runs another slice of the command that has paused.
    fn resume(&mut self) -> Result<Option<Value<'static>>, Error>;

    /// Whether the script is to pause before its next command.
    fn wants_pause(&self) -> bool {
        false
    }

    /// For `redis.acl_check_cmd`: whether the caller may run a command, which is not executed. The error is raised in the script.
    fn permits(&mut self, args: Args<'_>) -> Result<bool, Error>;
}

/// One `EVAL` or `FCALL`, or one of their variants.
#[derive(Clone, Copy)]
pub(crate) struct Invocation<'a> {
    pub(crate) script: &'a Script,
    /// The whole command: its name, the script or its SHA-1, the number of keys, the keys and the other arguments.
    /// `FCALL` has the SHA-1 of the library and the name of the function as one word.
    pub args: Args<'a>,
    /// The client's. The reply may be encoded in no other.
    pub protocol: Protocol,
    /// Fresh random bits for `math.random`.
    pub seed: u128,
}

/// How a slice of a script ended.
pub(crate) enum Progress {
    Paused(Execution),
    /// The reply, which may be the script's own error. Its writes stay.
    Done(Value<'static>),
    /// It exceeded a limit, and the caller discards its writes. The error is the reply.
    Stopped(Error),
}

/// A paused script. Dropping it cancels the script.
pub(crate) struct Execution {
    sandbox: Sandbox,
    /// It is one of its commands that has paused.
    is_waiting: bool,
}

/// Runs one script at a time. Its sandbox is made for the first, and again after one was stopped or cancelled.
pub struct Interpreter {
    clock: Clock,
    is_bounded: bool,
    /// `None` also while a script is paused, since its [`Execution`] has it.
    sandbox: Option<Sandbox>,
    instructions: usize,
}

struct Sandbox {
    machine: Box<Machine>,
    host: Rc<Host>,
}

impl Interpreter {
    /// An interpreter whose scripts are timed by this clock.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            is_bounded: true,
            sandbox: None,
            instructions: 0,
        }
    }

    /// An interpreter that stops a script for its memory alone.
    pub(crate) fn unbounded(self) -> Self {
        Self {
            is_bounded: false,
            ..self
        }
    }

    /// The work of all compilations and runs so far, in instructions. Slow ones count as several. It wraps.
    pub fn instructions(&self) -> usize {
        self.instructions
    }

    /// Checks that a script compiles. It cannot pause, so a script that takes longer than a few slices passes, and is judged when it runs.
    pub fn check(&mut self, script: &Script) -> Result<(), Error> {
        let mut sandbox = self.sandbox()?;
        sandbox.host.set_script(script);
        let mut event = sandbox.machine.start(task::check, 0);
        for _ in 1..CHECK_SLICES {
            if event == Event::Paused {
                self.count(&sandbox);
                event = sandbox.machine.resume();
            }
        }
        match self.settle(sandbox, event) {
            Progress::Done(Value::Error(error)) | Progress::Stopped(error) => Err(error),
            Progress::Done(_) | Progress::Paused(_) => Ok(()),
        }
    }

    /// Loads a library, and returns its functions. It cannot pause, so it takes from `slices` and fails without any.
    pub(crate) fn functions_of(&mut self, library: &Script, slices: &mut usize) -> Result<Vec<Function>, Error> {
        self.load(task::check_library, library, slices)
    }

    /// Checks that Redis, or else Valkey, loads a library.
    pub(crate) fn check_foreign(mut self, library: &Script, is_valkey: bool, mut slices: usize) -> Result<(), Error> {
        let task: fn(&Stack<'_>) = if is_valkey {
            |stack| task::check_foreign_library(stack, &["redis", "server"])
        } else {
            |stack| task::check_foreign_library(stack, &["redis"])
        };
        self.load(task, library, &mut slices).map(drop)
    }

    fn load(&mut self, task: fn(&Stack<'_>), library: &Script, slices: &mut usize) -> Result<Vec<Function>, Error> {
        let mut sandbox = self.sandbox()?;
        sandbox.host.set_script(library);
        let mut event = sandbox.machine.start(task, 0);
        while event == Event::Paused && *slices > 0 {
            *slices -= 1;
            event = sandbox.machine.resume();
        }
        let functions = sandbox.host.registration.take_functions();
        match self.settle(sandbox, event) {
            Progress::Done(Value::Error(error)) | Progress::Stopped(error) => Err(error),
            Progress::Done(_) => Ok(functions),
            Progress::Paused(_) => Err(Error::new(
                "ERR Error registering functions: loading took too long; do the work inside the functions",
            )),
        }
    }

    /// Runs a script for at most one slice: 2 ms, or a fixed amount of work if that is done sooner.
    #[inline]
    pub(crate) fn start(&mut self, invocation: Invocation<'_>, commands: &mut dyn Commands) -> Progress {
        self.start_task(task::run, invocation, commands)
    }

    /// [`Interpreter::start`] for a function of a library.
    pub(crate) fn start_function(&mut self, invocation: Invocation<'_>, commands: &mut dyn Commands) -> Progress {
        self.start_task(task::run_function, invocation, commands)
    }

    fn start_task(
        &mut self,
        task: fn(&Stack<'_>),
        invocation: Invocation<'_>,
        commands: &mut dyn Commands,
    ) -> Progress {
        let mut sandbox = match self.sandbox() {
            Ok(sandbox) => sandbox,
            Err(error) => return Progress::Stopped(error),
        };
        sandbox.host.set_invocation(invocation);
        let event = sandbox.machine.start(task, invocation.seed);
        self.serve(sandbox, event, commands)
    }

    /// Runs another slice of a paused script.
    pub(crate) fn resume(&mut self, execution: Execution, commands: &mut dyn Commands) -> Progress {
        if execution.is_waiting {
            match commands.resume() {
                Ok(Some(reply)) => execution.sandbox.host.set_reply(reply),
                Ok(None) => return Progress::Paused(execution),
                Err(limit) => return Progress::Stopped(limit),
            }
        }
        let mut sandbox = execution.sandbox;
        let event = sandbox.machine.resume();
        self.serve(sandbox, event, commands)
    }

    fn sandbox(&mut self) -> Result<Sandbox, Error> {
        if let Some(sandbox) = self.sandbox.take() {
            return Ok(sandbox);
        }
        let host = Rc::<Host>::default();
        let machine = Machine::new(Rc::clone(&self.clock), Rc::clone(&host) as _, library::open);
        let machine = Box::new(machine.map_err(|error| stopped(&format!("its stack could not be mapped: {error}")))?);
        machine.set_bounded(self.is_bounded);
        Ok(Sandbox { machine, host })
    }

    /// Executes the script's commands until its slice ends.
    fn serve(&mut self, mut sandbox: Sandbox, mut event: Event, commands: &mut dyn Commands) -> Progress {
        while event == Event::Waiting {
            match sandbox.host.answer(commands) {
                Ok(true) if commands.wants_pause() => event = Event::Paused,
                Ok(true) => event = sandbox.machine.proceed(),
                Ok(false) => break,
                Err(limit) => {
                    self.count(&sandbox);
                    return Progress::Stopped(limit);
                }
            }
        }
        self.settle(sandbox, event)
    }

    fn settle(&mut self, sandbox: Sandbox, event: Event) -> Progress {
        self.count(&sandbox);
        match event {
            Event::Paused | Event::Waiting => Progress::Paused(Execution {
                sandbox,
                is_waiting: event == Event::Waiting,
            }),
            Event::Stopped(reason) => Progress::Stopped(stopped(&reason)),
            Event::Done => {
                let reply = sandbox.host.take_reply();
                if sandbox.machine.used_bytes() <= KEPT_BYTES && sandbox.host.compiled_scripts() <= KEPT_SCRIPTS {
                    self.sandbox = Some(sandbox);
                }
                Progress::Done(reply)
            }
        }
    }

    /// Counts the slice that has just ended.
    fn count(&mut self, sandbox: &Sandbox) {
        let (steps, time) = sandbox.machine.slice();
        let slow = time.as_micros() as usize * INSTRUCTIONS_PER_MICROSECOND;
        self.instructions = self
            .instructions
            .wrapping_add(slow.max(steps.div_ceil(STEPS_PER_INSTRUCTION)));
    }
}

fn stopped(reason: &str) -> Error {
    format!("ERR the script was stopped and has changed nothing: {reason}").into()
}

/// The interpreter's contract with its caller. `generation-lua` tests the limits of the language, and `tests/redis` its answers.
#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::parser::OwnedArgs;

    /// Records commands. `fail` gets an error reply, `limit` stops the script, and any other gets `reply`.
    struct Recorder {
        commands: Vec<String>,
        reply: Value<'static>,
    }

    impl Commands for Recorder {
        fn call(&mut self, args: Args<'_>, _: Protocol) -> Result<Option<Value<'static>>, Error> {
            let words: Vec<_> = args.iter().map(String::from_utf8_lossy).collect();
            self.commands.push(words.join(" "));
            match args.at(0) {
                b"fail" => Ok(Some(Error::new("MY fault").into())),
                b"limit" => Err(Error::new("ERR the caller's limit")),
                _ => Ok(Some(self.reply.clone())),
            }
        }

        fn resume(&mut self) -> Result<Option<Value<'static>>, Error> {
            unreachable!("no command pauses")
        }

        fn permits(&mut self, args: Args<'_>) -> Result<bool, Error> {
            Ok(args.at(0) == b"get")
        }
    }

    struct Fixture {
        interpreter: Interpreter,
        recorder: Recorder,
        protocol: Protocol,
        seed: u128,
        pauses: usize,
    }

    impl Fixture {
        /// Its clock stands still.
        #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
        fn new() -> Self {
            let start = Instant::now();
            Self {
                interpreter: Interpreter::new(Rc::new(move || start)),
                recorder: Recorder {
                    commands: Vec::new(),
                    reply: Value::OK,
                },
                protocol: Protocol::Resp2,
                seed: 1,
                pauses: 0,
            }
        }

        fn start(&mut self, source: &str) -> Progress {
            let mut args = OwnedArgs::default();
            for argument in ["eval", source, "1", "k", "v"] {
                args.push(argument.as_bytes());
            }
            let invocation = Invocation {
                script: &Script::new(source.as_bytes()).unwrap(),
                args: args.args(),
                protocol: self.protocol,
                seed: self.seed,
            };
            self.interpreter.start(invocation, &mut self.recorder)
        }

        /// The reply on the wire with spaces for line breaks, or the error with which it was stopped.
        fn finish(&mut self, mut progress: Progress) -> Result<String, String> {
            loop {
                match progress {
                    Progress::Paused(execution) => {
                        self.pauses += 1;
                        progress = self.interpreter.resume(execution, &mut self.recorder);
                    }
                    Progress::Stopped(error) => return Err(error.0.into_owned()),
                    Progress::Done(value) => {
                        let mut reply = Vec::new();
                        value.encode(self.protocol, &mut reply);
                        return Ok(String::from_utf8(reply).unwrap().trim_end().replace("\r\n", " "));
                    }
                }
            }
        }

        fn run(&mut self, source: &str) -> Result<String, String> {
            let progress = self.start(source);
            self.finish(progress)
        }

        fn check(&mut self, source: &str) -> Result<(), Error> {
            self.interpreter.check(&Script::new(source.as_bytes()).unwrap())
        }
    }

    const BUSY: &str = "for i = 1, 1e6 do end";

    #[test]
    fn a_short_script_runs_in_one_slice_and_little_work() {
        let mut fixture = Fixture::new();
        let source = "redis.call('incr', KEYS[1]) return redis.call('pexpire', KEYS[1], 60000, ARGV[1])";
        fixture.run(source).unwrap();
        let before = fixture.interpreter.instructions();
        assert_eq!(fixture.run(source).unwrap(), "+OK");
        assert_eq!(fixture.recorder.commands[2..], ["incr k", "pexpire k 60000 v"]);
        assert_eq!(fixture.pauses, 0);
        assert!((20..100).contains(&(fixture.interpreter.instructions() - before)));
    }

    #[test]
    fn the_steps_of_a_script_suffice_for_200_000_calls() {
        let mut fixture = Fixture::new();
        fixture.recorder.reply = Value::bulk("value");
        let reply = fixture.run("for i = 1, 2e5 do redis.call('get', KEYS[1]) end return 1");
        assert_eq!((reply.as_deref(), fixture.recorder.commands.len()), (Ok(":1"), 200_000));
        assert!(fixture.pauses > 10);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn the_clock_is_read_after_every_call() {
        let mut fixture = Fixture::new();
        let start = Instant::now();
        let readings = Cell::new(0);
        // Each reading is a slice later than the last.
        let clock = move || start + Duration::from_millis(2) * readings.replace(readings.get() + 1);
        fixture.interpreter = Interpreter::new(Rc::new(clock));
        let mut progress = fixture.start("for i = 1, 20 do redis.call('a') end");
        let mut executed = 0;
        while let Progress::Paused(execution) = progress {
            progress = fixture.interpreter.resume(execution, &mut fixture.recorder);
            let before = std::mem::replace(&mut executed, fixture.recorder.commands.len());
            assert!(executed <= before + 1, "{before} to {executed} in one slice");
        }
        assert_eq!(executed, 20);
    }

    #[test]
    fn a_reply_of_similar_values_takes_steps_in_proportion_to_its_size() {
        let mut fixture = Fixture::new();
        let procedure = |number| Value::bulk(format!(r#"{{"id":"{number:08}","data":"{}"}}"#, "x".repeat(970)));
        fixture.recorder.reply = Value::Array((0..5_000).map(procedure).collect());
        assert_eq!(fixture.run("return #redis.call('lrange')").unwrap(), ":5000");
        assert!(fixture.pauses <= 1, "{} pauses", fixture.pauses);
    }

    #[test]
    fn a_paused_script_goes_on_whatever_is_checked_meanwhile() {
        let mut fixture = Fixture::new();
        let progress = fixture.start(&format!(
            "redis.call('a') pcall(function() {BUSY} end) redis.call('b') return KEYS"
        ));
        assert!(matches!(progress, Progress::Paused(_)));
        assert_eq!(fixture.recorder.commands, ["a"]);
        assert!(fixture.check("return 1").is_ok() && fixture.check("(").is_err());
        assert_eq!(Fixture::new().run("return 2").unwrap(), ":2");
        assert_eq!(fixture.finish(progress).unwrap(), "*1 $1 k");
        assert_eq!(fixture.recorder.commands, ["a", "b"]);
    }

    #[test]
    fn a_cancelled_script_runs_no_further() {
        let mut fixture = Fixture::new();
        drop(fixture.start(&format!("pcall(function() {BUSY} end) redis.call('late')")));
        assert_eq!(fixture.run("return 1").unwrap(), ":1");
        assert!(fixture.recorder.commands.is_empty());
    }

    #[test]
    fn no_script_catches_a_limit() {
        let mut fixture = Fixture::new();
        for (body, reason) in [
            ("redis.pcall('limit')", "the caller's limit"),
            ("while true do end", "steps"),
            ("local s = 'x' while true do s = s .. s end", "memory"),
            (
                "local s = ('x'):rep(12e6) redis.call('set', s, s, s)",
                "commands exceeded 32 MiB",
            ),
        ] {
            let error = fixture
                .run(&format!("pcall(function() {body} end) redis.call('late')"))
                .unwrap_err();
            assert!(error.contains(reason), "{body}: {error}");
            assert_eq!(fixture.run("return 1").unwrap(), ":1");
        }
        assert_eq!(fixture.recorder.commands, ["limit"]);
    }

    #[test]
    fn a_result_is_bounded_and_converted_in_slices() {
        let mut fixture = Fixture::new();
        for (source, reason) in [
            ("local t = {} t[1] = t return t", "nests deeper"),
            ("local t = {} t.map = {[t] = t} return t", "nests deeper"),
            (
                "local s = ('x'):rep(1e6) local t = {} for i = 1, 50 do t[i] = s end return t",
                "32 MiB",
            ),
            ("local t = {} for i = 1, 50 do t = {t, t} end return t", "steps"),
        ] {
            let error = fixture.run(source).unwrap_err();
            assert!(error.contains(reason), "{source}: {error}");
        }
        assert!(fixture.pauses >= 40);
    }

    #[test]
    fn the_largest_value_passes_through_a_script() {
        let mut fixture = Fixture::new();
        let len = (1 << 24) - 1;
        fixture.recorder.reply = Value::bulk(vec![b'x'; len]);
        let reply = fixture.run("local value = redis.call('get') redis.call('set', value) return {value}");
        assert_eq!(reply.unwrap().len(), "*1 $16777215 ".len() + len);
        assert_eq!(fixture.recorder.commands[1].len(), "set ".len() + len);
    }

    #[test]
    fn a_script_that_is_slow_to_compile_is_judged_when_it_runs() {
        let mut fixture = Fixture::new();
        let source = format!("local a return a{}", " and a".repeat(40_000));
        assert_eq!(fixture.check(&source), Ok(()));
        assert!(fixture.interpreter.instructions() < 500_000);
        assert!(fixture.run(&source).unwrap_err().contains("steps"));
    }

    #[test]
    fn an_error_names_its_script_and_line() {
        let source = "#!lua\nlocal a = 1\nredis.call('fail')";
        let digest = Script::new(source.as_bytes()).unwrap().digest;
        let expected = format!("-MY fault script: {digest}, on @user_script:3.");
        assert_eq!(Fixture::new().run(source).unwrap(), expected);
    }

    #[test]
    fn text_cannot_forge_a_reply() {
        let mut fixture = Fixture::new();
        fixture.protocol = Protocol::Resp3;
        for result in [
            "{ok = s}",
            "{err = s}",
            "{{err = s}}",
            "{big_number = s}",
            "redis.error_reply(s)",
            "error(s)",
        ] {
            let Progress::Done(value) = fixture.start(&format!(r"local s = 'a\r\n+b' return {result}")) else {
                panic!("{result}");
            };
            let mut reply = Vec::new();
            value.encode(Protocol::Resp3, &mut reply);
            assert!(String::from_utf8(reply).unwrap().contains("a  +b"), "{result}");
        }
    }

    #[test]
    fn a_script_chooses_the_protocol_of_its_replies_for_itself_alone() {
        let mut fixture = Fixture::new();
        let pair = vec![Value::bulk("a"), Value::Double(0.5)];
        for (reply, resp2, resp3) in [
            (Value::Nil, "false", "null"),
            (Value::Map(pair), r#"["a","0.5"]"#, r#"{"map":{"a":{"double":0.5}}}"#),
            (Value::Set(vec![Value::bulk("a")]), r#"["a"]"#, r#"{"set":{"a":true}}"#),
        ] {
            fixture.recorder.reply = reply;
            for (choice, expected) in [("redis.setresp(3)", resp3), ("", resp2)] {
                let source = format!("{choice} return {{ok = cjson.encode(redis.call('x'))}}");
                assert_eq!(fixture.run(&source).unwrap(), format!("+{expected}"));
            }
        }
    }

    #[test]
    fn a_permission_is_checked_without_executing_the_command() {
        let mut fixture = Fixture::new();
        let reply = fixture.run("return {redis.acl_check_cmd('get', 'k'), redis.acl_check_cmd('set', 'k', 1)}");
        assert_eq!(reply.unwrap(), "*2 :1 $-1");
        assert!(fixture.recorder.commands.is_empty());
    }

    #[test]
    fn random_numbers_follow_the_seed_of_each_run() {
        let mut fixture = Fixture::new();
        let mut draw = |seed| {
            fixture.seed = seed;
            fixture.run("math.randomseed(1)").unwrap();
            fixture.run("return math.random(2^50)").unwrap()
        };
        let drawn: BTreeSet<_> = (0..128).map(|bit| draw(1 << bit)).collect();
        assert_eq!(drawn.len(), 128);
        assert!(drawn.contains(&draw(1)));
    }

    #[test]
    fn many_scripts_do_not_fill_the_sandbox() {
        let mut fixture = Fixture::new();
        let text = "x".repeat(200_000);
        for number in 0..400 {
            let source = format!("return #'{number}{text}' > 0");
            assert_eq!(fixture.run(&source).unwrap(), ":1");
        }
    }
}
