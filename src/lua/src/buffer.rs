//! Bytes that are built outside Lua's heap, under the same limits.

use std::ops::Deref;

use crate::context::Context;
use crate::meter::{BYTES_PER_STEP, PIECE_BYTES};
use crate::stack::Stack;

const MIN_CAPACITY: usize = 64;

/// A byte vector whose capacity counts as the machine's memory, and whose copying is charged in pieces.
pub struct Buffer<'a> {
    context: &'a Context,
    bytes: Vec<u8>,
    reserved: usize,
}

impl<'a> Buffer<'a> {
    /// An empty buffer.
    pub fn new(stack: &Stack<'a>) -> Self {
        Self {
            context: stack.context(),
            bytes: Vec::new(),
            reserved: 0,
        }
    }

    /// Makes room for more bytes.
    #[inline]
    pub fn reserve(&mut self, more: usize) {
        if more > self.reserved - self.bytes.len() {
            self.grow(more);
        }
    }

    /// Appends a byte.
    #[inline]
    pub fn push(&mut self, byte: u8) {
        self.reserve(1);
        self.context.charge(1);
        self.bytes.push(byte);
    }

    /// Appends bytes.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        for piece in bytes.chunks(PIECE_BYTES) {
            self.context.charge(1 + piece.len() / BYTES_PER_STEP);
            self.bytes.extend_from_slice(piece);
        }
    }

    /// The bytes, which no longer count as the machine's.
    pub fn into_vec(mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }

    fn grow(&mut self, more: usize) {
        let needed = self.bytes.len().saturating_add(more);
        // A large string is often followed by a few bytes.
        let capacity = needed
            .saturating_add(MIN_CAPACITY)
            .max(self.reserved + self.reserved / 2);
        let reservation = self.context.heap.borrow_mut().reserve(capacity);
        if reservation.is_none() {
            self.context.stop_for_memory();
        }
        let larger = Self {
            context: self.context,
            bytes: Vec::with_capacity(capacity),
            reserved: capacity,
        };
        let old = std::mem::replace(self, larger);
        self.extend(&old);
    }
}

impl Deref for Buffer<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer<'_> {
    fn drop(&mut self) {
        self.context.heap.borrow_mut().release(self.reserved);
    }
}
