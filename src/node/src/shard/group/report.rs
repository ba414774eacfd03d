//! What a group shows of itself: the leader's report to the controller, its entry in the cluster map, and counters.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::fitness::DiskFault;
use generation_env::types::stats;
use generation_proto::map::{Replica as MapReplica, Shard as MapShard};

use super::{Group, Replica};
use crate::cluster::affinity::Role;
use crate::cluster::controller::led_by;
use crate::cluster::controller::report::Led;

/// For how long a leader has had no acknowledgement from a majority.
#[derive(Debug, Default)]
pub(super) struct QuorumLoss {
    since: Option<Instant>,
    /// As of the last observation.
    duration: Duration,
}

impl QuorumLoss {
    fn observe(&mut self, now: Instant, is_lost: bool) {
        self.since = is_lost.then(|| self.since.unwrap_or(now));
        self.duration = now.saturating_duration_since(self.since.unwrap_or(now));
    }

    fn has_lasted(&self, timeout: Duration) -> bool {
        self.duration >= timeout
    }
}

impl Group {
    /// Measures the shard's load, and whether a majority follows this leader. Call it periodically.
    pub(crate) fn measure(&mut self, now: Instant) {
        let replica = self.replica().filter(Replica::leads);
        self.meter.load(now, replica.is_some());
        // A quiesced group sends no heartbeats, and so renews no lease.
        let lacks_quorum = |replica: Replica| !replica.is_confirmed() && !self.context.quiescer.is_still(self.shard);
        self.quorum_loss.observe(now, replica.is_some_and(lacks_quorum));
    }

    /// The replica's part in the shard's leader affinity.
    pub(crate) fn role(&self) -> Option<Role> {
        let replica = self.replica()?;
        if replica.leads() {
            return Some(Role::Leader {
                term: replica.term(),
                operations: self.meter.operations(),
                last_index: replica.last_index(),
            });
        }
        let could_lead = self.context.leadership.is_fit(self.context.node) && replica.votes_for_good();
        let leader = replica.leader().map(|leader| leader.place.node);
        let report_to = leader.filter(|node| could_lead && *node != self.context.node);
        Some(Role::Follower { report_to })
    }

    /// The leader's report, if this node leads the shard and a majority follows.
    pub(crate) fn led(&self) -> Option<Led> {
        let is_followed = !self.quorum_loss.has_lasted(self.context.timeout);
        let replica = self.replica().filter(|replica| replica.leads() && is_followed)?;
        let bytes = replica.machine().with(|machine| machine.shard().stats().used_bytes);
        // Rounded, so that the report does not change with every write.
        let bytes = (bytes >> 20) << 20;
        Some(Led {
            load: self.meter.last_load(),
            bytes,
            ..led_by(&self.context.shards, self.shard, self.context.core, &replica)
        })
    }

    /// The shard as the map shows it.
    pub(crate) fn view(&self) -> Option<MapShard> {
        let Some(replica) = self.replica() else {
            return self.view_from_hints();
        };
        let members = replica.members();
        let leader = replica.leader();
        let replicas = members.all.iter().map(|(id, place)| MapReplica {
            id: *id,
            node: place.node,
            core: self.context.core_of(place.node, self.shard),
        });
        Some(MapShard {
            epoch: replica.config().machine.epoch,
            term: leader.map_or_else(|| replica.term(), |leader| leader.term),
            leader: leader.map_or(0, |leader| leader.place.node),
            replicas: replicas.collect(),
        })
    }

    /// The core's [`stats::Flags`]: durability, journal failure, clock skew in milliseconds, lease reads, the journal's counters, and fitness.
    pub(crate) fn flags(&self) -> stats::Flags {
        let fitness = self.context.leadership.fitness();
        let has = |fault| u64::from(fitness.disk == Some(fault));
        [
            u64::from(self.context.shards.journal().is_durable()),
            u64::from(self.context.shards.failure().is_some()),
            fitness.clocks.skew_ms.unsigned_abs(),
            u64::from(self.context.agreement.leases.covers_transactions()),
            self.context.shards.journal().limit_bytes(),
            self.context.shards.throttled().as_millis() as u64,
            self.context.shards.journal().slowest_write().as_millis() as u64,
            has(DiskFault::Full),
            has(DiskFault::Hung),
            has(DiskFault::Slow),
            fitness.flapping.len() as u64,
        ]
    }

    /// Total size of the core's journal files.
    pub(crate) fn journal_bytes(&self) -> u64 {
        self.context.shards.journal().used_bytes()
    }

    /// Appends the replica's Raft counters.
    pub(crate) fn encode_stats(&self, out: &mut BytesMut) {
        if self.context.shards.is_seeding(self.shard) {
            stats::encode_of_shard(self.shard, &[("seeding", 1)], out);
        }
        let Some(replica) = self.replica() else { return };
        let status = replica.status();
        let last_writer = replica.last_log_id().map(|last| last.leader_id);
        let counters = [
            ("replica", status.id),
            ("term", status.term),
            ("leads", u64::from(status.leads)),
            (
                "leads_for_clients",
                u64::from(status.leads && self.context.leadership.leads_for_clients(self.shard)),
            ),
            ("votes", u64::from(replica.votes_for_good())),
            ("voters", replica.voters() as u64),
            ("log_index", replica.last_index()),
            ("log_term", last_writer.map_or(0, |leader| leader.term)),
            ("log_leader", last_writer.map_or(0, |leader| leader.node_id)),
            ("snapshot_index", status.snapshot.unwrap_or(0)),
            (
                "journal_bytes",
                self.context.shards.journal().held_bytes(u32::from(self.shard)),
            ),
            ("quiesced", u64::from(self.context.quiescer.is_still(self.shard))),
            ("snapshotting", u64::from(replica.machine().is_building())),
            ("damaged_snapshots", replica.machine().damaged_snapshots()),
            (
                "recency_pending",
                u64::from(self.context.shards.lacks_eviction_order(self.shard)),
            ),
            (
                "samples_received",
                replica.machine().with(|machine| machine.shard().noted_uses()),
            ),
            ("diverged", u64::from(!replica.is_sound())),
            (
                "clock_offset_ms",
                replica
                    .machine()
                    .with(|machine| machine.head().clock_offset_ms.unsigned_abs()),
            ),
            ("ended", replica.ended().map_or(0, |ended| ended.code())),
        ];
        stats::encode_of_shard(self.shard, &counters, out);
    }

    /// The map entry of a shard without a local replica, based on hints.
    fn view_from_hints(&self) -> Option<MapShard> {
        let view = self.context.views.get();
        if !view.managed {
            return None;
        }
        let hinted = self.redirector.hinted();
        let replicas = view.targets(self.shard).iter().map(|node| MapReplica {
            id: 0,
            node: *node,
            core: self.context.views.core(*node, self.shard).unwrap_or(0),
        });
        Some(MapShard {
            epoch: hinted.map_or_else(|| self.redirector.epoch(), |moved| moved.epoch),
            term: hinted.map_or(0, |moved| moved.term),
            leader: hinted.map_or(0, |moved| moved.leader),
            replicas: replicas.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn only_an_uninterrupted_loss_of_the_quorum_counts() {
        let mut loss = QuorumLoss::default();
        let start = test_origin();
        let lasted = [true, true, false, true, true, true, false]
            .into_iter()
            .zip(0..)
            .map(|(is_lost, second)| {
                loss.observe(start + Duration::from_secs(second), is_lost);
                loss.has_lasted(Duration::from_secs(2))
            });
        assert_eq!(
            lasted.collect::<Vec<_>>(),
            [false, false, false, false, false, true, false]
        );
    }
}
