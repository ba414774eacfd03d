//! `XINFO`.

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
    let (args, word) = (call.args, call.word(1));
    match (word.as_str(), args.len()) {
        ("stream", 3..) | ("groups", 3) | ("consumers", 4) => {}
        (verb @ ("stream" | "groups" | "consumers"), _) => return Err(Error::arity(&format!("xinfo|{verb}"))),
        _ => return Err(Error::subcommand(args.at(1))),
    }
    let head = Head::of(call, 0)?.ok_or(Error::NO_SUCH_KEY)?;
    reply(
        match (word.as_str(), args.len(), call.word(3).as_str(), call.word(4).as_str()) {
            ("groups", ..) => Value::Array(
                groups(call)?
                    .into_iter()
                    .map(|group| group_summary(call, head, group))
                    .collect(),
            ),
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

fn groups<'s>(call: &'s Call<'_>) -> Result<Vec<(GroupOf<'s>, Group)>, Error> {
    let elements = call.elements(0, call.prefixed(0, &[GROUP]), false)?.into_iter();
    let groups = elements.filter_map(|(name, value)| match Record::decode(name, value)? {
        Record::Group(name, progress) => Some((GroupOf { key: 0, name }, progress)),
        _ => None,
    });
    Ok(groups.collect())
}

fn consumers<'s>(call: &'s Call<'_>, group: GroupOf<'_>) -> Result<Vec<(&'s [u8], Consumer)>, Error> {
    let elements = call.elements(0, group.ranks(call, CONSUMER), false)?.into_iter();
    let consumers = elements.filter_map(|(name, value)| match Record::decode(name, value)? {
        Record::Consumer(_, name, times) => Some((name, times)),
        _ => None,
    });
    Ok(consumers.collect())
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
    let (first, added) = (head.first_id(call, 0), head.state.entries_added);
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

fn consumer_summaries(call: &Call<'_>) -> Result<Value<'static>, Error> {
    let group = GroupOf {
        key: 0,
        name: call.args.at(3),
    };
    group
        .progress(call)?
        .ok_or_else(|| no_group(group.name, call.args.at(2)))?;
    let since = |ms: u64| {
        if ms == 0 {
            Value::Integer(-1)
        } else {
            Value::count(call.setting.unix_ms.saturating_sub(ms))
        }
    };
    let each = consumers(call, group)?.into_iter().map(|(name, times)| {
        map(vec![
            ("name", Value::bulk(name)),
            (
                "pending",
                Value::count(group.pending_ranks(call, Some(name), (Id(0), LAST_ID)).count()),
            ),
            ("idle", since(times.seen_at_ms)),
            ("inactive", since(times.active_at_ms)),
        ])
    });
    Ok(Value::Array(each.collect()))
}

/// The number of pending entries of a group or of one consumer, and the first `most` of them.
fn pending(call: &Call<'_>, group: GroupOf<'_>, consumer: Option<&[u8]>, most: u64) -> Result<Fields, Error> {
    let ranks = group.pending_ranks(call, consumer, (Id(0), LAST_ID));
    let rows = group.ids(call, ranks.clone(), most)?.into_iter().map(|id| {
        let (owner, delivered_at_ms, deliveries) = group.pending(call, id).unwrap_or_default();
        let owner = consumer.is_none().then(|| Value::bulk(owner));
        let numbers = [delivered_at_ms, deliveries].map(Value::count);
        Value::Array(std::iter::once(shown(id)).chain(owner).chain(numbers).collect())
    });
    Ok(vec![
        ("pel-count", Value::count(ranks.end - ranks.start)),
        ("pending", Value::Array(rows.collect())),
    ])
}

fn full(call: &Call<'_>, head: Head, most: u64) -> Result<Value<'static>, Error> {
    if most > 10 {
        // Each list is bounded by itself, but there may be many.
        crate::collections::handled(call.count(0, generation_proto::collection::Kind::Stream)? - head.len)?;
    }
    let entries = call.elements(0, 0..head.len.min(most), false)?.into_iter();
    let entries = entries.map(|(name, value)| entry(name, value).into_owned()).collect();
    let mut shown_groups = Vec::new();
    for (group, reached) in groups(call)? {
        let mut shown_consumers = Vec::new();
        for (name, times) in consumers(call, group)? {
            let active = if times.active_at_ms == 0 {
                Value::Integer(-1)
            } else {
                Value::count(times.active_at_ms)
            };
            let own = vec![
                ("name", Value::bulk(name)),
                ("seen-time", Value::count(times.seen_at_ms)),
                ("active-time", active),
            ];
            shown_consumers.push(map([own, pending(call, group, Some(name), most)?].concat()));
        }
        let (name, last) = (
            vec![("name", Value::bulk(group.name))],
            vec![("consumers", Value::Array(shown_consumers))],
        );
        shown_groups.push(map([
            name,
            progress(call, head, reached),
            pending(call, group, None, most)?,
            last,
        ]
        .concat()));
    }
    let lists = vec![
        ("entries", Value::Array(entries)),
        ("groups", Value::Array(shown_groups)),
    ];
    Ok(map([state(call, head), lists].concat()))
}
