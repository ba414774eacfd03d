//! The state that all queues of a client share: the thread that takes, renews and acknowledges jobs, and what is known of each queue.
//!
//! That thread has its own runtime, connections and write sessions. So leases are renewed even while the application blocks its own threads
//! with computation.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::due_times::DueTimes;
use super::sessions::Sessions;
use crate::core::error::ConnectError;
use crate::front::runtime::deferred::DeferredTasks;
use crate::front::runtime::lifetime::Signal;
use crate::front::runtime::runtime_thread::RuntimeThread;

/// The most queues that are remembered. Forgetting one only repeats its warning and its sweep, and leaves due jobs to the regular check.
const MAX_KNOWN: usize = 4_096;

/// Minimum time between two *sweeps* of a queue, which remove the consumers that have no job and have been idle for a minute.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// A database and a key.
type Name = (u8, Arc<[u8]>);

/// The background thread of a client's queues, and the cached state of each queue.
#[derive(Default)]
pub(crate) struct QueueState {
    /// Started by the first worker.
    thread: Mutex<Option<RuntimeThread>>,
    /// The write sessions of that thread.
    pub(crate) sessions: Arc<Sessions>,
    /// The tasks of that thread that only a slow job or worker needs: renewals, and returns of jobs that nobody has received.
    pub(crate) deferred: Arc<DeferredTasks>,
    known: Mutex<HashMap<Name, Arc<KnownQueue>>>,
}

impl QueueState {
    /// Returns the runtime of the background thread, which it starts if necessary. `closing` is the client's signal.
    pub(crate) fn runtime(&self, closing: &Signal) -> Result<Handle, ConnectError> {
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = &*thread {
            return Ok(thread.handle.clone());
        }
        let runtime = thread.insert(RuntimeThread::start("generation-jobs")?).handle.clone();
        runtime.spawn(Arc::clone(&self.deferred).run(closing.raised()));
        Ok(runtime)
    }

    pub(crate) fn known(&self, database: u8, key: &Arc<[u8]>) -> Arc<KnownQueue> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        Arc::clone(known.entry((database, Arc::clone(key))).or_default())
    }
}

/// The state that a client's handles of one queue share.
#[derive(Debug, Default)]
pub(crate) struct KnownQueue {
    /// A send has created the consumer group, or found it.
    pub(crate) has_group: AtomicBool,
    has_warned: AtomicBool,
    swept_at: Mutex<Option<Instant>>,
    /// The key of its delayed jobs.
    pub(crate) delayed_key: OnceLock<Vec<u8>>,
    /// The key of its jobs that were released for longer than the lease.
    pub(crate) paused_key: OnceLock<Vec<u8>>,
    /// The key of its dead-letter queue.
    pub(crate) dead_key: OnceLock<Vec<u8>>,
    pub(crate) due_times: DueTimes,
}

impl KnownQueue {
    /// Returns whether to log the warning that the queue's jobs can be lost, which is true only at the first call.
    pub(crate) fn begin_warning(&self) -> bool {
        !self.has_warned.swap(true, Ordering::Relaxed)
    }

    /// Returns whether a sweep is due, and if so records that it has started.
    pub(crate) fn begin_sweep(&self) -> bool {
        let mut swept_at = self.swept_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL);
        if is_due {
            *swept_at = Some(Instant::now());
        }
        is_due
    }
}
