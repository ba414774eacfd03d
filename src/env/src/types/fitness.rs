//! The verdict on a live node's health: the state of its clock, disk, cores and links, a stop in progress, or repeated failures.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::clocks::Clocks;

/// What is wrong with a disk, from the mildest to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskFault {
    /// Journal writes take much longer than on the other nodes.
    Slow = 1,
    /// There is no room for a snapshot or a journal segment.
    Full = 2,
    /// A journal write does not complete.
    Hung = 3,
    /// A journal write has failed. Only a restart ends this.
    Failed = 4,
}

/// The state of a disk, as one core sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskState {
    /// Never [`DiskFault::Slow`], which takes a comparison between nodes.
    pub fault: Option<DiskFault>,
    /// The median time of recent journal writes; 0 if it is unknown, or too short to matter.
    pub write_ms: u32,
    /// The same for the writes of the last moment alone, but 1 if it is too short to matter. It is 0 while the journal is idle.
    pub current_write_ms: u32,
    /// A write hangs at this moment. The fault outlasts that.
    pub is_blocked: bool,
}

/// How much of its time a core has lately waited for a processor, from the least to the most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CpuWait {
    /// Little or none.
    #[default]
    Low,
    /// Too much for this node to be a better leader than one that waits longer.
    Raised,
    /// So much, and for so long, that its requests are slow.
    High,
}

/// What core 0 knows about the fitness of this node and the nodes that it monitors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent finding")]
pub struct Fitness {
    /// What is wrong with this node's disk.
    pub disk: Option<DiskFault>,
    /// This node's links lose many more packets than those between other nodes.
    pub is_lossy: bool,
    /// One of this node's cores is stuck, or was a moment ago.
    pub has_stuck_core: bool,
    /// This node waits for a processor much longer than most others.
    pub is_starved: bool,
    /// The clocks of this node and the others.
    pub clocks: Clocks,
    /// This node has a fault, and at least half of the live nodes have none.
    pub has_fitter_peers: bool,
    /// Other nodes with a disk fault, a stuck or starved core, or lossy links.
    pub impaired: BTreeSet<u64>,
    /// The disk faults of other nodes. A node with a stuck core reports a hung disk, because that core's journal completes no write.
    pub disks: BTreeMap<u64, DiskFault>,
    /// The nodes, which may include this one, whose hung disk or stuck core works again. They stay unfit for a moment.
    pub recovering: BTreeSet<u64>,
    /// Other nodes that are shutting down.
    pub stopping: BTreeSet<u64>,
    /// Other nodes that have failed repeatedly, and not stayed up for long enough since.
    pub flapping: BTreeSet<u64>,
}

impl Fitness {
    /// Whether this node has a disk fault, a stuck or starved core, or lossy links.
    pub const fn is_impaired(&self) -> bool {
        self.disk.is_some() || self.has_stuck_core || self.is_starved || self.is_lossy
    }

    /// The worst fault of this node's journals. That of a stuck core completes no write.
    pub fn storage_fault(&self) -> Option<DiskFault> {
        self.disk.max(self.has_stuck_core.then_some(DiskFault::Hung))
    }

    /// Whether another node could lead, as far as it has reported.
    pub fn is_able(&self, node: u64) -> bool {
        !self.impaired.contains(&node) && !self.stopping.contains(&node)
    }

    /// Whether another node may be given a leadership that could stay where it is.
    pub fn is_trusted(&self, node: u64) -> bool {
        self.is_able(node) && !self.flapping.contains(&node)
    }
}
