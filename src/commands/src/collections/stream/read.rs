//! `XREAD` and `XREADGROUP`. They find nothing and say so; the gateway does the waiting.

use std::ops::Range;
use std::time::Duration;

use generation_proto::collection::stream::{Group, Id, Pending, Record, entry_name};

use super::group::{GroupOf, checked};
use super::{Head, LAST_ID, MOST_ENTRIES, between, entry, find, parse_id, put, shown};
use crate::collections::batch::always;
use crate::collections::{Call, Outcome, reply};
use crate::parser::Args;
use crate::rows::Rows;
use crate::value::{self, Error, Value};
use crate::word::{Word, integer, timeout_ms};

/// The bytes of entries that the streams of one reply share.
const MOST_BYTES: usize = 3 << 20;

/// The arguments of both commands.
#[derive(Debug)]
pub struct Reading<'a> {
    /// The positions of the keys. As many ids follow them.
    pub keys: Range<usize>,
    /// The group and the consumer.
    pub reader: Option<(&'a [u8], &'a [u8])>,
    /// For how long it waits, if it does; zero: without end.
    pub block: Option<Duration>,
    count: u64,
    is_unacknowledged: bool,
}

impl<'a> Reading<'a> {
    /// Reads the arguments of either command, for those who need only its keys and how it waits.
    pub fn new(args: Args<'a>) -> Result<Self, Error> {
        Self::parse(args, true)
    }

    fn parse(args: Args<'a>, is_grouped: bool) -> Result<Self, Error> {
        let mut at = 1;
        let mut reader = None;
        let mut block = None;
        let mut count = 0;
        let mut is_unacknowledged = false;
        let only_grouped =
            |name| format!("ERR The {name} option is only supported by XREADGROUP. You called XREAD instead.");
        loop {
            let more = args.len().saturating_sub(at + 1);
            at += match Word::new(args.get(at).unwrap_or_default()).as_str() {
                "block" if more > 0 => {
                    block = Some(Duration::from_millis(timeout_ms(args.at(at + 1))?));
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
            count: if count == 0 { u64::MAX } else { count },
            is_unacknowledged,
        })
    }

    /// The length of the first entry that a key has for the reader, if it has one.
    fn first_len(&self, call: &Call<'_>, key: usize, start: Option<Id>) -> Option<usize> {
        let group = self.reader.map(|(name, consumer)| (GroupOf { key, name }, consumer));
        let last = start.or_else(|| Some(group?.0.progress(call).ok()??.last_id))?;
        let later = (Id(last.0.checked_add(1)?), LAST_ID);
        if let Some((group, consumer)) = group.filter(|_| start.is_some()) {
            let id = group.id_at(call, group.pending_ranks(call, Some(consumer), later).next()?);
            return Some(find(call, key, id).map_or(0, <[u8]>::len));
        }
        Some(call.element(key, between(call, key, later).next()?).1.len())
    }

    /// Where a key is read from; `None`: after what its group has been given.
    fn start(&self, call: &Call<'_>, key: usize) -> Result<Option<Id>, Error> {
        let head = Head::of(call, key)?;
        let id = call.args.at(self.keys.end + key);
        if let Some((name, _)) = self.reader
            && (GroupOf { key, name }).progress(call)?.is_none()
        {
            let key = value::shown(call.args.at(self.keys.start + key));
            let name = value::shown(name);
            return Err(format!(
                "NOGROUP No such key '{key}' or consumer group '{name}' in XREADGROUP with GROUP option"
            )
            .into());
        }
        match (id, self.reader) {
            (b"$", None) => Ok(Some(head.unwrap_or_default().state.last_id)),
            (b"+", None) => Ok(Some(Id(head.unwrap_or_default().top_id(call, key).0.saturating_sub(1)))),
            (b">", Some(_)) => Ok(None),
            (b"+", Some(_)) => Err(Error::new(
                "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a \
                 proper ID, or use the > ID to get new messages. The + ID would just return an empty result set.",
            )),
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

/// What one stream may add to a reply.
#[derive(Debug, Clone, Copy)]
struct Share {
    entries: u64,
    bytes: usize,
    /// The longest entry that it may have as its only one.
    only_bytes: usize,
}

impl Share {
    /// Whether an entry of this length may follow some.
    const fn admits(self, earlier: &Taken, len: usize) -> bool {
        if earlier.count == 0 {
            len <= self.only_bytes
        } else {
            earlier.count < self.entries && earlier.rows.len_bytes() + len <= self.bytes
        }
    }
}

/// The entries of one stream in a reply.
struct Taken {
    rows: Rows,
    count: u64,
}

impl Taken {
    fn add(&mut self, call: &Call<'_>, entry: &Value<'_>) -> Result<(), Error> {
        self.count += 1;
        call.show(&mut self.rows, entry)
    }
}

/// Takes the entries after an id, and returns their ranks.
fn after(call: &mut Call<'_>, (key, id): (usize, Id), share: Share, taken: &mut Taken) -> Result<Range<u64>, Error> {
    let ranks =
        id.0.checked_add(1)
            .map_or(0..0, |next| between(call, key, (Id(next), LAST_ID)));
    call.walk(key, ranks.clone(), false, |call, (name, value)| {
        if !share.admits(taken, value.len()) {
            return Ok(false);
        }
        taken.add(call, &entry(name, value)).map(|()| true)
    })?;
    Ok(ranks.start..ranks.start + taken.count)
}

/// Gives a consumer the entries that its group has not had.
fn deliver(
    call: &mut Call<'_>,
    (group, consumer): (GroupOf<'_>, &[u8]),
    is_unacknowledged: bool,
    share: Share,
    taken: &mut Taken,
) -> Result<(), Error> {
    let head = Head::of(call, group.key)?.unwrap_or_default();
    let mut progress = group.progress(call)?.unwrap_or_default();
    let first = head.first_id(call, group.key);
    let ranks = after(call, (group.key, progress.last_id), share, taken)?;
    let mut batch = group.batch(taken.count as usize);
    for rank in ranks {
        call.pace()?;
        let id = Id::ending(call.element(group.key, rank).0);
        let is_counted = progress.last_id >= first && !head.has_gaps_from(progress.last_id);
        let counted = progress
            .entries_read
            .filter(|_| is_counted)
            .map(|read| read.saturating_add(1));
        progress = Group {
            last_id: id,
            entries_read: counted.or_else(|| head.entries_up_to(id, first)),
        };
        if !is_unacknowledged {
            let pending = Pending {
                consumer,
                delivered_at_ms: call.setting.unix_ms,
                deliveries: 1,
            };
            group.assign_in(call, &mut batch, id, pending)?;
        }
    }
    batch.apply(call, always())?;
    if taken.count > 0 {
        put(call, group.key, &Record::Group(group.name, progress))?;
    }
    group.see(call, consumer, taken.count > 0 && !is_unacknowledged)
}

/// Gives a consumer its pending entries after an id again. It gets the first of any length, since none would say that it has none.
fn repeat(
    call: &mut Call<'_>,
    (group, consumer): (GroupOf<'_>, &[u8]),
    id: Id,
    share: Share,
    taken: &mut Taken,
) -> Result<(), Error> {
    let ranks = id.0.checked_add(1).map_or(0..0, |next| {
        group.pending_ranks(call, Some(consumer), (Id(next), LAST_ID))
    });
    let mut batch = group.batch((ranks.end - ranks.start).min(share.entries) as usize);
    for rank in ranks {
        call.pace()?;
        let id = group.id_at(call, rank);
        let fields = find(call, group.key, id);
        if taken.count > 0 && !share.admits(taken, fields.map_or(0, <[u8]>::len)) {
            break;
        }
        let Some(fields) = fields else {
            taken.add(call, &Value::Array(vec![shown(id), Value::NilArray]))?;
            continue;
        };
        taken.add(call, &entry(&entry_name(id), fields))?;
        if let Some((_, _, deliveries)) = group.pending(call, id) {
            let pending = Pending {
                consumer,
                delivered_at_ms: call.setting.unix_ms,
                deliveries: deliveries.saturating_add(1),
            };
            group.assign_in(call, &mut batch, id, pending)?;
        }
    }
    batch.apply(call, always())?;
    group.see(call, consumer, false)
}

/// Each stream that has entries for the reader gets an equal share of the reply, and at least one entry. Where even those are too long
/// for one reply, the streams take turns: each call begins with one at random.
pub(crate) fn read(call: &mut Call<'_>, is_grouped: bool) -> Outcome {
    let reading = Reading::parse(call.args, is_grouped)?;
    if is_grouped && reading.reader.is_none() {
        return Err(Error::new("ERR Missing GROUP option for XREADGROUP"));
    }
    let mut starts = Vec::new();
    let mut ready = 0;
    let mut first_bytes = 0;
    for key in 0..reading.keys.len() {
        call.open(key)?;
        let start = reading.start(call, key)?;
        if let Some(len) = (reading.keys.len() > 1)
            .then(|| reading.first_len(call, key, start))
            .flatten()
        {
            (ready, first_bytes) = (ready + 1, first_bytes + len);
        }
        starts.push(start);
    }
    let limit = call.setting.limits.max_txn_len() / 2;
    let ready = ready.max(1);
    let first = if first_bytes > limit {
        call.draw(starts.len() as u64) as usize
    } else {
        0
    };
    let mut streams = Vec::new();
    let mut bytes = 0;
    for key in (first..starts.len()).chain(0..first) {
        call.open(key)?;
        let share = Share {
            entries: reading.count.min(MOST_ENTRIES / ready as u64),
            bytes: MOST_BYTES.min(limit) / ready,
            only_bytes: if bytes == 0 || first_bytes <= limit {
                usize::MAX
            } else {
                limit.saturating_sub(bytes)
            },
        };
        let mut taken = Taken {
            rows: call.rows(),
            count: 0,
        };
        let start = starts[key];
        match (
            reading.reader.map(|(name, consumer)| (GroupOf { key, name }, consumer)),
            start,
        ) {
            (Some(reader), None) => deliver(call, reader, reading.is_unacknowledged, share, &mut taken)?,
            (Some(reader), Some(id)) => repeat(call, reader, id, share, &mut taken)?,
            (None, id) => _ = after(call, (key, id.unwrap_or(LAST_ID)), share, &mut taken)?,
        }
        bytes += taken.rows.len_bytes();
        call.check_room(bytes)?;
        // A consumer's history is an answer also if it is empty.
        if taken.count > 0 || (reading.reader.is_some() && start.is_some()) {
            streams.push((key, taken.rows.array()));
        }
    }
    let wrapped = streams.iter().filter(|(key, _)| *key < first).count();
    streams.rotate_right(wrapped);
    let mut rows = call.rows();
    for (key, entries) in streams {
        call.pace()?;
        call.spend(rows.push_keyed(&Value::Bulk(call.args.at(reading.keys.start + key).into()), &entries)?);
    }
    reply(if rows.is_empty() { Value::NilArray } else { rows.map() })
}
