//! Reads hashes, sets, sorted sets and lists. The first pages of several keys are asked for together.
//!
//! A scan returns every member that exists throughout. A list has no such cursor, and a pop would shift the positions between two pages,
//! so a long list is read in one reply. The expiry times of a page of fields take another request.

use std::time::Instant;

use generation_client::{CollectionItem, CollectionKind as Kind};
use redis::{Cmd, FromRedisValue, RedisError, RedisResult, Value};

use super::stream;
use crate::Failure;
use crate::kv::import::keys::{BAD_KEY, bad_key};
use crate::kv::records::Collected;
use crate::kv::remote::Link;

/// Keys whose first pages are asked for together.
const KEYS: usize = 64;

/// The items that a page is asked for.
const PAGE_ITEMS: usize = 512;

/// What became of a collection of the source.
pub(super) enum Fetched {
    Whole {
        items: Collected,
        /// The time to live in milliseconds at `read_at`.
        ttl_ms: Option<u64>,
        read_at: Instant,
    },
    Gone,
    /// It cannot be stored, for this reason.
    Unfit(String),
}

/// Passes each key with its collection to `visit`.
pub(super) fn read_all(
    link: &mut Link,
    keys: &[(Vec<u8>, Kind)],
    mut visit: impl FnMut(&[u8], Fetched) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for keys in keys.chunks(KEYS) {
        let mut pipeline = redis::Pipeline::with_capacity(2 * keys.len());
        for (key, kind) in keys {
            pipeline.add_command(first_page(key, *kind)).cmd("PTTL").arg(&key[..]);
        }
        let read_at = Instant::now();
        let replies = link.ask_all::<Value>("reading collections", &mut pipeline)?;
        let firsts = keys.iter().zip(replies.iter().step_by(2));
        let questions =
            firsts.map(|((key, kind), first)| expiries_of(key, first.as_ref().ok().filter(|_| *kind == Kind::Hash)?));
        let mut expiries = ask_each(link, questions.collect())?.into_iter();
        let mut replies = replies.into_iter();
        let pairs = std::iter::from_fn(|| replies.next().zip(replies.next()));
        for ((key, kind), (first, ttl_ms)) in keys.iter().zip(pairs) {
            let ttl_ms: i64 = convert(ttl_ms).map_err(|error| link.failure("PTTL", &error))?;
            let expiries = expiries.next().flatten();
            let items = match kind {
                // -1 is no expiry, and -2 no key.
                _ if ttl_ms < -1 => Ok(None),
                Kind::Stream => stream::read(link, key),
                Kind::List => read_list(link, key, first),
                _ => scan(link, key, *kind, (first, expiries)),
            };
            let ttl_ms = ttl_ms.try_into().ok();
            let fetched = match items {
                Ok(Some(items)) if items.count > 0 => Fetched::Whole { items, ttl_ms, read_at },
                Ok(_) => Fetched::Gone,
                Err(failure) if failure.code == BAD_KEY => Fetched::Unfit(failure.message),
                Err(failure) => return Err(failure),
            };
            visit(key, fetched)?;
        }
    }
    Ok(())
}

fn first_page(key: &[u8], kind: Kind) -> Cmd {
    match kind {
        Kind::List => redis::cmd("LRANGE").arg(key).arg(0).arg(PAGE_ITEMS).clone(),
        // Its entries are read after its groups.
        Kind::Stream => redis::cmd("TYPE").arg(key).clone(),
        _ => scan_page(key, kind, "0"),
    }
}

const fn scan_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Hash => "HSCAN",
        Kind::Set => "SSCAN",
        _ => "ZSCAN",
    }
}

fn scan_page(key: &[u8], kind: Kind, cursor: &str) -> Cmd {
    redis::cmd(scan_name(kind))
        .arg(key)
        .arg(cursor)
        .arg("COUNT")
        .arg(PAGE_ITEMS)
        .clone()
}

/// The request for the expiry times of the fields in a reply to `HSCAN`, if it has any.
fn expiries_of(key: &[u8], page: &Value) -> Option<Cmd> {
    let texts = page.as_sequence()?.get(1)?.as_sequence()?;
    let mut command = redis::cmd("HPEXPIRETIME");
    command.arg(key).arg("FIELDS").arg(texts.len() / 2);
    for name in texts.iter().step_by(2) {
        let Value::BulkString(name) = name else { return None };
        command.arg(&name[..]);
    }
    (!texts.is_empty()).then_some(command)
}

/// Sends such requests together. A reply is `None` without a request, for a key that has another type by now, and from
/// a server whose fields cannot expire.
fn ask_each(link: &mut Link, requests: Vec<Option<Cmd>>) -> Result<Vec<Option<Vec<i64>>>, Failure> {
    let is_asked: Vec<_> = requests.iter().map(Option::is_some).collect();
    let mut pipeline = redis::Pipeline::new();
    for request in requests.into_iter().flatten() {
        pipeline.add_command(request);
    }
    let mut replies = link.ask_all::<Value>("HPEXPIRETIME", &mut pipeline)?.into_iter();
    let is_unknown = |error: &RedisError| error.detail().is_some_and(|detail| detail.contains("unknown command"));
    let each = |is_asked: bool| match is_asked.then(|| replies.next()).flatten().map(convert) {
        None => Ok(None),
        Some(Err(error)) if is_unknown(&error) => Ok(None),
        Some(reply) => link.unless_gone("HPEXPIRETIME", reply),
    };
    is_asked.into_iter().map(each).collect()
}

fn convert<T: FromRedisValue>(reply: RedisResult<Value>) -> RedisResult<T> {
    Ok(T::from_redis_value(reply?)?)
}

fn read_list(link: &mut Link, key: &[u8], first: RedisResult<Value>) -> Result<Option<Collected>, Failure> {
    let mut elements: Option<Vec<Vec<u8>>> = link.unless_gone("LRANGE", convert(first))?;
    if elements.as_ref().is_some_and(|elements| elements.len() > PAGE_ITEMS) {
        elements = link.ask_key("LRANGE", redis::cmd("LRANGE").arg(key).arg(0).arg(-1))?;
    }
    let mut items = Collected::new(Kind::List);
    for element in elements.into_iter().flatten() {
        items.push(CollectionItem::element(element))?;
    }
    Ok(Some(items))
}

fn scan(
    link: &mut Link,
    key: &[u8],
    kind: Kind,
    (first, mut expiries): (RedisResult<Value>, Option<Vec<i64>>),
) -> Result<Option<Collected>, Failure> {
    let what = scan_name(kind);
    let mut items = Collected::new(kind);
    let mut page: Option<(String, Vec<Vec<u8>>)> = link.unless_gone(what, convert(first))?;
    while let Some((cursor, texts)) = page {
        let mut texts = texts.into_iter();
        let mut times = expiries.take().into_iter().flatten();
        while let Some(name) = texts.next() {
            items.push(match kind {
                Kind::Set => CollectionItem::member(name),
                Kind::Hash => match (texts.next().unwrap_or_default(), times.next().unwrap_or(-1)) {
                    // The field is gone by now.
                    (_, ..-1) => continue,
                    (value, at_ms) => CollectionItem::new(name, value).expiring(at_ms.try_into().ok()),
                },
                _ => {
                    let score = texts.next().and_then(|text| str::from_utf8(&text).ok()?.parse().ok());
                    let no_number = || bad_key("a score is not a number");
                    CollectionItem::scored(name, score.ok_or_else(no_number)?)
                }
            })?;
        }
        if cursor == "0" {
            return Ok(Some(items));
        }
        let Some(next) = link.ask_key::<Value>(what, &scan_page(key, kind, &cursor))? else {
            break;
        };
        let request = (kind == Kind::Hash).then(|| expiries_of(key, &next)).flatten();
        expiries = ask_each(link, vec![request])?.pop().flatten();
        page = link.unless_gone(what, convert(Ok(next)))?;
    }
    Ok(None)
}
