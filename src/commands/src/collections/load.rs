//! Writes a part of a collection that a native client has sent, as a restore and an import do. Items go through the same code as the
//! commands' elements, so the indexes are right whatever is sent.

use generation_proto::collection::stream::{Record, State};
use generation_proto::collection::{Item, Kind, Load};

use super::fields::{self, Fields, Lifetime};
use super::stream::group::GroupOf;
use super::stream::{self, Head};
use super::zset::writer::{Rule, Writer};
use super::{Call, Held, Outcome, count, members};
use crate::value::Error;

const OUT_OF_TURN: Error = Error::new("ERR the key does not hold the earlier parts of this collection: start it again");

/// The arguments are the key and the part. Replies 1, or 0 if the key is present and was to be absent.
pub(crate) fn load(call: &mut Call<'_>) -> Outcome {
    let load = Load::decode(call.args.at(1), &call.setting.limits).map_err(|_| Error::SYNTAX)?;
    let is_first = load.offset == 0;
    let held = call.held(0);
    if is_first && load.if_absent && !matches!(held, Held::Absent) {
        return count(0);
    }
    let is_over = (1..=call.setting.unix_ms).contains(&load.expires_at_ms) && !call.keys.get().is_followed(0);
    let len = match held {
        _ if is_first || is_over => 0,
        Held::Collection(kind, len) if kind == load.kind => len,
        _ => return Err(OUT_OF_TURN),
    };
    let string = load
        .items
        .iter()
        .next()
        .filter(|_| load.is_string)
        .map(|(_, value)| value);
    call.check_len(string.map_or(0, <[u8]>::len))?;
    if len == 0 {
        call.remove(0)?;
    }
    if is_over {
        return count(1);
    }
    match load.kind {
        _ if load.is_string && load.is_pinned && load.expires_at_ms != 0 => {
            call.put_pinned(string.unwrap_or_default(), load.expires_at_ms)?;
        }
        _ if load.is_string => call.put_string(string.unwrap_or_default())?,
        Kind::List if len == load.offset.saturating_add(load.items.iter().count() as u64) => {}
        Kind::List if len != load.offset => return Err(OUT_OF_TURN),
        kind => extend(call, kind, load.items.expiring())?,
    }
    if load.expires_at_ms != 0 {
        call.edit(|keys| keys.expire(0, load.expires_at_ms))?;
    }
    count(1)
}

/// Adds items to the first key, which is absent or of this kind. A field whose expiry has passed is stored, and left to
/// the sweep.
pub(super) fn extend<'e>(
    call: &mut Call<'_>,
    kind: Kind,
    mut items: impl Iterator<Item = Item<'e>>,
) -> Result<(), Error> {
    let most = items.size_hint().1.unwrap_or(usize::MAX);
    match kind {
        Kind::List => extend_list(call, items),
        Kind::Hash => {
            let mut writer = fields::Writer::new(call, most)?;
            for (name, value, expiry) in items {
                call.pace()?;
                call.check_len(name.len() + value.len())?;
                expiry.map_or(Ok(()), |_| Fields::check_expirable(name))?;
                let lifetime = expiry.map_or(Lifetime::Endless, |at_ms| Lifetime::Until(call.clock().of_wall(at_ms)));
                writer.put(call, (name, value), lifetime)?;
            }
            writer.finish(call).map(drop)
        }
        Kind::Set => {
            let mut writer = members::Writer::new(kind, most);
            for (name, ..) in items {
                call.pace()?;
                call.check_len(name.len())?;
                writer.write(call, name, Some(&[]))?;
            }
            writer.apply(call).map(drop)
        }
        Kind::SortedSet => {
            let mut writer = Writer::new(Rule::default(), most);
            for (name, value, _) in items {
                call.pace()?;
                let score = value.try_into().ok().map(f64::from_le_bytes);
                let score = score.filter(|score| !score.is_nan());
                let score = score.ok_or(Error::new("ERR a score is not a number"))?;
                call.check_len(name.len())?;
                writer.put(call, name, score)?;
            }
            writer.finish(call).map(drop)
        }
        _ => items.try_for_each(|(name, value, _)| {
            call.pace()?;
            let record = Record::decode(name, value).ok_or(Error::new("ERR an item is not a record of a stream"))?;
            add_record(call, &record)
        }),
    }
}

fn extend_list<'e>(call: &mut Call<'_>, items: impl Iterator<Item = Item<'e>>) -> Result<(), Error> {
    let kind = Kind::List;
    let limit = call.setting.longest_value();
    let len = call.count(0, kind)?;
    let mut longest = 0;
    let values = items.map(|(_, value, _)| (&[][..], value)).take_while(|(_, value)| {
        longest = longest.max(value.len());
        longest <= limit
    });
    call.insert((0, kind), len, values)?;
    call.check_len(longest)
}

fn add_record(call: &mut Call<'_>, record: &Record<'_>) -> Result<(), Error> {
    let found = Head::of(call, 0)?;
    let mut head = found.unwrap_or_default();
    match *record {
        Record::Entry(id, fields) => {
            call.check_len(fields.iter().map(<[u8]>::len).sum())?;
            head.len += u64::from(stream::put(call, 0, record)?);
            head.state.last_id = head.state.last_id.max(id);
        }
        Record::State(state) => {
            let last_id = state.last_id.max(head.top_id(call, 0));
            head.state = State { last_id, ..state };
        }
        Record::Group(..) => _ = stream::put(call, 0, record)?,
        Record::Consumer(name, ..) | Record::Pending(name, ..) => {
            let group = GroupOf { key: 0, name };
            group
                .progress(call)?
                .ok_or(Error::new("ERR a consumer or a pending entry comes before its group"))?;
            let Record::Pending(_, id, pending) = *record else {
                return stream::put(call, 0, record).map(drop);
            };
            if group.consumer(call, pending.consumer).is_none() {
                group.see(call, pending.consumer, false)?;
            }
            group.assign(call, id, pending)?;
        }
    }
    head.state.entries_added = head.state.entries_added.max(head.len);
    if found.is_none_or(|found| found.state != head.state) {
        stream::put(call, 0, &Record::State(head.state))?;
    }
    Ok(())
}
