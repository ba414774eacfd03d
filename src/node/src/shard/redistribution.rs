//! Adapts a node's data directory to a different number of cores. This runs at startup, before any replica starts.
//!
//! Each core has its own directory, with a *journal* that holds the Raft logs of its replicas and records the number of
//! cores that it was written for. A shard's *home core* follows from the shard's number and the number of cores. So
//! after that number changes, replicas must move between directories. A directory is *surplus* if its core no longer
//! exists.
//!
//! 1. Every core's journal is opened, whatever number of cores it records. Moves that a crash interrupted are resolved.
//! 2. Each replica moves to its home core, by the protocol of [`generation_raft::handover`]. Quarantined files, which
//!    were set aside from replicas that cannot be used, move too.
//! 3. The new number of cores is recorded in the remaining journals.
//! 4. Each shard's *marks* are copied to its home core. These are empty directories which record that the node has had
//!    a replica of the shard, or that the replica was superseded.
//! 5. The surplus directories are renamed, and the server deletes them later.
//!
//! Steps 1 to 3 apply only with [`Durability::Sync`]. With another durability no replica survives a restart, so of
//! those steps only the move of the quarantined files remains.
//!
//! # Invariants
//! - Every step can be repeated, and after each of them every replica has exactly one authoritative, complete copy. So
//!   after a crash the node may be started with any number of cores.
//! - An interruption is always detected, whatever number of cores the next start has: until step 3 is complete, some
//!   journal records another number, or some directory is surplus. Step 4 runs at every start.
//! - A replica keeps its id, vote and log, so other nodes see only a restart.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::rc::Rc;

use generation_engine::journal::identity::Identity;
use generation_env::CoreId;
use generation_env::disk::{BLOCK_BYTES, Disk, Open};
use generation_env::types::config::Durability;
use generation_env::types::ids::home;
use generation_env::types::paths::REMOVED_CORE_PREFIX;
use generation_raft::journal::IDENTITY;
use generation_raft::placement::MARKS;
use generation_raft::quarantine;
use generation_raft::replica::ReplicaError;
use generation_raft::runtime::Ambient;
use generation_raft::shards::{Shards, ShardsConfig, ShardsError};
use generation_raft::transport::Transport;

use super::assignment::Assignment;

/// Maximum number of cores that a node can have had.
const MAX_CORES: CoreId = 256;

/// Limit on a journal's segments during the redistribution. It is practically unlimited, because no snapshot can be
/// taken to free segments.
const SEGMENTS: usize = 1 << 20;

/// Returns the name of a core's directory within the node's data directory.
pub(crate) fn directory(core: CoreId) -> String {
    format!("core-{core}")
}

/// Adapts the data directory `root` to the number of cores in `config`, which is the configuration of core 0.
pub(crate) async fn redistribute(
    ambient: &Rc<dyn Ambient>,
    root: &Disk,
    transport: &Transport,
    config: &ShardsConfig,
) -> Result<(), ShardsError> {
    let cores = config.journal.identity.cores;
    let names = root.list("").await?;
    let present: Vec<CoreId> = (0..MAX_CORES)
        .filter(|core| names.contains(&directory(*core)))
        .collect();
    let count = present.last().map_or(0, |last| last + 1).max(cores);
    let mut made_for = Vec::new();
    for core in 0..count {
        made_for.push(cores_of(root, core).await.unwrap_or(cores));
    }
    if count > cores || made_for.iter().any(|made_for| *made_for != cores) {
        tracing::info!(cores, "the number of cores has changed: redistributing the shards");
        if config.durability == Durability::Sync {
            let mut opened = Vec::new();
            let moved = match open(ambient, root, transport, config, &made_for, &mut opened).await {
                Ok(()) => move_home(root, &opened, config.journal.identity).await,
                failed => failed,
            };
            for shards in &opened {
                shards.journal().close().await;
            }
            moved?;
        } else {
            move_quarantine(root, count, cores).await?;
        }
    }
    copy_marks(root, count, cores).await?;
    for core in cores..count {
        if root.list("").await?.contains(&directory(core)) {
            let mut id = [0; 8];
            ambient.fill_random(&mut id);
            let removed = format!("{REMOVED_CORE_PREFIX}{core}-{:016x}", u64::from_le_bytes(id));
            root.rename(&directory(core), &removed).await?;
            root.sync_directory("").await?;
        }
    }
    Ok(())
}

/// Returns the number of cores that a core's journal records, or `None` if it cannot be read. Opening the journal
/// reports that error later.
async fn cores_of(root: &Disk, core: CoreId) -> Option<CoreId> {
    let path = format!("{}/{IDENTITY}", directory(core));
    let file = root.open(&path, Open::Read).await.ok()?;
    let block = file.read_at(0, BLOCK_BYTES).await.ok()?;
    Some(Identity::decode(&block).ok()?.cores)
}

/// Adds the number of the affected core to an error.
fn of_core(core: CoreId, error: impl Into<ShardsError>) -> ShardsError {
    ShardsError::OfCore(core, Box::new(error.into()))
}

/// Opens each core's journal with the number of cores that `made_for` gives for it. The results are appended to
/// `opened`, so that the caller can close them even after an error.
async fn open(
    ambient: &Rc<dyn Ambient>,
    root: &Disk,
    transport: &Transport,
    config: &ShardsConfig,
    made_for: &[CoreId],
    opened: &mut Vec<Shards>,
) -> Result<(), ShardsError> {
    for (core, &cores) in (0..).zip(made_for) {
        let mut config = config.clone();
        (config.journal.identity.core, config.journal.identity.cores) = (core, cores);
        config.journal.segments = SEGMENTS;
        // No replica runs, so there is no reader for which to cache the copied entries.
        config.journal.kept_bytes = 0;
        let disk = root.below(&directory(core)).await?;
        let shards = Shards::open(Rc::clone(ambient), disk, transport.clone(), config).await;
        let shards = shards.map_err(|error| of_core(core, error))?;
        shards.defer_snapshots(true);
        opened.push(shards);
    }
    Ok(())
}

/// Resolves interrupted moves, moves every replica and quarantined file to its home core, and records the new number of
/// cores in the journals. `opened` has the shards of every core, in order.
async fn move_home(root: &Disk, opened: &[Shards], identity: Identity) -> Result<(), ShardsError> {
    let mut held = Vec::new();
    let mut mark = generation_proto::format::FIRST;
    for shards in opened {
        held.push(shards.held().await?);
        mark = mark.max(shards.journal().mark().await?);
    }
    let assignment = Assignment::of(identity.shards, &held)?;
    for (core, shards) in (0..).zip(opened) {
        shards.tidy(|shard| assignment.core(shard) == core).await?;
        shards.check_snapshots().await.map_err(|error| of_core(core, error))?;
    }
    for (from, source) in (0..).zip(opened) {
        for shard in source.held().await?.replicas {
            let to = home(shard, identity.cores);
            if to == from {
                continue;
            }
            let moved = opened[usize::from(to)].take_from(source, identity.cluster, shard).await;
            moved.map_err(|error| match error.kind() {
                ErrorKind::InvalidData => {
                    let shard = shard.into();
                    of_core(from, ReplicaError::Snapshots { shard, error })
                }
                _ => of_core(to, ShardsError::NotMoved { shard, error }),
            })?;
            tracing::info!(shard, from, to, "shard moved to another core");
        }
    }
    move_quarantine(root, opened.len() as CoreId, identity.cores).await?;
    for shards in &opened[..usize::from(identity.cores)] {
        shards.journal().mark_cores(identity.cores, mark).await?;
    }
    Ok(())
}

/// Returns the home core of the shard whose five-digit number starts a file's name.
fn home_of(name: &str, cores: CoreId) -> Option<CoreId> {
    Some(home(name.get(..5)?.parse().ok()?, cores))
}

/// Moves the quarantined files in the first `count` directories to their home cores among `cores`.
async fn move_quarantine(root: &Disk, count: CoreId, cores: CoreId) -> io::Result<()> {
    let place = |core| format!("{}/{}", directory(core), quarantine::DIRECTORY);
    for from in 0..count {
        for name in root.list(&place(from)).await? {
            let to = home_of(&name, cores).unwrap_or(from % cores);
            if to != from {
                let from = place(from);
                let to = place(to);
                root.create_directory(&to).await?;
                root.rename(&format!("{from}/{name}"), &format!("{to}/{name}")).await?;
                root.sync_directory(&to).await?;
                root.sync_directory(&from).await?;
            }
        }
    }
    Ok(())
}

/// Copies each shard's marks from the first `count` directories to its home core among `cores`.
///
/// The home core handles a shard of which the node has no replica. It must know whether the shard's group was already
/// formed, and whether the replica was superseded.
async fn copy_marks(root: &Disk, count: CoreId, cores: CoreId) -> io::Result<()> {
    for (inner, suffix) in [(MARKS, ""), (quarantine::DIRECTORY, ".superseded")] {
        let place = |core| format!("{}/{inner}", directory(core));
        let mut marks = BTreeSet::new();
        for core in 0..count {
            let names = root.list(&place(core)).await?.into_iter();
            marks.extend(names.filter(|name| name.ends_with(suffix)).map(|name| (core, name)));
        }
        for (_, name) in marks.clone() {
            if let Some(to) = home_of(&name, cores)
                && marks.insert((to, name.clone()))
            {
                root.create_directory(&format!("{}/{name}", place(to))).await?;
            }
        }
    }
    Ok(())
}
