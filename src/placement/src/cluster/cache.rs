//! The rules of a cluster that is declared a cache: when a shard counts as lost, and what is refused.
//!
//! In a cache, [`Node::directory`](super::records::Node::directory) names a node's *process*, because a replica ends with it. So a
//! node's record changes at every start.
//!
//! The planner first [suspends](Suspension) a shard that seems lost, and resumes it if its leader reports again. Once the suspension has
//! outlasted every lease that is ignorant of it, the planner recreates the shard empty, and never from a surviving replica, which may have
//! values that were replaced since. A wrong verdict costs entries but is safe.
//!
//! A node that restarts as the [only member](has_one_member) knows that its shards are lost, and that no other node holds a lease. They
//! are recreated without a suspension.
//!
//! Not here: the leases (`generation_env::types::cache`).

use std::collections::BTreeSet;
use std::time::Duration;

use generation_mutants::mutants::{Mutant, active};

use super::observed::{Observed, Storage};
use super::records::{Config, NodeState, Record, RecordKey, Shard, Suspension, SuspensionState};
use super::step::Step;
use super::view::Cluster;

/// The key of the record of a [declared](super::declared) cache.
pub(super) const DECLARATION_KEY: &[u8] = b"declared";

/// The default of [`Config::replace_after_ms`] in a cache.
pub const REPLACE_AFTER_MS: u64 = 1_000;

/// For how many leases a cache waits for a majority of its nodes before it gives up their entries.
const MAJORITY_WAIT_LEASES: u64 = 10;

/// Why a cache refuses a policy that protects entries from eviction.
pub const MUST_EVICT: &str = "a cache may lose any entry, so it cannot protect entries from eviction: keep such data in a cluster that is not a cache";

/// The length of a node's lease, if the cluster is a cache.
pub fn lease(cluster: &Cluster) -> Option<Duration> {
    Some(Duration::from_millis(cluster.config()?.cache_lease_ms?.into()))
}

/// Whether the cluster is a [declared](super::declared) cache.
pub(super) fn is_declared(cluster: &Cluster) -> bool {
    cluster.raw_record(DECLARATION_KEY).is_some()
}

/// How long it takes until a lease has certainly ended. Its holder's clock may be a fifth slower.
pub fn fence(lease: Duration) -> Duration {
    lease * 5 / 4
}

/// Whether the cluster is a cache with one copy of each shard, so that a node must move its shards away before it stops.
pub fn has_one_copy(cluster: &Cluster) -> bool {
    cluster
        .config()
        .is_some_and(|config| config.is_cache() && config.replication == 1)
}

/// Whether the cluster is a cache in which all nodes but one are gone.
pub fn has_one_member(cluster: &Cluster) -> bool {
    let members = cluster.nodes().filter(|node| node.state != NodeState::Gone);
    lease(cluster).is_some() && members.count() == 1
}

/// How often shards were suspended or recreated, in all. Of two copies of the records, one with as high a count knows every suspension and
/// recreation of the other.
pub fn recoveries(cluster: &Cluster) -> u64 {
    cluster.shards().map(recoveries_of).sum()
}

/// One shard's part of [`recoveries`].
pub fn recoveries_of(shard: &Shard) -> u64 {
    u64::from(shard.suspension.times) + shard.recovery.map_or(0, |recovery| u64::from(recovery.times))
}

/// For how much longer than `replace_after` a node with a stuck core or a broken disk keeps its replicas, in milliseconds.
///
/// Moving the only copies of a cache makes the other nodes evict, so such a node has as long to recover as one that is silent.
pub(super) fn stall_grace_ms(config: &Config) -> u64 {
    let lease_ms = config.cache_lease_ms.filter(|_| config.replication == 1);
    lease_ms.map_or(0, |ms| fence(Duration::from_millis(ms.into())).as_millis() as u64)
}

/// The dead nodes that do not count when the planner looks for a majority of the nodes. A store has none.
///
/// In a cache that majority only keeps a controller that is briefly cut off from emptying most shards. So it does not wait for a node that
/// has no shard, nor for long for any other.
pub(super) fn unawaited(cluster: &Cluster, seen: &Observed) -> BTreeSet<u64> {
    let Some(lease) = lease(cluster) else {
        return BTreeSet::new();
    };
    let wait_ms = MAJORITY_WAIT_LEASES * lease.as_millis() as u64;
    let holders: BTreeSet<u64> = cluster.shards().flat_map(|shard| &shard.targets).copied().collect();
    let dead = seen.nodes.iter().filter(|(_, seen)| !seen.alive);
    dead.filter(|(node, seen)| seen.dead_for_ms >= wait_ms || !holders.contains(node))
        .map(|(node, _)| *node)
        .collect()
}

/// The step that suspends a shard which seems lost.
pub(super) fn suspend(cluster: &Cluster, seen: &Observed, shard: &Shard) -> Option<Step> {
    let reason = loss(cluster, seen, shard).filter(|_| !shard.suspension.is_active())?;
    let suspension = Suspension {
        times: shard.suspension.times.checked_add(1)?,
        state: SuspensionState::Active,
    };
    let text = format!("suspending shard {}: {reason}", shard.number);
    set_suspension(cluster, shard, suspension, text)
}

/// The steps that resume the suspended shards whose leaders are back.
pub(super) fn resume(cluster: &Cluster, seen: &Observed) -> Vec<Step> {
    let step = |shard: &Shard| {
        let (leader, report) = seen.report(seen.shards.get(&shard.number))?;
        // An older report may be that of a process which has ended.
        let is_recent = report.record >= cluster.version_of(RecordKey::Shard(shard.number));
        if !is_recent || loss(cluster, seen, shard).is_some() {
            return None;
        }
        let text = format!(
            "resuming shard {} with its entries: node {leader} is back",
            shard.number
        );
        set_suspension(cluster, shard, shard.suspension.with(SuspensionState::Inactive), text)
    };
    let suspended = cluster.shards().filter(|shard| shard.suspension.is_active());
    suspended.filter_map(step).collect()
}

fn set_suspension(cluster: &Cluster, shard: &Shard, suspension: Suspension, text: String) -> Option<Step> {
    let next = Shard {
        suspension,
        ..shard.clone()
    };
    Step::new(cluster, &Record::Shard(next), text).ok()
}

/// Whether a shard has ended with the previous process of the cache's only member, so that no lease can cover it.
fn has_ended_with_process(cluster: &Cluster, seen: &Observed, shard: &Shard) -> bool {
    // After a recovery from one node, or the bootstrap of a declared cache, nodes that the records do not list may hold leases.
    let awaits_fence = shard.is_forming() && shard.suspension.state != SuspensionState::Fenced;
    let is_stored = |version| cluster.version_of(RecordKey::Shard(shard.number)) <= version;
    seen.restarted_alone_with.is_some_and(is_stored)
        && !awaits_fence
        && has_one_member(cluster)
        && seen.report(seen.shards.get(&shard.number)).is_none()
}

/// Whether a shard's group cannot serve any more. Usually it is suspended, and every lease that is ignorant of that has ended.
pub(super) fn is_fenced(cluster: &Cluster, seen: &Observed, shard: &Shard) -> bool {
    let lasted_ms = seen.suspended_ms.get(&(shard.number, shard.suspension.times));
    let has_outlasted =
        |(ms, lease): (&u64, Duration)| Duration::from_millis(*ms) >= fence(lease) || active(Mutant::SuccessorUnfenced);
    (shard.suspension.is_active() && lasted_ms.zip(lease(cluster)).is_some_and(has_outlasted))
        || has_ended_with_process(cluster, seen, shard)
}

/// Why a shard is to be recreated now, if it is.
pub(super) fn verdict(cluster: &Cluster, seen: &Observed, shard: &Shard) -> Option<&'static str> {
    if has_ended_with_process(cluster, seen, shard) {
        return Some("the only node has restarted");
    }
    if !is_fenced(cluster, seen, shard) {
        return None;
    }
    let is_leaderless = seen.report(seen.shards.get(&shard.number)).is_none();
    loss(cluster, seen, shard).or(is_leaderless.then_some("no replica leads it"))
}

/// Why a shard seems lost, if it does.
fn loss(cluster: &Cluster, seen: &Observed, shard: &Shard) -> Option<&'static str> {
    let config = cluster.config()?;
    let lease_ms = u64::from(config.cache_lease_ms?);
    if let Some((leader, report)) = seen.report(seen.shards.get(&shard.number)) {
        // The node repeats the last report of a core that is stuck, and that core cannot send its only copy anywhere.
        let timeout_ms = config.replace_after_ms.saturating_add(5 * lease_ms);
        let is_stuck = matches!(seen.storage(leader), Storage::Broken { for_ms } if for_ms >= timeout_ms);
        return (is_stuck && report.voters.len() == 1).then_some("its only node does not work");
    }
    let has_majority = |counts: &dyn Fn(u64) -> bool| {
        2 * shard.targets.iter().filter(|node| counts(**node)).count() > shard.targets.len()
    };
    if !has_majority(&|node| !is_dead(config, seen, node)) {
        return Some("its nodes are down");
    }
    if !has_majority(&|node| seen.is_alive(node)) {
        return None;
    }
    let leaderless_ms = *seen.leaderless_ms.get(&shard.number)?;
    if let Some(recovery) = shard.recovery.filter(|_| shard.is_forming()) {
        let founder = cluster.nodes().find(|node| node.directory == recovery.founder);
        let has_failed = founder.is_none_or(|node| is_dead(config, seen, node.id));
        // The founder may first have to wait for the old leases to end.
        return (has_failed || leaderless_ms >= 3 * lease_ms).then_some("its founder has failed");
    }
    if leaderless_ms >= lease_ms / 4 && has_restarted(cluster, seen, shard) {
        return Some("its node has restarted");
    }
    (leaderless_ms >= 2 * lease_ms).then_some("it elects no leader")
}

fn is_dead(config: &Config, seen: &Observed, node: u64) -> bool {
    let seen = seen.nodes.get(&node);
    seen.is_some_and(|seen| !seen.alive && seen.dead_for_ms >= config.replace_after_ms)
}

/// Whether a shard's only node has registered anew since the shard was placed, and has reported since.
fn has_restarted(cluster: &Cluster, seen: &Observed, shard: &Shard) -> bool {
    let [node] = shard.targets[..] else { return false };
    let registered = cluster.version_of(RecordKey::Node(node));
    registered > cluster.version_of(RecordKey::Shard(shard.number))
        && seen.nodes.get(&node).is_some_and(|seen| seen.records >= registered)
}

#[cfg(test)]
mod tests {
    use generation_proto::format;

    use super::*;
    use crate::cluster::observed::{GroupSeen, NodeSeen};
    use crate::cluster::planner::plan;
    use crate::cluster::records::{Cause, Node, key_of};
    use crate::cluster::{databases, memory, placement, preflight};

    fn put(cluster: &mut Cluster, record: &Record) {
        let version = cluster.version() + 1;
        let value = record.encode().unwrap();
        cluster.apply(&key_of(record.key()), &value, version).unwrap();
    }

    fn node(id: u64, process: u128) -> Node {
        Node::new(id, ([10, 0, 0, id as u8], 7400).into(), "", 1, process)
    }

    /// Three nodes with one copy of three shards, all of which are led.
    fn settled(cache_lease_ms: Option<u32>) -> (Cluster, Observed) {
        let config = Config {
            format: format::NEWEST,
            replace_after_ms: REPLACE_AFTER_MS,
            cache_lease_ms,
            ..Config::new("c", 1, 3, 1)
        };
        let mut cluster = Cluster::new();
        let mut seen = Observed::default();
        for record in placement::found(&config, &[1, 2, 3].map(|id| node(id, id.into())), 1).unwrap() {
            put(&mut cluster, &record);
        }
        let well = NodeSeen {
            alive: true,
            clock_ok: true,
            records: u64::MAX,
            file_budget_bytes: 1 << 30,
            ..NodeSeen::default()
        };
        seen.nodes = (1..=3).map(|id| (id, well.clone())).collect();
        let budgets = memory::record(&cluster, &seen).unwrap();
        let version = cluster.version() + 1;
        cluster.apply(&budgets.key, &budgets.value, version).unwrap();
        for shard in cluster.shards() {
            let group = GroupSeen {
                leader: Some(shard.targets[0]),
                voters: shard.targets.iter().copied().collect(),
                ..GroupSeen::default()
            };
            seen.shards.insert(shard.number, group);
        }
        (cluster, seen)
    }

    /// The record that the planner gives shard 0 next.
    fn next(cluster: &Cluster, seen: &Observed) -> Option<Shard> {
        let mut steps = plan(cluster, seen).steps.into_iter();
        let step = steps.find(|step| step.key == key_of(RecordKey::Shard(0)))?;
        Some(Shard::decode(0, &step.value).unwrap())
    }

    #[test]
    fn the_mode_is_part_of_the_record_from_format_10_on() {
        let config = Config {
            format: format::CACHES,
            ..settled(Some(2_000)).0.config().unwrap().clone()
        };
        assert_eq!(Config::decode(&config.encode().unwrap()), Ok(config.clone()));
        let format = format::LEASES;
        assert!(Config { format, ..config }.encode().is_err());
    }

    #[test]
    fn only_a_cache_suspends_the_shard_of_a_dead_node() {
        for (lease, dead_for_ms, is_suspended) in [
            (Some(2_000), 999, false),
            (Some(2_000), 1_000, true),
            (None, 60_000, false),
        ] {
            let (cluster, mut seen) = settled(lease);
            let owner = cluster.shard(0).unwrap().targets[0];
            let dead = NodeSeen {
                dead_for_ms,
                ..NodeSeen::default()
            };
            seen.nodes.insert(owner, dead);
            seen.leaderless_ms.insert(0, 60_000);
            let next = next(&cluster, &seen);
            assert_eq!(next.is_some(), is_suspended);
            assert!(next.is_none_or(|next| next.suspension.is_active()));
        }
    }

    #[test]
    fn a_node_that_is_down_has_no_room_for_the_entries_of_one_that_is_removed() {
        let (mut cluster, mut seen) = settled(Some(2_000));
        for step in crate::cluster::preflight::set_config(&cluster, "policy", "lru").unwrap() {
            cluster.apply(&step.key, &step.value, cluster.version() + 1).unwrap();
        }
        let owner = cluster.shard(0).unwrap().targets[0];
        seen.shards.get_mut(&0).unwrap().bytes = 1_000;
        let others: Vec<u64> = seen.nodes.keys().copied().filter(|id| *id != owner).collect();
        let (last, down) = others.split_last().unwrap();
        seen.nodes.get_mut(last).unwrap().limit_bytes = 400;
        for id in down {
            seen.nodes.insert(*id, NodeSeen::default());
        }
        let removal = crate::cluster::preflight::removal(&cluster, &seen, owner).unwrap();
        assert_eq!(removal.stored_bytes - removal.evicted_bytes, 400);
    }

    /// A cache whose shard 0 is suspended, and that shard's dead owner.
    fn suspended() -> (Cluster, Observed, u64) {
        let (mut cluster, mut seen) = settled(Some(2_000));
        let owner = cluster.shard(0).unwrap().targets[0];
        let node = seen.nodes.get_mut(&owner).unwrap();
        (node.alive, node.dead_for_ms) = (false, 1_000);
        let next = next(&cluster, &seen).unwrap();
        let count = recoveries(&cluster);
        assert!(next.suspension.is_active() && next.epoch == 1 && next.targets == [owner]);
        put(&mut cluster, &Record::Shard(next));
        assert_eq!(recoveries(&cluster), count + 1);
        (cluster, seen, owner)
    }

    #[test]
    fn a_shard_is_recreated_only_when_its_present_suspension_has_outlasted_the_leases() {
        let (cluster, mut seen, owner) = suspended();
        seen.suspended_ms = [((0, 0), 60_000), ((0, 1), 2_499)].into();
        assert_eq!(next(&cluster, &seen), None);
        seen.suspended_ms.insert((0, 1), 2_500);
        let next = next(&cluster, &seen).unwrap();
        assert!(next.is_forming() && next.epoch == 2 && !next.targets.contains(&owner));
        assert_eq!(next.suspension.state, SuspensionState::Fenced);
    }

    #[test]
    fn a_shard_is_resumed_when_its_leader_reports_again() {
        let (cluster, mut seen, owner) = suspended();
        seen.suspended_ms.insert((0, 1), 2_500);
        // The others are no majority.
        seen.nodes.iter_mut().for_each(|(id, node)| node.alive = *id == owner);
        assert_eq!(next(&cluster, &seen), None);
        seen.shards.get_mut(&0).unwrap().record = cluster.version();
        let next = next(&cluster, &seen).unwrap();
        assert!(!next.suspension.is_active() && next.suspension.times == 1 && next.epoch == 1);
    }

    #[test]
    fn the_only_copies_of_a_stalled_node_move_no_sooner_than_a_silent_one_loses_them() {
        let (cluster, mut seen) = settled(Some(2_000));
        let owner = cluster.shard(0).unwrap().targets[0];
        let causes = [3_499, 3_500].map(|for_ms| {
            seen.nodes.get_mut(&owner).unwrap().storage = Storage::Broken { for_ms };
            next(&cluster, &seen)
                .filter(|next| next.targets != [owner])
                .map(|next| next.cause)
        });
        assert_eq!(causes, [None, Some(Cause::Dead)]);
    }

    #[test]
    fn a_restart_shortens_the_wait_for_a_leader() {
        let (mut cluster, mut seen) = settled(Some(2_000));
        seen.shards.remove(&0);
        seen.leaderless_ms.insert(0, 500);
        assert_eq!(next(&cluster, &seen), None);
        let owner = cluster.shard(0).unwrap().targets[0];
        put(&mut cluster, &Record::Node(node(owner, 77)));
        let suspended = next(&cluster, &seen).unwrap();
        assert!(suspended.suspension.is_active());
        put(&mut cluster, &Record::Shard(suspended));
        seen.suspended_ms.insert((0, 1), 2_500);
        let next = next(&cluster, &seen).unwrap();
        assert_eq!((next.recovery.unwrap().founder, next.targets), (77, vec![owner]));
    }

    /// The cache of [`settled`] after all its nodes have ended, and node 1 has started again with records in which these others are gone.
    fn restarted(gone: &[u64]) -> (Cluster, Observed) {
        let (mut cluster, mut seen) = settled(Some(2_000));
        for &id in gone {
            let state = NodeState::Gone;
            put(
                &mut cluster,
                &Record::Node(Node {
                    state,
                    ..node(id, id.into())
                }),
            );
        }
        seen.restarted_alone_with = Some(cluster.version());
        put(&mut cluster, &Record::Node(node(1, 77)));
        seen.shards.clear();
        (cluster, seen)
    }

    #[test]
    fn only_the_sole_member_recreates_its_shards_without_a_suspension() {
        let (cluster, seen) = restarted(&[3]);
        assert_eq!(next(&cluster, &seen), None);

        let (mut cluster, seen) = restarted(&[2, 3]);
        let recreated = next(&cluster, &seen).unwrap();
        assert_eq!(recreated.recovery.unwrap().founder, 77);
        assert_eq!(recreated.suspension.state, SuspensionState::Fenced);
        put(&mut cluster, &Record::Shard(recreated));
        assert_eq!(next(&cluster, &seen), None, "this process forms it");
    }

    #[test]
    fn a_restart_does_not_spare_a_founder_its_wait() {
        for (state, is_recreated) in [(SuspensionState::Inactive, false), (SuspensionState::Fenced, true)] {
            let (mut cluster, mut seen) = restarted(&[2, 3]);
            let mut forming = next(&cluster, &seen).unwrap();
            forming.suspension.state = state;
            put(&mut cluster, &Record::Shard(forming));
            seen.restarted_alone_with = Some(cluster.version());
            put(&mut cluster, &Record::Node(node(1, 78)));
            assert_eq!(next(&cluster, &seen).is_some(), is_recreated);
        }
    }

    #[test]
    fn a_node_that_stops_gives_up_its_shards_unless_all_do() {
        let (cluster, mut seen) = settled(Some(2_000));
        let owner = cluster.shard(0).unwrap().targets[0];
        seen.nodes.get_mut(&owner).unwrap().is_stopping = true;
        let moved = next(&cluster, &seen).unwrap();
        assert!(moved.cause == Cause::Leaving && moved.epoch == 1 && !moved.targets.contains(&owner));
        seen.nodes.values_mut().for_each(|node| node.is_stopping = true);
        assert_eq!(next(&cluster, &seen), None);
    }

    #[test]
    fn a_cache_refuses_to_protect_entries_from_eviction() {
        for (lease, is_refused) in [(Some(2_000), true), (None, false)] {
            let (cluster, _) = settled(lease);
            assert_eq!(
                preflight::set_config(&cluster, "policy", "no-evict").is_err(),
                is_refused
            );
            for policy in ["no-evict", "volatile"] {
                assert_eq!(databases::set(&cluster, 1, ("policy", policy), 1).is_err(), is_refused);
            }
            assert!(preflight::set_config(&cluster, "policy", "lru").is_ok());
            assert!(databases::set(&cluster, 1, ("policy", "evict"), 1).is_ok());
        }
    }
}
