//! Changes or deletes one element of a collection, for the console. It is not part of the stable API.

use axum::extract::{Request, State};
use generation_commands::procedure::ElementChange;
use generation_proto::Operation;
use generation_proto::collection::Kind;
use generation_proto::procedure::{Procedure, ProcedureReply};
use http::StatusCode;
use serde::Deserialize;

use super::body;
use super::params::{DATABASE, KEY, Query, check_key, from_base64};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

/// The fields of an [`ElementChange`], in base64.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    r#type: String,
    name: String,
    old: String,
    new: Option<String>,
}

/// Answers 412 if the element is no longer what the document says.
pub(super) async fn change(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, &[KEY, DATABASE])?;
    let key = query.bytes(KEY).cloned().unwrap_or_default();
    check_key(&key)?;
    let database = query.options()?.database;
    let received = body::read(&state, &caller, &parts.headers, body).await?;
    let document: Document =
        serde_json::from_slice(&received.bytes).map_err(|error| ApiError::invalid(error.to_string()))?;
    let kind =
        Kind::from_name(&document.r#type).ok_or_else(|| ApiError::invalid("`type` is not that of a collection"))?;
    let name = from_base64("name", document.name.as_bytes())?;
    let old = from_base64("old", document.old.as_bytes())?;
    let new = document.new.map(|new| from_base64("new", new.as_bytes())).transpose()?;
    let change = ElementChange {
        database,
        key: &key,
        kind,
        name: &name,
        old: &old,
        new: new.as_deref(),
    };
    let procedure = Procedure {
        slot: Some(caller.routing().placement.slot_of(database, &key)),
        databases: 1 << database,
        program: &change.program(),
        caller: &[],
    };
    let answer = caller.ask(Operation::Job(procedure)).await?;
    let reply = answer.reply();
    let done = ProcedureReply::decode(reply.body)?;
    let no_room = |message: &str| ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "out_of_memory", message);
    if let Some(refusal) = done.refusal {
        return Err(no_room(reply.options.message.unwrap_or(refusal.message())));
    }
    match done.results.and_then(ElementChange::outcome) {
        Some(Ok(true)) => Ok(StatusCode::NO_CONTENT),
        Some(Ok(false)) => Err(ApiError::new(
            StatusCode::PRECONDITION_FAILED,
            "condition_failed",
            "the element has changed",
        )),
        Some(Err(error)) => Err(match error.split_once(' ').unwrap_or(("", &error)) {
            ("NOPERM", reason) => ApiError::forbidden(reason),
            ("OOM", reason) => no_room(reason),
            ("TRYAGAIN", reason) => ApiError::unavailable("busy", reason),
            (_, reason) => ApiError::invalid(reason),
        }),
        None => Err(ApiError::in_doubt("timeout", "the outcome of the change is not known")),
    }
}
