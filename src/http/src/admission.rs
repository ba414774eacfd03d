//! Admits long request bodies by the memory that the node has free, before they are read and again before they are parsed.

use http::StatusCode;
use tokio::time::{Instant, timeout_at};

use crate::backend::FreeMemory;
use crate::error::ApiError;
use crate::state::AppState;

/// The copies of a body that its node may hold at once: as it has arrived or was parsed, in a request, and in the store.
const COPIES: usize = 3;

/// A body up to this size is always admitted.
const SHORT_BYTES: usize = 1 << 20;

/// What all uploads together may hold however little is free.
const LEAST_UPLOAD_BYTES: usize = 4 << 20;

/// The bytes of bodies in transit up to which uploads take more. Their copies then fit half of what is free.
pub(crate) fn upload_limit(memory: FreeMemory) -> usize {
    (memory.free_bytes / 2 / COPIES).max(LEAST_UPLOAD_BYTES)
}

/// Waits until the node has memory for a request of `size_bytes`, of which it has `held_bytes` already, or fails at the deadline.
pub(crate) async fn admit(
    state: &AppState,
    size_bytes: usize,
    held_bytes: usize,
    deadline: Instant,
) -> Result<(), ApiError> {
    if size_bytes <= SHORT_BYTES {
        return Ok(());
    }
    let needed_bytes = size_bytes.saturating_mul(COPIES).saturating_sub(held_bytes);
    loop {
        let reading = state.next_reading();
        let FreeMemory {
            free_bytes,
            possible_bytes,
        } = state.backend().free_memory();
        if needed_bytes <= free_bytes {
            return Ok(());
        }
        let message = |has: &str, bytes: usize, advice: &str| {
            format!(
                "the request needs {needed_bytes} bytes of memory, and the node {has} {bytes}: {advice}, or raise `memory.limit`"
            )
        };
        if needed_bytes > possible_bytes {
            let message = message("can free at most", possible_bytes.max(free_bytes), "split it");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message));
        }
        state.backend().want_memory(needed_bytes);
        if deadline <= Instant::now() {
            return Err(ApiError::unavailable(
                "busy",
                message("has", free_bytes, "retry later, split it"),
            ));
        }
        // The deadline leaves it one more look.
        let _ = timeout_at(deadline, reading).await;
    }
}
