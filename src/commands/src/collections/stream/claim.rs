//! The commands that show pending entries, and give them to other consumers.

use generation_proto::collection::stream::{CONSUMER, Group, Id, PENDING, Pending, Record, entry_name};

use super::group::{GroupOf, checked};
use super::{ID_WORK, LAST_ID, MOST_ENTRIES, entry, find, parse_bound, parse_id, put, shown};
use crate::collections::{Call, Outcome, reply};
use crate::number::parse_i64;
use crate::rows::Rows;
use crate::value::{self, Error, Value};
use crate::word::integer;

/// Pending entries that `XAUTOCLAIM` looks at for each that it is asked for.
const ATTEMPTS: u64 = 10;

/// The highest count of `XAUTOCLAIM` that Redis takes.
const MAX_COUNT: i64 = i64::MAX / 16;

fn group_of<'a>(call: &Call<'a>) -> GroupOf<'a> {
    GroupOf {
        key: 0,
        name: call.args.at(2),
    }
}

/// `XPENDING`.
pub(crate) fn pending(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let group = group_of(call);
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
    let ranks = group.pending_ranks(call, consumer, bounds);
    let mut rows = call.rows();
    let mut left = most;
    call.walk(0, if most == 0 { 0..0 } else { ranks }, false, |call, (name, _)| {
        let id = Id::ending(name);
        let (owner, delivered_at_ms, deliveries) = group.pending(call, id).unwrap_or_default();
        let idle_ms = call.setting.unix_ms.saturating_sub(delivered_at_ms);
        if idle_ms >= least_idle_ms {
            let row = vec![
                shown(id),
                Value::bulk(owner),
                Value::count(idle_ms),
                Value::count(deliveries),
            ];
            call.show(&mut rows, &Value::Array(row))?;
            left -= 1;
        }
        Ok(left > 0)
    })?;
    reply(rows.array())
}

fn summary(call: &mut Call<'_>, group: GroupOf<'_>) -> Outcome {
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
    let mut consumers = call.rows();
    call.walk(0, group.ranks(call, CONSUMER), false, |call, (name, value)| {
        if let Some(Record::Consumer(_, name, _)) = Record::decode(name, value)
            && let held @ 1.. = group.pending_ranks(call, Some(name), (Id(0), LAST_ID)).count()
        {
            call.show(
                &mut consumers,
                &Value::Array(vec![Value::bulk(name), Value::bulk(held.to_string())]),
            )?;
        }
        Ok(true)
    })?;
    let id = |rank| shown(Id::ending(call.element(0, rank).0));
    let first = id(ranks.start);
    let last = id(ranks.end - 1);
    reply(Value::Array(vec![
        Value::count(ranks.end - ranks.start),
        first,
        last,
        consumers.array(),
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
    /// Whether a pending entry that was deleted changes its owner and stays, as before Redis 7.
    keeps_deleted: bool,
    wants_ids: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claimed {
    Taken,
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
            keeps_deleted: false,
            wants_ids: false,
        })
    }

    /// Claims an entry, and adds it to `taken` if it is given.
    fn take(&self, call: &mut Call<'_>, id: Id, taken: &mut Rows) -> Result<Claimed, Error> {
        call.pace()?;
        let is_deleted = find(call, 0, id).is_none();
        if is_deleted && !self.keeps_deleted {
            return self.group.acknowledge(call, id).map(|_| Claimed::Gone);
        }
        let deliveries = match self.group.pending(call, id) {
            Some((_, since_ms, deliveries)) if call.setting.unix_ms.saturating_sub(since_ms) >= self.least_idle_ms => {
                deliveries
            }
            None if self.is_forced && !is_deleted => 1,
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
        let fields = (!self.wants_ids).then(|| find(call, 0, id)).flatten();
        call.show(
            taken,
            &fields.map_or_else(|| shown(id), |fields| entry(&entry_name(id), fields)),
        )?;
        Ok(Claimed::Taken)
    }
}

/// `XCLAIM`.
pub(crate) fn claim(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let progress = group_of(call).require(call)?;
    let mut claim = Claim::new(call)?;
    let now_ms = call.setting.unix_ms;
    let mut last_id = Id(0);
    let ids: Vec<_> = args
        .from(5)
        .inspect(|_| call.proceed(ID_WORK))
        .map_while(|id| parse_id(id, 0).ok())
        .collect();
    let mut at = 5 + ids.len();
    while at < args.len() {
        let option = call.word(at);
        let value = args.get(at + 1);
        let number = |value| {
            parse_i64(value).ok_or_else(|| {
                format!(
                    "ERR Invalid {} option argument for XCLAIM",
                    option.as_str().to_uppercase()
                )
            })
        };
        let past = |ms: Option<u64>| ms.filter(|ms| *ms <= now_ms).unwrap_or(now_ms);
        at += if matches!(option.as_str(), "force" | "justid" | "keepdeleted") {
            1
        } else {
            2
        };
        match (option.as_str(), value) {
            ("force", _) => claim.is_forced = true,
            ("justid", _) => claim.wants_ids = true,
            // An import adds it to the claims of such a server.
            ("keepdeleted", _) if call.keys.get().is_followed(0) => claim.keeps_deleted = true,
            ("idle", Some(value)) => claim.delivered_at_ms = past(now_ms.checked_sub_signed(number(value)?)),
            ("time", Some(value)) => claim.delivered_at_ms = past(number(value)?.try_into().ok()),
            ("retrycount", Some(value)) => claim.deliveries = number(value)?.try_into().ok(),
            ("lastid", Some(value)) => last_id = parse_id(value, 0)?,
            _ => return Err(format!("ERR Unrecognized XCLAIM option '{}'", value::shown(args.at(at - 2))).into()),
        }
    }
    if last_id > progress.last_id {
        put(call, 0, &Record::Group(claim.group.name, Group { last_id, ..progress }))?;
    }
    let mut taken = call.rows();
    for id in ids {
        claim.take(call, id, &mut taken)?;
    }
    claim.group.see(call, claim.consumer, !taken.is_empty())?;
    reply(taken.array())
}

/// `XAUTOCLAIM`.
pub(crate) fn claim_idle(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let mut claim = Claim::new(call)?;
    let first = parse_bound(args.at(5), false)?;
    let mut most = 100;
    let mut at = 6;
    while at < args.len() {
        match (call.word(at).as_str(), args.get(at + 1)) {
            ("count", Some(value)) => {
                let count = parse_i64(value).filter(|count| (1..=MAX_COUNT).contains(count));
                (most, at) = (
                    count.ok_or(Error::new("ERR COUNT must be > 0"))?.cast_unsigned(),
                    at + 2,
                );
            }
            ("justid", _) => (claim.wants_ids, at) = (true, at + 1),
            _ => return Err(Error::SYNTAX),
        }
    }
    claim.group.require(call)?;
    let next_from = |call: &Call<'_>, id: Id| {
        let rank = claim.group.pending_ranks(call, None, (id, LAST_ID)).next();
        rank.map(|rank| claim.group.id_at(call, rank))
    };
    let mut taken = call.rows();
    let mut gone = call.rows();
    let mut next = next_from(call, first);
    let mut attempts = most.saturating_mul(ATTEMPTS);
    // The cursor lets a call end early.
    let most_bytes = call.setting.limits.max_txn_len() / 2;
    let mut left = most.min(MOST_ENTRIES);
    while let Some(id) = next.filter(|_| attempts > 0 && left > 0) {
        let bytes = taken.len_bytes() + gone.len_bytes();
        if bytes > 0 && bytes + find(call, 0, id).map_or(0, <[u8]>::len) > most_bytes {
            break;
        }
        let claimed = claim.take(call, id, &mut taken)?;
        if claimed == Claimed::Gone {
            call.show(&mut gone, &shown(id))?;
        }
        (attempts, left) = (attempts - 1, left - u64::from(claimed != Claimed::Left));
        next = id.0.checked_add(1).and_then(|after| next_from(call, Id(after)));
    }
    claim.group.see(call, claim.consumer, !taken.is_empty())?;
    reply(Value::Array(vec![
        shown(next.unwrap_or_default()),
        taken.array(),
        gone.array(),
    ]))
}
