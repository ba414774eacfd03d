//! The commands of hashes.

pub(crate) mod expiry;

use super::fields::{Fields, Lifetime, Writer};
use super::members::{self, Scanned, member_of};
use super::{Call, Outcome, Shape, count, ranged, reply, span};
use crate::number::{Decimal, add_decimals, parse_i64};
use crate::value::{Error, Value};
use crate::word::integer;

/// What an addition of decimals counts as, in Lua instructions.
const DECIMAL_WORK: usize = 1_000;

fn field<'s>(call: &'s Call<'_>, field: &[u8]) -> Result<Option<&'s [u8]>, Error> {
    Fields::of(call, 0)?.get(call, field)
}

/// Returns whether the field is new.
fn put(call: &mut Call<'_>, mut fields: Fields, (field, value): (&[u8], &[u8])) -> Result<bool, Error> {
    call.check_len(field.len() + value.len())?;
    fields.put(call, (field, value), Lifetime::Kept)
}

fn put_all(call: &mut Call<'_>) -> Result<usize, Error> {
    let args = call.args;
    if !args.len().is_multiple_of(2) {
        return Err(call.arity());
    }
    let mut writer = Writer::new(call, args.len() / 2 - 1)?;
    let pairs = || (1..args.len() / 2).map(|pair| (args.at(2 * pair), args.at(2 * pair + 1)));
    pairs().try_for_each(|(field, value)| call.check_len(field.len() + value.len()))?;
    for pair in pairs() {
        call.pace()?;
        writer.put(call, pair, Lifetime::Endless)?;
    }
    writer.finish(call)
}

/// The reply that shows every field.
fn all(call: &mut Call<'_>, shape: Shape) -> Outcome {
    let fields = Fields::of(call, 0)?;
    match fields.extent(call)? {
        extent if extent.expired == 0 => ranged(extent.ranks, false, shape),
        extent => {
            let is_live = |call: &Call<'_>, name: &[u8]| fields.is_live(call, name);
            reply(span::whole_where(call, (0, extent.ranks, false), shape, is_live)?)
        }
    }
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    count(put_all(call)?)
}

pub(crate) fn set_many(call: &mut Call<'_>) -> Outcome {
    put_all(call).and_then(|_| reply(Value::OK))
}

pub(crate) fn set_if_absent(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let fields = Fields::of(call, 0)?;
    count(fields.get(call, args.at(2))?.is_none() && put(call, fields, (args.at(2), args.at(3)))?)
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    let value = field(call, call.args.at(2))?;
    reply(value.map_or(Value::Nil, |value| call.copied(value)))
}

pub(crate) fn get_many(call: &mut Call<'_>) -> Outcome {
    let fields = Fields::of(call, 0)?;
    let mut rows = call.rows();
    for field in call.args.from(2) {
        call.pace()?;
        let value = fields.get(call, field)?;
        call.show(&mut rows, &value.map_or(Value::Nil, |value| Value::Bulk(value.into())))?;
    }
    reply(rows.array())
}

pub(crate) fn delete(call: &mut Call<'_>) -> Outcome {
    let mut writer = Writer::new(call, call.args.len() - 2)?;
    for field in call.args.from(2) {
        call.pace()?;
        writer.delete(call, field)?;
    }
    count(writer.finish(call)?)
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(Fields::of(call, 0)?.extent(call)?.len())
}

pub(crate) fn exists(call: &mut Call<'_>) -> Outcome {
    count(field(call, call.args.at(2))?.is_some())
}

pub(crate) fn value_len(call: &mut Call<'_>) -> Outcome {
    count(field(call, call.args.at(2))?.map_or(0, <[u8]>::len))
}

pub(crate) fn get_all(call: &mut Call<'_>) -> Outcome {
    all(call, Shape::Fields)
}

pub(crate) fn fields(call: &mut Call<'_>) -> Outcome {
    all(call, Shape::Names)
}

pub(crate) fn values(call: &mut Call<'_>) -> Outcome {
    all(call, Shape::Values)
}

pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    let name = call.args.at(2);
    let delta = integer(call.args.at(3))?;
    let fields = Fields::of(call, 0)?;
    let current = fields.get(call, name)?.map_or(Some(0), parse_i64);
    let current = current.ok_or(Error::new("ERR hash value is not an integer"))?;
    let sum = current.checked_add(delta).ok_or(Error::OVERFLOW)?;
    put(call, fields, (name, sum.to_string().as_bytes()))?;
    count(sum)
}

pub(crate) fn add_float(call: &mut Call<'_>) -> Outcome {
    let name = call.args.at(2);
    let delta = Decimal::parse(call.args.at(3)).ok_or(Error::NOT_A_FLOAT)?;
    if !delta.is_finite() {
        return Err(Error::new("ERR value is NaN or Infinity"));
    }
    let fields = Fields::of(call, 0)?;
    let current = Decimal::parse(fields.get(call, name)?.unwrap_or(b"0"));
    let current = current.ok_or(Error::new("ERR hash value is not a float"))?;
    call.spend(DECIMAL_WORK + 40 * (current.digits() + delta.digits()));
    let sum = add_decimals(&current, &delta).ok_or(Error::new("ERR increment would produce NaN or Infinity"))?;
    put(call, fields, (name, sum.as_bytes()))?;
    reply(Value::bulk(sum))
}

pub(crate) fn draw(call: &mut Call<'_>) -> Outcome {
    let options = members::draw_options(call, "withvalues")?;
    let fields = Fields::of(call, 0)?;
    let extent = fields.extent(call)?;
    let rank_of = fields.live_ranks(call, &extent)?;
    members::draw_among(call, (extent.len(), rank_of), options, |(name, value)| {
        (member_of(name), Value::Bulk(value.into()))
    })
}

pub(crate) fn scan(call: &mut Call<'_>) -> Outcome {
    let cursor = members::cursor(call)?;
    let fields = Fields::of(call, 0)?;
    let scanned = Scanned {
        ranks: fields.ranks(call),
        head: &[],
        values: Some(("novalues", <[u8]>::to_vec)),
    };
    members::scan_where(call, cursor, scanned, |call, name| fields.is_live(call, name))
}
