//! The payload of a message that is sent, in pieces. A log entry or a value joins its message without being copied.

use std::ops::Range;

use bytes::Bytes;

/// Pieces that are sent one after another. The receiver sees them as one.
#[derive(Debug, Clone, Default)]
pub struct Payload {
    first: Bytes,
    /// Empty for most messages, which then need no allocation here.
    rest: Vec<Bytes>,
    len: usize,
}

impl Payload {
    /// Pieces from this length on are worth keeping apart. A shorter one is cheaper to copy.
    pub const LONG_BYTES: usize = 1 << 10;

    /// Appends a piece.
    pub fn push(&mut self, piece: Bytes) {
        self.len += piece.len();
        if self.first.is_empty() {
            self.first = piece;
        } else if !piece.is_empty() {
            self.rest.push(piece);
        }
    }

    /// Whether it has no bytes.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The length of all pieces, in bytes.
    pub const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// The pieces, in order.
    pub fn into_pieces(self) -> impl Iterator<Item = Bytes> {
        std::iter::once(self.first).chain(self.rest)
    }

    /// The pieces of a range of its bytes.
    pub(super) fn slice(&self, range: Range<usize>) -> impl Iterator<Item = Bytes> {
        let mut offset = 0;
        self.pieces().filter_map(move |piece| {
            let within = |at: usize| at.saturating_sub(offset).min(piece.len());
            let part = within(range.start)..within(range.end);
            offset += piece.len();
            (!part.is_empty()).then(|| piece.slice(part))
        })
    }

    /// All of it in one buffer.
    pub fn into_bytes(self) -> Bytes {
        if self.rest.is_empty() {
            return self.first;
        }
        self.into_pieces().collect::<Vec<_>>().concat().into()
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self {
            len: bytes.len(),
            first: bytes,
            rest: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_is_that_of_the_joined_pieces() {
        let mut payload = Payload::default();
        for piece in ["", "abc", "", "d", "efgh"] {
            payload.push(piece.into());
        }
        let whole = payload.clone().into_bytes();
        assert_eq!((&whole[..], payload.len()), (&b"abcdefgh"[..], 8));
        for (start, end) in (0..=8).flat_map(|start| (start..=8).map(move |end| (start, end))) {
            assert_eq!(
                payload.slice(start..end).collect::<Vec<_>>().concat(),
                whole[start..end]
            );
        }
    }
}
