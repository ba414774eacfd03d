//! The CPU time and the age of this process.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns a function that reads both. The age counts from the first call of this one.
pub(crate) fn clock() -> fn() -> [Duration; 2] {
    LazyLock::force(&START);
    || {
        let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
        [cpu.unwrap_or_default(), START.elapsed()]
    }
}
