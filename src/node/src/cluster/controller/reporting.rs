//! Decides when this node's [`Report`] is sent, and keeps the latest report of every other node.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_env::CoreId;
use generation_env::types::gossip::LeaderHint;
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_raft::joining::LAG;
use generation_raft::replica::Replica;
use generation_raft::shards::Shards;

use super::report::{Led, Report};

/// Interval at which an unchanged report is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Age at which the planner ignores a report.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The cores' input to this node's report, and the report that was sent last.
#[derive(Debug)]
pub(super) struct Reporter {
    /// The shards that this node leads.
    pub(super) led: RefCell<Vec<Led>>,
    /// The journal of one of this node's cores has failed.
    pub(super) has_failed: Cell<bool>,
    last_sent: RefCell<(Instant, Report)>,
}

impl Reporter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            led: RefCell::default(),
            has_failed: Cell::new(false),
            last_sent: RefCell::new((now, Report::default())),
        }
    }

    pub(super) fn led(&self) -> Ref<'_, Vec<Led>> {
        self.led.borrow()
    }

    /// The encoded report, if it is to be sent: it is urgent, has changed, or is due to be repeated.
    pub(super) fn take_due(&self, now: Instant, report: Report, is_urgent: bool) -> Option<Bytes> {
        let (sent_at, sent) = &mut *self.last_sent.borrow_mut();
        if !is_urgent && *sent == report && now.saturating_duration_since(*sent_at) < REPEAT_INTERVAL {
            return None;
        }
        (*sent_at, *sent) = (now, report);
        Some(sent.encode())
    }
}

/// The latest report of each other node.
#[derive(Debug, Default)]
pub(super) struct PeerReports {
    /// With the time of arrival.
    by_node: RefCell<BTreeMap<u64, (Instant, Report)>>,
    /// Leader hints may have changed since they were last taken.
    has_new_hints: Cell<bool>,
}

impl PeerReports {
    /// The newest version of the records that any node has reported.
    pub(super) fn newest_records(&self) -> u64 {
        self.by_node
            .borrow()
            .values()
            .map(|(_, report)| report.records)
            .max()
            .unwrap_or(0)
    }

    /// The nodes that have reported records newer than `version`.
    pub(super) fn nodes_ahead_of(&self, version: u64) -> Vec<u64> {
        let by_node = self.by_node.borrow();
        let ahead = by_node.iter().filter(|(_, (_, report))| report.records > version);
        ahead.map(|(node, _)| *node).collect()
    }

    /// Visits the reports that are recent enough to plan with, by ascending node.
    pub(super) fn for_each_recent(&self, now: Instant, mut visit: impl FnMut(u64, &Report)) {
        for (node, (at, report)) in &*self.by_node.borrow() {
            if now.saturating_duration_since(*at) < MAX_AGE {
                visit(*node, report);
            }
        }
    }

    pub(super) fn note_new_hints(&self) {
        self.has_new_hints.set(true);
    }

    pub(super) fn insert(&self, node: u64, report: Report, at: Instant) {
        self.by_node.borrow_mut().insert(node, (at, report));
        self.note_new_hints();
    }

    /// Forgets all nodes but these, which are in ascending order.
    pub(super) fn retain(&self, nodes: &[u64]) {
        self.by_node
            .borrow_mut()
            .retain(|node, _| nodes.binary_search(node).is_ok());
        self.note_new_hints();
    }

    /// The shards' leaders according to the reports, if those may have changed since the last call.
    pub(super) fn take_hints(&self) -> Option<Vec<(LeaderHint, PeerId)>> {
        if !self.has_new_hints.take() {
            return None;
        }
        let by_node = self.by_node.borrow();
        let hints = by_node.iter().flat_map(|(&node, (_, report))| {
            let shards = report.led.iter().filter(|led| led.shard != CONTROLLER);
            shards.map(move |led| (led.hint(), PeerId { node, core: led.core }))
        });
        Some(hints.collect())
    }
}

/// The leader's report of a shard, without its size and load.
pub(crate) fn led_by(shards: &Shards, shard: u16, core: CoreId, replica: &Replica) -> Led {
    let members = replica.members();
    let (voting, learning): (Vec<_>, Vec<_>) = members.all.iter().partition(|(id, _)| members.voters.contains(id));
    let voters: BTreeSet<u64> = voting.into_iter().map(|(_, place)| place.node).collect();
    let learning = learning.into_iter().filter(|(_, place)| !voters.contains(&place.node));
    let learners = learning
        .map(|(id, place)| (place.node, rounded_lag(replica.lag(*id))))
        .collect();
    Led {
        shard,
        core,
        epoch: replica.config().machine.epoch,
        term: replica.term(),
        record: shards.record_version(shard),
        bytes: 0,
        load: None,
        changing: members.changing || shards.is_changing(shard),
        learners,
        voters,
        votes: replica.machine().with(|machine| machine.shard().votes().collect()),
    }
}

/// A lag in log entries, rounded down to one digit so that the report does not change with every write. 0 if it allows promotion.
fn rounded_lag(lag: u64) -> u64 {
    if lag <= LAG {
        return 0;
    }
    let unit = 10_u64.pow(lag.ilog10());
    lag / unit * unit
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    fn report(records: u64) -> Report {
        Report {
            records,
            ..Report::default()
        }
    }

    #[test]
    fn a_report_is_sent_when_it_changes_is_urgent_or_is_due_again() {
        let now = test_origin();
        let reporter = Reporter::new(now);
        let sent = |at, is_urgent| reporter.take_due(at, report(1), is_urgent).and_then(Report::decode);
        assert_eq!(sent(now, false), Some(report(1)));
        assert_eq!(sent(now + REPEAT_INTERVAL / 2, false), None);
        assert!(sent(now + REPEAT_INTERVAL, false).is_some());
        assert!(sent(now + REPEAT_INTERVAL, true).is_some());
    }

    #[test]
    fn an_old_report_announces_records_but_is_not_planned_with() {
        let reports = PeerReports::default();
        let now = test_origin();
        reports.insert(2, report(9), now);
        reports.insert(3, report(4), now + MAX_AGE);
        let mut recent = Vec::new();
        reports.for_each_recent(now + MAX_AGE, |node, _| recent.push(node));
        assert_eq!(
            (recent, reports.nodes_ahead_of(4), reports.newest_records()),
            (vec![3], vec![2], 9)
        );
        assert!(reports.take_hints().is_some() && reports.take_hints().is_none());
        reports.retain(&[3]);
        assert_eq!(reports.newest_records(), 4);
        assert!(reports.take_hints().is_some());
    }

    #[test]
    fn a_lag_is_rounded_to_one_digit() {
        for (lag, rounded) in [(0, 0), (LAG, 0), (LAG + 1, 60), (99, 90), (100, 100), (12_345, 10_000)] {
            assert_eq!(rounded_lag(lag), rounded, "{lag}");
        }
        assert_eq!(rounded_lag(u64::MAX), 10_u64.pow(19));
    }
}
