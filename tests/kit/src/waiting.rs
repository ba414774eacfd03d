//! Waiting for conditions.

use std::time::{Duration, Instant};

/// How long a test waits for something that must happen, even on a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Polls until the condition holds, and panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    assert!(comes_true(condition), "timed out waiting for: {what}");
}

/// Polls until the condition holds, for at most [`WAIT_TIMEOUT`].
pub(crate) fn comes_true(mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let start = Instant::now();
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        // Many conditions start a process. Pausing for as long as that took leaves the CPU to the nodes.
        std::thread::sleep(start.elapsed().clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
    }
}
