//! The routes under `/v1`.

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use generation_proto::Operation;

use crate::{ApiError, AppState, Caller};

pub(crate) fn routes() -> Router<AppState> {
    Router::new().route("/v1/status", get(status))
}

async fn status(State(state): State<AppState>, caller: Caller) -> Result<Json<serde_json::Value>, ApiError> {
    caller.ask(Operation::Stats).await?;
    Ok(Json((*state.status().await?).clone()))
}
