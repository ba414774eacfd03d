//! The audit log: events of the target `audit`. Text is cut here, and the log escapes it.
//!
//! Refusals, flushes, deletions by prefix and administrative requests have separate rate limits, so that a flood of one
//! kind cannot hide another. Refusals that are retried until a node has joined are logged once, and their repeats as a count.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use generation_access::messages::Source;
use generation_env::types::stats::NodeStats;

/// Events of each kind that one core logs in a window.
const WINDOW: Duration = Duration::from_secs(1);
const REFUSALS: u32 = 20;
const CHANGES: u32 = 100;

/// For how long the repeats of a refusal are counted before they are logged.
const REPEAT_WINDOW: Duration = Duration::from_mins(1);
/// Different refusals whose repeats one core counts at a time. Further ones are logged each time, within the rate
/// limit.
const MAX_REPEATED: usize = 64;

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
    prefix_deletions: Limit,
    /// By identity and detail: the cursor at which a deletion by prefix was logged in the current window.
    deletions: BTreeMap<(String, String), u64>,
    repeats: Repeats,
}

/// By host and reason: when a refusal was logged, and how often it has been repeated since.
#[derive(Debug, Default)]
struct Repeats(BTreeMap<(Option<IpAddr>, String), (Instant, u64)>);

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

    /// Logs a client that is refused only until the node has the cluster's policy.
    pub(super) fn early_refusal(
        &mut self,
        now: Option<Instant>,
        address: SocketAddr,
        reason: &str,
        stats: &mut NodeStats,
    ) {
        if !self.repeats.count(now, Some(address), reason) {
            self.refusal(now, ("unknown", address), "connect", reason, stats);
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
        if !self.repeats.count(now, address, reason) && self.refusals.take(now, REFUSALS, stats) {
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

    /// Logs the step at `cursor` of a deletion by prefix, unless it continues one that this window has logged for the shard. It is a warning,
    /// as a flush is.
    pub(super) fn prefix_deletion(
        &mut self,
        now: Option<Instant>,
        who: Who<'_>,
        (detail, cursor): (&str, u64),
        stats: &mut NodeStats,
    ) {
        let (identity, address) = who;
        self.roll_deletions(now);
        let deletion = (identity.to_owned(), detail.to_owned());
        if self.deletions.get(&deletion).is_some_and(|first| *first < cursor) {
            return;
        }
        if self.prefix_deletions.take(now, CHANGES, stats) {
            self.deletions.insert(deletion, cursor);
            tracing::warn!(target: "audit", identity, %address, operation = "DeletePrefix", detail, "deleting keys by prefix");
        }
    }

    fn roll_deletions(&mut self, now: Option<Instant>) {
        self.prefix_deletions.roll(now);
        if self.prefix_deletions.logged == 0 {
            self.deletions.clear();
        }
    }

    /// Reports what was suppressed in a window that has ended.
    pub(super) fn tick(&mut self, now: Option<Instant>) {
        self.refusals.roll(now);
        self.changes.roll(now);
        self.flushes.roll(now);
        self.roll_deletions(now);
        self.repeats.roll(now);
    }
}

/// Logs that the node enforces another policy.
pub(super) fn enforcing(version: u64, source: Source, changes: &[String]) {
    let changes = changes.join("; ");
    tracing::info!(target: "audit", version, ?source, changes = cut(&changes), "enforcing an access policy");
}

impl Repeats {
    /// Notes a refusal, and returns whether it is a repeat.
    fn count(&mut self, now: Option<Instant>, address: Option<SocketAddr>, reason: &str) -> bool {
        let key = (address.map(|address| address.ip()), cut(reason).to_owned());
        if let Some((_, repeats)) = self.0.get_mut(&key) {
            *repeats += 1;
            return true;
        }
        if let Some(now) = now.filter(|_| self.0.len() < MAX_REPEATED) {
            self.0.insert(key, (now, 0));
        }
        false
    }

    /// Logs the counts of the windows that have ended, and forgets the refusals that were not repeated in theirs.
    fn roll(&mut self, now: Option<Instant>) {
        let Some(now) = now else { return };
        self.0.retain(|(host, reason), (since, repeats)| {
            if now < *since + REPEAT_WINDOW {
                return true;
            }
            let host = host.map(tracing::field::display);
            let times = std::mem::take(repeats);
            if times > 0 {
                tracing::info!(target: "audit", host, reason = reason.as_str(), times, "a refusal was repeated");
            }
            *since = now;
            times > 0
        });
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_by_prefix_is_logged_at_its_first_step_wherever_that_starts() {
        let now = generation_env::types::time::test_origin();
        let who = ("app", SocketAddr::from(([127, 0, 0, 1], 1)));
        let mut audit = Audit::default();
        let logged = [("a", 70), ("a", 90), ("b", 90), ("a", 70)].map(|step| {
            audit.prefix_deletion(Some(now), who, step, &mut NodeStats::default());
            audit.prefix_deletions.logged
        });
        assert_eq!(logged, [1, 1, 2, 3]);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an Instant can be had in no other way")]
    fn a_refusal_that_goes_on_is_logged_once_and_then_counted() {
        let start = Instant::now();
        let mut audit = Audit::default();
        let mut stats = NodeStats::default();
        let mut refuse = |audit: &mut Audit, now, host, port| {
            let address = SocketAddr::from(([127, 0, 0, host], port));
            let before = audit.refusals.logged;
            audit.early_refusal(Some(now), address, "no policy", &mut stats);
            audit.peer_refusal(Some(now), Some(address), "no peer", &mut stats);
            audit.refusals.logged - before
        };
        assert_eq!([1, 2, 3].map(|port| refuse(&mut audit, start, 1, port)), [2, 0, 0]);
        assert_eq!(refuse(&mut audit, start, 2, 1), 2);

        let later = start + REPEAT_WINDOW;
        audit.tick(Some(later));
        assert_eq!([1, 2].map(|host| refuse(&mut audit, later, host, 1)), [0, 2]);
        for host in 3..=u8::MAX {
            refuse(&mut audit, later, host, 1);
        }
        assert_eq!(audit.repeats.0.len(), MAX_REPEATED);
    }
}
