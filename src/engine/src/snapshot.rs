//! A point-in-time image of a shard, taken in slices while it serves.
//!
//! Every entry carries a parity bit. Beginning a snapshot flips the store's parity: entries that differ from it belong to the
//! image and have not been taken yet; what is written from then on has the new parity and does not belong. The scanner walks the
//! pages in slices. Whoever is about to change, remove or move an entry that has not been taken copies it out first; the copies
//! are part of the image and come with the next slice. So nothing is forked, nothing stops, and no memory is taken but for
//! what changes between the beginning and the scanner's coming by.
//!
//! A large collection is not copied. The image shares its tree, and gives it in parts that follow one another. It shares the
//! pages of a long string likewise.

pub(crate) mod fragments;
pub(crate) mod precopy;
pub(crate) mod record;

use std::collections::VecDeque;

use generation_mutants::mutants::{Mutant, active};

use self::precopy::Precopy;
use crate::collection::pages::{Pages, StringLoader};
use crate::collection::{Collection, Elements, STRING, Scrap};
use crate::config::MAX_VALUE_BYTES;
use crate::version::Version;

/// What a snapshot begins with: the replicated state that is not in entries.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    /// The catalog.
    pub catalog: crate::Catalog,
    /// The moves of keys from and to other shards.
    pub moves: crate::Moves,
    /// The entries that get a grace after an outage.
    pub registrations: crate::Registrations,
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
    /// Which part of a collection or of a [long string](STRING) it is; `None` for any other string.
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

impl SnapshotEntry<'_> {
    /// Whether it is unpinned, has an expiry, or belongs to a collection.
    pub(crate) fn has_possible_pin(&self) -> bool {
        !self.is_pinned || self.expires_at_ms != 0 || self.part.is_some_and(|part| part.kind != STRING)
    }
}

/// A part of a collection. All parts of one have the same key, version and expiry, and nothing comes between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// The collection's [kind](Elements::kind), or [`STRING`].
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

    /// Whether an entry with such a part may come next, while a collection or a string may be unfinished.
    #[inline]
    pub(crate) fn may_follow(part: Option<Self>, has_collection: bool, string: &StringLoader) -> bool {
        let continued = part.filter(|part| !part.is_first).map(|part| part.kind == STRING);
        (has_collection, string.has_begun()) == (continued == Some(false), continued == Some(true))
    }

    /// Appends the part of a long string that begins at an offset. Returns what its entry says of it, and the next offset.
    pub(crate) fn of_string(pages: &Pages, offset: usize, out: &mut Vec<u8>) -> (Option<Self>, usize) {
        let end = match pages.len() {
            len @ ..=MAX_VALUE_BYTES => len,
            len => len.min(offset + PART_BYTES),
        };
        pages.text().read(offset..end, out);
        let part = Self {
            kind: STRING,
            is_first: offset == 0,
            is_last: end == pages.len(),
        };
        ((!pages.is_hashed_whole()).then_some(part), end)
    }
}

impl SnapshotEntry<'_> {
    /// The largest [`SnapshotEntry::recency`].
    pub const HOTTEST: u8 = 7;

    /// The same for a reader that computes no digest: a long string that is whole is like any other.
    #[must_use]
    pub fn plain(self) -> Self {
        let part = self.part.filter(|part| *part != Part::whole(STRING));
        Self { part, ..self }
    }
}

/// A snapshot is being taken already, or one that was given up has not been walked to its end:
/// [`crate::Shard::snapshot_slice`] does that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot of this shard is in progress")]
pub struct SnapshotBusy;

/// What an image shares with the store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shared<'a> {
    Tree(Elements<'a>),
    String(&'a Pages),
}

/// An entry as it was when the snapshot began.
#[derive(Debug)]
struct Image {
    /// Key and value.
    bytes: Box<[u8]>,
    key_len: usize,
    part: Option<Part>,
    /// A large collection, and the rank of its next part.
    tree: Option<Box<(Collection, u64)>>,
    /// A long string, and the offset of its next part.
    string: Option<Box<(Pages, usize)>>,
    database: u8,
    version: Version,
    expires_at_ms: u64,
    is_pinned: bool,
    recency: u8,
}

impl Image {
    /// Whether it counts only for what changes leave to it: a tree, or a string that is longer than a slice.
    fn is_large(&self) -> bool {
        self.tree.is_some() || self.string.as_ref().is_some_and(|string| string.0.len() > SLICE_BYTES)
    }

    /// What it counts for in any case.
    fn len_bytes(&self) -> u64 {
        let string = self.string.as_ref().filter(|_| !self.is_large());
        (self.bytes.len() + size_of::<Self>() + string.map_or(0, |string| string.0.len())) as u64
    }

    /// Frees it. What it shares is the store's to keep, and does not count as left to a clone.
    fn free(self, scrap: &mut Scrap) {
        if let Some(tree) = self.tree.and_then(|tree| tree.0.into_tree(scrap)) {
            scrap.free_later(tree);
        }
        if let Some(string) = self.string {
            let len_bytes = string.0.len() as u64;
            string.0.free(len_bytes, scrap);
        }
    }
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
    /// The only pages that it has to visit, in ascending order, if they are known.
    pages: Option<Vec<u32>>,
    /// Set while this is a pre-copy.
    pub(crate) precopy: Option<Box<Precopy>>,
    /// The encoded removals of a pre-copy, which precede all other entries.
    removals: Vec<u8>,
    /// The image is not wanted any more: the walk goes on only to bring all entries to one parity.
    pub(crate) abandoned: bool,
    images: VecDeque<Image>,
    image_bytes: u64,
    /// How many images are large, and [`Scrap::shared_bytes`] when the first of them came.
    trees: usize,
    shared_bytes: u64,
}

impl Snapshot {
    /// Moves the scanner to the first page from `page` on that it has to visit.
    pub(crate) fn seek(&mut self, page: u32) {
        let next = |pages: &Vec<u32>| pages.get(pages.partition_point(|other| *other < page)).copied();
        self.page = self.pages.as_ref().map_or(Some(page), next).unwrap_or(u32::MAX);
    }

    /// Copies out an entry that is about to change.
    pub(crate) fn preserve(&mut self, entry: &SnapshotEntry<'_>, shared: Option<Shared<'_>>, scrap: &Scrap) {
        if !self.abandoned && !active(Mutant::ImageTorn) {
            self.defer(entry, shared, scrap);
        }
    }

    /// Keeps an entry for a later slice.
    pub(crate) fn defer(&mut self, entry: &SnapshotEntry<'_>, shared: Option<Shared<'_>>, scrap: &Scrap) {
        if self.trees == 0 {
            self.shared_bytes = scrap.shared_bytes;
        }
        let (tree, string) = match shared {
            None => (None, None),
            Some(Shared::Tree(tree)) => (Some(Box::new((tree.to_owned(), 0))), None),
            Some(Shared::String(pages)) => (None, Some(Box::new((pages.clone(), 0)))),
        };
        let image = Image {
            bytes: [entry.key, entry.value].concat().into_boxed_slice(),
            key_len: entry.key.len(),
            part: entry.part,
            tree,
            string,
            database: entry.database,
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
            is_pinned: entry.is_pinned,
            recency: entry.recency,
        };
        self.trees += usize::from(image.is_large());
        self.image_bytes += image.len_bytes();
        self.images.push_back(image);
    }

    /// Gives up the image.
    pub(crate) fn abandon(&mut self, scrap: &mut Scrap) {
        for image in std::mem::take(&mut self.images) {
            image.free(scrap);
        }
        (self.abandoned, self.image_bytes, self.trees) = (true, 0, 0);
        self.removals = Vec::new();
    }

    /// Visits up to `limit` of the copies, or [`SLICE_BYTES`]; returns how many, and how many bytes.
    pub(crate) fn drain(
        &mut self,
        limit: usize,
        scrap: &mut Scrap,
        visit: &mut impl FnMut(SnapshotEntry<'_>),
    ) -> (usize, usize) {
        let mut taken = 0;
        let mut bytes = self.drain_removals(visit);
        let mut run = Vec::new();
        while taken < limit
            && bytes < SLICE_BYTES
            && let Some(mut image) = self.images.pop_front()
        {
            let (key, mut value) = image.bytes.split_at(image.key_len);
            let mut part = image.part;
            if let (Some((tree, rank)), Some(part)) = (image.tree.as_deref_mut(), &mut part) {
                (*part, *rank) = Part::of_collection(tree.elements(), *rank, PART_BYTES, &mut run);
                value = &run;
            } else if let Some((pages, offset)) = image.string.as_deref_mut() {
                (part, *offset) = Part::of_string(pages, *offset, &mut run);
                value = &run;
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
            self.image_bytes -= image.len_bytes();
            self.trees -= usize::from(image.is_large());
            image.free(scrap);
        }
        (taken, bytes)
    }

    /// Whether no copies wait.
    pub(crate) fn drained(&self) -> bool {
        self.images.is_empty()
    }

    /// Memory held by copies, by the nodes of trees that have changed, and by a pre-copy.
    pub(crate) fn image_bytes(&self, scrap: &Scrap) -> u64 {
        let precopy_bytes = self.removal_bytes() + self.precopy.as_deref().map_or(0, Precopy::len_bytes);
        self.image_bytes + precopy_bytes + u64::from(self.trees > 0) * (scrap.shared_bytes - self.shared_bytes)
    }
}
