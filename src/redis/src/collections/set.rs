//! The commands of sets.

use generation_proto::collection::Kind::Set;

use super::members::{self, Scanned, member_of, name_of};
use super::{
    Call, MAX_HANDLED, Operation, Outcome, Shape, at_least, count, handled, positive, ranged, reply, too_many,
};
use crate::value::{Error, Value};
use crate::word::{Word, integer};

/// Searches of one intersection or difference.
const MAX_SEARCHES: u64 = 4 * MAX_HANDLED;

fn has(call: &Call<'_>, key: usize, member: &[u8]) -> bool {
    call.search(key, &name_of(&[], member)).1.is_some()
}

/// Returns whether the member is new.
pub(super) fn put(call: &mut Call<'_>, key: usize, member: &[u8]) -> Result<bool, Error> {
    call.check_len(member.len())?;
    let name = name_of(&[], member);
    let (rank, None) = call.search(key, &name) else {
        return Ok(false);
    };
    call.splice(key, Set, rank..rank, &[(&name, &[])]).map(|()| true)
}

pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    call.args.from(2).try_for_each(|member| call.check_len(member.len()))?;
    let mut added = 0_usize;
    for member in call.args.from(2) {
        added += usize::from(put(call, 0, member)?);
    }
    count(added)
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    let mut removed = 0_usize;
    for member in call.args.from(2) {
        removed += usize::from(call.delete(0, Set, &name_of(&[], member))?);
    }
    count(removed)
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(call.count(0, Set)?)
}

pub(crate) fn contains(call: &mut Call<'_>) -> Outcome {
    count(call.count(0, Set)? > 0 && has(call, 0, call.args.at(2)))
}

pub(crate) fn contains_each(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    let each = call.args.from(2).map(|member| Value::count(has(call, 0, member)));
    reply(Value::Array(each.collect()))
}

pub(crate) fn all(call: &mut Call<'_>) -> Outcome {
    ranged(0..call.count(0, Set)?, false, Shape::Members)
}

pub(crate) fn transfer(call: &mut Call<'_>) -> Outcome {
    let (args, member) = (call.args, call.args.at(3));
    if call.count(0, Set)? == 0 {
        return count(0);
    }
    call.count(1, Set)?;
    let is_there = has(call, 0, member);
    if is_there && args.at(1) != args.at(2) {
        put(call, 1, member)?;
        call.delete(0, Set, &name_of(&[], member))?;
    }
    count(is_there)
}

/// The members of the first key at these ranks.
fn shown(call: &Call<'_>, ranks: &[u64]) -> Result<Vec<Value<'static>>, Error> {
    let elements = members::at_ranks(call, ranks)?.into_iter();
    Ok(elements.map(|(name, _)| Value::bulk(member_of(name))).collect())
}

pub(crate) fn pop(call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let wanted = call.args.get(2).map(positive).transpose()?;
    let ranks = members::draw_ranks(call, call.count(0, Set)?, wanted.map_or(1, u64::cast_signed))?;
    let mut popped = shown(call, &ranks)?;
    for rank in ranks.into_iter().rev() {
        call.splice(0, Set, rank..rank + 1, &[])?;
    }
    reply(match wanted {
        Some(_) => Value::Set(popped),
        None => popped.pop().unwrap_or(Value::Nil),
    })
}

pub(crate) fn draw(call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let wanted = call.args.get(2).map(integer).transpose()?;
    let ranks = members::draw_ranks(call, call.count(0, Set)?, wanted.unwrap_or(1))?;
    members::drawn(shown(call, &ranks)?, (wanted, false))
}

pub(crate) fn scan(call: &mut Call<'_>) -> Outcome {
    let cursor = members::cursor(call)?;
    let scanned = Scanned {
        ranks: 0..call.count(0, Set)?,
        head: &[],
        values: None,
    };
    members::scan(call, cursor, scanned)
}

/// The stored names of the members that result from some keys, in order. An intersection ends at `most`.
fn combine<'s>(
    call: &'s Call<'_>,
    keys: std::ops::Range<usize>,
    operation: Operation,
    most: u64,
) -> Result<Vec<&'s [u8]>, Error> {
    let mut sets: Vec<_> = keys
        .map(|key| Ok((call.count(key, Set)?, key)))
        .collect::<Result<_, Error>>()?;
    let mut names = Vec::new();
    if operation == Operation::Union {
        handled(sets.iter().map(|(len, _)| len).sum())?;
        for (len, key) in sets {
            call.visit(key, 0..len, false, |name, _| {
                names.push(name);
                true
            });
        }
        names.sort();
        names.dedup();
        return Ok(names);
    }
    let is_common = operation == Operation::Intersection;
    if is_common {
        sets.sort_unstable();
    }
    let ((len, first), mut searches) = (sets[0], 0);
    handled(len.min(most))?;
    call.visit(first, 0..len, false, |name, _| {
        let mut others = sets[1..].iter().inspect(|_| searches += 1);
        names.extend(
            others
                .all(|(_, key)| call.search(*key, name).1.is_some() == is_common)
                .then_some(name),
        );
        searches <= MAX_SEARCHES && (names.len() as u64) < most
    });
    (searches <= MAX_SEARCHES)
        .then_some(names)
        .ok_or_else(|| too_many(MAX_SEARCHES))
}

/// `SUNION`, `SINTER` and `SDIFF`.
pub(crate) fn combined(call: &mut Call<'_>, operation: Operation) -> Outcome {
    if call.args.len() == 2 {
        return all(call);
    }
    let names = combine(call, 0..call.args.len() - 1, operation, u64::MAX)?;
    call.admit(names.iter().map(|name| name.len()))?;
    reply(Value::Set(
        names.into_iter().map(|name| Value::bulk(member_of(name))).collect(),
    ))
}

/// Their forms that store.
pub(crate) fn store(call: &mut Call<'_>, operation: Operation) -> Outcome {
    let names = combine(call, 1..call.args.len() - 1, operation, u64::MAX)?;
    call.admit(names.iter().map(|name| name.len()))?;
    let elements: Vec<_> = names.into_iter().map(|name| (name.to_vec(), Vec::new())).collect();
    call.store(0, Set, &elements)?;
    count(elements.len())
}

pub(crate) fn count_common(call: &mut Call<'_>) -> Outcome {
    let keys = at_least(1, call.args.at(1), "ERR numkeys should be greater than 0")? as usize;
    if keys > call.args.len() - 2 {
        return Err(Error::new("ERR Number of keys can't be greater than number of args"));
    }
    let (mut limit, mut rest) = (0, call.args.from(2 + keys));
    while let Some(option) = rest.next() {
        let value = rest.next().filter(|_| Word::new(option).as_str() == "limit");
        limit = at_least(0, value.ok_or(Error::SYNTAX)?, "ERR LIMIT can't be negative")?;
    }
    count(
        combine(
            call,
            0..keys,
            Operation::Intersection,
            if limit == 0 { u64::MAX } else { limit },
        )?
        .len(),
    )
}
