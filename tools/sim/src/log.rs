//! What the nodes of a run log, each line behind the simulated time and the node that wrote it. Logging changes nothing of a run.

use std::cell::Cell;
use std::fmt;
use std::time::Duration;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::prelude::*;

thread_local! {
    /// Simulated time of the run on this thread.
    pub(crate) static ELAPSED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The node whose task was polled last, by number.
    pub(crate) static NODE: Cell<usize> = const { Cell::new(0) };
}

struct Stamp;

impl FormatTime for Stamp {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        write!(out, "{:10.6} s, node {}:", ELAPSED.get().as_secs_f64(), NODE.get())
    }
}

/// Calls `run`, and prints what is logged meanwhile and passes `filter` to standard output.
pub fn logged<T>(filter: Targets, run: impl FnOnce() -> T) -> T {
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(Stamp);
    let _logging = tracing_subscriber::registry().with(lines).with(filter).set_default();
    ELAPSED.set(Duration::ZERO);
    run()
}
