//! The state that all queues of a client share: the thread that takes, renews and acknowledges jobs, and what is known of each queue.
//!
//! That work has its own runtime, connections and write sessions. So it waits for nothing that a caller holds whose thread is computing.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::runtime_thread::RuntimeThread;
use super::sessions::Sessions;
use crate::core::error::ConnectError;

/// The most queues that are remembered. Forgetting one only repeats its warning and its sweep.
const MAX_KNOWN: usize = 4_096;

/// The time between two sweeps of a queue's unused consumers.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// A database and a key.
type Name = (u8, Arc<[u8]>);

/// See the module.
#[derive(Default)]
pub(super) struct QueueState {
    /// Started by the first worker.
    thread: Mutex<Option<RuntimeThread>>,
    /// The write sessions of that thread.
    pub(super) sessions: Arc<Sessions>,
    known: Mutex<HashMap<Name, Arc<KnownQueue>>>,
}

impl QueueState {
    /// The runtime of the thread.
    pub(super) fn runtime(&self) -> Result<Handle, ConnectError> {
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        match &*thread {
            Some(thread) => Ok(thread.handle.clone()),
            None => Ok(thread.insert(RuntimeThread::start("generation-jobs")?).handle.clone()),
        }
    }

    pub(super) fn known(&self, database: u8, key: &Arc<[u8]>) -> Arc<KnownQueue> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        Arc::clone(known.entry((database, Arc::clone(key))).or_default())
    }
}

/// The state that a client's handles of one queue share.
#[derive(Debug, Default)]
pub(super) struct KnownQueue {
    /// A send has created the consumer group, or found it.
    pub(super) has_group: AtomicBool,
    has_warned: AtomicBool,
    swept_at: Mutex<Option<Instant>>,
    /// The key of its delayed jobs.
    pub(super) delayed_key: OnceLock<Vec<u8>>,
    /// The key of its dead-letter queue.
    pub(super) dead_key: OnceLock<Vec<u8>>,
}

impl KnownQueue {
    /// Returns `true` at its first call.
    pub(super) fn begin_warning(&self) -> bool {
        !self.has_warned.swap(true, Ordering::Relaxed)
    }

    /// Records the start of a sweep, if one is due.
    pub(super) fn begin_sweep(&self) -> bool {
        let mut swept_at = self.swept_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL);
        if is_due {
            *swept_at = Some(Instant::now());
        }
        is_due
    }
}
