//! Which core of which node leads a shard: read off a cluster's map, and followed as leaders change.

use std::net::SocketAddr;

use generation_proto::map::{MapError, Shard};
use generation_proto::options::Moved;
use generation_proto::{Map, SlotTable};

use crate::target::Token;
use crate::target::cluster::{Layout, Place, SLOTS};

/// Where a shard's requests go.
struct Led {
    /// Index of the place.
    place: u16,
    /// Epoch and term of the leader: only a newer one takes its place.
    since: (u32, u64),
}

/// Where requests go during a run. A request that comes too late for a leader fails; those that follow go to the next one.
pub(super) struct Routes {
    slots: SlotTable,
    shards: Vec<Led>,
    nodes: Vec<(u64, SocketAddr)>,
    places: Vec<Place>,
    /// The shard that each request under way is about. Tokens are small numbers.
    asked: Vec<u16>,
}

impl Routes {
    /// As the map has it: every core that has a replica is a place. `None`: there is a shard without a leader.
    pub(super) fn new(map: &Map) -> Result<Option<Self>, MapError> {
        let mut places = Vec::new();
        let led = map.shards.iter().map(|shard| {
            Some(Led {
                place: place_of(map, shard, &mut places)?,
                since: (shard.epoch, shard.term),
            })
        });
        let Some(shards) = led.collect() else { return Ok(None) };
        for replica in map.shards.iter().flat_map(|shard| &shard.replicas) {
            if let Some(node) = map.node(replica.node) {
                index_of(
                    Place {
                        addr: node.addr,
                        core: replica.core,
                    },
                    &mut places,
                );
            }
        }
        Ok(Some(Self {
            slots: SlotTable::new(&map.ranges, map.shards.len())?,
            shards,
            nodes: map.nodes.iter().map(|node| (node.id, node.addr)).collect(),
            places,
            asked: Vec::new(),
        }))
    }

    /// Every core that may come to lead a shard.
    pub(super) fn places(&self) -> &[Place] {
        &self.places
    }

    /// The place to ask for a slot; `token` is what the answer will name.
    #[inline]
    pub(super) fn ask(&mut self, token: Token, slot: u16) -> usize {
        let shard = self.slots.shard_of_slot(slot);
        let token = token as usize;
        if token >= self.asked.len() {
            self.asked.resize(token + 1, 0);
        }
        self.asked[token] = shard;
        usize::from(self.shards[usize::from(shard)].place)
    }

    /// Takes in what a node has answered instead of serving a request.
    pub(super) fn moved(&mut self, token: Token, to: &Moved) {
        let shard = usize::from(self.asked[token as usize]);
        let addr = self
            .nodes
            .iter()
            .find(|(node, _)| *node == to.leader)
            .map(|(_, addr)| *addr);
        let place = self
            .places
            .iter()
            .position(|place| Some(place.addr) == addr && place.core == to.core);
        let since = (to.epoch, to.term);
        if let Some(place) = place.filter(|_| since > self.shards[shard].since) {
            self.shards[shard] = Led {
                place: place as u16,
                since,
            };
        }
    }
}

/// Who serves each slot.
pub(super) fn layout(map: &Map) -> Layout {
    let mut places = Vec::new();
    let owners: Vec<Option<u16>> = map
        .shards
        .iter()
        .map(|shard| place_of(map, shard, &mut places))
        .collect();
    let mut owner = vec![None; SLOTS];
    for range in &map.ranges {
        let slots = usize::from(range.first)..=usize::from(range.last);
        owner[slots].fill(owners.get(usize::from(range.shard)).copied().flatten());
    }
    Layout {
        // Epochs and terms only grow, so their sum orders the maps of one cluster.
        version: map.shards.iter().map(|shard| u64::from(shard.epoch) + shard.term).sum(),
        places,
        owner,
    }
}

/// Index of the place that leads a shard, which is added when it is new; `None` for a shard without a leader.
pub(super) fn place_of(map: &Map, shard: &Shard, places: &mut Vec<Place>) -> Option<u16> {
    let replica = shard.replicas.iter().find(|replica| replica.node == shard.leader)?;
    let place = Place {
        addr: map.node(replica.node)?.addr,
        core: replica.core,
    };
    Some(index_of(place, places))
}

/// Index of a place, which is added when it is new.
fn index_of(place: Place, places: &mut Vec<Place>) -> u16 {
    let index = places.iter().position(|known| *known == place).unwrap_or_else(|| {
        places.push(place);
        places.len() - 1
    });
    index as u16
}

#[cfg(test)]
mod tests {
    use generation_proto::map::{Node, NodeState, Replica, SlotRange};

    use super::*;

    fn node(id: u64) -> Node {
        Node {
            id,
            addr: ([127, 0, 0, 1], 7_400 + id as u16).into(),
            cores: 2,
            state: NodeState::Up,
            zone: String::new(),
        }
    }

    fn shard(leader: u64) -> Shard {
        let replica = |node, core| Replica { id: node, node, core };
        Shard {
            epoch: 1,
            term: 2,
            leader,
            replicas: vec![replica(1, 0), replica(2, 1)],
        }
    }

    #[test]
    fn requests_follow_a_leader_and_never_back_to_an_older_one() {
        let all = SlotRange {
            first: 0,
            last: 16_383,
            shard: 0,
        };
        let map = Map {
            nodes: vec![node(1), node(2)],
            ranges: vec![all],
            shards: vec![shard(1)],
            ..Map::default()
        };
        let mut routes = Routes::new(&map).unwrap().expect("a leader");
        let place = |node: u64, core| Place {
            addr: ([127, 0, 0, 1], 7_400 + node as u16).into(),
            core,
        };
        assert_eq!(
            routes.places(),
            [place(1, 0), place(2, 1)],
            "a follower may come to lead"
        );
        let moved = |term, leader, core| Moved {
            epoch: 1,
            term,
            leader,
            core,
        };
        let mut asks_after = |to: Moved| {
            routes.ask(7, 9);
            routes.moved(7, &to);
            routes.ask(7, 9)
        };
        assert_eq!(asks_after(moved(4, 0, 0)), 0, "nobody leads for the moment");
        assert_eq!(asks_after(moved(4, 2, 1)), 1);
        assert_eq!(asks_after(moved(3, 1, 0)), 1, "old news");
        assert_eq!(asks_after(moved(5, 1, 0)), 0);
        let without = Map {
            shards: vec![shard(0)],
            ..map
        };
        assert!(Routes::new(&without).unwrap().is_none());
    }

    #[test]
    fn a_slot_belongs_to_the_core_that_leads_its_shard_and_to_nobody_without_a_leader() {
        let range = |first, last, shard| SlotRange { first, last, shard };
        let map = Map {
            nodes: vec![node(1), node(2)],
            ranges: vec![range(0, 9, 0), range(10, 19, 1), range(20, 16_383, 2)],
            shards: vec![shard(2), shard(0), shard(1)],
            ..Map::default()
        };
        let layout = layout(&map);
        let place_of_slot = |slot: usize| layout.owner[slot].map(|index| layout.places[usize::from(index)]);
        let first = node(1).addr;
        let second = node(2).addr;
        assert_eq!(place_of_slot(0), Some(Place { addr: second, core: 1 }));
        assert_eq!(place_of_slot(15), None);
        assert_eq!(place_of_slot(16_383), Some(Place { addr: first, core: 0 }));
        assert_eq!(layout.version, 9);
    }
}
