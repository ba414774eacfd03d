//! The state of the whole cluster.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use generation_proto::Operation;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

/// Show the cluster's nodes, shards and problems.
#[utoipa::path(get, path = "/v1/status", responses(
    (status = 200, description = "The document of `generation status --json`.", body = Object),
))]
pub(super) async fn status(State(state): State<AppState>, caller: Caller) -> Result<Response, ApiError> {
    // The survey reads every node's counters, so the caller must be allowed to read this node's.
    caller.ask(Operation::Stats).await?;
    Ok(Json(&*state.status().await?).into_response())
}
