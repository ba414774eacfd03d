//! Whether every group keeps its majority without some nodes. Nodes whose stop is reserved, unfit nodes, and nodes to which no other is
//! connected count as stopped too.

use std::collections::BTreeMap;

use generation_client::{Client, Error};
use generation_placement::cluster::preflight::{Removal, removal_with};
use generation_placement::cluster::{Cluster, Observed};
use generation_proto::map::Map;

use crate::survey::{self, Group, Health, Member, Survey};
use crate::{eviction_orders, records, warnings};

/// The groups of a cluster at one moment.
#[derive(Debug)]
pub struct StopCheck {
    survey: Survey,
    groups: Vec<Health>,
    records: Option<Cluster>,
}

impl StopCheck {
    /// Asks every node of the map. It needs no permission.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn take(client: &Client, map: &Map) -> Result<Self, Error> {
        let mut survey = Survey::take(client, map).await?;
        survey.let_catch_up(client).await;
        let mut groups = survey.shards(map);
        // Without the records, the replicas' own counters name the number of voters.
        let records = records::fetch(client, &survey).await?;
        let planned = records.iter().filter_map(|records| records.controller());
        let controller = survey.health(Group::Controller, planned.flat_map(|group| &group.targets).copied(), 0);
        groups.extend((!controller.members.is_empty()).then_some(controller));
        Ok(Self {
            survey,
            groups,
            records,
        })
    }

    /// The nodes' answers.
    #[must_use]
    pub const fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Why the nodes must not be stopped, one line each.
    #[must_use]
    pub fn reasons_against(&self, nodes: &[u64]) -> Vec<String> {
        let others = self.survey.nodes().filter(|node| !nodes.contains(node));
        let excluded: BTreeMap<u64, String> = others.filter_map(|node| Some((node, self.exclusion(node)?))).collect();
        let stopped: Vec<u64> = nodes.iter().chain(excluded.keys()).copied().collect();
        // Without a leader, nothing shows whether a replica has caught up.
        let is_leaderless = |health: &&Health| health.group != Group::Controller && health.leader.is_none();
        let leaderless = self
            .groups
            .iter()
            .filter(is_leaderless)
            .map(|health| (health.group, "no leader".to_owned()));
        let mut lost = self.groups.clone();
        // A node of a cache moves its replicas to the others before it stops, and gives up its votes.
        let can_evacuate = self.survey.is_cache() && self.survey.nodes().any(|node| !stopped.contains(&node));
        let unreliable: Vec<u64> = excluded.keys().copied().collect();
        let can_shrink = |health: &Health| 2 * health.left_without(&unreliable) > health.voters;
        let moves = |health: &Health| can_evacuate && (is_single_copy(health) || can_shrink(health));
        lost.retain(|health| 2 * health.left_without(&stopped) <= health.voters && !moves(health));
        let mut reasons = survey::summarise(leaderless.chain(lost.iter().map(|health| {
            let left = health.left_without(&stopped);
            let voters = health.voters;
            let text = format!("{left} of {voters} voting replicas would be left, which is no majority");
            (health.group, text)
        })));
        lost.retain(|health| health.leader.is_some());
        reasons.extend(survey::pending(&lost));
        reasons.extend(warnings::needed_relays(&self.survey, &stopped));
        reasons.extend(eviction_orders::reasons_against(&self.survey, &self.groups, nodes));
        if !reasons.is_empty() {
            reasons.extend(excluded.iter().map(|(node, reason)| format!("node {node}: {reason}")));
        }
        reasons
    }

    /// Leaves out of the check the groups that could not spare the nodes however long one waited.
    ///
    /// A group of one or two has no replica to spare, so it is enough that its other replica is fit and has caught up. The last running
    /// node of a cache has nobody to give its shards to.
    pub fn accept_unavoidable(&mut self, nodes: &[u64]) {
        let is_cache = self.survey.is_cache();
        let is_last = is_cache && self.survey.nodes().all(|node| nodes.contains(&node));
        let is_unavoidable = |health: &Health| {
            let is_ready = |(node, member): (&u64, &Member)| {
                nodes.contains(node) || (*member == Member::Voter && self.exclusion(*node).is_none())
            };
            let is_small = health.members.len().max(health.voters) <= 2;
            is_last || (is_small && !(is_cache && is_single_copy(health)) && health.members.iter().all(is_ready))
        };
        let avoidable = self.groups.iter().filter(|health| !is_unavoidable(health));
        self.groups = avoidable.cloned().collect();
    }

    /// Whether this is a cache whose nodes move their shards to the others before they stop.
    #[must_use]
    pub fn moves_shards(&self) -> bool {
        self.survey.is_cache()
    }

    /// What the other nodes would evict for the shards that these nodes [move](Self::moves_shards) to them. `None`: nothing moves, or
    /// this client may not read the cluster's records.
    #[must_use]
    pub fn eviction(&self, nodes: &[u64]) -> Option<Removal> {
        let records = self.records.as_ref().filter(|_| self.moves_shards())?;
        let mut seen = Observed::default();
        let mut absent = nodes.to_vec();
        for node in records.nodes().map(|node| node.id) {
            match self.survey.get(node, "node.memory_budget_bytes") {
                Some(bytes) if self.exclusion(node).is_none() => {
                    seen.nodes.entry(node).or_default().limit_bytes = bytes;
                }
                _ => absent.push(node),
            }
        }
        for health in &self.groups {
            if let (Group::Shard(shard), Some(leader)) = (health.group, health.leader) {
                seen.shards.entry(u16::try_from(shard).ok()?).or_default().bytes =
                    self.survey.of_group(leader, health.group, "used_bytes")?;
            }
        }
        removal_with(records, &seen, *nodes.first()?, &absent).ok()
    }

    /// Why a node that responds cannot be relied on. The replicas of an idle shard look current even if their node is cut off,
    /// or its disk hangs.
    fn exclusion(&self, node: u64) -> Option<String> {
        let is_connected = self.survey.nodes().any(|other| self.survey.is_connected(other, node));
        reservation(&self.survey, node)
            .or_else(|| (!is_connected).then(|| "no other node is connected to it".to_owned()))
            .or_else(|| warnings::faults(&self.survey, node).into_iter().next())
    }
}

fn is_single_copy(health: &Health) -> bool {
    health.group != Group::Controller && health.voters == 1
}

/// Describes the reservation of a node's stop, if there is one.
pub(crate) fn reservation(survey: &Survey, node: u64) -> Option<String> {
    let left_s = survey.get(node, "node.stop_reserved_ms")?.div_ceil(1000);
    Some(format!(
        "its stop is reserved for {left_s} s more; `generation cluster can-stop {node} --release` ends that"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three connected nodes with one shard, of which the third has a counter.
    fn check(counter: &str, value: u64) -> StopCheck {
        let connections = || (1..=3).map(|peer| (format!("core.0.peer.{peer}.connections"), 1));
        let mut counters: BTreeMap<u64, BTreeMap<_, _>> = (1..=3).map(|node| (node, connections().collect())).collect();
        counters.get_mut(&3).unwrap().insert(counter.to_owned(), value);
        let shard = Health {
            group: Group::Shard(0),
            leader: Some(1),
            voters: 3,
            members: (1..=3).map(|node| (node, Member::Voter)).collect(),
        };
        StopCheck {
            survey: Survey::of_nodes(counters),
            groups: vec![shard],
            records: None,
        }
    }

    #[test]
    fn the_only_copy_of_a_cache_may_stop_while_another_node_can_take_it() {
        for is_cache in [false, true] {
            let mut check = check("node.cache", is_cache.into());
            (check.groups[0].voters, check.groups[0].members) = (1, [(1, Member::Voter)].into());
            assert_eq!(check.reasons_against(&[1]).is_empty(), is_cache);
            assert_eq!(check.moves_shards(), is_cache);
            assert!(!check.reasons_against(&[1, 2, 3]).is_empty());
        }
    }

    #[test]
    fn an_outage_is_accepted_only_if_no_wait_can_avoid_it() {
        use Member::{Behind, Down, Learner, Voter};
        let agrees = |mut check: StopCheck, members: &[Member], stopped: &[u64]| {
            let voters = members.iter().filter(|member| **member != Learner).count();
            (check.groups[0].voters, check.groups[0].members) = (voters, (1..).zip(members.iter().copied()).collect());
            assert!(!check.reasons_against(stopped).is_empty(), "{members:?}");
            check.accept_unavoidable(stopped);
            check.reasons_against(stopped).is_empty()
        };
        let store = || check("node.disk_full", 0);
        assert!(agrees(store(), &[Voter], &[1]));
        assert!(agrees(store(), &[Voter, Voter], &[1]));
        for members in [
            &[Voter, Behind][..],
            &[Voter, Down],
            &[Voter, Voter, Down],
            &[Voter, Voter, Learner],
        ] {
            assert!(!agrees(store(), members, &[1]), "{members:?}");
        }
        // Node 3 is about to stop, and is then either back or gone.
        let mut cache = check("node.cache", 1);
        let reserved = [("node.cache".to_owned(), 1), ("node.stop_reserved_ms".to_owned(), 1000)];
        cache.survey = Survey::of_nodes([(1, BTreeMap::new()), (3, reserved.into())].into());
        assert!(!agrees(cache, &[Voter], &[1]));
        assert!(agrees(check("node.cache", 1), &[Voter], &[1, 2, 3]));
    }

    #[test]
    fn a_majority_may_stop_only_in_a_cache() {
        for is_cache in [false, true] {
            let mut check = check("node.cache", is_cache.into());
            for group in [Group::Shard(0), Group::Controller] {
                check.groups[0].group = group;
                assert_eq!(check.reasons_against(&[1, 2]).is_empty(), is_cache);
                assert!(!check.reasons_against(&[1, 2, 3]).is_empty());
            }
        }
    }

    #[test]
    fn an_unfit_node_may_stop_and_no_other() {
        assert_eq!(check("node.clock_skew_ms", 900).reasons_against(&[2]), [""; 0]);
        for (counter, value, reason) in [
            ("node.clock_skew_ms", 7_200_000, "node 3: clock is 7200000 ms off"),
            ("node.disk_hung", 1, "node 3: disk is hung"),
            ("node.disk_full", 1, "node 3: disk is full"),
            ("node.core_stuck", 1, "node 3: a core was stuck"),
        ] {
            let check = check(counter, value);
            let reasons = check.reasons_against(&[2]);
            assert!(reasons.iter().any(|line| line.starts_with(reason)), "{reasons:?}");
            assert_eq!(check.reasons_against(&[3]), [""; 0]);
        }
    }
}
