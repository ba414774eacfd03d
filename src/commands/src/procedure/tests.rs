//! Drives the commands of the table with hostile sizes, and measures each slice. The arguments come from the syntax of each row.

mod long_members;
mod many_members;
mod memory;
mod model;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use generation_proto::Limits;
use generation_proto::collection::Query;
use generation_proto::placement::{Placement, Routing};

use self::model::Model;
use super::program::{Asks, ProgramWriter, Unit, UnitResult};
use super::{Access, Draft as _, Runner, Setting, query};
use crate::collections::pace::SLICE_WORK;
use crate::command::syntax::Argument;
use crate::command::{Command, Kind};
use crate::parser::OwnedArgs;
use crate::script::Script;
use crate::value::Protocol;

/// The work that one piece may ask of the store: a slice, and the batch that ends it.
const PIECE_WORK: usize = SLICE_WORK * 3 / 2;

/// The groups of commands that have a key of the same name.
const GROUPS: [&str; 7] = ["hash", "set", "sorted-set", "list", "stream", "geo", "hyperloglog"];

/// So many elements or arguments of so many bytes.
#[derive(Debug, Clone, Copy)]
struct Size {
    count: usize,
    len: usize,
}

const MANY: Size = Size { count: 3_000, len: 8 };
const LONG: Size = Size { count: 48, len: 60_000 };

impl Size {
    fn text(self, number: usize) -> Vec<u8> {
        let mut text = format!("{number:08}").into_bytes();
        text.resize(self.len, b'x');
        text
    }
}

fn words(line: &str) -> OwnedArgs {
    line.split(' ').map(str::as_bytes).collect()
}

fn shown(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(60)].escape_ascii().to_string()
}

struct Bench {
    runner: Runner,
    model: Model,
    /// Of the last unit.
    slices: usize,
    /// The work of handling one element, where that is much.
    element_work: usize,
}

impl Bench {
    /// Its clock stands still.
    fn new() -> Self {
        let start = clock::start();
        Self {
            runner: Runner::new(Rc::new(move || start), 1),
            model: Model::default(),
            slices: 0,
            element_work: 0,
        }
    }

    /// It has a key for each group, and two strings. All entries of the stream but the last are pending.
    fn filled(size: Size) -> Self {
        let mut bench = Self::new();
        let texts = || (0..size.count).map(|number| size.text(number));
        for (head, before) in [
            ("hset hash", ""),
            ("sadd set", ""),
            ("zadd sorted-set", "1"),
            ("rpush list", ""),
        ] {
            let mut args = words(head);
            for text in texts() {
                if !before.is_empty() {
                    args.push(before.as_bytes());
                }
                for _ in 0..=usize::from(head.starts_with("hset")) {
                    args.push(&text);
                }
            }
            bench.run(&args);
        }
        for (number, text) in texts().enumerate() {
            let mut args = words(&format!("xadd stream {} field", number + 1));
            args.push(&text);
            bench.run(&args);
        }
        bench.run(&words("xgroup create stream group 0"));
        bench.run(&words(&format!(
            "xreadgroup group group consumer count {} streams stream >",
            size.count - 1
        )));
        bench.run(&words("setbit string 4000000 1"));
        assert_eq!(bench.run(&words("setbit short 16000 1")), b":0\r\n");
        bench.run(&words("pfadd hyperloglog a"));
        let mut places = words("geoadd geo");
        for text in texts() {
            for word in [b"1", b"1", &text[..]] {
                places.push(word);
            }
        }
        bench.run(&places);
        bench
    }

    fn run(&mut self, args: &OwnedArgs) -> Vec<u8> {
        let mut unit = Unit::command(0);
        unit.add_command(Command::of(args.args()).unwrap(), args.args());
        self.run_unit(&unit, args, usize::MAX).unwrap()
    }

    /// Runs a command from a script, which returns the length of its reply.
    fn run_in_script(&mut self, line: &str) -> Vec<u8> {
        let source = "local reply = redis.call(unpack(ARGV)) return type(reply) == 'number' and reply or #reply";
        let mut unit = Unit::command(0);
        let args = words(&format!("eval - 0 {line}"));
        unit.add_script(
            Command::Eval,
            args.args(),
            Arc::new(Script::new(source.as_bytes()).unwrap()),
        );
        self.run_unit(&unit, &args, usize::MAX).unwrap()
    }

    /// Checks every slice. Returns the reply, unless the unit was cancelled after `most` slices.
    fn run_unit(&mut self, unit: &Unit, args: &OwnedArgs, most: usize) -> Option<Vec<u8>> {
        let name: Vec<_> = args.args().iter().take(8).map(shown).collect();
        let mut program = ProgramWriter::default();
        program.add(unit, true);
        let routing = Routing {
            placement: Placement::new([Some(1); 16]),
            ..Routing::default()
        };
        let mut run = self.runner.start(
            program.finish(Protocol::Resp2, Asks::default()).into(),
            Some(1),
            (Limits::default(), routing),
            1_000,
        );
        for slice in 1..=most {
            let before = self.runner.work();
            let finished = self.runner.advance(&mut run, &mut self.model);
            let counted = self.runner.work() - before;
            let done = self.model.work.take();
            let reply = finished.map(|finished| match UnitResult::take(&mut &finished.results[..]) {
                Some(UnitResult::Reply(reply)) => reply.to_vec(),
                other => panic!("{name:?}: {other:?}"),
            });
            // The arguments are read once, and the reply is copied once. A stream's entry is one element.
            let copied = if slice == 1 || reply.is_some() {
                args.size() / 4
            } else {
                0
            } + reply.as_ref().map_or(0, |reply| reply.len() / 8);
            let is_one_element = args.args().at(0) == b"xadd";
            assert!(
                done <= PIECE_WORK || is_one_element,
                "{name:?}: {done} in slice {slice}"
            );
            assert!(done <= 2 * counted, "{name:?}: only {counted} of {done} are counted");
            assert!(
                counted <= PIECE_WORK + copied + self.element_work || !unit.scripts.is_empty(),
                "{name:?}: {counted} in slice {slice}"
            );
            if reply.is_some() {
                self.slices = slice;
                return reply;
            }
        }
        None
    }

    /// Runs a read as a query, and checks its work. Returns whether it asks to be sent as a procedure.
    fn query(&mut self, command: Command, args: &OwnedArgs) -> bool {
        let [program, buffer] = &mut [Vec::new(), Vec::new()];
        let program = query::program(args.args(), Protocol::Resp2, program);
        let mut buffers = query::Buffers::default();
        let read = Query::new(command.keys(args.args()), program, buffer);
        let keys: Vec<_> = read.keys().map(|key| (0, key, Access::Read)).collect();
        let setting = Setting {
            max_long_len: 0,
            budget_bytes: u64::MAX,
            free_bytes: usize::MAX,
            database: 0,
            unix_ms: 1_000,
            limits: Limits::default(),
            seed: 1,
        };
        let mut counted = 0;
        let answer = &mut |keys: &mut dyn super::Keyspace| {
            counted = query::answer(&read, keys, setting, &mut buffers).unwrap().work;
        };
        self.model.with_keys(&keys, answer).unwrap();
        let done = self.model.work.take().saturating_sub(20 * keys.len());
        assert!(
            done <= PIECE_WORK && done <= 2 * counted + 100,
            "{command:?}: {done}, counted as {counted}"
        );
        query::is_long(buffers.body())
    }
}

/// Makes the arguments of one call.
struct Generator {
    size: Size,
    /// The key that the command's group has.
    key: &'static str,
    /// Which of several choices it takes; 0 also leaves out all that is optional.
    variant: usize,
    /// How often it repeats what may be repeated.
    repeats: usize,
    args: OwnedArgs,
}

impl Generator {
    fn add(&mut self, argument: &Argument, number: usize) {
        let is_left_out =
            argument.token.is_some_and(|token| token != "ALPHA") && self.variant != 1 + argument.name.len() % 2;
        if argument.is_optional && (self.variant == 0 || is_left_out) && !argument.is_repeated {
            return;
        }
        for again in 0..if argument.is_repeated { self.repeats } else { 1 } {
            if let Some(token) = argument.token.filter(|_| again == 0 || argument.repeats_token) {
                self.args.push(token.as_bytes());
            }
            match argument.kind {
                "pure-token" => {}
                "oneof" => self.add(&argument.parts[self.variant % argument.parts.len()], number + again),
                "block" => argument.parts.iter().for_each(|part| self.add(part, number + again)),
                _ => self.args.push(&self.value(argument, number + again)),
            }
        }
    }

    /// Ranges take all or nearly all, and counts have no end.
    fn value(&self, argument: &Argument, number: usize) -> Vec<u8> {
        let name = self.args.args().at(0);
        let is_lexical = name.windows(3).any(|part| part == b"lex");
        let is_stream = self.key == "stream";
        let text = match (argument.kind, argument.name.as_str()) {
            ("key", "destination" | "newkey") => "other",
            ("key", _) if name.starts_with(b"sort") => "set",
            ("key", _) if name == b"lcs" => "short",
            ("key", _) => self.key,
            (_, "numkeys" | "numfields" | "numids") => return self.repeats.to_string().into(),
            (_, "min" | "start") if is_lexical || is_stream => "-",
            (_, "max" | "end") if is_lexical || is_stream => "+",
            (_, "id") if name == b"xadd" => "*",
            (_, "id") if name == b"xreadgroup" && self.variant == 0 => ">",
            (_, "id") if name.starts_with(b"xread") => "0",
            (_, "id") => return (number + 1).to_string().into(),
            (_, "min") => "-inf",
            (_, "max") => "inf",
            (_, "stop" | "end") => "-2",
            (_, "count") if self.variant == 2 && name.windows(4).any(|part| part == b"rand") => "-20000",
            (_, "count" | "last-id") => return (self.size.count - 1 + usize::from(is_stream) * 9).to_string().into(),
            (_, "start" | "cursor" | "min-idle-time" | "threshold" | "ttl" | "length" | "limit") => "0",
            (_, "group" | "consumer") => &argument.name,
            (_, "encoding") => "i64",
            (_, "pattern") => "*x*1",
            (_, "radius" | "width" | "height") => "1000",
            ("integer" | "double", _) | (_, "offset") => "1",
            _ => return self.size.text(number),
        };
        text.into()
    }
}

/// Slices after which a generated call is cancelled, to keep the test short.
const MOST_SLICES: usize = 16;

fn every_command_works_in_short_pieces(size: Size) {
    let mut bench = Bench::filled(size);
    let mut failed = BTreeSet::new();
    let mut sliced = BTreeSet::new();
    let filled = bench.model.clone();
    for &command in Command::ALL {
        let spec = command.spec();
        if !matches!(spec.kind, Kind::Read | Kind::Write) {
            continue;
        }
        let arguments = spec.documents().0;
        let mut seen = BTreeSet::new();
        let mut has_worked = false;
        for (variant, repeats) in [(0, 2), (1, 2), (2, 2), (0, size.count)] {
            let key = GROUPS
                .into_iter()
                .find(|group| *group == spec.group)
                .unwrap_or("string");
            let mut generator = Generator {
                size,
                key,
                variant,
                repeats,
                args: words(spec.name),
            };
            for argument in &arguments {
                generator.add(argument, 0);
            }
            let args = generator.args;
            if !seen.insert(args.args().iter().map(shown).collect::<Vec<_>>()) {
                continue;
            }
            bench.model = filled.clone();
            let is_query = spec.kind == Kind::Read && spec.handler.is_some() && args.args().len() <= 1_024;
            if is_query && bench.query(command, &args) {
                sliced.insert(spec.name);
            }
            let mut unit = Unit::command(0);
            unit.add_command(command, args.args());
            let reply = bench.run_unit(&unit, &args, MOST_SLICES);
            if reply.is_none() || bench.slices > 1 {
                sliced.insert(spec.name);
            }
            let error = reply
                .filter(|reply| reply.starts_with(b"-"))
                .map(|reply| String::from_utf8(reply).unwrap());
            let is_refused = error.as_ref().is_some_and(|error| error.contains("changed nothing"));
            // Only a draw with repetitions can ask for more than its key holds.
            assert!(!is_refused || spec.name.contains("rand"), "{}: {error:?}", spec.name);
            has_worked |= error.is_none();
        }
        failed.extend((!has_worked && spec.handler.is_some()).then_some(spec.name));
    }
    // The generator knows no numbers in fields, no payloads and no arguments of subcommands.
    let expected = ["hincrby", "hincrbyfloat", "restore", "xgroup", "xinfo"];
    assert!(failed.iter().all(|name| expected.contains(name)), "{failed:?}");
    assert!(sliced.len() >= 40, "{sliced:?}");
}

#[test]
fn every_command_works_in_short_pieces_on_many_elements() {
    every_command_works_in_short_pieces(MANY);
}

#[test]
fn every_command_works_in_short_pieces_on_long_elements() {
    every_command_works_in_short_pieces(LONG);
}

#[test]
fn a_value_of_any_type_is_dumped_and_restored_in_slices() {
    for size in [MANY, LONG] {
        let mut bench = Bench::filled(size);
        for key in GROUPS {
            let dumped = bench.run(&words(&format!("dump {key}")));
            let start = dumped.iter().position(|byte| *byte == b'\n').unwrap() + 1;
            let mut args = words("restore other 0");
            args.push(&dumped[start..dumped.len() - 2]);
            args.push(b"replace");
            assert_eq!(bench.run(&args), b"+OK\r\n");
            assert!(bench.slices > 1 || matches!(key, "list" | "hyperloglog"), "{key}");
            assert!(bench.run(&words("dump other")) == dumped, "{key}");
        }
    }
}

#[test]
fn long_commands_of_a_script_pause_it_and_give_their_whole_reply() {
    let mut bench = Bench::filled(MANY);
    let repeated = |head: &str, part: &str, count| words(&format!("{head}{}", format!(" {part}").repeat(count)));
    bench.run(&repeated("rpush long", "a b", 40_000));
    let pairs: Vec<_> = (0..20_000).map(|number| format!("k{number} v")).collect();
    bench.run(&words(&format!("mset {}", pairs.join(" "))));
    for (line, expected) in [
        ("lrange long 0 -1", 80_000),
        ("lpos long b count 0", 40_000),
        ("lrem long -1500 a", 1_500),
        ("lrem long 0 a", 38_500),
        ("lpop long 50000", 40_000),
        ("keys k1999?", 10),
        ("dbsize", 20_009),
        ("zunionstore other 2 set sorted-set", 3_000),
        ("sort set by k* get # get hash->* limit 0 2000", 4_000),
        ("geosearch geo fromlonlat 1 1 byradius 1 km withcoord", 3_000),
        ("zinterstore other 2 other set", 3_000),
        ("zremrangebyrank other 1 -2", 2_998),
        ("xpending stream group - + 5000", 2_999),
        ("xinfo stream stream full count 0", 18),
        ("xgroup delconsumer stream group consumer", 2_999),
        ("flushdb", 0),
    ] {
        assert_eq!(
            shown(&bench.run_in_script(line)),
            format!(":{expected}\\r\\n"),
            "{line}"
        );
        assert!(bench.slices > 1, "{line}");
    }
    assert_eq!(bench.run(&words("dbsize")), b":0\r\n");
}

#[test]
fn a_procedure_ends_with_a_script_that_has_paused_for_lack_of_time() {
    let start = clock::start();
    let readings = std::cell::Cell::new(0);
    let clock = move || start + std::time::Duration::from_millis(2) * readings.replace(readings.get() + 1);
    let mut runner = Runner::new(Rc::new(clock), 1);
    let mut model = Model::default();
    let mut program = ProgramWriter::default();
    let script = Script::new(b"redis.call('rpush', 'a', 1) return redis.call('rpush', 'a', 2)").unwrap();
    let mut unit = Unit::command(0);
    unit.add_script(Command::Eval, words("eval - 0").args(), Arc::new(script));
    program.add(&unit, true);
    program.add(&unit, true);
    let program = program.finish(Protocol::Resp2, Asks::default());
    let slot = generation_proto::slot::slot_of(b"a");
    let mut run = runner.start(program.into(), Some(slot), Default::default(), 1_000);
    assert!(runner.advance(&mut run, &mut model).is_none());
    let finished = (0..100).find_map(|_| runner.advance(&mut run, &mut model)).unwrap();
    assert_eq!(finished.units, 1);
    assert_eq!(
        UnitResult::take(&mut &finished.results[..]),
        Some(UnitResult::Reply(b":2\r\n"))
    );
}

#[test]
fn a_command_with_more_keys_than_are_open_at_once_sees_each() {
    let mut bench = Bench::new();
    let numbers = 0..200;
    for number in numbers.clone() {
        bench.run(&words(&format!("sadd s{number} all m{number}")));
    }
    bench.run(&words("rpush l150 found"));
    let keys = |head: &str| {
        numbers
            .clone()
            .map(|number| format!("{head}{number}"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(bench.run(&words(&format!("sunionstore s7 {}", keys("s")))), b":201\r\n");
    assert_eq!(
        bench.run(&words(&format!("sinter {}", keys("s")))),
        b"*1\r\n$3\r\nall\r\n"
    );
    assert_eq!(
        bench.run(&words(&format!("blpop {} 0", keys("l")))),
        b"*2\r\n$4\r\nl150\r\n$5\r\nfound\r\n"
    );
}

#[test]
fn streams_share_a_reply_and_none_starves() {
    let mut bench = Bench::new();
    bench.element_work = (3 << 20) / 8;
    for (key, count, len) in [
        ("bulk", 100, 50_000),
        ("urgent", 1, 1),
        ("a", 1, 3 << 20),
        ("b", 1, 3 << 20),
    ] {
        let mut args = words(&format!("xadd {key} * field"));
        args.push(&vec![b'x'; len]);
        for _ in 0..count {
            bench.run(&args);
        }
        bench.run(&words(&format!("xgroup create {key} group 0")));
    }
    let has = |reply: &[u8], key: &str| {
        let head = format!("\r\n{key}\r\n*1\r\n");
        [&reply[..32], &reply[reply.len() - 100..]]
            .iter()
            .any(|end| end.windows(head.len()).any(|part| part == head.as_bytes()))
    };
    for line in [
        "xread streams bulk urgent 0 0",
        "xreadgroup group group c streams bulk urgent > >",
    ] {
        assert!(has(&bench.run(&words(line)), "urgent"), "{line}");
    }
    while bench.run(&words("xreadgroup group group c streams bulk >")) != b"*-1\r\n" {}
    assert!(has(
        &bench.run(&words("xreadgroup group group c streams bulk urgent 0 0")),
        "urgent"
    ));
    let turns: BTreeSet<_> = (0..12)
        .map(|_| has(&bench.run(&words("xread streams a b 0 0")), "a"))
        .collect();
    assert_eq!(turns.len(), 2);
}

#[cfg(test)]
mod clock {
    use std::time::Instant;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    pub(super) fn start() -> Instant {
        Instant::now()
    }
}
