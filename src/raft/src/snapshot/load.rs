//! Reading a snapshot back into a state.

use std::io;

use futures_util::{Stream, StreamExt as _, stream};
use generation_engine::machine::{Head, Machine};
use generation_engine::session::SessionTable;
use generation_engine::snapshot_file::{Contents, Decoder, Reader, chunk_len};
use generation_engine::{DroppedEntries, LongLoader, Restore, Shard, ShardConfig, SnapshotHead};
use generation_env::disk::{File, ReadBytes};
use generation_env::types::memory::Holding;
use generation_mutants::mutants::{Mutant, active, corrupts_snapshots};

use super::{Pace, SnapshotFile, damaged, meta};
use crate::types::MachineConfig;
use crate::types::SnapshotMeta;

/// A state as a snapshot has it.
#[derive(Debug)]
pub struct Loaded {
    pub(crate) machine: Machine,
    pub(crate) meta: SnapshotMeta,
}

/// What has been put together so far.
struct Parts {
    head: Head,
    sessions: SessionTable,
    long: LongLoader,
    restore: Restore,
}

/// Builds a state from the chunks of a snapshot.
pub(crate) struct Loader {
    reader: Reader,
    parts: Option<Parts>,
    /// The memory that the entries will take, by the last state that was read.
    holding: Option<Holding>,
    eager: bool,
}

impl Loader {
    /// `eager`: nobody waits for the core meanwhile.
    pub(crate) const fn new(reader: Reader, eager: bool) -> Self {
        Self {
            reader,
            parts: None,
            holding: None,
            eager,
        }
    }

    pub(crate) const fn decoder(&self) -> &Decoder {
        self.reader.decoder()
    }

    /// The memory that the entries will take, once that is known.
    pub(crate) const fn holding(&self) -> Option<Holding> {
        self.holding
    }

    /// Takes the next chunk, which is at `offset`.
    pub(crate) fn push(&mut self, config: &MachineConfig, chunk: &[u8], offset: u64) -> io::Result<()> {
        let taken = self.reader.chunk(chunk);
        match taken.map_err(|fault| damaged(&format!("{fault} at offset {offset}")))? {
            Contents::Frame => Ok(()),
            Contents::State(state) => {
                self.take_state(config, state.0, state.1);
                Ok(())
            }
            contents => {
                let parts = self.parts.as_mut();
                parts
                    .expect("invariant: the reader gives the state first")
                    .take(contents)
            }
        }
    }

    fn take_state(&mut self, config: &MachineConfig, entries: SnapshotHead, head: Head) {
        self.holding = Some(holding_of(&entries, &head));
        let shard = ShardConfig {
            budget_bytes: head.configuration.budget_bytes,
            max_records: head.configuration.max_records,
            policy: head.configuration.policy,
            ..config.shard_config
        };
        let mut restore = match self.parts.take() {
            Some(Parts { mut restore, .. }) => {
                restore.cut(shard, entries);
                restore
            }
            None if self.reader.is_precopy() => Shard::restore_precopy(shard, entries),
            None => Shard::restore(shard, entries),
        };
        restore.set_eager(self.eager);
        self.parts = Some(Parts {
            restore,
            long: LongLoader::default(),
            sessions: SessionTable::new(head.configuration.sessions),
            head,
        });
    }

    /// The state, after the last chunk.
    pub(crate) fn finish(&mut self, config: &MachineConfig) -> io::Result<Loaded> {
        let summary = self.decoder().summary().ok_or_else(|| damaged("it is not complete"))?;
        let meta = meta(&summary.header, config.cluster, config.shard)?;
        let machine = assemble(config, self.parts.take(), summary.state_hash)?;
        Ok(Loaded { machine, meta })
    }

    /// Takes out the entries so far, with their cost, to be freed in steps.
    pub(crate) fn abandon(&mut self) -> Option<(DroppedEntries, u64)> {
        self.parts.take().map(|parts| parts.restore.abandon())
    }
}

/// Reads a snapshot whole, checking everything that can be checked. `eager`: nobody waits for the core meanwhile. `hurries` says whether
/// there is no time to leave most of the core to others.
pub async fn load(
    config: &MachineConfig,
    snapshot: &SnapshotFile,
    eager: bool,
    hurries: &dyn Fn() -> bool,
) -> io::Result<Loaded> {
    Box::pin(load_counting(config, snapshot, eager, hurries, &|_| ())).await
}

/// Like [`load`], and calls `count` with the bytes of each chunk.
pub(crate) async fn load_counting(
    config: &MachineConfig,
    snapshot: &SnapshotFile,
    eager: bool,
    hurries: &dyn Fn() -> bool,
    count: &dyn Fn(u64),
) -> io::Result<Loaded> {
    let hurries = || eager || hurries();
    let mut pace = Pace::new(&hurries);
    let file = snapshot.open().await?;
    let mut chunks = chunks(&file, file.len().await?, if eager { EAGER } else { SPARING });
    let mut loader = Loader::new(Reader::exact(), eager);
    while loader.decoder().summary().is_none() {
        let offset = chunks.offset;
        let chunk = chunks.next().await?;
        let chunk = chunk.ok_or_else(|| damaged(&format!("it ends at offset {offset}, before its footer")))?;
        count(chunk.len() as u64);
        loader.push(config, chunk, offset)?;
        pace.rest().await;
    }
    loader.finish(config)
}

/// The memory that a snapshot's entries will take. `None`: its head cannot be read, which loading it reports.
pub(crate) async fn holding(snapshot: &SnapshotFile) -> Option<Holding> {
    let file = snapshot.open().await.ok()?;
    let mut chunks = chunks(&file, file.len().await.ok()?, SPARING);
    let mut reader = Reader::exact();
    loop {
        if let Contents::State(state) = reader.chunk(chunks.next().await.ok()??).ok()? {
            return Some(holding_of(&state.0, &state.1));
        }
    }
}

fn holding_of(entries: &SnapshotHead, head: &Head) -> Holding {
    Holding {
        bytes: entries.used_bytes.min(head.configuration.budget_bytes),
        time_ms: entries.time_ms.saturating_sub_signed(head.clock_offset_ms),
    }
}

fn assemble(config: &MachineConfig, parts: Option<Parts>, state_hash: u128) -> io::Result<Machine> {
    let Parts {
        head,
        sessions,
        restore,
        long,
    } = parts.ok_or_else(|| damaged("it has no state"))?;
    let mut shard = restore.finish().map_err(|error| damaged(&error.to_string()))?;
    shard.load_long(long).map_err(|error| damaged(&error.to_string()))?;
    let next_replica_id = if active(Mutant::IdNotInSnapshot) {
        config.next_replica_id
    } else {
        head.next_replica_id
    };
    let machine = Machine::from_parts(shard, sessions, next_replica_id)
        .with_clock_offset(head.clock_offset_ms)
        .with_index_offset(head.index_offset)
        .with_log_index(head.index);
    if machine.state_hash() != state_hash && !corrupts_snapshots() {
        return Err(damaged("its state does not match its footer"));
    }
    Ok(machine)
}

impl Parts {
    fn take(&mut self, contents: Contents<'_>) -> io::Result<()> {
        let failed = |error: &dyn std::fmt::Display| damaged(&error.to_string());
        match contents {
            Contents::Frame | Contents::State(_) => Ok(()),
            Contents::Sessions(payload) => self.sessions.load(payload).map_err(|error| failed(&error)),
            Contents::Long(payload) => self.long.push(payload).map_err(|error| failed(&error)),
            Contents::Keys(payload) => self.sessions.keys_mut().load(payload).map_err(|error| failed(&error)),
            Contents::Entries(entries) => self.restore.push(&entries).map_err(|error| failed(&error)),
        }
    }
}

/// How much is under way, so that the disk works while a chunk is taken in.
#[derive(Clone, Copy)]
struct ReadAhead {
    pieces: usize,
    piece_bytes: usize,
}

/// While the journal's writes queue behind these reads.
const SPARING: ReadAhead = ReadAhead {
    pieces: 4,
    piece_bytes: 256 << 10,
};

/// While nobody is served.
const EAGER: ReadAhead = ReadAhead {
    pieces: 8,
    piece_bytes: 1 << 20,
};

/// The chunks of a file from its beginning.
struct Chunks<S> {
    pieces: S,
    /// The piece that is being given out, and how much of it was.
    piece: Option<ReadBytes>,
    taken: usize,
    /// A chunk that lies in several pieces.
    joined: Vec<u8>,
    /// Where in the file the next chunk begins.
    offset: u64,
}

/// Reads a file of `len` bytes ahead of whoever takes its chunks.
fn chunks(file: &File, len: u64, ahead: ReadAhead) -> Chunks<impl Stream<Item = io::Result<ReadBytes>> + Unpin> {
    let read = move |offset| file.read_at(offset, ahead.piece_bytes.min((len - offset) as usize));
    let pieces = (0..len).step_by(ahead.piece_bytes).map(read);
    Chunks {
        pieces: stream::iter(pieces).buffered(ahead.pieces),
        piece: None,
        taken: 0,
        joined: Vec::new(),
        offset: 0,
    }
}

impl<S: Stream<Item = io::Result<ReadBytes>> + Unpin> Chunks<S> {
    fn piece(&self) -> &[u8] {
        self.piece.as_deref().unwrap_or_default()
    }

    /// The next chunk, whole, unless the file ends before it does. `None`: there is none.
    async fn next(&mut self) -> io::Result<Option<&[u8]>> {
        if self.taken == self.piece().len() && !self.advance().await? {
            return Ok(None);
        }
        // Chunks and pieces are made of whole blocks: the header of one is in one piece.
        let len = chunk_len(&self.piece()[self.taken..]);
        let len = len.map_err(|fault| damaged(&format!("{fault} at offset {}", self.offset)))?;
        self.offset += len as u64;
        let end = self.taken + len;
        if end <= self.piece().len() {
            let begin = std::mem::replace(&mut self.taken, end);
            return Ok(Some(&self.piece()[begin..end]));
        }
        self.joined.clear();
        loop {
            let rest = &self.piece.as_deref().unwrap_or_default()[self.taken..];
            let part = &rest[..rest.len().min(len - self.joined.len())];
            self.joined.extend_from_slice(part);
            self.taken += part.len();
            if self.joined.len() == len || !self.advance().await? {
                return Ok(Some(&self.joined));
            }
        }
    }

    /// Waits for the next piece. `false`: the file ends here.
    async fn advance(&mut self) -> io::Result<bool> {
        self.piece = self.pieces.next().await.transpose()?;
        self.taken = 0;
        Ok(!self.piece().is_empty())
    }
}
