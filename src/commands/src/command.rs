//! The commands. A command's [row](table) holds all its rules: `COMMAND`, routing, access control, its use in scripts and blocks and its
//! keyspace events follow from it, and a test holds the manual to it. A new command is a row and a function.

mod classify;
mod describe;
mod events;
mod keys;
mod spec;
pub mod syntax;
mod table;
mod tips;

pub use self::classify::{Class, classify};
pub use self::describe::describe;
pub use self::events::Change;
use self::keys::Keys;
pub use self::spec::{Flags, Kind, Price, Spec};
pub use self::table::Command;
use self::table::SPECS;
use crate::collections::Access;
use crate::parser::{Args, OwnedArgs};
use crate::value::{Error, PAGE, shown};
use crate::word::database;
pub use crate::word::{Word, integer};

const BUCKETS: usize = 1_024;

/// The commands by the hash of their name, with linear probing.
static BY_NAME: [Option<Command>; BUCKETS] = {
    let mut table = [None; BUCKETS];
    let mut row = 0;
    while row < SPECS.len() {
        assert!(SPECS[row].name.len() >= 3 && 2 * row < BUCKETS);
        let mut bucket = Outline::of(SPECS[row].name.as_bytes()).bucket();
        while table[bucket].is_some() {
            bucket = (bucket + 1) % BUCKETS;
        }
        table[bucket] = Some(Command::ALL[row]);
        row += 1;
    }
    table
};

/// The outline of each command's name, and whether no other text has it but that name in another case.
static OUTLINES: [(Outline, bool); Command::ALL.len()] = {
    let mut outlines = [(Outline::of(&[]), false); Command::ALL.len()];
    let mut row = 0;
    while row < SPECS.len() {
        let name = SPECS[row].name.as_bytes();
        let mut letters = 0;
        let mut rest = name;
        while let [b'a'..=b'z', others @ ..] = rest {
            (letters, rest) = (letters + 1, others);
        }
        outlines[row] = (Outline::of(name), letters == name.len() && letters <= size_of::<u64>());
        row += 1;
    }
    outlines
};

/// The first and the last four bytes of a name, each with the bit of lower case set, and its length.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Outline(u64, usize);

impl Outline {
    #[inline]
    const fn of(name: &[u8]) -> Self {
        let ends = match (name.first_chunk(), name.last_chunk(), name) {
            (Some(first), Some(last), _) => {
                (u32::from_le_bytes(*first) as u64) << 32 | u32::from_le_bytes(*last) as u64
            }
            (_, _, &[first, second, third]) => u32::from_le_bytes([first, second, third, 0]) as u64,
            // No name is shorter.
            _ => 0,
        };
        Self(ends | 0x2020_2020_2020_2020, name.len())
    }

    #[inline]
    const fn bucket(self) -> usize {
        let hash = self.0.wrapping_add(self.1 as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (hash >> (u64::BITS - BUCKETS.ilog2())) as usize
    }
}

/// Redis's commands that are left out, by the feature that they belong to.
const UNSUPPORTED: &[(&str, &str)] = &[("modules", "module")];

impl Command {
    /// Whether a read or write takes any number of keys, and is the same step on each.
    #[inline]
    pub fn has_step_for_each_key(self) -> bool {
        matches!(self.spec().keys, Keys::All | Keys::Pairs | Keys::CountedPairs) && self.spec().handler.is_none()
    }

    /// Its row in the table of commands.
    #[inline]
    pub fn spec(self) -> &'static Spec {
        &SPECS[self as usize]
    }

    /// Whether its row has a flag.
    #[inline]
    pub fn has(self, flags: Flags) -> bool {
        self.spec().has(flags)
    }

    /// Whether it is about all keys of a database.
    pub fn is_keyspace(self) -> bool {
        self.has(Flags::KEYSPACE)
    }

    /// Whether it publishes a message.
    pub fn publishes(self) -> bool {
        self.has(Flags::PUBLISHES)
    }

    /// Whether it changes subscriptions.
    pub fn subscribes(self) -> bool {
        self.has(Flags::SUBSCRIBES)
    }

    /// Whether it is `FCALL` or `FCALL_RO`.
    pub const fn calls_function(self) -> bool {
        matches!(self, Self::Fcall | Self::FcallRo)
    }

    /// Whether a script that only reads is denied it.
    pub(crate) fn has_effects(self) -> bool {
        self.spec().kind == Kind::Write || self.has(Flags::FLUSHES) || self.publishes()
    }

    /// The command of this name, in any case.
    #[inline]
    pub fn find(name: &[u8]) -> Option<Self> {
        match name {
            b"GET" | b"get" => Some(Self::Get),
            b"SET" | b"set" => Some(Self::Set),
            _ => Self::look_up(name),
        }
    }

    fn look_up(name: &[u8]) -> Option<Self> {
        let outline = Outline::of(name);
        let mut bucket = outline.bucket();
        loop {
            let command = BY_NAME[bucket]?;
            let (own, is_whole) = OUTLINES[command as usize];
            if own == outline && (is_whole || command.spec().name.as_bytes().eq_ignore_ascii_case(name)) {
                return Some(command);
            }
            bucket = (bucket + 1) % BUCKETS;
        }
    }

    /// The command that `args` name, if it exists and they are as many as it takes.
    #[inline]
    pub fn of(args: Args<'_>) -> Result<Self, Error> {
        let command = Self::find(args.at(0)).ok_or_else(|| unknown(args))?;
        if command.takes(args.len()) {
            Ok(command)
        } else {
            Err(Error::arity(command.spec().name))
        }
    }

    /// Whether its arity allows so many arguments.
    #[inline]
    pub fn takes(self, count: usize) -> bool {
        let arity = self.spec().arity;
        let least = usize::from(arity.unsigned_abs());
        count == least || (arity < 0 && count > least)
    }

    /// Its keys. A command with an invalid number of keys has none.
    #[inline]
    pub fn keys(self, args: Args<'_>) -> impl Iterator<Item = &[u8]> {
        self.spec().keys.positions(args).map(move |index| args.at(index))
    }

    /// The keys that its function uses, in order, each with its database and what the caller must be allowed.
    #[inline]
    pub fn uses(self, args: Args<'_>, database: u8) -> impl Iterator<Item = (u8, &[u8], Access)> {
        let spec = self.spec();
        let target = self.target(args).unwrap_or(database);
        spec.keys.used_positions(args).enumerate().map(move |(place, index)| {
            let access = spec.permission.of_key(place == 0);
            (if place == 0 { database } else { target }, args.at(index), access)
        })
    }

    /// What the caller must be allowed, if its first argument is its only key.
    #[inline]
    pub(crate) fn use_of_only_key(self) -> Option<Access> {
        (self.spec().keys == Keys::First).then(|| self.spec().permission.of_key(true))
    }

    /// The database that it writes to, if its arguments name one.
    #[inline]
    pub fn target(self, args: Args<'_>) -> Option<u8> {
        self.spec().target?(args)
    }

    /// The keyspace events for the keys that it has changed, in Redis's order: the key's place, the event's class and its name.
    pub fn events(self, args: Args<'_>, changes: &[Change]) -> impl Iterator<Item = (usize, char, &'static str)> {
        self.spec().events.iter().flat_map(move |event| {
            let of = move |change: &Change| event.of(args, *change).map(|(class, name)| (change.place, class, name));
            changes.iter().filter_map(of)
        })
    }
}

/// What a tool that repeats another server's writes must know of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteLayout {
    /// The positions of its keys among its words.
    pub keys: Vec<usize>,
    /// If it has the same effect in pieces: how many words begin each, and how many belong together after those.
    pub pieces: Option<(usize, usize)>,
}

impl WriteLayout {
    /// `None` unless `words` are a write that a script can make within one database.
    pub fn of<'a>(words: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let words = OwnedArgs::from_iter(words);
        let args = words.args();
        let command = Command::find(args.get(0)?).filter(|command| command.takes(args.len()))?;
        let spec = command.spec();
        if spec.kind != Kind::Write || command.target(args).is_some() || spec.keys == Keys::FirstTwice {
            return None;
        }
        let pieces = spec.pieces.map(|(head, step)| {
            let is_option = |word: &&[u8]| {
                command == Command::Zadd
                    && matches!(Word::new(word).as_str(), "nx" | "xx" | "gt" | "lt" | "ch" | "incr")
            };
            (
                usize::from(head) + args.from(head.into()).take_while(is_option).count(),
                usize::from(step),
            )
        });
        Some(Self {
            keys: spec.keys.positions(args).collect(),
            pieces: pieces.filter(|(head, _)| *head < args.len()),
        })
    }
}

/// The number of keys that a script declares.
pub fn counted_keys(args: Args<'_>) -> Result<usize, Error> {
    match usize::try_from(integer(args.at(2))?) {
        Ok(count) if count <= args.len() - 3 => Ok(count),
        Ok(_) => Err(Error::new("ERR Number of keys can't be greater than number of args")),
        Err(_) => Err(Error::new("ERR Number of keys can't be negative")),
    }
}

/// The database that `SELECT` names.
pub fn selected(args: Args<'_>) -> Result<u8, Error> {
    database(args.at(1))
}

/// The error for a command that is not in the table.
#[cold]
pub fn unknown(args: Args<'_>) -> Error {
    let word = Word::new(args.at(0));
    let name = shown(args.at(0));
    let feature = UNSUPPORTED
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name == word.as_str()));
    match feature {
        Some((feature, _)) => format!("ERR unknown command '{name}': {feature} are not supported, see {PAGE}"),
        None => format!("ERR unknown command '{name}'. Generation supports those in {PAGE}"),
    }
    .into()
}

/// A command that is kept for later.
#[derive(Debug, Clone)]
pub struct Stored {
    /// The command.
    pub command: Command,
    /// The arguments, beginning with the name.
    pub args: OwnedArgs,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_found_by_its_name_in_any_case_and_by_no_other() {
        for &command in Command::ALL {
            let name = command.spec().name;
            assert_eq!(Command::find(name.as_bytes()), Some(command));
            assert_eq!(Command::find(name.to_uppercase().as_bytes()), Some(command));
            assert_eq!(Command::find(format!("{name}?").as_bytes()), None);
        }
        for other in ["", "ge", "eval\x7fro", "zrangeXXscore", "h\x13et", "de\x0c"] {
            assert_eq!(Command::find(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn every_write_but_an_acknowledgement_has_events() {
        for &command in Command::ALL {
            let is_announced = command.spec().kind == Kind::Write && command != Command::Xack;
            assert_eq!(!command.spec().events.is_empty(), is_announced, "{command:?}");
        }
    }

    #[test]
    fn events_follow_the_arguments_and_the_outcome() {
        // For each key: `+` it is present afterwards, `-` it is absent, `!` it is noted, and a space if it is unchanged.
        for (line, outcome, expected) in [
            ("set k v ifeq ex", "+", "0$set"),
            ("set k v nx px 5", "+", "0$set 0gexpire"),
            ("getex k persist", "+", "0gpersist"),
            ("expire k -1", "-", "0gdel"),
            ("lmove a b right left", "-+", "1llpush 0lrpop 0gdel"),
            ("blmpop 0 2 a left right count 2", " +", "1lrpop"),
            ("zadd k ch incr 1 m", "+", "0zzincr"),
            ("zadd k inf incr", "+", "0zzadd"),
            ("sinterstore a b c", "-", "0gdel"),
            ("rename a b", "-+", "0grename_from 1grename_to"),
            ("xadd k maxlen 1 * f v", "!", "0txadd 0txtrim"),
            ("hexpire k 5 fields 1 f", "+", "0hhexpire"),
            ("hpexpireat k 5 fields 1 f", "!", "0hhexpired"),
            ("hsetex k fnx px 5 fields 1 f v", "+", "0hhset 0hhexpire"),
            ("hsetex k fields 1 px 5", "+", "0hhset"),
            ("hgetex k fields 1 ex persist", "+", "0hhpersist"),
            ("xackdel k g ids 1 1", "+", ""),
            ("xgroup DelConsumer k g c", "+", "0txgroup-delconsumer"),
        ] {
            let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
            let marks = outcome.char_indices().filter(|(_, mark)| *mark != ' ');
            let changes: Vec<_> = marks
                .map(|(place, mark)| Change {
                    place,
                    is_present: mark != '-',
                    is_noted: mark == '!',
                })
                .collect();
            let events = Command::of(args.args()).unwrap().events(args.args(), &changes);
            let events: Vec<_> = events
                .map(|(place, class, name)| format!("{place}{class}{name}"))
                .collect();
            assert_eq!(events.join(" "), expected, "{line}");
        }
    }
}
