//! Reads a request body within the limits on its size, its speed and the memory of all bodies.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout_at};

use crate::budget::{Budget, Upload};
use crate::caller::Caller;
use crate::connection::MIN_PROGRESS_BYTES;
use crate::error::ApiError;
use crate::state::AppState;

/// How long a body waits for memory.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// The most by which a body's memory grows at once, and so is ahead of the bytes that have arrived.
const STEP_BYTES: usize = 1 << 20;

/// A whole body. It counts against the budget until it is dropped.
#[derive(Debug, Default)]
pub(super) struct Received {
    pub(super) bytes: Vec<u8>,
    room: Upload,
}

pub(super) async fn read(
    state: &AppState,
    caller: &Caller,
    headers: &HeaderMap,
    mut body: Body,
) -> Result<Received, ApiError> {
    if headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|coding| coding != "identity")
        || headers.contains_key(header::CONTENT_RANGE)
    {
        let message = "Content-Encoding and Content-Range are not supported; a body is stored whole and as it is";
        return Err(ApiError::invalid(message));
    }
    let (limit, io_timeout) = (state.config().max_body_bytes, state.config().io_timeout);
    let mut received = Received::default();
    let announced = body
        .size_hint()
        .exact()
        .map(|len| usize::try_from(len).unwrap_or(usize::MAX));
    let (budget, longest) = (state.budget(caller), announced.unwrap_or(limit));
    check_length(longest, limit)?;
    let (mut deadline, mut goal) = (Instant::now() + io_timeout, MIN_PROGRESS_BYTES);
    while let Some(frame) = timeout_at(deadline, body.frame())
        .await
        .map_err(|_| too_slow(io_timeout))?
    {
        let frame = frame.map_err(|error| ApiError::invalid(format!("the body cannot be read: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let len = received.bytes.len() + data.len();
        check_length(len, limit)?;
        if len > received.bytes.capacity() {
            let capacity = len.next_power_of_two().min(len + STEP_BYTES).min(longest).max(len);
            received.grow(&budget, capacity).await?;
        }
        received.bytes.extend_from_slice(&data);
        if len >= goal {
            (deadline, goal) = (Instant::now() + io_timeout, len + MIN_PROGRESS_BYTES);
        }
    }
    Ok(received)
}

/// Refuses a body on a route that would ignore it.
pub(super) async fn expect_none(
    state: &AppState,
    caller: &Caller,
    headers: &HeaderMap,
    body: Body,
) -> Result<(), ApiError> {
    if body.is_end_stream() || read(state, caller, headers, body).await?.bytes.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(
        "this route takes no body; its arguments are query parameters",
    ))
}

impl Received {
    async fn grow(&mut self, budget: &Budget, capacity: usize) -> Result<(), ApiError> {
        let added = capacity - self.bytes.capacity();
        self.room.grow(budget, added, Instant::now() + MEMORY_WAIT).await?;
        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }
}

fn check_length(len: usize, limit: usize) -> Result<(), ApiError> {
    if len <= limit {
        return Ok(());
    }
    let message = format!("the body has more than {limit} bytes (`http.max_body`)");
    Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message))
}

fn too_slow(io_timeout: Duration) -> ApiError {
    let message = format!("less than 256 KiB of the body arrived in {io_timeout:?} (`http.io_timeout`)");
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "body_timeout", message)
}
