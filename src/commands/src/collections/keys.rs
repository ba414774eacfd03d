//! The commands on keys of any type that no transaction expresses.

use generation_proto::collection::Kind;

use super::{Call, Held, Outcome, count, reply};
use crate::number::parse_i64;
use crate::parser::Args;
use crate::value::{Error, PAGE, Value};
use crate::word::{Word, database, integer};

/// The longest string that Redis keeps with its header.
const EMBEDDED_BYTES: usize = 44;

/// The database that a `COPY` names, and whether it replaces what is there.
pub fn options(args: Args<'_>) -> Result<(Option<u8>, bool), Error> {
    let mut options = (None, false);
    let mut rest = args.from(3);
    while let Some(option) = rest.next() {
        match Word::new(option).as_str() {
            "replace" => options.1 = true,
            "db" => options.0 = Some(database(rest.next().ok_or(Error::SYNTAX)?)?),
            _ => return Err(Error::SYNTAX),
        }
    }
    Ok(options)
}

pub(crate) fn database_of_copy(args: Args<'_>) -> Option<u8> {
    options(args).ok()?.0
}

pub(crate) fn database_of_move(args: Args<'_>) -> Option<u8> {
    database(args.at(2)).ok()
}

pub(crate) fn copy(call: &mut Call<'_>) -> Outcome {
    transfer(call, options(call.args)?, false)
}

/// `MOVE`.
pub(crate) fn relocate(call: &mut Call<'_>) -> Outcome {
    transfer(call, (Some(database(call.args.at(2))?), false), true)
}

fn transfer(call: &mut Call<'_>, (target, replaces): (Option<u8>, bool), is_move: bool) -> Outcome {
    let args = call.args;
    if target.is_none_or(|target| target == call.setting.database) && (is_move || args.at(1) == args.at(2)) {
        return Err(Error::new("ERR source and destination objects are the same"));
    }
    let is_there = |key| !matches!(call.held(key), Held::Absent);
    let is_copied = is_there(0) && (replaces || !is_there(1));
    if is_copied {
        if let Held::String(len) = call.held(0) {
            call.spend_bytes(len);
        }
        call.edit(|keys| keys.copy(0, 1, is_move))?;
    }
    count(is_copied)
}

pub(crate) fn object(call: &mut Call<'_>) -> Outcome {
    let word = call.word(1);
    match (word.as_str(), call.args.len()) {
        ("encoding" | "refcount" | "idletime" | "freq", 3) => {}
        (verb @ ("encoding" | "refcount" | "idletime" | "freq"), _) => {
            return Err(Error::arity(&format!("object|{verb}")));
        }
        _ => return Err(Error::subcommand(call.args.at(1))),
    }
    // These are Redis's names for its small and its large forms.
    let encoding = match (call.held(0), call.keys.get().footprint(0).1) {
        (Held::Absent, _) => return reply(Value::Nil),
        (Held::String(len @ ..=EMBEDDED_BYTES), _) if parse_i64(&call.read(0, 0..len)).is_some() => "int",
        (Held::String(..=EMBEDDED_BYTES), _) => "embstr",
        (Held::String(_), _) => "raw",
        (Held::Collection(Kind::Stream, _), _) => "stream",
        (Held::Collection(..), true) => "listpack",
        (Held::Collection(Kind::List, _), _) => "quicklist",
        (Held::Collection(Kind::SortedSet, _), _) => "skiplist",
        (Held::Collection(..), _) => "hashtable",
    };
    match word.as_str() {
        "encoding" => reply(Value::bulk(encoding)),
        "refcount" => count(1),
        _ => Err(format!("ERR the time and the frequency of a key's use are not tracked, see {PAGE}").into()),
    }
}

/// `MEMORY USAGE`: what the key counts against its shard's budget.
pub(crate) fn memory(call: &mut Call<'_>) -> Outcome {
    match (call.word(1).as_str(), call.args.len(), call.word(3).as_str()) {
        ("usage", 3, _) => {}
        ("usage", 5, "samples") if integer(call.args.at(4))? >= 0 => {}
        ("usage", 2, _) => return Err(Error::arity("memory|usage")),
        ("usage", ..) => return Err(Error::SYNTAX),
        _ => return Err(Error::subcommand(call.args.at(1))),
    }
    match call.held(0) {
        Held::Absent => reply(Value::Nil),
        Held::String(_) | Held::Collection(..) => count(call.keys.get().footprint(0).0),
    }
}
