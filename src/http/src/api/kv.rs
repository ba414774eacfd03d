//! Operations on one key.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::BytesMut;
use generation_client::{Op, Rejected};
use generation_proto::outage::Outage;
use generation_proto::txn::TxnReply;
use generation_proto::{Opcode, Operation, Reply, RequestOptions, Status};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use super::body;
use super::conditions::{IF_MATCH, IF_NONE_MATCH, Preconditions};
use super::idempotency::{IDEMPOTENCY_KEY, Keyed};
use super::options::Options;
use super::params::{
    self, BASE64, CONSISTENCY, DATABASE, KEY, KEY_B64, Kind, Param, Query, SESSION_TOKEN, TIMEOUT, TTL,
};
use super::row::{self, Row};
use crate::budget::SMALL_BYTES;
use crate::caller::Caller;
use crate::error::{ApiError, ErrorBody};
use crate::pipe::Answer;
use crate::state::{AppState, Routes};

const TTL_HEADER: HeaderName = HeaderName::from_static("generation-ttl-ms");

const BY: Param = Param::query("by", Kind::Integer(i64::MIN), "The amount to add; 1 by default.");
const EXPIRES_AT: Param = Param::query(
    "expires_at_ms",
    Kind::Integer(params::MIN_EXPIRES_AT_MS.cast_signed()),
    "The expiry in milliseconds since the Unix epoch, instead of `ttl`. A time in the past deletes the entry.",
);
const KEEP_TTL: Param = Param::query(
    "keep_ttl",
    Kind::Flag,
    "Keep the entry's expiry and pin, instead of `ttl`.",
);
const PIN: Param = Param::query("pin", Kind::Flag, "Never evict the entry. It needs an expiry.");
const PREVIOUS: Param = Param::query("previous", Kind::Flag, "Return the value from before the write.");
const IF_PRESENT: Param = Param::query("if_present", Kind::Flag, "Only if the key exists.");
const IF_VALUE: Param = Param::query("if_value", Kind::Text, "Only if the entry has this value.");
const IF_VALUE_B64: Param = Param::query("if_value_b64", BASE64, "That value in base64, instead of `if_value`.");
const MIN: Param = Param::query("min", Kind::Integer(i64::MIN), "The smallest result allowed.");
const MAX: Param = Param::query("max", Kind::Integer(i64::MIN), "The largest result allowed.");

/// The parameters that only a transaction's operation can carry. A write without them keeps its shorter encoding.
const EXTENDED: &[Param] = &[
    EXPIRES_AT,
    KEEP_TTL,
    PIN,
    PREVIOUS,
    IF_PRESENT,
    IF_VALUE,
    IF_VALUE_B64,
    MIN,
    MAX,
];

pub(super) const GET: &[Param] = &[
    KEY,
    KEY_B64,
    DATABASE,
    CONSISTENCY,
    SESSION_TOKEN,
    TIMEOUT,
    IF_MATCH,
    IF_NONE_MATCH,
];
pub(super) const PUT: &[Param] = &[
    KEY,
    KEY_B64,
    DATABASE,
    TTL,
    EXPIRES_AT,
    KEEP_TTL,
    PIN,
    PREVIOUS,
    IF_PRESENT,
    IF_VALUE,
    IF_VALUE_B64,
    TIMEOUT,
    IF_MATCH,
    IF_NONE_MATCH,
    IDEMPOTENCY_KEY,
];
pub(super) const DELETE: &[Param] = &[
    KEY,
    KEY_B64,
    DATABASE,
    PREVIOUS,
    IF_VALUE,
    IF_VALUE_B64,
    TIMEOUT,
    IF_MATCH,
    IF_NONE_MATCH,
    IDEMPOTENCY_KEY,
];
pub(super) const INCR: &[Param] = &[
    KEY,
    KEY_B64,
    DATABASE,
    BY,
    TTL,
    EXPIRES_AT,
    MIN,
    MAX,
    TIMEOUT,
    IF_MATCH,
    IF_NONE_MATCH,
    IDEMPOTENCY_KEY,
];
pub(super) const TOUCH: &[Param] = &[
    KEY,
    KEY_B64,
    DATABASE,
    TTL,
    EXPIRES_AT,
    IF_VALUE,
    IF_VALUE_B64,
    TIMEOUT,
    IF_MATCH,
    IF_NONE_MATCH,
    IDEMPOTENCY_KEY,
];

/// Raw bytes.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
struct Octets(#[expect(dead_code, reason = "the type only describes a body")] Vec<u8>);

/// Read a value.
#[utoipa::path(get, path = "/v1/kv/{key}", responses(
    (status = 200, description = "The value.", body = inline(Octets), content_type = "application/octet-stream", headers(
        ("ETag" = String, description = "The entry's version, in quotes."),
        ("Generation-Ttl-Ms" = Option<u64>, description = "The remaining time to live, if the entry expires."),
        ("Generation-Expires-At-Ms" = Option<u64>, description = "The expiry, in milliseconds since the Unix epoch."),
        ("Generation-Consistency" = String, description = "The consistency that was achieved."),
        ("Generation-Session-Token" = String, description = "For later reads with `consistency=session`."),
    )),
    (status = 304, description = "The entry has a version that `If-None-Match` names."),
    (status = 404, description = "The key does not exist.", body = ErrorBody, headers(
        ("Generation-Failure-Miss" = Option<bool>, description = "In a cache: the key's shard has failed, and its value may yet return."),
    )),
    (status = 409, description = "The key holds a collection, and the request needs a value.", body = ErrorBody),
    (status = 412, description = "The condition does not hold.", body = ErrorBody),
))]
pub(super) async fn get(State(state): State<AppState>, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let query = Query::parse(&parts.uri, GET)?;
    let key = query.key(&parts.uri)?;
    let consistency = query.reads(&caller)?;
    let caller = query.timed(caller)?;
    let preconditions = Preconditions::of_read(&parts.headers)?;
    let options = query.options()?;
    let routes = if consistency.is_per_shard() {
        Some(state.routes(&caller, 0).await?)
    } else {
        None
    };
    let shard = routes
        .as_ref()
        .map_or(0, |routes| routes.shard_of(&caller, options.database, &key));
    let options = RequestOptions {
        consistency: consistency.on_wire(shard, routes.as_deref()),
        ..options
    };
    let mut answer = caller.call(Operation::Get { key: &key }, options).await?;
    let len = answer.reply().body.len();
    let mut reserved = None;
    if len >= SMALL_BYTES && parts.method != Method::HEAD && state.budget(&caller).try_charge(len).is_err() {
        // The value is not held while it waits for room.
        drop(answer);
        let deadline = tokio::time::Instant::now() + body::MEMORY_WAIT;
        reserved = Some(state.budget(&caller).reserve(len, deadline).await?);
        answer = caller.call(Operation::Get { key: &key }, options).await?;
    }
    // `HEAD` asks whether the key exists, which a failure does not tell.
    if parts.method != Method::HEAD {
        answer = answer.or_failure_miss();
    }
    let reply = answer.reply();
    let mut response = if answer.status() != Some(Status::Ok) {
        ApiError::of_reply(&reply).into_response()
    } else if !preconditions.admits(reply.meta.version) {
        let message = "the entry has another version";
        ApiError::new(StatusCode::PRECONDITION_FAILED, "condition_failed", message).into_response()
    } else if preconditions.excludes(reply.meta.version) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        // The connection counts the value from here on.
        drop(reserved);
        answer.body().into_response()
    };
    let headers = response.headers_mut();
    describe(headers, &reply, &*state.routes(&caller, reply.meta.map_epoch).await?);
    if let Some(at) = reply.options.expires_at_ms {
        let left = at.saturating_sub(reply.meta.server_time_ms);
        headers.insert(TTL_HEADER, left.into());
        headers.insert(const { HeaderName::from_static("generation-expires-at-ms") }, at.into());
    }
    if answer.status() == Some(Status::Ok) {
        let achieved = HeaderValue::from_static(row::consistency(&reply.meta));
        headers.insert(const { HeaderName::from_static("generation-consistency") }, achieved);
    } else if answer.status() == Some(Status::NotFound) && Outage::from_code(reply.meta.consistency).is_some() {
        let name = const { HeaderName::from_static("generation-failure-miss") };
        headers.insert(name, HeaderValue::from_static("true"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    Ok(response)
}

/// Write a value.
///
/// The body is stored as it is, whatever its `Content-Type`.
#[utoipa::path(put, path = "/v1/kv/{key}",
    request_body(content = inline(Option<Octets>), content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The value was written.", body = Row),
        (status = 409, description = "The key holds a collection, and the request needs a value.", body = ErrorBody),
        (status = 410, description = "A retry with `previous`: the write was executed, but the value was too long to keep.", body = ErrorBody),
        (status = 412, description = "The condition does not hold. `ETag` is the current version.", body = ErrorBody),
    ),
)]
pub(super) async fn put(State(state): State<AppState>, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, PUT)?;
    let key = query.key(&parts.uri)?;
    let caller = query.timed(caller)?;
    let options = plain_options(Opcode::Put, &query, &parts.headers)?;
    let value = body::read(&state, &caller, &parts.headers, body).await?;
    let Some(options) = options else {
        return write_extended(&state, &caller, &parts.headers, &query, Op::put(&key, &value.bytes)).await;
    };
    let operation = Operation::Put {
        key: &key,
        value: &value.bytes,
    };
    write(&state, &caller, &parts.headers, operation, options).await
}

/// Delete an entry.
#[utoipa::path(delete, path = "/v1/kv/{key}", responses(
    (status = 200, description = "The entry was deleted.", body = Row),
    (status = 410, description = "A retry with `previous`: the write was executed, but the value was too long to keep.", body = ErrorBody),
    (status = 404, description = "The key does not exist.", body = ErrorBody),
    (status = 409, description = "The key holds a collection, and the request needs a value.", body = ErrorBody),
    (status = 412, description = "The condition does not hold. `ETag` is the current version.", body = ErrorBody),
))]
pub(super) async fn delete(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let query = Query::parse(&parts.uri, DELETE)?;
    let key = query.key(&parts.uri)?;
    let caller = query.timed(caller)?;
    let Some(options) = plain_options(Opcode::Delete, &query, &parts.headers)? else {
        return write_extended(&state, &caller, &parts.headers, &query, Op::delete(&key)).await;
    };
    write(
        &state,
        &caller,
        &parts.headers,
        Operation::Delete { key: &key },
        options,
    )
    .await
}

/// Add to a counter.
///
/// A missing key counts as 0. `ttl` applies only to a counter that this request creates.
#[utoipa::path(post, path = "/v1/incr/{key}", responses(
    (status = 200, description = "`value` is the new number.", body = Row),
    (status = 409, description = "The key holds a collection or no number, or the result overflows 64 bits or passes `min` or `max`.", body = ErrorBody),
    (status = 412, description = "The condition does not hold. `ETag` is the current version.", body = ErrorBody),
))]
pub(super) async fn incr(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, INCR)?;
    let key = query.key(&parts.uri)?;
    let caller = query.timed(caller)?;
    let delta = query.get(BY, "a 64-bit integer")?.unwrap_or(1);
    body::expect_none(&state, &caller, &parts.headers, body).await?;
    let Some(options) = plain_options(Opcode::Incr, &query, &parts.headers)? else {
        return write_extended(&state, &caller, &parts.headers, &query, Op::incr(&key, delta)).await;
    };
    let operation = Operation::Incr { key: &key, delta };
    write(&state, &caller, &parts.headers, operation, options).await
}

/// Set or remove a time to live.
#[utoipa::path(post, path = "/v1/touch/{key}", responses(
    (status = 200, description = "The time to live was changed.", body = Row),
    (status = 412, description = "The condition does not hold. `ETag` is the current version.", body = ErrorBody),
    (status = 404, description = "The key does not exist.", body = ErrorBody),
    (status = 409, description = "The key holds a collection, and the request needs a value.", body = ErrorBody),
))]
pub(super) async fn touch(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, TOUCH)?;
    let key = query.key(&parts.uri)?;
    let caller = query.timed(caller)?;
    body::expect_none(&state, &caller, &parts.headers, body).await?;
    let Some(options) = plain_options(Opcode::Touch, &query, &parts.headers)? else {
        return write_extended(&state, &caller, &parts.headers, &query, Op::touch(&key)).await;
    };
    write(&state, &caller, &parts.headers, Operation::Touch { key: &key }, options).await
}

/// The options of a write, unless it needs a transaction.
fn plain_options(opcode: Opcode, query: &Query<'_>, headers: &HeaderMap) -> Result<Option<RequestOptions>, ApiError> {
    let ttl_ms = query.ttl_ms()?;
    let options = query.options()?;
    let is_extended = query.has_any(EXTENDED) || (opcode == Opcode::Incr && ttl_ms.is_some());
    let condition = Preconditions::of_write(headers)?
        .as_option(opcode)
        .filter(|_| !is_extended);
    Ok(condition.map(|condition| RequestOptions {
        ttl_ms,
        condition,
        ..options
    }))
}

/// Executes an operation on one shard; a write under the request's idempotency key.
pub(super) async fn execute(
    state: &AppState,
    caller: &Caller,
    headers: &HeaderMap,
    operation: Operation<'_>,
    mut options: RequestOptions,
) -> Result<(Answer, Arc<Routes>), ApiError> {
    let key = operation.key().unwrap_or_default();
    let deadline = caller.deadline();
    // Fetched first, since an error after the write would hide its result.
    let routes = state.routes(caller, 0).await?;
    if let Some(mut keyed) = Keyed::of(headers, caller.identity())?
        && operation.opcode().is_write()
    {
        keyed.add(operation, options);
        keyed.claim(caller, deadline, &routes, options.database).await?;
        keyed.number(routes.founding_shard_of(caller, options.database, key), &mut options);
    }
    let answer = caller.call_until(deadline, operation, options).await?;
    let routes = state
        .routes(caller, answer.reply().meta.map_epoch)
        .await
        .unwrap_or(routes);
    Ok((answer, routes))
}

async fn write(
    state: &AppState,
    caller: &Caller,
    headers: &HeaderMap,
    operation: Operation<'_>,
    options: RequestOptions,
) -> Result<Response, ApiError> {
    let (answer, routes) = execute(state, caller, headers, operation, options).await?;
    let key = operation.key().unwrap_or_default();
    let reply = answer.reply();
    let mut response = match answer.status() {
        Some(Status::Ok) => Json(Row::of_reply(key, &reply, options.ttl_ms, &routes)?).into_response(),
        _ => ApiError::of_reply(&reply).into_response(),
    };
    describe(response.headers_mut(), &reply, &routes);
    Ok(response)
}

/// Applies the request's options to `op`, and sends it as a transaction. The future is boxed, so that other writes' futures stay small.
fn write_extended<'a>(
    state: &'a AppState,
    caller: &'a Caller,
    headers: &'a HeaderMap,
    query: &'a Query<'a>,
    op: Op,
) -> futures_util::future::BoxFuture<'a, Result<Response, ApiError>> {
    Box::pin(async move {
        let preconditions = Preconditions::of_write(headers)?;
        let op = with_options(op, query, &preconditions)?;
        let mut alone = BytesMut::new();
        let mut guarded = BytesMut::new();
        let operation = preconditions.guard(op.encode(&mut alone)?, &mut guarded)?.operation();
        let (answer, routes) = execute(state, caller, headers, operation, query.options()?).await?;
        let answer = answer.ok()?;
        let mut reply = answer.reply();
        let results = TxnReply::decode(reply.body)?;
        let mut response = match op.result(&results, reply.meta.server_time_ms) {
            Ok(_) if results.values_omitted => ApiError::previous_value_lost().into_response(),
            Ok(result) if result.found => {
                if result.version != 0 {
                    reply.meta.version = result.version;
                }
                Json(Row::of_result(&op, &result, &reply.meta, &routes)).into_response()
            }
            Ok(_) => ApiError::new(StatusCode::NOT_FOUND, "not_found", "the key does not exist").into_response(),
            Err(rejected) => {
                let mut response = ApiError::from(rejected.clone()).into_response();
                match rejected {
                    Rejected::ConditionFailed { current } => reply.meta.version = current,
                    Rejected::OutOfBounds { ttl: Some(ttl), .. } => {
                        response
                            .headers_mut()
                            .insert(TTL_HEADER, (ttl.as_millis() as u64).into());
                    }
                    _ => {}
                }
                response
            }
        };
        describe(response.headers_mut(), &reply, &routes);
        Ok(response)
    })
}

fn with_options(op: Op, query: &Query<'_>, preconditions: &Preconditions) -> Result<Op, ApiError> {
    use generation_client::Condition as Test;
    let options = Options {
        ttl_ms: query.ttl_ms()?,
        expires_at_ms: query.get(EXPIRES_AT, "milliseconds since the Unix epoch")?,
        keep_ttl: query.flag(KEEP_TTL)?,
        pin: query.flag(PIN)?,
        previous: query.flag(PREVIOUS)?,
        min: query.get(MIN, "a 64-bit integer")?,
        max: query.get(MAX, "a 64-bit integer")?,
    };
    let conditions = [
        preconditions.as_single(),
        query.flag(IF_PRESENT)?.then_some(Test::Present),
        query.binary(IF_VALUE, IF_VALUE_B64)?.map(Test::value),
    ];
    Ok(conditions.into_iter().flatten().fold(options.apply(op)?, Op::only_if))
}

/// Adds the version and the session token.
fn describe(headers: &mut HeaderMap, reply: &Reply<'_>, routes: &Routes) {
    let value =
        |text: String| HeaderValue::try_from(text).expect("invariant: digits and punctuation are a valid header");
    if reply.meta.version != 0 {
        headers.insert(header::ETAG, value(format!("\"{}\"", reply.meta.version)));
    }
    let token = value(row::session_token(&reply.meta, routes).to_string());
    headers.insert(const { HeaderName::from_static("generation-session-token") }, token);
}
