//! Turns a primary's commands into writes of [lanes](Lane), and hands them on only in whole blocks.

use generation_proto::placement::Placement;
use generation_redis::{Args, written_keys};

use super::state::{Lane, Position};
use crate::kv::import::keys::Mapping;
use crate::kv::output::{escape, quoted, warn};
use crate::{Exit, Failure, State};

/// Most arguments of one write. Lua passes at most 8,000 to a function.
const MAX_ARGUMENTS: usize = 7_000;

/// Bytes after which a long command is cut, where it can be.
const PIECE_BYTES: usize = 256 << 10;

/// The longest block, in bytes of the stream.
const MAX_BLOCK_BYTES: u64 = 256 << 20;

/// What the applying script makes of a write's reply. The letters are those in `listener.lua`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Effect {
    Write = b'w',
    /// It is no sign of life if it finds nothing: the source also deletes the keys that have expired.
    Deletion = b'd',
    /// It changes the expiry of a key that the source had.
    Expiry = b'e',
    /// It changes the expiry of a key that had one in the source, or may have had.
    Renewal = b'n',
    /// It is not the source's, and gives a key the value that it had at the write's offset.
    Repair = b'r',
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
    /// Its keys, unless that is only its first argument.
    other_keys: Vec<Vec<u8>>,
}

impl Write {
    pub(super) const fn new(lane: Lane, offset: u64, effect: Effect, words: Vec<Vec<u8>>) -> Self {
        Self {
            lane,
            offset,
            block: offset,
            effect,
            words,
            other_keys: Vec::new(),
        }
    }

    pub(super) fn keys(&self) -> &[Vec<u8>] {
        if self.other_keys.is_empty() {
            &self.words[1..2]
        } else {
            &self.other_keys
        }
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.words.iter().map(Vec::len).sum()
    }

    /// The failure to apply it.
    pub(super) fn refusal(&self, reason: &str) -> Failure {
        refusal(
            &self.words[0],
            &format!("of the key {}: {reason}", quoted(&self.keys()[0])),
        )
    }
}

fn refusal(name: &[u8], reason: &str) -> Failure {
    let name = escape(&name[..name.len().min(64)]).to_uppercase();
    let message = format!(
        "cannot apply {name} {reason}\nThe same command resumes at this write; with --skip-command {name} it leaves out all such writes"
    );
    Failure::new(Exit::Rejected, message)
        .with_code("cannot_apply")
        .with_state(State::Rejected)
}

/// Databases that are emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flush {
    One(u8),
    All,
}

/// A stretch of the stream.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) writes: Vec<Write>,
    /// What follows the writes.
    pub(super) flush: Option<Flush>,
    pub(super) end: Position,
}

pub(super) struct Rules {
    pub(super) placement: Placement,
    pub(super) mapping: Mapping,
    /// `--skip-command`.
    pub(super) skipped: Vec<String>,
    pub(super) json: bool,
}

pub(super) fn lane_of(placement: &Placement, database: u8, key: &[u8]) -> Lane {
    let slot = placement
        .home(database)
        .is_none()
        .then(|| placement.slot_of(database, key));
    Lane { database, slot }
}

/// See the module.
pub(super) struct Translator {
    rules: Rules,
    /// The end of the last whole block, or command outside one.
    pub(super) position: Position,
    /// The end of the last command, and the database that is selected there.
    offset: u64,
    database: u32,
    is_in_block: bool,
    /// The writes up to `position`, and those after it.
    whole: Vec<Write>,
    open: Vec<Write>,
    has_warned: bool,
}

impl Translator {
    pub(super) fn new(rules: Rules, position: Position) -> Self {
        Self {
            rules,
            offset: position.offset,
            database: position.database,
            position,
            is_in_block: false,
            whole: Vec::new(),
            open: Vec::new(),
            has_warned: false,
        }
    }

    /// Forgets an unfinished block. The stream must go on from `position`.
    pub(super) fn rewind(&mut self) {
        (self.offset, self.database, self.is_in_block) = (self.position.offset, self.position.database, false);
        self.open.clear();
    }

    /// Takes the whole blocks so far.
    pub(super) fn take(&mut self, flush: Option<Flush>) -> Batch {
        Batch {
            writes: std::mem::take(&mut self.whole),
            flush,
            end: self.position.clone(),
        }
    }

    /// Adds a command of `len_bytes`. After a flush, a batch must be taken with it.
    pub(super) fn add(&mut self, args: Args<'_>, len_bytes: usize) -> Result<Option<Flush>, Failure> {
        self.offset += len_bytes as u64;
        let name = args.iter().next().unwrap_or_default().to_ascii_lowercase();
        let destination = self.rules.mapping.destination(self.database);
        let mut flush = None;
        match &name[..] {
            // `PFCOUNT` has only stored its count.
            b"" | b"ping" | b"replconf" | b"publish" | b"spublish" | b"script" | b"pfcount" => {}
            b"multi" => self.is_in_block = true,
            b"exec" => self.is_in_block = false,
            b"select" => {
                let number = args
                    .iter()
                    .nth(1)
                    .and_then(|text| str::from_utf8(text).ok()?.parse().ok());
                self.database = number.ok_or_else(|| refusal(&name, "without a number"))?;
            }
            name if self
                .rules
                .skipped
                .iter()
                .any(|skipped| skipped.as_bytes().eq_ignore_ascii_case(name)) => {}
            b"flushall" => flush = Some(Flush::All),
            b"flushdb" => flush = destination?.map(Flush::One),
            // These can reach the followed database from any other.
            b"move" | b"swapdb" | b"copy" if written_keys(args).is_none() => {
                return Err(refusal(&name, "from one database to another"));
            }
            _ => {
                if let Some(database) = destination? {
                    self.add_write(args, &name, database)?;
                }
            }
        }
        // A flush is not atomic here, so it ends its block.
        if !self.is_in_block || flush.is_some() {
            self.end_block();
        } else if self.offset - self.position.offset > MAX_BLOCK_BYTES {
            return Err(refusal(&name, "in a block of more than 256 MiB"));
        }
        Ok(flush)
    }

    fn end_block(&mut self) {
        if let Some(first) = self.open.first() {
            let (lane, block) = (first.lane, first.offset);
            let spans_lanes = self.open.iter().any(|write| write.lane != lane);
            if spans_lanes && !std::mem::replace(&mut self.has_warned, true) {
                let message = "the source writes keys of several slots or databases at once, which is applied slot by slot here; \
                    see `generation database set N --unsharded`";
                warn("not_atomic", message, self.rules.json);
            }
            self.whole
                .extend(self.open.drain(..).map(|write| Write { block, ..write }));
        }
        (self.position.offset, self.position.database) = (self.offset, self.database);
    }

    fn add_write(&mut self, args: Args<'_>, name: &[u8], database: u8) -> Result<(), Failure> {
        let mut words: Vec<&[u8]> = args.iter().collect();
        let (name, keys): (&[u8], Vec<&[u8]>) = match words[..] {
            // Redis 8 sends this for HINCRBYFLOAT. No field expires here, so there is no expiry to keep.
            [_, key, b"KEEPTTL", b"FIELDS", _, _, _, ..] if name == b"hsetex" => {
                words.splice(..5, [b"HSET", key]);
                (b"hset", vec![key])
            }
            _ => (name, written_keys(args).into_iter().flatten().collect()),
        };
        let Some(first) = keys.first() else {
            return Err(refusal(name, "because Generation does not have this command"));
        };
        let lane_of = |key| lane_of(&self.rules.placement, database, key);
        let (lane, effect) = (lane_of(first), effect_of(name));
        let is_in_one_lane = keys[1..].iter().all(|key| lane_of(key) == lane);
        let owned = |words: &[&[u8]]| words.iter().map(|word| word.to_vec()).collect::<Vec<_>>();
        let Some((head_len, step)) = repetition(name, &words) else {
            let mut write = Write::new(lane, self.offset, effect, owned(&words));
            if keys[..] != words[1..2] {
                write.other_keys = owned(&keys);
            }
            if !is_in_one_lane {
                let reason = format!(
                    "its keys are in different slots. To apply such writes, empty database {database}, make it unsharded \
                     (`generation database set {database} --unsharded`), and start anew with --replace"
                );
                return Err(write.refusal(&reason));
            }
            if words.len() > MAX_ARGUMENTS {
                return Err(write.refusal(&format!("it has more than {MAX_ARGUMENTS} arguments")));
            }
            self.open.push(write);
            return Ok(());
        };
        let (start, (head, rest), mut len_bytes) = (self.open.len(), words.split_at(head_len), 0);
        for group in rest.chunks(step) {
            let lane = if is_in_one_lane { lane } else { lane_of(group[0]) };
            let has_room =
                |last: &Write| last.lane == lane && last.words.len() + step <= MAX_ARGUMENTS && len_bytes < PIECE_BYTES;
            if !self.open[start..].last().is_some_and(has_room) {
                self.open.push(Write::new(lane, 0, effect, owned(head)));
                len_bytes = 0;
            }
            len_bytes += group.iter().map(|word| word.len()).sum::<usize>();
            let piece = self.open.last_mut().expect("invariant: there is a piece");
            piece.words.extend(group.iter().map(|word| word.to_vec()));
        }
        for (before_end, piece) in (0..).zip(self.open[start..].iter_mut().rev()) {
            piece.offset = self.offset - before_end;
        }
        Ok(())
    }
}

fn effect_of(name: &[u8]) -> Effect {
    match name {
        b"del" | b"unlink" => Effect::Deletion,
        b"expire" | b"pexpire" | b"expireat" | b"pexpireat" => Effect::Expiry,
        b"persist" => Effect::Renewal,
        _ => Effect::Write,
    }
}

/// For a command that has the same effect in pieces: how many words begin each, and how many belong together after those.
fn repetition(name: &[u8], words: &[&[u8]]) -> Option<(usize, usize)> {
    let is_flag = |word: &&&[u8]| {
        ["nx", "xx", "gt", "lt", "ch", "incr"]
            .iter()
            .any(|flag| flag.as_bytes().eq_ignore_ascii_case(word))
    };
    Some(match name {
        b"del" | b"unlink" => (1, 1),
        b"mset" => (1, 2),
        b"pfadd" if words.len() > 2 => (2, 1),
        b"sadd" | b"srem" | b"lpush" | b"rpush" | b"lpushx" | b"rpushx" | b"hdel" | b"zrem" | b"xdel" => (2, 1),
        b"hset" | b"hmset" => (2, 2),
        b"xack" => (3, 1),
        b"zadd" => (2 + words[2..].iter().take_while(is_flag).count(), 2),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use generation_redis::{ParseLimits, Parser};

    use super::*;

    /// Database 1 is unsharded.
    fn translator() -> Translator {
        let rules = Rules {
            placement: Placement::new(std::array::from_fn(|number| (number == 1).then_some(7))),
            mapping: Mapping::All,
            skipped: vec!["GEOADD".to_owned()],
            json: false,
        };
        let position = Position {
            id: String::new(),
            offset: 1_000,
            database: 0,
        };
        Translator::new(rules, position)
    }

    fn add(translator: &mut Translator, commands: &str) -> Result<(), Failure> {
        let limits = ParseLimits {
            arguments: usize::MAX,
            bytes: 1 << 20,
        };
        commands.split(';').try_for_each(|command| {
            let (line, mut parser) = (format!("{command}\n"), Parser::default());
            let (args, len) = parser.parse(line.as_bytes(), limits).unwrap().unwrap();
            translator.add(args, len).map(drop)
        })
    }

    #[test]
    fn a_block_is_handed_on_whole_or_is_read_again() {
        let mut translator = translator();
        add(&mut translator, "INCR a;MULTI;SELECT 1;INCR b").unwrap();
        let batch = translator.take(None);
        assert_eq!(
            (batch.writes.len(), batch.end.offset, batch.end.database),
            (1, 1_007, 0)
        );
        translator.rewind();
        add(&mut translator, "MULTI;SELECT 1;INCR b;GEOADD g 1 1 m;RENAME b c;EXEC").unwrap();
        let batch = translator.take(None);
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
        let mut translator = translator();
        add(
            &mut translator,
            &format!("MSET a 1 {{a}}2 2 b 3;ZADD z GT CH{}", " 1 m".repeat(4_000)),
        )
        .unwrap();
        let writes = translator.take(None).writes;
        assert_eq!(
            writes.iter().map(|write| write.words.len()).collect::<Vec<_>>(),
            [5, 3, 7_000, 1_008]
        );
        assert_eq!(writes[3].words[..5].concat(), b"ZADDzGTCH1");
        assert!(writes.is_sorted_by(|one, next| one.offset < next.offset));
    }

    #[test]
    fn a_write_that_only_keeps_the_expiry_of_fields_is_a_plain_one() {
        let mut translator = translator();
        add(&mut translator, "HSETEX h KEEPTTL FIELDS 1 f 1.25").unwrap();
        assert_eq!(translator.take(None).writes[0].words.join(&b' '), b"HSET h f 1.25");
        assert!(add(&mut translator, "HSETEX h PXAT 1 FIELDS 1 f v").is_err());
    }

    #[test]
    fn what_cannot_be_applied_is_refused_by_name() {
        for (commands, part) in [
            ("HPEXPIREAT h 1 FIELDS 1 f", "HPEXPIREAT because"),
            ("EVAL x 0", "EVAL because"),
            ("RENAME a b", "--unsharded"),
            ("COPY a a DB 2", "COPY from one database"),
            ("SWAPDB 0 1", "SWAPDB from one database"),
            ("SELECT 16;SET a 1", "database 16"),
        ] {
            let failure = add(&mut translator(), commands).unwrap_err();
            assert!(failure.message.contains(part), "{}", failure.message);
        }
    }
}
