//! The shard map as this core knows it: its own shards from their groups, the other cores' over the mesh, and the nodes from the view.

use generation_env::types::config::CoreConfig;
use generation_env::types::databases::Standing;
use generation_env::types::ids::{CoreId, home};
use generation_env::types::mesh::{Led, ShardView};
use generation_env::types::splits::Partition;
use generation_env::types::view::View;
use generation_peers::Peers;
use generation_proto::map::{Map, Node, NodeState, Replica, Shard};

use super::announcer::Announcer;
use super::router::Router;
use crate::shard::local::LocalShards;

/// See the module.
pub(super) struct ShardMap {
    node: u64,
    /// Its entry in the first map, for when the records no longer have one.
    own: Option<Node>,
    map: Map,
    /// By shard: the report for the controller, if this node leads it.
    led: Vec<Option<Led>>,
    /// By shard, with a fixed node list.
    standings: Vec<Standing>,
    /// The controller's records decide the membership.
    is_managed: bool,
    peers: Peers,
    /// Changes of the view and of the leader hints.
    updates: u64,
    /// `updates` and the peers' liveness changes at the last refresh, and the shards that were active then.
    refreshed: Option<(u64, u64)>,
    active: Vec<u16>,
    /// Changes of this core's shards that the other cores have not been sent.
    unsent: Vec<ShardView>,
    announcer: Announcer,
}

impl ShardMap {
    pub(super) fn new(config: &CoreConfig, cores: CoreId, is_managed: bool, peers: Peers) -> Self {
        let map = initial(config, cores);
        Self {
            node: config.node,
            own: map.node(config.node).cloned(),
            led: vec![None; map.shards.len()],
            standings: vec![Standing::default(); map.shards.len()],
            announcer: Announcer::new(&map.shards),
            map,
            is_managed,
            peers,
            updates: 0,
            refreshed: None,
            active: Vec::new(),
            unsent: Vec::new(),
        }
    }

    pub(super) const fn get(&self) -> &Map {
        &self.map
    }

    pub(super) fn shard(&self, shard: u16) -> &Shard {
        &self.map.shards[usize::from(shard)]
    }

    /// Whether this node leads a shard, as far as the map knows.
    pub(super) fn leads(&self, shard: u16) -> bool {
        self.map
            .shards
            .get(usize::from(shard))
            .is_some_and(|shard| shard.leader == self.node)
    }

    /// What this node's replicas have applied of the databases' settings, unless a controller has their record.
    pub(super) fn standings(&self) -> Option<&[Standing]> {
        (!self.is_managed).then_some(&self.standings)
    }

    /// How many shards clients know of.
    pub(super) fn published(&self) -> usize {
        self.map.ranges.len()
    }

    /// Makes room for at least so many shards.
    pub(super) fn grow(&mut self, shards: usize) {
        if shards > self.led.len() {
            self.led.resize(shards, None);
            self.standings.resize(shards, Standing::default());
            self.map.shards.resize(shards, Shard::default());
            self.invalidate();
        }
    }

    /// The slot after the last one of a published shard.
    pub(super) fn published_end(&self, shard: u16) -> Option<u16> {
        let range = self.map.ranges.iter().find(|range| range.shard == shard)?;
        Some(range.last + 1)
    }

    pub(super) fn announcer(&mut self) -> &mut Announcer {
        &mut self.announcer
    }

    /// The map for a client, with the nodes' liveness. A node that was removed knows nothing of that. It lists itself alone as down, which
    /// has the client ask the others.
    pub(super) fn for_client(&self, is_expelled: bool) -> Map {
        let mut map = self.map.clone();
        // A child is not shown before it is published.
        map.shards.truncate(self.published());
        let is_removed = self.is_managed && (is_expelled || map.node(self.node).is_none());
        if let Err(place) = map.nodes.binary_search_by_key(&self.node, |node| node.id)
            && let Some(own) = self.own.clone().filter(|_| is_expelled)
        {
            map.nodes.insert(place, own);
        }
        for node in &mut map.nodes {
            node.addr = self.peers.locate(node.id).unwrap_or(node.addr);
            let is_down = if node.id == self.node {
                is_removed
            } else {
                self.is_managed && !is_removed && !self.peers.is_alive(node.id)
            };
            if is_down {
                node.state = NodeState::Down;
            }
        }
        map
    }

    /// Reads this core's shards from their groups. Shards without a replica here, and those that `only` leaves out, are read only when
    /// something they depend on has changed.
    pub(super) fn refresh(&mut self, shards: &mut LocalShards, router: &Router, only: Option<Vec<u16>>) {
        let inputs = (self.updates, self.peers.liveness_version());
        let numbers = if self.refreshed.replace(inputs) != Some(inputs) {
            self.active = shards.active();
            (0..router.capacity() as u16).collect()
        } else if let Some(only) = only {
            only
        } else {
            // With those whose replica has just left.
            let mut numbers = std::mem::replace(&mut self.active, shards.active());
            numbers.extend(&self.active);
            numbers.sort_unstable();
            numbers.dedup();
            numbers
        };
        for number in numbers.into_iter().filter(|&number| router.is_local(number)) {
            let Some(group) = shards.member_mut(number).group_mut() else {
                continue;
            };
            group.watch();
            let Some(shard) = group.view() else { continue };
            let led = if self.is_managed { group.led() } else { None };
            let replica = group.replica().filter(|_| !self.is_managed);
            let standing = replica.zip(shards.context()).map_or_default(|(replica, context)| {
                let databases = &context.agreement.databases;
                replica.machine().with(|machine| databases.standing(machine.shard()))
            });
            let place = usize::from(number);
            if *self.shard(number) != shard || self.led[place] != led || self.standings[place] != standing {
                let view = ShardView {
                    number,
                    shard,
                    led,
                    standing,
                };
                self.update(view.clone());
                self.unsent.push(view);
            }
        }
    }

    /// Records a shard as its core sees it.
    pub(super) fn update(
        &mut self,
        ShardView {
            number,
            shard,
            led,
            standing,
        }: ShardView,
    ) {
        self.grow(usize::from(number) + 1);
        self.standings[usize::from(number)] = standing;
        self.announcer.note(number, &shard);
        self.map.shards[usize::from(number)] = shard;
        self.led[usize::from(number)] = led;
    }

    /// Takes the changes for the other cores.
    pub(super) fn take_unsent(&mut self) -> Vec<ShardView> {
        std::mem::take(&mut self.unsent)
    }

    /// Has the next refresh read every shard.
    pub(super) fn invalidate(&mut self) {
        self.updates += 1;
    }

    /// Takes the nodes from a view. `own_addr` overrides this node's record, which cannot follow a change of address without a majority.
    pub(super) fn set_view(&mut self, view: &View, own_addr: Option<std::net::SocketAddr>) {
        let nodes = view.members.iter().map(|(id, member)| Node {
            id: *id,
            addr: own_addr.filter(|_| *id == self.node).unwrap_or(member.addr),
            cores: member.cores,
            state: if member.may_lead {
                NodeState::Up
            } else {
                NodeState::Draining
            },
            zone: member.zone.clone(),
        });
        // Until it belongs to a cluster, a node lists itself.
        if !view.members.is_empty() {
            self.map.nodes = nodes.collect();
        }
        self.map.epoch = view.epoch;
        if let Some(config) = view
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.config())
            .filter(|_| view.splits.attempts > 0)
        {
            self.map.ranges = Partition::new(config.shards, &view.splits.cuts).ranges;
        }
        self.invalidate();
    }

    /// The shards that this node leads.
    pub(super) fn led(&self) -> Vec<Led> {
        self.led.iter().flatten().cloned().collect()
    }

    /// The other nodes that share a shard with this one. A node may appear many times.
    pub(super) fn replica_peers(&self) -> impl Iterator<Item = u64> {
        let is_shared = |shard: &&Shard| shard.replicas.iter().any(|replica| replica.node == self.node);
        let replicas = self
            .map
            .shards
            .iter()
            .filter(is_shared)
            .flat_map(|shard| &shard.replicas);
        replicas.map(|replica| replica.node).filter(|node| *node != self.node)
    }
}

/// The map before any election.
fn initial(config: &CoreConfig, cores: CoreId) -> Map {
    let node = |id, addr, cores| Node {
        id,
        addr,
        cores,
        state: NodeState::Up,
        zone: String::new(),
    };
    let is_standalone = config.replication.is_none();
    let mut nodes = vec![node(config.node, config.addr, cores)];
    if !is_standalone {
        nodes.extend(
            config
                .peers
                .nodes
                .iter()
                .map(|peer| node(peer.id, peer.addr, peer.cores)),
        );
    }
    nodes.sort_by_key(|node| node.id);
    let shard = |shard| Shard {
        epoch: config.epoch,
        term: u64::from(is_standalone),
        leader: if is_standalone { config.node } else { 0 },
        replicas: Vec::from_iter(is_standalone.then(|| Replica {
            id: 1,
            node: config.node,
            core: home(shard, cores),
        })),
    };
    Map {
        epoch: config.epoch,
        cluster: config.cluster.clone(),
        ranges: Map::even_ranges(config.shards),
        shards: (0..config.shards).map(shard).collect(),
        nodes,
    }
}
