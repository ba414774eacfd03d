//! Fetches newer records from other nodes: soon after one announces them, and otherwise periodically.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_env::types::ids::PeerId;
use generation_env::types::peers::PeerNode;
use generation_env::types::view::{CONTROLLER, Views};
use generation_peers::{Kind, Peers};
use generation_placement::cluster::Cluster;
use generation_placement::cluster::acceptance::{Refusal, Source};
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::records::RecordStore;
use super::roster::Roster;
use super::{PEER_TIMEOUT, TICK_INTERVAL};

/// Interval between pulls while no newer records are announced.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum interval, per node of the cluster. It bounds the rate of all nodes' pulls together.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(1);

/// The most nodes outside the controller that one pull asks. Without a bound, every node would connect to every other while the
/// controller's members are unreachable.
const MAX_NON_MEMBERS: usize = 4;

/// Attempts to fetch the records of a stranger that has dialled.
const STRANGER_ATTEMPTS: usize = 5;

/// When to pull, and from which nodes outside the controller.
#[derive(Debug)]
struct PullSchedule {
    last_pull_at: Cell<Instant>,
    /// The newest announced version that no node could supply. It may be that of another cluster.
    unavailable: Cell<u64>,
    /// Turns taken by non-members. Each pull goes on where the last one ended.
    turns: Cell<usize>,
    /// Non-members that have answered in a row without newer records.
    empty_answers: Cell<usize>,
}

impl PullSchedule {
    const fn new(now: Instant) -> Self {
        Self {
            last_pull_at: Cell::new(now),
            unavailable: Cell::new(0),
            turns: Cell::new(0),
            empty_answers: Cell::new(0),
        }
    }

    fn is_behind(&self, own: u64, announced: u64) -> bool {
        announced > own.max(self.unavailable.get())
    }

    fn reset(&self) {
        self.unavailable.set(0);
    }

    fn note_announced(&self, newest: u64) {
        if newest < self.unavailable.get() {
            self.reset();
        }
    }

    fn mark_unavailable(&self, version: u64) {
        self.unavailable.set(version);
    }

    /// The non-members for node `own` to ask next: those that are known to be `ahead`, and then the others in turn.
    fn next_non_members(&self, own: u64, mut nodes: Vec<u64>, ahead: &[u64]) -> Vec<u64> {
        let first = (own as usize).wrapping_add(self.turns.get()) % nodes.len().max(1);
        nodes.rotate_left(first);
        nodes.sort_by_key(|node| !ahead.contains(node));
        nodes.truncate(MAX_NON_MEMBERS);
        self.turns.set(self.turns.get().wrapping_add(nodes.len()));
        nodes
    }

    /// Notes that the members, and `asked` of `all` non-members in a row, had nothing newer. Gives `version` up once that is all.
    fn note_empty(&self, version: u64, asked: usize, all: usize) {
        if asked >= all {
            self.mark_unavailable(version);
        } else {
            self.empty_answers.set(asked);
        }
    }

    /// Starts a pull if one is due in a cluster of so many nodes. Returns whether it did.
    fn begin(&self, now: Instant, nodes: usize, is_behind: bool) -> bool {
        let elapsed = now.saturating_duration_since(self.last_pull_at.get());
        let is_due = elapsed >= INTERVAL_PER_NODE * nodes as u32 && (is_behind || elapsed >= IDLE_INTERVAL);
        if is_due {
            self.last_pull_at.set(now);
        }
        is_due
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Puller {
    own: u64,
    peers: Peers,
    views: Views,
    roster: Roster,
    schedule: PullSchedule,
}

impl Puller {
    pub(super) fn new(own: u64, peers: Peers, views: Views, now: Instant) -> Self {
        Self {
            own,
            peers,
            roster: Roster::new(own, views.clone()),
            views,
            schedule: PullSchedule::new(now),
        }
    }

    /// Whether `announced` is newer than version `own`, and may be available.
    pub(super) fn is_behind(&self, own: u64, announced: u64) -> bool {
        self.schedule.is_behind(own, announced)
    }

    /// Forgets the unavailable version, after the records were replaced by another history.
    pub(super) fn reset(&self) {
        self.schedule.reset();
    }

    /// Forgets the unavailable version once it is above the `newest` announced one, because it would hide all announcements below it.
    pub(super) fn note_announced(&self, newest: u64) {
        self.schedule.note_announced(newest);
    }

    /// Fetches all records of a node.
    pub(super) async fn fetch_records(&self, node: u64) -> Option<Cluster> {
        let to = PeerId { node, core: 0 };
        let deadline = (CoreInstant::now() + PEER_TIMEOUT).get();
        let call = self
            .peers
            .call(to, CONTROLLER, Kind::Records.code(), Bytes::new(), deadline);
        let mut records = Cluster::new();
        records.apply_delta(&call.await.ok()?).ok()?;
        Some(records)
    }

    /// Makes a stranger a peer of this core for as long as it takes to fetch its records.
    pub(super) async fn fetch_from_stranger(&self, stranger: PeerNode) -> Option<Cluster> {
        let members = || self.views.with(|view| view.others(self.own));
        let node = stranger.id;
        let mut nodes = members();
        if nodes.iter().any(|member| member.id == node) {
            return None;
        }
        nodes.push(stranger);
        self.peers.set_nodes(&nodes);
        let mut records = None;
        for _ in 0..STRANGER_ATTEMPTS {
            records = self.fetch_records(node).await;
            if records.is_some() {
                break;
            }
            Runtime::sleep(TICK_INTERVAL).await;
        }
        self.peers.set_nodes(&members());
        records
    }

    /// Fetches newer records if a pull is due. It asks the controller's members first and then a few other nodes, because every member that
    /// this node knows may have been replaced while it was down.
    /// `newest` is the newest announced version, and `newer` are the nodes that have reported one above this node's.
    pub(super) async fn pull_if_due(&self, store: &RecordStore, newest: u64, newer: &[u64], now: Instant) {
        let version = store.version();
        let is_behind = self.schedule.is_behind(version, newest);
        if !self
            .schedule
            .begin(now, self.views.with(|view| view.members.len()), is_behind)
        {
            return;
        }
        let mut members = self.roster.others_in_controller();
        if !members.is_empty() {
            // Spreads the pulls over the members.
            let first = self.own % members.len() as u64;
            members.rotate_left(first as usize);
        }
        let mut others = self.roster.others();
        others.retain(|node| !members.contains(node));
        let non_members = others.len();
        others.retain(|node| self.peers.is_alive(*node));
        let mut all_answered = others.len() == non_members;
        let others = self.schedule.next_non_members(self.own, others, newer);
        let empty_answers = self.schedule.empty_answers.take();
        let deadline = now + PEER_TIMEOUT;
        for node in members.iter().chain(&others).copied() {
            if !self.peers.is_alive(node) || CoreInstant::now().get() >= deadline {
                all_answered = false;
                continue;
            }
            let to = PeerId { node, core: 0 };
            let payload = Bytes::copy_from_slice(&version.to_le_bytes());
            let Ok(records) = self
                .peers
                .call(to, CONTROLLER, Kind::Records.code(), payload, deadline)
                .await
            else {
                all_answered = false;
                continue;
            };
            let extended = store.get().with_delta(&records);
            match extended.map(|(offered, _)| store.offer(&offered, Source::Member)) {
                Ok(Ok(()) | Err(Refusal::NotNewer)) => {
                    // Only a member's empty answer ends the pull: a non-member may be as far behind as this node.
                    if store.version() > version || members.contains(&node) && !is_behind {
                        return;
                    }
                }
                Ok(Err(error)) => tracing::error!(node, %error, "refusing cluster metadata from a peer"),
                Err(error) => tracing::error!(node, %error, "cannot decode cluster metadata from a peer"),
            }
        }
        if all_answered {
            self.schedule
                .note_empty(newest, empty_answers + others.len(), non_members);
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_node_that_is_behind_pulls_at_a_rate_bounded_by_the_cluster_size() {
        let at = {
            let start = test_origin();
            move |ms| start + Duration::from_millis(ms)
        };
        let pulls = PullSchedule::new(at(0));
        assert_eq!(
            [49, 50, 99].map(|ms| pulls.begin(at(ms), 50, true)),
            [false, true, false]
        );
        assert_eq!([2049, 2050].map(|ms| pulls.begin(at(ms), 50, false)), [false, true]);
    }

    #[test]
    fn a_pull_asks_few_non_members_and_reaches_all_in_turn() {
        let pulls = PullSchedule::new(test_origin());
        let nodes: Vec<u64> = (1..=1000).collect();
        let mut asked = Vec::new();
        for _ in 0..1000 / MAX_NON_MEMBERS {
            let next = pulls.next_non_members(17, nodes.clone(), &[]);
            assert_eq!(next.len(), MAX_NON_MEMBERS);
            asked.extend(next);
        }
        asked.sort_unstable();
        assert_eq!(asked, nodes);
        assert_eq!(pulls.next_non_members(17, nodes, &[600])[0], 600);
        assert!(pulls.next_non_members(17, Vec::new(), &[]).is_empty());
    }

    #[test]
    fn an_unavailable_version_is_not_chased() {
        let pulls = PullSchedule::new(test_origin());
        assert!(pulls.is_behind(3, 9) && !pulls.is_behind(9, 9));
        pulls.note_empty(9, 4, 5);
        assert!(pulls.is_behind(3, 9));
        pulls.note_empty(9, 5, 5);
        assert!(!pulls.is_behind(3, 9) && pulls.is_behind(3, 10));
        pulls.reset();
        assert!(pulls.is_behind(3, 9));
    }

    #[test]
    fn an_unavailable_version_hides_lower_ones_only_while_it_is_announced() {
        let pulls = PullSchedule::new(test_origin());
        pulls.note_empty(900, 5, 5);
        pulls.note_announced(900);
        assert!(!pulls.is_behind(3, 900));
        pulls.note_announced(5);
        assert!(pulls.is_behind(3, 5));
    }
}
