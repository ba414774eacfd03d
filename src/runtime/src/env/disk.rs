//! A core's directory over its [`Files`]: files are opened with `O_DIRECT` where the file system knows it, so what was written never
//! sits in a page cache that a failed sync could lose behind our back.
//!
//! Whatever may wait for the disk runs on another thread. The core itself asks only for a file's length and for the free space, which a
//! local file system answers from memory.
//! A removed file is never closed on the core, because that close frees its blocks and can wait for the disk.

use std::ffi::CString;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::{Deref, Range};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use generation_env::defer;
use generation_env::disk::{BLOCK_BYTES, Blocks, Directory, File, Open, OpenFile, ReadBytes, Reading};
use rustix::fs::{OFlags, fcntl_setfl, fstat, fstatfs, statvfs};

use super::files::{Files, Syncing, is_open_once};
use super::write_cache;

/// Longest write in one piece, in bytes.
const PIECE_BYTES: usize = 4 << 20;

/// Longest write to a file in memory that the core makes itself, in bytes.
const INLINE_BYTES: usize = 256 << 10;

/// Bytes of a removed file that are given back in one piece.
const RELEASE_BYTES: u64 = 1 << 20;

/// A directory of the core's own.
#[derive(Clone)]
pub struct CoreDisk {
    files: Files,
    root: Rc<Path>,
    /// Whether the disk needs a flush of its write cache to make a write durable.
    needs_flush: bool,
}

impl std::fmt::Debug for CoreDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CoreDisk")
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

impl CoreDisk {
    /// Of this directory, which is made if it does not exist.
    pub(super) fn new(files: Files, root: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&root)?;
        // Whatever becomes of the process's own directory.
        let root = std::path::absolute(root)?;
        Ok(Self {
            files,
            needs_flush: write_cache::needs_flush(&root),
            root: root.into(),
        })
    }

    /// The directory that holds this one.
    pub(super) fn parent(&self) -> Option<Self> {
        Some(Self {
            files: self.files.clone(),
            root: self.root.parent()?.into(),
            needs_flush: self.needs_flush,
        })
    }

    fn path(&self, path: &str) -> io::Result<PathBuf> {
        if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            let message = format!("`{path}` is outside the core's directory");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(self.root.join(path))
    }

    /// As [`CoreDisk::path`]; empty is the root.
    fn directory(&self, directory: &str) -> io::Result<PathBuf> {
        match directory {
            "" => Ok(self.root.to_path_buf()),
            _ => self.path(directory),
        }
    }
}

/// The names in a directory; none if it does not exist.
fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    // Names that are no UTF-8 are nobody's we know.
    let names = entries.map(|entry| Ok(entry?.file_name().into_string().ok()));
    names.filter_map(io::Result::transpose).collect()
}

/// A path as the kernel takes it.
fn c_string(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from)
}

impl CoreDisk {
    async fn sync(&self, directory: &Path) -> io::Result<()> {
        let opened = self
            .files
            .open(c_string(directory)?, libc::O_RDONLY | libc::O_DIRECTORY);
        let directory = Arc::new(opened.await?);
        self.files.sync(&directory, false).await
    }

    /// Gives the space of a file that was removed from `directory` back piece by piece, unless somebody may still read it: a follower that is sent
    /// it, a backup. All at once keeps the journal's writes waiting, some 20 ms for 100 MB.
    async fn release(&self, file: &Arc<OwnedFd>, directory: &Path) -> io::Result<()> {
        let stat = fstat(file)?;
        let len = stat.st_size.cast_unsigned();
        if len <= RELEASE_BYTES || stat.st_nlink > 0 || !is_open_once(file) {
            return Ok(());
        }
        // No crash may bring it back with holes.
        self.sync(directory).await?;
        for offset in (0..len).step_by(RELEASE_BYTES as usize) {
            self.files.punch_hole(file, offset, RELEASE_BYTES).await?;
            // It may have completed at once.
            defer().await;
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl Directory for CoreDisk {
    async fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let path = self.directory(directory)?;
        self.files.call(move || names_in(&path)).await
    }

    async fn create_directory(&self, directory: &str) -> io::Result<()> {
        let path = self.directory(directory)?;
        let wanted = path.clone();
        self.files.call(move || fs::create_dir_all(wanted)).await?;
        let mut made = path.as_path();
        while let Some(parent) = made.parent().filter(|_| made != &*self.root) {
            self.sync(parent).await?;
            made = parent;
        }
        match self.root.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => self.sync(parent).await,
            _ => Ok(()),
        }
    }

    async fn open(&self, path: &str, how: Open) -> io::Result<File> {
        let flags = match how {
            Open::Read => libc::O_RDONLY,
            Open::Write => libc::O_RDWR,
            Open::CreateNew => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
        };
        let file = self.files.open(c_string(&self.path(path)?)?, flags).await?;
        // A file system in memory has no way past the cache, and says so.
        let _ = fcntl_setfl(&file, OFlags::DIRECT);
        let file_system = fstatfs(&file).map(|stat| stat.f_type);
        let writes_in_place = matches!(file_system, Ok(libc::EXT4_SUPER_MAGIC | libc::XFS_SUPER_MAGIC));
        let syncing = match (self.needs_flush, writes_in_place) {
            (false, _) => Syncing::ByFlag,
            (true, true) => Syncing::Linked,
            (true, false) => Syncing::Afterwards,
        };
        Ok(File::new(CoreFile {
            files: self.files.clone(),
            is_in_memory: file_system == Ok(libc::TMPFS_MAGIC),
            writes_in_place,
            syncing,
            file: Some(Arc::new(file)),
        }))
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = c_string(&self.path(from)?)?;
        let to = c_string(&self.path(to)?)?;
        self.files.rename(from, to).await
    }

    async fn remove(&self, path: &str) -> io::Result<()> {
        let path = self.path(path)?;
        let file = self.files.open(c_string(&path)?, libc::O_RDWR | libc::O_NOFOLLOW).await;
        self.files.remove(c_string(&path)?).await?;
        let (Ok(file), Some(directory)) = (file.map(Arc::new), path.parent()) else {
            return Ok(());
        };
        if let Err(error) = self.release(&file, directory).await {
            tracing::debug!(path = %path.display(), %error, "freeing a removed file's space all at once");
        }
        if let Some(file) = Arc::into_inner(file) {
            // The name is gone, which is all that was asked for.
            let _ = self.files.close(file).await;
        }
        Ok(())
    }

    async fn sync_directory(&self, directory: &str) -> io::Result<()> {
        self.sync(&self.directory(directory)?).await
    }

    fn available_bytes(&self) -> io::Result<u64> {
        let stat = statvfs(&*self.root)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }
}

/// A file that is read and written past the page cache, where that can be.
pub struct CoreFile {
    files: Files,
    /// It is on tmpfs, where a write is a copy and waits for nothing. Otherwise each one would go to another thread.
    is_in_memory: bool,
    /// It is on ext4 or XFS. A file system that copies on write allocates anew for each write.
    writes_in_place: bool,
    syncing: Syncing,
    /// `None` only while this is dropped.
    file: Option<Arc<OwnedFd>>,
}

impl Drop for CoreFile {
    fn drop(&mut self) {
        // A snapshot that was replaced while it was being sent.
        if let Some(file) = self.file.take().and_then(Arc::into_inner)
            && fstat(&file).is_ok_and(|stat| stat.st_nlink == 0)
        {
            drop(self.files.close(file));
        }
    }
}

impl std::fmt::Debug for CoreFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CoreFile")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

/// What was read from a [`CoreFile`], in the buffer that the kernel has filled.
pub struct FileBytes {
    files: Files,
    buffer: Blocks,
    wanted: Range<usize>,
}

impl Deref for FileBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buffer[self.wanted.clone()]
    }
}

impl Drop for FileBytes {
    fn drop(&mut self) {
        self.files.recycle(std::mem::take(&mut self.buffer));
    }
}

#[async_trait(?Send)]
impl OpenFile for CoreFile {
    async fn len(&self) -> io::Result<u64> {
        Ok(fstat(self.file())?.st_size.cast_unsigned())
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        match self.files.allocate(self.file(), len).await {
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => self.fill(len).await,
            allocated => allocated,
        }
    }

    fn is_first_write_dearer(&self) -> bool {
        self.writes_in_place
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        // Whole blocks are read, whatever is wanted of them.
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let begin = offset - skipped as u64;
        let end = skipped + len;
        // At once: a stream that reads ahead polls its newest reads only when it has run out of older ones.
        let first = self.files.read(self.file(), self.files.buffer(end), 0, begin);
        Box::pin(async move {
            let (mut filled, mut buffer) = first.await?;
            while filled < end {
                let from = filled - filled % BLOCK_BYTES;
                let count;
                (count, buffer) = self.files.read(self.file(), buffer, from, begin + from as u64).await?;
                if from + count <= filled {
                    break;
                }
                filled = from + count;
            }
            Ok(ReadBytes::new(FileBytes {
                files: self.files.clone(),
                buffer,
                wanted: skipped..filled.clamp(skipped, end),
            }))
        })
    }

    async fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(offset, bytes, false).await
    }

    fn blocks(&self, len: usize) -> Blocks {
        self.files.buffer(len)
    }

    /// One completion instead of two, where that is possible: each costs a lone write a wake-up of the core, and of another thread.
    async fn write_blocks(&self, offset: u64, blocks: Blocks, written: fn()) -> io::Result<()> {
        let writing = async {
            if blocks.is_empty() || blocks.len() > PIECE_BYTES || !offset.is_multiple_of(BLOCK_BYTES as u64) {
                return self.write(offset, &blocks, true).await;
            }
            let (count, blocks) = self.write_piece(offset, blocks, true).await?;
            let rest = self.write(offset + count as u64, &blocks[count..], true).await;
            self.files.recycle(blocks);
            rest
        };
        let result = writing.await;
        written();
        result
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.files.sync(self.file(), true).await
    }
}

impl CoreFile {
    fn file(&self) -> &Arc<OwnedFd> {
        self.file.as_ref().expect("invariant: it is open until it is dropped")
    }

    /// Extends the file to `len` with zeros, where the file system has no `fallocate`. A hole would not reserve the space.
    async fn fill(&self, len: u64) -> io::Result<()> {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        let before = self.len().await?;
        if before >= len {
            return Ok(());
        }
        // In small pieces, so that the journal's writes get their turns.
        let zeros = vec![0; RELEASE_BYTES as usize];
        let end = len.next_multiple_of(BLOCK);
        for offset in (before.next_multiple_of(BLOCK)..end).step_by(zeros.len()) {
            self.write(offset, &zeros[..RELEASE_BYTES.min(end - offset) as usize], false)
                .await?;
            defer().await;
        }
        let file = Arc::clone(self.file());
        self.files.call(move || Ok(rustix::fs::ftruncate(&file, len)?)).await
    }

    /// Writes all of `bytes`, each piece durably if that `is_durable`.
    async fn write(&self, offset: u64, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        if !offset.is_multiple_of(BLOCK_BYTES as u64) || !bytes.len().is_multiple_of(BLOCK_BYTES) {
            let message = format!("{} bytes at {offset} are not whole blocks", bytes.len());
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        let mut written = 0;
        while written < bytes.len() {
            let left = &bytes[written..];
            let piece = &left[..left.len().min(PIECE_BYTES)];
            let mut buffer = self.files.buffer(piece.len());
            buffer.copy_from_slice(piece);
            let (count, buffer) = self.write_piece(offset + written as u64, buffer, is_durable).await?;
            self.files.recycle(buffer);
            written += count;
        }
        Ok(())
    }

    /// Writes at least one whole block of `buffer`. Returns how many bytes, and the buffer.
    async fn write_piece(&self, offset: u64, buffer: Blocks, is_durable: bool) -> io::Result<(usize, Blocks)> {
        let (count, buffer) = if self.is_in_memory && buffer.len() <= INLINE_BYTES {
            let count = rustix::io::retry_on_intr(|| rustix::io::pwrite(self.file(), &buffer, offset))?;
            (count, buffer)
        } else {
            let syncing = is_durable.then_some(self.syncing);
            self.files.write(self.file(), buffer, offset, syncing).await?
        };
        // What goes on from the middle of a block cannot bypass the page cache.
        if count == 0 || !count.is_multiple_of(BLOCK_BYTES) {
            return Err(ErrorKind::WriteZero.into());
        }
        Ok((count, buffer))
    }
}
