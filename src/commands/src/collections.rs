//! The commands of hashes, sets, sorted sets, lists and streams, and the others that need more of an entry than a transaction's steps give.
//!
//! Each is a function on a [`Keyspace`], which shows it the keys that the [table](crate::command) names. A read runs at any replica that may
//! serve it, and a write at the leader, where the node logs its edits. [`generation_proto::collection`] draws the elements.
//!
//! # Invariants
//! - A command fails before its first edit. If it fails later, at a limit, its whole unit is discarded.
//! - Between two calls of [`Call::pace`] it handles one batch of elements, or reads its arguments once. Work is counted in bytes too.

mod algebra;
mod batch;
pub(crate) mod bits;
pub mod dump;
pub(crate) mod fiber;
mod fields;
pub(crate) mod geo;
pub mod hash;
pub mod hyperloglog;
mod index;
pub mod keys;
pub mod list;
pub mod load;
pub mod long_values;
mod members;
pub mod pace;
mod pile;
pub mod set;
pub mod sort;
pub(crate) mod span;
mod splice;
pub mod stream;
pub(crate) mod subsequence;
pub mod waiting;
pub(crate) mod zset;

use std::borrow::Cow;
use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::Limits;
use generation_proto::collection::Kind;
use generation_proto::collection::expiry::LATEST_MS;

use self::pace::Keys;
use crate::number::{parse_f64, parse_i64};
use crate::parser::Args;
use crate::rows::Rows;
use crate::value::{Error, Protocol, Value};
use crate::word::{Word, integer};

/// What a search, an edit, an element that is visited and one that is copied count as, in Lua instructions.
const SEARCH_WORK: usize = 60;
const EDIT_WORK: usize = 120;
const VISIT_WORK: usize = 2;
const COPY_WORK: usize = 20;
const BYTES_PER_WORK: usize = 16;

/// What an element takes in a reply beside its bytes, about.
const REPLY_OVERHEAD: usize = 16;

/// A name and a value.
pub type Element<'a> = (&'a [u8], &'a [u8]);

/// What a key holds.
#[derive(Debug, Clone, Copy)]
pub enum Held {
    /// Nothing.
    Absent,
    /// A string of so many bytes.
    String(usize),
    /// A collection with so many stored elements.
    Collection(Kind, u64),
}

/// The time by which the fields of hashes expire. It is shard time, in milliseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    /// How far it is ahead of the wall clock.
    pub lead_ms: i64,
    /// Up to here they have expired.
    pub passed_ms: u64,
    /// From there up to here, only an entry of the log can say whether they have.
    pub due_ms: u64,
}

impl Clock {
    fn of_wall(self, unix_ms: u64) -> u64 {
        unix_ms.min(LATEST_MS).saturating_add_signed(self.lead_ms).max(1)
    }

    fn to_wall(self, at_ms: u64) -> u64 {
        at_ms.saturating_sub_signed(self.lead_ms).clamp(1, LATEST_MS)
    }
}

/// What a command needs of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// To read it.
    Read,
    /// To write it. Its reply shows no element.
    Write,
    /// Both.
    Update,
}

/// The keys of one command, by their positions among its keys. A position that it does not have is absent.
///
/// An error is the text of a Redis error reply.
pub trait Keyspace {
    /// What a key holds.
    fn held(&self, key: usize) -> Held;

    /// The stored elements of a key that is a hash or absent, and whether it is
    /// [marked](generation_proto::collection::expiry).
    fn hash(&self, key: usize) -> Option<(u64, bool)> {
        match self.held(key) {
            Held::Absent => Some((0, false)),
            Held::Collection(Kind::Hash, count) => Some((count, self.search(key, &[]).1.is_some())),
            Held::Collection(..) | Held::String(_) => None,
        }
    }

    /// The time of the fields.
    fn clock(&self) -> Clock {
        Clock::default()
    }

    /// The bytes of a range in a key's string, as far as it has them.
    fn read(&self, key: usize, range: Range<usize>) -> Cow<'_, [u8]>;

    /// What a key counts against its shard's budget, and whether it is stored in one piece.
    fn footprint(&self, key: usize) -> (u64, bool);

    /// In a collection that is ordered by name: how many elements are before `name`, and its value.
    fn search(&self, key: usize, name: &[u8]) -> (u64, Option<&[u8]>);

    /// Visits the elements of these ranks until `visit` returns `false`.
    fn visit<'s>(
        &'s self,
        key: usize,
        ranks: Range<u64>,
        is_backwards: bool,
        visit: &mut dyn FnMut(&'s [u8], &'s [u8]) -> bool,
    );

    /// Replaces the elements of these ranks, in a key that is absent or of this kind. It is deleted with its last element.
    fn splice(&mut self, key: usize, kind: Kind, ranks: Range<u64>, added: &[Element<'_>]) -> Result<(), String>;

    /// Logs the next piece of the one element that the next splice adds. Returns whether more follow.
    fn stage(&mut self, _element: Element<'_>, _piece_bytes: usize) -> Result<bool, String> {
        Err(Error::SYNTAX.0.into())
    }

    /// Some bytes of a long element that it has shown, without a copy. Later edits do not change them.
    fn share(&self, _bytes: &[u8]) -> Option<Bytes> {
        None
    }

    /// Writes into a string from an offset on, or without one replaces whatever the key holds.
    fn write(&mut self, key: usize, offset: Option<u32>, bytes: &[u8]) -> Result<(), String>;

    /// Replaces whatever a key holds with an empty string that is pinned until this time, in milliseconds since the
    /// Unix epoch.
    fn pin_empty(&mut self, _key: usize, _until_ms: u64) -> Result<(), String> {
        Err(Error::SYNTAX.0.into())
    }

    /// Exempts a collection from eviction for as long as it exists.
    fn pin(&mut self, _key: usize) -> Result<(), String> {
        Err(Error::SYNTAX.0.into())
    }

    /// Sets a key's expiry, in milliseconds since the Unix epoch.
    fn expire(&mut self, key: usize, at_ms: u64) -> Result<(), String>;

    /// Whether a key's database follows another server, and so stores keys whose expiry has passed.
    fn is_followed(&self, _key: usize) -> bool {
        false
    }

    /// Deletes a key.
    fn remove(&mut self, key: usize) -> Result<(), String>;

    /// Gives a key the value and the expiry of another. A move also deletes that.
    fn copy(&mut self, from: usize, to: usize, is_move: bool) -> Result<(), String>;
}

/// An end of a collection: the left one of a list, the lowest scores and the oldest entries are its front.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Front,
    Back,
}

/// How sets or sorted sets are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// The members of any key.
    Union,
    /// The members of all keys.
    Intersection,
    /// The members of only the first key.
    Difference,
}

/// A command's function.
pub(crate) type Handler = fn(&mut Call<'_>) -> Outcome;

/// The result of a command's function.
pub type Outcome = Result<Reply, Error>;

/// The reply of a command's function.
#[derive(Debug)]
pub enum Reply {
    /// A complete reply.
    Value(Value<'static>),
    /// Elements of the first key, of which there may be too many for one piece.
    Span(Span),
}

/// Consecutive elements of a collection, which are encoded as the reply is sent.
#[derive(Debug, Clone)]
pub struct Span {
    ranks: Range<u64>,
    is_backwards: bool,
    shape: Shape,
}

/// What a reply shows of each element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Values,
    Names,
    Members,
    Fields,
    Ranked { with_scores: bool },
    Entries,
}

/// What a command knows beside its keys and its arguments.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The selected database.
    pub database: u8,
    /// The wall clock, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The longest key and value.
    pub limits: Limits,
    /// Decides which elements are drawn. It need not be secret.
    pub seed: u64,
    /// The longest string or element, if that is more than `limits` allow in one message.
    pub max_long_len: usize,
    /// The most that the entries of this node may take.
    pub budget_bytes: u64,
    /// The memory that the node has free for this command.
    pub free_bytes: usize,
}

impl Setting {
    /// Whether values may be longer than one message.
    pub const fn has_long_values(self) -> bool {
        self.max_long_len > self.limits.max_value_len
    }

    fn longest_value(self) -> usize {
        self.max_long_len.max(self.limits.max_value_len)
    }
}

/// One command while it runs.
pub struct Call<'a> {
    keys: Keys<'a>,
    /// The keys between the first and the open window.
    skipped: usize,
    /// The command's name, for errors.
    name: &'static str,
    args: Args<'a>,
    setting: Setting,
    /// That of its reply's reader.
    protocol: Protocol,
    /// Since it last paused, in Lua instructions.
    pub work: Cell<usize>,
    /// The work at which it pauses.
    budget: usize,
    pub(crate) has_edited: bool,
    /// The keys on which it has had its optional effect, which has an event of its own: a trim by `XADD`, a new
    /// consumer, or a deletion.
    pub(crate) noted: Vec<usize>,
    /// The length of a value that it has [deferred](Call::defers), or 0.
    deferred_bytes: Cell<usize>,
}

impl<'a> Call<'a> {
    /// A call of a command, by its name and arguments, that may work so much before it first [pauses](pace).
    #[inline]
    pub(crate) fn new(
        keys: Keys<'a>,
        (name, args): (&'static str, Args<'a>),
        (setting, protocol): (Setting, Protocol),
        budget: usize,
    ) -> Self {
        Self {
            keys,
            skipped: 0,
            name,
            args,
            setting,
            protocol,
            work: Cell::new(0),
            budget,
            has_edited: false,
            noted: Vec::new(),
            deferred_bytes: Cell::new(0),
        }
    }

    /// A short call that is no command's.
    pub(crate) fn bare(keys: &'a mut dyn Keyspace, setting: Setting) -> Self {
        Self::new(
            Keys::Whole(keys),
            ("", Args::new(&[], &[])),
            (setting, Protocol::Resp2),
            usize::MAX,
        )
    }

    fn held(&self, key: usize) -> Held {
        self.spend(VISIT_WORK);
        self.keys.get().held(self.place(key))
    }

    #[inline]
    fn hash(&self, key: usize) -> Option<(u64, bool)> {
        self.spend(VISIT_WORK);
        self.keys.get().hash(self.place(key))
    }

    fn clock(&self) -> Clock {
        self.keys.get().clock()
    }

    /// The length of a key that must be a string, or absent.
    fn string_len(&self, key: usize) -> Result<Option<usize>, Error> {
        match self.held(key) {
            Held::Absent => Ok(None),
            Held::String(len) => Ok(Some(len)),
            Held::Collection(..) => Err(Error::WRONG_TYPE),
        }
    }

    fn read(&self, key: usize, range: Range<usize>) -> Cow<'_, [u8]> {
        self.keys.get().read(self.place(key), range)
    }

    /// The stored elements of a key that must be of this kind, or absent.
    fn count(&self, key: usize, kind: Kind) -> Result<u64, Error> {
        match self.held(key) {
            Held::Absent => Ok(0),
            Held::Collection(own, count) if own == kind => Ok(count),
            Held::Collection(..) | Held::String(_) => Err(Error::WRONG_TYPE),
        }
    }

    fn search(&self, key: usize, name: &[u8]) -> (u64, Option<&[u8]>) {
        self.spend(SEARCH_WORK + name.len() / BYTES_PER_WORK);
        self.keys.get().search(self.place(key), name)
    }

    /// The ranks of the elements whose names begin so.
    fn prefixed(&self, key: usize, prefix: &[u8]) -> Range<u64> {
        let mut after = prefix.to_vec();
        while after.pop_if(|last| *last == u8::MAX).is_some() {}
        *after.last_mut().expect("invariant: a prefix begins with a low byte") += 1;
        self.search(key, prefix).0..self.search(key, &after).0
    }

    fn visit<'s>(
        &'s self,
        key: usize,
        ranks: Range<u64>,
        is_backwards: bool,
        mut visit: impl FnMut(&'s [u8], &'s [u8]) -> bool,
    ) {
        self.spend(SEARCH_WORK);
        self.keys
            .get()
            .visit(self.place(key), ranks, is_backwards, &mut |name, value| {
                self.spend(VISIT_WORK);
                visit(name, value)
            });
    }

    /// The element of a rank; empty if there is none.
    fn element(&self, key: usize, rank: u64) -> Element<'_> {
        let mut found = Element::default();
        self.visit(key, rank..rank + 1, false, |name, value| {
            found = (name, value);
            false
        });
        found
    }

    /// An empty reply.
    const fn rows(&self) -> Rows {
        Rows::new(self.protocol, self.setting.limits, self.setting.free_bytes)
    }

    /// Checks the size of something that it keeps in memory.
    #[inline]
    fn check_room(&self, len_bytes: usize) -> Result<(), Error> {
        crate::rows::check_room(len_bytes, self.setting.limits, self.setting.free_bytes)
    }

    /// Precedes the copy of a stored string or element, which may be long.
    #[inline]
    fn check_copy(&self, len_bytes: usize) -> Result<(), Error> {
        if len_bytes <= crate::rows::LEAST_ROOM_BYTES {
            return Ok(());
        }
        // A query does not know the free memory, and a procedure runs it again.
        if self.setting.has_long_values() {
            self.expect(len_bytes / BYTES_PER_WORK)?;
        }
        crate::rows::check_copies(len_bytes, self.setting.free_bytes)
    }

    /// Adds a value to a reply.
    fn show(&self, rows: &mut Rows, value: &Value<'_>) -> Result<(), Error> {
        rows.push_sharing(value, &|bytes| self.share(bytes))
            .map(|work| self.spend(work))
    }

    /// The reply with one value for each argument from `first` on.
    fn each(&mut self, first: usize, value: impl for<'s> Fn(&'s Self, &[u8]) -> Value<'s>) -> Outcome {
        let mut rows = self.rows();
        for argument in self.args.from(first) {
            self.pace()?;
            self.show(&mut rows, &value(self, argument))?;
        }
        reply(rows.array())
    }

    /// Stored bytes for a reply: a copy, unless they are long.
    fn copied(&self, bytes: &[u8]) -> Value<'static> {
        if let Some(shared) = self.share(bytes) {
            return Value::shared(shared);
        }
        self.spend_bytes(bytes.len());
        Value::bulk(bytes)
    }

    /// Checks the length of what the client wants stored as one element.
    fn check_len(&self, len: usize) -> Result<(), Error> {
        if len <= self.setting.limits.max_value_len {
            Ok(())
        } else {
            self.check_long_len(len)
        }
    }

    fn splice(&mut self, key: usize, kind: Kind, ranks: Range<u64>, added: &[Element<'_>]) -> Result<(), Error> {
        if ranks.is_empty() && added.is_empty() {
            return Ok(());
        }
        let bytes: usize = added.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > self.setting.limits.max_value_len / 2 && self.in_pieces()? {
            return self.splice_long((key, kind), ranks, added);
        }
        self.spend(added.len() * COPY_WORK + bytes / BYTES_PER_WORK);
        let key = self.place(key);
        self.edit(|keys| keys.splice(key, kind, ranks, added))
    }

    /// Adds or replaces the element of a name. Returns whether it is new.
    fn put(&mut self, key: usize, kind: Kind, (name, value): Element<'_>) -> Result<bool, Error> {
        let (rank, old) = self.search(key, name);
        let is_new = old.is_none();
        self.splice(key, kind, rank..rank + u64::from(!is_new), &[(name, value)])?;
        Ok(is_new)
    }

    /// Removes the element of a name. Returns whether there was one.
    fn delete(&mut self, key: usize, kind: Kind, name: &[u8]) -> Result<bool, Error> {
        let (rank, old) = self.search(key, name);
        let is_there = old.is_some();
        self.splice(key, kind, rank..rank + u64::from(is_there), &[])?;
        Ok(is_there)
    }

    /// Deletes a key.
    fn remove(&mut self, key: usize) -> Result<(), Error> {
        let key = self.place(key);
        self.edit(|keys| keys.remove(key))
    }

    fn edit(&mut self, edit: impl FnOnce(&mut dyn Keyspace) -> Result<(), String>) -> Result<(), Error> {
        self.unless_deferred(Ok(()))?;
        self.has_edited = true;
        self.spend(EDIT_WORK);
        edit(self.keys.get_mut()).map_err(Error::from)
    }

    fn spend(&self, work: usize) {
        self.work.set(self.work.get() + work);
    }

    /// A number below `bound`.
    fn draw(&mut self, bound: u64) -> u64 {
        self.spend(1);
        let bits = generation_proto::splitmix::next(&mut self.setting.seed);
        ((u128::from(bits) * u128::from(bound)) >> 64) as u64
    }

    /// An argument in lower case; empty if there is none.
    fn word(&self, index: usize) -> Word {
        Word::new(self.args.get(index).unwrap_or_default())
    }

    fn arity(&self) -> Error {
        Error::arity(self.name)
    }

    /// The first of some keys that is present, with its stored elements.
    fn first_present(&mut self, keys: usize, kind: Kind) -> Result<Option<(usize, u64)>, Error> {
        for key in 0..keys {
            self.open(key)?;
            if let count @ 1.. = self.count(key, kind)? {
                return Ok(Some((key, count)));
            }
        }
        Ok(None)
    }

    /// The end that an argument names, if the two are called so.
    fn end(&self, index: usize, [front, back]: [&str; 2]) -> Result<End, Error> {
        match self.word(index).as_str() {
            word if word == front => Ok(End::Front),
            word if word == back => Ok(End::Back),
            _ => Err(Error::SYNTAX),
        }
    }

    /// The arguments of `LMPOP`, `ZMPOP` and their blocking forms, whose two ends are called so. Returns the positions of the keys, the
    /// end and the count.
    fn multi_pop(&self, ends: [&str; 2], has_timeout: bool) -> Result<(Range<usize>, End, u64), Error> {
        let at = 1 + usize::from(has_timeout);
        let keys = at_least(1, self.args.at(at), "ERR numkeys should be greater than 0")? as usize;
        let end = self.end((at + 1).saturating_add(keys), ends)?;
        let mut count = None;
        let mut rest = self.args.from(at + keys + 2);
        while let Some(option) = rest.next() {
            let value = rest
                .next()
                .filter(|_| count.is_none() && Word::new(option).as_str() == "count");
            count = Some(at_least(
                1,
                value.ok_or(Error::SYNTAX)?,
                "ERR count should be greater than 0",
            )?);
        }
        if has_timeout {
            timeout(self.args.at(1))?;
        }
        Ok((at + 1..at + 1 + keys, end, count.unwrap_or(1)))
    }
}

#[expect(clippy::unnecessary_wraps, reason = "it ends a handler")]
fn reply(value: Value<'static>) -> Outcome {
    Ok(Reply::Value(value))
}

fn count(count: impl TryInto<i64>) -> Outcome {
    reply(Value::count(count))
}

#[expect(clippy::unnecessary_wraps, reason = "it ends a handler")]
fn ranged(ranks: Range<u64>, is_backwards: bool, shape: Shape) -> Outcome {
    Ok(Reply::Span(Span {
        ranks: ranks.start..ranks.end.max(ranks.start),
        is_backwards,
        shape,
    }))
}

/// An integer of at least `least`, or this error.
fn at_least(least: u64, argument: &[u8], error: &'static str) -> Result<u64, Error> {
    let number = parse_i64(argument).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= least).ok_or(Error::new(error))
}

/// An integer whose negation is one too.
fn negatable(argument: &[u8]) -> Result<i64, Error> {
    let number = Some(integer(argument)?).filter(|number| *number != i64::MIN);
    number.ok_or(Error::new(
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
    ))
}

/// The count of a pop.
fn positive(argument: &[u8]) -> Result<u64, Error> {
    at_least(0, argument, "ERR value is out of range, must be positive")
}

/// Two inclusive indexes, which count from the end if they are negative.
fn indexes(args: Args<'_>, at: usize) -> Result<(i64, i64), Error> {
    Ok((integer(args.at(at))?, integer(args.at(at + 1))?))
}

/// The ranks that such indexes name among `len` elements.
fn ranks((start, end): (i64, i64), len: u64) -> Range<u64> {
    let place = |index: i64| i128::from(index) + if index < 0 { i128::from(len) } else { 0 };
    let clamp = |rank: i128| u64::try_from(rank.max(0)).unwrap_or(0).min(len);
    let start = clamp(place(start));
    start..clamp(place(end) + 1).max(start)
}

/// The first or the last `count` ranks of `len`.
fn end_of(len: u64, count: u64, is_last: bool) -> Range<u64> {
    if is_last {
        len.saturating_sub(count)..len
    } else {
        0..count.min(len)
    }
}

/// How long a blocking pop waits, from its seconds; `None`: without end.
fn timeout(argument: &[u8]) -> Result<Option<Duration>, Error> {
    let ms = parse_f64(argument).ok_or(Error::new("ERR timeout is not a float or out of range"))? * 1_000.0;
    match ms.ceil() {
        ms if ms < 0.0 => Err(Error::new("ERR timeout is negative")),
        ms if ms >= i64::MAX as f64 => Err(Error::new("ERR timeout is out of range")),
        ms => Ok(Duration::try_from_secs_f64(ms / 1_000.0)
            .ok()
            .filter(|time| !time.is_zero())),
    }
}

/// A keyspace without keys, for a command whose arguments name none. It can only find its error.
pub(crate) struct NoKeys;

impl Keyspace for NoKeys {
    fn held(&self, _: usize) -> Held {
        Held::Absent
    }

    fn read(&self, _: usize, _: Range<usize>) -> Cow<'_, [u8]> {
        Cow::default()
    }

    fn footprint(&self, _: usize) -> (u64, bool) {
        (0, true)
    }

    fn search(&self, _: usize, _: &[u8]) -> (u64, Option<&[u8]>) {
        (0, None)
    }

    fn visit<'s>(&'s self, _: usize, _: Range<u64>, _: bool, _: &mut dyn FnMut(&'s [u8], &'s [u8]) -> bool) {}

    fn splice(&mut self, key: usize, _: Kind, _: Range<u64>, _: &[Element<'_>]) -> Result<(), String> {
        self.remove(key)
    }

    fn write(&mut self, key: usize, _: Option<u32>, _: &[u8]) -> Result<(), String> {
        self.remove(key)
    }

    fn expire(&mut self, key: usize, _: u64) -> Result<(), String> {
        self.remove(key)
    }

    fn remove(&mut self, _: usize) -> Result<(), String> {
        Err(Error::EMPTY_KEY.0.into())
    }

    fn copy(&mut self, from: usize, _: usize, _: bool) -> Result<(), String> {
        self.remove(from)
    }
}
