//! Tells a loader that is waiting for its source from one whose future is no longer polled.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::sleep;

/// The polling of one caller's future, as another task sees it.
#[derive(Default)]
pub(super) struct Activity {
    waker: AtomicWaker,
    /// The loader is executing, however long that takes.
    is_running: AtomicBool,
    has_run: AtomicBool,
    are_claims_taken: AtomicBool,
}

impl Activity {
    /// Decides who gets the claims: the caller, to load their keys, or the task, to give them up. Only the first call returns `true`.
    pub(super) fn take_claims(&self) -> bool {
        !self.are_claims_taken.swap(true, Ordering::SeqCst)
    }

    /// Marks the start of a poll of the loader, or of a blocking loader.
    pub(super) fn enter(&self, waker: &Waker) {
        self.waker.register(waker);
        self.is_running.store(true, Ordering::SeqCst);
    }

    pub(super) fn leave(&self) {
        self.has_run.store(true, Ordering::SeqCst);
        self.is_running.store(false, Ordering::SeqCst);
    }

    /// Wakes the caller at intervals, and returns when it has not been polled for about `limit`.
    pub(super) async fn paused(&self, limit: Duration) {
        // Two checks, so that a thread that was busy has the time to poll the caller in between.
        let mut failed_checks = 0;
        while failed_checks < 2 {
            sleep(limit / 3).await;
            if self.is_running.load(Ordering::SeqCst) || self.has_run.swap(false, Ordering::SeqCst) {
                failed_checks = 0;
            } else {
                failed_checks += 1;
            }
            self.waker.wake();
        }
    }
}
