//! The disk as one core of a node sees it: a directory of its own, files written in whole blocks, and what makes them durable.
//!
//! Nothing is durable before [`OpenFile::sync_data`] has returned `Ok` for its bytes and [`Disk::sync_directory`] for its name. After
//! an error of a write or a sync nothing may be assumed of that file's unsynced bytes, and a later successful sync proves nothing
//! about them: the caller gives the file up.
//!
//! Paths are relative to the core's directory, with `/` between their parts, and never leave it.

use std::borrow::Cow;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::{fmt, io};

use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;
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

/// A core's directory, as an environment implements it. The node holds it as a [`Disk`], whose methods state the contracts.
#[async_trait(?Send)]
pub trait Directory: 'static {
    /// See [`Disk::list`].
    async fn list(&self, directory: &str) -> io::Result<Vec<String>>;

    /// See [`Disk::create_directory`].
    async fn create_directory(&self, directory: &str) -> io::Result<()>;

    /// See [`Disk::open`].
    async fn open(&self, path: &str, how: Open) -> io::Result<File>;

    /// See [`Disk::rename`].
    async fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// See [`Disk::remove`].
    async fn remove(&self, path: &str) -> io::Result<()>;

    /// See [`Disk::sync_directory`].
    async fn sync_directory(&self, directory: &str) -> io::Result<()>;

    /// See [`Disk::available_bytes`].
    fn available_bytes(&self) -> io::Result<u64>;

    /// See [`Disk::is_volatile`].
    fn is_volatile(&self) -> bool {
        false
    }
}

/// A core's directory, or one [below](Disk::below) it. A handle: clones are the same directory.
#[derive(Clone)]
pub struct Disk {
    directory: Rc<dyn Directory>,
    /// The path within `directory` to which all others are relative. `None`: that directory itself.
    root: Option<Rc<str>>,
}

impl Disk {
    /// Wraps an implementation.
    pub fn new(directory: impl Directory) -> Self {
        Self {
            directory: Rc::new(directory),
            root: None,
        }
    }

    /// A directory of this one as a disk of its own. It is made if it does not exist.
    pub async fn below(&self, root: &str) -> io::Result<Self> {
        self.create_directory(root).await?;
        Ok(Self {
            directory: Rc::clone(&self.directory),
            root: Some(self.at(root).into()),
        })
    }

    /// The names in a directory, without order. A directory that does not exist is empty.
    pub async fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        self.directory.list(&self.at(directory)).await
    }

    /// Makes a directory and those above it, durably. That it exists already is no error.
    pub async fn create_directory(&self, directory: &str) -> io::Result<()> {
        self.directory.create_directory(&self.at(directory)).await
    }

    /// Opens a file.
    pub async fn open(&self, path: &str, how: Open) -> io::Result<File> {
        self.directory.open(&self.at(path), how).await
    }

    /// Gives a file another name, taking the place of a file of that name.
    pub async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.directory.rename(&self.at(from), &self.at(to)).await
    }

    /// Removes a file. Its bytes may come back after a crash until the directory is synced.
    pub async fn remove(&self, path: &str) -> io::Result<()> {
        self.directory.remove(&self.at(path)).await
    }

    /// Makes the names of a directory durable.
    pub async fn sync_directory(&self, directory: &str) -> io::Result<()> {
        self.directory.sync_directory(&self.at(directory)).await
    }

    /// Bytes that can still be allocated.
    pub fn available_bytes(&self) -> io::Result<u64> {
        self.directory.available_bytes()
    }

    /// Whether its files are in the process's memory.
    pub fn is_volatile(&self) -> bool {
        self.directory.is_volatile()
    }

    fn at<'a>(&'a self, path: &'a str) -> Cow<'a, str> {
        match self.root.as_deref() {
            None => path.into(),
            Some(root) if path.is_empty() => root.into(),
            Some(root) => format!("{root}/{path}").into(),
        }
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("root", &self.root).finish_non_exhaustive()
    }
}

/// An open file, as an environment implements it. Several operations may be under way at once; they complete in any order.
#[expect(clippy::len_without_is_empty, reason = "nobody asks whether a file is empty")]
#[async_trait(?Send)]
pub trait OpenFile: 'static {
    /// Its length in bytes.
    async fn len(&self) -> io::Result<u64>;

    /// Allocates space up to `len` bytes and makes it the file's length. What was not written reads as zeros.
    async fn allocate(&self, len: u64) -> io::Result<()>;

    /// Whether the first durable write to an allocated block costs more than later ones, so that it pays to write zeros ahead.
    fn is_first_write_dearer(&self) -> bool {
        false
    }

    /// Reads `len` bytes, fewer only where the file ends. Any offset and length will do. The disk may begin before the
    /// future is polled.
    fn read_at(&self, offset: u64, len: usize) -> Reading<'_>;

    /// Says that nobody will read the bytes before `offset` again. A file in memory frees them.
    fn release_before(&self, _offset: u64) {}

    /// Writes all of `bytes`. Offset and length are multiples of [`BLOCK_BYTES`].
    async fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// A buffer of `len` bytes for [`OpenFile::write_blocks`], with any contents.
    fn blocks(&self, len: usize) -> Blocks {
        let mut blocks = Blocks::default();
        blocks.resize(len);
        blocks
    }

    /// Writes all of `blocks` and makes them durable, without a copy where the system can write from the buffer itself.
    /// `written` is called between the write and the sync, or after both where they are one operation.
    async fn write_blocks(&self, offset: u64, blocks: Blocks, written: fn()) -> io::Result<()> {
        let result = self.write_at(offset, &blocks).await;
        written();
        result?;
        self.sync_data().await
    }

    /// Makes everything durable whose write had completed when this was called.
    async fn sync_data(&self) -> io::Result<()>;

    /// Does what must be waited for before the file is dropped.
    async fn finish(&self) -> io::Result<()> {
        Ok(())
    }
}

/// An [`OpenFile`] of any disk.
pub struct File(Box<dyn OpenFile>);

impl File {
    /// Wraps an implementation.
    pub fn new(file: impl OpenFile) -> Self {
        Self(Box::new(file))
    }

    /// Closes the file. Dropping does too, without saying when.
    pub async fn close(self) -> io::Result<()> {
        self.0.finish().await
    }
}

impl Deref for File {
    type Target = dyn OpenFile;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

/// A read under way.
pub type Reading<'a> = LocalBoxFuture<'a, io::Result<ReadBytes>>;

/// What was read from a file, in the buffer where the system has put it.
pub struct ReadBytes(Box<dyn Deref<Target = [u8]>>);

impl ReadBytes {
    /// Wraps a buffer.
    pub fn new(buffer: impl Deref<Target = [u8]> + 'static) -> Self {
        Self(Box::new(buffer))
    }
}

impl Deref for ReadBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for ReadBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadBytes").field("len", &self.len()).finish()
    }
}
