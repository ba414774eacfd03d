//! The records of a [pre-copy](crate::Shard::precopy_begin), and the encoding of its removals.
//!
//! Removals travel among the entries, as an entry without a key and with version 0. Its value is a sequence of names, each a u64 hash of
//! the key and the u64 version, little-endian.

use generation_mutants::mutants::{Mutant, active};

use super::{Snapshot, SnapshotEntry};
use crate::arena::Ref;
use crate::codec::u64_at;
use crate::version::Version;

/// The length of one name.
pub(crate) const REMOVAL_BYTES: usize = 16;

/// The most that queued removals may take.
pub(crate) const MAX_REMOVAL_BYTES: u64 = 4 << 20;

/// The progress of a pre-copy. Entries count by their [cost](crate::Shard::cost).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrecopyStatus {
    /// All entries that it has sent, each as often as it was sent.
    pub total_sent_bytes: u64,
    /// The entries that have not been sent since they last changed.
    pub unsent_bytes: u64,
    /// The memory of the removals that wait for the next slice.
    pub removal_bytes: u64,
    /// Whether a [cut](crate::Shard::precopy_cut) would succeed after a rewind.
    pub may_cut: bool,
}

/// What a pre-copy knows beside the entries' parity.
#[derive(Debug, Default)]
pub(crate) struct Precopy {
    /// The number of sent entries in each page of the arena, by page number.
    sent: Vec<u16>,
    /// The cost of the sent entries.
    pub(crate) sent_bytes: u64,
    /// See [`PrecopyStatus::total_sent_bytes`].
    pub(crate) total_sent_bytes: u64,
    /// The lowest cell that this round may still send. Without it, an entry that changes all the time would be the only one sent.
    pub(crate) next_cell: Ref,
    /// The entry that is being sent in parts.
    partial: Option<Partial>,
    /// The page at which the search for entries to evict goes on, if unsent entries are evicted.
    pub(crate) shed_from: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Partial {
    /// It is unchanged, and in this cell.
    At(Ref),
    /// It has changed. Its removal has this name, and waits for its last part.
    Outdated(u64, Version),
}

impl Precopy {
    pub(crate) fn sent_in(&self, page: u32) -> u32 {
        self.sent.get(page as usize).map_or(0, |count| (*count).into())
    }

    /// Records that a sent entry has moved between these cells, which are in these pages.
    pub(crate) fn note_moved(&mut self, [from, to]: [Ref; 2], [from_page, to_page]: [u32; 2]) {
        *self.count_of(from_page) -= 1;
        *self.count_of(to_page) += 1;
        if self.partial == Some(Partial::At(from)) {
            self.partial = Some(Partial::At(to));
        }
    }

    pub(super) fn len_bytes(&self) -> u64 {
        size_of_val(&self.sent[..]) as u64
    }

    fn count_of(&mut self, page: u32) -> &mut u16 {
        let page = page as usize;
        if self.sent.len() <= page {
            self.sent.resize(page + 1, 0);
        }
        &mut self.sent[page]
    }
}

impl Snapshot {
    pub(crate) fn of_precopy() -> Self {
        Self {
            precopy: Some(Box::default()),
            ..Self::default()
        }
    }

    /// Moves the cursor back to the first cell.
    pub(crate) fn begin_round(&mut self) {
        self.page = 0;
        if let Some(precopy) = &mut self.precopy {
            precopy.next_cell = 0;
        }
    }

    /// Counts an entry that has just been visited or deferred.
    pub(crate) fn note_sent(&mut self, entry: Ref, page: u32, cost: u64) {
        let is_partial = !self.drained();
        let Some(precopy) = &mut self.precopy else { return };
        *precopy.count_of(page) += 1;
        precopy.next_cell = entry + 1;
        precopy.sent_bytes += cost;
        precopy.total_sent_bytes += cost;
        precopy.partial = is_partial.then_some(Partial::At(entry));
    }

    /// Queues the removal of a sent entry.
    pub(crate) fn note_unsent(&mut self, entry: Ref, page: u32, cost: u64, (hash, version): (u64, Version)) {
        let Some(precopy) = &mut self.precopy else { return };
        *precopy.count_of(page) -= 1;
        precopy.sent_bytes -= cost;
        if precopy.partial == Some(Partial::At(entry)) {
            precopy.partial = Some(Partial::Outdated(hash, version));
        } else {
            self.queue_removal(hash, version);
        }
    }

    /// Queues the removal of an entry that has changed while its parts were sent, after the last. Returns whether it did.
    pub(crate) fn release_removal(&mut self) -> bool {
        let is_drained = self.drained();
        let partial = self.precopy.as_mut().and_then(|it| it.partial.take_if(|_| is_drained));
        let Some(Partial::Outdated(hash, version)) = partial else {
            return false;
        };
        self.queue_removal(hash, version);
        true
    }

    fn queue_removal(&mut self, hash: u64, version: Version) {
        if !active(Mutant::RemovalNotSent) {
            self.removals.extend(hash.to_le_bytes());
            self.removals.extend(version.get().to_le_bytes());
        }
    }

    pub(crate) fn removal_bytes(&self) -> u64 {
        self.removals.len() as u64
    }

    /// Passes the queued removals to `visit`, and returns their length.
    pub(super) fn drain_removals(&mut self, visit: &mut impl FnMut(SnapshotEntry<'_>)) -> usize {
        let removals = std::mem::take(&mut self.removals);
        if !removals.is_empty() {
            visit(SnapshotEntry {
                database: 0,
                key: &[],
                value: &removals,
                part: None,
                version: Version::ABSENT,
                expires_at_ms: 0,
                is_pinned: false,
                recency: 0,
            });
        }
        removals.len()
    }

    /// Becomes an ordinary snapshot, whose scanner visits only `pages` if they are given.
    pub(crate) fn end_precopy(&mut self, pages: Option<Vec<u32>>) {
        (self.precopy, self.pages) = (None, pages);
        self.seek(0);
    }
}

impl SnapshotEntry<'_> {
    /// The names of the entries to remove, if this is a record of removals.
    pub(crate) fn removals(&self) -> Option<impl Iterator<Item = (u64, Version)>> {
        let (names, rest) = self.value.as_chunks::<REMOVAL_BYTES>();
        let names = names.iter().map(|name| (u64_at(name, 0), u64_at(name, 8).into()));
        (self.key.is_empty() && self.version.is_absent() && rest.is_empty()).then_some(names)
    }
}
