//! Many changes to a collection that is ordered by name, made in one pass from its front to its back.
//!
//! A batch sorts its changes by name. Where they lie close together, one visit finds their elements and one [splice](super::splice) makes
//! them all. A change that is far from the others gets a search and an edit of its own.
//!
//! # Invariants
//! - The result is that of making the changes one after the other. Those of one name keep their order, and each sees the effect of the
//!   one before it.
//! - Each change counts as the work of a search, and as that of an edit if it has an effect. So the pauses of a command hardly depend on
//!   how close its changes are.

use std::cmp::Ordering;

use generation_proto::collection::Kind;

use super::pace::BATCH_BYTES;
use super::splice::{GAP_ELEMENTS, Splice};
use super::{BYTES_PER_WORK, COPY_WORK, Call, EDIT_WORK, Element, SEARCH_WORK};
use crate::value::Error;

/// The fewest changes that are worth sorting.
const LEAST_CHANGES: usize = 4;

/// The changes that fill a batch. They are sorted without a pause.
const MOST_CHANGES: usize = 4_096;

/// The changes for which a batch makes room at first.
const FIRST_CHANGES: usize = 16;

/// The longest element of a batch, in bytes. A longer one shares its page with few others, and is not worth a copy.
const ELEMENT_BYTES: usize = 1 << 10;

/// The new state of the element of a name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) name: &'a [u8],
    /// `None` removes the element.
    pub(super) value: Option<&'a [u8]>,
}

impl<'a> Change<'a> {
    pub(super) const fn put((name, value): Element<'a>) -> Self {
        let value = Some(value);
        Self { name, value }
    }

    pub(super) const fn removal(name: &'a [u8]) -> Self {
        Self { name, value: None }
    }
}

/// The state in which a change finds its element.
#[derive(Debug, Clone, Copy)]
pub(super) struct Found<'a> {
    /// The rank of the first stored element that is not before the change's name.
    pub(super) rank: u64,
    /// `None` if the element is absent.
    pub(super) value: Option<&'a [u8]>,
}

/// Decides whether a change is made. It is asked once for each, in the order of names or in that of the changes.
pub(super) trait Accept: FnMut(&Call<'_>, Change<'_>, Found<'_>) -> Result<bool, Error> {}

impl<F: FnMut(&Call<'_>, Change<'_>, Found<'_>) -> Result<bool, Error>> Accept for F {}

/// Accepts every change.
pub(super) fn always() -> impl Accept {
    |_: &Call<'_>, _: Change<'_>, _: Found<'_>| Ok(true)
}

/// A change in the bytes of its batch.
#[derive(Debug, Clone, Copy)]
struct Place {
    /// The first bytes of the name, padded with zeros. They settle most comparisons.
    prefix: u64,
    start: u32,
    name_len: u16,
    /// [`Place::REMOVAL`] if there is no value.
    value_len: u16,
}

const _: () = assert!(ELEMENT_BYTES < Place::REMOVAL as usize, "lengths fit a place");

impl Place {
    const REMOVAL: u16 = u16::MAX;

    #[inline]
    fn of(self, bytes: &[u8]) -> Change<'_> {
        let (name, rest) = bytes[self.start as usize..].split_at(self.name_len.into());
        let value = (self.value_len != Self::REMOVAL).then(|| &rest[..self.value_len.into()]);
        Change { name, value }
    }
}

/// Changes to one key that have yet to be made. Its owner ends with [`Batch::apply`].
#[derive(Debug)]
pub(super) struct Batch {
    key: usize,
    kind: Kind,
    is_worthwhile: bool,
    bytes: Vec<u8>,
    places: Vec<Place>,
}

impl Batch {
    /// An empty batch for a key that is absent or of this kind, and that will get at most `changes`.
    #[inline]
    pub(super) const fn new((key, kind): (usize, Kind), changes: usize) -> Self {
        Self {
            key,
            kind,
            is_worthwhile: changes >= LEAST_CHANGES,
            bytes: Vec::new(),
            places: Vec::new(),
        }
    }

    /// Whether its changes are enough to gain from it.
    pub(super) const fn is_worthwhile(&self) -> bool {
        self.is_worthwhile
    }

    /// Whether it should be applied before it takes another change.
    pub(super) const fn is_full(&self) -> bool {
        self.places.len() >= MOST_CHANGES || self.bytes.len() >= BATCH_BYTES
    }

    /// Takes a change of any length. It makes it at once, after those that it holds, if that is quicker.
    #[inline]
    pub(super) fn add(
        &mut self,
        call: &mut Call<'_>,
        change: Change<'_>,
        mut accept: impl Accept,
    ) -> Result<(), Error> {
        if self.is_worthwhile && change.name.len() + change.value.map_or(0, <[u8]>::len) <= ELEMENT_BYTES {
            self.push(call, &[change.name], change.value);
            return if self.is_full() {
                self.apply(call, accept)
            } else {
                Ok(())
            };
        }
        self.apply(call, &mut accept)?;
        let (rank, value) = call.search(self.key, change.name);
        let is_stored = value.is_some();
        if accept(call, change, Found { rank, value })? {
            self.edit(call, (rank, is_stored), change)?;
        }
        Ok(())
    }

    /// Holds a change of up to [`ELEMENT_BYTES`], whose name is given in parts.
    #[inline]
    pub(super) fn push(&mut self, call: &Call<'_>, name: &[&[u8]], value: Option<&[u8]>) {
        let name_len: usize = name.iter().map(|part| part.len()).sum();
        let len = name_len + value.map_or(0, <[u8]>::len);
        assert!(len <= ELEMENT_BYTES, "invariant: a long element is changed alone");
        call.spend(COPY_WORK / 4 + len / BYTES_PER_WORK);
        if self.places.capacity() == 0 {
            self.places.reserve(FIRST_CHANGES);
            self.bytes.reserve(FIRST_CHANGES * len);
        }
        let start = self.bytes.len();
        for part in name {
            self.bytes.extend_from_slice(part);
        }
        let prefix = prefix_of(&self.bytes[start..]);
        self.bytes.extend_from_slice(value.unwrap_or_default());
        self.places.push(Place {
            prefix,
            start: start as u32,
            name_len: name_len as u16,
            value_len: value.map_or(Place::REMOVAL, |value| value.len() as u16),
        });
    }

    /// Makes the changes that it holds, in as many slices as that takes, and becomes empty.
    #[inline]
    pub(super) fn apply(&mut self, call: &mut Call<'_>, mut accept: impl Accept) -> Result<(), Error> {
        if self.places.is_empty() {
            return Ok(());
        }
        self.sort();
        self.merge(call, &mut accept)?;
        self.bytes.clear();
        self.places.clear();
        Ok(())
    }

    /// Sorts by name, and keeps the order of the changes of one name.
    fn sort(&mut self) {
        self.places.sort_unstable_by_key(|place| place.prefix);
        for alike in self.places.chunk_by_mut(|left, right| left.prefix == right.prefix) {
            alike.sort_unstable_by_key(|place| (place.of(&self.bytes).name, place.start));
        }
    }

    fn merge(&self, call: &mut Call<'_>, accept: &mut dyn Accept) -> Result<(), Error> {
        // A visit pays only if the next changes are near: where all are close, or where the last two were neighbours.
        let is_dense = call.count(self.key, self.kind)? <= (self.places.len() * GAP_ELEMENTS) as u64;
        let mut last_end = None;
        let mut splice = Splice::default();
        let mut rest = &self.places[..];
        while let [first, later @ ..] = rest {
            call.pace()?;
            let change = first.of(&self.bytes);
            let (rank, value) = call.search(self.key, change.name);
            let is_stored = value.is_some();
            if !later.is_empty() && (is_dense || last_end == Some(rank)) {
                rest = self.join(call, (rank, rest), &mut splice, accept)?;
                last_end = splice.commit(call, (self.key, self.kind))?;
            } else if accept(call, change, Found { rank, value })? {
                self.edit(call, (rank, is_stored), change)?;
                (rest, last_end) = (later, Some(rank + u64::from(change.value.is_some())));
            } else {
                (rest, last_end) = (later, Some(rank + u64::from(is_stored)));
            }
        }
        Ok(())
    }

    /// Makes one change at a rank, whose element it replaces if that is stored.
    #[inline]
    fn edit(&self, call: &mut Call<'_>, (rank, is_stored): (u64, bool), change: Change<'_>) -> Result<(), Error> {
        let added = change.value.map(|value| (change.name, value));
        call.splice(self.key, self.kind, rank..rank + u64::from(is_stored), added.as_slice())
    }

    /// Gives `splice` the first of some changes, which belongs at `rank`, and those that follow it closely. Returns the others.
    fn join<'p>(
        &self,
        call: &Call<'_>,
        (rank, places): (u64, &'p [Place]),
        splice: &mut Splice,
        accept: &mut dyn Accept,
    ) -> Result<&'p [Place], Error> {
        let mut pass = Pass {
            bytes: &self.bytes,
            rest: places,
            has_begun: false,
            rank,
            splice,
            accept,
        };
        let mut goes_on = Ok(true);
        call.visit(self.key, rank..u64::MAX, false, |name, value| {
            goes_on = pass.advance(call, Some((name, value)));
            matches!(goes_on, Ok(true))
        });
        if goes_on? {
            pass.advance(call, None)?;
        }
        Ok(pass.rest)
    }
}

/// Sorted changes, while they are merged with the stored elements into one splice.
struct Pass<'a, 'p> {
    bytes: &'a [u8],
    rest: &'p [Place],
    /// It has taken a change, so it may end.
    has_begun: bool,
    /// That of the next stored element.
    rank: u64,
    splice: &'a mut Splice,
    accept: &'a mut dyn Accept,
}

impl Pass<'_, '_> {
    /// Takes the changes up to the next stored element and its own, or all at the end of the collection. Returns whether it goes on.
    fn advance(&mut self, call: &Call<'_>, stored: Option<Element<'_>>) -> Result<bool, Error> {
        let stored_prefix = stored.map_or(0, |(name, _)| prefix_of(name));
        while let Some(&place) = self.rest.first() {
            if std::mem::replace(&mut self.has_begun, true) && (call.is_spent() || self.splice.is_full()) {
                break;
            }
            let name = place.of(self.bytes).name;
            let order = |own: &[u8]| place.prefix.cmp(&stored_prefix).then_with(|| name.cmp(own));
            let goes_on = match stored.map(|element| (order(element.0), element)) {
                None | Some((Ordering::Less, _)) => {
                    self.take_name(call, None)?;
                    continue;
                }
                Some((Ordering::Equal, element)) => self.take_name(call, Some(element.1))? || self.splice.pass(element),
                Some((Ordering::Greater, element)) => self.splice.pass(element),
            };
            self.rank += 1;
            return Ok(goes_on && !self.rest.is_empty());
        }
        Ok(false)
    }

    /// Takes the changes of the next name, until the slice is over. Returns whether they have an effect.
    #[inline]
    fn take_name(&mut self, call: &Call<'_>, stored: Option<&[u8]>) -> Result<bool, Error> {
        let first = self.rest[0];
        let name = first.of(self.bytes).name;
        let rank = self.rank;
        let mut value = stored;
        let mut has_effect = false;
        loop {
            let change = self.rest[0].of(self.bytes);
            self.rest = &self.rest[1..];
            call.spend(SEARCH_WORK);
            if (self.accept)(call, change, Found { rank, value })? && (value.is_some() || change.value.is_some()) {
                call.spend(EDIT_WORK);
                (value, has_effect) = (change.value, true);
            }
            let is_same = |next: &Place| next.prefix == first.prefix && next.of(self.bytes).name == name;
            if !self.rest.first().is_some_and(is_same) || call.is_spent() {
                break;
            }
        }
        if has_effect {
            let ranks = rank..rank + u64::from(stored.is_some());
            self.splice.replace(ranks, value.map(|value| (name, value)));
        } else {
            self.splice.skip_if_empty();
        }
        Ok(has_effect)
    }
}

/// The first 8 bytes of a name as a number, padded with zeros. Where two differ, they are in the order of their names.
#[inline]
fn prefix_of(name: &[u8]) -> u64 {
    if let Some(first) = name.first_chunk() {
        return u64::from_be_bytes(*first);
    }
    let shifts = (0..u64::BITS).step_by(8).rev();
    name.iter()
        .zip(shifts)
        .map(|(byte, shift)| u64::from(*byte) << shift)
        .sum()
}
