//! The flusher, which is the task that writes a journal's queued records to disk and reports when they are durable.
//!
//! All shards of a core share one journal, so that one synced write covers all their log entries and votes (group commit). In each turn,
//! the flusher *seals* the queued records into a *frame*, which fixes their bytes and their position in the current segment file, and
//! starts to write it. Two frames may be in flight. While syncs queue at the disk, client writes do not start a second frame, and are
//! batched instead. Those who wait for a record are notified once its frame and all earlier frames are durable. When the journal becomes
//! idle, the flusher writes one empty frame, which proves to recovery that the frame before it was durable.
//!
//! The flusher also manages the segment files. It opens the next segment when the current one is full, reuses segments that are no longer
//! needed, and starts the tasks that allocate, zero and remove files.
//!
//! When the journal is out of space, client writes stay queued until a snapshot frees a segment. Votes, purges and the first entry of a new
//! leader are moved ahead of them, and use a reserve at the end of the segment, because that snapshot may depend on them.
//!
//! A failed write or sync fails the whole journal. Nothing is acknowledged after it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use generation_engine::journal::{BLOCK_BYTES, EntryKind, FRAME_HEADER_BYTES, FrameBuilder, Record, SealError};
use generation_env::disk::{Blocks, File, Open};
use generation_env::types::failpoints;
use generation_mutants::mutants::{Mutant, active};
use openraft_rt::AsyncRuntime;

use super::log::{is_commands, record_of};
use super::paths::{DIRECTORY, segment_path};
use super::{FRAME_BYTES, IN_FLIGHT, Journal, Owned, Queued, Segment, State, Waiters, zeroing};
use crate::runtime::pass;
use crate::runtime::{CoreInstant, Runtime, Sleep, spawn};

/// After this long without a write, an empty frame is written. It proves to recovery that the frame before it was durable.
const IDLE: Duration = Duration::from_millis(200);

/// How long to wait before a full disk is asked for another file again.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// The bytes at the end of each segment that are reserved for votes, for a new leader's first entry, and for records that free space.
pub(super) const SPARE_BYTES: usize = 8 * BLOCK_BYTES;

const MARK_BYTES: usize = Record::Committed { shard: 0, log_id: None }.len_bytes();

/// A write that is ready to go.
struct Write {
    file: Rc<File>,
    offset: u64,
    bytes: Blocks,
    sequence: u64,
}

/// What the flusher does next.
enum Next {
    Write(Write),
    /// Another file is needed or should be made ready.
    Grow(String),
    /// This file is not needed any more.
    Shrink(Segment),
    /// A new file should be filled with zeros.
    Zero,
    Wait(Option<Duration>),
    Stop,
}

/// Runs until the journal fails or is stopped, and its writes have ended.
pub(super) async fn run(journal: Journal) {
    let first = pin!(None);
    let second = pin!(None);
    let mut writes: [Pin<&mut Option<_>>; IN_FLIGHT] = [first, second];
    let mut timer: Option<Sleep> = None;
    poll_fn(|context| {
        journal.0.state.borrow_mut().flusher.begin(context.waker());
        let mut is_due = timer
            .take_if(|sleep| Pin::new(sleep).poll(context).is_ready())
            .is_some();
        loop {
            for write in &mut writes {
                if write
                    .as_mut()
                    .as_pin_mut()
                    .is_some_and(|write| Future::poll(write, context).is_ready())
                {
                    write.set(None);
                }
            }
            match next(&journal, std::mem::take(&mut is_due)) {
                Next::Write(write) => {
                    journal.0.state.borrow_mut().in_flight += 1;
                    let free = writes.iter_mut().find(|write| write.is_none());
                    let free = free.expect("invariant: no more frames are sealed than may be in flight");
                    free.set(Some(finish(&journal, write)));
                    timer = None;
                }
                Next::Grow(name) => {
                    let growing = journal.clone();
                    spawn(&journal.0.ambient, async move {
                        if let Err(error) = allocate(&growing, name).await {
                            tracing::warn!(%error, "cannot create a journal segment file; retrying");
                        }
                    });
                }
                Next::Shrink(segment) => {
                    let shrinking = journal.clone();
                    spawn(&journal.0.ambient, async move { shrinking.remove_file(segment).await });
                }
                Next::Zero => spawn(&journal.0.ambient, zeroing::run(journal.clone())),
                Next::Wait(limit) => {
                    timer = limit.map(|limit| timer.take().unwrap_or_else(|| Runtime::sleep(limit)));
                    if timer
                        .as_mut()
                        .is_some_and(|sleep| Pin::new(sleep).poll(context).is_ready())
                    {
                        context.waker().wake_by_ref();
                    }
                    journal.0.state.borrow_mut().flusher.wait();
                    return Poll::Pending;
                }
                Next::Stop if writes.iter().all(|write| write.is_none()) => return Poll::Ready(()),
                Next::Stop => return Poll::Pending,
            }
        }
    })
    .await;
}

/// The waker of the flusher.
#[derive(Debug)]
pub(super) struct Flusher {
    waker: Waker,
    is_waiting: bool,
}

impl Default for Flusher {
    fn default() -> Self {
        Self {
            waker: Waker::noop().clone(),
            is_waiting: false,
        }
    }
}

impl Flusher {
    pub(super) fn wake(&mut self) {
        if std::mem::take(&mut self.is_waiting) {
            self.waker.wake_by_ref();
        }
    }

    /// Records that the flusher is running. It needs no wake-up until it waits again.
    fn begin(&mut self, waker: &Waker) {
        self.waker.clone_from(waker);
        self.is_waiting = false;
    }

    const fn wait(&mut self) {
        self.is_waiting = true;
    }
}

/// Decides what the flusher does next, and seals a frame if there is one to write.
///
/// `has_elapsed` says that the last wait has timed out, so the journal is idle or it is time to ask a full disk for space again.
fn next(journal: &Journal, has_elapsed: bool) -> Next {
    let mut state = journal.0.state.borrow_mut();
    let state = &mut *state;
    if state.stopped || state.failure.is_some() {
        return Next::Stop;
    }
    state.full &= !has_elapsed;
    let is_uncovered = state.idle_after < state.writer.durable_up_to();
    // A frame without records shows that the last one before it was durable.
    let covers = has_elapsed && state.queue.is_empty() && state.in_flight == 0 && is_uncovered;
    if !covers {
        if let Some(name) = begin_growing(journal, state) {
            return Next::Grow(name);
        }
        if let Some(segment) = journal.take_surplus(state) {
            return Next::Shrink(segment);
        }
        if !has_room_in_flight(state) {
            return Next::Wait(None);
        }
        if state.queue.is_empty() {
            if zeroing::begin(state, journal.0.config.segment_bytes) {
                return Next::Zero;
            }
            if state.idle_after == state.writer.durable_up_to() {
                return Next::Wait(state.full.then_some(FULL_RETRY));
            }
            return Next::Wait((state.in_flight == 0).then_some(IDLE));
        }
    }
    match seal(journal, state) {
        Ok(Some(write)) => Next::Write(write),
        // There is no file to go on in: one is being made or zeroed, or a snapshot will free one.
        Ok(None) => begin_growing(journal, state).map_or(Next::Wait(Some(FULL_RETRY)), Next::Grow),
        Err(error) => {
            state.fail(&format!("the pending write is inconsistent with the journal: {error}"));
            Next::Stop
        }
    }
}

/// Whether another frame may be started. While syncs queue at the disk, commands wait to be batched, but other records such as votes do
/// not.
fn has_room_in_flight(state: &State) -> bool {
    let is_urgent = |queued: &Queued| !is_commands(&queued.record.as_record());
    state.in_flight < state.sync_queue.frames_allowed()
        || (state.in_flight < IN_FLIGHT && state.queue.iter().any(is_urgent))
}

/// Builds the next frame, or the header of the next segment if the current one is full. Returns `Ok(None)` if nothing can be written yet.
fn seal(journal: &Journal, state: &mut State) -> Result<Option<Write>, SealError> {
    let marks = state.committed.len() * MARK_BYTES;
    // A frame that waited for long must still fit a segment.
    let limit = FRAME_BYTES.min(journal.0.config.segment_bytes as usize / 4);
    let mut len = FRAME_HEADER_BYTES;
    let mut count = 0;
    let mut spare = 0;
    for queued in &state.queue {
        let record = queued.record.as_record();
        let more = record.len_bytes();
        if count > 0 && len + more > limit && !queued.joined {
            break;
        }
        if is_commands(&record) {
            spare = SPARE_BYTES;
        }
        len += more;
        count += 1;
    }
    let size = (len + marks).next_multiple_of(BLOCK_BYTES);
    // An empty segment may use its reserve, because no other segment would have more room.
    let is_empty = state.writer.room() + state.writer.opening_bytes() as u64 >= journal.0.config.segment_bytes;
    let fits = state.writer.room()
        >= (size
            + if is_empty && !active(Mutant::ReserveAlwaysKept) {
                0
            } else {
                spare
            }) as u64;
    if state.growing && (state.emergency || !fits) {
        // Wait for the allocation. Only its result shows whether the next file is the last one available.
        return Ok(None);
    }
    let blocked = journal.needs_snapshot(state);
    state.emergency &= blocked;
    if state.emergency || !fits {
        if !blocked {
            return begin_segment(journal, state);
        }
        // Until a snapshot has freed space, only votes and the records that help to free it may be written.
        count = bring_forward(state);
        if count == 0 {
            return Ok(None);
        }
    }
    let size = state
        .queue
        .iter()
        .take(count)
        .map(|queued| queued.record.as_record().len_bytes());
    let size = (FRAME_HEADER_BYTES + marks + size.sum::<usize>()).next_multiple_of(BLOCK_BYTES);
    if state.writer.room() < size as u64 {
        state.emergency = true;
        if state.writer.needs_snapshot(state.free.len(), 0) {
            return Ok(None);
        }
        return begin_segment(journal, state);
    }
    seal_records(journal, state, count, size)
}

/// Seals the first `count` queued records into a frame of at most `size` bytes. Returns `Ok(None)` while that range is being zeroed.
fn seal_records(journal: &Journal, state: &mut State, count: usize, size: usize) -> Result<Option<Write>, SealError> {
    let segment = state.segments.get_mut(&state.writer.generation());
    let segment = segment.expect("invariant: the open segment has its file");
    let end = journal.0.config.segment_bytes - state.writer.room() + size as u64;
    if state.zeroing.holds_up(&segment.file, end) {
        return Ok(None);
    }
    let file = Rc::clone(&segment.file);
    let mut bytes = file.blocks(size);
    let mut frame = FrameBuilder::new(&mut bytes);
    for queued in state.queue.iter().take(count) {
        let pushed = frame.push(&queued.record.as_record());
        pushed.expect("invariant: the buffer was made for these records");
    }
    // A commit mark must not precede the entry that it marks, so marks are added only if the frame takes the whole queue. Other replicas
    // can commit an entry before it is durable here.
    if count == state.queue.len() || active(Mutant::CommitMarkEarly) {
        for (shard, log_id) in state.committed.drain(..) {
            let pushed = frame.push(&Record::Committed { shard, log_id });
            pushed.expect("invariant: the buffer was made for these records");
        }
    }
    let placement = state.writer.seal(frame)?.placement;
    let sequence = placement.sequence;
    let offset = placement.offset;
    // The buffer has room for commit marks that may have been left out. The bytes after the frame belong to the next frame, which may be
    // written first, so they must not be overwritten.
    if !active(Mutant::FrameOverlong) {
        bytes.resize(placement.len as usize);
    }
    state.written_bytes += placement.len;
    state.zeroing.sealed(segment, offset, placement.len);
    if count == 0 {
        state.idle_after = sequence;
    }
    for _ in 0..count {
        let Some(Queued { record, waiting, .. }) = state.queue.pop_front() else {
            break;
        };
        if let Owned::Entry { shard, log_id, .. } = &record
            && let Some(log) = state.logs.get_mut(*shard)
        {
            log.sealed(*log_id, sequence);
            state.unsynced.push_back((sequence, *shard));
        }
        for waiting in waiting {
            if active(Mutant::AcknowledgedAtSeal) {
                waiting.done();
            } else {
                state.waiting.push_back((sequence, waiting));
            }
        }
    }
    Ok(Some(Write {
        file,
        offset,
        bytes,
        sequence,
    }))
}

/// Moves the records that may use the reserve to the front of the queue, and returns their number.
///
/// These are votes, purges with the truncations that they need, retirements of replicas, and entries without commands. A record overtakes
/// only records of its shard that it does not depend on.
fn bring_forward(state: &mut State) -> usize {
    let purged: BTreeSet<u32> = state
        .queue
        .iter()
        .filter(|queued| matches!(queued.record, Owned::Other(Record::Purge { .. })))
        .map(|queued| queued.record.as_record().shard())
        .collect();
    for shard in purged {
        condense(state, shard);
    }
    // For each shard, the lowest log index that a record which stays behind concerns. It is 0 if such a record starts or ends a replica.
    let mut in_front: BTreeMap<u32, u64> = BTreeMap::new();
    let mut forward = VecDeque::new();
    let mut rest = VecDeque::new();
    let mut has_passed = false;
    for queued in state.queue.drain(..) {
        let record = queued.record.as_record();
        let lowest = in_front.entry(record.shard()).or_insert(u64::MAX);
        let (passes, about) = match record {
            // A vote is independent of the log, but must not overtake the start or the end of its replica.
            Record::Vote { .. } => (*lowest > 0, u64::MAX),
            Record::Purge { up_to, .. } => (*lowest > up_to.index, up_to.index + 1),
            // A truncation applies to the entries before it, so it must not overtake any of them.
            Record::Truncate { after, .. } => {
                let end = after.map_or(0, |after| after.index + 1);
                (*lowest == u64::MAX, end.max(1))
            }
            // A new leader's first entry commits the entries before it. Without it, no snapshot could cover the oldest entries, and space
            // would never be freed.
            Record::Entry { kind, log_id, .. } => {
                let first = *lowest == u64::MAX && kind != EntryKind::Commands;
                (first, log_id.index.max(1))
            }
            // A commit mark follows its entry, and is in nobody's way.
            Record::Committed { .. } => (*lowest == u64::MAX, u64::MAX),
            // Retiring a replica frees all its space. It may go first if no other record of its log is queued before it.
            Record::Retire { .. } => (*lowest == u64::MAX, 0),
            _ => (false, 0),
        };
        has_passed = if queued.joined { has_passed } else { passes };
        if has_passed {
            forward.push_back(queued);
        } else {
            *lowest = (*lowest).min(about);
            rest.push_back(queued);
        }
    }
    let count = forward.len();
    forward.append(&mut rest);
    state.queue = forward;
    count
}

/// Rewrites a shard's queued log records so that its purge comes first, and drops the queued entries that the purge covers.
///
/// It does nothing if the purge can overtake those entries anyway, or if the queue starts or ends a replica of the shard.
fn condense(state: &mut State, shard: u32) {
    let Some(log) = state.logs.get(shard) else { return };
    let Some(purged) = log.purged.filter(|purged| log.first_unsealed() <= purged.index + 1) else {
        return;
    };
    let about = |queued: &Queued| queued.record.as_record().shard() == shard;
    let of_log = |queued: &Queued| {
        let record = queued.record.as_record();
        matches!(
            record,
            Record::Entry { .. } | Record::Truncate { .. } | Record::Purge { .. }
        )
    };
    let other = |queued: &Queued| !of_log(queued) && !matches!(queued.record, Owned::Other(Record::Vote { .. }));
    let Some(sealed) = state.writer.index().shard(shard) else {
        return;
    };
    // Joined records rewrite data that was already durable, and must stay together.
    if state
        .queue
        .iter()
        .any(|queued| about(queued) && (other(queued) || queued.joined))
    {
        return;
    }
    let mut waiting = Waiters::new();
    let mut queue = VecDeque::new();
    for mut queued in state.queue.drain(..) {
        if about(&queued) && of_log(&queued) {
            waiting.append(&mut queued.waiting);
        } else {
            queue.push_back(queued);
        }
    }
    let mut records = Vec::new();
    // Any sealed entries after the purged index have since been truncated, so the truncation must be recorded first.
    if sealed.last.is_some_and(|last| last.index >= purged.index) {
        let after = Some(purged);
        records.push(Owned::Other(Record::Truncate { shard, after }));
    }
    records.push(Owned::Other(Record::Purge { shard, up_to: purged }));
    records.extend(
        log.kept(purged.index + 1, u64::MAX)
            .map(|entry| record_of(shard, entry)),
    );
    let last = records.len() - 1;
    for (place, record) in records.into_iter().enumerate() {
        let waiting = if place == last {
            std::mem::take(&mut waiting)
        } else {
            Waiters::new()
        };
        let joined = false;
        queue.push_back(Queued {
            record,
            waiting,
            joined,
        });
    }
    state.queue = queue;
}

/// Opens the next segment, in a spare file or else in the file of the oldest segment that is no longer needed.
fn begin_segment(journal: &Journal, state: &mut State) -> Result<Option<Write>, SealError> {
    let opening_bytes = state.writer.opening_bytes();
    if let Some(segment) = state.free.last()
        && state.zeroing.holds_up(&segment.file, opening_bytes as u64)
    {
        return Ok(None);
    }
    let mut segment = if let Some(segment) = state.free.pop() {
        segment
    } else {
        let Some(dead) = state.writer.recyclable().next() else {
            return Ok(None);
        };
        pass(failpoints::SEGMENT_RECYCLED);
        state.writer.recycled(dead);
        let segment = state.segments.remove(&dead);
        segment.expect("invariant: every segment of the index has its file")
    };
    let mut nonce = [0; 8];
    journal.0.ambient.fill_random(&mut nonce);
    let mut bytes = segment.file.blocks(opening_bytes);
    bytes.fill(0);
    let opened = state.writer.open_segment(u64::from_le_bytes(nonce), &mut bytes)?;
    let sequence = opened.placement.sequence;
    let file = Rc::clone(&segment.file);
    state.zeroing.sealed(&mut segment, 0, bytes.len() as u64);
    state.segments.insert(state.writer.generation(), segment);
    if let Some(waker) = state.compaction.take() {
        waker.wake();
    }
    Ok(Some(Write {
        file,
        offset: 0,
        bytes,
        sequence,
    }))
}

/// Writes a frame durably. Then notifies the waiters of all frames that are durable with no gap before them.
async fn finish(journal: &Journal, write: Write) {
    let Write {
        file,
        offset,
        bytes,
        sequence,
    } = write;
    let written: fn() = if offset == 0 {
        || pass(failpoints::SEGMENT_OPENED)
    } else {
        || pass(failpoints::FRAME_WRITTEN)
    };
    let began = CoreInstant::precise().get();
    let len = bytes.len();
    let result = if active(Mutant::FrameUnsynced) {
        let result = file.write_at(offset, &bytes).await;
        written();
        result
    } else {
        file.write_blocks(offset, bytes, written).await
    };
    let took = CoreInstant::precise().get().saturating_duration_since(began);
    pass(failpoints::FRAME_SYNCED);
    let mut state = journal.0.state.borrow_mut();
    state.in_flight -= 1;
    state.slowest_write = state.slowest_write.max(took);
    state.sync_times.record(took, 1);
    state.write_times.record(began + took, took);
    state.sync_queue.record(began, took, len);
    state.slow_writes.record(began + took, took, len);
    if state.failure.is_some() {
        return;
    }
    if let Err(error) = result
        && !active(Mutant::FailedSyncIgnored)
    {
        return state.fail(&error.to_string());
    }
    state.writer.completed(sequence);
    let durable = state.writer.durable_up_to();
    state.note_durable(durable, began + took, journal.0.config.kept_bytes);
    // A callback only wakes its task.
    while state.waiting.front().is_some_and(|(first, _)| *first <= durable) {
        state
            .waiting
            .pop_front()
            .into_iter()
            .for_each(|(_, waiting)| waiting.done());
    }
    drop(state);
    pass(failpoints::FRAME_ACKNOWLEDGED);
}

/// Allocates segment files until the journal has enough.
pub(super) async fn grow(journal: &Journal) -> io::Result<()> {
    let next = || begin_growing(journal, &mut journal.0.state.borrow_mut());
    while let Some(name) = next() {
        allocate(journal, name).await?;
    }
    Ok(())
}

/// Returns the name of the file to [`allocate`] next, if the journal needs one and can create it.
fn begin_growing(journal: &Journal, state: &mut State) -> Option<String> {
    if state.growing || state.full || !journal.wants_file(state) {
        return None;
    }
    state.growing = true;
    state.next_file += 1;
    Some(segment_path(state.next_file - 1))
}

/// Makes a segment file. Frames go on into the open segment meanwhile.
async fn allocate(journal: &Journal, name: String) -> io::Result<()> {
    let Some(disk) = &journal.0.disk else { return Ok(()) };
    let made = async {
        let file = disk.open(&name, Open::CreateNew).await?;
        if let Err(error) = file.allocate(journal.0.config.segment_bytes).await {
            // Remove the file, which the next start would only find blank.
            let _ = disk.remove(&name).await;
            return Err(error);
        }
        file.sync_data().await?;
        pass(failpoints::SEGMENT_ALLOCATED);
        disk.sync_directory(DIRECTORY).await?;
        Ok(file)
    };
    let made = made.await;
    let mut state = journal.0.state.borrow_mut();
    state.growing = false;
    state.full = made.is_err();
    state.wake();
    let file = Rc::new(made?);
    state.grown_at = Some(journal.0.ambient.now());
    state.free.insert(0, Segment::blank(name, file));
    Ok(())
}
