//! Snapshots that a node must not use and must not delete: those of a diverged replica, and those that its journal does not account for.

use std::io;

use generation_env::disk::Disk;

use super::snapshot;

/// Where they are kept, in the core's directory, until an operator removes them.
pub const DIRECTORY: &str = "quarantine";

/// Files of one shard in quarantine from which on its replica is not rebuilt any more: something keeps corrupting it.
const MAX_FILES: usize = 8;

/// The names of the complete snapshots of one shard, or of all.
pub(crate) async fn snapshots(disk: &Disk, shard: Option<u32>) -> io::Result<Vec<String>> {
    files(disk, snapshot::DIRECTORY, shard).await
}

/// Fails if no more files of a shard may be kept.
pub(crate) async fn check_room(disk: &Disk, shard: u32) -> io::Result<()> {
    if files(disk, DIRECTORY, Some(shard)).await?.len() < MAX_FILES {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the core's `{DIRECTORY}` directory holds {MAX_FILES} files of this shard; check the machine, then move them elsewhere"
    )))
}

/// Moves the complete snapshots of a shard into quarantine, durably.
pub(crate) async fn keep(disk: &Disk, shard: u32) -> io::Result<()> {
    disk.create_directory(DIRECTORY).await?;
    for name in snapshots(disk, Some(shard)).await? {
        let from = format!("{}/{name}", snapshot::DIRECTORY);
        let to = format!("{DIRECTORY}/{name}");
        disk.rename(&from, &to).await?;
        tracing::warn!(
            shard,
            file = to,
            "moved a snapshot into quarantine; remove it when it is no longer needed"
        );
    }
    disk.sync_directory(DIRECTORY).await?;
    disk.sync_directory(snapshot::DIRECTORY).await
}

/// Records durably that a shard's replica is discarded because it was [superseded](super::joining::sole_voter).
pub(crate) async fn mark_superseded(disk: &Disk, shard: u32) -> io::Result<()> {
    disk.create_directory(&format!("{DIRECTORY}/{shard:05}.superseded"))
        .await
}

/// Whether [`mark_superseded`] was called for a shard.
pub(crate) async fn was_superseded(disk: &Disk, shard: u32) -> io::Result<bool> {
    Ok(disk.list(DIRECTORY).await?.contains(&format!("{shard:05}.superseded")))
}

async fn files(disk: &Disk, directory: &str, shard: Option<u32>) -> io::Result<Vec<String>> {
    let prefix = shard.map_or_else(String::new, |shard| format!("{shard:05}-"));
    let mut names = disk.list(directory).await?;
    names.retain(|name| name.starts_with(&prefix) && name.ends_with(".snapshot"));
    names.sort();
    Ok(names)
}
