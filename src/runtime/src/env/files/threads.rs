//! A core's threads for files, which make the blocking system calls where there is no io_uring.
//!
//! Durable writes, which are the journal's, have a queue and threads of their own, so they never wait for a thread behind a snapshot.
//! A queue holds what the core's tasks have under way, and they bound that.
//!
//! # Invariants
//! - A job owns its buffer and a share of its file. It gives the share up before its result can be seen.
//! - Tasks are woken on the core only. A thread notes the job's number in [`Completions`], whose descriptor is readable, or is about to
//!   be, while it holds any.
//! - When the core ends, jobs that have not begun are dropped. Nobody waits for the others, because a disk may hang.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::CString;
use std::future::Future;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread;

use generation_env::disk::Blocks;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{self, FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags, pread, pwrite, pwritev2, retry_on_intr};
use rustix::process::getpid;
use rustix::thread::{sched_getaffinity, sched_setaffinity};

/// Threads for durable writes. Core 0 has two journals: its shards' and the controller's.
const JOURNAL_THREADS: usize = 2;

/// Threads for all other operations.
const OTHER_THREADS: usize = 3;

/// The stack of a thread, which makes one system call at a time.
const STACK_BYTES: usize = 256 << 10;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Job {
    number: u64,
    work: Box<dyn FnOnce() + Send>,
}

/// Jobs that wait for a thread.
struct Queue {
    /// `None`: the core has ended.
    jobs: Mutex<Option<VecDeque<Job>>>,
    changed: Condvar,
}

impl Queue {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            jobs: Mutex::new(Some(VecDeque::new())),
            changed: Condvar::new(),
        })
    }

    fn push(&self, job: Job) {
        if let Some(jobs) = &mut *lock(&self.jobs) {
            jobs.push_back(job);
        }
        self.changed.notify_one();
    }

    /// Waits for a job, or for the core's end.
    fn pop(&self) -> Option<Job> {
        let is_empty = |jobs: &mut Option<VecDeque<Job>>| jobs.as_ref().is_some_and(VecDeque::is_empty);
        let jobs = self.changed.wait_while(lock(&self.jobs), is_empty);
        jobs.unwrap_or_else(PoisonError::into_inner).as_mut()?.pop_front()
    }

    fn close(&self) {
        lock(&self.jobs).take();
        self.changed.notify_all();
    }
}

/// The numbers of the jobs that have ended since the core last looked.
struct Completions {
    numbers: Mutex<Vec<u64>>,
    /// The thread that sets it writes to `event`, and the core clears it only when it has read that.
    is_signalled: AtomicBool,
    event: OwnedFd,
}

impl Completions {
    fn push(&self, number: u64) {
        lock(&self.numbers).push(number);
        if !self.is_signalled.swap(true, Ordering::AcqRel) {
            let written = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
            debug_assert!(written.is_ok(), "an eventfd takes a write until its counter overflows");
        }
    }

    /// Moves the numbers to `numbers`.
    fn take(&self, numbers: &mut Vec<u64>) {
        if rustix::io::read(&self.event, &mut [0_u8; 8]).is_ok() {
            self.is_signalled.swap(false, Ordering::AcqRel);
        }
        numbers.append(&mut lock(&self.numbers));
    }
}

struct Inner {
    journal: Arc<Queue>,
    other: Arc<Queue>,
    completions: Arc<Completions>,
    /// By the number of the job that each waits for.
    wakers: RefCell<BTreeMap<u64, Waker>>,
    next_number: Cell<u64>,
    /// Memory for the numbers of one [`FileThreads::advance`].
    ended: Cell<Vec<u64>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.journal.close();
        self.other.close();
    }
}

/// See the module, and [`super::Files`] for the operations. A handle: clones are the same threads.
#[derive(Clone)]
pub(super) struct FileThreads(Rc<Inner>);

impl FileThreads {
    pub(super) fn start() -> io::Result<Self> {
        let inner = Inner {
            journal: Queue::new(),
            other: Queue::new(),
            completions: Arc::new(Completions {
                numbers: Mutex::default(),
                is_signalled: AtomicBool::new(false),
                event: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            }),
            wakers: RefCell::default(),
            next_number: Cell::new(0),
            ended: Cell::default(),
        };
        for (name, queue, count) in [
            ("journal", &inner.journal, JOURNAL_THREADS),
            ("files", &inner.other, OTHER_THREADS),
        ] {
            for _ in 0..count {
                let queue = Arc::clone(queue);
                let completions = Arc::clone(&inner.completions);
                spawn(name, move || serve(&queue, &completions))?;
            }
        }
        Ok(Self(Rc::new(inner)))
    }

    /// Readable while there are completions.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.0.completions.event.as_fd()
    }

    pub(super) fn advance(&self) {
        let inner = &*self.0;
        if !inner.completions.is_signalled.load(Ordering::Acquire) {
            return;
        }
        let mut ended = inner.ended.take();
        inner.completions.take(&mut ended);
        for number in ended.drain(..) {
            // A waker may be the last to hold a task, whose operations come here when it is dropped.
            let waker = inner.wakers.borrow_mut().remove(&number);
            waker.into_iter().for_each(Waker::wake);
        }
        inner.ended.set(ended);
    }

    pub(super) fn read(
        &self,
        file: &Arc<OwnedFd>,
        mut buffer: Blocks,
        from: usize,
        offset: u64,
    ) -> Operation<(usize, Blocks)> {
        let file = Arc::clone(file);
        self.run(&self.0.other, move || {
            let count = retry_on_intr(|| pread(&file, &mut buffer[from..], offset))?;
            Ok((count, buffer))
        })
    }

    pub(super) fn write(
        &self,
        file: &Arc<OwnedFd>,
        buffer: Blocks,
        offset: u64,
        is_durable: bool,
    ) -> Operation<(usize, Blocks)> {
        let file = Arc::clone(file);
        if is_durable {
            self.run(&self.0.journal, move || {
                Ok((write_durably(&file, &buffer, offset)?, buffer))
            })
        } else {
            self.run(&self.0.other, move || {
                Ok((retry_on_intr(|| pwrite(&file, &buffer, offset))?, buffer))
            })
        }
    }

    pub(super) fn sync(&self, file: &Arc<OwnedFd>, data_only: bool) -> Operation<()> {
        let file = Arc::clone(file);
        let sync = move || {
            if data_only {
                fs::fdatasync(&file)
            } else {
                fs::fsync(&file)
            }
        };
        self.run(&self.0.other, move || retry_on_intr(sync))
    }

    pub(super) fn fallocate(&self, file: &Arc<OwnedFd>, mode: i32, offset: u64, len: u64) -> Operation<()> {
        let file = Arc::clone(file);
        let mode = FallocateFlags::from_bits_retain(mode.cast_unsigned());
        self.run(&self.0.other, move || {
            retry_on_intr(|| fs::fallocate(&file, mode, offset, len))
        })
    }

    pub(super) fn open(&self, path: CString, flags: i32, mode: u32) -> Operation<OwnedFd> {
        let flags = OFlags::from_bits_retain(flags.cast_unsigned());
        let mode = Mode::from_raw_mode(mode);
        self.run(&self.0.other, move || retry_on_intr(|| fs::open(&*path, flags, mode)))
    }

    pub(super) fn close(&self, file: OwnedFd) -> Operation<()> {
        self.run(&self.0.other, move || {
            drop(file);
            Ok(())
        })
    }

    pub(super) fn rename(&self, from: CString, to: CString) -> Operation<()> {
        self.run(&self.0.other, move || retry_on_intr(|| fs::rename(&*from, &*to)))
    }

    pub(super) fn remove(&self, path: CString) -> Operation<()> {
        self.run(&self.0.other, move || retry_on_intr(|| fs::unlink(&*path)))
    }

    pub(super) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run(&self.0.other, move || Ok(work())).await?
    }

    /// Queues `work` at once.
    fn run<T: Send + 'static>(
        &self,
        queue: &Queue,
        work: impl FnOnce() -> Result<T, Errno> + Send + 'static,
    ) -> Operation<T> {
        let number = self.0.next_number.replace(self.0.next_number.get() + 1);
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        let work = Box::new(move || {
            let result = work();
            *lock(&slot) = Some(result);
        });
        queue.push(Job { number, work });
        Operation {
            threads: self.clone(),
            number,
            result,
        }
    }
}

/// Starts a thread for blocking system calls.
pub(super) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let builder = thread::Builder::new().name(name.into()).stack_size(STACK_BYTES);
    let spawned = builder.spawn(move || {
        // It has inherited the core's one processor, where it would wait for the core's time slice to end. If this fails, it does so.
        let _ = sched_getaffinity(Some(getpid())).and_then(|all| sched_setaffinity(None, &all));
        work();
    });
    spawned.map(drop)
}

/// The life of a thread.
fn serve(queue: &Queue, completions: &Completions) {
    while let Some(Job { number, work }) = queue.pop() {
        work();
        completions.push(number);
    }
}

/// Writes with `RWF_DSYNC`, as the ring does. Where the kernel or a sandbox lacks that, it writes and then syncs.
fn write_durably(file: &OwnedFd, bytes: &[u8], offset: u64) -> Result<usize, Errno> {
    match retry_on_intr(|| pwritev2(file, &[IoSlice::new(bytes)], offset, ReadWriteFlags::DSYNC)) {
        Err(Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) => {
            let count = retry_on_intr(|| pwrite(file, bytes, offset))?;
            retry_on_intr(|| fs::fdatasync(file)).map(|()| count)
        }
        written => written,
    }
}

/// The wait for a job's result.
pub(super) struct Operation<T> {
    threads: FileThreads,
    number: u64,
    result: Arc<Mutex<Option<Result<T, Errno>>>>,
}

impl<T> Future for Operation<T> {
    type Output = io::Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if let Some(result) = lock(&self.result).take() {
            return Poll::Ready(result.map_err(io::Error::from));
        }
        let wakers = &self.threads.0.wakers;
        let before = wakers.borrow_mut().insert(self.number, context.waker().clone());
        drop(before);
        Poll::Pending
    }
}

impl<T> Drop for Operation<T> {
    fn drop(&mut self) {
        let waker = self.threads.0.wakers.borrow_mut().remove(&self.number);
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Barrier;
    use std::task::Wake;

    use generation_env::disk::BLOCK_BYTES;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn is_readable(threads: &FileThreads, within_s: i64) -> bool {
        let mut descriptors = [PollFd::from_borrowed_fd(threads.descriptor(), PollFlags::IN)];
        let timeout = Timespec {
            tv_sec: within_s,
            tv_nsec: 0,
        };
        poll(&mut descriptors, Some(&timeout)) == Ok(1)
    }

    /// Waits as a core does: it sleeps on the descriptor, and polls again only after a wake.
    fn wait<T>(threads: &FileThreads, operation: Operation<T>) -> T {
        let mut operation = pin!(operation);
        let woken = Arc::new(Flag(AtomicBool::new(false)));
        let waker = Waker::from(Arc::clone(&woken));
        loop {
            if let Poll::Ready(result) = operation.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result.unwrap();
            }
            while !woken.0.swap(false, Ordering::Relaxed) {
                assert!(is_readable(threads, 60), "a completion was lost");
                threads.advance();
            }
        }
    }

    #[test]
    fn no_completion_is_lost_and_none_keeps_the_core_awake() {
        let threads = FileThreads::start().unwrap();
        for round in 0..2_000 {
            let operations: Vec<_> = (0..5)
                .map(|_| threads.run(&threads.0.other, move || Ok(round)))
                .collect();
            for operation in operations {
                assert_eq!(wait(&threads, operation), round);
            }
        }
        // Each thread signals at most once more.
        for _ in 0..=OTHER_THREADS + 1 {
            if !is_readable(&threads, 0) {
                return;
            }
            threads.advance();
        }
        panic!("the descriptor stays readable");
    }

    #[test]
    fn a_durable_write_does_not_wait_for_other_operations() {
        let threads = FileThreads::start().unwrap();
        let release = Arc::new(Barrier::new(OTHER_THREADS + 1));
        for _ in 0..OTHER_THREADS {
            let release = Arc::clone(&release);
            drop(threads.run(&threads.0.other, move || Ok(release.wait())));
        }
        let file = Arc::new(tempfile::tempfile().unwrap().into());
        let mut buffer = Blocks::default();
        buffer.resize(BLOCK_BYTES);
        assert_eq!(wait(&threads, threads.write(&file, buffer, 0, true)).0, BLOCK_BYTES);
        assert_eq!(Arc::strong_count(&file), 1);
        release.wait();
    }
}
