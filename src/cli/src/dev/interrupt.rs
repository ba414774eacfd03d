//! The request to stop `generation dev`, as seen by whatever it is waiting for: nodes that start, a cluster that forms.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::connection::block_on;
use crate::{Exit, Failure};

/// How often a long wait checks for the request.
pub(super) const POLL: Duration = Duration::from_millis(20);

/// Set once a signal has asked to stop. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(super) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Fails once it is set.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if self.is_set() {
            return Err(Failure::new(Exit::Rejected, "`generation dev` is stopping"));
        }
        Ok(())
    }

    /// Runs `work` to its end, or fails as soon as this is set.
    pub(super) fn block_on<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        block_on(async {
            let mut work = std::pin::pin!(work);
            loop {
                self.check()?;
                if let Ok(result) = tokio::time::timeout(POLL, &mut work).await {
                    return result;
                }
            }
        })
    }
}
