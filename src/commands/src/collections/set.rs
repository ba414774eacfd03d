//! The commands of sets.

use generation_proto::collection::Kind::Set;

use super::algebra::Combination;
use super::members::{self, Scanned, member_of, name_of};
use super::{Call, Operation, Outcome, Shape, at_least, count, negatable, positive, ranged, reply, span};
use crate::value::{Error, Value};
use crate::word::Word;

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
        call.pace()?;
        added += usize::from(put(call, 0, member)?);
    }
    count(added)
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    call.count(0, Set)?;
    let mut removed = 0_usize;
    for member in call.args.from(2) {
        call.pace()?;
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
        put(call, 1, member)?;
        call.delete(0, Set, &name_of(&[], member))?;
    }
    count(is_there)
}

pub(crate) fn pop(call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let wanted = call.args.get(2).map(positive).transpose()?;
    let len = call.count(0, Set)?;
    let take = |call: &mut Call<'_>, len| {
        let rank = call.draw(len);
        let member = call.copied(member_of(call.element(0, rank).0));
        call.splice(0, Set, rank..rank + 1, &[]).map(|()| member)
    };
    reply(match wanted {
        None if len == 0 => Value::Nil,
        None => take(call, len)?,
        Some(wanted) if wanted >= len => {
            let all = span::whole(call, 0, 0..len, false, Shape::Members)?;
            call.splice(0, Set, 0..len, &[])?;
            all
        }
        Some(wanted) => {
            let mut rows = call.rows();
            for taken in 0..wanted {
                call.pace()?;
                let member = take(call, len - taken)?;
                call.show(&mut rows, &member)?;
            }
            rows.set()
        }
    })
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
