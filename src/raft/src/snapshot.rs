//! Names, finds and removes the snapshot files of a core's replicas.
//!
//! A snapshot holds a shard's state after one log entry, so the log up to that entry can be purged. A replica writes it in slices while
//! the shard goes on serving, and loads it at its next start. A leader sends the same bytes to a follower that needs purged entries.
//!
//! A snapshot is a sequence of checksummed *chunks*, which [`generation_engine::snapshot_file`] defines. This module adds the encoding of
//! the Raft membership. Its submodules load, send and receive snapshots, and limit how much of the core that takes. `machine::image` writes
//! them.
//!
//! # Files
//! All are in the core's directory `snapshots`. SHARD is decimal. INDEX, the number of log entries that the snapshot covers, and the
//! snapshot's random ID are hexadecimal.
//!
//! | name | contents |
//! |---|---|
//! | `SHARD-INDEX-ID.snapshot` | a complete snapshot |
//! | `SHARD-INDEX-ID.snapshot.new` | one that this replica is writing |
//! | `SHARD-incoming-ID.new` | one that is being received |
//! | `SHARD-interrupted-ID.new` | one that was being received before a restart, kept so that the transfer can resume |
//!
//! # Live snapshots
//! A replica of a cache has no disk, and a file in memory would double its size. Its snapshot is therefore *live*: it only names the entry
//! up to which the log may be purged, and costs nothing to take. The bytes, called an *image*, are made from the current state for each
//! reader. A cache sends a [precopy], which sends changed entries again and ends at a later log entry than it began with. The receiver
//! loads an image as it arrives.
//!
//! The child of a split also has a live snapshot, until it has saved its first file. Its image is the state at the start of the reading.
//!
//! # Invariants
//! - A file whose name ends in `.snapshot` is complete and synced.
//! - An undamaged snapshot is replaced only by a newer one, and its file is removed only once the new one is durable.
//! - Every read verifies the chunk's checksum. A reader that finds damage marks the snapshot, and nobody reads it again.
//!
//! # Encoding of the membership, version 1
//! It is part of the header chunk. All numbers are little-endian.
//! ```text
//!  0  u8   1 if a log entry has set the membership, else 0
//!  1  the id of that entry: u64 term, u64 leader, u64 index; zeros if there is none
//! 25  the membership, encoded as in the log (`crate::membership`)
//! ```

mod load;
mod pace;
pub(crate) mod precopy;
mod receive;
mod send;

use std::cell::OnceCell;
use std::io;
use std::rc::{Rc, Weak};

use generation_engine::Shard;
use generation_engine::snapshot_file::payload::ENTRY_BYTES;
use generation_engine::snapshot_file::{CHUNK_HEADER_BYTES, Decoder, SnapshotHeader, chunk_len};
use generation_env::disk::{Disk, File, Open};

use self::precopy::Precopy;
use super::membership;
use super::types::{LogId, SnapshotMeta, StoredMembership, from_journal, to_journal};

pub(crate) use load::Loaded;
pub use load::load;
pub(crate) use load::{Loader, holding, load_counting};
pub(crate) use pace::{Pace, Pacing};
pub use receive::{Expected, Incoming, remove_interrupted};
pub use send::Outgoing;

/// The directory of the snapshots, relative to the core's.
pub(crate) const DIRECTORY: &str = "snapshots";

/// Bytes of a snapshot that are written between two syncs. A single large sync would delay the journal's syncs on the same disk.
pub(crate) const SYNC_BYTES: u64 = 4 << 20;

/// A handle to a complete snapshot, which is either a file or [live](self#live-snapshots).
#[derive(Debug)]
pub struct SnapshotFile {
    pub(crate) disk: Disk,
    pub(crate) path: Rc<str>,
    /// A random number that distinguishes it from other snapshots of the same log entry.
    pub(crate) id: u128,
    pub(crate) meta: SnapshotMeta,
    /// The reason why it must not be read, set once it is found damaged or is replaced. Clones share it.
    pub(crate) damage: Rc<OnceCell<String>>,
    /// The source of a live snapshot, which has no file.
    pub(crate) live: Option<Rc<dyn LiveSource>>,
}

/// The state machine from which the images of a live snapshot are made.
pub(crate) trait LiveSource: std::fmt::Debug {
    /// Returns the approximate length of an image, in bytes.
    fn len_bytes(&self) -> u64;

    /// Returns whether its images are pre-copies, which is so in a cache.
    fn may_precopy(&self) -> bool;

    /// Returns whether the node has to stop by a deadline, so that an image is sent without pauses.
    fn is_stopping(&self) -> bool;

    /// Starts to write an image with this id to `file`, in the background. The file is left incomplete if that fails.
    fn write_to(&self, id: u128, file: File, precopy: Option<Weak<Precopy>>);
}

impl Clone for SnapshotFile {
    fn clone(&self) -> Self {
        Self {
            disk: self.disk.clone(),
            path: Rc::clone(&self.path),
            id: self.id,
            meta: self.meta.clone(),
            damage: Rc::clone(&self.damage),
            live: self.live.clone(),
        }
    }
}

impl SnapshotFile {
    /// Returns the index of the last log entry that it covers, or `None` if it covers none.
    pub(crate) fn index(&self) -> Option<u64> {
        self.meta.last_log_id.as_ref().map(|log_id| log_id.index)
    }

    /// Returns whether it may be read: it has been neither found damaged nor replaced.
    pub(crate) fn is_sound(&self) -> bool {
        self.damage.get().is_none()
    }

    /// Marks it as replaced by a newer snapshot, so that a failed read of its removed file is not reported as damage.
    pub(crate) fn replaced(&self) {
        // If it is already marked as damaged, that mark serves as well.
        let _ = self.damage.set("superseded by a newer snapshot".to_owned());
    }

    /// Marks it as damaged and logs the error, unless it is already marked as damaged or replaced.
    pub(crate) fn mark_damaged(&self, error: &io::Error) {
        if self.damage.set(error.to_string()).is_ok() {
            tracing::error!(path = &*self.path, %error, "corrupt snapshot: check the disk; writing a new one");
        }
    }

    /// Opens its file for reading.
    pub(crate) async fn open(&self) -> io::Result<File> {
        self.disk.open(&self.path, Open::Read).await
    }
}

/// Removes the first chunk from the bytes of a leader's message, and returns it. Fails if the chunk's header is invalid or it is truncated.
pub(crate) fn split_chunk<'a>(chunks: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let len = chunk_len(chunks).map_err(|fault| damaged(&fault.to_string()))?;
    chunks.split_off(..len).ok_or_else(|| damaged("a chunk is truncated"))
}

/// Reads the chunk that begins at `offset`, or returns `None` at the end of the file. The caller verifies its contents.
pub(crate) async fn read_chunk(file: &File, offset: u64) -> io::Result<Option<Vec<u8>>> {
    let mut chunk = file.read_at(offset, generation_env::disk::BLOCK_BYTES).await?.to_vec();
    if chunk.is_empty() {
        return Ok(None);
    }
    let head = chunk.get(..CHUNK_HEADER_BYTES).unwrap_or_default();
    let len = chunk_len(head).map_err(|fault| damaged(&format!("{fault} at offset {offset}")))?;
    if len > chunk.len() {
        let rest = file.read_at(offset + chunk.len() as u64, len - chunk.len()).await?;
        chunk.extend_from_slice(&rest);
    }
    chunk.truncate(len);
    Ok(Some(chunk))
}

/// Estimates the length of a snapshot of `records` entries that count `used_bytes` against the shard's budget. An entry's fixed overhead
/// is smaller in a snapshot than in the budget.
pub(crate) fn image_bytes(shard: &Shard, records: u64, used_bytes: u64) -> u64 {
    used_bytes.saturating_sub(records * (shard.cost(0, 0) - ENTRY_BYTES as u64))
}

/// Returns the path of a complete snapshot. `index` is that of its last log entry.
pub(crate) fn path(shard: u32, index: Option<u64>, id: u128) -> String {
    let index = index.map_or(0, |index| index + 1);
    format!("{DIRECTORY}/{shard:05}-{index:012x}-{id:032x}.snapshot")
}

/// Returns the newest complete snapshot of a shard, if it has one. Only the header is verified.
///
/// It also removes the shard's older and unfinished snapshots. One that was being received is renamed instead, because the leader may
/// resume sending it. The next call removes that one too.
pub(crate) async fn find(disk: &Disk, cluster: u128, shard: u32) -> io::Result<Option<SnapshotFile>> {
    disk.create_directory(DIRECTORY).await?;
    let prefix = format!("{shard:05}-");
    let mut names = disk.list(DIRECTORY).await?;
    names.retain(|name| name.starts_with(&prefix));
    let (mut complete, unfinished): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name.ends_with(".snapshot"));
    // The index in a name has a fixed width, so the names sort by index.
    complete.sort();
    let newest = complete.pop();
    for name in complete.iter().chain(&unfinished) {
        let path = format!("{DIRECTORY}/{name}");
        match receive::interrupted(name) {
            Some(kept) => disk.rename(&path, &format!("{DIRECTORY}/{kept}")).await?,
            None => disk.remove(&path).await?,
        }
    }
    let Some(newest) = newest else { return Ok(None) };
    let path = format!("{DIRECTORY}/{newest}");
    let file = disk.open(&path, Open::Read).await?;
    let mut decoder = Decoder::new();
    let chunk = read_chunk(&file, 0).await?.ok_or_else(|| damaged("it is empty"))?;
    decoder.chunk(&chunk).map_err(|fault| damaged(&fault.to_string()))?;
    let header = decoder.header().ok_or_else(|| damaged("it has no header"))?;
    let meta = meta(header, cluster, shard)?;
    let id = decoder.resume().map_or(0, |resume| resume.id);
    Ok(Some(SnapshotFile {
        disk: disk.clone(),
        path: path.into(),
        id,
        meta,
        damage: Rc::default(),
        live: None,
    }))
}

/// Returns the length in bytes of each shard's complete snapshot. Shards without one are omitted.
pub async fn sizes(disk: &Disk) -> io::Result<std::collections::BTreeMap<u16, u64>> {
    let mut sizes = std::collections::BTreeMap::new();
    for name in disk.list(DIRECTORY).await? {
        let complete = name.strip_suffix(".snapshot");
        if let Some(shard) = complete.and_then(|name| name.split_once('-')?.0.parse().ok()) {
            let file = disk.open(&format!("{DIRECTORY}/{name}"), Open::Read).await?;
            sizes.insert(shard, file.len().await?);
        }
    }
    Ok(sizes)
}

/// Removes every snapshot of the core.
pub(crate) async fn remove_all(disk: &Disk) -> io::Result<()> {
    remove(disk, "").await
}

/// Removes the snapshots of a shard.
pub(crate) async fn remove_of(disk: &Disk, shard: u32) -> io::Result<()> {
    remove(disk, &format!("{shard:05}-")).await
}

/// Durably removes the snapshot files whose names begin with `prefix`.
async fn remove(disk: &Disk, prefix: &str) -> io::Result<()> {
    let mut names = disk.list(DIRECTORY).await?;
    names.retain(|name| name.starts_with(prefix));
    for name in &names {
        disk.remove(&format!("{DIRECTORY}/{name}")).await?;
    }
    if names.is_empty() {
        return Ok(());
    }
    // Without the sync, a file could reappear after a power cut, and the shard's next replica would load it as its own state.
    disk.sync_directory(DIRECTORY).await
}

/// Returns the last log id and the membership from a snapshot's header. Fails if the snapshot belongs to another shard or cluster.
pub(crate) fn meta(header: &SnapshotHeader, cluster: u128, shard: u32) -> io::Result<SnapshotMeta> {
    if (header.cluster, header.shard) != (cluster, shard) {
        return Err(damaged("it belongs to another shard or cluster"));
    }
    let last_membership =
        decode_membership(&header.membership).ok_or_else(|| damaged("its membership is malformed"))?;
    Ok(SnapshotMeta {
        last_log_id: header.last_log_id.map(from_journal),
        last_membership,
    })
}

/// Returns the error for a snapshot that cannot be used. `what` describes the defect.
pub(crate) fn damaged(what: &str) -> io::Error {
    let message = format!("unusable snapshot: {what}; remove it and let the replica rejoin");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Encodes a membership for the header chunk, as drawn at the head of this module.
pub(crate) fn encode_membership(stored: &StoredMembership) -> Vec<u8> {
    let mut out = vec![u8::from(stored.log_id().is_some())];
    let log_id = stored.log_id().as_ref().map(to_journal);
    let fields = log_id.map_or([0; 3], |log_id| [log_id.term, log_id.leader, log_id.index]);
    for field in fields {
        out.extend(field.to_le_bytes());
    }
    out.extend(membership::encode(stored.membership()));
    out
}

/// Reads what [`encode_membership`] wrote. Returns `None` if the bytes are malformed.
pub(crate) fn decode_membership(bytes: &[u8]) -> Option<StoredMembership> {
    let (head, rest) = bytes.split_at_checked(25)?;
    let word = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("invariant: eight bytes"));
    let log_id = generation_engine::journal::LogId {
        term: word(1),
        leader: word(9),
        index: word(17),
    };
    let log_id: Option<LogId> = match head[0] {
        0 => None,
        1 => Some(from_journal(log_id)),
        _ => return None,
    };
    Some(StoredMembership::new(log_id, membership::decode(rest)?))
}
