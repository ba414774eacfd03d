//! The commands of hashes.

use generation_proto::collection::Kind::Hash;

use super::members::{self, Scanned, member_of, name_of};
use super::{Call, Outcome, Shape, count, ranged, reply};
use crate::number::{Decimal, add_decimals, parse_i64};
use crate::value::{Error, Value};
use crate::word::integer;

/// What an addition of decimals counts as, in Lua instructions.
const DECIMAL_WORK: usize = 1_000;

fn field<'s>(call: &'s Call<'_>, field: &[u8]) -> Result<Option<&'s [u8]>, Error> {
    call.count(0, Hash)?;
    Ok(call.search(0, &name_of(&[], field)).1)
}

/// Returns whether the field is new.
pub(super) fn put(call: &mut Call<'_>, field: &[u8], value: &[u8]) -> Result<bool, Error> {
    call.check_len(field.len() + value.len())?;
    call.put(0, Hash, (&name_of(&[], field), value))
}

fn put_all(call: &mut Call<'_>) -> Result<usize, Error> {
    let (args, mut added) = (call.args, 0);
    if !args.len().is_multiple_of(2) {
        return Err(call.arity());
    }
    call.count(0, Hash)?;
    let pairs = || (1..args.len() / 2).map(|pair| (args.at(2 * pair), args.at(2 * pair + 1)));
    pairs().try_for_each(|(field, value)| call.check_len(field.len() + value.len()))?;
    for (field, value) in pairs() {
        call.pace()?;
        added += usize::from(call.put(0, Hash, (&name_of(&[], field), value))?);
    }
    Ok(added)
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    count(put_all(call)?)
}

pub(crate) fn set_many(call: &mut Call<'_>) -> Outcome {
    put_all(call).and_then(|_| reply(Value::OK))
}

pub(crate) fn set_if_absent(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    count(field(call, args.at(2))?.is_none() && put(call, args.at(2), args.at(3))?)
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    let value = field(call, call.args.at(2))?;
    reply(value.map_or(Value::Nil, |value| call.copied(value)))
}

pub(crate) fn get_many(call: &mut Call<'_>) -> Outcome {
    call.count(0, Hash)?;
    call.each(2, |call, field| {
        let value = call.search(0, &name_of(&[], field)).1;
        value.map_or(Value::Nil, |value| Value::Bulk(value.into()))
    })
}

pub(crate) fn delete(call: &mut Call<'_>) -> Outcome {
    call.count(0, Hash)?;
    let mut removed = 0_usize;
    for field in call.args.from(2) {
        call.pace()?;
        removed += usize::from(call.delete(0, Hash, &name_of(&[], field))?);
    }
    count(removed)
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(call.count(0, Hash)?)
}

pub(crate) fn exists(call: &mut Call<'_>) -> Outcome {
    count(field(call, call.args.at(2))?.is_some())
}

pub(crate) fn value_len(call: &mut Call<'_>) -> Outcome {
    count(field(call, call.args.at(2))?.map_or(0, <[u8]>::len))
}

pub(crate) fn get_all(call: &mut Call<'_>) -> Outcome {
    ranged(0..call.count(0, Hash)?, false, Shape::Fields)
}

pub(crate) fn fields(call: &mut Call<'_>) -> Outcome {
    ranged(0..call.count(0, Hash)?, false, Shape::Names)
}

pub(crate) fn values(call: &mut Call<'_>) -> Outcome {
    ranged(0..call.count(0, Hash)?, false, Shape::Values)
}

pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    let (name, delta) = (call.args.at(2), integer(call.args.at(3))?);
    let current = field(call, name)?.map_or(Some(0), parse_i64);
    let current = current.ok_or(Error::new("ERR hash value is not an integer"))?;
    let sum = current.checked_add(delta).ok_or(Error::OVERFLOW)?;
    put(call, name, sum.to_string().as_bytes())?;
    count(sum)
}

pub(crate) fn add_float(call: &mut Call<'_>) -> Outcome {
    let (name, delta) = (
        call.args.at(2),
        Decimal::parse(call.args.at(3)).ok_or(Error::NOT_A_FLOAT)?,
    );
    if !delta.is_finite() {
        return Err(Error::new("ERR value is NaN or Infinity"));
    }
    let current = Decimal::parse(field(call, name)?.unwrap_or(b"0"));
    let current = current.ok_or(Error::new("ERR hash value is not a float"))?;
    call.spend(DECIMAL_WORK + 40 * (current.digits() + delta.digits()));
    let sum = add_decimals(&current, &delta).ok_or(Error::new("ERR increment would produce NaN or Infinity"))?;
    put(call, name, sum.as_bytes())?;
    reply(Value::bulk(sum))
}

pub(crate) fn draw(call: &mut Call<'_>) -> Outcome {
    let options = members::draw_options(call, "withvalues")?;
    let len = call.count(0, Hash)?;
    members::draw(call, len, options, |(name, value)| {
        (member_of(name), Value::Bulk(value.into()))
    })
}

pub(crate) fn scan(call: &mut Call<'_>) -> Outcome {
    let cursor = members::cursor(call)?;
    let scanned = Scanned {
        ranks: 0..call.count(0, Hash)?,
        head: &[],
        values: Some(("novalues", <[u8]>::to_vec)),
    };
    members::scan(call, cursor, scanned)
}
