//! Snapshots of shards: taken in slices while the shard serves, kept as files, sent as they are to a follower that lags.
//!
//! The container and the payloads of state and entries are [`generation_engine::snapshot_file`]'s. This module encodes the membership
//! and does the I/O.
//!
//! # Membership, version 1
//! All numbers are little-endian. A *log id* is u64 term, u64 leader, u64 index.
//! ```text
//! membership (in the header chunk)
//!    0  u8    1 if an entry of the log said so, else 0
//!    1  log id of that entry (zeros if none)
//!   25  the membership, as in the log
//! ```
//!
//! # Files
//! `snapshots/SHARD-INDEX-ID.snapshot`, in hexadecimal but for the shard; `.new` behind it until it is complete and durable. What a
//! leader sends is `SHARD-incoming-ID.new` until then, and `SHARD-interrupted-ID.new` where the node has started again meanwhile.
//!
//! # Live snapshots
//! A replica of a cache keeps no file. Its snapshot is *live*: it only names the entry up to which the log may be purged, and costs
//! nothing to take. Each reader gets an image of the state as it is when the reading begins, which is at that entry or a later one.
//! From format 11 on that is a [precopy], which ends at a later entry still. The receiver loads either kind as it arrives.
//!
//! # What holds
//! - A name without `.new` is a complete, synced snapshot.
//! - Only what is newer takes the place of a sound snapshot, and the old one is removed when the new one is durable.
//! - A chunk is checked whenever it is read. A snapshot that does not stand that is marked, by whoever reads it, and not read again.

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

/// Where snapshots lie.
pub(crate) const DIRECTORY: &str = "snapshots";

/// Bytes written between syncs: a disk that has to make much durable at once keeps the journal's next sync waiting.
pub(crate) const SYNC_BYTES: u64 = 4 << 20;

/// A snapshot on the disk.
#[derive(Debug)]
pub struct SnapshotFile {
    pub(crate) disk: Disk,
    pub(crate) path: Rc<str>,
    /// Drawn at random when it was begun.
    pub(crate) id: u128,
    pub(crate) meta: SnapshotMeta,
    /// Why it is not to be read any more, if it is not. Clones share it.
    pub(crate) damage: Rc<OnceCell<String>>,
    /// The source of a live snapshot, which has no file.
    pub(crate) live: Option<Rc<dyn LiveSource>>,
}

/// The state behind a live snapshot.
pub(crate) trait LiveSource: std::fmt::Debug {
    /// The approximate length of an image.
    fn len_bytes(&self) -> u64;

    /// Whether an image may be a pre-copy.
    fn may_precopy(&self) -> bool;

    /// Whether the node has to stop by a deadline.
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
    /// Index of the last entry it contains; `None` before the first.
    pub(crate) fn index(&self) -> Option<u64> {
        self.meta.last_log_id.as_ref().map(|log_id| log_id.index)
    }

    /// Whether nothing wrong has been found with it so far.
    pub(crate) fn is_sound(&self) -> bool {
        self.damage.get().is_none()
    }

    /// Notes that another is in its place, and that its file goes.
    pub(crate) fn replaced(&self) {
        // What was wrong with it before matters no more.
        let _ = self.damage.set("superseded by a newer snapshot".to_owned());
    }

    /// Marks it as damaged, unless it was replaced.
    pub(crate) fn mark_damaged(&self, error: &io::Error) {
        if self.damage.set(error.to_string()).is_ok() {
            tracing::error!(path = &*self.path, %error, "corrupt snapshot: check the disk; writing a new one");
        }
    }

    /// Opens it for reading.
    pub(crate) async fn open(&self) -> io::Result<File> {
        self.disk.open(&self.path, Open::Read).await
    }
}

/// Takes the first of the chunks that a leader has sent.
pub(crate) fn split_chunk<'a>(chunks: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let len = chunk_len(chunks).map_err(|fault| damaged(&fault.to_string()))?;
    chunks.split_off(..len).ok_or_else(|| damaged("a chunk is truncated"))
}

/// Reads the chunk at `offset`, whole. `None`: the file ends there.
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

/// The approximate length of the snapshot of a shard with so many entries, which count `used_bytes` against its budget.
pub(crate) fn image_bytes(shard: &Shard, records: u64, used_bytes: u64) -> u64 {
    used_bytes.saturating_sub(records * (shard.cost(0, 0) - ENTRY_BYTES as u64))
}

/// The name of a complete snapshot.
pub(crate) fn path(shard: u32, index: Option<u64>, id: u128) -> String {
    let index = index.map_or(0, |index| index + 1);
    format!("{DIRECTORY}/{shard:05}-{index:012x}-{id:032x}.snapshot")
}

/// Finds the newest snapshot of a shard and removes what is older or was never completed. What was being received is kept until the next
/// start: it may be sent again.
pub(crate) async fn find(disk: &Disk, cluster: u128, shard: u32) -> io::Result<Option<SnapshotFile>> {
    disk.create_directory(DIRECTORY).await?;
    let prefix = format!("{shard:05}-");
    let mut names = disk.list(DIRECTORY).await?;
    names.retain(|name| name.starts_with(&prefix));
    let (mut complete, unfinished): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name.ends_with(".snapshot"));
    // Hexadecimal of one length: the order of names is the order of indexes.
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

/// The bytes of the complete snapshots of each shard that has one.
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

async fn remove(disk: &Disk, prefix: &str) -> io::Result<()> {
    let mut names = disk.list(DIRECTORY).await?;
    names.retain(|name| name.starts_with(prefix));
    for name in &names {
        disk.remove(&format!("{DIRECTORY}/{name}")).await?;
    }
    if names.is_empty() {
        return Ok(());
    }
    // One that came back after a power cut would be taken for the state of whatever comes in its place.
    disk.sync_directory(DIRECTORY).await
}

/// What a snapshot is of, if it is of this shard.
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

pub(crate) fn damaged(what: &str) -> io::Error {
    let message = format!("unusable snapshot: {what}; remove it and let the replica rejoin");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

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
