//! Query parameters and headers. A route's list of [`Param`]s validates its requests and documents it.
//!
//! Values are bytes, since keys need not be UTF-8. Unknown parameters are refused: a misspelt `ttl` must not be ignored.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use generation_client::{Consistency, SessionToken};
use generation_proto::RequestOptions;
use generation_proto::keyspace::DATABASES;
use generation_proto::limits::MAX_KEY_LEN;
use http::{HeaderMap, StatusCode, Uri};

use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::Routes;

/// The range of `timeout`.
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_mins(1);

/// The longest time to live. It keeps expiry times exact as JSON numbers.
pub(super) const MAX_TTL_MS: u64 = 1 << 52;

/// The earliest expiry time, a date in 1973. A time in seconds stays below it, and would delete the entry.
pub(super) const MIN_EXPIRES_AT_MS: u64 = 100_000_000_000;

/// Characters of a client's text that an error message repeats.
const QUOTED_CHARS: usize = 64;

/// A query parameter or a header.
#[derive(Debug, Clone, Copy)]
pub(super) struct Param {
    pub(super) name: &'static str,
    pub(super) is_header: bool,
    pub(super) kind: Kind,
    pub(super) description: &'static str,
}

/// The type of a [`Param`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Text,
    /// Text that matches a regular expression.
    Pattern(&'static str),
    /// A 64-bit integer with a minimum.
    Integer(i64),
    /// An integer from 0 to below this.
    Below(u8),
    /// Text that a generated client should send unless it is given another.
    Preset(&'static str),
    Flag,
}

impl Param {
    pub(super) const fn query(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self {
            name,
            is_header: false,
            kind,
            description,
        }
    }

    pub(super) const fn header(name: &'static str, pattern: &'static str, description: &'static str) -> Self {
        Self {
            is_header: true,
            ..Self::query(name, Kind::Pattern(pattern), description)
        }
    }
}

pub(super) const BASE64: Kind = Kind::Pattern("^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{2}==)?$");
pub(super) const POSITIONS: &str = r"^([0-9]{1,3}\.[0-9]{1,9}\.[0-9]{1,19},?)*$";

pub(super) const KEY: Param = Param::query("key", Kind::Text, "The key, percent-encoded.");
pub(super) const KEY_B64: Param = Param::query("key_b64", BASE64, "The key in base64, instead of `key`.");
pub(super) const PREFIX: Param = Param::query("prefix", Kind::Text, "Only keys that begin with this.");
pub(super) const PREFIX_B64: Param = Param::query("prefix_b64", BASE64, "The prefix in base64, instead of `prefix`.");
pub(super) const TTL: Param = Param::query(
    "ttl",
    Kind::Pattern("^([1-9][0-9]{0,5}(ms|s|m|h|d))+$"),
    "The time to live, such as `500ms`, `30s` or `1h30m`. Without it the entry does not expire.",
);
pub(super) const TIMEOUT: Param = Param::query(
    "timeout",
    Kind::Pattern("^([1-9][0-9]{2,4}ms|[1-9][0-9]?s|1m)$"),
    "The time to execute the request, from `100ms` to `1m`.",
);
pub(super) const CONSISTENCY: Param = Param::query(
    "consistency",
    Kind::Pattern("^(linearizable|session|stale:[0-9]{1,9}(ms|s|m|h))$"),
    "`linearizable` (the default), `session`, or `stale:AGE` such as `stale:500ms`.",
);
pub(super) const SESSION_TOKEN: Param = Param::query(
    "session_token",
    Kind::Pattern(POSITIONS),
    "Tokens of earlier responses, joined by commas. The read sees at least what they saw. It implies `consistency=session`.",
);
pub(super) const DATABASE: Param = Param::query(
    "database",
    Kind::Below(DATABASES),
    "The database of the keys, as Redis clients choose it with `SELECT`; 0 by default.",
);

/// The query string of a request.
#[derive(Debug)]
pub(super) struct Query<'a>(Vec<(&'a str, Cow<'a, [u8]>)>);

impl<'a> Query<'a> {
    /// Parses a query that may contain each of `known` once.
    pub(super) fn parse(uri: &'a Uri, known: &[Param]) -> Result<Self, ApiError> {
        let names = || known.iter().filter(|param| !param.is_header).map(|param| param.name);
        let mut query = Self(Vec::new());
        for pair in uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty())
        {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if !names().any(|known| known == name) {
                let name = quoted(name);
                let known = names().collect::<Vec<_>>().join(", ");
                return Err(ApiError::invalid(format!(
                    "unknown parameter {name}; this route takes: {known}"
                )));
            }
            if query.0.iter().any(|(seen, _)| *seen == name) {
                return Err(ApiError::invalid(format!("the parameter `{name}` is given twice")));
            }
            let value = if value.contains('+') {
                percent_decode(&value.replace('+', " "))?.into_owned().into()
            } else {
                percent_decode(value)?
            };
            query.0.push((name, value));
        }
        Ok(query)
    }

    pub(super) fn bytes(&self, param: Param) -> Option<&Cow<'a, [u8]>> {
        self.0
            .iter()
            .find(|(name, _)| *name == param.name)
            .map(|(_, value)| value)
    }

    pub(super) fn has_any(&self, params: &[Param]) -> bool {
        self.0
            .iter()
            .any(|(name, _)| params.iter().any(|param| param.name == *name))
    }

    /// A parameter's value. `expected` describes it in the error.
    pub(super) fn get<T: FromStr>(&self, param: Param, expected: &str) -> Result<Option<T>, ApiError> {
        let parse = |value: &Cow<'_, [u8]>| {
            let text = String::from_utf8_lossy(value);
            let wrong = |_| ApiError::invalid(format!("`{}` is {}; expected {expected}", param.name, quoted(&text)));
            text.parse().map_err(wrong)
        };
        self.bytes(param).map(parse).transpose()
    }

    pub(super) fn flag(&self, param: Param) -> Result<bool, ApiError> {
        Ok(self.get(param, "true or false")?.unwrap_or(false))
    }

    /// A key or prefix, given plainly or in base64.
    pub(super) fn binary(&self, plain: Param, encoded: Param) -> Result<Option<Cow<'a, [u8]>>, ApiError> {
        let value = match (self.bytes(plain), self.bytes(encoded)) {
            (Some(_), Some(_)) => {
                return Err(ApiError::invalid(format!(
                    "give `{}` or `{}`, not both",
                    plain.name, encoded.name
                )));
            }
            (None, Some(text)) => Some(from_base64(encoded.name, text)?.into()),
            (value, None) => value.cloned(),
        };
        value.as_deref().map(check_length).transpose()?;
        Ok(value)
    }

    /// The key of a request to `/v1/ROUTE/KEY` or `/v1/ROUTE?key=KEY`.
    pub(super) fn key(&self, uri: &'a Uri) -> Result<Cow<'a, [u8]>, ApiError> {
        let path = uri.path().splitn(4, '/').nth(3).filter(|key| !key.is_empty());
        let key = match (path, self.binary(KEY, KEY_B64)?) {
            (Some(_), Some(_)) => return Err(ApiError::invalid("give the key in the path or in the query, not both")),
            (Some(path), None) => percent_decode(path)?,
            (None, key) => key.unwrap_or_default(),
        };
        check_key(&key)?;
        Ok(key)
    }

    pub(super) fn ttl_ms(&self) -> Result<Option<u64>, ApiError> {
        let ttl = self.get::<humantime::Duration>(TTL, "a duration with a unit, such as 30s or 500ms")?;
        ttl.map(|ttl| check_ttl(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)))
            .transpose()
    }

    /// The options that every request about keys has: its database.
    pub(super) fn options(&self) -> Result<RequestOptions, ApiError> {
        let database = self.get(DATABASE, "a number from 0 to 15")?.unwrap_or(0);
        if database >= DATABASES {
            return Err(ApiError::invalid(format!(
                "`database` is {database}; expected a number from 0 to 15"
            )));
        }
        Ok(RequestOptions {
            database,
            ..RequestOptions::default()
        })
    }

    /// Applies `timeout`.
    pub(super) fn timed(&self, caller: Caller) -> Result<Caller, ApiError> {
        match self.get::<humantime::Duration>(TIMEOUT, "a duration with a unit, such as 2s")? {
            Some(timeout) if !TIMEOUTS.contains(&*timeout) => Err(ApiError::invalid("`timeout` must be 100ms to 1m")),
            Some(timeout) => Ok(caller.with_timeout(*timeout)),
            None => Ok(caller),
        }
    }

    /// The consistency of reads of keys. Unless the request names one, it is the database's.
    pub(super) fn reads(&self, caller: &Caller) -> Result<Reads, ApiError> {
        if self.bytes(CONSISTENCY).is_some() || self.bytes(SESSION_TOKEN).is_some() {
            return self.consistency().map(Reads::Asked);
        }
        Ok(Reads::Default(caller.routing().consistency(self.options()?.database)))
    }

    pub(super) fn consistency(&self) -> Result<Consistency, ApiError> {
        let token = self.get::<SessionToken>(SESSION_TOKEN, "tokens of earlier responses, joined by commas")?;
        match (
            self.get(CONSISTENCY, "linearizable, session, or stale:AGE such as stale:500ms")?,
            token,
        ) {
            (None | Some(Consistency::ReadYourWrites), Some(token)) => Ok(Consistency::Session(token)),
            (Some(_), Some(_)) => Err(ApiError::invalid(
                "`session_token` goes with `consistency=session` only",
            )),
            (consistency, None) => Ok(consistency.unwrap_or_default()),
        }
    }
}

/// See [`Query::reads`].
pub(super) enum Reads {
    Asked(Consistency),
    Default(generation_proto::Consistency),
}

impl Reads {
    pub(super) fn is_per_shard(&self) -> bool {
        matches!(self, Self::Asked(consistency) if consistency.is_per_shard())
    }

    pub(super) fn on_wire(&self, shard: u16, routes: Option<&Routes>) -> generation_proto::Consistency {
        match self {
            // A shard that this node's map lacks was split off, maybe from this one, whose replica here may not know that yet.
            Self::Asked(Consistency::Session(token))
                if routes.is_some_and(|routes| token.reaches(routes.map.shards.len() as u16)) =>
            {
                generation_proto::Consistency::Linearizable
            }
            Self::Asked(consistency) => consistency.on_wire(shard, (0, 0)),
            Self::Default(consistency) => *consistency,
        }
    }
}

/// A header that may occur once.
pub(super) fn single<'h>(headers: &'h HeaderMap, name: &str) -> Result<Option<&'h str>, ApiError> {
    let mut values = headers.get_all(name).iter();
    match (values.next().map(|value| value.to_str()), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(value)), None) => Ok(Some(value)),
        _ => Err(ApiError::invalid(format!(
            "the header {name} must occur once, in ASCII"
        ))),
    }
}

pub(super) fn version(name: &str, text: &str) -> Result<u64, ApiError> {
    let wrong = || {
        ApiError::invalid(format!(
            "{name} is {}; expected one version, as in an ETag",
            quoted(text)
        ))
    };
    text.parse().ok().filter(|version| *version > 0).ok_or_else(wrong)
}

pub(super) fn check_ttl(ttl_ms: u64) -> Result<u64, ApiError> {
    let bound = match ttl_ms {
        0 => "at least 1 ms",
        1..=MAX_TTL_MS => return Ok(ttl_ms),
        _ => "at most 2^52 ms, which is over 140,000 years",
    };
    let message = format!("a time to live must be {bound}; leave it out for no expiry");
    Err(ApiError::invalid(message))
}

pub(super) fn expiry(at_ms: u64) -> Result<SystemTime, ApiError> {
    if (MIN_EXPIRES_AT_MS..=MAX_TTL_MS).contains(&at_ms) {
        return Ok(UNIX_EPOCH + Duration::from_millis(at_ms));
    }
    Err(ApiError::invalid(format!(
        "`expires_at_ms` must be {MIN_EXPIRES_AT_MS} to {MAX_TTL_MS}: milliseconds since 1970, not seconds"
    )))
}

pub(super) fn check_key(key: &[u8]) -> Result<(), ApiError> {
    if key.is_empty() {
        let message = format!("the key is empty or missing; keys have 1 to {MAX_KEY_LEN} bytes");
        return Err(ApiError::new(StatusCode::BAD_REQUEST, "empty_key", message));
    }
    check_length(key)
}

pub(super) fn check_length(key: &[u8]) -> Result<(), ApiError> {
    if key.len() > MAX_KEY_LEN {
        let message = format!("the key has {} bytes, more than the limit of {MAX_KEY_LEN}", key.len());
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "key_too_large", message));
    }
    Ok(())
}

/// Decodes standard base64, or the URL-safe kind without padding.
pub(super) fn from_base64(name: &str, text: &[u8]) -> Result<Vec<u8>, ApiError> {
    let decoded = BASE64_STANDARD.decode(text);
    let decoded = decoded.or_else(|error| BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| error));
    decoded.map_err(|error| {
        let hint = if text.contains(&b' ') {
            " In a query, write `+` as %2B."
        } else {
            ""
        };
        ApiError::invalid(format!("`{name}` is not base64: {error}{hint}"))
    })
}

fn percent_decode(text: &str) -> Result<Cow<'_, [u8]>, ApiError> {
    let is_escape = |rest: &str| {
        rest.as_bytes()
            .get(..2)
            .is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
    };
    if !text.split('%').skip(1).all(is_escape) {
        let message = format!("{} is not percent-encoded; write a percent sign as %25", quoted(text));
        return Err(ApiError::invalid(message));
    }
    Ok(percent_encoding::percent_decode_str(text).into())
}

pub(super) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_CHARS).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(uri: &str) -> Result<Vec<u8>, &'static str> {
        let uri: Uri = uri.parse().unwrap();
        let key = Query::parse(&uri, &[KEY, KEY_B64]).and_then(|query| query.key(&uri));
        key.map(Cow::into_owned).map_err(|error| error.code)
    }

    #[test]
    fn a_plus_is_a_space_in_the_query_only() {
        assert_eq!(key("/v1/kv/a+b/%2F%ff").unwrap(), b"a+b//\xff");
        assert_eq!(key("/v1/kv?key=a+b%2B").unwrap(), b"a b+");
        assert_eq!(key("/v1/kv//").unwrap(), b"/");
        assert_eq!(key("/v1/kv/?key_b64=%2Fw%3D%3D").unwrap(), b"\xff");
        assert_eq!(key("/v1/kv?key_b64=_w").unwrap(), b"\xff");
    }

    #[test]
    fn an_ambiguous_key_is_refused() {
        for uri in [
            "/v1/kv/100%",
            "/v1/kv/%zz",
            "/v1/kv/a?key=b",
            "/v1/kv?key=a&key=b",
            "/v1/kv/a?b",
        ] {
            assert_eq!(key(uri), Err("invalid_argument"), "{uri}");
        }
        assert_eq!(key("/v1/kv/"), Err("empty_key"));
    }
}
