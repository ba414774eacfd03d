//! `COMMAND`, which reports the [rows](super::table) in the forms of Redis 7.
//!
//! ```text
//! syntax  WORD a literal   name a string   $name a key   #name an integer   %name a number
//!         [a b] optional   <a b> required   a|b either, inside those   a... repeated
//! ```

use super::keys::Keys;
use super::{Command, Flags, Kind, Price, Spec};
use crate::collections::Access;
use crate::parser::Args;
use crate::value::{Error, Value};
use crate::word::Word;

/// Arguments of `COMMAND INFO` and `COMMAND DOCS`.
const MAX_NAMES: usize = 1_024;

type Fields = Vec<(&'static str, Value<'static>)>;

/// The reply to `COMMAND` and its subcommands.
pub(crate) fn describe(args: Args<'_>) -> Result<Value<'static>, Error> {
    let (all, named) = (Command::ALL.iter().copied(), args.from(2).map(Command::find));
    let documented = |command: Command| [Value::bulk(command.spec().name), documents(command.spec())];
    Ok(match (Word::new(args.get(1).unwrap_or(b"info")).as_str(), args.len()) {
        ("info", ..=2) => Value::Array(all.map(information).collect()),
        ("info", ..=MAX_NAMES) => Value::Array(named.map(|found| found.map_or(Value::Nil, information)).collect()),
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

fn information(command: Command) -> Value<'static> {
    let spec = command.spec();
    let (first, last, step) = match spec.keys {
        Keys::None | Keys::Counted | Keys::CountedFirst | Keys::Streams => (0, 0, 0),
        Keys::First | Keys::FirstTwice | Keys::FirstAndCounted => (1, 1, 1),
        Keys::Second => (2, 2, 1),
        Keys::FromSecond => (2, -1, 1),
        Keys::AllButLast => (1, -2, 1),
        Keys::Two => (1, 2, 1),
        Keys::All => (1, -1, 1),
        Keys::Pairs => (1, -1, 2),
    };
    let writes = spec.kind == Kind::Write || spec.has(Flags::FLUSHES);
    let reads = spec.kind == Kind::Read || (spec.has(Flags::KEYSPACE) && !writes);
    let (is_fast, blocks) = (spec.price != Price::Long, spec.blocking.is_some());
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
    let mut fields = vec![Value::bulk(spec.name), Value::Integer(spec.arity.into()), flags];
    fields.extend([first, last, step].map(Value::Integer));
    // Tips and subcommands are not described.
    let specifications = Value::Set(key_specifications(spec, (first, last, step)));
    fields.extend([Value::Set(categories.collect()), words(&[]), specifications, words(&[])]);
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
    let (syntax, summary) = spec.manual.split_once(": ").unwrap_or_default();
    let mut fields = vec![("summary", Value::bulk(summary)), ("group", Value::bulk(spec.group))];
    let arguments = Syntax { rest: syntax, keys: 0 }.sequence();
    if !arguments.is_empty() {
        fields.push((
            "arguments",
            Value::Array(arguments.into_iter().map(Argument::shown).collect()),
        ));
    }
    map(fields)
}

/// One argument in `COMMAND DOCS`.
#[derive(Debug, Default)]
struct Argument {
    name: String,
    kind: &'static str,
    /// The literal that precedes it, or that it is.
    token: Option<&'static str>,
    /// The index of its key specification.
    key: Option<usize>,
    is_optional: bool,
    is_repeated: bool,
    parts: Vec<Self>,
}

impl Argument {
    /// One argument for several in a row. A leading literal becomes the token of the rest.
    fn joined(mut parts: Vec<Self>) -> Self {
        let has_token = matches!(&parts[..], [first, _, ..] if first.kind == "pure-token" && !first.is_optional);
        let token = has_token.then(|| parts.remove(0).token).flatten();
        match &parts[..] {
            [only] if token.is_none() => Self {
                token: only.token,
                ..parts.remove(0)
            },
            [only] if only.token.is_none() && !only.is_optional => Self {
                token,
                ..parts.remove(0)
            },
            _ => Self {
                token,
                ..Self::of_parts("block", parts)
            },
        }
    }

    fn of_parts(kind: &'static str, parts: Vec<Self>) -> Self {
        let names: Vec<_> = parts.iter().map(|part| part.name.as_str()).collect();
        Self {
            name: names.join("-"),
            kind,
            parts,
            ..Self::default()
        }
    }

    fn shown(self) -> Value<'static> {
        let mut fields = vec![("name", Value::bulk(self.name)), ("type", Value::bulk(self.kind))];
        fields.extend(self.key.map(|index| ("key_spec_index", Value::count(index))));
        fields.extend(self.token.map(|token| ("token", Value::bulk(token))));
        if self.is_optional || self.is_repeated {
            fields.push((
                "flags",
                words(&[(self.is_optional, "optional"), (self.is_repeated, "multiple")]),
            ));
        }
        if !self.parts.is_empty() {
            fields.push((
                "arguments",
                Value::Array(self.parts.into_iter().map(Self::shown).collect()),
            ));
        }
        map(fields)
    }
}

/// Reads the notation of the module's header.
struct Syntax {
    rest: &'static str,
    /// The keys so far.
    keys: usize,
}

impl Syntax {
    fn take(&mut self, mark: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(mark);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn sequence(&mut self) -> Vec<Argument> {
        std::iter::from_fn(|| self.argument()).collect()
    }

    fn argument(&mut self) -> Option<Argument> {
        let is_optional = self.take("[");
        let mut argument = if is_optional || self.take("<") {
            let mut choices = vec![Argument::joined(self.sequence())];
            while self.take("|") {
                choices.push(Argument::joined(self.sequence()));
            }
            self.take(if is_optional { "]" } else { ">" });
            if choices.len() == 1 {
                choices.remove(0)
            } else {
                Argument::of_parts("oneof", choices)
            }
        } else {
            self.word()?
        };
        argument.is_optional = is_optional;
        argument.is_repeated |= self.take("...");
        Some(argument)
    }

    fn word(&mut self) -> Option<Argument> {
        let rest = self.rest.trim_start();
        let (word, rest) = rest.split_at(rest.find([' ', '[', ']', '<', '>', '|', '.']).unwrap_or(rest.len()));
        let (kind, name) = match word.split_at_checked(1)? {
            ("$", name) => ("key", name),
            ("#", name) => ("integer", name),
            ("%", name) => ("double", name),
            _ if word.starts_with(char::is_lowercase) => ("string", word),
            _ => ("pure-token", word),
        };
        let key = (kind == "key").then_some(self.keys);
        (self.rest, self.keys) = (rest, self.keys + usize::from(key.is_some()));
        Some(Argument {
            name: name.to_lowercase(),
            kind,
            token: (kind == "pure-token").then_some(word),
            key,
            ..Argument::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fewest words that some arguments take.
    fn least(arguments: &[Argument]) -> usize {
        let words = |argument: &Argument| {
            let own = match argument.kind {
                "pure-token" => 0,
                "block" => least(&argument.parts),
                "oneof" => argument.parts.chunks(1).map(least).min().unwrap(),
                _ => 1,
            };
            own + usize::from(argument.token.is_some())
        };
        arguments
            .iter()
            .filter(|argument| !argument.is_optional)
            .map(words)
            .sum()
    }

    #[test]
    fn the_syntax_of_every_row_agrees_with_its_arity_and_its_keys() {
        for spec in Command::ALL.iter().map(|command| command.spec()) {
            let (rest, summary) = spec.manual.split_once(": ").expect(spec.name);
            let mut syntax = Syntax { rest, keys: 0 };
            let words = 1 + least(&syntax.sequence());
            assert!(syntax.rest.trim().is_empty() && summary.ends_with('.'), "{}", spec.name);
            // The arity of a command with subcommands counts only their name.
            let arity = usize::from(spec.arity.unsigned_abs());
            assert!(
                words == arity || (spec.arity == -2 && words > arity),
                "{}: {words}",
                spec.name
            );
            assert_eq!(
                syntax.keys > 0,
                spec.keys != Keys::None && spec.group != "pubsub",
                "{}",
                spec.name
            );
        }
    }
}
