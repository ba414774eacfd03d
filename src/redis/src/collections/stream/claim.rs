//! The commands that show pending entries, and give them to other consumers.

use generation_proto::collection::stream::{CONSUMER, Group, Id, PENDING, Pending, Record, entry_name};

use super::group::{GroupOf, checked};
use super::{LAST_ID, find, parse_bound, parse_id, put, shown};
use crate::collections::{Call, MAX_HANDLED, Outcome, at_least, reply, too_many};
use crate::number::parse_i64;
use crate::value::{self, Error, Value};
use crate::word::integer;

/// Pending entries that `XAUTOCLAIM` looks at for each that it is asked for.
const ATTEMPTS: u64 = 10;

fn group_of<'a>(call: &Call<'a>) -> GroupOf<'a> {
    GroupOf {
        key: 0,
        name: call.args.at(2),
    }
}

/// `XPENDING`.
pub(crate) fn pending(call: &mut Call<'_>) -> Outcome {
    let (args, group) = (call.args, group_of(call));
    if args.len() == 3 {
        return summary(call, group);
    }
    let at = if call.word(3).as_str() == "idle" { 5 } else { 3 };
    if !(6..=9).contains(&args.len()) {
        return Err(Error::SYNTAX);
    }
    let least_idle_ms = if at == 5 {
        integer(args.at(4))?.max(0).cast_unsigned()
    } else {
        0
    };
    let most = integer(args.get(at + 2).ok_or(Error::SYNTAX)?)?.max(0).cast_unsigned();
    let bounds = (parse_bound(args.at(at), false)?, parse_bound(args.at(at + 1), true)?);
    let consumer = args.get(at + 3).map(checked).transpose()?;
    group.require(call)?;
    let (ranks, mut found, mut seen) = (group.pending_ranks(call, consumer, bounds), Vec::new(), 0);
    call.visit(0, if most == 0 { 0..0 } else { ranks }, false, |name, _| {
        let id = Id::ending(name);
        let (owner, delivered_at_ms, deliveries) = group.pending(call, id).unwrap_or_default();
        let idle_ms = call.setting.unix_ms.saturating_sub(delivered_at_ms);
        let row = || {
            Value::Array(vec![
                shown(id),
                Value::bulk(owner),
                Value::count(idle_ms),
                Value::count(deliveries),
            ])
        };
        found.extend((idle_ms >= least_idle_ms).then(row));
        seen += 1;
        seen <= MAX_HANDLED && (found.len() as u64) < most
    });
    if seen > MAX_HANDLED {
        return Err(too_many(MAX_HANDLED));
    }
    reply(Value::Array(found))
}

fn summary(call: &Call<'_>, group: GroupOf<'_>) -> Outcome {
    group.require(call)?;
    let ranks = group.ranks(call, PENDING);
    if ranks.is_empty() {
        return reply(Value::Array(vec![
            Value::Integer(0),
            Value::Nil,
            Value::Nil,
            Value::NilArray,
        ]));
    }
    let mut consumers = Vec::new();
    for (name, value) in call.elements(0, group.ranks(call, CONSUMER), false)? {
        if let Some(Record::Consumer(_, name, _)) = Record::decode(name, value)
            && let held @ 1.. = group.pending_ranks(call, Some(name), (Id(0), LAST_ID)).count()
        {
            consumers.push(Value::Array(vec![Value::bulk(name), Value::bulk(held.to_string())]));
        }
    }
    let id = |rank| shown(Id::ending(call.element(0, rank).0));
    let (first, last) = (id(ranks.start), id(ranks.end - 1));
    reply(Value::Array(vec![
        Value::count(ranks.end - ranks.start),
        first,
        last,
        Value::Array(consumers),
    ]))
}

/// What a claim does to each entry.
struct Claim<'a> {
    group: GroupOf<'a>,
    consumer: &'a [u8],
    least_idle_ms: u64,
    delivered_at_ms: u64,
    deliveries: Option<u64>,
    is_forced: bool,
    wants_ids: bool,
}

enum Claimed {
    Taken(Value<'static>),
    /// The entry was deleted, and is pending no more.
    Gone,
    Left,
}

impl<'a> Claim<'a> {
    fn new(call: &Call<'a>) -> Result<Self, Error> {
        let invalid = || format!("ERR Invalid min-idle-time argument for {}", call.name.to_uppercase());
        Ok(Self {
            group: group_of(call),
            consumer: checked(call.args.at(3))?,
            least_idle_ms: parse_i64(call.args.at(4)).ok_or_else(invalid)?.max(0).cast_unsigned(),
            delivered_at_ms: call.setting.unix_ms,
            deliveries: None,
            is_forced: false,
            wants_ids: false,
        })
    }

    /// Checks that the entries of these ids fit a reply.
    fn admit(&self, call: &Call<'_>, ids: &[Id]) -> Result<(), Error> {
        let len = |id: &Id| call.search(0, &entry_name(*id)).1.map_or(0, <[u8]>::len);
        call.admit(ids.iter().map(|id| if self.wants_ids { 0 } else { len(id) }))
    }

    fn take(&self, call: &mut Call<'_>, id: Id) -> Result<Claimed, Error> {
        if call.search(0, &entry_name(id)).1.is_none() {
            return self.group.acknowledge(call, id).map(|_| Claimed::Gone);
        }
        let deliveries = match self.group.pending(call, id) {
            Some((_, since_ms, deliveries)) if call.setting.unix_ms.saturating_sub(since_ms) >= self.least_idle_ms => {
                deliveries
            }
            None if self.is_forced => 1,
            _ => return Ok(Claimed::Left),
        };
        let pending = Pending {
            consumer: self.consumer,
            delivered_at_ms: self.delivered_at_ms,
            deliveries: self
                .deliveries
                .unwrap_or(deliveries.saturating_add((!self.wants_ids).into())),
        };
        self.group.assign(call, id, pending)?;
        let entry = (!self.wants_ids).then(|| find(call, 0, id)).flatten();
        Ok(Claimed::Taken(entry.unwrap_or_else(|| shown(id))))
    }
}

/// `XCLAIM`.
pub(crate) fn claim(call: &mut Call<'_>) -> Outcome {
    let (args, progress) = (call.args, group_of(call).require(call)?);
    let (mut claim, now_ms, mut last_id) = (Claim::new(call)?, call.setting.unix_ms, Id(0));
    let ids: Vec<_> = args.from(5).map_while(|id| parse_id(id, 0).ok()).collect();
    let mut at = 5 + ids.len();
    while at < args.len() {
        let (option, value) = (call.word(at), args.get(at + 1));
        let number = |value| {
            parse_i64(value).ok_or_else(|| {
                format!(
                    "ERR Invalid {} option argument for XCLAIM",
                    option.as_str().to_uppercase()
                )
            })
        };
        let past = |ms: Option<u64>| ms.filter(|ms| *ms <= now_ms).unwrap_or(now_ms);
        at += if matches!(option.as_str(), "force" | "justid") {
            1
        } else {
            2
        };
        match (option.as_str(), value) {
            ("force", _) => claim.is_forced = true,
            ("justid", _) => claim.wants_ids = true,
            ("idle", Some(value)) => claim.delivered_at_ms = past(now_ms.checked_sub_signed(number(value)?)),
            ("time", Some(value)) => claim.delivered_at_ms = past(number(value)?.try_into().ok()),
            ("retrycount", Some(value)) => claim.deliveries = number(value)?.try_into().ok(),
            ("lastid", Some(value)) => last_id = parse_id(value, 0)?,
            _ => return Err(format!("ERR Unrecognized XCLAIM option '{}'", value::shown(args.at(at - 2))).into()),
        }
    }
    claim.admit(call, &ids)?;
    if last_id > progress.last_id {
        put(call, 0, &Record::Group(claim.group.name, Group { last_id, ..progress }))?;
    }
    let mut taken = Vec::new();
    for id in ids {
        if let Claimed::Taken(entry) = claim.take(call, id)? {
            taken.push(entry);
        }
    }
    claim.group.see(call, claim.consumer, !taken.is_empty())?;
    reply(Value::Array(taken))
}

/// `XAUTOCLAIM`.
pub(crate) fn claim_idle(call: &mut Call<'_>) -> Outcome {
    let (args, mut claim) = (call.args, Claim::new(call)?);
    let (first, mut most, mut at) = (parse_bound(args.at(5), false)?, 100, 6);
    while at < args.len() {
        match (call.word(at).as_str(), args.get(at + 1)) {
            ("count", Some(value)) => (most, at) = (at_least(1, value, "ERR COUNT must be > 0")?, at + 2),
            ("justid", _) => (claim.wants_ids, at) = (true, at + 1),
            _ => return Err(Error::SYNTAX),
        }
    }
    claim.group.require(call)?;
    let attempts = most.saturating_mul(ATTEMPTS).min(MAX_HANDLED - 1);
    let ranks = claim.group.pending_ranks(call, None, (first, LAST_ID));
    let mut ids = claim.group.ids(call, ranks, attempts + 1)?.into_iter();
    let (mut taken, mut gone, mut bytes) = (Vec::new(), Vec::new(), 0);
    // The cursor lets a call end early.
    let most_bytes = call.setting.limits.max_txn_len() / 2;
    for _ in 0..attempts {
        let Some(id) = ids.as_slice().first().copied() else {
            break;
        };
        let len = call.search(0, &entry_name(id)).1.map_or(0, <[u8]>::len);
        if (taken.len() + gone.len()) as u64 >= most || (bytes > 0 && bytes + len > most_bytes) {
            break;
        }
        ids.next();
        match claim.take(call, id)? {
            Claimed::Taken(entry) => {
                bytes += len;
                taken.push(entry);
            }
            Claimed::Gone => gone.push(shown(id)),
            Claimed::Left => {}
        }
    }
    claim.group.see(call, claim.consumer, !taken.is_empty())?;
    reply(Value::Array(vec![
        shown(ids.next().unwrap_or_default()),
        Value::Array(taken),
        Value::Array(gone),
    ]))
}
