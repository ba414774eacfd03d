//! A core's operations on files, through its [`ring`] or its [`threads`], and the buffers that they use.
//!
//! Whoever waits for an operation is a task of the core. The core looks for completions between its turns, and sleeps on one descriptor
//! beside its socket. An operation that was started runs to its end even if nobody waits for it, and keeps its file open until then.
//!
//! Not here: paths and their meaning, alignment.

mod ring;
mod threads;

use std::cell::RefCell;
use std::ffi::CString;
use std::future::Future;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::Either;
use generation_env::disk::Blocks;
use rustix::event::{PollFd, PollFlags};

use self::ring::Ring;
use self::threads::FileThreads;
use crate::backend::Backend;

/// Buffers kept for the next operations.
const SPARE_BUFFERS: usize = 8;

/// Buffers longer than this are not kept.
const SPARE_BYTES: usize = 1 << 20;

/// The permissions of a new file.
const MODE: u32 = 0o600;

/// How a write is made durable. File threads treat all ways alike, because their calls block anyway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syncing {
    /// The write has the flag `RWF_DSYNC`. It is for disks that need no flush. On any other, the kernel would leave the flush to a worker
    /// on the processor that takes the disk's interrupt, where it waits behind whatever runs there.
    ByFlag,
    /// A sync is linked to the write, and only one of the two reports its result. That is 0 for the sync, so the file system must be one
    /// that never writes 0 bytes without an error.
    Linked,
    /// A sync is started when the write has completed.
    Afterwards,
}

#[derive(Clone)]
enum Driver {
    Ring(Ring),
    Threads(FileThreads),
}

/// See the module. A handle: clones share their operations and buffers.
#[derive(Clone)]
pub(super) struct Files {
    driver: Driver,
    spare: Rc<RefCell<Vec<Blocks>>>,
}

impl Files {
    pub(super) fn new(backend: Backend) -> io::Result<Self> {
        let driver = match backend {
            Backend::IoUring => Driver::Ring(Ring::new()?),
            Backend::Epoll => Driver::Threads(FileThreads::start()?),
        };
        let spare = Rc::default();
        Ok(Self { driver, spare })
    }

    /// What to poll for completions nobody has seen.
    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        let descriptor = match &self.driver {
            Driver::Ring(ring) => ring.descriptor(),
            Driver::Threads(threads) => threads.descriptor(),
        };
        PollFd::from_borrowed_fd(descriptor, PollFlags::IN)
    }

    /// Takes completions in and wakes who waits for them. `true`: the kernel has not taken everything it was given, and is to be
    /// asked again soon.
    #[inline]
    pub(super) fn advance(&self) -> bool {
        match &self.driver {
            Driver::Ring(ring) => ring.advance(),
            Driver::Threads(threads) => {
                threads.advance();
                false
            }
        }
    }

    /// A buffer of `len` bytes, rounded up to whole blocks. What is in it is anything.
    pub(super) fn buffer(&self, len: usize) -> Blocks {
        let mut buffer = self.spare.borrow_mut().pop().unwrap_or_default();
        buffer.resize(len);
        buffer
    }

    /// Takes a buffer back.
    pub(super) fn recycle(&self, buffer: Blocks) {
        let mut spare = self.spare.borrow_mut();
        if spare.len() < SPARE_BUFFERS && buffer.capacity() <= SPARE_BYTES {
            spare.push(buffer);
        }
    }

    /// Starts to read what is at `offset` into a buffer, from its byte `from` on. Returns how many bytes, and the buffer.
    pub(super) fn read(
        &self,
        file: &Arc<OwnedFd>,
        buffer: Blocks,
        from: usize,
        offset: u64,
    ) -> impl Future<Output = io::Result<(usize, Blocks)>> + use<> {
        match &self.driver {
            Driver::Ring(ring) => Either::Left(ring.read(file, buffer, from, offset)),
            Driver::Threads(threads) => Either::Right(threads.read(file, buffer, from, offset)),
        }
    }

    /// Writes a buffer, or its first part. With `syncing`, all that was written is durable when this returns. Returns the number of bytes
    /// written, and the buffer.
    pub(super) async fn write(
        &self,
        file: &Arc<OwnedFd>,
        buffer: Blocks,
        offset: u64,
        syncing: Option<Syncing>,
    ) -> io::Result<(usize, Blocks)> {
        match &self.driver {
            Driver::Ring(ring) => ring.write(file, buffer, offset, syncing).await,
            Driver::Threads(threads) => threads.write(file, buffer, offset, syncing.is_some()).await,
        }
    }

    /// Makes the bytes of a file durable, with what is needed to find them, or everything about it.
    pub(super) async fn sync(&self, file: &Arc<OwnedFd>, data_only: bool) -> io::Result<()> {
        match &self.driver {
            Driver::Ring(ring) => ring.sync(file, data_only).await,
            Driver::Threads(threads) => threads.sync(file, data_only).await,
        }
    }

    /// Allocates the first `len` bytes of a file, and makes it that long.
    pub(super) async fn allocate(&self, file: &Arc<OwnedFd>, len: u64) -> io::Result<()> {
        self.fallocate(file, 0, 0, len).await
    }

    /// Gives back the space of `len` bytes of a file, which are zeros from then on.
    pub(super) async fn punch_hole(&self, file: &Arc<OwnedFd>, offset: u64, len: u64) -> io::Result<()> {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        self.fallocate(file, mode, offset, len).await
    }

    async fn fallocate(&self, file: &Arc<OwnedFd>, mode: i32, offset: u64, len: u64) -> io::Result<()> {
        match &self.driver {
            Driver::Ring(ring) => ring.fallocate(file, mode, offset, len).await,
            Driver::Threads(threads) => threads.fallocate(file, mode, offset, len).await,
        }
    }

    /// Opens a file; `flags` as of `open(2)`.
    pub(super) async fn open(&self, path: CString, flags: i32) -> io::Result<OwnedFd> {
        let flags = flags | libc::O_CLOEXEC;
        match &self.driver {
            Driver::Ring(ring) => ring.open(path, flags, MODE).await,
            Driver::Threads(threads) => threads.open(path, flags, MODE).await,
        }
    }

    /// Closes a file on another thread, whether or not the future is polled. The last close of a removed file frees its blocks, and
    /// may wait for the disk to discard them.
    pub(super) fn close(&self, file: OwnedFd) -> impl Future<Output = io::Result<()>> + use<> {
        match &self.driver {
            Driver::Ring(ring) => Either::Left(ring.close(file)),
            Driver::Threads(threads) => Either::Right(threads.close(file)),
        }
    }

    /// Gives a file another name.
    pub(super) async fn rename(&self, from: CString, to: CString) -> io::Result<()> {
        match &self.driver {
            Driver::Ring(ring) => ring.rename(from, to).await,
            Driver::Threads(threads) => threads.rename(from, to).await,
        }
    }

    /// Makes any other system calls that may wait for the disk, on another thread. It is for what happens seldom.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match &self.driver {
            Driver::Ring(ring) => ring.call(work).await,
            Driver::Threads(threads) => threads.call(work).await,
        }
    }

    /// Removes a file.
    pub(super) async fn remove(&self, path: CString) -> io::Result<()> {
        match &self.driver {
            Driver::Ring(ring) => ring.remove(path).await,
            Driver::Threads(threads) => threads.remove(path).await,
        }
    }
}

/// Whether a file is open nowhere else, in any process: only then the kernel grants a write lease (`fcntl(2)`).
pub(super) fn is_open_once(file: &OwnedFd) -> bool {
    /// As `asm-generic/fcntl.h` has it.
    const F_SETSIG: libc::c_int = 10;
    // SAFETY: the descriptor is open, and these commands take an integer.
    let set = |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
    // Whoever opens it during the lease has this process signalled. SIGIO would end it; SIGURG is ignored.
    set(F_SETSIG, libc::SIGURG) && set(libc::F_SETLEASE, libc::F_WRLCK) && set(libc::F_SETLEASE, libc::F_UNLCK)
}
