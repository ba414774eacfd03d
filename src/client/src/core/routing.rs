//! Request routing: key → slot → shard → the leader's node and core.
//!
//! The cluster map assigns slots to shards and lists their replicas. Only a map with a newer epoch replaces it. Each shard also has a
//! leader hint, which only a higher (epoch, term) replaces, so a late redirect from an old leader cannot undo a newer one. The hint of
//! an unresponsive leader is dropped ([`Routes::suspect`], [`Routes::suspect_node`]), and the other replicas are tried in turn. Nodes
//! also announce leader changes ([`Routes::hear`]).
//!
//! A cluster that is initialised again counts its maps from the start, but all its shards have higher epochs. Its map belongs to a later
//! *history*, and replaces one of an earlier history whatever their own epochs are.

use std::cmp::Ordering;
use std::net::SocketAddr;

use generation_proto::map::{MapError, Node, NodeState, Shard};
use generation_proto::options::Moved;
use generation_proto::placement::Placement;
use generation_proto::{Map, ShardLeader, SlotTable};

/// Where to send a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Target {
    /// The node's id.
    pub node: u64,
    /// Its address.
    pub addr: SocketAddr,
    /// The core of the node that owns the shard.
    pub core: u16,
}

/// The result of [`Routes::install`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Installed {
    /// The map has a newer epoch, and replaced the old one.
    Newer,
    /// The map has the same epoch. Only its leaders with higher terms were adopted.
    Same,
    /// The map has an older epoch, and was ignored.
    Older,
}

/// The cluster map, indexed for lookup, with the latest leader hints.
#[derive(Debug, Clone)]
pub struct Routes {
    map: Map,
    slots: SlotTable,
    leaders: Vec<Hint>,
    placement: Placement,
    /// Counts the later histories whose shards had other slots.
    layout: u32,
}

/// What is known of a shard's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hint {
    epoch: u32,
    term: u64,
    /// 0: unknown.
    node: u64,
    core: u16,
    /// The leader of this term that was set aside; 0: none was.
    aside: u64,
}

impl Hint {
    fn of(shard: &Shard) -> Self {
        let replica = shard.replicas.iter().find(|replica| replica.node == shard.leader);
        Self {
            epoch: shard.epoch,
            term: shard.term,
            // A leader that is none of the replicas cannot be right.
            node: replica.map_or(0, |replica| replica.node),
            core: replica.map_or(0, |replica| replica.core),
            aside: 0,
        }
    }

    const fn of_moved(moved: &Moved) -> Self {
        Self {
            epoch: moved.epoch,
            term: moved.term,
            node: moved.leader,
            core: moved.core,
            aside: 0,
        }
    }

    const fn set_aside(&mut self) {
        self.aside = self.node;
        self.node = 0;
    }

    const fn order(&self) -> (u32, u64) {
        (self.epoch, self.term)
    }

    /// Takes `other` if it knows better: a higher (epoch, term), or the same with a leader where none was known.
    fn take_newer(&mut self, other: Self) -> bool {
        let newer =
            other.order() > self.order() || (other.order() == self.order() && self.node == 0 && other.node != 0);
        if newer {
            *self = other;
        }
        newer
    }
}

impl Routes {
    /// Builds the routes of `map`.
    pub fn new(map: Map) -> Result<Self, MapError> {
        let slots = SlotTable::new(&map.ranges, map.shards.len())?;
        let leaders = map.shards.iter().map(Hint::of).collect();
        Ok(Self {
            map,
            slots,
            leaders,
            placement: Placement::default(),
            layout: 0,
        })
    }

    /// Where the databases' keys are.
    pub const fn placement(&self) -> &Placement {
        &self.placement
    }

    /// Takes the placement that came with a map.
    pub const fn place(&mut self, placement: Placement) {
        self.placement = placement;
    }

    /// The map.
    pub const fn map(&self) -> &Map {
        &self.map
    }

    /// The map with the latest leader hints applied.
    pub fn current_map(&self) -> Map {
        let mut map = self.map.clone();
        for (shard, hint) in map.shards.iter_mut().zip(&self.leaders) {
            if hint.epoch == shard.epoch && hint.term >= shard.term && hint.node != 0 {
                shard.term = hint.term;
                shard.leader = hint.node;
            }
        }
        map
    }

    /// Epoch of the map.
    pub const fn epoch(&self) -> u32 {
        self.map.epoch
    }

    /// Number of shards.
    pub const fn shards(&self) -> u16 {
        self.map.shards.len() as u16
    }

    /// The shard of a slot.
    pub fn shard_of_slot(&self, slot: u16) -> u16 {
        self.slots.shard_of_slot(slot)
    }

    /// The shard of a key of a sharded database.
    pub fn shard_of(&self, key: &[u8]) -> u16 {
        self.slots.shard_of(key)
    }

    /// The epoch of a shard; 0 if there is no such shard.
    pub fn shard_epoch(&self, shard: u16) -> u32 {
        self.leaders.get(usize::from(shard)).map_or(0, |hint| hint.epoch)
    }

    /// Whether there is a shard with more than one replica.
    pub fn is_replicated(&self) -> bool {
        self.map.shards.iter().any(|shard| shard.replicas.len() > 1)
    }

    /// The leader of `shard`, if it is known.
    pub fn leader(&self, shard: u16) -> Option<Target> {
        let hint = self.leaders.get(usize::from(shard))?;
        Some(at(self.node(hint.node)?, hint.core))
    }

    /// The replicas of `shard` that can serve a read: those on nodes that are up, or all of them if none is up.
    pub fn replicas(&self, shard: u16) -> impl Iterator<Item = Target> {
        let replicas = self
            .map
            .shards
            .get(usize::from(shard))
            .map_or(&[][..], |shard| &shard.replicas);
        let placed = move || {
            replicas
                .iter()
                .filter_map(|replica| Some((self.node(replica.node)?, replica.core)))
        };
        let is_up = |node: &Node| node.state == NodeState::Up;
        let any_up = placed().any(|(node, _)| is_up(node));
        let usable = placed().filter(move |(node, _)| is_up(node) || !any_up);
        usable.map(|(node, core)| at(node, core))
    }

    /// The leader of `shard`. If that is unknown, `attempt` selects one of the shard's replicas, starting with those that are up.
    /// `None` if there is no such shard or no node.
    pub fn target(&self, shard: u16, attempt: u32) -> Option<Target> {
        let hint = self.leaders.get(usize::from(shard))?;
        if let Some(node) = self.node(hint.node) {
            return Some(at(node, hint.core));
        }
        let replicas = &self.map.shards[usize::from(shard)].replicas;
        let reachable = |up: bool| {
            replicas.iter().filter_map(move |replica| {
                let node = self.node(replica.node)?;
                ((node.state != NodeState::Down) == up).then(|| at(node, replica.core))
            })
        };
        let candidates: Vec<Target> = reachable(true).chain(reachable(false)).collect();
        if candidates.is_empty() {
            let any = self.map.nodes.get(attempt as usize % self.map.nodes.len().max(1))?;
            return Some(at(any, 0));
        }
        Some(candidates[attempt as usize % candidates.len()])
    }

    /// A node that can forward requests for `shard` when the client cannot reach its leader: one of its replicas that `is_usable`, or else
    /// any other such node. `attempt` selects among them.
    pub fn detour(&self, shard: u16, attempt: u32, is_usable: impl Fn(u64) -> bool) -> Option<Target> {
        let mut candidates: Vec<Target> = self.replicas(shard).filter(|at| is_usable(at.node)).collect();
        if candidates.is_empty() {
            let nodes = self.map.nodes.iter();
            let usable = nodes.filter(|node| node.state != NodeState::Down && is_usable(node.id));
            candidates.extend(usable.map(|node| at(node, 0)));
        }
        let turn = (usize::from(shard) + attempt as usize).checked_rem(candidates.len())?;
        Some(candidates[turn])
    }

    /// A node by id.
    pub fn node(&self, id: u64) -> Option<&Node> {
        if id == 0 { None } else { self.map.node(id) }
    }

    /// Whether a map is of an earlier history than the installed one, the same, or a later one.
    pub(crate) fn history_of(&self, map: &Map) -> Ordering {
        // A node that is in no cluster has the epoch 0.
        if map.epoch == 0 || self.map.epoch == 0 {
            return map.epoch.cmp(&self.map.epoch);
        }
        let mut orders = map
            .shards
            .iter()
            .zip(&self.map.shards)
            .map(|(new, old)| new.epoch.cmp(&old.epoch));
        let first = orders.next().unwrap_or(Ordering::Equal);
        if orders.all(|order| order == first) {
            first
        } else {
            Ordering::Equal
        }
    }

    /// A number that changes when a later history gives the shards other slots.
    pub const fn layout(&self) -> u32 {
        self.layout
    }

    /// Whether a node has shown that a shard has a higher epoch than in the map.
    pub fn is_outdated(&self) -> bool {
        self.leaders
            .iter()
            .zip(&self.map.shards)
            .any(|(hint, shard)| hint.epoch > shard.epoch)
    }

    /// Installs a map if it is newer. Leader hints with a higher (epoch, term) than the map's are kept.
    pub fn install(&mut self, map: Map) -> Result<Installed, MapError> {
        let history = self.history_of(&map);
        let installed = match history.then(map.epoch.cmp(&self.map.epoch)) {
            Ordering::Less => return Ok(Installed::Older),
            Ordering::Equal => Installed::Same,
            Ordering::Greater => Installed::Newer,
        };
        let is_rearranged = history.is_gt() && (map.ranges != self.map.ranges || self.placement.founding().is_some());
        let mut routes = Self::new(map)?;
        routes.layout = self.layout + u32::from(is_rearranged);
        for (new, old) in routes.leaders.iter_mut().zip(&self.leaders) {
            // A hint set aside has no leader but keeps its term, so it does not survive the map that names one again.
            if old.node != 0 {
                new.take_newer(*old);
            }
        }
        routes.place(self.placement);
        *self = routes;
        Ok(installed)
    }

    /// Applies a redirect if it is newer than the current hint. Returns whether the next attempt has a new destination. A leader that
    /// is not in the map is remembered, and used once a map has its address.
    pub fn learn(&mut self, shard: u16, moved: &Moved) -> bool {
        let Some(hint) = self.leaders.get_mut(usize::from(shard)) else {
            return false;
        };
        let before = *hint;
        let taken = hint.take_newer(Hint::of_moved(moved));
        let elsewhere = (hint.node, hint.core) != (before.node, before.core);
        let leader = hint.node;
        taken && elsewhere && self.node(leader).is_some()
    }

    /// Applies a leader announcement if it is newer than the current hint. The announcing node may be behind this client, so a
    /// suspected leader is restored only in a later term. Returns whether the leader's node or core changed.
    pub fn hear(&mut self, announced: &ShardLeader) -> bool {
        let Some(hint) = self.leaders.get_mut(usize::from(announced.shard)) else {
            return false;
        };
        let before = *hint;
        let new = Hint::of_moved(&announced.leader);
        if new.node == 0 || (new.order() == before.order() && new.node == before.aside) || !hint.take_newer(new) {
            return false;
        }
        (hint.node, hint.core) != (before.node, before.core)
    }

    /// Drops the leader hint if it still names a node that did not respond or no longer leads. Returns whether the shard is left
    /// without a known leader.
    pub fn suspect(&mut self, shard: u16, node: u64) -> bool {
        let Some(hint) = self.leaders.get_mut(usize::from(shard)) else {
            return false;
        };
        if hint.node == node && node != 0 {
            hint.set_aside();
        }
        hint.node == 0
    }

    /// Drops every leader hint that names an unreachable node, and returns their number.
    pub fn suspect_node(&mut self, node: u64) -> usize {
        let mut forgotten = 0;
        for hint in self.leaders.iter_mut().filter(|hint| hint.node == node && node != 0) {
            hint.set_aside();
            forgotten += 1;
        }
        forgotten
    }
}

const fn at(node: &Node, core: u16) -> Target {
    Target {
        node: node.id,
        addr: node.addr,
        // A map that names a core the node does not have still leads to the node.
        core: if core < node.cores { core } else { 0 },
    }
}

#[cfg(test)]
mod tests {
    use generation_proto::map::Replica;

    use super::*;

    fn map(epoch: u32, leader: u64, term: u64) -> Map {
        let node = |id: u64| Node {
            id,
            addr: SocketAddr::from(([127, 0, 0, 1], 7400 + id as u16)),
            cores: 2,
            state: NodeState::Up,
            zone: String::new(),
        };
        let replica = |node: u64| Replica {
            id: node,
            node,
            core: (node % 2) as u16,
        };
        Map {
            epoch,
            cluster: "test".to_owned(),
            nodes: (1..=3).map(node).collect(),
            ranges: Map::even_ranges(2),
            shards: vec![
                Shard {
                    epoch: 1,
                    term,
                    leader,
                    replicas: (1..=3).map(replica).collect(),
                };
                2
            ],
        }
    }

    fn moved(epoch: u32, term: u64, leader: u64) -> Moved {
        Moved {
            epoch,
            term,
            leader,
            core: 0,
        }
    }

    proptest::proptest! {
        /// Whatever arrives in whatever order, the leader followed is that of the highest (epoch, term) that named one first.
        #[test]
        fn the_highest_epoch_and_term_wins_in_any_order(
            hints in proptest::collection::vec((1u32..4, 1u64..6, 1u64..=3), 1..40),
        ) {
            let mut routes = Routes::new(map(1, 0, 0)).unwrap();
            let mut best = (1, 0, 0);
            for (epoch, term, leader) in hints {
                let redirected = routes.learn(0, &moved(epoch, term, leader));
                let newer = (epoch, term) > (best.0, best.1);
                proptest::prop_assert!(!redirected || newer);
                if newer {
                    best = (epoch, term, leader);
                }
                proptest::prop_assert_eq!(routes.target(0, 0).unwrap().node, best.2);
            }
        }
    }

    #[test]
    fn requests_go_to_the_leader_and_its_core() {
        let routes = Routes::new(map(1, 3, 1)).unwrap();
        let target = routes.target(0, 0).unwrap();
        assert_eq!((target.node, target.core, target.addr.port()), (3, 1, 7403));
        assert_eq!(routes.target(2, 0), None);
        assert_eq!(routes.shard_of(b"foo"), 1, "slot 12182 of 16384");
    }

    #[test]
    fn only_a_higher_epoch_and_term_moves_a_leader() {
        let mut routes = Routes::new(map(1, 1, 5)).unwrap();
        assert!(!routes.learn(0, &moved(1, 5, 2)), "same term");
        assert!(!routes.learn(0, &moved(1, 4, 2)), "older term");
        assert!(routes.learn(0, &moved(1, 6, 2)));
        assert!(!routes.learn(0, &moved(1, 5, 1)), "the old leader's late word");
        assert_eq!(routes.target(0, 0).unwrap().node, 2);
        assert_eq!(routes.target(1, 0).unwrap().node, 1, "other shards are not concerned");
        assert!(
            routes.learn(0, &moved(2, 1, 3)),
            "a new epoch starts a new count of terms"
        );
        assert!(!routes.learn(9, &moved(9, 9, 1)), "no such shard");
    }

    #[test]
    fn what_is_told_unasked_moves_a_leader_only_forward() {
        let announced = |epoch, term, leader| ShardLeader {
            shard: 0,
            leader: moved(epoch, term, leader),
        };
        let mut routes = Routes::new(map(1, 1, 5)).unwrap();
        for old in [
            announced(1, 4, 2),
            announced(1, 5, 2),
            announced(0, 9, 2),
            announced(1, 6, 0),
        ] {
            assert!(!routes.hear(&old), "{old:?}");
        }
        assert_eq!(routes.target(0, 0).unwrap().node, 1);
        assert!(routes.hear(&announced(1, 6, 2)));
        assert!(!routes.hear(&announced(1, 6, 2)), "it is known");
        assert_eq!(
            (routes.target(0, 0).unwrap().node, routes.target(1, 0).unwrap().node),
            (2, 1)
        );
        // It has fallen silent, which others may not have noticed yet.
        assert!(routes.suspect(0, 2));
        assert!(!routes.hear(&announced(1, 6, 2)));
        assert!(routes.leader(0).is_none());
        assert!(routes.hear(&announced(1, 7, 2)), "it was elected again");
        assert_eq!(routes.suspect_node(2), 1);
        assert!(routes.hear(&announced(2, 1, 3)));
        assert!(
            !routes.hear(&ShardLeader {
                shard: 9,
                ..announced(9, 9, 1)
            }),
            "no such shard"
        );
    }

    #[test]
    fn a_leader_unknown_is_asked_for_around_the_replicas() {
        let mut routes = Routes::new(map(1, 1, 5)).unwrap();
        routes.suspect(0, 2);
        assert_eq!(
            routes.target(0, 0).unwrap().node,
            1,
            "only the leader known can be suspected"
        );
        routes.suspect(0, 1);
        let asked: Vec<u64> = (0..4).map(|attempt| routes.target(0, attempt).unwrap().node).collect();
        assert_eq!(asked, [1, 2, 3, 1]);
        assert!(
            routes.learn(0, &moved(1, 5, 1)),
            "the same leader again, from one who knows"
        );
        assert_eq!(routes.target(0, 7).unwrap().node, 1);
        assert!(
            !routes.learn(0, &moved(1, 6, 0)),
            "a newer term without a leader leads nowhere"
        );
        assert_eq!(routes.target(0, 1).unwrap().node, 2);
    }

    #[test]
    fn reads_may_go_to_every_replica_that_is_up() {
        let mut some_down = map(1, 1, 5);
        let nodes = |map: &Map| {
            let routes = Routes::new(map.clone()).unwrap();
            routes.replicas(0).map(|target| target.node).collect::<Vec<_>>()
        };
        assert_eq!(nodes(&some_down), [1, 2, 3]);
        some_down.nodes[0].state = NodeState::Down;
        some_down.nodes[2].state = NodeState::Draining;
        assert_eq!(nodes(&some_down), [2]);
        some_down.nodes[1].state = NodeState::Down;
        assert_eq!(nodes(&some_down), [1, 2, 3], "the map may be wrong about all");
        assert_eq!(Routes::new(some_down).unwrap().replicas(9).count(), 0);
    }

    #[test]
    fn an_older_map_is_ignored_and_newer_hints_survive_a_newer_one() {
        let mut routes = Routes::new(map(5, 1, 5)).unwrap();
        assert_eq!(routes.install(map(4, 3, 9)), Ok(Installed::Older));
        assert_eq!(routes.target(0, 0).unwrap().node, 1);
        assert!(routes.learn(0, &moved(1, 7, 2)));
        assert_eq!(routes.install(map(6, 1, 6)), Ok(Installed::Newer));
        assert_eq!(routes.target(0, 0).unwrap().node, 2, "term 7 is above the map's 6");
        assert_eq!(routes.install(map(6, 3, 8)), Ok(Installed::Same));
        assert_eq!(routes.target(0, 0).unwrap().node, 3);
        assert_eq!(routes.current_map().shards[0].leader, 3);
        assert_eq!(routes.epoch(), 6);
    }

    #[test]
    fn a_node_that_cannot_be_reached_leads_nothing_until_somebody_says_so_again() {
        let mut routes = Routes::new(map(1, 2, 5)).unwrap();
        assert_eq!(routes.suspect_node(2), 2);
        assert_eq!(routes.suspect_node(2), 0);
        assert_eq!(routes.suspect_node(0), 0, "no node is not a node");
        assert_eq!(routes.target(0, 0).unwrap().node, 1);
        assert!(!routes.learn(0, &moved(1, 4, 2)), "an older term is not news of it");
        assert!(routes.learn(0, &moved(1, 5, 2)));
        assert_eq!(
            (routes.target(0, 0).unwrap().node, routes.target(1, 1).unwrap().node),
            (2, 2)
        );
        assert_eq!(
            routes.target(1, 0).unwrap().node,
            1,
            "the other shard still asks around"
        );
    }

    #[test]
    fn a_leader_that_is_not_in_the_map_leads_nowhere_until_the_map_has_it() {
        let mut routes = Routes::new(map(1, 1, 5)).unwrap();
        assert!(!routes.learn(0, &moved(1, 6, 4)), "there is no node 4");
        assert_eq!(routes.target(0, 1).unwrap().node, 2, "so the replicas are asked");
        let mut newer = map(2, 1, 5);
        newer.nodes.push(Node {
            id: 4,
            ..newer.nodes[0].clone()
        });
        assert_eq!(routes.install(newer), Ok(Installed::Newer));
        assert_eq!(routes.target(0, 1).unwrap().node, 4, "term 6 is above the map's 5");
    }

    #[test]
    fn a_map_with_a_leader_or_core_that_does_not_exist_still_leads_to_a_node() {
        let mut strange = map(1, 9, 1);
        strange.shards[0].replicas[0].core = 77;
        let routes = Routes::new(strange).unwrap();
        let target = routes.target(0, 0).unwrap();
        assert_eq!((target.node, target.core), (1, 0));
        let mut empty = map(1, 0, 0);
        empty.nodes.clear();
        assert_eq!(Routes::new(empty).unwrap().target(0, 3), None);
    }
}
