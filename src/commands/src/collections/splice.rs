//! One edit for changes that lie close together. It writes the few unchanged elements between two of them again, which costs less than a
//! second edit, at the leader and at each replica.
//!
//! # Invariants
//! - A splice begins and ends with a change.
//! - For each change it logs at most [`GAP_ELEMENTS`] unchanged elements, of [`GAP_BYTES`] together.

use std::ops::Range;

use generation_proto::collection::Kind;
use smallvec::SmallVec;

use super::pace::BATCH_ELEMENTS;
use super::{Call, EDIT_WORK, Element};
use crate::value::Error;

/// The most unchanged elements between two changes of one splice.
pub(super) const GAP_ELEMENTS: usize = 3;

/// The most bytes of those elements together.
const GAP_BYTES: usize = 128;

/// The bytes after which a splice takes no more changes.
const FULL_BYTES: usize = 64 << 10;

/// The elements for which a splice makes room at first.
const FIRST_ELEMENTS: usize = 16;

/// An edit that is built from the front to the back. It holds copies, so the collection can be visited meanwhile.
#[derive(Debug, Default)]
pub(super) struct Splice {
    /// From the first change to the last; `None` before the first.
    ranks: Option<Range<u64>>,
    /// The names and values that replace those ranks, and then those of the gap.
    bytes: Vec<u8>,
    /// The length of each of those names and values.
    lens: Vec<[u32; 2]>,
    /// The unchanged elements since the last change.
    gap_elements: usize,
    /// The bytes of those elements.
    gap_bytes: usize,
}

impl Splice {
    /// Whether it should take no more changes.
    pub(super) const fn is_full(&self) -> bool {
        self.lens.len() >= BATCH_ELEMENTS || self.bytes.len() >= FULL_BYTES
    }

    /// Replaces the ranks that follow the elements that it has been shown.
    #[inline]
    pub(super) fn replace(&mut self, ranks: Range<u64>, element: Option<Element<'_>>) {
        let start = self.ranks.as_ref().map_or(ranks.start, |own| own.start);
        self.ranks = Some(start..ranks.end);
        (self.gap_elements, self.gap_bytes) = (0, 0);
        if let Some(element) = element {
            self.push(element);
        }
    }

    /// Passes over the next stored element, which stays. Returns whether a change after it may still join.
    #[inline]
    pub(super) fn pass(&mut self, (name, value): Element<'_>) -> bool {
        if self.gap_elements == GAP_ELEMENTS {
            return false;
        }
        if self.ranks.is_some() {
            self.gap_bytes += name.len() + value.len();
            if self.gap_bytes > GAP_BYTES {
                return false;
            }
            self.push((name, value));
        }
        self.gap_elements += 1;
        true
    }

    /// Forgets the elements that it has passed, if it has no change that they could follow.
    pub(super) const fn skip_if_empty(&mut self) {
        if self.ranks.is_none() {
            self.gap_elements = 0;
        }
    }

    /// Makes the edit, and becomes empty. Returns the rank after the edit, if there was one.
    pub(super) fn commit(&mut self, call: &mut Call<'_>, (key, kind): (usize, Kind)) -> Result<Option<u64>, Error> {
        let gap_elements = std::mem::take(&mut self.gap_elements);
        let Some(ranks) = self.ranks.take() else {
            return Ok(None);
        };
        let mut rest = &self.bytes[..];
        let mut take = |len: u32| {
            let (taken, later) = rest.split_at(len as usize);
            rest = later;
            taken
        };
        let lens = &self.lens[..self.lens.len() - gap_elements];
        let added: SmallVec<_, FIRST_ELEMENTS> = lens.iter().map(|&[name, value]| (take(name), take(value))).collect();
        let end = ranks.start + added.len() as u64;
        call.splice(key, kind, ranks, &added)?;
        drop(added);
        self.bytes.clear();
        self.lens.clear();
        Ok(Some(end))
    }

    #[inline]
    fn push(&mut self, (name, value): Element<'_>) {
        if self.lens.capacity() == 0 {
            self.lens.reserve(FIRST_ELEMENTS);
            self.bytes.reserve(FIRST_ELEMENTS * (name.len() + value.len()));
        }
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        self.lens.push([name.len() as u32, value.len() as u32]);
    }
}

impl Call<'_> {
    /// Removes the elements of some ascending ranks.
    pub(super) fn cut(&mut self, key: usize, kind: Kind, ranks: &[u64]) -> Result<(), Error> {
        let mut splice = Splice::default();
        for mut group in ranks
            .chunk_by(|rank, next| next - rank <= 1 + GAP_ELEMENTS as u64)
            .rev()
        {
            // The group's later elements have moved forward by so many ranks.
            let mut removed = 0;
            while let (Some(&first), Some(&last)) = (group.first(), group.last()) {
                self.pace()?;
                let mut rank = first - removed;
                if last - first < group.len() as u64 {
                    self.splice(key, kind, rank..rank + group.len() as u64, &[])?;
                    break;
                }
                let mut taken = 0;
                self.visit(key, rank..last + 1 - removed, false, |name, value| {
                    rank += 1;
                    if rank - 1 + removed != group[taken] {
                        return splice.pass((name, value));
                    }
                    self.spend(EDIT_WORK);
                    splice.replace(rank - 1..rank, None);
                    taken += 1;
                    !splice.is_full() && !self.is_spent()
                });
                assert!(taken > 0, "invariant: the ranks are those of elements");
                splice.commit(self, (key, kind))?;
                group = &group[taken..];
                removed += taken as u64;
            }
        }
        Ok(())
    }
}
