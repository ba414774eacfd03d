//! The commands of lists. The blocking ones find nothing and say so; the gateway does the waiting.

use std::ops::Range;

use generation_proto::collection::Kind::List;

use super::{
    Call, End, Outcome, Shape, at_least, count, end_of, indexes, negatable, positive, ranged, ranks, reply, span,
    timeout,
};
use crate::value::{Error, Value};
use crate::word::{Word, integer};

const ENDS: [&str; 2] = ["left", "right"];

/// The matches that `LREM` collects before it removes them.
const REMOVED_AT_ONCE: u64 = 1_024;

/// `LPUSHX` and `RPUSHX`.
pub(crate) fn push_if_present(call: &mut Call<'_>, end: End) -> Outcome {
    if call.count(0, List)? == 0 {
        count(0)
    } else {
        push(call, end)
    }
}

pub(crate) fn push(call: &mut Call<'_>, end: End) -> Outcome {
    let len = call.count(0, List)?;
    let args = call.args;
    args.from(2).try_for_each(|value| call.check_len(value.len()))?;
    let added = args.from(2).map(|value| (&[][..], value));
    match end {
        End::Front => call.insert((0, List), 0, added.rev())?,
        End::Back => call.insert((0, List), len, added)?,
    }
    count(len + args.len() as u64 - 2)
}

/// Removes the element at an end of a list of `len`, which is not empty.
fn take_one(call: &mut Call<'_>, (key, len): (usize, u64), end: End) -> Result<Value<'static>, Error> {
    let ranks = end_of(len, 1, end == End::Back);
    let value = call.copied(call.element(key, ranks.start).1);
    call.splice(key, List, ranks, &[]).map(|()| value)
}

/// Removes up to `count` elements from an end of a list of `len`.
fn take(call: &mut Call<'_>, (key, len): (usize, u64), count: u64, end: End) -> Result<Value<'static>, Error> {
    let ranks = end_of(len, count, end == End::Back);
    let values = span::whole(call, key, ranks.clone(), end == End::Back, Shape::Values)?;
    call.splice(key, List, ranks, &[]).map(|()| values)
}

pub(crate) fn pop(call: &mut Call<'_>, end: End) -> Outcome {
    if call.args.len() > 3 {
        return Err(call.arity());
    }
    let wanted = call.args.get(2).map(positive).transpose()?;
    reply(match (call.count(0, List)?, wanted) {
        (0, Some(_)) => Value::NilArray,
        (0, None) => Value::Nil,
        (len, Some(wanted)) => take(call, (0, len), wanted, end)?,
        (len, None) => take_one(call, (0, len), end)?,
    })
}

/// `BLPOP` and `BRPOP`.
pub(crate) fn pop_any(call: &mut Call<'_>, end: End) -> Outcome {
    let args = call.args;
    timeout(args.at(args.len() - 1))?;
    let Some(list) = call.first_present(args.len() - 2, List)? else {
        return reply(Value::NilArray);
    };
    reply(Value::Array(vec![
        Value::bulk(args.at(1 + list.0)),
        take_one(call, list, end)?,
    ]))
}

/// `LMPOP` and `BLMPOP`.
pub(crate) fn pop_many(call: &mut Call<'_>, has_timeout: bool) -> Outcome {
    let (keys, end, wanted) = call.multi_pop(ENDS, has_timeout)?;
    let Some(list) = call.first_present(keys.len(), List)? else {
        return reply(Value::NilArray);
    };
    let key = Value::bulk(call.args.at(keys.start + list.0));
    reply(Value::Array(vec![key, take(call, list, wanted, end)?]))
}

/// `LMOVE`, `RPOPLPUSH` and their blocking forms. Without `ends`, the arguments name them.
pub(crate) fn transfer(call: &mut Call<'_>, ends: Option<(End, End)>, has_timeout: bool) -> Outcome {
    let args = call.args;
    let (from, to) = match ends {
        Some(ends) => ends,
        None => (call.end(3, ENDS)?, call.end(4, ENDS)?),
    };
    let from_right = from == End::Back;
    let to_right = to == End::Back;
    if has_timeout {
        timeout(args.at(args.len() - 1))?;
    }
    if call.count(0, List)? == 0 {
        return reply(Value::Nil);
    }
    let source_len = call.count(0, List)?;
    let target_len = call.count(1, List)?;
    let mut rank = end_of(source_len, 1, from_right).start;
    let stored = call.element(0, rank).1;
    call.check_copy(stored.len())?;
    let shared = call.share(stored);
    let copy = shared.as_ref().map_or_else(|| stored.to_vec(), |_| Vec::new());
    // The push comes first, so that a list that is rotated is never empty and keeps its expiry.
    let at = if to_right { target_len } else { 0 };
    call.splice(1, List, at..at, &[(&[], shared.as_deref().unwrap_or(&copy))])?;
    rank += u64::from(args.at(1) == args.at(2) && !to_right);
    call.splice(0, List, rank..rank + 1, &[])?;
    reply(shared.map_or(Value::bulk(copy), Value::shared))
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(call.count(0, List)?)
}

pub(crate) fn range(call: &mut Call<'_>) -> Outcome {
    ranged(
        ranks(indexes(call.args, 2)?, call.count(0, List)?),
        false,
        Shape::Values,
    )
}

/// The rank of the index that is the third argument, in a list that is there.
fn indexed(call: &Call<'_>, len: u64) -> Result<Option<u64>, Error> {
    let index = integer(call.args.at(2))?;
    Ok(ranks((index, index), len).next())
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    let rank = match call.count(0, List)? {
        0 => None,
        len => indexed(call, len)?,
    };
    reply(rank.map_or(Value::Nil, |rank| call.copied(call.element(0, rank).1)))
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    let len = Some(call.count(0, List)?).filter(|len| *len > 0);
    let value = call.args.at(3);
    let rank = indexed(call, len.ok_or(Error::NO_SUCH_KEY)?)?.ok_or(Error::new("ERR index out of range"))?;
    call.check_len(value.len())?;
    call.splice(0, List, rank..rank + 1, &[(&[], value)])?;
    reply(Value::OK)
}

pub(crate) fn trim(call: &mut Call<'_>) -> Outcome {
    let indexes = indexes(call.args, 2)?;
    let len = call.count(0, List)?;
    let kept = ranks(indexes, len);
    call.splice(0, List, kept.end..len, &[])?;
    call.splice(0, List, 0..kept.start, &[])?;
    reply(Value::OK)
}

/// Gives `found` the ranks of the elements that equal `wanted`, among some and from one end, until it returns `false`.
fn find(
    call: &mut Call<'_>,
    wanted: &[u8],
    (ranks, is_backwards): (Range<u64>, bool),
    mut found: impl FnMut(&Call<'_>, u64) -> Result<bool, Error>,
) -> Result<(), Error> {
    let mut seen = 0;
    call.walk(0, ranks.clone(), is_backwards, |call, (_, value)| {
        seen += 1;
        if value.len() == wanted.len() {
            call.spend_bytes(value.len());
        }
        if value != wanted {
            return Ok(true);
        }
        found(
            call,
            if is_backwards {
                ranks.end - seen
            } else {
                ranks.start + seen - 1
            },
        )
    })
}

pub(crate) fn insert(call: &mut Call<'_>) -> Outcome {
    let is_after = ["before", "after"]
        .iter()
        .position(|side| *side == call.word(2).as_str());
    let is_after = is_after.ok_or(Error::SYNTAX)? as u64;
    let len = call.count(0, List)?;
    let value = call.args.at(4);
    call.check_len(value.len())?;
    let mut pivot = None;
    find(call, call.args.at(3), (0..len, false), |_, rank| {
        Ok(pivot.replace(rank).is_some())
    })?;
    let Some(pivot) = pivot else {
        return count(if len == 0 { 0 } else { -1 });
    };
    call.splice(0, List, pivot + is_after..pivot + is_after, &[(&[], value)])?;
    count(len + 1)
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    let wanted = negatable(call.args.at(2))?;
    let most = if wanted == 0 { u64::MAX } else { wanted.unsigned_abs() };
    let mut unseen = 0..call.count(0, List)?;
    let mut removed = 0;
    while removed < most && !unseen.is_empty() {
        let mut found = Vec::new();
        let batch = REMOVED_AT_ONCE.min(most - removed);
        find(call, call.args.at(3), (unseen.clone(), wanted < 0), |_, rank| {
            found.push(rank);
            Ok((found.len() as u64) < batch)
        })?;
        let len = found.len() as u64;
        unseen = match found.last() {
            Some(&last) if len == batch && wanted < 0 => 0..last,
            Some(&last) if len == batch => last + 1 - len..unseen.end - len,
            _ => 0..0,
        };
        found.sort_unstable();
        call.cut(0, List, &found)?;
        removed += len;
    }
    count(removed)
}

pub(crate) fn position(call: &mut Call<'_>) -> Outcome {
    let mut rank = 1;
    let mut most = None;
    let mut within = 0;
    let mut rest = call.args.from(3);
    while let Some(option) = rest.next() {
        let value = rest.next().ok_or(Error::SYNTAX)?;
        match Word::new(option).as_str() {
            "rank" if integer(value)? == 0 => {
                return Err(Error::new(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from \
                     the end of the list",
                ));
            }
            "rank" => rank = negatable(value)?,
            "count" => most = Some(at_least(0, value, "ERR COUNT can't be negative")?),
            "maxlen" => within = at_least(0, value, "ERR MAXLEN can't be negative")?,
            _ => return Err(Error::SYNTAX),
        }
    }
    let unless_zero = |limit| if limit == 0 { u64::MAX } else { limit };
    let ranks = end_of(call.count(0, List)?, unless_zero(within), rank < 0);
    let mut skipped = rank.unsigned_abs() - 1;
    let mut left = most.map_or(1, unless_zero);
    let mut rows = call.rows();
    let mut last = Value::Nil;
    find(call, call.args.at(2), (ranks, rank < 0), |call, rank| {
        if skipped > 0 {
            skipped -= 1;
            return Ok(true);
        }
        (last, left) = (Value::count(rank), left - 1);
        call.show(&mut rows, &last).map(|()| left > 0)
    })?;
    reply(if most.is_some() { rows.array() } else { last })
}
