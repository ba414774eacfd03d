//! Operations on one key.

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use generation_proto::{Condition, Operation, Reply, RequestOptions, ShardSession, Status};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use super::body;
use super::idempotency::{self, IDEMPOTENCY_KEY, Sessions};
use super::params::{self, CONSISTENCY, IF_MATCH, KEY, KEY_B64, Kind, Param, Query, SESSION_TOKEN, TIMEOUT, TTL};
use super::row::{self, Row};
use crate::caller::Caller;
use crate::error::{ApiError, ErrorBody};
use crate::state::{AppState, Routes};

const BY: Param = Param::query("by", Kind::Integer(i64::MIN), "The amount to add; 1 by default.");
const IF_ABSENT: Param = Param::header("If-None-Match", r"^\*$", "Only if the key does not exist.");
const IF_CHANGED: Param = Param::header(
    "If-None-Match",
    "",
    "ETags. If the entry has one of them, the answer is 304.",
);

pub(super) const GET: &[Param] = &[KEY, KEY_B64, CONSISTENCY, SESSION_TOKEN, TIMEOUT, IF_MATCH, IF_CHANGED];
pub(super) const PUT: &[Param] = &[KEY, KEY_B64, TTL, TIMEOUT, IF_MATCH, IF_ABSENT, IDEMPOTENCY_KEY];
pub(super) const DELETE: &[Param] = &[KEY, KEY_B64, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY];
pub(super) const INCR: &[Param] = &[KEY, KEY_B64, BY, TIMEOUT, IDEMPOTENCY_KEY];
pub(super) const TOUCH: &[Param] = &[KEY, KEY_B64, TTL, TIMEOUT, IDEMPOTENCY_KEY];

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
    (status = 404, description = "The key does not exist.", body = ErrorBody),
    (status = 412, description = "The condition does not hold.", body = ErrorBody),
))]
pub(super) async fn get(State(state): State<AppState>, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let query = Query::parse(&parts.uri, GET)?;
    let (key, consistency, caller) = (query.key(&parts.uri)?, query.consistency()?, query.timed(caller)?);
    let required = params::if_match(&parts.headers)?;
    let shard = if consistency.is_per_shard() {
        state.routes(&caller, 0).await?.slots.shard_of(&key)
    } else {
        0
    };
    let options = RequestOptions {
        consistency: consistency.on_wire(shard, (0, 0)),
        ..RequestOptions::default()
    };
    let answer = caller.call(Operation::Get { key: &key }, options).await?;
    let reply = answer.reply();
    let mut response = if answer.status() != Some(Status::Ok) {
        ApiError::of_reply(&reply).into_response()
    } else if required.is_some_and(|version| version != reply.meta.version) {
        let message = "the entry has another version";
        ApiError::new(StatusCode::PRECONDITION_FAILED, "condition_failed", message).into_response()
    } else if is_cached(&parts.headers, reply.meta.version) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        if parts.method != Method::HEAD {
            // The connection counts the value from here on.
            state.budget().try_charge(reply.body.len())?;
        }
        answer.body().into_response()
    };
    let headers = response.headers_mut();
    describe(headers, &reply, &*state.routes(&caller, reply.meta.map_epoch).await?);
    if let Some(at) = reply.options.expires_at_ms {
        let left = at.saturating_sub(reply.meta.server_time_ms);
        headers.insert(const { HeaderName::from_static("generation-ttl-ms") }, left.into());
        headers.insert(const { HeaderName::from_static("generation-expires-at-ms") }, at.into());
    }
    if answer.status() == Some(Status::Ok) {
        let achieved = HeaderValue::from_static(row::consistency(&reply.meta));
        headers.insert(const { HeaderName::from_static("generation-consistency") }, achieved);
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
        (status = 412, description = "The condition does not hold. `ETag` is the current version.", body = ErrorBody),
    ),
)]
pub(super) async fn put(State(state): State<AppState>, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, PUT)?;
    let (key, caller) = (query.key(&parts.uri)?, query.timed(caller)?);
    let options = RequestOptions {
        ttl_ms: query.ttl_ms()?,
        condition: params::condition(&parts.headers)?,
        ..RequestOptions::default()
    };
    let value = body::read(&state, &parts.headers, body).await?;
    let operation = Operation::Put {
        key: &key,
        value: &value.bytes,
    };
    write(&state, &caller, &parts.headers, operation, options).await
}

/// Delete an entry.
#[utoipa::path(delete, path = "/v1/kv/{key}", responses(
    (status = 200, description = "The entry was deleted.", body = Row),
    (status = 404, description = "The key does not exist.", body = ErrorBody),
    (status = 412, description = "The condition does not hold. `ETag` is the current version.", body = ErrorBody),
))]
pub(super) async fn delete(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, _) = request.into_parts();
    let query = Query::parse(&parts.uri, DELETE)?;
    let (key, caller) = (query.key(&parts.uri)?, query.timed(caller)?);
    let options = RequestOptions {
        condition: params::condition(&parts.headers)?,
        ..RequestOptions::default()
    };
    if options.condition == Condition::IfAbsent {
        return Err(ApiError::invalid("DELETE does not take If-None-Match"));
    }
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
/// A missing key counts as 0. The time to live is kept.
#[utoipa::path(post, path = "/v1/incr/{key}", responses(
    (status = 200, description = "`value` is the new number.", body = Row),
    (status = 409, description = "The value is not a number, or the result overflows 64 bits.", body = ErrorBody),
))]
pub(super) async fn incr(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, INCR)?;
    let (key, caller) = (query.key(&parts.uri)?, query.timed(caller)?);
    let delta = query.get(BY, "a 64-bit integer")?.unwrap_or(1);
    expect_plain(&state, &parts.headers, body).await?;
    let operation = Operation::Incr { key: &key, delta };
    write(&state, &caller, &parts.headers, operation, RequestOptions::default()).await
}

/// Set or remove a time to live.
#[utoipa::path(post, path = "/v1/touch/{key}", responses(
    (status = 200, description = "The time to live was changed.", body = Row),
    (status = 404, description = "The key does not exist.", body = ErrorBody),
))]
pub(super) async fn touch(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, TOUCH)?;
    let (key, caller) = (query.key(&parts.uri)?, query.timed(caller)?);
    let options = RequestOptions {
        ttl_ms: query.ttl_ms()?,
        ..RequestOptions::default()
    };
    expect_plain(&state, &parts.headers, body).await?;
    write(&state, &caller, &parts.headers, Operation::Touch { key: &key }, options).await
}

async fn write(
    state: &AppState,
    caller: &Caller,
    headers: &HeaderMap,
    operation: Operation<'_>,
    mut options: RequestOptions,
) -> Result<Response, ApiError> {
    let (key, deadline) = (operation.key().unwrap_or_default(), caller.deadline());
    // Fetched first, since an error after the write would hide its result.
    let routes = state.routes(caller, 0).await?;
    if let Some(mut sessions) = Sessions::of(headers, caller.identity())? {
        let shard = routes.slots.shard_of(key);
        sessions.add(operation, options);
        let id = options.session.insert(sessions.number(shard)).id;
        idempotency::open(caller, deadline, ShardSession { id, shard }).await?;
    }
    let answer = caller.call_until(deadline, operation, options).await?;
    let reply = answer.reply();
    let routes = state.routes(caller, reply.meta.map_epoch).await.unwrap_or(routes);
    let mut response = match answer.status() {
        Some(Status::Ok) => Json(Row::of_reply(key, &reply, options.ttl_ms, &routes)?).into_response(),
        _ => ApiError::of_reply(&reply).into_response(),
    };
    describe(response.headers_mut(), &reply, &routes);
    Ok(response)
}

/// Refuses the conditions and the body that an operation would ignore.
async fn expect_plain(state: &AppState, headers: &HeaderMap, body: Body) -> Result<(), ApiError> {
    if params::condition(headers)? != Condition::None {
        return Err(ApiError::invalid("this route does not take If-Match or If-None-Match"));
    }
    body::expect_none(state, headers, body).await
}

/// Adds the version and the session token.
fn describe(headers: &mut HeaderMap, reply: &Reply<'_>, routes: &Routes) {
    let value =
        |text: String| HeaderValue::try_from(text).expect("invariant: digits and punctuation are a valid header");
    if reply.meta.version != 0 {
        headers.insert(header::ETAG, value(format!("\"{}\"", reply.meta.version)));
    }
    let token = value(row::session_token(&reply.meta, routes));
    headers.insert(const { HeaderName::from_static("generation-session-token") }, token);
}

fn is_cached(headers: &HeaderMap, version: u64) -> bool {
    let lists = headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|list| list.to_str().ok());
    lists
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .any(|tag| tag == "*" || tag.trim_start_matches("W/").trim_matches('"').parse() == Ok(version))
}
