//! The disk as one core of a node sees it: a directory of its own, files written in whole blocks, and what makes them durable.
//!
//! Nothing is durable before [`File::sync_data`] has returned `Ok` for its bytes and [`Disk::sync_directory`] for its name. After
//! an error of a write or a sync nothing may be assumed of that file's unsynced bytes, and a later successful sync proves nothing
//! about them: the caller gives the file up.
//!
//! Paths are relative to the core's directory, with `/` between their parts, and never leave it.

use std::future::Future;
use std::io;
use std::ops::{Deref, DerefMut};

use zerocopy::{FromBytes, FromZeros as _, Immutable, IntoBytes, KnownLayout};

/// Offsets and lengths of writes are multiples of this, so that they can bypass the page cache.
pub const BLOCK_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// A buffer of whole blocks, aligned for I/O that bypasses the page cache.
#[derive(Debug, Default)]
pub struct Blocks {
    /// It never shrinks, so that a buffer that is reused is not zeroed again.
    memory: Vec<Block>,
    len: usize,
}

impl Blocks {
    /// Sets the length to `len` bytes, rounded up to whole blocks. Added bytes are zeros, or what the buffer held there earlier.
    pub fn resize(&mut self, len: usize) {
        self.len = len.div_ceil(BLOCK_BYTES);
        if self.memory.len() < self.len {
            self.memory.reserve_exact(self.len - self.memory.len());
            self.memory.resize_with(self.len, Block::new_zeroed);
        }
    }

    /// The most bytes that it has had.
    pub fn capacity(&self) -> usize {
        self.memory.len() * BLOCK_BYTES
    }
}

impl Deref for Blocks {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.memory[..self.len].as_bytes()
    }
}

impl DerefMut for Blocks {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.memory[..self.len].as_mut_bytes()
    }
}

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// An existing file, to be read.
    Read,
    /// An existing file, to be read and written.
    Write,
    /// A new file, to be read and written; an existing one of that name is an error.
    CreateNew,
}

/// A core's directory.
pub trait Disk: Clone + 'static {
    /// A file of it.
    type File: File;

    /// The names in a directory, without order. A directory that does not exist is empty.
    fn list(&self, directory: &str) -> impl Future<Output = io::Result<Vec<String>>>;

    /// Makes a directory and those above it, durably. That it exists already is no error.
    fn create_directory(&self, directory: &str) -> impl Future<Output = io::Result<()>>;

    /// Opens a file.
    fn open(&self, path: &str, how: Open) -> impl Future<Output = io::Result<Self::File>>;

    /// Gives a file another name, taking the place of a file of that name.
    fn rename(&self, from: &str, to: &str) -> impl Future<Output = io::Result<()>>;

    /// Removes a file. Its bytes may come back after a crash until the directory is synced.
    fn remove(&self, path: &str) -> impl Future<Output = io::Result<()>>;

    /// Makes the names of a directory durable.
    fn sync_directory(&self, directory: &str) -> impl Future<Output = io::Result<()>>;

    /// Bytes that can still be allocated.
    fn available_bytes(&self) -> io::Result<u64>;

    /// As [`Env::point`](super::Env::point), of the environment that is current, for whoever knows only its disk.
    #[inline]
    fn point(_point: &'static str) {}
}

/// An open file. Several operations may be under way at once; they complete in any order.
#[expect(clippy::len_without_is_empty, reason = "nobody asks whether a file is empty")]
pub trait File: 'static {
    /// What was read, where the system has put it.
    type Bytes: Deref<Target = [u8]>;

    /// Its length in bytes.
    fn len(&self) -> impl Future<Output = io::Result<u64>>;

    /// Allocates space up to `len` bytes and makes it the file's length. What was not written reads as zeros.
    fn allocate(&self, len: u64) -> impl Future<Output = io::Result<()>>;

    /// Reads `len` bytes, fewer only where the file ends. Any offset and length will do. The disk may begin before the future is polled.
    fn read_at(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<Self::Bytes>>;

    /// Writes all of `bytes`. Offset and length are multiples of [`BLOCK_BYTES`].
    fn write_at(&self, offset: u64, bytes: &[u8]) -> impl Future<Output = io::Result<()>>;

    /// Writes all of `bytes` as [`File::write_at`] does, and makes them durable. `written` is called in between, where there is an in
    /// between: a system that does both in one operation is asked once.
    fn write_durably(&self, offset: u64, bytes: &[u8], written: impl FnOnce()) -> impl Future<Output = io::Result<()>> {
        async move {
            let result = self.write_at(offset, bytes).await;
            written();
            result?;
            self.sync_data().await
        }
    }

    /// A buffer of `len` bytes for [`File::write_blocks`], with any contents.
    fn blocks(&self, len: usize) -> Blocks {
        let mut blocks = Blocks::default();
        blocks.resize(len);
        blocks
    }

    /// As [`File::write_durably`], without a copy where the system can write from the buffer itself.
    fn write_blocks(
        &self,
        offset: u64,
        blocks: Blocks,
        written: impl FnOnce(),
    ) -> impl Future<Output = io::Result<()>> {
        async move { self.write_durably(offset, &blocks, written).await }
    }

    /// Makes everything durable whose write had completed when this was called.
    fn sync_data(&self) -> impl Future<Output = io::Result<()>>;

    /// Closes the file. Dropping does too, without saying when.
    fn close(self) -> impl Future<Output = io::Result<()>>;
}
