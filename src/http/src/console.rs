//! The web console: its files under `/console/`, and the endpoints that only it uses. They are not part of the stable API.
//!
//! The files hold no data and need no credentials. Everything else that the console does goes through `/v1`, as any client.

mod assets;
mod sampler;

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use futures_util::{StreamExt as _, stream};
use generation_proto::Operation;
use generation_proto::keyspace::{DATABASES, KeyCounts};
use generation_proto::reply::ReplyError;
use serde_json::Value;

use self::sampler::Sampler;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

/// Shards whose keys are counted at once.
const COUNTED_SHARDS: usize = 16;

pub(crate) fn routes(state: &AppState) -> Router<AppState> {
    // Relative, so that it also holds behind a proxy that adds a prefix.
    let redirect = get(async || Redirect::temporary("console/"));
    Router::new()
        .route("/v1/console/overview", get(overview))
        .layer(Extension(Sampler::start(state.clone())))
        .route("/v1/console/session", get(session))
        .route("/v1/console/databases", get(databases))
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

/// The number of keys in each database of the bit mask `?mask=`, and 0 for the others. The caller must be allowed to read all of them.
async fn databases(
    State(state): State<AppState>,
    RawQuery(query): RawQuery,
    caller: Caller,
) -> Result<Json<Value>, ApiError> {
    let databases = query.and_then(|query| query.strip_prefix("mask=")?.parse().ok());
    let databases =
        databases.ok_or_else(|| ApiError::invalid("the only parameter is `mask`, with a bit for each database"))?;
    let count = |shard| caller.ask(Operation::Count { shard, databases });
    let mut totals = [0; DATABASES as usize];
    let mut counted = 0;
    let mut epoch = 0;
    // A split takes keys from a shard, so all are counted again if the replies show one.
    while let shards = state.routes(&caller, epoch).await?.map.shards.len() as u16
        && shards > counted
    {
        (totals, counted) = ([0; DATABASES as usize], shards);
        let mut answers = stream::iter(0..shards).map(count).buffer_unordered(COUNTED_SHARDS);
        while let Some(answer) = answers.next().await {
            let answer = answer?;
            epoch = epoch.max(answer.reply().meta.map_epoch);
            let counts = KeyCounts::decode(answer.reply().body).ok_or(ReplyError("key counts"))?;
            for (total, count) in totals.iter_mut().zip(counts.0) {
                *total += count.keys;
            }
        }
    }
    Ok(Json(Value::from(totals.to_vec())))
}
