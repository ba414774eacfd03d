//! Reads a request body within the limits on its size, its speed, the memory of all bodies and the free memory of the node.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout_at};

use crate::admission::{admit, upload_limit};
use crate::budget::{Budget, SMALL_BYTES, Upload};
use crate::caller::Caller;
use crate::connection::MIN_PROGRESS_BYTES;
use crate::error::ApiError;
use crate::state::AppState;

/// How long a body waits for memory.
pub(super) const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// The most by which a body's room grows at once, and so is ahead of the bytes that have arrived.
const STEP_BYTES: usize = 1 << 20;

/// The room that a body needs before it is read, while the node has many connections for its free memory.
const FIRST_STEP_BYTES: usize = 64 << 10;

/// A whole body. It counts against the budget until it is dropped.
#[derive(Debug, Default)]
pub(super) struct Received {
    pub(super) bytes: Vec<u8>,
    room: Upload,
    /// The bytes that `room` was asked for.
    room_bytes: usize,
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
    let limit = state.config().max_body_bytes;
    let io_timeout = state.config().io_timeout;
    let mut received = Received::default();
    let announced = body
        .size_hint()
        .exact()
        .map(|len| usize::try_from(len).unwrap_or(usize::MAX));
    let budget = state.budget(caller);
    let longest = announced.unwrap_or(limit);
    check_length(longest, limit)?;
    admit(state, announced.unwrap_or(0), 0, Instant::now() + MEMORY_WAIT).await?;
    if state.is_crowded() {
        // A body that has not begun waits in the kernel.
        let first_bytes = announced.unwrap_or(0).min(FIRST_STEP_BYTES);
        received.make_room(state, &budget, first_bytes, 0).await?;
        received.bytes.reserve_exact(first_bytes);
    }
    let mut deadline = Instant::now() + io_timeout;
    let mut goal = MIN_PROGRESS_BYTES;
    while let Some(frame) = timeout_at(deadline, body.frame())
        .await
        .map_err(|_| too_slow(io_timeout))?
    {
        let frame = frame.map_err(|error| ApiError::invalid(format!("the body cannot be read: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let len = received.bytes.len() + data.len();
        check_length(len, limit)?;
        if len > received.room_bytes {
            let size_bytes = len.next_power_of_two().min(len + STEP_BYTES).min(longest).max(len);
            received
                .make_room(state, &budget, size_bytes, received.bytes.len())
                .await?;
            // Each move of a long body leaves a copy with the allocator. Pages that are not written yet take no memory.
            let capacity = if len > STEP_BYTES { longest } else { size_bytes };
            received.bytes.reserve_exact(capacity - received.bytes.len());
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
    /// Counts the request as `size_bytes` from here on, of which it has `held_bytes`. It waits for the node's memory and the budget.
    pub(super) async fn make_room(
        &mut self,
        state: &AppState,
        budget: &Budget,
        size_bytes: usize,
        held_bytes: usize,
    ) -> Result<(), ApiError> {
        if size_bytes <= self.room_bytes.max(SMALL_BYTES - 1) {
            return Ok(());
        }
        // A request that can never fit must not take the room of others first.
        admit(state, size_bytes, held_bytes, Instant::now() + MEMORY_WAIT).await?;
        let budget = budget.within(upload_limit(state.backend().free_memory()));
        self.room
            .grow(&budget, size_bytes - self.room_bytes, Instant::now() + MEMORY_WAIT)
            .await?;
        self.room_bytes = size_bytes;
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
