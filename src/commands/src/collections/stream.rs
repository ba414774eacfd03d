//! The commands on the entries of a stream. Its entries are its first elements, so their ranks are their indexes. Its state is an element
//! too, which is why a stream without entries still exists.

pub(crate) mod claim;
pub(crate) mod delete;
pub(crate) mod group;
pub(crate) mod info;
pub mod read;

use std::ops::Range;

use generation_proto::collection::Kind::Stream;
use generation_proto::collection::stream::{Fields, Id, Record, STATE, State, entry_name};

use super::batch::{Batch, Change, Found};
use super::{Call, End, Outcome, Shape, count, ranged, reply};
use crate::number::put_u64;
use crate::value::{Error, Value};
use crate::word::integer;

const INVALID_ID: Error = Error::new("ERR Invalid stream ID specified as stream command argument");
const LAST_ID: Id = Id(u128::MAX);

/// The entries after which a read or a claim takes no more, whatever its count. The client's next call gets the others.
const MOST_ENTRIES: u64 = 16 << 10;

/// What reading or printing an id counts as, in Lua instructions.
const ID_WORK: usize = 5;

/// A stream's state, and its number of entries.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Head {
    pub(super) state: State,
    pub(super) len: u64,
}

impl Head {
    /// `None` if the key is absent.
    pub(super) fn of(call: &Call<'_>, key: usize) -> Result<Option<Self>, Error> {
        if call.count(key, Stream)? == 0 {
            return Ok(None);
        }
        let (len, value) = call.search(key, &[STATE]);
        let state = match value.and_then(|value| Record::decode(&[STATE], value)) {
            Some(Record::State(state)) => state,
            _ => State::default(),
        };
        Ok(Some(Self { state, len }))
    }

    /// The id of its first entry; 0 if it has none.
    fn first_id(self, call: &Call<'_>, key: usize) -> Id {
        if self.len == 0 {
            Id(0)
        } else {
            Id::ending(call.element(key, 0).0)
        }
    }

    /// The id of the last entry that it still has; 0 if it has none.
    pub(super) fn top_id(self, call: &Call<'_>, key: usize) -> Id {
        self.len
            .checked_sub(1)
            .map_or(Id(0), |rank| Id::ending(call.element(key, rank).0))
    }
}

/// Adds or replaces a record. Returns whether it is new.
pub(super) fn put(call: &mut Call<'_>, key: usize, record: &Record<'_>) -> Result<bool, Error> {
    let (name, value) = record.encode();
    call.put(key, Stream, (&name, &value))
}

/// The ranks of the entries from one id to another, both included.
fn between(call: &Call<'_>, key: usize, (first, last): (Id, Id)) -> Range<u64> {
    let (end, found) = call.search(key, &entry_name(last));
    call.search(key, &entry_name(first)).0..end + u64::from(found.is_some())
}

/// Reads an id, whose sequence number is `sequence` unless it has one.
fn parse_id(text: &[u8], sequence: u64) -> Result<Id, Error> {
    let text = str::from_utf8(text).map_err(|_| INVALID_ID)?;
    let id: Id = text.parse().map_err(|_| INVALID_ID)?;
    Ok(if text.contains('-') {
        id
    } else {
        Id::new(id.ms(), sequence)
    })
}

/// Reads the first or the last id of a range.
fn parse_bound(text: &[u8], is_last: bool) -> Result<Id, Error> {
    let sequence = if is_last { u64::MAX } else { 0 };
    match text {
        b"-" => Ok(Id(0)),
        b"+" => Ok(LAST_ID),
        [b'(', id @ ..] if is_last => {
            let before = parse_id(id, sequence)?.0.checked_sub(1);
            before.map(Id).ok_or(Error::new("ERR invalid end ID for the interval"))
        }
        [b'(', id @ ..] => {
            let after = parse_id(id, sequence)?.0.checked_add(1);
            after.map(Id).ok_or(Error::new("ERR invalid start ID for the interval"))
        }
        _ => parse_id(text, sequence),
    }
}

fn shown(id: Id) -> Value<'static> {
    let mut text = Vec::with_capacity(24);
    put_u64(&mut text, id.ms());
    text.push(b'-');
    put_u64(&mut text, id.0 as u64);
    Value::bulk(text)
}

/// An entry as replies show it.
pub(super) fn entry<'a>(name: &[u8], value: &'a [u8]) -> Value<'a> {
    let fields = Fields(value).iter().map(|text| Value::Bulk(text.into()));
    Value::Array(vec![shown(Id::ending(name)), Value::Array(fields.collect())])
}

/// The stored fields of an id's entry, if it is there.
fn find<'s>(call: &'s Call<'_>, key: usize, id: Id) -> Option<&'s [u8]> {
    call.search(key, &entry_name(id)).1
}

/// Reads the arguments from `first` on as ids.
fn parse_ids(call: &mut Call<'_>, first: usize) -> Result<Vec<Id>, Error> {
    let args = call.args;
    let parse = |id| {
        call.proceed(ID_WORK);
        parse_id(id, 0)
    };
    args.from(first).map(parse).collect()
}

#[derive(Debug, Clone, Copy)]
enum Threshold {
    Len(u64),
    Id(Id),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Debug, Default)]
struct Trimming {
    threshold: Option<Threshold>,
    limit: Option<u64>,
    must_exist: bool,
    /// Where the options end.
    end: usize,
}

impl Trimming {
    fn new(call: &Call<'_>, is_add: bool) -> Result<Self, Error> {
        let args = call.args;
        let mut options = Self::default();
        let mut is_rough = false;
        let mut at = 2;
        let unsigned = |at: usize, name: &str| {
            u64::try_from(integer(args.at(at))?)
                .map_err(|_| Error::from(format!("ERR The {name} argument must be >= 0.")))
        };
        while at < args.len() {
            match call.word(at).as_str() {
                name @ ("maxlen" | "minid") if at + 1 < args.len() => {
                    if options.threshold.is_some() {
                        return Err(Error::new(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let mark = Some(args.at(at + 1)).filter(|mark| at + 2 < args.len() && matches!(*mark, b"~" | b"="));
                    (is_rough, at) = (mark == Some(b"~"), at + 1 + usize::from(mark.is_some()));
                    options.threshold = Some(match name {
                        "maxlen" => Threshold::Len(unsigned(at, "MAXLEN")?),
                        _ => Threshold::Id(parse_id(args.at(at), 0)?),
                    });
                }
                "limit" if at + 1 < args.len() => (options.limit, at) = (Some(unsigned(at + 1, "LIMIT")?), at + 1),
                "nomkstream" if is_add => options.must_exist = true,
                _ if is_add => break,
                _ => return Err(Error::SYNTAX),
            }
            at += 1;
        }
        options.end = at;
        Err(Error::new(match (options.threshold, options.limit) {
            (None, Some(1..)) => "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !is_add => "ERR syntax error, XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !is_rough => "ERR syntax error, LIMIT cannot be used without the special ~ option",
            _ => return Ok(options),
        }))
    }

    /// Trims a stream of `len` entries, exactly also where roughly would do. Returns how many it removed.
    fn apply(&self, call: &mut Call<'_>, len: u64) -> Result<u64, Error> {
        let excess = match self.threshold {
            None => 0,
            Some(Threshold::Len(most)) => len.saturating_sub(most),
            Some(Threshold::Id(id)) => call.search(0, &entry_name(id)).0,
        };
        let removed = excess.min(self.limit.filter(|limit| *limit > 0).unwrap_or(u64::MAX));
        call.splice(0, Stream, 0..removed, &[]).map(|()| removed)
    }
}

pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let options = Trimming::new(call, true)?;
    let asked = args.get(options.end).unwrap_or(b"*");
    let (given, is_counted) = match asked.strip_suffix(b"-*") {
        _ if asked == b"*" => (None, true),
        Some(ms) if !ms.contains(&b'-') => (Some(parse_id(ms, 0)?), true),
        _ => (Some(parse_id(asked, 0)?), false),
    };
    if args.len() < options.end + 3 || (args.len() - options.end).is_multiple_of(2) {
        return Err(call.arity());
    }
    if given == Some(Id(0)) && !is_counted {
        return Err(Error::new("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let head = Head::of(call, 0)?;
    if head.is_none() && options.must_exist {
        return reply(Value::Nil);
    }
    let Head { mut state, len } = head.unwrap_or_default();
    let next = state.last_id.0.checked_add(1).map(Id);
    let next = next.ok_or(Error::new(
        "ERR The stream has exhausted the last possible ID, unable to add more items",
    ))?;
    let id = match given {
        None => next.max(Id::new(call.setting.unix_ms, 0)),
        Some(id) if is_counted && id.ms() == next.ms() => next,
        Some(id) if id >= next => id,
        Some(_) => {
            return Err(Error::new(
                "ERR The ID specified in XADD is equal or smaller than the target stream top item",
            ));
        }
    };
    let len_bytes = args.from(options.end + 1).map(<[u8]>::len).sum();
    call.check_len(len_bytes)?;
    let mut fields = Vec::with_capacity(len_bytes + size_of::<u32>() * args.len());
    args.from(options.end + 1)
        .for_each(|text| Fields::put(&mut fields, text));
    (state.last_id, state.entries_added) = (id, state.entries_added.saturating_add(1));
    let (name, value) = Record::State(state).encode();
    let added = [(&entry_name(id)[..], &fields[..]), (&name[..], &value[..])];
    call.splice(0, Stream, len..len + u64::from(head.is_some()), &added)?;
    if options.apply(call, len + 1)? > 0 {
        call.noted.push(0);
    }
    reply(shown(id))
}

pub(crate) fn trim(call: &mut Call<'_>) -> Outcome {
    let options = Trimming::new(call, false)?;
    count(options.apply(call, Head::of(call, 0)?.unwrap_or_default().len)?)
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(Head::of(call, 0)?.unwrap_or_default().len)
}

/// `XRANGE` and `XREVRANGE`.
pub(crate) fn range(call: &mut Call<'_>, from: End) -> Outcome {
    let args = call.args;
    let is_backwards = from == End::Back;
    let (first, last) = if is_backwards { (3, 2) } else { (2, 3) };
    let bounds = (parse_bound(args.at(first), false)?, parse_bound(args.at(last), true)?);
    let mut most = u64::MAX;
    for at in (4..args.len()).step_by(2) {
        let value = args.get(at + 1).filter(|_| call.word(at).as_str() == "count");
        most = integer(value.ok_or(Error::SYNTAX)?)?.max(0).cast_unsigned();
    }
    if Head::of(call, 0)?.is_some() && most == 0 {
        return reply(Value::NilArray);
    }
    let Range { start, end } = between(call, 0, bounds);
    let ranks = if is_backwards {
        start.max(end.saturating_sub(most))..end
    } else {
        start..end.min(start.saturating_add(most))
    };
    ranged(ranks, is_backwards, Shape::Entries)
}

pub(crate) fn delete(call: &mut Call<'_>) -> Outcome {
    let Some(Head { mut state, .. }) = Head::of(call, 0)? else {
        return count(0);
    };
    let ids = parse_ids(call, 2)?;
    let mut batch = Batch::new((0, Stream), ids.len());
    let mut removed = 0_usize;
    let mut accept = |_: &Call<'_>, change: Change<'_>, found: Found<'_>| {
        if found.value.is_some() {
            state.max_deleted_id = state.max_deleted_id.max(Id::ending(change.name));
            removed += 1;
        }
        Ok(true)
    };
    for id in ids {
        call.pace()?;
        batch.add(call, Change::removal(&entry_name(id)), &mut accept)?;
    }
    batch.apply(call, accept)?;
    if removed > 0 {
        put(call, 0, &Record::State(state))?;
    }
    count(removed)
}

pub(crate) fn set_id(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let id = parse_id(call.args.at(2), 0)?;
    let mut added = None;
    let mut deleted = Id(0);
    for at in (3..args.len()).step_by(2) {
        match (call.word(at).as_str(), args.get(at + 1)) {
            ("entriesadded", Some(value)) => {
                added =
                    Some(u64::try_from(integer(value)?).map_err(|_| Error::new("ERR entries_added must be positive"))?);
            }
            ("maxdeletedid", Some(value)) => deleted = parse_id(value, 0)?,
            _ => return Err(Error::SYNTAX),
        }
        if id < deleted {
            return Err(Error::new(
                "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
            ));
        }
    }
    let head = Head::of(call, 0)?.ok_or(Error::NO_SUCH_KEY)?;
    if id < head.state.max_deleted_id {
        return Err(Error::new(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    if id < head.top_id(call, 0) {
        return Err(Error::new(
            "ERR The ID specified in XSETID is smaller than the target stream top item",
        ));
    }
    if added.is_some_and(|added| added < head.len) {
        return Err(Error::new(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    let state = State {
        last_id: id,
        max_deleted_id: if deleted == Id(0) {
            head.state.max_deleted_id
        } else {
            deleted
        },
        entries_added: added.unwrap_or(head.state.entries_added),
    };
    put(call, 0, &Record::State(state))?;
    reply(Value::OK)
}
