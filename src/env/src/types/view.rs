//! This node's view of its cluster: the nodes, and which of them should have a replica of each shard.
//!
//! A view comes from the configuration (`[cluster] nodes`) and never changes, or from the controller's records, where every change produces
//! a new one. It says where replicas *should* be. Only their groups know where they are.
//!
//! Not here: liveness (`peers`), leaders, and how replicas move (`raft::joining`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use generation_engine::slots::Slots;
use generation_engine::split::Attempt;
use generation_placement::cluster::cache::has_one_member;
use generation_placement::cluster::records::{Cause, Config, NodeState, RecordKey, Recovery};
use generation_placement::cluster::splits::{Cut, Pending, Splits};
use generation_placement::cluster::{Cluster, admission, leaders};

use crate::types::cache::{self, CacheMember, CacheStart};
use crate::types::config::CoreConfig;
use crate::types::ids::CoreId;
use crate::types::ids::home;
use crate::types::peers::PeerNode;

/// The shard number of the controller's group in peer messages. No real shard has it. The controller runs on core 0.
pub const CONTROLLER: u16 = u16::MAX;

/// The key of the placement record of a shard, or of [the controller](CONTROLLER).
pub const fn record_key(shard: u16) -> RecordKey {
    if shard == CONTROLLER {
        RecordKey::Controller
    } else {
        RecordKey::Shard(shard)
    }
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its address.
    pub addr: SocketAddr,
    /// Its cores.
    pub cores: CoreId,
    /// Its zone; empty if it has none.
    pub zone: String,
    /// Identity of its data directory, if known.
    pub directory: Option<u128>,
    /// Whether it may be given leaderships: it is neither drained nor leaving.
    pub may_lead: bool,
}

/// The cluster as this node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// Version of the underlying records; 0 if it comes from the configuration, or there are no records yet.
    pub version: u64,
    /// Epoch of the map.
    pub epoch: u32,
    /// Whether it comes from the controller.
    pub managed: bool,
    /// The nodes, this one included.
    pub members: BTreeMap<u64, Member>,
    /// For each shard, the nodes that should have a replica. The first bootstraps the group.
    pub targets: Vec<Vec<u64>>,
    /// The nodes that should have a replica of the controller.
    pub controller: Vec<u64>,
    /// The underlying records.
    pub cluster: Option<Arc<Cluster>>,
    /// The shards whose placement has changed, so that their groups already exist.
    pub moved: BTreeSet<u16>,
    /// The nodes that came back with another data directory. They have lost their replicas, and must not bootstrap those groups again.
    pub renewed: BTreeSet<u64>,
    /// The shards that were recovered and accept no write yet, so that a founder that fails can be replaced without a loss.
    pub forming: BTreeSet<u16>,
    /// The shards of a cache that no replica may serve, because they may be recreated without further notice.
    pub suspended: BTreeSet<u16>,
    /// The splits. [`View::targets`] includes a child that is not published.
    pub splits: SplitView,
}

/// The splits of a cluster. The default is that of one which has never tried any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SplitView {
    /// The number of the last attempt.
    pub attempts: Attempt,
    /// The cuts of the published splits.
    pub cuts: Vec<Cut>,
    /// The slots of each published shard.
    pub ranges: Vec<Slots>,
    /// The split whose child is being made, or has not been published yet.
    pub unpublished: Option<Pending>,
    /// By parent: the slots of the child that its replicas are to prepare.
    pub given: BTreeMap<u16, Slots>,
}

impl View {
    /// The view of a fixed node list: every node has a replica of every shard, and founders rotate.
    pub fn fixed(config: &CoreConfig, cores: CoreId) -> Self {
        let own = PeerNode {
            id: config.node,
            addr: config.addr,
            cores,
            directory: None,
        };
        let nodes = config.peers.nodes.iter().chain([&own]);
        let members: BTreeMap<u64, Member> = nodes
            .map(|node| {
                let member = Member {
                    addr: node.addr,
                    cores: node.cores,
                    zone: String::new(),
                    directory: node.directory,
                    may_lead: true,
                };
                (node.id, member)
            })
            .collect();
        let ids: Vec<u64> = members.keys().copied().collect();
        let targets = (0..usize::from(config.shards)).map(|shard| {
            let mut targets = ids.clone();
            targets.rotate_left(shard % ids.len());
            targets
        });
        Self {
            version: 0,
            epoch: config.epoch,
            managed: false,
            targets: targets.collect(),
            members,
            controller: Vec::new(),
            cluster: None,
            moved: BTreeSet::new(),
            renewed: BTreeSet::new(),
            forming: BTreeSet::new(),
            suspended: BTreeSet::new(),
            splits: SplitView::default(),
        }
    }

    /// The view of the controller's records.
    pub fn of(cluster: &Arc<Cluster>) -> Self {
        let present = cluster.nodes().filter(|node| node.state != NodeState::Gone);
        let members = present.map(|node| {
            let member = Member {
                addr: node.addr,
                cores: node.cores.clamp(1, 256),
                zone: node.zone.clone(),
                directory: Some(node.directory),
                may_lead: node.state == NodeState::Up,
            };
            (node.id, member)
        });
        let mut view = Self {
            version: cluster.version(),
            epoch: cluster.epoch(),
            managed: true,
            members: members.collect(),
            renewed: cluster
                .nodes()
                .filter(|node| node.generation > 1)
                .map(|node| node.id)
                .collect(),
            cluster: Some(Arc::clone(cluster)),
            ..Self::default()
        };
        let is_cache = cluster.config().is_some_and(Config::is_cache);
        for shard in cluster.shards() {
            let place = usize::from(shard.number);
            if view.targets.len() <= place {
                view.targets.resize(place + 1, Vec::new());
            }
            view.targets[place].clone_from(&shard.targets);
            if !matches!(shard.cause, Cause::Founded | Cause::Recovered | Cause::Restored) {
                view.moved.insert(shard.number);
            }
            // A cache may lose the writes that only the founder has.
            if (shard.is_forming() || shard.is_restoring()) && !is_cache {
                view.forming.insert(shard.number);
            }
            if shard.suspension.is_active() {
                view.suspended.insert(shard.number);
            }
        }
        let splits = Splits::of(cluster);
        if splits.attempts > 0 {
            view.splits = SplitView {
                attempts: splits.attempts,
                cuts: splits.published(cluster).to_vec(),
                ranges: splits.ranges(cluster),
                unpublished: splits.unpublished(cluster).cloned(),
                given: BTreeMap::new(),
            };
        }
        view.splits.given = splits.given(cluster);
        if let Some(pending) = &view.splits.unpublished {
            view.targets.push(pending.targets.clone());
            // Its group starts from a part of the parent, and never empty.
            view.moved.insert(pending.child);
            // Its slots are still in the parent's record.
            if view.suspended.contains(&pending.parent) {
                view.suspended.insert(pending.child);
            }
        }
        if let Some(controller) = cluster.controller() {
            view.controller.clone_from(&controller.targets);
            if controller.cause != Cause::Founded {
                view.moved.insert(CONTROLLER);
            }
        }
        view
    }

    /// The nodes that should have a replica of a shard, or of [the controller](CONTROLLER).
    pub fn targets(&self, shard: u16) -> &[u64] {
        if shard == CONTROLLER {
            return &self.controller;
        }
        self.targets.get(usize::from(shard)).map_or(&[], Vec::as_slice)
    }

    /// Version of the placement record of a shard, or of [the controller](CONTROLLER); 0 if there is none.
    pub fn version_of(&self, shard: u16) -> u64 {
        let key = record_key(shard);
        self.cluster.as_ref().map_or(0, |cluster| cluster.version_of(key))
    }

    /// The node that bootstraps a shard's group: its first target, provided that the placement has never changed and the node has its
    /// original disk. For a recreated shard it is the node with the disk that was chosen then.
    pub fn founder(&self, shard: u16) -> Option<u64> {
        let targets = self.targets(shard);
        if self.moved.contains(&shard) {
            return None;
        }
        if let Some(recovery) = self.recovery(shard) {
            let is_founder = |node: &u64| {
                let member = self.members.get(node);
                member.is_some_and(|member| member.directory == Some(recovery.founder))
            };
            return targets.iter().copied().find(is_founder);
        }
        let first = *targets.first()?;
        (!self.renewed.contains(&first)).then_some(first)
    }

    /// Whether this is a cache with a single member.
    pub fn has_one_cache_member(&self) -> bool {
        self.cluster.as_deref().is_some_and(has_one_member)
    }

    fn recovery(&self, shard: u16) -> Option<Recovery> {
        self.cluster.as_ref()?.shard(shard)?.recovery
    }

    /// How often a shard was recreated after losing its majority permanently.
    pub fn recoveries(&self, shard: u16) -> u16 {
        let splits = &self.splits;
        if splits.attempts > 0 && shard != CONTROLLER && usize::from(shard) >= splits.ranges.len() {
            // Whatever is left of earlier attempts at this shard is given up.
            let is_pending = splits
                .unpublished
                .as_ref()
                .is_some_and(|pending| pending.child == shard);
            return splits.attempts + u16::from(!is_pending);
        }
        self.recovery(shard).map_or(0, |recovery| recovery.times)
    }

    /// The attempt of the split that has begun a shard's group, unless its placement has changed since.
    pub fn split_attempt(&self, shard: u16) -> Option<Attempt> {
        match &self.splits.unpublished {
            Some(pending) if pending.child == shard => pending.founder.is_none().then_some(pending.attempt),
            _ => {
                let record = self.cluster.as_ref()?.shard(shard)?;
                Some(record.recovery.filter(|_| record.cause == Cause::Split)?.times)
            }
        }
    }

    /// The shard that another was split off, or is being split off.
    pub fn parent_of(&self, shard: u16) -> Option<u16> {
        let splits = &self.splits;
        let place = usize::from(shard).checked_sub(splits.ranges.len() - splits.cuts.len())?;
        let pending = splits.unpublished.as_ref().filter(|pending| pending.child == shard);
        splits
            .cuts
            .get(place)
            .map(|cut| cut.parent)
            .or(pending.map(|pending| pending.parent))
    }

    /// Whether a shard's earlier groups were dropped attempts at its split, which never served.
    pub fn has_only_attempts(&self, shard: u16) -> bool {
        let record = self.cluster.as_ref().and_then(|cluster| cluster.shard(shard));
        self.splits.attempts > 0 && shard != CONTROLLER && record.is_none_or(|record| record.cause == Cause::Split)
    }

    /// Whether `node` restarts a shard's group from the replica that it had before the recovery.
    pub fn restores(&self, node: u64, shard: u16) -> bool {
        let record = self.cluster.as_ref().and_then(|cluster| cluster.shard(shard));
        record.is_some_and(|record| record.cause == Cause::Restored) && self.founder(shard) == Some(node)
    }

    /// Whether a shard is restarting from a survivor's replica, and other nodes have yet to join it.
    pub fn is_restoring(&self, shard: u16) -> bool {
        let record = self.cluster.as_ref().and_then(|cluster| cluster.shard(shard));
        record.is_some_and(generation_placement::cluster::records::Shard::is_restoring)
    }

    /// The number of voters below which a shard's group is still forming and acknowledges nothing. With a fixed node list it is a majority
    /// of the list. In a managed cluster it is one, except that no number is enough while a recreated shard [is forming](Self::forming).
    pub fn least_voters(&self, shard: u16) -> usize {
        if !self.managed {
            return self.targets(shard).len() / 2 + 1;
        }
        if self.forming.contains(&shard) { usize::MAX } else { 1 }
    }

    /// All nodes except `node`, in the transport's form.
    pub fn others(&self, node: u64) -> Vec<PeerNode> {
        let config = self.cluster.as_ref().and_then(|cluster| cluster.config());
        let cache = config.filter(|config| config.is_cache());
        let others = self.members.iter().filter(|(id, _)| **id != node);
        let others = others.map(|(id, member)| PeerNode {
            id: *id,
            addr: member.addr,
            cores: member.cores,
            directory: cache.map_or(member.directory, |config| Some(cache::peer_identity(config.id, *id))),
        });
        others.collect()
    }

    /// See [`admission::history`].
    pub fn history(&self) -> u64 {
        self.cluster.as_deref().map_or(0, admission::history)
    }

    /// Whether new nodes may join without an administrator.
    pub fn is_open(&self) -> bool {
        self.cluster.as_deref().is_some_and(admission::is_open)
    }

    /// The nodes that have been removed for good.
    pub fn gone(&self) -> BTreeSet<u64> {
        let nodes = self.cluster.iter().flat_map(|cluster| cluster.nodes());
        let gone = nodes.filter(|node| node.is_removed());
        gone.map(|node| node.id).collect()
    }

    /// The nodes that a cache has forgotten, and that may join it again.
    pub fn forgotten(&self) -> BTreeSet<u64> {
        let nodes = self.cluster.iter().flat_map(|cluster| cluster.nodes());
        nodes.filter(|node| node.is_forgotten()).map(|node| node.id).collect()
    }

    /// The nodes that `node` monitors directly, in addition to its current replica peers: the targets of its shards and the controller
    /// members. `None` means all nodes, which applies to controller members and to clusters of up to `mesh` nodes.
    pub fn neighbours(&self, node: u64, mesh: usize) -> Option<BTreeSet<u64>> {
        if !self.managed || self.members.len() <= mesh || self.controller.contains(&node) {
            return None;
        }
        let shared = self.targets.iter().filter(|targets| targets.contains(&node));
        let near = shared.flatten().chain(&self.controller).copied();
        Some(near.filter(|other| *other != node).collect())
    }

    /// For each shard, the preferred leader among the `fit` nodes.
    pub fn leaders(&self, fit: &BTreeSet<u64>) -> Vec<Option<u64>> {
        if let Some(cluster) = &self.cluster {
            return leaders(cluster, fit);
        }
        let mut led: BTreeMap<u64, usize> = fit.iter().map(|node| (*node, 0)).collect();
        let round = self.round_over_cores();
        let mut leaders: Vec<Option<u64>> = (self.targets.iter().enumerate())
            .map(|(shard, targets)| {
                let shift = round.map_or(0, |(shards, shifts)| shard / shards % shifts);
                targets.get(shift).copied().filter(|home| fit.contains(home))
            })
            .collect();
        for leader in leaders.iter().flatten() {
            *led.entry(*leader).or_default() += 1;
        }
        for (leader, targets) in leaders.iter_mut().zip(&self.targets) {
            if leader.is_some() {
                continue;
            }
            let fit = targets.iter().filter(|node| fit.contains(node));
            *leader = fit.copied().min_by_key(|node| (led[node], *node));
            if let Some(leader) = leader {
                *led.entry(*leader).or_default() += 1;
            }
        }
        leaders
    }

    /// With a fixed list of equal nodes, founders and home cores both rotate, and repeat together after so many shards. If the two numbers
    /// have a common divisor, that leaves cores out, so the leaders of each such round are shifted by one more node. Returns the length of a
    /// round, and the number of shifts that reach every core.
    fn round_over_cores(&self) -> Option<(usize, usize)> {
        let nodes = self.members.len();
        let cores = self.members.values().next()?.cores;
        let is_uniform = self.members.values().all(|member| member.cores == cores);
        let cores = usize::from(cores.max(1));
        let divisor = (1..=nodes).rfind(|divisor| nodes.is_multiple_of(*divisor) && cores.is_multiple_of(*divisor))?;
        is_uniform.then_some((nodes * cores / divisor, divisor))
    }
}

/// A core's current view, which is replaced as a whole, and the cores of shards on other nodes. Clones share state.
#[derive(Debug, Clone)]
pub struct Views(Rc<Known>);

#[derive(Debug)]
struct Known {
    view: RefCell<Arc<View>>,
    /// By node and shard: the shard's core there, if it is or was away from its [home].
    cores: RefCell<BTreeMap<(u64, u16), CoreId>>,
    /// The wall clock at the core's last turn, in Unix milliseconds.
    unix_ms: Cell<Option<u64>>,
    /// The latest time that may have been right at the core's last tick.
    latest_ms: Cell<u64>,
    /// Set on a node of a cache.
    cache: Cell<Option<CacheMember>>,
    cache_start: Cell<CacheStart>,
}

impl Views {
    /// Starts with `view`.
    pub fn new(view: View) -> Self {
        Self(Rc::new(Known {
            view: RefCell::new(Arc::new(view)),
            cores: RefCell::default(),
            unix_ms: Cell::new(None),
            latest_ms: Cell::new(0),
            cache: Cell::new(None),
            cache_start: Cell::default(),
        }))
    }

    /// The current view.
    pub fn get(&self) -> Arc<View> {
        Arc::clone(&self.0.view.borrow())
    }

    /// Looks something up in the current view.
    pub fn with<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        look(&self.0.view.borrow())
    }

    /// Replaces the view unconditionally.
    pub fn replace(&self, view: View) {
        self.0.view.replace(Arc::new(view));
    }

    /// Installs `view` if it is newer, and returns whether it was.
    pub fn set(&self, view: Arc<View>) -> bool {
        let newer = view.version > self.0.view.borrow().version;
        if newer {
            self.0.view.replace(view);
        }
        newer
    }

    /// Declares that this node is part of a cache, as `process`. It has no lease yet, and its view is that of its stored records.
    pub fn join_cache(&self, process: u128, since_boot: Duration) {
        let leased_until = Duration::ZERO;
        self.0.cache.set(Some(CacheMember { process, leased_until }));
        self.0.cache_start.set(CacheStart {
            at: since_boot,
            alone_with: self.with(|view| view.has_one_cache_member().then_some(view.version)),
        });
    }

    /// How this core has started, if it is part of a cache.
    pub fn cache_start(&self) -> CacheStart {
        self.0.cache_start.get()
    }

    /// This core's state as part of a cache, if it is.
    #[inline]
    pub fn cache(&self) -> Option<CacheMember> {
        self.0.cache.get()
    }

    /// Extends the lease of a cache's node. The current view must know every recreation that the lease requires.
    pub fn extend_lease(&self, until: Duration) {
        let extended = |member: CacheMember| CacheMember {
            leased_until: member.leased_until.max(until),
            ..member
        };
        self.0.cache.update(|member| member.map(extended));
    }

    /// The wall clock at the core's last turn. `None` before the first turn.
    pub fn unix_ms(&self) -> Option<u64> {
        self.0.unix_ms.get()
    }

    /// Records the wall clock of this turn.
    pub fn set_unix_ms(&self, unix_ms: u64) {
        self.0.unix_ms.set(Some(unix_ms));
    }

    /// The time that dates a recovery, in Unix milliseconds. Expiry must follow the earliest time that may be right, but versions rise
    /// only by the latest. `None` before the first turn.
    pub fn recovery_ms(&self) -> Option<u64> {
        Some(self.unix_ms()?.max(self.0.latest_ms.get()))
    }

    /// Records the [latest time that may be right](super::time::Reading::latest_ms).
    pub fn set_latest_ms(&self, latest_ms: u64) {
        self.0.latest_ms.set(latest_ms);
    }

    /// The last known core of a shard on another node. If it is wrong, that node corrects it on the next request.
    pub fn core(&self, node: u64, shard: u16) -> Option<CoreId> {
        let cores = self.with(|view| view.members.get(&node).map(|member| member.cores))?;
        if shard == CONTROLLER {
            return Some(0);
        }
        let said = self.0.cores.borrow().get(&(node, shard)).copied();
        Some(said.filter(|core| *core < cores).unwrap_or(home(shard, cores)))
    }

    /// Records a node's announcement of a shard's core. Returns `false` if it was already known, or is invalid.
    pub fn learn(&self, node: u64, shard: u16, core: CoreId) -> bool {
        let has_core = self.with(|view| view.members.get(&node).is_some_and(|member| core < member.cores));
        if !has_core || self.core(node, shard) == Some(core) {
            return false;
        }
        self.0.cores.borrow_mut().insert((node, shard), core);
        true
    }
}

#[cfg(test)]
mod tests {
    use generation_placement::cluster::records::{Node, Record, Shard, key_of};

    use super::*;

    fn view(nodes: u64, shards: u16) -> View {
        let ids: Vec<u64> = (1..=nodes).collect();
        let targets = (0..usize::from(shards)).map(|shard| {
            let mut targets = ids.clone();
            targets.rotate_left(shard % ids.len());
            targets
        });
        View {
            targets: targets.collect(),
            ..View::default()
        }
    }

    #[test]
    fn leaders_are_even_whoever_is_fit() {
        for nodes in [1_u64, 3, 5] {
            for shards in [1_u16, 2, 4, 16, 64] {
                let view = view(nodes, shards);
                for set in 1..1_u32 << nodes {
                    let fit: BTreeSet<u64> = (1..=nodes).filter(|node| set >> (node - 1) & 1 == 1).collect();
                    let mut led: BTreeMap<u64, u16> = fit.iter().map(|node| (*node, 0)).collect();
                    for (shard, leader) in (0..shards).zip(view.leaders(&fit)) {
                        let leader = leader.unwrap();
                        *led.get_mut(&leader).expect("a fit one") += 1;
                        let founder = view.founder(shard).unwrap();
                        assert!(leader == founder || !fit.contains(&founder), "the others keep theirs");
                    }
                    let least = led.values().min().unwrap();
                    let most = led.values().max().unwrap();
                    assert!(most - least <= 1, "{shards} shards on {fit:?} of {nodes}: {led:?}");
                }
            }
        }
        assert_eq!(view(3, 1).leaders(&BTreeSet::new()), [None]);
    }

    #[test]
    fn every_core_of_a_fixed_list_leads_one_shard() {
        for (nodes, cores) in [(3_u64, 3_u16), (3, 4), (3, 12), (4, 6), (5, 1)] {
            let mut view = view(nodes, nodes as u16 * cores);
            let member = Member {
                addr: ([10, 0, 0, 1], 1).into(),
                cores,
                zone: String::new(),
                directory: None,
                may_lead: true,
            };
            view.members = (1..=nodes).map(|id| (id, member.clone())).collect();
            let fit = (1..=nodes).collect();
            let shards = 0..view.targets.len() as u16;
            let places = view
                .leaders(&fit)
                .into_iter()
                .zip(shards.clone().map(|shard| home(shard, cores)));
            assert_eq!(
                places.collect::<BTreeSet<_>>().len(),
                shards.len(),
                "{nodes} of {cores}"
            );
        }
    }

    #[test]
    fn neighbours_share_a_shard_or_keep_the_records() {
        let mut view = View {
            controller: vec![1, 2],
            targets: vec![vec![3, 4], vec![4, 5, 6], vec![7, 8]],
            ..View::default()
        };
        let member = |id: u64| {
            let member = Member {
                addr: ([10, 0, 0, 1], id as u16).into(),
                cores: 1,
                zone: String::new(),
                directory: None,
                may_lead: true,
            };
            (id, member)
        };
        view.members = (1..=9).map(member).collect();
        assert_eq!(
            view.neighbours(4, 5),
            None,
            "the configuration's nodes share everything"
        );
        view.managed = true;
        assert_eq!(view.neighbours(4, 5), Some([1, 2, 3, 5, 6].into()));
        assert_eq!(view.neighbours(9, 5), Some([1, 2].into()));
        assert_eq!(
            view.neighbours(1, 5),
            None,
            "who keeps the records has to know of everybody"
        );
        assert_eq!(view.neighbours(4, 9), None, "few know each other");
    }

    #[test]
    fn a_shard_is_at_home_on_another_node_until_that_says_where_it_is() {
        let mut view = view(1, 3);
        let member = Member {
            addr: SocketAddr::from(([10, 0, 0, 2], 7400)),
            cores: 2,
            zone: String::new(),
            directory: None,
            may_lead: true,
        };
        view.members.insert(2, member);
        let views = Views::new(view);
        let cores = |views: &Views| -> Vec<_> { (0..3).map(|shard| views.core(2, shard).unwrap()).collect() };
        assert_eq!(cores(&views), [0, 1, 0]);
        assert!(views.learn(2, 0, 1) && !views.learn(2, 0, 1) && !views.learn(2, 2, 0));
        assert_eq!(cores(&views), [1, 1, 0]);
        assert!(views.learn(2, 0, 0), "it is back");
        assert_eq!(cores(&views), [0, 1, 0]);
        assert!(!views.learn(7, 0, 1), "there is no such node");
        assert_eq!((views.core(7, 0), views.core(2, CONTROLLER)), (None, Some(0)));
    }

    #[test]
    fn a_shard_that_was_recovered_is_formed_on_the_disk_that_was_chosen() {
        let node = |id: u64, directory| {
            let addr = SocketAddr::from(([10, 0, 0, id as u8], 7400));
            Record::Node(Node::new(id, addr, "", 1, directory))
        };
        let shard = |cause, times| {
            Record::Shard(Shard {
                cause,
                recovery: Some(Recovery { times, founder: 72 }),
                ..Shard::new(1, 2, [1, 2])
            })
        };
        let view = |records: &[Record]| {
            let mut cluster = Cluster::new();
            for (record, version) in records.iter().zip(1..) {
                let key = key_of(record.key());
                cluster.apply(&key, &record.encode().unwrap(), version).unwrap();
            }
            View::of(&Arc::new(cluster))
        };
        let recovered = view(&[node(1, 71), node(2, 72), shard(Cause::Recovered, 3)]);
        assert_eq!((recovered.founder(1), recovered.recoveries(1)), (Some(2), 3));
        assert_eq!((recovered.founder(0), recovered.recoveries(CONTROLLER)), (None, 0));
        let wiped = view(&[node(1, 71), node(2, 73), shard(Cause::Recovered, 3)]);
        assert_eq!(wiped.founder(1), None, "it may have formed the group before");
        let moved = view(&[node(1, 71), node(2, 72), shard(Cause::Balance, 3)]);
        assert_eq!(moved.founder(1), None);
    }

    #[test]
    fn a_group_is_formed_by_the_first_of_those_who_have_always_been_to_have_it() {
        let mut view = view(3, 3);
        assert_eq!(view.founder(1), Some(2));
        view.moved.insert(1);
        assert_eq!(view.founder(1), None);
        assert_eq!(view.founder(2), Some(3));
        view.renewed.insert(3);
        assert_eq!(view.founder(2), None, "what it held is lost with its disk");
        assert_eq!(view.founder(7), None, "there is no such shard");
    }
}
