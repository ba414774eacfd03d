//! Which nodes should have a replica of a shard, and a core's record of each shard that is assigned to it.
//!
//! Not here: acting on it, which `joining` and `voter_removal` do.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use generation_env::disk::Disk;
use generation_env::types::config::{Durability, Timing};
use generation_env::types::view::{View, Views};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::cache;
use generation_placement::cluster::cache::fence;
use generation_placement::cluster::records::SuspensionState;

use super::machine::MachineConfig;
use super::runtime::{CoreInstant, current};

/// Holds a marker directory for each shard that this node has had a replica of: `SHARD`, or `SHARD.RECOVERIES` after a recovery.
pub const MARKS: &str = "joined";

/// Where replicas belong, and the settings that they start with.
#[derive(Debug, Clone)]
pub struct Placement {
    /// This node.
    pub node: u64,
    /// The cluster.
    pub views: Views,
    /// When a write is acknowledged.
    pub durability: Durability,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
}

impl Placement {
    /// Whether this node should have a replica of a shard.
    pub fn is_wanted(&self, shard: u16) -> bool {
        self.views.with(|view| view.targets(shard).contains(&self.node))
    }

    /// The shard's other target nodes. If its only replica is moving to this node: all other nodes.
    pub(crate) fn others(&self, shard: u16) -> Vec<u64> {
        let others = |view: &View| {
            let targets = view.targets(shard).iter().copied();
            let others: Vec<u64> = targets.filter(|node| *node != self.node).collect();
            if others.is_empty() && view.founder(shard).is_none() {
                return view.members.keys().copied().filter(|node| *node != self.node).collect();
            }
            others
        };
        self.views.with(others)
    }

    /// Version of the shard's record; 0 if there is none.
    pub(crate) fn version(&self, shard: u16) -> u64 {
        self.views.with(|view| view.version_of(shard))
    }

    /// How often a shard was recreated after losing its majority.
    pub(crate) fn recoveries(&self, shard: u16) -> u16 {
        self.views.with(|view| view.recoveries(shard))
    }

    /// Whether this node restarts the shard's group from its own replica, after a recovery.
    pub(crate) fn restores(&self, shard: u16) -> bool {
        self.views.with(|view| view.restores(self.node, shard))
    }

    /// Whether the shard is restarting from a survivor's replica, and other nodes have yet to join it.
    pub(crate) fn is_restoring(&self, shard: u16) -> bool {
        self.views.with(|view| view.is_restoring(shard))
    }

    /// Whether the node list is fixed, and a group of one voter serves nothing.
    pub(crate) fn needs_peers(&self, shard: u16) -> bool {
        self.views.with(|view| !view.managed && view.least_voters(shard) > 1)
    }

    /// Whether this node bootstraps the shard's group if there is none.
    pub(crate) fn forms(&self, shard: u16) -> bool {
        self.views.with(|view| view.founder(shard) == Some(self.node)) && !self.is_unregistered()
    }

    /// Whether these are the shards of a cache.
    pub(crate) fn is_cache(&self) -> bool {
        self.durability == Durability::Cache
    }

    /// Whether a cache's shard had its recovery number `recoveries` when no older lease was left.
    fn was_fenced(&self, shard: u16, recoveries: u16) -> bool {
        let state = |view: &View| Some(view.cluster.as_ref()?.shard(shard)?.suspension.state);
        self.recoveries(shard) == recoveries && self.views.with(state) == Some(SuspensionState::Fenced)
    }

    /// The part of a fence that has yet to pass since the start, if a cache's only member has recreated a shard without that wait.
    pub(crate) fn skipped_wait(&self, shard: u16) -> Duration {
        let start = self.views.cache_start();
        // A node may have joined since the start, and this core's stored records may have been older than those of core 0.
        let is_alone = start.alone_with.is_some() || self.views.with(View::has_one_cache_member);
        let lease = self.views.with(|view| cache::lease(view.cluster.as_ref()?));
        let lease = lease.filter(|_| is_alone && self.was_fenced(shard, self.recoveries(shard)));
        lease.map_or_default(|lease| (start.at + fence(lease)).saturating_sub(current().since_boot()))
    }

    /// Whether the records of a cache name an earlier process of this node, which may have formed the groups that they ask for.
    fn is_unregistered(&self) -> bool {
        let recorded = || self.views.with(|view| view.members.get(&self.node)?.directory);
        self.is_cache() && self.views.cache().map(|member| member.process) != recorded()
    }
}

/// A shard that is assigned to this core, whether or not it has a replica here.
pub(crate) struct Placed {
    pub(crate) placement: Rc<Placement>,
    /// The configuration of its first replicas.
    pub(crate) machine: MachineConfig,
    /// A task is adding or removing the local replica.
    pub(crate) busy: Cell<bool>,
    /// Version of the shard's record when a confirmed leader last reported that the local replica votes. A node that was down, or
    /// learned of two changes at once, may have a replica that was removed without its knowledge.
    pub(crate) confirmed: Cell<Option<u64>>,
    /// Since when the group has been in a joint configuration that this node is not changing.
    pub(crate) between: Cell<Option<CoreInstant>>,
    /// The last log index of the replica that was discarded because the shard was recreated; 0 if unknown.
    pub(crate) discarded_index: Cell<u64>,
    /// The group is being restarted from the local replica, which has been stopped for that.
    pub(crate) is_seeding: Cell<bool>,
    /// The shard had a record when this core took it on, so the disk may be a copy from before its group was formed.
    pub(crate) was_recorded: bool,
    /// Whether a [superseded](super::joining::sole_voter) replica was discarded.
    pub(crate) is_superseded: Cell<bool>,
    /// The node that proved that, if it was since the start, or that has reported the lost voter.
    pub(crate) witness: Cell<Option<u64>>,
    /// Whether the group has no majority without a voter that was lost with this node's directory.
    pub(crate) has_lost_voter: Cell<bool>,
    /// In a cache: the newest recovery that this node is to form, and the time since boot at which it learned of that.
    founding: Cell<Option<(u16, Duration)>>,
}

impl Placed {
    pub(crate) fn new(placement: Rc<Placement>, machine: MachineConfig, is_superseded: bool) -> Self {
        Self {
            was_recorded: placement.version(machine.shard as u16) > 0,
            is_superseded: Cell::new(is_superseded),
            witness: Cell::new(None),
            has_lost_voter: Cell::new(false),
            founding: Cell::new(None),
            placement,
            machine,
            busy: Cell::new(false),
            confirmed: Cell::new(None),
            between: Cell::new(None),
            discarded_index: Cell::new(0),
            is_seeding: Cell::new(false),
        }
    }

    /// Whether the groups from before recovery number `recoveries` have stopped serving. In a cache that takes the
    /// [fence](generation_env::types::cache) from the first call on, unless the controller has waited for it.
    pub(crate) fn is_predecessor_fenced(&self, recoveries: u16) -> bool {
        let lease = self.placement.views.with(|view| cache::lease(view.cluster.as_ref()?));
        let Some(lease) = lease.filter(|_| self.placement.is_cache() && recoveries > 0) else {
            return true;
        };
        if self.placement.was_fenced(self.machine.shard as u16, recoveries) {
            return true;
        }
        let now = current().since_boot();
        let known = self.founding.get().filter(|(of, _)| *of == recoveries);
        let since = known.map_or(now, |(_, since)| since);
        self.founding.set(Some((recoveries, since)));
        now >= since + fence(lease) || active(Mutant::SuccessorUnfenced)
    }

    /// Whether a task is adding or removing the local replica.
    pub(crate) fn is_busy(&self) -> bool {
        self.busy.get()
    }

    /// The configuration of its first replicas.
    pub(crate) fn machine(&self) -> &MachineConfig {
        &self.machine
    }
}

/// The markers in a core's directory: shard and recovery count.
pub(crate) async fn marks(disk: &Disk) -> std::io::Result<BTreeSet<(u16, u16)>> {
    let names = disk.list(MARKS).await?;
    let mark = |name: &String| {
        let (shard, recoveries) = name.split_once('.').unwrap_or((name, "0"));
        Some((shard.parse().ok()?, recoveries.parse().ok()?))
    };
    Ok(names.iter().filter_map(mark).collect())
}
