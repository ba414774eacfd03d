//! A point-in-time image of a shard, taken in slices while it serves.
//!
//! Every entry carries a parity bit. Beginning a snapshot flips the store's parity: entries that differ from it belong to the
//! image and have not been taken yet; what is written from then on has the new parity and does not belong. The scanner walks the
//! pages in slices. Whoever is about to change, remove or move an entry that has not been taken copies it out first; the copies
//! are part of the image and come with the next slice. So nothing is forked, nothing stops, and no memory is taken but for
//! what changes between the beginning and the scanner's coming by.
//!
//! A large collection is not copied. The image shares its tree, and gives it in parts that follow one another.

pub(crate) mod record;

use std::collections::VecDeque;

use crate::collection::{Collection, Elements, Scrap};
use crate::mutants::{Mutant, active};
use crate::version::Version;

/// What a snapshot begins with: the replicated state that is not in entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotHead {
    /// The last log entry it contains.
    pub index: u64,
    /// Shard time at that entry.
    pub time_ms: u64,
    /// How many entries will come.
    pub records: u64,
    /// The sum of their costs.
    pub used_bytes: u64,
    /// [`crate::Shard::state_hash`] of the image.
    pub state_hash: u128,
    /// What a cut of the budget left behind.
    pub tolerated: Tolerated,
    /// Whether any entry is in a database other than 0.
    pub has_databases: bool,
    /// The databases' rules.
    pub rules: [crate::Rule; crate::DATABASES as usize],
    /// Which slots the shard has.
    pub ownership: crate::split::Ownership,
}

/// Bytes and records above the budget that a cut of it left behind. A function of the log, and so part of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tolerated {
    /// By [`crate::Shard::cost`].
    pub bytes: u64,
    /// Entries.
    pub records: u64,
}

/// One entry of a snapshot. Entries come in no particular order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotEntry<'a> {
    /// The database of the key.
    pub database: u8,
    /// The key.
    pub key: &'a [u8],
    /// The value, or a [run](crate::collection::element) of a collection's elements.
    pub value: &'a [u8],
    /// Which part of a collection it is; `None` for a string.
    pub part: Option<Part>,
    /// Where it was last written.
    pub version: Version,
    /// Unix milliseconds of shard time from which it is gone; 0 = never.
    pub expires_at_ms: u64,
    /// Whether it is never evicted.
    pub is_pinned: bool,
    /// How recently or often it was used, from 0 (cold) to [`SnapshotEntry::HOTTEST`], as this replica knows: a hint, not
    /// replicated state.
    pub recency: u8,
}

/// A part of a collection. All parts of one have the same key, version and expiry, and nothing comes between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// The collection's [kind](Elements::kind).
    pub kind: u8,
    /// No part comes before it.
    pub is_first: bool,
    /// None comes after it.
    pub is_last: bool,
}

impl Part {
    pub(crate) const fn whole(kind: u8) -> Self {
        Self {
            kind,
            is_first: true,
            is_last: true,
        }
    }
}

impl SnapshotEntry<'_> {
    /// The largest [`SnapshotEntry::recency`].
    pub const HOTTEST: u8 = 7;
}

/// A snapshot is being taken already, or one that was given up has not been walked to its end:
/// [`crate::Shard::snapshot_slice`] does that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot of this shard is in progress")]
pub struct SnapshotBusy;

/// An entry as it was when the snapshot began.
#[derive(Debug)]
struct Image {
    /// Key and value.
    bytes: Box<[u8]>,
    key_len: usize,
    part: Option<Part>,
    /// A large collection, and the rank of its next part.
    tree: Option<Box<(Collection, u64)>>,
    database: u8,
    version: Version,
    expires_at_ms: u64,
    is_pinned: bool,
    recency: u8,
}

/// Bytes of keys and values after which a slice ends: whoever writes them holds them, and a chunk of a file is not endless.
pub(crate) const SLICE_BYTES: usize = 1 << 20;

/// Bytes of a large collection that make a part, and that count as one entry of a slice.
const PART_BYTES: usize = 128 << 10;
const BYTES_PER_ENTRY: usize = 512;

/// A snapshot under way.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// Where the scanner goes on.
    pub(crate) page: u32,
    /// The image is not wanted any more: the walk goes on only to bring all entries to one parity.
    pub(crate) abandoned: bool,
    images: VecDeque<Image>,
    image_bytes: u64,
    /// How many images have a tree, and [`Scrap::shared_bytes`] when the first of them came.
    trees: usize,
    shared_bytes: u64,
}

impl Snapshot {
    /// Copies out an entry that is about to change.
    pub(crate) fn preserve(&mut self, entry: &SnapshotEntry<'_>, tree: Option<Elements<'_>>, scrap: &Scrap) {
        if !self.abandoned && !active(Mutant::ImageTorn) {
            self.defer(entry, tree, scrap);
        }
    }

    /// Keeps an entry for a later slice.
    pub(crate) fn defer(&mut self, entry: &SnapshotEntry<'_>, tree: Option<Elements<'_>>, scrap: &Scrap) {
        if self.trees == 0 {
            self.shared_bytes = scrap.shared_bytes;
        }
        self.trees += usize::from(tree.is_some());
        let bytes = [entry.key, entry.value].concat().into_boxed_slice();
        self.image_bytes += (bytes.len() + size_of::<Image>()) as u64;
        self.images.push_back(Image {
            bytes,
            key_len: entry.key.len(),
            part: entry.part,
            tree: tree.map(|tree| Box::new((tree.to_owned(), 0))),
            database: entry.database,
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
            is_pinned: entry.is_pinned,
            recency: entry.recency,
        });
    }

    /// Gives up the image.
    pub(crate) fn abandon(&mut self, scrap: &mut Scrap) {
        for tree in std::mem::take(&mut self.images)
            .into_iter()
            .filter_map(|image| image.tree)
        {
            tree.0.discard(scrap);
        }
        (self.abandoned, self.image_bytes, self.trees) = (true, 0, 0);
    }

    /// Visits up to `limit` of the copies, or [`SLICE_BYTES`]; returns how many, and how many bytes.
    pub(crate) fn drain(
        &mut self,
        limit: usize,
        scrap: &mut Scrap,
        visit: &mut impl FnMut(SnapshotEntry<'_>),
    ) -> (usize, usize) {
        let (mut taken, mut bytes, mut run) = (0, 0, Vec::new());
        while taken < limit
            && bytes < SLICE_BYTES
            && let Some(mut image) = self.images.pop_front()
        {
            let ((key, mut value), mut part) = (image.bytes.split_at(image.key_len), image.part);
            if let (Some((tree, rank)), Some(part)) = (image.tree.as_deref_mut(), &mut part) {
                part.is_first = *rank == 0;
                *rank = tree.elements().copy_from(*rank, PART_BYTES, &mut run);
                (part.is_last, value) = (*rank == tree.elements().size().count, &run);
            }
            taken += 1 + run.len() / BYTES_PER_ENTRY;
            bytes += key.len() + value.len();
            visit(SnapshotEntry {
                database: image.database,
                key,
                value,
                part,
                version: image.version,
                expires_at_ms: image.expires_at_ms,
                is_pinned: image.is_pinned,
                recency: image.recency,
            });
            run.clear();
            if part.is_some_and(|part| !part.is_last) {
                self.images.push_front(image);
                continue;
            }
            self.image_bytes -= (image.bytes.len() + size_of::<Image>()) as u64;
            if let Some(tree) = image.tree {
                // These nodes are the store's to keep, so they do not count as left to a clone.
                let shared_bytes = scrap.shared_bytes;
                tree.0.discard(scrap);
                (scrap.shared_bytes, self.trees) = (shared_bytes, self.trees - 1);
            }
        }
        (taken, bytes)
    }

    /// Whether no copies wait.
    pub(crate) fn drained(&self) -> bool {
        self.images.is_empty()
    }

    /// Memory held by copies, and by the nodes of trees that have changed.
    pub(crate) fn image_bytes(&self, scrap: &Scrap) -> u64 {
        self.image_bytes + u64::from(self.trees > 0) * (scrap.shared_bytes - self.shared_bytes)
    }
}
