//! The records of a cluster that is recovered from one surviving node.
//!
//! The new records make the survivor the only member, mark every other node as gone, and tell the survivor to restart each shard
//! from its own replica. They replace the old records as a whole, because the old controller has no majority to change them.
//!
//! The survivor's copy of the records may be out of date, so every counter that orders the two clusters is raised by a margin.
//!
//! Not here: storing the records and restarting the groups (`generation_node`), or the shards' versions
//! ([`Version::recovery_index`]).

use std::collections::BTreeMap;

use generation_engine::Version;

use super::observed::Observed;
use super::preflight::LOST_AFTER_MS;
use super::records::{
    Cause, Config, Controller, Node, NodeState, Record, RecordKey, Recovery, Shard, SuspensionState, key_of,
};
use super::view::{ApplyError, Cluster};

/// Entries of the old controller's log that the survivor may have missed. The map's epoch is an index of that log.
pub const MAP_EPOCH_MARGIN: u64 = 1 << 20;

/// Recoveries of one shard that the survivor may have missed, plus one. Each raises the shard's epoch by one.
pub const SHARD_EPOCH_MARGIN: u16 = 16;

/// Why a cluster is not recovered. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SurvivorError {
    /// Other members are running, and would keep serving the old cluster.
    #[error(
        "nodes {nodes:?} are running, and a recovery keeps only one node: if the cluster has lost its majority for \
         good, stop all nodes except the survivor"
    )]
    OthersAlive {
        /// The nodes.
        nodes: Vec<u64>,
    },
    /// A member has not been unreachable for long enough.
    #[error(
        "node {node} has been unreachable for only {} s and may be restarting: try again after {} s",
        .for_ms / 1000,
        LOST_AFTER_MS / 1000
    )]
    RecentlyAlive {
        /// The node.
        node: u64,
        /// For how long it has been unreachable, in milliseconds.
        for_ms: u64,
    },
    /// The operator of a cache has not stated that the other nodes are stopped.
    #[error(
        "a node of a cache that is only cut off may go on serving values that the recovered cache replaces: make sure \
         that all other nodes are stopped, and add --others-are-stopped"
    )]
    OthersMayServe,
    /// The survivor cannot write.
    #[error("the journal of node {node} has failed: fix its disk and restart it first")]
    JournalFailed {
        /// The survivor.
        node: u64,
    },
    /// The survivor is not a member.
    #[error("node {node} was removed from the cluster: recover from a node that holds replicas")]
    NotMember {
        /// The node.
        node: u64,
    },
    /// An epoch would overflow.
    #[error("the cluster has run out of epochs: bootstrap a new cluster and import the data into it")]
    OutOfEpochs,
    /// A record cannot be written.
    #[error(transparent)]
    Record(#[from] ApplyError),
}

/// Checks that `survivor` is the only member left running.
pub fn check(cluster: &Cluster, seen: &Observed, survivor: u64) -> Result<(), SurvivorError> {
    if seen.nodes.get(&survivor).is_some_and(|seen| seen.has_failed) {
        return Err(SurvivorError::JournalFailed { node: survivor });
    }
    let nodes: Vec<u64> = others(cluster, survivor).filter(|node| seen.is_alive(*node)).collect();
    if !nodes.is_empty() {
        return Err(SurvivorError::OthersAlive { nodes });
    }
    for node in others(cluster, survivor) {
        let for_ms = seen.nodes.get(&node).map_or(0, |seen| seen.dead_for_ms);
        if for_ms < LOST_AFTER_MS {
            return Err(SurvivorError::RecentlyAlive { node, for_ms });
        }
    }
    Ok(())
}

/// The members other than `survivor`. If there are none, there is nothing to recover from, or it has been done.
pub fn others(cluster: &Cluster, survivor: u64) -> impl Iterator<Item = u64> {
    let members = cluster.nodes().filter(|node| node.state != NodeState::Gone);
    members.map(|node| node.id).filter(move |node| *node != survivor)
}

/// The records of the recovered cluster. `known_index` is the highest map epoch or controller log index that the survivor knows.
///
/// Each record gets the version of its own log entry, so that the controller's state can be rebuilt from the result.
pub fn recover(cluster: &Cluster, survivor: u64, known_index: u64) -> Result<Cluster, SurvivorError> {
    let own = cluster.node(survivor).filter(|node| node.state != NodeState::Gone);
    let own = own.ok_or(SurvivorError::NotMember { node: survivor })?;
    let mut records = vec![Record::Controller(Controller {
        cause: Cause::Restored,
        later: cluster.controller().map_or_default(|old| old.later.clone()),
        ..Controller::new([survivor])
    })];
    for node in cluster.nodes() {
        let state = if node.id == survivor {
            NodeState::Up
        } else {
            NodeState::Gone
        };
        records.push(Record::Node(Node { state, ..node.clone() }));
    }
    // The survivor of a cache may have values that were replaced since.
    let cause = if cluster.config().is_some_and(Config::is_cache) {
        Cause::Recovered
    } else {
        Cause::Restored
    };
    for shard in cluster.shards() {
        let times = shard.recovery.map_or(0, |recovery| recovery.times);
        let raised = times
            .checked_add(SHARD_EPOCH_MARGIN)
            .zip(shard.epoch.checked_add(SHARD_EPOCH_MARGIN.into()));
        let (times, epoch) = raised.ok_or(SurvivorError::OutOfEpochs)?;
        records.push(Record::Shard(Shard {
            recovery: Some(Recovery {
                times,
                founder: own.directory,
            }),
            cause,
            home: Some(survivor),
            suspension: shard.suspension.with(SuspensionState::Inactive),
            later: shard.later.clone(),
            ..Shard::new(shard.number, epoch, [survivor])
        }));
    }
    // The configuration, and records of later releases, are carried over unchanged.
    let old = cluster.delta(0).map(|(key, value, _)| (key.to_vec(), value.to_vec()));
    let mut entries: BTreeMap<Vec<u8>, Vec<u8>> = old.collect();
    for record in records {
        let key = record.key();
        let value = record.encode().map_err(|source| ApplyError::Record { key, source })?;
        entries.insert(key_of(key), value);
    }
    let first = known_index.max(Version::from(cluster.version()).index()) + MAP_EPOCH_MARGIN;
    if first + entries.len() as u64 + MAP_EPOCH_MARGIN > u64::from(u32::MAX) {
        return Err(SurvivorError::OutOfEpochs);
    }
    let mut recovered = Cluster::new();
    for ((key, value), index) in entries.iter().zip(first..) {
        recovered.apply(key, value, Version::new(index, 0).get())?;
    }
    Ok(recovered)
}

/// The replica id that `node` must have in the controller's group, if the records say that it restarts that group alone.
///
/// It is the log index of the controller's record. Every id is drawn by a log entry, so the old group never had one as high.
pub fn controller_replica(cluster: &Cluster, node: u64) -> Option<u64> {
    let controller = cluster.controller()?;
    let restarts = controller.cause == Cause::Restored && controller.targets == [node];
    restarts.then(|| Version::from(cluster.version_of(RecordKey::Controller)).index())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::planner::tests::world::World;

    fn two_of_three_lost() -> World {
        let mut world = World::of(3, &[""], 4, 3);
        world.settle();
        world.kill(1);
        world.kill(3);
        world
    }

    #[test]
    fn recovery_is_refused_while_another_member_may_be_running() {
        let mut world = two_of_three_lost();
        let check = |world: &World| check(&world.cluster, &world.observe(), 2);
        world.pass(LOST_AFTER_MS - 1);
        assert!(matches!(
            check(&world),
            Err(SurvivorError::RecentlyAlive { node: 1, .. })
        ));
        world.pass(1);
        assert_eq!(check(&world), Ok(()));
        world.revive(3);
        assert_eq!(check(&world), Err(SurvivorError::OthersAlive { nodes: vec![3] }));
    }

    #[test]
    fn the_survivor_is_the_only_member_and_every_epoch_is_higher() {
        let mut old = two_of_three_lost().cluster;
        old.apply(b"policy/1", b"of a later release", old.version() + 1)
            .unwrap();
        let new = recover(&old, 2, 5_000).unwrap();
        assert!(u64::from(new.epoch()) >= 5_000 + MAP_EPOCH_MARGIN);
        assert_eq!(others(&new, 2).count(), 0);
        assert_eq!(new.config(), old.config());
        assert!(new.delta(0).any(|(key, ..)| key == b"policy/1"));
        for (before, after) in old.shards().zip(new.shards()) {
            assert_eq!(after.epoch, before.epoch + u32::from(SHARD_EPOCH_MARGIN));
            assert_eq!((&after.targets[..], after.cause), (&[2][..], Cause::Restored));
        }
        assert!(controller_replica(&new, 2) >= Some(5_000 + MAP_EPOCH_MARGIN));
        assert_eq!((controller_replica(&new, 1), controller_replica(&old, 2)), (None, None));
        assert_eq!(Cluster::decode(&new.encode()), Ok(new.clone()));

        assert_eq!(recover(&new, 1, 0), Err(SurvivorError::NotMember { node: 1 }));
        assert_eq!(recover(&old, 2, u32::MAX.into()), Err(SurvivorError::OutOfEpochs));
    }
}
