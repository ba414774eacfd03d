//! The audit log: events of the target `audit`. Text is cut here, and the log escapes it.
//!
//! Refusals, flushes and administrative requests have separate rate limits, so that a flood of refusals cannot hide a change.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_access::messages::Source;
use generation_env::types::stats::NodeStats;

/// Events of each kind that one core logs in a window.
const WINDOW: Duration = Duration::from_secs(1);
const REFUSALS: u32 = 20;
const CHANGES: u32 = 100;

/// The longest text of an event.
const MAX_TEXT_BYTES: usize = 4096;

/// An identity and its address.
type Who<'a> = (&'a str, SocketAddr);

/// The rate limits of one core.
#[derive(Debug, Default)]
pub(super) struct Audit {
    refusals: Limit,
    changes: Limit,
    flushes: Limit,
}

#[derive(Debug, Default)]
struct Limit {
    since: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl Audit {
    /// Logs a refused connection or request.
    pub(super) fn refusal(
        &mut self,
        now: Option<Instant>,
        who: Who<'_>,
        operation: &str,
        reason: &str,
        stats: &mut NodeStats,
    ) {
        if self.refusals.take(now, REFUSALS, stats) {
            let (identity, address) = who;
            tracing::warn!(target: "audit", identity, %address, operation, reason = cut(reason), "access denied");
        }
    }

    /// Logs a refused peer. It is no warning, because a removed node goes on dialling until it is stopped.
    pub(super) fn peer_refusal(
        &mut self,
        now: Option<Instant>,
        address: Option<SocketAddr>,
        reason: &str,
        stats: &mut NodeStats,
    ) {
        if self.refusals.take(now, REFUSALS, stats) {
            let address = address.map(tracing::field::display);
            tracing::info!(target: "audit", address, reason = cut(reason), "peer connection refused");
        }
    }

    /// Logs an administrative request that is about to be executed.
    pub(super) fn change(
        &mut self,
        now: Option<Instant>,
        who: Who<'_>,
        operation: &str,
        detail: &str,
        stats: &mut NodeStats,
    ) {
        if self.changes.take(now, CHANGES, stats) {
            let (identity, address) = who;
            tracing::info!(target: "audit", identity, %address, operation, detail = cut(detail), "administrative request");
        }
    }

    /// Logs a flush that is about to be executed. It is a warning, so that a log which hides the others still says who has emptied a database.
    pub(super) fn flush(
        &mut self,
        now: Option<Instant>,
        who: Who<'_>,
        operation: &str,
        detail: &str,
        stats: &mut NodeStats,
    ) {
        if self.flushes.take(now, REFUSALS, stats) {
            let (identity, address) = who;
            tracing::warn!(target: "audit", identity, %address, operation, detail, "deleting all keys");
        }
    }

    /// Reports what was suppressed in a window that has ended.
    pub(super) fn tick(&mut self, now: Option<Instant>) {
        self.refusals.roll(now);
        self.changes.roll(now);
        self.flushes.roll(now);
    }
}

/// Logs that the node enforces another policy.
pub(super) fn enforcing(version: u64, source: Source, changes: &[String]) {
    let changes = changes.join("; ");
    tracing::info!(target: "audit", version, ?source, changes = cut(&changes), "enforcing an access policy");
}

impl Limit {
    fn take(&mut self, now: Option<Instant>, most: u32, stats: &mut NodeStats) -> bool {
        self.roll(now);
        self.since = self.since.or(now);
        let has_room = self.logged < most;
        self.logged += u32::from(has_room);
        self.suppressed += u64::from(!has_room);
        stats.audit_suppressed += u64::from(!has_room);
        has_room
    }

    fn roll(&mut self, now: Option<Instant>) {
        if now.zip(self.since).is_some_and(|(now, since)| now >= since + WINDOW) {
            let Self { suppressed, .. } = std::mem::take(self);
            if suppressed > 0 {
                tracing::warn!(target: "audit", suppressed, "audit events were suppressed by the rate limit");
            }
        }
    }
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}
