//! The kernel's buffers of a process's sockets, which a control group counts against its limit.
//!
//! A socket's owner wraps it in [`Metered`], and reports when it has sent much or has long input. One thread then measures that socket
//! until it is empty again, and keeps all within their limits (see [`monitor`]). So an owner makes no system call for a request, and the
//! thread sleeps without a timer while no socket holds anything.
//!
//! # Invariant
//! The thread uses a descriptor only under its [`Handle`]'s lock, and the owner takes it from there before it closes the socket.

mod kernel;
mod monitor;
mod stream;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell};
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use generation_env::types::memory::MemoryBound;
use socket2::SockRef;

use self::kernel::Usage;
use self::monitor::{Limits, Monitor};

/// The unsent bytes from which a TCP socket takes no more. Bytes in flight are not limited, so a long link stays full.
const UNSENT_BYTES: u32 = 32 << 10;

/// The bytes that a socket sends between two reports, and so the most that it holds unmeasured.
const REPORT_BYTES: usize = 32 << 10;

/// The least time between two rounds of measurements. It grows with their cost, so that they take at most about 2 % of a processor.
const LEAST_PAUSE: Duration = Duration::from_millis(10);
const PAUSE_PER_SOCKET: Duration = Duration::from_micros(50);

/// The bits of a report.
const INPUT: u8 = 1;
const OUTPUT: u8 = 2;
const CLOSED: u8 = 4;

/// Where reports go. `None`: the thread could not be started.
static REPORTS: OnceLock<Option<Sender<Arc<Handle>>>> = OnceLock::new();
static HELD_BYTES: AtomicU64 = AtomicU64::new(0);

/// Starts the thread, unless it runs. The caller must not be pinned, because the thread inherits its processors.
pub(crate) fn start(bound: &MemoryBound) {
    REPORTS.get_or_init(|| {
        let monitor = Monitor::new(Limits::of(bound));
        let (sender, reports) = channel();
        let builder = thread::Builder::new().name("sockets".to_owned());
        let spawned = builder.spawn(move || run(monitor, &reports));
        let warn = |error: &io::Error| tracing::warn!(%error, "cannot start the thread that measures socket buffers");
        spawned.inspect_err(warn).is_ok().then_some(sender)
    });
}

/// The memory that the sockets held when they were last measured.
pub(crate) fn held_bytes() -> u64 {
    HELD_BYTES.load(Ordering::Relaxed)
}

/// Bounds what a new TCP connection queues for a peer that does not read.
pub(crate) fn limit_unsent(socket: &impl AsFd) {
    // A sandbox's kernel may lack the option. The socket is still measured.
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES);
}

fn run(mut monitor: Monitor, reports: &Receiver<Arc<Handle>>) {
    let mut pause = LEAST_PAUSE;
    loop {
        let first = match monitor.next_due() {
            Some(due) => reports.recv_timeout(due.saturating_duration_since(Instant::now())).ok(),
            None => reports.recv().ok(),
        };
        // Meanwhile a report wakes nobody, and a healthy connection's bytes leave.
        thread::sleep(pause);
        let now = Instant::now();
        for handle in first.into_iter().chain(reports.try_iter()) {
            monitor.add(handle);
        }
        let measured = monitor.measure(now);
        monitor.enforce(now, generation_host::process::resident_bytes);
        HELD_BYTES.store(monitor.held_bytes(), Ordering::Relaxed);
        pause = LEAST_PAUSE.max(PAUSE_PER_SOCKET * measured);
    }
}

/// What a socket's owner and the thread share.
#[derive(Debug)]
struct Handle {
    /// `None` once the socket is closed.
    open: Mutex<Option<Open>>,
    /// The bits that were reported since the last measurement. The first one sends the handle to the thread.
    reports: AtomicU8,
}

#[derive(Debug)]
struct Open {
    descriptor: RawFd,
    /// The size of its send queue, if that has stalled.
    stalled_bytes: Option<u64>,
}

impl Handle {
    /// Calls `use_socket`, unless the socket is closed.
    fn with<T>(&self, use_socket: impl FnOnce(BorrowedFd<'_>, &mut Option<u64>) -> T) -> Option<T> {
        let mut guard = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let open = guard.as_mut()?;
        // SAFETY: the descriptor stays open while the lock is held, by the module's invariant.
        let socket = unsafe { BorrowedFd::borrow_raw(open.descriptor) };
        Some(use_socket(socket, &mut open.stalled_bytes))
    }

    fn report(self: &Arc<Self>, bits: u8) {
        if self.reports.load(Ordering::Relaxed) & bits != bits
            && self.reports.fetch_or(bits, Ordering::Relaxed) == 0
            && let Some(Some(reports)) = REPORTS.get()
        {
            // The thread never ends.
            let _ = reports.send(Arc::clone(self));
        }
    }
}

/// A socket whose buffers are measured when its owner reports that they may be filling.
#[derive(Debug)]
pub(crate) struct Metered<S: AsFd> {
    socket: S,
    /// Bytes that it has sent since the last report.
    unreported_bytes: Cell<usize>,
    /// Set from the first report on.
    handle: OnceCell<Arc<Handle>>,
}

impl<S: AsFd> Metered<S> {
    pub(crate) const fn new(socket: S) -> Self {
        Self {
            socket,
            unreported_bytes: Cell::new(0),
            handle: OnceCell::new(),
        }
    }

    /// Notes that the kernel has taken `len` bytes to send.
    #[inline]
    pub(crate) fn note_sent(&self, len: usize) {
        self.unreported_bytes.update(|bytes| bytes + len);
        if self.unreported_bytes.get() >= REPORT_BYTES {
            self.report_output();
        }
    }

    /// Reports that output may be waiting in the kernel.
    #[cold]
    pub(crate) fn report_output(&self) {
        self.unreported_bytes.set(0);
        self.handle().report(OUTPUT);
    }

    /// Reports that input may be waiting in the kernel: a receive has filled its buffer, or bytes have arrived unasked.
    #[cold]
    pub(crate) fn report_input(&self) {
        self.handle().report(INPUT);
    }

    fn handle(&self) -> &Arc<Handle> {
        self.handle.get_or_init(|| {
            let open = Open {
                descriptor: self.socket.as_fd().as_raw_fd(),
                stalled_bytes: None,
            };
            Arc::new(Handle {
                open: Mutex::new(Some(open)),
                reports: AtomicU8::new(0),
            })
        })
    }
}

impl<S: AsFd> Deref for Metered<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.socket
    }
}

impl<S: AsFd> AsFd for Metered<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl<S: AsFd> Drop for Metered<S> {
    fn drop(&mut self) {
        let Some(handle) = self.handle.get() else { return };
        let open = handle.open.lock().unwrap_or_else(PoisonError::into_inner).take();
        // The kernel would keep a stalled queue for minutes after the close, where nothing counts it.
        if let Some(stalled_bytes) = open.and_then(|open| open.stalled_bytes)
            && Usage::of(self.as_fd()).output_bytes == stalled_bytes
        {
            kernel::reset(self.as_fd());
        }
        handle.report(CLOSED);
    }
}
