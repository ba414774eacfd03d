//! `XREAD` and `XREADGROUP`. They find nothing and say so; the gateway does the waiting.

use std::ops::Range;
use std::time::Duration;

use generation_proto::collection::stream::{Group, Id, Pending, Record, entry_name};

use super::group::{GroupOf, checked};
use super::{Head, LAST_ID, between, entry, find, parse_id, put, shown};
use crate::collections::{Call, Outcome, reply};
use crate::number::parse_i64;
use crate::parser::Args;
use crate::value::{self, Error, Value};
use crate::word::{Word, integer};

/// Entries and bytes of one reply after which it takes no more, whatever its count. The client's next call gets the others.
const MOST_ENTRIES: u64 = 16 << 10;
const MOST_BYTES: usize = 1 << 20;

/// The arguments of both commands.
#[derive(Debug)]
pub(crate) struct Reading<'a> {
    /// The positions of the keys. As many ids follow them.
    pub(crate) keys: Range<usize>,
    /// The group and the consumer.
    pub(crate) reader: Option<(&'a [u8], &'a [u8])>,
    /// For how long it waits, if it does; zero: without end.
    pub(crate) block: Option<Duration>,
    count: u64,
    is_unacknowledged: bool,
}

impl<'a> Reading<'a> {
    /// Reads the arguments of either command, for those who need only its keys and how it waits.
    pub(crate) fn new(args: Args<'a>) -> Result<Self, Error> {
        Self::parse(args, true)
    }

    fn parse(args: Args<'a>, is_grouped: bool) -> Result<Self, Error> {
        let (mut at, mut reader, mut block, mut count, mut is_unacknowledged) = (1, None, None, 0, false);
        let only_grouped =
            |name| format!("ERR The {name} option is only supported by XREADGROUP. You called XREAD instead.");
        loop {
            let more = args.len().saturating_sub(at + 1);
            at += match Word::new(args.get(at).unwrap_or_default()).as_str() {
                "block" if more > 0 => {
                    let ms = parse_i64(args.at(at + 1))
                        .ok_or(Error::new("ERR timeout is not an integer or out of range"))?;
                    block = Some(Duration::from_millis(
                        ms.try_into().map_err(|_| Error::new("ERR timeout is negative"))?,
                    ));
                    2
                }
                "count" if more > 0 => {
                    count = integer(args.at(at + 1))?.max(0).cast_unsigned();
                    2
                }
                "streams" if more % 2 == 1 => {
                    let (name, mark) = if is_grouped {
                        ("xreadgroup", '>')
                    } else {
                        ("xread", '$')
                    };
                    return Err(format!(
                        "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{mark}' must be specified."
                    )
                    .into());
                }
                "streams" if more > 0 => break,
                "group" if more > 1 && !is_grouped => return Err(only_grouped("GROUP").into()),
                "noack" if !is_grouped => return Err(only_grouped("NOACK").into()),
                "group" if more > 1 => {
                    reader = Some((checked(args.at(at + 1))?, checked(args.at(at + 2))?));
                    3
                }
                "noack" => {
                    is_unacknowledged = true;
                    1
                }
                _ => return Err(Error::SYNTAX),
            };
        }
        Ok(Self {
            keys: at + 1..at + 1 + (args.len() - at) / 2,
            reader,
            block,
            count: if count == 0 {
                MOST_ENTRIES
            } else {
                count.min(MOST_ENTRIES)
            },
            is_unacknowledged,
        })
    }

    /// Where a key is read from; `None`: after what its group has been given.
    fn start(&self, call: &Call<'_>, key: usize) -> Result<Option<Id>, Error> {
        let (head, id) = (Head::of(call, key)?, call.args.at(self.keys.end + key));
        if let Some((name, _)) = self.reader
            && (GroupOf { key, name }).progress(call)?.is_none()
        {
            let (key, name) = (value::shown(call.args.at(self.keys.start + key)), value::shown(name));
            return Err(format!(
                "NOGROUP No such key '{key}' or consumer group '{name}' in XREADGROUP with GROUP option"
            )
            .into());
        }
        match (id, self.reader) {
            (b"$", None) => Ok(Some(head.unwrap_or_default().state.last_id)),
            (b">", Some(_)) => Ok(None),
            (b"$", Some(_)) => Err(Error::new(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a \
                 proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
            )),
            (b">", None) => Err(Error::new(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            )),
            _ => parse_id(id, 0).map(Some),
        }
    }
}

/// What is left of one reply's room.
struct Room {
    entries: u64,
    bytes: usize,
    is_untouched: bool,
}

impl Room {
    /// Takes room for an entry of this length. The first always has it.
    fn take(&mut self, len: usize) -> bool {
        let has_room = std::mem::take(&mut self.is_untouched) || (self.entries > 0 && len <= self.bytes);
        if has_room {
            (self.entries, self.bytes) = (self.entries.saturating_sub(1), self.bytes.saturating_sub(len));
        }
        has_room
    }
}

/// The entries after an id.
fn after(call: &Call<'_>, key: usize, id: Id, most: u64, room: &mut Room) -> Vec<(Id, Value<'static>)> {
    let mut found = Vec::new();
    let ranks =
        id.0.checked_add(1)
            .map_or(0..0, |next| between(call, key, (Id(next), LAST_ID)));
    call.visit(
        key,
        ranks.start..ranks.end.min(ranks.start + most),
        false,
        |name, value| {
            let has_room = room.take(value.len());
            found.extend(has_room.then(|| (Id::ending(name), entry(name, value).into_owned())));
            has_room
        },
    );
    found
}

/// Gives a consumer the entries that its group has not had.
fn deliver(
    call: &mut Call<'_>,
    group: GroupOf<'_>,
    consumer: &[u8],
    reading: &Reading<'_>,
    room: &mut Room,
) -> Result<Vec<Value<'static>>, Error> {
    let head = Head::of(call, group.key)?.unwrap_or_default();
    let (mut progress, first) = (
        group.progress(call)?.unwrap_or_default(),
        head.first_id(call, group.key),
    );
    let found = after(call, group.key, progress.last_id, reading.count, room);
    for &(id, _) in &found {
        let is_counted = progress.last_id >= first && !head.has_gaps_from(progress.last_id);
        let counted = progress.entries_read.filter(|_| is_counted).map(|read| read + 1);
        progress = Group {
            last_id: id,
            entries_read: counted.or_else(|| head.entries_up_to(id, first)),
        };
        if !reading.is_unacknowledged {
            let pending = Pending {
                consumer,
                delivered_at_ms: call.setting.unix_ms,
                deliveries: 1,
            };
            group.assign(call, id, pending)?;
        }
    }
    if !found.is_empty() {
        put(call, group.key, &Record::Group(group.name, progress))?;
    }
    group.see(call, consumer, !found.is_empty() && !reading.is_unacknowledged)?;
    Ok(found.into_iter().map(|(_, entry)| entry).collect())
}

/// Gives a consumer its pending entries after an id again.
fn repeat(
    call: &mut Call<'_>,
    group: GroupOf<'_>,
    consumer: &[u8],
    (id, most): (Id, u64),
    room: &mut Room,
) -> Result<Vec<Value<'static>>, Error> {
    let ranks = id.0.checked_add(1).map_or(0..0, |next| {
        group.pending_ranks(call, Some(consumer), (Id(next), LAST_ID))
    });
    let mut found = Vec::new();
    for id in group.ids(call, ranks, most)? {
        if !room.take(call.search(group.key, &entry_name(id)).1.map_or(0, <[u8]>::len)) {
            break;
        }
        let entry = find(call, group.key, id);
        if let Some((_, _, deliveries)) = group.pending(call, id).filter(|_| entry.is_some()) {
            let pending = Pending {
                consumer,
                delivered_at_ms: call.setting.unix_ms,
                deliveries: deliveries.saturating_add(1),
            };
            group.assign(call, id, pending)?;
        }
        found.push(entry.unwrap_or_else(|| Value::Array(vec![shown(id), Value::NilArray])));
    }
    group.see(call, consumer, false).map(|()| found)
}

pub(crate) fn read(call: &mut Call<'_>, is_grouped: bool) -> Outcome {
    let reading = Reading::parse(call.args, is_grouped)?;
    if is_grouped && reading.reader.is_none() {
        return Err(Error::new("ERR Missing GROUP option for XREADGROUP"));
    }
    let starts: Vec<_> = (0..reading.keys.len())
        .map(|key| reading.start(call, key))
        .collect::<Result<_, _>>()?;
    let mut room = Room {
        entries: MOST_ENTRIES,
        bytes: MOST_BYTES,
        is_untouched: true,
    };
    let mut streams = Vec::new();
    for (key, start) in starts.into_iter().enumerate() {
        let entries = match (reading.reader, start) {
            (Some((name, consumer)), None) => deliver(call, GroupOf { key, name }, consumer, &reading, &mut room)?,
            (Some((name, consumer)), Some(id)) => {
                repeat(call, GroupOf { key, name }, consumer, (id, reading.count), &mut room)?
            }
            (None, id) => {
                let found = after(call, key, id.unwrap_or(LAST_ID), reading.count, &mut room);
                found.into_iter().map(|(_, entry)| entry).collect()
            }
        };
        // A consumer's history is an answer also if it is empty.
        if !entries.is_empty() || (reading.reader.is_some() && start.is_some()) {
            streams.extend([
                Value::bulk(call.args.at(reading.keys.start + key)),
                Value::Array(entries),
            ]);
        }
    }
    reply(if streams.is_empty() {
        Value::NilArray
    } else {
        Value::Keyed(streams)
    })
}
