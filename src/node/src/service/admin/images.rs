//! Images of shards that backups are reading: point-in-time copies in the format of a snapshot file.
//!
//! A replica's image is its newest snapshot, taken after a `ReadIndex` round, so it holds every write that was acknowledged before the
//! image was started. A shard without a disk is walked as the image is read.
//!
//! # Invariants
//! - Nothing here waits: a piece that is not ready is reported as such, and the client asks again.
//! - An image holds no part of an unfinished script or block.
//! - An image is read in order. The last piece is kept, so that a read whose reply was lost can be repeated.
//! - A core holds at most [`MAX_IMAGES`] images of two pieces each, and releases one that is not read for [`IDLE`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::machine::Machine;
use generation_engine::snapshot_file::payload::{encode_entry, encode_state};
use generation_engine::snapshot_file::{ChunkKind, Encoder, SnapshotHeader};
use generation_engine::{Progress, Shard};
use generation_proto::Status;
use generation_raft::replica::SnapshotError;
use generation_raft::runtime::Runtime;
use generation_raft::snapshot::Outgoing;
use openraft_rt::AsyncRuntime as _;

use crate::shard::group::Replica;
use crate::shard::local::Member;

const MAX_IMAGES: usize = 32;

const IDLE: Duration = Duration::from_secs(30);

/// How often to look whether a long unit has ended. Their leader leaves longer gaps.
const LONG_UNIT_POLL: Duration = Duration::from_millis(5);

/// Entries of a shard in memory that one request visits, in slices of [`SLICE_RECORDS`].
const WALKED_RECORDS: usize = 4_096;
const SLICE_RECORDS: usize = 256;

/// Why a read was refused.
pub(super) type Refusal = (Status, String);

/// A file with its next piece; `None` while a task is preparing them.
type Ahead = Rc<RefCell<Option<Result<(Outgoing, Bytes), Refusal>>>>;

/// One read of an image.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub(super) shard: u16,
    pub(super) image: u64,
    pub(super) offset: u64,
    pub(super) len: usize,
}

/// The open images of a core, by shard and name.
pub(super) struct Images(BTreeMap<(u16, u64), Image>);

struct Image {
    read_at: Instant,
    /// Where `piece` begins.
    offset: u64,
    piece: Bytes,
    source: Source,
}

enum Source {
    File(Ahead),
    Memory(Walk),
    /// A walk has ended.
    Done,
}

/// An image of a shard in memory.
struct Walk {
    encoder: Encoder,
    state_hash: u128,
    /// Chunks that go in front of the next entries.
    out: Vec<u8>,
}

impl Images {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// The bytes at an offset; `None` if they are not ready. After a refusal the image is gone.
    pub(super) fn read(&mut self, member: &mut Member, read: Read, now: Instant) -> Result<Option<Bytes>, Refusal> {
        let name = (read.shard, read.image);
        if !self.0.contains_key(&name) {
            self.start(member, read, now)?;
        }
        let Some(image) = self.0.get_mut(&name) else {
            return Ok(None);
        };
        image.read_at = now;
        let bytes = image.read(member, read);
        if bytes.is_err() {
            self.close(member, read.shard, read.image);
        }
        bytes
    }

    pub(super) fn close(&mut self, member: &mut Member, shard: u16, image: u64) {
        if self.0.remove(&(shard, image)).is_some_and(|image| image.is_walking()) {
            member.with(Shard::snapshot_abandon);
        }
    }

    /// Releases the images whose reader is gone.
    pub(super) fn expire(&mut self, members: &mut [Member], now: Instant) {
        let idle = self.0.iter().filter(|(_, image)| image.read_at + IDLE <= now);
        for (shard, image) in idle.map(|(name, _)| *name).collect::<Vec<_>>() {
            self.close(&mut members[usize::from(shard)], shard, image);
        }
    }

    /// Starts an image, unless it has to wait for another.
    fn start(&mut self, member: &mut Member, read: Read, now: Instant) -> Result<(), Refusal> {
        if read.offset != 0 {
            let message = format!("the image is gone: it was not read for {IDLE:?}, or the shard has restarted");
            return Err((Status::InvalidArgument, message));
        }
        if self.0.len() >= MAX_IMAGES {
            return Ok(());
        }
        let source = match member {
            Member::Standalone(replica) => {
                let mut of_shard = self.0.range((read.shard, 0)..=(read.shard, u64::MAX));
                if of_shard.any(|(_, image)| image.is_walking()) || !replica.shard().is_settled() {
                    return Ok(());
                }
                let Some(walk) = Walk::begin(replica.machine_mut(), read) else {
                    return Ok(());
                };
                Source::Memory(walk)
            }
            Member::Group(group) => {
                let replica = group.replica_to_copy(now).ok_or_else(no_replica)?;
                let ahead = Ahead::default();
                prepare(&ahead, open(replica), 0, read.len);
                Source::File(ahead)
            }
            Member::Elsewhere => return Err(no_replica()),
        };
        let image = Image {
            read_at: now,
            offset: 0,
            piece: Bytes::new(),
            source,
        };
        self.0.insert((read.shard, read.image), image);
        Ok(())
    }
}

impl Image {
    const fn is_walking(&self) -> bool {
        matches!(self.source, Source::Memory(_))
    }

    fn read(&mut self, member: &mut Member, read: Read) -> Result<Option<Bytes>, Refusal> {
        let end = self.offset + self.piece.len() as u64;
        if !(self.offset..=end).contains(&read.offset) {
            let message = format!("the image is at offset {end}, not {}: read it in order", read.offset);
            return Err((Status::InvalidArgument, message));
        }
        if read.offset == end {
            let Some(piece) = self.next_piece(member, read)? else {
                return Ok(None);
            };
            (self.offset, self.piece) = (end, piece);
        }
        let from = (read.offset - self.offset) as usize;
        Ok(Some(self.piece.slice(from..self.piece.len().min(from + read.len))))
    }

    fn next_piece(&mut self, member: &mut Member, read: Read) -> Result<Option<Bytes>, Refusal> {
        match std::mem::replace(&mut self.source, Source::Done) {
            Source::Done => Ok(Some(Bytes::new())),
            Source::File(ahead) => {
                let piece = ahead.take().transpose()?.map(|(file, piece)| {
                    let end = read.offset + piece.len() as u64;
                    prepare(&ahead, std::future::ready(Ok(file)), end, read.len);
                    piece
                });
                self.source = Source::File(ahead);
                Ok(piece)
            }
            Source::Memory(mut walk) => {
                let progress = member.with(|shard| walk.step(shard, read.len));
                let mut out = std::mem::take(&mut walk.out);
                if progress.ok_or_else(no_replica)?? == Progress::Done {
                    walk.encoder.finish(walk.state_hash, &mut out);
                } else {
                    self.source = Source::Memory(walk);
                }
                Ok(Some(out.into()))
            }
        }
    }
}

impl Walk {
    /// `None`: an abandoned image has not been walked to its end yet; a part of that was done.
    fn begin(machine: &mut Machine, read: Read) -> Option<Self> {
        let Ok(entries) = machine.shard_mut().snapshot_begin() else {
            machine.shard_mut().snapshot_abandon();
            let _: Progress = machine.shard_mut().snapshot_slice(8 * WALKED_RECORDS, |_| ());
            return None;
        };
        let header = SnapshotHeader {
            cluster: 0,
            shard: read.shard.into(),
            epoch: 0,
            last_log_id: None,
            membership: Vec::new(),
        };
        let mut out = Vec::new();
        let mut encoder =
            Encoder::begin(read.image.into(), &header, &mut out).expect("invariant: a header fits a chunk");
        let state = encoder.chunk(ChunkKind::State, &mut out, |out| {
            encode_state(&entries, &machine.head(), out);
        });
        state.expect("invariant: the state fits a chunk");
        Some(Self {
            encoder,
            state_hash: machine.state_hash(),
            out,
        })
    }

    /// Appends one chunk of entries, which may be empty.
    fn step(&mut self, shard: &mut Shard, len: usize) -> Result<Progress, Refusal> {
        let mut progress = Progress::More;
        let chunk = self.encoder.chunk(ChunkKind::Entries, &mut self.out, |out| {
            let enough = out.len() + len;
            for _ in 0..WALKED_RECORDS / SLICE_RECORDS {
                progress = shard.snapshot_slice(SLICE_RECORDS, |entry| encode_entry(&entry, out));
                if progress == Progress::Done || out.len() >= enough {
                    break;
                }
            }
        });
        chunk.map(|()| progress).map_err(|error| {
            shard.snapshot_abandon();
            (Status::Internal, format!("internal error: {error}"))
        })
    }
}

fn no_replica() -> Refusal {
    let message = "this node has no serving replica of the shard";
    (Status::InvalidArgument, message.to_owned())
}

/// Has a task put the piece of `file` at `offset` into `ahead`.
fn prepare(ahead: &Ahead, file: impl Future<Output = Result<Outgoing, Refusal>> + 'static, offset: u64, len: usize) {
    let ahead = Rc::clone(ahead);
    let read = async move {
        let mut file = file.await?;
        let piece = file.read(offset, len).await.map_err(|error| unreadable(&error))?;
        Ok((file, piece))
    };
    drop(Runtime::spawn(async move {
        ahead.replace(Some(read.await));
    }));
}

/// Opens a snapshot with every write that was acknowledged before this call.
async fn open(replica: Replica) -> Result<Outgoing, Refusal> {
    replica.linearize().await.map_err(|_| {
        let message = "the replica cannot confirm that it is up to date";
        (Status::NoQuorum, message.to_owned())
    })?;
    // A snapshot may begin within a long unit.
    loop {
        while replica.machine().with(|machine| machine.has_committed_parts()) && !replica.has_ended() {
            Runtime::sleep(LONG_UNIT_POLL).await;
        }
        match replica.take_snapshot().await {
            Ok(_) if replica.machine().is_snapshot_whole() => break,
            Ok(_) => {}
            Err(error @ SnapshotError::NotWritten(_)) => return Err((Status::DiskFailed, error.to_string())),
            Err(SnapshotError::Stopped) => return Err(no_replica()),
        }
    }
    let snapshot = replica.machine().snapshot_file().filter(|_| replica.is_sound());
    let opened = Outgoing::open(&snapshot.ok_or_else(no_replica)?).await;
    opened.map_err(|error| unreadable(&error))
}

fn unreadable(error: &std::io::Error) -> Refusal {
    (Status::DiskFailed, format!("cannot read the snapshot: {error}"))
}
