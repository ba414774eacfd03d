//! Turns a primary's commands into writes of [lanes](Lane), and hands them on only in whole blocks.

use std::collections::BTreeSet;

use generation_commands::command::WriteLayout;
use generation_commands::parser::{ParseLimits, Parser};
use generation_proto::limits::MAX_LONG_VALUE_LEN;
use generation_proto::placement::Placement;

use super::functions::Edit;
use super::rewrite::{is_any, number, rewrite};
use super::state::{Lane, Position};
use crate::kv::import::keys::Mapping;
use crate::kv::import::libraries::unloadable;
use crate::kv::output::{escape, quoted, warn};
use crate::{Exit, Failure, State};

/// The longest command. A longer one could not be stored.
const LIMITS: ParseLimits = ParseLimits {
    arguments: 16 << 20,
    bytes: MAX_LONG_VALUE_LEN + (1 << 20),
};

/// The words and the bytes after which a long command is cut, where it can be. Stored markers count these pieces, so an import
/// could not resume after a change of either.
const PIECE_WORDS: usize = 7_000;
const PIECE_BYTES: usize = 256 << 10;

/// The longest block, in bytes of the stream.
const MAX_BLOCK_BYTES: u64 = 1 << 30;

/// The code of a failure at a write whose result only a new snapshot has.
pub(super) const NEEDS_SNAPSHOT: &str = "needs_snapshot";

/// The code with which an import ends at a write.
pub(super) const CANNOT_APPLY: &str = "cannot_apply";

/// The error for an unknown option. The source has accepted the write, so nothing else is wrong with its syntax.
pub(super) const SYNTAX_ERROR: &str = "syntax error";

/// How a write is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Write,
    /// It deletes one key, and is no sign of life if that has expired.
    Deletion,
    /// It deletes fields of one hash, and is no sign of life if those have expired.
    FieldDeletion,
}

/// One command on the keys of one lane.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) lane: Lane,
    /// Where it ends in the stream. The pieces of one command have the offsets of its last bytes.
    pub(super) offset: u64,
    /// The offset of its block's first write, or its own.
    pub(super) block: u64,
    pub(super) effect: Effect,
    pub(super) words: Vec<Vec<u8>>,
    /// The position of its first key.
    key_at: usize,
}

impl Write {
    pub(super) fn new(lane: Lane, offset: u64, words: &[&[u8]]) -> Self {
        Self {
            lane,
            offset,
            block: offset,
            effect: Effect::Write,
            words: words.iter().map(|word| word.to_vec()).collect(),
            key_at: 1,
        }
    }

    /// Its length in a block, where each word has a length of four bytes.
    pub(super) fn len_bytes(&self) -> usize {
        self.words.iter().map(|word| 4 + word.len()).sum()
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let layout = WriteLayout::of(self.words.iter().map(Vec::as_slice));
        let keys = layout.map_or_else(|| vec![self.key_at], |layout| layout.keys);
        keys.into_iter().map(|at| &self.words[at][..])
    }

    /// The failure to apply it.
    pub(super) fn refusal(&self, reason: &str) -> Failure {
        if reason.starts_with(SYNTAX_ERROR) {
            return lacks_option(&self.words[0]);
        }
        refusal(
            &self.words[0],
            &format!("of the key {}: {reason}", quoted(&self.words[self.key_at])),
        )
    }
}

fn shown(name: &[u8]) -> String {
    escape(&name[..name.len().min(64)]).to_uppercase()
}

fn stop(name: &[u8], rest: &str) -> Failure {
    let message = format!("cannot apply {} {rest}", shown(name));
    Failure::new(Exit::Rejected, message)
        .with_code(CANNOT_APPLY)
        .with_state(State::Rejected)
}

/// The failure at a command that Generation has. Leaving out all such writes would be no remedy.
pub(super) fn refusal(name: &[u8], reason: &str) -> Failure {
    stop(
        name,
        &format!(
            "{reason}\nThe same command tries this write again; --replace starts anew, from a snapshot that has its result"
        ),
    )
}

pub(super) fn needs_snapshot(name: &[u8], reason: &str) -> Failure {
    stop(name, &format!("because {reason}")).with_code(NEEDS_SNAPSHOT)
}

pub(super) fn lacks_option(name: &[u8]) -> Failure {
    needs_snapshot(name, "Generation does not have one of its options")
}

/// A key in its lane.
pub(super) type Place = (Lane, Vec<u8>);

/// A write whose keys are in several lanes.
#[derive(Debug)]
pub(super) struct Crossing {
    /// Where it ends in the stream.
    pub(super) offset: u64,
    pub(super) name: Vec<u8>,
    /// Its distinct keys.
    pub(super) places: Vec<Place>,
    pub(super) kind: Kind,
}

#[derive(Debug)]
pub(super) enum Kind {
    /// The second key gets the value and the expiry of the first.
    Value { is_move: bool },
    /// An element goes from an end of the first list to an end of the second.
    Element { from_left: bool, to_left: bool },
    /// A command that stores into one of its keys. Each word that is a key comes with its place among those.
    Computed(Vec<(Vec<u8>, Option<usize>)>),
}

/// What is applied after all earlier writes, and before any later one.
#[derive(Debug)]
pub(super) enum Barrier {
    /// A database is emptied, or all are.
    Flush(Option<u8>),
    Crossing(Crossing),
    Functions(Edit),
}

/// A stretch of the stream.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) writes: Vec<Write>,
    /// What follows the writes.
    pub(super) barrier: Option<Barrier>,
    pub(super) end: Position,
}

impl Batch {
    /// The database of each of its writes.
    pub(super) fn databases(&self) -> impl Iterator<Item = u8> {
        let lanes = self.writes.iter().map(|write| write.lane);
        lanes
            .chain(self.crossed().iter().map(|(lane, _)| *lane))
            .map(|lane| lane.database)
    }

    /// The keys that its writes name in one database.
    pub(super) fn keys(&self, database: u8) -> impl Iterator<Item = &[u8]> {
        let writes = self.writes.iter().filter(move |write| write.lane.database == database);
        let crossed = self.crossed().iter().filter(move |(lane, _)| lane.database == database);
        writes.flat_map(Write::keys).chain(crossed.map(|(_, key)| &key[..]))
    }

    fn crossed(&self) -> &[Place] {
        match &self.barrier {
            Some(Barrier::Crossing(crossing)) => &crossing.places,
            _ => &[],
        }
    }
}

#[derive(Clone)]
pub(super) struct Rules {
    pub(super) placement: Placement,
    pub(super) mapping: Mapping,
    /// `--skip-command`.
    pub(super) skipped: Vec<String>,
    /// `--allow-loss`.
    pub(super) allows_loss: bool,
    /// Whether the source is older than Redis 7, so that its claims take pending entries that were deleted, and do not drop them.
    pub(super) claims_deleted: bool,
    /// Whether warnings are JSON. `None`: there are none.
    pub(super) warns: Option<bool>,
}

/// See the module.
pub(super) struct Translator {
    rules: Rules,
    parser: Parser,
    /// The start of the next command.
    input: Vec<u8>,
    /// The end of the last whole block, or command outside one.
    pub(super) position: Position,
    /// The end of the last command, and the database that is selected there.
    offset: u64,
    database: u32,
    is_in_block: bool,
    /// The writes up to `position`, and those after it.
    whole: Vec<Write>,
    open: Vec<Write>,
    /// The subjects of its warnings so far.
    warned: BTreeSet<&'static str>,
}

impl Translator {
    pub(super) fn new(rules: Rules, position: Position) -> Self {
        Self {
            rules,
            parser: Parser::default(),
            input: Vec::new(),
            offset: position.offset,
            database: position.database,
            position,
            is_in_block: false,
            whole: Vec::new(),
            open: Vec::new(),
            warned: BTreeSet::new(),
        }
    }

    /// The bytes that it has been given after `position`.
    pub(super) const fn unfinished_bytes(&self) -> u64 {
        self.offset - self.position.offset + self.input.len() as u64
    }

    /// Takes the next bytes of the stream, and sends what they complete. Before a failure it sends the whole blocks up to there.
    pub(super) fn feed(
        &mut self,
        bytes: &[u8],
        send: &mut impl FnMut(Batch) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut input = std::mem::take(&mut self.input);
        let mut parser = std::mem::take(&mut self.parser);
        input.extend_from_slice(bytes);
        let mut parsed = 0;
        let result = loop {
            let added = match parser.parse(&input[parsed..], LIMITS) {
                Ok(None) => break Ok(()),
                Ok(Some((args, len))) => {
                    parsed += len;
                    self.add(&args.iter().collect::<Vec<_>>(), len)
                }
                Err(error) => Err(Failure::new(
                    Exit::Corruption,
                    format!("the source has an unreadable command: {error}"),
                )),
            };
            match added {
                Ok(None) => {}
                Ok(barrier) => send(self.take(barrier))?,
                Err(failure) => break Err(failure),
            }
        };
        input.drain(..parsed);
        (self.input, self.parser) = (input, parser);
        // An empty one too, so that the number of batches that wait bounds their bytes.
        send(self.take(None))?;
        result
    }

    /// Takes the whole blocks so far.
    fn take(&mut self, barrier: Option<Barrier>) -> Batch {
        let writes = std::mem::take(&mut self.whole);
        let end = self.position;
        Batch { writes, barrier, end }
    }

    /// Adds a command of `len_bytes`. After a barrier, a batch must be taken with it.
    fn add(&mut self, words: &[&[u8]], len_bytes: usize) -> Result<Option<Barrier>, Failure> {
        self.offset += len_bytes as u64;
        let name = words.first().copied().unwrap_or_default().to_ascii_lowercase();
        let start = self.open.len();
        let mut barrier = None;
        match (&name[..], words) {
            // An append-only file has comments.
            (b"" | b"ping" | b"replconf" | [b'#', ..], _) => {}
            (b"multi", _) => self.is_in_block = true,
            (b"exec", _) => self.is_in_block = false,
            (b"select", [_, database]) => self.database = database_in(&name, database)?,
            _ if self.rules.skipped.iter().any(|skipped| is_any(&name, &[skipped])) => {}
            (b"xclaim", _) if self.rules.claims_deleted => {
                barrier = self.add_command(&name, &[words, &[b"KEEPDELETED"]].concat())?;
            }
            _ => barrier = self.add_command(&name, words)?,
        }
        for (before_end, piece) in (0..).zip(self.open[start..].iter_mut().rev()) {
            piece.offset = self.offset - before_end;
        }
        // A barrier is not atomic here, so it ends its block.
        if !self.is_in_block || barrier.is_some() {
            self.end_block();
        } else if self.offset - self.position.offset > MAX_BLOCK_BYTES {
            return Err(refusal(&name, "in a block of more than 1 GiB"));
        }
        Ok(barrier)
    }

    fn end_block(&mut self) {
        if let Some(first) = self.open.first() {
            let lane = first.lane;
            let block = first.offset;
            if self.open.iter().any(|write| write.lane != lane) {
                self.warn_of_lanes();
            }
            self.whole
                .extend(self.open.drain(..).map(|write| Write { block, ..write }));
        }
        (self.position.offset, self.position.database) = (self.offset, self.database);
    }

    fn warn_once(&mut self, code: &str, subject: &'static str, message: impl FnOnce() -> String) {
        if let Some(json) = self.rules.warns.filter(|_| self.warned.insert(subject)) {
            warn(code, &message(), json);
        }
    }

    fn warn_of_lanes(&mut self) {
        let message = "the source writes keys of several slots or databases at once, which is applied slot by slot here; \
            see `generation database set N --unsharded`";
        self.warn_once("not_atomic", "lanes", || message.to_owned());
    }

    fn add_command(&mut self, name: &[u8], words: &[&[u8]]) -> Result<Option<Barrier>, Failure> {
        let mapping = self.rules.mapping;
        let selected = self.database;
        let named = |word| mapping.destination(database_in(name, word)?);
        match (name, &words[1..]) {
            (b"function", words) => match Edit::new(words) {
                Ok(edit) => Ok(Some(Barrier::Functions(edit))),
                Err(refusal) if self.rules.allows_loss => {
                    self.warn_once("unsupported", "libraries", || unloadable(&refusal));
                    Ok(None)
                }
                Err(refusal) => Err(stop(
                    name,
                    &format!("because {refusal}\nWith --allow-loss the import goes on without it"),
                )),
            },
            (b"flushall", _) => Ok(Some(Barrier::Flush(None))),
            (b"flushdb", _) => Ok(mapping
                .destination(selected)?
                .map(|database| Barrier::Flush(Some(database)))),
            (b"swapdb", [one, other]) if named(one)? == named(other)? => Ok(None),
            (b"swapdb", [_, _]) => Err(needs_snapshot(name, "it replaces all keys of a database")),
            (b"move", [key, to]) => self.add_transfer(name, (key, named(to)?, key), true),
            (b"copy", [key, new_key, options @ ..]) => {
                let to = options.windows(2).rfind(|pair| is_any(pair[0], &["db"]));
                let to = to.map_or_else(|| mapping.destination(selected), |pair| named(pair[1]))?;
                self.add_transfer(name, (key, to, new_key), false)
            }
            _ => {
                let Some(database) = mapping.destination(selected)? else {
                    return Ok(None);
                };
                let rewritten = rewrite(name, words);
                if let Some(loss) = rewritten.loss {
                    if !self.rules.allows_loss {
                        return Err(stop(
                            name,
                            &format!(
                                "because Generation cannot hold {loss}\nWith --allow-loss the import goes on without them"
                            ),
                        ));
                    }
                    self.warn_once("unsupported", loss, || {
                        format!("the source writes {loss}, which are left out")
                    });
                }
                if rewritten.needs_snapshot {
                    return Err(lacks_option(name));
                }
                // A write that crosses lanes is never one of several.
                rewritten
                    .commands
                    .iter()
                    .try_fold(None, |_, words| self.add_write(words, database))
            }
        }
    }

    /// Adds `MOVE` or `COPY`. `to` is `None` for a database that is not copied.
    fn add_transfer(
        &mut self,
        name: &[u8],
        (key, to, new_key): (&[u8], Option<u8>, &[u8]),
        is_move: bool,
    ) -> Result<Option<Barrier>, Failure> {
        match (self.rules.mapping.destination(self.database)?, to) {
            (Some(from), None) if is_move => self.add_write(&[b"DEL", key], from),
            (_, None) => Ok(None),
            (None, Some(_)) => Err(needs_snapshot(
                name,
                "it takes a key from a database that is not copied",
            )),
            (Some(from), Some(to)) if self.lane_of(from, key) == self.lane_of(to, new_key) => {
                self.add_write(&[b"COPY", key, new_key, b"REPLACE"], from)
            }
            (Some(from), Some(to)) => {
                let places = vec![self.place(from, key), self.place(to, new_key)];
                Ok(Some(self.crossing(name, places, Kind::Value { is_move })))
            }
        }
    }

    fn lane_of(&self, database: u8, key: &[u8]) -> Lane {
        Lane::of(&self.rules.placement, database, key)
    }

    fn place(&self, database: u8, key: &[u8]) -> Place {
        (self.lane_of(database, key), key.to_vec())
    }

    fn crossing(&mut self, name: &[u8], places: Vec<Place>, kind: Kind) -> Barrier {
        self.warn_of_lanes();
        let offset = self.offset;
        let name = name.to_vec();
        Barrier::Crossing(Crossing {
            offset,
            name,
            places,
            kind,
        })
    }

    /// Adds a command on the keys of one database. Its writes get their offsets later.
    fn add_write(&mut self, words: &[&[u8]], database: u8) -> Result<Option<Barrier>, Failure> {
        let name = words[0];
        let effect = match words.len() {
            2 if is_any(name, &["del", "unlink"]) => Effect::Deletion,
            3.. if is_any(name, &["hdel"]) => Effect::FieldDeletion,
            _ => Effect::Write,
        };
        let layout = WriteLayout::of(words.iter().copied());
        let Some(WriteLayout { keys, pieces }) = layout.filter(|layout| !layout.keys.is_empty()) else {
            let advice = format!("--skip-command {} leaves out all such writes", shown(name));
            return Err(needs_snapshot(
                name,
                &format!("Generation does not have this command ({advice})"),
            ));
        };
        let lane = self.lane_of(database, words[keys[0]]);
        let key_at = keys[0];
        let is_in_one_lane = keys[1..].iter().all(|at| self.lane_of(database, words[*at]) == lane);
        let write = |lane, words| Write {
            effect,
            key_at,
            ..Write::new(lane, 0, words)
        };
        let Some((head_len, step)) = pieces else {
            if !is_in_one_lane {
                return self.add_crossing(words, &keys, database);
            }
            self.open.push(write(lane, words));
            return Ok(None);
        };
        let start = self.open.len();
        let (head, rest) = words.split_at(head_len);
        let mut len_bytes = 0;
        for group in rest.chunks(step) {
            let lane = if is_in_one_lane {
                lane
            } else {
                self.lane_of(database, group[0])
            };
            let has_room =
                |last: &Write| last.lane == lane && last.words.len() + step <= PIECE_WORDS && len_bytes < PIECE_BYTES;
            if !self.open[start..].last().is_some_and(has_room) {
                self.open.push(write(lane, head));
                len_bytes = 0;
            }
            len_bytes += group.iter().map(|word| word.len()).sum::<usize>();
            let piece = self.open.last_mut().expect("invariant: there is a piece");
            piece.words.extend(group.iter().map(|word| word.to_vec()));
        }
        Ok(None)
    }

    /// Adds a command whose `keys` are in several slots. Those that write two keys are taken apart here, and the others store into one.
    fn add_crossing(&mut self, words: &[&[u8]], keys: &[usize], database: u8) -> Result<Option<Barrier>, Failure> {
        let mut places = Vec::new();
        let mut marked = words.iter().map(|word| (word.to_vec(), None)).collect::<Vec<_>>();
        for &at in keys {
            let place = self.place(database, words[at]);
            let known = places.iter().position(|known| *known == place);
            marked[at].1 = Some(known.unwrap_or(places.len()));
            places.extend(known.is_none().then_some(place));
        }
        let kind = match (&words[0].to_ascii_lowercase()[..], &words[1..]) {
            (b"smove", [from, to, member]) => {
                self.add_write(&[b"SADD", to, member], database)?;
                return self.add_write(&[b"SREM", from, member], database);
            }
            (b"rename", _) => Kind::Value { is_move: true },
            (b"rpoplpush" | b"brpoplpush", _) => Kind::Element {
                from_left: false,
                to_left: true,
            },
            (b"lmove" | b"blmove", [_, _, from, to, ..]) => Kind::Element {
                from_left: is_any(from, &["left"]),
                to_left: is_any(to, &["left"]),
            },
            _ => Kind::Computed(marked),
        };
        Ok(Some(self.crossing(words[0], places, kind)))
    }
}

fn database_in(name: &[u8], word: &[u8]) -> Result<u32, Failure> {
    number(word).ok_or_else(|| refusal(name, "without the number of a database"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Database 1 is unsharded.
    fn translator(mapping: Mapping) -> Translator {
        let rules = Rules {
            placement: Placement::new(std::array::from_fn(|number| (number == 1).then_some(7))),
            mapping,
            skipped: vec!["GEOADD".to_owned()],
            allows_loss: false,
            claims_deleted: false,
            warns: None,
        };
        Translator::new(
            rules,
            Position {
                offset: 1_000,
                database: 0,
            },
        )
    }

    /// The last batch of these commands.
    fn feed(translator: &mut Translator, commands: &str) -> Result<Batch, Failure> {
        let bytes = commands.replace(';', "\n") + "\n";
        let mut last = None;
        translator.feed(bytes.as_bytes(), &mut |batch| {
            last = Some(batch);
            Ok(())
        })?;
        Ok(last.unwrap())
    }

    #[test]
    fn a_block_is_handed_on_whole() {
        let mut translator = translator(Mapping::All);
        let batch = feed(&mut translator, "INCR a;MULTI;SELECT 1;INCR b").unwrap();
        assert_eq!(
            (batch.writes.len(), batch.end.offset, batch.end.database),
            (1, 1_007, 0)
        );
        assert_eq!(translator.unfinished_bytes(), 22);
        let batch = feed(&mut translator, "GEOADD g 1 1 m;RENAME b c;EXEC").unwrap();
        let places: Vec<_> = batch
            .writes
            .iter()
            .map(|write| (write.offset, write.block, write.lane.slot))
            .collect();
        assert_eq!(places, [(1_029, 1_029, None), (1_055, 1_029, None)]);
        assert_eq!((batch.end.offset, batch.end.database), (1_060, 1));
    }

    #[test]
    fn a_command_is_cut_by_slot_and_by_length_with_rising_offsets() {
        let commands = format!("MSET a 1 {{a}}2 2 b 3;ZADD z GT CH{}", " 1 m".repeat(4_000));
        let writes = feed(&mut translator(Mapping::All), &commands).unwrap().writes;
        assert_eq!(
            writes.iter().map(|write| write.words.len()).collect::<Vec<_>>(),
            [5, 3, 7_000, 1_008]
        );
        assert_eq!(writes[3].words[..5].concat(), b"ZADDzGTCH1");
        assert!(writes.is_sorted_by(|one, next| one.offset < next.offset));
    }

    #[test]
    fn a_write_of_fields_keeps_its_expiry_and_loses_its_condition() {
        let mut translator = translator(Mapping::All);
        let batch = feed(&mut translator, "HSETEX h FXX PXAT 1 FIELDS 1 f 1.25").unwrap();
        assert_eq!(batch.writes[0].words.join(&b' '), b"HSETEX h PXAT 1 FIELDS 1 f 1.25");
    }

    #[test]
    fn other_databases_matter_only_where_keys_go_to_or_come_from_them() {
        let only = || translator(Mapping::One { from: 0, into: 1 });
        let batch = feed(
            &mut only(),
            "COPY a a DB 3;MOVE a 3;SELECT 3;MOVE a 4;SWAPDB 3 4;FLUSHDB;NOVEL a",
        )
        .unwrap();
        assert!(batch.writes.iter().map(|write| write.words.concat()).eq([b"DELa"]));
        for commands in ["SWAPDB 0 3", "SELECT 3;MOVE a 0", "SELECT 3;COPY a b REPLACE DB 0"] {
            assert_eq!(feed(&mut only(), commands).unwrap_err().code, NEEDS_SNAPSHOT);
        }
    }

    #[test]
    fn a_command_or_a_trim_that_is_missing_here_takes_a_new_snapshot() {
        for command in [
            "XNACK s g FAIL IDS 1 1",
            "XTRIM s ACKED MAXLEN 0",
            "XADD s DELREF MAXLEN 1 3-0 f v",
        ] {
            assert_eq!(
                feed(&mut translator(Mapping::All), command).unwrap_err().code,
                NEEDS_SNAPSHOT
            );
        }
    }

    #[test]
    fn what_cannot_be_applied_is_refused_by_name_and_only_an_unknown_command_may_be_skipped() {
        for (commands, part, may_skip) in [
            ("ARSET a 0 x", "ARSET because", false),
            ("EVAL x 0", "EVAL because", true),
            ("SELECT first", "SELECT without", false),
            ("SELECT 16;SET a 1", "database 16", false),
        ] {
            let message = feed(&mut translator(Mapping::All), commands).unwrap_err().message;
            assert!(
                message.contains(part) && message.contains("--skip-command") == may_skip,
                "{message}"
            );
        }
    }
}
