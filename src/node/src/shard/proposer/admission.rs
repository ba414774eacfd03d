//! Which writes a leader accepts while they arrive faster than its log commits them.
//!
//! The delay is that from a write's arrival to its commit, so it does not matter whether a CPU, a disk or a link is the limit. The
//! [`Window`] bounds what waits and what is in flight together. Entries are kept short on a slow path, because a write that waits can
//! still be refused, and one that is in an entry cannot.

use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, active};
use generation_proto::overload::{MIN_WINDOW_BYTES, Sample, Window};

use crate::shard::writer::{ENTRY_BYTES, Queueing};

/// The delay that load may add. Backpressure from snapshots adds less.
const TARGET: Duration = Duration::from_millis(250);

/// A commit that takes no more than this above the shortest says nothing about the path's rate.
const NOISE: Duration = Duration::from_millis(10);

/// No limit makes entries shorter than this.
const MIN_ENTRY_BYTES: usize = 2 * MIN_WINDOW_BYTES;

/// A write is short up to this length, which is that of the journal's smallest frame.
pub(crate) const BULK_BYTES: usize = 4 << 10;

/// An entry that has been committed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    pub(super) len_bytes: usize,
    pub(super) writes: usize,
    /// The bytes that were in flight when it was proposed.
    pub(super) ahead_bytes: usize,
    pub(super) queued: Queueing,
    pub(super) proposed: Instant,
}

/// The admission state of one shard.
#[derive(Debug, Default)]
pub(super) struct Admission {
    window: Window<Instant>,
    /// The shortest commit, and what a short entry takes at present: a long path or a slow disk is no overload.
    least: Option<Duration>,
    base: Duration,
    /// What the last commit took.
    pub(super) commit_time: Duration,
    /// What is committed in half of the target, if the last commit has shown that.
    entry_bytes: Option<usize>,
    /// The bytes of short writes that have been admitted beyond the limit since then, so that bulk writers do not starve them.
    short_bytes: usize,
    /// The limit has refused a write.
    has_refused: bool,
}

impl Admission {
    #[inline]
    pub(super) fn limit_bytes(&self) -> Option<usize> {
        self.window.limit_bytes().filter(|_| !active(Mutant::QueueDelayIgnored))
    }

    /// The length to which the next entry should be kept, if commits are slow.
    #[inline]
    pub(super) const fn entry_bytes(&self) -> Option<usize> {
        self.entry_bytes
    }

    #[inline]
    pub(super) fn observe(&mut self, now: Instant, commit: Commit) {
        let took = now.saturating_duration_since(commit.proposed);
        let least = *self.least.insert(self.least.map_or(took, |least| least.min(took)));
        if took < self.base || commit.writes <= 1 || commit.len_bytes < MIN_ENTRY_BYTES {
            self.base = took;
        }
        (self.commit_time, self.entry_bytes, self.short_bytes) = (took, None, 0);
        let delay = now.saturating_duration_since(commit.queued.since);
        if delay > NOISE || !self.window.is_idle() {
            self.adapt(now, &commit, delay, least);
            self.has_refused &= !self.window.is_idle();
        }
    }

    #[cold]
    fn adapt(&mut self, now: Instant, commit: &Commit, delay: Duration, least: Duration) {
        // Short entries also wait for those of other shards, so what they take counts only as far as the writers have time for it.
        let bearable = commit
            .queued
            .deadline
            .map_or(Duration::MAX, |deadline| (deadline - commit.queued.since) / 2);
        let target = (TARGET + 2 * self.base).min(bearable).max(TARGET + 2 * least);
        let excess = self.commit_time.saturating_sub(least);
        if excess > NOISE {
            let passed = (commit.ahead_bytes + commit.len_bytes) as u128;
            let bytes = passed * (target / 2).saturating_sub(least).as_nanos() / excess.as_nanos();
            self.entry_bytes = Some(bytes.clamp(MIN_ENTRY_BYTES as u128, ENTRY_BYTES as u128) as usize);
        }
        if self.window.limit_bytes().is_none() && delay <= target {
            // Unlike a sender, a shard can let a burst wait.
            self.window = Window::default();
        } else {
            let bytes = commit.len_bytes;
            let is_refused = false;
            self.window.observe(
                now,
                Sample {
                    bytes,
                    delay,
                    target,
                    is_refused,
                },
            );
        }
    }

    /// Whether a write of `len_bytes` may join so many bytes that are not committed.
    pub(super) fn admits(&mut self, now: Instant, len_bytes: usize, uncommitted_bytes: usize) -> bool {
        if uncommitted_bytes == 0 && !self.has_refused {
            // The queue was that of a burst, and has drained by itself.
            self.window = Window::default();
        }
        if self.window.admits(now, uncommitted_bytes) {
            return true;
        }
        let is_spared = len_bytes <= BULK_BYTES && self.short_bytes < BULK_BYTES;
        self.short_bytes += if is_spared { len_bytes } else { 0 };
        self.has_refused |= !is_spared;
        is_spared
    }
}
