//! Error responses. The body is the command line's error object.

use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse, Response};
use generation_proto::diagnostics::NODE_REMOVED;
use generation_proto::reply::ReplyError;
use generation_proto::{Class, Reply, Status, close_code};
use generation_redis::NO_POLICY_YET;
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;
use utoipa::ToSchema;

use crate::backend::Closed;

/// Whether a failed request changed anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It was not executed, and may be sent again.
    NotSent,
    /// It was refused, and changed nothing.
    Rejected,
    /// It may have been executed.
    InDoubt,
}

/// A failed request.
#[derive(Debug, Clone, Serialize, ToSchema, thiserror::Error)]
#[error("{message}")]
#[schema(as = Error)]
pub struct ApiError {
    /// The response's status.
    #[serde(skip)]
    pub status: StatusCode,
    /// A stable, machine-readable code.
    pub code: &'static str,
    /// What went wrong, and what to do about it.
    pub message: String,
    /// Whether anything was changed.
    pub state: Outcome,
    /// The delay before a retry, if it is known.
    #[serde(skip)]
    pub retry_after: Option<Duration>,
}

/// The body of every error response.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ErrorBody {
    pub(crate) error: ApiError,
}

impl ApiError {
    /// An error whose state follows from its status: 429 and 503 were not executed, 500 and 504 are in doubt.
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        let state = match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Outcome::NotSent,
            StatusCode::INTERNAL_SERVER_ERROR | StatusCode::GATEWAY_TIMEOUT => Outcome::InDoubt,
            _ => Outcome::Rejected,
        };
        Self {
            status,
            code,
            message: message.into(),
            state,
            retry_after: None,
        }
    }

    /// 400.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_argument", message)
    }

    /// 401.
    pub fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    }

    /// 403.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "permission_denied", message)
    }

    /// 503: not executed.
    pub fn unavailable(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message)
    }

    /// 504: it may have been executed.
    pub fn in_doubt(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, code, message)
    }

    /// 410: a write was executed, but the value from before it is gone. It is not 504, because a retry would get the same answer.
    pub(crate) fn previous_value_lost() -> Self {
        Self {
            status: StatusCode::GONE,
            ..generation_client::Error::from(generation_client::InDoubt::PreviousValueLost).into()
        }
    }

    /// 410: a write under an idempotency key has no receipt, but may have had one. A retry would get the same answer.
    pub(crate) fn outcome_unknown() -> Self {
        let message = "an earlier attempt with this Idempotency-Key may have been executed, but its reply is no longer kept, so the \
                       request is not executed again: read the data to find out, and use a new key";
        Self {
            state: Outcome::InDoubt,
            ..Self::new(StatusCode::GONE, "outcome_unknown", message)
        }
    }

    /// Whether the request is in doubt, and no repetition can change that.
    pub(crate) fn is_final(&self) -> bool {
        self.status == StatusCode::GONE
    }

    /// The same error for a request with an idempotency key. A caller without access cannot look for its receipt, so the refusal says
    /// nothing about earlier attempts.
    pub(crate) fn under_key(self) -> Self {
        if !self.is_denial() {
            return self;
        }
        let advice =
            "if this is a repetition, an earlier attempt may have been executed, so keep the same Idempotency-Key";
        Self {
            message: format!("{}; {advice}", self.message),
            state: Outcome::NotSent,
            ..self
        }
    }

    /// The same for a response that may have been made from an error.
    pub(crate) fn response_under_key(mut response: Response) -> Response {
        match response.extensions_mut().remove::<Self>() {
            Some(denial) => denial.under_key().into_response(),
            None => response,
        }
    }

    fn is_denial(&self) -> bool {
        [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&self.status)
    }

    /// 503: no retry on this node will succeed.
    pub(crate) fn node_removed() -> Self {
        Self::unavailable("node_removed", NODE_REMOVED)
    }

    /// The error for a reply whose status is not `Ok`.
    pub fn of_reply(reply: &Reply<'_>) -> Self {
        use StatusCode as Http;
        let (status, code, fallback) = match reply.meta.status() {
            Some(Status::NotFound) => (Http::NOT_FOUND, "not_found", "the key does not exist"),
            Some(Status::ConditionFailed) => (
                Http::PRECONDITION_FAILED,
                "condition_failed",
                "the condition does not hold; nothing was changed",
            ),
            Some(Status::NotANumber) => (
                Http::CONFLICT,
                "not_a_number",
                "the value is not a decimal 64-bit integer",
            ),
            Some(Status::Overflow) => (Http::CONFLICT, "overflow", "the result does not fit a 64-bit integer"),
            Some(Status::WrongType) => {
                let message =
                    "the key holds a hash, list, set, sorted set or stream, and not a string; read it with /v1/items";
                return Self::new(Http::CONFLICT, "wrong_type", message);
            }
            Some(Status::OutOfMemory) => (
                Http::INSUFFICIENT_STORAGE,
                "out_of_memory",
                "the shard's memory budget or the database's quota is used up; delete entries, raise the limit with `generation cluster \
                 config set memory_budget SIZE` or `generation database set N --quota SIZE`, or allow eviction with `generation database \
                 set N --policy evict`",
            ),
            Some(Status::KeyTooLarge) => (Http::PAYLOAD_TOO_LARGE, "key_too_large", "the key is too long"),
            Some(Status::ValueTooLarge | Status::FrameTooLarge) => {
                (Http::PAYLOAD_TOO_LARGE, "value_too_large", "the value is too long")
            }
            Some(Status::PermissionDenied) => (Http::FORBIDDEN, "permission_denied", "permission denied"),
            Some(Status::SessionExpired) => (
                Http::SERVICE_UNAVAILABLE,
                "session_expired",
                "the record of the idempotency key has expired",
            ),
            Some(Status::Busy) => (Http::SERVICE_UNAVAILABLE, "busy", "the node is busy"),
            Some(Status::NoQuorum) if reply.options.message == Some(NODE_REMOVED) => return Self::node_removed(),
            Some(Status::NoQuorum) => (Http::SERVICE_UNAVAILABLE, "no_quorum", "the shard has no quorum"),
            Some(Status::TooStale) => (Http::SERVICE_UNAVAILABLE, "too_stale", "the replica is too stale"),
            Some(Status::DeadlineExceeded) => (Http::SERVICE_UNAVAILABLE, "timeout", "the deadline has passed"),
            Some(Status::ShuttingDown) => (Http::SERVICE_UNAVAILABLE, "shutting_down", "the node is stopping"),
            Some(Status::ReadOnly) => (Http::SERVICE_UNAVAILABLE, "read_only", "the shard is read-only"),
            Some(Status::DiskFailed) => (Http::SERVICE_UNAVAILABLE, "disk_failed", "the disk has failed"),
            _ => match Status::class_of_code(reply.meta.status) {
                Class::NotProposed => (
                    Http::SERVICE_UNAVAILABLE,
                    "not_proposed",
                    "the request was not executed",
                ),
                Class::InDoubt => (Http::GATEWAY_TIMEOUT, "in_doubt", "the outcome is unknown"),
                Class::Ok | Class::Answer | Class::Rejected => {
                    (Http::BAD_REQUEST, "invalid_argument", "the request was rejected")
                }
            },
        };
        Self {
            retry_after: reply.options.retry_after_ms.map(|ms| Duration::from_millis(ms.into())),
            ..Self::new(status, code, reply.options.message.unwrap_or(fallback))
        }
    }

    /// The error for a request that a closed pipe did not execute.
    pub(crate) fn of_closed(closed: &Closed) -> Self {
        match closed.code {
            close_code::UNAUTHORIZED if closed.reason == NO_POLICY_YET => {
                Self::unavailable("no_quorum", &closed.reason)
            }
            close_code::UNAUTHORIZED => Self::unauthenticated(&closed.reason),
            close_code::SHUTTING_DOWN | close_code::STOPPED => Self::unavailable("shutting_down", &closed.reason),
            _ => Self::unavailable("connection_lost", &closed.reason),
        }
    }
}

impl From<generation_proto::glob::GlobError> for ApiError {
    fn from(error: generation_proto::glob::GlobError) -> Self {
        Self::invalid(format!("`match`: {error}"))
    }
}

impl From<ReplyError> for ApiError {
    fn from(error: ReplyError) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "protocol", error.to_string())
    }
}

impl From<generation_client::Rejected> for ApiError {
    fn from(error: generation_client::Rejected) -> Self {
        let error = generation_client::Error::from(error);
        let status = match error.code() {
            "condition_failed" => StatusCode::PRECONDITION_FAILED,
            "not_a_number" | "overflow" | "out_of_bounds" | "wrong_type" => StatusCode::CONFLICT,
            "out_of_memory" | "pin_limit" => StatusCode::INSUFFICIENT_STORAGE,
            "key_too_large" | "value_too_large" | "transaction_too_large" => StatusCode::PAYLOAD_TOO_LARGE,
            _ => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.code(), error.to_string())
    }
}

impl From<generation_client::Error> for ApiError {
    fn from(error: generation_client::Error) -> Self {
        let status = match error {
            generation_client::Error::NotSent(_) => StatusCode::SERVICE_UNAVAILABLE,
            generation_client::Error::Rejected(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::GATEWAY_TIMEOUT,
        };
        Self {
            retry_after: error.retry_after(),
            ..Self::new(status, error.code(), error.to_string())
        }
    }
}

impl From<generation_client::ConnectError> for ApiError {
    fn from(error: generation_client::ConnectError) -> Self {
        Self::unavailable(error.code(), error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.status;
        let state = self.state;
        let delay = self.retry_after.unwrap_or_default();
        let denial = self.is_denial().then(|| self.clone());
        let mut response = (status, Json(ErrorBody { error: self })).into_response();
        if let Some(denial) = denial {
            response.extensions_mut().insert(denial);
        }
        let headers = response.headers_mut();
        if state == Outcome::NotSent {
            let seconds = delay.as_millis().div_ceil(1_000).max(1) as u64;
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
