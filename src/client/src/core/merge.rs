//! Merges the shards' pages of a range of keys into one ordered listing.
//!
//! A driver takes entries with [`Merge::pop`]. When there is none and the merge is not done, it sends [`Merge::requests`], and passes each
//! reply to [`Merge::accept`] with a map that is at least as new as the reply. The Rust client, the HTTP API and the simulator are drivers.
//!
//! Invariants:
//! - An entry is released only once every shard has been listed up to its key. So keys come strictly in order, and a key that exists
//!   throughout comes exactly once.
//! - A shard that has given keys away answers only with a map that shows the child. The child is listed from the last released position,
//!   before anything more is released. A key that both report is released once.
//! - The pages of one round share the bytes that the driver allows. A page is at most twice its part plus two keys, because longer values
//!   are left out. A shard is asked again only when it has less than half a page left.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use generation_proto::collection::Kind;
use generation_proto::range::{Range, RangeEntry, RangePage, common_prefix, end_of_prefix};
use generation_proto::reply::ReplyError;
use generation_proto::slot::{has_tag, slot_of};
use generation_proto::{Map, Operation};

/// The most bytes that one shard is asked for.
const PAGE_BYTES: usize = 256 << 10;

/// The most entries that one shard is asked for.
const PAGE_ENTRIES: u64 = 4096;

/// The fewest entries that one shard is asked for, unless fewer are wanted in all.
const MIN_PAGE_ENTRIES: u64 = 16;

/// The keys to list. An empty prefix or bound restricts nothing, and none is longer than a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    /// Only keys that begin with it.
    pub prefix: Vec<u8>,
    /// Only this key and greater ones.
    pub start: Vec<u8>,
    /// Only smaller keys.
    pub end: Vec<u8>,
    /// Only the keys that follow this one in the listing's direction.
    pub after: Vec<u8>,
    /// Whether the greatest key comes first.
    pub is_descending: bool,
    /// Whether strings come with their values.
    pub has_values: bool,
}

/// The keys from `start` to before `end`, which is empty if there is no end.
#[derive(Debug, Clone)]
struct Bounds {
    start: Vec<u8>,
    end: Vec<u8>,
}

impl Bounds {
    fn within(mut self, start: &[u8], end: &[u8]) -> Self {
        if start > &self.start[..] {
            self.start = start.to_vec();
        }
        if !end.is_empty() && (self.end.is_empty() || end < &self.end[..]) {
            self.end = end.to_vec();
        }
        self
    }

    fn after(self, key: &[u8], is_descending: bool) -> Self {
        match key {
            [] => self,
            _ if is_descending => self.within(&[], key),
            _ => self.within(&[key, &[0]].concat(), &[]),
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }
}

/// The request for one shard's next page.
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// The shard to send it to.
    pub shard: u16,
    limit: u32,
    max_bytes: u32,
    has_values: bool,
    is_descending: bool,
    bounds: Bounds,
}

impl PageRequest {
    /// The operation to send.
    pub fn operation(&self) -> Operation<'_> {
        Operation::Range(Range {
            shard: self.shard,
            limit: self.limit,
            max_bytes: self.max_bytes,
            has_values: self.has_values,
            is_descending: self.is_descending,
            start: &self.bounds.start,
            end: &self.bounds.end,
        })
    }
}

/// An entry of the listing. Its key and value are parts of their page's buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed<M> {
    /// The key.
    pub key: Bytes,
    /// The value of a string, if it was asked for. The driver reads one that was too long for its page.
    pub value: Option<Bytes>,
    /// The kind of a collection; `None` for a string.
    pub kind: Option<Kind>,
    /// The length of the value, or the bytes of a collection's elements.
    pub len_bytes: u32,
    /// The entry's version.
    pub version: u64,
    /// When it expires, in milliseconds since the Unix epoch; `None`: never.
    pub expires_at_ms: Option<u64>,
    /// The driver's description of the reply that had the entry.
    pub meta: M,
}

impl<M> Listed<M> {
    fn page_bytes(&self) -> usize {
        RangeEntry::OVERHEAD + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// How far keys have been listed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Position {
    Start,
    Through(Bytes),
    End,
}

impl Position {
    fn compare(&self, other: &Self, is_descending: bool) -> Ordering {
        match (self, other) {
            (Self::Through(key), Self::Through(other)) => compare(key, other, is_descending),
            (Self::Start, Self::Start) | (Self::End, Self::End) => Ordering::Equal,
            (Self::Start, _) | (_, Self::End) => Ordering::Less,
            (Self::End, _) | (_, Self::Start) => Ordering::Greater,
        }
    }

    fn covers(&self, key: &[u8], is_descending: bool) -> bool {
        match self {
            Self::Start => false,
            Self::Through(last) => compare(key, last, is_descending).is_le(),
            Self::End => true,
        }
    }
}

fn compare(key: &[u8], other: &[u8], is_descending: bool) -> Ordering {
    if is_descending { other.cmp(key) } else { key.cmp(other) }
}

/// One shard's part of the listing.
#[derive(Debug)]
struct Source<M> {
    position: Position,
    /// The entries that wait for other shards.
    entries: VecDeque<Listed<M>>,
    /// The limit of its last page; 0 before the first.
    limit: u32,
}

impl<M> Source<M> {
    fn needs_page(&self, max_bytes: usize) -> bool {
        self.position != Position::End
            && self.entries.len() <= self.limit as usize / 2
            && self.entries.iter().map(Listed::page_bytes).sum::<usize>() <= max_bytes / 2
    }
}

/// An ordered listing in progress. `M` describes a reply, and is copied to each of its entries.
#[derive(Debug)]
pub struct Merge<M> {
    bounds: Bounds,
    has_values: bool,
    is_descending: bool,
    sources: BTreeMap<u16, Source<M>>,
    /// All entries up to here are in `released`, or were taken.
    position: Position,
    released: VecDeque<Listed<M>>,
    cursor: Bytes,
}

impl<M: Clone> Merge<M> {
    /// Begins a listing. `home` is the slot of the database, if that is believed to be unsharded.
    pub fn new(selection: &Selection, map: &Map, home: Option<u16>) -> Self {
        let of_prefix = Bounds {
            start: selection.prefix.clone(),
            end: end_of_prefix(&selection.prefix),
        };
        let bounds = of_prefix
            .within(&selection.start, &selection.end)
            .after(&selection.after, selection.is_descending);
        let mut merge = Self {
            position: if bounds.is_empty() {
                Position::End
            } else {
                Position::Start
            },
            bounds,
            has_values: selection.has_values,
            is_descending: selection.is_descending,
            sources: BTreeMap::new(),
            released: VecDeque::new(),
            cursor: Bytes::copy_from_slice(&selection.after),
        };
        merge.add_sources(map, home);
        merge
    }

    /// Takes the next entry, unless it needs more pages or the listing [is done](Merge::is_done).
    pub fn pop(&mut self) -> Option<Listed<M>> {
        if self.released.is_empty() {
            self.release();
        }
        let entry = self.released.pop_front()?;
        self.cursor = entry.key.clone();
        Some(entry)
    }

    /// Whether every entry has been taken.
    pub fn is_done(&self) -> bool {
        self.position == Position::End && self.released.is_empty()
    }

    /// The last key that was taken, which continues the listing as [`Selection::after`].
    pub fn cursor(&self) -> &[u8] {
        &self.cursor
    }

    /// The bytes that the entries which are not yet taken have in their pages.
    pub fn held_bytes(&self) -> usize {
        let waiting = self.sources.values().flat_map(|source| &source.entries);
        waiting.chain(&self.released).map(Listed::page_bytes).sum()
    }

    /// The pages to fetch once [`Merge::pop`] has no entry, if the caller wants so many more. They may be fetched together, and share
    /// `round_bytes`.
    pub fn requests(&self, wanted: u64, round_bytes: usize) -> Vec<PageRequest> {
        let shards = self.sources.len().max(1);
        let max_bytes = (round_bytes / shards).clamp(1, PAGE_BYTES);
        // Hashing spreads most keys evenly. The pages of a shard that has more than its part grow.
        let part = (wanted / shards as u64).saturating_mul(2).max(MIN_PAGE_ENTRIES);
        let hungry = self.sources.iter().filter(|(_, source)| source.needs_page(max_bytes));
        let request = |(&shard, source): (&u16, &Source<M>)| PageRequest {
            shard,
            limit: part.max(2 * u64::from(source.limit)).min(wanted).clamp(1, PAGE_ENTRIES) as u32,
            max_bytes: max_bytes as u32,
            has_values: self.has_values,
            is_descending: self.is_descending,
            bounds: match &source.position {
                Position::Through(last) => self.bounds.clone().after(last, self.is_descending),
                Position::Start | Position::End => self.bounds.clone(),
            },
        };
        hungry.map(request).collect()
    }

    /// Takes the body of the reply to a request, once. The epoch of `map` must be at least that in the reply.
    pub fn accept(&mut self, request: &PageRequest, body: &Bytes, meta: &M, map: &Map) -> Result<(), ReplyError> {
        const ERROR: ReplyError = ReplyError("keys of a range");
        let (page, entries) = RangePage::decode(body)?;
        let mut keys = entries.iter().map(|entry| entry.key).chain(page.last);
        if !keys.all(|key| request.bounds.contains(key)) {
            return Err(ERROR);
        }
        let has_rest = |last: &&[u8]| !request.bounds.clone().after(last, request.is_descending).is_empty();
        let source = self.sources.get_mut(&request.shard).ok_or(ERROR)?;
        source.limit = request.limit;
        source.position = page
            .last
            .filter(has_rest)
            .map_or(Position::End, |last| Position::Through(Bytes::copy_from_slice(last)));
        source.entries.extend(entries.iter().map(|entry| Listed {
            key: body.slice_ref(entry.key),
            value: entry.value.map(|value| body.slice_ref(value)),
            kind: entry.kind,
            len_bytes: entry.len_bytes,
            version: entry.version,
            expires_at_ms: Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0),
            meta: meta.clone(),
        }));
        self.add_sources(map, page.home);
        Ok(())
    }

    /// Adds the shards that can have keys of the range, and are not listed yet.
    fn add_sources(&mut self, map: &Map, home: Option<u16>) {
        if self.sources.len() >= map.ranges.len() {
            return;
        }
        let prefix = common_prefix(&self.bounds.start, &self.bounds.end);
        let slot = home.or_else(|| has_tag(prefix).then(|| slot_of(prefix)));
        for range in &map.ranges {
            if slot.is_none_or(|slot| (range.first..=range.last).contains(&slot)) {
                self.sources.entry(range.shard).or_insert_with(|| Source {
                    position: self.position.clone(),
                    entries: VecDeque::new(),
                    limit: 0,
                });
            }
        }
    }

    /// Releases the entries up to the position of the shard that is furthest behind.
    fn release(&mut self) {
        let is_descending = self.is_descending;
        let positions = self.sources.values().map(|source| &source.position);
        let least = positions.min_by(|a, b| a.compare(b, is_descending));
        self.position = least.cloned().unwrap_or(Position::End);
        let mut released = Vec::new();
        for Source { entries, .. } in self.sources.values_mut() {
            let count = entries.partition_point(|entry| self.position.covers(&entry.key, is_descending));
            released.extend(entries.drain(..count));
        }
        // Versions keep rising across a split, so the newer of two entries of one key stays.
        released.sort_by(|a, b| compare(&a.key, &b.key, is_descending).then(b.version.cmp(&a.version)));
        released.dedup_by(|a, b| a.key == b.key);
        self.released = released.into();
    }
}

#[cfg(test)]
mod tests;
