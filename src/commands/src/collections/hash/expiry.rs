//! The commands of hashes that name their fields after `FIELDS`: those about expiry times, and `HGETDEL`.
//!
//! A time that has passed deletes the field at once, which the command [notes](Call::noted).

use crate::collections::fields::{Fields, Lifetime, Writer};
use crate::collections::{Call, Outcome, count, reply};
use crate::value::{Error, Value, shown};
use crate::word::integer;

const MISCOUNTED: Error = Error::new("ERR numfields should be greater than 0 and match the provided number of fields");

/// The replies for one field.
const ABSENT: i64 = -2;
const ENDLESS: i64 = -1;
const UNCHANGED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

/// How a command gives or shows a time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Time {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl Time {
    fn of_option(word: &str) -> Option<Self> {
        match word {
            "ex" => Some(Self::Seconds),
            "px" => Some(Self::Milliseconds),
            "exat" => Some(Self::UnixSeconds),
            "pxat" => Some(Self::UnixMilliseconds),
            _ => None,
        }
    }

    /// Its unit, and the time on the wall clock from which it counts, in milliseconds.
    const fn scale(self, call: &Call<'_>) -> (u64, u64) {
        match self {
            Self::Seconds => (1_000, call.setting.unix_ms),
            Self::Milliseconds => (1, call.setting.unix_ms),
            Self::UnixSeconds => (1_000, 0),
            Self::UnixMilliseconds => (1, 0),
        }
    }

    /// The shard time that an argument names.
    fn parse(self, call: &Call<'_>, at: usize) -> Result<u64, Error> {
        let (unit_ms, from_ms) = self.scale(call);
        let number = integer(call.args.at(at))?;
        let unix_ms = u64::try_from(number)
            .ok()
            .and_then(|number| number.checked_mul(unit_ms));
        let unix_ms = unix_ms.and_then(|ms| ms.checked_add(from_ms));
        let unix_ms = unix_ms.filter(|ms| i64::try_from(*ms).is_ok());
        let invalid = || Error::from(format!("ERR invalid expire time in '{}' command", call.name));
        Ok(call.clock().of_wall(unix_ms.ok_or_else(invalid)?))
    }

    fn show(self, call: &Call<'_>, at_ms: u64) -> i64 {
        let (unit_ms, from_ms) = self.scale(call);
        ((call.clock().to_wall(at_ms).saturating_sub(from_ms) + unit_ms / 2) / unit_ms).cast_signed()
    }
}

/// The places of a command's fields and of its options, which may stand before and after those.
struct Layout {
    fields: std::iter::StepBy<std::ops::Range<usize>>,
    options: Vec<usize>,
}

impl Layout {
    /// Reads the arguments from `first` on, with `step` of them for each field. `trails` says whether an option may
    /// follow the fields.
    fn new(call: &Call<'_>, first: usize, step: usize, trails: fn(&str) -> bool) -> Result<Self, Error> {
        let len = call.args.len();
        let at = (first..len - 1).find(|at| call.word(*at).as_str() == "fields");
        let at = at.ok_or(MISCOUNTED)?;
        let fields = usize::try_from(integer(call.args.at(at + 1))?).ok();
        let end = fields.and_then(|fields| fields.checked_mul(step)?.checked_add(at + 2));
        let end = end.filter(|end| (at + 3..=len).contains(end) && (*end == len || trails(call.word(*end).as_str())));
        let end = end.ok_or(MISCOUNTED)?;
        Ok(Self {
            fields: (at + 2..end).step_by(step),
            options: (first..at).chain(end..len).collect(),
        })
    }

    /// That of a command without options.
    fn bare(call: &Call<'_>) -> Result<Self, Error> {
        let layout = Self::new(call, 2, 1, |_| false)?;
        layout.options.is_empty().then_some(layout).ok_or(Error::SYNTAX)
    }

    /// Checks that all fields may be given an expiry.
    fn check_expirable(&self, call: &Call<'_>) -> Result<(), Error> {
        let mut fields = self.fields.clone();
        fields.try_for_each(|at| Fields::check_expirable(call.args.at(at)))
    }

    /// The reply with a number for each field of the first key.
    fn numbers(
        self,
        call: &mut Call<'_>,
        mut each: impl FnMut(&mut Call<'_>, &mut Fields, &[u8]) -> Result<i64, Error>,
    ) -> Outcome {
        let args = call.args;
        let mut fields = Fields::of(call, 0)?;
        let mut rows = call.rows();
        for at in self.fields {
            call.pace()?;
            let number = each(call, &mut fields, args.at(at))?;
            call.show(&mut rows, &Value::Integer(number))?;
        }
        reply(rows.array())
    }

    /// The reply with the value of each field of the first key. Then `change` gets one that is present, with its
    /// expiry.
    fn values(
        self,
        call: &mut Call<'_>,
        mut change: impl FnMut(&mut Call<'_>, &mut Fields, &[u8], Option<u64>) -> Result<(), Error>,
    ) -> Outcome {
        let args = call.args;
        let mut fields = Fields::of(call, 0)?;
        let mut rows = call.rows();
        // A long value can be left to a fiber only before the first edit.
        for at in self.fields.clone().skip(1) {
            call.pace()?;
            call.defers(fields.get(call, args.at(at))?.map_or(0, <[u8]>::len));
        }
        for at in self.fields {
            call.pace()?;
            let found = fields.get_expiring(call, args.at(at))?;
            call.show(
                &mut rows,
                &found.map_or(Value::Nil, |(value, _)| Value::Bulk(value.into())),
            )?;
            if let Some((_, expiry)) = found {
                change(call, &mut fields, args.at(at), expiry)?;
            }
        }
        reply(rows.array())
    }
}

/// The options of `HGETEX` and `HSETEX`.
#[derive(Debug, Default)]
struct Options {
    lifetime: Option<Lifetime>,
    /// Whether the key must be present or absent, and whether all fields must.
    wants_key: Option<bool>,
    wants_fields: Option<bool>,
}

impl Options {
    fn is_option(word: &str) -> bool {
        Time::of_option(word).is_some() || matches!(word, "persist" | "keepttl" | "nx" | "xx" | "fnx" | "fxx")
    }

    fn new(call: &Call<'_>, layout: &Layout, is_set: bool) -> Result<Self, Error> {
        let mut options = Self::default();
        let mut places = layout.options.iter().copied();
        while let Some(at) = places.next() {
            let is_repeated = match call.word(at).as_str() {
                "persist" if !is_set => options.lifetime.replace(Lifetime::Endless).is_some(),
                "keepttl" if is_set => options.lifetime.replace(Lifetime::Kept).is_some(),
                word @ ("nx" | "xx") if is_set => options.wants_key.replace(word == "xx").is_some(),
                word @ ("fnx" | "fxx") if is_set => options.wants_fields.replace(word == "fxx").is_some(),
                word => {
                    let time = Time::of_option(word).filter(|_| places.next() == Some(at + 1));
                    let at_ms = time.ok_or(Error::SYNTAX)?.parse(call, at + 1)?;
                    options.lifetime.replace(Lifetime::Until(at_ms)).is_some()
                }
            };
            if is_repeated {
                return Err(Error::SYNTAX);
            }
        }
        if matches!(options.lifetime, Some(Lifetime::Until(_))) {
            layout.check_expirable(call)?;
        }
        Ok(options)
    }
}

/// Deletes a field if this time has passed. Returns whether it has.
fn delete_if_over(call: &mut Call<'_>, fields: &mut Fields, field: &[u8], at_ms: u64) -> Result<bool, Error> {
    let is_over = at_ms <= call.clock().passed_ms;
    if is_over && fields.delete(call, field)? && call.noted.is_empty() {
        call.noted.push(0);
    }
    Ok(is_over)
}

/// Gives a field that is present an expiry. Returns the reply for it.
fn expire_field(call: &mut Call<'_>, fields: &mut Fields, field: &[u8], at_ms: u64) -> Result<i64, Error> {
    if delete_if_over(call, fields, field, at_ms)? {
        return Ok(DELETED);
    }
    fields.set_expiry(call, field, Some(at_ms))?;
    fields.help_sweep(call).map(|()| CHANGED)
}

/// `HEXPIRE`, `HPEXPIRE`, `HEXPIREAT` and `HPEXPIREAT`.
pub(crate) fn expire(call: &mut Call<'_>, time: Time) -> Outcome {
    const CONDITIONS: [&str; 4] = ["nx", "xx", "gt", "lt"];
    let layout = Layout::new(call, 3, 1, |word| CONDITIONS.contains(&word))?;
    let mut given = [false; 4];
    for &at in &layout.options {
        let known = CONDITIONS.iter().position(|name| *name == call.word(at).as_str());
        given[known.ok_or_else(|| format!("ERR Unsupported option {}", shown(call.args.at(at))))?] = true;
    }
    let [if_endless, if_expiring, if_later, if_earlier] = given;
    if if_endless && (if_expiring || if_later || if_earlier) {
        return Err(Error::new(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if if_later && if_earlier {
        return Err(Error::new("ERR GT and LT options at the same time are not compatible"));
    }
    let at_ms = time.parse(call, 2)?;
    layout.check_expirable(call)?;
    layout.numbers(call, |call, fields, field| match fields.get_expiring(call, field)? {
        None => Ok(ABSENT),
        Some((_, None)) if if_expiring || if_later => Ok(UNCHANGED),
        Some((_, Some(old_ms))) if if_endless || (if_later && at_ms <= old_ms) || (if_earlier && at_ms >= old_ms) => {
            Ok(UNCHANGED)
        }
        Some(_) => expire_field(call, fields, field, at_ms),
    })
}

/// `HTTL`, `HPTTL`, `HEXPIRETIME` and `HPEXPIRETIME`.
pub(crate) fn expiries(call: &mut Call<'_>, time: Time) -> Outcome {
    let layout = Layout::bare(call).map_err(|error| if error == MISCOUNTED { Error::SYNTAX } else { error })?;
    layout.numbers(call, |call, fields, field| {
        let found = fields.get_expiring(call, field)?;
        Ok(found.map_or(ABSENT, |(_, expiry)| {
            expiry.map_or(ENDLESS, |at_ms| time.show(call, at_ms))
        }))
    })
}

pub(crate) fn persist(call: &mut Call<'_>) -> Outcome {
    Layout::bare(call)?.numbers(call, |call, fields, field| match fields.get_expiring(call, field)? {
        None => Ok(ABSENT),
        Some((_, None)) => Ok(ENDLESS),
        Some(_) => fields.set_expiry(call, field, None).map(|()| CHANGED),
    })
}

/// `HGETDEL`.
pub(crate) fn take(call: &mut Call<'_>) -> Outcome {
    Layout::bare(call)?.values(call, |call, fields, field, _| fields.delete(call, field).map(drop))
}

/// `HGETEX`.
pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    let layout = Layout::new(call, 2, 1, Options::is_option)?;
    let lifetime = Options::new(call, &layout, false)?.lifetime;
    layout.values(call, |call, fields, field, expiry| match lifetime {
        Some(Lifetime::Until(at_ms)) => expire_field(call, fields, field, at_ms).map(drop),
        Some(Lifetime::Endless) if expiry.is_some() => fields.set_expiry(call, field, None),
        _ => Ok(()),
    })
}

/// `HSETEX`.
pub(crate) fn set(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let layout = Layout::new(call, 2, 2, Options::is_option)?;
    let options = Options::new(call, &layout, true)?;
    let mut fields = Fields::of(call, 0)?;
    let pairs = || layout.fields.clone().map(|at| (args.at(at), args.at(at + 1)));
    pairs().try_for_each(|(field, value)| call.check_len(field.len() + value.len()))?;
    if let Some(wants_key) = options.wants_key
        && wants_key != (fields.extent(call)?.len() > 0)
    {
        return count(0);
    }
    for (field, _) in pairs().take_while(|_| options.wants_fields.is_some()) {
        call.pace()?;
        if Some(fields.get(call, field)?.is_some()) != options.wants_fields {
            return count(0);
        }
    }
    let lifetime = options.lifetime.unwrap_or(Lifetime::Endless);
    if let Lifetime::Until(at_ms) = lifetime {
        for (field, value) in pairs() {
            call.pace()?;
            if !delete_if_over(call, &mut fields, field, at_ms)? {
                fields.put(call, (field, value), lifetime)?;
                fields.help_sweep(call)?;
            }
        }
        return count(1);
    }
    let mut writer = Writer::new(call, layout.fields.len())?;
    for pair in pairs() {
        call.pace()?;
        writer.put(call, pair, lifetime)?;
    }
    writer.finish(call).and_then(|_| count(1))
}
