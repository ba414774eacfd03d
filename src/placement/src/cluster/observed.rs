//! What group 0's leader sees of nodes and groups at one moment.

use std::collections::{BTreeMap, BTreeSet};

use super::load::next_level;
use super::records::NodeState;
use super::view::Cluster;

/// What is seen of the cluster. Whatever is missing is unknown, and nothing is decided on ignorance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// By node id.
    pub nodes: BTreeMap<u64, NodeSeen>,
    /// By number, as the shard's leader has reported it.
    pub shards: BTreeMap<u16, GroupSeen>,
    /// By number: for how many milliseconds nobody has been seen to lead a shard.
    pub leaderless_ms: BTreeMap<u16, u64>,
    /// By a shard's number and the count of its suspensions: for how many milliseconds that suspension has been known to be committed.
    pub suspended_ms: BTreeMap<(u16, u32), u64>,
    /// The version of the stored records with which the planner's node has started, if they show it as a cache's only member. It is set
    /// once the records name the present process.
    pub restarted_alone_with: Option<u64>,
    /// Group 0.
    pub controller: GroupSeen,
}

/// What is seen of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent observation")]
pub struct NodeSeen {
    /// Whether it answers.
    pub alive: bool,
    /// For how long it has not, in milliseconds.
    pub dead_for_ms: u64,
    /// Whether its clock is right.
    pub clock_ok: bool,
    /// Whether it has replicas that only a restart brings back.
    pub has_failed: bool,
    /// Whether it can write to its disk.
    pub storage: Storage,
    /// Bytes that its replicas with a vote take. Whoever plans adds what is on its way.
    pub used_bytes: u64,
    /// Bytes that they may take; 0 where that is not known, or not limited.
    pub limit_bytes: u64,
    /// The memory budget in its configuration file; 0 where that is not known.
    pub file_budget_bytes: u64,
    /// The largest budget that its memory limit allows, if it has reported one.
    pub ceiling_bytes: Option<u64>,
    /// Version of the newest record that it has said it keeps; 0 where it has said nothing lately.
    pub records: u64,
    /// Whether it has been behind on the records for seconds without progress, as happens when its disk is full.
    pub records_stalled: bool,
    /// Whether it is shutting down. This is observed only in a cache.
    pub is_stopping: bool,
    /// For how long it has been shutting down, in milliseconds.
    pub stopping_for_ms: u64,
}

/// Whether a live node can write to its disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Storage {
    /// It reports nothing to the contrary.
    #[default]
    Working,
    /// Its disk has no room. It keeps its replicas, and gets no further ones.
    Full {
        /// For how long, in milliseconds.
        for_ms: u64,
    },
    /// Its disk has failed or hangs, or a core is stuck. Its replicas are lost in time, like those of a dead node.
    Broken {
        /// For how long, in milliseconds. It is 0 while most nodes share a hang, and just after one.
        for_ms: u64,
    },
}

/// What is seen of a group, as its leader has reported it lately. Replicas are named by their nodes.
///
/// A report by an older version of the group's record can look settled while the leader carries out what the record said before. Two changes
/// of members can meet then, which loses nothing; what cannot be taken back waits for a report by the present version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupSeen {
    /// The node that leads, if one has reported.
    pub leader: Option<u64>,
    /// Version of the group's record that the leader went by.
    pub record: u64,
    /// The nodes with a vote.
    pub voters: BTreeSet<u64>,
    /// The nodes that are catching up, and by how many log entries they lag behind.
    pub learners: BTreeMap<u64, u64>,
    /// Whether a change of members is under way.
    pub changing: bool,
    /// Voters that the leader itself has not heard for as long as makes a node dead.
    pub silent: BTreeSet<u64>,
    /// Bytes of a replica, roughly; 0: next to none.
    pub bytes: u64,
    /// Of those, the pinned entries.
    pub pinned_bytes: u64,
    /// Operations that its leader serves a second; `None` before it has measured for long enough, and while that changes.
    pub load: Option<u64>,
}

/// One node's claim to lead a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardReport {
    /// The shard's number.
    pub shard: u16,
    /// The epoch of its group.
    pub epoch: u32,
    /// The Raft term.
    pub term: u64,
    /// The group as that node sees it.
    pub group: GroupSeen,
}

impl GroupSeen {
    /// The level of a shard's load after this report, if its record has `recorded`.
    pub(super) fn level(&self, recorded: u8) -> u8 {
        self.load.map_or(recorded, |rate| next_level(recorded, rate))
    }
}

impl Observed {
    /// Sets the shards to the newest report of each, or the last of several as new. The leader of an abandoned epoch or an older term may
    /// still report.
    pub fn set_shards(&mut self, cluster: &Cluster, mut reports: Vec<ShardReport>) {
        reports.sort_by_cached_key(|report| (report.shard, report.epoch, report.term));
        let recovered = cluster.shards().filter(|shard| shard.recovery.is_some());
        let mut epochs = recovered.map(|shard| (shard.number, shard.epoch)).peekable();
        reports.retain(|report| {
            while epochs.next_if(|(shard, _)| *shard < report.shard).is_some() {}
            epochs
                .peek()
                .is_none_or(|&(shard, epoch)| shard != report.shard || epoch <= report.epoch)
        });
        reports.reverse();
        reports.dedup_by_key(|report| report.shard);
        self.shards = reports
            .into_iter()
            .rev()
            .map(|report| (report.shard, report.group))
            .collect();
    }

    /// Adds the size of each shard to the used bytes of its voters.
    pub fn count_used_bytes(&mut self) {
        let (ids, mut nodes): (Vec<u64>, Vec<&mut NodeSeen>) =
            self.nodes.iter_mut().map(|(id, node)| (*id, node)).unzip();
        for group in self.shards.values() {
            for index in group.voters.iter().filter_map(|voter| ids.binary_search(voter).ok()) {
                nodes[index].used_bytes += group.bytes;
            }
        }
    }

    /// Whether a node answers.
    pub fn is_alive(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.alive)
    }

    /// Whether a node answers, with all replicas it has.
    pub fn is_whole(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.alive && !seen.has_failed)
    }

    /// Whether a node of a cache is shutting down.
    pub(super) fn is_stopping(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.alive && seen.is_stopping)
    }

    /// Whether a node answers, and can store another replica.
    pub fn can_store(&self, node: u64) -> bool {
        self.is_whole(node) && self.storage(node) == Storage::Working && !self.is_stopping(node)
    }

    /// The state of a node's disk.
    pub(super) fn storage(&self, node: u64) -> Storage {
        self.nodes.get(&node).map_or(Storage::Working, |seen| seen.storage)
    }

    /// The nodes that may lead: their disks work, their clocks are right, and they are meant to lead.
    pub fn fit(&self, cluster: &Cluster) -> BTreeSet<u64> {
        let up = cluster
            .nodes()
            .filter(|node| node.state == NodeState::Up)
            .map(|node| node.id);
        let is_well = |id: &u64| self.can_store(*id) && self.nodes.get(id).is_some_and(|seen| seen.clock_ok);
        up.filter(is_well).collect()
    }

    /// The report of a group's leader, if there is one and that node still answers.
    pub(super) fn report<'a>(&self, group: Option<&'a GroupSeen>) -> Option<(u64, &'a GroupSeen)> {
        let group = group?;
        let leader = group.leader.filter(|leader| self.is_alive(*leader))?;
        Some((leader, group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::planner::tests::world::World;
    use crate::cluster::records::{Record, Recovery, Shard};

    #[test]
    fn the_newest_report_of_a_shard_counts_unless_its_epoch_was_abandoned() {
        let mut world = World::of(3, &[""], 4, 3);
        for number in [1, 3] {
            let recovery = Some(Recovery { times: 1, founder: 0 });
            world.put(&Record::Shard(Shard {
                recovery,
                ..Shard::new(number, 2, [1, 2, 3])
            }));
        }
        let reports = [
            (2, 1, 9, 1),
            (0, 1, 5, 1),
            (1, 1, 9, 1),
            (3, 2, 1, 2),
            (0, 1, 4, 2),
            (2, 1, 9, 3),
            (3, 1, 9, 3),
        ];
        let report = |(shard, epoch, term, leader)| {
            let group = GroupSeen {
                leader: Some(leader),
                voters: [leader, 3, 4].into(),
                bytes: 10,
                ..GroupSeen::default()
            };
            ShardReport {
                shard,
                epoch,
                term,
                group,
            }
        };
        let mut seen = Observed {
            nodes: [1, 2, 3].map(|node| (node, NodeSeen::default())).into(),
            ..Observed::default()
        };
        seen.set_shards(&world.cluster, reports.map(report).into());
        seen.count_used_bytes();
        let leaders = seen.shards.iter().map(|(shard, group)| (*shard, group.leader));
        assert!(leaders.eq([(0, Some(1)), (2, Some(3)), (3, Some(2))]));
        assert!(seen.nodes.values().map(|node| node.used_bytes).eq([10, 10, 30]));
    }
}
