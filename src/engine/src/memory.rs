//! Memory for arrays that grow in place, in chunks of 2 MiB: aligned, zeroed, resident only where touched.
//!
//! A [`Region`] reserves addresses ahead of its array, and makes them usable from the first on, chunk by chunk. What
//! is in it is reached by one comparison and one addition. A table of chunks takes three times as many instructions, and a lookup pays for
//! each entry and each part of the index it touches, some twelve times.
//!
//! A node may have thousands of shards, and only 512 GiB of addresses, as on aarch64 with 39 bits. A region therefore starts with
//! [`FIRST_CHUNKS`]. When it has filled its addresses, it moves to [`GROWTH`] times as many, without being copied.
//!
//! A chunk has small pages until it is [allowed](Region::allow_huge) a huge one, whatever the system's default is.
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

/// The chunks that a new region has addresses for: 8 MiB.
const FIRST_CHUNKS: usize = 4;

/// The factor by which a region's addresses grow.
const GROWTH: usize = 8;

/// Moving this much takes some 15 ms. A shard whose budget may fill it skips this step, and reserves the most at once.
const LONG_MOVE_BYTES: usize = 4 << 30;

/// An array's memory. Its bytes start out zero.
pub(crate) struct Region {
    /// The first byte, aligned to a chunk. Nothing else refers to the bytes as long as this lives.
    start: NonNull<u8>,
    /// Bytes that belong to the array. Another chunk behind them can be used too, so that what begins in the array ends in memory.
    len_bytes: usize,
    /// Bytes that there are addresses for, apart from that other chunk.
    reserved_bytes: usize,
    /// The most that it may become.
    most_bytes: usize,
    /// Whether its shard's budget may fill [`LONG_MOVE_BYTES`].
    is_large: bool,
}

// SAFETY: a region owns its bytes alone, as a `Box<[u8]>` does, and reaches them through `&self` or `&mut self` only.
unsafe impl Send for Region {}

impl Region {
    /// An empty one that may get so many chunks, for a shard with a budget of `budget_bytes`.
    pub(crate) fn new(budget_bytes: u64, most_chunks: usize) -> Self {
        let reserved_bytes = most_chunks.min(FIRST_CHUNKS) * CHUNK_BYTES;
        Self {
            start: system::reserve(reserved_bytes + CHUNK_BYTES),
            len_bytes: 0,
            reserved_bytes,
            most_bytes: most_chunks * CHUNK_BYTES,
            // What a shard takes is above its budget by up to a fifth while sizes drift.
            is_large: budget_bytes > LONG_MOVE_BYTES as u64 / 4 * 3,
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

    /// Moves to where there are more addresses.
    #[cold]
    fn relocate(&mut self) {
        let reserved_bytes = self.next_reserved_bytes();
        let start = system::reserve(reserved_bytes + CHUNK_BYTES);
        // SAFETY: the region has filled its addresses, so all are usable, and `&mut self` is the only way to them. The new ones are more.
        unsafe { system::relocate(self.start, start, self.reserved_bytes + CHUNK_BYTES) };
        self.start = start;
        self.reserved_bytes = reserved_bytes;
    }

    fn next_reserved_bytes(&self) -> usize {
        let next_bytes = self.reserved_bytes * GROWTH;
        if self.is_large && next_bytes >= LONG_MOVE_BYTES {
            self.most_bytes
        } else {
            next_bytes.min(self.most_bytes)
        }
    }

    /// How many chunks it has.
    pub(crate) fn chunks(&self) -> usize {
        self.len_bytes / CHUNK_BYTES
    }

    /// Gives all chunks but the first so many back.
    pub(crate) fn truncate(&mut self, chunks: usize) {
        while self.chunks() > chunks {
            let last = self.chunks() - 1;
            self.clear(last);
            self.forbid_huge(last);
            self.len_bytes -= CHUNK_BYTES;
        }
    }

    /// Gives the memory of a chunk back: it is zero again, and takes none until it is touched.
    ///
    /// It stays allowed a huge page, because a chunk that differs from its neighbours takes two of the process's 65,530 mappings.
    /// Whoever uses it again decides anew.
    pub(crate) fn clear(&mut self, chunk: usize) {
        // SAFETY: the chunk is this region's, and `&mut self` says that nobody refers to what is in it.
        unsafe { system::clear(self.chunk(chunk)) };
    }

    /// Moves the contents of a chunk to the chunk of the same number in another region. Here it is zero afterwards.
    pub(crate) fn give_chunk(&mut self, chunk: usize, to: &mut Self) {
        assert!(chunk < self.chunks().min(to.chunks()), "invariant: both have the chunk");
        // SAFETY: each chunk is its region's, and the two unique references say that nobody refers to what is in them.
        unsafe { system::take(self.chunk(chunk), to.chunk(chunk)) };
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

    /// Undoes [`Region::allow_huge`] for a chunk that was cleared.
    pub(crate) fn forbid_huge(&self, chunk: usize) {
        // SAFETY: the chunk is this region's.
        unsafe { system::forbid_huge(self.chunk(chunk), CHUNK_BYTES) };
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
        // SAFETY: these addresses are this region's own, and nobody refers to them any more.
        unsafe { system::release(self.start, self.reserved_bytes + CHUNK_BYTES) };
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
        const CHUNKS: u8 = FIRST_CHUNKS as u8 + 2;
        let mut region = Region::new(0, CHUNKS.into());
        for chunk in 0..CHUNKS {
            assert!(region.add_chunk());
            region
                .get_mut::<[u8; 8]>(usize::from(chunk) * CHUNK_BYTES + 64)
                .fill(chunk + 1);
        }
        assert!(!region.add_chunk());
        for chunk in 0..CHUNKS {
            let start = usize::from(chunk) * CHUNK_BYTES;
            assert_eq!(region.get::<[u8; 8]>(start + 64), &[chunk + 1; 8]);
            assert_eq!(region.get::<[u8; 64]>(start), &[0; 64]);
        }
        region.clear(0);
        assert_eq!(region.get::<u64>(64), &0);
    }

    #[test]
    #[cfg(all(target_os = "linux", not(miri)))]
    fn addresses_follow_the_use_and_a_large_budget_avoids_the_long_move() {
        let steps_mib = |budget_bytes| {
            let mut region = Region::new(budget_bytes, 16 << 10);
            let mut steps_mib = vec![region.reserved_bytes >> 20];
            while region.reserved_bytes < LONG_MOVE_BYTES {
                assert!(region.add_chunk());
                steps_mib.push(region.reserved_bytes >> 20);
            }
            steps_mib.dedup();
            steps_mib
        };
        assert_eq!(steps_mib(3 << 30), [8, 64, 512, 4 << 10]);
        assert_eq!(steps_mib(4 << 30), [8, 64, 512, 32 << 10]);
    }

    #[test]
    fn a_chunk_goes_to_another_region_and_both_stay_usable() {
        let [mut from, mut to] = [(); 2].map(|()| Region::new(0, 2));
        assert!(from.add_chunk() && from.add_chunk() && to.add_chunk() && to.add_chunk());
        for offset in [0, CHUNK_BYTES] {
            *from.get_mut::<u8>(offset) = 7;
        }
        from.give_chunk(1, &mut to);
        let firsts = |region: &Region| [0, CHUNK_BYTES].map(|offset| *region.get::<u8>(offset));
        assert_eq!([firsts(&from), firsts(&to)], [[7, 0], [0, 7]]);
        *from.get_mut::<u8>(CHUNK_BYTES) = 9;
        assert_eq!([firsts(&from), firsts(&to)], [[7, 9], [0, 7]]);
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
