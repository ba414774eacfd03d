//! How many segment files a journal may have, and which logs occupy them.
//!
//! [`JournalConfig::segments`](super::JournalConfig::segments) is the upper bound. Below it the limit follows what the owner asks for
//! with [`Journal::resize`] and what the disk can spare. A journal that is never resized keeps the upper bound.
//!
//! # Invariants
//! - Lowering the limit never fills the journal: two files beyond those in use remain, if the previous limit allowed them.
//! - Beyond the first [`MIN_SEGMENTS`], a file is allocated only when too few can be recycled.
//! - A file is removed only when it could have been recycled instead, so recovery never misses it.
//!
//! Not here: what size suits the data, and when snapshots are taken.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use super::{EMERGENCY_FILES, Journal, Segment, State, URGENT_FILL};
/// The limit is never lowered below this many segments. With fewer, a segment is too coarse a unit to stagger snapshots by.
const MIN_SEGMENTS: usize = 8;

/// Files that are kept ready before they are needed.
const AHEAD: usize = 2;

/// How the journal's space is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The age at which a log makes the journal refuse proposals.
    pub(crate) capacity_bytes: u64,
    /// The capacity that the journal is shrinking to; otherwise `capacity_bytes`.
    pub(crate) target_bytes: u64,
    /// The logs that keep a closed segment from being recycled, oldest first.
    pub(crate) holds: Vec<Hold>,
}

/// A shard's log, by its oldest live entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) shard: u32,
    /// Distance from the start of the segment with that entry to the head of the journal.
    pub(crate) age_bytes: u64,
    /// A purge up to this index releases that segment.
    pub(crate) up_to: u64,
}

/// The space for a log that is kept for a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeldSpace {
    /// Bytes that cannot be used again meanwhile, including those of other logs.
    pub(crate) held_bytes: u64,
    /// Bytes that can be written until the journal [needs a purge](Journal::needs_purge).
    pub(crate) left_bytes: u64,
}

impl Journal {
    /// Moves the limit towards `wanted_bytes`, as far as that leaves `reserve_bytes` of the disk free.
    pub(crate) fn resize(&self, wanted_bytes: u64, reserve_bytes: u64) {
        let segment_bytes = self.0.config.segment_bytes;
        let most = self.0.config.segments;
        let Some(disk) = self.0.disk.as_ref().filter(|_| most > MIN_SEGMENTS) else {
            return;
        };
        let bounded = |segments: u64| segments.clamp(MIN_SEGMENTS as u64, most as u64) as usize;
        let mut state = self.0.state.borrow_mut();
        let wanted = bounded(wanted_bytes.div_ceil(segment_bytes));
        // If the disk does not say, a failed allocation will.
        let available = disk.available_bytes().unwrap_or(u64::MAX);
        let own = (state.segments.len() + state.free.len()) as u64 * segment_bytes;
        let affordable = bounded(own.saturating_add(available).saturating_sub(reserve_bytes) / segment_bytes);
        let in_use = state.segments.len() - state.writer.recyclable().count();
        // Less data is no reason to slow writers down, so the limit stays well above what is in use. A shortage of disk space is.
        let by_data = wanted.max(state.limit.min(2 * in_use));
        let by_disk = affordable.max(state.limit.min(in_use + AHEAD));
        state.target = wanted.min(affordable);
        let limit = by_data.min(by_disk);
        if std::mem::replace(&mut state.limit, limit) != limit {
            state.wake();
        }
    }

    /// The current limit on the journal's files, in bytes. 0 in memory.
    pub fn limit_bytes(&self) -> u64 {
        let limit = self.0.state.borrow().limit as u64;
        u64::from(self.is_durable()) * limit * self.0.config.segment_bytes
    }

    /// Bytes of frames written since the start, padding included. Without a disk, bytes of commands.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.0.state.borrow().written_bytes
    }

    /// Completes when a segment has been opened since this call. For one caller at a time.
    pub(crate) fn next_segment(&self) -> impl Future<Output = ()> {
        let generation = self.0.state.borrow().writer.generation();
        poll_fn(move |context| {
            let mut state = self.0.state.borrow_mut();
            if state.writer.generation() != generation {
                return Poll::Ready(());
            }
            state.compaction = Some(context.waker().clone());
            Poll::Pending
        })
    }

    /// How the space is used. In memory nothing is retained.
    pub(crate) fn usage(&self) -> Usage {
        let state = self.0.state.borrow();
        let index = state.writer.index();
        let segment_bytes = self.0.config.segment_bytes;
        let dead = index.dead(state.writer.durable_up_to()).count();
        let live: Vec<u64> = index.segments().skip(dead).collect();
        let holds = index.shards().filter_map(|shard| {
            let (generation, up_to) = index.oldest_segment(shard.shard)?;
            let segments = live.len() - live.partition_point(|other| *other < generation);
            (segments > 1).then(|| Hold {
                shard: shard.shard,
                age_bytes: segments as u64 * segment_bytes - state.writer.room(),
                up_to,
            })
        });
        let mut holds: Vec<Hold> = holds.collect();
        holds.sort_by_key(|hold| std::cmp::Reverse(hold.age_bytes));
        // See `space`: the last file, and half of the one before it, take no proposals.
        let usable = |files: usize| (files as u64 * segment_bytes).saturating_sub(segment_bytes * 3 / 2);
        let files = live.len() + self.files_left(&state, dead);
        Usage {
            capacity_bytes: usable(files),
            target_bytes: usable(files.min(state.target)),
            holds,
        }
    }

    /// The space for keeping a shard's log behind `index`. `None`: that part does not keep the log's oldest segment from being recycled.
    pub(crate) fn space_behind(&self, shard: u32, index: u64) -> Option<HeldSpace> {
        let state = self.0.state.borrow();
        let (held_bytes, limit_bytes) = if self.is_durable() {
            let segments = state.writer.index();
            let segment_bytes = self.0.config.segment_bytes;
            let (oldest, _) = segments.oldest_segment(shard).filter(|(_, up_to)| index < *up_to)?;
            let held = segments.segments().filter(|generation| *generation >= oldest).count();
            // See `is_short`, which holds from the moment that the next of these files is opened.
            let files = self.files_left(&state, segments.segments().count());
            let usable = files.saturating_sub(state.files_in_good_time() / 2 + 1);
            (
                (held as u64 * segment_bytes).saturating_sub(state.writer.room()),
                usable as u64 * segment_bytes,
            )
        } else {
            #[expect(clippy::cast_sign_loss, reason = "both factors are positive")]
            let limit_bytes = (state.memory_limit as f32 * URGENT_FILL) as u64;
            (state.memory_bytes as u64, limit_bytes)
        };
        let left_bytes = limit_bytes.saturating_sub(held_bytes);
        Some(HeldSpace { held_bytes, left_bytes })
    }

    /// Whether another file should be allocated.
    pub(super) fn wants_file(&self, state: &State) -> bool {
        if state.emergency {
            // Emergencies before the last start have used their files up.
            let most = self.0.config.segments.max(state.found_files) + EMERGENCY_FILES;
            return state.free.len() < AHEAD && state.files() < most;
        }
        let recycles = if state.files() < MIN_SEGMENTS { 0 } else { AHEAD };
        state.files() < state.limit && state.free.len() + state.writer.recyclable().take(recycles).count() < AHEAD
    }

    /// Takes a file out of the journal, if it has more than its limit and can spare one. Pass it to [`Journal::remove_file`].
    pub(super) fn take_surplus(&self, state: &mut State) -> Option<Segment> {
        let is_at_bound = state.limit == self.0.config.segments;
        let kept = state.limit + if is_at_bound { EMERGENCY_FILES } else { 0 };
        // What recovery found to be free is certain to stay so only once a header of this run is durable.
        let has_header = state.writer.durable_up_to() > state.recovered_up_to;
        if state.files() <= kept || state.shrinking || state.emergency || !has_header {
            return None;
        }
        let needed = AHEAD + 1;
        if state.free.len() + state.writer.recyclable().take(needed + 1).count() <= needed {
            return None;
        }
        state.shrinking = true;
        let Some(dead) = state.writer.recyclable().next() else {
            return state.free.pop();
        };
        state.writer.recycled(dead);
        state.segments.remove(&dead)
    }

    /// Removes a surplus file. If a crash brings it back, recovery finds it free.
    pub(super) async fn remove_file(&self, Segment { name, file, .. }: Segment) {
        let Some(disk) = &self.0.disk else { return };
        let removed = async {
            // Space is freed gradually only if the file is not open.
            if let Some(file) = Rc::into_inner(file) {
                file.close().await?;
            }
            disk.remove(&name).await
        };
        if let Err(error) = removed.await {
            tracing::warn!(file = name, %error, "cannot remove an unused journal segment; it stays until the next start");
        }
        let mut state = self.0.state.borrow_mut();
        state.shrinking = false;
        state.wake();
    }
}
