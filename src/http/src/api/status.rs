//! The state of the whole cluster.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use generation_proto::Operation;
use generation_proto::map::NodeState;
use serde_json::Value;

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
    let routes = state.routes(&caller, 0).await?;
    // No other node lists itself as down.
    let own = routes.map.node(state.node().id);
    if own.is_some_and(|node| node.state == NodeState::Down) {
        return Err(ApiError::node_removed());
    }
    let sees_backups = caller.may_see_backups().await?;
    let status = state.status().await?;
    if sees_backups {
        return Ok(Json(&*status).into_response());
    }
    // The survey has the node's permissions. Only this part of it needs more than `Stats` does.
    let mut status = Value::clone(&status);
    status["backup"] = Value::Null;
    Ok(Json(status).into_response())
}
