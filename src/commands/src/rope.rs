//! A sequence of bytes whose long parts stay where they are: in a connection's input, or in a shard's pages.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;

/// The bytes of a long value that one request, one reply or one log entry carries.
pub const PIECE_BYTES: usize = 1 << 20;

/// The zeros that one log entry adds to a string.
pub(crate) const PADDING_BYTES: usize = 2 * PIECE_BYTES;

/// A long string that does not change, and is read in ranges.
pub trait LongString {
    /// Its length.
    fn len_bytes(&self) -> usize;

    /// Appends the bytes of a range that it has.
    fn read(&self, range: Range<usize>, out: &mut Vec<u8>);
}

impl LongString for Bytes {
    fn len_bytes(&self) -> usize {
        self.len()
    }

    fn read(&self, range: Range<usize>, out: &mut Vec<u8>) {
        out.extend_from_slice(&self[range]);
    }
}

/// A range of a long string, and the position among other bytes where it belongs.
#[derive(Clone)]
pub(crate) struct Insert {
    /// The position among the other bytes.
    pub at: usize,
    pub(crate) string: Rc<dyn LongString>,
    /// The part of the string that is inserted.
    pub range: Range<usize>,
}

impl std::fmt::Debug for Insert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} at {}", self.range, self.at)
    }
}

/// Bytes with inserts, which are in the order of their positions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rope<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) inserts: &'a [Insert],
}

impl Rope<'_> {
    #[inline]
    pub(crate) fn len_bytes(self) -> usize {
        self.bytes.len() + self.inserts.iter().map(|insert| insert.range.len()).sum::<usize>()
    }

    /// Appends the bytes of a range, as far as it has them.
    pub(crate) fn read(self, wanted: Range<usize>, out: &mut Vec<u8>) {
        let mut position = 0;
        let mut from = 0;
        let mut within = |part: Range<usize>| {
            let clamp = |at: usize| part.start + at.saturating_sub(position).min(part.len());
            let found = clamp(wanted.start)..clamp(wanted.end);
            position += part.len();
            found
        };
        for insert in self.inserts {
            out.extend_from_slice(&self.bytes[within(from..insert.at)]);
            insert.string.read(within(insert.range.clone()), out);
            from = insert.at;
        }
        out.extend_from_slice(&self.bytes[within(from..self.bytes.len())]);
    }
}

/// A [`Rope`] that owns its parts.
#[derive(Debug, Clone, Default)]
pub struct OwnedRope {
    pub(crate) bytes: Vec<u8>,
    pub(crate) inserts: Vec<Insert>,
}

impl OwnedRope {
    pub(crate) fn lent(&self) -> Rope<'_> {
        Rope {
            bytes: &self.bytes,
            inserts: &self.inserts,
        }
    }

    /// A copy in one piece.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.lent().len_bytes());
        self.lent().read(0..usize::MAX, &mut bytes);
        bytes
    }
}

impl PartialEq for OwnedRope {
    fn eq(&self, other: &Self) -> bool {
        self.to_vec() == other.to_vec()
    }
}

/// The part of `whole` that a slice is, if it lies there.
pub(crate) fn part_of(whole: &Bytes, slice: &[u8]) -> Option<Bytes> {
    let start = slice.as_ptr().addr().checked_sub(whole.as_ptr().addr())?;
    (start + slice.len() <= whole.len()).then(|| whole.slice(start..start + slice.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_is_read_across_inserts() {
        let string: Rc<dyn LongString> = Rc::new(Bytes::from_static(b"0123456789"));
        let inserts = [(0, 0..2), (2, 3..7), (2, 9..10), (4, 5..5)].map(|(at, range)| Insert {
            at,
            string: Rc::clone(&string),
            range,
        });
        let bytes = &b"abcde"[..];
        let inserts = &inserts[..];
        let whole = b"01ab34569cde";
        let rope = Rope { bytes, inserts };
        assert_eq!(rope.len_bytes(), whole.len());
        for (start, end) in (0..=14).flat_map(|end| (0..=end).map(move |start| (start, end))) {
            let mut out = Vec::new();
            rope.read(start..end, &mut out);
            assert_eq!(out, whole[start.min(12)..end.min(12)]);
        }
    }
}
