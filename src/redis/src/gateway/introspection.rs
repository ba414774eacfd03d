//! What a core reports about its own clients and commands.

pub(super) mod clients;
pub(super) mod fill;
pub(super) mod monitor;
pub(super) mod slot_stats;

use std::net::SocketAddr;
use std::time::Instant;

use generation_lua::Clock;

use self::monitor::{Monitors, Recorder};
use super::messages::outbox::Outbox;
use crate::command::Command;
use crate::parser::Args;
use crate::shared_state::SharedState;
use crate::usage::Usage;

/// Counts, times and records the commands of one core, for `INFO` and `MONITOR`.
pub(super) struct Introspection {
    /// The commands since the last report to the shared state.
    usage: Usage,
    clock: Clock,
    recorder: Recorder,
    monitors: Monitors,
    started: Instant,
    /// The start in milliseconds since the Unix epoch.
    started_ms: u64,
}

impl Introspection {
    pub(super) fn new(cores: u16, clock: Clock, started: Instant, started_ms: u64) -> Self {
        Self {
            usage: Usage::default(),
            clock,
            recorder: Recorder::new(cores),
            monitors: Monitors::default(),
            started,
            started_ms,
        }
    }

    #[inline]
    pub(super) fn count(&mut self, command: Command) {
        self.usage.count(command);
    }

    /// Notes that a command which started at `since` has been answered.
    #[inline]
    pub(super) fn time(&mut self, command: Command, since: Instant) {
        self.usage
            .time(command, (self.clock)().saturating_duration_since(since));
    }

    pub(super) fn report_usage(&mut self, shared_state: &SharedState) {
        if !self.usage.is_empty() {
            self.usage.report(&mut shared_state.usage());
        }
    }

    /// Whether some monitor wants this core's commands.
    pub(super) fn is_recording(&self) -> bool {
        self.recorder.is_on()
    }

    pub(super) fn record(&mut self, unix_ms: u64, client: (u8, SocketAddr), command: Command, args: Args<'_>) {
        self.recorder.record(unix_ms, client, command, args);
    }

    /// Executes a monitor's request. Returns whether recording has started or stopped.
    pub(super) fn answer(&mut self, request: &[u8], now: Instant, answer: &mut Vec<u8>) -> bool {
        let was_on = self.is_recording();
        self.recorder.answer(request, now, answer);
        was_on != self.is_recording()
    }

    /// Collects commands for this core's monitors. Returns whether its own recording has stopped.
    pub(super) fn tick(&mut self, now: Instant, outbox: &mut Outbox) -> bool {
        let was_on = self.is_recording();
        self.recorder.expire(now);
        self.monitors.collect(outbox);
        was_on != self.is_recording()
    }

    pub(super) const fn monitors(&mut self) -> &mut Monitors {
        &mut self.monitors
    }

    pub(super) fn uptime_s(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started).as_secs()
    }

    pub(super) const fn started_ms(&self) -> u64 {
        self.started_ms
    }
}
