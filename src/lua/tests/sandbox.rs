//! Hostile scripts: each ends, is paused on the way, and leaves nothing behind. The clock stands still, so steps alone bound them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_lua::{Clock, Event, MAX_STEPS, MAX_TIME, MEMORY_BYTES, Machine, SLICE_STEPS, Stack};

/// A script's source, which the task replaces by its result or error.
type Text = RefCell<String>;

fn task(stack: &Stack<'_>) {
    let source = stack.host::<Text>().take();
    if stack.load(source.as_bytes(), b"=test") {
        stack.protected_call(None);
    }
    let result = String::from_utf8_lossy(stack.string(-1).unwrap_or_default());
    stack.host::<Text>().replace(result.into_owned());
}

struct Sandbox {
    machine: Machine,
    text: Rc<Text>,
}

#[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
fn clock(elapsed: impl Fn() -> Duration + 'static) -> Clock {
    let start = Instant::now();
    Rc::new(move || start + elapsed())
}

impl Sandbox {
    fn new() -> Self {
        Self::with_clock(clock(|| Duration::ZERO))
    }

    fn with_clock(clock: Clock) -> Self {
        let text = Rc::<Text>::default();
        let machine = Machine::new(clock, Rc::clone(&text) as _, |_| {}).unwrap();
        Self { machine, text }
    }

    fn start(&mut self, source: &str) -> Event {
        self.text.replace(source.to_owned());
        self.machine.start(task, 1)
    }

    /// The script's result or error, or why it was stopped.
    fn run(&mut self, source: &str) -> String {
        let mut event = self.start(source);
        loop {
            assert!(self.machine.slice().0 < SLICE_STEPS + 20_000 && self.machine.used_bytes() <= MEMORY_BYTES);
            match event {
                Event::Paused | Event::Waiting => event = self.machine.resume(),
                Event::Stopped(reason) => return reason,
                Event::Done => return self.text.take(),
            }
        }
    }
}

fn assert_ends(cases: &[(&str, &str)]) {
    for (source, expected) in cases {
        let result = Sandbox::new().run(source);
        assert!(
            result.contains(expected),
            "{source}: {}",
            result.chars().take(200).collect::<String>()
        );
    }
}

/// Asserts that an operation, which is one instruction or call, is paused before it ends.
fn assert_is_paused_inside(setup: &str, operation: &str) {
    let slices = |source: &str| {
        let mut sandbox = Sandbox::new();
        let mut event = sandbox.start(source);
        let mut count = 0;
        while event == Event::Paused && count < 12 {
            (event, count) = (sandbox.machine.resume(), count + 1);
        }
        (event, count)
    };
    let (event, before) = slices(&format!("{setup} return 'done'"));
    assert!(event == Event::Done && before < 12, "{setup}: {event:?}");
    assert!(slices(&format!("{setup} {operation}")).1 > before, "{operation}");
}

/// A table whose length is 2^29.
fn sparse() -> String {
    let fields: Vec<_> = (0..30).rev().map(|power| format!("[{}] = 1", 1 << power)).collect();
    format!("local t = {{{}}}", fields.join(", "))
}

#[test]
fn endless_scripts_are_stopped() {
    let steps = &format!("{MAX_STEPS} steps")[..];
    assert_ends(&[
        ("while true do pcall(function() while true do end end) end", steps),
        ("xpcall(error, function() while true do end end)", steps),
        (
            "coroutine.wrap(function() local function f() return f() end f() end)()",
            steps,
        ),
        (&format!("{} table.remove(t, 1)", sparse()), steps),
        ("local s = 'x' while true do s = s .. s end", "64 MiB"),
        (
            "local t repeat t = {t, t, t, t, t, t, t, t, t, t, t, t} until false",
            "64 MiB",
        ),
        ("return pcall(string.rep, 'x', 2^63)", "64 MiB"),
        (
            "local s = ('x'):rep(1e6) return cjson.encode({s:gsub('.', s)})",
            "64 MiB",
        ),
        (
            "local s = ('-'):rep(1e6) return load(function() return s end)",
            "64 MiB",
        ),
        ("while true do cjson.new() end", "instances"),
    ]);
}

#[test]
fn loops_of_the_table_library_are_paused() {
    for operation in [
        "table.remove(t, 1)",
        "table.insert(t, 1, 1)",
        "table.insert({}, -2^31, 1)",
    ] {
        assert_is_paused_inside(&sparse(), operation);
    }
    let list = "local t = {} for i = 1, 1e5 do t[i] = i end";
    assert_is_paused_inside(list, "table.sort(t)");
    assert_is_paused_inside(list, "table.concat(t)");
}

#[test]
fn loops_of_the_string_library_are_paused() {
    for operation in [
        "s:find('.-.-.-b')",
        "s:find(s:sub(5e4) .. 'b', 1, true)",
        "s:match('(.*)%1b')",
        "s:gsub('%baz', '')",
        "s:gmatch('[' .. ('b'):rep(1e4) .. ']')()",
        "s:gsub('', ('%1'):rep(1e3))",
    ] {
        assert_is_paused_inside("local s = ('a'):rep(1e5)", operation);
    }
    assert_is_paused_inside("local s = ('a'):rep(2e7)", "s:upper()");
}

#[test]
fn loops_of_the_added_libraries_are_paused() {
    let tree = "local t = {} for i = 1, 15 do t = {t, t, t, t} end";
    assert_is_paused_inside(tree, "cjson.encode(t)");
    assert_is_paused_inside(tree, "cmsgpack.pack(t)");
    assert_is_paused_inside("cjson.encode_sparse_array(false, 0)", "cjson.encode({[2^31 - 1] = 1})");
    for operation in ["cjson.decode(s)", "cjson.encode(s)", "struct.size(s)"] {
        assert_is_paused_inside("local s = (' '):rep(5e6)", operation);
    }
    assert_is_paused_inside(
        r"local s = '\221\255\255\255\255' .. (' '):rep(1e6)",
        "cmsgpack.unpack(s)",
    );
}

#[test]
fn single_instructions_are_paused() {
    assert_is_paused_inside(r"local a = ('\0'):rep(1e6) local b = a .. 'b'", "return a < b");
    assert_is_paused_inside("local t = {} for i = 1, 2^17 do t[-i] = i end", "t.resize = true");
    // These keys are spread over a table of 2^12 nodes, and all collide in one of 2^13.
    let colliding =
        "local t = {} for i = 1, 2^12 do t[struct.unpack('d', struct.pack('I4I4', i * 8191, 2^30))] = i end";
    assert_is_paused_inside(colliding, "t.resize = true");
    assert_is_paused_inside(
        "local t = {} for i = 1, 1e5 do t[i] = {} end",
        "collectgarbage() collectgarbage()",
    );
    assert_is_paused_inside("local s = 'return a' .. (' and a'):rep(2e3)", "loadstring(s)");
}

#[test]
fn strings_that_differ_in_a_few_bytes_at_any_place_do_not_collide() {
    // Around the ends of the hash's words, blocks and pieces.
    for (before, after) in [
        (0, 26),
        (0, 27),
        (27, 0),
        (1, 994),
        (29, 966),
        (500, 495),
        (995, 0),
        (16_382, 9),
    ] {
        let source = format!(
            "local before, after, seen = ('x'):rep({before}), ('y'):rep({after}), {{}}
            for i = 1, 1500 do seen[before .. (10000 + i) .. after] = i end
            for i = 1, 1500 do assert(seen[before .. (10000 + i) .. after] == i) end
            return 'done'"
        );
        let mut sandbox = Sandbox::new();
        let mut event = sandbox.start(&source);
        let mut steps = 0;
        while event == Event::Paused {
            steps += sandbox.machine.slice().0;
            event = sandbox.machine.resume();
        }
        steps += sandbox.machine.slice().0;
        assert_eq!((event, sandbox.text.take()), (Event::Done, "done".to_owned()));
        // One chain would add over a million links to each loop.
        let linear = 3_000 * (250 + (before + after) / 16);
        assert!(steps < linear, "{before} and {after} bytes around: {steps} steps");
    }
}

#[test]
fn a_long_string_is_one_value_however_it_is_made_and_whenever_it_is_collected() {
    let source = format!(
        "local t = {{{long} = 1}}
        for i = 1, 2000 do
          local made = {{('k'):rep(40), ('k'):rep(20) .. ('k'):rep(20), ('K'):rep(41):lower():sub(2), cjson.decode('\"{long}\"')}}
          for _, key in ipairs(made) do assert(t[key] == 1 and key == '{long}') end
          assert((i .. made[1]):sub(-40) == made[1])
          if i % 100 == 0 then collectgarbage() end
        end
        return 'done'",
        long = "k".repeat(40)
    );
    assert_ends(&[(&source, "done")]);
}

#[test]
fn time_bounds_slow_steps_and_pauses_do_not_count() {
    let elapsed = Rc::new(Cell::new(Duration::ZERO));
    let read = Rc::clone(&elapsed);
    let mut sandbox = Sandbox::with_clock(clock(move || read.replace(read.get() + Duration::from_millis(1))));
    let mut event = sandbox.start("while true do end");
    let mut slices = 1;
    while event == Event::Paused {
        elapsed.set(elapsed.get() + Duration::from_secs(1));
        (event, slices) = (sandbox.machine.resume(), slices + 1);
    }
    assert_eq!(
        (event, slices),
        (Event::Stopped(format!("it exceeded {MAX_TIME:?}")), 126)
    );
}

#[test]
fn garbage_does_not_count_against_the_memory() {
    assert_ends(&[(
        "collectgarbage('stop') local s = ('x'):rep(8e6) for i = 1, 20 do local t = s .. i end return 'done'",
        "done",
    )]);
}

#[test]
fn the_deepest_nesting_fits_the_native_stack() {
    let deepest = [
        (
            "cjson.decode_max_depth(1e9) cjson.decode(('{\"a\":'):rep(1e5))",
            "too many nested",
        ),
        (
            "cjson.encode_max_depth(1e9) local t = {} t.a = t cjson.encode(t)",
            "excessive nesting",
        ),
        (r"cmsgpack.unpack(('\145'):rep(1e5))", "nests deeper"),
        ("string.match(('a'):rep(1e5), ('a*'):rep(1e5))", "too complex"),
        ("error(select(2, loadstring(('('):rep(1e5))))", "too many syntax levels"),
    ];
    for (body, expected) in deepest {
        let source = format!(
            "local n = 0 local function f() n = n + 1 if n < 190 then string.gsub('a', 'a', f) else {body} end end f()"
        );
        assert_ends(&[(&source, expected)]);
    }
    assert_ends(&[
        ("local function f() return 1 + f() end f()", "stack overflow"),
        ("local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
        ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
        (
            "local function f() return select(2, xpcall(f, f)) end return f()",
            "error",
        ),
    ]);
}

/// The faults that `docs/design/lua.md` lists.
#[test]
fn published_faults_are_harmless() {
    let parameters: Vec<_> = (0..190).map(|number| format!("p{number}")).collect();
    let vararg = format!(
        "local function f({}, ...) return 'done' end return coroutine.wrap(f)()",
        parameters.join(",")
    );
    assert_ends(&[
        ("return {unpack({}, 0, 2147483647)}", "too many results"),
        ("return {unpack({}, -2147483648, 2147483647)}", "too many results"),
        ("return {unpack({}, -2, 2147483647)}", "too many results"),
        ("return unpack({[-2^31] = 'done', 1, 2}, -2^31, -2^31)", "done"),
        ("return unpack({[2^31 - 1] = 'done'}, 2^31 - 1, 2^31 - 1)", "done"),
        (&vararg, "done"),
        ("return select(2, loadstring(string.dump(function() end)))", "char(27)"),
        (
            "local s = string.dump(function() end) return select(2, load(function() local t = s s = nil return t end))",
            "char(27)",
        ),
        (
            "local n = 0 return select(2, load(function() collectgarbage() n = n + 1 return n < 3 and '(' or nil end))",
            "(load):1:",
        ),
        (
            "local s = ('='):rep(1e5) return loadstring('return [' .. s .. '[done]' .. s .. ']')()",
            "done",
        ),
        ("return bit.tohex(65535, -2^31)", "0000FFFF"),
        ("struct.pack('>I2147483648', 10)", "overflow"),
        ("struct.unpack('bc0', '\\255')", "too short"),
        ("struct.unpack('f', 'abcd', -3)", "too short"),
        ("struct.unpack(('b'):rep(1e4), ('x'):rep(1e4))", "stack overflow"),
        ("cmsgpack.unpack(('x'):rep(1e4))", "stack overflow"),
        (r"cmsgpack.unpack('\219\255\255\255\255')", "Missing bytes"),
        ("return #cmsgpack.pack(('x'):rep(7990):byte(1, -1))", "7990"),
        ("return #(''):rep(2^31 - 1)", "0"),
    ]);
}

#[test]
fn a_script_reaches_neither_the_host_nor_later_scripts() {
    let mut sandbox = Sandbox::new();
    for name in "os io debug package require loadfile dofile getfenv setfenv newproxy print".split(' ') {
        assert!(
            sandbox
                .run(&format!("return {name}"))
                .contains("nonexistent global variable"),
            "{name}"
        );
    }
    // Tries every way to write, on every table that can be reached.
    let attack = "local seen, count = {}, 0
        local function visit(t)
          if type(t) ~= 'table' or seen[t] then return end
          seen[t], count = true, count + 1
          for _, write in ipairs({function() t.leak = 1 end, function() rawset(t, 'leak', 1) end,
              function() table.insert(t, 1) end, function() setmetatable(t, nil) end}) do
            assert(select(2, pcall(write)):find('readonly table'))
          end
          visit(getmetatable(t))
          for key, value in pairs(t) do
            assert(not pcall(function() t[key] = nil end))
            visit(value) visit(rawget(t, key)) visit(getmetatable(value))
          end
        end
        visit(_G) visit(getmetatable('')) return count";
    assert_eq!(sandbox.run(attack), "11");
    assert!(sandbox.run("loadstring('leak = 1')()").contains("readonly table"));
    assert_eq!(
        sandbox.run("cjson.encode_number_precision(1) return cjson.encode(1.25)"),
        "1"
    );
    assert_eq!(sandbox.run("return cjson.encode(1.25)"), "1.25");
}
