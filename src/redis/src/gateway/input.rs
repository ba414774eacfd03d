//! The bytes of one connection that have arrived and are not executed yet.
//!
//! Most commands never get here, because they are executed from the socket's own buffer. What stays is the start of a command whose rest
//! has not arrived, and the commands of a connection that has to wait.

use bytes::Bytes;

use super::requests::frames::LONG_BYTES;
use super::room::BACKLOG_BYTES;
use crate::parser::Parser;
use crate::rope::PIECE_BYTES;

/// How many times as much as has arrived of a long command is reserved. Memory that nothing is written to costs next to nothing, and a
/// buffer that grows is copied.
const GROWTH: usize = 8;

/// Room for the arguments that follow a long one, in bytes.
pub(super) const TAIL_BYTES: usize = 256;

/// The bytes of a connection that are not executed yet.
#[derive(Debug, Default)]
pub(super) struct Input {
    bytes: Vec<u8>,
    /// How many of them have been executed.
    parsed: usize,
}

impl Input {
    /// The bytes that are not executed.
    #[inline]
    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes[self.parsed..]
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The memory that it uses, in bytes.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Appends bytes. The first command is known to have `awaited` bytes.
    pub(super) fn push(&mut self, bytes: &[u8], awaited: usize) {
        // Many whole commands are not moved for each piece that follows them.
        let rest_len = self.bytes.len() - self.parsed;
        if self.parsed >= rest_len || rest_len <= PIECE_BYTES.max(awaited) {
            self.bytes.drain(..std::mem::take(&mut self.parsed));
        }
        let len = self.bytes.len() + bytes.len();
        if len > self.bytes.capacity() {
            let wanted = if len > PIECE_BYTES && awaited > GROWTH * PIECE_BYTES {
                // It is never copied, whatever follows it.
                len.max(awaited + PIECE_BYTES)
            } else {
                len.max((awaited + TAIL_BYTES).min(GROWTH * len))
            };
            self.bytes.reserve(wanted - self.bytes.len());
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Makes room for up to `len` bytes in all, and for more to follow without a copy, up to `most`.
    pub(super) fn reserve(&mut self, len: usize, most: usize) {
        if len + PIECE_BYTES > self.bytes.capacity() {
            let wanted = most.min(GROWTH * len) + PIECE_BYTES;
            self.bytes.reserve_exact(wanted.saturating_sub(self.bytes.len()));
        }
    }

    /// Drops bytes that have been executed.
    pub(super) fn consume(&mut self, len: usize) {
        self.parsed += len;
        if self.parsed == self.bytes.len() {
            self.bytes.clear();
            self.bytes.shrink_to(BACKLOG_BYTES);
            self.parsed = 0;
        }
    }

    /// Takes the memory itself, if the command at which `parser` has stopped has arrived as far as is known, is long,
    /// and fills a good part of it. A request can then keep its value there.
    pub(super) fn take_if_long(&mut self, parser: &Parser) -> Option<Bytes> {
        let awaited = parser.awaited();
        let len = self.bytes.len();
        let is_long = (awaited >= LONG_BYTES && awaited >= self.bytes.capacity() / 4)
            || (len > GROWTH * PIECE_BYTES && parser.known_len() >= len / 2);
        (is_long && self.parsed == 0 && self.bytes.len() >= awaited).then(|| std::mem::take(&mut self.bytes).into())
    }

    /// The input that is left of memory that was [taken](Self::take_if_long), when its first `used` bytes have been executed.
    pub(super) fn left_of(taken: Bytes, used: usize) -> Self {
        // With nothing executed nobody shares the memory, and it comes back without a copy.
        let bytes = if used == 0 {
            taken.into()
        } else {
            taken[used..].to_vec()
        };
        Self { bytes, parsed: 0 }
    }

    /// Frees the memory that it does not use, if that is more than it uses and than `kept_bytes`.
    #[inline]
    pub(super) fn trim(&mut self, kept_bytes: usize) {
        if self.bytes.capacity() > kept_bytes.max(2 * self.rest().len()) && self.rest().len() <= BACKLOG_BYTES {
            *self = Self {
                bytes: self.rest().to_vec(),
                parsed: 0,
            };
        }
    }

    /// Frees the memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
    }
}
