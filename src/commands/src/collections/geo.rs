//! The Geo commands. They keep places in a sorted set, under the [scores](grid) that Redis gives them.

mod grid;
pub(crate) mod search;

use self::grid::Place;
use super::zset::writer::{Rule, Writer};
use super::zset::{self, len_of};
use super::{Call, Outcome, count, reply};
use crate::number::parse_f64;
use crate::value::{Error, Protocol, Value};

/// What converting, measuring or printing a place counts as, in Lua instructions.
const PLACE_WORK: usize = 15;

/// The place whose longitude and latitude are the arguments from `at` on.
fn place_at(call: &Call<'_>, at: usize) -> Result<Place, Error> {
    let degrees = |at| parse_f64(call.args.at(at)).ok_or(Error::NOT_A_FLOAT);
    let longitude = degrees(at)?;
    let latitude = degrees(at + 1)?;
    let invalid = || format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into();
    Some(Place { longitude, latitude })
        .filter(|place| place.is_valid())
        .ok_or_else(invalid)
}

/// The metres of the unit that an argument names.
fn unit_at(call: &Call<'_>, at: usize) -> Result<f64, Error> {
    match call.word(at).as_str() {
        "m" => Ok(1.0),
        "km" => Ok(1_000.0),
        "ft" => Ok(0.3048),
        "mi" => Ok(1_609.34),
        _ => Err(Error::new("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn place_of(call: &Call<'_>, key: usize, member: &[u8]) -> Option<Place> {
    call.spend(PLACE_WORK);
    zset::score(call, key, member).map(Place::of_score)
}

fn shown_distance(distance: f64) -> Value<'static> {
    Value::bulk(format!("{distance:.4}"))
}

/// With the 17 decimals that Redis prints.
fn shown_place(call: &Call<'_>, place: Place) -> Value<'static> {
    call.spend(4 * PLACE_WORK);
    let shown = |degrees: f64| {
        let text = format!("{degrees:.17}");
        let text = text.trim_end_matches('0').trim_end_matches('.');
        match call.protocol {
            Protocol::Resp2 => Value::bulk(text),
            Protocol::Resp3 => Value::Encoded(format!(",{text}\r\n").into_bytes().into()),
        }
    };
    Value::Array(vec![shown(place.longitude), shown(place.latitude)])
}

/// `GEOADD`.
pub(crate) fn add(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let mut flags = [false; 3];
    let mut first = 2;
    while let Some(flag) = ["nx", "xx", "ch"]
        .iter()
        .position(|flag| *flag == call.word(first).as_str())
    {
        (flags[flag], first) = (true, first + 1);
    }
    let [nx, xx, counts_changes] = flags;
    if first == args.len() || !(args.len() - first).is_multiple_of(3) || (nx && xx) {
        return Err(Error::SYNTAX);
    }
    let mut places = Vec::new();
    for at in (first..args.len()).step_by(3) {
        call.proceed(PLACE_WORK);
        places.push((place_at(call, at)?.score(), args.at(at + 2)));
        call.check_len(args.at(at + 2).len())?;
    }
    len_of(call, 0)?;
    let rule = Rule {
        wants_member: (nx || xx).then_some(xx),
        wants_order: None,
        counts_changes,
    };
    let mut writer = Writer::new(rule, places.len());
    for (score, member) in places {
        call.pace()?;
        writer.put(call, member, score)?;
    }
    count(writer.finish(call)?)
}

/// `GEODIST`.
pub(crate) fn distance(call: &mut Call<'_>) -> Outcome {
    let unit_m = match call.args.len() {
        4 => 1.0,
        5 => unit_at(call, 4)?,
        _ => return Err(Error::SYNTAX),
    };
    len_of(call, 0)?;
    let ends = place_of(call, 0, call.args.at(2)).zip(place_of(call, 0, call.args.at(3)));
    reply(ends.map_or(Value::Nil, |(from, to)| shown_distance(from.distance_m(to) / unit_m)))
}

/// `GEOHASH`.
pub(crate) fn hashes(call: &mut Call<'_>) -> Outcome {
    len_of(call, 0)?;
    call.each(2, |call, member| {
        place_of(call, 0, member).map_or(Value::Nil, |place| Value::bulk(place.geohash()))
    })
}

/// `GEOPOS`.
pub(crate) fn positions(call: &mut Call<'_>) -> Outcome {
    len_of(call, 0)?;
    call.each(2, |call, member| {
        place_of(call, 0, member).map_or(Value::NilArray, |place| shown_place(call, place))
    })
}
