//! The memory of a shard's index: numbered segments in one region, and what is known of each.
//!
//! Segment [`VOID`] is always empty and counts as full. A table without segments names it, so a lookup needs no branch
//! for that case.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use zerocopy::IntoBytes as _;

use crate::memory::{CHUNK_BYTES, PlainChunk, Region};
use crate::segment::{self, Segment};

/// See the module.
pub(super) const VOID: u32 = 0;

const SEGMENTS_PER_CHUNK: usize = CHUNK_BYTES / size_of::<Segment>();

/// Segments there can be. A shard's memory holds fewer entries than fit in them; if there ever are more, they overflow.
const MOST_SEGMENTS: usize = if cfg!(miri) { SEGMENTS_PER_CHUNK } else { 1 << 22 };

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Info {
    /// The upper half of its lowest hash.
    pub(super) start: u32,
    pub(super) entries: u16,
    /// How many top bits all its hashes share.
    pub(super) depth: u8,
    pub(super) database: u8,
}

#[derive(Debug)]
pub(super) struct SegmentHeap {
    segments: Region,
    pub(super) infos: Vec<Info>,
    /// Numbers below `infos.len()` that are no segment.
    vacant: BTreeSet<u32>,
    /// Chunks whose segments have all been in use, that no huge page has been asked for.
    plain: VecDeque<u32>,
}

impl SegmentHeap {
    /// An empty one, of a shard with this budget.
    pub(super) fn new(budget_bytes: u64) -> Self {
        let mut heap = Self {
            segments: Region::new(budget_bytes, MOST_SEGMENTS / SEGMENTS_PER_CHUNK),
            infos: Vec::new(),
            vacant: BTreeSet::new(),
            plain: VecDeque::new(),
        };
        heap.allocate(Info {
            entries: segment::FULL as u16,
            ..Info::default()
        });
        heap
    }

    #[inline]
    pub(super) fn segment(&self, number: u32) -> &Segment {
        self.segments.get(number as usize * size_of::<Segment>())
    }

    #[inline]
    pub(super) fn segment_mut(&mut self, number: u32) -> &mut Segment {
        self.segments.get_mut(number as usize * size_of::<Segment>())
    }

    /// The number of segments that tables have.
    pub(super) fn used(&self) -> usize {
        self.infos.len() - self.vacant.len() - 1
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.vacant.is_empty() && self.infos.len() == MOST_SEGMENTS
    }

    /// Adds so many empty segments to a heap that has none.
    pub(super) fn reserve(&mut self, count: usize) -> Range<u32> {
        let len = 1 + count;
        self.infos.resize(len, Info::default());
        // What is fresh from the system needs no clearing, and is not touched before it is used.
        while self.segments.chunks() * SEGMENTS_PER_CHUNK < len {
            assert!(
                self.segments.add_chunk(),
                "invariant: less is reserved than there can be"
            );
        }
        for chunk in 0..len / SEGMENTS_PER_CHUNK {
            self.segments.allow_huge(chunk);
            self.plain.push_back(chunk as u32);
        }
        1..len as u32
    }

    /// Takes an empty segment.
    pub(super) fn allocate(&mut self, info: Info) -> u32 {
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
        self.infos[number as usize] = info;
        number
    }

    pub(super) fn free(&mut self, number: u32) {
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

    /// The last segment and its database, if so many are vacant that it had better move.
    pub(super) fn movable(&self) -> Option<(u32, u8)> {
        let last = self.infos.len() - 1;
        (self.vacant.len() * 8 >= self.infos.len()).then(|| (last as u32, self.infos[last].database))
    }

    /// Moves a segment into the first gap, and returns its new number.
    pub(super) fn relocate(&mut self, number: u32) -> u32 {
        let gap = self.allocate(self.infos[number as usize]);
        let copy = self.segment(number).as_bytes().to_vec();
        self.segment_mut(gap).as_mut_bytes().copy_from_slice(&copy);
        self.free(number);
        gap
    }

    /// Takes a chunk that is in use all over, and for which no huge page has been asked.
    pub(super) fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        while let Some(number) = self.plain.pop_front() {
            if self.infos.len() >= (number as usize + 1) * SEGMENTS_PER_CHUNK {
                return Some(self.segments.plain_chunk(number as usize));
            }
        }
        None
    }

    /// Nothing ever writes to [`VOID`], so it takes no memory.
    pub(super) fn resident_bytes(&self) -> usize {
        (self.infos.len() - 1) * size_of::<Segment>() + self.infos.capacity() * size_of::<Info>()
    }
}
