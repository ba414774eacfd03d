//! Strings that a command keeps across slices. They share one buffer, so that dropping any number of them is quick.

use std::cmp::Ordering;

use super::pace::BATCH_BYTES;
use super::{COPY_WORK, Call};
use crate::value::Error;

/// What a comparison counts as, in Lua instructions, and the bytes that count as one.
const COMPARE_WORK: usize = 3;
const COMPARED_BYTES_PER_WORK: usize = 64;

/// The strings of a pile that serves as a batch.
const BATCH_LEN: usize = 256;

#[derive(Debug, Clone, Copy)]
struct Place<T> {
    start: u32,
    end: u32,
    tag: T,
}

/// A sequence of strings, each with a tag.
#[derive(Debug)]
pub(super) struct Pile<T> {
    bytes: Vec<u8>,
    places: Vec<Place<T>>,
}

impl<T> Place<T> {
    fn of<'a>(&'a self, bytes: &'a [u8]) -> (&'a [u8], &'a T) {
        (&bytes[self.start as usize..self.end as usize], &self.tag)
    }
}

impl<T: Copy> Pile<T> {
    pub(super) const fn new() -> Self {
        Self {
            bytes: Vec::new(),
            places: Vec::new(),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The memory that it uses, in bytes.
    pub(super) const fn size(&self) -> usize {
        self.bytes.len() + self.places.len() * size_of::<Place<T>>()
    }

    /// Whether a batch may take another string.
    pub(super) const fn has_room(&self) -> bool {
        self.places.len() < BATCH_LEN && self.bytes.len() < BATCH_BYTES
    }

    /// Adds the string that some parts make.
    pub(super) fn push(&mut self, call: &Call<'_>, parts: &[&[u8]], tag: T) -> Result<(), Error> {
        let start = self.bytes.len();
        let len = parts.iter().map(|part| part.len()).sum::<usize>();
        call.check_room(self.size() + len)?;
        call.spend(COPY_WORK / 4);
        call.spend_bytes(len);
        for part in parts {
            self.bytes.extend_from_slice(part);
        }
        let (start, end) = (start as u32, (start + len) as u32);
        self.places.push(Place { start, end, tag });
        Ok(())
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &T)> + ExactSizeIterator {
        self.places.iter().map(|place| place.of(&self.bytes))
    }

    /// The last string, and its tag to change.
    pub(super) fn last_mut(&mut self) -> Option<(&[u8], &mut T)> {
        let place = self.places.last_mut()?;
        Some((&self.bytes[place.start as usize..place.end as usize], &mut place.tag))
    }

    /// Keeps the strings to which `decide` gives a tag.
    pub(super) fn retain(
        &mut self,
        call: &mut Call<'_>,
        mut decide: impl FnMut(&Call<'_>, &[u8], T) -> Option<T>,
    ) -> Result<(), Error> {
        let mut kept = 0;
        for at in 0..self.places.len() {
            call.pace()?;
            let place = self.places[at];
            if let Some(tag) = decide(call, place.of(&self.bytes).0, place.tag) {
                (self.places[kept], kept) = (Place { tag, ..place }, kept + 1);
            }
        }
        self.places.truncate(kept);
        Ok(())
    }

    /// Sorts it, and keeps the order of equal strings.
    pub(super) fn sort(
        &mut self,
        call: &mut Call<'_>,
        compare: impl Fn((&[u8], &T), (&[u8], &T)) -> Ordering,
    ) -> Result<(), Error> {
        let passes = self.len().max(1).ilog2() as usize;
        call.expect(passes * (self.len() * COMPARE_WORK + self.bytes.len() / COMPARED_BYTES_PER_WORK))?;
        self.places.sort_by(|left, right| {
            let left = left.of(&self.bytes);
            let right = right.of(&self.bytes);
            call.proceed(COMPARE_WORK + left.0.len().min(right.0.len()) / COMPARED_BYTES_PER_WORK);
            compare(left, right)
        });
        Ok(())
    }
}
