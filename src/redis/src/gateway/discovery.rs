//! The nodes that clients can be sent to, and the master of each shard. [`view`] makes the view of a database
//! from them.
//!
//! A master follows from the shards' leaders and from which nodes are up, and never from the node that is asked. So all
//! nodes name the same one, apart from the moments that they take to learn of a change.

pub(super) mod events;
pub(super) mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::topology::{Endpoint, Endpoints, Topology};

/// For how long a leader is known before clients are redirected to it. Nodes learn of a leader at different times, and a client that two
/// of them send back and forth gives up within milliseconds.
const SETTLED: Duration = Duration::from_secs(1);

/// For how long a shard without a leader keeps its master. An election is shorter, so it moves clients once, and not
/// to a stand-in first.
const ELECTION: Duration = Duration::from_secs(1);

/// A node's id and its listeners.
pub(super) type Member<'a> = (u64, &'a Endpoints);

/// A node's id and one of its listeners.
pub(super) type Listed<'a> = (u64, &'a Endpoint);

#[derive(Debug, Clone, Copy, Default)]
struct Shard {
    /// Since when it has its leader, unless that is long enough.
    changed_at: Option<Instant>,
    /// Its last leader with a listener, and when that was last seen to lead; `None` after [`ELECTION`].
    last_leader: Option<(u64, Instant)>,
    /// Its master for Redis Cluster clients.
    cluster_master: Option<u64>,
    /// When that was last this node, unless that is longer ago than [`SETTLED`].
    mastered_at: Option<Instant>,
}

/// The nodes that are up, and the master of each shard.
#[derive(Debug)]
pub(super) struct Discovery {
    node: u64,
    own: Endpoints,
    /// A client has asked. Until then the node collects no addresses.
    is_wanted: bool,
    /// `None` until the first update.
    topology: Option<Topology>,
    shards: Vec<Shard>,
    /// The nodes that went down less than [`ELECTION`] ago, and when.
    departed: BTreeMap<u64, (Endpoints, Instant)>,
    /// The master of this node's [group](Self::groups) in a sharded database.
    group_master: Option<u64>,
}

impl Discovery {
    pub(super) const fn new(node: u64, own: Endpoints) -> Self {
        Self {
            node,
            own,
            is_wanted: false,
            topology: None,
            shards: Vec::new(),
            departed: BTreeMap::new(),
            group_master: None,
        }
    }

    pub(super) const fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    /// Asks for updates, and returns whether there has been one.
    pub(super) const fn is_known(&mut self) -> bool {
        self.is_wanted = true;
        self.topology.is_some()
    }

    pub(super) fn update(&mut self, topology: Topology, now: Instant) {
        let before = self.topology.take().unwrap_or_default();
        let gone = before.others.into_iter();
        let gone = gone.filter(|(node, _)| !topology.others.contains_key(node));
        self.departed
            .extend(gone.map(|(node, endpoints)| (node, (endpoints, now))));
        self.departed.retain(|_, (_, since)| *since + ELECTION > now);
        self.shards.resize(topology.leaders.len(), Shard::default());
        let is_up = |node| node == self.node || topology.others.contains_key(&node);
        for (number, (shard, &leader)) in self.shards.iter_mut().zip(&topology.leaders).enumerate() {
            if before.leaders.get(number) == Some(&leader) {
                shard.changed_at.take_if(|since| *since + SETTLED <= now);
            } else {
                shard.changed_at = Some(now);
            }
            let recent = shard.last_leader.filter(|(_, at)| *at + ELECTION > now);
            shard.last_leader = is_up(leader).then_some((leader, now)).or(recent);
        }
        self.topology = Some(topology);
        self.choose_cluster_masters(now);
    }

    /// Cluster clients need a master that is up and has their port, so stand-ins share the shards that have none.
    fn choose_cluster_masters(&mut self, now: Instant) {
        let nodes: Vec<_> = self.members().filter_map(cluster_port).map(|(node, _)| node).collect();
        for (number, shard) in self.shards.iter_mut().enumerate() {
            let leader = shard.last_leader.map(|(node, _)| node);
            let stand_in = || nodes.get(number.checked_rem(nodes.len())?).copied();
            shard.cluster_master = leader.filter(|node| nodes.contains(node)).or_else(stand_in);
            let recent = shard.mastered_at.filter(|at| *at + SETTLED > now);
            shard.mastered_at = (shard.cluster_master == Some(self.node)).then_some(now).or(recent);
        }
        let mut groups = self.groups(None).into_iter();
        let own = groups.find(|group| group.iter().any(|(node, _)| *node == self.node));
        self.group_master = own.map(|group| group[0].0);
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.topology.as_ref().is_some_and(|topology| topology.is_cut_off)
    }

    /// This node and the others that are up, in the order of their ids.
    pub(super) fn members(&self) -> impl Iterator<Item = Member<'_>> {
        let lower = self.others().take_while(|(node, _)| *node < self.node);
        let higher = self.others().skip_while(|(node, _)| *node < self.node);
        lower.chain([(self.node, &self.own)]).chain(higher)
    }

    /// The other nodes that are up.
    pub(super) fn others(&self) -> impl Iterator<Item = Member<'_>> {
        let others = self.topology.iter().flat_map(|topology| &topology.others);
        others.map(|(node, endpoints)| (*node, endpoints))
    }

    /// A node, if it is up and has a listener.
    pub(super) fn member(&self, node: u64) -> Option<Member<'_>> {
        let own = (node == self.node).then_some(&self.own);
        Some((node, own.or_else(|| self.topology.as_ref()?.others.get(&node))?))
    }

    /// A shard's leader, if it is up and has a listener.
    pub(super) fn leader(&self, shard: u16) -> Option<Member<'_>> {
        self.member(*self.topology.as_ref()?.leaders.get(usize::from(shard))?)
    }

    /// A shard's leader, or during an election its last one, which may be down. Otherwise the first shard's that has
    /// one stands in, since it is not drained.
    pub(super) fn master(&self, shard: u16) -> Member<'_> {
        let last = self.shards.get(usize::from(shard)).and_then(|shard| shard.last_leader);
        let departed = |node| Some((node, &self.departed.get(&node)?.0));
        last.and_then(|(node, _)| self.member(node).or_else(|| departed(node)))
            .or_else(|| (0..self.shards.len()).find_map(|other| self.leader(other as u16)))
            .or_else(|| self.members().next())
            .expect("invariant: this node is a member")
    }

    /// A shard's master for Redis Cluster clients. One that was split off since the last update goes with the first.
    pub(super) fn cluster_master(&self, shard: u16) -> Option<u64> {
        let known = self.shards.get(usize::from(shard));
        known.or_else(|| self.shards.first())?.cluster_master
    }

    /// The nodes with a Redis Cluster port: each master of a database, followed by those that are listed as its
    /// replicas. `home` is the shard of an unsharded database.
    ///
    /// A node without slots is a replica, because clients forget every other node, and could be left with a single
    /// master.
    pub(super) fn groups(&self, home: Option<u16>) -> Vec<Vec<Listed<'_>>> {
        let masters: BTreeSet<_> = match home {
            Some(home) => self.cluster_master(home).into_iter().collect(),
            None => self.shards.iter().filter_map(|shard| shard.cluster_master).collect(),
        };
        let nodes = self.members().filter_map(cluster_port);
        let (masters, idle): (Vec<_>, Vec<_>) = nodes.partition(|(node, _)| masters.contains(node));
        let mut groups: Vec<_> = masters.into_iter().map(|master| vec![master]).collect();
        for (replica, place) in idle.into_iter().zip((0..groups.len()).cycle()) {
            groups[place].push(replica);
        }
        groups
    }

    /// Whether a shard belongs to the master of this node's [group](Self::groups).
    pub(super) fn is_of_own_group(&self, shard: u16, home: Option<u16>) -> bool {
        let master = home.map_or(self.group_master, |home| self.cluster_master(home));
        master.is_some() && master == self.cluster_master(shard)
    }

    /// Whether cluster clients rely on this node for a shard's keyspace events. A master goes on until its successor
    /// has surely taken over.
    pub(super) fn announces(&self, shard: u16) -> bool {
        let shard = self.shards.get(usize::from(shard));
        shard.is_some_and(|shard| shard.mastered_at.is_some())
    }

    /// Where a cluster client is redirected for a shard. Without a redirect this node forwards the command.
    #[inline]
    pub(super) fn redirect(&self, shard: u16) -> Option<&Endpoint> {
        let (leader, endpoint) = self.leader(shard).and_then(cluster_port)?;
        (leader != self.node && self.shards[usize::from(shard)].changed_at.is_none()).then_some(endpoint)
    }
}

/// The 40 digits by which clients know a node.
pub(super) fn run_id(node: u64) -> String {
    format!("{node:040x}")
}

fn cluster_port((node, endpoints): Member<'_>) -> Option<Listed<'_>> {
    Some((node, endpoints.cluster.as_ref()?))
}

#[expect(clippy::disallowed_methods, reason = "a test needs some instant to start from")]
#[cfg(test)]
mod tests {
    use super::*;

    /// Node 3 has no cluster port.
    fn endpoints(node: u64) -> Endpoints {
        let standalone = Endpoint {
            host: "h".to_owned(),
            port: node as u16,
        };
        Endpoints {
            cluster: (node != 3).then(|| standalone.clone()),
            standalone,
            ..Endpoints::default()
        }
    }

    fn update(discovery: &mut Discovery, up: &[u64], leaders: &[u64], now: Instant) {
        let others = up.iter().filter(|node| **node != discovery.node);
        let topology = Topology {
            others: others.map(|node| (*node, endpoints(*node))).collect(),
            leaders: leaders.into(),
            is_cut_off: false,
        };
        discovery.update(topology, now);
    }

    #[test]
    fn every_shard_has_a_master_and_only_a_settled_leader_gets_redirects() {
        let mut discovery = Discovery::new(1, endpoints(1));
        let start = Instant::now();
        // Node 4 is down.
        let mut redirects = |leaders: [u64; 5], after_ms| {
            update(
                &mut discovery,
                &[1, 2, 3],
                &leaders,
                start + Duration::from_millis(after_ms),
            );
            assert!((0..6).all(|shard| matches!(discovery.cluster_master(shard), Some(1 | 2))));
            [0, 1, 2, 3, 4].map(|shard| discovery.redirect(shard).map_or(0, |endpoint| endpoint.port))
        };
        assert_eq!(redirects([1, 2, 3, 4, 0], 0), [0; 5]);
        assert_eq!(redirects([1, 2, 3, 4, 0], 1_000), [0, 2, 0, 0, 0]);
        assert_eq!(redirects([2, 2, 3, 4, 0], 1_100), [0, 2, 0, 0, 0]);
        assert_eq!(redirects([2, 0, 3, 4, 0], 2_100), [2, 0, 0, 0, 0]);
        assert_eq!(discovery.master(4).0, 2, "this node leads nothing");
    }

    #[test]
    fn all_nodes_name_one_master_which_an_election_moves_once() {
        let mut nodes = [1, 2, 3].map(|node| Discovery::new(node, endpoints(node)));
        let start = Instant::now();
        let mut master = |up: &[u64], leaders: [u64; 2], after_ms| {
            let named = nodes.each_mut().map(|discovery| {
                update(discovery, up, &leaders, start + Duration::from_millis(after_ms));
                discovery.master(0).0
            });
            assert_eq!(named, [named[0]; 3]);
            named[0]
        };
        assert_eq!(master(&[1, 2, 3, 4], [0, 0], 0), 1);
        assert_eq!(master(&[1, 2, 3, 4], [4, 2], 100), 4);
        assert_eq!(master(&[1, 2, 3], [4, 2], 200), 4);
        assert_eq!(master(&[1, 2, 3], [0, 2], 300), 4);
        assert_eq!(master(&[1, 2, 3], [3, 2], 400), 3);
        assert_eq!(master(&[1, 2, 3], [0, 2], 500), 3);
        assert_eq!(master(&[1, 2, 3], [0, 2], 1_400), 2, "no leader was elected");
    }

    #[test]
    fn a_node_without_slots_has_the_shards_of_its_master() {
        let shards = |node, home| {
            let mut discovery = Discovery::new(node, endpoints(node));
            update(&mut discovery, &[1, 2, 4, 5], &[2, 4, 2], Instant::now());
            [0, 1, 2].map(|shard| discovery.is_of_own_group(shard, home))
        };
        let of_2 = [true, false, true];
        let of_4 = [false, true, false];
        assert_eq!([1, 2, 4, 5].map(|node| shards(node, None)), [of_2, of_2, of_4, of_4]);
        assert_eq!([1, 2, 4, 5].map(|node| shards(node, Some(1))), [of_4; 4]);
    }
}
