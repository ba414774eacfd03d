//! The procedure by which the console changes or deletes one element of a collection.
//!
//! A queue's version changes all the time, so the condition is on the element: it must still be what the user has seen.

use generation_proto::collection::Kind;

use super::program::{Asks, ProgramWriter, Unit, UnitResult};
use crate::command::Command;
use crate::parser::OwnedArgs;
use crate::script::Script;
use crate::value::Protocol;

/// Its arguments are the type, the name, the old value, and the new one unless the element is deleted.
const SCRIPT: &str = include_str!("element.lua");

/// A change of one element.
#[derive(Debug, Clone, Copy)]
pub struct ElementChange<'a> {
    /// The collection's database.
    pub database: u8,
    /// Its key.
    pub key: &'a [u8],
    /// What it is.
    pub kind: Kind,
    /// The element's index, member, field or id. An element of a list that has moved is looked for by its value.
    pub name: &'a [u8],
    /// The element of a list, the value of a field, or a score.
    pub old: &'a [u8],
    /// What replaces that, or the member of a set. `None` deletes the element, which is all that a stream allows.
    pub new: Option<&'a [u8]>,
}

impl ElementChange<'_> {
    /// The program of its procedure.
    ///
    /// # Panics
    /// Never: the script is a constant.
    pub fn program(&self) -> Vec<u8> {
        let words = [
            &b"eval"[..],
            b"",
            b"1",
            self.key,
            self.kind.name().as_bytes(),
            self.name,
            self.old,
        ];
        let args: OwnedArgs = words.into_iter().chain(self.new).collect();
        let script = Script::new(SCRIPT.as_bytes()).expect("invariant: it is short, and has no flags");
        let mut unit = Unit::command(self.database);
        let mut program = ProgramWriter::default();
        unit.add_script(Command::Eval, args.args(), script.into());
        program.add(&unit, true);
        program.finish(Protocol::Resp2, Asks::default())
    }

    /// Reads the results of its procedure: whether the element was still there, or the text of a Redis error. `None`: it did not run.
    pub fn outcome(mut results: &[u8]) -> Option<Result<bool, String>> {
        let (UnitResult::Reply(reply) | UnitResult::Published { reply, .. }) = UnitResult::take(&mut results)? else {
            return None;
        };
        Some(match reply.trim_ascii_end() {
            [b'-', error @ ..] => Err(String::from_utf8_lossy(error).into_owned()),
            number => Ok(number != b":0"),
        })
    }
}
