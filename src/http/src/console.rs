//! The web console: its files under `/console/`, and the two endpoints that only it uses. They are not part of the stable API.
//!
//! The files hold no data and need no credentials. Everything else that the console does goes through `/v1`, as any client.

mod assets;
mod sampler;

use std::sync::Arc;

use axum::extract::RawQuery;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use serde_json::Value;

use self::sampler::Sampler;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

pub(crate) fn routes(state: &AppState) -> Router<AppState> {
    // Relative, so that it also holds behind a proxy that adds a prefix.
    let redirect = get(async || Redirect::temporary("console/"));
    Router::new()
        .route("/v1/console/overview", get(overview))
        .layer(Extension(Sampler::start(state.clone())))
        .route("/v1/console/session", get(session))
        .route("/", redirect.clone())
        .route("/console", redirect)
        .merge(assets::routes())
}

/// The caller's identity and grants.
async fn session(caller: Caller) -> Result<Json<Value>, ApiError> {
    caller.whoami().await.map(Json)
}

/// The first overview that is newer than `?after=`, with the samples since then. Any valid credentials may see it, as they may see
/// `Stats`; backups are for those who may ask about them.
async fn overview(
    Extension(sampler): Extension<Arc<Sampler>>,
    RawQuery(query): RawQuery,
    caller: Caller,
) -> Result<Response, ApiError> {
    let after_ms = query
        .filter(|query| !query.is_empty())
        .map_or(Some(0), |query| query.strip_prefix("after=")?.parse().ok());
    let after_ms = after_ms
        .ok_or_else(|| ApiError::invalid("the only parameter is `after`, in milliseconds since the Unix epoch"))?;
    let with_backups = caller.may_see_backups().await?;
    let overview = sampler.newer_than(after_ms).await?;
    Ok(Json(overview.document(after_ms, with_backups)).into_response())
}
