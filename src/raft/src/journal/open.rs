//! Opening a journal: its identity, its recovery, and the first segment of this run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use generation_engine::journal::{
    BLOCK_BYTES, LogId, Record, Recovered, Recovery, RecoveryError, SegmentFault, SegmentFile, SegmentHeader, Writer,
};
use generation_env::disk::{Disk, Open};
use generation_env::types::progress::{StartProgress, Work};
use generation_mutants::mutants::{Mutant, active};

use super::log::ShardLog;
use super::paths::{DIRECTORY, IDENTITY, NEW_IDENTITY, SEGMENT_PREFIX};
use super::{Identity, IdentityError, Inner, Journal, JournalConfig, OpenError, READS_AHEAD, Segment, State, flush};
use crate::runtime::{Ambient, Stage, spawn_in};

pub(super) async fn open(
    ambient: Rc<dyn Ambient>,
    disk: Disk,
    mut config: JournalConfig,
    progress: &StartProgress,
) -> Result<Journal, OpenError> {
    config.identity.journal = identify(&*ambient, &disk, &config).await?;
    let segments = open_segments(&disk).await?;
    let (recovered, logs) = recover(&config, &segments, progress).await?;
    if let Some((file, offset, fault)) = &recovered.torn {
        tracing::warn!(
            file = segments[*file].name,
            offset,
            %fault,
            dropped = recovered.dropped_frames,
            "the journal had a torn tail; no acknowledged write was affected"
        );
    }
    // What was read may still be in a volatile cache only.
    for segment in &segments {
        segment
            .file
            .sync_data()
            .await
            .map_err(io_error("sync", &segment.name))?;
    }
    let used: BTreeMap<usize, u64> = recovered
        .segments
        .iter()
        .map(|segment| (segment.file, segment.generation))
        .collect();
    let writer = Writer::resume(
        config.identity.journal,
        config.segment_bytes,
        recovered.index,
        recovered.next_sequence,
        recovered.next_generation,
    );
    let mut state = State::new(writer, config.segments);
    state.logs = logs.into_iter().collect();
    state.found_files = segments.len();
    state.idle_after = recovered.next_sequence - 1;
    state.next_file = segments
        .iter()
        .filter_map(|segment| number(&segment.name))
        .max()
        .map_or(0, |last| last + 1);
    for (file, segment) in segments.into_iter().enumerate() {
        match used.get(&file) {
            Some(generation) => {
                state.segments.insert(*generation, segment);
            }
            None => state.free.extend(whole(&disk, segment, config.segment_bytes).await?),
        }
    }
    // The newest names first: files are taken from the end.
    state.free.reverse();
    let journal = Journal(Rc::new(Inner {
        ambient: Rc::clone(&ambient),
        config,
        disk: Some(disk),
        state: RefCell::new(state),
    }));
    if let Err(error) = flush::grow(&journal).await
        && (error.kind() != io::ErrorKind::StorageFull || journal.0.state.borrow().free.is_empty())
    {
        return Err(io_error("allocate a segment in", DIRECTORY)(error));
    }
    spawn_in(&ambient, Stage::Write, flush::run(journal.clone()));
    Ok(journal)
}

/// A file with nothing in it, at its full length: a crash may have come between its name and its space, and a write that needs more
/// would meet a full disk. `None`: there is no space for it, and it is gone.
async fn whole(disk: &Disk, segment: Segment, segment_bytes: u64) -> Result<Option<Segment>, OpenError> {
    let allocated = async {
        if segment.file.len().await? < segment_bytes && !active(Mutant::ShortSegmentKept) {
            segment.file.allocate(segment_bytes).await?;
            segment.file.sync_data().await?;
        }
        let head = segment.file.read_at(0, BLOCK_BYTES).await?;
        Ok::<bool, io::Error>(matches!(SegmentHeader::decode(&head), Err(SegmentFault::Blank)))
    };
    match allocated.await {
        Ok(true) => Ok(Some(Segment::blank(segment.name, segment.file))),
        Ok(false) => Ok(Some(segment)),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let removed = disk.remove(&segment.name).await;
            removed.map_err(io_error("remove", &segment.name)).map(|()| None)
        }
        Err(error) => Err(io_error("allocate", &segment.name)(error)),
    }
}

async fn open_segments(disk: &Disk) -> Result<Vec<Segment>, OpenError> {
    let mut segments = Vec::new();
    for name in disk.list(DIRECTORY).await.map_err(io_error("list", DIRECTORY))? {
        if name.starts_with(SEGMENT_PREFIX) {
            let path = format!("{DIRECTORY}/{name}");
            let file = disk.open(&path, Open::Write).await.map_err(io_error("open", &path))?;
            let file = Rc::new(file);
            segments.push(Segment {
                name: path,
                file,
                unwritten_from: None,
            });
        }
    }
    segments.sort_by(|a: &Segment, b| a.name.cmp(&b.name));
    Ok(segments)
}

/// Reads a journal back as opening it would, if there is one, and changes nothing. Returns whether it has the log of a replica.
pub(crate) async fn inspect(disk: &Disk, identity: Identity) -> Result<bool, OpenError> {
    let Some(journal) = existing_id(disk, &identity).await? else {
        return Ok(false);
    };
    let config = JournalConfig {
        identity: Identity { journal, ..identity },
        segment_bytes: 0,
        segments: 0,
        kept_bytes: 0,
        replay_bytes: JournalConfig::MAX_REPLAY_BYTES,
    };
    recover(&config, &open_segments(disk).await?, &StartProgress::default())
        .await
        .map(|(_, logs)| !logs.is_empty())
}

/// The id of the journal in the directory, which must be that of `identity`.
async fn existing_id(disk: &Disk, identity: &Identity) -> Result<Option<u128>, OpenError> {
    let names = disk.list(DIRECTORY).await.map_err(io_error("list", DIRECTORY))?;
    if names.iter().any(|name| name == "identity") {
        let read = async {
            let file = disk.open(IDENTITY, Open::Read).await?;
            file.read_at(0, BLOCK_BYTES).await
        };
        let bytes = read.await.map_err(io_error("read", IDENTITY))?;
        return Ok(Some(identity.check(&bytes)?));
    }
    if names.iter().any(|name| name.starts_with(SEGMENT_PREFIX)) {
        return Err(IdentityError::Damaged.into());
    }
    Ok(None)
}

/// Reads the journal's id, or makes one where there is no journal.
async fn identify(ambient: &dyn Ambient, disk: &Disk, config: &JournalConfig) -> Result<u128, OpenError> {
    disk.create_directory(DIRECTORY)
        .await
        .map_err(io_error("create", DIRECTORY))?;
    if let Some(id) = existing_id(disk, &config.identity).await? {
        return Ok(id);
    }
    let mut id = [0; 16];
    ambient.fill_random(&mut id);
    let mut identity = config.identity;
    identity.journal = u128::from_le_bytes(id);
    let written = write_identity(disk, &identity.encode()).await;
    written.map_err(io_error("write", IDENTITY))?;
    Ok(identity.journal)
}

/// Replaces the identity file, atomically and durably.
pub(super) async fn write_identity(disk: &Disk, block: &[u8]) -> io::Result<()> {
    if disk.list(DIRECTORY).await?.iter().any(|name| name == "identity.new") {
        disk.remove(NEW_IDENTITY).await?;
    }
    let file = disk.open(NEW_IDENTITY, Open::CreateNew).await?;
    file.write_at(0, block).await?;
    file.sync_data().await?;
    file.close().await?;
    disk.rename(NEW_IDENTITY, IDENTITY).await?;
    disk.sync_directory(DIRECTORY).await
}

/// Whether the directory holds any segment of a journal.
pub(crate) async fn has_segments(disk: &Disk) -> io::Result<bool> {
    let names = disk.list(DIRECTORY).await?;
    Ok(names.iter().any(|name| name.starts_with(SEGMENT_PREFIX)))
}

/// Checks the segments, piece by piece, and finds what lies where. No commands stay in memory.
async fn recover(
    config: &JournalConfig,
    segments: &[Segment],
    progress: &StartProgress,
) -> Result<(Recovered, BTreeMap<u32, ShardLog>), OpenError> {
    let mut files = Vec::new();
    let mut lengths = Vec::new();
    for (file, segment) in segments.iter().enumerate() {
        let head = segment.file.read_at(0, BLOCK_BYTES).await;
        let head = head.map_err(io_error("read", &segment.name))?;
        let header = SegmentHeader::decode(&head);
        files.push(SegmentFile { file, header });
        lengths.push(segment.file.len().await.map_err(io_error("read", &segment.name))? as usize);
    }
    let corrupt = |error: RecoveryError| {
        let file = file_of(&error).and_then(|file| segments.get(file));
        OpenError::Corrupt {
            file: file.map_or_else(|| DIRECTORY.to_owned(), |segment| segment.name.clone()),
            error,
        }
    };
    let mut recovery = Recovery::plan(config.identity.journal, &files).map_err(corrupt)?;
    let mut logs: BTreeMap<u32, ShardLog> = BTreeMap::new();
    let mut unreadable = None;
    let order: Vec<usize> = recovery.files().collect();
    progress.expect(Work::Journal, order.iter().map(|&file| lengths[file] as u64).sum());
    let piece_bytes = config.read_bytes();
    let reads = order.iter().flat_map(|&file| {
        let len = lengths[file];
        // An empty file is fed too.
        (0..len.max(1)).step_by(piece_bytes).map(move |offset| {
            let read = segments[file]
                .file
                .read_at(offset as u64, piece_bytes.min(len - offset));
            read.map(move |piece| (file, piece, offset + piece_bytes >= len))
        })
    });
    let mut reads = stream::iter(reads).buffered(READS_AHEAD);
    // The beginning of a frame that goes on in the next piece.
    let mut begun: Vec<u8> = Vec::new();
    while let Some((file, piece, is_last)) = reads.next().await {
        let piece = piece.map_err(io_error("read", &segments[file].name))?;
        let mut feed = |bytes: &[u8]| {
            let fed = recovery.feed_part(bytes, is_last, |_, record| {
                if let Err(log_id) = outline(&mut logs, record) {
                    unreadable.get_or_insert((file, log_id));
                }
            });
            fed.map_err(corrupt)
        };
        if begun.is_empty() {
            begun.extend_from_slice(&piece[feed(&piece)?..]);
        } else {
            begun.extend_from_slice(&piece);
            let taken = feed(&begun)?;
            begun.drain(..taken);
        }
        progress.advance(Work::Journal, piece.len() as u64);
    }
    let recovered = recovery.finish().map_err(corrupt)?;
    if let Some((file, log_id)) = unreadable {
        let error = io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "the membership in entry {} was written by a newer release",
                log_id.index
            ),
        );
        return Err(OpenError::Io {
            action: "read",
            path: segments[file].name.clone(),
            error,
        });
    }
    let mut logs_of_shards = BTreeMap::new();
    for state in recovered.index.shards() {
        let log = logs
            .remove(&state.shard)
            .unwrap_or_else(|| ShardLog::new(state.replica));
        let mut log = log.recovered(state);
        log.vote = log.vote.filter(|_| !active(Mutant::VoteForgotten));
        logs_of_shards.insert(state.shard, log);
    }
    Ok((recovered, logs_of_shards))
}

/// Follows each shard's log. Everything else of the state comes from the index. `Err`: an entry that cannot be read.
fn outline(logs: &mut BTreeMap<u32, ShardLog>, record: &Record<'_>) -> Result<(), LogId> {
    match record {
        Record::Create { shard, replica } => {
            logs.insert(*shard, ShardLog::new(*replica));
        }
        Record::Retire { shard } => {
            logs.remove(shard);
        }
        Record::State(state) => {
            // The first checkpoint says what lies in segments that are gone.
            logs.entry(state.shard)
                .or_insert_with(|| ShardLog::new(state.replica).recovered(state));
        }
        Record::Entry {
            shard,
            log_id,
            kind,
            payload,
        } => {
            if let Some(log) = logs.get_mut(shard) {
                log.append_recovered(*log_id, *kind, payload).ok_or(*log_id)?;
            }
        }
        Record::Truncate { shard, after } => {
            if let Some(log) = logs.get_mut(shard) {
                log.truncate(*after);
            }
        }
        Record::Purge { shard, up_to } => {
            if let Some(log) = logs.get_mut(shard) {
                log.purge(*up_to);
            }
        }
        Record::Vote { .. } | Record::Committed { .. } => {}
    }
    Ok(())
}

fn number(path: &str) -> Option<u64> {
    path.rsplit_once('-').and_then(|(_, number)| number.parse().ok())
}

fn file_of(error: &RecoveryError) -> Option<usize> {
    match error {
        RecoveryError::Corruption(corruption) => Some(corruption.file),
        RecoveryError::ForeignJournal { file, .. }
        | RecoveryError::UnsupportedVersion { file, .. }
        | RecoveryError::Inconsistent { file, .. } => Some(*file),
        RecoveryError::Duplicate { files, .. } => Some(files[1]),
        RecoveryError::MissingSegment { file, .. } => *file,
        RecoveryError::Incomplete(_) => None,
    }
}

fn io_error(action: &'static str, path: &str) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |error| OpenError::Io { action, path, error }
}
