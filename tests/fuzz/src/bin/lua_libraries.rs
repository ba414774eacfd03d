//! Lua's libraries and operators with extreme arguments. The process lives, each slice ends soon, the limits hold, and the next script finds
//! the sandbox as it was.
//!
//! An input that starts with `--` is a script. Any other chooses calls and their arguments, byte by byte; results become arguments too.
#![no_main]

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_lua::{Event, MAX_TIME, MEMORY_BYTES, Machine, SLICE_STEPS, Stack};
use libfuzzer_sys::fuzz_target;
use rustix::time::{ClockId, clock_gettime};

/// What passes between two readings of the script's clock, so that an endless script is stopped after 2 million steps.
const TICK: Duration = Duration::from_micros(125);

/// The CPU time of a slice, which is microseconds here. Only a loop that the meter misses takes this long.
const MAX_SLICE_CPU: Duration = Duration::from_millis(500);

const PRELUDE: &str = r"
local a, b = '', {}
local function sparse() return {[2^29] = 1, [2^28] = 1, [2^27] = 1, [2^26] = 1, [2^25] = 1, [2^24] = 1, [2^23] = 1, [2^22] = 1,
  [2^21] = 1, [2^20] = 1, [2^19] = 1, [2^18] = 1, [2^17] = 1, [2^16] = 1, [2^15] = 1, [2^14] = 1, [2^13] = 1, [2^12] = 1, [2^11] = 1,
  [2^10] = 1, [512] = 1, [256] = 1, [128] = 1, [64] = 1, [32] = 1, [16] = 1, [8] = 1, [4] = 1, [2] = 1, [1] = 1} end
local function cycle() local t = {} t[1], t[2] = t, t return t end
local function again(...) return 1, again(...) end
local function keep(ok, value) a, b = value, a end
local operator = {
  concat = function(x, y) return x .. y end, less = function(x, y) return x < y end, add = function(x, y) return x + y end,
  len = function(x) return #x end, get = function(x, y) return x[y] end, set = function(x, y, z) x[y] = z return x end,
  call = function(f, ...) return f(...) end, iterate = function(...) for x in ... do a = x end end,
}
";

/// By library.
const FUNCTIONS: [(&str, &str); 9] = [
    (
        "_G",
        "assert collectgarbage error getmetatable ipairs load loadstring next pairs pcall rawequal rawget rawset select setmetatable \
         tonumber tostring unpack xpcall",
    ),
    (
        "string",
        "byte char dump find format gmatch gsub len lower match rep reverse sub upper",
    ),
    ("table", "concat foreach foreachi getn insert maxn remove setn sort"),
    ("math", "floor fmod frexp ldexp max modf pow random randomseed"),
    ("coroutine", "create resume running status wrap yield"),
    ("bit", "arshift band bnot bswap lshift rol tobit tohex"),
    (
        "cjson",
        "decode encode new decode_invalid_numbers decode_max_depth encode_invalid_numbers encode_max_depth encode_number_precision \
         encode_sparse_array",
    ),
    ("cmsgpack", "pack unpack unpack_limit unpack_one"),
    ("struct", "pack size unpack"),
];
const OPERATORS: (&str, &str) = ("operator", "concat less add len get set call iterate");

/// Separated by spaces.
const ARGUMENTS: &str = r"a b a b nil true 0 1 -1 2 0.5 7999 8001 1e6 2^31-1 2^31 -2^31 -2^31-1 2^32 2^53 2^63 -2^63 1/0 -1/0 0/0
    '' 'a' '.-' '(.*)%1' '%b()' '%99.99f' '%q' 'c0' 'i32' 'step' ('a'):rep(1e5) ('\0'):rep(8e6) ('9'):rep(1e6) ('['):rep(1e4)
    ('('):rep(1e4) ('a?'):rep(1e4) ('\145'):rep(1e4) ('b'):rep(1e4) {} {3,1,2} {a,b} {[2^31-1]=1} sparse() cycle() _G string cjson.null
    {__index=again,__call=again,__lt=again,__concat=again,__tostring=again} {__mode='kv'} again pcall error unpack collectgarbage
    coroutine.yield coroutine.create(again) unpack({},1,7990) operator.less";

fuzz_target!(|data: &[u8]| {
    let source = if data.starts_with(b"--") {
        data.to_vec()
    } else {
        compose(data)
    };
    let (start, ticks) = (Instant::now(), Cell::new(0));
    let clock = Rc::new(move || start + TICK * ticks.replace(ticks.get() + 1));
    let text = Rc::new(RefCell::new(source));
    let mut machine = Machine::new(clock, Rc::clone(&text) as _, |_| {}).unwrap();
    if finish(&mut machine) == Event::Done {
        let probe =
            "return cjson.encode({1.25, ('a'):len(), #_G, #string, getmetatable(math) == nil, rawget(_G, 'a') == nil})";
        text.replace(probe.into());
        // The first script's garbage may be collected now, which takes time.
        if finish(&mut machine) == Event::Done {
            assert_eq!(text.take(), b"[1.25,1,0,0,true,true]");
        }
    }
});

fn compose(data: &[u8]) -> Vec<u8> {
    fn choose(words: &str, byte: u8) -> &str {
        let words: Vec<_> = words.split_whitespace().collect();
        words[usize::from(byte) % words.len()]
    }
    let mut source = PRELUDE.to_owned();
    let mut bytes = data.iter().copied();
    while let (Some(head), Some(name)) = (bytes.next(), bytes.next()) {
        let (library, names) = FUNCTIONS.get(usize::from(head % 10)).unwrap_or(&OPERATORS);
        source += &format!("keep(pcall({library}.{}", choose(names, name));
        for _ in 0..head / 10 % 5 {
            match bytes.next().unwrap_or(0) {
                // A string of the input's own bytes.
                len @ 240.. => {
                    let escaped: String = bytes
                        .by_ref()
                        .take(usize::from(len - 239))
                        .map(|byte| format!("\\{byte:03}"))
                        .collect();
                    source += &format!(", '{escaped}'");
                }
                byte => source += &format!(", {}", choose(ARGUMENTS, byte)),
            }
        }
        source += "))\n";
    }
    source.into_bytes()
}

/// Runs the host's text, and replaces it by the result.
fn task(stack: &Stack<'_>) {
    let text = stack.host::<RefCell<Vec<u8>>>();
    if stack.load(&text.take(), b"=fuzz") && stack.protected_call(None) {
        text.replace(stack.string(-1).unwrap_or_default().to_vec());
    }
}

fn finish(machine: &mut Machine) -> Event {
    let cpu = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let mut before = cpu();
    let mut time = Duration::ZERO;
    let mut event = machine.start(task, 1);
    loop {
        let (steps, slice_time) = machine.slice();
        time += slice_time;
        assert!(cpu() - before < MAX_SLICE_CPU, "a loop is not metered");
        assert!(steps <= SLICE_STEPS && time <= MAX_TIME + TICK && machine.used_bytes() <= MEMORY_BYTES);
        if event != Event::Paused {
            return event;
        }
        before = cpu();
        event = machine.resume();
    }
}
