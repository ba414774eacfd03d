//! The core's own io_uring, for its files.
//!
//! # What holds
//! - **What the kernel reads and writes outlives the operation.** Buffers, paths and files belong to the operation's record until its
//!   completion was seen, even if nobody waits any more; a ring that is dropped with operations under way leaks them.
//! - An operation is submitted when it is asked for.
//! - An operation has one completion. That of a write with a linked sync is the sync's if the write was whole. A write that fails or is
//!   short cancels the sync, and the completion is its own.
//! - **The core never runs the file system's code.** Every operation goes to one of the kernel's workers. Otherwise the kernel would first
//!   try it on this thread, and even a direct write can wait there: ext4 updates the file's timestamps in its own journal.

use std::cell::RefCell;
use std::ffi::CString;
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, IntoRawFd as _, OwnedFd};
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::{Poll, Waker};

use futures_util::TryFutureExt as _;
use generation_env::disk::Blocks;
use io_uring::{IoUring, opcode, squeue, types};
use slab::Slab;

use super::{Syncing, threads};

/// Operations submitted and not completed that the kernel takes without waiting.
const ENTRIES: u32 = 128;

/// The most workers that the kernel starts for a core's files. With its default of four for each processor, a journal write could wait
/// for a worker behind the reads and writes of snapshots.
const WORKERS: u32 = 32;

/// Longest read in one operation, in bytes: its result is an `i32`.
const READ_BYTES: usize = 1 << 30;

/// What an operation has in the kernel's hands.
#[derive(Default)]
#[expect(
    dead_code,
    reason = "files and paths are the kernel's to look at; they are only kept here"
)]
struct Held {
    /// The file, which must not be closed meanwhile: its number could be another's.
    file: Option<Arc<OwnedFd>>,
    buffer: Blocks,
    paths: Vec<CString>,
}

impl Held {
    fn of(file: &Arc<OwnedFd>) -> Self {
        Self {
            file: Some(Arc::clone(file)),
            ..Self::default()
        }
    }
}

enum State {
    Waiting(Option<Waker>),
    Done(i32),
    /// Nobody waits.
    Abandoned,
    /// The kernel has taken a write without its linked sync, so the two are not ordered. The operation has failed, and its record stays
    /// for ever, because no completion shows when the write has ended.
    Unlinked,
}

struct Operation {
    state: State,
    held: Held,
    /// The value of `Inner::pushed` before its second entry was pushed, if it has one.
    linked_at: Option<u64>,
}

struct Inner {
    ring: IoUring,
    /// The number of entries that were ever pushed to the submission queue.
    pushed: u64,
    operations: Slab<Operation>,
    /// Of whom something has completed, and who has not been woken yet.
    woken: Vec<Waker>,
}

/// See the module, and [`super::Files`] for the operations. A handle: clones are the same ring.
#[derive(Clone)]
pub(super) struct Ring {
    inner: Rc<RefCell<Inner>>,
    /// The ring's descriptor once more, to be polled.
    descriptor: Rc<OwnedFd>,
}

impl Ring {
    /// A ring without operations.
    pub(super) fn new() -> io::Result<Self> {
        let ring = IoUring::new(ENTRIES)?;
        // Before Linux 5.15 the default stays.
        let _ = ring.submitter().register_iowq_max_workers(&mut [WORKERS, 0]);
        // SAFETY: the ring is open, and is not moved or closed before its descriptor has been copied.
        let borrowed = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) };
        let descriptor = rustix::io::fcntl_dupfd_cloexec(borrowed, 0)?;
        Ok(Self {
            inner: Rc::new(RefCell::new(Inner {
                ring,
                pushed: 0,
                operations: Slab::new(),
                woken: Vec::new(),
            })),
            descriptor: Rc::new(descriptor),
        })
    }

    /// Readable while there are completions.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    pub(super) fn advance(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        let behind = inner.is_behind();
        if behind {
            // Whoever submits next hears of it.
            let _ = inner.flush();
        }
        inner.reap();
        if !inner.woken.is_empty() {
            // A waker may be the last to hold a task, whose operations come here when it is dropped.
            let mut woken = std::mem::take(&mut inner.woken);
            drop(inner);
            woken.drain(..).for_each(Waker::wake);
            let mut inner = self.inner.borrow_mut();
            if inner.woken.is_empty() {
                // The memory is used again.
                inner.woken = woken;
            }
        }
        behind
    }

    pub(super) fn read(
        &self,
        file: &Arc<OwnedFd>,
        mut buffer: Blocks,
        from: usize,
        offset: u64,
    ) -> impl Future<Output = io::Result<(usize, Blocks)>> + use<> {
        let bytes = &mut buffer[from..];
        let at = bytes.as_mut_ptr();
        let len = bytes.len().min(READ_BYTES) as u32;
        let entry = opcode::Read::new(types::Fd(file.as_raw_fd()), at, len).offset(offset);
        let held = Held {
            buffer,
            ..Held::of(file)
        };
        let read = self.run(&entry.build(), held);
        read.map_ok(|(count, held)| (count.cast_unsigned() as usize, held.buffer))
    }

    pub(super) async fn write(
        &self,
        file: &Arc<OwnedFd>,
        buffer: Blocks,
        offset: u64,
        syncing: Option<Syncing>,
    ) -> io::Result<(usize, Blocks)> {
        let descriptor = types::Fd(file.as_raw_fd());
        let len = buffer.len();
        let flags = if syncing == Some(Syncing::ByFlag) {
            libc::RWF_DSYNC
        } else {
            0
        };
        let write = opcode::Write::new(descriptor, buffer.as_ptr(), len as u32).offset(offset);
        let write = write.rw_flags(flags).build().flags(squeue::Flags::ASYNC);
        let held = Held {
            buffer,
            ..Held::of(file)
        };
        // Linux 5.17 has added the flag that skips a completion.
        let is_linked =
            syncing == Some(Syncing::Linked) && self.inner.borrow().ring.params().is_feature_skip_cqe_on_success();
        let (count, held) = if is_linked {
            let write = write.flags(squeue::Flags::IO_LINK | squeue::Flags::SKIP_SUCCESS);
            let sync = opcode::Fsync::new(descriptor)
                .flags(types::FsyncFlags::DATASYNC)
                .build();
            match self
                .run_entries([write, sync.flags(squeue::Flags::ASYNC)], held)
                .await?
            {
                (0, held) => return Ok((len, held.buffer)),
                short => short,
            }
        } else {
            self.run_entries([write], held).await?
        };
        if matches!(syncing, Some(Syncing::Linked | Syncing::Afterwards)) {
            self.sync(file, true).await?;
        }
        Ok((count.cast_unsigned() as usize, held.buffer))
    }

    pub(super) async fn sync(&self, file: &Arc<OwnedFd>, data_only: bool) -> io::Result<()> {
        let flags = if data_only {
            types::FsyncFlags::DATASYNC
        } else {
            types::FsyncFlags::empty()
        };
        let entry = opcode::Fsync::new(types::Fd(file.as_raw_fd())).flags(flags);
        self.run(&entry.build(), Held::of(file)).await.map(drop)
    }

    pub(super) async fn fallocate(&self, file: &Arc<OwnedFd>, mode: i32, offset: u64, len: u64) -> io::Result<()> {
        let entry = opcode::Fallocate::new(types::Fd(file.as_raw_fd()), len)
            .offset(offset)
            .mode(mode);
        self.run(&entry.build(), Held::of(file)).await.map(drop)
    }

    pub(super) async fn open(&self, path: CString, flags: i32, mode: u32) -> io::Result<OwnedFd> {
        let entry = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr())
            .flags(flags)
            .mode(mode);
        let held = Held {
            paths: vec![path],
            ..Held::default()
        };
        let (number, _) = self.run(&entry.build(), held).await?;
        // SAFETY: the kernel has just opened it for this operation, and nobody else knows its number.
        Ok(unsafe { OwnedFd::from_raw_fd(number) })
    }

    pub(super) fn close(&self, file: OwnedFd) -> impl Future<Output = io::Result<()>> + use<> {
        let entry = opcode::Close::new(types::Fd(file.into_raw_fd())).build();
        self.run(&entry, Held::default()).map_ok(drop)
    }

    pub(super) async fn rename(&self, from: CString, to: CString) -> io::Result<()> {
        let here = types::Fd(libc::AT_FDCWD);
        let entry = opcode::RenameAt::new(here, from.as_ptr(), here, to.as_ptr());
        let held = Held {
            paths: vec![from, to],
            ..Held::default()
        };
        self.run(&entry.build(), held).await.map(drop)
    }

    pub(super) async fn remove(&self, path: CString) -> io::Result<()> {
        let entry = opcode::UnlinkAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr());
        let held = Held {
            paths: vec![path],
            ..Held::default()
        };
        self.run(&entry.build(), held).await.map(drop)
    }

    /// Runs `work`, for which the ring has no operation, on a thread of its own. The ring waits for the end of a pipe that the thread holds.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (reader, writer) = io::pipe()?;
        let (sender, receiver) = mpsc::sync_channel(1);
        threads::spawn("files", move || {
            // Nobody may wait any more.
            let _ = sender.send(work());
            drop(writer);
        })?;
        let reader = Arc::new(OwnedFd::from(reader));
        let entry = opcode::PollAdd::new(types::Fd(reader.as_raw_fd()), libc::POLLIN as u32);
        self.run_entries([entry.build()], Held::of(&reader)).await?;
        receiver.try_recv().map_err(io::Error::other)?
    }

    /// Runs an operation to its end, on one of the kernel's workers. What it points to must be in `held`.
    fn run(&self, entry: &squeue::Entry, held: Held) -> impl Future<Output = io::Result<(i32, Held)>> + use<> {
        self.run_entries([entry.clone().flags(squeue::Flags::ASYNC)], held)
    }

    /// Runs an operation of one entry, or of two linked ones that have one completion.
    fn run_entries<const N: usize>(
        &self,
        entries: [squeue::Entry; N],
        held: Held,
    ) -> impl Future<Output = io::Result<(i32, Held)>> + use<N> {
        let submitted = self.inner.borrow_mut().submit(entries, held);
        let mut waiting = submitted.map(|key| Waiting {
            ring: self.clone(),
            key: Some(key),
        });
        poll_fn(move |context| match &mut waiting {
            Ok(waiting) => waiting.poll(context.waker()),
            Err(error) => Poll::Ready(Err(io::Error::new(error.kind(), error.to_string()))),
        })
    }
}

impl Operation {
    /// Notes that nobody waits for it any more. Returns the earlier state.
    fn abandon(&mut self) -> State {
        match self.state {
            State::Unlinked => State::Unlinked,
            _ => std::mem::replace(&mut self.state, State::Abandoned),
        }
    }
}

impl Inner {
    fn submit<const N: usize>(&mut self, entries: [squeue::Entry; N], held: Held) -> io::Result<usize> {
        let key = self.operations.insert(Operation {
            state: State::Waiting(None),
            held,
            linked_at: (N > 1).then_some(self.pushed + 1),
        });
        let entries = entries.map(|entry| entry.user_data(key as u64));
        // SAFETY: buffers and paths the entries point to lie on the heap and belong to `held`, as the file does; all stay in the slab,
        // where nothing moves or changes them, until the operation's completion was seen, or for ever.
        while unsafe { self.ring.submission().push_multiple(&entries) }.is_err() {
            self.flush()?;
            self.reap();
        }
        self.pushed += N as u64;
        if let Err(error) = self.flush() {
            self.operations[key].abandon();
            return Err(error);
        }
        self.reap();
        Ok(key)
    }

    /// Hands the kernel what it was not given yet. What it does not take now it is offered again.
    fn flush(&mut self) -> io::Result<()> {
        let submitted = self.ring.submit();
        if self.is_behind() {
            self.fail_unlinked();
        }
        match submitted {
            Err(error) if !matches!(error.raw_os_error(), Some(libc::EINTR | libc::EBUSY | libc::EAGAIN)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Fails the operation of which the kernel has taken only the first entry, if there is one. It ends a link with each submission.
    #[cold]
    fn fail_unlinked(&mut self) {
        let taken = self.pushed - self.ring.submission().len() as u64;
        for (_, operation) in &mut self.operations {
            // An operation that is not pushed yet has a position beyond all that are.
            if operation.linked_at == Some(taken)
                && let State::Waiting(waker) = std::mem::replace(&mut operation.state, State::Unlinked)
            {
                self.woken.extend(waker);
            }
        }
    }

    fn is_behind(&mut self) -> bool {
        !self.ring.submission().is_empty()
    }

    fn reap(&mut self) {
        for completion in self.ring.completion() {
            let key = completion.user_data() as usize;
            let Some(operation) = self.operations.get_mut(key) else {
                debug_assert!(false, "a completion of nobody's");
                continue;
            };
            match std::mem::replace(&mut operation.state, State::Done(completion.result())) {
                State::Waiting(waker) => self.woken.extend(waker),
                State::Unlinked => operation.state = State::Unlinked,
                State::Abandoned | State::Done(_) => {
                    self.operations.remove(key);
                }
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self
            .operations
            .iter()
            .any(|(_, operation)| !matches!(operation.state, State::Done(_)))
        {
            // The kernel may still read and write what they hold.
            std::mem::forget(std::mem::take(&mut self.operations));
        }
    }
}

/// The wait for one operation.
struct Waiting {
    ring: Ring,
    key: Option<usize>,
}

impl Waiting {
    fn poll(&mut self, waker: &Waker) -> Poll<io::Result<(i32, Held)>> {
        let key = self
            .key
            .expect("invariant: an operation is not polled after it has ended");
        let mut inner = self.ring.inner.borrow_mut();
        let operation = &mut inner.operations[key];
        if matches!(operation.state, State::Unlinked) {
            return Poll::Ready(Err(io::Error::other(
                "the kernel had no memory for a write and its sync",
            )));
        }
        let State::Done(result) = operation.state else {
            let before = std::mem::replace(&mut operation.state, State::Waiting(Some(waker.clone())));
            drop(inner);
            drop(before);
            return Poll::Pending;
        };
        self.key = None;
        let operation = inner.operations.remove(key);
        Poll::Ready(if result < 0 {
            Err(io::Error::from_raw_os_error(-result))
        } else {
            Ok((result, operation.held))
        })
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let mut inner = self.ring.inner.borrow_mut();
        let before = inner.operations[key].abandon();
        if matches!(before, State::Done(_)) {
            inner.operations.remove(key);
        }
        drop(inner);
        drop(before);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::pin::pin;
    use std::task::Context;

    use generation_env::disk::BLOCK_BYTES;
    use generation_testkit::skip;
    use rustix::event::{PollFd, PollFlags, poll};
    use rustix::fs::{OFlags, fcntl_setfl};

    use super::*;

    fn ring() -> Option<Ring> {
        Ring::new()
            .inspect_err(|error| skip(&format!("no io_uring: {error}")))
            .ok()
    }

    /// Writes `len` bytes. Returns the count or the error's number, and how many entries were submitted.
    fn write(ring: &Ring, file: OwnedFd, len: usize, syncing: Syncing) -> (Result<usize, i32>, u64) {
        let file = Arc::new(file);
        let mut buffer = Blocks::default();
        buffer.resize(len);
        let before = ring.inner.borrow().pushed;
        let mut writing = pin!(ring.write(&file, buffer, 0, Some(syncing)));
        let result = loop {
            if let Poll::Ready(result) = writing.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                break result;
            }
            let _ = poll(&mut [PollFd::from_borrowed_fd(ring.descriptor(), PollFlags::IN)], None);
            ring.advance();
        };
        assert!(ring.inner.borrow().operations.is_empty());
        let result = result
            .map(|(count, _)| count)
            .map_err(|error| error.raw_os_error().unwrap());
        (result, ring.inner.borrow().pushed - before)
    }

    #[test]
    fn a_whole_write_has_one_sync() {
        let Some(ring) = ring() else { return };
        for (syncing, entries) in [(Syncing::ByFlag, 1), (Syncing::Linked, 2), (Syncing::Afterwards, 2)] {
            let file = tempfile::tempfile().unwrap();
            let written = write(&ring, file.try_clone().unwrap().into(), 2 * BLOCK_BYTES, syncing);
            assert_eq!(written, (Ok(2 * BLOCK_BYTES), entries), "{syncing:?}");
            assert_eq!(file.metadata().unwrap().len(), 2 * BLOCK_BYTES as u64);
        }
    }

    /// A pipe takes writes up to its capacity, and refuses every sync.
    #[test]
    fn neither_a_whole_write_nor_a_short_one_succeeds_without_its_sync() {
        let Some(ring) = ring() else { return };
        for syncing in [Syncing::Linked, Syncing::Afterwards] {
            for len in [BLOCK_BYTES, 4 << 20] {
                let (mut reader, writer) = io::pipe().unwrap();
                fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
                let (result, _) = write(&ring, writer.into(), len, syncing);
                assert_eq!(result, Err(libc::EINVAL), "{syncing:?}, {len} bytes");
                let count = reader.read(&mut vec![0; len]).unwrap();
                assert_eq!(count < len, len > BLOCK_BYTES, "only the long write is short");
            }
        }
    }

    #[test]
    fn a_failed_write_reports_its_own_error() {
        let Some(ring) = ring() else { return };
        for syncing in [Syncing::ByFlag, Syncing::Linked, Syncing::Afterwards] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let read_only = std::fs::File::open(file.path()).unwrap();
            assert_eq!(write(&ring, read_only.into(), BLOCK_BYTES, syncing).0, Err(libc::EBADF));
        }
    }
}
