//! The JSON object that describes a key, as `generation kv --json` prints it.

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_client::{Op, OpResult};
use generation_proto::{Consistency, Opcode, Reply, ReplyMeta, Status};
use serde::Serialize;
use utoipa::ToSchema;

use super::decimal::{Decimal, Token};
use crate::error::ApiError;
use crate::state::Routes;

/// A key, as text if it is UTF-8 and in base64 otherwise.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Key<'a> {
    /// The key, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    /// The key in base64, if it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
}

/// A value, as text if it is UTF-8 and in base64 otherwise.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = EntryValue)]
pub(super) struct Content<'a> {
    /// The value, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    /// The value in base64, if it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
}

/// The entry from before a write, if it was asked for and the key existed.
#[derive(Debug, Default, Serialize, ToSchema)]
#[expect(clippy::struct_field_names, reason = "they are flattened into an entry")]
pub(super) struct Previous<'a> {
    /// With `previous`: the value before the write, if the key existed and the value is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_value: Option<Cow<'a, str>>,
    /// That value in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_value_b64: Option<String>,
    /// With `previous`: the version before the write; "0" if the key did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_version: Option<String>,
}

/// A key with its state. Numbers that can pass 2^53 are decimal strings.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Entry)]
pub(super) struct Row<'a> {
    #[serde(flatten)]
    #[schema(inline)]
    key: Key<'a>,
    /// Whether the key exists; after a delete, whether it existed.
    found: bool,
    #[serde(flatten)]
    #[schema(inline)]
    content: Content<'a>,
    /// For a collection: `list`, `set`, `hash`, `zset` or `stream`. It has no value; `/v1/items` reads it.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub(super) kind: Option<&'static str>,
    /// In a list of keys: the length of the value, or the bytes of a collection. In a list of entries: the length of a
    /// value that is left out, because it is too long for a response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value_bytes: Option<u32>,
    /// The entry's version; "0" if there is none.
    #[schema(value_type = String)]
    version: Decimal,
    /// The remaining time to live.
    ttl_ms: Option<u64>,
    /// The expiry, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The key's shard.
    shard: u16,
    /// The shard's log index that the result reflects.
    #[schema(value_type = String)]
    index: Decimal,
    /// The consistency that was achieved.
    consistency: &'static str,
    /// For later reads with `consistency=session`.
    #[schema(value_type = String)]
    session_token: Token,
    #[serde(flatten)]
    #[schema(inline)]
    previous: Previous<'a>,
}

impl<'a> Key<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        let (key, key_b64) = text_or_base64(bytes);
        Self { key, key_b64 }
    }
}

impl<'a> Content<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        let (value, value_b64) = text_or_base64(bytes);
        Self { value, value_b64 }
    }

    /// What a get read, or an increment computed.
    pub(super) fn of_result(op: &Op, result: &'a OpResult) -> Self {
        match &result.value {
            _ if op.is_incr() => Self {
                value: Some(result.counter.to_string().into()),
                value_b64: None,
            },
            Some(value) if op.is_get() => Self::new(value),
            _ => Self::default(),
        }
    }
}

impl<'a> Previous<'a> {
    pub(super) fn of_result(op: &Op, result: &'a OpResult) -> Self {
        if !op.returns_previous() {
            return Self::default();
        }
        let (previous_value, previous_value_b64) = result.value.as_deref().map_or_default(text_or_base64);
        Self {
            previous_value,
            previous_value_b64,
            previous_version: Some(result.previous_version.to_string()),
        }
    }
}

impl<'a> Row<'a> {
    /// An entry that exists. Its version is that of `meta`.
    pub(super) fn new(
        key: &'a [u8],
        content: Content<'a>,
        expires_at_ms: Option<u64>,
        meta: &ReplyMeta,
        routes: &Routes,
    ) -> Self {
        Self {
            key: Key::new(key),
            found: true,
            content,
            kind: None,
            value_bytes: None,
            version: Decimal(meta.version),
            ttl_ms: expires_at_ms.map(|at| at.saturating_sub(meta.server_time_ms)),
            expires_at_ms,
            shard: meta.shard,
            index: Decimal(meta.index),
            consistency: consistency(meta),
            session_token: session_token(meta, routes),
            previous: Previous::default(),
        }
    }

    /// The result of a write that was sent as a transaction.
    pub(super) fn of_result(op: &'a Op, result: &'a OpResult, meta: &ReplyMeta, routes: &Routes) -> Self {
        Self {
            found: result.found,
            previous: Previous::of_result(op, result),
            ..Self::new(
                op.key(),
                Content::of_result(op, result),
                result.expires_at_ms,
                meta,
                routes,
            )
        }
    }

    /// The result of an operation on one key. `ttl_ms` is what a write asked for. A missing key is no error.
    pub(super) fn of_reply(
        key: &'a [u8],
        reply: &Reply<'a>,
        ttl_ms: Option<u64>,
        routes: &Routes,
    ) -> Result<Self, ApiError> {
        let found = match reply.meta.status() {
            Some(Status::Ok) => true,
            Some(Status::NotFound) => false,
            _ => return Err(ApiError::of_reply(reply)),
        };
        let content = match reply.operation() {
            Some(Opcode::Get) if found => Content::new(reply.body),
            Some(Opcode::Incr) if found => Content {
                value: Some(reply.counter()?.to_string().into()),
                value_b64: None,
            },
            _ => Content::default(),
        };
        let row = Self::new(key, content, reply.options.expires_at_ms, &reply.meta, routes);
        Ok(Self {
            found,
            ttl_ms: ttl_ms.filter(|_| found).or(row.ttl_ms),
            ..row
        })
    }
}

pub(super) fn consistency(meta: &ReplyMeta) -> &'static str {
    Consistency::name_of_code(meta.consistency).unwrap_or("unknown")
}

pub(super) fn session_token(meta: &ReplyMeta, routes: &Routes) -> Token {
    let shard = routes.map.shards.get(usize::from(meta.shard));
    let shard = shard.filter(|_| meta.index != 0);
    Token(shard.map(|shard| [meta.shard.into(), shard.epoch.into(), meta.index]))
}

/// Appends a value as JSON.
pub(super) fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(out, value).expect("invariant: these types serialize, and a vector takes any write");
}

pub(super) fn text_or_base64(bytes: &[u8]) -> (Option<Cow<'_, str>>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}
