//! Transactions.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::BytesMut;
use generation_client::Meta;
use generation_proto::txn::TxnReply;

use super::conditions::Preconditions;
use super::document::{Document, TransactionResults, parse_transaction};
use super::idempotency::IDEMPOTENCY_KEY;
use super::params::{DATABASE, Param, Query, TIMEOUT};
use super::{body, kv};
use crate::caller::Caller;
use crate::error::{ApiError, ErrorBody};
use crate::state::AppState;

pub(super) const PARAMS: &[Param] = &[DATABASE, TIMEOUT, IDEMPOTENCY_KEY];

/// Execute a transaction.
///
/// It is atomic, and all its keys must be in one slot: one key, or keys with the same `{tag}`.
#[utoipa::path(post, path = "/v1/txn", request_body = Document, responses(
    (status = 200, description = "One of the lists ran; `succeeded` says which.", body = TransactionResults),
    (status = 409, description = "An increment failed or a key holds a collection, so nothing was changed.", body = ErrorBody),
))]
pub(super) async fn txn(State(state): State<AppState>, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, PARAMS)?;
    let options = query.options()?;
    let caller = query.timed(caller)?;
    if Preconditions::are_given(&parts.headers) {
        return Err(ApiError::invalid(
            "a transaction takes conditions in `compare`, not in headers",
        ));
    }
    let mut received = body::read(&state, &caller, &parts.headers, body).await?;
    let transaction = parse_transaction(&std::mem::take(&mut received.bytes))?;
    let mut buffer = BytesMut::new();
    let operation = if caller.routing().placement.home(options.database).is_some() {
        transaction.encode_spanning(&mut buffer)?.operation()
    } else {
        transaction.encode(&mut buffer)?.operation()
    };
    let (answer, routes) = kv::execute(&state, &caller, &parts.headers, operation, options).await?;
    let answer = answer.ok()?;
    let reply = answer.reply();
    if !operation.opcode().is_write() {
        // The connection counts the values from here on. The result of a write must not be hidden by an error.
        state.budget(&caller).try_charge(reply.body.len())?;
    }
    let meta = Meta {
        index: reply.meta.index,
        shard: reply.meta.shard,
        shard_epoch: routes
            .map
            .shards
            .get(usize::from(reply.meta.shard))
            .map_or(0, |shard| shard.epoch),
        server_time_ms: reply.meta.server_time_ms,
        ..Meta::default()
    };
    let results = transaction.results(&TxnReply::decode(reply.body)?, meta)?;
    Ok(Json(TransactionResults::new(&transaction, &results)).into_response())
}
