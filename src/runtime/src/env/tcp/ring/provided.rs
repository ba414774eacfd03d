//! The buffers that the kernel picks from for multishot receives (`io_uring_register_buf_ring(3)`).
//!
//! # Invariant
//! A buffer is the kernel's from [`ProvidedBuffers::give_back`] until a completion names it, and is read only in between,
//! through its [`Filled`].

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use generation_env::disk::{BLOCK_BYTES, Blocks};
use io_uring::types::BufRingEntry;
use io_uring::{IoUring, cqueue};
use rustix::param::page_size;

/// The id of the buffer group in its ring.
pub(super) const GROUP: u16 = 0;

/// The size of a buffer, and how many there are: a power of two.
pub(super) const BUFFER_BYTES: usize = 2 << 10;
const BUFFERS: u16 = 1_024;

const QUEUE_BYTES: usize = BUFFERS as usize * size_of::<BufRingEntry>();
const TOTAL_BYTES: usize = QUEUE_BYTES + BUFFERS as usize * BUFFER_BYTES;

/// A buffer that the kernel has filled. It must be [given back](ProvidedBuffers::give_back).
#[derive(Debug)]
#[must_use]
pub(super) struct Filled {
    id: u16,
    len: usize,
}

impl Filled {
    /// The buffer that a completion names, if it names one. It must be called once for each completion.
    pub(super) fn of(completion: &cqueue::Entry) -> Option<Self> {
        let id = cqueue::buffer_select(completion.flags()).filter(|id| *id < BUFFERS)?;
        let len = usize::try_from(completion.result()).unwrap_or(0).min(BUFFER_BYTES);
        Some(Self { id, len })
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }
}

/// See the module. It must outlive the receives of its ring.
pub(super) struct ProvidedBuffers {
    /// The queue of free buffers, and then the buffers. It is reached through `start` only.
    _memory: Blocks,
    start: NonNull<u8>,
    tail: u16,
}

impl ProvidedBuffers {
    /// Fails before Linux 5.19.
    pub(super) fn register(ring: &IoUring) -> io::Result<Self> {
        let mut memory = Blocks::default();
        let start = NonNull::from(page_aligned(&mut memory, page_size())).cast::<u8>();
        // SAFETY: the queue is zeroed, aligned to a page, and on the heap, where it stays for as long as the ring receives.
        unsafe {
            let queue = start.as_ptr() as u64;
            ring.submitter()
                .register_buf_ring_with_flags(queue, BUFFERS, GROUP, 0)?;
        }
        let mut buffers = Self {
            _memory: memory,
            start,
            tail: 0,
        };
        (0..BUFFERS).for_each(|id| buffers.give_back(Filled { id, len: 0 }));
        Ok(buffers)
    }

    pub(super) fn bytes<'a>(&'a self, filled: &'a Filled) -> &'a [u8] {
        // SAFETY: the range is within one buffer, which the kernel does not touch while its `Filled` exists.
        unsafe { std::slice::from_raw_parts(self.buffer(filled.id), filled.len) }
    }

    #[expect(clippy::needless_pass_by_value, reason = "the buffer is the kernel's from here on")]
    pub(super) fn give_back(&mut self, filled: Filled) {
        let queue = self.start.cast::<BufRingEntry>().as_ptr();
        // SAFETY: the place is within the queue, and the kernel reads it only after the tail has passed it: no more buffers exist than
        // places. The setters leave the tail alone, which shares the first entry.
        let entry = unsafe { &mut *queue.add(usize::from(self.tail % BUFFERS)) };
        entry.set_addr(self.buffer(filled.id) as u64);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(filled.id);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the tail is an aligned `u16` within the queue, which the kernel only reads.
        let tail = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(queue).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }

    fn buffer(&self, id: u16) -> *const u8 {
        let offset = QUEUE_BYTES + usize::from(id) * BUFFER_BYTES;
        self.start.as_ptr().wrapping_add(offset)
    }
}

/// Makes room for the queue and the buffers. The kernel refuses a queue that does not begin a page, which may be longer than a block.
fn page_aligned(memory: &mut Blocks, page_bytes: usize) -> &mut [u8] {
    memory.resize(TOTAL_BYTES + page_bytes.saturating_sub(BLOCK_BYTES));
    let skipped = memory.as_ptr().align_offset(page_bytes);
    &mut memory[skipped..][..TOTAL_BYTES]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_begins_a_page_of_any_size() {
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            // They are held together, so that their addresses differ.
            for memory in &mut <[Blocks; 4]>::default() {
                let bytes = page_aligned(memory, page_bytes);
                assert_eq!((bytes.as_ptr().addr() % page_bytes, bytes.len()), (0, TOTAL_BYTES));
            }
        }
    }
}
