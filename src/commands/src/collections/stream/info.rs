//! `XINFO`.

use std::ops::Range;

use generation_proto::collection::stream::{CONSUMER, Consumer, GROUP, Group, Id, PENDING, Record};

use super::group::{GroupOf, no_group};
use super::{Head, LAST_ID, entry, shown};
use crate::collections::{Call, Outcome, reply};
use crate::value::{Error, Value};
use crate::word::integer;

type Fields = Vec<(&'static str, Value<'static>)>;

fn map(fields: Fields) -> Value<'static> {
    Value::Map(
        fields
            .into_iter()
            .flat_map(|(name, value)| [Value::bulk(name), value])
            .collect(),
    )
}

pub(crate) fn info(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let word = call.word(1);
    match (word.as_str(), args.len()) {
        ("stream", 3..) | ("groups", 3) | ("consumers", 4) => {}
        (verb @ ("stream" | "groups" | "consumers"), _) => return Err(Error::arity(&format!("xinfo|{verb}"))),
        _ => return Err(Error::subcommand(args.at(1))),
    }
    let head = Head::of(call, 0)?.ok_or(Error::NO_SUCH_KEY)?;
    reply(
        match (word.as_str(), args.len(), call.word(3).as_str(), call.word(4).as_str()) {
            ("groups", ..) => groups(call, |call, group, reached| {
                Ok(group_summary(call, head, (group, reached)))
            })?,
            ("consumers", ..) => consumer_summaries(call)?,
            (_, 3, ..) => summary(call, head),
            (_, 4, "full", _) => full(call, head, 10)?,
            (_, 6, "full", "count") => match integer(args.at(5))? {
                0 => full(call, head, u64::MAX)?,
                most => full(call, head, most.try_into().unwrap_or(10))?,
            },
            _ => return Err(Error::SYNTAX),
        },
    )
}

/// The array of what `show` makes of the record at each of some ranks.
fn records(
    call: &mut Call<'_>,
    ranks: Range<u64>,
    mut show: impl FnMut(&mut Call<'_>, Record<'_>) -> Result<Option<Value<'static>>, Error>,
) -> Result<Value<'static>, Error> {
    let mut rows = call.rows();
    for rank in ranks {
        call.pace()?;
        let (name, value) = call.element(0, rank);
        let name = name.to_vec();
        let value = value.to_vec();
        if let Some(record) = Record::decode(&name, &value)
            && let Some(value) = show(call, record)?
        {
            call.show(&mut rows, &value)?;
        }
    }
    Ok(rows.array())
}

fn groups(
    call: &mut Call<'_>,
    show: impl Fn(&mut Call<'_>, GroupOf<'_>, Group) -> Result<Value<'static>, Error>,
) -> Result<Value<'static>, Error> {
    records(call, call.prefixed(0, &[GROUP]), |call, record| match record {
        Record::Group(name, reached) => show(call, GroupOf { key: 0, name }, reached).map(Some),
        _ => Ok(None),
    })
}

fn consumers(
    call: &mut Call<'_>,
    group: GroupOf<'_>,
    show: impl Fn(&mut Call<'_>, &[u8], Consumer) -> Result<Value<'static>, Error>,
) -> Result<Value<'static>, Error> {
    records(call, group.ranks(call, CONSUMER), |call, record| match record {
        Record::Consumer(_, name, times) => show(call, name, times).map(Some),
        _ => Ok(None),
    })
}

/// What both forms of `XINFO STREAM` begin with. There is no radix tree, but clients expect its fields.
fn state(call: &Call<'_>, head: Head) -> Fields {
    vec![
        ("length", Value::count(head.len)),
        ("radix-tree-keys", Value::Integer(0)),
        ("radix-tree-nodes", Value::Integer(0)),
        ("last-generated-id", shown(head.state.last_id)),
        ("max-deleted-entry-id", shown(head.state.max_deleted_id)),
        ("entries-added", Value::count(head.state.entries_added)),
        ("recorded-first-entry-id", shown(head.first_id(call, 0))),
    ]
}

fn progress(call: &Call<'_>, head: Head, group: Group) -> Fields {
    let first = head.first_id(call, 0);
    let added = head.state.entries_added;
    let read = match group.entries_read {
        _ if head.len == 0 => Some(added),
        _ if group.last_id < first && head.state.max_deleted_id < first => Some(added.saturating_sub(head.len)),
        Some(read) if !head.has_gaps_from(group.last_id) => Some(read),
        _ => head.entries_up_to(group.last_id, first),
    };
    vec![
        ("last-delivered-id", shown(group.last_id)),
        ("entries-read", group.entries_read.map_or(Value::Nil, Value::count)),
        (
            "lag",
            read.map_or(Value::Nil, |read| {
                Value::Integer(added.wrapping_sub(read).cast_signed())
            }),
        ),
    ]
}

fn summary(call: &Call<'_>, head: Head) -> Value<'static> {
    let at = |rank: Option<u64>| {
        let element = rank.filter(|_| head.len > 0).map(|rank| call.element(0, rank));
        call.spend_bytes(element.map_or(0, |(_, value)| value.len()));
        element.map_or(Value::Nil, |(name, value)| entry(name, value).into_owned())
    };
    let mut fields = state(call, head);
    fields.extend([
        ("groups", Value::count(call.prefixed(0, &[GROUP]).count())),
        ("first-entry", at(Some(0))),
        ("last-entry", at(head.len.checked_sub(1))),
    ]);
    map(fields)
}

fn group_summary(call: &Call<'_>, head: Head, (group, reached): (GroupOf<'_>, Group)) -> Value<'static> {
    let mut fields = vec![
        ("name", Value::bulk(group.name)),
        ("consumers", Value::count(group.ranks(call, CONSUMER).count())),
        ("pending", Value::count(group.ranks(call, PENDING).count())),
    ];
    fields.extend(progress(call, head, reached));
    map(fields)
}

fn consumer_summaries(call: &mut Call<'_>) -> Result<Value<'static>, Error> {
    let group = GroupOf {
        key: 0,
        name: call.args.at(3),
    };
    group
        .progress(call)?
        .ok_or_else(|| no_group(group.name, call.args.at(2)))?;
    let now_ms = call.setting.unix_ms;
    let since = |ms: u64| {
        if ms == 0 {
            Value::Integer(-1)
        } else {
            Value::count(now_ms.saturating_sub(ms))
        }
    };
    consumers(call, group, |call, name, times| {
        let pending = group.pending_ranks(call, Some(name), (Id(0), LAST_ID));
        Ok(map(vec![
            ("name", Value::bulk(name)),
            ("pending", Value::count(pending.count())),
            ("idle", since(times.seen_at_ms)),
            ("inactive", since(times.active_at_ms)),
        ]))
    })
}

/// The number of pending entries of a group or of one consumer, and the first `most` of them.
fn pending(call: &mut Call<'_>, group: GroupOf<'_>, consumer: Option<&[u8]>, most: u64) -> Result<Fields, Error> {
    let (Range { start, end }, mut rows) = (group.pending_ranks(call, consumer, (Id(0), LAST_ID)), call.rows());
    call.walk(
        0,
        start..end.min(start.saturating_add(most)),
        false,
        |call, (name, _)| {
            let id = Id::ending(name);
            let (owner, delivered_at_ms, deliveries) = group.pending(call, id).unwrap_or_default();
            let owner = consumer.is_none().then(|| Value::bulk(owner));
            let numbers = [delivered_at_ms, deliveries].map(Value::count);
            let row = Value::Array(std::iter::once(shown(id)).chain(owner).chain(numbers).collect());
            call.show(&mut rows, &row).map(|()| true)
        },
    )?;
    Ok(vec![
        ("pel-count", Value::count(end - start)),
        ("pending", rows.array()),
    ])
}

fn full(call: &mut Call<'_>, head: Head, most: u64) -> Result<Value<'static>, Error> {
    let mut entries = call.rows();
    call.walk(0, 0..head.len.min(most), false, |call, (name, value)| {
        call.show(&mut entries, &entry(name, value)).map(|()| true)
    })?;
    let groups = groups(call, |call, group, reached| {
        let consumers = consumers(call, group, |call, name, times| {
            let active = if times.active_at_ms == 0 {
                Value::Integer(-1)
            } else {
                Value::count(times.active_at_ms)
            };
            let mut fields = vec![
                ("name", Value::bulk(name)),
                ("seen-time", Value::count(times.seen_at_ms)),
                ("active-time", active),
            ];
            fields.extend(pending(call, group, Some(name), most)?);
            Ok(map(fields))
        })?;
        let mut fields = vec![("name", Value::bulk(group.name))];
        fields.extend(progress(call, head, reached));
        fields.extend(pending(call, group, None, most)?);
        fields.push(("consumers", consumers));
        Ok(map(fields))
    })?;
    let mut fields = state(call, head);
    fields.extend([("entries", entries.array()), ("groups", groups)]);
    Ok(map(fields))
}
