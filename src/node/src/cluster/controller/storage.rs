//! Measures for how long each live node has been unable to write to its disk, which decides when its replicas are rebuilt.
//!
//! # Invariants
//! - A hung disk is not timed while more than half of the live nodes have one, as when their shared storage stalls. Its timer starts from 0
//!   once that is no longer so.
//! - A node whose disk has stopped hanging stays unfit for a moment, during which its fault is reported with a duration of 0. Its timer
//!   keeps running, so a hang that returns in that time counts from the start of the first.

use std::time::Instant;

use generation_env::types::fitness::{DiskFault, Fitness};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::{NodeSeen, Observed, Storage};

use super::stalls::Stalls;

/// The controller's timers for the storage faults of nodes.
#[derive(Debug, Default)]
pub(super) struct StorageFaults {
    /// A timer for each node that cannot write. The flag is true if the disk is full, and false if it has failed or hangs.
    unwritable: Stalls<u64, bool>,
}

impl StorageFaults {
    pub(super) fn clear(&self) {
        self.unwritable.clear();
    }

    /// Sets `storage` for each node in `seen`. `own` is the id of this node, and `fitness` is its view of all nodes' disks.
    pub(super) fn observe(&self, own: u64, fitness: &Fitness, seen: &mut Observed, now: Instant) {
        let fault_of = |id: u64, node: &NodeSeen| {
            let fault = if id == own {
                fitness.storage_fault()
            } else {
                fitness.disks.get(&id).copied()
            };
            let fault = fault.max(node.has_failed.then_some(DiskFault::Failed));
            fault.filter(|_| node.alive)
        };
        let alive = || seen.nodes.iter().filter(|(_, node)| node.alive);
        let hung = alive().filter(|(id, node)| fault_of(**id, node) == Some(DiskFault::Hung));
        let is_shared = hung.count() * 2 > alive().count() && !active(Mutant::SharedFaultCounted);
        for (id, node) in &mut seen.nodes {
            let lasted_ms = |is_full| self.unwritable.observe(*id, is_full, now).as_millis() as u64;
            node.storage = match fault_of(*id, node) {
                Some(DiskFault::Hung) if is_shared => {
                    self.unwritable.resolve(id);
                    Storage::Broken { for_ms: 0 }
                }
                Some(DiskFault::Hung) if fitness.recovering.contains(id) && !active(Mutant::EndedFaultCounted) => {
                    Storage::Broken { for_ms: 0 }
                }
                Some(DiskFault::Failed | DiskFault::Hung) => Storage::Broken {
                    for_ms: lasted_ms(false),
                },
                Some(DiskFault::Full) => Storage::Full {
                    for_ms: lasted_ms(true),
                },
                Some(DiskFault::Slow) | None => {
                    self.unwritable.resolve(id);
                    Storage::Working
                }
            };
        }
    }
}
