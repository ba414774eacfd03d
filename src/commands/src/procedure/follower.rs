//! The one procedure that a native client may send: a block of a *follower*, which repeats another server's writes.
//!
//! It differs from a block of a Redis client in these ways:
//! - It uses one database, which must be followed, and finds that database's expired keys too.
//! - The first error takes all of it back, and is its reply: `FAILED`, the place of the command from 0, and the error.
//! - In the place of a watch it may have a *marker*, which is a key that holds an offset, with the offset of its own first write. If the
//!   marker has reached that, the block does not run, and its reply is the marker's offset. Otherwise each command is answered by an
//!   integer, which is 0 unless that is its own reply. So such a block can be sent again at any time.
//! - Its reply fits one frame.
//! - Its scripts are those of [`Routine`], so no client gets to run Lua of its own in this way.
//!
//! Not here: who may send one (the node's access rules), and what the blocks hold (`generation kv import`).

use std::sync::{Arc, LazyLock};

use generation_proto::procedure::ProcedureReply;

use super::program::{
    Item, Kind as UnitKind, Parsed, Program, ProgramWriter, Unit, UnitResult, put_command, take_string,
};
use crate::command::{Command, Kind};
use crate::rope::PIECE_BYTES;
use crate::script::Script;

/// The longest block on a cluster without long values, in bytes. Otherwise it may have one of those as well.
const MAX_BLOCK_BYTES: usize = 64 << 20;

/// A script that every node has for followers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Routine {
    /// Runs a command on copies of keys of other slots: see `on_copies.lua`.
    OnCopies,
}

/// By [`Routine`]. A client names one by its number, so a release may change its text.
static ROUTINES: LazyLock<[Arc<Script>; 1]> = LazyLock::new(|| {
    [include_str!("follower/on_copies.lua")]
        .map(|source| Arc::new(Script::new(source.as_bytes()).expect("invariant: it is short, and has no flags")))
});

/// The script that a follower's `EVALSHA` names.
pub(super) fn routine(name: &[u8]) -> Option<&'static Arc<Script>> {
    let [digit] = name else { return None };
    ROUTINES.get(usize::from(digit.wrapping_sub(b'0')))
}

/// A follower's block at its client.
#[derive(Debug)]
pub struct Block {
    unit: Unit,
    /// Memory for one command.
    item: Vec<u8>,
}

/// What has become of a [`Block`].
#[derive(Debug, PartialEq, Eq)]
pub enum Progress<'a> {
    /// It has ended with this reply, in RESP2.
    Ended(&'a [u8]),
    /// The leader waits for its next [program](Block::program), which is another piece.
    Continues,
    /// It has not run, or its reply is lost.
    Unknown,
}

impl Block {
    /// A block without commands. A `marker` comes with the offset of the block's first write.
    pub fn new(database: u8, marker: Option<(&[u8], u64)>) -> Self {
        let marker = marker.map(|(key, offset)| (key.to_vec(), offset));
        Self {
            unit: Unit::block(database, database, marker.as_slice()),
            item: Vec::new(),
        }
    }

    /// Adds a read, a write or `SCAN`.
    pub fn add(&mut self, words: &[impl AsRef<[u8]>]) {
        self.add_words(&[], words);
    }

    /// Adds a run of a script. Its keys are among its `arguments`.
    pub fn add_routine(&mut self, routine: Routine, arguments: &[impl AsRef<[u8]>]) {
        let name = Command::EvalSha.spec().name.as_bytes();
        self.add_words(&[name, &[b'0' + routine as u8], b"0"], arguments);
    }

    fn add_words(&mut self, head: &[&[u8]], rest: &[impl AsRef<[u8]>]) {
        self.item.clear();
        let words = head.iter().copied().chain(rest.iter().map(AsRef::as_ref));
        put_command(&mut self.item, head.len() + rest.len(), words);
        self.unit.add_item(&self.item);
    }

    /// The program to send next. A long block travels as a parcel, whose name `random` draws.
    pub fn program(&mut self, random: impl FnOnce() -> u64) -> Vec<u8> {
        if !self.unit.is_parcel() && self.unit.len_bytes() > PIECE_BYTES {
            self.item = Vec::new();
            self.unit.make_parcel(random());
        }
        let mut program = ProgramWriter::default();
        program.add(&self.unit, false);
        program.finish_for_follower()
    }

    /// Takes the reply to that program.
    pub fn progress<'a>(&mut self, reply: &ProcedureReply<'a>) -> Progress<'a> {
        match reply.results.and_then(|mut results| UnitResult::take(&mut results)) {
            Some(UnitResult::Reply(reply) | UnitResult::Published { reply, .. }) => Progress::Ended(reply),
            Some(UnitResult::NeedsPiece(offset)) if self.unit.seek(offset as usize) => Progress::Continues,
            _ => Progress::Unknown,
        }
    }
}

/// Whether a follower's program is one block, or a piece of one, that a node with this longest value takes.
pub fn is_well_formed(program: &[u8], max_long_len: usize) -> bool {
    Program::parse(program).is_some_and(|program| {
        let mut units = program.units;
        let is_valid = take_string(&mut units).is_some_and(|unit| match program.piece() {
            Some(piece) => !piece.bytes.is_empty() && piece.parcel.len_bytes <= MAX_BLOCK_BYTES + max_long_len,
            None => Parsed::new(unit).is_some_and(|unit| is_block(&unit)),
        });
        is_valid && units.is_empty()
    })
}

/// Whether a unit has only what a follower may send. The leader asks again, because only it sees the whole of a parcel.
pub(super) fn is_block(unit: &Parsed<'_>) -> bool {
    let mut items = unit.rest;
    let mut spans = Vec::new();
    while !items.is_empty() {
        let Some(Item::Command(args)) = Item::take(&mut items, &mut spans) else {
            return false;
        };
        let is_allowed = |command: Command| match command {
            Command::EvalSha => routine(args.at(1)).is_some(),
            _ => command == Command::Scan || matches!(command.spec().kind, Kind::Read | Kind::Write),
        };
        if !Command::of(args).is_ok_and(is_allowed) {
            return false;
        }
    }
    !unit.is_brief && matches!(&unit.kind, UnitKind::Block(watches) if watches.database == unit.database)
}

#[cfg(test)]
mod tests {
    use super::super::program::{Asks, is_followers};
    use super::*;
    use crate::value::Protocol;

    fn program_of(words: &[&str]) -> Vec<u8> {
        let mut block = Block::new(3, Some((b"marker", 7)));
        block.add(words);
        block.program(|| 1)
    }

    #[test]
    fn a_follower_may_send_one_block_of_data_commands_and_routines() {
        for words in ["SET a 1", "SCAN 0", "EVALSHA 0 0"] {
            let program = program_of(&words.split(' ').collect::<Vec<_>>());
            assert!(is_followers(&program) && is_well_formed(&program, 0), "{words}");
            assert!((0..program.len()).all(|len| !is_well_formed(&program[..len], 0)));
            assert!(!is_well_formed(&[&program[..], &program[5..]].concat(), 0));
        }
        for words in ["SET a", "NOVEL a", "FLUSHDB", "PUBLISH a b", "EVAL 1 0", "EVALSHA 1 0"] {
            let program = program_of(&words.split(' ').collect::<Vec<_>>());
            assert!(!is_well_formed(&program, 0), "{words}");
        }
        let other = || {
            let mut program = ProgramWriter::default();
            program.add_transaction(3, b"");
            program
        };
        assert!(!is_followers(&other().finish(Protocol::Resp2, Asks::default())));
        assert!(!is_well_formed(&other().finish_for_follower(), 0));
    }

    #[test]
    fn a_long_block_travels_in_pieces_up_to_the_longest_value() {
        let program = program_of(&["SET", "a", &"v".repeat(MAX_BLOCK_BYTES)]);
        assert!(program.len() < 2 * PIECE_BYTES);
        assert!(!is_well_formed(&program, 0) && is_well_formed(&program, 1 << 20));
    }
}
