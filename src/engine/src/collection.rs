//! The value of an entry that holds many elements: a list, a set, a hash, a sorted set or a stream.
//!
//! To the engine each is a sequence of [elements](element) with one operation, which replaces a range of ranks. A list is in the order of
//! its positions. The other kinds are in the order of their elements' names, and whoever edits them keeps that order. What names and
//! values mean is the protocol's (`generation_proto::collection`), and what commands do to them is decided at the leader.
//!
//! # Stored form
//! A collection of up to [`PACKED_ELEMENTS`] elements and [`PACKED_BYTES`] is *packed* into its entry's value. A larger one is a tree,
//! which its entry's value describes. The form, the cost and the digest follow from the elements alone.
//! ```text
//! packed  u8 kind, u8 number of elements, the elements
//! tree    u8 kind, u8 255, u64 number of elements, u64 their bytes, u64 their digest
//! ```
//!
//! # Edits
//! What the log carries of a change, one after the other:
//! ```text
//! edit    varint first rank, varint number of elements removed, varint length of the elements added, those elements
//! ```

pub mod element;
mod expiry;
pub(crate) mod pages;
#[cfg(test)]
mod tests;
mod tree;

use std::ops::Range;

use generation_mutants::mutants::{Mutant, active};

use self::element::{Bookmark, Element, put_varint, take_varint};
pub use self::tree::SharedBytes;
pub(crate) use self::tree::{Arriving, LongElement, Scrap, Tree};
use self::tree::{Cut, Order};
use crate::codec::u64_at;

/// The most elements of a packed collection, and their bytes.
pub const PACKED_ELEMENTS: u64 = 128;
/// See [`PACKED_ELEMENTS`].
pub const PACKED_BYTES: u64 = 4 << 10;

/// The kind that is ordered by position.
pub const LIST: u8 = 1;

/// The kind whose elements are a hash's.
pub const HASH: u8 = 3;

/// The kind whose elements are a sorted set's.
pub const ZSET: u8 = 4;

/// The kind whose elements are a stream's.
pub const STREAM: u8 = 5;

/// The highest kind. They are numbered from 1.
pub const LAST_KIND: u8 = 5;

/// What stands for the kind in a snapshot's [parts](crate::Part) of a string whose digest is that of its pages.
pub const STRING: u8 = 6;

const HEAD_LEN: usize = 2;
const TREE: u8 = u8::MAX;

/// The stored form of a tree.
type Description = [u8; HEAD_LEN + 24];

/// What a tree costs beside the bytes of its elements: for each of them, as a share of those bytes, and once.
const TREE_ELEMENT_BYTES: u64 = 6;
const TREE_SHARE: u64 = 10;
const TREE_BYTES: u64 = 192;

/// The extent of a collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Size {
    /// Its elements.
    pub count: u64,
    /// Their bytes, with their lengths.
    pub bytes: u64,
}

impl Size {
    /// That of a stored form.
    pub(crate) fn of_stored(value: &[u8]) -> Self {
        let (count, bytes) = match value[1] {
            TREE => (u64_at(value, HEAD_LEN), u64_at(value, HEAD_LEN + 8)),
            count => (count.into(), (value.len() - HEAD_LEN) as u64),
        };
        Self { count, bytes }
    }

    pub(crate) const fn of_tree(tree: &Tree) -> Self {
        let count = tree.sum.count;
        let bytes = tree.sum.bytes;
        Self { count, bytes }
    }

    /// Whether a collection of this size is packed.
    pub const fn is_packed(self) -> bool {
        self.count <= PACKED_ELEMENTS && self.bytes <= PACKED_BYTES
    }

    /// What a collection of this size counts against the budget, under a key of this length.
    pub fn cost(self, key_len: usize) -> u64 {
        let plain = crate::config::cost(key_len, HEAD_LEN + self.bytes as usize);
        if self.is_packed() {
            return plain;
        }
        plain + self.count * TREE_ELEMENT_BYTES + self.bytes / TREE_SHARE + TREE_BYTES
    }
}

#[derive(Debug, Clone)]
enum Body {
    /// The stored form.
    Packed(Vec<u8>),
    Tree(Tree),
}

/// A collection outside the store. A clone of a large one shares its memory.
#[derive(Debug, Clone)]
pub(crate) struct Collection {
    kind: u8,
    body: Body,
}

impl Collection {
    /// One without elements.
    pub(crate) fn new(kind: u8) -> Self {
        Self::of_stored(&[kind, 0], None)
    }

    /// That of an entry, with the tree that its value describes.
    pub(crate) fn of_stored(value: &[u8], tree: Option<Tree>) -> Self {
        let kind = value[0];
        tree.map_or_else(
            || Self::packed_in(value, Vec::new()),
            |tree| Self {
                kind,
                body: Body::Tree(tree),
            },
        )
    }

    /// That of an entry without a tree, in the memory of `buffer`.
    pub(crate) fn packed_in(value: &[u8], mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        buffer.extend_from_slice(value);
        Self {
            kind: value[0],
            body: Body::Packed(buffer),
        }
    }

    /// The value of its entry, and its tree.
    pub(crate) fn into_stored(self) -> (Vec<u8>, Option<Tree>) {
        (self.stored(&mut [0; _]).to_vec(), self.tree().cloned())
    }

    /// The value of its entry. That of a tree is written into `description`.
    #[inline]
    pub(crate) fn stored<'a>(&'a self, description: &'a mut Description) -> &'a [u8] {
        match &self.body {
            Body::Packed(value) => value,
            Body::Tree(tree) => {
                let words = [tree.sum.count, tree.sum.bytes, tree.sum.digest].map(u64::to_le_bytes);
                description[..HEAD_LEN].copy_from_slice(&[self.kind, TREE]);
                description[HEAD_LEN..].copy_from_slice(words.as_flattened());
                description
            }
        }
    }

    pub(crate) const fn tree(&self) -> Option<&Tree> {
        match &self.body {
            Body::Packed(_) => None,
            Body::Tree(tree) => Some(tree),
        }
    }

    /// Its tree. The memory of a packed one is kept for the next.
    pub(crate) fn into_tree(self, scrap: &mut Scrap) -> Option<Tree> {
        match self.body {
            Body::Packed(buffer) if buffer.capacity() <= 4 * PACKED_BYTES as usize => scrap.buffer = buffer,
            Body::Packed(_) => {}
            Body::Tree(tree) => return Some(tree),
        }
        None
    }

    #[inline]
    pub(crate) fn elements(&self) -> Elements<'_> {
        match &self.body {
            Body::Packed(value) => Elements::of_stored(value, None),
            Body::Tree(tree) => Elements {
                kind: self.kind,
                body: Lent::Tree(tree),
            },
        }
    }

    /// Applies edits that [`are_edits`] has accepted. Ranks beyond the end mean the end.
    pub(crate) fn edit(&mut self, mut edits: &[u8], scrap: &mut Scrap) {
        while let Some((ranks, added)) = take_edit(&mut edits) {
            let is_skipped = added.is_empty() && active(Mutant::RemovalUnapplied);
            self.splice(if is_skipped { 0..0 } else { ranks }, added, scrap, None);
        }
    }

    /// Replaces the elements of these ranks by one that is too long for a packed collection.
    #[cold]
    pub(crate) fn splice_long(&mut self, ranks: Range<u64>, element: LongElement, scrap: &mut Scrap) {
        let rank = ranks.start.min(self.elements().size().count);
        let order = order_of(self.kind);
        self.splice(ranks, &[], scrap, None);
        if let Body::Packed(value) = &self.body {
            self.body = Body::Tree(Tree::new(&value[HEAD_LEN..], order));
        }
        if let Body::Tree(tree) = &mut self.body {
            tree.insert_long(rank, element, order);
        }
    }

    /// Adds a run of elements at the end.
    pub(crate) fn append(&mut self, run: &[u8], scrap: &mut Scrap) {
        self.splice(u64::MAX..u64::MAX, run, scrap, None);
    }

    /// Frees it in the course of later work.
    pub(crate) fn discard(self, scrap: &mut Scrap) {
        if let Body::Tree(tree) = self.body {
            scrap.add(tree);
        }
    }

    /// Replaces the elements of these ranks by a run, and appends them to `removed`.
    pub(crate) fn splice(&mut self, ranks: Range<u64>, added: &[u8], scrap: &mut Scrap, removed: Option<&mut Vec<u8>>) {
        self.splice_after(Bookmark::default(), ranks, added, scrap, removed);
    }

    /// [`Collection::splice`] after a search that has left this bookmark.
    pub(crate) fn splice_after(
        &mut self,
        bookmark: Bookmark,
        ranks: Range<u64>,
        added: &[u8],
        scrap: &mut Scrap,
        removed: Option<&mut Vec<u8>>,
    ) {
        let count = self.elements().size().count;
        let order = order_of(self.kind);
        let ranks = ranks.start.min(count)..ranks.end.min(count);
        let bookmark = if bookmark.rank == ranks.start {
            bookmark
        } else {
            Bookmark::default()
        };
        match &mut self.body {
            Body::Packed(value) => {
                let span = element::span(&value[HEAD_LEN..], count, &ranks, bookmark);
                let size = Size {
                    count: count - (ranks.end - ranks.start) + element::each(added).count() as u64,
                    bytes: (value.len() - HEAD_LEN - span.len() + added.len()) as u64,
                };
                let start = HEAD_LEN + span.start;
                let end = HEAD_LEN + span.end;
                let len = value.len();
                if let Some(removed) = removed {
                    removed.extend_from_slice(&value[start..end]);
                }
                value.resize(len.max(HEAD_LEN + size.bytes as usize), 0);
                value.copy_within(end..len, start + added.len());
                value[start..][..added.len()].copy_from_slice(added);
                value.truncate(HEAD_LEN + size.bytes as usize);
                value[1] = size.count as u8;
                if !size.is_packed() {
                    self.body = Body::Tree(Tree::new(&value[HEAD_LEN..], order));
                }
            }
            Body::Tree(tree) => {
                tree.splice(
                    ranks,
                    added,
                    &mut Cut {
                        order,
                        scrap,
                        removed,
                        bookmark,
                    },
                );
                let size = self.elements().size();
                if size.is_packed() {
                    let mut value = vec![self.kind, size.count as u8];
                    self.elements().copy_from(0, usize::MAX, &mut value);
                    self.body = Body::Packed(value);
                }
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Lent<'a> {
    /// The number of elements, and their run.
    Packed(u8, &'a [u8]),
    Tree(&'a Tree),
}

/// A collection as a reader sees it.
#[derive(Debug, Clone, Copy)]
pub struct Elements<'a> {
    kind: u8,
    body: Lent<'a>,
}

impl<'a> Elements<'a> {
    /// Those of an entry, with the tree that its value describes.
    pub(crate) fn of_stored(value: &'a [u8], tree: Option<&'a Tree>) -> Self {
        Self {
            kind: value[0],
            body: tree.map_or(Lent::Packed(value[1], &value[HEAD_LEN..]), Lent::Tree),
        }
    }

    /// From 1 to [`LAST_KIND`].
    pub const fn kind(self) -> u8 {
        self.kind
    }

    /// How many there are, and their bytes.
    pub const fn size(self) -> Size {
        match self.body {
            Lent::Packed(count, run) => Size {
                count: count as u64,
                bytes: run.len() as u64,
            },
            Lent::Tree(tree) => Size::of_tree(tree),
        }
    }

    /// In any kind but a list: how many elements are before `name`, and its value.
    pub fn search(self, name: &[u8]) -> (u64, Option<&'a [u8]>) {
        let (bookmark, value) = self.find(name);
        (bookmark.rank, value)
    }

    /// [`Elements::search`] with a bookmark.
    pub(crate) fn find(self, name: &[u8]) -> (Bookmark, Option<&'a [u8]>) {
        match self.body {
            Lent::Packed(_, run) => element::search(run, name),
            Lent::Tree(tree) => tree.search(name),
        }
    }

    /// Visits the elements of these ranks until `visit` returns `false`.
    pub fn visit(self, ranks: Range<u64>, is_backwards: bool, visit: &mut dyn FnMut(&'a [u8], &'a [u8]) -> bool) {
        let ranks = ranks.start..ranks.end.min(self.size().count);
        let mut of_run = |run, ranks| element::visit(run, ranks, is_backwards, visit);
        match self.body {
            _ if ranks.is_empty() => {}
            Lent::Packed(_, run) => _ = of_run(run, ranks),
            Lent::Tree(tree) => _ = tree.visit(&ranks, is_backwards, &mut of_run),
        }
    }

    /// Shares some bytes of one of its elements, unless it is packed.
    pub fn share(self, bytes: &[u8]) -> Option<SharedBytes> {
        match self.body {
            Lent::Packed(..) => None,
            Lent::Tree(tree) => tree.share(bytes),
        }
    }

    /// The extent of those whose memory `other` does not share, or more. See [`Tree::apart_from`].
    pub(crate) fn apart_from(self, other: Option<Elements<'_>>, most_nodes: usize, work: &mut usize) -> Size {
        match (self.body, other.map(|other| other.body)) {
            (Lent::Tree(own), Some(Lent::Tree(other))) => own.apart_from(other, most_nodes, work),
            _ => self.size(),
        }
    }

    /// The run of all elements, if they are packed.
    pub(crate) const fn packed(self) -> Option<&'a [u8]> {
        match self.body {
            Lent::Packed(_, run) => Some(run),
            Lent::Tree(_) => None,
        }
    }

    /// Appends about `bytes` of the elements from `rank` on, which is 0 or what an earlier call has returned. Returns the rank after them.
    pub(crate) fn copy_from(self, mut rank: u64, bytes: usize, out: &mut Vec<u8>) -> u64 {
        let ranks = rank..self.size().count;
        let enough = out.len().saturating_add(bytes);
        let mut copy = |run: &[u8], ranks: Range<u64>| {
            out.extend_from_slice(run);
            rank += ranks.end;
            out.len() < enough
        };
        match self.body {
            Lent::Packed(_, run) => copy(run, ranks),
            Lent::Tree(tree) => tree.visit(&ranks, false, &mut copy),
        };
        rank
    }

    /// Visits the runs from `rank` on, which begins one, each with the number of its elements, until `visit` returns `false`.
    pub(crate) fn visit_runs(self, rank: u64, visit: &mut dyn FnMut(&[u8], u64) -> bool) {
        match self.body {
            Lent::Packed(count, run) => visit(run, count.into()),
            Lent::Tree(tree) => tree.visit(&(rank..tree.sum.count), false, &mut |run, ranks| visit(run, ranks.end)),
        };
    }

    pub(crate) fn to_owned(self) -> Collection {
        let body = match self.body {
            Lent::Packed(count, run) => Body::Packed([&[self.kind, count], run].concat()),
            Lent::Tree(tree) => Body::Tree(tree.clone()),
        };
        Collection { kind: self.kind, body }
    }

    /// Panics on a broken invariant.
    pub(crate) fn check(self) {
        match self.body {
            Lent::Packed(count, run) => assert_eq!(element::count(run), Some(count.into()), "miscounted elements"),
            Lent::Tree(tree) => _ = tree.check(order_of(self.kind)),
        }
        assert_eq!(
            self.packed().is_some(),
            self.size().is_packed(),
            "a collection has the wrong form"
        );
    }
}

/// Whether a stored form is that of a list or a stream, in which applications keep their jobs.
pub(crate) const fn is_queue(value: &[u8]) -> bool {
    matches!(value[0], LIST | STREAM)
}

const fn order_of(kind: u8) -> Order {
    if kind == LIST { Order::Position } else { Order::Name }
}

/// Appends the edit that replaces the elements of these ranks. Returns where its run begins.
pub(crate) fn put_edit(edits: &mut Vec<u8>, ranks: &Range<u64>, added: &[Element<'_>]) -> usize {
    let len: usize = added.iter().map(|added| element::len_bytes(*added)).sum();
    edits.reserve(len + 32);
    put_edit_head(edits, ranks, len);
    let start = edits.len();
    for added in added {
        element::put(edits, *added);
    }
    start
}

/// Appends an edit without the run that it adds, which has `len` bytes.
#[inline]
pub(crate) fn put_edit_head(edits: &mut Vec<u8>, ranks: &Range<u64>, len: usize) {
    for number in [ranks.start, ranks.end - ranks.start, len as u64] {
        put_varint(edits, number);
    }
}

/// The ranks of an edit without its run, if that is all that `head` holds and the run has `len` bytes.
pub(crate) fn ranks_of_head(mut head: &[u8], len: u64) -> Option<Range<u64>> {
    let [start, removed, added] = [
        take_varint(&mut head)?,
        take_varint(&mut head)?,
        take_varint(&mut head)?,
    ];
    (head.is_empty() && added == len).then_some(start..start + removed)
}

/// Appends the edit that makes these elements of an empty collection.
pub(crate) fn put_whole(edits: &mut Vec<u8>, elements: Elements<'_>) {
    for number in [0, 0, elements.size().bytes] {
        put_varint(edits, number);
    }
    elements.copy_from(0, usize::MAX, edits);
}

/// Whether these bytes are edits from end to end.
pub(crate) fn are_edits(mut edits: &[u8]) -> bool {
    while !edits.is_empty() {
        if take_edit(&mut edits)
            .and_then(|(_, added)| element::count(added))
            .is_none()
        {
            return false;
        }
    }
    true
}

fn take_edit<'a>(edits: &mut &'a [u8]) -> Option<(Range<u64>, &'a [u8])> {
    let start = take_varint(edits)?;
    let removed = take_varint(edits)?;
    let len = take_varint(edits)?;
    Some((start..start + removed, edits.split_off(..usize::try_from(len).ok()?)?))
}
