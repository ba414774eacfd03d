//! An element that no entry of a snapshot holds comes in *fragments*, from format 8 on. They precede the part that has its last bytes.

use std::borrow::Cow;

use super::{Part, SLICE_BYTES, SnapshotEntry};
use crate::collection::Elements;
use crate::collection::element::{MAX_ELEMENT_BYTES, MAX_WHOLE_BYTES};

/// What the entry of a fragment says of it.
const FRAGMENT: Part = Part {
    kind: 7,
    is_first: false,
    is_last: false,
};

/// The longest run that is not cut: one element with its lengths.
const MAX_RUN_BYTES: usize = MAX_WHOLE_BYTES + 16;

/// A cursor is a rank, with the number of that element's fragments so far above so many bits.
const RANK_BITS: u32 = 48;

impl Part {
    /// Appends the part of a collection at a cursor, about `bytes` of it. Returns what its entry says of it, and the next cursor. The first
    /// is 0.
    pub(crate) fn of_collection(elements: Elements<'_>, cursor: u64, bytes: usize, out: &mut Vec<u8>) -> (Self, u64) {
        let (first, offset) = (cursor % (1 << RANK_BITS), (cursor >> RANK_BITS) as usize * SLICE_BYTES);
        let (start, mut rank) = (out.len(), first);
        elements.visit_runs(first, &mut |run, count| {
            if run.len() <= MAX_RUN_BYTES {
                out.extend_from_slice(run);
                rank += count;
                return out.len() - start < bytes;
            }
            if rank == first {
                out.extend_from_slice(&run[offset..run.len().min(offset + SLICE_BYTES)]);
                rank += u64::from(offset + SLICE_BYTES >= run.len());
            }
            false
        });
        let (kind, is_first, is_last) = (elements.kind(), first == 0, rank == elements.size().count);
        if rank == first && !is_last {
            return (FRAGMENT, cursor + (1 << RANK_BITS));
        }
        (
            Self {
                kind,
                is_first,
                is_last,
            },
            rank,
        )
    }
}

/// The fragments that a reader of a snapshot has got since the last part.
#[derive(Debug, Default)]
pub struct Fragments(Vec<u8>);

impl Fragments {
    /// Keeps an entry if it is a fragment, and returns whether it has.
    #[inline]
    pub fn absorb(&mut self, entry: &SnapshotEntry<'_>) -> bool {
        let is_fragment = entry.part == Some(FRAGMENT) && self.0.len() <= MAX_ELEMENT_BYTES;
        if is_fragment {
            self.0.extend_from_slice(entry.value);
        }
        is_fragment
    }

    /// The run of a part, with the fragments before it.
    pub fn complete<'a>(&mut self, rest: &'a [u8]) -> Cow<'a, [u8]> {
        if self.0.is_empty() {
            return rest.into();
        }
        self.0.extend_from_slice(rest);
        std::mem::take(&mut self.0).into()
    }
}
