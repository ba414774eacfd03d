//! `DUMP` and `RESTORE`, which exchange a value in [Redis's dump format](generation_rdb). Both are linear, and bounded like other such commands.

use generation_proto::collection::Items;
use generation_rdb::{Encoder, Head, NEWEST_WRITTEN, Problem, Shape, payload};

use super::{BYTES_PER_WORK, Call, Element, Held, MAX_HANDLED, Outcome, load, reply, span};
use crate::value::{Error, PAGE, Value};
use crate::word::integer;

const BAD_DATA: Error = Error::new("ERR Bad data format");

pub(crate) fn dump(call: &mut Call<'_>) -> Outcome {
    let payload = match call.keys.held(0) {
        Held::Absent => return reply(Value::Nil),
        Held::String(string) => payload::encode(Head::of_string(string), string),
        Held::Collection(kind, count) => {
            let (mut encoder, mut body) = (Encoder::new(kind), Vec::new());
            let elements = call.elements(0, 0..span::item_count(call, kind, count), false);
            for (name, value) in elements.map_err(|_| too_large(call, "export"))? {
                let (name, value) = kind.item(name, value).ok_or(BAD_DATA)?;
                encoder.push(name, &value, &mut body).ok_or(BAD_DATA)?;
            }
            payload::encode(encoder.finish(NEWEST_WRITTEN, &mut body), &body)
        }
    };
    call.spend(payload.len() / BYTES_PER_WORK);
    reply(Value::bulk(payload))
}

pub(crate) fn restore(call: &mut Call<'_>) -> Outcome {
    let (replaces, is_absolute) = options(call)?;
    if !replaces && !matches!(call.keys.held(0), Held::Absent) {
        return Err(Error::new("BUSYKEY Target key name already exists."));
    }
    let time_ms = u64::try_from(integer(call.args.at(2))?);
    let time_ms = time_ms.map_err(|_| Error::new("ERR Invalid TTL value, must be >= 0"))?;
    let (now_ms, mut encoded) = (call.setting.unix_ms, Vec::new());
    let expires_at_ms = (time_ms > 0).then(|| time_ms.saturating_add(if is_absolute { 0 } else { now_ms }));
    let shape = decode(call, &mut encoded)?;
    let items: Vec<Element<'_>> = Items::new(&encoded).ok_or(BAD_DATA)?.iter().collect();
    let &(_, string) = items.first().ok_or(BAD_DATA)?;
    if shape == Shape::String {
        call.check_len(string.len())?;
    }
    call.edit(|keys| keys.remove(0))?;
    if expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
        return reply(Value::OK);
    }
    match shape {
        Shape::Collection(kind) => load::extend(call, kind, &items)?,
        _ => call.edit(|keys| keys.write(0, None, string))?,
    }
    if let Some(at_ms) = expires_at_ms {
        call.edit(|keys| keys.expire(0, at_ms))?;
    }
    reply(Value::OK)
}

/// Whether it replaces the key, and whether its time is absolute. The hints for eviction are checked and not used.
fn options(call: &Call<'_>) -> Result<(bool, bool), Error> {
    let (mut replaces, mut is_absolute, mut hint, mut at) = (false, false, None, 4);
    while at < call.args.len() {
        match (call.word(at).as_str(), call.args.get(at + 1)) {
            ("replace", _) => replaces = true,
            ("absttl", _) => is_absolute = true,
            (name @ ("idletime" | "freq"), Some(value)) => {
                let is_frequency = name == "freq";
                if hint.replace(is_frequency) == Some(!is_frequency) {
                    return Err(Error::SYNTAX);
                }
                match (is_frequency, integer(value)?) {
                    (false, 0..) | (true, 0..=255) => at += 1,
                    (false, _) => return Err(Error::new("ERR Invalid IDLETIME value, must be >= 0")),
                    (true, _) => return Err(Error::new("ERR Invalid FREQ value, must be >= 0 and <= 255")),
                }
            }
            _ => return Err(Error::SYNTAX),
        }
        at += 1;
    }
    Ok((replaces, is_absolute))
}

/// Appends the payload's [`Items`] to `encoded`.
fn decode(call: &Call<'_>, encoded: &mut Vec<u8>) -> Result<Shape, Error> {
    let (bytes, limit, mut count) = (call.args.at(3), call.setting.limits.max_txn_len(), 0);
    let decoded = payload::decode(bytes, limit, call.setting.unix_ms, &mut |name, value| {
        Items::put(encoded, name, value);
        count += 1;
        count <= MAX_HANDLED && encoded.len() <= limit
    });
    call.spend((bytes.len() + encoded.len()) / BYTES_PER_WORK);
    let decoded = decoded.map_err(|error| match error.problem {
        Problem::Checksum | Problem::Version(_) => Error::new("ERR DUMP payload version or checksum are wrong"),
        Problem::Stopped => too_large(call, "import"),
        _ => BAD_DATA,
    })?;
    if let Some(loss) = decoded.losses.keys().next() {
        return Err(format!("ERR Bad data format: {loss} are not supported, see {PAGE}").into());
    }
    decoded
        .too_long
        .map_or(Ok(decoded.shape), |_| Err(too_large(call, "import")))
}

fn too_large(call: &Call<'_>, tool: &str) -> Error {
    let limit = call.setting.limits.max_txn_len();
    format!(
        "ERR the value has more than {MAX_HANDLED} elements or {limit} bytes: use `generation kv {tool}`, see {PAGE}"
    )
    .into()
}
