//! The commands of lists. The blocking ones find nothing and say so; the gateway does the waiting.

use generation_proto::collection::Kind::List;

use super::{
    Call, Element, End, MAX_SCANNED, Outcome, Shape, at_least, count, end_of, handled, indexes, positive, ranged,
    ranks, reply, timeout, too_many,
};
use crate::value::{Error, Value};
use crate::word::{Word, integer};

const ENDS: [&str; 2] = ["left", "right"];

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
    let mut added: Vec<Element<'_>> = call.args.from(2).map(|value| (&[][..], value)).collect();
    added.iter().try_for_each(|(_, value)| call.check_len(value.len()))?;
    let at = if end == End::Back { len } else { 0 };
    if end == End::Front {
        added.reverse();
    }
    call.splice(0, List, at..at, &added)?;
    count(len + added.len() as u64)
}

/// Removes up to `count` elements from an end of a list of `len`.
fn take(
    call: &mut Call<'_>,
    (key, len): (usize, u64),
    count: u64,
    is_right: bool,
) -> Result<Vec<Value<'static>>, Error> {
    let ranks = end_of(len, count, is_right);
    let elements = call.elements(key, ranks.clone(), is_right)?;
    let values = elements.into_iter().map(|(_, value)| Value::bulk(value)).collect();
    call.splice(key, List, ranks, &[])?;
    Ok(values)
}

pub(crate) fn pop(call: &mut Call<'_>, end: End) -> Outcome {
    if call.args.len() > 3 {
        return Err(call.arity());
    }
    let (wanted, is_right) = (call.args.get(2).map(positive).transpose()?, end == End::Back);
    reply(match (call.count(0, List)?, wanted) {
        (0, Some(_)) => Value::NilArray,
        (len, Some(wanted)) => Value::Array(take(call, (0, len), wanted, is_right)?),
        (len, None) => take(call, (0, len), 1, is_right)?.pop().unwrap_or(Value::Nil),
    })
}

/// The first of some keys that has a list, with its length.
fn first_list(call: &Call<'_>, keys: usize) -> Result<Option<(usize, u64)>, Error> {
    let mut lens = (0..keys).map(|key| Ok((key, call.count(key, List)?)));
    lens.find(|found| !matches!(found, Ok((_, 0)))).transpose()
}

/// `BLPOP` and `BRPOP`.
pub(crate) fn pop_any(call: &mut Call<'_>, end: End) -> Outcome {
    let (args, is_right) = (call.args, end == End::Back);
    timeout(args.at(args.len() - 1))?;
    let Some(list) = first_list(call, args.len() - 2)? else {
        return reply(Value::NilArray);
    };
    let mut popped = take(call, list, 1, is_right)?;
    popped.insert(0, Value::bulk(args.at(1 + list.0)));
    reply(Value::Array(popped))
}

/// `LMPOP` and `BLMPOP`.
pub(crate) fn pop_many(call: &mut Call<'_>, has_timeout: bool) -> Outcome {
    let (keys, end, wanted) = call.multi_pop(ENDS, has_timeout)?;
    let Some(list) = first_list(call, keys.len())? else {
        return reply(Value::NilArray);
    };
    let key = Value::bulk(call.args.at(keys.start + list.0));
    reply(Value::Array(vec![
        key,
        Value::Array(take(call, list, wanted, end == End::Back)?),
    ]))
}

/// `LMOVE`, `RPOPLPUSH` and their blocking forms. Without `ends`, the arguments name them.
pub(crate) fn transfer(call: &mut Call<'_>, ends: Option<(End, End)>, has_timeout: bool) -> Outcome {
    let args = call.args;
    let (from, to) = match ends {
        Some(ends) => ends,
        None => (call.end(3, ENDS)?, call.end(4, ENDS)?),
    };
    let (from_right, to_right) = (from == End::Back, to == End::Back);
    if has_timeout {
        timeout(args.at(args.len() - 1))?;
    }
    if call.count(0, List)? == 0 {
        return reply(Value::Nil);
    }
    let (source_len, target_len) = (call.count(0, List)?, call.count(1, List)?);
    let mut rank = end_of(source_len, 1, from_right).start;
    let value = call.element(0, rank).1.to_vec();
    // The push comes first, so that a list that is rotated is never empty and keeps its expiry.
    let at = if to_right { target_len } else { 0 };
    call.splice(1, List, at..at, &[(&[], &value)])?;
    rank += u64::from(args.at(1) == args.at(2) && !to_right);
    call.splice(0, List, rank..rank + 1, &[])?;
    reply(Value::bulk(value))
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
    reply(rank.map_or(Value::Nil, |rank| Value::bulk(call.element(0, rank).1)))
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    let (len, value) = (Some(call.count(0, List)?).filter(|len| *len > 0), call.args.at(3));
    let rank = indexed(call, len.ok_or(Error::NO_SUCH_KEY)?)?.ok_or(Error::new("ERR index out of range"))?;
    call.check_len(value.len())?;
    call.splice(0, List, rank..rank + 1, &[(&[], value)])?;
    reply(Value::OK)
}

pub(crate) fn trim(call: &mut Call<'_>) -> Outcome {
    let (indexes, len) = (indexes(call.args, 2)?, call.count(0, List)?);
    let kept = ranks(indexes, len);
    call.splice(0, List, kept.end..len, &[])?;
    call.splice(0, List, 0..kept.start, &[])?;
    reply(Value::OK)
}

/// The ranks of up to `most` elements that equal `wanted`, among the `within` nearest to an end, after `skipped` such.
fn find(
    call: &Call<'_>,
    wanted: &[u8],
    (within, is_right): (u64, bool),
    (mut skipped, most): (u64, u64),
) -> Result<Vec<u64>, Error> {
    let len = call.count(0, List)?;
    let (mut found, mut seen) = (Vec::new(), 0);
    call.visit(
        0,
        end_of(len, within.min(MAX_SCANNED), is_right),
        is_right,
        |_, value| {
            match skipped.checked_sub(1) {
                _ if value != wanted => {}
                Some(left) => skipped = left,
                None => found.push(if is_right { len - 1 - seen } else { seen }),
            }
            seen += 1;
            (found.len() as u64) < most
        },
    );
    if (found.len() as u64) < most && within.min(len) > MAX_SCANNED {
        return Err(too_many(MAX_SCANNED));
    }
    handled(found.len() as u64).map(|_| found)
}

pub(crate) fn insert(call: &mut Call<'_>) -> Outcome {
    let is_after = ["before", "after"]
        .iter()
        .position(|side| *side == call.word(2).as_str());
    let (is_after, len, value) = (
        is_after.ok_or(Error::SYNTAX)? as u64,
        call.count(0, List)?,
        call.args.at(4),
    );
    call.check_len(value.len())?;
    let Some(pivot) = find(call, call.args.at(3), (len, false), (0, 1))?.pop() else {
        return count(if len == 0 { 0 } else { -1 });
    };
    call.splice(0, List, pivot + is_after..pivot + is_after, &[(&[], value)])?;
    count(len + 1)
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    let wanted = integer(call.args.at(2))?;
    let most = if wanted == 0 { u64::MAX } else { wanted.unsigned_abs() };
    let mut found = find(call, call.args.at(3), (u64::MAX, wanted < 0), (0, most))?;
    found.sort_unstable();
    for run in found.chunk_by(|rank, next| rank + 1 == *next).rev() {
        call.splice(0, List, run[0]..run[0] + run.len() as u64, &[])?;
    }
    count(found.len())
}

pub(crate) fn position(call: &mut Call<'_>) -> Outcome {
    let (mut rank, mut most, mut within, mut rest) = (1, None, 0, call.args.from(3));
    while let Some(option) = rest.next() {
        let value = rest.next().ok_or(Error::SYNTAX)?;
        match Word::new(option).as_str() {
            "rank" if integer(value)? == 0 => {
                return Err(Error::new(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from \
                     the end of the list",
                ));
            }
            "rank" => rank = integer(value)?,
            "count" => most = Some(at_least(0, value, "ERR COUNT can't be negative")?),
            "maxlen" => within = at_least(0, value, "ERR MAXLEN can't be negative")?,
            _ => return Err(Error::SYNTAX),
        }
    }
    let unless_zero = |limit| if limit == 0 { u64::MAX } else { limit };
    let limits = (rank.unsigned_abs() - 1, most.map_or(1, unless_zero));
    let mut found = find(call, call.args.at(2), (unless_zero(within), rank < 0), limits)?
        .into_iter()
        .map(Value::count);
    reply(match most {
        Some(_) => Value::Array(found.collect()),
        None => found.next().unwrap_or(Value::Nil),
    })
}
