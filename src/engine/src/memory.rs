//! Memory for arrays that grow in place, in chunks of 2 MiB: aligned, zeroed, resident only where touched.
//!
//! A [`Region`] reserves addresses for what its array may become, and makes them usable from the first on, chunk by chunk. What
//! is in it is reached by one comparison and one addition. A table of chunks takes three times as many instructions, and a lookup pays for
//! each entry and each part of the index it touches, some twelve times.
//!
//! Few shards hold more than [`FEW_CHUNKS`], and a node may have thousands. One that grows beyond them although its budget was small moves to
//! other addresses, once, without being copied.
//!
//! Unsafe code here asks the system for addresses and for what is behind them, and makes references to positions that were compared with the
//! end of what is usable.

mod filling;
#[cfg(any(not(target_os = "linux"), miri))]
#[path = "memory/elsewhere.rs"]
mod system;
#[cfg(all(target_os = "linux", not(miri)))]
#[path = "memory/linux.rs"]
mod system;

use std::alloc::{Layout, handle_alloc_error};
use std::fmt;
use std::ptr::NonNull;

use zerocopy::{FromBytes, Immutable, IntoBytes};

pub(crate) use self::filling::Filling;

/// The size of a chunk, and the alignment of every region: a huge page of the usual processors.
pub(crate) const CHUNK_BYTES: usize = 2 << 20;

/// Chunks that addresses are reserved for where no more are expected: 4 GiB. Moving as many takes some 15 ms.
const FEW_CHUNKS: usize = if cfg!(miri) { 4 } else { 2048 };

/// An array's memory. Its bytes start out zero.
pub(crate) struct Region {
    /// The first byte, aligned to a chunk. Nothing else refers to the bytes as long as this lives.
    start: NonNull<u8>,
    /// Bytes that belong to the array. Another chunk behind them can be used too, so that what begins in the array ends in memory.
    len_bytes: usize,
    /// Bytes that there are addresses for.
    reserved_bytes: usize,
    /// The most that it may become.
    most_bytes: usize,
    /// Where the addresses begin that are reserved, and how many there are.
    space: (NonNull<u8>, usize),
}

// SAFETY: a region owns its bytes alone, as a `Box<[u8]>` does, and reaches them through `&self` or `&mut self` only.
unsafe impl Send for Region {}

impl Region {
    /// An empty one that may get so many chunks, for a shard with a budget of `budget_bytes`.
    pub(crate) fn new(budget_bytes: u64, most_chunks: usize) -> Self {
        let few_bytes = (FEW_CHUNKS * CHUNK_BYTES) as u64;
        // What a shard takes is above its budget by up to a fifth while sizes drift.
        let few = most_chunks.min(FEW_CHUNKS);
        let reserved = if budget_bytes > few_bytes / 4 * 3 {
            most_chunks
        } else {
            few
        };
        Self::with_reserve(reserved, most_chunks)
    }

    fn with_reserve(chunks: usize, most_chunks: usize) -> Self {
        let reserved_bytes = chunks * CHUNK_BYTES;
        let space_bytes = reserved_bytes + 2 * CHUNK_BYTES;
        let space = system::reserve(space_bytes);
        // SAFETY: less than a chunk further on, in a space that has two more than are used.
        let start = unsafe { space.add(space.align_offset(CHUNK_BYTES)) };
        Self {
            start,
            len_bytes: 0,
            reserved_bytes,
            most_bytes: most_chunks * CHUNK_BYTES,
            space: (space, space_bytes),
        }
    }

    /// Adds a chunk of zeros at the end; `false` if this is as large as it may become.
    ///
    /// Like every allocation of the standard library, it aborts when the system has no memory: the engine's budget, not the
    /// kernel's refusal, is what bounds a shard.
    pub(crate) fn add_chunk(&mut self) -> bool {
        if self.len_bytes == self.most_bytes {
            return false;
        }
        if self.len_bytes == self.reserved_bytes {
            self.relocate();
        }
        // With the one behind it.
        // SAFETY: these addresses are this region's.
        unsafe { system::make_usable(self.chunk(self.chunks()), 2 * CHUNK_BYTES) };
        self.len_bytes += CHUNK_BYTES;
        true
    }

    /// Moves to where there are addresses for all that this may become.
    #[cold]
    fn relocate(&mut self) {
        let most_chunks = self.most_bytes / CHUNK_BYTES;
        let mut larger = Self::with_reserve(most_chunks, most_chunks);
        for chunk in 0..self.chunks() {
            // SAFETY: both are chunks of regions that nobody refers to: one is new, the other about to be dropped.
            unsafe { system::take(self.chunk(chunk), larger.chunk(chunk)) };
        }
        larger.len_bytes = self.len_bytes;
        *self = larger;
    }

    /// How many chunks it has.
    pub(crate) fn chunks(&self) -> usize {
        self.len_bytes / CHUNK_BYTES
    }

    /// Gives all chunks but the first so many back.
    pub(crate) fn truncate(&mut self, chunks: usize) {
        while self.chunks() > chunks {
            self.clear(self.chunks() - 1);
            self.len_bytes -= CHUNK_BYTES;
        }
    }

    /// Gives the memory of a chunk back: it is zero again, and takes none until it is touched.
    pub(crate) fn clear(&mut self, chunk: usize) {
        // SAFETY: the chunk is this region's, and `&mut self` says that nobody refers to what is in it.
        unsafe { system::clear(self.chunk(chunk)) };
    }

    /// What begins at this offset in bytes.
    ///
    /// # Panics
    /// If that is behind the end, or no place for a `T`.
    #[inline]
    pub(crate) fn get<T: FromBytes + Immutable>(&self, offset: usize) -> &T {
        // SAFETY: the place is usable, aligned and initialised, and only `&mut self` can write to it.
        unsafe { self.place::<T>(offset).as_ref() }
    }

    /// As [`Region::get`], to be written.
    #[inline]
    pub(crate) fn get_mut<T: FromBytes + IntoBytes>(&mut self, offset: usize) -> &mut T {
        // SAFETY: as above, `&mut self` is the only way to the bytes, and those of any `T` are initialised.
        unsafe { self.place::<T>(offset).as_mut() }
    }

    /// Copies at most a chunk's worth of bytes from one offset to another.
    pub(crate) fn copy(&mut self, from: usize, to: usize, len_bytes: usize) {
        assert!(len_bytes <= CHUNK_BYTES, "invariant: a copy ends in its region");
        // SAFETY: a chunk's worth behind any place is usable and initialised, and `&mut self` is the only way to it.
        unsafe { self.place::<u8>(to).copy_from(self.place(from), len_bytes) };
    }

    #[inline]
    fn place<T>(&self, offset: usize) -> NonNull<T> {
        const { assert!(size_of::<T>() <= CHUNK_BYTES && align_of::<T>() <= CHUNK_BYTES) };
        assert!(
            offset < self.len_bytes && offset.is_multiple_of(align_of::<T>()),
            "invariant: a position is in its region"
        );
        // SAFETY: the addresses up to the end and a chunk further on belong to this region.
        unsafe { self.start.add(offset).cast() }
    }

    /// The first byte of a chunk of it, or of one that it may get.
    fn chunk(&self, number: usize) -> NonNull<u8> {
        assert!(
            number * CHUNK_BYTES <= self.reserved_bytes,
            "invariant: a chunk is in its region"
        );
        // SAFETY: the space goes further than the most that may be used of it.
        unsafe { self.start.add(number * CHUNK_BYTES) }
    }

    /// Lets the kernel put a huge page behind a chunk when it finds the time. Meant for chunks that are touched all over, which
    /// grow by nothing then.
    pub(crate) fn allow_huge(&self, chunk: usize) {
        // SAFETY: the chunk is this region's.
        unsafe { system::allow_huge(self.chunk(chunk)) };
    }

    /// Names a chunk for [`PlainChunk::collapse`].
    pub(crate) fn plain_chunk(&self, chunk: usize) -> PlainChunk {
        PlainChunk(self.chunk(chunk).addr().get())
    }
}

/// The address of 2 MiB of a shard that are all in use, and are held in small pages.
#[derive(Debug)]
pub struct PlainChunk(usize);

impl PlainChunk {
    /// Asks the kernel to put a huge page behind it, for fewer misses of the TLB. That takes as long as copying it, and several
    /// milliseconds where a hypervisor has to find the memory first. It changes no byte, so any thread may call it, even after the
    /// shard has given the chunk up.
    pub fn collapse(self) {
        system::collapse(self.0);
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        let (start, len_bytes) = self.space;
        // SAFETY: these addresses are this region's own, and nobody refers to them any more.
        unsafe { system::release(start, len_bytes) };
    }
}

impl fmt::Debug for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Region")
            .field("chunks", &self.chunks())
            .finish_non_exhaustive()
    }
}

/// Returns the memory behind some bytes to the system, as far as they fill its pages. They may be anything afterwards.
#[cold]
pub(crate) fn give_back(bytes: &mut [u8]) {
    system::give_back(bytes);
}

/// Gives up as the standard library does where there is no memory.
fn refuse(len_bytes: usize) -> ! {
    let layout = Layout::from_size_align(len_bytes, CHUNK_BYTES);
    handle_alloc_error(layout.expect("invariant: less than all addresses there are"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_zeroed_aligned_and_in_place() {
        let mut region = Region::new(0, 3);
        assert!(region.add_chunk());
        let first = std::ptr::from_ref(region.get::<[u8; 64]>(0));
        assert_eq!(first.align_offset(CHUNK_BYTES), 0);
        region.get_mut::<[u8; 8]>(8).fill(7);
        assert!(region.add_chunk());
        region.plain_chunk(0).collapse();
        region.allow_huge(1);
        assert_eq!(first, std::ptr::from_ref(region.get(0)));
        assert_eq!(
            region.get::<[u8; 16]>(0),
            &[0, 0, 0, 0, 0, 0, 0, 0, 7, 7, 7, 7, 7, 7, 7, 7]
        );
        assert!(region.add_chunk());
        assert!(!region.add_chunk(), "it is as large as it may become");
        // What begins in the last chunk may end behind it.
        assert_eq!(region.get::<[u8; 4096]>(3 * CHUNK_BYTES - 8), &[0; 4096]);
    }

    #[test]
    fn moves_to_more_addresses_with_all_it_holds() {
        let mut region = Region::with_reserve(2, 4);
        for chunk in 0..4u8 {
            assert!(region.add_chunk());
            region
                .get_mut::<[u8; 8]>(usize::from(chunk) * CHUNK_BYTES + 64)
                .fill(chunk + 1);
        }
        assert!(!region.add_chunk());
        for chunk in 0..4u8 {
            let start = usize::from(chunk) * CHUNK_BYTES;
            assert_eq!(region.get::<[u8; 8]>(start + 64), &[chunk + 1; 8]);
            assert_eq!(region.get::<[u8; 64]>(start), &[0; 64]);
        }
    }

    #[test]
    fn what_was_given_back_is_zero_again() {
        let mut region = Region::new(0, 2);
        assert!(region.add_chunk() && region.add_chunk());
        for chunk in [0, CHUNK_BYTES] {
            region.get_mut::<[u8; 8]>(chunk).fill(7);
        }
        region.clear(0);
        assert_eq!((region.get(0), region.get(CHUNK_BYTES)), (&[0u8; 8], &[7u8; 8]));
        region.truncate(1);
        assert_eq!(region.chunks(), 1);
        assert!(region.add_chunk());
        assert_eq!(region.get::<u64>(CHUNK_BYTES), &0);
    }

    #[test]
    #[cfg(all(target_os = "linux", not(miri)))]
    fn bytes_that_are_given_back_lose_their_pages_and_their_neighbours_nothing() {
        let mut bytes = vec![7; 300_000];
        give_back(&mut bytes[10..299_990]);
        assert_eq!(
            (&bytes[..10], bytes[150_000], &bytes[299_990..]),
            (&[7; 10][..], 0, &[7; 10][..])
        );
    }

    #[test]
    #[should_panic(expected = "a position is in its region")]
    fn nothing_is_reached_behind_the_end() {
        let mut region = Region::new(0, 2);
        assert!(region.add_chunk());
        region.get::<u8>(CHUNK_BYTES);
    }

    #[test]
    #[should_panic(expected = "a position is in its region")]
    fn nothing_is_reached_where_it_is_not_aligned() {
        let mut region = Region::new(0, 1);
        assert!(region.add_chunk());
        region.get::<u64>(4);
    }
}
