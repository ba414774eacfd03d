//! Reads a request body within the limits on its size, its speed and the memory of all bodies.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout_at};

use crate::budget::{Charge, SMALL_BYTES};
use crate::connection::MIN_PROGRESS_BYTES;
use crate::error::ApiError;
use crate::state::AppState;

/// How long a body waits for memory.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// A whole body. It counts against the budget until it is dropped.
#[derive(Debug, Default)]
pub(super) struct Received {
    pub(super) bytes: Vec<u8>,
    charges: Vec<Charge>,
}

pub(super) async fn read(state: &AppState, headers: &HeaderMap, mut body: Body) -> Result<Received, ApiError> {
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
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    received.grow(state, announced).await?;
    let (mut deadline, mut goal) = (Instant::now() + io_timeout, MIN_PROGRESS_BYTES);
    while let Some(frame) = timeout_at(deadline, body.frame())
        .await
        .map_err(|_| too_slow(io_timeout))?
    {
        let frame = frame.map_err(|error| ApiError::invalid(format!("the body cannot be read: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let len = received.bytes.len() + data.len();
        if len > received.bytes.capacity() {
            received
                .grow(state, len.next_power_of_two().min(limit).max(len))
                .await?;
        }
        received.bytes.extend_from_slice(&data);
        if len >= goal {
            (deadline, goal) = (Instant::now() + io_timeout, len + MIN_PROGRESS_BYTES);
        }
    }
    Ok(received)
}

/// Refuses a body on a route that would ignore it.
pub(super) async fn expect_none(state: &AppState, headers: &HeaderMap, body: Body) -> Result<(), ApiError> {
    if body.is_end_stream() || read(state, headers, body).await?.bytes.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(
        "this route takes no body; its arguments are query parameters",
    ))
}

impl Received {
    async fn grow(&mut self, state: &AppState, capacity: usize) -> Result<(), ApiError> {
        let limit = state.config().max_body_bytes;
        if capacity > limit {
            let message = format!("the body has more than {limit} bytes (`http.max_body`)");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message));
        }
        let added = capacity - self.bytes.capacity();
        if added >= SMALL_BYTES {
            self.charges
                .push(state.budget().reserve(added, Instant::now() + MEMORY_WAIT).await?);
        }
        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }
}

fn too_slow(io_timeout: Duration) -> ApiError {
    let message = format!("less than 256 KiB of the body arrived in {io_timeout:?} (`http.io_timeout`)");
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "body_timeout", message)
}
