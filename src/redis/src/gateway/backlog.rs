//! The messages that a subscriber has not been sent yet. All subscribers of a core share one copy of each.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

/// What a chunk takes beside its bytes.
const CHUNK_BYTES: usize = 80;

/// The memory of a core's chunks, in bytes.
pub(super) type Held = Rc<Cell<usize>>;

/// A piece of output.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) bytes: Vec<u8>,
    held: Held,
}

impl Chunk {
    pub(super) fn new(bytes: Vec<u8>, held: &Held) -> Rc<Self> {
        held.update(|held| held + bytes.capacity() + CHUNK_BYTES);
        let held = Rc::clone(held);
        Rc::new(Self { bytes, held })
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.held.update(|held| held - self.bytes.capacity() - CHUNK_BYTES);
    }
}

/// Output that comes before all other output of its connection.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// What has been copied for the socket, and not taken by it.
    staged: Vec<u8>,
    chunks: VecDeque<Rc<Chunk>>,
    /// Bytes of the first chunk that have been copied.
    offset: usize,
    len: usize,
}

impl Backlog {
    /// The bytes to be sent.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The memory that it shares with nobody, in bytes.
    pub(super) fn size(&self) -> usize {
        self.staged.len() + self.chunks.len() * size_of::<Rc<Chunk>>()
    }

    pub(super) fn push(&mut self, chunk: Rc<Chunk>) {
        self.len += chunk.bytes.len();
        self.chunks.push_back(chunk);
    }

    /// Offers up to `limit` bytes to `send`, and returns how many it took.
    pub(super) fn take(&mut self, limit: usize, send: impl FnOnce(&mut Vec<u8>)) -> usize {
        while let Some(chunk) = self.chunks.front().filter(|_| self.staged.len() < limit) {
            let rest = &chunk.bytes[self.offset..];
            let len = rest.len().min(limit - self.staged.len());
            self.staged.extend_from_slice(&rest[..len]);
            self.offset += len;
            if self.offset == chunk.bytes.len() {
                self.chunks.pop_front();
                self.offset = 0;
            }
        }
        let offered = self.staged.len();
        send(&mut self.staged);
        self.len -= offered - self.staged.len();
        offered - self.staged.len()
    }
}
