//! The index of one database: an extendible hash table (Fagin et al., TODS 1979) of 4 KiB segments.
//!
//! The directory maps the top bits of a hash to a segment. A full segment splits alone, into two that differ in the
//! next bit, so no insertion ever touches more than one segment's entries, whatever the size of the table; two sparse
//! ones join again. Since the directory goes by the top bits, segments are in hash order, which is what cursors walk.
//!
//! Invariants ([`Table::check`]): a segment of depth d is named by 2^(global depth - d) neighbouring directory
//! pointers; every entry is in the segment its hash selects, or, if equal hashes have overfilled that, in the overflow.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use super::heap::{Info, SegmentHeap, VOID};
use crate::arena::Ref;
use crate::segment;

/// Two neighbours with together at most this many entries are joined.
pub(super) const SPARSE: usize = segment::FULL / 3;

/// The directory may have this many pointers per segment before splitting is given up as useless: the entries that will
/// not part have equal hashes, as far as the directory can tell. A good hash function never comes near.
const MAX_POINTERS_PER_SEGMENT: usize = 32;

/// The greatest depth that is laid out at once: whoever says how many entries will come may be wrong.
const MOST_RESERVED: u32 = 20;

/// What the index asks about the entries it refers to.
pub(crate) trait Entries {
    /// The hash of the entry's key.
    fn hash(&self, entry: Ref) -> u64;
    /// Its key will be read soon.
    fn prefetch(&self, entry: Ref);
}

#[derive(Debug)]
pub(super) struct Table {
    /// Segment numbers, by the top bits of a hash. There are two at least, because a shift by 64 would take two steps.
    directory: Vec<u32>,
    /// 64 less the global depth.
    shift: u32,
    segments: usize,
    database: u8,
    /// Entries that found no room in their segment, by hash.
    overflow: BTreeSet<(u64, Ref)>,
}

const _: () = assert!(size_of::<Table>().is_power_of_two(), "one shift finds a table");

impl Table {
    pub(super) fn new(database: u8) -> Self {
        Self {
            directory: vec![VOID; 2],
            shift: 63,
            segments: 0,
            database,
            overflow: BTreeSet::new(),
        }
    }

    /// See [`super::Index::reserve`]. Returns whether it has taken segments.
    pub(super) fn reserve(&mut self, heap: &mut SegmentHeap, entries: u64) -> bool {
        let mut depth = 0;
        // Hashes spread entries evenly, but for some 25 more or less a segment.
        while entries >> depth > segment::FULL as u64 * 9 / 10 && depth < MOST_RESERVED {
            depth += 1;
        }
        if depth == 0 || heap.used() > 0 {
            return false;
        }
        (self.segments, self.shift) = (1 << depth, 64 - depth);
        self.directory = heap.reserve(self.segments).collect();
        for (pointer, &number) in (0_u64..).zip(&self.directory) {
            heap.infos[number as usize] = self.info(pointer << self.shift, depth as u8);
        }
        true
    }

    #[inline]
    pub(super) fn locate(&self, hash: u64) -> u32 {
        self.directory[(hash >> self.shift) as usize]
    }

    #[inline]
    pub(super) fn find(&self, heap: &SegmentHeap, hash: u64, mut accept: impl FnMut(Ref) -> bool) -> Option<Ref> {
        let found = heap.segment(self.locate(hash)).find(hash, &mut accept);
        if found.is_some() || self.overflow.is_empty() {
            return found;
        }
        self.overflow
            .range((hash, 0)..=(hash, Ref::MAX))
            .map(|&(_, entry)| entry)
            .find(|&entry| accept(entry))
    }

    /// Adds an entry, if its segment has room.
    #[inline]
    pub(super) fn try_insert(&self, heap: &mut SegmentHeap, hash: u64, entry: Ref) -> bool {
        let number = self.locate(hash);
        let full = usize::from(heap.infos[number as usize].entries) >= segment::FULL;
        let is_added = !full && heap.segment_mut(number).insert(hash, entry);
        if is_added {
            heap.infos[number as usize].entries += 1;
        }
        is_added
    }

    /// Adds an entry whose segment has no room.
    #[cold]
    pub(super) fn grow_for(&mut self, heap: &mut SegmentHeap, hash: u64, entry: Ref, entries: &impl Entries) {
        while self.split(heap, hash, entries) {
            if self.try_insert(heap, hash, entry) {
                return;
            }
        }
        self.overflow.insert((hash, entry));
    }

    /// Returns the entry, and whether its segment has become sparse enough for a [join](Table::join).
    #[inline]
    pub(super) fn remove(
        &mut self,
        heap: &mut SegmentHeap,
        hash: u64,
        mut accept: impl FnMut(Ref) -> bool,
    ) -> Option<(Ref, bool)> {
        let number = self.locate(hash);
        let Some(removed) = heap.segment_mut(number).remove(hash, &mut accept) else {
            let mut overflow = self.overflow.range((hash, 0)..=(hash, Ref::MAX));
            let found = *overflow.find(|&&(_, entry)| accept(entry))?;
            self.overflow.remove(&found);
            return Some((found.1, false));
        };
        let info = &mut heap.infos[number as usize];
        info.entries -= 1;
        Some((removed, usize::from(info.entries) <= SPARSE / 2))
    }

    pub(super) fn replace(&mut self, heap: &mut SegmentHeap, hash: u64, old: Ref, new: Ref) {
        if !self.overflow.is_empty() && self.overflow.remove(&(hash, old)) {
            self.overflow.insert((hash, new));
            return;
        }
        let replaced = heap.segment_mut(self.locate(hash)).replace(hash, old, new);
        assert!(replaced, "invariant: an entry that moves is in the index");
    }

    /// The last hash that belongs to the same segment as this one.
    pub(super) fn last_beside(&self, heap: &SegmentHeap, hash: u64) -> u64 {
        hash | u64::MAX >> heap.infos[self.locate(hash) as usize].depth
    }

    /// The entries with some hashes of one segment, as (hash, entry).
    pub(super) fn within(
        &self,
        heap: &SegmentHeap,
        hashes: RangeInclusive<u64>,
        entries: &impl Entries,
    ) -> Vec<(u64, Ref)> {
        let mut group = hashed(heap, self.locate(*hashes.start()), entries);
        group.retain(|(hash, _)| hashes.contains(hash));
        group.extend(self.overflow.range((*hashes.start(), 0)..=(*hashes.end(), Ref::MAX)));
        group
    }

    /// The number of entries in the segment of `hash` and in its overflow, unless one of them `is_wanted`.
    pub(super) fn count_unless_any(
        &self,
        heap: &SegmentHeap,
        hash: u64,
        entries: &impl Entries,
        is_wanted: impl Fn(Ref) -> bool,
    ) -> Option<usize> {
        let overflow = self
            .overflow
            .range((hash, 0)..=(self.last_beside(heap, hash), Ref::MAX));
        let mut all: Vec<Ref> = heap.segment(self.locate(hash)).refs().collect();
        all.extend(overflow.map(|(_, entry)| entry));
        all.iter().take(AHEAD).for_each(|&entry| entries.prefetch(entry));
        for (at, &entry) in all.iter().enumerate() {
            if let Some(&ahead) = all.get(at + AHEAD) {
                entries.prefetch(ahead);
            }
            if is_wanted(entry) {
                return None;
            }
        }
        Some(all.len())
    }

    /// Frees the segment of `hash`, appends its entries and the overflow to `out`, and returns its last hash. Nothing
    /// may be looked up in that segment's range afterwards.
    pub(super) fn drain(&mut self, heap: &mut SegmentHeap, hash: u64, out: &mut Vec<Ref>) -> u64 {
        let number = self.locate(hash);
        let last = self.last_beside(heap, hash);
        out.extend(std::mem::take(&mut self.overflow).into_iter().map(|(_, entry)| entry));
        if number != VOID {
            out.extend(heap.segment(number).refs());
            heap.free(number);
        }
        last
    }

    /// Moves a segment into a gap of the heap, if it is this table's and not that of one which the database had before.
    pub(super) fn relocate(&mut self, heap: &mut SegmentHeap, number: u32) -> bool {
        let Info { start, depth, .. } = heap.infos[number as usize];
        let hash = u64::from(start) << 32;
        let is_own = self.locate(hash) == number;
        if is_own {
            let pointers = self.pointers(hash, depth);
            self.directory[pointers].fill(heap.relocate(number));
        }
        is_own
    }

    /// Without its segments.
    pub(super) fn resident_bytes(&self) -> usize {
        self.directory.capacity() * size_of::<u32>() + self.overflow.len() * size_of::<(u64, Ref)>() * 2
    }

    /// That of the empty segment of `hash` at `depth`.
    const fn info(&self, hash: u64, depth: u8) -> Info {
        Info {
            start: ((hash & !(u64::MAX >> depth)) >> 32) as u32,
            entries: 0,
            depth,
            database: self.database,
        }
    }

    /// Splits the segment of `hash`, or takes the first one; `false` if that leads nowhere.
    fn split(&mut self, heap: &mut SegmentHeap, hash: u64, entries: &impl Entries) -> bool {
        let number = self.locate(hash);
        let depth = heap.infos[number as usize].depth;
        if heap.is_exhausted() || u32::from(depth) == 64 - self.shift && !self.double() {
            return false;
        }
        self.segments += 1;
        if number == VOID {
            let first = heap.allocate(self.info(0, 0));
            self.directory.fill(first);
            return true;
        }
        let hashed = hashed(heap, number, entries);
        let bit = 1 << (63 - depth);
        let upper = heap.allocate(self.info(hash | bit, depth + 1));
        heap.infos[number as usize] = self.info(hash & !bit, depth + 1);
        heap.segment_mut(number).clear();
        let pointers = self.pointers(hash | bit, depth + 1);
        self.directory[pointers].fill(upper);
        self.refill(heap, hashed);
        true
    }

    /// Joins the segment of `hash` with its neighbour, if they have at most `most` entries together. Returns whether it has.
    #[cold]
    pub(super) fn join(&mut self, heap: &mut SegmentHeap, hash: u64, most: usize, entries: &impl Entries) -> bool {
        let number = self.locate(hash);
        let own = heap.infos[number as usize];
        if own.depth == 0 {
            return false;
        }
        let buddy = self.locate(hash ^ 1 << (64 - own.depth));
        let of_buddy = heap.infos[buddy as usize];
        if of_buddy.depth != own.depth || usize::from(own.entries + of_buddy.entries) > most {
            return false;
        }
        let mut all = hashed(heap, buddy, entries);
        all.extend(hashed(heap, number, entries));
        let kept = number.min(buddy);
        let pointers = self.pointers(hash, own.depth - 1);
        self.directory[pointers].fill(kept);
        heap.infos[kept as usize] = self.info(hash, own.depth - 1);
        heap.segment_mut(kept).clear();
        self.refill(heap, all);
        heap.free(number.max(buddy));
        self.segments -= 1;
        self.halve();
        true
    }

    /// Adds entries to segments that were cleared for them.
    fn refill(&mut self, heap: &mut SegmentHeap, hashed: Vec<(u64, Ref)>) {
        for (hash, entry) in hashed {
            let number = self.locate(hash);
            if heap.segment_mut(number).insert(hash, entry) {
                heap.infos[number as usize].entries += 1;
            } else {
                self.overflow.insert((hash, entry));
            }
        }
    }

    /// The directory pointers that name the segment of `hash` at `depth`.
    fn pointers(&self, hash: u64, depth: u8) -> Range<usize> {
        let count = self.directory.len() >> depth;
        let first = (hash >> self.shift) as usize & !(count - 1);
        first..first + count
    }

    fn double(&mut self) -> bool {
        if self.directory.len() * 2 > self.segments * MAX_POINTERS_PER_SEGMENT {
            return false;
        }
        self.deepen();
        true
    }

    fn deepen(&mut self) {
        self.directory = self.directory.iter().flat_map(|&number| [number, number]).collect();
        self.shift -= 1;
    }

    /// Makes the directory as deep as that of a table whose entries it is about to get. In hash order they would look like equal hashes.
    pub(super) fn deepen_like(&mut self, other: &Self) {
        while self.shift > other.shift {
            self.deepen();
        }
    }

    /// Halves the directory while it is much too large for its segments.
    fn halve(&mut self) {
        if self.directory.len() < (self.segments * 8).max(256) {
            return;
        }
        // Every segment must be named by a pair: looked at seldom, because segments are joined some hundreds of
        // removals apart.
        if self.directory.as_chunks::<2>().0.iter().all(|pair| pair[0] == pair[1]) {
            self.directory = self.directory.iter().copied().step_by(2).collect();
            self.shift += 1;
        }
    }

    /// Panics on a broken invariant from the hash `from` on. Adds its segments to `seen`, and returns the number of its
    /// entries.
    pub(super) fn check(&self, heap: &SegmentHeap, from: u64, seen: &mut BTreeSet<u32>, entries: &impl Entries) -> u64 {
        assert_eq!(self.directory.len(), 1 << (64 - self.shift));
        let mut count = 0;
        let mut next = (self.segments > 0).then_some(from);
        while let Some(hash) = next {
            let number = self.locate(hash);
            assert!(seen.insert(number), "a segment is named in two places");
            let info = heap.infos[number as usize];
            assert_eq!(
                (u64::from(info.start) << 32, info.database),
                (hash, self.database),
                "a segment is misdescribed"
            );
            let named = &self.directory[self.pointers(hash, info.depth)];
            assert!(named.iter().all(|&named| named == number), "a segment lacks a pointer");
            let segment = heap.segment(number);
            segment.check(|entry| entries.hash(entry));
            let mut found = 0;
            for entry in segment.refs() {
                assert_eq!(
                    self.locate(entries.hash(entry)),
                    number,
                    "an entry is in the wrong segment"
                );
                found += 1;
            }
            assert_eq!(found, info.entries, "a segment's entries are miscounted");
            count += u64::from(found);
            next = self.last_beside(heap, hash).checked_add(1);
        }
        for &(hash, entry) in &self.overflow {
            assert_eq!(entries.hash(entry), hash, "an entry overflowed under another hash");
        }
        count + self.overflow.len() as u64
    }
}

/// How many entries a pass over a segment prefetches.
const AHEAD: usize = 16;

/// Every entry of a segment with its hash.
fn hashed(heap: &SegmentHeap, number: u32, entries: &impl Entries) -> Vec<(u64, Ref)> {
    let mut hashed: Vec<(u64, Ref)> = Vec::with_capacity(usize::from(heap.infos[number as usize].entries));
    hashed.extend(heap.segment(number).refs().map(|entry| (0, entry)));
    hashed
        .iter()
        .take(AHEAD)
        .for_each(|&(_, entry)| entries.prefetch(entry));
    for at in 0..hashed.len() {
        if let Some(&(_, ahead)) = hashed.get(at + AHEAD) {
            entries.prefetch(ahead);
        }
        hashed[at].0 = entries.hash(hashed[at].1);
    }
    hashed
}
