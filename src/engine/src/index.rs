//! From hashes to references: an extendible hash table (Fagin et al., TODS 1979) of 4 KiB segments.
//!
//! The directory maps the top bits of a hash to a segment. A full segment splits alone, into two that differ in the next bit, so
//! no insertion ever touches more than one segment's entries, whatever the size of the table; two sparse ones join again. Since
//! the directory goes by the top bits, segments are in hash order, which is what cursors walk.
//!
//! The table holds no hashes: whoever asks for a split or a walk provides them ([`Entries`]).
//!
//! Invariants ([`Index::check`]): a segment of depth d is named by 2^(global depth - d) neighbouring directory pointers; every entry
//! is in the segment its hash selects, or, if equal hashes have overfilled that, in the overflow.

use std::collections::{BTreeSet, VecDeque};

use zerocopy::IntoBytes;

use crate::arena::Ref;
use crate::cpu;
use crate::memory::{CHUNK_BYTES, Region};
use crate::segment::{self, Bucket, Segment};

const SEGMENTS_PER_CHUNK: usize = CHUNK_BYTES / size_of::<Segment>();

/// Segments there can be. A shard's memory holds fewer entries than fit in them; if there ever are more, they overflow.
const MOST_SEGMENTS: usize = if cfg!(miri) { SEGMENTS_PER_CHUNK } else { 1 << 22 };

/// Two neighbours with together at most this many entries are joined.
const SPARSE: usize = segment::FULL / 3;

/// The directory may have this many pointers per segment before splitting is given up as useless: the entries that will not part
/// have equal hashes, as far as the directory can tell. A good hash function never comes near.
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

#[derive(Debug, Clone, Copy, Default)]
struct Info {
    /// How many top bits all its hashes share.
    depth: u8,
    entries: u16,
}

#[derive(Debug)]
pub(crate) struct Index {
    /// Segment numbers, by the top `depth` bits of a hash.
    directory: Vec<u32>,
    depth: u32,
    segments: Region,
    infos: Vec<Info>,
    /// Numbers below `infos.len()` that are no segment.
    vacant: BTreeSet<u32>,
    /// Entries that found no room in their segment, by hash.
    overflow: BTreeSet<(u64, Ref)>,
    /// Chunks whose segments have all been in use, that no huge page has been asked for.
    plain: VecDeque<u32>,
}

impl Index {
    /// An empty one, of a shard with this budget.
    pub(crate) fn new(budget_bytes: u64) -> Self {
        let mut index = Self {
            directory: Vec::new(),
            depth: 0,
            segments: Region::new(budget_bytes, MOST_SEGMENTS / SEGMENTS_PER_CHUNK),
            infos: Vec::new(),
            vacant: BTreeSet::new(),
            overflow: BTreeSet::new(),
            plain: VecDeque::new(),
        };
        let first = index.new_segment(0);
        index.directory.push(first);
        index
    }

    /// Lays an empty index out as it would have grown to with so many entries, so that they come in without a split.
    pub(crate) fn reserve(&mut self, entries: u64) {
        let mut depth = 0;
        // Hashes spread entries evenly, but for some 25 more or less a segment.
        while entries >> depth > segment::FULL as u64 * 9 / 10 && depth < MOST_RESERVED {
            depth += 1;
        }
        if depth == 0 || self.infos.len() > 1 || self.infos[0].entries > 0 {
            return;
        }
        let segments = 1 << depth;
        self.infos.resize(segments, Info::default());
        for info in &mut self.infos {
            info.depth = depth as u8;
        }
        // What is fresh from the system needs no clearing, and is not touched before it is used.
        while self.segments.chunks() * SEGMENTS_PER_CHUNK < segments {
            assert!(
                self.segments.add_chunk(),
                "invariant: less is reserved than there can be"
            );
        }
        for chunk in 0..segments / SEGMENTS_PER_CHUNK {
            self.segments.allow_huge(chunk);
            self.plain.push_back(chunk as u32);
        }
        self.directory = (0..segments as u32).collect();
        self.depth = depth;
    }

    /// The first entry under this hash's tag that `accept` accepts. The tag is 8 bits: most that are offered to `accept` are
    /// right, not all.
    #[inline]
    pub(crate) fn find(&self, hash: u64, mut accept: impl FnMut(Ref) -> bool) -> Option<Ref> {
        let found = self.segment(self.locate(hash)).find(hash, &mut accept);
        if found.is_some() || self.overflow.is_empty() {
            return found;
        }
        self.overflow
            .range((hash, 0)..=(hash, Ref::MAX))
            .map(|&(_, entry)| entry)
            .find(|&entry| accept(entry))
    }

    /// The bucket that a search for `hash` begins with.
    #[inline]
    pub(crate) fn home(&self, hash: u64) -> &Bucket {
        self.segment(self.locate(hash)).home(hash)
    }

    /// Asks for the bucket that a search for `hash` begins with.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        cpu::prefetch(self.home(hash));
    }

    /// Asks for what is needed to guess where an entry is that is not at home.
    #[cold]
    pub(crate) fn prefetch_beyond(&self, hash: u64) {
        cpu::prefetch(self.segment(self.locate(hash)).beyond(hash));
    }

    /// Where an entry most probably is that is not at home.
    #[cold]
    pub(crate) fn guess_beyond(&self, hash: u64) -> Option<Ref> {
        self.segment(self.locate(hash)).find(hash, |_| true)
    }

    pub(crate) fn insert(&mut self, hash: u64, entry: Ref, entries: &impl Entries) {
        loop {
            let number = self.locate(hash);
            let full = usize::from(self.infos[number as usize].entries) >= segment::FULL;
            if !full && self.segment_mut(number).insert(hash, entry) {
                self.infos[number as usize].entries += 1;
                return;
            }
            if !self.split(number, hash, entries) {
                self.overflow.insert((hash, entry));
                return;
            }
        }
    }

    /// Removes the first entry under this hash's tag that `accept` accepts, as [`Index::find`] finds it.
    #[inline]
    pub(crate) fn remove(
        &mut self,
        hash: u64,
        mut accept: impl FnMut(Ref) -> bool,
        entries: &impl Entries,
    ) -> Option<Ref> {
        let number = self.locate(hash);
        let Some(removed) = self.segment_mut(number).remove(hash, &mut accept) else {
            let mut overflow = self.overflow.range((hash, 0)..=(hash, Ref::MAX));
            let found = *overflow.find(|&&(_, entry)| accept(entry))?;
            self.overflow.remove(&found);
            return Some(found.1);
        };
        let info = &mut self.infos[number as usize];
        info.entries -= 1;
        if usize::from(info.entries) <= SPARSE / 2 {
            self.join(number, hash, entries);
        }
        Some(removed)
    }

    /// The entry has moved.
    pub(crate) fn replace(&mut self, hash: u64, old: Ref, new: Ref) {
        if !self.overflow.is_empty() && self.overflow.remove(&(hash, old)) {
            self.overflow.insert((hash, new));
            return;
        }
        let number = self.locate(hash);
        let replaced = self.segment_mut(number).replace(hash, old, new);
        assert!(replaced, "invariant: an entry that moves is in the index");
    }

    /// The entries of the segment that `hash` belongs to, from `hash` on, as (hash, entry) in ascending order; and the last
    /// hash that belongs there.
    pub(crate) fn group_from(&self, hash: u64, entries: &impl Entries) -> (Vec<(u64, Ref)>, u64) {
        let number = self.locate(hash);
        let mut group = self.hashed(number, entries);
        let depth = u32::from(self.infos[number as usize].depth);
        let last = hash | u64::MAX >> depth;
        group.retain(|&(held, _)| held >= hash);
        group.extend(self.overflow.range((hash, 0)..=(last, Ref::MAX)));
        group.sort_unstable();
        (group, last)
    }

    /// Puts a huge page behind one chunk that is in use all over; `false` if there is none left to do.
    pub(crate) fn make_huge(&mut self) -> bool {
        while let Some(number) = self.plain.pop_front() {
            let full = self.infos.len() >= (number as usize + 1) * SEGMENTS_PER_CHUNK;
            if full {
                // Refused: there will be none for the others either, and the kernel has the advice.
                if !self.segments.make_huge(number as usize) {
                    self.plain.clear();
                }
                return true;
            }
        }
        false
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        let segments = self.infos.len() * size_of::<Segment>();
        let rest = self.directory.capacity() * size_of::<u32>() + self.infos.capacity() * size_of::<Info>();
        (segments + rest + self.overflow.len() * size_of::<(u64, Ref)>() * 2) as u64
    }

    #[inline]
    fn locate(&self, hash: u64) -> u32 {
        // A shift by 64 (at depth 0) would be too far in one step.
        self.directory[(hash >> 1 >> (63 - self.depth)) as usize]
    }

    #[inline]
    fn segment(&self, number: u32) -> &Segment {
        self.segments.get(number as usize * size_of::<Segment>())
    }

    #[inline]
    fn segment_mut(&mut self, number: u32) -> &mut Segment {
        self.segments.get_mut(number as usize * size_of::<Segment>())
    }

    /// Every entry of a segment with its hash.
    fn hashed(&self, number: u32, entries: &impl Entries) -> Vec<(u64, Ref)> {
        const AHEAD: usize = 16;
        let mut hashed: Vec<(u64, Ref)> = Vec::with_capacity(usize::from(self.infos[number as usize].entries));
        hashed.extend(self.segment(number).refs().map(|entry| (0, entry)));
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

    /// Splits the segment of `hash`; `false` if that leads nowhere.
    fn split(&mut self, number: u32, hash: u64, entries: &impl Entries) -> bool {
        let depth = u32::from(self.infos[number as usize].depth);
        let none_left = self.vacant.is_empty() && self.infos.len() == MOST_SEGMENTS;
        if none_left || depth == self.depth && !self.double() {
            return false;
        }
        let hashed = self.hashed(number, entries);
        let upper = self.new_segment(depth as u8 + 1);
        self.infos[number as usize] = Info {
            depth: depth as u8 + 1,
            entries: 0,
        };
        self.segment_mut(number).clear();
        // The directory pointers of the segment; the upper half of them now names the new one.
        let (first, pointers) = self.directory_pointers(hash, depth);
        self.directory[first + pointers / 2..first + pointers].fill(upper);
        for (hash, entry) in hashed {
            let number = self.locate(hash);
            if self.segment_mut(number).insert(hash, entry) {
                self.infos[number as usize].entries += 1;
            } else {
                self.overflow.insert((hash, entry));
            }
        }
        true
    }

    /// Joins the segment of `hash`, which is sparse, with its neighbour, if that is sparse too.
    #[cold]
    fn join(&mut self, number: u32, hash: u64, entries: &impl Entries) {
        let Info { depth, entries: held } = self.infos[number as usize];
        if depth == 0 {
            return;
        }
        let buddy_hash = hash ^ 1 << (64 - u32::from(depth));
        let buddy = self.locate(buddy_hash);
        let of_buddy = self.infos[buddy as usize];
        if of_buddy.depth != depth || usize::from(held + of_buddy.entries) > SPARSE {
            return;
        }
        let mut all = self.hashed(buddy, entries);
        all.extend(self.hashed(number, entries));
        let (kept, dropped) = (number.min(buddy), number.max(buddy));
        let (first, pointers) = self.directory_pointers(hash, u32::from(depth) - 1);
        self.directory[first..first + pointers].fill(kept);
        self.infos[kept as usize] = Info {
            depth: depth - 1,
            entries: 0,
        };
        self.segment_mut(kept).clear();
        for (hash, entry) in all {
            if self.segment_mut(kept).insert(hash, entry) {
                self.infos[kept as usize].entries += 1;
            } else {
                self.overflow.insert((hash, entry));
            }
        }
        self.drop_segment(dropped);
        self.pack(entries);
        self.halve();
    }

    /// The directory pointers that name the segment of `hash` at `depth`: the first, and how many.
    fn directory_pointers(&self, hash: u64, depth: u32) -> (usize, usize) {
        let pointers = 1 << (self.depth - depth);
        let pointer = (hash >> 1 >> (63 - self.depth)) as usize;
        (pointer & !(pointers - 1), pointers)
    }

    fn double(&mut self) -> bool {
        let segments = self.infos.len() - self.vacant.len();
        if self.directory.len() * 2 > segments * MAX_POINTERS_PER_SEGMENT {
            return false;
        }
        self.directory = self.directory.iter().flat_map(|&number| [number, number]).collect();
        self.depth += 1;
        true
    }

    /// Halves the directory while it is much too large for its segments.
    fn halve(&mut self) {
        let segments = self.infos.len() - self.vacant.len();
        if self.depth < 8 || self.directory.len() < segments * 8 {
            return;
        }
        // Every segment must be named by a pair: looked at seldom, because segments are joined some hundreds of removals apart.
        if self.directory.chunks_exact(2).all(|pair| pair[0] == pair[1]) {
            self.directory = self.directory.iter().copied().step_by(2).collect();
            self.depth -= 1;
        }
    }

    fn new_segment(&mut self, depth: u8) -> u32 {
        let number = self.vacant.pop_first().unwrap_or_else(|| {
            self.infos.push(Info::default());
            self.infos.len() as u32 - 1
        });
        let chunk = number as usize / SEGMENTS_PER_CHUNK;
        if chunk == self.segments.chunks() {
            assert!(
                self.segments.add_chunk(),
                "invariant: nothing is split when there are all segments"
            );
        } else {
            self.segment_mut(number).clear();
        }
        if number as usize % SEGMENTS_PER_CHUNK == SEGMENTS_PER_CHUNK - 1 {
            self.segments.allow_huge(chunk);
            self.plain.push_back(chunk as u32);
        }
        self.infos[number as usize] = Info { depth, entries: 0 };
        number
    }

    /// Moves the last segment into a gap, so that a table that has shrunk gives its chunks back.
    fn pack(&mut self, entries: &impl Entries) {
        let last = self.infos.len() as u32 - 1;
        if self.vacant.len() * 8 < self.infos.len() || self.vacant.first().is_none_or(|&gap| gap > last) {
            return;
        }
        // Where it is named is known from the hash of any of its entries. One without entries joins its neighbour soon.
        let Some(entry) = self.segment(last).refs().next() else {
            return;
        };
        let hash = entries.hash(entry);
        let Info { depth, entries: held } = self.infos[last as usize];
        let gap = self.new_segment(depth);
        let (first, pointers) = self.directory_pointers(hash, u32::from(depth));
        let copy: Vec<u8> = self.segment(last).as_bytes().to_vec();
        self.segment_mut(gap).as_mut_bytes().copy_from_slice(&copy);
        self.infos[gap as usize].entries = held;
        self.directory[first..first + pointers].fill(gap);
        self.drop_segment(last);
    }

    fn drop_segment(&mut self, number: u32) {
        self.vacant.insert(number);
        while let Some(last) = self.vacant.last().copied()
            && last as usize + 1 == self.infos.len()
        {
            self.vacant.pop_last();
            self.infos.pop();
        }
        let held = self.infos.len().div_ceil(SEGMENTS_PER_CHUNK);
        // One more than needed is kept, so that a table at the edge does not map and unmap.
        self.segments.truncate(held + 1);
    }

    /// Panics on a broken invariant; returns the number of entries.
    pub(crate) fn check(&self, entries: &impl Entries) -> u64 {
        assert_eq!(self.directory.len(), 1 << self.depth);
        let mut count = 0;
        let mut pointer = 0;
        let mut seen = BTreeSet::new();
        while pointer < self.directory.len() {
            let number = self.directory[pointer];
            assert!(seen.insert(number), "a segment is named in two places");
            let Info { depth, entries: held } = self.infos[number as usize];
            let pointers = 1usize << (self.depth - u32::from(depth));
            assert_eq!(pointer % pointers, 0, "a segment's directory pointers are not aligned");
            assert!(
                self.directory[pointer..pointer + pointers]
                    .iter()
                    .all(|&named| named == number),
                "a segment lacks a pointer"
            );
            let segment = self.segment(number);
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
            assert_eq!(found, held, "a segment's entries are miscounted");
            count += u64::from(found);
            pointer += pointers;
        }
        assert_eq!(seen.len() + self.vacant.len(), self.infos.len(), "a segment was lost");
        for &(hash, entry) in &self.overflow {
            assert_eq!(entries.hash(entry), hash, "an entry overflowed under another hash");
        }
        count + self.overflow.len() as u64
    }
}
