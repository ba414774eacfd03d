//! Which node a client is sent to for a shard. Sentinel and Redis Cluster replies both come from here.

use std::time::{Duration, Instant};

use crate::topology::{Endpoint, Endpoints, Topology};

/// For how long a leader is known before clients are redirected to it. Nodes learn of a leader at different times, and a client that two
/// of them send back and forth gives up within milliseconds.
const SETTLED: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(super) struct Discovery {
    node: u64,
    own: Endpoints,
    /// A client has asked. Until then the node collects no addresses.
    is_wanted: bool,
    /// `None` until the first update.
    topology: Option<Topology>,
    /// By shard: since when it has its leader, unless that is long enough.
    changed: Vec<Option<Instant>>,
    /// By shard: whether this node is its master for cluster clients, and if it was less than [`SETTLED`] ago, when.
    mastered: Vec<(bool, Option<Instant>)>,
}

impl Discovery {
    pub(super) const fn new(node: u64, own: Endpoints) -> Self {
        Self {
            node,
            own,
            is_wanted: false,
            topology: None,
            changed: Vec::new(),
            mastered: Vec::new(),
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
        let before = self.topology.take().unwrap_or_default().leaders;
        self.changed.resize(topology.leaders.len(), None);
        for (shard, changed) in self.changed.iter_mut().enumerate() {
            if before.get(shard) == topology.leaders.get(shard) {
                changed.take_if(|since| *since + SETTLED <= now);
            } else {
                *changed = Some(now);
            }
        }
        self.topology = Some(topology);
        let masters = self.masters();
        let mastered = (0..self.changed.len()).map(|shard| {
            let is_own = self
                .master(shard as u16, &masters)
                .is_some_and(|(node, _)| node == self.node);
            let before = self
                .mastered
                .get(shard)
                .and_then(|(_, at)| at.filter(|at| *at + SETTLED > now));
            (is_own, if is_own { Some(now) } else { before })
        });
        self.mastered = mastered.collect();
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.topology.as_ref().is_some_and(|topology| topology.is_cut_off)
    }

    /// Whether this node is a shard's [master](Self::master).
    pub(super) fn is_master(&self, shard: u16) -> bool {
        self.mastered.get(usize::from(shard)).is_some_and(|(is_own, _)| *is_own)
    }

    /// Whether cluster clients get a shard's keyspace events from this node. A master goes on until its successor has surely taken over.
    pub(super) fn announces(&self, shard: u16) -> bool {
        self.mastered
            .get(usize::from(shard))
            .is_some_and(|(_, at)| at.is_some())
    }

    /// The other nodes that are up.
    pub(super) fn others(&self) -> impl Iterator<Item = (u64, &Endpoints)> {
        let others = self.topology.iter().flat_map(|topology| &topology.others);
        others.map(|(node, endpoints)| (*node, endpoints))
    }

    /// Whether a node is among the [others](Self::others).
    pub(super) fn is_up(&self, node: u64) -> bool {
        self.topology
            .as_ref()
            .is_some_and(|topology| topology.others.contains_key(&node))
    }

    /// A shard's leader, if it is up and has a listener.
    pub(super) fn leader(&self, shard: u16) -> Option<(u64, &Endpoints)> {
        let topology = self.topology.as_ref()?;
        let leader = *topology.leaders.get(usize::from(shard))?;
        let own = (leader == self.node).then_some(&self.own);
        Some((leader, own.or_else(|| topology.others.get(&leader))?))
    }

    /// The node for a client that may use any shard: this one, unless it leads none, as when it is drained.
    pub(super) fn any_leader(&self) -> (u64, &Endpoints) {
        let leaders = self.topology.as_ref().map_or(&[][..], |topology| &topology.leaders);
        // Nodes start at different shards, to spread their clients.
        let mut shards =
            (0..leaders.len() as u64).map(|step| (self.node.wrapping_add(step) % leaders.len() as u64) as u16);
        let other = (!leaders.contains(&self.node)).then(|| shards.find_map(|shard| self.leader(shard)));
        other.flatten().unwrap_or((self.node, &self.own))
    }

    /// The nodes that are up and have a Redis Cluster port, in the order of their ids.
    pub(super) fn masters(&self) -> Vec<(u64, &Endpoint)> {
        let all = self.others().chain([(self.node, &self.own)]);
        let mut masters: Vec<_> = all.filter_map(cluster_port).collect();
        masters.sort_unstable_by_key(|(node, _)| *node);
        masters
    }

    /// The one of [`Discovery::masters`] that cluster clients use for a shard. They need one even if its leader is none of them.
    pub(super) fn master<'a>(&'a self, shard: u16, masters: &[(u64, &'a Endpoint)]) -> Option<(u64, &'a Endpoint)> {
        let stand_in = || masters.get(usize::from(shard).checked_rem(masters.len())?).copied();
        self.leader(shard).and_then(cluster_port).or_else(stand_in)
    }

    /// Where a cluster client is redirected for a shard. Without a redirect this node forwards the command.
    #[inline]
    pub(super) fn redirect(&self, shard: u16) -> Option<&Endpoint> {
        let (leader, endpoint) = self.leader(shard).and_then(cluster_port)?;
        (leader != self.node && self.changed[usize::from(shard)].is_none()).then_some(endpoint)
    }
}

/// The 40 digits by which clients know a node.
pub(super) fn run_id(node: u64) -> String {
    format!("{node:040x}")
}

fn cluster_port((node, endpoints): (u64, &Endpoints)) -> Option<(u64, &Endpoint)> {
    Some((node, endpoints.cluster.as_ref()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(port: u16, has_cluster_port: bool) -> Endpoints {
        let standalone = Endpoint {
            host: "h".to_owned(),
            port,
        };
        Endpoints {
            cluster: has_cluster_port.then(|| standalone.clone()),
            standalone,
            sentinel: None,
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs some instant to start from")]
    fn every_shard_has_a_master_and_only_a_settled_leader_gets_redirects() {
        let (mut discovery, start) = (Discovery::new(1, endpoints(1, true)), Instant::now());
        // Node 3 has no cluster port, and node 4 is down.
        let mut redirects = |leaders: [u64; 5], after_ms| {
            let others = [(2, endpoints(2, true)), (3, endpoints(3, false))].into();
            let leaders = leaders.into();
            discovery.update(
                Topology {
                    others,
                    leaders,
                    is_cut_off: false,
                },
                start + Duration::from_millis(after_ms),
            );
            let masters = discovery.masters();
            assert!((0..5).all(|shard| matches!(discovery.master(shard, &masters), Some((1 | 2, _)))));
            [0, 1, 2, 3, 4].map(|shard| discovery.redirect(shard).map_or(0, |endpoint| endpoint.port))
        };
        assert_eq!(redirects([1, 2, 3, 4, 0], 0), [0; 5]);
        assert_eq!(redirects([1, 2, 3, 4, 0], 1_000), [0, 2, 0, 0, 0]);
        assert_eq!(redirects([2, 2, 3, 4, 0], 1_100), [0, 2, 0, 0, 0]);
        assert_eq!(redirects([2, 0, 3, 4, 0], 2_100), [2, 0, 0, 0, 0]);
        assert_eq!(discovery.any_leader().0, 3, "this node leads nothing");
    }
}
