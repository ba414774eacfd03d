//! `GET /v1/diagnostics`: the slow requests and the hottest and largest keys of all nodes, for administrators.

use std::time::Duration;

use axum::extract::State;
use axum::routing::get;
use axum::{Extension, Json, Router};
use generation_health::diagnostics::Diagnostics;
use generation_proto::Operation;
use generation_proto::diagnostics::Topic;
use serde_json::Value;

use crate::cached::Cached;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

/// How long a result is shared between callers.
const LIFETIME: Duration = Duration::from_millis(250);

type Latest = Cached<Result<Value, ApiError>>;

pub(crate) fn routes() -> Router<AppState> {
    Router::new().route(
        "/v1/diagnostics",
        get(diagnostics).layer(Extension(Latest::new(LIFETIME))),
    )
}

/// Show the slow requests and the hottest and largest keys of all nodes. For administrators.
#[utoipa::path(get, path = "/v1/diagnostics", responses(
    (status = 200, description = "The lists `slow`, `hot` and `large` of `generation diagnostics --json`, and the `unreachable` nodes.", body = Object),
))]
pub(crate) async fn diagnostics(
    State(state): State<AppState>,
    Extension(latest): Extension<Latest>,
    caller: Caller,
) -> Result<Json<Value>, ApiError> {
    // This node decides whether the caller may know. The others are then asked with its certificate.
    caller.ask(Operation::Diagnostics(Topic::Requests)).await?;
    let gather = async move { Ok(Diagnostics::gather(&state.client().await?).await.json()) };
    latest.get(gather).await.map(Json)
}
