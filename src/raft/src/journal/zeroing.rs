//! Writes zeros to new segment files ahead of the frames.
//!
//! A file system marks allocated blocks as unwritten, and the first durable write to one also commits the file system's own journal. That
//! is a second flush and three more blocks for each frame. Blocks that hold zeros cost what those of a recycled segment cost.
//!
//! # Invariants
//! - Zeros go only where nothing was written: at or behind [`Segment::unwritten_from`], which frames and pieces both advance.
//! - No frame is sealed that would overlap the piece under way. It waits for that one write, and never for the rest of the file.
//! - A write or sync that fails here fails the journal, because the error may have been that of a frame.

use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use generation_engine::journal::BLOCK_BYTES;
use generation_env::disk::File;
use generation_mutants::mutants::{Mutant, active};
use openraft_rt::AsyncRuntime as _;

use super::{Journal, Segment, State};
use crate::runtime::{CoreInstant, Runtime};

/// The longest write of zeros. Frames queue behind it in the device.
const PIECE_BYTES: u64 = 256 << 10;

/// A file is written in at least this many pieces.
const MIN_PIECES: u64 = 8;

/// The pause after a piece is this many times as long as its write, within these bounds. A journal that closes waits for it.
const PAUSE_PER_WRITE: u32 = 3;
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// The next file is begun when the open segment has less room than one part in this many.
const LEAD_PARTS: u64 = 4;

/// While frames are longer than this on average, writing their bytes twice would cost more than their second flushes.
const BULK_FRAME_BYTES: u64 = 64 << 10;

/// The average length of frames is that of about this many.
const AVERAGED_FRAMES: u64 = 16;

/// What the zeroing of one journal is doing.
#[derive(Debug, Default)]
pub(super) struct Zeroing {
    is_running: bool,
    under_way: Option<Piece>,
    /// A frame waits for the piece.
    is_awaited: bool,
    mean_frame_bytes: u64,
}

#[derive(Debug, Clone)]
struct Piece {
    file: Rc<File>,
    range: Range<u64>,
}

impl Zeroing {
    /// Whether its task may still touch a file.
    pub(super) const fn is_running(&self) -> bool {
        self.is_running
    }

    /// Whether a write that ends at `end` must wait for the piece under way. The flusher is then woken after it.
    pub(super) fn holds_up(&mut self, file: &Rc<File>, end: u64) -> bool {
        let overlaps = |piece: &Piece| Rc::ptr_eq(&piece.file, file) && piece.range.start < end;
        self.is_awaited = self.under_way.as_ref().is_some_and(overlaps);
        self.is_awaited
    }

    /// Notes that a frame of the segment has been sealed.
    pub(super) fn sealed(&mut self, segment: &mut Segment, offset: u64, len: u64) {
        if let Some(from) = &mut segment.unwritten_from
            && !active(Mutant::FrameZeroed)
        {
            *from = (*from).max(offset + len);
        }
        self.mean_frame_bytes = (self.mean_frame_bytes * (AVERAGED_FRAMES - 1) + len) / AVERAGED_FRAMES;
    }
}

/// Whether the caller is to start [`run`].
pub(super) fn begin(state: &mut State, segment_bytes: u64) -> bool {
    let begins = !state.zeroing.is_running && due(state, segment_bytes).is_some();
    state.zeroing.is_running |= begins;
    begins
}

/// Zeroes for as long as a file is due.
pub(super) async fn run(journal: Journal) {
    let result = zero_due_files(&journal).await;
    let state = &mut *journal.0.state.borrow_mut();
    state.zeroing.is_running = false;
    if let Err(error) = result
        && state.failure.is_none()
    {
        state.fail(&error.to_string());
    }
}

async fn zero_due_files(journal: &Journal) -> io::Result<()> {
    let segment_bytes = journal.0.config.segment_bytes;
    let next = || next_piece(&mut journal.0.state.borrow_mut(), segment_bytes);
    let zeros = vec![0; piece_bytes(segment_bytes) as usize];
    while let Some(Piece { file, range }) = next() {
        let began = CoreInstant::precise().get();
        let len = (range.end - range.start) as usize;
        let written = file.write_at(range.start, &zeros[..len]).await;
        {
            let state = &mut *journal.0.state.borrow_mut();
            state.zeroing.under_way = None;
            if std::mem::take(&mut state.zeroing.is_awaited) {
                state.wake();
            }
        }
        written?;
        let took = CoreInstant::precise().get().saturating_duration_since(began);
        if range.end == segment_bytes {
            // Otherwise a frame would pay for recording that the blocks are written.
            file.sync_data().await?;
        }
        drop(file);
        Runtime::sleep((took * PAUSE_PER_WRITE).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
    Ok(())
}

fn piece_bytes(segment_bytes: u64) -> u64 {
    PIECE_BYTES.min((segment_bytes / MIN_PIECES).next_multiple_of(BLOCK_BYTES as u64))
}

fn next_piece(state: &mut State, segment_bytes: u64) -> Option<Piece> {
    let segment = due(state, segment_bytes)?;
    let from = segment.unwritten_from.as_mut()?;
    let range = *from..segment_bytes.min(*from + piece_bytes(segment_bytes));
    *from = range.end;
    let file = Rc::clone(&segment.file);
    Some(state.zeroing.under_way.insert(Piece { file, range }).clone())
}

/// The open segment or, towards its end, the file that will follow it, if that has unwritten blocks and zeros would pay.
fn due(state: &mut State, segment_bytes: u64) -> Option<&mut Segment> {
    // What recovery found to be free is certain to stay so only once a header of this run is durable.
    let has_header = state.writer.durable_up_to() > state.recovered_up_to;
    if !has_header || state.stopped || state.failure.is_some() || state.zeroing.mean_frame_bytes > BULK_FRAME_BYTES {
        return None;
    }
    let is_near_end = state.writer.room() < segment_bytes / LEAD_PARTS;
    let open = state.segments.values_mut().next_back();
    let following = state.free.last_mut().filter(|_| is_near_end);
    open.into_iter()
        .chain(following)
        .find(|segment| segment.unwritten_from.is_some_and(|from| from < segment_bytes))
}
