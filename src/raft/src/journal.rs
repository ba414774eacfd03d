//! One core's journal: the logs and votes of all its shards, on disk or, where the cluster is told so, in memory.
//!
//! ```text
//! replicas ─append, vote, truncate, purge─▶ queue ─▶ flusher: one frame, one write, one fdatasync ─▶ callbacks, in order
//!     ▲                                                       │
//!     └── reads: kept entries, else the frame on disk ◀── index of what lies where ──▶ segments used again
//! ```
//!
//! The format, its recovery and the bookkeeping of segments are [`generation_engine::journal`]'s; this module does the I/O.
//!
//! # What holds
//! - **Group commit.** Everything that all replicas of the core asked for in one turn goes out as one frame. While that is being
//!   written the next one gathers, and at most [`IN_FLIGHT`] are on their way. Only one is while [syncs queue](sync_queue) at the disk.
//! - **Read your writes.** What was appended is readable when `append` returns; it is acknowledged when it is durable.
//! - **Nothing is acknowledged after a failure.** After the first failed write or sync, callbacks that wait are kept and never
//!   called, whatever is asked for later fails at once, and nothing is written any more ([`Journal::failure`]). Only a restart,
//!   which reads what is on the disk, leaves that state.
//! - **openraft never sees a full disk.** Space is allocated ahead, segment by segment; [`Journal::space`] says when what is left is
//!   kept for votes and the like, and proposals are refused then. A journal without any room waits; it does not fail.
//! - **A start holds no log in memory.** Opening keeps each log's outline, and the committed entries are read again as
//!   a stream.
//! - Votes wait for the disk; purges, truncations and commit marks do not: they are in front of whatever is acknowledged later.
//!
//! Not here: when snapshots are taken, what entries mean.

mod capacity;
mod copy;
mod flush;
mod format;
mod log;
mod memory;
mod open;
mod outline;
mod paths;
mod read;
mod replay;
mod slow_writes;
mod span;
mod store;
mod sync_queue;
#[cfg(test)]
mod tests;
mod write_times;
mod zeroing;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::journal::identity::{Identity, IdentityError};
use generation_engine::journal::{
    BLOCK_BYTES, EntryKind, ForcedSnapshot, LogId as DiskLogId, Record, RecoveryError, Vote as DiskVote, Writer,
};
use generation_env::disk::{Disk, File};
use generation_env::types::by_shard::ByShard;
use generation_env::types::histogram::Histogram;
use generation_env::types::progress::StartProgress;
use openraft::storage::IOFlushed;
use openraft_rt::Oneshot as _;

use self::flush::Flusher;
use self::log::ShardLog;
use self::slow_writes::SlowWrites;
use self::sync_queue::SyncQueue;
use self::write_times::WriteTimes;
use self::zeroing::Zeroing;
use super::runtime::{Ambient, LocalOneshot, defer_relayed_wakes};
use super::types::{LogId, Types, to_journal};

pub use copy::{LogPiece, PieceEnd};
pub(crate) use memory::URGENT_FILL;
pub(crate) use open::{has_segments, inspect};
pub use paths::IDENTITY;
pub use store::LogStore;
pub(crate) use store::{LogBounds, LogObserver};

/// Frames that may be on their way to the disk at once.
pub const IN_FLIGHT: usize = 2;

/// Files a journal may have beyond its limit, for votes and for what makes room: a restart ends a segment early, and elections go on
/// while no snapshot can be taken.
const EMERGENCY_FILES: usize = 4;

/// A frame is sealed when it has grown to this, in bytes, though more waits.
const FRAME_BYTES: usize = 1 << 20;

/// Reads that are under way at once while a journal is read back.
const READS_AHEAD: usize = 4;

/// How often it is looked whether the journal has failed, while somebody waits for a record to be durable.
const FAILURE_LOOK: Duration = Duration::from_millis(100);

/// Where and how large a journal is.
#[derive(Debug, Clone)]
pub struct JournalConfig {
    /// Whose journal it is. One of another identity is refused.
    pub identity: Identity,
    /// Length of each segment file in bytes, a multiple of 4096.
    pub segment_bytes: u64,
    /// Upper bound on the number of segment files, at least 4.
    pub segments: usize,
    /// Bytes of entries kept in memory for each shard, beside those that are not durable yet.
    pub kept_bytes: usize,
    /// Bytes that are read ahead while the journal is read back. A longer frame is read whole.
    pub replay_bytes: usize,
}

impl JournalConfig {
    /// More [`replay_bytes`](Self::replay_bytes) than these make a start no faster.
    pub const MAX_REPLAY_BYTES: usize = 4 << 20;

    /// Bytes of one of the reads that go ahead.
    fn read_bytes(&self) -> usize {
        (self.replay_bytes / READS_AHEAD).max(1).next_multiple_of(BLOCK_BYTES)
    }
}

/// Why a journal was not opened. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The disk.
    #[error("journal: cannot {action} `{path}`: {error}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// The file or directory.
        path: String,
        /// What the system said.
        error: io::Error,
    },
    /// It belongs to somebody else, or its identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// It is damaged, in the file named.
    #[error(
        "{error} (file {file}): run `generation repair --discard` to discard the affected replicas and resync them from peers"
    )]
    Corrupt {
        /// The file's name.
        file: String,
        /// What is wrong.
        error: RecoveryError,
    },
}

/// Whether the journal takes proposals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// It does.
    Ample,
    /// What is left is kept for votes: proposals are refused until a snapshot has made room.
    Low,
}

/// A core's journal. Clones are the same journal.
pub struct Journal(Rc<Inner>);

struct Inner {
    ambient: Rc<dyn Ambient>,
    config: JournalConfig,
    /// `None`: everything stays in memory.
    disk: Option<Disk>,
    state: RefCell<State>,
}

/// What waits to become durable.
enum Waiting {
    /// openraft's callback of an append; of a leader's, with its last entry.
    Flushed(IOFlushed<Types>, Option<(Rc<dyn LogObserver>, LogId)>),
    /// Whoever gives a vote, or has a replica forgotten.
    Caller(super::runtime::OneshotSender<io::Result<()>>),
}

/// Those who wait for one record: mostly one, or none.
type Waiters = smallvec::SmallVec<Waiting, 1>;

/// A record on its way to the next frame.
struct Queued {
    record: Owned,
    waiting: Waiters,
    /// Whether it means something only together with the record before it: they share a frame.
    joined: bool,
}

/// A record that does not borrow.
enum Owned {
    Entry {
        shard: u32,
        log_id: DiskLogId,
        kind: EntryKind,
        payload: Bytes,
    },
    Other(Record<'static>),
}

impl Owned {
    fn as_record(&self) -> Record<'_> {
        match self {
            Self::Entry {
                shard,
                log_id,
                kind,
                payload,
            } => Record::Entry {
                shard: *shard,
                log_id: *log_id,
                kind: *kind,
                payload,
            },
            Self::Other(record) => *record,
        }
    }
}

#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a fact of its own, and most of their combinations occur"
)]
struct State {
    logs: ByShard<u32, ShardLog>,
    queue: VecDeque<Queued>,
    /// Commit marks that go with the next frame, if there is one.
    committed: Vec<(u32, Option<DiskLogId>)>,
    /// By sequence of the frame they wait for.
    waiting: VecDeque<(u64, Waiting)>,
    /// The shard of each entry in a frame that is not durable yet, by the frame's sequence.
    unsynced: VecDeque<(u64, u32)>,
    writer: Writer,
    /// The files of segments in use, by generation.
    segments: BTreeMap<u64, Segment>,
    free: Vec<Segment>,
    next_file: u64,
    /// How many files there were at the start.
    found_files: usize,
    /// The last sequence that was there at the start.
    recovered_up_to: u64,
    /// How many files there may be now, and how many there should be once the journal has shrunk.
    limit: usize,
    target: usize,
    /// A surplus file is being removed.
    shrinking: bool,
    /// Bytes of entries in memory, and their limit.
    memory_bytes: usize,
    memory_limit: usize,
    /// Those bytes when all logs were last trimmed.
    trimmed_bytes: usize,
    /// Bytes of frames sealed since the start. Without a disk, bytes of commands.
    written_bytes: u64,
    /// The longest time that a frame took to become durable.
    slowest_write: Duration,
    /// The times that frames took to become durable.
    sync_times: Histogram,
    write_times: WriteTimes,
    sync_queue: SyncQueue,
    slow_writes: SlowWrites,
    zeroing: Zeroing,
    /// When a segment file was last created.
    grown_at: Option<Instant>,
    /// Whether another file could not be allocated; tried again when the flusher next looks.
    full: bool,
    growing: bool,
    /// Only votes and what makes room go on, until a snapshot has been taken.
    emergency: bool,
    in_flight: usize,
    /// The last sequence without records behind which the journal is idle.
    idle_after: u64,
    failure: Option<Rc<str>>,
    flusher: Flusher,
    /// Woken when a segment is opened.
    compaction: Option<Waker>,
    stopped: bool,
}

#[derive(Clone)]
struct Segment {
    name: String,
    file: Rc<File>,
    /// Where the blocks begin that were only allocated. `None`: there are none, or they cost no more than others.
    unwritten_from: Option<u64>,
}

impl Segment {
    /// Of a file in which no segment has begun.
    fn blank(name: String, file: Rc<File>) -> Self {
        let unwritten_from = file.is_first_write_dearer().then_some(0);
        Self {
            name,
            file,
            unwritten_from,
        }
    }
}

impl Clone for Journal {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.0.state.borrow();
        f.debug_struct("Journal")
            .field("generation", &state.writer.generation())
            .field("room", &state.writer.room())
            .field("segments", &state.segments.len())
            .field("free", &state.free.len())
            .field("queued", &state.queue.len())
            .field("in_flight", &state.in_flight)
            .field("full", &state.full)
            .field("emergency", &state.emergency)
            .field("failure", &state.failure)
            .finish_non_exhaustive()
    }
}

impl Journal {
    /// A journal that forgets everything when the node ends: what was acknowledged is on a majority's memory.
    pub fn memory(ambient: Rc<dyn Ambient>, config: JournalConfig) -> Self {
        let writer = Writer::new(config.identity.journal, config.segment_bytes);
        Self(Rc::new(Inner {
            ambient,
            disk: None,
            state: RefCell::new(State::new(writer, config.segments)),
            config,
        }))
    }

    /// Opens the journal of a disk, or makes one where there is none, and reads it back. The identity's journal id is replaced by
    /// the one found.
    pub async fn open(ambient: Rc<dyn Ambient>, disk: Disk, config: JournalConfig) -> Result<Self, OpenError> {
        Self::open_counting(ambient, disk, config, &StartProgress::default()).await
    }

    /// Like [`Journal::open`], and counts what it reads.
    pub(crate) async fn open_counting(
        ambient: Rc<dyn Ambient>,
        disk: Disk,
        config: JournalConfig,
        progress: &StartProgress,
    ) -> Result<Self, OpenError> {
        open::open(ambient, disk, config, progress).await
    }

    /// The shards with a replica here, with its id.
    pub fn replicas(&self) -> Vec<(u32, u64)> {
        let state = self.0.state.borrow();
        state.logs.iter().map(|(shard, log)| (shard, log.replica)).collect()
    }

    /// The log of a shard's replica. One of another replica that was here is forgotten.
    pub fn shard(&self, shard: u32, replica: u64) -> LogStore {
        let mut state = self.0.state.borrow_mut();
        if state.logs.get(shard).is_none_or(|log| log.replica != replica) {
            state.logs.insert(shard, ShardLog::new(replica));
            self.push(&mut state, Owned::Other(Record::Create { shard, replica }), None);
        }
        drop(state);
        LogStore::new(self.clone(), shard)
    }

    /// Has the log of a shard begin behind a snapshot, as it does once openraft has been told of one: the node may have died before the
    /// journal knew. What the snapshot covers would keep its files for ever, because no newer snapshot comes where there is no room to
    /// write. And where the leader that sent the snapshot had another log, what contradicts it goes.
    pub(crate) fn begin_behind(&self, shard: u32, snapshot: &LogId) {
        let up_to = to_journal(snapshot);
        let mut state = self.0.state.borrow_mut();
        let Some(log) = state.logs.get_mut(shard) else { return };
        if log.purged.is_some_and(|purged| purged.index >= up_to.index) {
            return;
        }
        // A tail goes on behind the snapshot only if the log holds the very entry the snapshot ends with. The last entry's term does not
        // tell: an entry of an older leader may have followed one that another leader has replaced.
        let contradicts = log.last.is_some_and(|last| last.index >= up_to.index) && !log.contains(up_to);
        let after = log.purged;
        if contradicts {
            log.truncate(after);
        }
        log.purge(up_to);
        if contradicts {
            self.push(&mut state, Owned::Other(Record::Truncate { shard, after }), None);
        }
        self.push(&mut state, Owned::Other(Record::Purge { shard, up_to }), None);
    }

    /// Forgets the replica of a shard, which has stopped. It is durable when this returns.
    pub async fn retire(&self, shard: u32) -> io::Result<()> {
        let (sender, receiver) = LocalOneshot::channel();
        {
            let mut state = self.0.state.borrow_mut();
            state.check()?;
            if state.logs.remove(shard).is_none() {
                return Ok(());
            }
            state.committed.retain(|(marked, _)| *marked != shard);
            // What it still had to say is over with it, and keeps back nothing that makes room.
            state.queue.retain(|queued| queued.record.as_record().shard() != shard);
            if self.0.disk.is_none() || state.writer.index().shard(shard).is_none() {
                return Ok(());
            }
            let record = Owned::Other(Record::Retire { shard });
            self.push(&mut state, record, Some(Waiting::Caller(sender)));
        }
        self.durable(receiver).await
    }

    /// Whether proposals fit.
    pub fn space(&self) -> Space {
        let state = self.0.state.borrow();
        if self.0.disk.is_none() {
            return Space::Ample;
        }
        let room = state.writer.room() > self.0.config.segment_bytes / 2 && !state.emergency;
        if room || !self.needs_snapshot(&state) {
            Space::Ample
        } else {
            Space::Low
        }
    }

    /// The shard whose snapshot would let the journal use its oldest file again, if it needs that soon. Shards for which `busy` holds
    /// are passed over.
    pub fn forced_snapshot(&self, busy: impl FnMut(u32) -> bool) -> Option<ForcedSnapshot> {
        let state = self.0.state.borrow();
        self.0.disk.as_ref()?;
        // In good time: a snapshot takes a while, and what comes meanwhile needs room too.
        let left = self.files_left(&state, state.writer.recyclable().count());
        let dead = state.writer.index().dead(state.writer.durable_up_to()).count();
        if left > state.files_in_good_time() || self.files_left(&state, dead) > left {
            return None;
        }
        state.writer.index().forced_snapshot(busy)
    }

    /// Writes what there is of a shard's log once more, behind everything else, so that the files it lies in can be used again. No snapshot
    /// covers entries that are not known to be committed, and where a shard has lost its majority they stay for as long as that lasts: no core
    /// could write any more for the sake of one of its shards. `false`: not now, or it is too long.
    pub(crate) async fn carry_forward(&self, shard: u32) -> io::Result<bool> {
        let most = self.0.config.segment_bytes as usize / 4;
        let entries = read::entries(self, shard, 0, u64::MAX, most).await?;
        let mut state = self.0.state.borrow_mut();
        let state = &mut *state;
        state.check()?;
        // Entries that wait to be written are among those read.
        let is_read = |queued: &Queued| matches!(queued.record, Owned::Entry { shard: of, .. } if of == shard);
        let is_in_the_way = |queued: &Queued| {
            let record = queued.record.as_record();
            queued.joined || record.shard() == shard && !is_read(queued) && !matches!(record, Record::Vote { .. })
        };
        if state.queue.iter().any(is_in_the_way) {
            return Ok(false);
        }
        let Some(log) = state.logs.get_mut(shard) else {
            return Ok(false);
        };
        let ends = entries.first().map(|entry| entry.log_id.index).zip(entries.last());
        if ends.is_none_or(|(first, last)| first != log.first || Some(to_journal(&last.log_id)) != log.last) {
            return Ok(false);
        }
        // It goes in front of votes, so there has to be a place for it, beside what is queued already. In an emergency commands wait.
        let goes_first = |queued: &&Queued| {
            let waits = state.emergency && log::is_commands(&queued.record.as_record());
            !waits && !is_read(queued)
        };
        let queued = state.queue.iter().filter(goes_first);
        let queued = queued.map(|queued| queued.record.as_record().len_bytes());
        let bytes = entries.iter().map(log::bytes_of).sum::<usize>() + queued.sum::<usize>();
        let files = state.free.len() + state.writer.recyclable().count();
        if state.writer.room() < (bytes + flush::SPARE_BYTES) as u64 && files < 2 {
            if self.needs_snapshot(state) {
                // There are files for what makes room.
                state.emergency = true;
                state.wake();
            }
            return Ok(false);
        }
        let after = log.purged;
        let mut records = vec![Owned::Other(Record::Truncate { shard, after })];
        records.extend(entries.iter().map(|entry| log::record_of(shard, entry)));
        log.write_again(entries);
        let (again, rest): (VecDeque<_>, _) = state.queue.drain(..).partition(is_read);
        state.queue = rest;
        for (place, record) in records.into_iter().enumerate() {
            state.queue.push_back(Queued {
                record,
                waiting: Waiters::new(),
                joined: place > 0,
            });
        }
        if let Some(last) = state.queue.back_mut() {
            last.waiting = again.into_iter().flat_map(|queued| queued.waiting).collect();
        }
        state.wake();
        Ok(true)
    }

    /// Whether the journal urgently needs room: at most a quarter of its current limit is left.
    pub(crate) fn is_short(&self) -> bool {
        let state = self.0.state.borrow();
        let left = self.files_left(&state, state.writer.recyclable().count());
        self.0.disk.is_some() && left <= state.files_in_good_time() / 2
    }

    /// The longest entry that is taken, in bytes.
    pub fn entry_bytes(&self) -> usize {
        usize::try_from(self.0.config.segment_bytes / 2).unwrap_or(usize::MAX)
    }

    /// Bytes of the files that hold live entries of a shard.
    pub fn held_bytes(&self, shard: u32) -> u64 {
        self.0.state.borrow().writer.index().held_bytes(shard)
    }

    /// Bytes of the files in use: what a restart reads.
    pub fn used_bytes(&self) -> u64 {
        self.0.state.borrow().segments.len() as u64 * self.0.config.segment_bytes
    }

    /// Bytes of a shard's log behind the entry at `after`, roughly.
    pub(crate) fn grown_bytes(&self, shard: u32, after: Option<u64>) -> u64 {
        let state = self.0.state.borrow();
        let grown = |log: &ShardLog| log.appended_bytes() - after.map_or(0, |index| log.bytes_up_to(index));
        state.logs.get(shard).map_or(0, grown)
    }

    /// A running count of the bytes that were appended to a shard's log.
    pub(crate) fn appended_bytes(&self, shard: u32) -> u64 {
        self.0
            .state
            .borrow()
            .logs
            .get(shard)
            .map_or(0, ShardLog::appended_bytes)
    }

    /// When the disk last had room for a new segment file.
    pub(crate) fn grown_at(&self) -> Option<Instant> {
        self.0.state.borrow().grown_at
    }

    /// The longest time that the disk has taken for a frame since the start.
    pub fn slowest_write(&self) -> Duration {
        self.0.state.borrow().slowest_write
    }

    /// The times that writes took to become durable.
    pub fn sync_times(&self) -> Histogram {
        self.0.state.borrow().sync_times
    }

    /// The median time that recent writes took to become durable, less the core's own delay; zero if there were too few.
    pub(crate) fn write_time(&self, now: Instant, core_delay: Duration) -> Duration {
        self.0.state.borrow_mut().write_times.median(now, core_delay)
    }

    /// The same for the writes that have just ended, if there are any.
    pub(crate) fn current_write_time(&self, now: Instant) -> Option<Duration> {
        self.0.state.borrow().write_times.current(now)
    }

    /// The sequence of the next frame to become durable, if that waits for the disk.
    pub(crate) fn awaited(&self) -> Option<u64> {
        let state = self.0.state.borrow();
        let is_waiting = state.in_flight > 0 || (state.growing && !state.queue.is_empty());
        is_waiting.then(|| state.writer.durable_up_to() + 1)
    }

    /// Whether a segment could not be allocated, and the disk still has no room for one.
    pub(crate) fn cannot_grow(&self) -> bool {
        let is_short = |available| available < self.0.config.segment_bytes;
        self.0.state.borrow().full && self.available_bytes().is_some_and(is_short)
    }

    /// Free space on the journal's disk, if it has one that says.
    pub fn available_bytes(&self) -> Option<u64> {
        self.0.disk.as_ref()?.available_bytes().ok()
    }

    /// What failed, if anything did: nothing is acknowledged any more.
    pub fn failure(&self) -> Option<Rc<str>> {
        self.0.state.borrow().failure.clone()
    }

    /// Whether it is on a disk.
    pub fn is_durable(&self) -> bool {
        self.0.disk.is_some()
    }

    /// Whether it was stopped.
    pub fn is_stopped(&self) -> bool {
        self.0.state.borrow().stopped
    }

    /// Ends the flusher. What waits is never acknowledged.
    pub fn stop(&self) {
        let mut state = self.0.state.borrow_mut();
        state.stopped = true;
        state.wake();
    }

    /// Stops it, and waits until it touches its files no more, so that they can be opened again.
    pub async fn close(&self) {
        self.stop();
        let is_busy =
            |state: &State| state.in_flight > 0 || state.growing || state.shrinking || state.zeroing.is_running();
        while is_busy(&self.0.state.borrow()) {
            <super::runtime::Runtime as openraft_rt::AsyncRuntime>::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Files above the upper bound. They were made in an emergency, and what is not in use of as many is for the next one.
    fn reserved_files(&self, state: &State) -> usize {
        state.files().saturating_sub(self.0.config.segments)
    }

    /// Files that can be opened beside those for emergencies, if so many are `recyclable`.
    fn files_left(&self, state: &State, recyclable: usize) -> usize {
        (state.spare_files() + recyclable).saturating_sub(self.reserved_files(state))
    }

    /// Whether the next segment would take the last of them.
    fn needs_snapshot(&self, state: &State) -> bool {
        state
            .writer
            .needs_snapshot(state.spare_files(), self.reserved_files(state))
    }

    /// Queues a record for the next frame. In memory nothing is to be waited for.
    fn push(&self, state: &mut State, record: Owned, waiting: Option<Waiting>) {
        if self.0.disk.is_some() {
            let waiting = waiting.into_iter().collect();
            let joined = false;
            state.queue.push_back(Queued {
                record,
                waiting,
                joined,
            });
            state.wake();
        } else if let Some(waiting) = waiting {
            waiting.done();
        }
    }

    fn mark_committed(&self, shard: u32, committed: Option<DiskLogId>) {
        let mut state = self.0.state.borrow_mut();
        if let Some(log) = state.logs.get_mut(shard) {
            log.committed = committed;
            match state.committed.iter_mut().find(|(marked, _)| *marked == shard) {
                Some((_, mark)) => *mark = committed,
                None if self.0.disk.is_some() => state.committed.push((shard, committed)),
                None => {}
            }
        }
    }
}

impl Waiting {
    fn done(self) {
        match self {
            Self::Flushed(callback, leader) => {
                let complete = || callback.io_completed(Ok(()));
                if leader.is_some_and(|(observer, last)| observer.awaits_followers(last)) {
                    // openraft handles it together with the follower's reply. Its task in between only passes it on.
                    defer_relayed_wakes(complete);
                } else {
                    complete();
                }
            }
            Self::Caller(sender) => {
                // Whoever asked has gone.
                let _ = openraft_rt::OneshotSender::send(sender, Ok(()));
            }
        }
    }
}

impl State {
    fn new(writer: Writer, limit: usize) -> Self {
        Self {
            recovered_up_to: writer.durable_up_to(),
            limit,
            target: limit,
            shrinking: false,
            memory_bytes: 0,
            memory_limit: usize::MAX,
            trimmed_bytes: 0,
            written_bytes: 0,
            slowest_write: Duration::ZERO,
            sync_times: Histogram::default(),
            write_times: WriteTimes::default(),
            sync_queue: SyncQueue::default(),
            slow_writes: SlowWrites::default(),
            zeroing: Zeroing::default(),
            grown_at: None,
            logs: ByShard::default(),
            queue: VecDeque::new(),
            committed: Vec::new(),
            waiting: VecDeque::new(),
            unsynced: VecDeque::new(),
            writer,
            segments: BTreeMap::new(),
            free: Vec::new(),
            next_file: 0,
            found_files: 0,
            full: false,
            growing: false,
            emergency: false,
            in_flight: 0,
            idle_after: 0,
            failure: None,
            flusher: Flusher::default(),
            compaction: None,
            stopped: false,
        }
    }

    fn files(&self) -> usize {
        self.segments.len() + self.free.len() + usize::from(self.growing)
    }

    /// Files that are ready, are being made or can be.
    fn spare_files(&self) -> usize {
        let made = self.segments.len() + self.free.len();
        let more = self.limit.saturating_sub(made);
        self.free.len() + if self.full { 0 } else { more }
    }

    /// With so many files left a snapshot is overdue.
    fn files_in_good_time(&self) -> usize {
        (self.limit / 2).max(2)
    }

    fn wake(&mut self) {
        self.flusher.wake();
    }

    /// Nothing is acknowledged from here on.
    fn fail(&mut self, error: &str) {
        tracing::error!(
            error,
            "the journal has failed; this core acknowledges no writes until the node is restarted"
        );
        self.failure = Some(error.into());
        self.wake();
    }

    fn check(&self) -> io::Result<()> {
        match &self.failure {
            Some(failure) => Err(io::Error::other(format!("the journal has failed: {failure}"))),
            None => Ok(()),
        }
    }
}

fn disk_vote(vote: &super::types::Vote) -> DiskVote {
    DiskVote {
        term: vote.leader_id.term,
        leader: vote.leader_id.node_id,
        committed: vote.committed,
    }
}
