//! The commands of sets.

use generation_proto::collection::Kind::Set;

use super::algebra::Combination;
use super::members::{self, Scanned, Writer, member_of, name_of};
use super::{Call, Operation, Outcome, Shape, at_least, count, negatable, positive, ranged, reply, span};
use crate::value::{Error, Value};
use crate::word::Word;

/// The members that `SPOP` draws before it removes them.
const POPPED_AT_ONCE: u64 = 512;

fn has(call: &Call<'_>, key: usize, member: &[u8]) -> bool {
    call.search(key, &name_of(&[], member)).1.is_some()
}

/// Adds the members that the arguments name, or without a value removes them. Replies with the number that this affects.
#[inline]
fn write_all(call: &mut Call<'_>, value: Option<&[u8]>) -> Outcome {
    let mut writer = Writer::new(Set, call.args.len() - 2);
    for member in call.args.from(2) {
        call.pace()?;
        writer.write(call, member, value)?;
    }
    count(writer.apply(call)?)
}

pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    call.args.from(2).try_for_each(|member| call.check_len(member.len()))?;
    write_all(call, Some(&[]))
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    write_all(call, None)
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(call.count(0, Set)?)
}

pub(crate) fn contains(call: &mut Call<'_>) -> Outcome {
    count(call.count(0, Set)? > 0 && has(call, 0, call.args.at(2)))
}

pub(crate) fn contains_each(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    call.each(2, |call, member| Value::count(has(call, 0, member)))
}

pub(crate) fn all(call: &mut Call<'_>) -> Outcome {
    ranged(0..call.count(0, Set)?, false, Shape::Members)
}

pub(crate) fn transfer(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let member = call.args.at(3);
    if call.count(0, Set)? == 0 {
        return count(0);
    }
    call.count(1, Set)?;
    let is_there = has(call, 0, member);
    if is_there && args.at(1) != args.at(2) {
        call.check_len(member.len())?;
        let name = name_of(&[], member);
        if let (rank, None) = call.search(1, &name) {
            call.splice(1, Set, rank..rank, &[(&name, &[])])?;
        }
        call.delete(0, Set, &name)?;
    }
    count(is_there)
}

pub(crate) fn pop(call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let wanted = call.args.get(2).map(positive).transpose()?;
    let len = call.count(0, Set)?;
    reply(match wanted {
        None if len == 0 => Value::Nil,
        None => {
            let rank = call.draw(len);
            let member = call.copied(member_of(call.element(0, rank).0));
            call.splice(0, Set, rank..rank + 1, &[])?;
            member
        }
        Some(wanted) if wanted >= len => {
            let all = span::whole(call, 0, 0..len, false, Shape::Members)?;
            call.splice(0, Set, 0..len, &[])?;
            all
        }
        Some(wanted) => pop_some(call, len, wanted)?,
    })
}

/// Removes fewer members than the first key's `len`, in a random order.
fn pop_some(call: &mut Call<'_>, len: u64, wanted: u64) -> Result<Value<'static>, Error> {
    let mut rows = call.rows();
    let mut drawn = Vec::new();
    for taken in 1..=wanted {
        call.pace()?;
        let place = call.draw(len + 1 - taken);
        let rank = insert_free(&mut drawn, place);
        call.show(&mut rows, &Value::Bulk(member_of(call.element(0, rank).0).into()))?;
        if taken == wanted || taken.is_multiple_of(POPPED_AT_ONCE) {
            call.cut(0, Set, &drawn)?;
            drawn.clear();
        }
    }
    Ok(rows.set())
}

/// Adds to some ascending ranks the one that has this place among all others, and returns it.
fn insert_free(ranks: &mut Vec<u64>, place: u64) -> u64 {
    let mut within = 0..ranks.len();
    while !within.is_empty() {
        let middle = within.start.midpoint(within.end);
        if ranks[middle] - middle as u64 <= place {
            within.start = middle + 1;
        } else {
            within.end = middle;
        }
    }
    let rank = place + within.start as u64;
    ranks.insert(within.start, rank);
    rank
}

pub(crate) fn draw(call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let wanted = call.args.get(2).map(negatable).transpose()?;
    let len = call.count(0, Set)?;
    members::draw(call, len, (wanted, false), |(name, _)| (member_of(name), Value::Nil))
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

/// `SUNION`, `SINTER` and `SDIFF`.
pub(crate) fn combined(call: &mut Call<'_>, operation: Operation) -> Outcome {
    if call.args.len() == 2 {
        return all(call);
    }
    let found = Combination::new(call, 0..call.args.len() - 1, Set, operation)?.members(call)?;
    let mut rows = call.rows();
    for (name, _) in found.iter() {
        call.pace()?;
        call.show(&mut rows, &Value::Bulk(member_of(&name[1..]).into()))?;
    }
    reply(rows.set())
}

/// Their forms that store.
pub(crate) fn store(call: &mut Call<'_>, operation: Operation) -> Outcome {
    let found = Combination::new(call, 1..call.args.len() - 1, Set, operation)?.members(call)?;
    call.remove(0)?;
    call.insert((0, Set), 0, found.iter().map(|(name, _)| (&name[1..], &[][..])))?;
    count(found.len())
}

pub(crate) fn count_common(call: &mut Call<'_>) -> Outcome {
    let keys = at_least(1, call.args.at(1), "ERR numkeys should be greater than 0")? as usize;
    if keys > call.args.len() - 2 {
        return Err(Error::new("ERR Number of keys can't be greater than number of args"));
    }
    let mut limit = 0;
    let mut rest = call.args.from(2 + keys);
    while let Some(option) = rest.next() {
        let value = rest.next().filter(|_| Word::new(option).as_str() == "limit");
        limit = at_least(0, value.ok_or(Error::SYNTAX)?, "ERR LIMIT can't be negative")?;
    }
    count(Combination::new(call, 0..keys, Set, Operation::Intersection)?.count(call, limit)?)
}
