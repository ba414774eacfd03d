//! Decides when this node's report is sent.
//!
//! A member of the controller monitors every node. When a zone is lost, its list of silent nodes changes once for each of them, and each
//! version would go to all the others. So changes of that list are paced by their cost, which delays nothing in a small cluster.
//!
//! Pure: time is an argument.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::report::Report;

/// How often a report is repeated. No change waits longer.
const REPEAT: Duration = Duration::from_millis(500);

/// The pause that each byte sent adds: a rate of 1 MB/s.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(1);

/// See the module.
#[derive(Debug)]
pub(super) struct Pacer {
    sent: Report,
    sent_at: Instant,
    paused_until: Instant,
    /// A change waits for the end of the pause.
    is_waiting: bool,
}

impl Pacer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            sent: Report::default(),
            sent_at: now,
            paused_until: now,
            is_waiting: false,
        }
    }

    /// When a change that was held back is to be offered again.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.is_waiting.then_some(self.paused_until)
    }

    /// The message to send to each of `peers` nodes, if one is due.
    pub(super) fn offer(&mut self, now: Instant, report: Report, peers: usize) -> Option<Bytes> {
        let has_changed = report != self.sent;
        let is_urgent = (report.disk, report.is_stopping) != (self.sent.disk, self.sent.is_stopping);
        let is_repeated = report != Report::default() && now >= self.sent_at + REPEAT;
        self.is_waiting = has_changed && !is_urgent && now < self.paused_until;
        if self.is_waiting || !(has_changed || is_repeated) {
            return None;
        }
        let message = report.encode();
        let bytes = u32::try_from(message.len() * peers).unwrap_or(u32::MAX);
        self.paused_until = now + (PAUSE_PER_BYTE * bytes).min(REPEAT);
        (self.sent, self.sent_at) = (report, now);
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    fn silent(count: u64) -> Report {
        Report {
            silent: (0..count).collect(),
            ..Report::default()
        }
    }

    #[test]
    fn the_loss_of_a_zone_takes_few_reports_and_the_last_is_not_forgotten() {
        let origin = test_origin();
        let ms = Duration::from_millis;
        let mut pacer = Pacer::new(origin);
        let sent = (1..=250).filter_map(|count| pacer.offer(origin + ms(count), silent(count), 700));
        assert!(sent.count() < 10);
        let deadline = pacer.next_deadline().unwrap();
        assert!(deadline <= origin + ms(250) + REPEAT);
        assert_eq!(pacer.offer(deadline, silent(250), 700), Some(silent(250).encode()));
        assert_eq!(pacer.next_deadline(), None);
        let stopping = Report {
            is_stopping: true,
            ..silent(250)
        };
        assert!(pacer.offer(deadline, stopping, 700).is_some());
    }

    #[test]
    fn a_small_cluster_hears_each_change_at_once_and_nothing_of_a_healthy_node() {
        let origin = test_origin();
        let mut pacer = Pacer::new(origin);
        let offers = [(0, 0), (1, 1), (2, 2), (501, 2), (502, 2), (503, 0), (2_000, 0)];
        let sent = offers.map(|(ms, count)| {
            pacer
                .offer(origin + Duration::from_millis(ms), silent(count), 8)
                .is_some()
        });
        assert_eq!(sent, [false, true, true, false, true, true, false]);
    }
}
