//! An element that no entry of a snapshot holds comes in *fragments*, from format 8 on. They precede the part that has its last bytes.

use super::{Part, SLICE_BYTES, SnapshotEntry};
use crate::collection::element::{self, MAX_WHOLE_BYTES};
use crate::collection::{Arriving, Collection, Elements, PACKED_BYTES, Scrap};

/// What the entry of a fragment says of it.
const FRAGMENT: Part = Part {
    kind: 7,
    is_first: false,
    is_last: false,
};

/// The longest run that is not cut: one element with its lengths.
const MAX_RUN_BYTES: usize = MAX_WHOLE_BYTES + 16;

/// The layout of a cursor: the low 48 bits are the index of an element, and the high 16 count its fragments that have been written.
const RANK_BITS: u32 = 48;

impl Part {
    /// Appends the part of a collection at a cursor, about `bytes` of it. Returns what its entry says of it, and the next cursor. The first
    /// is 0.
    pub(crate) fn of_collection(elements: Elements<'_>, cursor: u64, bytes: usize, out: &mut Vec<u8>) -> (Self, u64) {
        let first = cursor % (1 << RANK_BITS);
        let offset = (cursor >> RANK_BITS) as usize * SLICE_BYTES;
        let start = out.len();
        let mut rank = first;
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
        let kind = elements.kind();
        let is_first = first == 0;
        let is_last = rank == elements.size().count;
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

impl SnapshotEntry<'_> {
    /// Whether it holds bytes of a long element, which the next part ends.
    #[inline]
    pub fn is_fragment(&self) -> bool {
        self.part == Some(FRAGMENT)
    }
}

/// The element whose fragments have come since the last part. They are written straight into the leaf that will hold it.
#[derive(Debug, Default)]
pub(crate) struct Fragments(Option<Arriving>);

impl Fragments {
    /// Keeps an entry if it is a fragment that fits its element, and returns whether it has.
    #[inline]
    pub(crate) fn absorb(&mut self, entry: &SnapshotEntry<'_>) -> bool {
        entry.is_fragment() && self.push(entry.value).is_some()
    }

    #[cold]
    fn push(&mut self, bytes: &[u8]) -> Option<()> {
        let element = self.0.take().or_else(|| Arriving::of(bytes))?;
        self.0.insert(element).push(bytes)
    }

    /// Appends the run of a part to its collection, with the fragments before it. `None`: it is malformed.
    pub(crate) fn complete(&mut self, rest: &[u8], collection: &mut Collection, scrap: &mut Scrap) -> Option<()> {
        if let Some(mut element) = self.0.take() {
            element.push(rest)?;
            let element = element
                .finish()
                .filter(|element| element.len_bytes() as u64 > PACKED_BYTES)?;
            collection.splice_long(u64::MAX..u64::MAX, element, scrap);
        } else {
            element::count(rest)?;
            collection.append(rest, scrap);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::LIST;

    #[test]
    fn long_elements_are_loaded_into_their_leaves_wherever_they_are() {
        let long = vec![7; MAX_RUN_BYTES + 1];
        let scrap = &mut Scrap::default();
        let mut run = Vec::new();
        for value in [&long[..], b"short", &long] {
            element::put(&mut run, (&[], value));
        }
        let [mut list, mut loaded] = [LIST; 2].map(Collection::new);
        list.append(&run, scrap);
        let mut fragments = Fragments::default();
        let mut cursor = 0;
        while cursor != 3 {
            run.clear();
            let part;
            (part, cursor) = Part::of_collection(list.elements(), cursor, SLICE_BYTES, &mut run);
            if part == FRAGMENT {
                fragments.push(&run).unwrap();
            } else {
                fragments.complete(&run, &mut loaded, scrap).unwrap();
            }
        }
        loaded.elements().check();
        assert_eq!(loaded.stored(&mut [0; _]), list.stored(&mut [0; _]));

        fragments.push(&[0, 9, 1]).unwrap();
        assert_eq!(fragments.complete(&[2], &mut loaded, scrap), None);
    }
}
