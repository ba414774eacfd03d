//! `DUMP` and `RESTORE`, which exchange a value in [Redis's dump format](generation_rdb).

use std::cell::RefCell;

use generation_proto::collection::Kind;
use generation_rdb::{Encoder, Head, Problem, REDIS_FIELD_EXPIRY, Shape, payload};

use super::fields::Fields;
use super::pile::Pile;
use super::{BYTES_PER_WORK, COPY_WORK, Call, Held, Outcome, load, reply, span};
use crate::value::{Error, PAGE, Value};
use crate::word::integer;

const BAD_DATA: Error = Error::new("ERR Bad data format");

/// The bytes of a payload that count as one Lua instruction while it is decoded. They may be compressed.
const DECODED_BYTES_PER_WORK: usize = 4;

/// Items, each as its name and its value with the length of the name, and its expiry or 0.
type Items = Pile<(u32, u64)>;

pub(crate) fn dump(call: &mut Call<'_>) -> Outcome {
    let mut body = Vec::new();
    let head = match call.held(0) {
        Held::Absent => return reply(Value::Nil),
        Held::String(len) => {
            call.expect(len / BYTES_PER_WORK)?;
            call.check_copy(len)?;
            call.spend_bytes(len);
            body = call.read(0, 0..len).into_owned();
            Head::of_string(&body)
        }
        Held::Collection(kind, count) => {
            let items = span::Itemized::new(call, kind, count);
            let mut kept = 0;
            if kind == Kind::Hash && Fields::of(call, 0)?.extent(call)?.len() == 0 {
                return reply(Value::Nil);
            }
            let mut encoder = Encoder::new(kind, REDIS_FIELD_EXPIRY, items.may_expire());
            call.walk(0, items.ranks.clone(), false, |call, (name, value)| {
                call.check_copy(name.len() + value.len())?;
                let Some(expiry) = items.expiry(call, name)? else {
                    return Ok(true);
                };
                let (name, value) = kind.item(name, value).ok_or(BAD_DATA)?;
                encoder
                    .push((name, &value, Some(expiry).filter(|at_ms| *at_ms != 0)), &mut body)
                    .ok_or(BAD_DATA)?;
                call.spend(COPY_WORK);
                call.spend_bytes(2 * (name.len() + value.len()));
                // A stream's groups wait in the encoder.
                kept += name.len() + value.len();
                call.check_room(kept.max(body.len())).map_err(|error| {
                    if error.0.starts_with("OOM ") {
                        error
                    } else {
                        too_large("export")
                    }
                })?;
                Ok(true)
            })?;
            encoder.finish_in_steps(&mut body, &mut |len| {
                call.proceed(1 + len / BYTES_PER_WORK);
            })
        }
    };
    call.expect(body.len() / BYTES_PER_WORK)?;
    reply(Value::bulk(payload::encode_in_steps(head, &body, &mut |len| {
        call.proceed(len / BYTES_PER_WORK);
    })))
}

pub(crate) fn restore(call: &mut Call<'_>) -> Outcome {
    let (replaces, is_absolute) = options(call)?;
    if !replaces && !matches!(call.held(0), Held::Absent) {
        return Err(Error::new("BUSYKEY Target key name already exists."));
    }
    let time_ms = u64::try_from(integer(call.args.at(2))?);
    let time_ms = time_ms.map_err(|_| Error::new("ERR Invalid TTL value, must be >= 0"))?;
    let now_ms = call.setting.unix_ms;
    let mut items = Items::new();
    let expires_at_ms = (time_ms > 0).then(|| time_ms.saturating_add(if is_absolute { 0 } else { now_ms }));
    let shape = decode(call, &mut items)?;
    let items = || {
        items.iter().map(|(item, &(name_len, expiry))| {
            let (name, value) = item.split_at(name_len as usize);
            (name, value, Some(expiry).filter(|at_ms| *at_ms != 0))
        })
    };
    let (_, string, _) = items().next().ok_or(BAD_DATA)?;
    if shape == Shape::String {
        call.check_len(string.len())?;
        call.spend_bytes(string.len());
    }
    call.remove(0)?;
    if expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
        return reply(Value::OK);
    }
    match shape {
        Shape::Collection(kind) => load::extend(call, kind, items())?,
        _ => call.put_string(string)?,
    }
    if let Some(at_ms) = expires_at_ms {
        call.edit(|keys| keys.expire(0, at_ms))?;
    }
    reply(Value::OK)
}

/// Whether it replaces the key, and whether its time is absolute. The hints for eviction are checked and not used.
fn options(call: &Call<'_>) -> Result<(bool, bool), Error> {
    let mut replaces = false;
    let mut is_absolute = false;
    let mut hint = None;
    let mut at = 4;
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

/// Adds the payload's items to `items`.
fn decode(call: &mut Call<'_>, items: &mut Items) -> Result<Shape, Error> {
    let bytes = call.args.at(3);
    let setting = call.setting;
    let call = RefCell::new(call);
    let decoded = payload::decode_in_steps(
        bytes,
        (setting.limits.max_txn_len().max(setting.max_long_len), 0),
        &mut |name, value, expiry| {
            let mut call = call.borrow_mut();
            call.pace()
                .and_then(|()| items.push(&call, &[name, value], (name.len() as u32, expiry.unwrap_or(0))))
                .is_ok()
        },
        &mut |len| call.borrow_mut().proceed(1 + len / DECODED_BYTES_PER_WORK),
    );
    let decoded = decoded.map_err(|error| match error.problem {
        Problem::Checksum | Problem::Version(_) => Error::new("ERR DUMP payload version or checksum are wrong"),
        Problem::Stopped => too_large("import"),
        _ => BAD_DATA,
    })?;
    if let Some(loss) = decoded.losses.keys().next() {
        return Err(format!("ERR Bad data format: {loss} are not supported, see {PAGE}").into());
    }
    decoded.too_long.map_or(Ok(decoded.shape), |_| Err(too_large("import")))
}

fn too_large(tool: &str) -> Error {
    format!("ERR the value needs more memory than one command has: use `generation kv {tool}`, see {PAGE}").into()
}
