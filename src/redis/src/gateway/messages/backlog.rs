//! The messages that a subscriber has not been sent yet. All subscribers of a core share one copy of each.
//!
//! Replies that come before a message wait here too, and are counted apart. Unread replies make their client's commands
//! wait, whereas nothing slows its messages, so only those can close it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

/// What a chunk takes beside its bytes.
const CHUNK_BYTES: usize = 80;

/// The memory of a core's chunks, in bytes.
pub(crate) type Held = Rc<Cell<usize>>;

/// A piece of a message.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    held: Held,
}

impl Chunk {
    pub(crate) fn new(bytes: Vec<u8>, held: &Held) -> Rc<Self> {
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

#[derive(Debug)]
enum Piece {
    Message(Rc<Chunk>),
    /// The next of [`Backlog::replies`].
    Replies,
}

/// Output that comes before all other output of its connection.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// What has been copied for the socket, and not taken by it.
    staged: Vec<u8>,
    pieces: VecDeque<Piece>,
    replies: VecDeque<Vec<u8>>,
    /// Bytes of the first piece that have been copied.
    offset: usize,
    /// The lengths of the pieces of each kind.
    message_bytes: usize,
    reply_bytes: usize,
}

impl Backlog {
    /// The bytes to be sent.
    pub(crate) const fn len(&self) -> usize {
        self.staged.len() + self.message_bytes + self.reply_bytes - self.offset
    }

    /// The bytes of messages that have not been copied for the socket.
    pub(crate) fn message_bytes(&self) -> usize {
        match self.pieces.front() {
            Some(Piece::Message(_)) => self.message_bytes - self.offset,
            _ => self.message_bytes,
        }
    }

    /// The same for replies.
    pub(crate) fn reply_bytes(&self) -> usize {
        self.len() - self.staged.len() - self.message_bytes()
    }

    /// The memory that it shares with nobody, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.staged.len() + self.pieces.len() * size_of::<Piece>() + self.replies.len() * CHUNK_BYTES + self.reply_bytes
    }

    pub(crate) fn push_message(&mut self, chunk: Rc<Chunk>) {
        self.message_bytes += chunk.bytes.len();
        self.pieces.push_back(Piece::Message(chunk));
    }

    pub(crate) fn push_replies(&mut self, replies: Vec<u8>) {
        self.reply_bytes += replies.len();
        self.replies.push_back(replies);
        self.pieces.push_back(Piece::Replies);
    }

    /// Offers up to `limit` bytes to `send`, and returns how many it took.
    pub(crate) fn take(&mut self, limit: usize, send: impl FnOnce(&mut Vec<u8>)) -> usize {
        while let Some(piece) = self.pieces.front().filter(|_| self.staged.len() < limit) {
            let (bytes, total) = match piece {
                Piece::Message(chunk) => (&chunk.bytes, &mut self.message_bytes),
                Piece::Replies => (&self.replies[0], &mut self.reply_bytes),
            };
            let rest = &bytes[self.offset..];
            let len = rest.len().min(limit - self.staged.len());
            self.staged.extend_from_slice(&rest[..len]);
            self.offset += len;
            if self.offset == bytes.len() {
                *total -= std::mem::take(&mut self.offset);
                if matches!(self.pieces.pop_front(), Some(Piece::Replies)) {
                    self.replies.pop_front();
                }
            }
        }
        let offered = self.staged.len();
        send(&mut self.staged);
        offered - self.staged.len()
    }
}
