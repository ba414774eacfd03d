//! A shard's log as its replica sees it: everything it has asked for, durable or not, with the newest entries in memory.

use std::collections::VecDeque;
use std::time::Instant;

use generation_engine::journal::{EntryKind, LogId as DiskLogId, Record, ShardState, Vote as DiskVote};

use super::Owned;
use super::outline::Outline;
use crate::membership;
use crate::types::{Commands, Entry, Payload, from_journal, to_journal};

/// What an entry takes in memory beside its payload, in bytes, roughly.
const ENTRY_BYTES: usize = 96;

/// How exactly it is known how much of the log a purge removes, in bytes.
const MARK_BYTES: u64 = 64 << 10;

/// Unused places for entries that a log may always keep.
const SPARE_PLACES: usize = 256;

/// Writes of a log whose times are remembered.
const SYNCS: usize = 8;

/// The sequence of what is in no frame yet.
const UNSEALED: u64 = u64::MAX;

/// The latest term that anything was promised in, and whom the first promise in it was made to.
pub(super) type FirstVote = Option<(u64, Option<u64>)>;

/// An entry in memory.
#[derive(Debug)]
struct Kept {
    entry: Entry,
    /// The frame that holds it.
    sequence: u64,
}

/// One shard's log.
#[derive(Debug)]
pub(super) struct ShardLog {
    pub(super) replica: u64,
    pub(super) vote: Option<DiskVote>,
    /// After a start: to nobody any more, because the one that is known need not have been the first.
    pub(super) first_vote: FirstVote,
    pub(super) committed: Option<DiskLogId>,
    pub(super) purged: Option<DiskLogId>,
    pub(super) last: Option<DiskLogId>,
    /// Index of the first entry there is, in memory or on disk. Above `last` if there is none.
    pub(super) first: u64,
    /// The newest entries, without a hole, up to `last`.
    kept: VecDeque<Kept>,
    kept_bytes: usize,
    outline: Outline,
    /// Bytes appended here in all, and up to the last purge.
    appended: u64,
    purged_bytes: u64,
    /// Indexes, and what had been appended up to them.
    marks: VecDeque<(u64, u64)>,
    /// Indexes, and when the log became durable up to them.
    syncs: VecDeque<(u64, Instant)>,
}

impl ShardLog {
    pub(super) fn new(replica: u64) -> Self {
        Self {
            replica,
            vote: None,
            first_vote: None,
            committed: None,
            purged: None,
            last: None,
            first: 0,
            kept: VecDeque::new(),
            kept_bytes: 0,
            outline: Outline::default(),
            appended: 0,
            purged_bytes: 0,
            marks: VecDeque::new(),
            syncs: VecDeque::new(),
        }
    }

    /// Takes in a promise.
    pub(super) fn promise(&mut self, vote: DiskVote) {
        self.vote = Some(vote);
        if self.first_vote.is_none_or(|(term, _)| term < vote.term) {
            self.first_vote = Some((vote.term, Some(vote.leader)));
        }
    }

    /// Whether the first promise in a term was made to this candidate.
    pub(super) fn promised_first(&self, term: u64, candidate: u64) -> bool {
        self.first_vote == Some((term, Some(candidate)))
    }

    pub(super) const fn appended_bytes(&self) -> u64 {
        self.appended
    }

    /// Bytes appended up to the entry at `index` or the last purge, whichever is later, give or take [`MARK_BYTES`].
    pub(super) fn bytes_up_to(&self, index: u64) -> u64 {
        if self.last.is_none_or(|last| last.index <= index) {
            return self.appended;
        }
        let before = self.marks.partition_point(|&(marked, _)| marked <= index);
        before
            .checked_sub(1)
            .map_or(self.purged_bytes, |last| self.marks[last].1)
    }

    /// With the state that recovery found, and the entries put in meanwhile.
    pub(super) fn recovered(mut self, state: &ShardState) -> Self {
        self.replica = state.replica;
        self.vote = state.vote;
        self.first_vote = state.vote.map(|vote| (vote.term, None));
        self.committed = state.committed;
        self.purged = state.purged;
        self.last = state.last;
        self.first = state.first;
        self
    }

    /// Index of the first entry in memory; above `last` if there is none.
    pub(super) fn first_kept(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1) - self.kept.len() as u64
    }

    /// Puts an entry at the end.
    pub(super) fn append(&mut self, entry: Entry) {
        let bytes = bytes_of(&entry);
        self.extend(&entry, bytes);
        self.kept_bytes += bytes;
        let sequence = UNSEALED;
        self.kept.push_back(Kept { entry, sequence });
    }

    /// Puts an entry that recovery has found at the end. It stays on the disk. `None`: see [`from_record`].
    pub(super) fn append_recovered(&mut self, log_id: DiskLogId, kind: EntryKind, payload: &[u8]) -> Option<()> {
        debug_assert!(self.kept.is_empty(), "the entries in memory are the newest");
        let is_commands = kind == EntryKind::Commands;
        let entry = from_record(log_id, kind, if is_commands { &[] } else { payload })?;
        self.extend(&entry, ENTRY_BYTES + payload.len());
        Some(())
    }

    #[inline]
    fn extend(&mut self, entry: &Entry, bytes: usize) {
        let log_id = to_journal(&entry.log_id);
        if self.last.is_none() {
            self.first = log_id.index;
        }
        self.last = Some(log_id);
        self.outline.push(entry);
        self.appended += bytes as u64;
        let marked = self.marks.back().map_or(self.purged_bytes, |&(_, appended)| appended);
        if self.appended - marked >= MARK_BYTES {
            self.marks.push_back((log_id.index, self.appended));
        }
    }

    /// The entry at `index` without its commands, if the log has it.
    pub(super) fn outlined(&self, index: u64) -> Option<Entry> {
        let has_it = self.last.is_some_and(|last| (self.first..=last.index).contains(&index));
        has_it.then(|| self.outline.entry(index))?
    }

    /// Whether it has this very entry.
    pub(super) fn contains(&self, log_id: DiskLogId) -> bool {
        let entry = self.outlined(log_id.index);
        entry.is_some_and(|entry| to_journal(&entry.log_id) == log_id)
    }

    /// Notes which frame an entry went into.
    pub(super) fn sealed(&mut self, log_id: DiskLogId, sequence: u64) {
        let place = log_id.index.checked_sub(self.first_kept());
        let kept = place.and_then(|place| self.kept.get_mut(place as usize));
        // What was truncated or purged meanwhile is not there, or another entry is.
        if let Some(kept) = kept.filter(|kept| to_journal(&kept.entry.log_id) == log_id) {
            kept.sequence = sequence;
        }
    }

    /// Index of the first entry that is in no frame yet; one past the last if all are.
    pub(super) fn first_unsealed(&self) -> u64 {
        let sealed = self.kept.partition_point(|kept| kept.sequence != UNSEALED);
        self.first_kept() + sealed as u64
    }

    /// Takes in all there is, which is to go into another frame.
    pub(super) fn write_again(&mut self, entries: Vec<Entry>) {
        self.kept_bytes = entries.iter().map(bytes_of).sum();
        let again = entries.into_iter().map(|entry| Kept {
            entry,
            sequence: UNSEALED,
        });
        self.kept = again.collect();
    }

    /// Notes that the frames up to `sequence` have become durable.
    pub(super) fn note_durable(&mut self, sequence: u64, now: Instant) {
        let noted = self.syncs.back().map(|&(index, _)| index);
        if noted == self.last.map(|last| last.index) {
            return;
        }
        let pending = self.kept.iter().rev().take_while(|kept| kept.sequence > sequence);
        let last = self
            .last
            .and_then(|last| last.index.checked_sub(pending.count() as u64));
        if let Some(last) = last.filter(|last| Some(*last) > noted) {
            if self.syncs.len() == SYNCS {
                self.syncs.pop_front();
            }
            self.syncs.push_back((last, now));
        }
    }

    /// When a recent entry, or else the last, became durable.
    pub(super) fn durable_at(&self, index: Option<u64>) -> Option<Instant> {
        let index = index.or(self.last.map(|last| last.index))?;
        self.syncs.iter().find(|(last, _)| *last >= index).map(|&(_, at)| at)
    }

    /// Forgets the oldest entries beyond `limit` bytes, as far as they are durable.
    pub(super) fn shrink(&mut self, limit: usize, durable_up_to: u64) {
        while self.kept_bytes > limit
            && let Some(front) = self.kept.front()
            && front.sequence <= durable_up_to
        {
            self.kept_bytes -= bytes_of(&front.entry);
            self.kept.pop_front();
        }
    }

    /// Forgets the entries up to `index`, as far as they are durable.
    pub(super) fn release(&mut self, index: u64, durable_up_to: u64) {
        while let Some(front) = self.kept.front()
            && front.entry.log_id.index <= index
            && front.sequence <= durable_up_to
        {
            self.kept_bytes -= bytes_of(&front.entry);
            self.kept.pop_front();
        }
        self.fit();
    }

    /// Gives back the places of entries that have gone, if they are many.
    fn fit(&mut self) {
        if self.kept.capacity() > 4 * self.kept.len() + SPARE_PLACES {
            self.kept.shrink_to(2 * self.kept.len());
        }
    }

    pub(super) const fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// Removes what comes after `after`.
    pub(super) fn truncate(&mut self, after: Option<DiskLogId>) {
        let end = after.map_or(0, |after| after.index + 1);
        while let Some(back) = self.kept.back()
            && back.entry.log_id.index >= end
        {
            self.kept_bytes -= bytes_of(&back.entry);
            self.kept.pop_back();
        }
        while self.marks.back().is_some_and(|&(index, _)| index >= end) {
            self.marks.pop_back();
        }
        self.syncs.retain(|&(index, _)| index < end);
        self.outline.truncate(end);
        self.last = after;
    }

    /// Removes what comes up to `up_to`, which may lie behind the end.
    pub(super) fn purge(&mut self, up_to: DiskLogId) {
        if self.purged.is_some_and(|purged| purged.index >= up_to.index) {
            return;
        }
        while let Some(front) = self.kept.front()
            && front.entry.log_id.index <= up_to.index
        {
            self.kept_bytes -= bytes_of(&front.entry);
            self.kept.pop_front();
        }
        while let Some(&(index, appended)) = self.marks.front()
            && index <= up_to.index
        {
            self.purged_bytes = appended;
            self.marks.pop_front();
        }
        if self.last.is_none_or(|last| last.index <= up_to.index) {
            self.purged_bytes = self.appended;
        }
        self.fit();
        self.purged = Some(up_to);
        self.first = up_to.index + 1;
        self.outline.purge(self.first);
        if self.last.is_none_or(|last| last.index < up_to.index) {
            self.last = Some(up_to);
        }
    }

    /// The entries in memory of `range`, in order, until `take` has had enough.
    pub(super) fn kept(&self, start: u64, end: u64) -> impl Iterator<Item = &Entry> {
        let skip = start.saturating_sub(self.first_kept()) as usize;
        let entries = self.kept.iter().skip(skip).map(|kept| &kept.entry);
        entries.take_while(move |entry| entry.log_id.index < end)
    }
}

/// What an entry takes in memory, in bytes, roughly.
pub(super) fn bytes_of(entry: &Entry) -> usize {
    ENTRY_BYTES
        + match &entry.payload {
            Payload::Normal(commands) => commands.0.len(),
            Payload::Blank | Payload::Membership(_) => 0,
        }
}

/// Whether a record is what clients write: it waits where room is short.
pub(super) fn is_commands(record: &Record<'_>) -> bool {
    matches!(
        record,
        Record::Entry {
            kind: EntryKind::Commands,
            ..
        }
    )
}

/// An entry as the journal keeps it.
pub(super) fn to_record(entry: &Entry) -> (EntryKind, bytes::Bytes) {
    match &entry.payload {
        Payload::Blank => (EntryKind::Blank, bytes::Bytes::new()),
        Payload::Normal(Commands(bytes)) => (EntryKind::Commands, bytes.clone()),
        Payload::Membership(members) => (EntryKind::Membership, membership::encode(members).into()),
    }
}

/// The record of an entry of a shard.
pub(super) fn record_of(shard: u32, entry: &Entry) -> Owned {
    let (kind, payload) = to_record(entry);
    Owned::Entry {
        shard,
        log_id: to_journal(&entry.log_id),
        kind,
        payload,
    }
}

/// The reverse. `None`: a membership that cannot be read, which no checksum let through unless a newer release wrote it.
pub(super) fn from_record(log_id: DiskLogId, kind: EntryKind, payload: &[u8]) -> Option<Entry> {
    let payload = match kind {
        EntryKind::Blank => Payload::Blank,
        EntryKind::Commands => Payload::Normal(Commands(bytes::Bytes::copy_from_slice(payload))),
        EntryKind::Membership => Payload::Membership(membership::decode(payload)?),
    };
    let log_id = from_journal(log_id);
    Some(Entry { log_id, payload })
}
