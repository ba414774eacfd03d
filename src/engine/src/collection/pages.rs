//! Long strings, held as pages of one size.
//!
//! The pages are the elements of a list's [tree](super::tree), so a clone shares all of them, and a write copies and hashes only those that
//! it changes. A freed page fits any other string.
//!
//! # Invariants
//! - Every page but the last has [`PAGE_BYTES`], and the last is not empty. So the digest follows from the bytes alone.
//! - The store holds a string as pages exactly if it is longer than [`FLAT_BYTES`].
//!
//! # Patches
//! What the log carries of writes into a string, one after the other. Zeros fill a gap between the string's end and an offset.
//! ```text
//! patch   varint offset, varint length, so many bytes
//! ```

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use super::element::{self, Bookmark, put_varint, take_varint};
use super::tree::{Cut, Order, Scrap, Tree};
use crate::config::{MAX_STRING_BYTES, MAX_VALUE_BYTES};
use crate::digest;
use crate::repack::Repack;

/// The longest string that the store holds in one piece.
pub(crate) const FLAT_BYTES: usize = 8 << 10;

/// With its lengths and its reference counts, a page takes 4 KiB. State hashes depend on this number.
const PAGE_BYTES: usize = 4077;

/// Pages that a long write puts together at a time.
const BATCH_PAGES: usize = 64;

/// A string of up to this length is not searched for pages that it shares, and a search ends at a level of so many nodes.
const UNCOMPARED_BYTES: usize = 64 << 10;
const COMPARED_NODES: usize = 1024;

/// A string whose clones share its memory.
#[derive(Clone)]
pub struct Pages {
    tree: Tree,
    len: usize,
    /// The hash of all its bytes, until it is edited. Its pages are not hashed meanwhile.
    whole_hash: Option<u64>,
}

impl Pages {
    /// A copy of these bytes.
    pub fn new(bytes: &[u8]) -> Self {
        Self {
            tree: Tree::of_values(bytes.chunks(PAGE_BYTES)).hashed(),
            len: bytes.len(),
            whole_hash: None,
        }
    }

    /// A copy that has the digest of a string in one piece.
    pub(crate) fn hashed_whole(bytes: &[u8]) -> Self {
        Self {
            tree: Tree::of_values(bytes.chunks(PAGE_BYTES)),
            len: bytes.len(),
            whole_hash: Some(digest::value(bytes)),
        }
    }

    /// Gives it the digest of its pages.
    fn hash_pages(&mut self) {
        if self.whole_hash.take().is_some() {
            self.tree = self.tree.hashed();
        }
    }

    /// Its length in bytes.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether it has no bytes.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Lends it to a reader.
    pub const fn text(&self) -> Text<'_> {
        Text::Paged(self)
    }

    /// Adds bytes at its end.
    pub fn append(&mut self, bytes: &[u8]) {
        self.write(self.len, bytes);
    }

    /// Writes bytes from an offset on. Zeros fill a gap before them.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        let (end, mut run) = (offset + bytes.len(), Vec::new());
        let (len, last) = (self.len.max(end), end.div_ceil(PAGE_BYTES));
        self.hash_pages();
        for first in (offset.min(self.len) / PAGE_BYTES..last).step_by(BATCH_PAGES) {
            let pages = first..last.min(first + BATCH_PAGES);
            run.clear();
            for page in pages.clone() {
                let span = page * PAGE_BYTES..len.min((page + 1) * PAGE_BYTES);
                let written = offset.max(span.start)..end.min(span.end);
                put_varint(&mut run, 0);
                put_varint(&mut run, span.len() as u64);
                let at = run.len();
                if written != span {
                    self.text().read(span.clone(), &mut run);
                }
                run.resize(at + span.len(), 0);
                if !written.is_empty() {
                    run[at + written.start - span.start..][..written.len()]
                        .copy_from_slice(&bytes[written.start - offset..written.end - offset]);
                }
            }
            let cut = &mut Cut {
                order: Order::Position,
                scrap: &mut Scrap::default(),
                removed: None,
                bookmark: Bookmark::default(),
            };
            let ranks = pages.start as u64..self.tree.sum.count.min(pages.end as u64);
            self.tree.splice(ranks, &run, cut);
            self.len = self.len.max(len.min(pages.end * PAGE_BYTES));
        }
    }

    /// Applies patches that [`are_patches`] has accepted.
    pub(crate) fn patch(&mut self, mut patches: &[u8]) {
        while let Some((offset, bytes)) = take_patch(&mut patches) {
            self.write(offset, bytes);
        }
    }

    /// What stands for its bytes in its entry's digest.
    #[inline]
    pub(crate) fn digest(&self) -> u64 {
        self.whole_hash.unwrap_or(self.tree.sum.digest)
    }

    /// Whether it has the digest of a string in one piece.
    pub(crate) const fn is_hashed_whole(&self) -> bool {
        self.whole_hash.is_some()
    }

    /// The bytes of its pages that `other` does not share, or more.
    pub(crate) fn apart_from(&self, other: &Self) -> u64 {
        if self.len <= UNCOMPARED_BYTES {
            return self.len as u64;
        }
        self.tree.apart_from(&other.tree, COMPARED_NODES, &mut 0).bytes
    }

    /// Gives up the store's own, which `next` may replace, and counts what that leaves to its clones.
    pub(crate) fn discard(self, next: Option<&Self>, scrap: &mut Scrap) {
        let own_bytes = next.map_or(self.len as u64, |next| self.apart_from(next));
        if self.tree.is_shared() {
            scrap.shared_bytes += own_bytes;
        } else {
            scrap.note_discarded(own_bytes);
        }
        self.free(own_bytes, scrap);
    }

    /// Frees one that may be the last to hold so many bytes: at once, unless they are more than a write may bring.
    pub(crate) fn free(self, own_bytes: u64, scrap: &mut Scrap) {
        if own_bytes > MAX_VALUE_BYTES as u64 {
            scrap.free_later(self.tree);
        }
    }

    /// [`Tree::repack`] for its pages.
    pub(crate) fn repack(&mut self, from: u64, step: &mut Repack) -> Option<u64> {
        self.tree.repack(from, step)
    }

    /// Panics on a broken invariant.
    pub(crate) fn check(&self) {
        self.text().to_pages().tree.check(Order::Position);
        let mut left = self.len;
        self.text().pieces(0..self.len, |page| {
            assert_eq!(page.len(), left.min(PAGE_BYTES), "a page has the wrong length");
            left -= page.len();
        });
        let count = self.len.div_ceil(PAGE_BYTES) as u64;
        assert_eq!((left, self.tree.sum.count), (0, count), "pages are miscounted");
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages").field("len", &self.len).finish_non_exhaustive()
    }
}

/// Puts a long string together from the parts of a snapshot.
#[derive(Debug, Default)]
pub(crate) struct StringLoader(Option<Pages>);

impl StringLoader {
    #[inline]
    pub(crate) const fn has_begun(&self) -> bool {
        self.0.is_some()
    }

    /// Takes the next part. `None`: no string is so long.
    pub(crate) fn push(&mut self, part: &[u8]) -> Option<()> {
        match &mut self.0 {
            None => self.0 = Some(Pages::new(part)),
            Some(pages) if pages.len + part.len() > MAX_STRING_BYTES => return None,
            Some(pages) => pages.append(part),
        }
        Some(())
    }

    /// The string after its last part. `None`: it is too short to be held as pages.
    pub(crate) fn finish(&mut self) -> Option<Pages> {
        self.0.take().filter(|pages| pages.len > FLAT_BYTES)
    }
}

/// A string as a reader sees it. Two are equal if their bytes are.
#[derive(Debug, Clone, Copy)]
pub enum Text<'a> {
    /// One that is in one piece.
    Flat(&'a [u8]),
    /// A long one.
    Paged(&'a Pages),
}

impl<'a> Text<'a> {
    /// The string without bytes.
    pub const EMPTY: Self = Self::Flat(&[]);

    /// Its hash, for the digest of its entry.
    #[inline]
    pub(crate) fn digest(self) -> u64 {
        match self {
            Self::Flat(bytes) => digest::value(bytes),
            Self::Paged(pages) => pages.digest(),
        }
    }

    /// Its length in bytes.
    #[inline]
    pub const fn len(self) -> usize {
        match self {
            Self::Flat(bytes) => bytes.len(),
            Self::Paged(pages) => pages.len,
        }
    }

    /// Whether it has no bytes.
    pub const fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Its bytes, if they are in one piece.
    #[inline]
    pub const fn flat(self) -> Option<&'a [u8]> {
        match self {
            Self::Flat(bytes) => Some(bytes),
            Self::Paged(_) => None,
        }
    }

    /// Visits the bytes of a range, as far as it has them, in their order.
    pub fn pieces(self, range: Range<usize>, mut visit: impl FnMut(&'a [u8])) {
        let range = range.start..range.end.min(self.len());
        match self {
            _ if range.is_empty() => {}
            Self::Flat(bytes) => visit(&bytes[range]),
            Self::Paged(pages) if range.len() == pages.len => pages.tree.each_value(&mut visit),
            Self::Paged(pages) => {
                let (first, last) = (range.start / PAGE_BYTES, range.end.div_ceil(PAGE_BYTES));
                let mut at = first * PAGE_BYTES;
                let mut of_page = |_, page: &'a [u8]| {
                    visit(&page[range.start.saturating_sub(at)..page.len().min(range.end - at)]);
                    at += PAGE_BYTES;
                    true
                };
                let mut of_leaf = |run, ranks| element::visit(run, ranks, false, &mut of_page);
                pages.tree.visit(&(first as u64..last as u64), false, &mut of_leaf);
            }
        }
    }

    /// Appends the bytes of a range, as far as it has them.
    pub fn read(self, range: Range<usize>, out: &mut Vec<u8>) {
        out.reserve(range.end.min(self.len()).saturating_sub(range.start));
        self.pieces(range, |piece| out.extend_from_slice(piece));
    }

    /// The bytes of a range, as far as it has them. They are copied only if they are on several pages.
    pub fn slice(self, range: Range<usize>) -> Cow<'a, [u8]> {
        let (len, mut bytes) = (range.end.min(self.len()).saturating_sub(range.start), Cow::default());
        self.pieces(range, |piece| match &mut bytes {
            _ if piece.len() == len => bytes = Cow::Borrowed(piece),
            bytes => {
                let bytes = bytes.to_mut();
                bytes.reserve_exact(len - bytes.len());
                bytes.extend_from_slice(piece);
            }
        });
        bytes
    }

    /// All its bytes. Those of a long one are copied.
    #[inline]
    pub fn to_cow(self) -> Cow<'a, [u8]> {
        self.flat().map_or_else(|| Cow::Owned(self.to_vec()), Cow::Borrowed)
    }

    /// All its bytes. Those of a long one are copied into `buffer`, in place of what it holds.
    #[inline]
    pub fn joined(self, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if let Self::Flat(bytes) = self {
            return bytes;
        }
        buffer.clear();
        self.read(0..self.len(), buffer);
        buffer
    }

    /// A copy of all its bytes.
    pub fn to_vec(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.read(0..self.len(), &mut bytes);
        bytes
    }

    /// A string that stays as this is now. It shares the memory of a long one.
    pub fn share(self) -> Pages {
        match self {
            Self::Flat(bytes) => Pages::new(bytes),
            Self::Paged(pages) => pages.clone(),
        }
    }

    /// [`Text::share`] with the digest of its pages.
    pub fn to_pages(self) -> Pages {
        let mut pages = self.share();
        pages.hash_pages();
        pages
    }
}

impl<'a> From<&'a [u8]> for Text<'a> {
    #[inline]
    fn from(bytes: &'a [u8]) -> Self {
        Self::Flat(bytes)
    }
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.to_cow() == other.to_cow()
    }
}

impl Eq for Text<'_> {}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<&T> for Text<'_> {
    fn eq(&self, other: &&T) -> bool {
        *self == Text::Flat(other.as_ref())
    }
}

/// Appends the patch that writes these bytes at an offset.
pub(crate) fn put_patch(patches: &mut Vec<u8>, offset: usize, bytes: Text<'_>) {
    put_varint(patches, offset as u64);
    put_varint(patches, bytes.len() as u64);
    bytes.read(0..bytes.len(), patches);
}

/// Whether these bytes are patches from end to end.
pub(crate) fn are_patches(mut patches: &[u8]) -> bool {
    while !patches.is_empty() {
        if take_patch(&mut patches).is_none() {
            return false;
        }
    }
    true
}

fn take_patch<'a>(patches: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let (offset, len) = (take_varint(patches)?, take_varint(patches)?);
    (offset + len <= MAX_STRING_BYTES as u64).then_some(())?;
    Some((offset as usize, patches.split_off(..len as usize)?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn position() -> impl Strategy<Value = usize> {
        let near_an_edge = (0..80_usize, 0..20_usize).prop_map(|(page, at)| (page * PAGE_BYTES + at).saturating_sub(2));
        prop_oneof![near_an_edge, 0..3 * PAGE_BYTES]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn writes_and_reads_are_those_of_an_array(
            steps in prop::collection::vec((position(), position(), position()), 1..8),
        ) {
            let (mut pages, mut model) = (Pages::new(&[]), Vec::new());
            for (number, (offset, len, from)) in steps.into_iter().enumerate() {
                let (clone, before) = (pages.clone(), model.clone());
                let bytes: Vec<u8> = (0..len).map(|at| (at % 251 + number) as u8).collect();
                pages.write(offset, &bytes);
                model.resize(model.len().max(offset + len), 0);
                model[offset..offset + len].copy_from_slice(&bytes);
                pages.check();
                prop_assert!(pages.text() == &model && clone.text() == &before);
                prop_assert_eq!(pages.digest(), Pages::new(&model).digest());
                prop_assert!(pages.text().slice(from..from + len) == Text::Flat(&model).slice(from..from + len));
            }
        }
    }

    #[test]
    fn a_write_shares_every_page_that_it_does_not_change() {
        let old = Pages::new(&vec![7; 4 << 20]);
        let mut new = old.clone();
        new.write(3 << 20, &[8]);
        assert_eq!(old.apart_from(&new), PAGE_BYTES as u64 + 3);
        assert_ne!(old.digest(), new.digest());
    }

    #[test]
    fn patches_that_are_cut_short_or_end_beyond_the_longest_string_are_refused() {
        let patch = |offset| {
            let mut patches = Vec::new();
            put_patch(&mut patches, offset, Text::Flat(b"ab"));
            patches
        };
        assert!(are_patches(&patch(MAX_STRING_BYTES - 2)));
        assert!(!are_patches(&patch(MAX_STRING_BYTES - 1)));
        assert!(!are_patches(&patch(0)[..3]));
    }
}
