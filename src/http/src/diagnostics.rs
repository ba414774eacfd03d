//! `GET /v1/diagnostics`: the slow requests and the hottest and largest keys of all nodes, for administrators.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::routing::get;
use axum::{Extension, Json, Router};
use generation_health::diagnostics::{Diagnostics, LISTED};
use generation_proto::Operation;
use generation_proto::diagnostics::Topic;
use generation_proto::keyspace::DATABASES;
use serde_json::Value;

use crate::cached::Cached;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

/// How long a result is shared between callers.
const LIFETIME: Duration = Duration::from_millis(250);

type Latest = Cached<Result<Arc<Diagnostics>, ApiError>>;

pub(crate) fn routes() -> Router<AppState> {
    Router::new().route(
        "/v1/diagnostics",
        get(diagnostics).layer(Extension(Latest::new(LIFETIME))),
    )
}

/// Show the slow requests and the hottest and largest keys of all nodes. For administrators.
#[utoipa::path(get, path = "/v1/diagnostics", params(
    ("database" = Option<u8>, Query, maximum = 15, description = "Only this database; all by default."),
), responses(
    (status = 200, description = "The lists `slow`, `hot` and `large` of `generation diagnostics --json`; the largest `queues`, their consumer `groups`, `blocked` and `subscribed` clients; and the `unreachable` nodes.", body = Object),
))]
pub(crate) async fn diagnostics(
    State(state): State<AppState>,
    Extension(latest): Extension<Latest>,
    RawQuery(query): RawQuery,
    caller: Caller,
) -> Result<Json<Value>, ApiError> {
    // This node decides whether the caller may know. The others are then asked with its certificate.
    caller.ask(Operation::Diagnostics(Topic::Requests)).await?;
    let mut pairs = query.iter().flat_map(|query| query.split('&'));
    let database = pairs.find_map(|pair| pair.strip_prefix("database=")).map(|number| {
        let number = number.parse().ok().filter(|number| *number < DATABASES);
        number.ok_or_else(|| ApiError::invalid("`database` must be a number from 0 to 15"))
    });
    let database = database.transpose()?;
    let gather = async move { Ok(Arc::new(Diagnostics::gather(&state.client().await?).await)) };
    let mut all = Arc::unwrap_or_clone(latest.get(gather).await?);
    all.select(database, LISTED);
    Ok(Json(all.json()))
}
