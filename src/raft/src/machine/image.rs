//! Taking a snapshot: slices of the image become chunks, chunks become a file, at the pace that [`Pace`] allows.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use generation_engine::snapshot_file::payload::{encode_entry, encode_state};
use generation_engine::snapshot_file::{ChunkKind, Encoder, SnapshotHeader};
use generation_engine::{LongImage, Progress};
use generation_env::disk::{File, Open};
use generation_env::types::failpoints;
use generation_mutants::mutants::{Mutant, active};

use super::Shared;
use crate::runtime::pass;
use crate::snapshot::{DIRECTORY, Pace, SYNC_BYTES, SnapshotFile, encode_membership, path};
use crate::types::{SnapshotMeta, to_journal};

/// Bytes of a chunk of entries or sessions, roughly: a page of large values makes it longer.
pub(super) const CHUNK_BYTES: usize = 128 << 10;

/// Entries visited before other tasks get a turn, unless the snapshot is behind.
pub(super) const SLICE_RECORDS: usize = 256;

/// An image under way: what it is of, and of which incarnation of the state.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) meta: SnapshotMeta,
    pub(super) generation: u64,
    /// What is left to write of the long unit that was open.
    pub(super) long: RefCell<Option<LongImage>>,
}

/// Writes the image that was begun. `Ok(None)`: the state was replaced meanwhile by a newer snapshot. After an error nothing of the
/// file is left, as far as the disk lets it be removed, and the image was given up.
pub(super) async fn write(shared: &Rc<Shared>, image: &Image) -> io::Result<Option<SnapshotFile>> {
    let disk = shared.disk();
    let mut id = [0; 16];
    shared.ambient().fill_random(&mut id);
    let id = u128::from_le_bytes(id);
    let index = image.meta.last_log_id.as_ref().map(|log_id| log_id.index);
    let done = path(shared.config().shard, index, id);
    let unfinished = format!("{done}.new");
    let result = file(shared, image, id, &unfinished).await;
    match result {
        Ok(true) => {}
        Ok(false) => {
            disk.remove(&unfinished).await?;
            return Ok(None);
        }
        Err(error) => {
            shared.abandon(image);
            // The error to report is the first one.
            let _ = disk.remove(&unfinished).await;
            return Err(error);
        }
    }
    if shared.has_ended() {
        // Whatever comes in the replica's place must not find it.
        disk.remove(&unfinished).await?;
        return Ok(None);
    }
    pass(failpoints::SNAPSHOT_SYNCED);
    disk.rename(&unfinished, &done).await?;
    pass(failpoints::SNAPSHOT_RENAMED);
    disk.sync_directory(DIRECTORY).await?;
    pass(failpoints::SNAPSHOT_DURABLE);
    Ok(Some(SnapshotFile {
        disk: disk.clone(),
        path: done.into(),
        id,
        meta: image.meta.clone(),
        damage: Rc::default(),
        live: None,
    }))
}

/// Whether the whole image was written and synced.
async fn file(shared: &Rc<Shared>, image: &Image, id: u128, path: &str) -> io::Result<bool> {
    shared.remove_interrupted().await?;
    let file = shared.disk().open(path, Open::CreateNew).await?;
    fill(shared, image, id, file).await
}

/// A file that gets the chunks of one snapshot.
pub(super) struct Output {
    file: File,
    encoder: Encoder,
    /// The chunks that have yet to be written.
    out: Vec<u8>,
    offset: u64,
}

impl Output {
    pub(super) fn begin(shared: &Shared, meta: &SnapshotMeta, id: u128, file: File) -> io::Result<Self> {
        let mut out = Vec::new();
        let encoder = Encoder::begin(id, &header(shared, meta), &mut out).map_err(io::Error::other)?;
        Ok(Self {
            file,
            encoder,
            out,
            offset: 0,
        })
    }

    /// Adds the cut of a pre-copy.
    pub(super) fn cut(&mut self, shared: &Shared, meta: &SnapshotMeta) -> io::Result<()> {
        let cut = self.encoder.cut(&header(shared, meta), &mut self.out);
        cut.map_err(io::Error::other)
    }

    /// Adds a chunk, whose payload `write` appends.
    pub(super) fn add(&mut self, kind: ChunkKind, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.encoder.chunk(kind, &mut self.out, write).map_err(io::Error::other)
    }

    /// Writes the chunks that were added.
    pub(super) async fn flush(&mut self, shared: &Shared) -> io::Result<()> {
        self.file.write_at(self.offset, &self.out).await?;
        pass(failpoints::SNAPSHOT_SLICE);
        self.offset += self.out.len() as u64;
        shared.wrote(self.out.len() as u64);
        self.out.clear();
        Ok(())
    }
}

fn header(shared: &Shared, meta: &SnapshotMeta) -> SnapshotHeader {
    SnapshotHeader {
        cluster: shared.config().cluster,
        shard: shared.config().shard,
        epoch: shared.config().epoch,
        last_log_id: meta.last_log_id.as_ref().map(to_journal),
        membership: encode_membership(&meta.last_membership),
    }
}

/// Writes the image to an empty file. Returns `false` if the state was replaced meanwhile.
pub(super) async fn fill(shared: &Rc<Shared>, image: &Image, id: u128, file: File) -> io::Result<bool> {
    let output = Output::begin(shared, &image.meta, id, file)?;
    complete(shared, image, output, &|| shared.leisure()).await
}

/// Writes the image from its state on, like [`fill`]. `leisure` gives the share of the usual pauses to take.
pub(super) async fn complete(
    shared: &Rc<Shared>,
    image: &Image,
    mut output: Output,
    leisure: &dyn Fn() -> f64,
) -> io::Result<bool> {
    let Some((entries, head, state_hash)) = shared.heads(image) else {
        return Ok(false);
    };
    output.add(ChunkKind::State, |out| encode_state(&entries, &head, out))?;
    let hurries = || shared.hurries();
    let mut pace = Pace::new(&hurries);
    let mut synced = 0;
    let mut payload = Vec::new();
    let mut done = Progress::More;
    for kind in [
        ChunkKind::Long,
        ChunkKind::Keys,
        ChunkKind::Sessions,
        ChunkKind::Entries,
    ] {
        loop {
            while payload.len() < CHUNK_BYTES && done == Progress::More {
                let before = payload.len();
                let slice = shared.with_image(image, |machine| match kind {
                    ChunkKind::Long => {
                        let mut long = image.long.borrow_mut();
                        long.as_mut()
                            .map_or(Progress::Done, |long| long.slice(CHUNK_BYTES, &mut payload))
                    }
                    ChunkKind::Keys => machine.sessions_mut().keys_mut().image_slice(CHUNK_BYTES, &mut payload),
                    ChunkKind::Sessions => machine.sessions_mut().image_slice(CHUNK_BYTES, &mut payload),
                    _ => machine
                        .shard_mut()
                        .snapshot_slice(SLICE_RECORDS, |entry| encode_entry(&entry, &mut payload)),
                });
                let Some(slice) = slice else { return Ok(false) };
                done = slice;
                // A busy core takes milliseconds to come back. A snapshot that is behind takes a whole chunk each time.
                let leisure = leisure();
                if leisure > 0.0 || payload.len() == before {
                    pace.rest_partly(leisure).await;
                }
            }
            if !payload.is_empty() {
                output.add(kind, |out| out.append(&mut payload))?;
                output.flush(shared).await?;
                if output.offset - synced >= SYNC_BYTES && !active(Mutant::SnapshotUnsynced) {
                    output.file.sync_data().await?;
                    synced = output.offset;
                }
                pace.rest_partly(leisure()).await;
            }
            if done == Progress::Done {
                break;
            }
        }
        done = Progress::More;
    }
    output.encoder.finish(state_hash, &mut output.out);
    let file = output.file;
    file.write_at(output.offset, &output.out).await?;
    pass(failpoints::SNAPSHOT_WRITTEN);
    if !active(Mutant::SnapshotUnsynced) {
        file.sync_data().await?;
    }
    file.close().await?;
    Ok(true)
}
