//! Reads hashes, sets, sorted sets and lists. The first pages of several keys are asked for together.
//!
//! A scan returns every member that exists throughout. A list has no such cursor, and a pop would shift the positions between two pages,
//! so a long list is read in one reply.

use std::time::Instant;

use generation_client::{CollectionItem, CollectionKind as Kind};
use redis::{Cmd, FromRedisValue, RedisResult, Value};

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
        let mut replies = link.ask_all::<Value>("reading collections", &mut pipeline)?.into_iter();
        let pairs = std::iter::from_fn(|| replies.next().zip(replies.next()));
        for ((key, kind), (first, ttl_ms)) in keys.iter().zip(pairs) {
            let ttl_ms: i64 = convert(ttl_ms).map_err(|error| link.failure("PTTL", &error))?;
            let items = match kind {
                // -1 is no expiry, and -2 no key.
                _ if ttl_ms < -1 => Ok(None),
                Kind::Stream => stream::read(link, key),
                Kind::List => read_list(link, key, first),
                _ => scan(link, key, *kind, first),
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

fn scan(link: &mut Link, key: &[u8], kind: Kind, first: RedisResult<Value>) -> Result<Option<Collected>, Failure> {
    let (what, mut items) = (scan_name(kind), Collected::new(kind));
    let mut page: Option<(String, Vec<Vec<u8>>)> = link.unless_gone(what, convert(first))?;
    while let Some((cursor, texts)) = page {
        let mut texts = texts.into_iter();
        while let Some(name) = texts.next() {
            items.push(match kind {
                Kind::Set => CollectionItem::member(name),
                Kind::Hash => CollectionItem::new(name, texts.next().unwrap_or_default()),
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
        page = link.ask_key(what, &scan_page(key, kind, &cursor))?;
    }
    Ok(None)
}
