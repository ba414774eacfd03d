//! Encodes and decodes the Redis commands that a gateway sends to a shard's leader, and the results that come back.
//!
//! A client may be connected to any node, but its writes and scripts run at the leader of their shard. The gateway sends them there as a
//! *procedure*, whose encoded form is a *program*. Nodes exchange programs and results. Sessions keep results to
//! answer retries, so the encoding of results is also a storage format.
//!
//! - A program holds the *sources* of Lua scripts, and a list of units.
//! - A *unit* is one command, script call or `MULTI` block. It takes effect atomically, and has one result.
//! - An *item* is one command within a unit.
//! - A [parcel](super::parcels) is a unit or reply that is too long for one message, and travels in *pieces*.
//! - A [brief read](super::run) is a read that the leader may decline if it is slow or has a long reply. The gateway then sends it alone.
//! - A *batch* is a procedure whose units, its *members*, each have their own slot and connection.
//! - A *load* is a unit with which a native client writes a part of a collection.
//! - A *guard* says that the versions of a block's watched keys were not read linearizably. With a *term*, a leader read them without
//!   confirming its leadership, so they are valid only in that term. A *probe* only checks whether a blocking command would find its keys
//!   absent.
//! - A *shape* says how the results of a command's steps become its Redis reply.
//! - A *full* procedure carries the sources of all its scripts. Others carry only the short ones, and rely on the leader to know the rest.
//!
//! The sender builds each [`Unit`] and collects them in a [`ProgramWriter`]. The leader reads them with [`Program`], [`Parsed`] and
//! [`Item`], and answers each with a [`UnitResult`].
//!
//! # Format
//! Numbers are little-endian. A *string* is a u32 length followed by that many bytes.
//!
//! ```text
//! program    u8 RESP version and flags, a string with all sources, then each unit as a string
//!   flag 4     the request is about function libraries, and has a format of its own (see crate::libraries)
//!   flag 8     return the keys that the scripts read
//!   flag 16    return keyspace events
//!   flag 32    scripts that publish need the subscriber counts of their channels
//!   flag 64    a string of subscriber counts follows the sources
//!   flag 128   sent by an import that follows another server (see super::follower); no other flag, and no sources
//!
//! source     the 40 hexadecimal digits of the script's SHA-1, then the script as a string
//!            A first source of 40 dashes with an empty script marks the program as a retry.
//!
//! unit       u8 kind (plus 128 for a brief read), u8 database, then by kind:
//!            From format 12 on: if the kind has 64 set, a u16 follows the database. It is the slot of this unit and of the later ones,
//!            and is in the procedure's shard. The first unit has none.
//!   0 transaction  its body, as in the native protocol
//!   1 command      one item
//!   2 block        u8 database of the watched keys, a string of watches (each a key as a string and a u64 version), then items
//!                  The database byte may carry a Guard, 64 for a probe or 128 for a term. The term follows it as a u64.
//!                  If the byte has 32 set, a string follows the watches. For each watch of version 0, it holds the
//!                  u64 log index at which the key was absent.
//!   3 load         its body, as in the native protocol
//!   4 piece        alone in its program: a reference to a parcel, u32 offset, bytes
//!                  The parcel is a unit as a string. A piece without bytes requests a piece of a reply.
//!   5 move         alone in its program: one item, whose target key is in another slot of the shard
//!   6 member       only together with other members: u16 slot, u64 connection, one item
//!
//! item       u8 kind, then by kind:
//!   0 command      u32 number of arguments, then each as a string. A script is named by its SHA-1.
//!                  A function is named by one argument, the SHA-1 of its library followed by its own name.
//!   1 SELECT       u8 database
//!   2 reply        a string: a reply that the gateway already knows
//!   3 steps        the shape of the reply (a u8 and two i64), then the body of a transaction as a string
//!   4 plain        a shape as above, u8 verb, u64 argument, then the key and the value as strings
//!                  The verbs are 0 get, 1 put, 2 put if absent, 3 delete, 4 increment and 5 touch.
//!   5 move step    a string with one step of a move between shards (see super::moves)
//!
//! results    for each unit that ran, u8 kind and a string:
//!   0              a transaction's reply
//!   1              a Redis reply
//!   4              a Redis reply as a string, then the messages that the unit publishes (see crate::message)
//!            then, if the next unit could not run, u8 kind and a string:
//!   2              empty: the unit needs a full procedure, with all sources and databases
//!   3              u16 slot: the unit uses a key of this slot, but the procedure names no slot
//!   5              messages without payloads: the unit needs the subscriber counts of these channels
//!   6              u32 offset: the leader needs the piece at this offset
//!   7              the requested piece of a reply, which is empty if the leader no longer has the reply
//!
//! reference  u8 '@', u64 id of a parcel, u32 length. It also replaces a long Redis reply in a result.
//! ```

use std::rc::Rc;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use generation_proto::collection::{Items, Load, LoadPiece};
use generation_proto::submission::{Plain, Verb};
use generation_proto::txn::Step;

use super::parcels::{Piece, Reference};
use crate::command::Command;
use crate::parser::{Args, Span};
use crate::plan::Shape;
use crate::rope::{Insert, PIECE_BYTES, Rope, part_of};
use crate::script::Script;
use crate::value::{Protocol, Value};

/// Scripts up to this length always travel with their procedure. A leader asks for longer ones if it does not know them.
const SHORT_SCRIPT_BYTES: usize = 512;

/// The digits of a SHA-1.
const DIGEST_LEN: usize = 40;

/// The most that precedes the contents of a piece: its length, kind, database, reference and offset, and the length of its unit.
const PIECE_HEAD_LEN: usize = 4 + 2 + Reference::LEN + 4 + 4;

/// The source that marks a retry.
const RETRY: &[u8; DIGEST_LEN + 4] = b"----------------------------------------\0\0\0\0";

const TRANSACTION: u8 = 0;
const COMMAND: u8 = 1;
const BLOCK: u8 = 2;
const LOAD: u8 = 3;
const PIECE: u8 = 4;
const MOVE: u8 = 5;
const MEMBER: u8 = 6;

/// The flag in a unit's kind byte that marks a brief read.
const BRIEF: u8 = 128;

/// The flag in a unit's kind byte that announces another slot.
const CHANGES_SLOT: u8 = 64;

const WANTS_READS: u8 = 8;
const WANTS_EVENTS: u8 = 16;
const NEEDS_COUNTS: u8 = 32;
const HAS_COUNTS: u8 = 64;
const IS_FOLLOWERS: u8 = 128;

/// The length of the head of a program without sources and counts: the flags, and an empty string.
const PLAIN_HEAD_LEN: usize = 5;

/// The first bytes of every program from an import that follows another server.
const FOLLOWERS_HEAD: [u8; PLAIN_HEAD_LEN] = [Protocol::Resp2 as u8 | IS_FOLLOWERS, 0, 0, 0, 0];

const HAS_ABSENCES: u8 = 32;
const GUARD_PROBE: u8 = 64;
const GUARD_TERM: u8 = 128;

const ITEM_COMMAND: u8 = 0;
const ITEM_SELECT: u8 = 1;
const ITEM_REPLY: u8 = 2;
const ITEM_STEPS: u8 = 3;
const ITEM_PLAIN: u8 = 4;
const ITEM_MOVE: u8 = 5;

/// The verbs of plain requests, indexed by their codes in an item.
const VERBS: [Verb; 6] = [
    Verb::Get,
    Verb::Put,
    Verb::PutIfAbsent,
    Verb::Delete,
    Verb::Incr,
    Verb::Touch,
];

/// A key, and the version that `WATCH` saw.
pub type Watch = (Vec<u8>, u64);

/// How the versions of a block's watched keys were read, which determines what a mismatch means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Guard {
    /// They were read linearizably.
    #[default]
    None,
    /// The block only checks whether a blocking command would find its keys absent. A mismatch is just a hint that a key exists.
    Probe,
    /// A leader read them without confirming its leadership, so they are valid only in its term, which is given here.
    Term(u64),
}

/// The slot and the sender of one unit in a [batch](super::run). For that unit they replace those of the procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The slot of its keys.
    pub slot: u16,
    /// A hash of its client's address, as in a procedure's caller.
    pub connection: u64,
}

/// The options with which the leader runs a procedure's units.
#[derive(Debug, Clone, Copy, Default)]
pub struct Asks<'a> {
    /// Whether to add keyspace events to the results.
    pub wants_events: bool,
    /// Whether to add the keys that scripts read to the results.
    pub wants_reads: bool,
    /// Whether to undo a script that has [published](super::publish) on a channel whose subscriber count is not in `counts`.
    pub needs_counts: bool,
    /// The known subscriber counts, encoded as one message for each channel.
    pub counts: &'a [u8],
}

/// One encoded command or block, with what the gateway needs to send it.
#[derive(Debug)]
pub struct Unit {
    bytes: Vec<u8>,
    /// The scripts and libraries that it runs.
    pub scripts: Vec<Arc<Script>>,
    /// The databases that it uses, a bit for each.
    pub databases: u16,
    /// The subscriber counts for its scripts, encoded like [`Asks::counts`].
    pub counts: Vec<u8>,
    /// `Some` if it travels as a parcel.
    upload: Option<Box<Upload>>,
}

/// The progress of a unit that is sent in pieces.
#[derive(Debug, Default)]
struct Upload {
    id: u64,
    /// The offset of the next piece.
    offset: usize,
    /// Long arguments that were not copied into the unit, and are read from the connection's input buffer.
    inserts: Vec<Insert>,
}

impl Unit {
    /// The longest unit that is sent whole. Together with its scripts and its caller's grants, it fits in one message between nodes.
    pub const MAX_WHOLE_BYTES: usize = generation_proto::peer::MAX_PAYLOAD_LEN - (1 << 20);

    /// Prepares the unit to be resent after the leader has asked for a full procedure.
    ///
    /// If the last attempt carried all sources, the cause must be that a script selected another database, so the unit names all databases
    /// from then on. It does not do so from the start, because a long unit locks its slot in every database that it names.
    pub fn widen(&mut self, was_full: bool) {
        let is_short = |script: &Arc<Script>| script.source().len() <= SHORT_SCRIPT_BYTES;
        if was_full || self.scripts.iter().all(is_short) {
            self.databases = u16::MAX;
        }
    }

    /// Creates an empty unit, to which the caller must add exactly one item.
    pub fn command(database: u8) -> Self {
        Self::new(COMMAND, database, 128)
    }

    /// The unit of one command.
    pub fn of(database: u8, command: Command, args: Args<'_>) -> Self {
        let mut unit = Self::new(COMMAND, database, args.len_bytes() + 16);
        unit.add_command(command, args);
        unit
    }

    /// Creates the unit of a `MOVE` or `COPY` whose target is in another slot of the same shard. It must be alone in its procedure.
    pub fn of_move(database: u8, command: Command, args: Args<'_>) -> Self {
        let mut unit = Self::of(database, command, args);
        unit.bytes[0] = MOVE;
        unit
    }

    /// The unit of a command with long arguments. Those that lie in `input` are not copied.
    #[cold]
    pub fn of_long(database: u8, command: Command, args: Args<'_>, input: Option<&Bytes>) -> Self {
        let mut unit = Self::command(database);
        unit.add_long(command, args, input);
        unit
    }

    /// Adds a command with long arguments. Those that lie in `input` are not copied.
    #[cold]
    pub fn add_long(&mut self, command: Command, args: Args<'_>, input: Option<&Bytes>) {
        let inserts = &mut self.upload.get_or_insert_default().inserts;
        put_command(&mut self.bytes, args.len(), std::iter::empty());
        for argument in args.iter() {
            let long = input.filter(|_| argument.len() > PIECE_BYTES);
            let Some(string) = long.and_then(|input| part_of(input, argument)) else {
                put_string(&mut self.bytes, argument);
                continue;
            };
            self.bytes.extend((argument.len() as u32).to_le_bytes());
            inserts.push(Insert {
                at: self.bytes.len(),
                string: Rc::new(string),
                range: 0..argument.len(),
            });
        }
        self.databases |= command.target(args).map_or(0, |database| 1 << database);
    }

    /// Marks the unit to be sent in pieces, as the parcel with this id.
    pub fn make_parcel(&mut self, id: u64) {
        self.upload.get_or_insert_default().id = id;
    }

    /// Whether it travels in pieces.
    pub const fn is_parcel(&self) -> bool {
        self.upload.is_some()
    }

    /// Sets the offset of the next piece to send. Returns whether that is beyond the previous offset.
    pub fn seek(&mut self, offset: usize) -> bool {
        let upload = self.upload.as_mut();
        upload.is_some_and(|upload| std::mem::replace(&mut upload.offset, offset) < offset)
    }

    /// Adds a command, given as the body of a transaction with its steps.
    pub fn add_steps(&mut self, shape: Shape, body: &[u8]) {
        self.bytes.push(ITEM_STEPS);
        shape.encode(&mut self.bytes);
        put_string(&mut self.bytes, body);
    }

    /// An empty block that runs only if the watches hold.
    pub fn block(database: u8, watched_database: u8, watches: &[Watch]) -> Self {
        let watches = watches.iter().map(|(key, version)| (&key[..], *version));
        Self::guarded_block(database, watched_database, watches, Guard::None)
    }

    /// An empty block whose watches were read as `guard` says.
    pub fn guarded_block<'k>(
        database: u8,
        watched_database: u8,
        watches: impl Iterator<Item = (&'k [u8], u64)>,
        guard: Guard,
    ) -> Self {
        let mut unit = Self::new(BLOCK, database, 256);
        match guard {
            Guard::None => unit.bytes.push(watched_database),
            Guard::Probe => unit.bytes.push(watched_database | GUARD_PROBE),
            Guard::Term(term_id) => {
                unit.bytes.push(watched_database | GUARD_TERM);
                unit.bytes.extend(term_id.to_le_bytes());
            }
        }
        let start = begin_string(&mut unit.bytes);
        for (key, version) in watches {
            unit.databases |= 1 << watched_database;
            put_string(&mut unit.bytes, key);
            unit.bytes.extend(version.to_le_bytes());
        }
        end_string(&mut unit.bytes, start);
        unit
    }

    /// Adds the log index at which each absent key was watched, to a block that has no items yet.
    pub fn add_absences(&mut self, indexes: impl Iterator<Item = u64>) {
        self.bytes[2] |= HAS_ABSENCES;
        let start = begin_string(&mut self.bytes);
        self.bytes.extend(indexes.flat_map(u64::to_le_bytes));
        end_string(&mut self.bytes, start);
    }

    /// Adds a command whose arguments are short.
    pub fn add_command(&mut self, command: Command, args: Args<'_>) {
        put_command(&mut self.bytes, args.len(), args.iter());
        self.databases |= command.target(args).map_or(0, |database| 1 << database);
    }

    /// Adds commands that are encoded already, and stay in their database.
    pub fn add_item(&mut self, item: &[u8]) {
        self.bytes.extend_from_slice(item);
    }

    pub(super) fn add_move_step(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        self.bytes.push(ITEM_MOVE);
        let start = begin_string(&mut self.bytes);
        encode(&mut self.bytes);
        end_string(&mut self.bytes, start);
    }

    /// Adds `EVAL` or one of its variants.
    pub fn add_script(&mut self, command: Command, args: Args<'_>, script: Arc<Script>) {
        let name = match command {
            Command::EvalRo | Command::EvalShaRo => Command::EvalShaRo,
            _ => Command::EvalSha,
        };
        let head = [name.spec().name.as_bytes(), script.digest.as_bytes()];
        put_command(&mut self.bytes, args.len(), head.into_iter().chain(args.from(2)));
        self.scripts.push(script);
    }

    /// Adds `FCALL` of a function of this library. `command` says whether it may write.
    pub fn add_function(&mut self, command: Command, args: Args<'_>, library: Arc<Script>) {
        let word = [library.digest.as_bytes(), args.at(1)].concat();
        let head = [command.spec().name.as_bytes(), &word];
        put_command(&mut self.bytes, args.len(), head.into_iter().chain(args.from(2)));
        self.scripts.push(library);
    }

    /// Adds `SELECT`.
    pub fn add_select(&mut self, database: u8) {
        self.bytes.extend([ITEM_SELECT, database]);
        self.databases |= 1 << database;
    }

    /// Adds a reply that is known beforehand.
    pub fn add_reply(&mut self, value: &Value<'_>, protocol: Protocol) {
        self.bytes.push(ITEM_REPLY);
        let start = begin_string(&mut self.bytes);
        value.encode(protocol, &mut self.bytes);
        end_string(&mut self.bytes, start);
    }

    /// The length of the encoding.
    #[inline]
    pub fn len_bytes(&self) -> usize {
        self.rope().len_bytes()
    }

    #[inline]
    fn rope(&self) -> Rope<'_> {
        Rope {
            bytes: &self.bytes,
            inserts: self.upload.as_ref().map_or(&[], |upload| &upload.inserts),
        }
    }

    /// Splits the encoding into its parts.
    ///
    /// # Panics
    /// If it was given a database that does not exist.
    pub fn parse(&self) -> Parsed<'_> {
        Parsed::new(&self.bytes).expect("invariant: it was encoded here")
    }

    fn new(kind: u8, database: u8, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(capacity);
        bytes.extend([kind, database]);
        Self {
            bytes,
            scripts: Vec::new(),
            databases: 1 << database,
            counts: Vec::new(),
            upload: None,
        }
    }
}

/// Appends the item of a command that has `count` arguments.
pub fn put_command<'a>(out: &mut Vec<u8>, count: usize, arguments: impl Iterator<Item = &'a [u8]>) {
    out.push(ITEM_COMMAND);
    out.extend((count as u32).to_le_bytes());
    arguments.for_each(|argument| put_string(out, argument));
}

/// The program that writes a part of a collection.
pub fn program_of_load(database: u8, load: &Load<'_>) -> Bytes {
    const UNIT_AT: usize = 9;
    let mut out = BytesMut::zeroed(UNIT_AT);
    out[0] = Protocol::Resp2 as u8;
    out.put_slice(&[LOAD, database]);
    load.encode(&mut out);
    end_string(&mut out, UNIT_AT);
    out.freeze()
}

/// Builds the program that carries one piece of a load's items.
///
/// The unit's header and the load's other fields are put in front of the first piece here. A client thus supplies only items, and cannot
/// choose which kind of unit runs.
pub fn program_of_load_piece(database: u8, load: &Load<'_>, piece: LoadPiece<'_>) -> Bytes {
    let mut head = BytesMut::from(&[LOAD, database][..]);
    let items = Items::default();
    Load {
        is_piece: false,
        items,
        ..*load
    }
    .encode(&mut head);
    let len = head.len() + piece.total_bytes as usize;
    let mut program = ProgramWriter::with_capacity(PIECE_HEAD_LEN + head.len() + piece.bytes.len());
    let id = piece.id;
    let len_bytes = len + 4;
    let offset = if piece.offset == 0 {
        0
    } else {
        4 + head.len() + piece.offset as usize
    };
    let start = program.begin_piece(Reference { id, len_bytes }, offset);
    if offset == 0 {
        program.units.extend((len as u32).to_le_bytes());
        program.units.extend_from_slice(&head);
    }
    program.units.extend_from_slice(piece.bytes);
    end_string(&mut program.units, start);
    program.finish(Protocol::Resp2, Asks::default()).into()
}

/// Builds a program.
#[derive(Debug)]
pub struct ProgramWriter {
    /// The units, behind [`PLAIN_HEAD_LEN`] zeros. A program that needs no longer head is finished without a copy.
    units: Vec<u8>,
    scripts: Vec<Arc<Script>>,
    /// As [`Unit::databases`].
    pub databases: u16,
}

impl Default for ProgramWriter {
    fn default() -> Self {
        Self::with_capacity(256)
    }
}

impl ProgramWriter {
    /// Adds a native transaction as a unit.
    pub fn add_transaction(&mut self, database: u8, body: &[u8]) {
        self.add_unit((TRANSACTION, database), |out| out.extend_from_slice(body));
    }

    /// Adds a transaction that only reads, as a brief read.
    pub fn add_read_only_transaction(&mut self, database: u8, body: &[u8]) {
        self.add_unit((TRANSACTION | BRIEF, database), |out| out.extend_from_slice(body));
    }

    /// Adds the item of a command that only reads, as a brief read.
    pub fn add_query(&mut self, database: u8, item: &[u8]) {
        self.add_unit((COMMAND | BRIEF, database), |out| out.extend_from_slice(item));
    }

    /// Adds a plain request, whose reply the leader renders. A `Get` is a brief read.
    #[inline]
    pub fn add_plain(&mut self, database: u8, plain: &Plain, shape: Shape) {
        let (verb, argument) = plain.verb();
        let kind = if verb == Verb::Get { COMMAND | BRIEF } else { COMMAND };
        self.add_unit((kind, database), |out| {
            out.push(ITEM_PLAIN);
            shape.encode(out);
            out.push(VERBS.iter().take_while(|other| **other != verb).count() as u8);
            out.extend(argument.to_le_bytes());
            put_string(out, plain.key());
            put_string(out, plain.value());
        });
    }

    /// Adds the unit of one command that [never pauses](Command::never_pauses) to a batch.
    #[inline]
    pub fn add_member(&mut self, unit: &Unit, member: Member) {
        self.add_unit((MEMBER, unit.bytes[1]), |out| {
            out.extend_from_slice(&member.slot.to_le_bytes());
            out.extend_from_slice(&member.connection.to_le_bytes());
            out.extend_from_slice(&unit.bytes[2..]);
        });
    }

    /// Puts the last unit, and those that are added later, into another slot of the shard. `start` is the [length](Self::len_bytes) that
    /// the units had before the last one, which is not the first.
    pub fn change_slot(&mut self, start: usize, slot: u16) {
        let kind_at = PLAIN_HEAD_LEN + start + size_of::<u32>();
        self.units[kind_at] |= CHANGES_SLOT;
        self.units.splice(kind_at + 2..kind_at + 2, slot.to_le_bytes());
        end_string(&mut self.units, kind_at);
    }

    /// Creates a writer with capacity for `len_bytes` bytes of units.
    pub fn with_capacity(len_bytes: usize) -> Self {
        let mut units = Vec::with_capacity(PLAIN_HEAD_LEN + len_bytes);
        units.extend([0; PLAIN_HEAD_LEN]);
        Self {
            units,
            scripts: Vec::new(),
            databases: 0,
        }
    }

    #[inline]
    fn add_unit(&mut self, (kind, database): (u8, u8), fill: impl FnOnce(&mut Vec<u8>)) {
        let start = begin_string(&mut self.units);
        self.units.extend([kind, database]);
        fill(&mut self.units);
        end_string(&mut self.units, start);
        self.databases |= 1 << database;
    }

    /// Adds a unit and the sources of its short scripts. If `is_full`, the sources of its long scripts are added too.
    pub fn add(&mut self, unit: &Unit, is_full: bool) {
        match &unit.upload {
            None => put_string(&mut self.units, &unit.bytes),
            Some(upload) if self.add_piece(unit, upload) => {}
            Some(_) => return,
        }
        self.databases |= unit.databases;
        for script in &unit.scripts {
            let is_wanted = is_full || script.source().len() <= SHORT_SCRIPT_BYTES;
            if is_wanted && self.scripts.iter().all(|known| known.digest != script.digest) {
                self.scripts.push(Arc::clone(script));
            }
        }
    }

    /// Adds the next piece of a parcel. Returns whether it is the last.
    #[cold]
    fn add_piece(&mut self, unit: &Unit, upload: &Upload) -> bool {
        let len = unit.len_bytes();
        let offset = upload.offset;
        let id = upload.id;
        let len_bytes = len + 4;
        self.units.reserve(PIECE_HEAD_LEN + PIECE_BYTES.min(len));
        let start = self.begin_piece(Reference { id, len_bytes }, offset);
        if offset == 0 {
            self.units.extend((len as u32).to_le_bytes());
        }
        unit.rope()
            .read(offset.saturating_sub(4)..offset + PIECE_BYTES - 4, &mut self.units);
        end_string(&mut self.units, start);
        offset + PIECE_BYTES >= len_bytes
    }

    /// Asks for a piece of a reply.
    pub fn add_fetch(&mut self, parcel: Reference, offset: usize) {
        let start = self.begin_piece(parcel, offset);
        end_string(&mut self.units, start);
    }

    fn begin_piece(&mut self, parcel: Reference, offset: usize) -> usize {
        let start = begin_string(&mut self.units);
        self.units.extend([PIECE, 0]);
        parcel.encode(&mut self.units);
        self.units.extend((offset as u32).to_le_bytes());
        start
    }

    /// The length of its units.
    pub fn len_bytes(&self) -> usize {
        self.units.len() - PLAIN_HEAD_LEN
    }

    pub(super) fn finish_for_follower(mut self) -> Vec<u8> {
        self.units[..PLAIN_HEAD_LEN].copy_from_slice(&FOLLOWERS_HEAD);
        self.units
    }

    /// Encodes the program.
    pub fn finish(mut self, protocol: Protocol, asks: Asks<'_>) -> Vec<u8> {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(asks.wants_events, WANTS_EVENTS)
            | flag(asks.wants_reads, WANTS_READS)
            | flag(asks.needs_counts, NEEDS_COUNTS)
            | flag(!asks.counts.is_empty(), HAS_COUNTS);
        if self.scripts.is_empty() && asks.counts.is_empty() {
            self.units[0] = protocol as u8 | flags;
            return self.units;
        }
        let mut out = Vec::with_capacity(self.units.len() + 256);
        out.push(protocol as u8 | flags);
        let start = begin_string(&mut out);
        for script in &self.scripts {
            out.extend_from_slice(script.digest.as_bytes());
            put_string(&mut out, script.source());
        }
        end_string(&mut out, start);
        if !asks.counts.is_empty() {
            put_string(&mut out, asks.counts);
        }
        out.extend_from_slice(&self.units[PLAIN_HEAD_LEN..]);
        out
    }
}

/// A program's parts.
pub(super) struct Program<'a> {
    pub(super) protocol: Protocol,
    pub(super) asks: Asks<'a>,
    pub(super) is_followers: bool,
    pub(super) sources: &'a [u8],
    /// The units, each encoded as a string.
    pub(super) units: &'a [u8],
}

impl<'a> Program<'a> {
    pub(super) fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let head = *rest.split_off_first()?;
        let protocol =
            Protocol::from_code(head & !(WANTS_READS | WANTS_EVENTS | NEEDS_COUNTS | HAS_COUNTS | IS_FOLLOWERS))?;
        let sources = take_string(&mut rest)?;
        let asks = Asks {
            wants_events: head & WANTS_EVENTS != 0,
            wants_reads: head & WANTS_READS != 0,
            needs_counts: head & NEEDS_COUNTS != 0,
            counts: if head & HAS_COUNTS == 0 {
                &[]
            } else {
                take_string(&mut rest)?
            },
        };
        Some(Self {
            protocol,
            asks,
            is_followers: head & IS_FOLLOWERS != 0,
            sources,
            units: rest,
        })
    }

    /// Returns the program's first unit if that is a piece of a parcel.
    #[inline]
    pub(super) fn piece(&self) -> Option<Piece<'a>> {
        self.units.get(4).filter(|kind| **kind == PIECE)?;
        Piece::decode(self.units.get(6..)?)
    }

    /// Returns the source of the script with this SHA-1, if the program carries it.
    pub(super) fn source(&self, digest: &[u8]) -> Option<&'a [u8]> {
        let mut rest = self.sources;
        loop {
            let own = rest.split_off(..DIGEST_LEN)?;
            let source = take_string(&mut rest)?;
            if own == digest {
                return Some(source);
            }
        }
    }
}

/// Whether a program comes from an import that [follows](super::follower) another server.
#[inline]
pub fn is_followers(program: &[u8]) -> bool {
    program.starts_with(&FOLLOWERS_HEAD)
}

/// Whether a program writes to a second slot of its shard. It never pauses, and must not start while a slot is locked.
pub fn spans_slots(program: &[u8]) -> bool {
    Program::parse(program).is_some_and(|program| program.units.get(4) == Some(&MOVE))
}

/// The number of a program's units if it is a [batch](super::run).
pub fn batch_len(program: &[u8]) -> Option<usize> {
    let mut units = Program::parse(program)?.units;
    (units.get(4) == Some(&MEMBER)).then(|| std::iter::from_fn(|| take_string(&mut units)).count())
}

/// Whether a program is marked as a retry, which means that an earlier attempt may have been executed or may still be.
pub fn is_retry(program: &[u8]) -> bool {
    Program::parse(program).is_some_and(|program| program.sources.starts_with(RETRY))
}

/// The length of the parcel that a program completes, or 0.
pub fn parcel_bytes(program: &[u8]) -> usize {
    let piece = Program::parse(program).and_then(|program| program.piece());
    let last = piece.filter(|piece| piece.offset + piece.bytes.len() == piece.parcel.len_bytes);
    last.map_or(0, |piece| piece.parcel.len_bytes)
}

/// Returns a copy of a program that is marked as a [retry](is_retry).
pub fn as_retry(program: &[u8]) -> Option<Vec<u8>> {
    with_source(program, RETRY)
}

/// Returns a copy of a program with `source` inserted before its other sources.
pub(super) fn with_source(mut program: &[u8], source: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(program.len() + source.len());
    out.push(*program.split_off_first()?);
    let start = begin_string(&mut out);
    out.extend_from_slice(source);
    out.extend_from_slice(take_string(&mut program)?);
    end_string(&mut out, start);
    out.extend_from_slice(program);
    Some(out)
}

/// How many commands a procedure's program has. A script counts as one.
pub fn commands_in(program: &[u8]) -> usize {
    let parsed = Program::parse(program);
    if parsed.as_ref().is_some_and(|parsed| parsed.piece().is_some()) {
        return usize::from(parcel_bytes(program) > 0);
    }
    let mut units = parsed.map_or(&[][..], |program| program.units);
    let mut spans = Vec::new();
    let mut commands = 0;
    while let Some(unit) = take_string(&mut units) {
        let block = Parsed::new(unit).filter(|unit| matches!(unit.kind, Kind::Block(_)));
        let mut items = block.map_or(&[][..], |block| block.rest);
        let before = commands;
        while !items.is_empty() && Item::take(&mut items, &mut spans).is_some() {
            commands += 1;
        }
        commands = commands.max(before + 1);
    }
    commands
}

/// A unit's parts.
#[derive(Debug)]
pub struct Parsed<'a> {
    /// The database in which it starts.
    pub database: u8,
    /// The kind of unit.
    pub kind: Kind<'a>,
    /// It is a [brief read](super::run).
    pub(crate) is_brief: bool,
    /// `Some` for a unit of a batch.
    pub member: Option<Member>,
    /// The slot of this unit and the later ones, if it is not that of the previous unit.
    pub(crate) slot: Option<u16>,
    /// The items, or the transaction's body.
    pub rest: &'a [u8],
}

/// The kind of a unit.
#[derive(Debug)]
pub enum Kind<'a> {
    /// A native transaction.
    Transaction,
    /// One item.
    Command,
    /// Items that run if the watches hold.
    Block(Watches<'a>),
    /// A part of a collection that a native client writes.
    Load,
}

/// Iterates over the keys that a block watches, with their versions.
#[derive(Debug)]
pub struct Watches<'a> {
    /// The database of the keys.
    pub database: u8,
    /// The way in which the versions were read.
    pub guard: Guard,
    /// The log indexes at which the absent keys were read, if the block has them.
    pub absences: &'a [[u8; 8]],
    rest: &'a [u8],
}

impl<'a> Watches<'a> {
    fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let head = *rest.split_off_first()?;
        let database = head % generation_proto::keyspace::DATABASES;
        let guard = match (head - database) & !HAS_ABSENCES {
            0 => Guard::None,
            GUARD_PROBE => Guard::Probe,
            GUARD_TERM => Guard::Term(u64::from_le_bytes(generation_proto::wire::take_array(rest)?)),
            _ => return None,
        };
        let watches = take_string(rest)?;
        let absences = if head & HAS_ABSENCES == 0 {
            &[]
        } else {
            take_string(rest)?.as_chunks().0
        };
        Some(Self {
            database,
            guard,
            absences,
            rest: watches,
        })
    }
}

impl<'a> Parsed<'a> {
    pub(super) fn new(mut rest: &'a [u8]) -> Option<Self> {
        let kind = *rest.split_off_first()?;
        let database = take_database(&mut rest)?;
        let is_brief = kind & BRIEF != 0;
        let mut member = None;
        let slot = match kind & CHANGES_SLOT {
            0 => None,
            _ => Some(u16::from_le_bytes(generation_proto::wire::take_array(&mut rest)?)),
        };
        let kind = match kind & !(BRIEF | CHANGES_SLOT) {
            TRANSACTION => Kind::Transaction,
            COMMAND | MOVE => Kind::Command,
            MEMBER => {
                let slot = u16::from_le_bytes(generation_proto::wire::take_array(&mut rest)?);
                let connection = u64::from_le_bytes(generation_proto::wire::take_array(&mut rest)?);
                member = Some(Member { slot, connection });
                Kind::Command
            }
            LOAD => Kind::Load,
            BLOCK => Kind::Block(Watches::take(&mut rest)?),
            _ => return None,
        };
        Some(Self {
            database,
            kind,
            is_brief,
            member,
            slot,
            rest,
        })
    }
}

impl<'a> Iterator for Watches<'a> {
    type Item = (&'a [u8], u64);

    fn next(&mut self) -> Option<Self::Item> {
        let key = take_string(&mut self.rest)?;
        let version = self.rest.split_off(..8)?.try_into().ok()?;
        Some((key, u64::from_le_bytes(version)))
    }
}

/// One command of a unit.
#[derive(Debug)]
pub enum Item<'a> {
    /// A command as its client has sent it.
    Command(Args<'a>),
    /// `SELECT`.
    Select(u8),
    /// An encoded reply that was known beforehand.
    Reply(&'a [u8]),
    /// A command as the body of a transaction, with the shape of its Redis reply.
    Steps(Shape, &'a [u8]),
    /// A plain request.
    Plain(Shape, Step<'a>),
    /// An encoded step of a [move](super::moves).
    Move(&'a [u8]),
}

impl<'a> Item<'a> {
    /// Decodes the first item of `rest` and advances past it. `spans` receives the positions of a command's arguments.
    pub fn take<'b: 'a>(rest: &mut &'b [u8], spans: &'a mut Vec<Span>) -> Option<Self> {
        match *rest.split_off_first()? {
            ITEM_SELECT => take_database(rest).map(Self::Select),
            ITEM_MOVE => take_string(rest).map(Self::Move),
            ITEM_REPLY => take_string(rest).map(Self::Reply),
            ITEM_STEPS => Some(Self::Steps(
                Shape::decode(rest.split_off(..Shape::LEN)?)?,
                take_string(rest)?,
            )),
            ITEM_PLAIN => {
                let shape = Shape::decode(rest.split_off(..Shape::LEN)?)?;
                let verb = VERBS.get(usize::from(*rest.split_off_first()?))?;
                let argument = u64::from_le_bytes(generation_proto::wire::take_array(rest)?);
                Some(Self::Plain(
                    shape,
                    verb.step(argument, take_string(rest)?, take_string(rest)?),
                ))
            }
            ITEM_COMMAND => {
                let whole = *rest;
                spans.clear();
                for _ in 0..take_u32(rest).filter(|count| *count > 0)? {
                    let len = take_string(rest)?.len();
                    let end = u32::try_from(whole.len() - rest.len()).ok()?;
                    spans.push((end - len as u32, end));
                }
                Some(Self::Command(Args::new(&whole[..whole.len() - rest.len()], spans)))
            }
            _ => None,
        }
    }
}

/// The result of a unit, or the reason why it did not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitResult<'a> {
    /// The body of a transaction's reply.
    Transaction(&'a [u8]),
    /// A Redis reply.
    Reply(&'a [u8]),
    /// A Redis reply, and messages for the gateway to publish.
    Published {
        /// The encoded reply.
        reply: &'a [u8],
        /// The encoded messages and keyspace events.
        messages: &'a [u8],
    },
    /// It did not run, because the leader does not know one of its scripts, or a script selects a database that the procedure does not
    /// name.
    NeedsFullProcedure,
    /// It did not run, because it uses a key of this slot and the procedure has none.
    NeedsSlot(u16),
    /// It did not run, because a script needs the subscriber counts of the channels that these messages name.
    NeedsCounts(&'a [u8]),
    /// It did not run, because its parcel lacks the piece at this offset.
    NeedsPiece(u32),
    /// A piece of a reply. It is empty if the leader no longer has the reply.
    Piece(&'a [u8]),
}

impl<'a> UnitResult<'a> {
    /// Appends the encoding.
    pub fn encode(self, out: &mut Vec<u8>) {
        let (slot, offset);
        let (kind, bytes) = match self {
            Self::Transaction(body) => (0, body),
            Self::Reply(reply) => (1, reply),
            Self::Published { reply, messages } => {
                out.push(4);
                let start = begin_string(out);
                put_string(out, reply);
                out.extend_from_slice(messages);
                return end_string(out, start);
            }
            Self::NeedsCounts(channels) => (5, channels),
            Self::NeedsPiece(number) => {
                offset = number.to_le_bytes();
                (6, &offset[..])
            }
            Self::Piece(bytes) => (7, bytes),
            Self::NeedsFullProcedure => (2, &[][..]),
            Self::NeedsSlot(number) => {
                slot = number.to_le_bytes();
                (3, &slot[..])
            }
        };
        out.reserve(5 + bytes.len());
        out.push(kind);
        put_string(out, bytes);
    }

    /// Decodes the first result of `rest` and advances past it.
    pub fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let kind = *rest.split_off_first()?;
        let mut bytes = take_string(rest)?;
        Some(match kind {
            0 => Self::Transaction(bytes),
            1 => Self::Reply(bytes),
            2 => Self::NeedsFullProcedure,
            3 => Self::NeedsSlot(u16::from_le_bytes(bytes.try_into().ok()?)),
            4 => Self::Published {
                reply: take_string(&mut bytes)?,
                messages: bytes,
            },
            5 => Self::NeedsCounts(bytes),
            6 => Self::NeedsPiece(u32::from_le_bytes(bytes.try_into().ok()?)),
            7 => Self::Piece(bytes),
            _ => return None,
        })
    }
}

/// Takes a u32 length and as many bytes.
pub fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_u32(rest)?;
    rest.split_off(..len as usize)
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    generation_proto::wire::take_array(rest).map(u32::from_le_bytes)
}

fn take_database(rest: &mut &[u8]) -> Option<u8> {
    let database = *rest.split_off_first()?;
    (database < generation_proto::keyspace::DATABASES).then_some(database)
}

/// Appends a u32 length and the bytes.
pub fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Leaves room for a string's length, and returns where its bytes start.
fn begin_string(out: &mut Vec<u8>) -> usize {
    out.extend([0; 4]);
    out.len()
}

fn end_string(out: &mut [u8], start: usize) {
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_le_bytes());
}
