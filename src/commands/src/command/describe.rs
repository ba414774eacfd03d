//! `COMMAND`, which reports the [rows](super::table) in the forms of Redis 7.

use super::keys::Keys;
use super::syntax::Argument;
use super::tips::Subcommand;
use super::{Command, Flags, Kind, Price, Spec};
use crate::collections::Access;
use crate::parser::Args;
use crate::value::{Error, Value};
use crate::word::Word;

/// Arguments of `COMMAND INFO` and `COMMAND DOCS`.
const MAX_NAMES: usize = 1_024;

type Fields = Vec<(&'static str, Value<'static>)>;

/// The reply to `COMMAND` and its subcommands.
pub fn describe(args: Args<'_>) -> Result<Value<'static>, Error> {
    let all = Command::ALL.iter().copied();
    let named = args.from(2).map(Command::find);
    let documented = |command: Command| [Value::bulk(command.spec().name), documents(command.spec())];
    Ok(match (Word::new(args.get(1).unwrap_or(b"info")).as_str(), args.len()) {
        ("info", ..=2) => Value::Array(all.map(|command| information(command, None)).collect()),
        ("info", ..=MAX_NAMES) => Value::Array(args.from(2).map(|name| look_up(name).unwrap_or(Value::Nil)).collect()),
        ("docs", 2) => Value::Map(all.flat_map(documented).collect()),
        ("docs", ..=MAX_NAMES) => Value::Map(named.flatten().flat_map(documented).collect()),
        ("count", 2) => Value::count(all.len()),
        ("list", 2) => Value::Array(all.map(|command| Value::bulk(command.spec().name)).collect()),
        ("getkeys", 3..) => keys(args.without(2), |key, _| Value::bulk(key))?,
        ("getkeysandflags", 3..) => keys(args.without(2), |key, flags| {
            Value::Array(vec![Value::bulk(key), flags])
        })?,
        (name @ ("info" | "docs" | "count" | "list" | "getkeys" | "getkeysandflags"), _) => {
            return Err(Error::arity(&format!("command|{name}")));
        }
        _ => return Err(Error::subcommand(args.at(1))),
    })
}

fn keys(args: Args<'_>, show: fn(&[u8], Value<'static>) -> Value<'static>) -> Result<Value<'static>, Error> {
    let command = Command::find(args.at(0)).ok_or(Error::new("ERR Invalid command specified"))?;
    if command.spec().keys == Keys::None {
        return Err(Error::new("ERR The command has no key arguments"));
    }
    if !command.takes(args.len()) {
        return Err(Error::new("ERR Invalid number of arguments specified for command"));
    }
    let keys = command.keys(args).enumerate();
    let shown = keys.map(|(place, key)| show(key, key_flags(command.spec(), place == 0)));
    Ok(Value::Array(shown.collect()))
}

fn map(fields: Fields) -> Value<'static> {
    let pairs = fields.into_iter().flat_map(|(name, value)| [Value::bulk(name), value]);
    Value::Map(pairs.collect())
}

/// The words whose condition holds.
fn words(words: &[(bool, &'static str)]) -> Value<'static> {
    let chosen = words.iter().filter(|(holds, _)| *holds);
    Value::Set(chosen.map(|(_, word)| Value::status(word)).collect())
}

/// The row of a command, or of a subcommand such as `script|load`.
fn look_up(name: &[u8]) -> Option<Value<'static>> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let command = Command::find(parts.next()?)?;
    let Some(verb) = parts.next() else {
        return Some(information(command, None));
    };
    let mut subcommands = command.spec().subcommands.iter();
    let found = subcommands.find(|(name, ..)| verb.eq_ignore_ascii_case(name.as_bytes()))?;
    Some(information(command, Some(*found)))
}

fn information(command: Command, subcommand: Option<Subcommand>) -> Value<'static> {
    let spec = command.spec();
    let (first, last, step) = match spec.keys {
        Keys::None | Keys::Counted | Keys::CountedFirst | Keys::CountedPairs | Keys::Streams => (0, 0, 0),
        Keys::First | Keys::FirstTwice | Keys::FirstAndCounted | Keys::FirstAndSorted | Keys::FirstAndNearby => {
            (1, 1, 1)
        }
        Keys::Second => (2, 2, 1),
        Keys::FromSecond => (2, -1, 1),
        Keys::AllButLast => (1, -2, 1),
        Keys::Two => (1, 2, 1),
        Keys::All => (1, -1, 1),
        Keys::Pairs => (1, -1, 2),
    };
    let writes = spec.kind == Kind::Write || spec.has(Flags::FLUSHES);
    let reads = spec.kind == Kind::Read || (spec.has(Flags::KEYSPACE) && !writes);
    let is_fast = spec.price != Price::Long;
    let blocks = spec.blocking.is_some();
    let flags = words(&[
        (writes, "write"),
        (reads, "readonly"),
        (spec.has(Flags::GROWS), "denyoom"),
        (command.publishes() || command.subscribes(), "pubsub"),
        (!spec.has(Flags::IN_SCRIPTS), "noscript"),
        (blocks, "blocking"),
        (is_fast && !blocks, "fast"),
        (spec.has(Flags::ANONYMOUS), "no_auth"),
        (!spec.has(Flags::IN_BLOCKS) && !spec.has(Flags::ENDS_BLOCK), "no_multi"),
        (spec.keys.are_movable(), "movablekeys"),
    ]);
    let family = match spec.group {
        "generic" => "@keyspace".to_owned(),
        "transactions" => "@transaction".to_owned(),
        "server" | "cluster" | "sentinel" => String::new(),
        group => format!("@{}", group.replace('-', "")),
    };
    let speed = if is_fast && !blocks { "@fast" } else { "@slow" };
    let categories = [
        (writes, "@write"),
        (reads, "@read"),
        (!family.is_empty(), &family),
        (true, speed),
        (blocks, "@blocking"),
    ];
    let categories = categories.into_iter().filter(|(holds, _)| *holds);
    let categories = categories.map(|(_, name)| Value::Status(name.to_owned().into()));
    let (name, arity, tips, subcommands) = match subcommand {
        Some((verb, arity, tips)) => (format!("{}|{verb}", spec.name), arity, tips, &[][..]),
        None => (spec.name.to_owned(), spec.arity, spec.tips, spec.subcommands),
    };
    let mut fields = vec![Value::bulk(name), Value::Integer(arity.into()), flags];
    fields.extend([first, last, step].map(Value::Integer));
    let tips = Value::Set(tips.iter().map(|tip| Value::bulk(*tip)).collect());
    let subcommands = subcommands.iter().map(|one| information(command, Some(*one)));
    let specifications = Value::Set(key_specifications(spec, (first, last, step)));
    fields.extend([
        Value::Set(categories.collect()),
        tips,
        specifications,
        Value::Set(subcommands.collect()),
    ]);
    Value::Array(fields)
}

fn key_flags(spec: &Spec, is_first: bool) -> Value<'static> {
    let access = spec.permission.of_key(is_first);
    let is_channel = spec.group == "pubsub";
    words(&[
        (is_channel, "not_key"),
        (!is_channel && access == Access::Read, "RO"),
        (access != Access::Read, "RW"),
        (!is_channel && access != Access::Write, "access"),
        (access != Access::Read, "update"),
    ])
}

/// The first key has a specification of its own where the command needs something else of it than of the others.
fn key_specifications(spec: &Spec, (first, last, step): (i64, i64, i64)) -> Vec<Value<'static>> {
    let typed = |kind: &str, fields: &[(&'static str, i64)]| {
        let fields = fields.iter().map(|(name, number)| (*name, Value::Integer(*number)));
        map(vec![("type", Value::bulk(kind)), ("spec", map(fields.collect()))])
    };
    let index = |at| typed("index", &[("index", at)]);
    let keyword = |word: &str, from| {
        let fields = vec![("keyword", Value::bulk(word)), ("startfrom", Value::Integer(from))];
        map(vec![("type", Value::bulk("keyword")), ("spec", map(fields))])
    };
    let range = |last, step, limit| typed("range", &[("lastkey", last), ("keystep", step), ("limit", limit)]);
    let counted = |step| typed("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", step)]);
    let one = |at| (index(at), range(0, 1, 0));
    let parts = match spec.keys {
        Keys::None => Vec::new(),
        Keys::Counted => vec![(index(2), counted(1))],
        Keys::CountedFirst => vec![(index(1), counted(1))],
        Keys::FirstAndCounted => vec![one(1), (index(2), counted(1))],
        Keys::Streams => vec![(keyword("STREAMS", 1), range(-1, 1, 2))],
        Keys::CountedPairs => vec![(index(1), counted(2))],
        Keys::FirstAndSorted => vec![one(1), (typed("unknown", &[]), typed("unknown", &[]))],
        Keys::FirstAndNearby => vec![
            one(1),
            (keyword("STORE", 5), range(0, 1, 0)),
            (keyword("STOREDIST", 5), range(0, 1, 0)),
        ],
        Keys::Two => vec![one(1), one(2)],
        _ if first == last => vec![one(first)],
        _ if spec.permission.of_key(true) == spec.permission.of_key(false) => {
            vec![(index(first), range(last, step, 0))]
        }
        _ => vec![one(first), (index(first + 1), range(last, step, 0))],
    };
    let specification = |(place, (begin, find))| {
        let flags = key_flags(spec, place == 0);
        map(vec![("flags", flags), ("begin_search", begin), ("find_keys", find)])
    };
    parts.into_iter().enumerate().map(specification).collect()
}

fn documents(spec: &Spec) -> Value<'static> {
    let (arguments, summary) = spec.documents();
    let mut fields = vec![("summary", Value::bulk(summary)), ("group", Value::bulk(spec.group))];
    if !arguments.is_empty() {
        fields.push(("arguments", Value::Array(arguments.into_iter().map(argument).collect())));
    }
    map(fields)
}

fn argument(argument: Argument) -> Value<'static> {
    let mut fields = vec![
        ("name", Value::bulk(argument.name)),
        ("type", Value::bulk(argument.kind)),
    ];
    fields.extend(argument.key.map(|index| ("key_spec_index", Value::count(index))));
    fields.extend(argument.token.map(|token| ("token", Value::bulk(token))));
    if argument.is_optional || argument.is_repeated {
        fields.push((
            "flags",
            words(&[
                (argument.is_optional, "optional"),
                (argument.is_repeated, "multiple"),
                (argument.repeats_token, "multiple_token"),
            ]),
        ));
    }
    if !argument.parts.is_empty() {
        fields.push((
            "arguments",
            Value::Array(argument.parts.into_iter().map(self::argument).collect()),
        ));
    }
    map(fields)
}
