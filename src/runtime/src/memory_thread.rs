//! The thread that makes the slow system calls on memory, so that no core does: it returns the allocator's free memory to the system, and
//! collapses small pages into huge ones. A process has one, as it has one allocator.
//!
//! # Invariants
//! - It purges once a second while a core is active, and for [`TRAILING_PURGES`] seconds more. Then it sleeps without a timer.
//! - It skips those purges while long values arrive and [memory is ample](retain), but at most [`MAX_SKIPPED_PURGES`] in a row.
//! - A core waits for it only near the memory limit, and for at most [`RELEASE_TIMEOUT`].

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use generation_engine::PlainChunk;
use rustix::process::{Resource, getrlimit};

/// The time between two purges. It is mimalloc's own default.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// The purges after the last activity. They outlast the timers that free idle buffers and old versions.
const TRAILING_PURGES: u32 = 120;

/// The periodic purges that are skipped after a call of [`retain`].
const SKIPPED_PURGES: u32 = 2;

/// The most periodic purges that are skipped in a row.
const MAX_SKIPPED_PURGES: u32 = 10;

const RELEASE_TIMEOUT: Duration = Duration::from_millis(5);

/// The requests that may wait. Further ones are dropped.
const MAX_REQUESTS: usize = 256;

/// `None`: the thread could not be started.
static REQUESTS: OnceLock<Option<SyncSender<Request>>> = OnceLock::new();
static PURGES_LEFT: AtomicU32 = AtomicU32::new(0);
static SKIPS_LEFT: AtomicU32 = AtomicU32::new(0);

enum Request {
    /// Starts the timer.
    Wake,
    /// Purges at once, and then drops the sender.
    Purge(SyncSender<()>),
    Collapse(PlainChunk),
    UnmapProgram,
}

/// Starts the thread, unless it runs. The caller must not be pinned, because the thread inherits its processors.
pub(crate) fn start() {
    REQUESTS.get_or_init(|| {
        let (sender, requests) = sync_channel(MAX_REQUESTS);
        let builder = thread::Builder::new().name("memory".to_owned());
        if let Err(error) = builder.spawn(move || run(&requests)) {
            tracing::warn!(%error, "cannot start the memory thread; cores will pause to return memory");
            return None;
        }
        generation_allocator::defer_purges();
        Some(sender)
    });
    note_activity();
}

/// Keeps huge pages out of a heap of up to this size. Under a limit on addresses, those are left to the shards instead.
pub(crate) fn reserve_heap(limit_bytes: u64) {
    if getrlimit(Resource::As).current.is_none() {
        generation_allocator::reserve(limit_bytes as usize);
    }
}

/// Keeps the periodic purges going. It makes a system call only if they have ended.
pub(crate) fn note_activity() {
    if PURGES_LEFT.swap(TRAILING_PURGES, Ordering::Relaxed) == 0 {
        send(Request::Wake);
    }
}

/// Has the next periodic purges skipped, because the memory that is free will probably be used again. Returning it and faulting it
/// back in takes several times as long as filling it. [`release`] is not affected.
pub(crate) fn retain() {
    SKIPS_LEFT.store(SKIPPED_PURGES, Ordering::Relaxed);
}

/// Has a chunk collapsed, unless too many wait.
pub(crate) fn collapse(chunk: PlainChunk) {
    send(Request::Collapse(chunk));
}

/// Has the [pages of the program](crate::program_pages) unmapped.
pub(crate) fn unmap_program() {
    send(Request::UnmapProgram);
}

/// Has free memory returned to the system at once, and waits briefly for that.
pub(crate) fn release() {
    generation_allocator::collect();
    let (sender, done) = sync_channel(1);
    if send(Request::Purge(sender)) {
        // After a timeout, a later reading of the resident size sees the rest.
        let _ = done.recv_timeout(RELEASE_TIMEOUT);
    } else {
        // The memory limit matters more than the length of this turn.
        generation_allocator::purge();
    }
}

/// Returns whether the request was queued.
fn send(request: Request) -> bool {
    let sender = REQUESTS.get().and_then(Option::as_ref);
    sender.is_some_and(|sender| sender.try_send(request).is_ok())
}

/// Decides whether a periodic purge is skipped. `skipped` counts those that have been skipped in a row.
fn skips_purge(skipped: &mut u32) -> bool {
    let wanted = SKIPS_LEFT.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
    let skips = wanted.is_ok() && *skipped < MAX_SKIPPED_PURGES;
    *skipped = if skips { *skipped + 1 } else { 0 };
    skips
}

fn run(requests: &Receiver<Request>) {
    let mut last_purge = Instant::now();
    let mut skipped = 0;
    loop {
        let request = if PURGES_LEFT.load(Ordering::Relaxed) == 0 {
            requests.recv().ok()
        } else if let Some(timeout) = PURGE_INTERVAL.checked_sub(last_purge.elapsed()) {
            requests.recv_timeout(timeout).ok()
        } else {
            PURGES_LEFT.fetch_sub(1, Ordering::Relaxed);
            if !skips_purge(&mut skipped) {
                generation_allocator::purge();
            }
            last_purge = Instant::now();
            None
        };
        match request {
            None | Some(Request::Wake) => {}
            Some(Request::Purge(done)) => {
                generation_allocator::purge();
                drop(done);
            }
            Some(Request::Collapse(chunk)) => chunk.collapse(),
            Some(Request::UnmapProgram) => {
                if let Err(error) = crate::program_pages::unmap() {
                    tracing::debug!(%error, "cannot unmap the unused pages of the program");
                }
            }
        }
    }
}
