//! Long strings, stored as *pages* of a fixed size.
//!
//! The pages are the elements of a copy-on-write [tree](super::tree), the same structure that holds a large list. So a
//! clone shares all pages, and a write copies and hashes only those that it changes. Because pages have one size, a
//! freed page can be reused by any other string.
//!
//! [`Pages`] owns such a string. [`Text`] is a borrowed view of any string, whether it is paged or *flat*, which means
//! contiguous.
//!
//! # Digests
//! A string's *digest* is the hash that represents it in the shard's state hash. There are two kinds. A string that was
//! written whole has the hash of all its bytes, as a flat one does. Its first edit changes that to the combined digest
//! of its pages, which later edits can update cheaply.
//!
//! # Invariants
//! - Every page but the last has [`PAGE_BYTES`], and the last is not empty. So the digest of the pages depends only on
//!   the bytes, and not on the edits that produced them.
//! - The store holds a string as pages exactly if it is longer than [`FLAT_BYTES`].
//!
//! # Patches
//! A *patch* is the log's encoding of one write into a string. Several are simply concatenated. If the offset is beyond
//! the string's end, zeros fill the gap.
//! ```text
//! patch   varint offset, varint length, so many bytes
//! ```

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use super::element::{self, put_varint, take_varint};
use super::tree::{Order, Scrap, Tree};
use crate::config::{MAX_STRING_BYTES, MAX_VALUE_BYTES};
use crate::digest;
use crate::repack::Repack;

/// Maximum length of a string that the store keeps contiguous.
pub(crate) const FLAT_BYTES: usize = 8 << 10;

/// Bytes of a string in one page. With its lengths and reference counts, a page then takes 4 KiB. State hashes depend
/// on this number, so it must not change.
const PAGE_BYTES: usize = 4077;

/// The contents of a page that a write has skipped.
static ZEROS: [u8; PAGE_BYTES] = [0; _];

/// Length up to which [`Pages::apart_from`] does not look for shared pages.
const UNCOMPARED_BYTES: usize = 64 << 10;
/// Number of nodes in one level of the tree at which [`Pages::apart_from`] stops descending.
const COMPARED_NODES: usize = 1024;

/// A string that is stored as pages, which its clones share.
#[derive(Clone)]
pub struct Pages {
    /// The pages, in order.
    tree: Tree,
    /// Length of the string in bytes.
    len: usize,
    /// The hash of all bytes, for a string that was written whole and has not been edited. While it is set, the pages
    /// have no digests.
    whole_hash: Option<u64>,
}

impl Pages {
    /// Copies `bytes` into pages. The result has the digest of its pages.
    pub fn new(bytes: &[u8]) -> Self {
        let mut pages = Self {
            tree: Tree::of_values(std::iter::empty()),
            len: 0,
            whole_hash: None,
        };
        pages.append(bytes);
        pages
    }

    /// Copies `bytes` into pages. The result has the same digest as a flat string with these bytes.
    pub(crate) fn hashed_whole(bytes: &[u8]) -> Self {
        Self {
            tree: Tree::of_values(bytes.chunks(PAGE_BYTES)),
            len: bytes.len(),
            whole_hash: Some(digest::value(bytes)),
        }
    }

    /// Switches to the digest of the pages, and computes it if necessary.
    fn hash_pages(&mut self) {
        if self.whole_hash.take().is_some() {
            self.tree.hash();
        }
    }

    /// Returns the length in bytes.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the string is empty.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns a borrowed view of the string.
    pub const fn text(&self) -> Text<'_> {
        Text::Paged(self)
    }

    /// Appends bytes to the string.
    pub fn append(&mut self, bytes: &[u8]) {
        self.write(self.len, bytes);
    }

    /// Overwrites the string from `offset` on, and extends it if necessary. If `offset` is beyond the end, zeros fill
    /// the gap.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.hash_pages();
        let end = offset + bytes.len();
        let first = offset.min(self.len) / PAGE_BYTES;
        let mut start = first * PAGE_BYTES;
        let mut next_page = |old: &[u8]| {
            let within = |at: usize| at.saturating_sub(start).min(PAGE_BYTES);
            let written = within(offset)..within(end);
            let before = &old[..written.start.min(old.len())];
            let gap = &ZEROS[before.len()..written.start];
            let new = &bytes[start.saturating_sub(offset)..][..written.len()];
            let after = old.get(written.end..).unwrap_or_default();
            start += PAGE_BYTES;
            Tree::page(&[before, gap, new, after]).hashed()
        };
        let last = end.div_ceil(PAGE_BYTES) as u64;
        let count = self.tree.sum.count;
        self.tree.rewrite_pages(first as u64..last.min(count), &mut next_page);
        self.tree.append_pages((count..last).map(|_| next_page(&[])).collect());
        self.len = self.len.max(end);
    }

    /// Applies encoded patches, which [`are_patches`] must have accepted.
    pub(crate) fn patch(&mut self, mut patches: &[u8]) {
        while let Some((offset, bytes)) = take_patch(&mut patches) {
            self.write(offset, bytes);
        }
    }

    /// Returns the string's digest.
    #[inline]
    pub(crate) fn digest(&self) -> u64 {
        self.whole_hash.unwrap_or(self.tree.sum.digest)
    }

    /// Returns whether the digest is the hash of all bytes, and not that of the pages.
    pub(crate) const fn is_hashed_whole(&self) -> bool {
        self.whole_hash.is_some()
    }

    /// Returns an upper bound of the bytes in the pages that `other` does not share.
    pub(crate) fn apart_from(&self, other: &Self) -> u64 {
        if self.len <= UNCOMPARED_BYTES {
            return self.len as u64;
        }
        self.tree.apart_from(&other.tree, COMPARED_NODES, &mut 0).bytes
    }

    /// Drops the store's copy of a string, which `next` may replace. The bytes that `next` does not share are counted
    /// in `scrap`, the store's queue of memory to free: as kept alive by clones if there are any, and otherwise as
    /// discarded.
    pub(crate) fn discard(self, next: Option<&Self>, scrap: &mut Scrap) {
        let own_bytes = next.map_or(self.len as u64, |next| self.apart_from(next));
        if self.tree.is_shared() {
            scrap.shared_bytes += own_bytes;
        } else {
            scrap.note_discarded(own_bytes);
        }
        self.free(own_bytes, scrap);
    }

    /// Drops a string that may be the last owner of `own_bytes`. If that is more than [`MAX_VALUE_BYTES`], the string
    /// goes to `scrap`, which frees it in later steps to avoid a pause.
    pub(crate) fn free(self, own_bytes: u64, scrap: &mut Scrap) {
        if own_bytes > MAX_VALUE_BYTES as u64 {
            scrap.free_later(self.tree);
        }
    }

    /// Moves the string's pages out of sparse heap pages, as [`Tree::repack`] does.
    pub(crate) fn repack(&mut self, from: u64, step: &mut Repack) -> Option<u64> {
        self.tree.repack(from, step)
    }

    /// Verifies the tree and the lengths of the pages, and panics if an invariant is broken.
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

/// Rebuilds a long string from its consecutive parts in a snapshot.
#[derive(Debug, Default)]
pub(crate) struct StringLoader(Option<Pages>);

impl StringLoader {
    /// Returns whether a string has been started and not finished.
    #[inline]
    pub(crate) const fn has_begun(&self) -> bool {
        self.0.is_some()
    }

    /// Appends the next part. Returns `None` if the string would exceed the maximum length.
    pub(crate) fn push(&mut self, part: &[u8]) -> Option<()> {
        match &mut self.0 {
            None => self.0 = Some(Pages::new(part)),
            Some(pages) if pages.len + part.len() > MAX_STRING_BYTES => return None,
            Some(pages) => pages.append(part),
        }
        Some(())
    }

    /// Returns the finished string, or `None` if it is too short to be stored as pages.
    pub(crate) fn finish(&mut self) -> Option<Pages> {
        self.0.take().filter(|pages| pages.len > FLAT_BYTES)
    }
}

/// A borrowed view of a string, however it is stored. Two views are equal if their bytes are.
#[derive(Debug, Clone, Copy)]
pub enum Text<'a> {
    /// A contiguous string.
    Flat(&'a [u8]),
    /// A string that is stored as pages.
    Paged(&'a Pages),
}

impl<'a> Text<'a> {
    /// The empty string.
    pub const EMPTY: Self = Self::Flat(&[]);

    /// Returns the string's digest.
    #[inline]
    pub(crate) fn digest(self) -> u64 {
        match self {
            Self::Flat(bytes) => digest::value(bytes),
            Self::Paged(pages) => pages.digest(),
        }
    }

    /// Returns the length in bytes.
    #[inline]
    pub const fn len(self) -> usize {
        match self {
            Self::Flat(bytes) => bytes.len(),
            Self::Paged(pages) => pages.len,
        }
    }

    /// Returns whether the string is empty.
    pub const fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes, if the string is contiguous.
    #[inline]
    pub const fn flat(self) -> Option<&'a [u8]> {
        match self {
            Self::Flat(bytes) => Some(bytes),
            Self::Paged(_) => None,
        }
    }

    /// Returns about how many bytes a write at `offset` copies or hashes, beside those that it is given.
    pub(crate) const fn edit_bytes(self, offset: usize) -> usize {
        let old_bytes = match self {
            Self::Paged(pages) if !pages.is_hashed_whole() => PAGE_BYTES,
            Self::Flat(_) | Self::Paged(_) => self.len(),
        };
        old_bytes + offset.saturating_sub(self.len())
    }

    /// Passes the bytes in `range` to `visit` in order, as one or more contiguous pieces. The range is clipped to the
    /// string's length.
    pub fn pieces(self, range: Range<usize>, mut visit: impl FnMut(&'a [u8])) {
        let range = range.start..range.end.min(self.len());
        match self {
            _ if range.is_empty() => {}
            Self::Flat(bytes) => visit(&bytes[range]),
            Self::Paged(pages) if range.len() == pages.len => pages.tree.each_value(&mut visit),
            Self::Paged(pages) => {
                let first = range.start / PAGE_BYTES;
                let last = range.end.div_ceil(PAGE_BYTES);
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

    /// Appends the bytes in `range` to `out`. The range is clipped to the string's length.
    pub fn read(self, range: Range<usize>, out: &mut Vec<u8>) {
        out.reserve(range.end.min(self.len()).saturating_sub(range.start));
        self.pieces(range, |piece| out.extend_from_slice(piece));
    }

    /// Returns the bytes in `range`, clipped to the string's length. They are copied only if they span several pages.
    pub fn slice(self, range: Range<usize>) -> Cow<'a, [u8]> {
        let len = range.end.min(self.len()).saturating_sub(range.start);
        let mut bytes = Cow::default();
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

    /// Returns all bytes. A paged string is copied.
    #[inline]
    pub fn to_cow(self) -> Cow<'a, [u8]> {
        self.flat().map_or_else(|| Cow::Owned(self.to_vec()), Cow::Borrowed)
    }

    /// Returns all bytes as one slice. A paged string is copied into `buffer`, whose contents it replaces.
    #[inline]
    pub fn joined(self, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if let Self::Flat(bytes) = self {
            return bytes;
        }
        buffer.clear();
        self.read(0..self.len(), buffer);
        buffer
    }

    /// Returns a copy of all bytes.
    pub fn to_vec(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.read(0..self.len(), &mut bytes);
        bytes
    }

    /// Returns an owned string that later writes do not affect. A paged string shares its pages, and a contiguous one
    /// is copied.
    pub fn share(self) -> Pages {
        match self {
            Self::Flat(bytes) => Pages::new(bytes),
            Self::Paged(pages) => pages.clone(),
        }
    }

    /// Returns an owned string like [`Text::share`], which always has the digest of its pages.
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

/// Encodes a patch that writes `bytes` at `offset`, and appends it to `patches`.
pub(crate) fn put_patch(patches: &mut Vec<u8>, offset: usize, bytes: Text<'_>) {
    put_varint(patches, offset as u64);
    put_varint(patches, bytes.len() as u64);
    bytes.read(0..bytes.len(), patches);
}

/// Returns whether the bytes consist entirely of valid patches.
pub(crate) fn are_patches(mut patches: &[u8]) -> bool {
    while !patches.is_empty() {
        if take_patch(&mut patches).is_none() {
            return false;
        }
    }
    true
}

/// Decodes the first patch as its offset and bytes, and advances `patches`. Returns `None` if it is truncated, or ends
/// beyond the maximum length of a string.
fn take_patch<'a>(patches: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let offset = take_varint(patches)?;
    let len = take_varint(patches)?;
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
            let mut pages = Pages::new(&[]);
            let mut model = Vec::new();
            for (number, (offset, len, from)) in steps.into_iter().enumerate() {
                let clone = pages.clone();
                let before = model.clone();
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
    fn an_edit_counts_one_page_and_its_padding_once_the_pages_have_digests() {
        const LEN: usize = 1 << 20;
        let mut pages = Pages::hashed_whole(&vec![7; LEN]);
        assert_eq!(pages.text().edit_bytes(0), LEN);
        pages.write(0, &[8]);
        let counted = [0, LEN, 3 * LEN].map(|offset| pages.text().edit_bytes(offset));
        assert_eq!(counted, [PAGE_BYTES, PAGE_BYTES, PAGE_BYTES + 2 * LEN]);
    }

    /// The digest is that of a list with the same elements, as in every release.
    #[test]
    fn a_string_has_the_digest_of_the_list_of_its_pages_however_it_has_grown() {
        let bytes: Vec<u8> = (0..300 * PAGE_BYTES + 100).map(|at| (at % 251) as u8).collect();
        let mut run = Vec::new();
        for page in bytes.chunks(PAGE_BYTES) {
            element::put(&mut run, (&[], page));
        }
        let list = Tree::new(&run, Order::Position);
        for piece_bytes in [PAGE_BYTES - 1, 17 * PAGE_BYTES, 299 * PAGE_BYTES + 1] {
            let mut pieces = bytes.chunks(piece_bytes);
            let mut pages = Pages::hashed_whole(pieces.next().unwrap());
            for piece in pieces {
                let old = pages.clone();
                pages.append(piece);
                assert!(old.len() <= UNCOMPARED_BYTES || old.apart_from(&pages) <= PAGE_BYTES as u64 + 3);
            }
            pages.check();
            assert!(pages.text() == &bytes);
            assert_eq!(pages.tree.sum, list.sum);
        }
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
